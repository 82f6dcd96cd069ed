//! Tests sequences of user actions on conversations. After each step, every answer must match a reference model.

use std::sync::atomic::Ordering;

use proptest::prelude::*;
use wk_testkit::model::{Model, Seen};

use super::*;
use crate::commands;
use crate::dto::{Blob, CommandSync, CommandSyncAck, Conversation, ConversationSync, ConversationsOfChannels, decode};
use crate::limits::{SYNC_BYTES_MAX, SYNC_CHANNELS_MAX};
use crate::world::{World, group};

const USERS: [&str; 4] = ["u1", "u2", "u3", "u4"];

/// Three groups and three personal chats.
fn channels() -> Vec<ChannelKey> {
    let pair = |a: &str, b: &str| ChannelKey::new(person_channel_id(a, b), ChannelType::PERSON);
    vec![group("a"), group("b"), group("c"), pair("u1", "u2"), pair("u1", "u3"), pair("u2", "u3")]
}

#[derive(Debug, Clone)]
enum Step {
    Send(usize, usize, bool),
    Join(usize, usize),
    Leave(usize, usize),
    Read(usize, usize, u32),
    Delete(usize, usize),
    Remove(usize, u32),
    Acknowledge(usize, usize),
}

fn step() -> impl Strategy<Value = Step> {
    let user = 0..USERS.len();
    let channel = 0..6_usize;
    let group = 0..3_usize;
    prop_oneof![
        6 => (user.clone(), channel.clone(), any::<bool>()).prop_map(|(u, c, command)| Step::Send(u, c, command)),
        2 => (user.clone(), group.clone()).prop_map(|(u, c)| Step::Join(u, c)),
        1 => (user.clone(), group).prop_map(|(u, c)| Step::Leave(u, c)),
        2 => (user.clone(), channel.clone(), 0..4_u32).prop_map(|(u, c, unread)| Step::Read(u, c, unread)),
        1 => (user.clone(), channel.clone()).prop_map(|(u, c)| Step::Delete(u, c)),
        1 => (channel, 1..6_u32).prop_map(|(c, seq)| Step::Remove(c, seq)),
        1 => (user, 1..8_usize).prop_map(|(u, limit)| Step::Acknowledge(u, limit)),
    ]
}

/// The api on an in-memory cluster, and the model that gives the expected answers.
struct Side {
    world: World,
    turns: Turns,
    model: Model,
}

impl Side {
    fn new(page: usize) -> Self {
        let turns = Turns::new(wk_telemetry::Metrics::new().counter("wk_test_cut_total", "For a test."));
        Self { world: World::new(page), turns, model: Model::default() }
    }

    /// Stores a message. For the first message of a personal chat, also creates the conversations, as the channel worker does.
    fn send(&mut self, from: &str, log: &ChannelKey) {
        let before = self.world.last(log);
        let base = ChannelKey::new(log.routing_id(), log.kind);
        if let Some((a, b)) = wk_types::channel::person_parts(&base.id).filter(|_| log.kind == ChannelType::PERSON) {
            let change = if log.is_cmd() {
                pb::ConversationChange { kinds: pb::Kinds::Commands.into(), commands: Some(before), ..Default::default() }
            } else {
                pb::ConversationChange { kinds: pb::Kinds::Chat.into(), read: Some(before), ..Default::default() }
            };
            for uid in [a, b] {
                self.world.change(uid, &base, pb::ConversationChange { how: pb::How::IfMissing.into(), ..change.clone() });
            }
        }
        self.world.store(log, from);
        self.model.send(log, from);
    }

