//! Bans and mutes of users, and bans of channels. The code calls all of them *bars*. A ban prevents logins, a mute prevents sending. A bar with an
//! end time needs no timer, because every reader compares the end time with the clock.

use futures_util::future::try_join_all;
use prost::Message as _;
use tokio::sync::{Mutex, MutexGuard};
use wk_proto::cluster::v1 as pb;
use wk_proto::worker::v1::{KickRequest, OnlineConn};
use wk_types::channel::has_special_chars;
use wk_types::limits::ID_BYTES_MAX;
use wk_types::{Bucket, ChannelType};

use crate::channels::Target;
use crate::dto::{BarUser, BarredUser, BarredUsers, Status};
use crate::error::{ApiError, internal};
use crate::node::monitor::Monitor;
use crate::node::{Node, NodeError};
use crate::text::unix_ms;

/// Maximum length of a reason. Unit: characters.
pub const REASON_MAX: usize = 200;
/// Longest duration of a ban or mute that has an end. Unit: s.
const SECONDS_MAX: u64 = 10 * 365 * 86_400;
/// Maximum number of users in an answer.
const ENTRIES: u32 = 200;

/// Number of locks. Users are spread over them by bucket.
const TURNS: usize = 64;
static CHANGING: [Mutex<()>; TURNS] = [const { Mutex::const_new(()) }; TURNS];

/// Locks the row of a user for a read-modify-write. Ban and mute share a row, so parallel changes would overwrite each other.
pub async fn turn(uid: &str) -> MutexGuard<'static, ()> {
    CHANGING[usize::from(Bucket::of(uid).index()) % TURNS].lock().await
}

/// Kind of restriction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Prevents logins.
    Ban,
    /// Prevents sending messages.
    Mute,
}

/// A ban or mute in force. Channels can only be banned.
#[derive(Debug, Clone, PartialEq)]
pub struct Barred {
    /// Id of the channel. For persons, the uid.
    pub id: String,
    pub channel_type: u32,
    pub kind: Kind,
    pub bar: pb::Bar,
}

/// `POST /user/ban`, `POST /user/mute`. `by`: name of an operator; empty: a backend.
///
/// # Errors
/// [`ApiError`] for an invalid request, or when the change failed.
pub async fn begin(node: &dyn Node, monitor: &dyn Monitor, kind: Kind, request: BarUser, by: &str) -> Result<Status, ApiError> {
    check_uid(&request.uid)?;
    let bar = bar(request.seconds, &request.reason, by, unix_ms()).map_err(|why| ApiError::Refused(why.into()))?;
    set(node, monitor, kind, &request.uid, Some(bar)).await.map_err(|err| internal("封禁或禁言失败！", &err))?;
    Ok(Status::OK)
}

/// `POST /user/unban`, `POST /user/unmute`. Succeeds also when there is no ban or mute.
///
/// # Errors
/// Same as [`begin`].
pub async fn end(node: &dyn Node, kind: Kind, uid: &str) -> Result<Status, ApiError> {
    check_uid(uid)?;
    store(node, kind, person(uid), None).await.map_err(|err| internal("解除封禁或禁言失败！", &err))?;
    Ok(Status::OK)
}

/// Checks that a uid in a request is valid.
pub fn check_uid(uid: &str) -> Result<(), ApiError> {
    match uid {
        _ if uid.trim().is_empty() => Err(ApiError::text("uid不能为空！")),
        _ if has_special_chars(uid) => Err(ApiError::text("uid不能包含特殊字符！")),
        _ if uid.len() > ID_BYTES_MAX => Err(ApiError::text("uid过长！")),
        _ => Ok(()),
    }
}

/// Creates a ban or mute that starts now. Without `seconds` it has no end.
///
/// # Errors
/// A message for the caller that says which value is invalid.
pub fn bar(seconds: Option<u64>, reason: &str, by: &str, now_ms: i64) -> Result<pb::Bar, String> {
    let until_ms = match seconds {
        None => 0,
        Some(0) => return Err("seconds is 0: leave it out for one that ends when it is lifted".to_owned()),
        Some(seconds) if seconds > SECONDS_MAX => {
            return Err(format!("seconds is at most {SECONDS_MAX}, 10 years: leave it out for no end"));
        }
        Some(seconds) => now_ms.saturating_add_unsigned(seconds * 1000),
    };
    let reason = reason.trim();
    if reason.chars().count() > REASON_MAX {
        return Err(format!("reason has at most {REASON_MAX} signs"));
    }
    Ok(pb::Bar { until_ms, since_ms: now_ms, reason: reason.to_owned(), by: by.to_owned(), own_until_ms: 0 })
}

/// Stores a ban or mute; `None` lifts it. A new ban also disconnects the user.
pub async fn set(node: &dyn Node, monitor: &dyn Monitor, kind: Kind, uid: &str, bar: Option<pb::Bar>) -> Result<(), NodeError> {
    let disconnects = kind == Kind::Ban && bar.is_some();
    store(node, kind, person(uid), bar).await?;
    if disconnects {
        // A ban prevents only new logins, so disconnect a user who is online.
        let online = node.online(vec![uid.to_owned()]).await?;
        kick_all(monitor, online.iter().filter(|conn| conn.uid == uid)).await?;
    }
    Ok(())
}

fn person(uid: &str) -> Target<'_> {
    Target::of_channel(uid, ChannelType::PERSON.0)
}

