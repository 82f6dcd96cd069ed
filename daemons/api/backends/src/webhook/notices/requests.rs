//! Builds the requests for notices (`msg.offline` and `user.onlinestatus` events). Does no I/O.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::Write as _;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Serialize;
use tokio::time::Instant;
use wk_business::config::ChannelTypeSet;
use wk_business::dto::MessageResp;
use wk_journal::spool::RowPosition;
use wk_link::Kind;
use wk_link::item::{Body as _, OfflineNotice, OnlineNotice};
use wk_link::record::StoredMessage;
use wk_message_text::Mentions;
use wk_telemetry::Damaged;
use wk_types::{ChannelType, NodeId};

use super::UnsettledNotice;
use super::refresh::RefreshTime;

/// Time to wait until all push workers have sent their part of a message's receivers.
const MERGE_DELAY: Duration = Duration::from_millis(100);
/// Largest number of events in one request.
const ONLINE_EVENTS_MAX: usize = 1_000;
/// Smallest number of receivers in one request, when the receivers of a message are split over several requests.
const RECEIVERS_PER_CHUNK_MIN: usize = 100;

/// Where a notice is stored until the backend has accepted it.
pub(super) enum NoticeLocation {
    /// The worker that sent it.
    Worker(UnsettledNotice),
    /// The worker, while this row of the spool is being written.
    Writing(UnsettledNotice, RowPosition),
    /// The spool.
    Spool(RowPosition),
}

impl NoticeLocation {
    pub(super) fn row(&self) -> Option<RowPosition> {
        match self {
            Self::Worker(_) => None,
            Self::Writing(_, position) | Self::Spool(position) => Some(*position),
        }
    }

    pub(super) fn update(&mut self, change: impl FnOnce(Self) -> Self) {
        *self = change(std::mem::replace(self, Self::Spool(RowPosition::default())));
    }
}

/// A notice that the backend has not received yet.
pub(super) struct Notice {
    pub(super) kind: Kind,
    pub(super) body: Bytes,
    pub(super) location: NoticeLocation,
    /// The notice was read from the spool, so it may be a repetition.
    pub(super) is_from_spool: bool,
    /// Notices of one channel, or of one user, have the same key and are sent in order.
    pub(super) ordering_key: u64,
    /// Id of the message. 0: the notice is not about a message.
    pub(super) message_id: i64,
    /// Other push workers may report further receivers of the message.
    pub(super) may_have_parts: bool,
    /// Wait until this time for other notices of the same request.
    pub(super) ready_at: Option<Instant>,
    /// Position in the order of all notices of the queue.
    pub(super) seq: u64,
    /// Size of the body when it arrived. Unit: bytes.
    pub(super) size: usize,
    /// Last comparison with the stored message.
    pub(super) refreshed: Option<RefreshTime>,
    /// Result of that comparison.
    pub(super) silenced: SilencedReceivers,
}

/// Receivers of a notice who have muted the chat, and those whose list hides it.
#[derive(Default)]
pub(super) struct SilencedReceivers {
    pub(super) muted: Vec<String>,
    pub(super) hidden: Vec<String>,
}

/// Notices that are sent together and fail together: the parts of one message, or one event.
pub(super) type DeliveryUnit = Vec<Notice>;

impl Notice {
    pub(super) fn new(kind: Kind, body: Bytes, location: NoticeLocation, rules: RequestRules) -> Self {
        let offline_notice = if kind == Kind::Offline { OfflineNotice::decode(&body).ok() } else { None };
        let may_have_parts = offline_notice.is_some_and(|offline| offline.channel_type != ChannelType::PERSON);
        let should_merge = may_have_parts || offline_notice.is_some() && rules.units_per_request() > 1;
        let ready_at = match &location {
            NoticeLocation::Worker(unsettled) if should_merge => Some(unsettled.received_at + MERGE_DELAY),
            _ => None,
        };
        let message_id = offline_notice.map_or(0, |offline| offline.message.message_id);
        let mut hasher = DefaultHasher::new();
        match (offline_notice, OnlineNotice::decode(&body)) {
            (Some(offline), _) => (offline.channel_type.0, offline.channel_id).hash(&mut hasher),
            (None, Ok(online)) => online.uid.hash(&mut hasher),
            (None, Err(err)) => Damaged::Row.report("notice in the spool", err),
        }
        Self {
            ordering_key: hasher.finish(),
            kind,
            size: body.len(),
            body,
            is_from_spool: location.row().is_some(),
            location,
            message_id,
            may_have_parts,
            ready_at,
            seq: 0,
            refreshed: None,
            silenced: SilencedReceivers::default(),
        }
    }

