//! No id appears twice, even if processes and the cluster daemon crash at any time, and the clock is wrong.

use std::collections::HashSet;

use proptest::prelude::*;
use wk_types::IdGenerator;

use super::*;

const NODE: NodeId = NodeId(7);
/// A time in 2026.
const NOW: i64 = 1_798_000_000_000;
const HOUR: i64 = 3_600_000;

fn new_lanes() -> LaneTable {
    LaneTable::load(NODE, 0, None).expect("nothing to read")
}

fn request(owner: Incarnation, parity: usize) -> LeaseRequest {
    LeaseRequest { owner, parity, last_id: 0 }
}

fn reload(lanes: &LaneTable) -> LaneTable {
    LaneTable::load(NODE, lanes.ceiling_ms(), Some(&lanes.encode())).expect("a table")
}

#[derive(Debug, Clone)]
enum Event {
    /// A process creates this many ids.
    GenerateIds(usize, u32),
    /// A process is killed, and a new one takes its place.
    Killed(usize),
    /// The cluster daemon is killed.
    ClusterKilled,
    /// A cluster daemon of an earlier release runs for a while.
    OlderRelease,
    /// Time passes. Unit: ms.
    AdvanceClock(i64),
    /// The clock is set.
    SetClock(i64),
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        8 => (0..3_usize, 1..300_u32).prop_map(|(process, count)| Event::GenerateIds(process, count)),
        2 => (0..3_usize).prop_map(Event::Killed),
        1 => Just(Event::ClusterKilled),
        1 => Just(Event::OlderRelease),
        4 => (0..20_000_i64).prop_map(Event::AdvanceClock),
        2 => prop_oneof![NOW - HOUR..NOW + HOUR, Just(0), Just(NOW + 30 * 365 * 24 * HOUR),
            Just(NOW + 70 * 365 * 24 * HOUR)].prop_map(Event::SetClock),
    ];
    prop::collection::vec(event, 1..120)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn ids_are_unique_across_crashes_and_clock_changes(events in events()) {
        let mut lanes = new_lanes();
        let mut now_ms = NOW;
        let mut incarnation = 3;
        let mut processes: [(Incarnation, IdGenerator); 3] =
            std::array::from_fn(|n| (n as u64 + 1, IdGenerator::default()));
        let mut seen = HashSet::new();
        for event in events {
            match event {
                Event::GenerateIds(process, count) => {
                    let (owner, generator) = &processes[process];
                    for _ in 0..count {
                        let id = generator.generate(now_ms).or_else(|| {
                            generator.renew(lanes.lease(LeaseRequest { owner: *owner, parity: process % 2,
                                last_id: generator.last() }, now_ms));
                            generator.generate(now_ms)
                        });
                        let id = id.expect("a node serves at once, whatever its clock says");
                        prop_assert!(id > 0, "{id} came twice");
                        prop_assert!(seen.insert(id), "{id} came twice");
                    }
                }
                Event::Killed(process) => {
                    incarnation += 1;
                    processes[process] = (incarnation, IdGenerator::default());
                }
                Event::ClusterKilled => lanes = reload(&lanes),
                Event::OlderRelease => {
                    let ceiling_ms = lanes.ceiling_ms();
                    prop_assert!(seen.insert(first_id(ceiling_ms.cast_signed(), NODE, 0)), "it begins at the ceiling");
                    lanes = LaneTable::load(NODE, ceiling_ms + 1, Some(&lanes.encode())).expect("a table");
                }
                Event::AdvanceClock(ms) => now_ms += ms,
                Event::SetClock(ms) => now_ms = ms,
            }
        }
    }
}

#[test]
fn each_process_gets_own_lane_starting_at_current_time() {
    let mut lanes = new_lanes();
    let summarize = |lease: IdLease| (time_ms(lease.first) - NOW, lease.first >> 5 & 7, time_ms(lease.end) - NOW);
    assert_eq!(summarize(lanes.lease(request(1, 0), NOW)), (0, 0, 8_000));
    assert_eq!(summarize(lanes.lease(request(2, 1), NOW)), (0, 1, 8_000));
    assert_eq!(summarize(lanes.lease(request(1, 0), NOW + 5_000)), (5_000, 0, 13_000), "renewed");
    // The next process starts in the same millisecond, and also after a crash of the cluster daemon.
    lanes = reload(&lanes);
    assert_eq!(summarize(lanes.lease(request(3, 0), NOW + 5_000)), (5_000, 2, 13_000));
    assert_eq!(summarize(lanes.lease(request(2, 1), NOW + 5_000)), (5_000, 1, 13_000), "known before the crash");
    assert_eq!(summarize(lanes.lease(request(4, 0), NOW + 20_000)), (20_000, 0, 28_000), "free again");
}

#[test]
fn lease_starts_at_earliest_end_when_all_lanes_are_busy() {
    let mut lanes = new_lanes();
    for incarnation in 1..=8 {
        assert_eq!(
            time_ms(lanes.lease(request(incarnation, 0), NOW + incarnation.cast_signed()).first),
            NOW + incarnation.cast_signed()
        );
    }
    assert_eq!(time_ms(lanes.lease(request(9, 0), NOW + 100).first), NOW + 1 + 8_000);
}

#[test]
fn ids_keep_increasing_after_clock_is_set_back() {
    let next_year = NOW + 365 * 24 * HOUR;
    let mut lanes = new_lanes();
    lanes.lease(request(1, 0), next_year);
    lanes = reload(&lanes);
    let lease = lanes.lease(request(2, 1), NOW);
    assert!((next_year..next_year + 8_000).contains(&time_ms(lease.first)));
    // The ids of a busy process also advance the start time of the other leases.
    let last_id = first_id(next_year + 7_000, NODE, 1);
    lanes.lease(LeaseRequest { last_id, ..request(2, 1) }, NOW + 5_000);
    assert_eq!(time_ms(lanes.lease(request(3, 0), NOW + 5_000).first), next_year + 7_000);
}

#[test]
fn loads_ceiling_without_table_from_earlier_release() {
    let next_year = NOW + 365 * 24 * HOUR;
    let mut lanes = LaneTable::load(NODE, next_year.cast_unsigned(), None).expect("no table");
    assert_eq!(time_ms(lanes.lease(request(1, 0), NOW).first), next_year);
    assert!(LaneTable::load(NODE, 0, Some(&[0; 9])).is_err());
}
