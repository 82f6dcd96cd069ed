//! Lists of users, their devices and their conversations.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use prost::Message as _;
use wk_proto::cluster::v1 as pb;
use wk_proto::worker::v1::OnlineConn;
use wk_types::Bucket;

use super::channels::type_name;
use super::listed::{Nearest, Walk, place, rows};
use super::newest::Newest;
use super::{Paging, Sources, slot_of};
use crate::conversations::{ConversationEntry, NOT_READ, answers, newest_first};
use crate::dto::{ConversationLine, Counted, DeviceLine, Listed, UserLine};
use crate::error::{ApiError, INTERNAL, internal};
use crate::limits::{CONVERSATIONS_DEPTH_MAX, DEVICES_PAGE, USERS_AT_ONCE};
use crate::node::NodeError;
use crate::text::{fnv1a64, minute};

/// Shown in place of a token that the caller may not see.
const HIDDEN: &str = "******";

/// Class of a device, and its row with the token.
pub type Device = (u32, pb::DeviceRow);

/// `GET /cluster/users`: one user or all users.
pub async fn users(from: Sources<'_>, uid: &str, page: Paging) -> Result<Listed<UserLine>, ApiError> {
    let mut nearest = Nearest::to(page);
    let offer = |nearest: &mut Nearest<(String, pb::UserRow)>, uid: String, value: &[u8]| {
        if let Ok(row) = pb::UserRow::decode(value) {
            nearest.offer(place(row.created_at_ms, &uid, 0), (uid, row));
        }
    };
    if uid.is_empty() {
        let _turn = from.turns.take_list().await;
        let mut newest = Newest::of(from, pb::NewestRequest { table: pb::Table::User.into(), ..Default::default() }, page);
        while let Some(found) = newest.rows(&nearest).await? {
            found.into_iter().filter_map(|row| Some((row.key?.id, row.value))).for_each(|(uid, value)| offer(&mut nearest, uid, &value));
        }
    } else if let Some(value) = row(from, pb::Table::User, uid).await.map_err(|err| internal(INTERNAL, &err))? {
        offer(&mut nearest, uid.to_owned(), &value);
    }
    let (found, more) = nearest.listed();
    let mut data = Vec::with_capacity(found.len());
    for some in found.chunks(USERS_AT_ONCE) {
        let described = try_join_all(some.iter().map(|(at, (uid, row))| describe(from, *at, uid, row))).await;
        data.extend(described.map_err(|err| internal(INTERNAL, &err))?);
    }
    Ok(Listed { total: 0, more: more.into(), data })
}

async fn row(from: Sources<'_>, table: pb::Table, uid: &str) -> Result<Option<Vec<u8>>, NodeError> {
    let key = pb::RowKey { table: table.into(), id: uid.to_owned(), sub: 0 };
    let query = pb::Query { of: Some(pb::query::Of::Row(key)) };
    Ok(answers(from.node, vec![query]).await?.pop().and_then(|answer| answer.value))
}

async fn describe(from: Sources<'_>, at: i64, uid: &str, row: &pb::UserRow) -> Result<UserLine, NodeError> {
    let devices = devices_of(from, uid).await?;
    let conns = from.node.online(vec![uid.to_owned()]).await?;
    Ok(UserLine {
        id: fnv1a64(uid.as_bytes()),
        uid: uid.to_owned(),
        device_count: devices.len(),
        online_device_count: conns.iter().map(|conn| conn.device_flag).collect::<BTreeSet<_>>().len(),
        conn_count: conns.len(),
        created_at: at,
        updated_at: at,
        created_at_format: minute(row.created_at_ms),
        updated_at_format: minute(row.created_at_ms),
        slot: slot_of(uid),
        ..UserLine::default()
    })
}

/// Reads the devices of a user. Their rows are next to each other, ordered by device class. Class 0 is read by its key, the others in pages after it.
pub async fn devices_of(from: Sources<'_>, uid: &str) -> Result<Vec<Device>, NodeError> {
    let first = row(from, pb::Table::Device, uid).await?;
    let mut devices: Vec<Device> = first.and_then(|value| Some((0, pb::DeviceRow::decode(&*value).ok()?))).into_iter().collect();
    let table = pb::Table::Device.into();
    let mut after = pb::RowKey { table, id: uid.to_owned(), sub: 0 };
    loop {
        let bucket = Bucket::of(uid).index().into();
        let page = from
            .monitor
            .rows(pb::RowsRequest { table, bucket, after: Some(after.clone()), limit: DEVICES_PAGE, ..Default::default() })
            .await?;
        let more = page.more;
        let found: Vec<_> = page.rows.into_iter().filter_map(|row| Some((row.key?, row.value))).collect();
        let (last, all_his) = (found.last().map(|(key, _)| key.clone()), found.iter().all(|(key, _)| key.id == uid));
        let his = found.into_iter().take_while(|(key, _)| key.id == uid);
        devices.extend(his.filter_map(|(key, value)| Some((key.sub, pb::DeviceRow::decode(&*value).ok()?))));
        match last {
            Some(last) if more && all_his => after = last,
            _ => return Ok(devices),
        }
    }
}

