use std::collections::{BTreeMap, HashSet as StdHashSet};

use prost::Message as _;
use wk_link::Attempt;
use wk_link::codec::Reader;
use wk_link::item::{
    Audience, ChannelSend, Deliver, Encoder, EventOut, HookDecision, PersonRulesChanged, Receivers, Sendack,
};
use wk_link::record::{ChannelBatch, Message, is_refusal};
use wk_proto::cluster::v1::Code;
use wk_types::{ChannelType, ConnId, Daemon, NodeId, Pool, ProcessAddr, Reason};

use super::*;
use crate::changes::members::MemberChange;
use crate::channel::counters::Sizes;
use crate::channel::cursor_schedule::CursorScope;
use crate::types::PeerId;

mod append;
mod backlog;
mod conversation_setup;
mod crashes;
mod datasource;
mod deadlines;
mod hooks;
mod invariants;
mod message_flow;
mod ownership;
mod recall;
mod receiver_tags;
mod recent_refusals;
mod refusals;
mod replay;

/// Id and type.
type TestChannel<'a> = (&'a str, ChannelType);

/// A SENDACK: message, stored id, sequence, reason.
type Ack = (i64, i64, u64, Reason);

#[derive(Default)]
struct FakeOutput {
    settled: Vec<u64>,
    failed: Vec<u64>,
    acks: Vec<Ack>,
    /// Errors of the cluster in responses to apis.
    error_codes: Vec<Code>,
    /// Message, sequence, receivers, retention, id of the message in flight.
    delivers: Vec<(i64, u64, Vec<String>, RetainUntil, InFlightId)>,
    /// Each Deliver with its push worker.
    deliver_bodies: Vec<(ProcessAddr, Bytes)>,
    /// Sender's connection in each Deliver. It gets no copy.
    audiences: Vec<Audience>,
    /// Channel of each Deliver, and its id as the sender wrote it.
    channel_ids: Vec<(String, String)>,
    /// Id and receivers.
    events: Vec<(String, Vec<String>)>,
    lookups: Vec<(usize, Vec<pb::Query>)>,
    member_loads: Vec<(ChannelIndex, u32, pb::ListKey, Option<pb::Position>)>,
    conversations: Vec<(usize, Vec<pb::Command>)>,
    appends: Vec<(usize, u32, Bytes)>,
    activated: Vec<u16>,
    last_activation_id: u64,
    congested: bool,
    /// Item that is recorded as being handled.
    current_item: Option<u64>,
    /// Requests to hooks: hook, id, channel, payload, device.
    hook_requests: Vec<(Hook, u64, String, Vec<u8>, String)>,
    /// Requested rows: request id and channel.
    datasource_requests: Vec<(u64, String)>,
    /// Number of requests that were settled.
    settled_requests: usize,
}

