//! Unread counts, histories and totals of reactions agree with a simple model: before, during and after the backfill.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use proptest::prelude::*;
use wk_cluster_state::messages::channel_heads::read_head;
use wk_cluster_state::messages::command::{
    CHAT_STATE_VERSION, COUNTS_VERSION, Delete, Edit, EraseReactions, Import, React, RemoveChannel, Trim, begin_append,
    encode_count_backfill, encode_delete, encode_edit, encode_erase_reactions, encode_import, encode_react,
    encode_remove_channel, encode_trims,
};
use wk_cluster_state::messages::counts::backfill::{BackfillCursor, CountBackfill, is_needed, read_page};
use wk_cluster_state::messages::counts::{self, CountsState};
use wk_cluster_state::messages::read::{read_channel, read_range};
use wk_cluster_state::query::reactions::list_for_messages;
use wk_link::record::{StoredMessage, encode_row, encode_with_original_hash};
use wk_proto::cluster::v1 as pb;
use wk_store::keys::{hash_uid, idx_count_prefixes, prefix_end};
use wk_store::{Cf, Direction, GroupId};
use wk_types::Bucket;

use super::harness::Harness;
use crate::client::{TestMessage, encode_batches, group_channel};

const GROUP: GroupId = GroupId(2);
const MENTION: &[u8] = br#"{"mention":{"all":1}}"#;

/// A `position` selects one of the remaining messages.
#[derive(Debug, Clone)]
enum Step {
    /// Appends messages. Bit `n % 8` of the pattern says whether message `n` is silent.
    Append {
        count: usize,
        pattern: u8,
    },
    /// Imports a message after a gap.
    Skip(u64),
    Delete {
        position: usize,
        count: usize,
    },
    Trim {
        position: usize,
    },
    Recall {
        position: usize,
    },
    /// Each of the users chooses one of so many emoji. 0: they clear their reactions.
    React {
        position: usize,
        users: std::ops::Range<u32>,
        emoji_count: u32,
    },
    Erase(std::ops::Range<u32>),
    /// Applies the log in batches of this size, and compares.
    Apply(usize),
    /// Proposes the page that was read before, and reads the next one with so many rows.
    Backfill(usize),
    /// Drops the index rows of trimmed messages.
    Compact,
}

#[derive(Debug, Default)]
struct ModelMessage {
    id: i64,
    is_silent: bool,
    mentions_all: bool,
    is_recalled: bool,
    /// Emoji by uid.
    reactions: BTreeMap<String, String>,
}

/// One channel, and its model.
struct World {
    harness: Harness,
    messages: BTreeMap<u64, ModelMessage>,
    first_seq: u64,
    last_seq: u64,
    last_id: i64,
    append_version: u8,
    /// Page that is not proposed yet, and the start of the next one.
    page: Option<(CountBackfill, Option<BackfillCursor>)>,
}

fn step() -> impl Strategy<Value = Step> {
    let position = || prop_oneof![0..2_usize, 0..500_usize];
    let users = || (0..70_u32, 1..70_u32).prop_map(|(first, count)| first..first + count);
    let pattern = prop_oneof![Just(0), Just(u8::MAX), any::<u8>()];
    let emoji_count = prop_oneof![0..4_u32, Just(60), Just(200)];
    prop_oneof![
        4 => (1..150_usize, pattern).prop_map(|(count, pattern)| Step::Append { count, pattern }),
        2 => prop_oneof![8 => 3_900..4_100_u64, 4 => 1..13_000_u64, 1 => Just(4_194_000)].prop_map(Step::Skip),
        4 => (position(), 1..90_usize).prop_map(|(position, count)| Step::Delete { position, count }),
        1 => position().prop_map(|position| Step::Trim { position }),
        1 => position().prop_map(|position| Step::Recall { position }),
        5 => (position(), users(), emoji_count)
            .prop_map(|(position, users, emoji_count)| Step::React { position, users, emoji_count }),
        1 => users().prop_map(Step::Erase),
        2 => (1..40_usize).prop_map(Step::Apply),
        4 => (1..200_usize).prop_map(Step::Backfill),
        1 => Just(Step::Compact),
    ]
}