    /// Number of users in the notice.
    pub(super) fn receiver_count(&self) -> usize {
        if self.message_id == 0 {
            0
        } else {
            OfflineNotice::decode(&self.body).map_or(0, |offline| offline.receivers.iter().count())
        }
    }
}

/// Result of building the bodies for some units.
pub(super) enum EncodeResult {
    /// There is nothing to send: the units are done.
    Empty,
    /// One body, or several for a message with many receivers.
    Bodies(Vec<Bytes>),
    /// The body would be too large: use fewer units.
    TooLarge,
}

/// Rules for building requests from the notices of an event. Notices with the same key are sent one after the other.
#[derive(Debug, Clone, Copy)]
pub(super) enum RequestRules {
    /// `msg.offline`: up to `batch_size` messages as an array, or one as an object.
    Offline { compress_above: usize, node: NodeId, channel_types: ChannelTypeSet, batch_size: Option<usize> },
    /// `user.onlinestatus`: all waiting events.
    Online,
}

impl RequestRules {
    /// Largest number of units in one request.
    pub(super) fn units_per_request(self) -> usize {
        match self {
            Self::Offline { batch_size, .. } => batch_size.unwrap_or(1),
            Self::Online => ONLINE_EVENTS_MAX,
        }
    }

    /// Builds the bodies for these units, each of at most `bytes_max`. The receivers of one message are divided into at
    /// least `chunk_count` bodies. Also returns the number of chunks that was used.
    pub(super) fn encode(
        self,
        units: &[&DeliveryUnit],
        mut chunk_count: usize,
        bytes_max: usize,
    ) -> (EncodeResult, usize) {
        loop {
            let bodies = self.build_bodies(units, chunk_count);
            let is_oversized = bodies.iter().any(|body| body.len() > bytes_max);
            match units {
                _ if bodies.is_empty() => return (EncodeResult::Empty, chunk_count),
                [_, _, ..] if is_oversized => return (EncodeResult::TooLarge, chunk_count),
                [unit] if is_oversized && can_split_receivers(unit, chunk_count) => chunk_count *= 2,
                _ => return (EncodeResult::Bodies(bodies), chunk_count),
            }
        }
    }

    /// Whether the endpoint wants events like this one.
    pub(super) fn is_wanted(self, body: &[u8]) -> bool {
        let Self::Offline { channel_types, .. } = self else { return true };
        channel_types == ChannelTypeSet::ALL
            || OfflineNotice::decode(body).is_ok_and(|offline| channel_types.contains(offline.channel_type.0))
    }

    fn build_bodies(self, units: &[&DeliveryUnit], chunk_count: usize) -> Vec<Bytes> {
        let encoded = match self {
            Self::Offline { compress_above, node, batch_size, .. } => {
                let wanted = units.iter().filter(|unit| unit.first().is_some_and(|first| self.is_wanted(&first.body)));
                let payloads: Vec<_> =
                    wanted.flat_map(|unit| offline_payloads(unit, compress_above, node, chunk_count)).collect();
                match batch_size {
                    Some(_) if chunk_count == 1 && !payloads.is_empty() => vec![serde_json::to_vec(&payloads)],
                    Some(_) => payloads.iter().map(|payload| serde_json::to_vec(&[payload])).collect(),
                    None => payloads.iter().map(serde_json::to_vec).collect(),
                }
            }
            Self::Online => {
                let events = units
                    .iter()
                    .copied()
                    .flatten()
                    .filter_map(|notice| OnlineNotice::decode(&notice.body).ok())
                    .map(|event| format_online_event(&event));
                vec![serde_json::to_vec(&events.collect::<Vec<_>>())]
            }
        };
        encoded.into_iter().filter_map(|encoded| encoded.ok().map(Bytes::from)).collect()
    }
}

/// Whether the receivers of this message can be divided into more chunks.
pub(super) fn can_split_receivers(unit: &DeliveryUnit, chunk_count: usize) -> bool {
    unit.iter().map(Notice::receiver_count).sum::<usize>() > chunk_count * RECEIVERS_PER_CHUNK_MIN
}

