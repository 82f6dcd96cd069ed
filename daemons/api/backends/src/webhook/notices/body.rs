//! Builds the requests for notices (`msg.offline` and `user.onlinestatus` events). Does no I/O.

use std::collections::{HashSet, VecDeque};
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
use wk_business::config::Types;
use wk_business::dto::MessageResp;
use wk_journal::spool::Place;
use wk_link::Kind;
use wk_link::item::{Body as _, Offline, Online};
use wk_link::record::Stored;
use wk_types::{ChannelType, NodeId};

use super::Held;
use crate::limits::WEBHOOK_POSTS_MAX;

/// Time to wait until all push workers have sent their part of a message's receivers.
const JOIN: Duration = Duration::from_millis(100);
/// Largest number of events in one request.
const ONLINE_EVENTS_MAX: usize = 1_000;
/// Smallest number of receivers in one request, when the receivers of a message are split over several requests.
const RECEIVERS_MIN: usize = 100;

/// Where a notice is stored until the backend has accepted it.
pub(super) enum Keeper {
    /// The worker that sent it.
    Worker(Held),
    /// The spool.
    Row(Place),
}

/// A notice that the backend has not received yet.
pub(super) struct Notice {
    pub(super) kind: Kind,
    pub(super) body: Bytes,
    pub(super) keeper: Keeper,
    /// Notices of one channel, or of one user, have the same key and are sent in order.
    pub(super) key: u64,
    /// Id of the message. 0: the notice is not about a message.
    message_id: i64,
    /// Wait until this time for other notices of the same request.
    due: Option<Instant>,
}

/// Notices that are sent together and fail together: the parts of one message, or one event.
pub(super) type Unit = Vec<Notice>;

impl Notice {
    pub(super) fn new(kind: Kind, body: Bytes, keeper: Keeper, rules: Rules) -> Self {
        let message = if kind == Kind::Offline { Offline::decode(&body).ok() } else { None };
        let joins = message.is_some_and(|offline| offline.channel_type != ChannelType::PERSON || rules.units() > 1);
        let due = match &keeper {
            Keeper::Worker(held) if joins => Some(held.since + JOIN),
            _ => None,
        };
        let message_id = message.map_or(0, |offline| offline.message.message_id);
        let mut key = DefaultHasher::new();
        match (message, Online::decode(&body)) {
            (Some(offline), _) => (offline.channel_type.0, offline.channel_id).hash(&mut key),
            (None, Ok(online)) => online.uid.hash(&mut key),
            (None, Err(_)) => {}
        }
        Self { key: key.finish(), kind, body, keeper, message_id, due }
    }

    /// Number of users in the notice.
    fn receivers(&self) -> usize {
        if self.message_id == 0 { 0 } else { Offline::decode(&self.body).map_or(0, |offline| offline.receivers.iter().count()) }
    }
}

/// Next step of a queue.
pub(super) enum Next {
    /// Send these units in one or several requests.
    Units(Vec<Unit>),
    /// Wait until this time.
    Wait(Instant),
    /// The queue has nothing to send.
    Empty,
}

/// Result of building the bodies for some units.
pub(super) enum Encoded {
    /// There is nothing to send: the units are done.
    Nothing,
    /// One body, or several for a message with many receivers.
    Bodies(Vec<Bytes>),
    /// The body would be too large: use fewer units.
    TooMuch,
}

/// Rules for building requests from the notices of an event. Notices with the same key are sent one after the other.
#[derive(Debug, Clone, Copy)]
pub(super) enum Rules {
    /// `msg.offline`: up to `batch` messages as an array, or one as an object.
    Offline { compress_above: usize, node: NodeId, types: Types, batch: Option<usize> },
    /// `user.onlinestatus`: all waiting events.
    Online,
}

impl Rules {
    /// Largest number of requests in flight.
    pub(super) fn requests(self) -> usize {
        if matches!(self, Self::Online) { 1 } else { WEBHOOK_POSTS_MAX }
    }

