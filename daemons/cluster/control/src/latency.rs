//! Finds slow disks and links. Only one that is much slower than those of a majority counts against its node, because
//! moving work does not help against a delay that all nodes share.

use std::time::Duration;

use wk_cluster_peer::round_trip::round_trip_limit;
use wk_proto::peer::v1::State;
use wk_types::NodeId;

use crate::limits::{SLOW_DISK_FACTOR, SLOW_LINK_FACTOR, SLOW_SYNC_THRESHOLD, SYNC_TIME_MAX};

/// Time of a node's syncs, if it is above [`SYNC_TIME_MAX`].
pub fn slow_sync_time(state: &State) -> Option<Duration> {
    Some(sync_time(state)).filter(|time| *time > SYNC_TIME_MAX)
}

fn sync_time(state: &State) -> Duration {
    Duration::from_millis(state.progress.as_ref().map_or(0, |progress| progress.sync_ms))
}

/// Time in which a majority of `voter_count` voters completes a write, which may wait for an earlier sync. `reachable`:
/// the states of the voters that can take part.
pub(crate) fn majority_write_time<'a>(reachable: impl Iterator<Item = &'a State>, voter_count: usize) -> Duration {
    let mut times: Vec<Duration> = reachable.map(sync_time).collect();
    times.sort_unstable();
    let slowest_needed = times.get(voter_count / 2).or(times.last()).copied().unwrap_or_default();
    2 * slowest_needed.min(SLOW_SYNC_THRESHOLD)
}

/// `all`: the states of the reachable members, including this one.
pub(crate) fn is_disk_outlier<'a>(state: &State, all: impl Iterator<Item = &'a State>) -> bool {
    slow_sync_time(state).is_some_and(|time| {
        let mut times: Vec<Duration> = all.map(sync_time).collect();
        times.sort_unstable();
        times.get(times.len() / 2).is_some_and(|median| time > *median * SLOW_DISK_FACTOR)
    })
}

/// Round-trip time from a node to `other`, if it has been too long for a while.
pub fn high_latency(state: &State, other: NodeId) -> Option<Duration> {
    if state.high_latency.contains(&other.0.into()) { round_trip(state, other) } else { None }
}

/// Whether `other` answers a node late or not at all. Unlike a fault, this need not have lasted.
pub(crate) fn is_suspect_link(state: &State, other: NodeId, raft_lease: Duration) -> bool {
    !state.responsive.contains(&other.0.into())
        || round_trip(state, other).is_some_and(|time| time > round_trip_limit(raft_lease))
}

fn round_trip(state: &State, other: NodeId) -> Option<Duration> {
    let id = other.0.into();
    if state.silent.contains(&id) {
        return None;
    }
    state.round_trips_ms.get(&id).copied().map(Duration::from_millis)
}

/// Whether the link from a node to `other` has a high latency, while one of the `voters` of the node group reaches a
/// majority much faster.
pub(crate) fn is_link_outlier<'a>(
    (state, other): (&State, NodeId),
    voters: &[NodeId],
    state_of: impl Fn(NodeId) -> Option<&'a State>,
) -> bool {
    high_latency(state, other).is_some_and(|time| {
        let fastest = voters.iter().filter_map(|id| majority_round_trip(state_of(*id)?, voters)).min();
        fastest.is_some_and(|fastest| time > fastest * SLOW_LINK_FACTOR)
    })
}

/// Time in which a node gets responses from enough other voters for a majority.
fn majority_round_trip(state: &State, voters: &[NodeId]) -> Option<Duration> {
    let mut times: Vec<Duration> = voters.iter().filter_map(|id| round_trip(state, *id)).collect();
    times.sort_unstable();
    times.get((voters.len() / 2).checked_sub(1)?).copied()
}

#[cfg(test)]
mod tests {
    use wk_proto::peer::v1::Progress;

    use super::*;

    #[test]
    fn slow_disk_counts_only_if_most_others_are_much_faster() {
        let is_first_outlier = |times_ms: [u64; 3]| {
            let states = times_ms.map(|sync_ms| State {
                progress: Some(Progress { sync_ms, ..Progress::default() }),
                ..State::default()
            });
            is_disk_outlier(&states[0], states.iter())
        };
        assert!(is_first_outlier([1_000, 2, 200]));
        assert!(!is_first_outlier([300, 2, 2]));
        assert!(!is_first_outlier([1_000, 2, 300]));
    }

    #[test]
    fn write_time_is_that_of_the_slowest_disk_that_a_majority_needs() {
        let write_ms = |times_ms: &[u64]| {
            let progress = times_ms.iter().map(|&sync_ms| Some(Progress { sync_ms, ..Progress::default() }));
            let states: Vec<State> = progress.map(|progress| State { progress, ..State::default() }).collect();
            majority_write_time(states.iter(), 3).as_millis()
        };
        assert_eq!(write_ms(&[700, 2, 3]), 6);
        assert_eq!(write_ms(&[700, 2]), 1_400);
        assert_eq!(write_ms(&[60_000, 2]), 3_000);
    }

    #[test]
    fn slow_link_counts_only_if_a_majority_has_much_faster_ones() {
        let voters = [1, 2, 3].map(NodeId);
        let is_outlier = |other_link_ms: u64| {
            let state = |round_trips_ms: [(u32, u64); 2]| State {
                round_trips_ms: round_trips_ms.into(),
                high_latency: vec![2],
                ..State::default()
            };
            let states = [state([(2, 800), (3, 800)]), state([(1, 800), (3, other_link_ms)])];
            is_link_outlier((&states[0], NodeId(2)), &voters, |id| states.get(usize::from(id.0) - 1))
        };
        assert!(is_outlier(300));
        assert!(!is_outlier(500));
    }
}