impl World {
    fn new() -> Self {
        Self {
            harness: Harness::new(),
            messages: BTreeMap::new(),
            first_seq: 1,
            last_seq: 0,
            last_id: 0,
            append_version: CHAT_STATE_VERSION,
            page: None,
        }
    }

    fn propose(&mut self, command: Bytes) {
        self.harness.propose_messages(command);
    }

    fn seq_at(&self, position: usize) -> Option<u64> {
        self.messages.keys().nth(position % self.messages.len().max(1)).copied()
    }

    /// Adds a message to the model. The id decides whether a [`TestMessage`] is silent.
    fn add_message(&mut self, is_silent: bool, payload: &[u8]) -> TestMessage {
        self.last_seq += 1;
        self.last_id = self.last_seq.cast_signed() * 3 + i64::from(!is_silent);
        let mentions_all = payload == MENTION;
        self.messages
            .insert(self.last_seq, ModelMessage { id: self.last_id, is_silent, mentions_all, ..Default::default() });
        TestMessage::new(self.last_id, "ann", "", payload)
    }

    fn run(&mut self, step: &Step) {
        match *step {
            Step::Append { count, pattern } => {
                let messages = (0..count).map(|n| self.add_message(pattern >> (n % 8) & 1 == 1, MENTION)).collect();
                let mut command = begin_append(self.append_version, 1_000, 0);
                command.extend(encode_batches(&[("g", messages)]));
                self.propose(command.freeze());
            }
            Step::Skip(gap) => self.import(gap),
            Step::Delete { position, count } => {
                let Some(first) = self.seq_at(position) else { return };
                let messages: Vec<_> = self.messages.range(first..).take(count).map(|(seq, m)| (*seq, m.id)).collect();
                for (seq, _) in &messages {
                    self.messages.remove(seq);
                }
                self.propose(encode_delete(&Delete { channel_type: 2, channel_id: "g", messages }));
            }
            Step::Trim { position } => {
                let Some(first_seq) = self.seq_at(position) else { return };
                self.first_seq = first_seq;
                self.messages = self.messages.split_off(&first_seq);
                self.propose(encode_trims(&[Trim { channel_type: 2, channel_id: "g", first_seq, first_time_s: 0 }]));
            }
            Step::Recall { position } => self.recall(position),
            Step::React { position, ref users, emoji_count } => {
                for user in users.clone() {
                    let emoji = user.checked_rem(emoji_count).map(|n| format!("e{n}")).unwrap_or_default();
                    self.react(position, &format!("u{user}"), &emoji);
                }
            }
            Step::Erase(ref users) => users.clone().for_each(|user| self.erase(&format!("u{user}"))),
            Step::Apply(batch_size) => {
                self.harness.apply(&[batch_size; 20]);
                self.check();
            }
            Step::Backfill(rows) if self.append_version == COUNTS_VERSION => self.backfill(rows),
            Step::Backfill(_) => {}
            Step::Compact => {
                self.harness.flush();
                self.harness.db.compact(Cf::Idx, &[], &[u8::MAX]);
            }
        }
    }

    fn import(&mut self, gap: u64) {
        let after_seq = self.last_seq;
        let after_id = self.last_id;
        self.last_seq += gap;
        let message = self.add_message(false, b"text");
        if after_seq == 0 {
            self.first_seq = self.last_seq;
        }
        let mut records = BytesMut::new();
        StoredMessage::encode_from_row(&mut records, self.last_seq, &encode_row(1, &message.encode()));
        let import =
            Import { channel_type: 2, channel_id: "g", after_seq, after_id, has_more: false, records: &records };
        self.propose(encode_import(&import));
    }

