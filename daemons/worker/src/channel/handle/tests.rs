use std::collections::{BTreeMap, HashSet as StdSet};

use prost::Message as _;
use wk_link::codec::Reader;
use wk_link::item::{Answer, ChannelSend, Deliver, Encoder, EventOut, PersonRulesChanged, Receivers, Sendack};
use wk_link::record::{ChannelBatch, Message};
use wk_proto::cluster::v1::Code;
use wk_types::{ChannelType, ConnId, NodeId, Place, Reason};

use super::*;
use crate::channel::members::Members;
use crate::origin::PeerId;

mod append;
mod deaths;
mod hooks;
mod life;
mod named;
mod promises;
mod pull;
mod replay;
mod share;
mod tags;

/// A channel.
type To<'a> = (&'a str, ChannelType);

/// A SENDACK: message, stored id, sequence, reason.
type Ack = (i64, i64, u64, Reason);

#[derive(Default)]
struct Sink {
    settled: Vec<u64>,
    failed: Vec<u64>,
    acks: Vec<Ack>,
    /// Errors of the cluster in answers to apis.
    codes: Vec<Code>,
    /// Message, sequence, receivers, keep, token.
    delivers: Vec<(i64, u64, Vec<String>, Keep, u64)>,
    /// Each Deliver with its push worker.
    bodies: Vec<(Place, Bytes)>,
    /// Sender's connection in each Deliver. It gets no copy.
    senders: Vec<ConnId>,
    /// Channel of each Deliver, and its id as the sender wrote it.
    named: Vec<(String, String)>,
    /// Id and receivers.
    events: Vec<(String, Vec<String>)>,
    lookups: Vec<(usize, Vec<pb::Query>)>,
    members: Vec<(usize, u32, pb::ListKey)>,
    conversations: Vec<(usize, Vec<pb::Command>)>,
    appends: Vec<(usize, u32, Bytes)>,
    activated: Vec<u16>,
    activations: u64,
    congested: bool,
    /// Item that is noted as being handled.
    handling: Option<u64>,
    /// Questions to hooks: hook, number, channel, payload, device.
    questions: Vec<(Hook, u64, String, Vec<u8>, String)>,
    /// Requested rows: number and channel.
    pulls: Vec<(u64, String)>,
    /// Number of questions that were settled.
    answered: usize,
}

impl Out for Sink {
    fn handling(&mut self, origin: Origin) {
        self.handling = Some(origin.position());
    }
    fn rest(&mut self) {
        self.handling = None;
    }
    fn settle(&mut self, origin: Origin) {
        self.settled.push(origin.position());
    }
    fn fail(&mut self, origin: Origin) {
        self.failed.push(origin.position());
    }
    fn sendack(&mut self, conn: ConnId, ack: &Sendack, code: Code, done: Origin) {
        self.codes.extend((conn.is_none() && code != Code::Unspecified).then_some(code));
        match ack.reason {
            _ if !conn.is_none() => self.acks.push((ack.message_id, ack.stored_id, ack.message_seq, ack.reason)),
            Reason::SYSTEM_ERROR => self.failed.push(done.position()),
            _ => self.settled.push(done.position()),
        }
    }
    fn deliver(&mut self, to: Place, _bucket: Bucket, x: &Deliver<'_>, keep: Keep, token: u64) {
        let uids = x.receivers.iter().map(str::to_owned).collect();
        self.bodies.push((to, Encoder::default().encode(x)));
        self.senders.push(x.sender_conn);
        self.named.push((x.channel_id.to_owned(), x.named.to_owned()));
        self.delivers.push((x.message.message_id, x.message_seq, uids, keep, token));
    }
    fn event(&mut self, _to: Place, _bucket: Bucket, x: &EventOut<'_>) {
        self.events.push((x.id.to_owned(), x.receivers.iter().map(str::to_owned).collect()));
    }
    fn edited(&mut self, _to: Place, _bucket: Bucket, x: &item::EditNotice<'_>) {
        self.events.push((x.message_id.to_string(), x.receivers.iter().map(str::to_owned).collect()));
    }
    fn ask(&mut self, hook: Hook, x: &item::Ask<'_>) -> Ticket {
        self.questions.push((hook, x.number, x.channel_id.to_owned(), x.message.payload.to_vec(), x.device.id.to_owned()));
        Ticket { slot: 0, position: x.number }
    }
    fn pull(&mut self, x: &item::Pull<'_>) -> Ticket {
        self.pulls.push((x.number, x.channel_id.to_owned()));
        Ticket { slot: 0, position: x.number }
    }
    fn answered(&mut self, _hook: Hook, _ticket: Ticket) {
        self.answered += 1;
    }
    fn lookup(&mut self, load: usize, queries: Vec<pb::Query>) {
        self.lookups.push((load, queries));
    }
    fn members(&mut self, chan: usize, epoch: u32, list: pb::ListKey) {
        self.members.push((chan, epoch, list));
    }
    fn conversations(&mut self, request: usize, changes: Vec<pb::Command>) {
        self.conversations.push((request, changes));
    }
    fn append(&mut self, request: usize, channels: u32, batches: Bytes) {
        self.appends.push((request, channels, batches));
    }
    fn activate(&mut self, number: u64, buckets: Vec<u16>) {
        self.activations = number;
        self.activated.extend(buckets);
    }
    fn congested(&self) -> bool {
        self.congested
    }
}

