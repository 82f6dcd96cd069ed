//! Tests edits with random sequences of events. The messages and the list of edits must agree with a simple model, for any batch sizes, and
//! after crashes, compactions and moves to another node.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::BufMut;
use parking_lot::Mutex;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use wk_cluster::browse::edited;
use wk_cluster::channel::command::{
    Delete, Edit, EditResult, SENDERS_VERSION, Trim, begin_append, encode_delete, encode_edit, encode_trims,
};
use wk_cluster::channel::read::range;
use wk_link::record::{Edited, Stored, encode_changed, encode_row};
use wk_proto::cluster::v1 as pb;
use wk_store::Cf;
use wk_store::keys::hash_payload;

use super::world::World;
use crate::client::{Text, frames, group};

const CHANNELS: usize = 2;

#[derive(Debug, Clone)]
enum Event {
    /// Channel, and whether the message has a client number.
    Send(usize, bool),
    /// Repeats an earlier message.
    Repeat(usize),
    /// Fields: channel, sequence, by how many edits the expected version is outdated, request id.
    Edit(usize, u64, u32, u8),
    /// Fields: channel, number of oldest sequences to remove.
    Trim(usize, u64),
    Delete(usize, u64),
    /// Shifts the clock, as a new leader might. Unit: ms.
    Clock(i64),
    Apply(Vec<usize>),
    /// Compacts the index, which may drop the rows of removed messages.
    Compact,
    Crash,
    /// Another node continues from a snapshot.
    Move,
}

fn event() -> impl Strategy<Value = Event> {
    let channel = || 0..CHANNELS;
    prop_oneof![
        200 => (channel(), any::<bool>()).prop_map(|(c, numbered)| Event::Send(c, numbered)),
        100 => (0..30_usize).prop_map(Event::Repeat),
        400 => (channel(), 1..12_u64, prop_oneof![3 => Just(0), 1 => 1..3_u32], 0..2_u8).prop_map(|(c, seq, behind, r)| Event::Edit(c, seq, behind, r)),
        30 => (channel(), 0..5_u64).prop_map(|(c, seqs)| Event::Trim(c, seqs)),
        50 => (channel(), 1..12_u64).prop_map(|(c, seq)| Event::Delete(c, seq)),
        30 => (-50..50_i64).prop_map(Event::Clock),
        150 => prop::collection::vec(1..7_usize, 0..4).prop_map(Event::Apply),
        // These events are rare, because they are slow.
        2 => Just(Event::Compact),
        2 => Just(Event::Crash),
        2 => Just(Event::Move),
    ]
}

/// A message in the model. `sent` is the original message, which its sender would repeat.
#[derive(Debug, Clone)]
struct Known {
    sent: Text,
    payload: Vec<u8>,
    edited: Option<Edited>,
}

#[derive(Debug, Clone, Default)]
struct Log {
    messages: BTreeMap<u64, Known>,
    last: u64,
    first: u64,
    edited_ms: i64,
}

struct History<'a> {
    world: &'a mut World,
    run: u64,
    now_ms: i64,
    logs: [Log; CHANNELS],
    /// All sent messages in order: channel, message, and the sequence under which it was last stored.
    sent: Vec<(usize, Text, u64)>,
    /// Expected answers, by log index.
    expected: Vec<(u64, EditResult)>,
}

