//! An open raft group.

mod membership;
mod recovery;
mod timers;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{InitializeError, LinearizableReadError, RaftError};
use openraft::{EntryPayload, Instant as _, RaftMetrics, ReadPolicy, ServerState};
use tokio::runtime::Handle;
use tokio::sync::watch;
use wk_os::error::error_chain;
use wk_store::{GroupId, GroupRows};
use wk_types::NodeId;

use crate::adapter::{Position, Progress, Stall, StateMachineAdapter};
use crate::error::{GroupError, ProposeError, ReadError};
use crate::limits::{LEADER_POLL_INTERVAL, PURGE_TIMEOUT, SELF_ELECTION_TIMEOUT};
use crate::log_store::GroupLog;
use crate::network::Network;
use crate::options::RaftOptions;
use crate::proposal::{AppliedProposal, ProposeCallback};
use crate::purge::{PeerProgress, PurgeBounds};
use crate::types::{
    Command, InFlight, Membership, ProposalResponder, TypeConfig, from_raw_node_id, leader_hint_from, to_raw_node_id,
};

pub use membership::CommittedMembers;

pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachineAdapter>;

/// Role of this node in a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Gets all data, but does not vote.
    Learner,
    /// Follows a leader.
    Follower,
    /// Stands for election.
    Candidate,
    /// Leads the group.
    Leader,
    /// The group has stopped.
    Stopped,
}

/// State of a group, for status pages and metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    pub group: GroupId,
    pub role: Role,
    /// A new term counts as soon as this node begins to store its vote.
    pub term: u64,
    /// The leader of that term, if known.
    pub leader: Option<NodeId>,
    /// Index of the last log entry.
    pub last_index: Option<u64>,
    /// Index of the last applied entry.
    pub applied: Option<u64>,
    /// Index of the last applied entry that is on disk in the data database.
    pub flushed: Option<u64>,
    /// Index of the last purged entry.
    pub purged: Option<u64>,
    /// Voters, in ascending order. In a joint configuration, these are the old and the new ones.
    pub voters: Vec<NodeId>,
    /// A change of the voters is not finished, so a quorum needs majorities of both the old and the new voters.
    pub is_joint: bool,
    /// Learners, in ascending order.
    pub learners: Vec<NodeId>,
    /// Number of proposals in flight.
    pub in_flight: usize,
    /// Other nodes in the group, in ascending order. Empty unless this node leads.
    pub followers: Vec<Follower>,
}

/// Another node in the group, as the leader knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Follower {
    pub node: NodeId,
    /// Last log index that the node is known to have.
    pub matched_index: Option<u64>,
    /// Time since the node last answered. `None`: it has not answered since this node became the leader.
    pub since_last_ack: Option<Duration>,
}

pub(crate) struct Inner {
    pub(crate) id: GroupId,
    pub(crate) node: NodeId,
    pub(crate) raft: Raft,
    /// Runtime of all tasks of the group.
    pub(crate) runtime: Handle,
    pub(crate) log: GroupLog,
    pub(crate) progress: Arc<Progress>,
    pub(crate) rows: GroupRows,
    pub(crate) options: Arc<RaftOptions>,
    pub(crate) in_flight: Arc<InFlight>,
    pub(crate) timers: watch::Sender<timers::Timers>,
    /// Term in which this node has begun to transfer the leadership. The followers then ignore its lease.
    pub(crate) transfer_term: AtomicU64,
    pub(crate) closed: AtomicBool,
    /// Time at which the group was opened. Set only if an earlier process may have promised a leader not to vote for
    /// others. Then this node does not vote until that promise has expired.
    pub(crate) restarted_at: Option<Instant>,
}

/// Log entry, shown to operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntryInfo {
    /// Term of the leader that wrote the entry.
    pub term: u64,
    /// `None`: the entry has no command, because it belongs to an election or a membership change.
    pub command: Option<Bytes>,
    /// Members from this entry on. Empty: the entry does not change them.
    pub members: Vec<NodeId>,
}

/// An open group. Clones share it.
#[derive(Clone)]
pub struct Group {
    pub(crate) inner: Arc<Inner>,
}

/// Whether `node` is the only member.
pub(crate) fn is_sole_member(membership: &Membership, node: NodeId) -> bool {
    let only_self = BTreeSet::from([to_raw_node_id(node)]);
    let configs = membership.get_joint_config();
    !configs.is_empty() && configs.iter().all(|config| *config == only_self) && membership.nodes().count() == 1
}

impl Group {
    pub fn id(&self) -> GroupId {
        self.inner.id
    }