impl Output for FakeOutput {
    fn begin_item(&mut self, settle_token: SettleToken) {
        self.current_item = Some(settle_token.position());
    }
    fn end_item(&mut self) {
        self.current_item = None;
    }
    fn settle(&mut self, settle_token: SettleToken) {
        self.settled.push(settle_token.position());
    }
    fn fail(&mut self, settle_token: SettleToken) {
        self.failed.push(settle_token.position());
    }
    fn refuse(&mut self, conn: ConnId, message_id: MessageId, refusal: SendRefusal, settle_token: SettleToken) {
        self.error_codes.extend((conn.is_none() && refusal.code != Code::Unspecified).then_some(refusal.code));
        self.send_sendack(conn, &refusal.to_sendack(message_id), settle_token);
    }
    fn send_sendack(&mut self, conn: ConnId, ack: &Sendack, settle_token: SettleToken) {
        match ack.reason {
            _ if !conn.is_none() => self.acks.push((ack.message_id, ack.stored_id, ack.message_seq, ack.reason)),
            Reason::SYSTEM_ERROR => self.failed.push(settle_token.position()),
            _ => self.settled.push(settle_token.position()),
        }
    }
    fn send_deliver(
        &mut self,
        push_worker: ProcessAddr,
        _bucket: Bucket,
        deliver: &Deliver<'_>,
        retain_until: RetainUntil,
        message: Option<InFlightId>,
    ) {
        let uids = deliver.receivers.iter().map(str::to_owned).collect();
        self.deliver_bodies.push((push_worker, Encoder::default().encode(deliver)));
        self.audiences.push(deliver.audience);
        self.channel_ids.push((deliver.channel_id.to_owned(), deliver.sender_channel_id.to_owned()));
        if let Some(message) = message {
            self.delivers.push((deliver.message.message_id, deliver.message_seq, uids, retain_until, message));
        }
    }
    fn send_event(&mut self, _push_worker: ProcessAddr, _bucket: Bucket, event: &EventOut<'_>) {
        self.events.push((event.id.to_owned(), event.receivers.iter().map(str::to_owned).collect()));
    }
    fn send_edit_notice(&mut self, _push_worker: ProcessAddr, _bucket: Bucket, notice: &item::EditNotice<'_>) {
        self.events.push((notice.message_id.to_string(), notice.receivers.iter().map(str::to_owned).collect()));
    }
    fn send_hook_request(&mut self, hook: Hook, request: &item::HookRequest<'_>) -> Ticket {
        self.hook_requests.push((
            hook,
            request.request_id,
            request.channel_id.to_owned(),
            request.message.payload.to_vec(),
            request.device.id.to_owned(),
        ));
        Ticket { raw_addr: 0, position: request.request_id }
    }
    fn send_datasource_request(&mut self, request: &item::DatasourceRequest<'_>) -> Ticket {
        self.datasource_requests.push((request.request_id, request.channel_id.to_owned()));
        Ticket { raw_addr: 0, position: request.request_id }
    }
    fn settle_request(&mut self, _hook: Hook, _ticket: Ticket) {
        self.settled_requests += 1;
    }
    fn send_lookup(&mut self, request_id: usize, queries: Vec<pb::Query>) {
        self.lookups.push((request_id, queries));
    }
    fn load_members(
        &mut self,
        channel_index: ChannelIndex,
        epoch: u32,
        list: pb::ListKey,
        changes_after: Option<pb::Position>,
    ) {
        self.member_loads.push((channel_index, epoch, list, changes_after));
    }
    fn create_conversations(&mut self, request_id: usize, commands: Vec<pb::Command>) {
        self.conversations.push((request_id, commands));
    }
    fn send_append(&mut self, request_id: usize, channels: u32, batches: Bytes) {
        self.appends.push((request_id, channels, batches));
    }
    fn activate(&mut self, activation_id: u64, buckets: Vec<u16>) {
        self.last_activation_id = activation_id;
        self.activated.extend(buckets);
    }
    fn is_congested(&self) -> bool {
        self.congested
    }
}

const NOW: Now = Now { mono_ms: 1_000, unix_ms: 50_000 };

/// Simulated cluster: lists and rows by name, and a log per channel.
#[derive(Default)]
struct FakeCluster {
    /// "deny g1 u1", "member g1 u1", "allow g1 u1", "ban g1", "ban g1 for 1 s".
    rows: StdHashSet<String>,
    messages: Vec<(String, i64, Vec<u8>)>,
    refused_ids: Vec<i64>,
    journal_index: u64,
    /// Kinds of each conversation, by user and channel.
    conversations: BTreeMap<(String, String), i32>,
}

