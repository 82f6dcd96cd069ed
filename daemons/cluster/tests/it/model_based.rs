//! Tests conversations with random sequences of events, called *scenarios*. The state machines must agree with a simple
//! model. Each run generates a few hundred new scenarios; set `PROPTEST_CASES=10000` for more.

mod conversation_model;
mod counts;
mod edits;
mod expiry;
mod harness;
mod imports;
mod mentions;
mod refusals;
mod removals;
mod streams;

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::BufMut;
use parking_lot::Mutex;
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use wk_cluster_state::messages::channel_heads::{read_head, read_recent};
use wk_cluster_state::messages::command::{BASE_VERSION, TRACK_SENDERS_VERSION, begin_append};
use wk_cluster_state::metadata::command::SlotCommand;
use wk_cluster_state::metadata::{keys, read};
use wk_link::record::{ChannelBatch, StoredMessage};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_store::{Batch, Cf};
use wk_types::ChannelType;

use crate::client::TestMessage;

use conversation_model::{Model, PendingUpdate, Position};
use harness::Harness;

const USERS: usize = 5;
/// Number of senders, including the users. It is more than the row of a channel can hold.
const SENDERS: usize = 8;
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
enum InjectedBug {
    /// A position is overwritten instead of merged.
    OverwritePosition,
    /// A user's own messages count as unread.
    CountOwnAsUnread,
    /// A recorded sync replaces the previous one.
    OverwriteSync,
}

#[derive(Debug, Clone)]
enum Event {
    /// Sends a message. Fields: channel, sender, whether it is a command.
    Send(usize, usize, bool),
    /// Repeats the newest message of a channel.
    Resend(usize),
    /// Creates a missing conversation, as a worker does for a first message. Fields: channel, user, whether the message
    /// is a command.
    FirstMessage(usize, usize, bool),
    /// Changes a member list. Fields: channel, user, true to join or false to leave.
    ChangeMember(usize, usize, bool),
    /// The owner of the channel applies this many pending updates.
    ApplyPending(usize),
    /// Marks messages as read. Fields: channel, user, number of messages that stay unread.
    Read(usize, usize, u32),
    Delete(usize, usize),
    /// A device receives a command. Fields: channel, user, number of newer commands.
    ReceiveCommand(usize, usize, u32),
    /// Fetches offline commands. Fields: user, device, maximum number.
    Sync(usize, usize, usize),
    Ack(usize, usize),
    /// The log is applied in batches of these sizes.
    Apply(Vec<usize>),
    Flush,
    Crash,
}

fn event() -> impl Strategy<Value = Event> {
    let channel = 0..CHANNELS.len();
    let user = 0..USERS;
    let channel_user = (channel.clone(), user);
    // One user fetches most commands, so that requests of this user's devices overlap.
    let fetcher = prop_oneof![3 => Just(0), 1 => 0..USERS];
    prop_oneof![
        300 => (channel.clone(), 0..SENDERS, prop::bool::weighted(0.4))
            .prop_map(|(channel, sender, is_command)| Event::Send(channel, sender, is_command)),
        30 => channel.prop_map(Event::Resend),
        70 => (channel_user.clone(), any::<bool>())
            .prop_map(|((channel, user), is_command)| Event::FirstMessage(channel, user, is_command)),
        150 => (channel_user.clone(), prop::bool::weighted(0.7))
            .prop_map(|((channel, user), joins)| Event::ChangeMember(channel, user, joins)),
        80 => (1..4_usize).prop_map(Event::ApplyPending),
        90 => (channel_user.clone(), 0..4_u32)
            .prop_map(|((channel, user), remaining)| Event::Read(channel, user, remaining)),
        30 => channel_user.clone().prop_map(|(channel, user)| Event::Delete(channel, user)),
        30 => (channel_user, 0..3_u32)
            .prop_map(|((channel, user), remaining)| Event::ReceiveCommand(channel, user, remaining)),
        150 => (fetcher.clone(), 0..DEVICES, 1..6_usize)
            .prop_map(|(user, device, limit)| Event::Sync(user, device, limit)),
        150 => (fetcher, 0..DEVICES).prop_map(|(user, device)| Event::Ack(user, device)),
        120 => prop::collection::vec(1..5_usize, 0..4).prop_map(Event::Apply),
        // These events are rare, because they are slow.
        1 => Just(Event::Flush),
        1 => Just(Event::Crash),
    ]
}

struct Scenario<'a> {
    harness: &'a mut Harness,
    model: Model,
    run_id: u64,
    next_id: i64,
    bug: Option<InjectedBug>,
    /// Log index of each pending update.
    pending_indexes: Vec<u64>,
    /// Sequence that each device will acknowledge.
    device_acks: [[u32; DEVICES]; USERS],
    /// Newest message of each channel, for repetitions.
    last_sent: [Option<(TestMessage, bool)>; CHANNELS.len()],
}

