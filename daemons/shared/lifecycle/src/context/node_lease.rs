//! Tells the daemons of a node whether they may work, and which node is the *serving node*: the node that runs what
//! exists only once in a cluster, such as webhooks and plugins.
//!
//! The cluster daemon writes this into a file in the runtime folder, the *lease file*. It renews the lease while it
//! reaches a majority and its node is not marked as down. Without a valid lease all daemons stand by. The plugin host
//! also stands by while another node serves.
//!
//! A working daemon exits when the lease expires, or when the cluster has dropped the sessions of this node, because
//! its state is outdated then. A daemon that has worked for the serving node also exits when another node serves. After
//! the restart the daemon reads the lease file again.
//!
//! A node without other nodes in its configuration has no lease file.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use tokio::time::sleep;
use wk_os::clock::{monotonic_ms, until_next_tick};
use wk_os::file::{self, MODE_DEFAULT, ignore_not_found};
use wk_proto::node::v1::Addresses;
use wk_telemetry::{Damaged, OkOrReport as _};
use wk_types::{Daemon, unit_status};

use super::Context;
use crate::exit::{Exit, Failure};

/// Name of the lease file in the runtime folder.
const LEASE_FILE: &str = "home";
/// Interval at which the lease file is read.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Lease under which the daemons of this node work. It also names the serving node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeLease {
    /// Id of the serving node.
    pub serving_node: u16,
    /// Counter that increases each time the serving node changes.
    pub serving_term: u64,
    /// End of the lease. Until then the daemons of this node may work.
    /// The clock is [`monotonic_ms`], which all processes of a machine share.
    pub expires_at_ms: u64,
    /// Addresses of this node for clients.
    pub client_addrs: Addresses,
    /// Number of times that the cluster lost contact with this node and dropped the sessions of its clients.
    pub session_losses: u32,
    /// True when the workers of all nodes deliver to the gateway of this node, and the local disk is fast enough, so
    /// that clients can use this node.
    pub can_deliver: bool,
    /// True when the api and the workers work on every node.
    /// COMPAT: it stays false in a cluster that never ran `wkctl nodes upgrade`.
    pub is_distributed: bool,
    /// True when the api of this node may answer requests itself: its replicas are in sync, it can store, and it has
    /// the settings of the serving node.
    pub can_answer: bool,
    /// True from the start of the cluster daemon until this node first has all its replicas and votes, and has caught
    /// up with the other nodes.
    pub is_catching_up: bool,
    /// True when this node was removed from the cluster, so that no request needs to wait for a serving node.
    pub is_removed: bool,
}

impl NodeLease {
    /// Reads the lease file. `None`: this node is alone, or the lease file cannot be read now.
    pub fn read(runtime_dir: &Path) -> Option<Self> {
        Self::try_read(runtime_dir).ok().flatten()
    }

    /// Like [`NodeLease::read`], but returns an error when the lease file cannot be read.
    ///
    /// # Errors
    /// The lease file exists and cannot be read.
    pub fn try_read(runtime_dir: &Path) -> io::Result<Option<Self>> {
        match fs::read_to_string(runtime_dir.join(LEASE_FILE)) {
            Ok(text) => Ok(Self::parse(&text)),
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(err) => Err(err),
        }
    }