const NOW: Now = Now { mono_ms: 1_000, unix_ms: 50_000 };

/// Simulated cluster: lists and rows by name, and a log per channel.
#[derive(Default)]
struct Cluster {
    /// "deny g1 u1", "member g1 u1", "allow g1 u1", "ban g1", "ban g1 for 1 s".
    facts: StdSet<String>,
    log: Vec<(String, i64, Vec<u8>)>,
    index: u64,
    /// Kinds of each conversation, by user and channel.
    conversations: BTreeMap<(String, String), i32>,
}

impl Cluster {
    fn answer(&self, q: &pb::Query) -> pb::Answer {
        use pb::query::Of;
        let list_name = |l: &pb::ListKey| match l.list() {
            pb::List::Deny => "deny",
            pb::List::Allow => "allow",
            _ => "member",
        };
        let id = |l: &pb::ListKey| l.channel.clone().expect("a channel").id;
        match q.of.as_ref().expect("a query") {
            Of::Row(key) => {
                let is_banned = |how: &str| self.facts.contains(&format!("ban {}{how}", key.id));
                let ends = is_banned(" for 1 s").then(|| pb::Bar { until_ms: NOW.unix_ms + 1_000, ..Default::default() });
                let row = pb::ChannelInfoRow { ban: is_banned("") || ends.is_some(), banned: ends, ..Default::default() };
                pb::Answer { value: Some(row.encode_to_vec()), ..Default::default() }
            }
            Of::Contains(m) => {
                let list = m.list.as_ref().expect("a list");
                let has = self.facts.contains(&format!("{} {} {}", list_name(list), id(list), m.member));
                pb::Answer { number: u64::from(has), ..Default::default() }
            }
            Of::Count(list) => {
                let prefix = format!("{} {} ", list_name(list), id(list));
                let count = self.facts.iter().filter(|f| f.starts_with(&prefix)).count();
                pb::Answer { number: u64::try_from(count).expect("small"), ..Default::default() }
            }
            Of::Stored(key) => {
                let channel = key.channel.clone().expect("a channel").id;
                let found = self.position(&channel, key.message_id);
                pb::Answer { message_id: key.message_id, number: found.unwrap_or(0), ..Default::default() }
            }
            Of::Conversation(key) => {
                let row = self.conversations.get(&(key.uid.clone(), key.channel.clone().expect("a channel").id));
                pb::Answer { conversation: row.map(|kinds| pb::Conversation { kinds: *kinds, ..Default::default() }), ..Default::default() }
            }
            other => unreachable!("{other:?}"),
        }
    }

    /// Sequence of a stored message.
    fn position(&self, channel: &str, id: i64) -> Option<u64> {
        let mut of_channel = self.log.iter().filter(|(c, ..)| c == channel);
        of_channel.position(|(_, i, _)| *i == id).map(|p| u64::try_from(p).expect("small") + 1)
    }

    /// Applies an append request as the cluster does.
    fn append(&mut self, batches: &[u8]) -> pb::AppendReply {
        let mut r = Reader::new(batches);
        let mut channels = Vec::new();
        while !r.is_empty() {
            let batch = ChannelBatch::read(&mut r).expect("own bytes");
            self.index += 1;
            let mut done = pb::ChannelAppended { group: 0, index: self.index, timestamp: 50, ..Default::default() };
            for bytes in batch.messages() {
                let m = Message::decode(bytes.expect("own bytes")).expect("own bytes");
                let before = self.position(batch.channel_id, m.message_id);
                if before.is_none() {
                    self.log.push((batch.channel_id.to_owned(), m.message_id, m.payload.to_vec()));
                }
                done.message_ids.push(m.message_id);
                done.message_seqs.push(self.position(batch.channel_id, m.message_id).expect("just stored"));
                done.duplicates.push(before.is_some());
            }
            channels.push(done);
        }
        pb::AppendReply { channels }
    }
}

struct Bench {
    channels: Channels,
    out: Sink,
    cluster: Cluster,
    position: u64,
    now: Now,
}

