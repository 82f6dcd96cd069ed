//! Random histories with many crashes of the worker. In the end, the users in the channel id of every stored message must have their conversations.

use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use wk_proto::cluster::v1::command::Change;
use wk_types::BUCKETS;

use super::replay::entry_from;
use super::*;
use crate::conversations::rules;

const CHANNELS: [To<'_>; 4] = [
    ("u2@u1", ChannelType::PERSON),
    ("u2@u1____cmd", ChannelType::PERSON),
    ("u3@u1", ChannelType::PERSON),
    ("u1|shop", ChannelType::CUSTOMER_SERVICE),
];

#[derive(Debug, Clone, Copy)]
enum Event {
    Send(usize),
    Facts,
    Appends,
    Settle,
    /// The cluster creates conversations, or fails.
    Make(bool),
    Save,
    Tick,
    /// The worker crashes. Requests in flight arrive, or are lost.
    Die(bool),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        3 => (0..CHANNELS.len()).prop_map(Event::Send),
        3 => Just(Event::Facts),
        3 => Just(Event::Appends),
        2 => Just(Event::Settle),
        2 => any::<bool>().prop_map(Event::Make),
        2 => Just(Event::Save),
        1 => Just(Event::Tick),
        1 => any::<bool>().prop_map(Event::Die),
    ]
}

struct History {
    b: Bench,
    rules: Rules,
    /// Cursor of each bucket that the cluster has stored.
    cursors: Vec<u64>,
    journal: Vec<pb::JournalEntry>,
    /// Messages without an answer. Their senders repeat them.
    unanswered: Vec<(i64, To<'static>)>,
    next: i64,
}

impl History {
    fn new(bug: Option<Bug>) -> Self {
        let rules = Rules { bug, ..Rules::default() };
        let mut b = Bench::new(rules.clone());
        b.channels.make_conversations(true);
        Self { b, rules, cursors: vec![0; usize::from(BUCKETS)], journal: Vec::new(), unanswered: Vec::new(), next: 0 }
    }

    fn step(&mut self, event: Event) {
        match event {
            Event::Send(to) => {
                self.next += 1;
                self.unanswered.push((self.next, CHANNELS[to]));
                self.b.send(self.next, CHANNELS[to].0, CHANNELS[to].1, "u1");
            }
            Event::Facts => drop(self.b.answer_lookups()),
            Event::Appends => {
                for (request, _, batches) in std::mem::take(&mut self.b.out.appends) {
                    let reply = self.append(&batches);
                    self.b.channels.appended(request, Ok(reply), self.b.now, &mut self.b.out);
                }
            }
            Event::Settle => drop(self.b.answer_members().settle_delivers()),
            Event::Make(done) => {
                for (request, changes) in std::mem::take(&mut self.b.out.conversations) {
                    self.make(changes, done);
                    self.b.channels.named_made(request, done, self.b.now, &mut self.b.out);
                }
            }
            Event::Save => {
                let cursors = self.b.channels.buckets.unsaved_cursors(false);
                for cursor in &cursors {
                    self.cursors[usize::try_from(cursor.bucket).expect("a bucket")] = cursor.index;
                }
                self.b.channels.buckets.cursors_saved(&cursors);
            }
            Event::Tick => {
                self.b.now.mono_ms += 30;
                self.b.channels.tick(self.b.now, &mut self.b.out);
            }
            Event::Die(arrives) => self.die(arrives),
        }
        self.b.flush();
        let acks = std::mem::take(&mut self.b.out.acks);
        self.unanswered.retain(|(id, _)| acks.iter().all(|ack| ack.0 != *id));
    }