    /// Parses the lease file. Add new lines only at the end, because daemons of an earlier release read the lease file
    /// too.
    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let serving_node = lines.next().unwrap_or_default().parse::<u16>().ok_or_report(Damaged::File, "lease file")?;
        let mut next_line = || lines.next().unwrap_or_default().to_owned();
        let client_addrs = Addresses {
            tcp: next_line(),
            ws: next_line(),
            wss: next_line(),
            tls: next_line(),
            intranet_tcp: next_line(),
        };
        let mut next_number = || next_line().parse().unwrap_or(0);
        let serving_term = next_number();
        let expires_at_ms = next_number();
        let session_losses = u32::try_from(next_number()).unwrap_or(0);
        let [can_deliver, is_distributed, can_answer, is_catching_up, is_removed] =
            [(); 5].map(|()| next_number() == 1);
        Some(Self {
            serving_node,
            serving_term,
            expires_at_ms,
            client_addrs,
            session_losses,
            can_deliver,
            is_distributed,
            can_answer,
            is_catching_up,
            is_removed,
        })
    }

    /// Writes the lease file. `None`: this node is alone, so the lease file is removed.
    ///
    /// # Errors
    /// The lease file could not be changed.
    pub fn write(lease: Option<&Self>, runtime_dir: &Path) -> io::Result<()> {
        let path = runtime_dir.join(LEASE_FILE);
        let Some(lease) = lease else { return ignore_not_found(fs::remove_file(path)) };
        let Self { serving_node, serving_term, expires_at_ms, session_losses, .. } = lease;
        let Addresses { tcp, ws, wss, tls, intranet_tcp } = &lease.client_addrs;
        let [can_deliver, is_distributed, can_answer, is_catching_up, is_removed] =
            [lease.can_deliver, lease.is_distributed, lease.can_answer, lease.is_catching_up, lease.is_removed]
                .map(u8::from);
        // Not synced: the lease is renewed often, and means nothing after a reboot.
        file::replace_unsynced(
            &path,
            MODE_DEFAULT,
            format!(
                "{serving_node}\n{tcp}\n{ws}\n{wss}\n{tls}\n{intranet_tcp}\n{serving_term}\n{expires_at_ms}\n\
                 {session_losses}\n{can_deliver}\n{is_distributed}\n{can_answer}\n{is_catching_up}\n{is_removed}\n"
            ),
        )
    }

    /// Ends the lease that was last written, which must be this one. Unlike [`NodeLease::write`], this needs no
    /// descriptor and no disk space: it cuts the file off after its first line.
    ///
    /// # Errors
    /// The lease file could not be changed.
    pub fn revoke(&self, runtime_dir: &Path) -> io::Result<()> {
        let length = self.serving_node.to_string().len().try_into().map_err(io::Error::other)?;
        Ok(nix::unistd::truncate(&runtime_dir.join(LEASE_FILE), length)?)
    }

    /// True when a daemon of this kind works only on the serving node.
    fn requires_serving(&self, daemon: Daemon) -> bool {
        daemon == Daemon::PluginHost || (daemon != Daemon::Gateway && !self.is_distributed)
    }

    /// True when a daemon on node `local_id` may begin to work.
    fn permits(&self, daemon: Daemon, local_id: u16) -> bool {
        self.is_valid() && (self.serving_node == local_id || !self.requires_serving(daemon))
    }

    /// True when a daemon that began to work under the lease `start` may continue under this one.
    fn continues(&self, start: &Self, daemon: Daemon, local_id: u16) -> bool {
        self.permits(daemon, local_id)
            && self.session_losses == start.session_losses
            && (self.serving_term == start.serving_term || !self.requires_serving(daemon))
    }

    /// True when node `local_id` is the serving node and its lease is valid.
    pub fn is_held_by(&self, local_id: u16) -> bool {
        self.serving_node == local_id && self.is_valid()
    }

    /// True when clients can log in at this node.
    pub fn accepts_clients(&self) -> bool {
        self.is_valid() && self.can_deliver
    }

    /// True until the lease expires or is revoked.
    pub fn is_valid(&self) -> bool {
        monotonic_ms() < self.expires_at_ms
    }
}

impl Context {
    /// Returns the lease; `None`: this node is alone. While its file cannot be read, for example because no descriptor
    /// is free, the last content stays valid until its lease expires.
    pub fn current_lease(&self) -> Option<NodeLease> {
        let mut last_lease = self.inner.last_lease.lock();
        match NodeLease::try_read(self.runtime_dir()) {
            Ok(lease) => *last_lease = lease,
            Err(err) => tracing::debug!(%err, "cannot read the lease of the serving node: retrying soon"),
        }
        last_lease.clone()
    }

