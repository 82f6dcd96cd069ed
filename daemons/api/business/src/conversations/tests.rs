//! Tests sequences of user actions on conversations. After each step, every response must match a reference model.

use proptest::prelude::*;
use wk_testkit::model::{ConversationModel, ConversationView};

use super::*;
use crate::direct_node::fixtures::{TestNode, group, test_node};
use crate::dto::{
    Blob, ClearUnread, CommandSync, CommandSyncAck, Conversation, ConversationSync, DeleteConversation, SetUnread,
    Status, SyncByChannelsRequest, decode,
};
use crate::limits::{SYNC_BYTES_MAX, SYNC_CHANNELS_MAX};
use crate::offline_commands;

const USERS: [&str; 4] = ["u1", "u2", "u3", "u4"];

/// Three groups and three personal chats.
fn channels() -> Vec<ChannelKey> {
    let person_channel = |a: &str, b: &str| ChannelKey::new(person_channel_id(a, b), ChannelType::PERSON);
    vec![
        group("a"),
        group("b"),
        group("c"),
        person_channel("u1", "u2"),
        person_channel("u1", "u3"),
        person_channel("u2", "u3"),
    ]
}

#[derive(Debug, Clone)]
enum Step {
    Send(usize, usize, bool),
    Join(usize, usize),
    Leave(usize, usize),
    Read(usize, usize, u32),
    Delete(usize, usize),
    DeleteMessage(usize, u32),
    AckCommands(usize, usize),
}

fn step_strategy() -> impl Strategy<Value = Step> {
    let user = 0..USERS.len();
    let channel = 0..6_usize;
    let group = 0..3_usize;
    prop_oneof![
        6 => (user.clone(), channel.clone(), any::<bool>()).prop_map(|(u, c, command)| Step::Send(u, c, command)),
        2 => (user.clone(), group.clone()).prop_map(|(u, c)| Step::Join(u, c)),
        1 => (user.clone(), group).prop_map(|(u, c)| Step::Leave(u, c)),
        2 => (user.clone(), channel.clone(), 0..4_u32).prop_map(|(u, c, unread)| Step::Read(u, c, unread)),
        1 => (user.clone(), channel.clone()).prop_map(|(u, c)| Step::Delete(u, c)),
        1 => (channel, 1..6_u32).prop_map(|(c, seq)| Step::DeleteMessage(c, seq)),
        1 => (user, 1..8_usize).prop_map(|(u, limit)| Step::AckCommands(u, limit)),
    ]
}

/// The api on an in-memory cluster, and the model that gives the expected responses.
struct Harness {
    cluster: TestNode,
    permits: ReadPermits,
    model: ConversationModel,
}

impl Harness {
    fn new(page_size: usize) -> Self {
        let permits = ReadPermits::new(wk_telemetry::Metrics::new().counter("wk_test_cut_total", "For a test."));
        Self { cluster: test_node(page_size), permits, model: ConversationModel::default() }
    }

    /// Stores a message. For the first message of a personal chat, also creates the conversations, as the channel
    /// worker does.
    fn send(&mut self, from: &str, channel: &ChannelKey) {
        let last_seq = self.cluster.last_seq(channel);
        let base = ChannelKey::new(channel.routing_id(), channel.kind);
        if let Some((a, b)) =
            wk_types::channel::split_person_id(&base.id).filter(|_| channel.kind == ChannelType::PERSON)
        {
            let change = if channel.is_cmd() {
                pb::ConversationChange {
                    kinds: pb::Kinds::Commands.into(),
                    commands: Some(last_seq),
                    ..Default::default()
                }
            } else {
                pb::ConversationChange { kinds: pb::Kinds::Chat.into(), read: Some(last_seq), ..Default::default() }
            };
            for uid in [a, b] {
                self.cluster.change_conversation(
                    uid,
                    &base,
                    pb::ConversationChange { merge_mode: pb::MergeMode::IfMissing.into(), ..change.clone() },
                );
            }
        }
        self.cluster.store_message(channel, from);
        self.model.send(channel, from);
    }

