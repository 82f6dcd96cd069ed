//! Tests edits with random sequences of events. The messages and the list of edits must agree with a simple model, for
//! any batch sizes, and after crashes, compactions and moves to another node.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::BufMut;
use parking_lot::Mutex;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use wk_cluster_state::messages::command::{
    Delete, Edit, TRACK_SENDERS_VERSION, Trim, begin_append, encode_delete, encode_edit, encode_trims,
};
use wk_cluster_state::messages::read::read_range;
use wk_cluster_state::messages::response::EditResult;
use wk_cluster_state::query::list_edited;
use wk_link::record::{EditInfo, StoredMessage, encode_row, encode_with_original_hash};
use wk_proto::cluster::v1 as pb;
use wk_store::Cf;
use wk_store::keys::hash_payload;

use super::harness::Harness;
use crate::client::{TestMessage, encode_batches, group_channel};

const CHANNELS: usize = 2;

#[derive(Debug, Clone)]
enum Event {
    /// Channel, and whether the message has a `client_msg_no`.
    Send(usize, bool),
    /// Repeats an earlier message.
    Resend(usize),
    /// Fields: channel, sequence, by how many edits the expected version is outdated, request id.
    Edit(usize, u64, u32, u8),
    /// Fields: channel, number of oldest sequences to remove.
    Trim(usize, u64),
    Delete(usize, u64),
    /// Shifts the clock, as a new leader might. Unit: ms.
    ShiftClock(i64),
    Apply(Vec<usize>),
    /// Compacts the index, which may drop the rows of removed messages.
    Compact,
    Crash,
    /// Another node continues from a snapshot.
    MoveToNewNode,
}

fn event() -> impl Strategy<Value = Event> {
    let channel = || 0..CHANNELS;
    prop_oneof![
        200 => (channel(), any::<bool>()).prop_map(|(channel, has_msg_no)| Event::Send(channel, has_msg_no)),
        100 => (0..30_usize).prop_map(Event::Resend),
        400 => (channel(), 1..12_u64, prop_oneof![3 => Just(0), 1 => 1..3_u32], 0..2_u8)
            .prop_map(|(channel, seq, versions_behind, request_hash)| Event::Edit(channel, seq, versions_behind,
                request_hash)),
        30 => (channel(), 0..5_u64).prop_map(|(channel, count)| Event::Trim(channel, count)),
        50 => (channel(), 1..12_u64).prop_map(|(channel, seq)| Event::Delete(channel, seq)),
        30 => (-50..50_i64).prop_map(Event::ShiftClock),
        150 => prop::collection::vec(1..7_usize, 0..4).prop_map(Event::Apply),
        // These events are rare, because they are slow.
        2 => Just(Event::Compact),
        2 => Just(Event::Crash),
        2 => Just(Event::MoveToNewNode),
    ]
}

/// A message in the model. `original` is what its sender would repeat.
#[derive(Debug, Clone)]
struct ModelMessage {
    original: TestMessage,
    payload: Vec<u8>,
    edited: Option<EditInfo>,
}

#[derive(Debug, Clone, Default)]
struct ModelChannel {
    messages: BTreeMap<u64, ModelMessage>,
    last_seq: u64,
    first_seq: u64,
    edited_ms: i64,
}

struct Scenario<'a> {
    harness: &'a mut Harness,
    run_id: u64,
    now_ms: i64,
    channels: [ModelChannel; CHANNELS],
    /// All sent messages in order: channel, message, and the sequence under which it was last stored.
    sent: Vec<(usize, TestMessage, u64)>,
    /// Expected responses, by log index.
    expected: Vec<(u64, EditResult)>,
}