/// A message with its offline receivers.
#[derive(Serialize)]
struct OfflinePayload<'a> {
    #[serde(flatten)]
    message: MessageResp,
    to_uids: Vec<&'a str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    compress: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    compress_to_uids: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    muted_uids: Vec<&'a str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    hidden_uids: Vec<&'a str>,
    source_id: u64,
}

/// Divides the receivers into chunks, and returns the message once for each chunk.
fn offline_payloads<'a>(
    unit: &'a DeliveryUnit,
    compress_above: usize,
    node: NodeId,
    chunk_count: usize,
) -> Vec<OfflinePayload<'a>> {
    let parts: Vec<_> = unit.iter().filter_map(|notice| OfflineNotice::decode(&notice.body).ok()).collect();
    let Some(first) = parts.first() else { return Vec::new() };
    let stored_message = StoredMessage {
        message_seq: first.message_seq,
        timestamp_s: first.timestamp_s,
        message: first.message,
        last_edit: None,
    };
    let mut seen = HashSet::new();
    let receivers: Vec<&str> =
        parts.iter().flat_map(|part| part.receivers.iter()).filter(|uid| seen.insert(*uid)).collect();
    let mut muted: HashSet<&str> = unit.iter().flat_map(|notice| &notice.silenced.muted).map(String::as_str).collect();
    let hidden: HashSet<&str> = unit.iter().flat_map(|notice| &notice.silenced.hidden).map(String::as_str).collect();
    if !muted.is_empty() {
        let mentions = Mentions::parse(first.message.payload);
        muted.retain(|uid| !mentions.names(uid));
    }
    let to_payload = |chunk: &[&'a str]| {
        let message = MessageResp::from_stored_verbatim(first.channel_id, first.channel_type, &stored_message);
        let (muted_uids, to_uids): (Vec<&str>, Vec<&str>) = chunk.iter().partition(|uid| muted.contains(*uid));
        let hidden_uids = chunk.iter().copied().filter(|uid| hidden.contains(uid)).collect();
        let uncompressed = |to_uids| OfflinePayload {
            message,
            to_uids,
            compress: "",
            compress_to_uids: String::new(),
            muted_uids,
            hidden_uids,
            source_id: u64::from(node.0),
        };
        if to_uids.len() <= compress_above {
            return Some(uncompressed(to_uids));
        }
        let compress_to_uids = STANDARD.encode(gzip(&serde_json::to_vec(&to_uids).ok()?)?);
        Some(OfflinePayload { compress: "gzip", compress_to_uids, ..uncompressed(Vec::new()) })
    };
    receivers.chunks(receivers.len().div_ceil(chunk_count).max(1)).filter_map(to_payload).collect()
}

fn gzip(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(bytes).ok()?;
    encoder.finish().ok()
}