    async fn apply_step(&mut self, step: Step) {
        let channels = channels();
        match step {
            Step::Send(user, channel, false) => self.send(USERS[user], &channels[channel]),
            Step::Send(user, channel, true) => {
                self.send(USERS[user], &ConversationModel::command_channel(&channels[channel]))
            }
            Step::Join(user, channel) => {
                let uid = USERS[user];
                let channel = &channels[channel];
                let commands = Some(self.cluster.last_seq(&ConversationModel::command_channel(channel)));
                if !self.model.join(uid, channel) {
                    return;
                }
                let read = Some(self.cluster.last_seq(channel));
                let merge_mode = pb::MergeMode::Enter.into();
                let change = pb::ConversationChange {
                    kinds: pb::Kinds::Both.into(),
                    read,
                    commands,
                    merge_mode,
                    membership: pb::Membership::Member.into(),
                    ..Default::default()
                };
                self.cluster.change_conversation(uid, channel, change);
            }
            Step::Leave(user, channel) => {
                let commands = Some(self.cluster.last_seq(&ConversationModel::command_channel(&channels[channel])));
                self.cluster.change_conversation(
                    USERS[user],
                    &channels[channel],
                    pb::ConversationChange {
                        merge_mode: pb::MergeMode::Leave.into(),
                        membership: pb::Membership::Left.into(),
                        commands,
                        ..Default::default()
                    },
                );
                self.model.leave(USERS[user], &channels[channel]);
            }
            Step::Read(user, channel, unread) => {
                let Some((id, channel_type)) = external_id(USERS[user], &channels[channel]) else { return };
                let uid = USERS[user].to_owned();
                let result = match unread {
                    0 => {
                        clear_unread(&self.cluster, ClearUnread { uid, channel_id: id, channel_type, message_seq: 0 })
                            .await
                    }
                    _ => {
                        let request = SetUnread {
                            uid,
                            channel_id: id,
                            channel_type,
                            unread: unread.into(),
                            read_to_msg_seq: None,
                            mark_unread: false,
                        };
                        set_unread(&self.cluster, request).await
                    }
                };
                assert_eq!(result, Ok(Status::OK));
                self.model.set_unread(USERS[user], &channels[channel], unread);
            }
            Step::Delete(user, channel) => {
                let Some((channel_id, channel_type)) = external_id(USERS[user], &channels[channel]) else { return };
                let request = DeleteConversation { uid: USERS[user].to_owned(), channel_id, channel_type };
                assert_eq!(delete(&self.cluster, request).await, Ok(Status::OK));
                self.model.delete_conversation(USERS[user], &channels[channel]);
            }
            Step::DeleteMessage(channel, seq) => {
                self.cluster.remove_message(&channels[channel], seq);
                self.model.delete_message(&channels[channel], seq);
            }
            Step::AckCommands(user, limit) => self.acknowledge(USERS[user], limit).await,
        }
    }

    async fn acknowledge(&mut self, uid: &str, limit: usize) {
        let request = CommandSync { uid: uid.to_owned(), message_seq: 0, limit: i64::try_from(limit).unwrap() };
        let commands = offline_commands::sync(&self.cluster, &self.permits, request).await.unwrap();
        let expected: Vec<u32> = self.model.sync_commands(uid, limit).into_iter().map(|(_, seq)| seq).collect();
        assert_eq!(
            commands.iter().map(|message| u32::try_from(message.message_seq).unwrap()).collect::<Vec<_>>(),
            expected
        );
        if let Some(last) = commands.last() {
            let ack = CommandSyncAck { uid: uid.to_owned(), last_message_seq: last.message_seq };
            assert_eq!(offline_commands::acknowledge(&self.cluster, ack).await, Ok(Status::OK));
            self.model.ack_commands(uid, u32::try_from(last.message_seq).unwrap());
        }
    }

