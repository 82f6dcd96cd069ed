//! Chooses the replicas from which a forced removal restarts the groups that have lost their quorum.

use std::cmp::Reverse;
use std::time::Duration;

use wk_cluster_state::group::{channel_group_id, slot_group_id};
use wk_proto::peer::v1::{RecoveryReply, ReplicaPosition};
use wk_types::NodeId;

/// The replica from which a group continues.
#[derive(Debug, Clone, PartialEq)]
pub struct Survivor {
    pub shard: u16,
    pub node: NodeId,
    pub replica: ReplicaPosition,
}

/// Returns the best replica of each group that has no quorum, by shard, the channel group first. A learner counts too:
/// if its log were longer than the chosen one, it would have to discard applied entries.
///
/// # Errors
/// The shards that have no intact replica.
pub fn choose_survivors(replies: &[(NodeId, RecoveryReply)], shard_count: u16) -> Result<Vec<Survivor>, Vec<u16>> {
    let mut survivors = Vec::new();
    let mut lost_shards = Vec::new();
    for shard in 0..shard_count {
        for group in [channel_group_id(shard), slot_group_id(shard)] {
            let replicas =
                replies.iter().flat_map(|(node, reply)| reply.replicas.iter().map(|replica| (*node, *replica)));
            // The order does not depend on who asks, so two commands at once choose the same replica.
            let best = replicas
                .filter(|(_, replica)| replica.group == group.0)
                .max_by_key(|(node, replica)| (replica.term, replica.index, replica.is_voter, Reverse(*node)));
            match best {
                Some((node, replica)) if replica.lacks_quorum => survivors.push(Survivor { shard, node, replica }),
                Some(_) => {}
                None => lost_shards.push(shard),
            }
        }
    }
    lost_shards.dedup();
    if lost_shards.is_empty() { Ok(survivors) } else { Err(lost_shards) }
}

/// Time since the last contact with a majority of a group's voters. `silences` has that time for each voter. `None`:
/// there was no contact since this process started.
pub fn quorum_silence(silences: impl Iterator<Item = Option<Duration>>) -> Option<Duration> {
    let mut silences: Vec<_> = silences.collect();
    silences.sort_by_key(|silence| silence.unwrap_or(Duration::MAX));
    *silences.get(silences.len() / 2)?
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Survivors of one shard. Nodes from 1 on have these replicas of its slot group; its channel group has a quorum.
    fn choose(positions: &[(u64, u64, bool, bool)]) -> Result<Vec<u16>, Vec<u16>> {
        let reply = |&(term, index, is_voter, lacks_quorum)| {
            let slot_group = ReplicaPosition { group: 1, term, index, is_voter, lacks_quorum, newest_message_ms: 0 };
            let replicas = vec![slot_group, ReplicaPosition { group: 2, ..ReplicaPosition::default() }];
            RecoveryReply { replicas, ..RecoveryReply::default() }
        };
        let replies: Vec<_> = (1..).map(NodeId).zip(positions.iter().map(reply)).collect();
        choose_survivors(&replies, 1).map(|survivors| survivors.iter().map(|survivor| survivor.node.0).collect())
    }

    #[test]
    fn period_at_risk_begins_with_the_loss_of_the_majority() {
        let silence =
            |seconds: [Option<u64>; 3]| quorum_silence(seconds.into_iter().map(|s| s.map(Duration::from_secs)));
        assert_eq!(silence([Some(86_400), Some(0), Some(40)]), Some(Duration::from_secs(40)));
        assert_eq!(silence([None, Some(0), Some(40)]), Some(Duration::from_secs(40)));
        assert_eq!(silence([None, Some(0), None]), None);
    }

    #[test]
    fn longest_log_wins_and_a_voter_wins_a_tie() {
        assert_eq!(choose(&[(3, 90, true, true), (3, 91, false, true)]), Ok(vec![2]));
        assert_eq!(
            choose(&[(3, 99, true, true), (4, 91, true, true)]),
            Ok(vec![2]),
            "a higher term beats a longer log"
        );
        assert_eq!(choose(&[(3, 90, false, true), (3, 90, true, true), (3, 90, true, true)]), Ok(vec![2]));
    }

    #[test]
    fn outdated_replica_does_not_restart_a_group_that_has_a_quorum() {
        assert_eq!(choose(&[(3, 90, true, true), (4, 95, true, false)]), Ok(vec![]));
    }

    #[test]
    fn shard_without_replicas_is_named() {
        assert_eq!(choose(&[]), Err(vec![0]));
    }
}