impl Scenario<'_> {
    fn uid(&self, user: usize) -> String {
        format!("u{user}-{}", self.run_id)
    }

    fn channel(&self, channel: usize, is_command: bool) -> pb::ChannelRef {
        let (name, kind) = CHANNELS[channel];
        pb::ChannelRef {
            id: format!("{name}-{}{}", self.run_id, if is_command { "____cmd" } else { "" }),
            r#type: u32::from(kind.0),
        }
    }

    fn propose(&mut self, routing_id: String, changes: Vec<Change>) -> u64 {
        let command = |change| pb::Command { routing_id: routing_id.clone(), change: Some(change) };
        let request = pb::ProposeRequest { commands: changes.into_iter().map(command).collect() };
        self.harness.propose_metadata(SlotCommand { now_ms: 1, request }.encode())
    }

    /// Proposes a change of one conversation.
    fn change_conversation(&mut self, user: usize, channel: usize, change: pb::ConversationChange) {
        let uid = self.uid(user);
        let channel = self.channel(channel, false);
        let change = pb::ConversationChange { uid: uid.clone(), channel: Some(channel), ..change };
        let mut changes = vec![Change::Conversation(change.clone())];
        if self.bug == Some(InjectedBug::OverwritePosition) && change.merge_mode() == pb::MergeMode::Change {
            changes.insert(
                0,
                Change::Conversation(pb::ConversationChange { merge_mode: pb::MergeMode::Leave.into(), ..change }),
            );
        }
        self.propose(uid, changes);
    }

    fn append(&mut self, channel: usize, message: &TestMessage, is_command: bool) {
        let version =
            if self.bug == Some(InjectedBug::CountOwnAsUnread) { BASE_VERSION } else { TRACK_SENDERS_VERSION };
        let channel = self.channel(channel, is_command);
        let mut command = begin_append(version, 1000 + self.next_id, 0);
        let kind = ChannelType(u8::try_from(channel.r#type).expect("a type"));
        let mut frame = bytes::BytesMut::new();
        ChannelBatch::encode(&mut frame, &channel.id, kind, [&message.encode()[..]].into_iter());
        command.put_slice(&frame);
        self.harness.propose_messages(command.freeze());
    }

    fn step(&mut self, event: &Event) -> Result<(), TestCaseError> {
        match *event {
            Event::Send(channel, sender, is_command) => {
                self.next_id += 1;
                let message = TestMessage::new(
                    self.next_id,
                    &self.uid(sender),
                    &format!("no{}", self.next_id % 3),
                    &self.next_id.to_be_bytes(),
                );
                self.append(channel, &message, is_command);
                let senders = if is_command { &mut self.model.commands } else { &mut self.model.messages };
                senders.entry(channel).or_default().push(sender);
                self.last_sent[channel] = Some((message, is_command));
            }
            Event::Resend(channel) => {
                if let Some((message, is_command)) = self.last_sent[channel].clone() {
                    self.append(channel, &message, is_command);
                }
            }
            Event::FirstMessage(channel, user, is_command) => {
                let last = if is_command { self.model.last_command_seq(channel) } else { self.model.last_seq(channel) };
                let kinds = if is_command { pb::Kinds::Commands } else { pb::Kinds::Chat };
                let previous_seq = last.saturating_sub(1);
                let change = pb::ConversationChange {
                    kinds: kinds.into(),
                    read: (!is_command).then_some(previous_seq),
                    commands: is_command.then_some(previous_seq),
                    merge_mode: pb::MergeMode::IfMissing.into(),
                    ..Default::default()
                };
                self.change_conversation(user, channel, change);
                self.model.on_first_message(user, channel, is_command, previous_seq);
            }
            Event::ChangeMember(channel, user, joins) => self.change_member(channel, user, joins),
            Event::ApplyPending(count) => self.apply_pending(count)?,
            Event::Read(channel, user, remaining) => {
                self.read(user, channel, self.model.last_seq(channel).saturating_sub(remaining), 0)
            }
            Event::Delete(channel, user) => self.read(user, channel, 0, self.model.last_seq(channel)),
            Event::ReceiveCommand(channel, user, remaining) => {
                let commands = self.model.last_command_seq(channel).saturating_sub(remaining);
                let merge_mode = pb::MergeMode::IfPresent.into();
                self.change_conversation(
                    user,
                    channel,
                    pb::ConversationChange { commands: Some(commands), merge_mode, ..Default::default() },
                );
                self.model.change(user, channel, (0, 0, commands), false);
            }
            Event::Sync(user, device, limit) => self.sync(user, device, limit)?,
            Event::Ack(user, device) => {
                let uid = self.uid(user);
                let seq = self.device_acks[user][device];
                self.propose(uid.clone(), vec![Change::AckCommandSync(pb::AckCommandSync { uid, seq })]);
                self.model.acknowledge(user, seq);
            }
            Event::Apply(ref batch_sizes) => {
                self.harness.apply(batch_sizes);
                self.check()?;
            }
            Event::Flush => self.harness.flush(),
            Event::Crash => {
                self.harness.crash();
                self.harness.apply(&[3, 1]);
                self.check()?;
            }
        }
        Ok(())
    }

    fn read(&mut self, user: usize, channel: usize, read: u32, deleted: u32) {
        let kinds = pb::Kinds::Chat.into();
        let merge_mode = pb::MergeMode::Change.into();
        self.change_conversation(
            user,
            channel,
            pb::ConversationChange {
                kinds,
                read: Some(read),
                deleted: Some(deleted),
                merge_mode,
                ..Default::default()
            },
        );
        self.model.change(user, channel, (read, deleted, 0), true);
    }

    /// Adds or removes a member. The change of the list and its pending update are in one log entry.
    fn change_member(&mut self, channel: usize, user: usize, is_join: bool) {
        let last = self.model.last_seq(channel);
        let last_command = self.model.last_command_seq(channel);
        let channel_ref = self.channel(channel, false);
        let uids = vec![self.uid(user)];
        let list = Some(pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(channel_ref.clone()) });
        let change = pb::ListChange { list, members: uids.clone() };
        let merge_mode = if is_join { pb::MergeMode::Join } else { pb::MergeMode::Leave }.into();
        let pending = Change::AddPendingUpdate(pb::AddPendingUpdate {
            channel: Some(channel_ref.clone()),
            merge_mode,
            uids,
            last_seq: last,
            last_command_seq: last_command,
            ..Default::default()
        });
        let index = self
            .propose(channel_ref.id, vec![if is_join { Change::Add(change) } else { Change::Remove(change) }, pending]);
        self.pending_indexes.push(index);
        self.model.pending_updates.push(PendingUpdate {
            channel,
            is_join,
            user,
            last_seq: last,
            last_command_seq: last_command,
        });
    }

    /// Applies the oldest pending updates as the owner of the channel would, after reading them from the database.
    fn apply_pending(&mut self, count: usize) -> Result<(), TestCaseError> {
        self.harness.apply(&[2]);
        let count = count.min(self.model.pending_updates.len());
        let updates: Vec<PendingUpdate> = self.model.pending_updates[..count].to_vec();
        let indexes: Vec<u64> = self.pending_indexes.drain(..count).collect();
        for (update, index) in updates.into_iter().zip(indexes) {
            let channel = self.channel(update.channel, false);
            let bucket = u32::from(wk_types::Bucket::for_key(&channel.id).index());
            let stored = read::pending_updates(&self.harness.db, &pb::PendingUpdatesRequest { buckets: vec![bucket] })
                .expect("debts")
                .updates;
            let stored = stored.into_iter().find(|stored| stored.index == index).and_then(|stored| stored.update);
            prop_assert!(stored.is_some(), "a debt is gone");
            let pending = stored.unwrap_or_default();
            prop_assert_eq!((&pending.uids[..], pending.last_seq), (&[self.uid(update.user)][..], update.last_seq));
            let change = pb::ConversationChange {
                kinds: pb::Kinds::Both.into(),
                read: Some(pending.last_seq),
                commands: Some(pending.last_command_seq),
                merge_mode: pending.merge_mode,
                ..Default::default()
            };
            self.change_conversation(update.user, update.channel, change);
            self.propose(
                channel.id.clone(),
                vec![Change::ClearPendingUpdates(pb::ClearPendingUpdates { channel: Some(channel), index })],
            );
        }
        self.model.apply_pending(count);
        Ok(())
    }

    /// Reads offline commands in the same way as the api.
    fn sync(&mut self, user: usize, device: usize, limit: usize) -> Result<(), TestCaseError> {
        self.harness.apply(&[1, 4]);
        let mut fetched: Vec<Position> = Vec::new();
        for channel in 0..CHANNELS.len() {
            let key = pb::ConversationKey { uid: self.uid(user), channel: Some(self.channel(channel, false)) };
            let row = read::conversation(&self.harness.db, &key).expect("a conversation");
            let Some(row) = row.filter(|row| row.kinds & pb::Kinds::Commands as i32 != 0) else { continue };
            let query = pb::HeadQuery {
                channel: Some(self.channel(channel, true)),
                uid: String::new(),
                after_seq: row.commands,
                ..Default::default()
            };
            let newest = read_recent(&self.harness.db, &pb::RecentRequest { channels: vec![query], limit: 1000 })
                .expect("commands");
            let records = StoredMessage::read_all(&newest.channels[0].records).expect("records");
            fetched.extend(records.iter().map(|row| (channel, u32::try_from(row.message_seq).expect("small"))));
        }
        prop_assert_eq!(&fetched, &self.model.unacked_commands(user));
        fetched.truncate(limit);
        let Some((_, last)) = fetched.last().copied() else { return Ok(()) };
        let mut synced: Vec<Position> = Vec::new();
        for position in fetched {
            synced.pop_if(|previous| previous.0 == position.0);
            synced.push(position);
        }
        let uid = self.uid(user);
        if self.bug == Some(InjectedBug::OverwriteSync) {
            let mut batch = Batch::new();
            batch.delete(Cf::Meta, keys::unacked_command_syncs(&uid).expect("a user"));
            self.harness.db.write(&batch).expect("a write");
        }
        let channels = synced
            .iter()
            .map(|(channel, seq)| pb::Position { channel: Some(self.channel(*channel, false)), seq: *seq });
        let record_sync =
            Change::RecordCommandSync(pb::RecordCommandSync { uid: uid.clone(), channels: channels.collect() });
        self.propose(uid, vec![record_sync]);
        self.model.record_sync(user, synced);
        self.device_acks[user][device] = last;
        Ok(())
    }

    /// Checks that all conversations and unread counts agree with the model.
    fn check(&self) -> Result<(), TestCaseError> {
        let db = &self.harness.db;
        for user in 0..USERS {
            let uid = self.uid(user);
            let rows = read::conversations(
                db,
                &pb::ConversationsRequest { uid: uid.clone(), after: None, limit: 100, only_with_settings: false },
            )
            .expect("rows");
            let user_rows = self.model.rows.iter().filter(|((owner, _), _)| *owner == user);
            prop_assert_eq!(rows.conversations.len(), user_rows.clone().count());
            for ((_, channel), row) in user_rows {
                let channel_ref = self.channel(*channel, false);
                let stored = rows.conversations.iter().find(|row| row.channel.as_ref() == Some(&channel_ref));
                let kinds = i32::from(row.has_chat) + 2 * i32::from(row.has_commands);
                let stored = stored.map(|row| (row.kinds, row.read, row.deleted, row.commands));
                prop_assert_eq!(
                    stored,
                    Some((kinds, row.read, row.deleted, row.commands)),
                    "{:?} of {}",
                    channel_ref,
                    uid
                );
                let head = read_head(
                    db,
                    &pb::HeadQuery { channel: Some(channel_ref), uid: uid.clone(), ..Default::default() },
                )
                .expect("a head");
                let floor = row.read.max(row.deleted).max(head.last_sent_seq).max(head.first.saturating_sub(1));
                prop_assert_eq!(head.last, self.model.last_seq(*channel));
                prop_assert_eq!(
                    head.last.saturating_sub(floor),
                    self.model.unread(user, *channel),
                    "unread of {} in {}",
                    uid,
                    channel
                );
            }
        }
        Ok(())
    }
}

