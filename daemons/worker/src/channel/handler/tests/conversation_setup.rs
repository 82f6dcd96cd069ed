//! Conversations that the first message of a channel creates.

use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::{Kinds, MergeMode};

use super::*;
use crate::limits::{CONVERSATION_BATCH_MAX, CONVERSATIONS_IN_FLIGHT};

const PERSON_CHANNEL: TestChannel<'_> = ("u2@u1", ChannelType::PERSON);
const COMMAND_CHANNEL: TestChannel<'_> = ("u2@u1____cmd", ChannelType::PERSON);

impl Fixture {
    /// A worker whose cluster supports conversations.
    fn with_conversations(rules: Rules) -> Self {
        let mut fixture = Self::new(rules);
        fixture.worker.set_creates_conversations(true);
        fixture
    }

    /// Conversations that the worker wants to create: user, kinds, read position, and position of acknowledged
    /// commands.
    fn requested_conversations(&self) -> Vec<(String, Kinds, Option<u32>, Option<u32>)> {
        let commands = self.out.conversations.iter().flat_map(|(_, commands)| commands);
        let row = |command: &pb::Command| match &command.change {
            Some(Change::Conversation(change)) if change.merge_mode() == MergeMode::IfMissing => {
                (change.uid.clone(), change.kinds(), change.read, change.commands)
            }
            other => unreachable!("{other:?}"),
        };
        commands.map(row).collect()
    }

    /// The cluster creates the requested conversations, or fails.
    fn respond_conversations(&mut self, succeeds: bool) -> &mut Self {
        for (request_id, commands) in std::mem::take(&mut self.out.conversations) {
            for command in commands.into_iter().filter(|_| succeeds) {
                let Some(Change::Conversation(change)) = command.change else { unreachable!("only conversations") };
                *self.cluster.conversations.entry((change.uid, change.channel.expect("a channel").id)).or_default() |=
                    change.kinds;
            }
            self.worker.on_conversations_created(request_id, succeeds, self.now, &mut self.out);
        }
        self.flush()
    }

    fn unsaved_cursor(&mut self) -> Option<u64> {
        self.worker.unsaved_cursors(CursorScope::Active).first().map(|cursor| cursor.index)
    }
}

