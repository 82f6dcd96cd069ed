//! Tells the daemons of a node which node is the *home node*: the node that currently serves the cluster.
//!
//! The cluster daemon writes this into a file in the runtime folder, the *note*. Gateways run on every node and forward to the workers of the home
//! node. The other daemons work only on the home node; on other nodes they are idle ("rest").
//!
//! The note is a lease. The cluster daemon renews it while it can reach a majority, or the home node. A working daemon exits as soon as the lease
//! expires, or if another node has been the home node in the meantime, because its state may be outdated. A gateway exits when the cluster has
//! dropped its sessions, because its clients have missed messages. After the restart the daemon reads the note again.
//!
//! A node without other nodes in its configuration has no note.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use tokio::time::sleep;
use wk_proto::peer::v1::Addresses;
use wk_rpc::clock::monotonic_ms;
use wk_types::Daemon;

use super::Context;
use crate::exit::{Exit, Failure};

/// Name of the note in the runtime folder.
const FILE: &str = "home";
/// Interval at which the note is read.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Home node of the cluster, and the role of this node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Home {
    /// Id of the home node.
    pub node: u16,
    /// Counter that increases each time the home node changes.
    pub turn: u64,
    /// End of the lease. Until then this node is guaranteed to be the home node, or to be connected to it.
    /// The clock is [`monotonic_ms`], which all processes of a machine share.
    pub until_ms: u64,
    /// Addresses of this node for clients, as its `/route` returns them.
    pub clients: Addresses,
    /// Number of times that the cluster lost contact with this node and dropped the sessions of its clients.
    pub losses: u32,
    /// True when the home node delivers to the gateway of this node, and the local disk is fast enough, so that clients can use this node.
    pub delivers: bool,
}

impl Home {
    /// Reads the last note. `None`: this node is alone, or the note cannot be read now.
    pub fn read(runtime_dir: &Path) -> Option<Self> {
        Self::look(runtime_dir).ok().flatten()
    }

    /// Like [`Home::read`], but returns an error when the note cannot be read.
    fn look(runtime_dir: &Path) -> io::Result<Option<Self>> {
        match fs::read_to_string(runtime_dir.join(FILE)) {
            Ok(text) => Ok(Self::parse(&text)),
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(err) => Err(err),
        }
    }

    /// Parses the note. Add new lines only at the end, because daemons of an earlier release read the note too.
    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let node = lines.next()?.parse().ok()?;
        let mut next = || lines.next().unwrap_or_default().to_owned();
        let clients = Addresses { tcp: next(), ws: next(), wss: next(), tls: next(), intranet_tcp: next() };
        let mut number = || next().parse().unwrap_or(0);
        let turn = number();
        let until_ms = number();
        let losses = u32::try_from(number()).unwrap_or(0);
        // UNTIL 0.4: a cluster daemon of an earlier release does not write this field.
        Some(Self { node, turn, until_ms, clients, losses, delivers: next() != "0" })
    }

    /// Writes the note. `None`: this node is alone, so the note is removed.
    ///
    /// # Errors
    /// The note could not be changed.
    pub fn note(home: Option<&Self>, runtime_dir: &Path) -> io::Result<()> {
        let path = runtime_dir.join(FILE);
        let Some(Self { node, turn, until_ms, clients, losses, delivers }) = home else {
            return match fs::remove_file(path) {
                Err(err) if err.kind() != io::ErrorKind::NotFound => Err(err),
                _ => Ok(()),
            };
        };
        let Addresses { tcp, ws, wss, tls, intranet_tcp } = clients;
        let fresh = path.with_extension("new");
        let delivers = u8::from(*delivers);
        fs::write(&fresh, format!("{node}\n{tcp}\n{ws}\n{wss}\n{tls}\n{intranet_tcp}\n{turn}\n{until_ms}\n{losses}\n{delivers}\n"))?;
        fs::rename(fresh, path)
    }

    /// Returns the *term* of a daemon on node `us`: `losses` for a gateway, else `turn`. The daemon exits when it changes. `None`: it must rest.
    fn time_of(&self, daemon: Daemon, us: u16) -> Option<u64> {
        let works = if daemon == Daemon::Gateway { Some(self.losses.into()) } else { (self.node == us).then_some(self.turn) };
        works.filter(|_| self.holds())
    }

    /// True when node `us` is the home node and its lease is valid.
    pub fn serves(&self, us: u16) -> bool {
        self.node == us && self.holds()
    }

    /// True when clients can log in at this node.
    pub fn takes_clients(&self) -> bool {
        self.holds() && self.delivers
    }

    fn holds(&self) -> bool {
        monotonic_ms() < self.until_ms
    }
}

