//! Conversations that the first message of a channel creates.

use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::{How, Kinds};

use super::*;
use crate::limits::{CONVERSATIONS_IN_FLIGHT, CONVERSATIONS_OF_CHANNELS};

const PAIR: To<'_> = ("u2@u1", ChannelType::PERSON);
const COMMANDS: To<'_> = ("u2@u1____cmd", ChannelType::PERSON);

impl Bench {
    /// A worker whose cluster supports conversations.
    fn with_conversations(rules: Rules) -> Self {
        let mut b = Self::new(rules);
        b.channels.make_conversations(true);
        b
    }

    /// Conversations that the worker wants to create: user, kinds, read position, and position of acknowledged commands.
    fn wanted(&self) -> Vec<(String, Kinds, Option<u32>, Option<u32>)> {
        let changes = self.out.conversations.iter().flat_map(|(_, changes)| changes);
        let row = |command: &pb::Command| match &command.change {
            Some(Change::Conversation(c)) if c.how() == How::IfMissing => (c.uid.clone(), c.kinds(), c.read, c.commands),
            other => unreachable!("{other:?}"),
        };
        changes.map(row).collect()
    }

    /// The cluster creates the requested conversations, or fails.
    fn make_conversations(&mut self, done: bool) -> &mut Self {
        for (request, changes) in std::mem::take(&mut self.out.conversations) {
            for command in changes.into_iter().filter(|_| done) {
                let Some(Change::Conversation(c)) = command.change else { unreachable!("only conversations") };
                *self.cluster.conversations.entry((c.uid, c.channel.expect("a channel").id)).or_default() |= c.kinds;
            }
            self.channels.named_made(request, done, self.now, &mut self.out);
        }
        self.flush()
    }

    fn cursor(&mut self) -> Option<u64> {
        self.channels.buckets.unsaved_cursors(false).first().map(|cursor| cursor.index)
    }
}

#[test]
fn the_cursor_waits_for_the_conversations_of_a_first_message() {
    let mut b = Bench::with_conversations(Rules::default());
    b.send(1, PAIR.0, PAIR.1, "u1").flush();
    assert_eq!(b.out.lookups.len(), 1, "conversations are queried together with permissions");
    assert_eq!(b.out.lookups[0].1.len(), 2 + 2);
    b.all().settle_delivers();
    assert_eq!((b.out.acks.len(), b.out.delivers.len()), (0, 0), "the message waits until both users have the conversation");
    let rows = |read| vec![("u2".to_owned(), Kinds::Chat, Some(read), None), ("u1".to_owned(), Kinds::Chat, Some(read), None)];
    assert_eq!((b.wanted(), b.cursor()), (rows(0), None));
    b.make_conversations(false).settle_delivers();
    assert_eq!(b.out.acks, [ok(1, 1)], "the sender waits for one try");
    assert_eq!((b.wanted(), b.cursor()), (vec![], None), "not again before the next tick");
    b.send(2, PAIR.0, PAIR.1, "u2").all().settle_delivers();
    b.channels.tick(b.now, &mut b.out);
    b.flush();
    assert_eq!((b.wanted(), b.cursor()), (rows(0), None));
    b.make_conversations(true);
    assert_eq!((b.cursor(), b.channels.under_way()), (Some(2), 0));
    b.send(3, PAIR.0, PAIR.1, "u1").flush();
    assert_eq!((b.out.lookups.len(), b.out.appends.len()), (0, 1), "the next message asks for nothing");
}