/// Runs one scenario. Scenarios share a `Harness`, because opening a database takes longer than most of them. Each has
/// its own users and channels.
fn run_scenario(harness: &Mutex<Harness>, events: &[Event], bug: Option<InjectedBug>) -> Result<(), TestCaseError> {
    static NEXT_RUN: AtomicU64 = AtomicU64::new(0);
    let mut scenario = Scenario {
        harness: &mut harness.lock(),
        model: Model::default(),
        run_id: NEXT_RUN.fetch_add(1, Ordering::Relaxed),
        next_id: 0,
        bug,
        pending_indexes: Vec::new(),
        device_acks: [[0; DEVICES]; USERS],
        last_sent: [const { None }; CHANNELS.len()],
    };
    let setup = (0..CHANNELS.len() / 2).map(|channel| Event::FirstMessage(channel, 0, true));
    let last = [Event::Apply(vec![7])];
    setup.chain(events.iter().cloned()).chain(last).try_for_each(|event| scenario.step(&event))
}

fn event_sequences() -> impl Strategy<Value = Vec<Event>> {
    prop::collection::vec(event(), 1..60)
}

#[test]
fn conversations_match_the_model() {
    let harness = Mutex::new(Harness::new());
    let config = ProptestConfig::default().clone_with_source_file(file!());
    if let Err(error) = TestRunner::new(config).run(&event_sequences(), |events| run_scenario(&harness, &events, None))
    {
        panic!("{error}");
    }
}

#[test]
fn injected_bugs_are_detected() {
    let harness = Mutex::new(Harness::new());
    for bug in [InjectedBug::OverwritePosition, InjectedBug::CountOwnAsUnread, InjectedBug::OverwriteSync] {
        let mut runner = TestRunner::deterministic();
        let mut next_events = || event_sequences().new_tree(&mut runner).expect("a history").current();
        assert!((0..500).any(|_| run_scenario(&harness, &next_events(), Some(bug)).is_err()), "{bug:?} was not found");
    }
}
