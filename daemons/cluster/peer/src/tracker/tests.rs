use wk_proto::node::v1::{Instance, Table};
use wk_topology::shard_map::MapChange;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn one_way_partition_is_detected_on_both_sides() {
    let one = NodeId(1);
    let two = NodeId(2);
    let started = Instant::now();
    let mut left = PeerTracker::default();
    let mut right = PeerTracker::default();
    let mut now = started;
    for _ in 0..3 {
        now += SECOND;
        let message = left.next_message(now, pb::State { unix_ms: 5_000, ..pb::State::default() });
        right.record_message(now, two, 3_000, one, message);
        let message = right.next_message(now, pb::State::default());
        left.record_message(now, one, 0, two, message);
    }
    assert_eq!(left.peer_status(now, two).silence, Some(Duration::ZERO));
    assert!(left.is_acked_since(now, started, SECOND));
    assert!(!left.is_acked_since(now, now, SECOND));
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
fn round_trip_excludes_the_delay_of_the_confirmation() {
    let [one, two] = [1, 2].map(NodeId);
    let started = Instant::now();
    let at = |ms| started + Duration::from_millis(ms);
    let mut left = PeerTracker::new(0, SECOND);
    let mut right = PeerTracker::new(0, SECOND);
    right.record_message(at(150), two, 0, one, left.next_message(at(0), pb::State::default()));
    left.record_message(at(500), one, 0, two, right.next_message(at(350), pb::State::default()));
    let state = left.add_links_to(at(500), Arc::default(), pb::State::default());
    assert_eq!(state.round_trips_ms, [(2, 300)].into());
    assert_eq!([500, 1_001].map(|ms| left.longest_round_trip(at(ms)).as_millis()), [300, 0]);
}

#[test]
fn ack_for_earlier_incarnation_is_ignored() {
    let local_id = NodeId(1);
    let node = NodeId(2);
    let now = Instant::now();
    let mut previous = PeerTracker::new(5 << 40, SECOND);
    let last = previous.next_message(now, pb::State::default()).number;
    let mut tracker = PeerTracker::new(9 << 40, SECOND);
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
        Some(Table { instances: vec![instance("api@0", gateway), instance("gateway@0", gateway)], ..Table::default() })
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
    let node = NodeId(3);
    let started = Instant::now();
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
    assert_eq!([receive(0, 0, 1, true, 0), receive(1, 0, 9, false, 9_000)], [None, None], "it was not known before");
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
    let mut tracker = PeerTracker::default();
    let node = NodeId(3);
    let refused = || Some("connection refused".into());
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
    let mut tracker = PeerTracker::default();
    let started = Instant::now();
    let [local_id, silent_node, other_node] = [1, 2, 3].map(NodeId);
    let state_at = |unix_ms| pb::State { unix_ms, ..pb::State::default() };
    tracker.record_message(started, local_id, 10_000, silent_node, state_at(10_000));
    tracker.record_message(started + SECOND, local_id, 91_000, other_node, state_at(11_000));
    assert_eq!(
        [silent_node, other_node].map(|node| tracker.peer_status(started + SECOND, node).clock_offset_ms),
        [-80_000; 2]
    );
}

#[test]
fn silence_is_excused_by_a_local_or_shared_cpu_shortage() {
    let silence_of_second = |[local_ms, second_ms, third_ms]: [u64; 3]| {
        let start = Instant::now();
        let mut tracker = PeerTracker::new(0, SECOND);
        for (id, cpu_delay_ms) in [(NodeId(2), second_ms), (NodeId(3), third_ms)] {
            tracker.add(start, id);
            tracker.record_message(start, NodeId(1), 0, id, pb::State { cpu_delay_ms, ..pb::State::default() });
        }
        for _ in 0..2 {
            tracker.record_timer_delay(start, Duration::from_millis(local_ms));
        }
        tracker.silence(start + 10 * SECOND, NodeId(2)).unwrap().as_secs()
    };
    assert_eq!(silence_of_second([5, 600, 5]), 10, "a majority works without it");
    assert_eq!(silence_of_second([5, 600, 300]), 4);
    assert_eq!(silence_of_second([300, 5, 5]), 7, "this node reads its messages late");
    assert_eq!(silence_of_second([u64::MAX; 3]), 2);
}

#[test]
fn only_a_delay_of_the_majority_postpones_a_tunnel_fault() {
    let seconds_until_fault = |[local_ms, second_ms, third_ms]: [u64; 3]| {
        let start = Instant::now();
        let mut tracker = PeerTracker::new(0, SECOND);
        tracker.record_tunnel_delay(Duration::from_millis(local_ms));
        (0..20).find(|seconds| {
            let duration = *seconds * SECOND;
            let now = start + duration;
            for (id, cpu_delay_ms) in [(NodeId(2), second_ms), (NodeId(3), third_ms)] {
                tracker.add(now, id);
                tracker.record_message(now, NodeId(1), 0, id, pb::State { cpu_delay_ms, ..pb::State::default() });
            }
            tracker.record_timer_delay(now, Duration::ZERO);
            let failure = TunnelFailure { stage: crate::TunnelStage::Link, duration, error: Reason::default() };
            tracker.record_tunnel_failure(now, NodeId(2), failure)
        })
    };
    assert_eq!(seconds_until_fault([5, 5, 5]), Some(5));
    assert_eq!(seconds_until_fault([40, 600, 40]), Some(5));
    assert_eq!(seconds_until_fault([600, 5, 5]), Some(5));
    assert_eq!(seconds_until_fault([300, 600, 5]), Some(8));
}

#[test]
fn eviction_ends_the_link_faults_of_the_other_nodes() {
    let start = Instant::now();
    let now = start + 6 * SECOND;
    let mut tracker = PeerTracker::new(0, SECOND);
    for id in [NodeId(2), NodeId(3)] {
        for second in 0..=6 {
            tracker.record_message(start + second * SECOND, NodeId(1), 0, id, pb::State::default());
        }
        let failure = TunnelFailure { stage: crate::TunnelStage::Link, duration: 6 * SECOND, error: Reason::default() };
        assert!(tracker.record_tunnel_failure(now, id, failure));
    }
    let mut members = Members::distributed_for_test(3, &[1]);
    assert!(members.change_map_for_test(MapChange::Down { node: NodeId(3), successors: vec![NodeId(1)] }));
    tracker.record_evictions(&members);
    let faults = tracker.add_links_to(now, members.into(), pb::State::default()).tunnel_faults;
    assert_eq!(Vec::from_iter(faults.iter().map(|fault| fault.node)), [3]);
}