    async fn carry_out(&mut self, step: Step) {
        let channels = channels();
        match step {
            Step::Send(user, channel, false) => self.send(USERS[user], &channels[channel]),
            Step::Send(user, channel, true) => self.send(USERS[user], &Model::command_log(&channels[channel])),
            Step::Join(user, channel) => {
                let (uid, channel) = (USERS[user], &channels[channel]);
                let commands = Some(self.world.last(&Model::command_log(channel)));
                let how = if self.model.join(uid, channel) { pb::How::Enter } else { pb::How::Stay };
                let (read, how) = (Some(self.world.last(channel)), how.into());
                let change = pb::ConversationChange { kinds: pb::Kinds::Both.into(), read, commands, how, ..Default::default() };
                self.world.change(uid, channel, change);
            }
            Step::Leave(user, channel) => {
                self.world.change(
                    USERS[user],
                    &channels[channel],
                    pb::ConversationChange { how: pb::How::Leave.into(), ..Default::default() },
                );
                self.model.leave(USERS[user], &channels[channel]);
            }
            Step::Read(user, channel, unread) => {
                let Some((id, channel_type)) = outside(USERS[user], &channels[channel]) else { return };
                let uid = USERS[user].to_owned();
                let done = match unread {
                    0 => clear_unread(&self.world, ClearUnread { uid, channel_id: id, channel_type, message_seq: 0 }).await,
                    _ => {
                        let request = SetUnread { uid, channel_id: id, channel_type, unread: unread.into(), read_to_msg_seq: None };
                        set_unread(&self.world, request).await
                    }
                };
                assert_eq!(done, Ok(Status::OK));
                self.model.read(USERS[user], &channels[channel], unread);
            }
            Step::Delete(user, channel) => {
                let Some((channel_id, channel_type)) = outside(USERS[user], &channels[channel]) else { return };
                let request = DeleteConversation { uid: USERS[user].to_owned(), channel_id, channel_type };
                assert_eq!(delete(&self.world, request).await, Ok(Status::OK));
                self.model.delete(USERS[user], &channels[channel]);
            }
            Step::Remove(channel, seq) => {
                self.world.remove(&channels[channel], seq);
                self.model.remove(&channels[channel], seq);
            }
            Step::Acknowledge(user, limit) => self.acknowledge(USERS[user], limit).await,
        }
    }

    async fn acknowledge(&mut self, uid: &str, limit: usize) {
        let request = CommandSync { uid: uid.to_owned(), message_seq: 0, limit: i64::try_from(limit).unwrap() };
        self.world.is_old.store(limit.is_multiple_of(2), Ordering::Relaxed);
        let given = commands::sync(&self.world, &self.turns, request).await.unwrap();
        let expected: Vec<u32> = self.model.give_commands(uid, limit).into_iter().map(|(_, seq)| seq).collect();
        assert_eq!(given.iter().map(|message| u32::try_from(message.message_seq).unwrap()).collect::<Vec<_>>(), expected);
        if let Some(last) = given.last() {
            let ack = CommandSyncAck { uid: uid.to_owned(), last_message_seq: last.message_seq };
            assert_eq!(commands::acknowledge(&self.world, ack).await, Ok(Status::OK));
            self.model.acknowledge(uid, u32::try_from(last.message_seq).unwrap());
        }
    }

