//! Tests `ConversationSyncRequest`, which uses a cache of the last sequences of channels. It must find the same
//! conversations as listing all of them and reading the head of each channel.

use bytes::{BufMut, BytesMut};
use proptest::prelude::*;
use wk_cluster::limits::INLINE_ROWS_MAX;
use wk_cluster_state::limits::ROWS_PER_READ_MAX;
use wk_cluster_state::messages::activity_cache::ActivityCache;
use wk_cluster_state::messages::channel_heads::read_recent;
use wk_cluster_state::messages::command::{
    Delete, Edit, RemoveChannel, TRACK_SENDERS_VERSION, Trim, begin_append, encode_delete, encode_edit,
    encode_remove_channel, encode_trims,
};
use wk_cluster_state::metadata::command::SlotCommand;
use wk_cluster_state::metadata::conversation_sync::{SyncCandidates, find_changed, sync_conversations};
use wk_cluster_state::metadata::read::conversations;
use wk_cluster_state::metadata::{expiry, unread_totals};
use wk_link::record::{ChannelBatch, Message, StoredMessage, encode_row, encode_with_original_hash};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_store::keys::hash_payload;
use wk_store::{DataDb, Options};
use wk_types::channel::{CMD_SUFFIX, person_channel_id};
use wk_types::history_start::{MARKER_ROW_SUBKEY, channel_row_subkey};
use wk_types::sync_filter::{SyncFilter, user_facing_id};
use wk_types::{Bucket, ChannelKey, ChannelType, SYSTEM_UID};

use crate::client::{Client, TestMessage, append_request, group_channel};
use crate::node::{self, node_config};
use crate::read_counts::Machines;

/// Number of users. It is more than the number of senders that the row of a channel can hold.
const USERS: usize = 6;
const CHANNELS: usize = 6;
const NOW_MS: i64 = 1_789_300_800_000;

/// Groups, pairs, and the chat with the system account.
fn channel(channel_index: usize) -> ChannelKey {
    let person_channel = |other: &str| ChannelKey::new(person_channel_id("u0", other), ChannelType::PERSON);
    match channel_index {
        0..3 => ChannelKey::new(format!("g{channel_index}"), ChannelType::GROUP),
        3 => person_channel("u1"),
        4 => person_channel("u2"),
        _ => person_channel(SYSTEM_UID),
    }
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Write,
    Command,
    Join,
    Leave,
    /// Put on the deny list: the chat is removed, but commands are still delivered.
    Deny,
    Read(u32),
    /// Delete the conversation.
    Hide,
    Acknowledge(u32),
    Edit(u32),
    Delete(u32),
    Trim(u32),
    /// Remove the whole channel, which then begins anew.
    RemoveChannel,
    EndStream,
}

fn step() -> impl Strategy<Value = (usize, usize, Step)> {
    let step = prop_oneof![
        8 => Just(Step::Write),
        3 => Just(Step::Command),
        6 => Just(Step::Join),
        1 => Just(Step::Leave),
        1 => Just(Step::Deny),
        3 => (0..12_u32).prop_map(Step::Read),
        1 => Just(Step::Hide),
        2 => (0..4_u32).prop_map(Step::Acknowledge),
        1 => (1..12_u32).prop_map(Step::Edit),
        2 => (1..12_u32).prop_map(Step::Delete),
        1 => (1..12_u32).prop_map(Step::Trim),
        1 => Just(Step::RemoveChannel),
        1 => Just(Step::EndStream),
    ];
    (0..USERS, 0..CHANNELS, step)
}

struct Fixture {
    machines: Machines,
    /// Messages of each channel.
    messages: [Vec<TestMessage>; CHANNELS],
    next_id: i64,
}

impl Fixture {
    fn open(db: DataDb) -> Self {
        Self { machines: Machines::open(db), messages: Default::default(), next_id: 1 }
    }

