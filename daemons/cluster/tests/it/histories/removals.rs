//! Tests trimming and deletion of messages with random sequences of events. Conversations and the detection of duplicates must agree with
//! the model, for any batch sizes, and after crashes and compactions.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::BufMut;
use parking_lot::Mutex;
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use wk_cluster::channel::command::{Delete, SENDERS_VERSION, Trim, begin_append, encode_delete, encode_trims};
use wk_cluster::channel::heads::recent;
use wk_cluster::shard::command::Command;
use wk_link::record::Stored;
use wk_proto::cluster::v1 as pb;
use wk_store::{Batch, Cf};
use wk_testkit::model::Model;
use wk_types::{ChannelKey, ChannelType};

use super::world::World;
use crate::client::{Text, frames};

const USERS: usize = 3;
const CHANNELS: usize = 2;

#[derive(Debug, Clone)]
enum Event {
    /// Channel and writer.
    Send(usize, usize),
    /// Repeats an earlier message.
    Repeat(usize),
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
    let (channel, user) = (0..CHANNELS, 0..USERS);
    prop_oneof![
        300 => (channel.clone(), user.clone()).prop_map(|(c, u)| Event::Send(c, u)),
        150 => (0..30_usize).prop_map(Event::Repeat),
        80 => (channel.clone(), user.clone(), 0..4_u32).prop_map(|(c, u, left)| Event::Read(c, u, left)),
        30 => (channel.clone(), user).prop_map(|(c, u)| Event::Hide(c, u)),
        60 => (channel.clone(), 0..12_u32).prop_map(|(c, seqs)| Event::Trim(c, seqs)),
        80 => (channel, prop::collection::vec(1..15_u32, 1..4)).prop_map(|(c, seqs)| Event::Delete(c, seqs)),
        150 => prop::collection::vec(1..5_usize, 0..4).prop_map(Event::Apply),
        // These events are rare, because they are slow.
        2 => Just(Event::Compact),
        2 => Just(Event::Crash),
    ]
}

struct History<'a> {
    world: &'a mut World,
    model: Model,
    run: u64,
    /// Injects a bug: a trim removes messages, but does not update the first sequence in the row of the channel.
    without_floor: bool,
    /// All sent messages in order: channel, message, and the sequence under which it was last stored.
    sent: Vec<(usize, Text, u32)>,
    /// First sequence that is kept.
    first: [u32; CHANNELS],
}