impl Scenario<'_> {
    fn channel_id(&self, channel: usize) -> String {
        format!("e{channel}-{}", self.run_id)
    }

    fn append(&mut self, channel: usize, message: &TestMessage) {
        let mut command = begin_append(TRACK_SENDERS_VERSION, self.now_ms, 0);
        command.put_slice(&encode_batches(&[(&self.channel_id(channel), vec![message.clone()])]));
        self.harness.propose_messages(command.freeze());
    }

    /// The model stores a message.
    fn store(&mut self, channel: usize, message: &TestMessage) -> u64 {
        let model = &mut self.channels[channel];
        model.last_seq += 1;
        model.messages.insert(
            model.last_seq,
            ModelMessage { original: message.clone(), payload: message.payload.clone(), edited: None },
        );
        model.last_seq
    }

    fn step(&mut self, event: &Event) -> Result<(), TestCaseError> {
        match event {
            Event::Send(channel, has_msg_no) => {
                let sent_index = self.sent.len();
                let id =
                    i64::try_from(sent_index + 1 + 1000 * usize::try_from(self.run_id).expect("small")).expect("small");
                let message = TestMessage::new(
                    id,
                    "u",
                    &if *has_msg_no { format!("no{sent_index}") } else { String::new() },
                    &sent_index.to_be_bytes(),
                );
                self.append(*channel, &message);
                let seq = self.store(*channel, &message);
                self.sent.push((*channel, message, seq));
            }
            Event::Resend(sent_index) => {
                let Some((channel, message, seq)) = self.sent.get(*sent_index).cloned() else { return Ok(()) };
                self.append(channel, &message);
                // A trimmed message is stored again as a new one. All others are recognized as duplicates, even after
                // an edit.
                if seq < self.channels[channel].first_seq {
                    self.sent[*sent_index].2 = self.store(channel, &message);
                }
            }
            Event::Edit(channel, seq, versions_behind, request_hash) => {
                self.edit(*channel, *seq, *versions_behind, *request_hash)
            }
            Event::Trim(channel, count) => {
                let id = self.channel_id(*channel);
                let model = &mut self.channels[*channel];
                model.first_seq = (model.first_seq + count).min(model.last_seq + 1);
                model.messages = model.messages.split_off(&model.first_seq);
                let first = model.first_seq;
                self.harness.propose_messages(encode_trims(&[Trim {
                    channel_type: 2,
                    channel_id: &id,
                    first_seq: first,
                    first_time_s: 0,
                }]));
            }
            Event::Delete(channel, seq) => {
                let id = self.channel_id(*channel);
                let model = &mut self.channels[*channel];
                let Some(deleted) = model.messages.remove(seq) else { return Ok(()) };
                self.harness.propose_messages(encode_delete(&Delete {
                    channel_type: 2,
                    channel_id: &id,
                    messages: vec![(*seq, deleted.original.id)],
                }));
            }
            Event::ShiftClock(by_ms) => self.now_ms += by_ms,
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
            Event::MoveToNewNode => {
                self.harness.apply(&[2]);
                self.harness.move_to_new_node();
                self.check()?;
            }
        }
        Ok(())
    }

    fn edit(&mut self, channel: usize, seq: u64, versions_behind: u32, request_hash: u8) {
        let channel_id = self.channel_id(channel);
        let now_ms = self.now_ms;
        let model = &mut self.channels[channel];
        let (original, payload) = match model.messages.get(&seq) {
            Some(modeled) => (modeled.original.clone(), vec![request_hash, u8::try_from(seq).expect("small")]),
            None => (TestMessage::new(1, "u", "", b"gone"), vec![request_hash]),
        };
        let message = TestMessage { payload: payload.clone(), ..original.clone() };
        let row = encode_row(
            now_ms.div_euclid(1000),
            &encode_with_original_hash(&message.as_record(), Some(hash_payload(&original.payload))),
        );
        let modeled = model.messages.get_mut(&seq);
        let last_edit = modeled.as_ref().and_then(|modeled| modeled.edited);
        let version = last_edit.map_or(0, |last_edit| last_edit.version);
        let expected_version = version.saturating_sub(versions_behind);
        let request_hash = request_hash.into();
        let result = match (modeled, last_edit) {
            (None, _) => EditResult::Missing,
            (Some(modeled), _) if expected_version == version => {
                model.edited_ms = now_ms.max(model.edited_ms + 1);
                modeled.payload = payload;
                modeled.edited = Some(EditInfo {
                    version: version + 1,
                    time_ms: model.edited_ms,
                    request_hash,
                    change: pb::MessageChange::Unspecified,
                });
                EditResult::Done { version: version + 1, time_ms: model.edited_ms }
            }
            (_, Some(last_edit)) if expected_version + 1 == version && last_edit.request_hash == request_hash => {
                EditResult::Done { version, time_ms: last_edit.time_ms }
            }
            _ => EditResult::Conflict(version),
        };
        let index = self.harness.propose_messages(encode_edit(&Edit {
            now_ms,
            channel_type: 2,
            channel_id: &channel_id,
            seq,
            expected_version,
            request_hash,
            row: &row,
            change: pb::MessageChange::Unspecified,
        }));
        self.expected.push((index, result));
    }

    fn check(&mut self) -> Result<(), TestCaseError> {
        for (index, expected) in std::mem::take(&mut self.expected) {
            prop_assert_eq!(EditResult::decode(self.harness.response(index)), Ok(expected));
        }
        for channel in 0..CHANNELS {
            let id = self.channel_id(channel);
            let model = &self.channels[channel];
            let request =
                pb::ReadRequest { channel: Some(group_channel(&id)), first: 0, last: 0, limit: 1000, newest: false };
            let read = read_range(&self.harness.db, &request).expect("messages");
            let summarize = |row: &StoredMessage<'_>| {
                (row.message_seq, row.message.message_id, row.message.payload.to_vec(), row.last_edit)
            };
            let stored: Vec<_> =
                StoredMessage::read_all(&read.records).expect("records").iter().map(summarize).collect();
            let summarize_model = |(seq, modeled): (&u64, &ModelMessage)| {
                (*seq, modeled.original.id, modeled.payload.clone(), modeled.edited)
            };
            let mut expected: Vec<_> = model.messages.iter().map(summarize_model).collect();
            prop_assert_eq!(&stored, &expected);

            // The list of edits, page by page.
            expected.retain(|(.., edited)| edited.is_some());
            expected.sort_by_key(|(.., edited)| edited.map(|edited| edited.time_ms));
            let mut listed = Vec::new();
            let mut after_ms = 0;
            loop {
                let request = pb::EditedRequest { channel: Some(group_channel(&id)), after_ms, limit: 2 };
                let page = list_edited(&self.harness.db, &request).expect("edits");
                listed.extend(StoredMessage::read_all(&page.records).expect("records").iter().map(summarize));
                prop_assert!(page.last_ms > after_ms || !page.more, "a page must make progress");
                after_ms = page.last_ms;
                if !page.more {
                    break;
                }
            }
            prop_assert_eq!(listed, expected);
            let newest = list_edited(
                &self.harness.db,
                &pb::EditedRequest { channel: Some(group_channel(&id)), after_ms: 0, limit: 0 },
            )
            .expect("a time");
            prop_assert_eq!((newest.last_ms, newest.count), (model.edited_ms, 0));
        }
        Ok(())
    }
}

#[test]
fn edits_match_the_model_for_any_batching() {
    static NEXT_RUN: AtomicU64 = AtomicU64::new(0);
    let harness = Mutex::new(Harness::new());
    let run_scenario = |events: Vec<Event>| {
        let mut harness = harness.lock();
        let model = ModelChannel { first_seq: 1, ..ModelChannel::default() };
        let mut scenario = Scenario {
            harness: &mut harness,
            run_id: NEXT_RUN.fetch_add(1, Ordering::Relaxed),
            now_ms: 1_000_000,
            channels: [model.clone(), model],
            sent: Vec::new(),
            expected: Vec::new(),
        };
        events.iter().chain([&Event::Apply(vec![5])]).try_for_each(|event| scenario.step(event))
    };
    let config = ProptestConfig::default().clone_with_source_file(file!());
    if let Err(error) = TestRunner::new(config).run(&prop::collection::vec(event(), 1..60), run_scenario) {
        panic!("{error}");
    }
}