    /// Why this daemon may not continue the work that it has begun.
    fn restart_reason(&self) -> Option<&'static str> {
        let start = self.inner.start_lease.get()?;
        let lease = self.current_lease()?;
        let continues = lease.continues(start, self.instance().daemon, self.config().cluster.node_id.id)
            && self.inner.singleton_term.get().is_none_or(|term| *term == lease.serving_term);
        if continues {
            None
        } else if lease.session_losses > start.session_losses {
            Some("the cluster has continued without this node")
        } else if lease.is_valid() {
            Some("the serving node has changed")
        } else {
            Some("the lease of this node has ended; `wkctl logs cluster` says why")
        }
    }

    /// Exits if the node has got another id since this process started. The cluster daemon itself publishes the id.
    fn restart_if_node_id_changed(&self) {
        if self.instance().daemon != Daemon::Cluster
            && let Some(node) = self.config().current_node_id(self.runtime_dir())
            && node != self.config().cluster.node_id.id
        {
            tracing::info!(node, "the cluster has assigned an id to this node: this daemon restarts with it");
            std::process::exit(Exit::Superseded.code().into());
        }
    }

    /// Waits for the activation, if the configuration names other nodes. Returns the lease if this daemon has to stand
    /// by, and `None` if it works.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn check_standby(&self) -> Option<NodeLease> {
        if !self.config().cluster.is_multi_node() {
            return None;
        }
        self.shutdown_token().run_until_cancelled(self.wait_activated()).await?;
        self.try_begin_work().err().map(|lease| *lease)
    }

    /// Begins the work of this daemon, if it may work on this node.
    ///
    /// # Errors
    /// The lease, if this daemon has to stand by.
    pub fn try_begin_work(&self) -> Result<(), Box<NodeLease>> {
        self.restart_if_node_id_changed();
        let lease = match self.current_lease() {
            Some(lease) if !lease.permits(self.instance().daemon, self.config().cluster.node_id.id) => {
                return Err(Box::new(lease));
            }
            lease => lease.unwrap_or_default(),
        };
        // Only the first lease is recorded. If a later one does not continue it, this process must exit.
        self.inner.start_lease.get_or_init(|| lease);
        if self.config().cluster.is_multi_node() {
            self.node_table().report_working(self.start_term());
        }
        Ok(())
    }

    /// How often the cluster had dropped the sessions of this node when this daemon began to work; 0 before.
    pub fn start_term(&self) -> u64 {
        self.inner.start_lease.get().map_or(0, |lease| lease.session_losses.into())
    }

    /// Waits until this node is the serving node. From then on, this process exits as soon as another node serves.
    /// Call it after this daemon has begun to work. On a single node it returns at once.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn wait_until_serving(&self) {
        while let Some(lease) = self.current_lease() {
            if lease.is_held_by(self.config().cluster.node_id.id) {
                self.inner.singleton_term.get_or_init(|| lease.serving_term);
                return;
            }
            sleep(until_next_tick(POLL_INTERVAL)).await;
        }
    }

    /// Like [`Context::try_begin_work`], but after a reexec. `term` is the [`Context::start_term`] of the previous
    /// program. If the cluster has dropped the sessions since then, the process exits at once.
    pub fn resume_after_reexec(&self, term: u64) {
        if self.try_begin_work().is_err() || self.start_term() != term {
            exit_superseded("the lease of this node has ended during a reexec");
        }
    }

    /// Waits while this daemon has nothing to do, because this node has no lease or another node serves. True: this
    /// daemon may work now. False: it must stop.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn wait_in_standby(&self) -> bool {
        let mut reported_node = None;
        // The watch reports to the cluster daemon that this process stands by, and which features it supports.
        drop(self.node_table());
        self.set_ready();
        while let Err(lease) = self.try_begin_work() {
            if reported_node != Some(lease.serving_node) {
                let text = match lease.serving_node {
                    local_id if local_id == self.config().cluster.node_id.id => {
                        "ready: waits for a majority of the nodes".to_owned()
                    }
                    other if self.instance().daemon == Daemon::Gateway => {
                        format!("ready: takes no clients, because node {other} is unreachable")
                    }
                    other if !lease.requires_serving(self.instance().daemon) => {
                        format!("ready: waits for node {other}, which is the serving node")
                    }
                    other => format!("ready: follower, node {other} is the serving node"),
                };
                tracing::info!(text, "entering standby");
                self.set_status(&text);
                reported_node = Some(lease.serving_node);
            }
            if self.shutdown_token().run_until_cancelled(sleep(until_next_tick(POLL_INTERVAL))).await.is_none() {
                return false;
            }
        }
        tracing::info!("leaving standby");
        self.set_status(unit_status::READY);
        true
    }

    /// Completes when this daemon has begun to work and must now exit, because its lease has expired or its term is
    /// over. Returns the reason.
    ///
    /// # Cancel safety
    /// Safe.
    pub(crate) async fn wait_superseded(&self) -> &'static str {
        if !self.config().cluster.is_multi_node() {
            std::future::pending::<()>().await;
        }
        loop {
            sleep(until_next_tick(POLL_INTERVAL)).await;
            self.restart_if_node_id_changed();
            if let Some(reason) = self.restart_reason() {
                return reason;
            }
        }
    }
}

