//! Describes the shards that store no messages, for pages and alerts. Does no I/O.

use wk_proto::cluster::v1::{NodesReply, ShardOutage};

use crate::lang::{Lang, texts};

texts! {
    shards_stopped(count, total) = "No messages are stored in {count} of {total} shards",
        "{total} 个分片中有 {count} 个无法存储消息";
    outage_of_shard(shard, cause) = "Shard {shard}: {cause}.", "分片 {shard}：{cause}。";
    outage_of_shards(shards, cause) = "Shards {shards}: {cause}.", "分片 {shards}：{cause}。";
}

/// Title and text. `None`: all shards work.
pub(crate) fn describe_outages(t: Lang, reply: &NodesReply) -> Option<(String, String)> {
    if reply.outages.is_empty() {
        return None;
    }
    let sentences: Vec<String> = reply.outages.iter().map(|outage| describe_outage(t, outage)).collect();
    Some((t.shards_stopped(reply.stopped_shards(), reply.shards), sentences.join(" ")))
}

fn describe_outage(t: Lang, outage: &ShardOutage) -> String {
    match outage.shards.as_slice() {
        [shard] => t.outage_of_shard(shard, describe_cause(t, outage)),
        shards => t.outage_of_shards(join(shards), describe_cause(t, outage)),
    }
}

/// Why no shard stores messages.
pub(crate) fn describe_blocker(t: Lang, reply: &NodesReply) -> String {
    t.reason_or(&reply.write_blocker_reason, &reply.write_blocker)
}

fn describe_cause(t: Lang, outage: &ShardOutage) -> String {
    t.reason_or(&outage.reason, &outage.text)
}

fn join(numbers: &[u32]) -> String {
    numbers.iter().map(u32::to_string).collect::<Vec<_>>().join(", ")
}
