//! Tests stream messages with random sequences of steps. The api repeats events to each new owner of a channel. Saves
//! arrive twice, late or never, and the cluster daemon crashes. The stored text must always be the result of exactly
//! the events that are recorded as included.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use wk_cluster_state::metadata::command::SlotCommand;
use wk_cluster_state::metadata::stream_events::read;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::EventStatus;

use super::harness::Harness;

const STREAMS: usize = 2;
const KEYS: [&str; 2] = ["main", "thoughts"];
/// Incarnation of the api process that numbers the events.
const API_INCARNATION: u64 = 7;

/// An injected bug that the tests must find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InjectedBug {
    /// A new owner applies events that the stored text already includes.
    ApplyTwice,
}

#[derive(Debug, Clone)]
enum Step {
    /// Adds a word to a text. Fields: stream, key.
    AppendWord(usize, usize),
    /// Ends a text. Fields: stream, key.
    CloseText(usize, usize),
    /// The owner of a stream sends a save. The flag says whether it arrives.
    Save(usize, bool),
    /// The owner repeats the save until it is answered.
    ConfirmSave(usize),
    /// The owner of a stream dies.
    OwnerDies(usize),
    /// A save of an owner that has died arrives.
    LateSave,
    /// The log is applied in batches of these sizes.
    Apply(Vec<usize>),
    Flush,
    Crash,
}