/// COMPAT: the connection id in the event is the one that `/connz` shows. Backends read it as a signed 64-bit number.
fn format_online_event(event: &OnlineNotice<'_>) -> String {
    let OnlineNotice { uid, device_flag, online, conn, device_conn_count, total_conn_count, .. } = event;
    format!(
        "{uid}-{}-{}-{}-{device_conn_count}-{total_conn_count}",
        device_flag.0,
        u8::from(*online),
        conn.node_local_id()
    )
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use flate2::read::GzDecoder;
    use wk_link::item::{Encoder, Receivers};
    use wk_link::record::Message;
    use wk_types::{ConnId, DeviceFlag};

    use super::*;
    use crate::webhook::notices::waiting::{NextStep, WaitingNotices};

    fn notice(message_id: i64, channel_type: ChannelType, uids: &[&str], received_at: Option<Instant>) -> Notice {
        let (count, list) = Receivers::encode_list(uids.iter().copied());
        let message = Message {
            message_id,
            flags: 2,
            setting: 0,
            expire: 0,
            client_seq: 0,
            from_uid: "____system",
            client_msg_no: "n",
            topic: "",
            stream_no: "",
            payload: b"hi",
        };
        let receivers = Receivers::new(count, &list);
        let body = Encoder::default().encode(&OfflineNotice {
            message_seq: 4,
            timestamp_s: 9,
            channel_type,
            channel_id: "u2",
            message,
            receivers,
        });
        let location = received_at.map_or(NoticeLocation::Spool((1, 1)), |received_at| {
            let settle = Box::new(|| {});
            NoticeLocation::Worker(UnsettledNotice {
                kind: Kind::Offline,
                body: body.clone(),
                worker_name: String::new(),
                received_at,
                settle,
            })
        });
        Notice::new(Kind::Offline, body, location, RULES)
    }

    fn body_json(rules: RequestRules, units: &[DeliveryUnit]) -> serde_json::Value {
        serde_json::from_slice(&first_body(rules, units).expect("a body")).expect("JSON")
    }

    fn first_body(rules: RequestRules, units: &[DeliveryUnit]) -> Option<Bytes> {
        rules.build_bodies(&units.iter().collect::<Vec<_>>(), 1).into_iter().next()
    }

    fn take_next(rules: RequestRules, queue: &mut WaitingNotices, now: Instant) -> NextStep {
        queue.take_next(rules.units_per_request(), now)
    }

    fn waiting(notices: impl IntoIterator<Item = Notice>) -> WaitingNotices {
        let mut queue = WaitingNotices::default();
        queue.extend(notices);
        queue
    }

    const RULES: RequestRules = RequestRules::Offline {
        compress_above: 2,
        node: NodeId(1001),
        channel_types: ChannelTypeSet::ALL,
        batch_size: None,
    };

    #[test]
    fn parts_of_one_message_are_merged_after_the_delay() {
        let now = Instant::now();
        let group = |id, uids: &[&str]| notice(id, ChannelType::GROUP, uids, Some(now));
        let person = notice(2, ChannelType::PERSON, &["u2"], Some(now));
        let mut queue = waiting([group(1, &["a"]), person, group(3, &["x"]), group(1, &["b", "a"])]);
        let NextStep::Send(units) = take_next(RULES, &mut queue, now) else {
            unreachable!("a personal message must be sent without the merge delay")
        };
        assert_eq!((units.len(), body_json(RULES, &units)["message_id"].as_i64()), (1, Some(2)));
        assert!(matches!(take_next(RULES, &mut queue, now), NextStep::Wait(deadline) if deadline == now + MERGE_DELAY));
        let NextStep::Send(units) = take_next(RULES, &mut queue, now + MERGE_DELAY) else {
            unreachable!("the merge delay has passed")
        };
        assert_eq!(body_json(RULES, &units)["to_uids"], serde_json::json!(["a", "b"]));
        assert_eq!(queue.len(), 1);
    }

    #[test]
    fn batch_is_an_array_of_subscribed_channel_types() {
        let now = Instant::now();
        let rules = RequestRules::Offline {
            compress_above: 9,
            node: NodeId(1),
            channel_types: ChannelTypeSet::new(&[2]),
            batch_size: Some(2),
        };
        let notice = |id, kind, uid| notice(id, kind, &[uid], Some(now));
        let group = ChannelType::GROUP;
        let person = ChannelType::PERSON;
        let mut queue =
            waiting([notice(1, group, "a"), notice(2, person, "b"), notice(1, group, "c"), notice(3, group, "d")]);
        let NextStep::Send(units) = take_next(rules, &mut queue, now + MERGE_DELAY) else {
            unreachable!("all are due")
        };
        let value = body_json(rules, &units);
        assert_eq!((value.as_array().map(Vec::len), &value[0]["to_uids"]), (Some(1), &serde_json::json!(["a", "c"])));
        assert_eq!(queue.len(), 1);
        assert!(first_body(rules, &[vec![self::notice(4, person, &["b"], None)]]).is_none());
    }

    #[test]
    fn offline_payload_keeps_sender_and_channel_ids() {
        let units = [vec![notice(7, ChannelType::PERSON, &["u2"], None)]];
        assert_eq!(
            body_json(RULES, &units).to_string().len(),
            first_body(RULES, &units).expect("a body").len(),
            "no field comes twice"
        );
        let value = body_json(RULES, &units);
        assert_eq!((&value["from_uid"], &value["channel_id"]), (&"____system".into(), &"u2".into()));
        assert_eq!(
            (&value["message_seq"], &value["source_id"], value.get("compress")),
            (&4.into(), &1001.into(), None)
        );
        assert!(first_body(RULES, &[vec![notice(7, ChannelType::PERSON, &[], None)]]).is_none());
    }

    #[test]
    fn long_lists_are_compressed() {
        let value = body_json(RULES, &[vec![notice(7, ChannelType::GROUP, &["a", "b", "c"], None)]]);
        assert_eq!((&value["to_uids"], &value["compress"]), (&serde_json::json!([]), &"gzip".into()));
        let compressed = STANDARD.decode(value["compress_to_uids"].as_str().expect("text")).expect("base64");
        let mut uids = String::new();
        GzDecoder::new(&*compressed).read_to_string(&mut uids).expect("a complete stream");
        assert_eq!(uids, r#"["a","b","c"]"#);
    }

    /// gRPC servers accept 4 MiB by default.
    #[test]
    fn receivers_are_split_until_each_body_fits() {
        let uids: Vec<String> = (0..100_000).map(|index| format!("a-user-with-a-long-name-{index:030}")).collect();
        let names: Vec<&str> = uids.iter().map(String::as_str).collect();
        let unit = vec![notice(7, ChannelType::GROUP, &names, None)];
        let rules = RequestRules::Offline {
            compress_above: usize::MAX,
            node: NodeId(1),
            channel_types: ChannelTypeSet::ALL,
            batch_size: None,
        };
        let (EncodeResult::Bodies(bodies), chunk_count) = rules.encode(&[&unit], 1, 7 << 19) else {
            unreachable!("the unit must be encoded to at least one body")
        };
        assert_eq!(bodies.len(), chunk_count, "{chunk_count}");
        assert!(bodies.iter().all(|body| body.len() < 7 << 19), "{chunk_count}");
        let receivers = bodies.iter().flat_map(|body| {
            let value: serde_json::Value = serde_json::from_slice(body).expect("JSON");
            value["to_uids"].as_array().cloned().expect("receivers")
        });
        assert!(receivers.eq(uids.iter().map(|uid| serde_json::Value::from(uid.as_str()))));
        assert!(matches!(rules.encode(&[&unit, &unit], 1, 7 << 19).0, EncodeResult::TooLarge));
        assert!(!can_split_receivers(&unit, 1_000));
    }

    #[test]
    fn busy_key_blocks_only_its_own_channel() {
        let now = Instant::now();
        let group = |message_id: i64, channel| Notice {
            ordering_key: channel,
            ready_at: None,
            ..notice(message_id, ChannelType::GROUP, &["a"], None)
        };
        let mut queue = waiting([group(1, 7), group(2, 7), group(3, 8), group(4, 8), group(5, 9)]);
        let message_ids = |units: &[DeliveryUnit]| units.iter().map(|unit| unit[0].message_id).collect::<Vec<_>>();
        let mut take = || match queue.take_next(1, now) {
            NextStep::Send(units) => units,
            _ => Vec::new(),
        };
        let mut first = take();
        assert_eq!(message_ids(&first), [1]);
        assert_eq!(message_ids(&take()), [3]);
        let mut probe = |include_blocked, round| queue.take_probe(include_blocked, round).expect("a unit");
        let probes = [probe(false, 1), probe(true, 1), probe(true, 2)];
        assert_eq!(message_ids(&probes), [5, 4, 2]);
        probes.into_iter().for_each(|unit| queue.put_back(unit));
        queue.put_back(first.remove(0));
        let NextStep::Send(units) = queue.take_next(9, now) else { unreachable!("only one channel is busy") };
        assert_eq!(message_ids(&units), [1, 2, 5]);
        assert!(matches!(queue.take_next(9, now), NextStep::Empty));
    }

    #[test]
    fn online_events_are_sent_in_order() {
        let event = |uid, online| {
            let event = OnlineNotice {
                conn: ConnId::new(NodeId(1001), 0, 7),
                online,
                device_flag: DeviceFlag(1),
                device_conn_count: 1,
                total_conn_count: 2,
                last_spooled_ms: 0,
                uid,
            };
            Notice::new(
                Kind::Online,
                Encoder::default().encode(&event),
                NoticeLocation::Spool((1, 1)),
                RequestRules::Online,
            )
        };
        let mut queue = waiting([event("a-b", true), event("c", false)]);
        let NextStep::Send(units) = take_next(RequestRules::Online, &mut queue, Instant::now()) else {
            unreachable!("there are two")
        };
        assert_eq!(body_json(RequestRules::Online, &units), serde_json::json!(["a-b-1-1-7-1-2", "c-1-0-7-1-2"]));
        assert!(matches!(take_next(RequestRules::Online, &mut queue, Instant::now()), NextStep::Empty));
    }
}
