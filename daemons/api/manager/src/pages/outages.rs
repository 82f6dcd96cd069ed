//! Describes the shards that store no messages, for pages and alerts. Does no I/O.

use wk_proto::cluster::v1::{NodesReply, OutageCause, ShardOutage};

use super::lang::{Lang, texts};

texts! {
    shards_stopped(count, total) = "No messages are stored in {count} of {total} shards",
        "{total} 个分片中有 {count} 个无法存储消息";
    outage_of_shard(shard, cause) = "Shard {shard}: {cause}.", "分片 {shard}：{cause}。";
    outage_of_shards(shards, cause) = "Shards {shards}: {cause}.", "分片 {shards}：{cause}。";
    outage_no_quorum(nodes) = "no quorum (missing nodes: {nodes})", "缺少节点 {nodes}，无法形成多数派";
    outage_home_down(node) = "node {node} is down, and no other node has taken over", "节点 {node} 已下线，尚无其他节点接替";
    outage_slow_network(node) = "the round trips between node {node} and the other nodes are too long",
        "节点 {node} 与其他节点之间的往返时延过长";
    outage_slow_disk(nodes) = "disks are too slow (nodes: {nodes})", "节点 {nodes} 的磁盘过慢";
    outage_no_commits(node) = "node {node} is not elected, or commits nothing", "节点 {node} 未当选，或无法提交日志";
    outage_no_workers(node) = "the workers of node {node} are not ready", "节点 {node} 的 worker 未就绪";
    outage_moving(node) = "the move from node {node} does not finish", "从节点 {node} 迁出的操作未能完成";
}

/// Title and text. `None`: all shards work.
pub(crate) fn describe_outages(t: Lang, reply: &NodesReply) -> Option<(String, String)> {
    let describe = |outage: &ShardOutage| match outage.shards.as_slice() {
        [shard] => t.outage_of_shard(shard, describe_cause(t, outage)),
        shards => t.outage_of_shards(join(shards), describe_cause(t, outage)),
    };
    let sentences: Vec<String> = reply.outages.iter().map(describe).collect();
    (!sentences.is_empty()).then(|| (t.shards_stopped(reply.stopped_shards(), reply.shards), sentences.join(" ")))
}

/// Why no shard stores messages.
pub(crate) fn describe_blocker(t: Lang, reply: &NodesReply) -> String {
    let outage = reply.outages.iter().find(|outage| outage.text == reply.write_blocker);
    outage.map_or_else(|| t.translate(&reply.write_blocker), |outage| describe_cause(t, outage))
}

fn describe_cause(t: Lang, outage: &ShardOutage) -> String {
    let nodes = join(&outage.nodes);
    match outage.cause() {
        OutageCause::NoQuorum => t.outage_no_quorum(nodes),
        OutageCause::HomeDown => t.outage_home_down(nodes),
        OutageCause::SlowNetwork => t.outage_slow_network(nodes),
        OutageCause::SlowDisk => t.outage_slow_disk(nodes),
        OutageCause::NoCommits => t.outage_no_commits(nodes),
        OutageCause::NoWorkers => t.outage_no_workers(nodes),
        OutageCause::Moving => t.outage_moving(nodes),
        // The text quotes the node, or has a cause of a later release.
        OutageCause::CannotStore | OutageCause::Unspecified => t.translate(&outage.text),
    }
}

fn join(numbers: &[u32]) -> String {
    numbers.iter().map(u32::to_string).collect::<Vec<_>>().join(", ")
}
