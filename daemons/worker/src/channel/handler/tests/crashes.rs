//! Random histories with many crashes of the worker. In the end, the users in the channel id of every stored message
//! must have their conversations.

use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use wk_proto::cluster::v1::command::Change;
use wk_types::BUCKETS;

use super::replay::journal_entry_from;
use super::*;
use crate::conversations::rules;

const CHANNELS: [TestChannel<'_>; 4] = [
    ("u2@u1", ChannelType::PERSON),
    ("u2@u1____cmd", ChannelType::PERSON),
    ("u3@u1", ChannelType::PERSON),
    ("u1|shop", ChannelType::CUSTOMER_SERVICE),
];

#[derive(Debug, Clone, Copy)]
enum Event {
    Send(usize),
    Lookups,
    Appends,
    Settle,
    /// The cluster creates conversations, or fails.
    CreateConversations(bool),
    SaveCursors,
    Tick,
    /// The worker crashes. Requests in flight arrive, or are lost.
    Crash(bool),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        3 => (0..CHANNELS.len()).prop_map(Event::Send),
        3 => Just(Event::Lookups),
        3 => Just(Event::Appends),
        2 => Just(Event::Settle),
        2 => any::<bool>().prop_map(Event::CreateConversations),
        2 => Just(Event::SaveCursors),
        1 => Just(Event::Tick),
        1 => any::<bool>().prop_map(Event::Crash),
    ]
}

struct Simulation {
    fixture: Fixture,
    rules: Rules,
    /// Cursor of each bucket that the cluster has stored.
    cursors: Vec<u64>,
    journal: Vec<pb::JournalEntry>,
    /// Messages without a response. Their senders repeat them.
    unacked: Vec<(i64, TestChannel<'static>)>,
    last_id: i64,
}

impl Simulation {
    fn new(bug: Option<InjectedBug>) -> Self {
        let rules = Rules { bug, ..Rules::default() };
        let mut fixture = Fixture::new(rules.clone());
        fixture.worker.set_creates_conversations(true);
        Self {
            fixture,
            rules,
            cursors: vec![0; usize::from(BUCKETS)],
            journal: Vec::new(),
            unacked: Vec::new(),
            last_id: 0,
        }
    }

    fn step(&mut self, event: Event) {
        match event {
            Event::Send(channel_index) => {
                self.last_id += 1;
                self.unacked.push((self.last_id, CHANNELS[channel_index]));
                self.fixture.send(self.last_id, CHANNELS[channel_index].0, CHANNELS[channel_index].1, "u1");
            }
            Event::Lookups => drop(self.fixture.respond_lookups()),
            Event::Appends => {
                for (request_id, _, batches) in std::mem::take(&mut self.fixture.out.appends) {
                    let reply = self.append(&batches);
                    self.fixture.worker.on_append_reply(request_id, Ok(reply), self.fixture.now, &mut self.fixture.out);
                }
            }
            Event::Settle => drop(self.fixture.respond_members().settle_delivers()),
            Event::CreateConversations(succeeds) => {
                for (request_id, commands) in std::mem::take(&mut self.fixture.out.conversations) {
                    self.create_conversations(commands, succeeds);
                    self.fixture.worker.on_conversations_created(
                        request_id,
                        succeeds,
                        self.fixture.now,
                        &mut self.fixture.out,
                    );
                }
            }
            Event::SaveCursors => {
                let cursors = self.fixture.worker.unsaved_cursors(CursorScope::Active);
                for cursor in &cursors {
                    self.cursors[usize::try_from(cursor.bucket).expect("a bucket")] = cursor.index;
                }
                self.fixture.worker.mark_cursors_saved(&cursors);
            }
            Event::Tick => {
                self.fixture.now.mono_ms += 30;
                self.fixture.worker.tick(self.fixture.now, &mut self.fixture.out);
            }
            Event::Crash(requests_arrive) => self.crash(requests_arrive),
        }
        self.fixture.flush();
        let acks = std::mem::take(&mut self.fixture.out.acks);
        self.unacked.retain(|(id, _)| acks.iter().all(|ack| ack.0 != *id));
    }

