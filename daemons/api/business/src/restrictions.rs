//! Bans and mutes of users, and bans of channels. A ban prevents logins, a mute prevents sending. A restriction with an
//! end time needs no timer, because every reader compares the end time with the clock.

use futures_util::future::try_join_all;
use prost::Message as _;
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::worker::v1::{KickRequest, OnlineConn};
use wk_telemetry::OkOrReport as _;
use wk_types::ChannelType;
use wk_types::channel::has_special_chars;
use wk_types::limits::ID_BYTES_MAX;

use crate::channels::ChannelTarget;
use crate::dto::{RestrictUserRequest, Status, UserRestriction, UserRestrictionPage};
use crate::error::{ApiError, account_write_error, internal_error};
use crate::infra::row_locks::lock_row;
use crate::node::admin::NodeAdmin;
use crate::node::{Node, NodeError};

/// Maximum length of a reason. Unit: characters.
pub const REASON_CHARS_MAX: usize = 200;
/// Longest duration of a ban or mute that has an end. Unit: s.
const DURATION_S_MAX: u64 = 10 * 365 * 86_400;
/// Maximum number of users in a response.
const PAGE_SIZE: u32 = 200;

/// Kind of restriction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestrictionKind {
    /// Prevents logins.
    Ban,
    /// Prevents sending messages.
    Mute,
}

/// A ban or mute in force. Channels can only be banned.
#[derive(Debug, Clone, PartialEq)]
pub struct ActiveRestriction {
    /// Id of the channel. For a user, the uid.
    pub id: String,
    pub channel_type: u32,
    pub kind: RestrictionKind,
    pub restriction: pb::RestrictionDetails,
}

/// `POST /user/ban`, `POST /user/mute`. `operator`: name of an operator; empty: a backend.
///
/// # Errors
/// [`ApiError`] for an invalid request, or when the change failed.
pub async fn impose(
    node: &dyn Node,
    admin: &dyn NodeAdmin,
    kind: RestrictionKind,
    request: RestrictUserRequest,
    operator: &str,
) -> Result<Status, ApiError> {
    check_uid(&request.uid)?;
    let restriction = new_restriction(request.seconds, &request.reason, operator, unix_ms())
        .map_err(|reason| ApiError::Refused(reason.into()))?;
    set(node, admin, kind, &request.uid, Some(restriction))
        .await
        .map_err(|err| account_write_error("封禁或禁言失败！", &err))?;
    Ok(Status::OK)
}

/// `POST /user/unban`, `POST /user/unmute`. Succeeds also when there is no ban or mute.
///
/// # Errors
/// Same as [`impose`].
pub async fn lift(node: &dyn Node, kind: RestrictionKind, uid: &str) -> Result<Status, ApiError> {
    check_uid(uid)?;
    store(node, kind, user_target(uid), None).await.map_err(|err| account_write_error("解除封禁或禁言失败！", &err))?;
    Ok(Status::OK)
}

/// Checks that a uid in a request is valid.
pub fn check_uid(uid: &str) -> Result<(), ApiError> {
    match uid {
        _ if uid.trim().is_empty() => Err(ApiError::bad_request("uid不能为空！")),
        _ if has_special_chars(uid) => Err(ApiError::bad_request("uid不能包含特殊字符！")),
        _ if uid.len() > ID_BYTES_MAX => Err(ApiError::bad_request("uid过长！")),
        _ => Ok(()),
    }
}

/// Creates a ban or mute that starts now. Without `seconds` it has no end.
///
/// # Errors
/// A message for the caller that says which value is invalid.
pub fn new_restriction(
    seconds: Option<u64>,
    reason: &str,
    operator: &str,
    now_ms: i64,
) -> Result<pb::RestrictionDetails, String> {
    let until_ms = match seconds {
        None => 0,
        Some(0) => return Err("seconds is 0: leave it out for a ban or mute that lasts until it is lifted".to_owned()),
        Some(seconds) if seconds > DURATION_S_MAX => {
            return Err(format!("seconds must be at most {DURATION_S_MAX} (10 years): leave it out for no end"));
        }
        Some(seconds) => now_ms.saturating_add_unsigned(seconds * 1000),
    };
    let reason = reason.trim();
    if reason.chars().count() > REASON_CHARS_MAX {
        return Err(format!("reason must have at most {REASON_CHARS_MAX} characters"));
    }
    Ok(pb::RestrictionDetails {
        until_ms,
        since_ms: now_ms,
        reason: reason.to_owned(),
        by: operator.to_owned(),
        own_until_ms: 0,
    })
}

