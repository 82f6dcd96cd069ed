//! Lists of channels, and the replicas of a single channel.

use prost::Message as _;
use wk_proto::cluster::v1 as pb;
use wk_types::channel::base_id;
use wk_types::limits::ID_BYTES_MAX;
use wk_types::{BUCKETS, Bucket, ChannelKey};

use super::listed::{Nearest, channels, place};
use super::newest::{Newest, cannot};
use super::{NORMAL, Paging, Sources, slot_of};
use crate::conversations::{answers, key};
use crate::dto::{
    ChannelLine, ChannelPart, ChannelPlace, ChannelReplica, ChannelState, ChannelStates, Listed, PlacedChannel, PlacedChannels,
};
use crate::error::{ApiError, INTERNAL, internal};
use crate::history::reference;
use crate::limits::QUERIES_PAGE;
use crate::node::{Node, NodeError};
use crate::text::{fnv1a64, minute, rfc3339, span, unix_ms};

/// Filter for a list of channels.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wanted {
    /// Internal id; empty: all channels.
    pub channel_id: String,
    /// 0: all types.
    pub channel_type: u8,
    pub ban: Option<bool>,
    pub disband: Option<bool>,
    /// Smallest and largest number of entries in each list: members, allow list, deny list.
    pub counts: [(Option<u64>, Option<u64>); 3],
}