impl Context {
    /// Returns the note. While it cannot be read, for example because no descriptor is free, the last content stays valid until its lease expires.
    fn noted(&self) -> Option<Home> {
        let mut noted = self.inner.noted.lock();
        match Home::look(self.runtime_dir()) {
            Ok(home) => *noted = home,
            Err(err) => tracing::debug!(%err, "cannot read the note about the home node: retrying soon"),
        }
        noted.clone()
    }

    /// Returns the term in which this daemon may work now. `Err`: it has to rest.
    fn time(&self) -> Result<u64, Box<Home>> {
        let Some(home) = self.noted() else { return Ok(0) };
        home.time_of(self.instance().daemon, self.config().cluster.node_id).ok_or_else(|| Box::new(home))
    }

    /// Waits for the activation, if the configuration names other nodes. Returns the home node if this daemon has to rest, and `None` if it works.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn rests(&self) -> Option<Home> {
        if !self.config().cluster.has_others() {
            return None;
        }
        self.shutdown_token().run_until_cancelled(self.activated()).await?;
        self.begins().err().map(|home| *home)
    }

    /// Begins the work of this daemon, if it may work on this node.
    ///
    /// # Errors
    /// The home node, if this daemon has to rest.
    pub fn begins(&self) -> Result<(), Box<Home>> {
        let time = self.time()?;
        // Only the first term is recorded. If the term changes later, this process must exit.
        self.inner.time.get_or_init(|| time);
        Ok(())
    }

    /// Term in which this daemon began to work; 0 before.
    pub fn began_in(&self) -> u64 {
        self.inner.time.get().copied().unwrap_or(0)
    }

    /// Like [`Context::begins`], but after a handover. `time` is the term in which the previous program began.
    /// If that term is over, the process exits at once.
    pub fn goes_on(&self, time: u64) {
        if self.begins().is_err() || self.began_in() != time {
            leave_at_once();
        }
    }

    /// Waits while this daemon has nothing to do, because another node serves. True: this daemon may work now. False: it must stop.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn rest(&self) -> bool {
        let mut said = None;
        self.ready();
        while let Err(home) = self.begins() {
            if said != Some(home.node) {
                let text = match home.node {
                    us if us == self.config().cluster.node_id => "ready: waits for a majority of the nodes".to_owned(),
                    other if self.instance().daemon == Daemon::Gateway => {
                        format!("ready: takes no clients, because node {other} is not heard")
                    }
                    other => format!("ready: keeps a copy, node {other} serves"),
                };
                tracing::info!(text, "there is nothing to do here now");
                self.status_text(&text);
                said = Some(home.node);
            }
            if self.shutdown_token().run_until_cancelled(sleep(LOOK_EVERY)).await.is_none() {
                return false;
            }
        }
        tracing::info!("there is work here from now on");
        self.status_text("ready");
        true
    }

    /// Completes when this daemon has begun to work and must now exit, because its lease has expired or its term is over.
    ///
    /// # Cancel safety
    /// Safe.
    pub(crate) async fn superseded(&self) {
        if !self.config().cluster.has_others() {
            std::future::pending::<()>().await;
        }
        loop {
            sleep(LOOK_EVERY).await;
            if self.inner.time.get().is_some_and(|time| self.time().as_ref() != Ok(time)) {
                return;
            }
        }
    }
}

/// Exits at once, without a drain, because the lease has expired or the term is over.
/// Items in flight can no longer be stored, and clients have missed messages.
#[expect(clippy::exit, reason = "nothing that is left here may be finished")]
pub(crate) fn leave_at_once() -> ! {
    tracing::warn!("the cluster has continued without this node: this daemon restarts, and its clients connect again");
    std::process::exit(Exit::Anew.code().into())
}