    /// Checks a user's conversations, read in four ways: all at once, page by page, only unread messages, and only
    /// messages that the client lacks.
    async fn check(&self, uid: &str) {
        let expected = self.model.conversations(uid);
        let all = ConversationSync { uid: uid.to_owned(), msg_count: 3, ..ConversationSync::default() };
        let request_sync = async |request: ConversationSync| sync(&self.cluster, &self.permits, 1000, request).await;
        assert_matches_model(uid, &request_sync(all.clone()).await.unwrap(), &expected, |_, _| true);
        let mut paged = Vec::new();
        for page in 1.. {
            let page_entries = request_sync(ConversationSync { page, page_size: 2, ..all.clone() }).await.unwrap();
            assert!(page_entries.len() <= 2);
            if page_entries.is_empty() {
                break;
            }
            paged.extend(page_entries);
        }
        assert_matches_model(uid, &paged, &expected, |_, _| true);
        let incremental = ConversationSync { last_msg_seqs: "a:2:2|b:2:1|u1:1:1|u2:1:3|x".into(), ..all.clone() };
        let bound = |channel: &ChannelKey| match external_id(uid, channel) {
            Some((id, _)) if id == "a" => 2,
            Some((id, _)) if id == "b" || id == "u1" => 1,
            Some((id, _)) if id == "u2" => 3,
            _ => 0,
        };
        assert_matches_model(uid, &request_sync(incremental).await.unwrap(), &expected, |view, seq| {
            seq > bound(&view.channel)
        });
        for last_msg_seqs in ["", "a:2:2|b:2:0|u2:1:1"] {
            let unread = ConversationSync { only_unread: 1, last_msg_seqs: last_msg_seqs.into(), ..all.clone() };
            request_sync(unread.clone()).await.unwrap();
            request_sync(ConversationSync { exclude_channel_types: Blob(vec![2]), ..unread }).await.unwrap();
        }
        let groups = ConversationSync { exclude_channel_types: Blob(vec![1]), ..all };
        assert_matches_model(uid, &request_sync(groups).await.unwrap(), &expected, |view, _| {
            view.channel.kind != ChannelType::PERSON
        });
    }
}

/// The channel as a user names it. `None` for a personal chat of two other users.
fn external_id(uid: &str, channel: &ChannelKey) -> Option<(String, u8)> {
    let id = match channel.kind {
        ChannelType::PERSON => wk_types::channel::person_peer(&channel.id, uid)?,
        _ => &channel.id,
    };
    Some((id.to_owned(), channel.kind.0))
}

/// Compares a response with the model. Only the messages that `filter` selects are expected.
fn assert_matches_model(
    uid: &str,
    response: &[Conversation],
    expected: &[ConversationView],
    filter: impl Fn(&ConversationView, u32) -> bool,
) {
    let from_response = |c: &Conversation| {
        let seqs: Vec<u64> = c.recents.iter().map(|message| message.message_seq).collect();
        (c.channel_id.clone(), c.channel_type, c.unread, c.readed_to_msg_seq, c.last_msg_seq, seqs)
    };
    let from_model = |view: &ConversationView| {
        let seqs: Vec<u32> = view.visible_seqs.iter().copied().filter(|seq| filter(view, *seq)).take(3).collect();
        let last = *seqs.first()?;
        let (id, kind) = external_id(uid, &view.channel)?;
        Some((id, kind, view.unread, view.read_seq, last, seqs.into_iter().map(u64::from).collect()))
    };
    let expected: Vec<_> = expected.iter().filter_map(from_model).collect();
    assert_eq!(response.iter().map(from_response).collect::<Vec<_>>(), expected, "{uid}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn responses_match_the_reference_model(steps in prop::collection::vec(step_strategy(), 1..40),
        page_size in 0..4_usize) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let mut harness = Harness::new(page_size);
            for step in steps {
                harness.apply_step(step).await;
                for uid in USERS {
                    harness.check(uid).await;
                }
            }
        });
    }
}

#[tokio::test]
async fn sync_channels_returns_every_requested_channel() {
    let mut harness = Harness::new(0);
    for _ in 0..3 {
        harness.send("u2", &group("a"));
    }
    harness.cluster.change_conversation(
        "u1",
        &group("a"),
        pb::ConversationChange {
            kinds: 1,
            read: Some(1),
            deleted: Some(2),
            merge_mode: pb::MergeMode::Change.into(),
            membership: pb::Membership::Member.into(),
            ..Default::default()
        },
    );
    let body = br#"{"uid":"u1","channels":[{"channel_id":"x","channel_type":2},{"channel_id":"a","channel_type":2}],"msg_count":2}"#;
    let request: SyncByChannelsRequest = decode(body).unwrap();
    let response = sync_channels(&harness.cluster, &harness.permits, request).await.unwrap();
    let summary: Vec<_> =
        response.iter().map(|c| (c.channel_id.as_str(), c.unread, c.last_msg_seq, c.recents.len())).collect();
    assert_eq!(summary, [("x", 0, 0, 0), ("a", 1, 3, 2)]);
}