    /// Largest number of units in one request.
    pub(super) fn units(self) -> usize {
        match self {
            Self::Offline { batch, .. } => batch.unwrap_or(1),
            Self::Online => ONLINE_EVENTS_MAX,
        }
    }

    /// Removes units for a request from the queue. Skips units whose key is in `busy`.
    pub(super) fn next(self, queue: &mut VecDeque<Notice>, now: Instant, mut busy: HashSet<u64>) -> Next {
        let mut units = Vec::new();
        let mut at = 0;
        let mut due = None;
        while units.len() < self.units()
            && let Some(notice) = queue.get(at)
        {
            if busy.contains(&notice.key) {
                at += 1;
            } else if let Some(wait) = notice.due.filter(|due| *due > now) {
                due = due.into_iter().chain([wait]).min();
                busy.insert(notice.key);
                at += 1;
            } else {
                units.push(take(queue, at));
            }
        }
        if units.is_empty() { due.map_or(Next::Empty, Next::Wait) } else { Next::Units(units) }
    }

    /// Takes one unit from the queue as a *probe*, to test whether the endpoint refuses everything or only certain units. Also returns the number of
    /// earlier notices with the same key.
    ///
    /// Normally the candidates are the first unit of each key that is not in `busy`. If `any` is set, all units are candidates in two of every three
    /// rounds. Each `round` picks a different candidate.
    pub(super) fn probe(queue: &mut VecDeque<Notice>, busy: &HashSet<u64>, any: bool, round: usize) -> Option<(Unit, usize)> {
        let mut seen = busy.clone();
        let first: Vec<_> = queue.iter().enumerate().filter(|(_, notice)| seen.insert(notice.key)).collect();
        // A channel with many refused units must not take all probes from the others.
        let all = if any && (first.is_empty() || !round.is_multiple_of(3)) { queue.iter().enumerate().collect() } else { first };
        let turn = if any { round / 3 + round % 3 } else { round - round / 3 };
        // Every third probe is the newest unit: it may be of a new kind, which the endpoint accepts.
        let at = if round % 3 == 2 { all.last() } else { all.get(turn % all.len().max(1)) };
        let (at, key) = at.map(|(at, notice)| (*at, notice.key))?;
        let before = queue.iter().take(at).filter(|notice| notice.key == key).count();
        Some((take(queue, at), before))
    }

    /// Builds the bodies for these units, each of at most `bytes_max`. The receivers of one message are divided into at least `pieces` bodies. Also
    /// returns the number of pieces that was used.
    pub(super) fn encode(self, units: &[&Unit], mut pieces: usize, bytes_max: usize) -> (Encoded, usize) {
        loop {
            let bodies = self.bodies(units, pieces);
            let is_long = bodies.iter().any(|body| body.len() > bytes_max);
            match units {
                _ if bodies.is_empty() => return (Encoded::Nothing, pieces),
                [_, _, ..] if is_long => return (Encoded::TooMuch, pieces),
                [unit] if is_long && can_divide(unit, pieces) => pieces *= 2,
                _ => return (Encoded::Bodies(bodies), pieces),
            }
        }
    }

    /// Whether the endpoint wants events like this one.
    pub(super) fn is_wanted(self, body: &[u8]) -> bool {
        let Self::Offline { types, .. } = self else { return true };
        types == Types::ALL || Offline::decode(body).is_ok_and(|offline| types.has(offline.channel_type.0))
    }