    /// Runtime on which the group runs. Tasks that often call the group should run there too, to avoid switches between
    /// threads.
    pub fn runtime(&self) -> &Handle {
        &self.inner.runtime
    }

    /// Whether the group has no members yet. It then waits for [`Group::initialize`], or for a leader that adds this
    /// node.
    pub fn is_pristine(&self) -> bool {
        self.inner.log.is_pristine()
    }

    /// Creates a new group in which all `members` vote. Each member may call this with the same list. If this node is
    /// the only voter, it leads the group when this returns.
    ///
    /// # Errors
    /// [`GroupError::AlreadyInitialized`], [`GroupError::InvalidMembers`], [`GroupError::Timeout`],
    /// [`GroupError::Fatal`].
    pub async fn initialize(&self, members: &[NodeId]) -> Result<(), GroupError> {
        let nodes: BTreeMap<u64, ()> = members.iter().map(|node| (to_raw_node_id(*node), ())).collect();
        if !members.contains(&self.inner.node) {
            return Err(GroupError::InvalidMembers);
        }
        // The log of this node was lost, so the other nodes may still have the group.
        if self.inner.log.has_lost_entries() {
            return Err(GroupError::AlreadyInitialized);
        }
        self.inner.raft.initialize(nodes).await.map_err(|error| match error {
            RaftError::APIError(InitializeError::NotAllowed(_)) => GroupError::AlreadyInitialized,
            RaftError::APIError(_) => GroupError::InvalidMembers,
            RaftError::Fatal(_) => GroupError::Fatal,
        })?;
        if members.iter().all(|node| *node == self.inner.node) { self.lead_as_sole_member().await } else { Ok(()) }
    }