    /// Checks a user's conversations, read in four ways: all at once, page by page, only unread messages, and only messages that the client lacks.
    async fn check(&self, uid: &str) {
        let expected = self.model.conversations(uid);
        let all = ConversationSync { uid: uid.to_owned(), msg_count: 3, ..ConversationSync::default() };
        let ask = async |request: ConversationSync| {
            self.world.is_old.store(true, Ordering::Relaxed);
            let one_by_one = sync(&self.world, &self.turns, 1000, request.clone()).await;
            self.world.is_old.store(false, Ordering::Relaxed);
            let at_once = sync(&self.world, &self.turns, 1000, request).await;
            assert_eq!(at_once, one_by_one, "{uid}");
            at_once
        };
        compare(uid, &ask(all.clone()).await.unwrap(), &expected, |_, _| true);
        let mut paged = Vec::new();
        for page in 1.. {
            let part = ask(ConversationSync { page, page_size: 2, ..all.clone() }).await.unwrap();
            assert!(part.len() <= 2);
            if part.is_empty() {
                break;
            }
            paged.extend(part);
        }
        compare(uid, &paged, &expected, |_, _| true);
        let known = ConversationSync { last_msg_seqs: "a:2:2|b:2:1|u1:1:1|u2:1:3|x".into(), ..all.clone() };
        let bound = |channel: &ChannelKey| match outside(uid, channel) {
            Some((id, _)) if id == "a" => 2,
            Some((id, _)) if id == "b" || id == "u1" => 1,
            Some((id, _)) if id == "u2" => 3,
            _ => 0,
        };
        compare(uid, &ask(known).await.unwrap(), &expected, |seen, seq| seq > bound(&seen.channel));
        for known in ["", "a:2:2|b:2:0|u2:1:1"] {
            let unread = ConversationSync { only_unread: 1, last_msg_seqs: known.into(), ..all.clone() };
            ask(unread.clone()).await.unwrap();
            ask(ConversationSync { exclude_channel_types: Blob(vec![2]), ..unread }).await.unwrap();
        }
        let groups = ConversationSync { exclude_channel_types: Blob(vec![1]), ..all };
        compare(uid, &ask(groups).await.unwrap(), &expected, |seen, _| seen.channel.kind != ChannelType::PERSON);
    }
}

/// The channel as a user names it. `None` for a personal chat of two other users.
fn outside(uid: &str, channel: &ChannelKey) -> Option<(String, u8)> {
    let id = match channel.kind {
        ChannelType::PERSON => wk_types::channel::person_peer(&channel.id, uid)?,
        _ => &channel.id,
    };
    Some((id.to_owned(), channel.kind.0))
}

/// Compares an answer with the model. Only the messages that `wanted` selects are expected.
fn compare(uid: &str, answer: &[Conversation], expected: &[Seen], wanted: impl Fn(&Seen, u32) -> bool) {
    let of_answer = |c: &Conversation| {
        let seqs: Vec<u64> = c.recents.iter().map(|message| message.message_seq).collect();
        (c.channel_id.clone(), c.channel_type, c.unread, c.readed_to_msg_seq, c.last_msg_seq, seqs)
    };
    let of_model = |seen: &Seen| {
        let seqs: Vec<u32> = seen.messages.iter().copied().filter(|seq| wanted(seen, *seq)).take(3).collect();
        let last = *seqs.first()?;
        let (id, kind) = outside(uid, &seen.channel)?;
        Some((id, kind, seen.unread, seen.read_to, last, seqs.into_iter().map(u64::from).collect()))
    };
    let expected: Vec<_> = expected.iter().filter_map(of_model).collect();
    assert_eq!(answer.iter().map(of_answer).collect::<Vec<_>>(), expected, "{uid}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn every_answer_agrees_with_the_definition(steps in prop::collection::vec(step(), 1..40), page in 0..4_usize) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let mut side = Side::new(page);
            for step in steps {
                side.carry_out(step).await;
                for uid in USERS {
                    side.check(uid).await;
                }
            }
        });
    }
}

#[tokio::test]
async fn a_channel_that_is_asked_for_is_answered_whatever_the_user_did() {
    let mut side = Side::new(0);
    for _ in 0..3 {
        side.send("u2", &group("a"));
    }
    side.world.change(
        "u1",
        &group("a"),
        pb::ConversationChange { kinds: 1, read: Some(1), deleted: Some(2), how: pb::How::Change.into(), ..Default::default() },
    );
    let body = br#"{"uid":"u1","channels":[{"channel_id":"x","channel_type":2},{"channel_id":"a","channel_type":2}],"msg_count":2}"#;
    let request: ConversationsOfChannels = decode(body).unwrap();
    let answer = sync_channels(&side.world, &side.turns, request).await.unwrap();
    let seen: Vec<_> = answer.iter().map(|c| (c.channel_id.as_str(), c.unread, c.last_msg_seq, c.recents.len())).collect();
    assert_eq!(seen, [("x", 0, 0, 0), ("a", 1, 3, 2)]);
}