    fn bodies(self, units: &[&Unit], pieces: usize) -> Vec<Bytes> {
        let json = match self {
            Self::Offline { compress_above, node, types, batch } => {
                let parts =
                    units.iter().map(|unit| unit.iter().filter_map(|notice| Offline::decode(&notice.body).ok()).collect::<Vec<_>>());
                let wanted = parts.filter(|parts| parts.first().is_some_and(|first| types.has(first.channel_type.0)));
                let told: Vec<_> = wanted.flat_map(|parts| offline(&parts, compress_above, node, pieces)).collect();
                match batch {
                    Some(_) if pieces == 1 && !told.is_empty() => vec![serde_json::to_vec(&told)],
                    Some(_) => told.iter().map(|one| serde_json::to_vec(&[one])).collect(),
                    None => told.iter().map(serde_json::to_vec).collect(),
                }
            }
            Self::Online => {
                let events =
                    units.iter().copied().flatten().filter_map(|notice| Online::decode(&notice.body).ok()).map(|event| online(&event));
                vec![serde_json::to_vec(&events.collect::<Vec<_>>())]
            }
        };
        json.into_iter().filter_map(|json| json.ok().map(Bytes::from)).collect()
    }
}

/// Whether the receivers of this message can be divided into more pieces.
pub(super) fn can_divide(unit: &Unit, pieces: usize) -> bool {
    unit.iter().map(Notice::receivers).sum::<usize>() > pieces * RECEIVERS_MIN
}

/// Removes a notice from the queue, together with the other notices about its message.
fn take(queue: &mut VecDeque<Notice>, mut at: usize) -> Unit {
    let message_id = queue.get(at).map_or(0, |notice| notice.message_id);
    if message_id == 0 {
        return queue.remove(at).into_iter().collect();
    }
    let mut unit = Vec::new();
    while let Some(notice) = queue.get(at) {
        if notice.message_id == message_id {
            unit.extend(queue.remove(at));
        } else {
            at += 1;
        }
    }
    unit
}

/// A message with its offline receivers.
#[derive(Serialize)]
struct OfflineResp<'a> {
    #[serde(flatten)]
    message: MessageResp,
    to_uids: Vec<&'a str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    compress: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    compress_to_uids: String,
    source_id: u64,
}

/// Divides the receivers into pieces, and returns the message once for each piece.
fn offline<'a>(parts: &[Offline<'a>], compress_above: usize, node: NodeId, pieces: usize) -> Vec<OfflineResp<'a>> {
    let Some(first) = parts.first() else { return Vec::new() };
    let stored = Stored { message_seq: first.message_seq, timestamp_s: first.timestamp_s, message: first.message, edited: None };
    let mut seen = HashSet::new();
    let all: Vec<&str> = parts.iter().flat_map(|part| part.receivers.iter()).filter(|uid| seen.insert(*uid)).collect();
    let told = |to_uids: &[&'a str]| {
        let message = MessageResp::as_sent(first.channel_id, first.channel_type, &stored);
        let plain = |to_uids| OfflineResp { message, to_uids, compress: "", compress_to_uids: String::new(), source_id: u64::from(node.0) };
        if to_uids.len() <= compress_above {
            return Some(plain(to_uids.to_vec()));
        }
        let compress_to_uids = STANDARD.encode(gzip(&serde_json::to_vec(to_uids).ok()?)?);
        Some(OfflineResp { compress: "gzip", compress_to_uids, ..plain(Vec::new()) })
    };
    all.chunks(all.len().div_ceil(pieces).max(1)).filter_map(told).collect()
}

fn gzip(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(bytes).ok()?;
    encoder.finish().ok()
}

