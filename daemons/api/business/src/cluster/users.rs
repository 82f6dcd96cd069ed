//! Lists of users, their devices and their conversations.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use prost::Message as _;
use wk_proto::cluster::v1 as pb;
use wk_proto::worker::v1::OnlineConn;
use wk_telemetry::OkOrReport as _;
use wk_types::Bucket;

use super::channels::type_name;
use super::newest_first::NewestFirstReader;
use super::paging::{BucketScan, PageCollector, bucket_rows, sort_key_for};
use super::{Paging, Services, bucket_for_key};
use crate::conversations::{ConversationEntry, list_newest};
use crate::dto::{ConversationListEntry, CountedList, DeviceListEntry, ListPage, UserListEntry};
use crate::error::{ApiError, CONVERSATIONS_READ_FAILED, GENERIC_FAILURE, internal_error};
use crate::infra::text::{fnv1a64, format_minute};
use crate::limits::{CONVERSATIONS_OFFSET_MAX, DEVICES_PAGE_SIZE, USER_DETAILS_CONCURRENCY};
use crate::node::NodeError;
use crate::node::queries::lookup_all;

/// Shown in place of a token that the caller may not see.
const REDACTED: &str = "******";

/// Class of a device, and its row with the token.
pub type StoredDevice = (u32, pb::DeviceRow);

/// `GET /cluster/users`: one user or all users.
pub async fn list_users(
    services: Services<'_>,
    uid: &str,
    paging: Paging,
) -> Result<ListPage<UserListEntry>, ApiError> {
    let mut collector = PageCollector::new(paging);
    if uid.is_empty() {
        let _permit = services.permits.acquire_for_scan().await;
        let mut reader = NewestFirstReader::new(
            services,
            pb::NewestRequest { table: pb::Table::User.into(), ..Default::default() },
            paging,
        );
        while let Some(found) = reader.next_rows(&collector).await? {
            found
                .into_iter()
                .filter_map(|row| Some((row.key?.id, row.value)))
                .for_each(|(uid, value)| collect_user(&mut collector, uid, &value));
        }
    } else if let Some(value) =
        read_row(services, pb::Table::User, uid).await.map_err(|err| internal_error(GENERIC_FAILURE, &err))?
    {
        collect_user(&mut collector, uid.to_owned(), &value);
    }
    let (found, more) = collector.finish();
    let mut data = Vec::with_capacity(found.len());
    for chunk in found.chunks(USER_DETAILS_CONCURRENCY) {
        let entries =
            try_join_all(chunk.iter().map(|(sort_key, (uid, row))| describe_user(services, *sort_key, uid, row))).await;
        data.extend(entries.map_err(|err| internal_error(GENERIC_FAILURE, &err))?);
    }
    Ok(ListPage { total: 0, more: more.into(), data })
}

fn collect_user(collector: &mut PageCollector<(String, pb::UserRow)>, uid: String, value: &[u8]) {
    if let Some(row) = pb::UserRow::decode(value).ok_or_report_row("user row", &uid) {
        collector.insert(sort_key_for(row.created_at_ms, &uid, 0), (uid, row));
    }
}

async fn read_row(services: Services<'_>, table: pb::Table, uid: &str) -> Result<Option<Vec<u8>>, NodeError> {
    let key = pb::RowKey { table: table.into(), id: uid.to_owned(), sub: 0 };
    let query = pb::Query { kind: Some(pb::query::Kind::Row(key)) };
    Ok(lookup_all(services.node, vec![query]).await?.pop().and_then(|response| response.value))
}

async fn describe_user(
    services: Services<'_>,
    sort_key: i64,
    uid: &str,
    row: &pb::UserRow,
) -> Result<UserListEntry, NodeError> {
    let devices = read_devices(services, uid).await?;
    let conns = services.node.online_conns(vec![uid.to_owned()]).await?;
    Ok(UserListEntry {
        id: fnv1a64(uid.as_bytes()),
        uid: uid.to_owned(),
        device_count: devices.len(),
        online_device_count: conns.iter().map(|conn| conn.device_flag).collect::<BTreeSet<_>>().len(),
        conn_count: conns.len(),
        created_at: sort_key,
        updated_at: sort_key,
        created_at_format: format_minute(row.created_at_ms),
        updated_at_format: format_minute(row.created_at_ms),
        slot: bucket_for_key(uid),
        ..UserListEntry::default()
    })
}