    /// Appends, and writes the journal.
    fn append(&mut self, batches: &[u8]) -> pb::AppendReply {
        let reply = self.b.cluster.append(batches);
        let mut r = Reader::new(batches);
        for done in &reply.channels {
            let batch = ChannelBatch::read(&mut r).expect("own bytes");
            let stored = done.message_ids.iter().zip(&done.message_seqs).zip(&done.duplicates).filter(|(_, twice)| !**twice);
            let (ids, seqs): (Vec<i64>, Vec<u64>) = stored.map(|((id, seq), _)| (*id, *seq)).unzip();
            if let Some(first) = seqs.first() {
                self.journal.push(entry_from(*first, done.index, (batch.channel_id, batch.channel_type), &ids, &[]));
            }
        }
        reply
    }

    fn make(&mut self, changes: Vec<pb::Command>, done: bool) {
        for command in changes.into_iter().filter(|_| done) {
            let Some(Change::Conversation(c)) = command.change else { unreachable!("only conversations") };
            *self.b.cluster.conversations.entry((c.uid, c.channel.expect("a channel").id)).or_default() |= c.kinds;
        }
    }

    /// The next process takes over at the stored cursors. Senders repeat messages without an answer.
    fn die(&mut self, arrives: bool) {
        let out = std::mem::take(&mut self.b.out);
        if arrives {
            out.appends.iter().for_each(|(_, _, batches)| drop(self.append(batches)));
            out.conversations.into_iter().for_each(|(_, changes)| self.make(changes, true));
        }
        self.unanswered.retain(|(id, _)| out.acks.iter().all(|ack| ack.0 != *id));
        let cluster = std::mem::take(&mut self.b.cluster);
        self.b = Bench { cluster, position: self.b.position, now: self.b.now, ..Bench::closed(self.rules.clone()) };
        self.b.channels.make_conversations(true);
        let starts: Vec<(u16, u64)> = (0..).zip(self.cursors.iter().copied()).collect();
        self.b.channels.started(self.b.out.activations, 4, &starts);
        for entry in &self.journal {
            self.b.channels.replay(entry, self.b.now);
        }
        self.b.channels.open(self.b.out.activations, &(0..BUCKETS).collect::<Vec<_>>());
        for (id, to) in self.unanswered.clone() {
            self.b.send_with(id, to, "u1", 0, true);
        }
    }

    /// Finishes all work. Returns true if each stored message then has its conversations, and each message has exactly one answer.
    fn holds(mut self) -> bool {
        for _ in 0..30 {
            for event in [Event::Facts, Event::Appends, Event::Settle, Event::Make(true), Event::Tick, Event::Save] {
                self.step(event);
            }
        }
        let has = |id: &str, uid: &str| {
            let key = (uid.to_owned(), wk_types::channel::base_id(id).to_owned());
            self.b.cluster.conversations.get(&key).is_some_and(|kinds| kinds & i32::from(rules::of_log(id)) != 0)
        };
        let kind = |id: &str| CHANNELS.iter().find(|to| to.0 == id).map_or(ChannelType::PERSON, |to| to.1);
        let complete = self.b.cluster.log.iter().all(|(id, ..)| rules::named(kind(id), id, true).iter().all(|uid| has(id, uid)));
        complete && self.unanswered.is_empty() && self.b.channels.under_way() == 0 && self.b.cluster.log.len() == self.sent()
    }

    fn sent(&self) -> usize {
        usize::try_from(self.next).expect("few")
    }
}

fn run(events: &[Event], bug: Option<Bug>) -> bool {
    let mut history = History::new(bug);
    events.iter().for_each(|event| history.step(*event));
    history.holds()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn no_conversation_is_lost_with_a_worker(events in proptest::collection::vec(event(), 1..60)) {
        prop_assert!(run(&events, None));
    }
}

#[test]
fn a_cursor_that_does_not_wait_for_conversations_is_found() {
    let mut runner = TestRunner::deterministic();
    let histories = proptest::collection::vec(event(), 1..60);
    let fails = (0..500).any(|_| !run(&histories.new_tree(&mut runner).expect("a history").current(), Some(Bug::NoRowWait)));
    assert!(fails);
}
