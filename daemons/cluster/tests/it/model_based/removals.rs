//! Tests trimming and deletion of messages with random sequences of events. Conversations and the detection of
//! duplicates must agree with the model, for any batch sizes, and after crashes and compactions.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::BufMut;
use parking_lot::Mutex;
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use wk_cluster_state::messages::channel_heads::read_recent;
use wk_cluster_state::messages::command::{
    Delete, TRACK_SENDERS_VERSION, Trim, begin_append, encode_delete, encode_trims,
};
use wk_cluster_state::metadata::command::SlotCommand;
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;
use wk_store::{Batch, Cf};
use wk_testkit::model::ConversationModel;
use wk_types::{ChannelKey, ChannelType};

use super::harness::Harness;
use crate::client::{TestMessage, encode_batches};

const USERS: usize = 3;
const CHANNELS: usize = 2;

#[derive(Debug, Clone)]
enum Event {
    /// Channel and sender.
    Send(usize, usize),
    /// Repeats an earlier message.
    Resend(usize),
    /// Fields: channel, user, number of messages that stay unread.
    Read(usize, usize, u32),
    Hide(usize, usize),
    /// Fields: channel, number of oldest sequences to remove.
    Trim(usize, u32),
    /// Channel and sequences.
    Delete(usize, Vec<u32>),
    Apply(Vec<usize>),
    /// Compacts the index, which may drop the rows of removed messages.
    Compact,
    Crash,
}

fn event() -> impl Strategy<Value = Event> {
    let channel = 0..CHANNELS;
    let user = 0..USERS;
    prop_oneof![
        300 => (channel.clone(), user.clone()).prop_map(|(channel, user)| Event::Send(channel, user)),
        150 => (0..30_usize).prop_map(Event::Resend),
        80 => (channel.clone(), user.clone(), 0..4_u32)
            .prop_map(|(channel, user, remaining)| Event::Read(channel, user, remaining)),
        30 => (channel.clone(), user).prop_map(|(channel, user)| Event::Hide(channel, user)),
        60 => (channel.clone(), 0..12_u32).prop_map(|(channel, count)| Event::Trim(channel, count)),
        80 => (channel, prop::collection::vec(1..15_u32, 1..4))
            .prop_map(|(channel, seqs)| Event::Delete(channel, seqs)),
        150 => prop::collection::vec(1..5_usize, 0..4).prop_map(Event::Apply),
        // These events are rare, because they are slow.
        2 => Just(Event::Compact),
        2 => Just(Event::Crash),
    ]
}

struct Scenario<'a> {
    harness: &'a mut Harness,
    model: ConversationModel,
    run_id: u64,
    /// Injects a bug: a trim removes messages, but does not update the first sequence in the row of the channel.
    skip_first_seq_update: bool,
    /// All sent messages in order: channel, message, and the sequence under which it was last stored.
    sent: Vec<(usize, TestMessage, u32)>,
    /// First sequence that is kept.
    first_seqs: [u32; CHANNELS],
}