/// Reads the devices of a user. Their rows are next to each other, ordered by device class. Class 0 is read by its key,
/// the others in pages after it.
pub async fn read_devices(services: Services<'_>, uid: &str) -> Result<Vec<StoredDevice>, NodeError> {
    let first = read_row(services, pb::Table::Device, uid).await?;
    let mut devices: Vec<StoredDevice> =
        first.and_then(|value| Some((0, decode_device(uid, &value)?))).into_iter().collect();
    let table = pb::Table::Device.into();
    let mut after = pb::RowKey { table, id: uid.to_owned(), sub: 0 };
    loop {
        let bucket = Bucket::for_key(uid).index().into();
        let page = services
            .node
            .call(pb::RowsRequest {
                table,
                bucket,
                after: Some(after.clone()),
                limit: DEVICES_PAGE_SIZE,
                ..Default::default()
            })
            .await?;
        let more = page.more;
        let found: Vec<_> = page.rows.into_iter().filter_map(|row| Some((row.key?, row.value))).collect();
        let last = found.last().map(|(key, _)| key.clone());
        let all_same_user = found.iter().all(|(key, _)| key.id == uid);
        let user_rows = found.into_iter().take_while(|(key, _)| key.id == uid);
        devices.extend(user_rows.filter_map(|(key, value)| Some((key.sub, decode_device(uid, &value)?))));
        match last {
            Some(last) if more && all_same_user => after = last,
            _ => return Ok(devices),
        }
    }
}

fn decode_device(uid: &str, value: &[u8]) -> Option<pb::DeviceRow> {
    pb::DeviceRow::decode(value).ok_or_report_row("device row", uid)
}

/// `GET /cluster/devices`: devices of one user or of all users. `flag`: only this class. If `show_tokens` is set, the
/// response shows the tokens.
pub async fn list_devices(
    services: Services<'_>,
    uid: &str,
    flag: Option<u32>,
    paging: Paging,
    show_tokens: bool,
) -> Result<ListPage<DeviceListEntry>, ApiError> {
    let mut collector = PageCollector::new(paging);
    let insert =
        |collector: &mut PageCollector<(String, u32, pb::DeviceRow)>, uid: &str, (class, row): StoredDevice| {
            if flag.is_none_or(|flag| flag == class) {
                collector.insert(sort_key_for(row.updated_at_ms, uid, class), (uid.to_owned(), class, row));
            }
        };
    if uid.is_empty() {
        let _permit = services.permits.acquire_for_scan().await;
        let mut reader = NewestFirstReader::new(
            services,
            pb::NewestRequest { table: pb::Table::Device.into(), sub: flag, ..Default::default() },
            paging,
        );
        while let Some(found) = reader.next_rows(&collector).await? {
            for (key, value) in found.into_iter().filter_map(|row| Some((row.key?, row.value))) {
                if let Some(row) = decode_device(&key.id, &value) {
                    insert(&mut collector, &key.id, (key.sub, row));
                }
            }
        }
    } else {
        let found = read_devices(services, uid).await.map_err(|err| internal_error(GENERIC_FAILURE, &err))?;
        for device in found {
            insert(&mut collector, uid, device);
        }
    }
    let (found, more) = collector.finish();
    if found.is_empty() && flag.is_some() && !uid.is_empty() {
        return Err(ApiError::bad_request("not found"));
    }
    let uids: BTreeSet<String> = found.iter().map(|(_, (uid, ..))| uid.clone()).collect();
    let conns = services
        .node
        .online_conns(uids.into_iter().collect())
        .await
        .map_err(|err| internal_error(GENERIC_FAILURE, &err))?;
    let data = found
        .into_iter()
        .map(|(sort_key, (uid, class, row))| describe_device(sort_key, uid, class, row, &conns, show_tokens))
        .collect();
    Ok(ListPage { total: 0, more: more.into(), data })
}