#[tokio::test]
async fn so_many_channels_may_be_asked_for() {
    let side = Side::new(0);
    let ask = |count: usize| {
        let channels: Vec<_> = (0..count).map(|n| serde_json::json!({"channel_id": n.to_string(), "channel_type": 2})).collect();
        let body = serde_json::json!({"uid": "u1", "channels": channels}).to_string();
        sync_channels(&side.world, &side.turns, decode(body.as_bytes()).unwrap())
    };
    let answer = ask(SYNC_CHANNELS_MAX).await.unwrap();
    assert_eq!((answer.len(), answer.last().map(|last| last.channel_id.as_str())), (10_000, Some("9999")));
    assert_eq!(ask(SYNC_CHANNELS_MAX + 1).await, Err(ApiError::Refused("at most 10000 channels at a time".into())));
    // Once the answer is full, each further channel has one message, if any are wanted.
    assert_eq!((limit_at(9, 0), limit_at(9, SYNC_BYTES_MAX), limit_at(0, SYNC_BYTES_MAX)), (9, 1, 0));
}

#[tokio::test]
async fn deleting_makes_no_conversation_for_a_stranger() {
    let mut side = Side::new(0);
    side.send("u2", &group("a"));
    let request = DeleteConversation { uid: "u1".into(), channel_id: "a".into(), channel_type: 2 };
    assert_eq!(delete(&side.world, request).await, Ok(Status::OK));
    assert_eq!(channels_of(&side, "u1").await, []);
    let request = ClearUnread { uid: "u1".into(), channel_id: "a".into(), channel_type: 2, message_seq: 0 };
    assert_eq!(clear_unread(&side.world, request).await, Ok(Status::OK));
    assert_eq!(channels_of(&side, "u1").await, [InternalChannel { channel_id: "a".into(), channel_type: 2 }]);
}

async fn channels_of(side: &Side, uid: &str) -> Vec<InternalChannel> {
    super::channels(&side.world, &side.turns, 1000, uid).await.unwrap()
}

#[tokio::test]
async fn a_message_that_has_arrived_since_stays_unread() {
    let (world, log) = (World::new(0), group("a"));
    (0..3).for_each(|_| world.store(&log, "u1"));
    for (seen, read) in [(Some(0), None), (Some(2), Some(2)), (Some(1), Some(2)), (Some(99), Some(3)), (None, Some(3))] {
        let request = SetUnread { uid: "u2".into(), channel_id: "a".into(), channel_type: 2, unread: 0, read_to_msg_seq: seen };
        assert_eq!(set_unread(&world, request).await, Ok(Status::OK));
        let row = answers(&world, vec![row_query("u2", &log)]).await.unwrap().remove(0).conversation;
        assert_eq!(row.map(|row| row.read), read, "{seen:?}");
    }
}

#[tokio::test]
async fn a_user_who_reads_learns_how_much_is_left_when_something_has_changed() {
    let (world, pair) = (World::default(), ChannelKey::new(person_channel_id("ann", "ben"), ChannelType::PERSON));
    (0..5).for_each(|_| world.store(&pair, "ben"));
    let view = View { channel: pair, deleted: 2 };
    let read = async |unread, seen| read_own(&world, "ann", &view, unread, seen).await.unwrap();
    assert_eq!([read(0, Some(1)).await, read(0, Some(1)).await], [Some(3), None], "what was deleted is not unread");
    assert_eq!([read(1, None).await, read(4, None).await, read(0, None).await], [Some(1), None, Some(0)]);
}

