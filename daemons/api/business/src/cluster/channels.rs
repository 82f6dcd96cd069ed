//! Lists of channels, and the replicas of a single channel.

use prost::Message as _;
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_telemetry::OkOrReport as _;
use wk_types::channel::strip_cmd_suffix;
use wk_types::limits::ID_BYTES_MAX;
use wk_types::{BUCKETS, Bucket, ChannelKey};

use super::newest_first::{NewestFirstReader, is_sort_unavailable};
use super::paging::{PageCollector, bucket_channels, sort_key_for};
use super::{Paging, STATUS_NORMAL, Services, bucket_for_key};
use crate::dto::{
    ChannelListEntry, ChannelReplica, ChannelReplicaConfig, ChannelReplicaRole, ChannelState, ChannelStateRequest,
    ListPage, NodeChannelEntry, NodeChannelPage,
};
use crate::error::{ApiError, GENERIC_FAILURE, internal_error};
use crate::infra::text::{fnv1a64, format_duration, format_minute, rfc3339};
use crate::limits::QUERIES_PER_LOOKUP;
use crate::node::queries::{channel_ref, lookup_all, to_channel_key};
use crate::node::{Node, NodeError};

/// Filter for a list of channels.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChannelFilter {
    /// Internal id; empty: all channels.
    pub channel_id: String,
    /// 0: all types.
    pub channel_type: u8,
    pub ban: Option<bool>,
    pub disband: Option<bool>,
    /// Smallest and largest number of entries in each list: members, allow list, deny list.
    pub count_ranges: [(Option<u64>, Option<u64>); 3],
}

