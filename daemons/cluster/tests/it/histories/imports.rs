//! Tests imports with random sequences of events, while clients write to the same channels. Every answer must agree with a simple model.
//! The events include crashes, repeated requests, moves to another node, and restores of a backup.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{BufMut, BytesMut};
use parking_lot::Mutex;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use wk_cluster::channel::command::{
    ChannelResult, Delete, Import, SENDERS_VERSION, StoredAt, Trim, begin_append, encode_delete, encode_import, encode_trims, read_imported,
};
use wk_cluster::channel::heads::recent;
use wk_cluster::error::Refusal;
use wk_cluster::retention::plan::Look;
use wk_cluster::retention::{Limits, Settings};
use wk_link::codec::Reader;
use wk_link::record::{Stored, encode_row};
use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, GroupId, keys};
use wk_types::Bucket;

use super::world::{GAP, World};
use crate::client::{Text, frames, group};

const USERS: usize = 3;
const CHANNELS: usize = 2;
/// Number of messages that the retention limit keeps.
const KEPT: usize = 3;

#[derive(Debug, Clone)]
enum Event {
    /// Channel and writer.
    Send(usize, usize),
    /// Repeats a message that was sent or imported earlier.
    Repeat(usize),
    /// Fields: channel, the old messages (each with its distance to the previous sequence, and its sender), whether the channel stays
    /// claimed.
    Import(usize, Vec<(u32, usize)>, bool),
    /// Repeats an earlier import request.
    Again(usize),
    /// Fields: channel, number of oldest sequences to remove.
    Trim(usize, u32),
    /// Fields: channel, position of the message to delete.
    Delete(usize, usize),
    Apply(Vec<usize>),
    Move,
    Crash,
    /// Makes a backup, sends these messages (channel and sender), and then restores the backup, which loses them.
    Lose(Vec<(usize, usize)>),
}

fn event() -> impl Strategy<Value = Event> {
    let (channel, user) = (0..CHANNELS, 0..USERS);
    let lost = prop::collection::vec((channel.clone(), user.clone()), 0..5);
    let old = prop::collection::vec((prop_oneof![3 => Just(1_u32), 1 => 2..90_u32], user.clone()), 0..5);
    prop_oneof![
        200 => (channel.clone(), user).prop_map(|(c, u)| Event::Send(c, u)),
        100 => (0..30_usize).prop_map(Event::Repeat),
        200 => (channel.clone(), old, any::<bool>()).prop_map(|(c, old, more)| Event::Import(c, old, more)),
        100 => (0..15_usize).prop_map(Event::Again),
        60 => (channel.clone(), 0..60_u32).prop_map(|(c, seqs)| Event::Trim(c, seqs)),
        60 => (channel.clone(), 0..9_usize).prop_map(|(c, at)| Event::Delete(c, at)),
        150 => prop::collection::vec(1..5_usize, 0..4).prop_map(Event::Apply),
        // These events are rare, because they are slow.
        1 => Just(Event::Move),
        2 => Just(Event::Crash),
        1 => lost.prop_map(Event::Lose),
    ]
}

/// Model of a channel.
#[derive(Debug, Clone, Default)]
struct Log {
    /// Id, sender and time (in seconds) of each message, by sequence.
    messages: BTreeMap<u32, (i64, usize, i64)>,
    /// First sequence that is kept.
    first: u32,
    /// Sequence and id of the newest message.
    last: (u32, i64),
    /// Newest message of each user.
    own: [u32; USERS],
    claimed: bool,
    /// Number of restores since the last message was sent to this channel.
    restores: u32,
}

impl Log {
    fn put(&mut self, seq: u32, sent: &Sent) {
        if self.first > self.last.0 {
            self.first = seq;
        }
        self.messages.insert(seq, (sent.text.id, sent.user, sent.second));
        (self.last, self.own[sent.user]) = ((seq, sent.text.id), seq);
    }
}

/// A message, and where it was stored last.
#[derive(Debug, Clone)]
struct Sent {
    channel: usize,
    user: usize,
    text: Text,
    second: i64,
    seq: u32,
}

/// An import request. `old` has the original sequence of each message, and its index in [`History::sent`].
#[derive(Debug, Clone)]
struct Request {
    channel: usize,
    after: (u32, i64),
    old: Vec<(u32, usize)>,
    more: bool,
}

#[derive(Debug)]
enum Answer {
    Append(ChannelResult),
    Import(pb::ImportReply),
}

struct History<'a> {
    world: &'a mut World,
    run: u64,
    logs: [Log; CHANNELS],
    sent: Vec<Sent>,
    requests: Vec<Request>,
    /// Expected answers, by log index.
    expected: Vec<(u64, Answer)>,
}

