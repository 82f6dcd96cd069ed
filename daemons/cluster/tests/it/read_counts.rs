//! Tests the counts of who has read a message, against a simple model and over a real socket.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes, BytesMut};
use proptest::prelude::*;
use tokio::sync::watch;
use wk_cluster_state::apply_metrics::ApplyMetrics;
use wk_cluster_state::group::GroupPlacement;
use wk_cluster_state::limits::{
    READ_COUNT_MESSAGES_MAX, READ_POSITIONS_CHANNELS_MAX, READ_POSITIONS_MEMBERS_MIN, READ_POSITIONS_TTL_RANGE,
};
use wk_cluster_state::messages::ChannelStateMachine;
use wk_cluster_state::messages::command::{
    Delete, TRACK_SENDERS_VERSION, Trim, begin_append, encode_delete, encode_trims,
};
use wk_cluster_state::messages::newest_id::NewestIdTracker;
use wk_cluster_state::metadata::MetadataStateMachine;
use wk_cluster_state::metadata::command::{SlotCommand, encode_success};
use wk_cluster_state::metadata::read_receipts::ReadPositionCache;
use wk_link::record::ChannelBatch;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_raft::{ApplyContext, Entry, StateMachine};
use wk_store::{DataDb, GroupId, Options};
use wk_types::ChannelType;

use crate::client::{Client, TestMessage, append_request, encode_batches, group_channel};
use crate::node::{Node, node_config};

/// Number of users. It is more than the number of senders that the row of a channel can hold.
const USERS: u8 = 8;

#[derive(Debug, Clone, Copy)]
enum Step {
    Join,
    Leave,
    /// Put on the deny list: the conversation is suspended, but the user stays a member.
    Deny,
    /// Taken off the deny list.
    Allow,
    Read(u32),
    Write,
    Delete(u32),
    Trim(u32),
    /// Unit: ms.
    Wait(i64),
}

fn step() -> impl Strategy<Value = (u8, Step)> {
    let step = prop_oneof![
        4 => Just(Step::Join),
        1 => Just(Step::Leave),
        1 => Just(Step::Deny),
        1 => Just(Step::Allow),
        4 => (0..20_u32).prop_map(Step::Read),
        8 => Just(Step::Write),
        1 => (1..20_u32).prop_map(Step::Delete),
        1 => (1..9_u32).prop_map(Step::Trim),
        4 => (1..2_500_i64).prop_map(Step::Wait),
    ];
    (0..USERS, step)
}

#[derive(Debug, Default)]
struct Model {
    now_ms: i64,
    members: BTreeMap<u8, Member>,
    /// Newest message of each user.
    last_sent_seqs: BTreeMap<u8, u32>,
    /// Whether each message still exists.
    messages: Vec<bool>,
}

#[derive(Debug, Default)]
struct Member {
    /// Newest message at the time of joining.
    joined_seq: u32,
    read: u32,
    is_denied: bool,
}

impl Model {
    fn last_seq(&self) -> u32 {
        u32::try_from(self.messages.len()).expect("a short log")
    }

    fn apply_step(&mut self, user: u8, step: Step) {
        let last = self.last_seq();
        match step {
            Step::Join => {
                self.members.entry(user).or_insert(Member { joined_seq: last, ..Member::default() }).is_denied = false
            }
            Step::Leave => drop(self.members.remove(&user)),
            Step::Deny | Step::Allow => {
                self.members.entry(user).and_modify(|member| member.is_denied = matches!(step, Step::Deny));
            }
            Step::Read(seq) => {
                if let Some(member) = self.members.get_mut(&user).filter(|member| !member.is_denied) {
                    member.read = member.read.max(seq.min(last));
                }
            }
            Step::Write => {
                self.messages.push(true);
                self.last_sent_seqs.insert(user, last + 1);
            }
            Step::Delete(seq) => {
                self.messages.iter_mut().skip(seq as usize - 1).take(1).for_each(|exists| *exists = false)
            }
            Step::Trim(first) => self.messages.iter_mut().take(first as usize - 1).for_each(|exists| *exists = false),
            Step::Wait(ms) => self.now_ms += ms,
        }
    }