impl ChannelFilter {
    /// Whether a row matches all filters except counts.
    fn matches_row(&self, channel: &pb::ChannelRef, row: &pb::ChannelInfoRow) -> bool {
        (self.channel_type == 0 || channel.r#type == u32::from(self.channel_type))
            && self.ban.is_none_or(|ban| ban == row.ban)
            && self.disband.is_none_or(|disband| disband == row.disband)
    }

    fn matches_counts(&self, entry: &ChannelListEntry) -> bool {
        let counts = [entry.subscriber_count, entry.allowlist_count, entry.denylist_count];
        self.count_ranges
            .iter()
            .zip(counts)
            .all(|((min, max), count)| min.is_none_or(|min| count >= min) && max.is_none_or(|max| count <= max))
    }

    fn has_count_ranges(&self) -> bool {
        self.count_ranges.iter().any(|(min, max)| min.is_some() || max.is_some())
    }
}

type ChannelRow = (pb::ChannelRef, pb::ChannelInfoRow);

/// `GET /cluster/channels`: channels with stored settings. A search by id also finds a channel that has only members or
/// messages.
pub async fn list(
    services: Services<'_>,
    filter: &ChannelFilter,
    paging: Paging,
) -> Result<ListPage<ChannelListEntry>, ApiError> {
    if !filter.channel_id.is_empty() {
        let mut data = find_by_id(services.node, filter).await.map_err(|err| internal_error(GENERIC_FAILURE, &err))?;
        data.retain(|entry| filter.matches_counts(entry));
        return Ok(ListPage { total: 0, more: 0, data });
    }
    // Only one list is built at a time.
    let _permit = services.permits.acquire_for_scan().await;
    let request = pb::NewestRequest {
        table: pb::Table::ChannelInfo.into(),
        sub: if filter.channel_type == 0 { None } else { Some(filter.channel_type.into()) },
        ban: filter.ban == Some(true),
        disband: filter.disband == Some(true),
        ..Default::default()
    };
    let mut collector = PageCollector::new(paging);
    let mut reader = NewestFirstReader::new(services, request, paging);
    while let Some(found) = reader.next_rows(&collector).await? {
        let mut found: Vec<ChannelRow> = found
            .into_iter()
            .filter_map(decode_row)
            .filter(|(channel, row)| filter.matches_row(channel, row))
            .collect();
        if filter.has_count_ranges() {
            let entries =
                build_entries(services.node, &found).await.map_err(|err| internal_error(GENERIC_FAILURE, &err))?;
            let mut matches = entries.iter().map(|entry| filter.matches_counts(entry));
            found.retain(|_| matches.next().unwrap_or(false));
        }
        for (channel, row) in found {
            collector.insert(sort_key_for(row.created_at_ms, &channel.id, channel.r#type), (channel, row));
        }
    }
    let (found, more) = collector.finish();
    let found: Vec<ChannelRow> = found.into_iter().map(|(_, row)| row).collect();
    let data = build_entries(services.node, &found).await.map_err(|err| internal_error(GENERIC_FAILURE, &err))?;
    Ok(ListPage { total: 0, more: more.into(), data })
}

fn decode_row(row: pb::PutRow) -> Option<ChannelRow> {
    let key = row.key?;
    let info = pb::ChannelInfoRow::decode(&*row.value).ok_or_report_row("channel row", &key.id)?;
    Some((pb::ChannelRef { id: key.id, r#type: key.sub }, info.without_expired(unix_ms())))
}

/// Finds channels by id, of one type or of all types.
async fn find_by_id(node: &dyn Node, filter: &ChannelFilter) -> Result<Vec<ChannelListEntry>, NodeError> {
    if filter.channel_id.len() > 2 * ID_BYTES_MAX {
        return Ok(Vec::new());
    }
    let types = if filter.channel_type == 0 { 1..=u8::MAX } else { filter.channel_type..=filter.channel_type };
    let stored = lookup_all(node, types.clone().map(|kind| info_row_query(&filter.channel_id, kind)).collect()).await?;
    let has_row: Vec<bool> = stored.iter().map(|response| response.value.is_some()).collect();
    let mut found: Vec<ChannelRow> = Vec::with_capacity(stored.len());
    for (kind, response) in types.zip(&stored) {
        let channel = pb::ChannelRef { id: filter.channel_id.clone(), r#type: kind.into() };
        found.push((channel, decode_info_row(&filter.channel_id, response)));
    }
    let entries = build_entries(node, &found).await?.into_iter().zip(found).zip(has_row);
    let matching = entries.filter(|((entry, (channel, row)), has_row)| {
        (*has_row || has_messages_or_members(entry)) && filter.matches_row(channel, row)
    });
    Ok(matching.map(|((entry, _), _)| entry).collect())
}

fn info_row_query(channel_id: &str, kind: u8) -> pb::Query {
    let key = pb::RowKey { table: pb::Table::ChannelInfo.into(), id: channel_id.to_owned(), sub: u32::from(kind) };
    pb::Query { kind: Some(pb::query::Kind::Row(key)) }
}

fn decode_info_row(channel_id: &str, response: &pb::QueryResult) -> pb::ChannelInfoRow {
    let value = response.value.as_deref().unwrap_or_default();
    let row = pb::ChannelInfoRow::decode(value).ok_or_report_row("channel row", channel_id);
    row.unwrap_or_default().without_expired(unix_ms())
}

fn has_messages_or_members(entry: &ChannelListEntry) -> bool {
    entry.last_msg_seq > 0 || entry.subscriber_count + entry.allowlist_count + entry.denylist_count > 0
}

/// Builds the entries for these channels, each with the sizes of its lists and its newest message.
async fn build_entries(node: &dyn Node, found: &[ChannelRow]) -> Result<Vec<ChannelListEntry>, NodeError> {
    let mut entries = Vec::with_capacity(found.len());
    for chunk in found.chunks(QUERIES_PER_LOOKUP / 4) {
        let mut queries = Vec::with_capacity(chunk.len() * 4);
        for (channel, _) in chunk {
            for list in [pb::List::Subscribers, pb::List::Allow, pb::List::Deny] {
                let list = pb::ListKey { list: list.into(), channel: Some(channel.clone()) };
                queries.push(pb::Query { kind: Some(pb::query::Kind::Count(list)) });
            }
            queries.push(head_query(channel));
        }
        let responses = lookup_all(node, queries).await?;
        entries.extend(chunk.iter().zip(responses.chunks(4)).map(|(row, responses)| to_entry(row, responses)));
    }
    Ok(entries)
}

fn to_entry((channel, row): &ChannelRow, responses: &[pb::QueryResult]) -> ChannelListEntry {
    let count = |index: usize| responses.get(index).map_or(0, |response| response.number);
    let head = responses.get(3).and_then(|response| response.head).unwrap_or_default();
    let to_sort_key = |ms| if ms == 0 { 0 } else { sort_key_for(ms, &channel.id, channel.r#type) };
    ChannelListEntry {
        id: fnv1a64(format!("{}-{}", channel.id, channel.r#type).as_bytes()),
        slot: bucket_for_key(&channel.id),
        channel_id: channel.id.clone(),
        channel_type: channel.r#type,
        ban: row.ban.into(),
        disband: row.disband.into(),
        subscriber_count: count(0),
        allowlist_count: count(1),
        denylist_count: count(2),
        last_msg_seq: head.last,
        last_msg_time: head.last_ms.saturating_mul(1_000_000),
        last_msg_time_format: format_minute(head.last_ms),
        status_format: match (row.disband, row.ban) {
            (true, _) => "解散",
            (_, true) => "封禁",
            _ => STATUS_NORMAL,
        },
        created_at: to_sort_key(row.created_at_ms),
        updated_at: to_sort_key(row.updated_at_ms),
        created_at_format: format_minute(row.created_at_ms),
        updated_at_format: format_minute(row.updated_at_ms),
    }
}

/// `GET /cluster/nodes/{id}/channels`: all channels with messages.
pub async fn list_on_node(
    services: Services<'_>,
    filter: &ChannelFilter,
    paging: Paging,
) -> Result<NodeChannelPage, ApiError> {
    let _permit = services.permits.acquire_for_scan().await;
    let to_api_error = |err| internal_error(GENERIC_FAILURE, &err);
    let (found, total, more) = if filter.channel_id.is_empty() {
        let (found, total, more) =
            read_page_by_age(services, filter.channel_type.into(), paging).await.map_err(to_api_error)?;
        (found, Some(total), more)
    } else {
        let mut found = bucket_channels(services.node, Bucket::for_key(strip_cmd_suffix(&filter.channel_id)).index())
            .await
            .map_err(to_api_error)?;
        found.retain(|channel| {
            channel.id == filter.channel_id && [0, channel.r#type].contains(&filter.channel_type.into())
        });
        (found, None, false)
    };
    let heads = read_heads(services.node, &found).await.map_err(to_api_error)?;
    let node_id = services.config.node.0;
    let with_messages = found.into_iter().zip(heads).filter(|(_, head)| head.last > 0);
    let data: Vec<_> = with_messages
        .map(|(channel, head)| {
            to_node_channel_entry(node_id, sort_key_for(head.first_ms, &channel.id, channel.r#type), channel, &head)
        })
        .collect();
    let total = total.map_or(data.len(), |total| usize::try_from(total).unwrap_or(usize::MAX));
    Ok(NodeChannelPage { total, more: more.into(), running: total, data })
}

/// Reads a page of all channels of a type (0: all types). Also returns their total number, and whether there are more
/// pages.
async fn read_page_by_age(
    services: Services<'_>,
    channel_type: u32,
    paging: Paging,
) -> Result<(Vec<pb::ChannelRef>, u64, bool), NodeError> {
    let age_page = Some(pb::AgePage { cursor: paging.cursor, newer: paging.newer });
    let limit = u32::try_from(paging.limit).unwrap_or(u32::MAX);
    let type_filter = Some(channel_type).filter(|kind| *kind != 0);
    match services.node.call(pb::NewestRequest { page: age_page, limit, sub: type_filter, ..Default::default() }).await
    {
        Ok(reply) => {
            let keys = reply.rows.into_iter().filter_map(|row| row.key);
            let channels = keys.map(|key| pb::ChannelRef { id: key.id, r#type: key.sub }).collect();
            Ok((channels, reply.total, reply.more))
        }
        Err(err) if is_sort_unavailable(&err) => {
            let last_bucket = Some(u32::from(BUCKETS) - 1);
            let request = pb::ChannelsRequest {
                limit,
                last_bucket,
                r#type: channel_type,
                by_age: age_page,
                ..Default::default()
            };
            let reply = services.node.call(request).await?;
            Ok((reply.channels, reply.total.unwrap_or_default(), !reply.next.is_empty()))
        }
        Err(err) => Err(err),
    }
}

async fn read_heads(node: &dyn Node, channels: &[pb::ChannelRef]) -> Result<Vec<pb::Head>, NodeError> {
    let mut heads = Vec::with_capacity(channels.len());
    for chunk in channels.chunks(QUERIES_PER_LOOKUP) {
        let queries = chunk.iter().map(head_query).collect();
        heads.extend(lookup_all(node, queries).await?.into_iter().map(|response| response.head.unwrap_or_default()));
    }
    Ok(heads)
}

fn head_query(channel: &pb::ChannelRef) -> pb::Query {
    let head = pb::HeadQuery { channel: Some(channel.clone()), ..pb::HeadQuery::default() };
    pb::Query { kind: Some(pb::query::Kind::Head(head)) }
}

fn to_node_channel_entry(node_id: u16, sort_key: i64, channel: pb::ChannelRef, head: &pb::Head) -> NodeChannelEntry {
    NodeChannelEntry {
        channel_type_format: type_name(channel.r#type),
        replica_count: 1,
        replicas: vec![node_id],
        leader_id: node_id,
        term: 1,
        slot_id: bucket_for_key(&channel.id),
        slot_leader_id: node_id,
        last_message_seq: head.last,
        last_append_time: format_minute(head.last_ms),
        active: 1,
        active_format: "运行中",
        status_format: STATUS_NORMAL,
        created_at: sort_key,
        updated_at: sort_key,
        created_at_format: format_minute(head.first_ms),
        updated_at_format: format_minute(head.first_ms),
        channel_type: channel.r#type,
        channel_id: channel.id,
        ..NodeChannelEntry::default()
    }
}

/// Display name of a channel type.
pub(super) fn type_name(kind: u32) -> String {
    let name = match kind {
        1 => "个人",
        2 => "群组",
        3 => "客服",
        4 => "社区",
        6 => "资讯",
        7 => "数据",
        other => return format!("未知({other})"),
    };
    name.to_owned()
}

/// First and last message of a channel. Fails for a channel without messages.
async fn read_head(node: &dyn Node, channel: &ChannelKey) -> Result<pb::Head, ApiError> {
    let heads = read_heads(node, &[channel_ref(channel)]).await.map_err(|err| internal_error(GENERIC_FAILURE, &err))?;
    heads.into_iter().next().filter(|head| head.last > 0).ok_or(ApiError::bad_request("not found"))
}

/// `GET /cluster/channels/{id}/{type}/config`.
pub async fn config(services: Services<'_>, channel: &ChannelKey) -> Result<ChannelReplicaConfig, ApiError> {
    let head = read_head(services.node, channel).await?;
    let node_id = services.config.node.0;
    Ok(ChannelReplicaConfig {
        channel_id: channel.id.to_string(),
        channel_type: channel.kind.0,
        replica_max_count: services.config.monitoring.channel_replicas,
        replicas: vec![node_id],
        learder_id: node_id,
        term: 1,
        conf_version: 1,
        created_at: rfc3339(head.first_ms),
        updated_at: rfc3339(head.first_ms),
    })
}

/// `GET /cluster/channels/{id}/{type}/localReplica`.
pub async fn replica(services: Services<'_>, channel: &ChannelKey) -> Result<ChannelReplica, ApiError> {
    let head = read_head(services.node, channel).await?;
    let node_id = services.config.node.0;
    Ok(ChannelReplica {
        replica_id: node_id,
        leader_id: node_id,
        running: 1,
        last_msg_seq: head.last,
        last_msg_time: head.last_ms.saturating_mul(1_000_000),
        term: 1,
        conf_version: 1,
        part: None,
    })
}

/// `GET /cluster/channels/{id}/{type}/replicas`.
pub async fn replicas(services: Services<'_>, channel: &ChannelKey) -> Result<Vec<ChannelReplica>, ApiError> {
    let replica = replica(services, channel).await?;
    let elapsed_ms = unix_ms().saturating_sub(replica.last_msg_time / 1_000_000);
    let last_msg_time_format = format_duration(u64::try_from(elapsed_ms).unwrap_or(0) / 1000);
    Ok(vec![ChannelReplica {
        part: Some(ChannelReplicaRole { role: 3, role_format: "leader", last_msg_time_format }),
        ..replica
    }])
}

/// `POST /cluster/channel/status`.
pub async fn states(services: Services<'_>, request: ChannelStateRequest) -> Result<Vec<ChannelState>, ApiError> {
    let channels: Vec<_> = request
        .channels
        .into_iter()
        .map(|channel| pb::ChannelRef { id: channel.channel_id, r#type: channel.channel_type.into() })
        .collect();
    let heads = read_heads(services.node, &channels).await.map_err(|err| internal_error(GENERIC_FAILURE, &err))?;
    Ok(channels.into_iter().zip(heads).map(|(channel, head)| to_channel_state(channel, head)).collect())
}

fn to_channel_state(channel: pb::ChannelRef, head: pb::Head) -> ChannelState {
    ChannelState {
        channel_type: to_channel_key(&channel).kind.0,
        channel_id: channel.id,
        running: (head.last > 0).into(),
        last_msg_seq: head.last,
        last_msg_time: head.last_ms.saturating_mul(1_000_000),
    }
}