impl History<'_> {
    fn uid(&self, user: usize) -> String {
        format!("u{user}-{}", self.run)
    }

    fn id(&self, channel: usize) -> String {
        format!("import{channel}-{}", self.run)
    }

    /// Creates a new message.
    fn message(&self, channel: usize, user: usize) -> Sent {
        let number = self.sent.len();
        let id = i64::try_from(self.run).expect("small") * 1000 + i64::try_from(number).expect("small") + 1;
        let name = if number.is_multiple_of(3) { String::new() } else { format!("no{number}") };
        // Times of old messages sometimes go backwards.
        let second = 1000 + 2 * (id % 1000) - id * id % 7;
        Sent { channel, user, text: Text::new(id, &self.uid(user), &name, b"x"), second, seq: 0 }
    }

    /// Sends a message. If it was stored before, `known` is its index in [`History::sent`].
    fn append(&mut self, sent: Sent, known: Option<usize>) {
        let mut command = begin_append(SENDERS_VERSION, sent.second * 1000, 0);
        command.put_slice(&frames(&[(&self.id(sent.channel), vec![sent.text.clone()])]));
        let (index, log) = (self.world.append(command.freeze()), &mut self.logs[sent.channel]);
        let duplicate = known.is_some() && sent.seq >= log.first;
        if log.claimed && !duplicate {
            self.expected.push((index, Answer::Append(ChannelResult::Refused(Refusal::importing()))));
            return;
        }
        let seq = if duplicate { sent.seq } else { log.last.0 + log.restores * GAP + 1 };
        let stored = StoredAt { message_id: sent.text.id, seq: seq.into(), duplicate };
        let result = ChannelResult::Stored { timestamp_s: sent.second, messages: vec![stored] };
        self.expected.push((index, Answer::Append(result)));
        if !duplicate {
            log.put(seq, &sent);
            log.restores = 0;
            let sent = Sent { seq, ..sent };
            match known {
                Some(number) => self.sent[number] = sent,
                None => self.sent.push(sent),
            }
        }
    }

    fn import(&mut self, request: &Request) {
        let mut records = BytesMut::new();
        for (seq, number) in &request.old {
            let Sent { text, second, .. } = &self.sent[*number];
            Stored::encode_from_row(&mut records, (*seq).into(), &encode_row(*second, &text.encode()));
        }
        let (id, (after_seq, after_id)) = (self.id(request.channel), request.after);
        let import = Import { kind: 2, id: &id, after_seq: after_seq.into(), after_id, more: request.more, records: &records };
        let index = self.world.append(encode_import(&import));
        let (restores, log) = (self.world.restores, &mut self.logs[request.channel]);
        let mut done = log.last == request.after;
        if done {
            log.claimed = request.more;
            for (seq, number) in &request.old {
                self.sent[*number].seq = *seq;
                log.put(*seq, &self.sent[*number]);
                // Clients of the old server may also know newer messages, so the gap after a restore applies to imported channels too.
                log.restores = restores;
            }
        } else if let Some((seq, number)) = request.old.last() {
            done = self.sent[*number].seq == *seq && *seq >= log.first;
        }
        let (last_seq, last_id) = log.last;
        self.expected.push((index, Answer::Import(pb::ImportReply { done, last_seq, last_id })));
    }

    fn step(&mut self, event: &Event) -> Result<(), TestCaseError> {
        match event {
            Event::Send(channel, user) => self.append(self.message(*channel, *user), None),
            Event::Repeat(number) => {
                if let Some(sent) = self.sent.get(*number).cloned() {
                    self.append(sent, Some(*number));
                }
            }
            Event::Import(channel, steps, more) => {
                let after = self.logs[*channel].last;
                let (mut seq, mut old) = (after.0, Vec::new());
                for (step, user) in steps {
                    seq += step;
                    old.push((seq, self.sent.len()));
                    self.sent.push(self.message(*channel, *user));
                }
                let request = Request { channel: *channel, after, old, more: *more };
                self.import(&request);
                self.requests.push(request);
            }
            Event::Again(number) => {
                if let Some(request) = self.requests.get(*number).cloned() {
                    self.import(&request);
                }
            }
            Event::Trim(channel, seqs) => {
                let (id, log) = (self.id(*channel), &mut self.logs[*channel]);
                log.first = (log.first + seqs).min(log.last.0 + 1);
                log.messages = log.messages.split_off(&log.first);
                let first = log.first.into();
                self.world.append(encode_trims(&[Trim { kind: 2, id: &id, first, first_s: 0 }]));
            }
            Event::Delete(channel, at) => {
                let (id, log) = (self.id(*channel), &mut self.logs[*channel]);
                let Some(seq) = log.messages.keys().nth(*at).copied() else { return Ok(()) };
                let (message_id, ..) = log.messages.remove(&seq).expect("it is there");
                self.world.append(encode_delete(&Delete { kind: 2, id: &id, messages: vec![(seq.into(), message_id)] }));
            }
            Event::Apply(cuts) => {
                self.world.apply(cuts);
                self.check()?;
            }
            Event::Move => {
                self.world.apply(&[2]);
                self.world.hand_over();
                self.check()?;
            }
            Event::Crash => {
                self.world.crash();
                self.world.apply(&[3, 1]);
                self.check()?;
            }
            Event::Lose(messages) => {
                self.step(&Event::Apply(Vec::new()))?;
                let saved = self.world.backup();
                let logs = self.logs.clone();
                let sent = self.sent.clone();
                messages.iter().for_each(|(channel, user)| self.append(self.message(*channel, *user), None));
                self.step(&Event::Apply(Vec::new()))?;
                let known = std::mem::replace(&mut self.logs, logs).map(|log| log.last.0);
                self.sent = sent;
                self.world.restore(&saved);
                for (log, known) in self.logs.iter_mut().zip(known) {
                    log.restores += 1;
                    prop_assert!(log.last.0 + log.restores * GAP >= known, "a client would miss the next message");
                }
            }
        }
        Ok(())
    }

    fn check(&mut self) -> Result<(), TestCaseError> {
        for (index, expected) in std::mem::take(&mut self.expected) {
            let answer = self.world.answer(index);
            let is_new = match expected {
                Answer::Append(expected) => {
                    let result = ChannelResult::read(&mut Reader::new(answer)).expect("a result");
                    prop_assert_eq!(&result, &expected);
                    matches!(&expected, ChannelResult::Stored { messages, .. } if !messages[0].duplicate)
                }
                Answer::Import(expected) => {
                    prop_assert_eq!(read_imported(answer), Ok(expected));
                    false
                }
            };
            let journal = self.world.db.get(Cf::Jrnl, keys::jrnl(GroupId(2), index)).expect("a read");
            prop_assert_eq!(journal.is_some(), is_new, "only what was sent here is delivered");
        }
        (0..CHANNELS).try_for_each(|channel| self.check_channel(channel))
    }

    fn check_channel(&self, channel: usize) -> Result<(), TestCaseError> {
        let (id, log) = (self.id(channel), &self.logs[channel]);
        for (user, floor) in (0..USERS).zip([0, log.last.0 / 2, log.last.0.saturating_sub(5)]) {
            let of = pb::HeadOf { channel: Some(group(&id)), uid: self.uid(user), floor, ..Default::default() };
            let found = recent(&self.world.db, &pb::RecentRequest { channels: vec![of], limit: 1000 }).expect("messages");
            let (head, records) = (found.channels[0].head.expect("a head"), Stored::read_all(&found.channels[0].records).expect("records"));
            let rows: Vec<_> = records.iter().map(|row| (row.message_seq, row.message.message_id, row.timestamp_s)).collect();
            let behind = |seq: u32| log.messages.range(seq + 1..);
            prop_assert_eq!(rows, behind(floor).map(|(seq, (id, _, second))| (u64::from(*seq), *id, *second)).collect::<Vec<_>>());
            prop_assert_eq!((head.last, head.own), (log.last.0, log.own[user]));
            let floor = floor.max(head.own).max(head.first.saturating_sub(1));
            let unread = head.last.saturating_sub(floor).saturating_sub(head.gone);
            prop_assert_eq!(usize::try_from(unread).expect("few"), behind(floor).count(), "unread of {} in {}", user, id);
        }
        let limits = Limits { count: Some(KEPT as u64), ..Limits::default() };
        let settings = Settings { types: [(2, limits)].into(), ..Settings::default() };
        let look = Look { settings, pressure_s: None, now_s: 4_000_000_000, before_s: 4_000_000_000 };
        let due = look.bucket(&self.world.db, Bucket::of(&id)).expect("a bucket");
        let first = due.iter().find(|due| due.channel.id == id).map(|due| due.first);
        let kept = log.messages.keys().rev().nth(KEPT - 1).filter(|seq| **seq > log.first && !log.claimed);
        prop_assert_eq!(first, kept.map(|seq| u64::from(*seq)), "a limit keeps messages, not sequences");
        Ok(())
    }
}

#[test]
fn old_messages_come_once_and_are_what_they_were() {
    static RUNS: AtomicU64 = AtomicU64::new(0);
    let world = Mutex::new(World::new());
    let run = |events: Vec<Event>| {
        let mut world = world.lock();
        let log = Log { first: 1, restores: world.restores, ..Log::default() };
        let mut history = History {
            world: &mut world,
            run: RUNS.fetch_add(1, Ordering::Relaxed),
            logs: [log.clone(), log],
            sent: Vec::new(),
            requests: Vec::new(),
            expected: Vec::new(),
        };
        events.iter().chain([&Event::Apply(vec![7])]).try_for_each(|event| history.step(event))
    };
    // Run fewer cases, because these histories open new databases, which makes them about ten times slower.
    let config = ProptestConfig::with_cases(ProptestConfig::default().cases / 8).clone_with_source_file(file!());
    if let Err(error) = TestRunner::new(config).run(&prop::collection::vec(event(), 1..60), run) {
        panic!("{error}");
    }
}
