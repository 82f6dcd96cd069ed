//! Tests imports with random sequences of events, while clients write to the same channels. Every response must agree
//! with a simple model. The events include crashes, repeated requests, moves to another node, and restores of a backup.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{BufMut, BytesMut};
use parking_lot::Mutex;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use wk_cluster::config::{RetentionLimits, RetentionSettings};
use wk_cluster::retention::plan::TrimPlanner;
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::messages::channel_heads::read_recent;
use wk_cluster_state::messages::command::{
    Delete, Import, TRACK_SENDERS_VERSION, Trim, begin_append, encode_delete, encode_import, encode_trims,
};
use wk_cluster_state::messages::response::{ChannelResult, StoredAt, decode_imported};
use wk_link::codec::Reader;
use wk_link::record::{StoredMessage, encode_row};
use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, GroupId, keys};
use wk_types::Bucket;

use super::harness::{Harness, RESTORE_SEQ_GAP};
use crate::client::{TestMessage, encode_batches, group_channel};

const USERS: usize = 3;
const CHANNELS: usize = 2;
/// Number of messages that the retention limit keeps.
const RETAINED_COUNT: usize = 3;

#[derive(Debug, Clone)]
enum Event {
    /// Channel and sender.
    Send(usize, usize),
    /// Repeats a message that was sent or imported earlier.
    Resend(usize),
    /// Fields: channel, the old messages (each with its distance to the previous sequence, and its sender), whether the
    /// channel stays claimed.
    Import(usize, Vec<(u32, usize)>, bool),
    /// Repeats an earlier import request.
    RepeatImport(usize),
    /// Fields: channel, number of oldest sequences to remove.
    Trim(usize, u32),
    /// Fields: channel, position of the message to delete.
    Delete(usize, usize),
    Apply(Vec<usize>),
    MoveToNewNode,
    Crash,
    /// Makes a backup, sends these messages (channel and sender), and then restores the backup, which loses them.
    LoseByRestore(Vec<(usize, usize)>),
}

fn event() -> impl Strategy<Value = Event> {
    let channel = 0..CHANNELS;
    let user = 0..USERS;
    let lost = prop::collection::vec((channel.clone(), user.clone()), 0..5);
    let old_messages = prop::collection::vec((prop_oneof![3 => Just(1_u32), 1 => 2..90_u32], user.clone()), 0..5);
    prop_oneof![
        200 => (channel.clone(), user).prop_map(|(channel, user)| Event::Send(channel, user)),
        100 => (0..30_usize).prop_map(Event::Resend),
        200 => (channel.clone(), old_messages, any::<bool>())
            .prop_map(|(channel, old_messages, more)| Event::Import(channel, old_messages, more)),
        100 => (0..15_usize).prop_map(Event::RepeatImport),
        60 => (channel.clone(), 0..60_u32).prop_map(|(channel, count)| Event::Trim(channel, count)),
        60 => (channel.clone(), 0..9_usize).prop_map(|(channel, position)| Event::Delete(channel, position)),
        150 => prop::collection::vec(1..5_usize, 0..4).prop_map(Event::Apply),
        // These events are rare, because they are slow.
        1 => Just(Event::MoveToNewNode),
        2 => Just(Event::Crash),
        1 => lost.prop_map(Event::LoseByRestore),
    ]
}

/// Model of a channel.
#[derive(Debug, Clone, Default)]
struct ModelChannel {
    /// Id, sender and time (in seconds) of each message, by sequence.
    messages: BTreeMap<u32, (i64, usize, i64)>,
    /// First sequence that is kept.
    first_seq: u32,
    /// Sequence and id of the newest message.
    last: (u32, i64),
    /// Newest message of each user.
    last_sent_seqs: [u32; USERS],
    claimed: bool,
    /// Number of restores since the last message was sent to this channel.
    restores: u32,
}

impl ModelChannel {
    fn put(&mut self, seq: u32, sent: &SentMessage) {
        if self.first_seq > self.last.0 {
            self.first_seq = seq;
        }
        self.messages.insert(seq, (sent.message.id, sent.user, sent.timestamp_s));
        (self.last, self.last_sent_seqs[sent.user]) = ((seq, sent.message.id), seq);
    }
}