/// The order of the first page is kept for a while. If the user is put on the deny list during this time, the conversation is only for commands, and
/// must not be listed.
#[tokio::test]
async fn a_later_page_has_no_conversation_that_is_for_commands() {
    let side = Side::new(0);
    let change = |channel: &str, how: pb::How, kinds: pb::Kinds| {
        let change = pb::ConversationChange { how: how.into(), kinds: kinds.into(), ..Default::default() };
        side.world.change("u1", &group(channel), change);
    };
    for channel in ["a", "b"] {
        change(channel, pb::How::Join, pb::Kinds::Both);
        side.world.store(&group(channel), "u2");
    }
    let page = async |page: i64| {
        let request = ConversationSync { uid: "u1".into(), msg_count: 1, page, page_size: 1, ..ConversationSync::default() };
        let found = sync(&side.world, &side.turns, 1000, request).await.unwrap();
        found.into_iter().map(|conversation| conversation.channel_id).collect::<Vec<_>>()
    };
    assert_eq!([page(1).await, page(2).await], [["b"], ["a"]]);
    change("a", pb::How::Leave, pb::Kinds::Unspecified);
    change("a", pb::How::IfMissing, pb::Kinds::Commands);
    assert_eq!(page(2).await, [""; 0]);
}

/// Lets u1 join a group, which then gets a message.
fn join_with_message(side: &Side, channel: &str, read: u32) {
    let change =
        pb::ConversationChange { how: pb::How::Join.into(), kinds: pb::Kinds::Both.into(), read: Some(read), ..Default::default() };
    side.world.change("u1", &group(channel), change);
    side.world.store(&group(channel), "u2");
}

fn ids(conversations: Vec<crate::dto::Conversation>) -> Vec<String> {
    conversations.into_iter().map(|conversation| conversation.channel_id).collect()
}

#[tokio::test]
async fn the_newest_conversations_are_listed_however_many_a_user_has() {
    let side = Side::new(100_000);
    join_with_message(&side, "a", 0);
    for number in 0..CONVERSATIONS_MAX {
        let change = pb::ConversationChange { how: pb::How::Join.into(), kinds: pb::Kinds::Both.into(), ..Default::default() };
        side.world.change("u1", &group(&format!("m{number}")), change);
    }
    join_with_message(&side, "z", 0);
    let request = ConversationSync { uid: "u1".into(), msg_count: 1, ..ConversationSync::default() };
    assert_eq!(ids(sync(&side.world, &side.turns, 1000, request).await.unwrap()), ["z", "a"]);
}

#[tokio::test]
async fn a_user_gets_no_empty_page_before_an_unread_conversation() {
    let side = Side::new(2);
    for (channel, read) in [("a", 0), ("b", 1), ("c", 0), ("d", 1), ("e", 1)] {
        join_with_message(&side, channel, read);
    }
    let page = async |page, only_unread| {
        let request = ConversationSync { uid: "u1".into(), msg_count: 1, page, page_size: 1, only_unread, ..ConversationSync::default() };
        ids(sync_own(&side.world, &side.turns, 1000, request).await.unwrap()).concat()
    };
    // Two devices read their lists at the same time.
    assert_eq!([page(1, 1).await, page(1, 0).await, page(2, 1).await, page(2, 0).await, page(3, 1).await], ["c", "e", "a", "d", ""]);
}

#[tokio::test]
async fn a_list_that_has_shrunk_to_one_page_has_no_second_one() {
    let side = Side::new(0);
    for channel in ["a", "b"] {
        join_with_message(&side, channel, 0);
    }
    let page = async |page| {
        let request = ConversationSync { uid: "u1".into(), msg_count: 1, page, page_size: 1, ..ConversationSync::default() };
        ids(sync(&side.world, &side.turns, 1000, request).await.unwrap()).concat()
    };
    assert_eq!([page(1).await, page(2).await], ["b", "a"]);
    side.world.change("u1", &group("b"), pb::ConversationChange { how: pb::How::Leave.into(), ..Default::default() });
    assert_eq!([page(1).await, page(2).await], ["a", ""]);
}
