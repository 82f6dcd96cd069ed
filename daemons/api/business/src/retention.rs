//! Deletes messages, and sets limits for their age, number and size (`http.md` §7, `retention.md`).

use prost::Message as _;
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_telemetry::OkOrReport as _;
use wk_types::ChannelKey;
use wk_types::features::LEVEL_RETENTION;

use crate::channel_log::resolve_channel_strict;
use crate::dto::{
    ChannelRetention, ChannelRetentionInfo, ClearMessages, DeleteMessages, DeletedMessages, RetentionLimits, Status,
};
use crate::error::{ApiError, internal_error};
use crate::limits::{CLOCK_SKEW_MAX, FIND_MESSAGES_MAX};
use crate::message_ids::resolve_ids;
use crate::node::queries::{channel_ref, clear_messages, delete_messages, lookup_all, propose};
use crate::node::{Node, NodeError};

const DELETE_FAILED: &str = "删除消息失败！";
const SET_FAILED: &str = "设置消息保留策略失败！";
const READ_FAILED: &str = "读取消息保留策略失败！";

/// Returns the channel that a request names. Fails until the cluster allows deletion, which is 10 minutes after an
/// upgrade.
fn resolve_channel(
    node: &dyn Node,
    (login_uid, channel_id): (&str, &str),
    channel_type: u8,
) -> Result<ChannelKey, ApiError> {
    let channel = resolve_channel_strict(login_uid, channel_id, channel_type)?;
    if node.status().feature_level < LEVEL_RETENTION {
        return Err(ApiError::bad_request(
            "升级后10分钟可用！ This feature is enabled 10 minutes after the upgrade, see docs/operate/upgrade.md",
        ));
    }
    Ok(channel)
}

fn deletion_response(outcome: Result<u64, NodeError>) -> Result<DeletedMessages, ApiError> {
    outcome.map(|deleted| DeletedMessages { status: 200, deleted }).map_err(|err| internal_error(DELETE_FAILED, &err))
}

/// `POST /messages/delete`: deletes these messages. Missing messages are no error.
///
/// # Errors
/// [`ApiError`]. Some messages may be deleted then, and the request can be repeated.
pub async fn delete(node: &dyn Node, request: DeleteMessages) -> Result<DeletedMessages, ApiError> {
    let channel = resolve_channel(node, (&request.login_uid, &request.channel_id), request.channel_type)?;
    let requested = [request.message_ids, request.message_idstrs].concat();
    match request.message_seqs.len() + requested.len() + request.client_msg_nos.len() {
        0 => return Ok(DeletedMessages { status: 200, deleted: 0 }),
        1..=FIND_MESSAGES_MAX => {}
        _ => return Err(ApiError::Refused(format!("at most {FIND_MESSAGES_MAX} messages at a time").into())),
    }
    let request = pb::FindRequest {
        channel: Some(channel_ref(&channel)),
        seqs: request.message_seqs,
        message_ids: resolve_ids(node, &channel, &requested, DELETE_FAILED).await?,
        client_msg_nos: request.client_msg_nos,
        ranges: Vec::new(),
    };
    deletion_response(delete_messages(node, request).await)
}

/// Refuses a time in the future. It would match all messages, and the caller has probably used a smaller unit than
/// seconds.
fn reject_future_time(name: &str, time_s: i64, now_s: i64) -> Result<(), ApiError> {
    if time_s <= now_s.saturating_add_unsigned(CLOCK_SKEW_MAX.as_secs()) {
        return Ok(());
    }
    let units = [(1_000, "milliseconds"), (1_000_000, "microseconds"), (1_000_000_000, "nanoseconds")];
    let hint = match units.into_iter().find(|(unit, _)| time_s / unit <= now_s.saturating_mul(2)) {
        Some((unit, unit_name)) if time_s / unit > now_s / 2 => {
            format!(", these are {unit_name}: give {}", time_s / unit)
        }
        _ => format!(", now it is {now_s}"),
    };
    Err(ApiError::Refused(format!("{name}: {time_s} lies in the future. Seconds since 1970 are expected{hint}").into()))
}

/// `POST /channel/messages/clear`: deletes the oldest messages of a channel, or all of them.
///
/// # Errors
/// [`ApiError`]. The request can be repeated.
pub async fn clear(node: &dyn Node, request: ClearMessages) -> Result<DeletedMessages, ApiError> {
    use pb::clear_request::Before;
    let channel = resolve_channel(node, (&request.login_uid, &request.channel_id), request.channel_type)?;
    reject_future_time("before_time", request.before_time.unwrap_or(0), unix_ms() / 1000)?;
    let before = match (request.before_seq, request.before_time) {
        (None, None) => None,
        // A backend that computes the bound may get 0 for a short channel. This must not delete all messages.
        (None | Some(0), None | Some(0)) => return Ok(DeletedMessages { status: 200, deleted: 0 }),
        (Some(seq), None | Some(0)) => Some(Before::Seq(seq)),
        (None | Some(0), Some(time_s)) if time_s > 0 => Some(Before::Second(time_s)),
        (None | Some(0), _) => return Err(ApiError::bad_request("before_time不能为负数！")),
        _ => {
            return Err(ApiError::bad_request(
                "before_seq和before_time不能同时设置！ Give before_seq or before_time, not both",
            ));
        }
    };
    deletion_response(clear_messages(node, pb::ClearRequest { channel: Some(channel_ref(&channel)), before }).await)
}