impl FakeCluster {
    fn respond(&self, query: &pb::Query) -> pb::QueryResult {
        use pb::query::Kind as QueryKind;
        let list_name = |list_key: &pb::ListKey| match list_key.list() {
            pb::List::Deny => "deny",
            pb::List::Allow => "allow",
            _ => "member",
        };
        let channel_id = |list_key: &pb::ListKey| list_key.channel.clone().expect("a channel").id;
        match query.kind.as_ref().expect("a query") {
            QueryKind::Row(key) => {
                let is_banned = |suffix: &str| self.rows.contains(&format!("ban {}{suffix}", key.id));
                let temporary_ban = is_banned(" for 1 s")
                    .then(|| pb::RestrictionDetails { until_ms: NOW.unix_ms + 1_000, ..Default::default() });
                let row = pb::ChannelInfoRow {
                    ban: is_banned("") || temporary_ban.is_some(),
                    banned: temporary_ban,
                    ..Default::default()
                };
                pb::QueryResult { value: Some(row.encode_to_vec()), ..Default::default() }
            }
            QueryKind::Contains(key) => {
                let list = key.list.as_ref().expect("a list");
                let is_member = self.rows.contains(&format!("{} {} {}", list_name(list), channel_id(list), key.member));
                pb::QueryResult { number: u64::from(is_member), ..Default::default() }
            }
            QueryKind::Count(list) => {
                let prefix = format!("{} {} ", list_name(list), channel_id(list));
                let count = self.rows.iter().filter(|row| row.starts_with(&prefix)).count();
                pb::QueryResult { number: u64::try_from(count).expect("small"), ..Default::default() }
            }
            QueryKind::Stored(key) => {
                let channel = key.channel.clone().expect("a channel").id;
                let found = self.seq_of(&channel, key.message_id);
                pb::QueryResult { message_id: key.message_id, number: found.unwrap_or(0), ..Default::default() }
            }
            QueryKind::Conversation(key) => {
                let row = self.conversations.get(&(key.uid.clone(), key.channel.clone().expect("a channel").id));
                pb::QueryResult {
                    conversation: row.map(|kinds| pb::Conversation { kinds: *kinds, ..Default::default() }),
                    ..Default::default()
                }
            }
            other => unreachable!("{other:?}"),
        }
    }

    /// Sequence of a stored message.
    fn seq_of(&self, channel: &str, id: i64) -> Option<u64> {
        let mut entries = self.messages.iter().filter(|(channel_id, ..)| channel_id == channel);
        entries.position(|(_, message_id, _)| *message_id == id).map(|index| u64::try_from(index).expect("small") + 1)
    }

    /// Applies an append request as the cluster does.
    fn append(&mut self, batches: &[u8]) -> pb::AppendReply {
        let mut reader = Reader::new(batches);
        let mut channels = Vec::new();
        while !reader.is_empty() {
            let batch = ChannelBatch::read(&mut reader).expect("own bytes");
            self.journal_index += 1;
            let mut appended =
                pb::ChannelAppended { group: 0, index: self.journal_index, timestamp: 50, ..Default::default() };
            for bytes in batch.messages() {
                let message = Message::decode(bytes.expect("own bytes")).expect("own bytes");
                let existing_seq = self.seq_of(batch.channel_id, message.message_id);
                self.refused_ids.extend(is_refusal(&message, bytes.expect("own bytes")).then_some(message.message_id));
                let is_new = existing_seq.is_none() && !self.refused_ids.contains(&message.message_id);
                if is_new {
                    self.messages.push((batch.channel_id.to_owned(), message.message_id, message.payload.to_vec()));
                }
                appended.message_ids.push(message.message_id);
                appended.message_seqs.push(self.seq_of(batch.channel_id, message.message_id).unwrap_or(0));
                appended.duplicates.push(!is_new);
            }
            channels.push(appended);
        }
        pb::AppendReply { channels }
    }
}

struct Fixture {
    worker: ChannelWorker,
    out: FakeOutput,
    cluster: FakeCluster,
    link_position: u64,
    now: Now,
}

fn user_worker_sender() -> SenderInfo {
    SenderInfo { id: PeerId(1), daemon: Daemon::Worker(Pool::User), addr: ProcessAddr::local(0), incarnation: 1 }
}

impl Fixture {
    fn new(rules: Rules) -> Self {
        let mut fixture = Self::with_closed_buckets(rules);
        fixture.worker.on_cursors_loaded(fixture.out.last_activation_id, 4, &[]);
        fixture.worker.open_buckets(fixture.out.last_activation_id, &(0..1024).collect::<Vec<_>>());
        fixture
    }

    /// A worker that is about to activate all buckets.
    fn with_closed_buckets(rules: Rules) -> Self {
        let mut fixture = Self {
            worker: ChannelWorker::new(rules),
            out: FakeOutput::default(),
            cluster: FakeCluster::default(),
            link_position: 0,
            now: NOW,
        };
        let table = ownership::node_table("worker.push", &[0], &[], false);
        fixture.worker.parts.distribution.on_table(&table, &mut fixture.worker.channels);
        fixture.worker.set_system_uids(vec!["robot".into()]);
        assert!(fixture.worker.set_owned(|_| true, &mut fixture.out));
        assert_eq!(fixture.out.activated.len(), 1024);
        fixture
    }

