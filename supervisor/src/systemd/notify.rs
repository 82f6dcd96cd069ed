//! Notifications to systemd (`docs/internals/systemd.md` §1), and descriptors that systemd keeps for the supervisor.
//!
//! Only the engine sends notifications, so a watchdog ping proves that the engine is running. The control thread
//! requests these pings (`engine/watchdog.rs`). Without `NOTIFY_SOCKET`, nothing is sent.

mod messages;
mod passed_fds;

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::{Duration, Instant};

use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use wk_config::Env;
use wk_os::clock::monotonic_us;

use messages::NotifyState;
pub use passed_fds::PassedFds;

use crate::observe::snapshot::Snapshot;
use crate::output_queue::OutputQueue;
/// Maximum number of messages queued for systemd. During a start, the node sends them faster than systemd reads them.
const MESSAGES_MAX: usize = 1_024;

/// Text, and a descriptor that systemd is to keep.
type Message = (String, Option<OwnedFd>);

/// Connection to systemd.
#[derive(Debug, Default)]
pub struct Notifier {
    out: Option<OutputQueue<Message>>,
    state: NotifyState,
}

impl Notifier {
    /// Connects to `NOTIFY_SOCKET`.
    pub fn new(env: &Env) -> Self {
        let socket = env.get("NOTIFY_SOCKET").and_then(|path| {
            let connected = connect(path);
            connected.inspect_err(|err| tracing::warn!(%err, path, "cannot connect to systemd")).ok()
        });
        let out = socket
            .map(|socket| OutputQueue::new("systemd", MESSAGES_MAX, move |message| send_message(&socket, &message)));
        Self { out, state: NotifyState::default() }
    }

    /// Sends the messages that follow from the state of the node: ready, status, a request for more time.
    /// `has_deadline`: the supervisor has set a deadline for the operation in progress.
    pub(crate) fn update(&mut self, snapshot: &Snapshot, has_deadline: bool) {
        if self.out.is_some() {
            let messages = self.state.update(Instant::now(), snapshot, has_deadline);
            messages.into_iter().for_each(|message| self.send(message));
        }
    }

    /// Sends a watchdog ping.
    pub(crate) fn ping(&self) {
        self.send("WATCHDOG=1\n".to_owned());
    }

    /// Next time at which [`Self::update`] has something to send without any other change.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.state.next_due()
    }

    /// Reports that a stop has begun.
    pub(crate) fn notify_stopping(&mut self) {
        if let Some(message) = self.state.on_stopping() {
            self.send(message);
        }
    }

    /// Reports that a reload has begun. [`Self::notify_reloaded`] must follow, whatever the result is. Before the first
    /// READY, nothing is sent.
    pub fn notify_reloading(&mut self) {
        if let Some(message) = self.state.on_reloading(monotonic_us()) {
            self.send(message);
        }
    }

    /// Reports that a reload has ended.
    pub fn notify_reloaded(&mut self) {
        if let Some(message) = self.state.on_reloaded() {
            self.send(message);
        }
    }

    /// Asks systemd to keep a copy of a descriptor, which survives this process. The name must not contain `:`.
    pub fn store_fd(&mut self, name: &str, fd: impl AsFd) {
        let Some(out) = &self.out else { return };
        match fd.as_fd().try_clone_to_owned() {
            // Without FDPOLL=0, systemd drops a pidfd after the process was reaped.
            Ok(fd) => drop(out.push((format!("FDSTORE=1\nFDPOLL=0\nFDNAME={name}\n"), Some(fd)))),
            Err(err) => tracing::warn!(%err, name, "descriptor not kept by systemd"),
        }
    }

    /// Asks systemd to close its copy.
    pub fn remove_fd(&mut self, name: &str) {
        self.send(format!("FDSTOREREMOVE=1\nFDNAME={name}\n"));
    }

    /// Waits a moment until all messages are sent.
    pub fn flush(&self) {
        self.out.iter().for_each(OutputQueue::flush);
    }

    fn send(&self, text: String) {
        if self.out.as_ref().is_some_and(|out| !out.push((text, None))) {
            tracing::warn!("systemd does not read, notification dropped");
        }
    }
}

