//! Tracks which other nodes are reachable. Pure functions: the caller passes the time.
//!
//! Each node numbers its state messages. Each message also contains the last number that it has received from each
//! other node. So both sides notice a network fault in one direction: one side receives nothing, and the other side
//! sees that its messages do not arrive. These confirmations also measure the round trips.
//!
//! While CPU is scarce, messages are late although nothing has failed. The first seconds of a silence then do not
//! count. That extends every timeout that is compared with it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use wk_cluster_state::cluster::members::Members;
use wk_os::clock::{millis, millis_i64};
use wk_proto::Reason;
use wk_proto::peer::v1 as pb;
use wk_types::NodeId;

use crate::cpu_delay::{CpuDelay, allowance, reported_delay};
use crate::limits::{
    CPU_OUTLIER_FACTOR, FIRST_PEER_STATE_TIMEOUT, PEER_IDLE_TIMEOUT, SUSPECT_AFTER, UNREACHABLE_AFTER,
};
use crate::processes::is_gateway;
use crate::relay::{self, MembersRelay};
use crate::round_trip::{RoundTrip, round_trip_limit};
use crate::tunnel_faults::{TunnelFailure, TunnelFaults};

/// Number of sent messages whose send time is remembered. This covers several seconds in the largest cluster.
const SENT_HISTORY_MAX: usize = 2_048;

/// Time that a node may be silent before it counts as lost. `lease`: `raft.electionMax`; `absence`: length of an
/// absence that the node has announced.
pub fn silence_timeout(lease: Duration, absence: Duration) -> Duration {
    (lease * 8 / 5).max(absence)
}

/// Last known state of another node.
#[derive(Debug, Clone)]
struct PeerRecord {
    last_state: Arc<pb::State>,
    /// When `last_state` arrived.
    received_at: Instant,
    /// How much the clock of the other node is ahead of ours. Unit: ms.
    clock_offset_ms: i64,
    /// When we sent the newest message that the node has confirmed.
    acked_at: Option<Instant>,
    /// End of the previous cluster daemon on that node. Set until the new one knows the processes there.
    restart: Option<Restart>,
    round_trip: RoundTrip,
    tunnels: TunnelFaults,
    /// See [`PeerStatus::cpu_allowance`].
    cpu_allowance: Duration,
}

/// End of a previous cluster daemon on another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Restart {
    /// Time of its last message.
    last_contact: Instant,
    /// Length of the absence that it had announced. Unit: ms.
    absence_ms: u64,
}

impl PeerRecord {
    /// Start of the node's silence: when we last received a message from it, or when we sent the newest message that it
    /// confirmed, whichever is earlier.
    fn silent_since(&self) -> Instant {
        self.acked_at.map_or(self.received_at, |acked_at| acked_at.min(self.received_at))
    }

    /// See [`PeerStatus::silence`].
    fn silence(&self, now: Instant) -> Duration {
        now.duration_since(self.silent_since()).saturating_sub(self.cpu_allowance)
    }

    /// Whether the node is neither silent nor restarting, so that its processes should answer.
    fn is_running(&self, now: Instant) -> bool {
        self.silence(now) <= UNREACHABLE_AFTER && !self.last_state.starting && self.last_state.back_within_ms == 0
    }

    /// End of the previous cluster daemon, if the message `next` comes from a new one that does not know its processes
    /// yet.
    fn detect_restart(&self, next: &pb::State) -> Option<Restart> {
        if !next.starting {
            return None;
        }
        if self.restart.is_none() && next.incarnation != self.last_state.incarnation {
            return Some(Restart { last_contact: self.silent_since(), absence_ms: self.last_state.back_within_ms });
        }
        self.restart
    }
}

/// Completes the first messages of a restarted cluster daemon, which does not know the processes of its node yet.
/// Missing values are taken from the node's previous message. A gateway is kept in the table only if it was listed
/// before, because no other gateway can have clients yet.
fn merge_after_restart(previous: &pb::State, message: pb::State) -> pb::State {
    let was_listed = |incarnation| {
        previous.table.iter().flat_map(|table| &table.instances).any(|instance| instance.incarnation == incarnation)
    };
    let mut table = message.table.or_else(|| previous.table.clone());
    if let Some(table) = &mut table {
        table.instances.retain(|instance| !is_gateway(instance) || was_listed(instance.incarnation));
    }
    pb::State {
        table,
        session_losses: previous.session_losses,
        applied_epochs: previous.applied_epochs.clone(),
        starting: previous.starting,
        ..message
    }
}