impl History<'_> {
    fn uid(&self, user: usize) -> String {
        format!("u{user}-{}", self.run)
    }

    fn channel(&self, channel: usize) -> ChannelKey {
        ChannelKey::new(format!("c{channel}-{}", self.run), ChannelType::GROUP)
    }

    fn reference(&self, channel: usize) -> pb::ChannelRef {
        pb::ChannelRef { id: self.channel(channel).id.to_string(), r#type: 2 }
    }

    fn append(&mut self, channel: usize, text: &Text) {
        let mut command = begin_append(SENDERS_VERSION, 1000 * i64::try_from(self.sent.len()).expect("few"), 0);
        command.put_slice(&frames(&[(&self.channel(channel).id, vec![text.clone()])]));
        self.world.append(command.freeze());
    }

    fn change(&mut self, channel: usize, user: usize, change: pb::ConversationChange) {
        let (uid, kinds) = (self.uid(user), pb::Kinds::Chat.into());
        let change = pb::ConversationChange { uid: uid.clone(), channel: Some(self.reference(channel)), kinds, ..change };
        let commands = vec![pb::Command { routing_id: uid, change: Some(pb::command::Change::Conversation(change)) }];
        self.world.change(Command { now_ms: 1, request: pb::ProposeRequest { commands } }.encode());
    }

    fn step(&mut self, event: &Event) -> Result<(), TestCaseError> {
        match event {
            Event::Send(channel, user) => {
                let number = self.sent.len();
                let name = if number.is_multiple_of(3) { String::new() } else { format!("no{number}") };
                let id = i64::try_from(number + 1 + 1000 * usize::try_from(self.run).expect("small")).expect("small");
                let text = Text::new(id, &self.uid(*user), &name, &number.to_be_bytes());
                self.append(*channel, &text);
                self.model.send(&self.channel(*channel), &text.from);
                self.sent.push((*channel, text, self.model.last(&self.channel(*channel))));
            }
            Event::Repeat(number) => {
                let Some((channel, text, seq)) = self.sent.get(*number).cloned() else { return Ok(()) };
                self.append(channel, &text);
                // A trimmed message is stored again as a new one. An individually deleted message is still recognised as a duplicate.
                if seq < self.first[channel] {
                    self.model.send(&self.channel(channel), &text.from);
                    self.sent[*number].2 = self.model.last(&self.channel(channel));
                }
            }
            Event::Read(channel, user, left) => {
                let last = self.model.last(&self.channel(*channel));
                let left = *left.min(&last);
                let how = pb::How::Change.into();
                self.change(*channel, *user, pb::ConversationChange { read: Some(last - left), how, ..Default::default() });
                self.model.read(&self.uid(*user), &self.channel(*channel), left);
            }
            Event::Hide(channel, user) => {
                let deleted = Some(self.model.last(&self.channel(*channel)));
                self.change(*channel, *user, pb::ConversationChange { deleted, how: pb::How::Change.into(), ..Default::default() });
                self.model.delete(&self.uid(*user), &self.channel(*channel));
            }
            Event::Trim(channel, seqs) => self.trim(*channel, *seqs),
            Event::Delete(channel, seqs) => self.delete(*channel, seqs),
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
        }
        Ok(())
    }

    fn trim(&mut self, channel: usize, seqs: u32) {
        let key = self.channel(channel);
        let first = (self.first[channel] + seqs).min(self.model.last(&key) + 1);
        if self.without_floor {
            self.world.apply(&[]);
            let log = pb::HeadOf { channel: Some(self.reference(channel)), ..Default::default() };
            let found = recent(&self.world.db, &pb::RecentRequest { channels: vec![log], limit: 1000 }).expect("messages");
            let mut batch = Batch::new();
            for row in Stored::read_all(&found.channels[0].records).expect("records").iter().filter(|row| row.message_seq < first.into()) {
                let (bucket, number) = (wk_types::Bucket::of(&key.id), self.number(&key));
                batch.delete(Cf::Msg, wk_store::keys::msg(bucket, number, row.message_seq));
            }
            self.world.db.write(&batch).expect("a write");
        } else {
            self.world.append(encode_trims(&[Trim { kind: 2, id: &key.id, first: first.into(), first_s: 0 }]));
        }
        self.first[channel] = first;
        self.model.clear(&key, first);
    }

    fn number(&self, channel: &ChannelKey) -> wk_store::ChannelNumber {
        let key = wk_store::keys::chan(wk_types::Bucket::of(&channel.id), 2, channel.id.as_bytes());
        let row = self.world.db.get(Cf::Chan, key).expect("a read").expect("a channel");
        wk_store::ChannelNumber(wk_cluster::channel::rows::ChanRow::decode(&row).expect("a row").number)
    }

    fn delete(&mut self, channel: usize, seqs: &[u32]) {
        let key = self.channel(channel);
        // Only delete sequences between the first and the last message, as a backend would.
        let there = |seq: &&u32| **seq >= self.first[channel] && **seq <= self.model.last(&key);
        let id =
            |seq: &u32| self.sent.iter().rfind(|(of, _, at)| (of, at) == (&channel, seq)).map(|(_, text, _)| (u64::from(*seq), text.id));
        let messages: Vec<(u64, i64)> = seqs.iter().filter(there).filter_map(id).collect();
        self.world.append(encode_delete(&Delete { kind: 2, id: &key.id, messages: messages.clone() }));
        messages.iter().for_each(|(seq, _)| self.model.remove(&key, u32::try_from(*seq).expect("small")));
    }

    /// Compares what each user sees with the model, using the same queries as the api.
    fn check(&self) -> Result<(), TestCaseError> {
        for user in 0..USERS {
            let uid = self.uid(user);
            let expected = self.model.conversations(&uid);
            for channel in 0..CHANNELS {
                let key = pb::ConversationKey { uid: uid.clone(), channel: Some(self.reference(channel)) };
                let row =
                    wk_cluster::shard::read::conversation(&self.world.db, &key).expect("a conversation").expect("everybody is a member");
                let log = pb::HeadOf {
                    channel: key.channel,
                    uid: uid.clone(),
                    floor: row.deleted,
                    counted: Some(row.read.max(row.deleted)),
                    ..Default::default()
                };
                let found = recent(&self.world.db, &pb::RecentRequest { channels: vec![log], limit: 1000 }).expect("messages");
                let head = found.channels[0].head.expect("a head");
                let floor = row.read.max(row.deleted).max(head.own).max(head.first.saturating_sub(1));
                let unread = head.last.saturating_sub(floor).saturating_sub(head.gone);
                let records = Stored::read_all(&found.channels[0].records).expect("records");
                let mut messages: Vec<u32> = records.iter().map(|row| u32::try_from(row.message_seq).expect("small")).collect();
                messages.reverse();
                let seen = expected.iter().find(|seen| seen.channel == self.channel(channel));
                let seen = seen.map_or((0, vec![]), |seen| (seen.unread, seen.messages.clone()));
                prop_assert_eq!((unread, messages), seen, "{} of {}", self.channel(channel).id, uid);
                prop_assert_eq!(head.last, self.model.last(&self.channel(channel)));
            }
        }
        Ok(())
    }
}

fn run(world: &Mutex<World>, events: &[Event], without_floor: bool) -> Result<(), TestCaseError> {
    static RUNS: AtomicU64 = AtomicU64::new(0);
    let mut history = History {
        world: &mut world.lock(),
        model: Model::default(),
        run: RUNS.fetch_add(1, Ordering::Relaxed),
        without_floor,
        sent: Vec::new(),
        first: [1; CHANNELS],
    };
    for (channel, user) in (0..CHANNELS).flat_map(|channel| (0..USERS).map(move |user| (channel, user))) {
        history.change(channel, user, pb::ConversationChange { how: pb::How::Join.into(), ..Default::default() });
        history.model.join(&history.uid(user), &history.channel(channel));
    }
    events.iter().chain([&Event::Apply(vec![7])]).try_for_each(|event| history.step(event))
}

fn histories() -> impl Strategy<Value = Vec<Event>> {
    prop::collection::vec(event(), 1..60)
}

#[test]
fn what_is_gone_shows_nowhere_and_comes_back_only_as_it_should() {
    let world = Mutex::new(World::new());
    let config = ProptestConfig::with_cases(ProptestConfig::default().cases / 2).clone_with_source_file(file!());
    if let Err(error) = TestRunner::new(config).run(&histories(), |events| run(&world, &events, false)) {
        panic!("{error}");
    }
}

#[test]
fn a_trim_without_floor_is_found() {
    let world = Mutex::new(World::new());
    let mut runner = TestRunner::deterministic();
    let mut history = || histories().new_tree(&mut runner).expect("a history").current();
    assert!((0..200).any(|_| run(&world, &history(), true).is_err()));
}