    fn recall(&mut self, position: usize) {
        let Some(seq) = self.seq_at(position) else { return };
        let message = self.messages.get_mut(&seq).expect("a message");
        *message =
            ModelMessage { id: message.id, is_silent: message.is_silent, is_recalled: true, ..Default::default() };
        let recalled = TestMessage::new(message.id, "ann", "", br#"{"revoke":1}"#);
        self.propose(encode_edit(&Edit {
            now_ms: 1_000,
            channel_type: 2,
            channel_id: "g",
            seq,
            expected_version: 0,
            request_hash: 0,
            change: pb::MessageChange::UserEdit,
            row: &encode_row(1, &encode_with_original_hash(&recalled.as_record(), Some(0))),
        }));
    }

    fn react(&mut self, position: usize, uid: &str, emoji: &str) {
        let Some(message_seq) = self.seq_at(position) else { return };
        let message = self.messages.get_mut(&message_seq).expect("a message");
        message.reactions.remove(uid);
        if !emoji.is_empty() && !message.is_recalled {
            message.reactions.insert(uid.into(), emoji.into());
        }
        let message_id = message.id;
        let react = React { now_ms: 1_000, channel_type: 2, channel_id: "g", message_seq, message_id, uid, emoji };
        self.propose(encode_react(&react));
    }

    fn erase(&mut self, uid: &str) {
        let mut message_seqs = Vec::new();
        for (seq, message) in &mut self.messages {
            if message.reactions.remove(uid).is_some() {
                message_seqs.push(*seq);
            }
        }
        let erase = EraseReactions { channel_type: 2, channel_id: "g", uid_hash: hash_uid(uid), message_seqs };
        self.propose(encode_erase_reactions(&erase));
    }

    /// Does one step of the leader's work. Other commands come between the read of a page and its proposal.
    fn backfill(&mut self, rows: usize) {
        let start = (CountBackfill::default(), Some(BackfillCursor::start_of(Bucket::for_key("g"))));
        let (page, next) = self.page.take().unwrap_or(start);
        self.propose(encode_count_backfill(&page));
        self.harness.apply(&[]);
        if let Some(from) = next {
            let (channels, next) = read_page(&self.harness.db, &from, rows).expect("a page");
            self.page = Some((CountBackfill { channels, completes_group: next.is_none() }, next));
        }
    }

    fn finish_backfill(&mut self) {
        self.harness.apply(&[]);
        while is_needed(&self.harness.db, GROUP, CountsState::load(&self.harness.db, GROUP).expect("a state"))
            .expect("a state")
        {
            self.backfill(100);
        }
    }

    fn check(&self) {
        if self.last_seq == 0 {
            return;
        }
        let samples = self.messages.keys().step_by(self.messages.len() / 8 + 1).copied();
        for (index, after_seq) in samples.chain([0, self.last_seq / 2, self.last_seq]).enumerate() {
            self.check_head(after_seq, 1 + index * index, true);
            self.check_head(after_seq, 0, false);
            self.check_history(after_seq + 1, index % 2 == 0);
        }
        self.check_totals();
    }

    fn check_head(&self, after_seq: u64, newest_count: usize, red_dot_only: bool) {
        let query = pb::HeadQuery {
            channel: Some(group_channel("g")),
            uid: "ben".into(),
            after_seq: after_seq.try_into().expect("a small number"),
            newest_count: newest_count.try_into().expect("a small number"),
            red_dot_only,
            find_mention: true,
            ..Default::default()
        };
        let head = read_head(&self.harness.db, &query).expect("a head");
        let counted = self.messages.iter().filter(|(_, message)| !(red_dot_only && message.is_silent));
        let counted: Vec<u64> = counted.map(|(seq, _)| *seq).collect();
        let unread = counted.iter().filter(|seq| **seq > after_seq).count() as u64;
        let floor = after_seq.max(self.first_seq - 1);
        assert_eq!(self.last_seq - floor - u64::from(head.missing_count), unread, "{query:?}");
        let mention = self.messages.range(after_seq + 1..).find(|(_, message)| message.mentions_all);
        assert_eq!(head.mention_seq.map(u64::from), mention.map(|(seq, _)| *seq), "{query:?}");
        if newest_count > 0 {
            let start_seq = counted.iter().nth_back(newest_count - 1).unwrap_or(&self.first_seq);
            assert_eq!(u64::from(head.newest_start_seq), *start_seq, "{query:?}");
        }
    }

    fn check_history(&self, first: u64, newest: bool) {
        let request = pb::ReadRequest { channel: Some(group_channel("g")), first, last: 0, limit: 100, newest };
        let records = read_range(&self.harness.db, &request).expect("rows").records;
        let found: Vec<u64> =
            StoredMessage::read_all(&records).expect("rows").iter().map(|row| row.message_seq).collect();
        let all: Vec<u64> = self.messages.range(first..).map(|(seq, _)| *seq).collect();
        let count = all.len().min(100);
        assert_eq!(found, if newest { &all[all.len() - count..] } else { &all[..count] }, "{request:?}");
    }

    fn check_totals(&self) {
        let mut expected = Vec::new();
        for (seq, message) in self.messages.iter().filter(|(_, message)| !message.reactions.is_empty()) {
            let mut by_emoji: BTreeMap<String, u32> = BTreeMap::new();
            for emoji in message.reactions.values() {
                *by_emoji.entry(emoji.clone()).or_default() += 1;
            }
            let mut counts: Vec<_> =
                by_emoji.into_iter().map(|(emoji, count)| pb::EmojiCount { emoji, count }).collect();
            counts.sort_by_key(|total| Reverse(total.count));
            counts.truncate(20);
            let own_emoji = message.reactions.get("u50").cloned().unwrap_or_default();
            expected.push(pb::ReactionTotals { message_seq: *seq, counts, own_emoji });
        }
        let request = pb::MessageReactionsRequest {
            channel: Some(group_channel("g")),
            last_message_seq: u64::MAX,
            with_totals: true,
            uid: "u50".into(),
            limit: 30,
            ..Default::default()
        };
        assert_eq!(list_for_messages(&self.harness.db, &request).expect("rows").totals, expected);
    }

    fn has_counts(&self) -> bool {
        read_channel(&self.harness.db, &group_channel("g")).expect("a channel").1.expect("a channel").has_counts
    }

    fn has_count_rows(&self) -> bool {
        let rows = |prefix: [u8; 3]| self.harness.db.range(Cf::Idx, prefix, prefix_end(&prefix), Direction::Forward, 1);
        idx_count_prefixes(Bucket::for_key("g")).into_iter().any(|prefix| !rows(prefix).expect("rows").is_empty())
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn counts_agree_with_the_model(
        at_level_10 in prop::collection::vec(step(), 0..20),
        during_backfill in prop::collection::vec(step(), 0..20),
        afterwards in prop::collection::vec(step(), 0..20),
    ) {
        let mut world = World::new();
        at_level_10.iter().for_each(|step| world.run(step));
        world.run(&Step::Apply(7));
        assert!(!world.has_count_rows(), "a replica of 0.6 would differ");
        world.append_version = COUNTS_VERSION;
        during_backfill.iter().for_each(|step| world.run(step));
        world.run(&Step::Append { count: 1, pattern: 1 });
        world.finish_backfill();
        assert!(world.has_counts());
        world.check();
        // A new leader may not know the level yet.
        world.append_version = CHAT_STATE_VERSION;
        afterwards.iter().for_each(|step| world.run(step));
        world.run(&Step::Apply(7));
    }
}

#[test]
fn many_deletions_are_counted_after_the_backfill_a_move_and_a_salvage() {
    let mut world = World::new();
    for _ in 0..21 {
        world.run(&Step::Append { count: 1_000, pattern: 0 });
    }
    world.run(&Step::Delete { position: 3, count: 20_990 });
    // The ranking has to be refilled when its emoji are cleared.
    world.run(&Step::React { position: 0, users: 0..100, emoji_count: 100 });
    world.finish_backfill();
    world.check();
    world.harness.move_to_new_node();
    world.run(&Step::React { position: 0, users: 0..40, emoji_count: 0 });
    world.run(&Step::Delete { position: 1, count: 4 });
    world.run(&Step::Apply(9));

    counts::reset(&world.harness.db).unwrap();
    assert!(!world.has_counts());
    assert!(!world.has_count_rows());
    world.harness.move_to_new_node();
    world.finish_backfill();
    world.check();

    world.run(&Step::Delete { position: 1, count: 1 });
    let removal = RemoveChannel { channel_type: 2, channel_id: "g", last_seq: 21_000, message_ids: Vec::new() };
    world.propose(encode_remove_channel(&removal));
    world.harness.apply(&[]);
    assert!(!world.has_count_rows());
}
