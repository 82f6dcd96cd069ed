//! Tests conversations with random sequences of events, called *histories*. The state machines must agree with a simple model. Each run
//! generates a few hundred new histories; set `PROPTEST_CASES=10000` for more.

mod edits;
mod imports;
mod model;
mod removals;
mod streams;
mod world;

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::BufMut;
use parking_lot::Mutex;
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use wk_cluster::channel::command::{SENDERS_VERSION, VERSION, begin_append};
use wk_cluster::channel::heads::{head, recent};
use wk_cluster::shard::command::Command;
use wk_cluster::shard::{keys, read};
use wk_link::record::{ChannelBatch, Stored};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change as C;
use wk_store::{Batch, Cf};
use wk_types::ChannelType;

use crate::client::Text;
use model::{Debt, Model, Position};
use world::World;

const USERS: usize = 5;
/// Number of senders, including the users. It is more than the row of a channel can hold.
const WRITERS: usize = 8;
const DEVICES: usize = 2;
const CHANNELS: [(&str, ChannelType); 6] = [
    ("pair@of", ChannelType::PERSON),
    ("group", ChannelType::GROUP),
    ("visitor|shop", ChannelType::CUSTOMER_SERVICE),
    ("temporary", ChannelType::TEMP),
    ("data", ChannelType::DATA),
    ("ann@bot", ChannelType::AGENT),
];

/// An injected bug that the tests must find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// A position is overwritten instead of merged.
    Put,
    /// A user's own messages count as unread.
    OwnCounts,
    /// An offer replaces the previous one.
    OfferOverwrites,
}

#[derive(Debug, Clone)]
enum Event {
    /// Sends a message. Fields: channel, sender, whether it is a command.
    Send(usize, usize, bool),
    /// Repeats the newest message of a channel.
    Repeat(usize),
    /// Creates a missing conversation, as a worker does for a first message. Fields: channel, user, whether the message is a command.
    First(usize, usize, bool),
    /// Changes a member list. Fields: channel, user, true to join or false to leave.
    List(usize, usize, bool),
    /// The owner of the channel pays this many debts.
    Pay(usize),
    /// Marks messages as read. Fields: channel, user, number of messages that stay unread.
    Read(usize, usize, u32),
    Delete(usize, usize),
    /// A device receives a command. Fields: channel, user, number of newer commands.
    Receive(usize, usize, u32),
    /// Fetches offline commands. Fields: user, device, maximum number.
    Sync(usize, usize, usize),
    Ack(usize, usize),
    /// The log is applied in batches of these sizes.
    Apply(Vec<usize>),
    Flush,
    Crash,
}

fn event() -> impl Strategy<Value = Event> {
    let (channel, user) = (0..CHANNELS.len(), 0..USERS);
    let place = (channel.clone(), user);
    // One user fetches most commands, so that requests of this user's devices overlap.
    let fetcher = prop_oneof![3 => Just(0), 1 => 0..USERS];
    prop_oneof![
        300 => (channel.clone(), 0..WRITERS, prop::bool::weighted(0.4)).prop_map(|(c, w, command)| Event::Send(c, w, command)),
        30 => channel.prop_map(Event::Repeat),
        70 => (place.clone(), any::<bool>()).prop_map(|((c, u), command)| Event::First(c, u, command)),
        150 => (place.clone(), prop::bool::weighted(0.7)).prop_map(|((c, u), joins)| Event::List(c, u, joins)),
        80 => (1..4_usize).prop_map(Event::Pay),
        90 => (place.clone(), 0..4_u32).prop_map(|((c, u), left)| Event::Read(c, u, left)),
        30 => place.clone().prop_map(|(c, u)| Event::Delete(c, u)),
        30 => (place, 0..3_u32).prop_map(|((c, u), left)| Event::Receive(c, u, left)),
        150 => (fetcher.clone(), 0..DEVICES, 1..6_usize).prop_map(|(u, device, limit)| Event::Sync(u, device, limit)),
        150 => (fetcher, 0..DEVICES).prop_map(|(u, device)| Event::Ack(u, device)),
        120 => prop::collection::vec(1..5_usize, 0..4).prop_map(Event::Apply),
        // These events are rare, because they are slow.
        1 => Just(Event::Flush),
        1 => Just(Event::Crash),
    ]
}