/// Last known state of another node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PeerStatus {
    /// Its last message. `None`: nothing was received since this process started.
    pub last_state: Option<Arc<pb::State>>,
    /// Time since the node's last message, or since we sent the newest message that it has confirmed, whichever is
    /// longer. `None`: nothing was received yet.
    pub measured_silence: Option<Duration>,
    /// `measured_silence` minus `cpu_allowance`. Timeouts are compared with this.
    pub silence: Option<Duration>,
    /// Delay that a CPU shortage explains: that of this node, or one that the other node shares with a majority.
    pub cpu_allowance: Duration,
    /// Time since the node's last message. On a slow link it is much shorter than `silence`.
    pub since_message: Option<Duration>,
    /// How much the clock of the node is ahead of ours. Unit: ms.
    pub clock_offset_ms: i64,
    /// Reason why we cannot connect to the node. Empty: we can.
    pub connect_error: Reason,
    /// Whether our connection to the node is open. Its state arrives on the connection that it opens to us.
    pub is_connected: bool,
    /// Set while the node's cluster daemon has restarted but is not ready yet. Contains the time since the old process
    /// ended, and the announced length of the absence.
    pub restart: Option<(Duration, Duration)>,
}

impl PeerStatus {
    /// Whether the node is alive, and may still be connecting to this process, which started `uptime` ago.
    pub fn is_connecting(&self, uptime: Duration) -> bool {
        self.silence.is_none() && self.is_connected && uptime < FIRST_PEER_STATE_TIMEOUT
    }
}

/// States of all other nodes, as this node knows them.
#[derive(Debug, Default)]
pub struct PeerTracker {
    /// `raft.electionMax`.
    raft_lease: Duration,
    last_sent_seq: u64,
    /// Numbers of our newest messages, with the times when they were sent.
    send_times: VecDeque<(u64, Instant)>,
    peers: BTreeMap<NodeId, PeerRecord>,
    /// Time at which this process learned of each other member.
    known_since: BTreeMap<NodeId, Instant>,
    connect_errors: BTreeMap<NodeId, Reason>,
    /// Length of the absence that this node announces. 0: none. Unit: ms.
    absence_ms: u64,
    relay: MembersRelay,
    cpu_delay: CpuDelay,
    majority_cpu_delay: Duration,
    /// How late the timers of the tunnels' thread run.
    tunnel_delay: Duration,
    /// Nodes that were marked as down at the last check.
    down_nodes: BTreeSet<NodeId>,
}

impl PeerTracker {
    /// `incarnation`: random number of this process. It determines the first message number, so that confirmations for
    /// an earlier process do not count.
    pub fn new(incarnation: u64, raft_lease: Duration) -> Self {
        Self { raft_lease, last_sent_seq: incarnation >> 16, ..Self::default() }
    }

    /// Adds the links of this node to its state, and what it knows about the members. `applied`: those of its log.
    pub fn add_links_to(&self, now: Instant, applied: Arc<Members>, state: pb::State) -> pb::State {
        let has_responded = |peer: &PeerRecord, limit| peer.silence(now) <= limit;
        let responsive_limit = SUSPECT_AFTER.min(self.raft_lease);
        let round_trip =
            |(node, peer): (&NodeId, &PeerRecord)| Some((node.0.into(), millis(peer.round_trip.estimate()?)));
        let members = self.newest_members(applied);
        let reachable = self.peers.iter().filter(|(_, peer)| has_responded(peer, UNREACHABLE_AFTER));
        pb::State {
            silent: self.silent_nodes(now),
            responsive: self.peers_where(|peer| has_responded(peer, responsive_limit)),
            high_latency: self.peers_where(|peer| peer.round_trip.is_high()),
            round_trips_ms: self.peers.iter().filter_map(round_trip).collect(),
            tunnel_faults: self.peers.iter().flat_map(|(node, peer)| peer.tunnels.report(now, *node)).collect(),
            cpu_delay_ms: millis(self.cpu_delay.estimate()),
            is_cpu_outlier: self.cpu_delay.is_outlier(),
            known_epoch: members.table_epoch(),
            relayed_members: relay::encode_if_needed(&members, reachable.map(|(id, peer)| (*id, &*peer.last_state))),
            ..state
        }
    }