    fn send(&mut self, id: i64, channel: &str, channel_type: ChannelType, from: &str) -> &mut Self {
        self.send_with(id, (channel, channel_type), from, 0, false)
    }

    fn send_with(&mut self, id: i64, target: TestChannel<'_>, from: &str, flags: u8, replay: bool) -> &mut Self {
        self.link_position += 1;
        let body = self.encode_send(id, target, from, |send| send.message.flags = flags);
        let attempt = if replay { Attempt::Replay } else { Attempt::First };
        let delivery = Delivery {
            position: self.link_position,
            kind: Kind::ChannelSend,
            attempt,
            bucket: Bucket::default(),
            body,
        };
        self.worker.on_item(user_worker_sender(), delivery, self.now, &mut self.out);
        self
    }

    /// Sends a message after applying `modify` to it.
    fn send_modified<'a>(
        &mut self,
        id: i64,
        target: TestChannel<'a>,
        from: &'a str,
        modify: impl FnOnce(&mut ChannelSend<'a>),
    ) {
        self.link_position += 1;
        let body = self.encode_send(id, target, from, modify);
        let delivery = Delivery {
            position: self.link_position,
            kind: Kind::ChannelSend,
            attempt: Attempt::First,
            bucket: Bucket::default(),
            body,
        };
        self.worker.on_item(user_worker_sender(), delivery, self.now, &mut self.out);
    }

    fn encode_send<'a>(
        &self,
        id: i64,
        target: TestChannel<'a>,
        from: &'a str,
        modify: impl FnOnce(&mut ChannelSend<'a>),
    ) -> Bytes {
        let (channel, channel_type) = target;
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
        let mut send = ChannelSend {
            conn,
            accepted_ms: self.now.mono_ms,
            system_device: from == "api",
            channel_type,
            channel_id: channel,
            sender_channel_id: "",
            receivers: Receivers::NONE,
            message,
        };
        modify(&mut send);
        Encoder::default().encode(&send)
    }

    fn flush(&mut self) -> &mut Self {
        self.worker.check_invariants();
        self.worker.flush(self.now, &mut self.out);
        self.worker.check_invariants();
        self
    }

    fn respond_lookups(&mut self) -> &mut Self {
        for (request_id, queries) in std::mem::take(&mut self.out.lookups) {
            let responses = queries.iter().map(|query| self.cluster.respond(query)).collect();
            self.worker.on_lookup_done(request_id, Some(responses));
        }
        self.flush()
    }

    fn respond_members(&mut self) -> &mut Self {
        for (channel_index, epoch, list, _) in std::mem::take(&mut self.out.member_loads) {
            let prefix = format!("member {} ", list.channel.expect("a channel").id);
            let mut members: Vec<String> =
                self.cluster.rows.iter().filter_map(|row| row.strip_prefix(&prefix)).map(str::to_owned).collect();
            members.sort_unstable();
            self.worker.on_members_loaded(
                channel_index,
                epoch,
                Some(MemberHistory { members, changes: Vec::new() }),
                self.now,
            );
        }
        self.flush()
    }

    fn respond_appends(&mut self) -> &mut Self {
        for (request_id, _, batches) in std::mem::take(&mut self.out.appends) {
            let reply = self.cluster.append(&batches);
            self.worker.on_append_reply(request_id, Ok(reply), self.now, &mut self.out);
        }
        self.flush()
    }

    fn settle_delivers(&mut self) -> &mut Self {
        for (.., message) in std::mem::take(&mut self.out.delivers) {
            self.worker.on_deliver_settled(message, &mut self.out);
        }
        self.worker.check_invariants();
        self
    }

    fn run_until_idle(&mut self) -> &mut Self {
        for _ in 0..4 {
            self.flush().respond_lookups().respond_members().respond_appends();
        }
        self
    }
}

const GROUP: ChannelType = ChannelType::GROUP;

fn success_ack(id: i64, seq: u64) -> Ack {
    (id, id, seq, Reason::SUCCESS)
}