    /// Appends, and writes the journal.
    fn append(&mut self, batches: &[u8]) -> pb::AppendReply {
        let reply = self.fixture.cluster.append(batches);
        let mut reader = Reader::new(batches);
        for appended in &reply.channels {
            let batch = ChannelBatch::read(&mut reader).expect("own bytes");
            let stored = appended
                .message_ids
                .iter()
                .zip(&appended.message_seqs)
                .zip(&appended.duplicates)
                .filter(|(_, is_duplicate)| !**is_duplicate);
            let (ids, seqs): (Vec<i64>, Vec<u64>) = stored.map(|((id, seq), _)| (*id, *seq)).unzip();
            if let Some(first) = seqs.first() {
                self.journal.push(journal_entry_from(
                    *first,
                    appended.index,
                    (batch.channel_id, batch.channel_type),
                    &ids,
                    &[],
                ));
            }
        }
        reply
    }

    fn create_conversations(&mut self, commands: Vec<pb::Command>, succeeds: bool) {
        for command in commands.into_iter().filter(|_| succeeds) {
            let Some(Change::Conversation(change)) = command.change else { unreachable!("only conversations") };
            *self
                .fixture
                .cluster
                .conversations
                .entry((change.uid, change.channel.expect("a channel").id))
                .or_default() |= change.kinds;
        }
    }

    /// The next process takes over at the stored cursors. Senders repeat messages without a response.
    fn crash(&mut self, requests_arrive: bool) {
        let out = std::mem::take(&mut self.fixture.out);
        if requests_arrive {
            out.appends.iter().for_each(|(_, _, batches)| drop(self.append(batches)));
            out.conversations.into_iter().for_each(|(_, commands)| self.create_conversations(commands, true));
        }
        self.unacked.retain(|(id, _)| out.acks.iter().all(|ack| ack.0 != *id));
        let cluster = std::mem::take(&mut self.fixture.cluster);
        self.fixture = Fixture {
            cluster,
            link_position: self.fixture.link_position,
            now: self.fixture.now,
            ..Fixture::with_closed_buckets(self.rules.clone())
        };
        self.fixture.worker.set_creates_conversations(true);
        let start_indexes: Vec<(u16, u64)> = (0..).zip(self.cursors.iter().copied()).collect();
        self.fixture.worker.on_cursors_loaded(self.fixture.out.last_activation_id, 4, &start_indexes);
        for entry in &self.journal {
            self.fixture.worker.replay_journal_entry(entry, self.fixture.now);
        }
        self.fixture.worker.open_buckets(self.fixture.out.last_activation_id, &(0..BUCKETS).collect::<Vec<_>>());
        for (id, target) in self.unacked.clone() {
            self.fixture.send_with(id, target, "u1", 0, true);
        }
    }

    /// Finishes all work. Returns true if each stored message then has its conversations, and each message has exactly
    /// one response.
    fn invariants_hold(mut self) -> bool {
        for _ in 0..30 {
            for event in [
                Event::Lookups,
                Event::Appends,
                Event::Settle,
                Event::CreateConversations(true),
                Event::Tick,
                Event::SaveCursors,
            ] {
                self.step(event);
            }
        }
        let has_conversation = |id: &str, uid: &str| {
            let key = (uid.to_owned(), wk_types::channel::strip_cmd_suffix(id).to_owned());
            self.fixture
                .cluster
                .conversations
                .get(&key)
                .is_some_and(|kinds| kinds & i32::from(rules::kinds_for_channel(id)) != 0)
        };
        let channel_type =
            |id: &str| CHANNELS.iter().find(|target| target.0 == id).map_or(ChannelType::PERSON, |target| target.1);
        let complete = self
            .fixture
            .cluster
            .messages
            .iter()
            .all(|(id, ..)| rules::participants(channel_type(id), id).iter().all(|uid| has_conversation(id, uid)));
        complete
            && self.unacked.is_empty()
            && self.fixture.worker.in_flight() == 0
            && self.fixture.cluster.messages.len() == self.sent_count()
    }

    fn sent_count(&self) -> usize {
        usize::try_from(self.last_id).expect("few")
    }
}

fn run_history(events: &[Event], bug: Option<InjectedBug>) -> bool {
    let mut simulation = Simulation::new(bug);
    events.iter().for_each(|event| simulation.step(*event));
    simulation.invariants_hold()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn worker_crashes_lose_no_conversation(events in proptest::collection::vec(event(), 1..60)) {
        prop_assert!(run_history(&events, None));
    }
}

#[test]
fn detects_cursor_that_skips_conversation_wait() {
    let mut runner = TestRunner::deterministic();
    let histories = proptest::collection::vec(event(), 1..60);
    let fails = (0..500).any(|_| {
        !run_history(
            &histories.new_tree(&mut runner).expect("a history").current(),
            Some(InjectedBug::NoConversationWait),
        )
    });
    assert!(fails);
}