    /// Links with other nodes may have waited for a node that is now marked as down, so their faults end. Call it
    /// regularly.
    pub fn record_evictions(&mut self, members: &Members) {
        let down = members.shard_map().map(|map| map.down.clone()).unwrap_or_default();
        if !down.is_subset(&self.down_nodes) {
            for (_, peer) in self.peers.iter_mut().filter(|(id, _)| !down.contains(id)) {
                peer.tunnels.clear_link_fault();
            }
        }
        self.down_nodes = down;
    }

    fn peers_where(&self, condition: impl Fn(&PeerRecord) -> bool) -> Vec<u32> {
        self.peers.iter().filter(|(_, peer)| condition(peer)).map(|(node, _)| node.0.into()).collect()
    }

    /// Adds the states that this node relays to `receiver` to its own, which must have its links.
    pub fn add_relayed_states(&self, local_id: NodeId, receiver: NodeId, state: &mut pb::State) {
        let state_of = |id: u32| {
            if !state.responsive.contains(&id) {
                return None;
            }
            self.last_state(NodeId::try_from(id).ok()?)
        };
        state.relayed_states = relay::missing_states(local_id, receiver, &state.responsive, state_of);
    }

    /// Records how late the timers of the tunnels' thread run. That is a CPU delay of this node too.
    pub(crate) fn record_tunnel_delay(&mut self, delay: Duration) {
        self.tunnel_delay = delay;
    }

    /// Returns whether the tunnels to the node count as faulty from now on, and did not before.
    pub fn record_tunnel_failure(&mut self, now: Instant, node: NodeId, failure: TunnelFailure) -> bool {
        let allowance = allowance(self.majority_cpu_delay.max(self.majority_round_trip()));
        let Some(peer) = self.peers.get_mut(&node) else { return false };
        peer.tunnels.set_responsive(now, peer.is_running(now));
        peer.tunnels.record(now, failure, allowance)
    }

    /// Time in which enough other nodes for a majority of the members respond.
    fn majority_round_trip(&self) -> Duration {
        let mut times: Vec<Duration> = self.peers.values().filter_map(|peer| peer.round_trip.estimate()).collect();
        times.sort_unstable();
        times.into_iter().take(self.known_since.len().div_ceil(2)).max().unwrap_or_default()
    }

    /// Returns the members that this node has `applied`, unless other nodes have told it that it is marked as down
    /// since.
    pub fn newest_members(&self, applied: Arc<Members>) -> Arc<Members> {
        self.relay.newest(applied)
    }

    /// Longest round trip to a node that responds, for timeouts that must allow for it. The share of the network is at
    /// most the limit.
    pub fn longest_round_trip(&self, now: Instant) -> Duration {
        let responsive = self.peers.values().filter(|peer| peer.silence(now) <= SUSPECT_AFTER);
        let longest = responsive.filter_map(|peer| peer.round_trip.estimate()).max().unwrap_or_default();
        longest.min(round_trip_limit(self.raft_lease)) + allowance(self.majority_cpu_delay) / 4
    }

    /// Records how late a timer has run, and returns the CPU delay of this node. Call it once in each
    /// [`crate::limits::PEER_STATE_INTERVAL`].
    pub fn record_timer_delay(&mut self, now: Instant, delay: Duration) -> Duration {
        self.cpu_delay.record(delay.max(self.tunnel_delay));
        let local_delay = self.cpu_delay.estimate();
        let alive = self.peers.values().filter(|peer| now.duration_since(peer.received_at) <= PEER_IDLE_TIMEOUT);
        let mut delays: Vec<Duration> =
            alive.map(|peer| reported_delay(&peer.last_state)).chain([local_delay]).collect();
        delays.sort_unstable();
        let member_count = self.known_since.len() + 1;
        self.majority_cpu_delay = delays.into_iter().take(member_count / 2 + 1).max().unwrap_or_default();
        self.cpu_delay.compare_with(self.majority_cpu_delay);
        for peer in self.peers.values_mut() {
            let shared_delay = reported_delay(&peer.last_state).min(self.majority_cpu_delay * CPU_OUTLIER_FACTOR);
            peer.cpu_allowance = allowance(shared_delay.max(local_delay));
        }
        local_delay
    }

