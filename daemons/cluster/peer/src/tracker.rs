//! Tracks which other nodes are reachable. Pure functions: the caller passes the time.
//!
//! Each node numbers its state messages. Each message also contains the last number that it has received from each
//! other node. So both sides notice a network fault in one direction: one side receives nothing, and the other side
//! sees that its messages do not arrive.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use wk_base::clock::{millis, millis_i64};
use wk_proto::peer::v1 as pb;
use wk_types::NodeId;

use crate::limits::{FIRST_PEER_STATE_TIMEOUT, SUSPECT_AFTER};
use crate::processes::is_gateway;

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

    /// End of the previous cluster daemon, if the message `next` comes from a new one that does not know its processes
    /// yet.
    fn detect_restart(&self, next: &pb::State) -> Option<Restart> {
        let is_restarted = next.incarnation != self.last_state.incarnation;
        let detect = || {
            is_restarted
                .then(|| Restart { last_contact: self.silent_since(), absence_ms: self.last_state.back_within_ms })
        };
        if next.starting { self.restart.or_else(detect) } else { None }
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
    table
        .iter_mut()
        .for_each(|table| table.instances.retain(|instance| !is_gateway(instance) || was_listed(instance.incarnation)));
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
    pub silence: Option<Duration>,
    /// How much the clock of the node is ahead of ours. Unit: ms.
    pub clock_offset_ms: i64,
    /// Reason why we cannot connect to the node. Empty: we can.
    pub connect_error: String,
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
    last_sent_seq: u64,
    /// Numbers of our newest messages, with the times when they were sent.
    send_times: VecDeque<(u64, Instant)>,
    peers: BTreeMap<NodeId, PeerRecord>,
    /// Time at which this process learned of each other member.
    known_since: BTreeMap<NodeId, Instant>,
    connect_errors: BTreeMap<NodeId, String>,
    /// Length of the absence that this node announces. 0: none. Unit: ms.
    absence_ms: u64,
}

impl PeerTracker {
    /// `incarnation`: random number of this process. It determines the first message number, so that confirmations for
    /// an earlier process do not count.
    pub fn for_incarnation(incarnation: u64) -> Self {
        Self { last_sent_seq: incarnation >> 16, ..Self::default() }
    }