impl History<'_> {
    fn id(&self, channel: usize) -> String {
        format!("e{channel}-{}", self.run)
    }

    fn append(&mut self, channel: usize, text: &Text) {
        let mut command = begin_append(SENDERS_VERSION, self.now_ms, 0);
        command.put_slice(&frames(&[(&self.id(channel), vec![text.clone()])]));
        self.world.append(command.freeze());
    }

    /// The model stores a message.
    fn store(&mut self, channel: usize, text: &Text) -> u64 {
        let log = &mut self.logs[channel];
        log.last += 1;
        log.messages.insert(log.last, Known { sent: text.clone(), payload: text.payload.clone(), edited: None });
        log.last
    }

    fn step(&mut self, event: &Event) -> Result<(), TestCaseError> {
        match event {
            Event::Send(channel, numbered) => {
                let number = self.sent.len();
                let id = i64::try_from(number + 1 + 1000 * usize::try_from(self.run).expect("small")).expect("small");
                let text = Text::new(id, "u", &if *numbered { format!("no{number}") } else { String::new() }, &number.to_be_bytes());
                self.append(*channel, &text);
                let seq = self.store(*channel, &text);
                self.sent.push((*channel, text, seq));
            }
            Event::Repeat(number) => {
                let Some((channel, text, seq)) = self.sent.get(*number).cloned() else { return Ok(()) };
                self.append(channel, &text);
                // A trimmed message is stored again as a new one. All others are recognized as duplicates, even after an edit.
                if seq < self.logs[channel].first {
                    self.sent[*number].2 = self.store(channel, &text);
                }
            }
            Event::Edit(channel, seq, behind, request) => self.edit(*channel, *seq, *behind, *request),
            Event::Trim(channel, seqs) => {
                let (id, log) = (self.id(*channel), &mut self.logs[*channel]);
                log.first = (log.first + seqs).min(log.last + 1);
                log.messages = log.messages.split_off(&log.first);
                let first = log.first;
                self.world.append(encode_trims(&[Trim { kind: 2, id: &id, first, first_s: 0 }]));
            }
            Event::Delete(channel, seq) => {
                let (id, log) = (self.id(*channel), &mut self.logs[*channel]);
                let Some(gone) = log.messages.remove(seq) else { return Ok(()) };
                self.world.append(encode_delete(&Delete { kind: 2, id: &id, messages: vec![(*seq, gone.sent.id)] }));
            }
            Event::Clock(by_ms) => self.now_ms += by_ms,
            Event::Apply(cuts) => {
                self.world.apply(cuts);
                self.check()?;
            }
            Event::Compact => {
                self.world.flush();
                self.world.db.compact(Cf::Idx, &[], &[u8::MAX; 3]);
            }
            Event::Crash => {
                self.world.crash();
                self.world.apply(&[3, 1]);
                self.check()?;
            }
            Event::Move => {
                self.world.apply(&[2]);
                self.world.hand_over();
                self.check()?;
            }
        }
        Ok(())
    }

    fn edit(&mut self, channel: usize, seq: u64, behind: u32, request: u8) {
        let id = self.id(channel);
        let now_ms = self.now_ms;
        let log = &mut self.logs[channel];
        let (sent, payload) = match log.messages.get(&seq) {
            Some(known) => (known.sent.clone(), vec![request, u8::try_from(seq).expect("small")]),
            None => (Text::new(1, "u", "", b"gone"), vec![request]),
        };
        let text = Text { payload: payload.clone(), ..sent.clone() };
        let row = encode_row(now_ms.div_euclid(1000), &encode_changed(&text.message(), Some(hash_payload(&sent.payload))));
        let known = log.messages.get_mut(&seq);
        let last = known.as_ref().and_then(|known| known.edited);
        let version = last.map_or(0, |last| last.version);
        let (expected, request) = (version.saturating_sub(behind), request.into());
        let result = match (known, last) {
            (None, _) => EditResult::Missing,
            (Some(known), _) if expected == version => {
                log.edited_ms = now_ms.max(log.edited_ms + 1);
                known.payload = payload;
                known.edited =
                    Some(Edited { version: version + 1, time_ms: log.edited_ms, request, change: pb::MessageChange::Unspecified });
                EditResult::Done { version: version + 1, time_ms: log.edited_ms }
            }
            (_, Some(last)) if expected + 1 == version && last.request == request => EditResult::Done { version, time_ms: last.time_ms },
            _ => EditResult::Conflict(version),
        };
        let index = self.world.append(encode_edit(&Edit {
            now_ms,
            kind: 2,
            id: &id,
            seq,
            expected,
            request,
            row: &row,
            change: pb::MessageChange::Unspecified,
        }));
        self.expected.push((index, result));
    }

    fn check(&mut self) -> Result<(), TestCaseError> {
        for (index, expected) in std::mem::take(&mut self.expected) {
            prop_assert_eq!(EditResult::read(self.world.answer(index)), Ok(expected));
        }
        for channel in 0..CHANNELS {
            let (id, log) = (self.id(channel), &self.logs[channel]);
            let request = pb::ReadRequest { channel: Some(group(&id)), first: 0, last: 0, limit: 1000, newest: false };
            let read = range(&self.world.db, &request).expect("messages");
            let seen = |row: &Stored<'_>| (row.message_seq, row.message.message_id, row.message.payload.to_vec(), row.edited);
            let stored: Vec<_> = Stored::read_all(&read.records).expect("records").iter().map(seen).collect();
            let known = |(seq, known): (&u64, &Known)| (*seq, known.sent.id, known.payload.clone(), known.edited);
            let mut expected: Vec<_> = log.messages.iter().map(known).collect();
            prop_assert_eq!(&stored, &expected);

            // The list of edits, page by page.
            expected.retain(|(.., edited)| edited.is_some());
            expected.sort_by_key(|(.., edited)| edited.map(|edited| edited.time_ms));
            let (mut listed, mut after_ms) = (Vec::new(), 0);
            loop {
                let request = pb::EditedRequest { channel: Some(group(&id)), after_ms, limit: 2 };
                let page = edited(&self.world.db, &request).expect("edits");
                listed.extend(Stored::read_all(&page.records).expect("records").iter().map(seen));
                prop_assert!(page.last_ms > after_ms || !page.more, "a page must make progress");
                after_ms = page.last_ms;
                if !page.more {
                    break;
                }
            }
            prop_assert_eq!(listed, expected);
            let newest = edited(&self.world.db, &pb::EditedRequest { channel: Some(group(&id)), after_ms: 0, limit: 0 }).expect("a time");
            prop_assert_eq!((newest.last_ms, newest.count), (log.edited_ms, 0));
        }
        Ok(())
    }
}

#[test]
fn edited_messages_are_the_same_wherever_batches_begin() {
    static RUNS: AtomicU64 = AtomicU64::new(0);
    let world = Mutex::new(World::new());
    let run = |events: Vec<Event>| {
        let (mut world, log) = (world.lock(), Log { first: 1, ..Log::default() });
        let mut history = History {
            world: &mut world,
            run: RUNS.fetch_add(1, Ordering::Relaxed),
            now_ms: 1_000_000,
            logs: [log.clone(), log],
            sent: Vec::new(),
            expected: Vec::new(),
        };
        events.iter().chain([&Event::Apply(vec![5])]).try_for_each(|event| history.step(event))
    };
    let config = ProptestConfig::default().clone_with_source_file(file!());
    if let Err(error) = TestRunner::new(config).run(&prop::collection::vec(event(), 1..60), run) {
        panic!("{error}");
    }
}