/// COMPAT: the connection id in the event is the one that `/connz` shows. Backends read it as a signed 64-bit number.
fn online(event: &Online<'_>) -> String {
    let Online { uid, device_flag, online, conn, same_flag, total, .. } = event;
    format!("{uid}-{}-{}-{}-{same_flag}-{total}", device_flag.0, u8::from(*online), conn.on_node())
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use flate2::read::GzDecoder;
    use wk_link::item::{Encoder, Receivers};
    use wk_link::record::Message;
    use wk_types::{ConnId, DeviceFlag};

    use super::*;

    fn notice(message_id: i64, channel_type: ChannelType, uids: &[&str], since: Option<Instant>) -> Notice {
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
        let body =
            Encoder::default().encode(&Offline { message_seq: 4, timestamp_s: 9, channel_type, channel_id: "u2", message, receivers });
        let keeper = since.map_or(Keeper::Row((1, 1)), |since| {
            let settle = Box::new(|| {});
            Keeper::Worker(Held { kind: Kind::Offline, body: body.clone(), from: String::new(), since, settle })
        });
        Notice::new(Kind::Offline, body, keeper, RULES)
    }

    fn json(rules: Rules, units: &[Unit]) -> serde_json::Value {
        serde_json::from_slice(&body(rules, units).expect("a body")).expect("JSON")
    }

    fn body(rules: Rules, units: &[Unit]) -> Option<Bytes> {
        rules.bodies(&units.iter().collect::<Vec<_>>(), 1).into_iter().next()
    }

    fn next(rules: Rules, queue: &mut VecDeque<Notice>, now: Instant) -> Next {
        rules.next(queue, now, HashSet::new())
    }

    const RULES: Rules = Rules::Offline { compress_above: 2, node: NodeId(1001), types: Types::ALL, batch: None };

    #[test]
    fn parts_of_a_message_travel_together() {
        let now = Instant::now();
        let group = |id, uids: &[&str]| notice(id, ChannelType::GROUP, uids, Some(now));
        let person = notice(2, ChannelType::PERSON, &["u2"], Some(now));
        let mut queue: VecDeque<Notice> = [group(1, &["a"]), person, group(3, &["x"]), group(1, &["b", "a"])].into();
        let Next::Units(units) = next(RULES, &mut queue, now) else { unreachable!("a person's message waits for nobody") };
        assert_eq!((units.len(), json(RULES, &units)["message_id"].as_i64()), (1, Some(2)));
        assert!(matches!(next(RULES, &mut queue, now), Next::Wait(at) if at == now + JOIN));
        let Next::Units(units) = next(RULES, &mut queue, now + JOIN) else { unreachable!("the time is over") };
        assert_eq!(json(RULES, &units)["to_uids"], serde_json::json!(["a", "b"]));
        assert_eq!(queue.len(), 1);
    }

    #[test]
    fn a_batch_is_an_array_of_messages_that_are_wanted() {
        let now = Instant::now();
        let rules = Rules::Offline { compress_above: 9, node: NodeId(1), types: Types::of(&[2]), batch: Some(2) };
        let notice = |id, kind, uid| notice(id, kind, &[uid], Some(now));
        let (group, person) = (ChannelType::GROUP, ChannelType::PERSON);
        let mut queue: VecDeque<Notice> =
            [notice(1, group, "a"), notice(2, person, "b"), notice(1, group, "c"), notice(3, group, "d")].into();
        let Next::Units(units) = next(rules, &mut queue, now + JOIN) else { unreachable!("all are due") };
        let told = json(rules, &units);
        assert_eq!((told.as_array().map(Vec::len), &told[0]["to_uids"]), (Some(1), &serde_json::json!(["a", "c"])));
        assert!(queue.len() == 1 && body(rules, &[vec![self::notice(4, person, &["b"], None)]]).is_none());
    }

    #[test]
    fn an_offline_message_is_as_its_sender_named_it() {
        let one = [vec![notice(7, ChannelType::PERSON, &["u2"], None)]];
        assert_eq!(json(RULES, &one).to_string().len(), body(RULES, &one).expect("a body").len(), "no field comes twice");
        let value = json(RULES, &one);
        assert_eq!((&value["from_uid"], &value["channel_id"]), (&"____system".into(), &"u2".into()));
        assert_eq!((&value["message_seq"], &value["source_id"], value.get("compress")), (&4.into(), &1001.into(), None));
        assert!(body(RULES, &[vec![notice(7, ChannelType::PERSON, &[], None)]]).is_none());
    }

    #[test]
    fn long_lists_are_compressed() {
        let value = json(RULES, &[vec![notice(7, ChannelType::GROUP, &["a", "b", "c"], None)]]);
        assert_eq!((&value["to_uids"], &value["compress"]), (&serde_json::json!([]), &"gzip".into()));
        let packed = STANDARD.decode(value["compress_to_uids"].as_str().expect("text")).expect("base64");
        let mut uids = String::new();
        GzDecoder::new(&*packed).read_to_string(&mut uids).expect("a complete stream");
        assert_eq!(uids, r#"["a","b","c"]"#);
    }

    /// gRPC servers accept 4 MiB by default.
    #[test]
    fn the_receivers_of_a_message_are_divided_until_each_body_is_small_enough() {
        let uids: Vec<String> = (0..100_000).map(|number| format!("a-user-with-a-long-name-{number:030}")).collect();
        let names: Vec<&str> = uids.iter().map(String::as_str).collect();
        let unit = vec![notice(7, ChannelType::GROUP, &names, None)];
        let rules = Rules::Offline { compress_above: usize::MAX, node: NodeId(1), types: Types::ALL, batch: None };
        let (Encoded::Bodies(bodies), pieces) = rules.encode(&[&unit], 1, 7 << 19) else { unreachable!("there is something to say") };
        assert!(bodies.len() == pieces && bodies.iter().all(|body| body.len() < 7 << 19), "{pieces}");
        let told = bodies.iter().flat_map(|body| {
            let told: serde_json::Value = serde_json::from_slice(body).expect("JSON");
            told["to_uids"].as_array().cloned().expect("receivers")
        });
        assert!(told.eq(uids.iter().map(|uid| serde_json::Value::from(uid.as_str()))));
        assert!(matches!(rules.encode(&[&unit, &unit], 1, 7 << 19).0, Encoded::TooMuch) && !can_divide(&unit, 1_000));
    }

    #[test]
    fn what_is_busy_holds_up_its_channel_only() {
        let now = Instant::now();
        let group = |id: i64, channel| Notice { key: channel, due: None, ..notice(id, ChannelType::GROUP, &["a"], None) };
        let mut queue: VecDeque<Notice> = [group(1, 7), group(2, 7), group(3, 8), group(4, 8), group(5, 9)].into();
        let id = |units: &[Unit]| units.iter().map(|unit| unit[0].message_id).collect::<Vec<_>>();
        let Next::Units(units) = RULES.next(&mut queue, now, HashSet::from([7])) else { unreachable!("others are free") };
        assert_eq!(id(&units), [3]);
        let mut probe = |any, round| {
            let (unit, before) = Rules::probe(&mut queue, &HashSet::from([7]), any, round).expect("a unit");
            (id(&[unit]), before)
        };
        assert_eq!([probe(false, 1), probe(true, 1), probe(true, 2)], [(vec![5], 0), (vec![2], 1), (vec![4], 0)]);
        assert!(matches!(RULES.next(&mut queue, now, HashSet::from([7])), Next::Empty));
    }

    #[test]
    fn presence_travels_in_order() {
        let event = |uid, online| {
            let event = Online {
                conn: ConnId::new(NodeId(1001), 0, 7),
                online,
                device_flag: DeviceFlag(1),
                same_flag: 1,
                total: 2,
                behind_ms: 0,
                uid,
            };
            Notice::new(Kind::Online, Encoder::default().encode(&event), Keeper::Row((1, 1)), Rules::Online)
        };
        let mut queue: VecDeque<Notice> = [event("a-b", true), event("c", false)].into();
        let Next::Units(units) = next(Rules::Online, &mut queue, Instant::now()) else { unreachable!("there are two") };
        assert_eq!(json(Rules::Online, &units), serde_json::json!(["a-b-1-1-7-1-2", "c-1-0-7-1-2"]));
        assert!(matches!(next(Rules::Online, &mut queue, Instant::now()), Next::Empty));
    }
}