/// Stores a ban or mute; `None` lifts it. A new ban also disconnects the user.
pub async fn set(
    node: &dyn Node,
    admin: &dyn NodeAdmin,
    kind: RestrictionKind,
    uid: &str,
    restriction: Option<pb::RestrictionDetails>,
) -> Result<(), NodeError> {
    let disconnects = kind == RestrictionKind::Ban && restriction.is_some();
    store(node, kind, user_target(uid), restriction).await?;
    if disconnects {
        // A ban prevents only new logins, so disconnect a user who is online.
        let online = node.online_conns(vec![uid.to_owned()]).await?;
        kick_all(admin, online.iter().filter(|conn| conn.uid == uid)).await?;
    }
    Ok(())
}

fn user_target(uid: &str) -> ChannelTarget<'_> {
    ChannelTarget::new_unvalidated(uid, ChannelType::PERSON.0)
}

/// Stores or lifts a ban or mute, also of a channel. Other settings in the row stay.
pub async fn store(
    node: &dyn Node,
    kind: RestrictionKind,
    target: ChannelTarget<'_>,
    restriction: Option<pb::RestrictionDetails>,
) -> Result<(), NodeError> {
    let _guard = lock_row(target.id()).await;
    let stored = target.read_info(node).await?;
    if stored.is_none() && restriction.is_none() {
        return Ok(());
    }
    let mut info = stored.unwrap_or_default();
    let now_ms = unix_ms();
    match kind {
        RestrictionKind::Ban => (info.ban, info.banned) = (restriction.is_some(), restriction),
        RestrictionKind::Mute => (info.send_ban, info.muted) = (restriction.is_some(), restriction),
    }
    info.updated_at_ms = now_ms;
    if info.created_at_ms == 0 {
        info.created_at_ms = now_ms;
    }
    target.submit(node, vec![target.put_command(&info)]).await
}

/// Closes these connections. Each client is told that the server has signed it out.
pub async fn kick_all(admin: &dyn NodeAdmin, conns: impl Iterator<Item = &OnlineConn>) -> Result<(), NodeError> {
    let requests = conns.map(|conn| KickRequest { uid: conn.uid.clone(), conn: conn.conn, silent: false });
    try_join_all(requests.map(|request| admin.kick(request))).await.map(drop)
}

/// `GET /user/bans`. `cursor`: `next` of the previous response; 0 starts with the newest.
pub async fn list_users(node: &dyn Node, cursor: i64) -> Result<UserRestrictionPage, ApiError> {
    if cursor < 0 {
        return Err(ApiError::bad_request("from must be the value of next in the previous response"));
    }
    let person_type = u32::from(ChannelType::PERSON.0);
    let found = list(node, cursor, PAGE_SIZE, Some(person_type))
        .await
        .map_err(|err| internal_error("读取封禁名单失败！", &err))?;
    let bans =
        found.entries.into_iter().filter(|entry| entry.channel_type == person_type).map(to_user_restriction).collect();
    Ok(UserRestrictionPage { status: 200, bans, next: found.next })
}

fn to_user_restriction(entry: ActiveRestriction) -> UserRestriction {
    UserRestriction {
        uid: entry.id,
        kind: if entry.kind == RestrictionKind::Ban { "ban" } else { "mute" },
        since: entry.restriction.since_ms / 1000,
        // Round up: the user is restricted until the end of this second.
        until: entry.restriction.until_ms.saturating_add(999) / 1000,
        reason: entry.restriction.reason,
        by: entry.restriction.by,
    }
}

