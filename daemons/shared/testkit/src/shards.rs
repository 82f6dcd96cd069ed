//! Observes how the shards of a cluster are spread over its nodes, with `wkctl nodes -o json`.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::node::Node;
use crate::poll::Poller;

/// Timeout for all moves. It is long, because all nodes run on one machine.
const MOVES_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// For each member, the number of shards that it owns.
pub type ShardCounts = BTreeMap<u16, u64>;

async fn shard_counts(via: &Node) -> anyhow::Result<ShardCounts> {
    let status: Value = serde_json::from_str(&via.wkctl_ok(&["nodes", "-o", "json"]).await?)?;
    let parse = |node: &Value| Some((u16::try_from(node["id"].as_u64()?).ok()?, node["homes"].as_u64()?));
    let counts = status["nodes"].as_array().and_then(|nodes| nodes.iter().map(parse).collect::<Option<ShardCounts>>());
    counts.with_context(|| format!("no numbers of shards in {status}"))
}

/// Waits until the numbers that the node `via` reports satisfy `predicate`, and returns them.
///
/// # Errors
/// The condition is not met in time.
pub async fn wait_shard_counts(
    via: &Node,
    description: &str,
    predicate: impl Fn(&ShardCounts) -> bool,
) -> anyhow::Result<ShardCounts> {
    let read = async || {
        let counts = shard_counts(via).await?;
        ensure!(predicate(&counts), "{counts:?}");
        Ok(counts)
    };
    Poller::new(MOVES_TIMEOUT).every(POLL_INTERVAL).retry(read).await.map_err(|err| err.context(description.to_owned()))
}

/// Waits until the nodes `ids` are the owners of all `shard_count` shards, and their numbers differ by one at most.
///
/// # Errors
/// See [`wait_shard_counts`].
pub async fn wait_spread(via: &Node, ids: &[u16], shard_count: u64) -> anyhow::Result<ShardCounts> {
    let description = format!("{shard_count} shards spread over {ids:?}");
    wait_shard_counts(via, &description, |counts| is_spread(counts, ids, shard_count)).await
}

fn is_spread(counts: &ShardCounts, ids: &[u16], shard_count: u64) -> bool {
    let counts: Vec<u64> = ids.iter().filter_map(|id| counts.get(id).copied()).collect();
    let difference = counts.iter().max().zip(counts.iter().min()).map(|(most, fewest)| most - fewest);
    counts.len() == ids.len() && counts.iter().sum::<u64>() == shard_count && matches!(difference, Some(0 | 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spread_needs_all_shards_in_equal_shares() {
        let counts = ShardCounts::from([(1, 2), (2, 1), (3, 1), (4, 0)]);
        assert!(is_spread(&counts, &[1, 2, 3], 4));
        assert!(!is_spread(&counts, &[1, 2], 4), "another node has a shard");
        assert!(!is_spread(&counts, &[1, 2, 3, 4], 4), "the shares differ by two");
        assert!(!is_spread(&counts, &[1, 2, 3, 5], 4), "a node is no member yet");
    }
}