impl Scenario<'_> {
    fn uid(&self, user: usize) -> String {
        format!("u{user}-{}", self.run_id)
    }

    fn channel(&self, channel: usize) -> ChannelKey {
        ChannelKey::new(format!("c{channel}-{}", self.run_id), ChannelType::GROUP)
    }

    fn channel_ref(&self, channel: usize) -> pb::ChannelRef {
        pb::ChannelRef { id: self.channel(channel).id.to_string(), r#type: 2 }
    }

    fn append(&mut self, channel: usize, message: &TestMessage) {
        let mut command = begin_append(TRACK_SENDERS_VERSION, 1000 * i64::try_from(self.sent.len()).expect("few"), 0);
        command.put_slice(&encode_batches(&[(&self.channel(channel).id, vec![message.clone()])]));
        self.harness.propose_messages(command.freeze());
    }

    fn change_conversation(&mut self, channel: usize, user: usize, change: pb::ConversationChange) {
        let uid = self.uid(user);
        let kinds = pb::Kinds::Chat.into();
        let change =
            pb::ConversationChange { uid: uid.clone(), channel: Some(self.channel_ref(channel)), kinds, ..change };
        let commands = vec![pb::Command { routing_id: uid, change: Some(pb::command::Change::Conversation(change)) }];
        self.harness.propose_metadata(SlotCommand { now_ms: 1, request: pb::ProposeRequest { commands } }.encode());
    }

    fn step(&mut self, event: &Event) -> Result<(), TestCaseError> {
        match event {
            Event::Send(channel, user) => {
                let sent_index = self.sent.len();
                let msg_no = if sent_index.is_multiple_of(3) { String::new() } else { format!("no{sent_index}") };
                let id =
                    i64::try_from(sent_index + 1 + 1000 * usize::try_from(self.run_id).expect("small")).expect("small");
                let message = TestMessage::new(id, &self.uid(*user), &msg_no, &sent_index.to_be_bytes());
                self.append(*channel, &message);
                self.model.send(&self.channel(*channel), &message.from_uid);
                self.sent.push((*channel, message, self.model.last_seq(&self.channel(*channel))));
            }
            Event::Resend(sent_index) => {
                let Some((channel, message, seq)) = self.sent.get(*sent_index).cloned() else { return Ok(()) };
                self.append(channel, &message);
                // A trimmed message is stored again as a new one. An individually deleted message is still recognised
                // as a duplicate.
                if seq < self.first_seqs[channel] {
                    self.model.send(&self.channel(channel), &message.from_uid);
                    self.sent[*sent_index].2 = self.model.last_seq(&self.channel(channel));
                }
            }
            Event::Read(channel, user, remaining) => {
                let last = self.model.last_seq(&self.channel(*channel));
                let remaining = *remaining.min(&last);
                let merge_mode = pb::MergeMode::Change.into();
                self.change_conversation(
                    *channel,
                    *user,
                    pb::ConversationChange { read: Some(last - remaining), merge_mode, ..Default::default() },
                );
                self.model.read_to(&self.uid(*user), &self.channel(*channel), last - remaining);
            }
            Event::Hide(channel, user) => {
                let deleted = Some(self.model.last_seq(&self.channel(*channel)));
                self.change_conversation(
                    *channel,
                    *user,
                    pb::ConversationChange { deleted, merge_mode: pb::MergeMode::Change.into(), ..Default::default() },
                );
                self.model.delete_conversation(&self.uid(*user), &self.channel(*channel));
            }
            Event::Trim(channel, count) => self.trim(*channel, *count),
            Event::Delete(channel, seqs) => self.delete(*channel, seqs),
            Event::Apply(batch_sizes) => {
                self.harness.apply(batch_sizes);
                self.check()?;
            }
            Event::Compact => {
                self.harness.flush();
                self.harness.db.compact(Cf::Idx, &[], &[u8::MAX; 3]);
            }
            Event::Crash => {
                self.harness.crash();
                self.harness.apply(&[3, 1]);
                self.check()?;
            }
        }
        Ok(())
    }

    fn trim(&mut self, channel: usize, count: u32) {
        let key = self.channel(channel);
        let first = (self.first_seqs[channel] + count).min(self.model.last_seq(&key) + 1);
        if self.skip_first_seq_update {
            self.harness.apply(&[]);
            let query = pb::HeadQuery { channel: Some(self.channel_ref(channel)), ..Default::default() };
            let found = read_recent(&self.harness.db, &pb::RecentRequest { channels: vec![query], limit: 1000 })
                .expect("messages");
            let mut batch = Batch::new();
            for row in StoredMessage::read_all(&found.channels[0].records)
                .expect("records")
                .iter()
                .filter(|row| row.message_seq < first.into())
            {
                let bucket = wk_types::Bucket::for_key(&key.id);
                let number = self.channel_number(&key);
                batch.delete(Cf::Msg, wk_store::keys::msg(bucket, number, row.message_seq));
            }
            self.harness.db.write(&batch).expect("a write");
        } else {
            self.harness.propose_messages(encode_trims(&[Trim {
                channel_type: 2,
                channel_id: &key.id,
                first_seq: first.into(),
                first_time_s: 0,
            }]));
        }
        self.first_seqs[channel] = first;
        self.model.clear_before(&key, first);
    }

    fn channel_number(&self, channel: &ChannelKey) -> wk_store::ChannelNumber {
        let key = wk_store::keys::chan(wk_types::Bucket::for_key(&channel.id), 2, channel.id.as_bytes());
        let row = self.harness.db.get(Cf::Chan, key).expect("a read").expect("a channel");
        wk_store::ChannelNumber(
            wk_cluster_state::messages::rows::ChannelRow::decode(&row).expect("a row").channel_number,
        )
    }

    fn delete(&mut self, channel: usize, seqs: &[u32]) {
        let key = self.channel(channel);
        // Only delete sequences between the first and the last message, as a backend would.
        let exists = |seq: &&u32| **seq >= self.first_seqs[channel] && **seq <= self.model.last_seq(&key);
        let seq_and_id = |seq: &u32| {
            self.sent
                .iter()
                .rfind(|(sent_channel, _, sent_seq)| (sent_channel, sent_seq) == (&channel, seq))
                .map(|(_, message, _)| (u64::from(*seq), message.id))
        };
        let messages: Vec<(u64, i64)> = seqs.iter().filter(exists).filter_map(seq_and_id).collect();
        self.harness.propose_messages(encode_delete(&Delete {
            channel_type: 2,
            channel_id: &key.id,
            messages: messages.clone(),
        }));
        messages.iter().for_each(|(seq, _)| self.model.delete_message(&key, u32::try_from(*seq).expect("small")));
    }

    /// Compares what each user sees with the model, using the same queries as the api.
    fn check(&self) -> Result<(), TestCaseError> {
        for user in 0..USERS {
            let uid = self.uid(user);
            let expected = self.model.conversations(&uid);
            for channel in 0..CHANNELS {
                let key = pb::ConversationKey { uid: uid.clone(), channel: Some(self.channel_ref(channel)) };
                let row = wk_cluster_state::metadata::read::conversation(&self.harness.db, &key)
                    .expect("a conversation")
                    .expect("everybody is a member");
                let query = pb::HeadQuery {
                    channel: key.channel,
                    uid: uid.clone(),
                    after_seq: row.deleted,
                    count_after_seq: Some(row.read.max(row.deleted)),
                    ..Default::default()
                };
                let found = read_recent(&self.harness.db, &pb::RecentRequest { channels: vec![query], limit: 1000 })
                    .expect("messages");
                let head = found.channels[0].head.expect("a head");
                let floor = row.read.max(row.deleted).max(head.last_sent_seq).max(head.first.saturating_sub(1));
                let unread = head.last.saturating_sub(floor).saturating_sub(head.missing_count);
                let records = StoredMessage::read_all(&found.channels[0].records).expect("records");
                let mut visible_seqs: Vec<u32> =
                    records.iter().map(|row| u32::try_from(row.message_seq).expect("small")).collect();
                visible_seqs.reverse();
                let modeled = expected.iter().find(|modeled| modeled.channel == self.channel(channel));
                let modeled = modeled.map_or((0, vec![]), |modeled| (modeled.unread, modeled.visible_seqs.clone()));
                prop_assert_eq!((unread, visible_seqs), modeled, "{} of {}", self.channel(channel).id, uid);
                prop_assert_eq!(head.last, self.model.last_seq(&self.channel(channel)));
            }
        }
        Ok(())
    }
}