struct History<'a> {
    world: &'a mut World,
    model: Model,
    run: u64,
    next_id: i64,
    fault: Option<Fault>,
    /// Log index of each debt.
    owed: Vec<u64>,
    /// Sequence that each device will acknowledge.
    devices: [[u32; DEVICES]; USERS],
    /// Newest message of each channel, for repetitions.
    newest: [Option<(Text, bool)>; CHANNELS.len()],
}

impl History<'_> {
    fn uid(&self, user: usize) -> String {
        format!("u{user}-{}", self.run)
    }

    fn channel(&self, channel: usize, command: bool) -> pb::ChannelRef {
        let (name, kind) = CHANNELS[channel];
        pb::ChannelRef { id: format!("{name}-{}{}", self.run, if command { "____cmd" } else { "" }), r#type: u32::from(kind.0) }
    }

    fn propose(&mut self, routing_id: String, changes: Vec<C>) -> u64 {
        let command = |change| pb::Command { routing_id: routing_id.clone(), change: Some(change) };
        let request = pb::ProposeRequest { commands: changes.into_iter().map(command).collect() };
        self.world.change(Command { now_ms: 1, request }.encode())
    }

    /// Proposes a change of one conversation.
    fn change(&mut self, user: usize, channel: usize, change: pb::ConversationChange) {
        let (uid, channel) = (self.uid(user), self.channel(channel, false));
        let change = pb::ConversationChange { uid: uid.clone(), channel: Some(channel), ..change };
        let mut changes = vec![C::Conversation(change.clone())];
        if self.fault == Some(Fault::Put) && change.how() == pb::How::Change {
            changes.insert(0, C::Conversation(pb::ConversationChange { how: pb::How::Leave.into(), ..change }));
        }
        self.propose(uid, changes);
    }

    fn append(&mut self, channel: usize, text: &Text, command: bool) {
        let version = if self.fault == Some(Fault::OwnCounts) { VERSION } else { SENDERS_VERSION };
        let (channel, mut entry) = (self.channel(channel, command), begin_append(version, 1000 + self.next_id, 0));
        let kind = ChannelType(u8::try_from(channel.r#type).expect("a type"));
        let mut frame = bytes::BytesMut::new();
        ChannelBatch::encode(&mut frame, &channel.id, kind, [&text.encode()[..]].into_iter());
        entry.put_slice(&frame);
        self.world.append(entry.freeze());
    }

    fn step(&mut self, event: &Event) -> Result<(), TestCaseError> {
        match *event {
            Event::Send(channel, writer, command) => {
                self.next_id += 1;
                let text = Text::new(self.next_id, &self.uid(writer), &format!("no{}", self.next_id % 3), &self.next_id.to_be_bytes());
                self.append(channel, &text, command);
                let logs = if command { &mut self.model.commands } else { &mut self.model.messages };
                logs.entry(channel).or_default().push(writer);
                self.newest[channel] = Some((text, command));
            }
            Event::Repeat(channel) => {
                if let Some((text, command)) = self.newest[channel].clone() {
                    self.append(channel, &text, command);
                }
            }
            Event::First(channel, user, command) => {
                let last = if command { self.model.last_command(channel) } else { self.model.last(channel) };
                let (kinds, before) = (if command { pb::Kinds::Commands } else { pb::Kinds::Chat }, last.saturating_sub(1));
                let change = pb::ConversationChange {
                    kinds: kinds.into(),
                    read: (!command).then_some(before),
                    commands: command.then_some(before),
                    how: pb::How::IfMissing.into(),
                    ..Default::default()
                };
                self.change(user, channel, change);
                self.model.first(user, channel, command, before);
            }
            Event::List(channel, user, joins) => self.list(channel, user, joins),
            Event::Pay(count) => self.pay(count)?,
            Event::Read(channel, user, left) => self.read(user, channel, self.model.last(channel).saturating_sub(left), 0),
            Event::Delete(channel, user) => self.read(user, channel, 0, self.model.last(channel)),
            Event::Receive(channel, user, left) => {
                let commands = self.model.last_command(channel).saturating_sub(left);
                let how = pb::How::IfPresent.into();
                self.change(user, channel, pb::ConversationChange { commands: Some(commands), how, ..Default::default() });
                self.model.change(user, channel, (0, 0, commands), false);
            }
            Event::Sync(user, device, limit) => self.sync(user, device, limit)?,
            Event::Ack(user, device) => {
                let (uid, seq) = (self.uid(user), self.devices[user][device]);
                self.propose(uid.clone(), vec![C::Ack(pb::Ack { uid, seq })]);
                self.model.acknowledge(user, seq);
            }
            Event::Apply(ref cuts) => {
                self.world.apply(cuts);
                self.check()?;
            }
            Event::Flush => self.world.flush(),
            Event::Crash => {
                self.world.crash();
                self.world.apply(&[3, 1]);
                self.check()?;
            }
        }
        Ok(())
    }

    fn read(&mut self, user: usize, channel: usize, read: u32, deleted: u32) {
        let (kinds, how) = (pb::Kinds::Chat.into(), pb::How::Change.into());
        self.change(user, channel, pb::ConversationChange { kinds, read: Some(read), deleted: Some(deleted), how, ..Default::default() });
        self.model.change(user, channel, (read, deleted, 0), true);
    }

    /// Adds or removes a member. The change of the list and its debt are in one log entry.
    fn list(&mut self, channel: usize, user: usize, joins: bool) {
        let (last, last_command) = (self.model.last(channel), self.model.last_command(channel));
        let (reference, uids) = (self.channel(channel, false), vec![self.uid(user)]);
        let list = Some(pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(reference.clone()) });
        let change = pb::ListChange { list, members: uids.clone() };
        let how = if joins { pb::How::Join } else { pb::How::Leave }.into();
        let owe = C::Owe(pb::Owe { channel: Some(reference.clone()), how, uids, last, last_command, ..Default::default() });
        let index = self.propose(reference.id, vec![if joins { C::Add(change) } else { C::Remove(change) }, owe]);
        self.owed.push(index);
        self.model.debts.push(Debt { channel, joins, user, last, last_command });
    }

    /// Pays the oldest debts as the owner of the channel would, after reading them from the database.
    fn pay(&mut self, count: usize) -> Result<(), TestCaseError> {
        self.world.apply(&[2]);
        let count = count.min(self.model.debts.len());
        let (debts, indexes): (Vec<Debt>, Vec<u64>) = (self.model.debts[..count].to_vec(), self.owed.drain(..count).collect());
        for (debt, index) in debts.into_iter().zip(indexes) {
            let channel = self.channel(debt.channel, false);
            let bucket = u32::from(wk_types::Bucket::of(&channel.id).index());
            let owed = read::owed(&self.world.db, &pb::OwedRequest { buckets: vec![bucket] }).expect("debts").owed;
            let owed = owed.into_iter().find(|owed| owed.index == index).and_then(|owed| owed.owe);
            prop_assert!(owed.is_some(), "a debt is gone");
            let owe = owed.unwrap_or_default();
            prop_assert_eq!((&owe.uids[..], owe.last), (&[self.uid(debt.user)][..], debt.last));
            let change = pb::ConversationChange {
                kinds: pb::Kinds::Both.into(),
                read: Some(owe.last),
                commands: Some(owe.last_command),
                how: owe.how,
                ..Default::default()
            };
            self.change(debt.user, debt.channel, change);
            self.propose(channel.id.clone(), vec![C::Paid(pb::OwedKey { channel: Some(channel), index })]);
        }
        self.model.pay(count);
        Ok(())
    }

    /// Reads offline commands in the same way as the api.
    fn sync(&mut self, user: usize, device: usize, limit: usize) -> Result<(), TestCaseError> {
        self.world.apply(&[1, 4]);
        let mut got: Vec<Position> = Vec::new();
        for channel in 0..CHANNELS.len() {
            let key = pb::ConversationKey { uid: self.uid(user), channel: Some(self.channel(channel, false)) };
            let row = read::conversation(&self.world.db, &key).expect("a conversation");
            let Some(row) = row.filter(|row| row.kinds & pb::Kinds::Commands as i32 != 0) else { continue };
            let log =
                pb::HeadOf { channel: Some(self.channel(channel, true)), uid: String::new(), floor: row.commands, ..Default::default() };
            let newest = recent(&self.world.db, &pb::RecentRequest { channels: vec![log], limit: 1000 }).expect("commands");
            let records = Stored::read_all(&newest.channels[0].records).expect("records");
            got.extend(records.iter().map(|row| (channel, u32::try_from(row.message_seq).expect("small"))));
        }
        prop_assert_eq!(&got, &self.model.waiting(user));
        got.truncate(limit);
        let Some((_, last)) = got.last().copied() else { return Ok(()) };
        let mut offer: Vec<Position> = Vec::new();
        for position in got {
            offer.pop_if(|known| known.0 == position.0);
            offer.push(position);
        }
        let uid = self.uid(user);
        if self.fault == Some(Fault::OfferOverwrites) {
            let mut batch = Batch::new();
            batch.delete(Cf::Meta, keys::offers(&uid).expect("a user"));
            self.world.db.write(&batch).expect("a write");
        }
        let channels = offer.iter().map(|(channel, seq)| pb::Position { channel: Some(self.channel(*channel, false)), seq: *seq });
        let offered = C::Offer(pb::Offer { uid: uid.clone(), channels: channels.collect() });
        self.propose(uid, vec![offered]);
        self.model.offer(user, offer);
        self.devices[user][device] = last;
        Ok(())
    }

    /// Checks that all conversations and unread counts agree with the model.
    fn check(&self) -> Result<(), TestCaseError> {
        let db = &self.world.db;
        for user in 0..USERS {
            let uid = self.uid(user);
            let rows = read::conversations(db, &pb::ConversationsRequest { uid: uid.clone(), after: None, limit: 100 }).expect("rows");
            let own = self.model.rows.iter().filter(|((owner, _), _)| *owner == user);
            prop_assert_eq!(rows.conversations.len(), own.clone().count());
            for ((_, channel), row) in own {
                let reference = self.channel(*channel, false);
                let stored = rows.conversations.iter().find(|row| row.channel.as_ref() == Some(&reference));
                let kinds = i32::from(row.chat) + 2 * i32::from(row.has_commands);
                let stored = stored.map(|row| (row.kinds, row.read, row.deleted, row.commands));
                prop_assert_eq!(stored, Some((kinds, row.read, row.deleted, row.commands)), "{:?} of {}", reference, uid);
                let head = head(db, &pb::HeadOf { channel: Some(reference), uid: uid.clone(), ..Default::default() }).expect("a head");
                let floor = row.read.max(row.deleted).max(head.own).max(head.first.saturating_sub(1));
                prop_assert_eq!(head.last, self.model.last(*channel));
                prop_assert_eq!(head.last.saturating_sub(floor), self.model.unread(user, *channel), "unread of {} in {}", uid, channel);
            }
        }
        Ok(())
    }
}

/// Runs one history. Histories share a `World`, because opening a database takes longer than most of them. Each has its own users and
/// channels.
fn run(world: &Mutex<World>, events: &[Event], fault: Option<Fault>) -> Result<(), TestCaseError> {
    static RUNS: AtomicU64 = AtomicU64::new(0);
    let mut history = History {
        world: &mut world.lock(),
        model: Model::default(),
        run: RUNS.fetch_add(1, Ordering::Relaxed),
        next_id: 0,
        fault,
        owed: Vec::new(),
        devices: [[0; DEVICES]; USERS],
        newest: [const { None }; CHANNELS.len()],
    };
    let members = (0..CHANNELS.len() / 2).map(|channel| Event::First(channel, 0, true));
    let last = [Event::Apply(vec![7])];
    members.chain(events.iter().cloned()).chain(last).try_for_each(|event| history.step(&event))
}

fn histories() -> impl Strategy<Value = Vec<Event>> {
    prop::collection::vec(event(), 1..60)
}

#[test]
fn conversations_are_what_the_model_says() {
    let world = Mutex::new(World::new());
    let config = ProptestConfig::default().clone_with_source_file(file!());
    if let Err(error) = TestRunner::new(config).run(&histories(), |events| run(&world, &events, None)) {
        panic!("{error}");
    }
}

#[test]
fn mistakes_are_found() {
    let world = Mutex::new(World::new());
    for fault in [Fault::Put, Fault::OwnCounts, Fault::OfferOverwrites] {
        let mut runner = TestRunner::deterministic();
        let mut history = || histories().new_tree(&mut runner).expect("a history").current();
        assert!((0..500).any(|_| run(&world, &history(), Some(fault)).is_err()), "{fault:?} was not found");
    }
}