fn user() -> Sender {
    Sender { id: PeerId(1), daemon: Daemon::Worker(Pool::User), place: Place::here(0), incarnation: 1 }
}

impl Bench {
    fn new(rules: Rules) -> Self {
        let mut b = Self::closed(rules);
        b.channels.started(b.out.activations, 4, &[]);
        b.channels.open(b.out.activations, &(0..1024).collect::<Vec<_>>());
        b
    }

    /// A worker that is about to take over all buckets.
    fn closed(rules: Rules) -> Self {
        let mut b = Self { channels: Channels::new(rules), out: Sink::default(), cluster: Cluster::default(), position: 0, now: NOW };
        b.channels.distribution.table(&share::table("worker.push", &[0], &[], false));
        b.channels.system_uids(vec!["robot".into()]);
        assert!(b.channels.share(|_| true, &mut b.out));
        assert_eq!(b.out.activated.len(), 1024);
        b
    }

    fn send(&mut self, id: i64, channel: &str, kind: ChannelType, from: &str) -> &mut Self {
        self.send_with(id, (channel, kind), from, 0, false)
    }

    fn send_with(&mut self, id: i64, to: To<'_>, from: &str, flags: u8, replay: bool) -> &mut Self {
        self.position += 1;
        let body = self.item(id, to, from, |x| x.message.flags = flags);
        let d = Delivery { position: self.position, kind: Kind::ChannelSend, replay, bucket: Bucket::default(), body };
        self.channels.deliver(user(), d, self.now, &mut self.out);
        self
    }

    /// Sends a message after `change` has modified it.
    fn channel_send<'a>(&mut self, id: i64, to: To<'a>, from: &'a str, change: impl FnOnce(&mut ChannelSend<'a>)) {
        self.position += 1;
        let body = self.item(id, to, from, change);
        let d = Delivery { position: self.position, kind: Kind::ChannelSend, replay: false, bucket: Bucket::default(), body };
        self.channels.deliver(user(), d, self.now, &mut self.out);
    }

    fn item<'a>(&self, id: i64, to: To<'a>, from: &'a str, change: impl FnOnce(&mut ChannelSend<'a>)) -> Bytes {
        let (channel, kind) = to;
        let conn = if from == "api" { ConnId::NONE } else { ConnId::new(NodeId(1), 0, 1) };
        let message = Message {
            message_id: id,
            flags: 0,
            setting: 0,
            expire: 0,
            client_seq: 3,
            from_uid: from,
            client_msg_no: "",
            topic: "",
            stream_no: "",
            payload: b"p",
        };
        let mut x = ChannelSend {
            conn,
            accepted_ms: self.now.mono_ms,
            system_device: from == "api",
            channel_type: kind,
            channel_id: channel,
            named: "",
            receivers: Receivers::NONE,
            message,
        };
        change(&mut x);
        Encoder::default().encode(&x)
    }

    fn flush(&mut self) -> &mut Self {
        self.channels.flush(self.now, &mut self.out);
        self
    }

    fn answer_lookups(&mut self) -> &mut Self {
        for (load, queries) in std::mem::take(&mut self.out.lookups) {
            let answers = queries.iter().map(|q| self.cluster.answer(q)).collect();
            self.channels.loaded(load, Some(answers));
        }
        self.flush()
    }

    fn answer_members(&mut self) -> &mut Self {
        for (chan, epoch, list) in std::mem::take(&mut self.out.members) {
            let prefix = format!("member {} ", list.channel.expect("a channel").id);
            let mut members: Vec<String> = self.cluster.facts.iter().filter_map(|f| f.strip_prefix(&prefix)).map(str::to_owned).collect();
            members.sort_unstable();
            self.channels.members(chan, epoch, Some(members), self.now);
        }
        self.flush()
    }

    fn answer_appends(&mut self) -> &mut Self {
        for (request, _, batches) in std::mem::take(&mut self.out.appends) {
            let reply = self.cluster.append(&batches);
            self.channels.appended(request, Ok(reply), self.now, &mut self.out);
        }
        self.flush()
    }

    fn settle_delivers(&mut self) -> &mut Self {
        for (.., token) in std::mem::take(&mut self.out.delivers) {
            self.channels.deliver_done(Channels::delivers_of(token).expect("a Deliver"), &mut self.out);
        }
        self
    }

    fn all(&mut self) -> &mut Self {
        for _ in 0..4 {
            self.flush().answer_lookups().answer_members().answer_appends();
        }
        self
    }
}

const GROUP: ChannelType = ChannelType::GROUP;

fn ok(id: i64, seq: u64) -> Ack {
    (id, id, seq, Reason::SUCCESS)
}