/// Smallest limit for the age of messages: those of the last hour are never deleted by limits. Unit: s.
const AGE_MIN_S: u64 = 3_600;
/// Smallest limit for the size of a channel. Unit: bytes.
const BYTES_MIN: u64 = 1_000_000;

/// `POST /channel/retention`: sets the limits of one channel. If the request has no limits, the configured ones apply
/// again.
pub async fn set(node: &dyn Node, request: ChannelRetention) -> Result<Status, ApiError> {
    let channel = resolve_channel(node, (&request.login_uid, &request.channel_id), request.channel_type)?;
    if let Some(age) = request.max_age.filter(|age| *age > unix_ms().unsigned_abs() / 1000) {
        let text =
            format!("max_age: {age} s ago was before 1970. Seconds are expected, not milliseconds; 0 means no limit");
        return Err(ApiError::Refused(text.into()));
    }
    let routing_id = channel.routing_id().to_owned();
    let key = row_key(&channel);
    let row = pb::RetentionRow {
        max_age_s: raise_to_min(request.max_age, AGE_MIN_S),
        max_count: request.max_count,
        max_bytes: raise_to_min(request.max_bytes, BYTES_MIN),
    };
    let change = if row == pb::RetentionRow::default() {
        Change::Delete(key)
    } else {
        Change::Put(pb::PutRow { key: Some(key), value: row.encode_to_vec() })
    };
    let command = pb::Command { routing_id, change: Some(change) };
    propose(node, vec![command]).await.map_err(|err| internal_error(SET_FAILED, &err))?;
    Ok(Status::OK)
}

/// COMPAT: a limit below the minimum is accepted, and raised to the minimum. 0 means no limit.
fn raise_to_min(limit: Option<u64>, min: u64) -> Option<u64> {
    limit.map(|limit| if limit == 0 { 0 } else { limit.max(min) })
}

fn row_key(channel: &ChannelKey) -> pb::RowKey {
    pb::RowKey { table: pb::Table::Retention.into(), id: channel.routing_id().to_owned(), sub: channel.kind.0.into() }
}

/// `GET /channel/retention`: returns the limits of one channel. `ids`: `login_uid` and `channel_id`, as in the requests
/// above.
pub async fn get_limits(
    node: &dyn Node,
    ids: (&str, &str),
    channel_type: u8,
) -> Result<ChannelRetentionInfo, ApiError> {
    let channel = resolve_channel(node, ids, channel_type)?;
    let query = pb::Query { kind: Some(pb::query::Kind::Row(row_key(&channel))) };
    let to_api_error = |err: NodeError| internal_error(READ_FAILED, &err);
    let row = lookup_all(node, vec![query]).await.map_err(to_api_error)?.pop().and_then(|response| response.value);
    let overrides = pb::RetentionRow::decode(&*row.unwrap_or_default())
        .ok_or_report_row("retention row", &channel.id)
        .ok_or_else(|| to_api_error(NodeError::MalformedRow))?;
    let effective = node
        .call(pb::ChannelUsageRequest { channel: Some(channel_ref(&channel)) })
        .await
        .map_err(to_api_error)?
        .limits
        .unwrap_or_default();
    let effective = pb::RetentionRow {
        max_age_s: Some(effective.max_age_s.unwrap_or(0)),
        max_count: Some(effective.max_count.unwrap_or(0)),
        max_bytes: Some(effective.max_bytes.unwrap_or(0)),
    };
    Ok(ChannelRetentionInfo { status: 200, set: to_retention_limits(overrides), holds: to_retention_limits(effective) })
}

fn to_retention_limits(row: pb::RetentionRow) -> RetentionLimits {
    RetentionLimits { max_age: row.max_age_s, max_count: row.max_count, max_bytes: row.max_bytes }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn future_time_is_refused_with_a_unit_hint() {
        const NOW_S: i64 = 1_797_830_137;
        let check = |time_s| reject_future_time("before_time", time_s, NOW_S).map_err(|err| err.to_string());
        for past in [0, 1, NOW_S, NOW_S + 60, -5] {
            assert_eq!(check(past), Ok(()));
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
