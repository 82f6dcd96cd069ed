//! All open groups of this node.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt};
use openraft::{Config, SnapshotPolicy};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use wk_os::clock::millis;
use wk_os::error::error_chain;
use wk_store::limits::UNPURGED_LOG_BYTES_MAX;
use wk_store::{GroupId, LogBackend, LogWriter, StagedSnapshot, StoreError};
use wk_types::NodeId;

use crate::adapter::{FatalHook, Position, Progress, StateMachineAdapter};
use crate::append;
use crate::codec;
use crate::error::{GroupError, OpenError};
use crate::group::{CommittedMembers, Group, Inner, Raft, is_sole_member};
use crate::limits::{API_CHANNEL_HEADROOM, FINAL_PURGE_STEP_ENTRIES, OPEN_CONCURRENCY, SNAPSHOT_TIMEOUT};
use crate::log_store::GroupLog;
use crate::log_store::defects::{ReplicaDefects, unknown_log_id};
use crate::network::{Frames, Network, NetworkError, Replies, RpcKind};
use crate::options::RaftOptions;
use crate::peer::{self, PeerFactory};
use crate::purge;
use crate::snapshot;
use crate::state_machine::{MachineError, StateMachine};
use crate::types::{StoredMembership, to_raw_node_id};
use threads::GroupThreads;

pub use threads::ThreadProbe;

mod threads;

/// State of a group in this process.
enum GroupState {
    Opening,
    Open(Group),
    /// The group was closed. The position is the last one on disk, because later applied entries may not survive a
    /// crash.
    Closed(Position),
}

struct Shared {
    node: NodeId,
    backend: Arc<dyn LogBackend>,
    writer: LogWriter,
    network: Arc<dyn Network>,
    options: Arc<RaftOptions>,
    config: Arc<Config>,
    on_fatal: FatalHook,
    threads: GroupThreads,
    states: Mutex<BTreeMap<GroupId, GroupState>>,
    /// Size of `states` when a group was last opened.
    group_count: Arc<AtomicUsize>,
}

/// All open groups of this node. Clones share them, and may be used on any thread.
#[derive(Clone)]
pub struct Groups {
    shared: Arc<Shared>,
}

/// Logs the failure and aborts the process, because a node that works only in part does more harm than one that is
/// down.
fn abort(group: GroupId, error: &MachineError) {
    tracing::error!(group = group.0, err = error_chain(error), "state machine failed, aborting");
    std::process::abort();
}

impl Groups {
    /// Creates an empty set of groups. If a state machine fails later, the process is aborted.
    ///
    /// # Errors
    /// [`OpenError::InvalidOptions`], [`OpenError::SpawnThreads`].
    pub fn new(
        node: NodeId,
        backend: Arc<dyn LogBackend>,
        writer: LogWriter,
        network: Arc<dyn Network>,
        options: &RaftOptions,
    ) -> Result<Self, OpenError> {
        Self::with_fatal_hook(node, backend, writer, network, options, Arc::new(abort))
    }