    /// For each message: its sequence, and the numbers of members who have and have not read it.
    fn read_counts(&self, excluded: u8) -> Vec<(u32, u32, u32)> {
        let count = |users: usize| u32::try_from(users).expect("few users");
        let count_for = |(seq, _): (u32, &bool)| {
            let eligible = self
                .members
                .iter()
                .filter(|(user, member)| **user != excluded && member.joined_seq < seq && !member.is_denied);
            let positions =
                eligible.map(|(user, member)| member.read.max(*self.last_sent_seqs.get(user).unwrap_or(&0)));
            let (read, unread): (Vec<u32>, Vec<u32>) = positions.partition(|position| *position >= seq);
            (seq, count(read.len()), count(unread.len()))
        };
        (1..).zip(&self.messages).filter(|(_, exists)| **exists).map(count_for).collect()
    }
}

/// The state machines of messages and of metadata, over one database.
pub(crate) struct Machines {
    pub(crate) db: DataDb,
    messages: ChannelStateMachine,
    metadata: MetadataStateMachine,
    index: u64,
}

impl Machines {
    pub(crate) fn open(db: DataDb) -> Self {
        let placement = |group| GroupPlacement { group: GroupId(group), shard: 0, shard_count: 1 };
        let messages = ChannelStateMachine::new(
            placement(2),
            db.clone(),
            1,
            watch::channel(0).0,
            NewestIdTracker::default(),
            ApplyMetrics::unregistered(),
        );
        let metadata = MetadataStateMachine::new(placement(3), db.clone(), ApplyMetrics::unregistered());
        let mut machines = Self { db, messages, metadata, index: 0 };
        machines.messages.applied_record().expect("the position is read");
        machines.metadata.applied_record().expect("the position is read");
        machines
    }

    pub(crate) fn apply(&mut self, is_message: bool, command: Bytes) {
        self.index += 1;
        let context = ApplyContext { applied_record: Bytes::from_static(b"r"), index: self.index, is_replay: false };
        let entries = vec![Entry { index: self.index, term: 1, command }];
        let machine: &mut dyn StateMachine = if is_message { &mut self.messages } else { &mut self.metadata };
        let responses = machine.apply(&context, entries).expect("entries are applied");
        assert!(is_message || responses == [encode_success(&[])], "refused: {responses:?}");
    }

    /// Applies the commands that a node would use for this step. `model`: the state before the step.
    fn apply_step(&mut self, model: &Model, user: u8, step: Step) {
        let uid = format!("u{user}");
        let last = model.last_seq();
        let list = || pb::ListChange {
            list: Some(pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(group_channel("g")) }),
            members: vec![uid.clone()],
        };
        let conversation = |merge_mode: pb::MergeMode, read| {
            let kinds = if matches!(merge_mode, pb::MergeMode::Suspend | pb::MergeMode::IfPresent) {
                pb::Kinds::Chat
            } else {
                pb::Kinds::Both
            }
            .into();
            Change::Conversation(pb::ConversationChange {
                uid: uid.clone(),
                channel: Some(group_channel("g")),
                kinds,
                merge_mode: merge_mode.into(),
                read,
                ..Default::default()
            })
        };
        let member = model.members.get(&user);
        let changes = match step {
            Step::Join => vec![
                Change::Add(list()),
                conversation(if member.is_some() { pb::MergeMode::Stay } else { pb::MergeMode::Enter }, Some(last)),
            ],
            Step::Read(_) if member.is_some_and(|member| member.is_denied) => return,
            Step::Leave => vec![Change::Remove(list()), conversation(pb::MergeMode::Leave, None)],
            Step::Deny => vec![conversation(pb::MergeMode::Suspend, None)],
            Step::Allow => vec![conversation(pb::MergeMode::IfMissing, None)],
            Step::Read(seq) => vec![conversation(pb::MergeMode::IfPresent, Some(seq.min(last)))],
            Step::Write => {
                let mut command = begin_append(TRACK_SENDERS_VERSION, model.now_ms, 0);
                command
                    .put_slice(&encode_batches(&[("g", vec![TestMessage::new(i64::from(last) + 1, &uid, "", b"x")])]));
                return self.apply(true, command.freeze());
            }
            Step::Delete(seq) if seq <= last => {
                return self.apply(
                    true,
                    encode_delete(&Delete {
                        channel_type: 2,
                        channel_id: "g",
                        messages: vec![(seq.into(), seq.into())],
                    }),
                );
            }
            Step::Trim(first_seq) => {
                return self.apply(
                    true,
                    encode_trims(&[Trim {
                        channel_type: 2,
                        channel_id: "g",
                        first_seq: first_seq.into(),
                        first_time_s: 0,
                    }]),
                );
            }
            Step::Delete(_) | Step::Wait(_) => return,
        };
        let command = |change| {
            let routing_id = if matches!(change, Change::Conversation(_)) { uid.clone() } else { "g".into() };
            pb::Command { routing_id, change: Some(change) }
        };
        let commands = changes.into_iter().map(command).collect();
        self.apply(false, SlotCommand { now_ms: model.now_ms, request: pb::ProposeRequest { commands } }.encode());
    }
}

