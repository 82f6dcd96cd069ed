//! Status messages to systemd, if it started this process.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;

use sd_notify::NotifyState;
use wk_config::Env;

use crate::health::HealthRegistry;

/// Sends status messages to systemd. Does nothing under the supervisor, or without a listener.
#[derive(Debug, Clone)]
pub(crate) struct Notifier {
    enabled: bool,
    /// Socket for messages that may be lost.
    socket: Option<SocketAddr>,
}

/// Parses the address of the socket: a path, or an abstract name after `@`. Source: sd_notify(3).
fn parse_socket_addr(socket: &str) -> io::Result<SocketAddr> {
    match socket.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(socket),
    }
}

impl Notifier {
    pub(crate) fn new(env: &Env, supervised: bool) -> Self {
        let socket = if supervised { None } else { env.get("NOTIFY_SOCKET") };
        Self { enabled: socket.is_some(), socket: socket.and_then(|s| parse_socket_addr(s).ok()) }
    }

    pub(crate) fn send_ready(&self) {
        self.send(&NotifyState::Ready);
    }

    /// Sends a status line for operators.
    pub(crate) fn send_status(&self, text: &str) {
        self.send_lossy(&format!("STATUS={text}\n"));
    }

    /// Extends the start timeout of systemd to `extension` from now on.
    pub(crate) fn extend_start_timeout(&self, reason: &str, extension: Duration) {
        self.send_lossy(&format!("STATUS={reason}\nEXTEND_TIMEOUT_USEC={}\n", extension.as_micros()));
    }

    pub(crate) fn send_stopping(&self) {
        self.send_lossy("STOPPING=1\n");
    }

    /// Sends keep-alives while the daemon passes its liveness check, three times per watchdog interval of systemd.
    /// Never returns. If the watchdog is off, nothing is sent.
    pub(crate) async fn run_watchdog(self, health: Arc<HealthRegistry>) {
        let Some(interval) = sd_notify::watchdog_enabled().filter(|d| self.enabled && *d > Duration::ZERO) else {
            return std::future::pending().await;
        };
        let mut tick = tokio::time::interval(interval / 3);
        loop {
            tick.tick().await;
            health.wait_alive().await;
            self.send_lossy("WATCHDOG=1\n");
        }
    }

    /// Sends a message that may be lost: a status line, or a keep-alive that is repeated. It does not wait for a busy
    /// reader.
    fn send_lossy(&self, text: &str) {
        let Some(socket) = &self.socket else { return };
        let result = UnixDatagram::unbound().and_then(|sender| {
            sender.set_nonblocking(true)?;
            sender.send_to_addr(text.as_bytes(), socket)
        });
        match result {
            Err(err) if err.kind() != io::ErrorKind::WouldBlock => tracing::warn!(%err, "cannot notify systemd"),
            _ => {}
        }
    }

    fn send(&self, state: &NotifyState<'_>) {
        if self.enabled
            && let Err(err) = sd_notify::notify(std::slice::from_ref(state))
        {
            tracing::warn!(%err, "cannot notify systemd");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extends_systemd_start_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let systemd = UnixDatagram::bind(&path).unwrap();
        let notifier = Notifier::new(&Env::from_pairs([("NOTIFY_SOCKET", path.to_str().unwrap())]), false);
        notifier.extend_start_timeout("repairs", Duration::from_secs(60));
        let mut buffer = [0; 64];
        let length = systemd.recv(&mut buffer).unwrap();
        assert_eq!(buffer.get(..length), Some(b"STATUS=repairs\nEXTEND_TIMEOUT_USEC=60000000\n".as_slice()));
    }

    /// When the queue is full, further messages are dropped and the writer continues.
    #[test]
    fn full_socket_does_not_block_the_sender() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let systemd = UnixDatagram::bind(&path).unwrap();
        let notifier = Notifier::new(&Env::from_pairs([("NOTIFY_SOCKET", path.to_str().unwrap())]), false);
        for _ in 0..2_000 {
            notifier.send_status("ready");
        }
        notifier.send_stopping();
        let mut buffer = [0; 64];
        let length = systemd.recv(&mut buffer).unwrap();
        assert_eq!(buffer.get(..length), Some(b"STATUS=ready\n".as_slice()));
        assert!(parse_socket_addr("@abstract").is_ok());
        Notifier::new(&Env::from_pairs([("NOTIFY_SOCKET", path.to_str().unwrap())]), true)
            .send_status("below the supervisor");
    }
}