    /// Like [`Groups::new`], but calls `on_fatal` when a state machine fails. Outside of tests it must end the process.
    ///
    /// # Errors
    /// See [`Groups::new`].
    pub fn with_fatal_hook(
        node: NodeId,
        backend: Arc<dyn LogBackend>,
        writer: LogWriter,
        network: Arc<dyn Network>,
        options: &RaftOptions,
        on_fatal: FatalHook,
    ) -> Result<Self, OpenError> {
        let config = openraft_config(options)?;
        let shared = Shared {
            node,
            backend,
            writer,
            network,
            options: Arc::new(options.clone()),
            config: Arc::new(config),
            on_fatal,
            threads: GroupThreads::start(options.threads).map_err(OpenError::SpawnThreads)?,
            states: Mutex::new(BTreeMap::new()),
            group_count: Arc::default(),
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    pub fn node(&self) -> NodeId {
        self.shared.node
    }

    /// The logs of all groups, for reading.
    pub fn log_backend(&self) -> Arc<dyn LogBackend> {
        Arc::clone(&self.shared.backend)
    }

    /// Opens a group: reads its log, replays entries that the state machine has lost, and starts raft. If this node is
    /// the only voter, it leads the group when this returns.
    ///
    /// # Cancel safety
    /// After a cancelled call, this process cannot open the group any more.
    pub async fn open(&self, id: GroupId, machine: Box<dyn StateMachine>) -> Result<Group, OpenError> {
        let prior_flushed = self.mark_opening(id)?;
        let opened = match self.shared.threads.runtime_for(id) {
            None => self.build_boxed(id, machine, prior_flushed.clone()).await,
            // All tasks of the group must start on its thread, because they stay on the thread on which they start.
            Some(runtime) => {
                let this = self.clone();
                let prior_flushed = prior_flushed.clone();
                let built = runtime.spawn(async move { this.build_boxed(id, machine, prior_flushed).await }).await;
                built.unwrap_or_else(|error| Err(unreadable_state(id, &error)))
            }
        };
        let state = match (&opened, prior_flushed) {
            (Ok(group), _) => Some(GroupState::Open(group.clone())),
            (Err(_), Some(flushed)) => Some(GroupState::Closed(flushed)),
            (Err(_), None) => None,
        };
        let mut states = self.shared.states.lock();
        match state {
            Some(state) => states.insert(id, state),
            None => states.remove(&id),
        };
        drop(states);
        opened
    }

    /// Not `async`, so that the core of openraft is compiled once, and not in each crate that opens a group.
    #[inline(never)]
    fn build_boxed(
        &self,
        id: GroupId,
        machine: Box<dyn StateMachine>,
        prior_flushed: Option<Position>,
    ) -> BoxFuture<'_, Result<Group, OpenError>> {
        Box::pin(self.build(id, machine, prior_flushed))
    }

    /// Marks a group as being opened. If the group was open before, returns its last position on disk.
    fn mark_opening(&self, id: GroupId) -> Result<Option<Position>, OpenError> {
        let mut states = self.shared.states.lock();
        let prior_flushed = match states.get(&id) {
            None => None,
            Some(GroupState::Closed(flushed)) => Some(flushed.clone()),
            Some(GroupState::Opening | GroupState::Open(_)) => return Err(OpenError::AlreadyOpen(id)),
        };
        states.insert(id, GroupState::Opening);
        self.shared.group_count.store(states.len(), Ordering::Relaxed);
        Ok(prior_flushed)
    }

    /// Checks that the log has all entries that the state machine has applied.
    ///
    /// If this node is the only voter, a missing entry always means data loss, because entries are synced to the log
    /// before they are applied. If there are other voters, the state may just come from a snapshot that is newer than
    /// the log. But the log may also be lost, and then this node does not know what it had confirmed. So it does not
    /// vote until a leader has told it which entries are committed.
    async fn check_log(&self, id: GroupId, log: &GroupLog, machine: &mut dyn StateMachine) -> Result<(), OpenError> {
        let state_error = |error: &dyn Error| unreadable_state(id, error);
        let mark_log_lost =
            || log.set_defects(ReplicaDefects { required_log_id: Some(unknown_log_id()), ..log.defects() });
        if self.shared.options.log_lost {
            return mark_log_lost().await.map_err(|error| state_error(&error));
        }
        let Some(record) = machine.applied_record().map_err(|error| state_error(&error))? else {
            return Ok(());
        };
        let (applied, membership) = codec::applied_decode(record)
            .ok_or_else(|| state_error(&StoreError::Malformed { what: "applied record" }))?;
        let Some(applied) = applied.filter(|applied| !log.covers(applied)) else { return Ok(()) };
        let loss_accepted = self.shared.options.accept_log_loss;
        let local_id = to_raw_node_id(self.shared.node);
        if !membership.membership().voter_ids().eq([local_id]) || log.has_lost_entries() {
            return if loss_accepted { Ok(()) } else { mark_log_lost().await.map_err(|error| state_error(&error)) };
        }
        if !loss_accepted {
            return Err(OpenError::LogBehindState { group: id, applied: applied.index });
        }
        log.restore_vote(&applied, local_id);
        Ok(())
    }

    /// Removes the state and the log, so that this node gets them again from the leader.
    async fn reset_replica(log: &GroupLog, machine: &mut dyn StateMachine) -> Result<(), MachineError> {
        let rows = machine.rows();
        let empty_record = codec::applied_encode(None, &StoredMembership::default());
        let emptied = tokio::task::spawn_blocking(move || rows.install(StagedSnapshot::default(), &empty_record)).await;
        emptied
            .unwrap_or(Err(StoreError::Stopped))
            .map_err(|error| MachineError::new("remove the state of a replica", error))?;
        machine.on_snapshot_installed()?;
        let defects = ReplicaDefects { needs_reset: false, ..log.defects() };
        log.clear(defects).await.map_err(|error| MachineError::new("remove the log of a replica", error))
    }

    async fn build(
        &self,
        id: GroupId,
        mut machine: Box<dyn StateMachine>,
        mut prior_flushed: Option<Position>,
    ) -> Result<Group, OpenError> {
        let shared = &self.shared;
        let state_error = |error: &dyn Error| unreadable_state(id, error);
        let rows = machine.rows();
        if rows.has_pending_install().map_err(|error| state_error(&error))? {
            let owned_rows = rows.clone();
            let resumed = tokio::task::spawn_blocking(move || owned_rows.resume_install())
                .await
                .map_err(|error| state_error(&error))?;
            resumed.map_err(|error| state_error(&error))?;
        }
        let log = GroupLog::open(id, Arc::clone(&shared.backend), shared.writer.clone())
            .map_err(|error| state_error(&error))?;
        if log.defects().needs_reset {
            Self::reset_replica(&log, &mut *machine).await.map_err(|error| state_error(&error))?;
            prior_flushed = None;
        }
        self.check_log(id, &log, &mut *machine).await?;
        let progress = Arc::new(Progress::default());
        let adapter = StateMachineAdapter {
            group: id,
            machine: Mutex::new(machine),
            rows: rows.clone(),
            progress: Arc::clone(&progress),
            log: log.clone(),
            on_fatal: Arc::clone(&shared.on_fatal),
            // After a start of the process, everything in the database is on disk.
            applied_is_durable: prior_flushed.is_none(),
            last_at_open: log.last(),
        };
        if let Some(flushed) = prior_flushed {
            if let Some(id) = flushed.log_id {
                log.set_flushed(id.index);
            }
            *progress.flushed.lock() = flushed;
        }
        let network = Arc::clone(&shared.network);
        let peer_factory =
            PeerFactory { group: id, network, rows: rows.clone(), log: log.clone(), progress: Arc::clone(&progress) };
        let config = Arc::clone(&shared.config);
        let restarted_at = log.may_have_promised_vote(to_raw_node_id(shared.node)).then(Instant::now);
        let raft = Box::pin(Raft::build(to_raw_node_id(shared.node), config, peer_factory, log.clone(), adapter)).await;
        let raft = raft.map_err(|error| state_error(&error))?;
        progress.running.store(true, Ordering::Relaxed);
        raft.run();
        let node = shared.node;
        let sole_member = raft
            .with_raft_state(move |state| is_sole_member(state.membership_state.effective().membership(), node))
            .await;
        let inner = Inner {
            id,
            node,
            raft,
            runtime: Handle::current(),
            log,
            progress,
            rows,
            options: Arc::clone(&shared.options),
            in_flight: Arc::default(),
            timers: watch::Sender::default(),
            transfer_term: AtomicU64::new(u64::MAX),
            closed: AtomicBool::new(false),
            restarted_at,
        };
        let group = Group { inner: Arc::new(inner) };
        group.spawn_heartbeats(Arc::clone(&shared.group_count));
        // While a node fetches its log again, the log may end at a time when this node was alone.
        if sole_member.map_err(|error| state_error(&error))? && !group.inner.log.has_lost_entries() {
            group.lead_as_sole_member().await.map_err(|error| state_error(&error))?;
        } else {
            group.set_has_peers(true);
        }
        Ok(group)
    }

    /// Opens many groups, up to 64 in parallel, and returns them in the order of the list. Stops at the first failure.
    pub async fn open_all(
        &self,
        machines: impl IntoIterator<Item = (GroupId, Box<dyn StateMachine>)>,
    ) -> Result<Vec<Group>, OpenError> {
        let opens = machines.into_iter().map(|(id, machine)| self.open(id, machine));
        futures_util::stream::iter(opens).buffered(OPEN_CONCURRENCY).try_collect().await
    }

    #[must_use]
    pub fn get(&self, id: GroupId) -> Option<Group> {
        match self.shared.states.lock().get(&id) {
            Some(GroupState::Open(group)) => Some(group.clone()),
            _ => None,
        }
    }

    /// All open groups, sorted by number.
    #[must_use]
    pub fn list(&self) -> Vec<Group> {
        let states = self.shared.states.lock();
        let open = states.values().filter_map(|state| match state {
            GroupState::Open(group) => Some(group.clone()),
            GroupState::Opening | GroupState::Closed(_) => None,
        });
        open.collect()
    }

    /// Returns a [`ThreadProbe`], which checks whether the threads of the groups respond.
    pub fn thread_probe(&self) -> ThreadProbe {
        self.shared.threads.probe()
    }

    /// Answers a call of another node. May run on any thread.
    ///
    /// # Errors
    /// [`NetworkError::Refused`]: the group is not open here, or the frame cannot be decoded.
    pub async fn serve(&self, group: GroupId, kind: RpcKind, frame: Bytes) -> Result<Bytes, NetworkError> {
        let group = self.get(group).ok_or(NetworkError::Refused)?;
        peer::serve(&group, kind, frame).await
    }

    /// Answers an append stream of another node. Its frames are decoded on the thread of the group.
    pub fn serve_append(&self, group: GroupId, frames: Frames) -> Replies {
        match self.get(group) {
            Some(group) => {
                let _runtime_guard = group.runtime().enter();
                append::serve(&group, frames)
            }
            None => Box::pin(futures_util::stream::iter([Err(NetworkError::Refused)])),
        }
    }

    /// Receives the snapshot of a group from another node.
    ///
    /// # Errors
    /// [`NetworkError::Refused`]: the group is not open here, or the snapshot is invalid. [`NetworkError::Lost`]: the
    /// snapshot ended early.
    ///
    /// # Cancel safety
    /// After a cancelled call, the group is either unchanged, or has the complete snapshot.
    pub async fn serve_snapshot(&self, group: GroupId, frames: Frames) -> Result<Bytes, NetworkError> {
        let group = self.get(group).ok_or(NetworkError::Refused)?;
        snapshot::serve(&group, frames).await
    }

    /// Calls `flush` to flush the data database, and then purges the log entries that are no longer needed. Call it
    /// regularly, and when much data is unflushed. Calls must not overlap.
    ///
    /// # Errors
    /// The error of `flush`. Nothing is purged then.
    ///
    /// # Cancel safety
    /// Safe: a later call purges the rest.
    pub async fn flush_and_purge<E, F: Future<Output = Result<(), E>>>(
        &self,
        flush: impl FnOnce() -> F,
    ) -> Result<(), E> {
        self.flush_and_purge_with_step(self.shared.options.purge_step_entries, flush).await
    }

    /// Like [`Groups::flush_and_purge`], but also purges smaller parts. Call it at the end of the process, so that the
    /// next start has less to replay.
    ///
    /// # Errors
    /// See [`Groups::flush_and_purge`].
    ///
    /// # Cancel safety
    /// See [`Groups::flush_and_purge`].
    pub async fn final_flush_and_purge<E, F: Future<Output = Result<(), E>>>(
        &self,
        flush: impl FnOnce() -> F,
    ) -> Result<(), E> {
        self.flush_and_purge_with_step(self.shared.options.purge_step_entries.min(FINAL_PURGE_STEP_ENTRIES), flush)
            .await
    }

    async fn flush_and_purge_with_step<E, F: Future<Output = Result<(), E>>>(
        &self,
        step_entries: u64,
        flush: impl FnOnce() -> F,
    ) -> Result<(), E> {
        let positions: Vec<(Group, Position)> =
            self.list().into_iter().map(|group| (group.clone(), group.applied_position())).collect();
        flush().await?;
        for (group, position) in &positions {
            group.mark_flushed(position.clone());
        }
        let bounds = positions.iter().filter_map(|(group, _)| group.purge_bounds(&*self.shared.network)).collect();
        let purges = purge::plan_within_budget(bounds, self.shared.options.log_budget_bytes)
            .into_iter()
            .filter_map(|(id, upto)| Some((self.get(id)?, upto)));
        let group_budget_bytes = UNPURGED_LOG_BYTES_MAX / positions.len().max(1) as u64;
        let purges = purges.map(|(group, upto)| async move {
            let step_entries = if group.inner.log.bytes_since(0) > group_budget_bytes { 1 } else { step_entries };
            match group.purge(upto, step_entries).await {
                Ok(()) => {}
                // A stopped group is reported by `Group::failure`. If a group is slow, the next call purges it.
                Err(GroupError::Fatal | GroupError::Timeout) => {
                    tracing::debug!(group = group.id().0, "log not purged this time")
                }
                Err(error) => tracing::warn!(group = group.id().0, err = %error, "log not purged"),
            }
        });
        futures_util::stream::iter(purges).buffer_unordered(OPEN_CONCURRENCY).collect::<()>().await;
        Ok(())
    }

    /// Whether any group has entries that the other nodes do not have. Such a group accepts no more entries.
    pub fn any_diverged(&self) -> bool {
        self.list().iter().any(Group::has_diverged)
    }

    /// Marks all groups whose entries differ from those of the other nodes. The next start removes their state, and
    /// gets snapshots. `now_ms`: ms since 1970.
    ///
    /// # Errors
    /// [`GroupError::Fatal`]: the log cannot be written. The next process will find the difference again.
    pub async fn mark_diverged_for_reset(&self, now_ms: i64) -> Result<(), GroupError> {
        for group in self.list().into_iter().filter(Group::has_diverged) {
            let defects = ReplicaDefects {
                required_log_id: Some(unknown_log_id()),
                needs_reset: true,
                diverged_at_ms: now_ms,
                ..group.inner.log.defects()
            };
            group.inner.log.set_defects(defects).await.map_err(|_| GroupError::Fatal)?;
        }
        Ok(())
    }

    /// Closes a group if it is open.
    pub async fn close(&self, id: GroupId) {
        let Some(group) = self.get(id) else { return };
        group.shutdown().await;
        let flushed = group.inner.progress.flushed.lock().clone();
        self.shared.states.lock().insert(id, GroupState::Closed(flushed));
    }

    /// Closes a group of which this node is no longer a member, and deletes its log and its rows. The vote stays,
    /// because the node may join again. `members`: committed members without this node.
    ///
    /// # Errors
    /// A database cannot be written. The process must then end.
    ///
    /// # Cancel safety
    /// After a cancelled call or a crash, rows without a log may be left. The group can be opened and deleted again.
    pub async fn delete(&self, id: GroupId, members: &CommittedMembers) -> Result<(), StoreError> {
        let Some(group) = self.get(id) else { return Ok(()) };
        self.close(id).await;
        let log = &group.inner.log;
        let rows = group.inner.rows.clone();
        let removed_by = Some(codec::log_id(members.term, members.index));
        // If the node was added again at the last moment, the entries that it has confirmed since then count as lost.
        let required_log_id = match log.last() {
            Some(last) if group.membership_index() > members.index => Some(last),
            _ => None,
        };
        let defects = ReplicaDefects { required_log_id, needs_reset: false, removed_by, ..log.defects() };
        log.clear(defects).await.map_err(|error| StoreError::Write(error.into()))?;
        tokio::task::spawn_blocking(move || rows.remove()).await.unwrap_or(Err(StoreError::Stopped))?;
        self.shared.states.lock().remove(&id);
        Ok(())
    }

    /// Stops all groups. Proposals in flight are answered, perhaps with an unknown outcome. The caller should flush
    /// first.
    pub async fn shutdown(&self) {
        let closes = self.list().into_iter().map(|group| self.close(group.id()));
        futures_util::stream::iter(closes).buffer_unordered(OPEN_CONCURRENCY).collect::<()>().await;
    }
}

fn unreadable_state(group: GroupId, error: &dyn Error) -> OpenError {
    OpenError::UnreadableState { group, detail: error_chain(error) }
}

fn openraft_config(options: &RaftOptions) -> Result<Config, OpenError> {
    let config = Config {
        cluster_name: "wukongim".into(),
        // openraft reports a heartbeat as late after this time, so it gets the largest valid value. `group::timers`
        // sends the heartbeats.
        heartbeat_interval: millis(options.election_timeout_min).saturating_sub(1),
        election_timeout_min: millis(options.election_timeout_min),
        election_timeout_max: millis(options.election_timeout_max),
        enable_pre_vote: Some(options.pre_vote),
        max_payload_entries: options.append_entries_max,
        api_channel_size: Some((options.proposals_in_flight_max + API_CHANNEL_HEADROOM) as u64),
        // Snapshots and purges are only triggered by [`Groups::flush_and_purge`].
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // A restarted leader would campaign at once, even with a log that has lost entries.
        enable_leader_restore: Some(false),
        install_snapshot_timeout: millis(SNAPSHOT_TIMEOUT),
        // A follower may come back with an older disk. The leader then sends the missing entries again.
        allow_log_reversion: Some(true),
        // See `group::timers`.
        enable_elect: false,
        enable_heartbeat: false,
        ..Config::default()
    };
    config.validate().map_err(|error| OpenError::InvalidOptions(error.to_string()))
}

impl std::fmt::Debug for Groups {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Groups").field("node", &self.shared.node).finish_non_exhaustive()
    }
}
