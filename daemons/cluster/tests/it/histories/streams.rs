//! Tests stream messages with random sequences of steps. The api repeats events to each new owner of a channel. Saves arrive twice, late or
//! never, and the cluster daemon crashes. The stored text must always be the result of exactly the events that are recorded as included.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use wk_cluster::shard::command::Command;
use wk_cluster::shard::events::read;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::EventStatus;

use super::world::World;

const STREAMS: usize = 2;
const KEYS: [&str; 2] = ["main", "thoughts"];
/// Incarnation of the api process that numbers the events.
const API: u64 = 7;

/// An injected bug that the tests must find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// A new owner applies events that the stored text already includes.
    AbsorbedTwice,
}

#[derive(Debug, Clone)]
enum Step {
    /// Adds a word to a text. Fields: stream, key.
    Grow(usize, usize),
    /// Ends a text. Fields: stream, key.
    End(usize, usize),
    /// The owner of a stream sends a save. The flag says whether it arrives.
    Save(usize, bool),
    /// The owner repeats the save until it is answered.
    Answer(usize),
    /// The owner of a stream dies.
    Die(usize),
    /// A save of an owner that has died arrives.
    Late,
    /// The log is applied in batches of these sizes.
    Apply(Vec<usize>),
    Flush,
    Crash,
}

fn step() -> impl Strategy<Value = Step> {
    let place = (0..STREAMS, 0..KEYS.len());
    prop_oneof![
        400 => place.clone().prop_map(|(stream, key)| Step::Grow(stream, key)),
        30 => place.prop_map(|(stream, key)| Step::End(stream, key)),
        120 => (0..STREAMS, any::<bool>()).prop_map(|(stream, arrives)| Step::Save(stream, arrives)),
        100 => (0..STREAMS).prop_map(Step::Answer),
        80 => (0..STREAMS).prop_map(Step::Die),
        60 => Just(Step::Late),
        100 => prop::collection::vec(1..5_usize, 0..4).prop_map(Step::Apply),
        // These steps are rare, because they are slow.
        1 => Just(Step::Flush),
        1 => Just(Step::Crash),
    ]
}

/// An event of a stream: its key, and the word that it adds; `None`: it ends the text.
type Event = (usize, Option<String>);

/// Result of a list of events: the text of each key, and whether it has ended.
type Texts = BTreeMap<usize, (String, bool)>;

/// Applies an event to the model.
fn add(texts: &mut Texts, (key, word): &Event) {
    let (text, over) = texts.entry(*key).or_default();
    match word {
        _ if *over => {}
        Some(word) => text.push_str(word),
        None => *over = true,
    }
}

fn texts(events: &[Event]) -> Texts {
    let mut texts = Texts::new();
    events.iter().for_each(|event| add(&mut texts, event));
    texts
}

/// Converts the stored state to the form of the model.
fn stored_texts(stored: &pb::Events) -> Texts {
    let place = |name: &str| KEYS.iter().position(|key| *key == name).expect("a key of ours");
    stored.keys.iter().map(|row| (place(&row.key), (row.text.clone(), row.status().is_over()))).collect()
}

/// Number of the last event that is stored.
fn absorbed(stored: &pb::Events) -> usize {
    usize::try_from(stored.absorbed.first().map_or(0, |absorbed| absorbed.number)).expect("small")
}

/// A stream with the worker that owns it.
#[derive(Default)]
struct Stream {
    /// All events that the api has accepted, in order. Their numbers begin at 1.
    events: Vec<Event>,
    /// Number of events that are settled, so that the api no longer repeats them.
    settled: usize,
    /// Incarnation of the owner.
    life: u64,
    /// The stored state that the owner knows, and the texts in its memory.
    stored: pb::Events,
    texts: Texts,
    saving: Option<pb::EventsChange>,
}

impl Stream {
    /// Creates a save with the changes since the stored state.
    fn save(&self, of: pb::EventsOf) -> pb::EventsChange {
        let (mut keys, mut pieces) = (Vec::new(), Vec::new());
        for (key, (text, over)) in &self.texts {
            let name = KEYS[*key].to_owned();
            let known = self.stored.keys.iter().find(|row| row.key == name);
            let old = known.cloned().unwrap_or_default();
            let status = if *over { EventStatus::Closed } else { EventStatus::Open };
            let row = pb::EventKey { key: name.clone(), status: status.into(), ..Default::default() };
            match text.get(old.text.len()..) {
                // The text has ended, so the whole text replaces its pieces.
                _ if *over && !old.status().is_over() => keys.push(pb::EventKey { text: text.clone(), pieces: old.pieces, ..row }),
                Some(more) if !*over && !more.is_empty() => {
                    keys.extend(known.is_none().then_some(row));
                    pieces.push(pb::EventPiece { key: name, number: old.pieces, text: more.to_owned() });
                }
                _ => {}
            }
        }
        let number = u64::try_from(self.events.len()).expect("few");
        let absorbed = vec![pb::Absorbed { api: API, number, digest: number }];
        let events = pb::Events { revision: self.stored.revision + 1, writer: self.life, last_seq: 0, keys, absorbed, omitted: false };
        pb::EventsChange { of: Some(of), events: Some(events), pieces }
    }
}

struct History<'a> {
    world: &'a mut World,
    run: u64,
    fault: Option<Fault>,
    streams: [Stream; STREAMS],
    /// Saves of owners that have died.
    late: Vec<pb::EventsChange>,
    lives: u64,
}