#[tokio::test]
async fn sync_channels_limits_the_channel_count() {
    let harness = Harness::new(0);
    let request_sync = |count: usize| {
        let channels: Vec<_> =
            (0..count).map(|n| serde_json::json!({"channel_id": n.to_string(), "channel_type": 2})).collect();
        let body = serde_json::json!({"uid": "u1", "channels": channels}).to_string();
        sync_channels(&harness.cluster, &harness.permits, decode(body.as_bytes()).unwrap())
    };
    let response = request_sync(SYNC_CHANNELS_MAX).await.unwrap();
    assert_eq!((response.len(), response.last().map(|last| last.channel_id.as_str())), (10_000, Some("9999")));
    assert_eq!(
        request_sync(SYNC_CHANNELS_MAX + 1).await,
        Err(ApiError::Refused("at most 10000 channels at a time".into()))
    );
    // Once the response is full, each further channel has one message, if any are wanted.
    assert_eq!(
        (next_message_limit(9, 0), next_message_limit(9, SYNC_BYTES_MAX), next_message_limit(0, SYNC_BYTES_MAX)),
        (9, 1, 0)
    );
}

#[tokio::test]
async fn delete_and_read_create_no_conversation_for_non_member() {
    let mut harness = Harness::new(0);
    harness.send("u2", &group("a"));
    let request = DeleteConversation { uid: "u1".into(), channel_id: "a".into(), channel_type: 2 };
    assert_eq!(delete(&harness.cluster, request).await, Ok(Status::OK));
    assert_eq!(listed_channels(&harness, "u1").await, []);
    let request = ClearUnread { uid: "u1".into(), channel_id: "a".into(), channel_type: 2, message_seq: 0 };
    assert_eq!(clear_unread(&harness.cluster, request).await, Ok(Status::OK));
    assert_eq!(listed_channels(&harness, "u1").await, []);
}

async fn listed_channels(harness: &Harness, uid: &str) -> Vec<InternalChannel> {
    super::list_channels(&harness.cluster, &harness.permits, 1000, uid).await.unwrap()
}

#[tokio::test]
async fn set_unread_by_seq_leaves_newer_messages_unread() {
    let cluster = test_node(0);
    let channel = group("a");
    (0..3).for_each(|_| cluster.store_message(&channel, "u1"));
    let target = crate::channels::ChannelTarget::new_unvalidated("a", 2);
    target.change_members(&cluster, Vec::new(), pb::List::Subscribers, true, &["u2".into()]).await.unwrap();
    for (seen_seq, read) in
        [(Some(0), None), (Some(2), Some(2)), (Some(1), Some(2)), (Some(99), Some(3)), (None, Some(3))]
    {
        let request = SetUnread {
            uid: "u2".into(),
            channel_id: "a".into(),
            channel_type: 2,
            unread: 0,
            read_to_msg_seq: seen_seq,
            mark_unread: false,
        };
        assert_eq!(set_unread(&cluster, request).await, Ok(Status::OK));
        let row = lookup_all(&cluster, vec![conversation_query("u2", &channel)]).await.unwrap().remove(0).conversation;
        assert_eq!(row.map(|row| row.read), read, "{seen_seq:?}");
    }
}

#[tokio::test]
async fn mark_read_returns_unread_count_only_if_position_moved() {
    let cluster = test_node(0);
    let person_channel = ChannelKey::new(person_channel_id("ann", "ben"), ChannelType::PERSON);
    (0..2).for_each(|_| cluster.store_message(&person_channel, "ben"));
    delete_for_user(&cluster, "ann", &person_channel).await.unwrap();
    (0..3).for_each(|_| cluster.store_message(&person_channel, "ben"));
    let read = async |unread, read_to_msg_seq| {
        let request = SetUnread { uid: "ann".into(), unread, read_to_msg_seq, ..SetUnread::default() };
        set_unread_for_user(&cluster, &person_channel, &request).await.unwrap().map(|state| state.unread)
    };
    assert_eq!([read(0, Some(1)).await, read(0, Some(1)).await], [Some(3), None], "what was deleted is not unread");
    assert_eq!([read(1, None).await, read(4, None).await, read(0, None).await], [Some(1), None, Some(0)]);
}