/// `GET /cluster/devices`: devices of one user or of all users. `flag`: only this class. If `is_open` is set, the answer shows the tokens.
pub async fn devices(from: Sources<'_>, uid: &str, flag: Option<u32>, page: Paging, is_open: bool) -> Result<Listed<DeviceLine>, ApiError> {
    let mut nearest = Nearest::to(page);
    let offer = |nearest: &mut Nearest<(String, u32, pb::DeviceRow)>, uid: &str, (class, row): Device| {
        if flag.is_none_or(|flag| flag == class) {
            nearest.offer(place(row.updated_at_ms, uid, class), (uid.to_owned(), class, row));
        }
    };
    if uid.is_empty() {
        let _turn = from.turns.take_list().await;
        let mut newest = Newest::of(from, pb::NewestRequest { table: pb::Table::Device.into(), sub: flag, ..Default::default() }, page);
        while let Some(found) = newest.rows(&nearest).await? {
            for (key, value) in found.into_iter().filter_map(|row| Some((row.key?, row.value))) {
                if let Ok(row) = pb::DeviceRow::decode(&*value) {
                    offer(&mut nearest, &key.id, (key.sub, row));
                }
            }
        }
    } else {
        let found = devices_of(from, uid).await.map_err(|err| internal(INTERNAL, &err))?;
        found.into_iter().for_each(|device| offer(&mut nearest, uid, device));
    }
    let (found, more) = nearest.listed();
    if found.is_empty() && flag.is_some() && !uid.is_empty() {
        return Err(ApiError::text("not found"));
    }
    let users: BTreeSet<String> = found.iter().map(|(_, (uid, ..))| uid.clone()).collect();
    let conns = from.node.online(users.into_iter().collect()).await.map_err(|err| internal(INTERNAL, &err))?;
    let data = found.into_iter().map(|(at, (uid, class, row))| device(at, uid, class, row, &conns, is_open)).collect();
    Ok(Listed { total: 0, more: more.into(), data })
}

fn device(at: i64, uid: String, class: u32, row: pb::DeviceRow, conns: &[OnlineConn], is_open: bool) -> DeviceLine {
    let device_flag_format = match class {
        0 => "APP".to_owned(),
        1 => "WEB".to_owned(),
        2 => "PC".to_owned(),
        other => format!("未知({other})"),
    };
    DeviceLine {
        id: fnv1a64(format!("{uid}-{class}").as_bytes()),
        token: if is_open || row.token.is_empty() { row.token } else { HIDDEN.to_owned() },
        device_flag: class,
        device_flag_format,
        device_level: row.level,
        device_level_format: if row.level == 1 { "主设备" } else { "从设备" },
        conn_count: conns.iter().filter(|conn| conn.uid == uid && conn.device_flag == class).count(),
        created_at: at,
        updated_at: at,
        created_at_format: minute(row.updated_at_ms),
        updated_at_format: minute(row.updated_at_ms),
        uid,
        ..DeviceLine::default()
    }
}

/// `GET /cluster/conversations`: conversations of one user, newest first, or of all users who have received a token. `page` counts from 1.
pub async fn conversations(from: Sources<'_>, uid: &str, page: usize, limit: usize) -> Result<Counted<ConversationLine>, ApiError> {
    let skipped = page.saturating_sub(1).saturating_mul(limit);
    let lines = if uid.is_empty() {
        let deepest = skipped.saturating_add(limit);
        let lines = conversations_of_all(from, deepest.min(CONVERSATIONS_DEPTH_MAX)).await?;
        if deepest > CONVERSATIONS_DEPTH_MAX && lines.len() >= CONVERSATIONS_DEPTH_MAX {
            let text = format!("a page lies within the first {CONVERSATIONS_DEPTH_MAX}: ask for one user with uid");
            return Err(ApiError::Refused(text.into()));
        }
        lines
    } else {
        let _turn = from.turns.take(uid).await;
        conversations_of(from, uid).await?
    };
    Ok(Counted { total: 0, data: lines.into_iter().skip(skipped).take(limit).collect() })
}

/// Reads conversations of users who have received a token, until there are `enough`.
async fn conversations_of_all(from: Sources<'_>, enough: usize) -> Result<Vec<ConversationLine>, ApiError> {
    let _turn = from.turns.take_list().await;
    let (mut lines, mut walk) = (Vec::new(), Walk::default());
    while lines.len() < enough
        && let Some(found) = walk.step(|bucket| rows(from.monitor, pb::Table::User, bucket)).await?
    {
        for uid in found.into_iter().filter_map(|row| Some(row.key?.id)) {
            if lines.len() < enough {
                lines.extend(conversations_of(from, &uid).await?);
            }
        }
    }
    Ok(lines)
}

async fn conversations_of(from: Sources<'_>, uid: &str) -> Result<Vec<ConversationLine>, ApiError> {
    let lines = newest_first(from.node, from.turns, uid).await.map_err(|err| internal(NOT_READ, &err))?;
    Ok(lines.iter().map(|line| conversation(uid, line)).collect())
}

fn conversation(uid: &str, line: &ConversationEntry) -> ConversationLine {
    let (position, channel) = (line.position(), &line.channel);
    ConversationLine {
        id: fnv1a64(format!("{uid}-{}-{}", channel.id, channel.kind.0).as_bytes()),
        uid: uid.to_owned(),
        r#type: 0,
        type_format: "聊天",
        channel_id: channel.id.to_string(),
        channel_type: channel.kind.0,
        channel_type_format: type_name(channel.kind.0.into()),
        unread_count: position.unread(&line.head),
        last_msg_seq: line.head.last,
        readed_to_msg_seq: position.read_to(&line.head),
        created_at: line.row.created_at_ms / 1000,
        updated_at: line.row.updated_at_ms / 1000,
        created_at_format: minute(line.row.created_at_ms),
        updated_at_format: minute(line.row.updated_at_ms),
    }
}