/// Runs a daemon while its node is the home node. Before that, the daemon rests.
///
/// # Errors
/// The errors of `main`.
pub async fn at_home<F, Fut>(context: Context, main: F) -> Result<(), Failure>
where
    F: FnOnce(Context) -> Fut,
    Fut: Future<Output = Result<(), Failure>>,
{
    if context.rests().await.is_some() && !context.rest().await {
        return Ok(());
    }
    Box::pin(main(context)).await
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use wk_config::{Config, Secret};

    use super::*;
    use crate::launch::Launch;

    fn home(node: u16, turn: u64, until_ms: u64) -> Home {
        let clients = Addresses { tcp: "10.0.0.1:5100".into(), ws: "ws://10.0.0.1:5200".into(), ..Addresses::default() };
        Home { node, turn, until_ms, clients, losses: 0, delivers: true }
    }

    #[test]
    fn the_note_is_read_as_it_was_written_and_goes() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(Home::read(folder.path()), None);
        Home::note(Some(&home(1001, 3, 9)), folder.path()).unwrap();
        assert_eq!(Home::read(folder.path()), Some(home(1001, 3, 9)));
        Home::note(None, folder.path()).unwrap();
        Home::note(None, folder.path()).unwrap();
        assert_eq!(Home::read(folder.path()), None);
    }

    #[test]
    fn notes_of_an_earlier_release_say_that_another_node_serves() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join(FILE), "1001\n10.0.0.1:5100\nws://10.0.0.1:5200\n\n\n\n").unwrap();
        assert_eq!(Home::read(folder.path()), Some(home(1001, 0, 0)));
        Home::note(Some(&home(1001, 3, 9)), folder.path()).unwrap();
        let text = fs::read_to_string(folder.path().join(FILE)).unwrap();
        assert!(text.starts_with("1001\n10.0.0.1:5100\nws://10.0.0.1:5200\n\n\n\n"), "that release reads the same there: {text}");
    }

    #[test]
    fn gateways_work_everywhere_until_the_others_go_on_without_them() {
        let soon = monotonic_ms() + 60_000;
        let of = |daemon, home: &Home| home.time_of(daemon, 7);
        for other in [home(8, 3, soon), home(7, 3, soon)] {
            assert_eq!(of(Daemon::Gateway, &other), Some(0), "whichever node serves");
            assert_eq!(of(Daemon::Gateway, &Home { losses: 2, ..other }), Some(2));
        }
        assert_eq!((of(Daemon::Api, &home(8, 3, soon)), of(Daemon::Api, &home(7, 3, soon))), (None, Some(3)));
        assert_eq!(of(Daemon::Gateway, &home(8, 3, 1)), None, "no node that serves was heard for long");
    }

    #[tokio::test]
    async fn a_daemon_works_in_the_turn_of_its_node_alone() {
        let folder = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        (config.cluster.node_id, config.cluster.token) = (7, Secret::new("sixteen letters."));
        let launch = Launch::in_dir("api@0".parse().unwrap(), Arc::new(config), folder.path()).unwrap();
        let context = Context::new(launch, &[], None);
        context.activate_and_admit().await;
        let note = |home: &Home| Home::note(Some(home), folder.path()).unwrap();
        let soon = monotonic_ms() + 60_000;

        note(&home(8, 1, 0));
        assert_eq!(context.rests().await, Some(home(8, 1, 0)));
        let resting = tokio::spawn({
            let context = context.clone();
            async move { context.rest().await }
        });
        note(&home(7, 2, 1));
        sleep(3 * LOOK_EVERY).await;
        assert!(!resting.is_finished(), "its time is over");
        note(&home(7, 2, soon));
        assert!(resting.await.unwrap());

        let superseded = tokio::spawn({
            let context = context.clone();
            async move { context.superseded().await }
        });
        note(&home(7, 2, soon + 1));
        sleep(3 * LOOK_EVERY).await;
        assert!(!superseded.is_finished(), "the time was prolonged");
        fs::remove_file(folder.path().join(FILE)).unwrap();
        fs::create_dir(folder.path().join(FILE)).unwrap();
        sleep(3 * LOOK_EVERY).await;
        assert!(!superseded.is_finished(), "what cannot be read says nothing new");
        fs::remove_dir(folder.path().join(FILE)).unwrap();
        note(&home(7, 4, soon));
        superseded.await.unwrap();
    }
}