#[test]
fn a_rush_of_new_channels_asks_for_few_at_a_time() {
    let mut b = Bench::with_conversations(Rules::default());
    let count = CONVERSATIONS_IN_FLIGHT * CONVERSATIONS_OF_CHANNELS + 100;
    for id in 0..count {
        let (sender, receiver) = (format!("a{id}"), format!("b{id}"));
        let channel = wk_types::channel::person_channel_id(&sender, &receiver);
        b.send(i64::try_from(id).unwrap() + 1, &channel, ChannelType::PERSON, &sender);
    }
    b.all();
    let asked = |b: &Bench| b.out.conversations.iter().map(|(_, changes)| changes.len()).collect::<Vec<_>>();
    assert_eq!(asked(&b), [2 * CONVERSATIONS_OF_CHANNELS; CONVERSATIONS_IN_FLIGHT]);
    assert_eq!(b.out.acks.len(), 0);
    b.make_conversations(true);
    assert_eq!((asked(&b), b.out.acks.len()), (vec![200], count - 100));
    b.make_conversations(false);
    assert_eq!((asked(&b), b.out.acks.len()), (vec![], count));
    b.channels.tick(b.now, &mut b.out);
    b.flush();
    assert_eq!(asked(&b), [200], "the request is retried, and no message waits for it");
}

#[test]
fn what_was_written_before_counts_as_read_and_what_is_there_stays() {
    let mut b = Bench::with_conversations(Rules::default());
    b.cluster.conversations.insert(("u1".into(), "u2@u1".into()), Kinds::Chat.into());
    for id in 1..=3 {
        b.cluster.log.push((PAIR.0.into(), id, Vec::new()));
    }
    b.send(4, PAIR.0, PAIR.1, "u1").send(5, PAIR.0, PAIR.1, "u1").all();
    assert_eq!(b.wanted(), [("u2".to_owned(), Kinds::Chat, Some(3), None)]);
    b.make_conversations(true).all().send(6, COMMANDS.0, COMMANDS.1, "u1").all();
    let command = |uid: &str| (uid.to_owned(), Kinds::Commands, None, Some(0));
    assert_eq!(b.wanted(), [command("u2"), command("u1")]);
}

#[test]
fn the_next_message_makes_a_conversation_that_was_removed_with_the_rows_of_a_user() {
    let mut b = Bench::with_conversations(Rules::default());
    b.send(1, PAIR.0, PAIR.1, "u1").all().make_conversations(true).all();
    b.send(2, PAIR.0, PAIR.1, "u1").all();
    assert_eq!(b.wanted(), [], "both have it");
    // The user worker reports changed rows when a user was erased or has blocked another one.
    b.cluster.conversations.remove(&("u2".to_owned(), PAIR.0.to_owned()));
    let body = Encoder::default().encode(&wk_link::item::PersonRulesChanged { uid: "u2" });
    b.position += 1;
    let told = Delivery { position: b.position, kind: Kind::PersonRulesChanged, replay: false, bucket: Bucket::default(), body };
    b.channels.deliver(user(), told, b.now, &mut b.out);
    b.send(3, PAIR.0, PAIR.1, "u1").all();
    assert_eq!(b.wanted(), [("u2".to_owned(), Kinds::Chat, Some(2), None)], "with the new message unread");
    b.make_conversations(true).all().send(4, PAIR.0, PAIR.1, "u1").flush();
    assert_eq!((b.out.lookups.len(), b.out.appends.len()), (0, 1), "the next message asks for nothing");
}

#[test]
fn refused_and_fleeting_messages_and_groups_make_nothing() {
    let mut b = Bench::with_conversations(Rules::default());
    b.cluster.facts.extend(["deny u2 u1", "member g1 u1"].map(str::to_owned));
    b.send(1, PAIR.0, PAIR.1, "u1").send_with(2, ("u4@u3", ChannelType::PERSON), "u3", 1, false).send(3, "g1", GROUP, "u1").all();
    assert_eq!((b.wanted(), b.out.acks.len()), (vec![], 2));
    b.settle_delivers();
    assert!(b.cursor().is_some());
    b.now.mono_ms += 700_000;
    b.channels.tick(b.now, &mut b.out);
    assert_eq!(b.channels.sizes(), Sizes::default(), "the channels have left memory");
    let mut off = Bench::with_conversations(Rules { conversations: false, ..Rules::default() });
    off.send(1, PAIR.0, PAIR.1, "u1").all();
    assert_eq!((off.wanted(), off.out.acks.len()), (vec![], 1));
}