/// Stores or lifts a ban or mute, also of a channel. Other settings in the row stay.
pub async fn store(node: &dyn Node, kind: Kind, of: Target<'_>, bar: Option<pb::Bar>) -> Result<(), NodeError> {
    let _turn = turn(of.id()).await;
    let stored = of.info(node).await?;
    if stored.is_none() && bar.is_none() {
        return Ok(());
    }
    let (mut info, now_ms) = (stored.unwrap_or_default(), unix_ms());
    match kind {
        Kind::Ban => (info.ban, info.banned) = (bar.is_some(), bar),
        Kind::Mute => (info.send_ban, info.muted) = (bar.is_some(), bar),
    }
    info.updated_at_ms = now_ms;
    if info.created_at_ms == 0 {
        info.created_at_ms = now_ms;
    }
    of.change(node, vec![of.put(&info)]).await
}

/// Closes these connections. Each client is told that the server has signed it out.
pub async fn kick_all(monitor: &dyn Monitor, conns: impl Iterator<Item = &OnlineConn>) -> Result<(), NodeError> {
    let kick = |conn: &OnlineConn| monitor.kick(KickRequest { uid: conn.uid.clone(), conn: conn.conn, silent: false });
    try_join_all(conns.map(kick)).await.map(drop)
}

/// `GET /user/bans`. `from`: `next` of the previous answer; 0 starts with the newest.
pub async fn users(monitor: &dyn Monitor, from: i64) -> Result<BarredUsers, ApiError> {
    if from < 0 {
        return Err(ApiError::text("from is the number that the answer before had as next"));
    }
    let person = u32::from(ChannelType::PERSON.0);
    let found = list(monitor, from, ENTRIES, Some(person)).await.map_err(|err| internal("读取封禁名单失败！", &err))?;
    let user = |one: Barred| BarredUser {
        uid: one.id,
        kind: if one.kind == Kind::Ban { "ban" } else { "mute" },
        since: one.bar.since_ms / 1000,
        // Round up: the user is barred until the end of this second.
        until: one.bar.until_ms.saturating_add(999) / 1000,
        reason: one.bar.reason,
        by: one.bar.by,
    };
    let bans = found.bars.into_iter().filter(|one| one.channel_type == person).map(user).collect();
    Ok(BarredUsers { status: 200, bans, next: found.next })
}

/// Page of the bans and mutes in force, newest first.
#[derive(Debug, Default)]
pub struct Bars {
    pub bars: Vec<Barred>,
    /// Number of users and channels with a ban or mute, over all pages.
    pub total: u64,
    /// Start of the next page. `None`: this is the last page.
    pub next: Option<i64>,
}

/// Reads the bans and mutes of at most `limit` users and channels. `sub`: only channels of this type.
pub async fn list(monitor: &dyn Monitor, from: i64, limit: u32, sub: Option<u32>) -> Result<Bars, NodeError> {
    let page = Some(pb::AgePage { beside: from, newer: false });
    let reply = monitor.newest(pb::NewestRequest { table: pb::Table::Barred.into(), page, limit, sub, ..Default::default() }).await?;
    let now_ms = unix_ms();
    let bars = reply.rows.into_iter().flat_map(|row| of_row(row, now_ms)).collect();
    Ok(Bars { bars, total: reply.total, next: reply.more.then_some(reply.beside) })
}

fn of_row(row: pb::PutRow, now_ms: i64) -> Vec<Barred> {
    let key = row.key.unwrap_or_default();
    let info = pb::ChannelInfoRow::decode(&*row.value).unwrap_or_default().at(now_ms);
    let since_ms = info.updated_at_ms;
    // Bans that a backend has set through the original's routes have neither a reason nor an end.
    let one = |kind, bar: Option<pb::Bar>| Barred {
        id: key.id.clone(),
        channel_type: key.sub,
        kind,
        bar: bar.unwrap_or_else(|| pb::Bar { since_ms, ..pb::Bar::default() }),
    };
    let is_person = key.sub == u32::from(ChannelType::PERSON.0);
    let ban = info.ban.then(|| one(Kind::Ban, info.banned));
    let mute = (info.send_ban && is_person).then(|| one(Kind::Mute, info.muted));
    ban.into_iter().chain(mute).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_is_read_strictly() {
        let until = |seconds| bar(seconds, " spam ", "ann", 5_000).map(|bar| (bar.until_ms, bar.reason));
        assert_eq!((until(None), until(Some(60))), (Ok((0, "spam".into())), Ok((65_000, "spam".into()))));
        assert!(until(Some(0)).unwrap_err().contains("leave it out") && until(Some(86_400_000_000)).is_err());
        assert!(bar(None, &"x".repeat(REASON_MAX + 1), "", 0).is_err());
        for odd in ["", " ", "a@b", &"u".repeat(ID_BYTES_MAX + 1)] {
            assert!(check_uid(odd).is_err(), "{odd}");
        }
    }

    #[test]
    fn a_row_says_what_holds() {
        let muted = Some(pb::Bar { until_ms: 10, reason: "spam".into(), ..pb::Bar::default() });
        let info = pb::ChannelInfoRow { ban: true, send_ban: true, muted, updated_at_ms: 3, ..Default::default() };
        let row = |sub| pb::PutRow { key: Some(pb::RowKey { id: "ann".into(), sub, table: 0 }), value: info.encode_to_vec() };
        let of = |sub, now_ms| of_row(row(sub), now_ms).into_iter().map(|one| (one.kind, one.bar.since_ms)).collect::<Vec<_>>();
        assert_eq!(of(1, 9), [(Kind::Ban, 3), (Kind::Mute, 0)]);
        assert_eq!((of(1, 10), of(2, 9)), (vec![(Kind::Ban, 3)], vec![(Kind::Ban, 3)]));
    }
}