fn describe_device(
    sort_key: i64,
    uid: String,
    class: u32,
    row: pb::DeviceRow,
    conns: &[OnlineConn],
    show_tokens: bool,
) -> DeviceListEntry {
    let device_flag_format = match class {
        0 => "APP".to_owned(),
        1 => "WEB".to_owned(),
        2 => "PC".to_owned(),
        other => format!("未知({other})"),
    };
    DeviceListEntry {
        id: fnv1a64(format!("{uid}-{class}").as_bytes()),
        token: if show_tokens || row.token.is_empty() { row.token } else { REDACTED.to_owned() },
        device_flag: class,
        device_flag_format,
        device_level: row.level,
        device_level_format: if row.level == 1 { "主设备" } else { "从设备" },
        conn_count: conns.iter().filter(|conn| conn.uid == uid && conn.device_flag == class).count(),
        created_at: sort_key,
        updated_at: sort_key,
        created_at_format: format_minute(row.updated_at_ms),
        updated_at_format: format_minute(row.updated_at_ms),
        uid,
        ..DeviceListEntry::default()
    }
}

/// `GET /cluster/conversations`: conversations of one user, newest first, or of all users who have received a token.
/// `page` counts from 1.
pub async fn list_conversations(
    services: Services<'_>,
    uid: &str,
    page: usize,
    limit: usize,
) -> Result<CountedList<ConversationListEntry>, ApiError> {
    let offset = page.saturating_sub(1).saturating_mul(limit);
    let entries = if uid.is_empty() {
        let page_end = offset.saturating_add(limit);
        let entries = all_conversations(services, page_end.min(CONVERSATIONS_OFFSET_MAX)).await?;
        if page_end > CONVERSATIONS_OFFSET_MAX && entries.len() >= CONVERSATIONS_OFFSET_MAX {
            let text = format!("only the first {CONVERSATIONS_OFFSET_MAX} entries can be listed: filter by uid");
            return Err(ApiError::Refused(text.into()));
        }
        entries
    } else {
        let _permit = services.permits.acquire(uid).await;
        user_conversations(services, uid).await?
    };
    Ok(CountedList { total: 0, data: entries.into_iter().skip(offset).take(limit).collect() })
}

/// Reads conversations of users who have received a token, until there are `min_count`.
async fn all_conversations(services: Services<'_>, min_count: usize) -> Result<Vec<ConversationListEntry>, ApiError> {
    let _permit = services.permits.acquire_for_scan().await;
    let mut entries = Vec::new();
    let mut scan = BucketScan::default();
    while entries.len() < min_count
        && let Some(found) = scan.next_batch(|bucket| bucket_rows(services.node, pb::Table::User, bucket)).await?
    {
        for uid in found.into_iter().filter_map(|row| Some(row.key?.id)) {
            if entries.len() < min_count {
                entries.extend(user_conversations(services, &uid).await?);
            }
        }
    }
    Ok(entries)
}

async fn user_conversations(services: Services<'_>, uid: &str) -> Result<Vec<ConversationListEntry>, ApiError> {
    let entries = list_newest(services.node, services.permits, uid)
        .await
        .map_err(|err| internal_error(CONVERSATIONS_READ_FAILED, &err))?;
    Ok(entries.iter().map(|entry| describe_conversation(uid, entry)).collect())
}

fn describe_conversation(uid: &str, entry: &ConversationEntry) -> ConversationListEntry {
    let position = entry.position();
    let channel = &entry.channel;
    ConversationListEntry {
        id: fnv1a64(format!("{uid}-{}-{}", channel.id, channel.kind.0).as_bytes()),
        uid: uid.to_owned(),
        r#type: 0,
        type_format: "聊天",
        channel_id: channel.id.to_string(),
        channel_type: channel.kind.0,
        channel_type_format: type_name(channel.kind.0.into()),
        unread_count: position.unread_count(&entry.head),
        last_msg_seq: entry.head.last,
        readed_to_msg_seq: position.reported_read_seq(&entry.head),
        created_at: entry.row.created_at_ms / 1000,
        updated_at: entry.row.updated_at_ms / 1000,
        created_at_format: format_minute(entry.row.created_at_ms),
        updated_at_format: format_minute(entry.row.updated_at_ms),
    }
}