/// Page of the bans and mutes in force, newest first.
#[derive(Debug, Default)]
pub struct RestrictionPage {
    pub entries: Vec<ActiveRestriction>,
    /// Number of users and channels with a ban or mute, over all pages.
    pub total: u64,
    /// Start of the next page. `None`: this is the last page.
    pub next: Option<i64>,
}

/// Reads the bans and mutes of at most `limit` users and channels. `channel_type`: only channels of this type.
pub async fn list(
    node: &dyn Node,
    cursor: i64,
    limit: u32,
    channel_type: Option<u32>,
) -> Result<RestrictionPage, NodeError> {
    let page = Some(pb::AgePage { cursor, newer: false });
    let reply = node
        .call(pb::NewestRequest {
            table: pb::Table::Restricted.into(),
            page,
            limit,
            sub: channel_type,
            ..Default::default()
        })
        .await?;
    let now_ms = unix_ms();
    let entries = reply.rows.into_iter().flat_map(|row| decode_row(row, now_ms)).collect();
    Ok(RestrictionPage { entries, total: reply.total, next: reply.more.then_some(reply.next_cursor) })
}

fn decode_row(row: pb::PutRow, now_ms: i64) -> Vec<ActiveRestriction> {
    let key = row.key.unwrap_or_default();
    let info = pb::ChannelInfoRow::decode(&*row.value).ok_or_report_row("channel row", &key.id);
    let info = info.unwrap_or_default().without_expired(now_ms);
    let since_ms = info.updated_at_ms;
    // Bans that a backend has set through the original's routes have neither a reason nor an end.
    let to_entry = |kind, restriction: Option<pb::RestrictionDetails>| ActiveRestriction {
        id: key.id.clone(),
        channel_type: key.sub,
        kind,
        restriction: restriction
            .unwrap_or_else(|| pb::RestrictionDetails { since_ms, ..pb::RestrictionDetails::default() }),
    };
    let is_person = key.sub == u32::from(ChannelType::PERSON.0);
    let mut entries = Vec::new();
    if info.ban {
        entries.push(to_entry(RestrictionKind::Ban, info.banned));
    }
    if info.send_ban && is_person {
        entries.push(to_entry(RestrictionKind::Mute, info.muted));
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_duration_reason_and_uid() {
        let with_duration = |seconds| {
            new_restriction(seconds, " spam ", "ann", 5_000)
                .map(|restriction| (restriction.until_ms, restriction.reason))
        };
        assert_eq!(
            (with_duration(None), with_duration(Some(60))),
            (Ok((0, "spam".into())), Ok((65_000, "spam".into())))
        );
        assert!(with_duration(Some(0)).unwrap_err().contains("leave it out"));
        assert!(with_duration(Some(86_400_000_000)).is_err());
        assert!(new_restriction(None, &"x".repeat(REASON_CHARS_MAX + 1), "", 0).is_err());
        for invalid in ["", " ", "a@b", &"u".repeat(ID_BYTES_MAX + 1)] {
            assert!(check_uid(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn row_decodes_to_unexpired_restrictions() {
        let muted =
            Some(pb::RestrictionDetails { until_ms: 10, reason: "spam".into(), ..pb::RestrictionDetails::default() });
        let info = pb::ChannelInfoRow { ban: true, send_ban: true, muted, updated_at_ms: 3, ..Default::default() };
        let row = |channel_type| pb::PutRow {
            key: Some(pb::RowKey { id: "ann".into(), sub: channel_type, table: 0 }),
            value: info.encode_to_vec(),
        };
        let active_at = |channel_type, now_ms| {
            decode_row(row(channel_type), now_ms)
                .into_iter()
                .map(|entry| (entry.kind, entry.restriction.since_ms))
                .collect::<Vec<_>>()
        };
        assert_eq!(active_at(1, 9), [(RestrictionKind::Ban, 3), (RestrictionKind::Mute, 0)]);
        assert_eq!(
            (active_at(1, 10), active_at(2, 9)),
            (vec![(RestrictionKind::Ban, 3)], vec![(RestrictionKind::Ban, 3)])
        );
    }
}