fn request(seqs: impl IntoIterator<Item = u32>, excluded: &str) -> pb::ReadersRequest {
    pb::ReadersRequest {
        channel: Some(group_channel("g")),
        message_seqs: seqs.into_iter().collect(),
        excluded_uid: excluded.into(),
    }
}

fn counts(reply: pb::ReadersReply) -> Vec<(u32, u32, u32)> {
    reply.messages.into_iter().map(|message| (message.message_seq, message.read, message.unread)).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn read_counts_match_the_model(steps in prop::collection::vec(step(), 1..120)) {
        let dir = tempfile::tempdir().unwrap();
        let mut machines = Machines::open(DataDb::open(dir.path(), &Options::default()).unwrap());
        let mut model = Model { now_ms: 1_789_300_800_000, ..Model::default() };
        for (step_index, (user, step)) in steps.into_iter().enumerate() {
            machines.apply_step(&model, user, step);
            model.apply_step(user, step);
            let excluded = if step_index % 2 == 0 { 0 } else { USERS };
            let seqs = 1..=model.last_seq().min(100) + 1;
            let reply = ReadPositionCache::default()
                .count_readers(&machines.db, &request(seqs, &format!("u{excluded}")), Instant::now()).unwrap();
            prop_assert_eq!(counts(reply), model.read_counts(excluded), "after step {}: {:?} of u{}", step_index, step,
                user);
        }
    }
}

#[test]
fn large_group_positions_stay_cached_until_expiry() {
    let dir = tempfile::tempdir().unwrap();
    let mut machines = Machines::open(DataDb::open(dir.path(), &Options::default()).unwrap());
    let mut model = Model::default();
    let members = u8::try_from(READ_POSITIONS_MEMBERS_MIN).unwrap();
    (0..=members).for_each(|user| machines.apply_step(&model, user, Step::Join));
    machines.apply_step(&model, 0, Step::Write);
    model.apply_step(0, Step::Join);
    model.apply_step(0, Step::Write);
    let read_position_cache = ReadPositionCache::default();
    let now = Instant::now();
    let members = u32::from(members);
    let counts_after = |db: &DataDb, elapsed: Duration| {
        counts(read_position_cache.count_readers(db, &request([1], "u0"), now + elapsed).unwrap())
    };
    assert_eq!(counts_after(&machines.db, Duration::ZERO), [(1, 0, members)]);
    for n in 0..=READ_POSITIONS_CHANNELS_MAX {
        let id = format!("small{n}");
        let mut command = begin_append(TRACK_SENDERS_VERSION, 0, 0);
        command.put_slice(&encode_batches(&[(
            &id,
            vec![TestMessage::new(1_000 + i64::try_from(n).unwrap(), "u0", "", b"x")],
        )]));
        machines.apply(true, command.freeze());
        let small_request = pb::ReadersRequest { channel: Some(group_channel(&id)), ..request([1], "u0") };
        assert_eq!(counts(read_position_cache.count_readers(&machines.db, &small_request, now).unwrap()), [(1, 0, 0)]);
    }
    machines.apply_step(&model, 1, Step::Read(1));
    assert_eq!(counts_after(&machines.db, READ_POSITIONS_TTL_RANGE.0 / 2), [(1, 0, members)]);
    assert_eq!(counts_after(&machines.db, READ_POSITIONS_TTL_RANGE.1), [(1, 1, members - 1)]);
}