    fn append(&mut self, id: &str, kind: ChannelType, message: &TestMessage) {
        let mut command = begin_append(TRACK_SENDERS_VERSION, NOW_MS + self.next_id, 0);
        let mut frame = BytesMut::new();
        ChannelBatch::encode(&mut frame, id, kind, [&message.encode()[..]].into_iter());
        command.put_slice(&frame);
        self.machines.apply(true, command.freeze());
    }

    fn change(&mut self, uid: &str, channel: &ChannelKey, change: pb::ConversationChange) {
        let channel = Some(pb::ChannelRef { id: channel.id.to_string(), r#type: channel.kind.0.into() });
        let change = Change::Conversation(pb::ConversationChange { uid: uid.into(), channel, ..change });
        self.propose(uid, change);
    }

    fn propose(&mut self, routing_id: &str, change: Change) {
        let commands = vec![pb::Command { routing_id: routing_id.into(), change: Some(change) }];
        self.machines.apply(false, SlotCommand { now_ms: NOW_MS, request: pb::ProposeRequest { commands } }.encode());
    }

    fn apply_step(&mut self, user: usize, channel_index: usize, step: Step) {
        let uid = format!("u{user}");
        let ChannelKey { id, kind } = channel(channel_index);
        let last = u32::try_from(self.messages[channel_index].len()).expect("a short log");
        let both = pb::Kinds::Both.into();
        let chat = pb::Kinds::Chat.into();
        let base_change =
            pb::ConversationChange { kinds: chat, merge_mode: pb::MergeMode::IfPresent.into(), ..Default::default() };
        let change = match step {
            Step::Write | Step::Command => {
                let message = TestMessage::new(self.next_id, &uid, "", b"x");
                self.next_id += 1;
                if matches!(step, Step::Command) {
                    return self.append(&format!("{id}{CMD_SUFFIX}"), kind, &message);
                }
                self.append(&id, kind, &message);
                return self.messages[channel_index].push(message);
            }
            Step::Edit(seq) => {
                let Some(original) = self.messages[channel_index].get(seq as usize - 1) else { return };
                let message = encode_with_original_hash(
                    &Message { payload: b"longer", ..original.as_record() },
                    Some(hash_payload(&original.payload)),
                );
                let row = &encode_row(NOW_MS / 1000, &message);
                let edit = Edit {
                    now_ms: NOW_MS,
                    channel_type: kind.0,
                    channel_id: &id,
                    seq: seq.into(),
                    expected_version: 0,
                    request_hash: 7,
                    row,
                    change: pb::MessageChange::Unspecified,
                };
                return self.machines.apply(true, encode_edit(&edit));
            }
            Step::Delete(seq) if seq <= last => {
                let delete = Delete { channel_type: kind.0, channel_id: &id, messages: vec![(seq.into(), seq.into())] };
                return self.machines.apply(true, encode_delete(&delete));
            }
            Step::Delete(_) => return,
            Step::Trim(first_seq) => {
                return self.machines.apply(
                    true,
                    encode_trims(&[Trim {
                        channel_type: kind.0,
                        channel_id: &id,
                        first_seq: first_seq.into(),
                        first_time_s: 0,
                    }]),
                );
            }
            Step::RemoveChannel => {
                let message_ids =
                    self.messages[channel_index].drain(..).map(|message| message.as_record().message_id).collect();
                return self.machines.apply(
                    true,
                    encode_remove_channel(&RemoveChannel {
                        channel_type: kind.0,
                        channel_id: &id,
                        last_seq: last.into(),
                        message_ids,
                    }),
                );
            }
            Step::EndStream => {
                let stream_ref = pb::StreamRef {
                    channel: Some(pb::ChannelRef { id: id.to_string(), r#type: kind.0.into() }),
                    client_msg_no: "s".into(),
                };
                let key = pb::EventKey {
                    key: "main".into(),
                    status: pb::EventStatus::Closed.into(),
                    text: "all".into(),
                    ..Default::default()
                };
                let events = pb::Events {
                    revision: 1,
                    writer: 9,
                    last_seq: 1,
                    keys: vec![key],
                    last_applied: Vec::new(),
                    omitted: false,
                };
                let change = pb::EventsChange { stream: Some(stream_ref), events: Some(events), pieces: Vec::new() };
                return self.propose(&id, Change::Events(change));
            }
            Step::Join => pb::ConversationChange {
                kinds: both,
                merge_mode: pb::MergeMode::Join.into(),
                read: Some(last / 2),
                ..base_change
            },
            Step::Leave => pb::ConversationChange { kinds: 0, merge_mode: pb::MergeMode::Leave.into(), ..base_change },
            Step::Deny => pb::ConversationChange {
                merge_mode: pb::MergeMode::Suspend.into(),
                membership: pb::Membership::Denied.into(),
                ..base_change
            },
            Step::Read(seq) => pb::ConversationChange { read: Some(seq.min(last)), ..base_change },
            Step::Hide => pb::ConversationChange { deleted: Some(last), ..base_change },
            Step::Acknowledge(seq) => {
                pb::ConversationChange { kinds: pb::Kinds::Commands.into(), commands: Some(seq), ..base_change }
            }
        };
        self.change(&uid, &ChannelKey { id, kind }, change);
    }
}

/// Computes the expected entries from all conversations and the heads of their channels.
fn naive_sync(db: &DataDb, request: &pb::ConversationSyncRequest) -> Vec<pb::SyncEntry> {
    let uid = request.uid.as_str();
    let list_request = pb::ConversationsRequest { uid: uid.into(), after: None, limit: 100, only_with_settings: false };
    let mut rows = conversations(db, &list_request).expect("conversations are read").conversations;
    if !request.channels.is_empty() {
        let row_of = |channel| rows.iter().find(|row| row.channel.as_ref() == Some(channel)).cloned();
        rows = request.channels.iter().filter_map(row_of).collect();
    }
    let filter = SyncFilter::new(&request.last_msg_seqs, request.only_unread, &request.excluded_types);
    let is_chat = request.kinds() == pb::Kinds::Chat;
    let mut visible = Vec::new();
    let mut conversation_count = 0;
    for row in rows {
        let mut channel = row.channel.clone().expect("each row has a channel");
        let kind = ChannelType(u8::try_from(channel.r#type).expect("a type has one byte"));
        let user_facing = user_facing_id(uid, &channel.id, kind);
        if row.kinds & request.kinds == 0 || is_chat && user_facing == SYSTEM_UID {
            continue;
        }
        conversation_count += 1;
        let (hidden_seq, after_seq) = if is_chat {
            (row.deleted, filter.lower_bound(user_facing, kind, row.read).map(|seq| seq.max(row.deleted)))
        } else {
            channel.id.push_str(CMD_SUFFIX);
            (0, Some(row.commands))
        };
        let floor = after_seq.unwrap_or(0);
        let counted = Some(row.read.max(row.deleted));
        let whole_log = vec![pb::HeadQuery { channel: Some(channel.clone()), ..Default::default() }];
        let newest = read_recent(db, &pb::RecentRequest { channels: whole_log, limit: 1 }).expect("heads are read");
        let newest = StoredMessage::read_all(&newest.channels[0].records).expect("records");
        let last_seq = newest.first().map_or(0, |message| u32::try_from(message.message_seq).expect("a short log"));
        let channels = vec![pb::HeadQuery {
            channel: Some(channel),
            uid: uid.into(),
            after_seq: floor,
            count_after_seq: counted,
            ..pb::HeadQuery::default()
        }];
        let recents = read_recent(db, &pb::RecentRequest { channels, limit: request.message_limit });
        let recent = recents.expect("heads are read").channels.remove(0);
        let head = recent.head.expect("each channel has a head");
        if last_seq > hidden_seq {
            let last_ms = head.remaining_ms.unwrap_or(head.last_ms);
            let recent = is_chat.then_some(recent);
            visible.push(pb::SyncEntry {
                conversation: Some(row),
                last_seq,
                last_ms,
                after_seq,
                recent,
                has_new_state: false,
            });
        }
    }
    let is_changed = |entry: &&pb::SyncEntry| entry.after_seq.is_some_and(|seq| entry.last_seq > seq);
    let mut changed: Vec<_> = visible.iter().filter(is_changed).cloned().collect();
    if is_chat && request.channels.is_empty() {
        if conversation_count > request.page_size && !changed.is_empty() {
            return visible.into_iter().map(|entry| pb::SyncEntry { recent: None, ..entry }).collect();
        }
        changed.sort_by_key(|entry| std::cmp::Reverse(entry.last_ms));
    }
    changed
}

fn chats_request(uid: &str, message_limit: u32) -> pb::ConversationSyncRequest {
    let kinds = pb::Kinds::Chat.into();
    pb::ConversationSyncRequest { uid: uid.into(), kinds, page_size: 100, message_limit, ..Default::default() }
}

/// Requests with every filter, for a list of one page, of several pages, and for given channels.
fn request_variants(uid: &str) -> [pb::ConversationSyncRequest; 8] {
    type Request = pb::ConversationSyncRequest;
    let with_seqs = Request { last_msg_seqs: "g0:2:3|g1:2:0|u1:1:2|u0:1:1".into(), ..chats_request(uid, 2) };
    let filtered = Request { only_unread: true, excluded_types: vec![1, 2], ..with_seqs.clone() };
    [
        chats_request(uid, 20),
        Request { only_unread: true, ..chats_request(uid, 1) },
        Request { page_size: 1, ..chats_request(uid, 1) },
        Request { page_size: 1, ..filtered.clone() },
        Request { channels: ["g2", "none", "g0"].map(group_channel).into(), ..with_seqs.clone() },
        Request { kinds: pb::Kinds::Commands.into(), ..chats_request(uid, 0) },
        with_seqs,
        filtered,
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn batched_query_matches_naive_lookups(steps in prop::collection::vec(step(), 1..100)) {
        let dir = tempfile::tempdir().unwrap();
        let mut fixture = Fixture::open(DataDb::open(dir.path(), &Options::default()).unwrap());
        let activity_cache = ActivityCache::default();
        for (step_index, (user, channel, step)) in steps.into_iter().enumerate() {
            fixture.apply_step(user, channel, step);
            if step_index % 4 > 0 {
                continue;
            }
            assert_totals_match_lists(&fixture.machines.db, &activity_cache);
            for request in (0..USERS).flat_map(|user| request_variants(&format!("u{user}"))) {
                let db = &fixture.machines.db;
                let entries = sync_conversations(db, &activity_cache, &request, u32::MAX).unwrap().entries;
                prop_assert_eq!(&entries, &naive_sync(db, &request), "step {}, {:?}: {:?}", step_index, step, request);
                assert_remote_sync_agrees(db, &activity_cache, &request);
                if request.kinds() == pb::Kinds::Chat {
                    // The conversations have changed at `NOW_MS`, and the channels later.
                    let since_ms = NOW_MS + fixture.next_id % 2 * (fixture.next_id - 3);
                    let incremental = pb::ConversationSyncRequest { since_ms, include_removed: true, ..request };
                    assert_remote_sync_agrees(db, &activity_cache, &incremental);
                }
            }
        }
    }
}

/// The totals are the sums over the lists, also if two nodes each count a part of the channels.
fn assert_totals_match_lists(db: &DataDb, cache: &ActivityCache) {
    let request =
        pb::UnreadTotalsRequest { uids: (0..USERS).map(|user| format!("u{user}")).collect(), red_dot_only: false };
    let count_part = |parity| {
        let part = db.with_scope(|bucket| bucket.index() % 2 == parity);
        unread_totals::count(&part, cache, &request, NOW_MS).expect("rows are read")
    };
    let reply = unread_totals::merge(&request, (0..2).map(count_part)).expect("replies of equal length");
    for (uid, total) in request.uids.iter().zip(reply.totals) {
        let mut expected = 0;
        for entry in naive_sync(db, &chats_request(uid, 100)) {
            let read_seq = entry.conversation.expect("a row").read;
            let recent = entry.recent.expect("messages");
            let floor = read_seq.max(recent.head.expect("a head").last_sent_seq);
            let messages = StoredMessage::read_all(&recent.records).expect("records");
            expected += messages.iter().filter(|message| message.message_seq > floor.into()).count() as u64;
        }
        let unverified: u32 = total.unverified.iter().map(|chat| chat.unread).sum();
        assert_eq!(total.unread + u64::from(unverified), expected, "{uid}");
    }
}

#[test]
fn row_without_a_chat_expires_after_its_mute() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::open(DataDb::open(dir.path(), &Options::default()).unwrap());
    let mut mute = pb::ConversationChange { muted_until: Some(NOW_MS / 1000 + 60), ..Default::default() };
    mute.set_merge_mode(pb::MergeMode::Settings);
    fixture.change("u0", &channel(3), mute.clone());
    fixture.change("u0", &channel(4), pb::ConversationChange { pinned_at: Some(1), ..mute });
    let expired = |before_ms| expiry::conversations(&fixture.machines.db, Bucket::for_key("u0"), before_ms).unwrap();
    assert_eq!(expired(NOW_MS + 59_999).len(), 0);
    assert_eq!(expired(NOW_MS + 60_000).len(), 1);
}

/// A node that lacks the channels finds the same entries. A full reply gives it no messages.
fn assert_remote_sync_agrees(db: &DataDb, cache: &ActivityCache, request: &pb::ConversationSyncRequest) {
    let mut entries = sync_conversations(db, cache, request, u32::MAX).expect("rows are read").entries;
    let candidates = SyncCandidates::find(db, request, u32::MAX).expect("rows are read");
    let changed = find_changed(db, cache, &candidates.to_request(), u32::MAX).expect("channels are read");
    // With more chats than a page has, it cannot know in advance that the changed ones fit on it.
    if request.since_ms == 0 || !candidates.to_request().heads.is_empty() {
        assert_eq!(candidates.to_reply(changed.clone()).expect("a reply").entries, entries, "{request:?}");
    }
    entries.iter_mut().for_each(|entry| entry.recent = None);
    let without_messages = pb::ChangedReply { recents: Vec::new(), ..changed };
    assert_eq!(candidates.to_reply(without_messages).expect("a reply").entries, entries, "{request:?}");
}

fn run_sync(fixture: &Fixture, request: &pb::ConversationSyncRequest) -> pb::ConversationSyncReply {
    sync_conversations(&fixture.machines.db, &ActivityCache::default(), request, u32::MAX).expect("rows are read")
}

#[test]
fn only_old_conversations_of_non_members_expire() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::open(DataDb::open(dir.path(), &Options::default()).unwrap());
    let set_membership = |fixture: &mut Fixture, membership: pb::Membership| {
        let mut change = pb::ConversationChange { membership: membership.into(), ..Default::default() };
        change.set_kinds(pb::Kinds::Both);
        change.set_merge_mode(pb::MergeMode::Enter);
        fixture.change("u0", &channel(2), change);
    };
    // u0 is a member of g0, has a leftover row of g1, has left g2, and has a personal chat.
    (0..4).for_each(|channel_index| fixture.apply_step(0, channel_index, Step::Join));
    let list = Some(pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(group_channel("g0")) });
    fixture.propose("g0", Change::Add(pb::ListChange { list, members: vec!["u0".into()] }));
    set_membership(&mut fixture, pb::Membership::Left);
    let db = fixture.machines.db.clone();
    let expired = |before_ms| expiry::conversations(&db, Bucket::for_key("u0"), before_ms).unwrap();
    assert_eq!(expired(NOW_MS), []);
    let commands = expired(NOW_MS + 1);
    assert_eq!(commands.len(), 2);
    // The user joins again before the commands are applied.
    set_membership(&mut fixture, pb::Membership::Member);
    commands.into_iter().for_each(|command| fixture.propose(&command.routing_id, command.change.unwrap()));
    let rows = conversations(
        &db,
        &pb::ConversationsRequest { uid: "u0".into(), after: None, limit: 9, only_with_settings: false },
    )
    .unwrap();
    let ids: Vec<_> = rows.conversations.into_iter().map(|row| row.channel.unwrap().id).collect();
    assert_eq!(ids, [&*channel(3).id, "g0", "g2"]);
}

#[test]
fn member_changes_expire() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::open(DataDb::open(dir.path(), &Options::default()).unwrap());
    let change = pb::MemberChange { channel: Some(group_channel("g0")), last_seq: 1, ..Default::default() };
    fixture.propose("g0", Change::RecordMemberChange(change));
    let db = fixture.machines.db.clone();
    let expired = |before_ms| expiry::member_changes(&db, Bucket::for_key("g0"), before_ms).unwrap();
    assert_eq!(expired(NOW_MS), []);
    let command = expired(NOW_MS + 1).remove(0);
    fixture.propose(&command.routing_id, command.change.unwrap());
    assert_eq!(expired(i64::MAX), []);
}

fn message_counts(reply: &pb::ConversationSyncReply) -> Vec<Option<u32>> {
    reply.entries.iter().map(|entry| entry.recent.as_ref().map(|recent| recent.count)).collect()
}

#[test]
fn full_reply_lists_further_conversations_without_messages() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::open(DataDb::open(dir.path(), &Options::default()).unwrap());
    for channel_index in 0..3 {
        fixture.apply_step(0, channel_index, Step::Join);
        for id in 1..=3 {
            let ChannelKey { id: channel, kind } = channel(channel_index);
            let message_id = i64::try_from(channel_index).unwrap() * 3 + id;
            fixture.append(&channel, kind, &TestMessage::new(message_id, "u1", "", &vec![7; 900_000]));
        }
    }
    let reply = run_sync(&fixture, &chats_request("u0", 3));
    assert_eq!(message_counts(&reply), [Some(3), Some(3), None], "six messages fill the reply");
}

#[test]
fn messages_of_an_erased_user_are_hidden_from_the_next_one() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::open(DataDb::open(dir.path(), &Options::default()).unwrap());
    let chat = ChannelKey::new(person_channel_id("u0", "u1"), ChannelType::PERSON);
    for uid in ["u0", "u1"] {
        let kinds = pb::Kinds::Chat.into();
        let merge_mode = pb::MergeMode::Join.into();
        fixture.change(uid, &chat, pb::ConversationChange { kinds, merge_mode, ..Default::default() });
    }
    (1..=3).for_each(|id| fixture.append(&chat.id, chat.kind, &TestMessage::new(id, "u1", "", b"x")));
    let log_sub = channel_row_subkey("u0", chat.kind, &chat.id).unwrap();
    for (id, sub, value) in [(&*chat.id, log_sub, 2_u32.to_le_bytes().to_vec()), ("u0", MARKER_ROW_SUBKEY, vec![1])] {
        let key = Some(pb::RowKey { table: pb::Table::System.into(), id: id.into(), sub });
        fixture.propose(id, Change::Put(pb::PutRow { key, value }));
    }
    assert_eq!(message_counts(&run_sync(&fixture, &chats_request("u0", 9))), [Some(1)]);
    assert_eq!(message_counts(&run_sync(&fixture, &chats_request("u1", 9))), [Some(3)]);
}

#[test]
fn long_list_continues_in_the_next_reply() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::open(DataDb::open(dir.path(), &Options::default()).unwrap());
    let group = |number: u32| ChannelKey::new(format!("g{number:05}"), ChannelType::GROUP);
    for number in 0..=ROWS_PER_READ_MAX {
        let kinds = pb::Kinds::Chat.into();
        let merge_mode = pb::MergeMode::Join.into();
        fixture.change("u0", &group(number), pb::ConversationChange { kinds, merge_mode, ..Default::default() });
    }
    for number in [0, ROWS_PER_READ_MAX - 1, ROWS_PER_READ_MAX] {
        fixture.append(&group(number).id, ChannelType::GROUP, &TestMessage::new(i64::from(number) + 1, "u1", "", b"x"));
    }
    let request = pb::ConversationSyncRequest { page_size: u32::MAX, ..chats_request("u0", 1) };
    let first = run_sync(&fixture, &request);
    assert_eq!(message_counts(&first), [None, None]);
    assert_eq!(first.next, Some(group_channel(&group(ROWS_PER_READ_MAX - 1).id)));
    let second = run_sync(&fixture, &pb::ConversationSyncRequest { after: first.next, ..request });
    assert_eq!(message_counts(&second), [None]);
    assert_eq!(second.next, None);