    /// Creates the next message about this node. `local_state` supplies all fields that this module does not track.
    pub fn next_message(&mut self, now: Instant, local_state: pb::State) -> pb::State {
        self.last_sent_seq += 1;
        self.send_times.push_back((self.last_sent_seq, now));
        if self.send_times.len() > SENT_HISTORY_MAX {
            self.send_times.pop_front();
        }
        let acks = self.peers.iter().map(|(node, peer)| (u32::from(node.0), peer.last_state.number)).collect();
        let connect_errors =
            self.connect_errors.iter().map(|(node, reason)| (u32::from(node.0), reason.clone())).collect();
        pb::State {
            number: self.last_sent_seq,
            last_received: acks,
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
        message: pb::State,
    ) -> bool {
        let acked_seq = message.last_received.get(&u32::from(local_id.0)).copied().unwrap_or(0);
        let acked_at = self.send_times.iter().rfind(|(seq, _)| *seq == acked_seq).map(|(_, sent_at)| *sent_at);
        let previous = self.peers.get(&node);
        let restart = previous.and_then(|peer| peer.detect_restart(&message));
        // Keep the newest confirmation. A new process could not confirm anything yet, so its silence begins now.
        let is_new_process = previous.is_some_and(|peer| peer.last_state.incarnation != message.incarnation);
        let acked_at = if is_new_process { Some(now) } else { acked_at.max(previous.and_then(|peer| peer.acked_at)) };
        let message = match previous {
            Some(PeerRecord { last_state: previous, .. }) if message.starting => merge_after_restart(previous, message),
            _ => message,
        };
        let process_state = |message: &pb::State| {
            (
                message.session_losses,
                message.oldest_session_losses,
                message.epoch,
                message.starting,
                message.applied_epochs.clone(),
            )
        };
        let changed = previous.is_none_or(|peer| {
            peer.last_state.table != message.table || process_state(&peer.last_state) != process_state(&message)
        });
        self.peers.insert(
            node,
            PeerRecord { last_state: message.into(), received_at: now, clock_offset_ms: 0, acked_at, restart },
        );
        // Silent nodes are updated too, because our own clock may have jumped since their last message.
        for peer in self.peers.values_mut() {
            let since_ms = millis_i64(now.duration_since(peer.received_at));
            peer.clock_offset_ms = peer.last_state.unix_ms.saturating_add(since_ms).saturating_sub(unix_ms);
        }
        changed
    }

    /// Records why we cannot connect to a node. `None`: we can. Returns whether this has changed.
    pub fn set_connect_error(&mut self, node: NodeId, error: Option<String>) -> bool {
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
        let silence = Some(now.duration_since(peer.silent_since()));
        PeerStatus {
            last_state: Some(Arc::clone(&peer.last_state)),
            silence,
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
        self.peers.get(&node).map(|peer| now.duration_since(peer.silent_since()))
    }

    /// Members that have been silent for too long. `lease`: `raft.electionMax`.
    pub fn silent_nodes(&self, now: Instant, lease: Duration) -> Vec<u32> {
        let is_silent = |node: NodeId, known_since: Instant| match self.peers.get(&node) {
            Some(peer) => {
                let absence = Duration::from_millis(peer.last_state.back_within_ms);
                now.duration_since(peer.silent_since()) > silence_timeout(lease, absence)
            }
            None => now.duration_since(known_since) > silence_timeout(lease, FIRST_PEER_STATE_TIMEOUT),
        };
        self.known_since
            .iter()
            .filter(|(node, since)| is_silent(**node, **since))
            .map(|(node, _)| node.0.into())
            .collect()
    }

    /// Members that have responded within [`SUSPECT_AFTER`], or within a shorter `lease`.
    pub fn responsive_nodes(&self, now: Instant, lease: Duration) -> Vec<u32> {
        let limit = SUSPECT_AFTER.min(lease);
        let responsive = self.peers.iter().filter(|(_, peer)| now.duration_since(peer.silent_since()) <= limit);
        responsive.map(|(node, _)| node.0.into()).collect()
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

#[cfg(test)]
mod tests {
    use wk_proto::node::v1::{Instance, Table};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn one_way_partition_is_detected_on_both_sides() {
        let one = NodeId(1);
        let two = NodeId(2);
        let started = Instant::now();
        let (mut left, mut right) = (PeerTracker::default(), PeerTracker::default());
        let mut now = started;
        for _ in 0..3 {
            now += SECOND;
            let message = left.next_message(now, pb::State { unix_ms: 5_000, ..pb::State::default() });
            right.record_message(now, two, 3_000, one, message);
            let message = right.next_message(now, pb::State::default());
            left.record_message(now, one, 0, two, message);
        }
        assert_eq!(left.peer_status(now, two).silence, Some(Duration::ZERO));
        assert!(left.is_acked_since(now, started, SECOND) && !left.is_acked_since(now, now, SECOND));
        assert!(left.is_acked_since(now + 5 * SECOND, now, SECOND), "a silent node is ignored");
        assert_eq!(
            (right.peer_status(now, one).silence, right.peer_status(now, one).clock_offset_ms),
            (Some(SECOND), 2_000),
            "its last message is not confirmed yet"
        );
        // From now on messages of `right` are lost.
        for _ in 0..5 {
            now += SECOND;
            let message = left.next_message(now, pb::State::default());
            right.record_message(now, two, 0, one, message);
            right.next_message(now, pb::State::default());
        }
        assert_eq!(left.peer_status(now, two).silence, Some(5 * SECOND));
        assert_eq!(
            right.peer_status(now, one).silence,
            Some(5 * SECOND),
            "`right` notices that its messages do not arrive"
        );
    }

    #[test]
    fn ack_for_earlier_incarnation_is_ignored() {
        let local_id = NodeId(1);
        let node = NodeId(2);
        let now = Instant::now();
        let mut previous = PeerTracker::for_incarnation(5 << 40);
        let last = previous.next_message(now, pb::State::default()).number;
        let mut tracker = PeerTracker::for_incarnation(9 << 40);
        tracker.next_message(now, pb::State::default());
        tracker.record_message(
            now,
            local_id,
            0,
            node,
            pb::State { last_received: [(1, last)].into(), ..pb::State::default() },
        );
        assert!(!tracker.is_acked_since(now, now - SECOND, SECOND));
    }

    #[test]
    fn gateway_stays_listed_while_cluster_daemon_restarts() {
        let mut tracker = PeerTracker::default();
        let node = NodeId(3);
        let now = Instant::now();
        let table = |gateway| {
            let instance = |name: &str, incarnation| Instance { name: name.into(), incarnation, ..Instance::default() };
            Some(Table {
                instances: vec![instance("api@0", gateway), instance("gateway@0", gateway)],
                ..Table::default()
            })
        };
        let incarnations = |tracker: &PeerTracker| {
            let table =
                tracker.peer_status(now, node).last_state.and_then(|message| message.table.clone()).unwrap_or_default();
            table.instances.iter().map(|instance| instance.incarnation).collect::<Vec<_>>()
        };
        let mut receive = |message: pb::State| {
            let changed = tracker.record_message(now, NodeId(1), 0, node, message);
            let message = tracker.peer_status(now, node).last_state.unwrap();
            (changed, message.session_losses, message.starting, incarnations(&tracker))
        };
        let starting = |table| pb::State { table, starting: true, ..pb::State::default() };
        assert_eq!(receive(starting(table(7))), (true, 0, true, vec![7, 7]), "a gateway that was never listed");
        let message =
            pb::State { table: table(7), session_losses: 2, applied_epochs: [(1, 7)].into(), ..pb::State::default() };
        assert_eq!(receive(message), (true, 2, false, vec![7, 7]));
        assert_eq!(receive(starting(None)), (false, 2, false, vec![7, 7]));
        assert_eq!(receive(starting(table(7))), (false, 2, false, vec![7, 7]));
        assert_eq!(receive(starting(table(8))), (true, 2, false, vec![8]), "the new gateway has no clients yet");
        assert_eq!(receive(starting(table(7))), (true, 2, false, vec![7]), "a dropped gateway is not listed again");
        assert!(receive(pb::State::default()).3.is_empty(), "an earlier release reports no processes");
    }

    #[test]
    fn restart_time_counts_from_last_message_until_ready() {
        let (node, started) = (NodeId(3), Instant::now());
        let incarnations = [7, 5, 9];
        let mut tracker = PeerTracker::default();
        let mut receive = |at_s: u32, process: usize, seq, starting, back_within_ms| {
            let now = started + at_s * SECOND;
            let message = pb::State {
                incarnation: incarnations[process],
                number: seq,
                starting,
                back_within_ms,
                ..pb::State::default()
            };
            tracker.record_message(now, NodeId(1), 0, node, message);
            tracker.peer_status(now, node).restart
        };
        assert_eq!(
            [receive(0, 0, 1, true, 0), receive(1, 0, 9, false, 9_000)],
            [None, None],
            "it was not known before"
        );
        assert_eq!(receive(3, 1, 1, true, 0), Some((2 * SECOND, 9 * SECOND)));
        assert_eq!(
            receive(5, 2, 1, true, 0),
            Some((4 * SECOND, 9 * SECOND)),
            "a process that never became ready does not reset the time"
        );
        assert_eq!([receive(6, 2, 2, false, 0), receive(7, 2, 3, true, 0)], [None, None]);
    }

    #[test]
    fn connect_error_is_reported_only_on_change() {
        let (mut tracker, node) = (PeerTracker::default(), NodeId(3));
        let refused = || Some("connection refused".to_owned());
        assert_eq!(
            [
                tracker.set_connect_error(node, refused()),
                tracker.set_connect_error(node, refused()),
                tracker.set_connect_error(node, None),
                tracker.set_connect_error(node, None)
            ],
            [true, false, true, false]
        );
        tracker.set_connect_error(node, refused());
        assert_eq!(tracker.next_message(Instant::now(), pb::State::default()).unreachable.len(), 1);
        assert_eq!(
            tracker.peer_status(Instant::now(), node),
            PeerStatus { connect_error: "connection refused".into(), ..PeerStatus::default() }
        );
        tracker.remove(node);
        assert_eq!(tracker.peer_status(Instant::now(), node), PeerStatus::default());
    }

    #[test]
    fn local_clock_jump_updates_offset_of_silent_node() {
        let (mut tracker, started, [local_id, silent_node, other_node]) =
            (PeerTracker::default(), Instant::now(), [1, 2, 3].map(NodeId));
        let state_at = |unix_ms| pb::State { unix_ms, ..pb::State::default() };
        tracker.record_message(started, local_id, 10_000, silent_node, state_at(10_000));
        tracker.record_message(started + SECOND, local_id, 91_000, other_node, state_at(11_000));
        assert_eq!(
            [silent_node, other_node].map(|node| tracker.peer_status(started + SECOND, node).clock_offset_ms),
            [-80_000; 2]
        );
    }
}
