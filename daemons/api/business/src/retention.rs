//! Deletes messages, and sets limits for their age, number and size (`docs/protocol/http.md` §7, `docs/space.md`).

use prost::Message as _;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_types::ChannelKey;
use wk_types::features::RETENTION;

use crate::dto::{ChannelLimits, ChannelRetention, ClearMessages, DeleteMessages, DeletedMessages, Limits, Status};
use crate::error::{ApiError, internal};
use crate::history::{reference, strict_log};
use crate::ids::meant;
use crate::limits::{CLOCK_AHEAD_MAX, FIND_MESSAGES_MAX};
use crate::node::monitor::Monitor;
use crate::node::{Node, NodeError};
use crate::text::unix_ms;

const NOT_DELETED: &str = "删除消息失败！";
const NOT_SET: &str = "设置消息保留策略失败！";
const NOT_READ: &str = "读取消息保留策略失败！";

/// Returns the log that a request names. Fails until the cluster allows deletion, which is 10 minutes after an upgrade.
fn named(node: &dyn Node, (login_uid, channel_id): (&str, &str), channel_type: u8) -> Result<ChannelKey, ApiError> {
    let log = strict_log(login_uid, channel_id, channel_type)?;
    if node.features() < RETENTION {
        return Err(ApiError::text("升级后10分钟可用！ This comes 10 minutes after the upgrade, see docs/storage.md"));
    }
    Ok(log)
}

fn deleted(outcome: Result<u64, NodeError>) -> Result<DeletedMessages, ApiError> {
    outcome.map(|deleted| DeletedMessages { status: 200, deleted }).map_err(|err| internal(NOT_DELETED, &err))
}

/// `POST /messages/delete`: deletes these messages. Missing messages are no error.
///
/// # Errors
/// [`ApiError`]. Some messages may be deleted then, and the request can be repeated.
pub async fn delete(node: &dyn Node, request: DeleteMessages) -> Result<DeletedMessages, ApiError> {
    let channel = named(node, (&request.login_uid, &request.channel_id), request.channel_type)?;
    let asked = [request.message_ids, request.message_idstrs].concat();
    match request.message_seqs.len() + asked.len() + request.client_msg_nos.len() {
        0 => return Ok(DeletedMessages { status: 200, deleted: 0 }),
        1..=FIND_MESSAGES_MAX => {}
        _ => return Err(ApiError::Refused(format!("at most {FIND_MESSAGES_MAX} messages at a time").into())),
    }
    let request = pb::FindRequest {
        channel: Some(reference(&channel)),
        seqs: request.message_seqs,
        message_ids: meant(node, &channel, &asked, NOT_DELETED).await?,
        client_msg_nos: request.client_msg_nos,
        ranges: Vec::new(),
    };
    deleted(node.delete_messages(request).await)
}

/// Refuses a time in the future. It would match all messages, and the caller has probably used a smaller unit than seconds.
fn check_passed(name: &str, second: i64, now_s: i64) -> Result<(), ApiError> {
    if second <= now_s.saturating_add_unsigned(CLOCK_AHEAD_MAX.as_secs()) {
        return Ok(());
    }
    let units = [(1_000, "milliseconds"), (1_000_000, "microseconds"), (1_000_000_000, "nanoseconds")];
    let hint = match units.into_iter().find(|(unit, _)| second / unit <= now_s.saturating_mul(2)) {
        Some((unit, name)) if second / unit > now_s / 2 => format!(", these are {name}: give {}", second / unit),
        _ => format!(", now it is {now_s}"),
    };
    Err(ApiError::Refused(format!("{name}: {second} lies in the future. Seconds since 1970 are expected{hint}").into()))
}

/// `POST /channel/messages/clear`: deletes the oldest messages of a channel, or all of them.
///
/// # Errors
/// [`ApiError`]. The request can be repeated.
pub async fn clear(node: &dyn Node, request: ClearMessages) -> Result<DeletedMessages, ApiError> {
    use pb::clear_request::Before;
    let channel = named(node, (&request.login_uid, &request.channel_id), request.channel_type)?;
    check_passed("before_time", request.before_time.unwrap_or(0), unix_ms() / 1000)?;
    let before = match (request.before_seq, request.before_time) {
        (None, None) => None,
        // A backend that computes the bound may get 0 for a short channel. This must not delete all messages.
        (None | Some(0), None | Some(0)) => return Ok(DeletedMessages { status: 200, deleted: 0 }),
        (Some(seq), None | Some(0)) => Some(Before::Seq(seq)),
        (None | Some(0), Some(second)) if second > 0 => Some(Before::Second(second)),
        (None | Some(0), _) => return Err(ApiError::text("before_time不能为负数！")),
        _ => return Err(ApiError::text("before_seq和before_time不能同时设置！ Give before_seq or before_time, not both")),
    };
    deleted(node.clear_messages(pb::ClearRequest { channel: Some(reference(&channel)), before }).await)
}