    let db = &fixture.machines.db;
    let request = pb::ConversationsRequest { uid: "u0".into(), after: None, limit: 3, only_with_settings: true };
    let page = conversations(db, &request).unwrap();
    assert!(page.more);
    assert_eq!(Vec::from_iter(page.conversations.into_iter().filter_map(|row| row.channel)), [group_channel("g00002")]);
    // The channels of the first user fill a batch.
    let request = pb::UnreadTotalsRequest { uids: vec!["u0".into(); 2], red_dot_only: false };
    let totals = unread_totals::count(db, &ActivityCache::default(), &request, NOW_MS).unwrap().totals;
    assert_eq!(Vec::from_iter(totals.iter().map(|total| (total.unverified.len(), total.truncated))), [(2, true); 2]);
}

#[tokio::test]
async fn serves_users_with_few_and_many_conversations() {
    let dir = tempfile::tempdir().unwrap();
    let node = node::Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    // "ann" has more conversations than one request may read on the thread where it arrives.
    let conversation_count = INLINE_ROWS_MAX + 1;
    let join = |uid: &str, channel_index: u32| {
        let uid = uid.to_owned();
        let channel = Some(group_channel(&format!("g{channel_index}")));
        let kinds = pb::Kinds::Both.into();
        let merge_mode = pb::MergeMode::Join.into();
        let change = Change::Conversation(pb::ConversationChange {
            uid: uid.clone(),
            channel,
            kinds,
            merge_mode,
            ..Default::default()
        });
        pb::Command { routing_id: uid, change: Some(change) }
    };
    let commands =
        (0..conversation_count).map(|channel_index| join("ann", channel_index)).chain([join("bob", 7)]).collect();
    client.call(Op::Propose(pb::ProposeRequest { commands })).await.unwrap();
    client.append(append_request(&[("g7", vec![TestMessage::new(1, "eve", "", b"x")])])).await.unwrap();
    for uid in ["ann", "bob"] {
        let Ok(ReplyResult::ConversationSync(reply)) = client.call(Op::ConversationSync(chats_request(uid, 20))).await
        else {
            unreachable!("the request has failed")
        };
        let found: Vec<_> = reply
            .entries
            .into_iter()
            .map(|entry| (entry.conversation.unwrap().channel, entry.recent.unwrap().count))
            .collect();
        assert_eq!(found, [(Some(group_channel("g7")), 1)], "{uid}");
    }
    let page = pb::ReadRequest { channel: Some(group_channel("g7")), first: 1, last: 0, limit: 15, newest: true };
    assert_eq!(client.read(page).await.count, 1);
    node.close().await;
}