    /// Longest CPU delay in the fastest majority of the members.
    pub fn majority_cpu_delay(&self) -> Duration {
        self.majority_cpu_delay
    }

    /// Creates the next message about this node. `local_state` supplies all fields that this module does not track.
    pub fn next_message(&mut self, now: Instant, local_state: pb::State) -> pb::State {
        self.last_sent_seq += 1;
        self.send_times.push_back((self.last_sent_seq, now));
        if self.send_times.len() > SENT_HISTORY_MAX {
            self.send_times.pop_front();
        }
        let acks = self.peers.iter().map(|(node, peer)| (u32::from(node.0), peer.last_state.number)).collect();
        let ack_delay = |(node, peer): (&NodeId, &PeerRecord)| (node.0.into(), millis(now - peer.received_at));
        let connect_errors =
            self.connect_errors.iter().map(|(node, reason)| (u32::from(node.0), reason.text.clone())).collect();
        pb::State {
            number: self.last_sent_seq,
            last_received: acks,
            ack_delays_ms: self.peers.iter().map(ack_delay).collect(),
            unreachable: connect_errors,
            back_within_ms: self.absence_ms,
            ..local_state
        }
    }

    /// Records a message of another node. `local_id`: this node; `unix_ms`: our clock. Returns whether its processes
    /// have changed.
    pub fn record_message(
        &mut self,
        now: Instant,
        local_id: NodeId,
        unix_ms: i64,
        node: NodeId,
        message: impl Into<Arc<pb::State>>,
    ) -> bool {
        let message: Arc<pb::State> = message.into();
        let acked_seq = message.last_received.get(&u32::from(local_id.0)).copied().unwrap_or(0);
        let acked_at = self.send_times.iter().rfind(|(seq, _)| *seq == acked_seq).map(|(_, sent_at)| *sent_at);
        let previous = self.peers.get(&node);
        let restart = previous.and_then(|peer| peer.detect_restart(&message));
        let cpu_allowance = previous.map(|peer| peer.cpu_allowance).unwrap_or_default();
        let mut round_trip = previous.map(|peer| peer.round_trip.clone()).unwrap_or_default();
        if let Some(sent_at) = acked_at
            && acked_at > previous.and_then(|peer| peer.acked_at)
            && let Some(ack_delay_ms) = message.ack_delays_ms.get(&local_id.0.into())
        {
            let sample = (now - sent_at).saturating_sub(Duration::from_millis(*ack_delay_ms));
            round_trip.record(sent_at, sample, round_trip_limit(self.raft_lease) + cpu_allowance);
        }
        self.relay.record(local_id, &message);
        // Keep the newest confirmation. A new process could not confirm anything yet, so its silence begins now.
        let is_new_process = previous.is_some_and(|peer| peer.last_state.incarnation != message.incarnation);
        let acked_at = if is_new_process { Some(now) } else { acked_at.max(previous.and_then(|peer| peer.acked_at)) };
        let was_responsive = previous.is_some_and(|peer| peer.is_running(now));
        let mut tunnels = previous.map(|peer| peer.tunnels.clone()).unwrap_or_default();
        tunnels.set_responsive(now, was_responsive && !is_new_process);
        let message = match previous {
            Some(PeerRecord { last_state: previous, .. }) if message.starting => {
                Arc::new(merge_after_restart(previous, Arc::unwrap_or_clone(message)))
            }
            _ => message,
        };
        let changed = previous.is_none_or(|peer| !has_same_processes(&peer.last_state, &message));
        self.peers.insert(
            node,
            PeerRecord {
                last_state: message,
                received_at: now,
                clock_offset_ms: 0,
                acked_at,
                restart,
                round_trip,
                tunnels,
                cpu_allowance,
            },
        );
        // Silent nodes are updated too, because our own clock may have jumped since their last message.
        for peer in self.peers.values_mut() {
            let since_ms = millis_i64(now.duration_since(peer.received_at));
            let offset_ms = peer.last_state.unix_ms.saturating_add(since_ms).saturating_sub(unix_ms);
            // A late message looks like a clock that is behind.
            let is_only_late = (-millis_i64(peer.cpu_allowance)..0).contains(&offset_ms);
            peer.clock_offset_ms = if is_only_late { 0 } else { offset_ms };
        }
        changed
    }