/// Exits at once, without a drain, because the lease has expired or the term is over.
/// Items in flight can no longer be stored, and clients have missed messages.
#[expect(clippy::exit, reason = "nothing that is left here may be finished")]
pub(crate) fn exit_superseded(reason: &str) -> ! {
    tracing::warn!(reason, "this daemon restarts, and its clients connect again");
    std::process::exit(Exit::Superseded.code().into())
}

/// Runs a daemon as soon as the lease permits it. Before that, the daemon stands by.
///
/// # Errors
/// The errors of `main`.
pub async fn run_after_standby<F, Fut>(context: Context, main: F) -> Result<(), Failure>
where
    F: FnOnce(Context) -> Fut,
    Fut: Future<Output = Result<(), Failure>>,
{
    if context.check_standby().await.is_some() && !context.wait_in_standby().await {
        return Ok(());
    }
    Box::pin(main(context)).await
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use wk_config::{ClusterTokens, Config};

    use super::*;
    use crate::launch::Launch;

    fn new_lease(serving_node: u16, serving_term: u64, expires_at_ms: u64) -> NodeLease {
        let client_addrs =
            Addresses { tcp: "10.0.0.1:5100".into(), ws: "ws://10.0.0.1:5200".into(), ..Addresses::default() };
        NodeLease { serving_node, serving_term, expires_at_ms, client_addrs, can_deliver: true, ..NodeLease::default() }
    }

    #[test]
    fn lease_file_round_trips_and_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(NodeLease::read(dir.path()), None);
        NodeLease::write(Some(&new_lease(1001, 3, 9)), dir.path()).unwrap();
        assert_eq!(NodeLease::read(dir.path()), Some(new_lease(1001, 3, 9)));
        NodeLease::write(None, dir.path()).unwrap();
        NodeLease::write(None, dir.path()).unwrap();
        assert_eq!(NodeLease::read(dir.path()), None);
    }

    #[test]
    fn revoked_lease_is_invalid_and_still_names_the_serving_node() {
        let dir = tempfile::tempdir().unwrap();
        let lease = new_lease(1001, 3, u64::MAX);
        NodeLease::write(Some(&lease), dir.path()).unwrap();
        lease.revoke(dir.path()).unwrap();
        assert_eq!(NodeLease::read(dir.path()), Some(NodeLease { serving_node: 1001, ..NodeLease::default() }));
    }

    #[test]
    fn lease_file_is_compatible_with_earlier_release() {
        let dir = tempfile::tempdir().unwrap();
        let earlier_text = "1001\n10.0.0.1:5100\nws://10.0.0.1:5200\n\n\n\n3\n9\n0\n1\n";
        fs::write(dir.path().join(LEASE_FILE), earlier_text).unwrap();
        assert_eq!(NodeLease::read(dir.path()), Some(new_lease(1001, 3, 9)));
        let lease = NodeLease { is_distributed: true, can_answer: true, is_catching_up: true, ..new_lease(1001, 3, 9) };
        NodeLease::write(Some(&lease), dir.path()).unwrap();
        assert_eq!(NodeLease::read(dir.path()), Some(lease));
        let text = fs::read_to_string(dir.path().join(LEASE_FILE)).unwrap();
        assert!(text.starts_with(earlier_text), "the older format is a prefix: {text}");
    }

    #[test]
    fn failover_ends_only_daemons_that_need_the_serving_node() {
        let daemons = [Daemon::Gateway, Daemon::Api, Daemon::Worker(wk_types::Pool::User), Daemon::PluginHost];
        let start = new_lease(7, 3, monotonic_ms() + 60_000);
        let continuing = |lease: &NodeLease| daemons.map(|daemon| lease.continues(&start, daemon, 7));
        let distributed = NodeLease { is_distributed: true, ..start.clone() };
        assert_eq!(continuing(&distributed), [true; 4], "raising the feature level restarts nothing");
        for (serving_node, serving_term) in [(8, 4), (7, 5)] {
            let after_failover = |lease: &NodeLease| NodeLease { serving_node, serving_term, ..lease.clone() };
            assert_eq!(continuing(&after_failover(&distributed)), [true, true, true, false]);
            assert_eq!(continuing(&after_failover(&start)), [true, false, false, false]);
        }
        assert_eq!(continuing(&NodeLease { session_losses: 1, ..distributed.clone() }), [false; 4]);
        assert_eq!(continuing(&NodeLease { expires_at_ms: 1, ..distributed }), [false; 4]);
    }

    #[tokio::test]
    async fn daemon_works_only_while_its_node_serves() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        (config.cluster.node_id.id, config.cluster.token) = (7, ClusterTokens::new(["sixteen letters."]));
        let launch = Launch::in_dir("api@0".parse().unwrap(), Arc::new(config), dir.path()).unwrap();
        let context = Context::new(launch, &[], None);
        context.activate_and_allow_clients().await;
        let write_lease = |lease: &NodeLease| NodeLease::write(Some(lease), dir.path()).unwrap();
        let valid_until = monotonic_ms() + 60_000;

        write_lease(&new_lease(8, 1, 0));
        assert_eq!(context.check_standby().await, Some(new_lease(8, 1, 0)));
        let standby = tokio::spawn({
            let context = context.clone();
            async move { context.wait_in_standby().await }
        });
        write_lease(&new_lease(7, 2, 1));
        sleep(3 * POLL_INTERVAL).await;
        assert!(!standby.is_finished(), "the lease has expired");
        write_lease(&new_lease(7, 2, valid_until));
        assert!(standby.await.unwrap());

        let superseded = tokio::spawn({
            let context = context.clone();
            async move { context.wait_superseded().await }
        });
        write_lease(&new_lease(7, 2, valid_until + 1));
        sleep(3 * POLL_INTERVAL).await;
        assert!(!superseded.is_finished(), "the lease was extended");
        fs::remove_file(dir.path().join(LEASE_FILE)).unwrap();
        fs::create_dir(dir.path().join(LEASE_FILE)).unwrap();
        sleep(3 * POLL_INTERVAL).await;
        assert!(!superseded.is_finished(), "an unreadable lease file is ignored");
        fs::remove_dir(dir.path().join(LEASE_FILE)).unwrap();
        write_lease(&new_lease(7, 4, valid_until));
        assert_eq!(superseded.await.unwrap(), "the serving node has changed");
    }
}