fn run_scenario(harness: &Mutex<Harness>, events: &[Event], skip_first_seq_update: bool) -> Result<(), TestCaseError> {
    static NEXT_RUN: AtomicU64 = AtomicU64::new(0);
    let mut scenario = Scenario {
        harness: &mut harness.lock(),
        model: ConversationModel::default(),
        run_id: NEXT_RUN.fetch_add(1, Ordering::Relaxed),
        skip_first_seq_update,
        sent: Vec::new(),
        first_seqs: [1; CHANNELS],
    };
    for (channel, user) in (0..CHANNELS).flat_map(|channel| (0..USERS).map(move |user| (channel, user))) {
        scenario.change_conversation(
            channel,
            user,
            pb::ConversationChange { merge_mode: pb::MergeMode::Join.into(), ..Default::default() },
        );
        scenario.model.join(&scenario.uid(user), &scenario.channel(channel));
    }
    events.iter().chain([&Event::Apply(vec![7])]).try_for_each(|event| scenario.step(event))
}

fn event_sequences() -> impl Strategy<Value = Vec<Event>> {
    prop::collection::vec(event(), 1..60)
}

#[test]
fn trims_and_deletes_match_the_model() {
    let harness = Mutex::new(Harness::new());
    let config = ProptestConfig::with_cases(ProptestConfig::default().cases / 2).clone_with_source_file(file!());
    if let Err(error) = TestRunner::new(config).run(&event_sequences(), |events| run_scenario(&harness, &events, false))
    {
        panic!("{error}");
    }
}

#[test]
fn trim_without_first_seq_update_is_detected() {
    let harness = Mutex::new(Harness::new());
    let mut runner = TestRunner::deterministic();
    let mut next_events = || event_sequences().new_tree(&mut runner).expect("a history").current();
    assert!((0..200).any(|_| run_scenario(&harness, &next_events(), true).is_err()));
}