    /// Makes this node the leader of a group without other members. It needs no timers: it elects itself at once, and
    /// its lease never expires.
    pub(crate) async fn lead_as_sole_member(&self) -> Result<(), GroupError> {
        let raft = &self.inner.raft;
        self.set_has_peers(false);
        raft.trigger().elect(false).await.map_err(|_| GroupError::Fatal)?;
        self.wait_for_metrics(SELF_ELECTION_TIMEOUT, |metrics| metrics.state.is_leader()).await?;
        // When the first entry of the new term is committed and applied, all earlier entries are applied too.
        match raft.ensure_linearizable(ReadPolicy::LeaseRead).await {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(_)) => Err(GroupError::NotLeader { leader_hint: self.leader() }),
            Err(RaftError::Fatal(_)) => Err(GroupError::Fatal),
        }
    }

    /// Whether this node leads the group, as far as it knows. Takes a lock that is rarely contended.
    pub fn is_leader(&self) -> bool {
        self.inner.raft.is_leader()
    }

    /// Term in which this node leads the group, as far as it knows. `None`: it does not lead.
    pub fn leader_term(&self) -> Option<u64> {
        let metrics_rx = self.inner.raft.metrics();
        let metrics = metrics_rx.borrow_watched();
        if metrics.state.is_leader() { Some(metrics.current_term) } else { None }
    }

    /// The leader, if known.
    pub fn leader(&self) -> Option<NodeId> {
        self.inner.raft.metrics().borrow_watched().current_leader.and_then(from_raw_node_id)
    }

    /// Waits until this node leads the group, and has applied everything that was acknowledged before.
    ///
    /// # Errors
    /// [`GroupError::Timeout`], [`GroupError::Fatal`].
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn wait_for_leadership(&self, timeout: Duration) -> Result<(), GroupError> {
        let leadership = async {
            loop {
                self.wait_for_metrics(timeout, |metrics| metrics.state.is_leader()).await?;
                match self.read_barrier().await {
                    Ok(()) => return Ok(()),
                    Err(ReadError::Fatal) => return Err(GroupError::Fatal),
                    // The first entry of the new leader is not committed yet, or another node has become the leader.
                    Err(ReadError::NotLeader { .. } | ReadError::NoLeader) => {
                        tokio::time::sleep(LEADER_POLL_INTERVAL).await
                    }
                }
            }
        };
        tokio::time::timeout(timeout, leadership).await.unwrap_or(Err(GroupError::Timeout))
    }

    async fn wait_for_metrics(
        &self,
        timeout: Duration,
        condition: impl Fn(&RaftMetrics<TypeConfig>) -> bool + Send,
    ) -> Result<RaftMetrics<TypeConfig>, GroupError> {
        let wait = self.inner.raft.wait(Some(timeout));
        let metrics =
            wait.metrics(move |metrics| metrics.running_state.is_err() || condition(metrics), "condition").await;
        match metrics {
            Ok(metrics) if metrics.running_state.is_err() => Err(GroupError::Fatal),
            Ok(metrics) => Ok(metrics),
            Err(_) if self.inner.closed.load(Ordering::Relaxed) => Err(GroupError::Fatal),
            Err(_) => Err(GroupError::Timeout),
        }
    }

    /// Proposes a command, and waits until it is applied here.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the command may still be applied.
    pub async fn propose(&self, command: Bytes) -> Result<AppliedProposal, ProposeError> {
        let (outcome_tx, outcome_rx) = tokio::sync::oneshot::channel();
        self.propose_with(command, Box::new(move |outcome| drop(outcome_tx.send(outcome))));
        outcome_rx.await.unwrap_or(Err(ProposeError::UnknownOutcome))
    }

    /// Proposes a command, and calls `callback` once with the outcome, at the latest when the group stops. This neither
    /// waits nor spawns a task. If a limit of [`RaftOptions`] is reached, the outcome is [`ProposeError::Overloaded`].
    /// Commands of one caller enter the log in the order of the calls.
    pub fn propose_with(&self, command: Bytes, callback: ProposeCallback) {
        let inner = &self.inner;
        if inner.closed.load(Ordering::Relaxed) {
            callback(Err(ProposeError::Fatal));
            return;
        }
        if let Some(stall) = self.stall() {
            callback(Err(ProposeError::Damaged(stall.damage.clone())));
            return;
        }
        let options = &inner.options;
        let permit = if command.len() <= options.command_bytes_max {
            inner.in_flight.try_acquire(
                command.len(),
                options.proposals_in_flight_max,
                options.proposal_bytes_in_flight_max,
            )
        } else {
            None
        };
        let Some(permit) = permit else {
            callback(Err(ProposeError::Overloaded));
            return;
        };
        let send = inner.raft.client_write_ff(Command(command), Some(ProposalResponder::new(callback, permit)));
        // The channel of openraft has more capacity than there are permits, so the first poll sends the command.
        // `unconstrained` keeps tokio's cooperative budget from delaying it. If sending fails anyway, the responder is
        // dropped, and reports an unknown outcome.
        if !matches!(tokio::task::unconstrained(send).now_or_never(), Some(Ok(()))) {
            tracing::debug!(group = inner.id.0, "proposal not accepted by the consensus core");
        }
    }

    /// Confirms that this node still leads, and waits until everything acknowledged before the call is applied here.
    /// Reads of the group's rows after that are linearizable. Without other members this returns at once. Otherwise the
    /// leader's lease decides, without a message to other nodes.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn read_barrier(&self) -> Result<(), ReadError> {
        // Without other members this node cannot lose the leadership. It answers proposals only after applying them.
        if !self.inner.timers.borrow().has_peers && self.is_leader() {
            return Ok(());
        }
        let deadline = Instant::now() + self.inner.options.election_timeout_max;
        loop {
            return match self.inner.raft.ensure_linearizable(ReadPolicy::LeaseRead).await {
                Ok(_) => Ok(()),
                Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                    Err(match leader_hint_from(&forward) {
                        Some(leader_hint) => ReadError::NotLeader { leader_hint },
                        None => ReadError::NoLeader,
                    })
                }
                // If only one other voter is reachable, a single late response lets the lease expire, which happens on
                // a busy machine. So retry for a while.
                Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) if Instant::now() < deadline => {
                    tokio::time::sleep(LEADER_POLL_INTERVAL).await;
                    continue;
                }
                Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(ReadError::NoLeader),
                Err(RaftError::Fatal(_)) => Err(ReadError::Fatal),
            };
        }
    }

    /// Like [`Group::read_barrier`], but never waits. Returns the applied index if this node leads the group with a
    /// valid lease. Everything that was acknowledged before the call is at or below that index.
    pub fn lease_read_index(&self) -> Option<u64> {
        let metrics_rx = self.inner.raft.metrics();
        let metrics = metrics_rx.borrow_watched();
        let is_sole_voter = || metrics.membership_config.membership().voter_ids().eq([to_raw_node_id(self.inner.node)]);
        let has_quorum = |acked: &_| openraft::Instant::elapsed(acked) < self.inner.options.election_timeout_max;
        let has_lease = metrics.state.is_leader()
            && metrics.current_term != self.inner.transfer_term.load(Ordering::Acquire)
            && (metrics.last_quorum_acked.as_deref().is_some_and(has_quorum) || is_sole_voter());
        let applied = self.inner.progress.applied.lock().log_id?;
        if self.stall().is_some() {
            // Another voter may have applied later entries, and answered a read with them.
            return if has_lease && is_sole_voter() { Some(applied.index) } else { None };
        }
        if has_lease && applied.leader_id.term == metrics.current_term { Some(applied.index) } else { None }
    }

    /// Like [`Group::lease_read_index`], for a read on a follower. The followers are told of that commit at once.
    pub fn follower_read_index(&self) -> Option<u64> {
        self.lease_read_index().inspect(|index| self.inner.progress.urgent_index.raise(*index))
    }

    /// Lets followers learn of commits a little later, which saves messages in a busy group.
    pub fn delay_commit_notices(&self) {
        self.inner.progress.urgent_index.clear();
    }

    /// Index of the last applied entry. 0: there is none.
    pub fn applied_index(&self) -> u64 {
        self.inner.progress.applied.lock().log_id.map_or(0, |id| id.index)
    }

    /// Index of the last log entry. 0: there is none.
    pub fn last_index(&self) -> u64 {
        self.inner.raft.metrics().borrow_watched().last_log_index.unwrap_or(0)
    }

    /// Waits until the entry at `index` is applied here.
    ///
    /// # Errors
    /// [`GroupError::Timeout`], [`GroupError::Fatal`].
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn wait_applied(&self, index: u64, timeout: Duration) -> Result<(), GroupError> {
        let wait = self.inner.raft.wait(Some(timeout));
        wait.applied_index_at_least(Some(index), "read barrier").await.map(drop).map_err(|_| GroupError::Timeout)
    }

    /// Reads a log entry. `None`: it does not exist, or was purged.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn log_entry(&self, index: u64) -> io::Result<Option<LogEntryInfo>> {
        let entry = self.inner.log.read(index, index + 1, usize::MAX)?.pop();
        Ok(entry.map(|entry| LogEntryInfo {
            term: entry.log_id.leader_id.term,
            members: match &entry.payload {
                EntryPayload::Membership(members) => {
                    members.nodes().filter_map(|(node, ())| from_raw_node_id(*node)).collect()
                }
                _ => Vec::new(),
            },
            command: match entry.payload {
                EntryPayload::Normal(command) => Some(command.0),
                EntryPayload::Blank | EntryPayload::Membership(_) => None,
            },
        }))
    }

    /// Current state of the group.
    #[must_use]
    pub fn status(&self) -> Status {
        let metrics_rx = self.inner.raft.metrics();
        let metrics = metrics_rx.borrow_watched();
        // openraft publishes no metrics while it waits for the sync of a vote.
        let term = self.inner.log.vote().map_or(0, |vote| vote.leader_id.term).max(metrics.current_term);
        let is_outdated = term > metrics.current_term;
        let role = match metrics.state {
            ServerState::Learner => Role::Learner,
            ServerState::Follower => Role::Follower,
            ServerState::Candidate => Role::Candidate,
            ServerState::Leader if is_outdated => Role::Follower,
            ServerState::Leader => Role::Leader,
            ServerState::Shutdown => Role::Stopped,
        };
        let membership = metrics.membership_config.membership();
        Status {
            group: self.inner.id,
            role: if metrics.running_state.is_err() { Role::Stopped } else { role },
            term,
            leader: if is_outdated { None } else { metrics.current_leader.and_then(from_raw_node_id) },
            last_index: metrics.last_log_index,
            applied: self.inner.progress.applied.lock().log_id.map(|id| id.index),
            flushed: self.inner.log.flushed(),
            purged: self.inner.log.purged(),
            voters: membership.voter_ids().filter_map(from_raw_node_id).collect(),
            is_joint: membership.get_joint_config().len() > 1,
            learners: membership.non_write_voter_ids().filter_map(from_raw_node_id).collect(),
            in_flight: self.inner.in_flight.count(),
            followers: self.followers(&metrics),
        }
    }

    fn followers(&self, metrics: &RaftMetrics<TypeConfig>) -> Vec<Follower> {
        let last_ack = |node: &u64| metrics.heartbeat.as_ref()?.get(node)?.as_ref();
        let replicas =
            metrics.replication.iter().flatten().filter(|(node, _)| **node != to_raw_node_id(self.inner.node));
        let mut followers = Vec::new();
        for (raw_id, matched) in replicas {
            let Some(node) = from_raw_node_id(*raw_id) else { continue };
            followers.push(Follower {
                node,
                matched_index: matched.map(|id| id.index),
                since_last_ack: last_ack(raw_id).map(|at| at.elapsed()),
            });
        }
        followers
    }

    /// Why the group applies no more entries. `None`: it does.
    pub fn stall(&self) -> Option<&Stall> {
        self.inner.progress.stall.get()
    }

    /// Why the group has stopped without being closed, with all causes.
    pub fn failure(&self) -> Option<String> {
        let metrics_rx = self.inner.raft.metrics();
        let failure = metrics_rx.borrow_watched().running_state.as_ref().err().map(|error| error_chain(error));
        if self.inner.closed.load(Ordering::Relaxed) { None } else { failure }
    }

    /// Position that will be on disk after a flush that starts now.
    pub(crate) fn applied_position(&self) -> Position {
        self.inner.progress.applied.lock().clone()
    }

    /// Records that a flush has ended. `position`: result of [`Group::applied_position`] before the flush.
    pub(crate) fn mark_flushed(&self, position: Position) {
        let Some(id) = position.log_id else { return };
        let mut flushed = self.inner.progress.flushed.lock();
        if flushed.log_id < position.log_id {
            *flushed = position;
        }
        drop(flushed);
        self.inner.log.set_flushed(id.index);
    }

    /// Limits for purging the log. `None`: nothing is flushed yet.
    pub(crate) fn purge_bounds(&self, network: &dyn Network) -> Option<PurgeBounds> {
        let Inner { id, log, progress, options, .. } = &*self.inner;
        let mut peers: BTreeMap<NodeId, PeerProgress> =
            network.peer_progress(*id).into_iter().map(|peer| (peer.node, peer)).collect();
        for Follower { node, matched_index, since_last_ack } in self.status().followers {
            // A node that was sent a snapshot needs only the log after it.
            let snapshot_index = progress.sent_snapshot_indexes.lock().get(&node).copied();
            let is_reachable =
                since_last_ack.is_some_and(|since_last_ack| since_last_ack < options.election_timeout_max);
            let peer = peers.entry(node).or_insert(PeerProgress { node, matched_index: 0, is_reachable });
            (peer.matched_index, peer.is_reachable) = (
                peer.matched_index.max(matched_index.max(snapshot_index).unwrap_or(0)),
                peer.is_reachable || is_reachable,
            );
        }
        let peers: Vec<PeerProgress> = peers.into_values().collect();
        Some(PurgeBounds::compute(*id, log.purged().unwrap_or(0), log.flushed()?, &peers, |from| log.bytes_since(from)))
    }

    /// Purges the log up to `upto`, an index that [`Group::purge_bounds`] allows. Does nothing if that would remove
    /// fewer than `step_entries` entries, because each purge writes a range tombstone.
    ///
    /// # Errors
    /// [`GroupError::Timeout`]: the next call will retry. [`GroupError::Fatal`].
    pub(crate) async fn purge(&self, upto: u64, step_entries: u64) -> Result<(), GroupError> {
        let start = self.inner.log.purged().map_or(0, |index| index + 1);
        if (upto + 1).saturating_sub(start) < step_entries {
            return Ok(());
        }
        self.inner.raft.trigger().snapshot().await.map_err(|_| GroupError::Fatal)?;
        self.wait_for_metrics(PURGE_TIMEOUT, move |metrics| metrics.snapshot.is_some_and(|id| id.index >= upto))
            .await?;
        self.inner.raft.trigger().purge_log(upto).await.map_err(|_| GroupError::Fatal)?;
        self.wait_for_metrics(PURGE_TIMEOUT, move |metrics| metrics.purged.is_some_and(|id| id.index >= upto))
            .await
            .map(drop)
    }

    /// Stops the group. Proposals in flight are answered, perhaps with an unknown outcome. The rows of the group stay.
    pub async fn shutdown(&self) {
        self.inner.closed.store(true, Ordering::Relaxed);
        if let Err(error) = self.inner.raft.try_shutdown().await {
            tracing::warn!(group = self.inner.id.0, err = %error, "group did not stop cleanly");
        }
        // The task of the state machine may still be applying committed entries. It must end before the group is opened
        // again.
        if self.inner.progress.adapter_dropped.acquire().await.is_ok() {
            tracing::error!(
                group = self.inner.id.0,
                "the semaphore that signals the end of a state machine gave a permit"
            );
        }
        self.inner.progress.running.store(false, Ordering::Relaxed);
    }
}

impl std::fmt::Debug for Group {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Group").field("id", &self.inner.id).field("node", &self.inner.node).finish_non_exhaustive()
    }
}