/// A message, and where it was stored last.
#[derive(Debug, Clone)]
struct SentMessage {
    channel: usize,
    user: usize,
    message: TestMessage,
    timestamp_s: i64,
    seq: u32,
}

/// An import request. `old_messages` has the original sequence of each message, and its index in [`Scenario::sent`].
#[derive(Debug, Clone)]
struct ModelImport {
    channel: usize,
    after: (u32, i64),
    old_messages: Vec<(u32, usize)>,
    more: bool,
}

#[derive(Debug)]
enum ExpectedResponse {
    Append(ChannelResult),
    Import(pb::ImportReply),
}

struct Scenario<'a> {
    harness: &'a mut Harness,
    run_id: u64,
    channels: [ModelChannel; CHANNELS],
    sent: Vec<SentMessage>,
    requests: Vec<ModelImport>,
    /// Expected responses, by log index.
    expected: Vec<(u64, ExpectedResponse)>,
}

impl Scenario<'_> {
    fn uid(&self, user: usize) -> String {
        format!("u{user}-{}", self.run_id)
    }

    fn channel_id(&self, channel: usize) -> String {
        format!("import{channel}-{}", self.run_id)
    }

    /// Creates a new message.
    fn new_message(&self, channel: usize, user: usize) -> SentMessage {
        let sent_index = self.sent.len();
        let id = i64::try_from(self.run_id).expect("small") * 1000 + i64::try_from(sent_index).expect("small") + 1;
        let msg_no = if sent_index.is_multiple_of(3) { String::new() } else { format!("no{sent_index}") };
        // Times of old messages sometimes go backwards.
        let timestamp_s = 1000 + 2 * (id % 1000) - id * id % 7;
        SentMessage {
            channel,
            user,
            message: TestMessage::new(id, &self.uid(user), &msg_no, b"x"),
            timestamp_s,
            seq: 0,
        }
    }

    /// Sends a message. If it was stored before, `previous_index` is its index in [`Scenario::sent`].
    fn append(&mut self, sent: SentMessage, previous_index: Option<usize>) {
        let mut command = begin_append(TRACK_SENDERS_VERSION, sent.timestamp_s * 1000, 0);
        command.put_slice(&encode_batches(&[(&self.channel_id(sent.channel), vec![sent.message.clone()])]));
        let index = self.harness.propose_messages(command.freeze());
        let model = &mut self.channels[sent.channel];
        let duplicate = previous_index.is_some() && sent.seq >= model.first_seq;
        if model.claimed && !duplicate {
            self.expected.push((index, ExpectedResponse::Append(ChannelResult::Refused(RequestRefusal::importing()))));
            return;
        }
        let seq = if duplicate { sent.seq } else { model.last.0 + model.restores * RESTORE_SEQ_GAP + 1 };
        let stored = StoredAt { message_id: sent.message.id, seq: seq.into(), duplicate };
        let result = ChannelResult::Stored { timestamp_s: sent.timestamp_s, messages: vec![stored] };
        self.expected.push((index, ExpectedResponse::Append(result)));
        if !duplicate {
            model.put(seq, &sent);
            model.restores = 0;
            let sent = SentMessage { seq, ..sent };
            match previous_index {
                Some(sent_index) => self.sent[sent_index] = sent,
                None => self.sent.push(sent),
            }
        }
    }

    fn import(&mut self, request: &ModelImport) {
        let mut records = BytesMut::new();
        for (seq, sent_index) in &request.old_messages {
            let SentMessage { message, timestamp_s, .. } = &self.sent[*sent_index];
            StoredMessage::encode_from_row(&mut records, (*seq).into(), &encode_row(*timestamp_s, &message.encode()));
        }
        let channel_id = self.channel_id(request.channel);
        let (after_seq, after_id) = request.after;
        let import = Import {
            channel_type: 2,
            channel_id: &channel_id,
            after_seq: after_seq.into(),
            after_id,
            has_more: request.more,
            records: &records,
        };
        let index = self.harness.propose_messages(encode_import(&import));
        let restores = self.harness.restores;
        let model = &mut self.channels[request.channel];
        let mut done = model.last == request.after;
        if done {
            model.claimed = request.more;
            for (seq, sent_index) in &request.old_messages {
                self.sent[*sent_index].seq = *seq;
                model.put(*seq, &self.sent[*sent_index]);
                // Clients of the old server may also know newer messages, so the gap after a restore applies to
                // imported channels too.
                model.restores = restores;
            }
        } else if let Some((seq, sent_index)) = request.old_messages.last() {
            done = self.sent[*sent_index].seq == *seq && *seq >= model.first_seq;
        }
        let (last_seq, last_id) = model.last;
        self.expected.push((index, ExpectedResponse::Import(pb::ImportReply { done, last_seq, last_id })));
    }

    fn step(&mut self, event: &Event) -> Result<(), TestCaseError> {
        match event {
            Event::Send(channel, user) => self.append(self.new_message(*channel, *user), None),
            Event::Resend(sent_index) => {
                if let Some(sent) = self.sent.get(*sent_index).cloned() {
                    self.append(sent, Some(*sent_index));
                }
            }
            Event::Import(channel, steps, more) => {
                let after = self.channels[*channel].last;
                let mut seq = after.0;
                let mut old_messages = Vec::new();
                for (step, user) in steps {
                    seq += step;
                    old_messages.push((seq, self.sent.len()));
                    self.sent.push(self.new_message(*channel, *user));
                }
                let request = ModelImport { channel: *channel, after, old_messages, more: *more };
                self.import(&request);
                self.requests.push(request);
            }
            Event::RepeatImport(request_index) => {
                if let Some(request) = self.requests.get(*request_index).cloned() {
                    self.import(&request);
                }
            }
            Event::Trim(channel, count) => {
                let channel_id = self.channel_id(*channel);
                let model = &mut self.channels[*channel];
                model.first_seq = (model.first_seq + count).min(model.last.0 + 1);
                model.messages = model.messages.split_off(&model.first_seq);
                let first = model.first_seq.into();
                self.harness.propose_messages(encode_trims(&[Trim {
                    channel_type: 2,
                    channel_id: &channel_id,
                    first_seq: first,
                    first_time_s: 0,
                }]));
            }
            Event::Delete(channel, position) => {
                let channel_id = self.channel_id(*channel);
                let model = &mut self.channels[*channel];
                let Some(seq) = model.messages.keys().nth(*position).copied() else { return Ok(()) };
                let (message_id, ..) = model.messages.remove(&seq).expect("it is there");
                self.harness.propose_messages(encode_delete(&Delete {
                    channel_type: 2,
                    channel_id: &channel_id,
                    messages: vec![(seq.into(), message_id)],
                }));
            }
            Event::Apply(batch_sizes) => {
                self.harness.apply(batch_sizes);
                self.check()?;
            }
            Event::MoveToNewNode => {
                self.harness.apply(&[2]);
                self.harness.move_to_new_node();
                self.check()?;
            }
            Event::Crash => {
                self.harness.crash();
                self.harness.apply(&[3, 1]);
                self.check()?;
            }
            Event::LoseByRestore(messages) => {
                self.step(&Event::Apply(Vec::new()))?;
                let backup = self.harness.backup();
                let channels = self.channels.clone();
                let sent = self.sent.clone();
                messages.iter().for_each(|(channel, user)| self.append(self.new_message(*channel, *user), None));
                self.step(&Event::Apply(Vec::new()))?;
                let client_seqs = std::mem::replace(&mut self.channels, channels).map(|model| model.last.0);
                self.sent = sent;
                self.harness.restore(&backup);
                for (model, client_seq) in self.channels.iter_mut().zip(client_seqs) {
                    model.restores += 1;
                    prop_assert!(
                        model.last.0 + model.restores * RESTORE_SEQ_GAP >= client_seq,
                        "a client would miss the next message"
                    );
                }
            }
        }
        Ok(())
    }

    fn check(&mut self) -> Result<(), TestCaseError> {
        for (index, expected) in std::mem::take(&mut self.expected) {
            let response = self.harness.response(index);
            let is_new = match expected {
                ExpectedResponse::Append(expected) => {
                    let result = ChannelResult::read(&mut Reader::new(response)).expect("a result");
                    prop_assert_eq!(&result, &expected);
                    matches!(&expected, ChannelResult::Stored { messages, .. } if !messages[0].duplicate)
                }
                ExpectedResponse::Import(expected) => {
                    prop_assert_eq!(decode_imported(response), Ok(expected));
                    false
                }
            };
            let journal_row = self.harness.db.get(Cf::Jrnl, keys::jrnl(GroupId(2), index)).expect("a read");
            prop_assert_eq!(journal_row.is_some(), is_new, "only what was sent here is delivered");
        }
        (0..CHANNELS).try_for_each(|channel| self.check_channel(channel))
    }

    fn check_channel(&self, channel: usize) -> Result<(), TestCaseError> {
        let id = self.channel_id(channel);
        let model = &self.channels[channel];
        for (user, floor) in (0..USERS).zip([0, model.last.0 / 2, model.last.0.saturating_sub(5)]) {
            let query = pb::HeadQuery {
                channel: Some(group_channel(&id)),
                uid: self.uid(user),
                after_seq: floor,
                ..Default::default()
            };
            let found = read_recent(&self.harness.db, &pb::RecentRequest { channels: vec![query], limit: 1000 })
                .expect("messages");
            let head = found.channels[0].head.expect("a head");
            let records = StoredMessage::read_all(&found.channels[0].records).expect("records");
            let rows: Vec<_> =
                records.iter().map(|row| (row.message_seq, row.message.message_id, row.timestamp_s)).collect();
            let messages_after = |seq: u32| model.messages.range(seq + 1..);
            prop_assert_eq!(
                rows,
                messages_after(floor)
                    .map(|(seq, (id, _, timestamp_s))| (u64::from(*seq), *id, *timestamp_s))
                    .collect::<Vec<_>>()
            );
            prop_assert_eq!((head.last, head.last_sent_seq), (model.last.0, model.last_sent_seqs[user]));
            let floor = floor.max(head.last_sent_seq).max(head.first.saturating_sub(1));
            let unread = head.last.saturating_sub(floor).saturating_sub(head.missing_count);
            prop_assert_eq!(
                usize::try_from(unread).expect("few"),
                messages_after(floor).count(),
                "unread of {} in {}",
                user,
                id
            );
        }
        let limits = RetentionLimits { count: Some(RETAINED_COUNT as u64), ..RetentionLimits::default() };
        let settings = RetentionSettings { by_type: [(2, limits)].into(), ..RetentionSettings::default() };
        let planner = TrimPlanner { settings, size_cutoff_s: None, now_s: 4_000_000_000, cutoff_s: 4_000_000_000 };
        let due = planner.plan_bucket(&self.harness.db, Bucket::for_key(&id)).expect("a bucket");
        let first = due.iter().find(|due| due.channel.id == id).map(|due| due.first_seq);
        // Below the limit, only the sequences before the first message go.
        let seqs = || model.messages.keys().copied();
        let first_retained = seqs().nth_back(RETAINED_COUNT - 1).or(seqs().next()).unwrap_or(model.last.0 + 1);
        let is_due = model.last.0 > 0 && first_retained > model.first_seq && !model.claimed;
        prop_assert_eq!(first, is_due.then_some(u64::from(first_retained)), "a limit keeps messages, not sequences");
        Ok(())
    }
}

#[test]
fn imports_match_the_model() {
    static NEXT_RUN: AtomicU64 = AtomicU64::new(0);
    let harness = Mutex::new(Harness::new());
    let run_scenario = |events: Vec<Event>| {
        let mut harness = harness.lock();
        let model = ModelChannel { first_seq: 1, restores: harness.restores, ..ModelChannel::default() };
        let mut scenario = Scenario {
            harness: &mut harness,
            run_id: NEXT_RUN.fetch_add(1, Ordering::Relaxed),
            channels: [model.clone(), model],
            sent: Vec::new(),
            requests: Vec::new(),
            expected: Vec::new(),
        };
        events.iter().chain([&Event::Apply(vec![7])]).try_for_each(|event| scenario.step(event))
    };
    // Run fewer cases, because these scenarios open new databases, which makes them about ten times slower.
    let config = ProptestConfig::with_cases(ProptestConfig::default().cases / 8).clone_with_source_file(file!());
    if let Err(error) = TestRunner::new(config).run(&prop::collection::vec(event(), 1..60), run_scenario) {
        panic!("{error}");
    }
}