fn send_message(socket: &UnixDatagram, (text, fd): &Message) {
    let fds: Vec<RawFd> = fd.iter().map(AsRawFd::as_raw_fd).collect();
    let rights = [ControlMessage::ScmRights(&fds)];
    let control = if fds.is_empty() { &[][..] } else { &rights[..] };
    if let Err(err) =
        sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(text.as_bytes())], control, MsgFlags::MSG_NOSIGNAL, None)
    {
        tracing::warn!(%err, text, "cannot notify systemd");
    }
}

/// Asks systemd for more time while the engine is not running: before its start or after its end.
pub fn extend_timeout(env: &Env) {
    let result =
        env.get("NOTIFY_SOCKET").map(|path| connect(path)?.send(messages::extend_timeout_message().as_bytes()));
    if let Some(Err(err)) = result {
        tracing::warn!(%err, "systemd was not asked for more time");
    }
}

/// Watchdog interval that systemd expects from this process (`WATCHDOG_USEC`). `None` if it is meant for another
/// process.
pub fn watchdog_interval(env: &Env) -> Option<Duration> {
    let is_for_us = env.get("WATCHDOG_PID").is_none_or(|pid| pid == std::process::id().to_string());
    let interval = Duration::from_micros(env.get("WATCHDOG_USEC")?.parse().ok()?);
    if is_for_us && !interval.is_zero() { Some(interval) } else { None }
}

fn connect(path: &str) -> io::Result<UnixDatagram> {
    let address = match path.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(path)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.connect_addr(&address)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchdog_applies_only_to_own_pid() {
        let env = |pairs: &[(&str, &str)]| Env::from_pairs(pairs.iter().copied());
        let own_pid = std::process::id().to_string();
        assert_eq!(
            watchdog_interval(&env(&[("WATCHDOG_USEC", "3000000"), ("WATCHDOG_PID", &own_pid)])),
            Some(Duration::from_secs(3))
        );
        assert_eq!(watchdog_interval(&env(&[("WATCHDOG_USEC", "3000000"), ("WATCHDOG_PID", "1")])), None);
        assert_eq!(watchdog_interval(&env(&[("WATCHDOG_USEC", "0")])), None);
        assert_eq!(watchdog_interval(&env(&[])), None);
    }

    #[test]
    fn sends_notifications_and_descriptors() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let systemd = UnixDatagram::bind(&path).unwrap();
        systemd.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let env = Env::from_pairs([("NOTIFY_SOCKET", path.to_str().unwrap())]);
        let mut notifier = Notifier::new(&env);
        let receive = || {
            let mut buffer = [0; 256];
            let length = systemd.recv(&mut buffer).unwrap();
            String::from_utf8(buffer[..length].to_vec()).unwrap()
        };
        notifier.state.update(Instant::now(), &messages::ready_snapshot(), false);
        notifier.notify_reloading();
        assert!(receive().starts_with("RELOADING=1\nMONOTONIC_USEC="));
        notifier.notify_reloaded();
        assert_eq!(receive(), "READY=1\n");
        notifier.store_fd("p.cluster@0", &systemd);
        assert_eq!(receive(), "FDSTORE=1\nFDPOLL=0\nFDNAME=p.cluster@0\n");
        notifier.remove_fd("p.cluster@0");
        assert_eq!(receive(), "FDSTOREREMOVE=1\nFDNAME=p.cluster@0\n");
        notifier.notify_stopping();
        notifier.notify_stopping();
        notifier.store_fd("l.tcp", &systemd);
        assert_eq!([receive(), receive()], ["STOPPING=1\n", "FDSTORE=1\nFDPOLL=0\nFDNAME=l.tcp\n"], "once");
    }
}
