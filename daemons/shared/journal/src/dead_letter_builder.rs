//! Creates dead letters: records of messages that could not be delivered to a consumer.

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::dead_letter::Content;

use crate::consumer::{Failure, Message};
use crate::seek::RangeSummary;
use crate::subscription::DeadLetterPolicy;

/// Range of journal entries of a group that were skipped.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EntryRange {
    pub(crate) group: u32,
    pub(crate) after: u64,
    pub(crate) upto: u64,
    pub(crate) summary: RangeSummary,
}

/// Creates the dead letter for a message that was refused `attempts` times.
pub(crate) fn for_refused(
    policy: &DeadLetterPolicy,
    message: &Message,
    failure: &Failure,
    attempts: u32,
    now_ms: i64,
) -> pb::DeadLetter {
    let seq = u32::try_from(message.seq).unwrap_or(u32::MAX);
    let position = pb::Position { channel: Some(pb::ChannelRef::clone(&message.channel)), seq };
    pb::DeadLetter { attempts, ..build(policy, message, failure, Content::Message(position), now_ms) }
}

/// Creates one dead letter for a range of messages that were skipped as too old.
/// Its key comes from `first`, so a later dead letter for a longer range replaces it.
pub(crate) fn for_skipped(
    policy: &DeadLetterPolicy,
    first: &Message,
    failure: &Failure,
    range: EntryRange,
    now_ms: i64,
) -> pb::DeadLetter {
    let EntryRange { group, after, upto, summary } = range;
    let skipped = pb::SkippedRange {
        group,
        after,
        upto,
        messages: summary.messages,
        until_ms: secs_to_ms(summary.last_timestamp_s),
    };
    build(policy, first, failure, Content::Skipped(skipped), now_ms)
}

fn build(
    policy: &DeadLetterPolicy,
    message: &Message,
    failure: &Failure,
    subject: Content,
    now_ms: i64,
) -> pb::DeadLetter {
    let key = pb::DeadLetterKey {
        endpoint: policy.endpoint.clone(),
        time_ms: secs_to_ms(message.timestamp_s),
        number: u64::try_from(message.id).unwrap_or(0),
    };
    pb::DeadLetter {
        key: Some(key),
        event: policy.event.clone(),
        reason: failure.reason.clone(),
        attempts: 0,
        given_up_ms: u64::try_from(now_ms).unwrap_or(0),
        content: Some(subject),
    }
}

fn secs_to_ms(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000)
}