#[tokio::test]
async fn counts_readers_of_person_and_group_channels() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let person_channel = pb::ChannelRef { id: "bob@ann".into(), r#type: 1 };
    let conversation = |uid: &str, channel: &pb::ChannelRef, read| {
        let kinds = pb::Kinds::Chat.into();
        let merge_mode = pb::MergeMode::Change.into();
        let change = pb::ConversationChange {
            uid: uid.into(),
            channel: Some(channel.clone()),
            kinds,
            merge_mode,
            read,
            ..Default::default()
        };
        pb::Command { routing_id: uid.into(), change: Some(Change::Conversation(change)) }
    };
    let list = pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(group_channel("g")) };
    // The group has more members than one batch reads. Every tenth member has a conversation, and half of these have
    // read the first message.
    let members: Vec<String> = (0..10_500).map(|n| format!("u{n}")).collect();
    let add = |members: &[String]| {
        let change = Change::Add(pb::ListChange { list: Some(list.clone()), members: members.to_vec() });
        vec![pb::Command { routing_id: "g".into(), change: Some(change) }]
    };
    let position = |(n, uid): (usize, &String)| conversation(uid, &group_channel("g"), (n % 20 == 0).then_some(1));
    let mut positions: Vec<_> = members.iter().enumerate().step_by(10).map(position).collect();
    positions.extend([conversation("ann", &person_channel, None), conversation("bob", &person_channel, Some(1))]);
    for commands in members.chunks(6_000).map(add).chain([positions]) {
        let proposed = client.call(Op::Propose(pb::ProposeRequest { commands })).await;
        assert!(proposed.is_ok(), "{proposed:?}");
    }
    client.append(append_request(&[("g", vec![TestMessage::new(1, "u10", "", b"x")])])).await.unwrap();
    let mut batches = BytesMut::new();
    ChannelBatch::encode(
        &mut batches,
        &person_channel.id,
        ChannelType::PERSON,
        [&TestMessage::new(2, "ann", "", b"x").encode()[..]].into_iter(),
    );
    client.append(pb::AppendRequest { channels: 1, batches: batches.freeze(), owner: None }).await.unwrap();
    let mut query = async |request| match client.call(Op::Readers(request)).await {
        Ok(ReplyResult::Readers(reply)) => Ok(counts(reply)),
        Ok(other) => unreachable!("not readers: {other:?}"),
        Err(error) => Err(error.code()),
    };
    assert_eq!(query(request([1, 2], "u10")).await, Ok(vec![(1, 525, 524)]), "message 2 is not stored");
    assert_eq!(
        query(pb::ReadersRequest { channel: Some(person_channel), ..request([1], "ann") }).await,
        Ok(vec![(1, 1, 0)])
    );
    assert_eq!(
        query(pb::ReadersRequest { channel: Some(group_channel("empty")), ..request([1], "ann") }).await,
        Ok(vec![])
    );
    let over_limit = u32::try_from(READ_COUNT_MESSAGES_MAX).unwrap() + 1;
    assert_eq!(query(request(0..over_limit, "")).await, Err(pb::Code::TooLarge));
    assert_eq!(query(pb::ReadersRequest { channel: None, ..request([1], "") }).await, Err(pb::Code::Rejected));
    node.close().await;
}