impl Wanted {
    /// Whether a row matches all filters except counts.
    fn fits(&self, channel: &pb::ChannelRef, row: &pb::ChannelInfoRow) -> bool {
        (self.channel_type == 0 || channel.r#type == u32::from(self.channel_type))
            && self.ban.is_none_or(|ban| ban == row.ban)
            && self.disband.is_none_or(|disband| disband == row.disband)
    }

    fn counts_fit(&self, line: &ChannelLine) -> bool {
        let counts = [line.subscriber_count, line.allowlist_count, line.denylist_count];
        let fits = |((least, most), count): (&(Option<u64>, Option<u64>), u64)| {
            least.is_none_or(|least| count >= least) && most.is_none_or(|most| count <= most)
        };
        self.counts.iter().zip(counts).all(fits)
    }

    fn asks_for_counts(&self) -> bool {
        self.counts.iter().any(|(least, most)| least.is_some() || most.is_some())
    }
}

type Row = (pb::ChannelRef, pb::ChannelInfoRow);

/// `GET /cluster/channels`: channels with stored settings. A search by id also finds a channel that has only members or messages.
pub async fn list(from: Sources<'_>, wanted: &Wanted, page: Paging) -> Result<Listed<ChannelLine>, ApiError> {
    if !wanted.channel_id.is_empty() {
        let mut data = named(from.node, wanted).await.map_err(|err| internal(INTERNAL, &err))?;
        data.retain(|line| wanted.counts_fit(line));
        return Ok(Listed { total: 0, more: 0, data });
    }
    // Only one list is built at a time.
    let _turn = from.turns.take_list().await;
    let like = pb::NewestRequest {
        table: pb::Table::ChannelInfo.into(),
        sub: (wanted.channel_type != 0).then(|| wanted.channel_type.into()),
        ban: wanted.ban == Some(true),
        disband: wanted.disband == Some(true),
        ..Default::default()
    };
    let (mut nearest, mut newest) = (Nearest::to(page), Newest::of(from, like, page));
    while let Some(found) = newest.rows(&nearest).await? {
        let mut found: Vec<Row> = found.into_iter().filter_map(decoded).filter(|(channel, row)| wanted.fits(channel, row)).collect();
        if wanted.asks_for_counts() {
            let lines = describe(from.node, &found).await.map_err(|err| internal(INTERNAL, &err))?;
            let mut fits = lines.iter().map(|line| wanted.counts_fit(line));
            found.retain(|_| fits.next().unwrap_or(false));
        }
        for (channel, row) in found {
            nearest.offer(place(row.created_at_ms, &channel.id, channel.r#type), (channel, row));
        }
    }
    let (found, more) = nearest.listed();
    let found: Vec<Row> = found.into_iter().map(|(_, row)| row).collect();
    let data = describe(from.node, &found).await.map_err(|err| internal(INTERNAL, &err))?;
    Ok(Listed { total: 0, more: more.into(), data })
}

fn decoded(row: pb::PutRow) -> Option<Row> {
    let key = row.key?;
    Some((pb::ChannelRef { id: key.id, r#type: key.sub }, pb::ChannelInfoRow::decode(&*row.value).ok()?.at(unix_ms())))
}

/// Finds channels by id, of one type or of all types.
async fn named(node: &dyn Node, wanted: &Wanted) -> Result<Vec<ChannelLine>, NodeError> {
    if wanted.channel_id.len() > 2 * ID_BYTES_MAX {
        return Ok(Vec::new());
    }
    let types = if wanted.channel_type == 0 { 1..=u8::MAX } else { wanted.channel_type..=wanted.channel_type };
    let channel = |kind: u8| pb::ChannelRef { id: wanted.channel_id.clone(), r#type: kind.into() };
    let row = |kind| {
        let key = pb::RowKey { table: pb::Table::ChannelInfo.into(), id: wanted.channel_id.clone(), sub: u32::from(kind) };
        pb::Query { of: Some(pb::query::Of::Row(key)) }
    };
    let stored = answers(node, types.clone().map(row).collect()).await?;
    let is_known: Vec<bool> = stored.iter().map(|answer| answer.value.is_some()).collect();
    let row = |answer: &pb::Answer| {
        let row = answer.value.as_ref().and_then(|value| pb::ChannelInfoRow::decode(&**value).ok());
        row.unwrap_or_default().at(unix_ms())
    };
    let found: Vec<Row> = types.map(channel).zip(stored.iter().map(row)).collect();
    let lines = describe(node, &found).await?.into_iter().zip(found).zip(is_known);
    let exists = |line: &ChannelLine| line.last_msg_seq > 0 || line.subscriber_count + line.allowlist_count + line.denylist_count > 0;
    let fitting = lines.filter(|((line, (channel, row)), is_known)| (*is_known || exists(line)) && wanted.fits(channel, row));
    Ok(fitting.map(|((line, _), _)| line).collect())
}

/// Builds the entries for these channels, each with the sizes of its lists and its newest message.
async fn describe(node: &dyn Node, found: &[Row]) -> Result<Vec<ChannelLine>, NodeError> {
    let mut lines = Vec::with_capacity(found.len());
    for some in found.chunks(QUERIES_PAGE / 4) {
        let questions = |(channel, _): &Row| {
            let count = |list: pb::List| pb::query::Of::Count(pb::ListKey { list: list.into(), channel: Some(channel.clone()) });
            let head = pb::HeadOf { channel: Some(channel.clone()), ..pb::HeadOf::default() };
            [count(pb::List::Subscribers), count(pb::List::Allow), count(pb::List::Deny), pb::query::Of::Head(head)]
        };
        let queries = some.iter().flat_map(questions).map(|of| pb::Query { of: Some(of) }).collect();
        let answers = answers(node, queries).await?;
        lines.extend(some.iter().zip(answers.chunks(4)).map(|(row, answers)| line(row, answers)));
    }
    Ok(lines)
}

fn line((channel, row): &Row, answers: &[pb::Answer]) -> ChannelLine {
    let count = |index: usize| answers.get(index).map_or(0, |answer| answer.number);
    let head = answers.get(3).and_then(|answer| answer.head).unwrap_or_default();
    let time = |ms| if ms == 0 { 0 } else { place(ms, &channel.id, channel.r#type) };
    ChannelLine {
        id: fnv1a64(format!("{}-{}", channel.id, channel.r#type).as_bytes()),
        slot: slot_of(&channel.id),
        channel_id: channel.id.clone(),
        channel_type: channel.r#type,
        ban: row.ban.into(),
        disband: row.disband.into(),
        subscriber_count: count(0),
        allowlist_count: count(1),
        denylist_count: count(2),
        last_msg_seq: head.last,
        last_msg_time: head.last_ms.saturating_mul(1_000_000),
        last_msg_time_format: minute(head.last_ms),
        status_format: match (row.disband, row.ban) {
            (true, _) => "解散",
            (_, true) => "封禁",
            _ => NORMAL,
        },
        created_at: time(row.created_at_ms),
        updated_at: time(row.updated_at_ms),
        created_at_format: minute(row.created_at_ms),
        updated_at_format: minute(row.updated_at_ms),
    }
}

/// `GET /cluster/nodes/{id}/channels`: all channels with messages.
pub async fn of_node(from: Sources<'_>, wanted: &Wanted, page: Paging) -> Result<PlacedChannels, ApiError> {
    let _turn = from.turns.take_list().await;
    let failed = |err| internal(INTERNAL, &err);
    let (found, total, more) = if wanted.channel_id.is_empty() {
        let (found, total, more) = by_age(from, wanted.channel_type.into(), page).await.map_err(failed)?;
        (found, Some(total), more)
    } else {
        let mut found = channels(from.monitor, Bucket::of(base_id(&wanted.channel_id)).index()).await.map_err(failed)?;
        found.retain(|channel| channel.id == wanted.channel_id && [0, channel.r#type].contains(&wanted.channel_type.into()));
        (found, None, false)
    };
    let (heads, us) = (heads(from.node, &found).await.map_err(failed)?, from.config.node.0);
    let with_messages = found.into_iter().zip(heads).filter(|(_, head)| head.last > 0);
    let data: Vec<_> =
        with_messages.map(|(channel, head)| placed(us, place(head.first_ms, &channel.id, channel.r#type), channel, &head)).collect();
    let total = total.map_or(data.len(), |total| usize::try_from(total).unwrap_or(usize::MAX));
    Ok(PlacedChannels { total, more: more.into(), running: total, data })
}

/// Reads a page of all channels of a type (0: all types). Also returns their total number, and whether there are more pages.
async fn by_age(from: Sources<'_>, channel_type: u32, page: Paging) -> Result<(Vec<pb::ChannelRef>, u64, bool), NodeError> {
    let beside = Some(pb::AgePage { beside: page.offset, newer: page.newer });
    let limit = u32::try_from(page.limit).unwrap_or(u32::MAX);
    let sub = Some(channel_type).filter(|sub| *sub != 0);
    match from.monitor.newest(pb::NewestRequest { page: beside, limit, sub, ..Default::default() }).await {
        Ok(reply) => {
            let channel = |row: pb::PutRow| row.key.map(|key| pb::ChannelRef { id: key.id, r#type: key.sub });
            Ok((reply.rows.into_iter().filter_map(channel).collect(), reply.total, reply.more))
        }
        Err(err) if cannot(&err) => {
            let through = Some(u32::from(BUCKETS) - 1);
            let request = pb::ChannelsRequest { limit, through, r#type: channel_type, by_age: beside, ..Default::default() };
            let reply = from.monitor.channels(request).await?;
            Ok((reply.channels, reply.total.unwrap_or_default(), !reply.next.is_empty()))
        }
        Err(err) => Err(err),
    }
}

async fn heads(node: &dyn Node, channels: &[pb::ChannelRef]) -> Result<Vec<pb::Head>, NodeError> {
    let head = |channel: &pb::ChannelRef| pb::HeadOf { channel: Some(channel.clone()), ..pb::HeadOf::default() };
    let mut heads = Vec::with_capacity(channels.len());
    for some in channels.chunks(QUERIES_PAGE) {
        let queries = some.iter().map(|channel| pb::Query { of: Some(pb::query::Of::Head(head(channel))) }).collect();
        heads.extend(answers(node, queries).await?.into_iter().map(|answer| answer.head.unwrap_or_default()));
    }
    Ok(heads)
}

fn placed(us: u16, at: i64, channel: pb::ChannelRef, head: &pb::Head) -> PlacedChannel {
    PlacedChannel {
        channel_type_format: type_name(channel.r#type),
        replica_count: 1,
        replicas: vec![us],
        leader_id: us,
        term: 1,
        slot_id: slot_of(&channel.id),
        slot_leader_id: us,
        last_message_seq: head.last,
        last_append_time: minute(head.last_ms),
        active: 1,
        active_format: "运行中",
        status_format: NORMAL,
        created_at: at,
        updated_at: at,
        created_at_format: minute(head.first_ms),
        updated_at_format: minute(head.first_ms),
        channel_type: channel.r#type,
        channel_id: channel.id,
        ..PlacedChannel::default()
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
async fn head(node: &dyn Node, channel: &ChannelKey) -> Result<pb::Head, ApiError> {
    let heads = heads(node, &[reference(channel)]).await.map_err(|err| internal(INTERNAL, &err))?;
    heads.into_iter().next().filter(|head| head.last > 0).ok_or(ApiError::text("not found"))
}

/// `GET /cluster/channels/{id}/{type}/config`.
pub async fn config(from: Sources<'_>, channel: &ChannelKey) -> Result<ChannelPlace, ApiError> {
    let (head, us) = (head(from.node, channel).await?, from.config.node.0);
    Ok(ChannelPlace {
        channel_id: channel.id.to_string(),
        channel_type: channel.kind.0,
        replica_max_count: from.config.shown.channel_replicas,
        replicas: vec![us],
        learder_id: us,
        term: 1,
        conf_version: 1,
        created_at: rfc3339(head.first_ms),
        updated_at: rfc3339(head.first_ms),
    })
}

/// `GET /cluster/channels/{id}/{type}/localReplica`.
pub async fn replica(from: Sources<'_>, channel: &ChannelKey) -> Result<ChannelReplica, ApiError> {
    let (head, us) = (head(from.node, channel).await?, from.config.node.0);
    Ok(ChannelReplica {
        replica_id: us,
        leader_id: us,
        running: 1,
        last_msg_seq: head.last,
        last_msg_time: head.last_ms.saturating_mul(1_000_000),
        term: 1,
        conf_version: 1,
        part: None,
    })
}

/// `GET /cluster/channels/{id}/{type}/replicas`.
pub async fn replicas(from: Sources<'_>, channel: &ChannelKey) -> Result<Vec<ChannelReplica>, ApiError> {
    let replica = replica(from, channel).await?;
    let passed_ms = unix_ms().saturating_sub(replica.last_msg_time / 1_000_000);
    let last_msg_time_format = span(u64::try_from(passed_ms).unwrap_or(0) / 1000);
    Ok(vec![ChannelReplica { part: Some(ChannelPart { role: 3, role_format: "leader", last_msg_time_format }), ..replica }])
}

/// `POST /cluster/channel/status`.
pub async fn states(from: Sources<'_>, request: ChannelStates) -> Result<Vec<ChannelState>, ApiError> {
    let channels: Vec<_> = request
        .channels
        .into_iter()
        .map(|channel| pb::ChannelRef { id: channel.channel_id, r#type: channel.channel_type.into() })
        .collect();
    let heads = heads(from.node, &channels).await.map_err(|err| internal(INTERNAL, &err))?;
    let state = |(channel, head): (pb::ChannelRef, pb::Head)| ChannelState {
        channel_type: key(&channel).kind.0,
        channel_id: channel.id,
        running: (head.last > 0).into(),
        last_msg_seq: head.last,
        last_msg_time: head.last_ms.saturating_mul(1_000_000),
    };
    Ok(channels.into_iter().zip(heads).map(state).collect())
}