/// Smallest limit for the age of messages: those of the last hour are never deleted by limits. Unit: s.
const AGE_MIN_S: u64 = 3_600;
/// Smallest limit for the size of a channel. Unit: bytes.
const BYTES_MIN: u64 = 1_000_000;

/// `POST /channel/retention`: sets the limits of one channel. If the request has no limits, the configured ones apply again.
pub async fn set(node: &dyn Node, request: ChannelRetention) -> Result<Status, ApiError> {
    let channel = named(node, (&request.login_uid, &request.channel_id), request.channel_type)?;
    if let Some(age) = request.max_age.filter(|age| *age > unix_ms().unsigned_abs() / 1000) {
        let text = format!("max_age: {age} s ago was before 1970. Seconds are expected, are these milliseconds? 0 is no limit");
        return Err(ApiError::Refused(text.into()));
    }
    // COMPAT: a limit below the minimum is accepted, and raised to the minimum. 0 means no limit.
    let at_least = |limit: Option<u64>, least: u64| limit.map(|limit| if limit == 0 { 0 } else { limit.max(least) });
    let (id, key) = (channel.routing_id().to_owned(), row_of(&channel));
    let row = pb::RetentionRow {
        max_age_s: at_least(request.max_age, AGE_MIN_S),
        max_count: request.max_count,
        max_bytes: at_least(request.max_bytes, BYTES_MIN),
    };
    let change = if row == pb::RetentionRow::default() {
        Change::Delete(key)
    } else {
        Change::Put(pb::PutRow { key: Some(key), value: row.encode_to_vec() })
    };
    let command = pb::Command { routing_id: id, change: Some(change) };
    node.propose(vec![command]).await.map_err(|err| internal(NOT_SET, &err))?;
    Ok(Status::OK)
}

fn row_of(channel: &ChannelKey) -> pb::RowKey {
    pb::RowKey { table: pb::Table::Retention.into(), id: channel.routing_id().to_owned(), sub: channel.kind.0.into() }
}

/// `GET /channel/retention`: returns the limits of one channel. `names`: `login_uid` and `channel_id`, as in the requests above.
pub async fn limits(node: &dyn Node, monitor: &dyn Monitor, names: (&str, &str), channel_type: u8) -> Result<ChannelLimits, ApiError> {
    let channel = named(node, names, channel_type)?;
    let query = pb::Query { of: Some(pb::query::Of::Row(row_of(&channel))) };
    let failed = |err: NodeError| internal(NOT_READ, &err);
    let answer = node.lookup(vec![query]).await.map_err(failed)?.pop().unwrap_or_default();
    if let Some(error) = answer.error {
        return Err(failed(wk_rpc::CallError::from(error).into()));
    }
    let own = answer.value.and_then(|row| pb::RetentionRow::decode(&*row).ok()).unwrap_or_default();
    let holds = monitor.extent(reference(&channel)).await.map_err(failed)?.limits.unwrap_or_default();
    let limits = |row: pb::RetentionRow| Limits { max_age: row.max_age_s, max_count: row.max_count, max_bytes: row.max_bytes };
    let none = |limit: Option<u64>| Some(limit.unwrap_or(0));
    let holds = pb::RetentionRow { max_age_s: none(holds.max_age_s), max_count: none(holds.max_count), max_bytes: none(holds.max_bytes) };
    Ok(ChannelLimits { status: 200, set: limits(own), holds: limits(holds) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_has_passed_or_is_named_with_its_unit() {
        const NOW_S: i64 = 1_797_830_137;
        let check = |second| check_passed("before_time", second, NOW_S).map_err(|err| err.to_string());
        for passed in [0, 1, NOW_S, NOW_S + 60, -5] {
            assert_eq!(check(passed), Ok(()));
        }
        for (future, hint) in [
            (NOW_S + 3600, "expected, now it is 1797830137"),
            (1_797_826_537_059, "expected, these are milliseconds: give 1797826537"),
            (1_797_826_537_059_000, "expected, these are microseconds: give 1797826537"),
            (1_797_826_537_059_000_000, "expected, these are nanoseconds: give 1797826537"),
            (20_261_221_000_000, "expected, now it is 1797830137"),
            (i64::MAX, "expected, now it is 1797830137"),
        ] {
            assert!(check(future).unwrap_err().ends_with(hint), "{future}: {:?}", check(future));
        }
    }
}