impl History<'_> {
    fn name(&self, stream: usize) -> pb::EventsOf {
        let channel = pb::ChannelRef { id: format!("g-{}", self.run), r#type: 2 };
        pb::EventsOf { channel: Some(channel), client_msg_no: format!("text{stream}") }
    }

    fn propose(&mut self, save: pb::EventsChange) {
        let routing_id = format!("g-{}", self.run);
        let command = pb::Command { routing_id, change: Some(pb::command::Change::Events(save)) };
        let request = pb::ProposeRequest { commands: vec![command] };
        self.world.change(Command { now_ms: 1, request }.encode());
    }

    fn stored(&self, stream: usize) -> pb::Events {
        let request = pb::EventsRequest { of: vec![self.name(stream)], public: false, values_max: None };
        read(&self.world.db, request).expect("events").events.remove(0)
    }

    /// The owner loads the stored state, and the api repeats its unsettled events.
    fn load(&mut self, stream: usize) {
        self.world.apply(&[2, 1]);
        let stored = self.stored(stream);
        let known = if self.fault == Some(Fault::AbsorbedTwice) { 0 } else { absorbed(&stored) };
        let of = &mut self.streams[stream];
        of.texts = stored_texts(&stored);
        of.stored = stored;
        of.saving = None;
        for event in &of.events[known.max(of.settled)..] {
            add(&mut of.texts, event);
        }
    }

    fn event(&mut self, stream: usize, event: Event) {
        let of = &mut self.streams[stream];
        add(&mut of.texts, &event);
        of.events.push(event);
    }

    fn save(&mut self, stream: usize, arrives: bool) {
        let of = &self.streams[stream];
        if of.saving.is_none() && of.settled < of.events.len() {
            let save = of.save(self.name(stream));
            self.streams[stream].saving = Some(save.clone());
            if arrives {
                self.propose(save);
            }
        }
    }

    fn answer(&mut self, stream: usize) {
        let Some(save) = self.streams[stream].saving.clone() else { return };
        self.propose(save.clone());
        self.world.apply(&[1]);
        let (stored, sent) = (self.stored(stream), save.events.expect("events"));
        if (stored.revision, stored.writer) != (sent.revision, sent.writer) {
            // A late save of a previous owner was stored first.
            return self.load(stream);
        }
        let of = &mut self.streams[stream];
        of.settled = absorbed(&stored);
        of.stored = stored;
        of.saving = None;
    }

    fn step(&mut self, step: &Step) -> Result<(), TestCaseError> {
        match *step {
            Step::Grow(stream, key) => {
                let word = format!("{},", self.streams[stream].events.len());
                self.event(stream, (key, Some(word)));
            }
            Step::End(stream, key) => self.event(stream, (key, None)),
            Step::Save(stream, arrives) => self.save(stream, arrives),
            Step::Answer(stream) => self.answer(stream),
            Step::Die(stream) => {
                self.late.extend(self.streams[stream].saving.take());
                self.lives += 1;
                self.streams[stream].life = self.lives;
                self.load(stream);
            }
            Step::Late => {
                if let Some(save) = self.late.pop() {
                    self.propose(save);
                }
            }
            Step::Apply(ref cuts) => {
                self.world.apply(cuts);
                self.check()?;
            }
            Step::Flush => self.world.flush(),
            Step::Crash => {
                self.world.crash();
                self.world.apply(&[3, 1]);
                self.check()?;
            }
        }
        Ok(())
    }

    /// Checks that the stored texts match the events that they include, and that they include all settled events.
    fn check(&self) -> Result<(), TestCaseError> {
        for (number, stream) in self.streams.iter().enumerate() {
            let stored = self.stored(number);
            let known = absorbed(&stored);
            prop_assert!(known >= stream.settled, "event {} of stream {} is lost", stream.settled, number);
            prop_assert_eq!(stored_texts(&stored), texts(&stream.events[..known]), "stream {}", number);
        }
        Ok(())
    }

    /// Saves all remaining events, and checks the result.
    fn finish(&mut self) -> Result<(), TestCaseError> {
        for stream in 0..STREAMS {
            // The first attempt may be refused, because a save of a previous owner was stored first.
            for _ in 0..3 {
                self.save(stream, true);
                self.answer(stream);
            }
            prop_assert_eq!(self.streams[stream].settled, self.streams[stream].events.len());
        }
        self.check()
    }
}

fn run(world: &Mutex<World>, steps: &[Step], fault: Option<Fault>) -> Result<(), TestCaseError> {
    static RUNS: AtomicU64 = AtomicU64::new(0);
    let mut history = History {
        world: &mut world.lock(),
        run: RUNS.fetch_add(1, Ordering::Relaxed),
        fault,
        streams: std::array::from_fn(|_| Stream { life: 1, ..Stream::default() }),
        late: Vec::new(),
        lives: 1,
    };
    steps.iter().try_for_each(|step| history.step(step))?;
    history.finish()
}

fn histories() -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec(step(), 1..60)
}

#[test]
fn texts_are_what_their_events_come_to() {
    let world = Mutex::new(World::new());
    let config = ProptestConfig::default().clone_with_source_file(file!());
    if let Err(error) = TestRunner::new(config).run(&histories(), |steps| run(&world, &steps, None)) {
        panic!("{error}");
    }
}

#[test]
fn a_delta_that_is_absorbed_twice_is_found() {
    let world = Mutex::new(World::new());
    let mut runner = TestRunner::deterministic();
    let mut history = || histories().new_tree(&mut runner).expect("a history").current();
    assert!((0..500).any(|_| run(&world, &history(), Some(Fault::AbsorbedTwice)).is_err()));
}