/// The order of the first page is kept for a while. If the user is put on the deny list during this time, the
/// conversation is only for commands, and must not be listed.
#[tokio::test]
async fn later_page_omits_command_only_conversations() {
    let harness = Harness::new(0);
    let change = |channel: &str, merge_mode: pb::MergeMode, kinds: pb::Kinds| {
        let change = pb::ConversationChange {
            merge_mode: merge_mode.into(),
            kinds: kinds.into(),
            membership: pb::Membership::Member.into(),
            ..Default::default()
        };
        harness.cluster.change_conversation("u1", &group(channel), change);
    };
    for channel in ["a", "b"] {
        change(channel, pb::MergeMode::Join, pb::Kinds::Both);
        harness.cluster.store_message(&group(channel), "u2");
    }
    let page = async |page: i64| {
        let request =
            ConversationSync { uid: "u1".into(), msg_count: 1, page, page_size: 1, ..ConversationSync::default() };
        let found = sync(&harness.cluster, &harness.permits, 1000, request).await.unwrap();
        found.into_iter().map(|conversation| conversation.channel_id).collect::<Vec<_>>()
    };
    assert_eq!([page(1).await, page(2).await], [["b"], ["a"]]);
    change("a", pb::MergeMode::Leave, pb::Kinds::Unspecified);
    change("a", pb::MergeMode::IfMissing, pb::Kinds::Commands);
    assert_eq!(page(2).await, [""; 0]);
}

/// Lets u1 join a group, which then gets a message.
fn join_with_message(harness: &Harness, channel: &str, read: u32) {
    let change = pb::ConversationChange {
        merge_mode: pb::MergeMode::Join.into(),
        membership: pb::Membership::Member.into(),
        kinds: pb::Kinds::Both.into(),
        read: Some(read),
        ..Default::default()
    };
    harness.cluster.change_conversation("u1", &group(channel), change);
    harness.cluster.store_message(&group(channel), "u2");
}

fn channel_ids(conversations: Vec<crate::dto::Conversation>) -> Vec<String> {
    conversations.into_iter().map(|conversation| conversation.channel_id).collect()
}

#[tokio::test]
async fn newest_conversations_are_listed_beyond_the_limit() {
    let harness = Harness::new(100_000);
    join_with_message(&harness, "a", 0);
    for index in 0..CONVERSATIONS_MAX {
        let change = pb::ConversationChange {
            merge_mode: pb::MergeMode::Join.into(),
            membership: pb::Membership::Member.into(),
            kinds: pb::Kinds::Both.into(),
            ..Default::default()
        };
        harness.cluster.change_conversation("u1", &group(&format!("m{index}")), change);
    }
    join_with_message(&harness, "z", 0);
    let request = ConversationSync { uid: "u1".into(), msg_count: 1, ..ConversationSync::default() };
    assert_eq!(channel_ids(sync(&harness.cluster, &harness.permits, 1000, request).await.unwrap()), ["z", "a"]);
}

#[tokio::test]
async fn unread_filter_applies_before_paging() {
    let harness = Harness::new(2);
    for (channel, read) in [("a", 0), ("b", 1), ("c", 0), ("d", 1), ("e", 1)] {
        join_with_message(&harness, channel, read);
    }
    let page = async |page, only_unread| {
        let request = ConversationSync {
            uid: "u1".into(),
            msg_count: 1,
            page,
            page_size: 1,
            only_unread,
            ..ConversationSync::default()
        };
        channel_ids(sync(&harness.cluster, &harness.permits, 1000, request).await.unwrap()).concat()
    };
    // Two devices read their lists at the same time.
    assert_eq!(
        [page(1, 1).await, page(1, 0).await, page(2, 1).await, page(2, 0).await, page(3, 1).await],
        ["c", "e", "a", "d", ""]
    );
}

#[tokio::test]
async fn second_page_is_empty_after_list_shrinks() {
    let harness = Harness::new(0);
    for channel in ["a", "b"] {
        join_with_message(&harness, channel, 0);
    }
    let page = async |page| {
        let request =
            ConversationSync { uid: "u1".into(), msg_count: 1, page, page_size: 1, ..ConversationSync::default() };
        channel_ids(sync(&harness.cluster, &harness.permits, 1000, request).await.unwrap()).concat()
    };
    assert_eq!([page(1).await, page(2).await], ["b", "a"]);
    harness.cluster.change_conversation(
        "u1",
        &group("b"),
        pb::ConversationChange { merge_mode: pb::MergeMode::Leave.into(), ..Default::default() },
    );
    assert_eq!([page(1).await, page(2).await], ["a", ""]);
}