fn step() -> impl Strategy<Value = Step> {
    let stream_key = (0..STREAMS, 0..KEYS.len());
    prop_oneof![
        400 => stream_key.clone().prop_map(|(stream, key)| Step::AppendWord(stream, key)),
        30 => stream_key.prop_map(|(stream, key)| Step::CloseText(stream, key)),
        120 => (0..STREAMS, any::<bool>()).prop_map(|(stream, arrives)| Step::Save(stream, arrives)),
        100 => (0..STREAMS).prop_map(Step::ConfirmSave),
        80 => (0..STREAMS).prop_map(Step::OwnerDies),
        60 => Just(Step::LateSave),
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
fn apply_event(texts: &mut Texts, (key, word): &Event) {
    let (text, is_closed) = texts.entry(*key).or_default();
    match word {
        _ if *is_closed => {}
        Some(word) => text.push_str(word),
        None => *is_closed = true,
    }
}

fn replay_events(events: &[Event]) -> Texts {
    let mut texts = Texts::new();
    events.iter().for_each(|event| apply_event(&mut texts, event));
    texts
}

/// Converts the stored state to the form of the model.
fn stored_texts(stored: &pb::Events) -> Texts {
    let key_index = |name: &str| KEYS.iter().position(|key| *key == name).expect("a key of ours");
    stored.keys.iter().map(|row| (key_index(&row.key), (row.text.clone(), row.status().is_terminal()))).collect()
}

/// Number of the last event that is stored.
fn last_stored_event(stored: &pb::Events) -> usize {
    usize::try_from(stored.last_applied.first().map_or(0, |last_applied| last_applied.number)).expect("small")
}

/// A stream with the worker that owns it.
#[derive(Default)]
struct Stream {
    /// All events that the api has accepted, in order. Their numbers begin at 1.
    events: Vec<Event>,
    /// Number of events that are settled, so that the api no longer repeats them.
    settled: usize,
    /// Incarnation of the owner.
    incarnation: u64,
    /// The stored state that the owner knows, and the texts in its memory.
    stored: pb::Events,
    texts: Texts,
    pending_save: Option<pb::EventsChange>,
}

impl Stream {
    /// Creates a save with the changes since the stored state.
    fn build_save(&self, stream_ref: pb::StreamRef) -> pb::EventsChange {
        let mut keys = Vec::new();
        let mut pieces = Vec::new();
        for (key, (text, is_closed)) in &self.texts {
            let name = KEYS[*key].to_owned();
            let stored_row = self.stored.keys.iter().find(|row| row.key == name);
            let old = stored_row.cloned().unwrap_or_default();
            let status = if *is_closed { EventStatus::Closed } else { EventStatus::Open };
            let row = pb::EventKey { key: name.clone(), status: status.into(), ..Default::default() };
            match text.get(old.text.len()..) {
                // The text has ended, so the whole text replaces its pieces.
                _ if *is_closed && !old.status().is_terminal() => {
                    keys.push(pb::EventKey { text: text.clone(), pieces: old.pieces, ..row })
                }
                Some(suffix) if !*is_closed && !suffix.is_empty() => {
                    keys.extend(stored_row.is_none().then_some(row));
                    pieces.push(pb::EventPiece { key: name, number: old.pieces, text: suffix.to_owned() });
                }
                _ => {}
            }
        }
        let number = u64::try_from(self.events.len()).expect("few");
        let last_applied = vec![pb::LastAppliedEvent { api: API_INCARNATION, number, digest: number }];
        let events = pb::Events {
            revision: self.stored.revision + 1,
            writer: self.incarnation,
            last_seq: 0,
            keys,
            last_applied,
            omitted: false,
        };
        pb::EventsChange { stream: Some(stream_ref), events: Some(events), pieces }
    }
}

struct Scenario<'a> {
    harness: &'a mut Harness,
    run_id: u64,
    bug: Option<InjectedBug>,
    streams: [Stream; STREAMS],
    /// Saves of owners that have died.
    late_saves: Vec<pb::EventsChange>,
    last_incarnation: u64,
}

impl Scenario<'_> {
    fn stream_ref(&self, stream: usize) -> pb::StreamRef {
        let channel = pb::ChannelRef { id: format!("g-{}", self.run_id), r#type: 2 };
        pb::StreamRef { channel: Some(channel), client_msg_no: format!("text{stream}") }
    }

    fn propose(&mut self, save: pb::EventsChange) {
        let routing_id = format!("g-{}", self.run_id);
        let command = pb::Command { routing_id, change: Some(pb::command::Change::Events(save)) };
        let request = pb::ProposeRequest { commands: vec![command] };
        self.harness.propose_metadata(SlotCommand { now_ms: 1, request }.encode());
    }

    fn stored(&self, stream: usize) -> pb::Events {
        let request = pb::EventsRequest { streams: vec![self.stream_ref(stream)], public: false, values_max: None };
        read(&self.harness.db, request).expect("events").events.remove(0)
    }

    /// The owner loads the stored state, and the api repeats its unsettled events.
    fn load(&mut self, stream: usize) {
        self.harness.apply(&[2, 1]);
        let stored = self.stored(stream);
        let applied_count = if self.bug == Some(InjectedBug::ApplyTwice) { 0 } else { last_stored_event(&stored) };
        let state = &mut self.streams[stream];
        state.texts = stored_texts(&stored);
        state.stored = stored;
        state.pending_save = None;
        for event in &state.events[applied_count.max(state.settled)..] {
            apply_event(&mut state.texts, event);
        }
    }

    fn push_event(&mut self, stream: usize, event: Event) {
        let state = &mut self.streams[stream];
        apply_event(&mut state.texts, &event);
        state.events.push(event);
    }

    fn save(&mut self, stream: usize, arrives: bool) {
        let state = &self.streams[stream];
        if state.pending_save.is_none() && state.settled < state.events.len() {
            let save = state.build_save(self.stream_ref(stream));
            self.streams[stream].pending_save = Some(save.clone());
            if arrives {
                self.propose(save);
            }
        }
    }

    fn confirm_save(&mut self, stream: usize) {
        let Some(save) = self.streams[stream].pending_save.clone() else { return };
        self.propose(save.clone());
        self.harness.apply(&[1]);
        let stored = self.stored(stream);
        let sent = save.events.expect("events");
        if (stored.revision, stored.writer) != (sent.revision, sent.writer) {
            // A late save of a previous owner was stored first.
            return self.load(stream);
        }
        let state = &mut self.streams[stream];
        state.settled = last_stored_event(&stored);
        state.stored = stored;
        state.pending_save = None;
    }

    fn step(&mut self, step: &Step) -> Result<(), TestCaseError> {
        match *step {
            Step::AppendWord(stream, key) => {
                let word = format!("{},", self.streams[stream].events.len());
                self.push_event(stream, (key, Some(word)));
            }
            Step::CloseText(stream, key) => self.push_event(stream, (key, None)),
            Step::Save(stream, arrives) => self.save(stream, arrives),
            Step::ConfirmSave(stream) => self.confirm_save(stream),
            Step::OwnerDies(stream) => {
                self.late_saves.extend(self.streams[stream].pending_save.take());
                self.last_incarnation += 1;
                self.streams[stream].incarnation = self.last_incarnation;
                self.load(stream);
            }
            Step::LateSave => {
                if let Some(save) = self.late_saves.pop() {
                    self.propose(save);
                }
            }
            Step::Apply(ref batch_sizes) => {
                self.harness.apply(batch_sizes);
                self.check()?;
            }
            Step::Flush => self.harness.flush(),
            Step::Crash => {
                self.harness.crash();
                self.harness.apply(&[3, 1]);
                self.check()?;
            }
        }
        Ok(())
    }

    /// Checks that the stored texts match the events that they include, and that they include all settled events.
    fn check(&self) -> Result<(), TestCaseError> {
        for (stream_index, stream) in self.streams.iter().enumerate() {
            let stored = self.stored(stream_index);
            let applied_count = last_stored_event(&stored);
            prop_assert!(
                applied_count >= stream.settled,
                "event {} of stream {} is lost",
                stream.settled,
                stream_index
            );
            prop_assert_eq!(
                stored_texts(&stored),
                replay_events(&stream.events[..applied_count]),
                "stream {}",
                stream_index
            );
        }
        Ok(())
    }

    /// Saves all remaining events, and checks the result.
    fn finish(&mut self) -> Result<(), TestCaseError> {
        for stream in 0..STREAMS {
            // The first attempt may be refused, because a save of a previous owner was stored first.
            for _ in 0..3 {
                self.save(stream, true);
                self.confirm_save(stream);
            }
            prop_assert_eq!(self.streams[stream].settled, self.streams[stream].events.len());
        }
        self.check()
    }
}

fn run_scenario(harness: &Mutex<Harness>, steps: &[Step], bug: Option<InjectedBug>) -> Result<(), TestCaseError> {
    static NEXT_RUN: AtomicU64 = AtomicU64::new(0);
    let mut scenario = Scenario {
        harness: &mut harness.lock(),
        run_id: NEXT_RUN.fetch_add(1, Ordering::Relaxed),
        bug,
        streams: std::array::from_fn(|_| Stream { incarnation: 1, ..Stream::default() }),
        late_saves: Vec::new(),
        last_incarnation: 1,
    };
    steps.iter().try_for_each(|step| scenario.step(step))?;
    scenario.finish()
}

fn step_sequences() -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec(step(), 1..60)
}

#[test]
fn stored_texts_match_their_events() {
    let harness = Mutex::new(Harness::new());
    let config = ProptestConfig::default().clone_with_source_file(file!());
    if let Err(error) = TestRunner::new(config).run(&step_sequences(), |steps| run_scenario(&harness, &steps, None)) {
        panic!("{error}");
    }
}

#[test]
fn event_applied_twice_is_detected() {
    let harness = Mutex::new(Harness::new());
    let mut runner = TestRunner::deterministic();
    let mut next_steps = || step_sequences().new_tree(&mut runner).expect("a history").current();
    assert!((0..500).any(|_| run_scenario(&harness, &next_steps(), Some(InjectedBug::ApplyTwice)).is_err()));
}
