//! Creates dead letters: records of messages that could not be delivered to a consumer.

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::dead_letter::What;

use crate::consumer::{Failure, Message};
use crate::following::Patience;
use crate::seek::Span;

/// Range of journal entries of a group that were skipped.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Range {
    pub(crate) group: u32,
    pub(crate) after: u64,
    pub(crate) upto: u64,
    pub(crate) span: Span,
}

/// Creates the letter for a message that was refused `attempts` times.
pub(crate) fn refused(patience: &Patience, message: &Message, failure: &Failure, attempts: u32, now_ms: i64) -> pb::DeadLetter {
    let seq = u32::try_from(message.seq).unwrap_or(u32::MAX);
    let place = pb::Position { channel: Some(pb::ChannelRef::clone(&message.channel)), seq };
    pb::DeadLetter { attempts, ..letter(patience, message, failure, What::Message(place), now_ms) }
}

/// Creates one letter for a range of messages that were skipped as too old.
/// Its key comes from `first`, so a later letter for a longer range replaces it.
pub(crate) fn passed(patience: &Patience, first: &Message, failure: &Failure, range: Range, now_ms: i64) -> pb::DeadLetter {
    let Range { group, after, upto, span } = range;
    let passed = pb::Passed { group, after, upto, messages: span.messages, until_ms: millis(span.last_s) };
    letter(patience, first, failure, What::Passed(passed), now_ms)
}

fn letter(patience: &Patience, message: &Message, failure: &Failure, what: What, now_ms: i64) -> pb::DeadLetter {
    let key = pb::DeadKey {
        endpoint: patience.endpoint.clone(),
        time_ms: millis(message.timestamp_s),
        number: u64::try_from(message.id).unwrap_or(0),
    };
    pb::DeadLetter {
        key: Some(key),
        event: patience.event.clone(),
        reason: failure.reason.clone(),
        attempts: 0,
        given_up_ms: u64::try_from(now_ms).unwrap_or(0),
        what: Some(what),
    }
}

fn millis(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000)
}
