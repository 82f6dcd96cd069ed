//! No id appears twice, even if processes and the cluster daemon crash at any time, and the clock is wrong.

use std::collections::HashSet;

use proptest::prelude::*;
use wk_types::IdMaker;

use super::*;

const NODE: NodeId = NodeId(7);
/// A time in 2026.
const NOW: i64 = 1_798_000_000_000;
const HOUR: i64 = 3_600_000;

fn fresh() -> Lanes {
    Lanes::load(NODE, 0, None).expect("nothing to read")
}

fn wish(owner: Incarnation, side: usize) -> Wish {
    Wish { owner, side, last: 0 }
}

fn reopened(lanes: &Lanes) -> Lanes {
    Lanes::load(NODE, lanes.ceiling_ms(), Some(&lanes.encode())).expect("a table")
}

#[derive(Debug, Clone)]
enum Event {
    /// A process creates this many ids.
    Messages(usize, u32),
    /// A process is killed, and a new one takes its place.
    Killed(usize),
    /// The cluster daemon is killed.
    ClusterKilled,
    /// A cluster daemon of an earlier release runs for a while.
    OlderProgram,
    /// Time passes. Unit: ms.
    Passed(i64),
    /// The clock is set.
    Set(i64),
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        8 => (0..3_usize, 1..300_u32).prop_map(|(process, count)| Event::Messages(process, count)),
        2 => (0..3_usize).prop_map(Event::Killed),
        1 => Just(Event::ClusterKilled),
        1 => Just(Event::OlderProgram),
        4 => (0..20_000_i64).prop_map(Event::Passed),
        2 => prop_oneof![NOW - HOUR..NOW + HOUR, Just(0), Just(NOW + 30 * 365 * 24 * HOUR), Just(NOW + 70 * 365 * 24 * HOUR)].prop_map(Event::Set),
    ];
    prop::collection::vec(event, 1..120)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn no_id_comes_twice(events in events()) {
        let mut lanes = fresh();
        let mut now_ms = NOW;
        let mut life = 3;
        let mut processes: [(Incarnation, IdMaker); 3] = std::array::from_fn(|n| (n as u64 + 1, IdMaker::default()));
        let mut seen = HashSet::new();
        for event in events {
            match event {
                Event::Messages(process, count) => {
                    let (owner, maker) = &processes[process];
                    for _ in 0..count {
                        let id = maker.make(now_ms).or_else(|| {
                            maker.renew(lanes.lease(Wish { owner: *owner, side: process % 2, last: maker.last() }, now_ms));
                            maker.make(now_ms)
                        });
                        let id = id.expect("a node serves at once, whatever its clock says");
                        prop_assert!(id > 0 && seen.insert(id), "{id} came twice");
                    }
                }
                Event::Killed(process) => {
                    life += 1;
                    processes[process] = (life, IdMaker::default());
                }
                Event::ClusterKilled => lanes = reopened(&lanes),
                Event::OlderProgram => {
                    let ceiling_ms = lanes.ceiling_ms();
                    prop_assert!(seen.insert(first_id(ceiling_ms.cast_signed(), NODE, 0)), "it begins at the ceiling");
                    lanes = Lanes::load(NODE, ceiling_ms + 1, Some(&lanes.encode())).expect("a table");
                }
                Event::Passed(ms) => now_ms += ms,
                Event::Set(ms) => now_ms = ms,
            }
        }
    }
}

#[test]
fn each_process_has_its_lane_and_the_time_of_the_clock() {
    let mut lanes = fresh();
    let from = |lease: IdLease| (time_ms(lease.first) - NOW, lease.first >> 5 & 7, time_ms(lease.end) - NOW);
    assert_eq!(from(lanes.lease(wish(1, 0), NOW)), (0, 0, 8_000));
    assert_eq!(from(lanes.lease(wish(2, 1), NOW)), (0, 1, 8_000));
    assert_eq!(from(lanes.lease(wish(1, 0), NOW + 5_000)), (5_000, 0, 13_000), "renewed");
    // The next process starts in the same millisecond, and also after a crash of the cluster daemon.
    lanes = reopened(&lanes);
    assert_eq!(from(lanes.lease(wish(3, 0), NOW + 5_000)), (5_000, 2, 13_000));
    assert_eq!(from(lanes.lease(wish(2, 1), NOW + 5_000)), (5_000, 1, 13_000), "known before the crash");
    assert_eq!(from(lanes.lease(wish(4, 0), NOW + 20_000)), (20_000, 0, 28_000), "free again");
}

#[test]
fn with_all_lanes_in_use_ids_begin_where_one_ends() {
    let mut lanes = fresh();
    for life in 1..=8 {
        assert_eq!(time_ms(lanes.lease(wish(life, 0), NOW + life.cast_signed()).first), NOW + life.cast_signed());
    }
    assert_eq!(time_ms(lanes.lease(wish(9, 0), NOW + 100).first), NOW + 1 + 8_000);
}

#[test]
fn ids_go_on_above_those_of_a_clock_that_was_ahead() {
    let year = NOW + 365 * 24 * HOUR;
    let mut lanes = fresh();
    lanes.lease(wish(1, 0), year);
    lanes = reopened(&lanes);
    let lease = lanes.lease(wish(2, 1), NOW);
    assert!((year..year + 8_000).contains(&time_ms(lease.first)));
    // The ids of a busy process also advance the start time of the other leases.
    let last = first_id(year + 7_000, NODE, 1);
    lanes.lease(Wish { last, ..wish(2, 1) }, NOW + 5_000);
    assert_eq!(time_ms(lanes.lease(wish(3, 0), NOW + 5_000).first), year + 7_000);
}

#[test]
fn data_of_an_earlier_release_have_a_ceiling_alone() {
    let year = NOW + 365 * 24 * HOUR;
    let mut lanes = Lanes::load(NODE, year.cast_unsigned(), None).expect("no table");
    assert_eq!(time_ms(lanes.lease(wish(1, 0), NOW).first), year);
    assert!(Lanes::load(NODE, 0, Some(&[0; 9])).is_err());
}