#[test]
fn cursor_waits_for_conversations_of_first_message() {
    let mut fixture = Fixture::with_conversations(Rules::default());
    fixture.send(1, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u1").flush();
    assert_eq!(fixture.out.lookups.len(), 1, "conversations are queried together with permissions");
    assert_eq!(fixture.out.lookups[0].1.len(), 2 + 2);
    fixture.run_until_idle().settle_delivers();
    assert_eq!(
        (fixture.out.acks.len(), fixture.out.delivers.len()),
        (0, 0),
        "the message waits until both users have the conversation"
    );
    let rows =
        |read| vec![("u2".to_owned(), Kinds::Chat, Some(read), None), ("u1".to_owned(), Kinds::Chat, Some(read), None)];
    assert_eq!((fixture.requested_conversations(), fixture.unsaved_cursor()), (rows(0), None));
    fixture.respond_conversations(false).settle_delivers();
    assert_eq!(fixture.out.acks, [success_ack(1, 1)], "the sender waits for the first attempt");
    assert_eq!(
        (fixture.requested_conversations(), fixture.unsaved_cursor()),
        (vec![], None),
        "not again before the next tick"
    );
    fixture.send(2, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u2").run_until_idle().settle_delivers();
    fixture.worker.tick(fixture.now, &mut fixture.out);
    fixture.flush();
    assert_eq!((fixture.requested_conversations(), fixture.unsaved_cursor()), (rows(0), None));
    fixture.respond_conversations(true);
    assert_eq!((fixture.unsaved_cursor(), fixture.worker.in_flight()), (Some(2), 0));
    fixture.send(3, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u1").flush();
    assert_eq!((fixture.out.lookups.len(), fixture.out.appends.len()), (0, 1), "the next message needs no query");
}

#[test]
fn conversation_requests_in_flight_are_bounded() {
    let mut fixture = Fixture::with_conversations(Rules::default());
    let count = CONVERSATIONS_IN_FLIGHT * CONVERSATION_BATCH_MAX + 100;
    for id in 0..count {
        let sender = format!("a{id}");
        let receiver = format!("b{id}");
        let channel = wk_types::channel::person_channel_id(&sender, &receiver);
        fixture.send(i64::try_from(id).unwrap() + 1, &channel, ChannelType::PERSON, &sender);
    }
    fixture.run_until_idle();
    let request_sizes =
        |fixture: &Fixture| fixture.out.conversations.iter().map(|(_, commands)| commands.len()).collect::<Vec<_>>();
    assert_eq!(request_sizes(&fixture), [2 * CONVERSATION_BATCH_MAX; CONVERSATIONS_IN_FLIGHT]);
    assert_eq!(fixture.out.acks.len(), 0);
    fixture.respond_conversations(true);
    assert_eq!((request_sizes(&fixture), fixture.out.acks.len()), (vec![200], count - 100));
    fixture.respond_conversations(false);
    assert_eq!((request_sizes(&fixture), fixture.out.acks.len()), (vec![], count));
    fixture.worker.tick(fixture.now, &mut fixture.out);
    fixture.flush();
    assert_eq!(request_sizes(&fixture), [200], "the request is retried, and no message waits for it");
}

#[test]
fn earlier_messages_count_as_read_and_existing_rows_stay() {
    let mut fixture = Fixture::with_conversations(Rules::default());
    fixture.cluster.conversations.insert(("u1".into(), "u2@u1".into()), Kinds::Chat.into());
    for id in 1..=3 {
        fixture.cluster.messages.push((PERSON_CHANNEL.0.into(), id, Vec::new()));
    }
    fixture
        .send(4, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u1")
        .send(5, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u1")
        .run_until_idle();
    assert_eq!(fixture.requested_conversations(), [("u2".to_owned(), Kinds::Chat, Some(3), None)]);
    fixture
        .respond_conversations(true)
        .run_until_idle()
        .send(6, COMMAND_CHANNEL.0, COMMAND_CHANNEL.1, "u1")
        .run_until_idle();
    let command = |uid: &str| (uid.to_owned(), Kinds::Commands, None, Some(0));
    assert_eq!(fixture.requested_conversations(), [command("u2"), command("u1")]);
}

#[test]
fn next_message_recreates_removed_conversation() {
    let mut fixture = Fixture::with_conversations(Rules::default());
    fixture
        .send(1, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u1")
        .run_until_idle()
        .respond_conversations(true)
        .run_until_idle();
    fixture.send(2, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u1").run_until_idle();
    assert_eq!(fixture.requested_conversations(), [], "both have it");
    // The user worker reports changed rows when a user was erased or has blocked another one.
    fixture.cluster.conversations.remove(&("u2".to_owned(), PERSON_CHANNEL.0.to_owned()));
    let body = Encoder::default().encode(&wk_link::item::PersonRulesChanged { uid: "u2" });
    fixture.link_position += 1;
    let delivery = Delivery {
        position: fixture.link_position,
        kind: Kind::PersonRulesChanged,
        attempt: Attempt::First,
        bucket: Bucket::default(),
        body,
    };
    fixture.worker.on_item(user_worker_sender(), delivery, fixture.now, &mut fixture.out);
    fixture.send(3, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u1").run_until_idle();
    assert_eq!(
        fixture.requested_conversations(),
        [("u2".to_owned(), Kinds::Chat, Some(2), None)],
        "with the new message unread"
    );
    fixture.respond_conversations(true).run_until_idle().send(4, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u1").flush();
    assert_eq!((fixture.out.lookups.len(), fixture.out.appends.len()), (0, 1), "the next message needs no query");
}

#[test]
fn refused_unstored_and_group_messages_create_no_conversation() {
    let mut fixture = Fixture::with_conversations(Rules::default());
    fixture.cluster.rows.extend(["deny u2 u1", "member g1 u1"].map(str::to_owned));
    fixture
        .send(1, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u1")
        .send_with(2, ("u4@u3", ChannelType::PERSON), "u3", 1, false)
        .send(3, "g1", GROUP, "u1")
        .run_until_idle();
    assert_eq!((fixture.requested_conversations(), fixture.out.acks.len()), (vec![], 2));
    fixture.settle_delivers();
    assert!(fixture.unsaved_cursor().is_some());
    fixture.now.mono_ms += 700_000;
    fixture.worker.tick(fixture.now, &mut fixture.out);
    assert_eq!(fixture.worker.sizes(), Sizes::default(), "the channels have left memory");
    let mut disabled = Fixture::with_conversations(Rules { conversations_on: false, ..Rules::default() });
    disabled.send(1, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u1").run_until_idle();
    assert_eq!((disabled.requested_conversations(), disabled.out.acks.len()), (vec![], 1));
}