    /// Records why we cannot connect to a node. `None`: we can. Returns whether this has changed.
    pub fn set_connect_error(&mut self, node: NodeId, error: Option<Reason>) -> bool {
        match error {
            Some(reason) => self.connect_errors.insert(node, reason.clone()) != Some(reason),
            None => self.connect_errors.remove(&node).is_some(),
        }
    }

    pub fn peer_status(&self, now: Instant, node: NodeId) -> PeerStatus {
        let connect_error = self.connect_errors.get(&node).cloned().unwrap_or_default();
        let Some(peer) = self.peers.get(&node) else { return PeerStatus { connect_error, ..PeerStatus::default() } };
        let restart_times = peer
            .restart
            .map(|restart| (now.duration_since(restart.last_contact), Duration::from_millis(restart.absence_ms)));
        PeerStatus {
            last_state: Some(Arc::clone(&peer.last_state)),
            measured_silence: Some(now.duration_since(peer.silent_since())),
            silence: Some(peer.silence(now)),
            cpu_allowance: peer.cpu_allowance,
            since_message: Some(now.duration_since(peer.received_at)),
            clock_offset_ms: peer.clock_offset_ms,
            connect_error,
            is_connected: false,
            restart: restart_times,
        }
    }

    /// Last message of a node.
    pub fn last_state(&self, node: NodeId) -> Option<&pb::State> {
        self.peers.get(&node).map(|peer| &*peer.last_state)
    }

    /// See [`PeerStatus::silence`].
    pub fn silence(&self, now: Instant, node: NodeId) -> Option<Duration> {
        self.peers.get(&node).map(|peer| peer.silence(now))
    }

    /// Members that have been silent for too long.
    fn silent_nodes(&self, now: Instant) -> Vec<u32> {
        let silent = self.known_since.iter().filter(|(node, since)| self.is_silent(now, **node, **since));
        silent.map(|(node, _)| node.0.into()).collect()
    }

    fn is_silent(&self, now: Instant, node: NodeId, known_since: Instant) -> bool {
        let lease = self.raft_lease;
        match self.peers.get(&node) {
            Some(peer) => {
                let absence = Duration::from_millis(peer.last_state.back_within_ms);
                peer.silence(now) > silence_timeout(lease, absence)
            }
            None => now.duration_since(known_since) > silence_timeout(lease, FIRST_PEER_STATE_TIMEOUT),
        }
    }

    /// Adds a member, unless it is known.
    pub fn add(&mut self, now: Instant, node: NodeId) {
        self.known_since.entry(node).or_insert(now);
    }

    /// Announces in all further messages that this node will soon be away for this time.
    pub fn announce_absence(&mut self, duration: Duration) {
        self.absence_ms = millis(duration);
    }

    /// Whether all other nodes have confirmed a message that was sent after `since`. Nodes that have sent nothing for
    /// longer than `silence_max` are ignored.
    pub fn is_acked_since(&self, now: Instant, since: Instant, silence_max: Duration) -> bool {
        let mut alive = self.peers.values().filter(|peer| now.duration_since(peer.received_at) <= silence_max);
        alive.all(|peer| peer.acked_at.is_some_and(|acked_at| acked_at > since))
    }

    /// Removes a node that has left.
    pub fn remove(&mut self, node: NodeId) {
        self.peers.remove(&node);
        self.known_since.remove(&node);
        self.connect_errors.remove(&node);
    }
}

fn has_same_processes(a: &pb::State, b: &pb::State) -> bool {
    a.table == b.table
        && a.session_losses == b.session_losses
        && a.oldest_session_losses == b.oldest_session_losses
        && a.epoch == b.epoch
        && a.starting == b.starting
        && a.applied_epochs == b.applied_epochs
}

#[cfg(test)]
mod tests;
