//! Streams with a simulated cluster, and with workers and apis that crash.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use prost::Message as _;
use wk_link::item::{Encoder, Event, EventDone, EventOut, Refused};
use wk_link::{Delivery, Kind};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::{Code, EventStatus};
use wk_types::{Bucket, ChannelKey, ChannelType, Daemon, Place};

use super::complete::{Ending, Grown};
use super::handle::{Out, Streams};
use super::store::Stored;
use crate::fault::Bug;
use crate::origin::{Now, Origin, PeerId, Sender};

/// An event of the message `no` in the group `g`.
pub(super) fn event<'a>(number: u64, kind: &'a str, payload: &'a str) -> Event<'a> {
    Event {
        number,
        digest: number,
        accepted_ms: 1_000,
        occurred_at_ms: 0,
        message_id: 0,
        channel_type: ChannelType::GROUP,
        channel_id: "g",
        named: "g",
        from_uid: "",
        client_msg_no: "no",
        id: "e",
        kind,
        key: "main",
        visibility: "",
        payload,
    }
}

fn text(delta: &str) -> String {
    format!(r#"{{"kind":"text","delta":"{delta}"}}"#)
}

/// Rows of one stream, as `wk-cluster` keeps them.
#[derive(Default)]
struct Cluster {
    head: pb::Events,
    keys: BTreeMap<String, pb::EventKey>,
    pieces: BTreeMap<(String, u32), String>,
    stream: Option<pb::StreamRow>,
    full: bool,
}

impl Cluster {
    fn apply(&mut self, commands: &[pb::Command]) -> Result<(), Code> {
        use pb::command::Change;
        if self.full {
            return Err(Code::DiskFull);
        }
        for command in commands {
            match command.change.clone().expect("a change") {
                Change::Put(put) => self.stream = Some(pb::StreamRow::decode(&*put.value).expect("a row")),
                Change::Events(change) => self.save(change)?,
                other => unreachable!("{other:?}"),
            }
        }
        Ok(())
    }

    fn save(&mut self, change: pb::EventsChange) -> Result<(), Code> {
        let mut head = change.events.expect("events");
        if (head.revision, head.writer) == (self.head.revision, self.head.writer) {
            return Ok(());
        }
        if head.revision != self.head.revision + 1 {
            return Err(Code::Fenced);
        }
        for mut row in head.keys.drain(..) {
            for number in 0..std::mem::take(&mut row.pieces) {
                assert!(self.pieces.remove(&(row.key.clone(), number)).is_some(), "a piece that is removed must exist");
            }
            self.keys.insert(row.key.clone(), row);
        }
        for piece in change.pieces {
            assert!(self.keys.contains_key(&piece.key), "a text has a row");
            assert!(self.pieces.insert((piece.key, piece.number), piece.text).is_none(), "no piece is written twice");
        }
        self.head = head;
        Ok(())
    }

    fn events(&self) -> pb::Events {
        let mut keys: Vec<pb::EventKey> = self.keys.values().cloned().collect();
        for ((name, _), text) in &self.pieces {
            let row = keys.iter_mut().find(|row| row.key == *name).expect("a text has a row");
            row.text.push_str(text);
            row.pieces += 1;
        }
        pb::Events { keys, ..self.head.clone() }
    }

    fn main(&self) -> pb::EventKey {
        self.events().keys.into_iter().find(|key| key.key == "main").unwrap_or_default()
    }
}

#[derive(Default)]
struct Sink {
    settled: Vec<u64>,
    failed: Vec<u64>,
    /// Number, refusal, sequence, status, sender.
    done: Vec<(u64, Option<Refused>, u64, String, String)>,
    pushed: Vec<(String, String)>,
    loads: Vec<Vec<(usize, pb::EventsOf)>>,
    saves: Vec<(usize, Vec<pb::Command>)>,
    /// Streams whose messages wait for their text.
    completing: Vec<usize>,
    /// All these texts.
    texts: Vec<String>,
    /// Messages that have stopped growing.
    grown: Vec<Grown>,
    /// Simulates that clients do not get these messages, so their items are not settled.
    loses: bool,
}

impl Out for Sink {
    fn handling(&mut self, _: Origin) {}
    fn rest(&mut self) {}
    fn settle(&mut self, origin: Origin) {
        self.settled.push(origin.position());
    }
    fn fail(&mut self, origin: Origin) {
        self.failed.push(origin.position());
    }
    fn done(&mut self, _: Sender, x: &EventDone<'_>) {
        self.done.push((x.number, x.refused, x.seq, x.status.into(), x.from_uid.into()));
    }
    fn push(&mut self, channel: &ChannelKey, x: &EventOut<'_>) {
        assert_eq!(&*channel.id, "g");
        self.pushed.push((x.kind.into(), String::from_utf8(x.data.to_vec()).expect("JSON")));
    }
    fn load(&mut self, streams: Vec<(usize, pb::EventsOf)>) {
        self.loads.push(streams);
    }
    fn complete(&mut self, stream: usize, ending: Ending) {
        self.completing.push(stream);
        self.texts.push(ending.text);
    }
    fn save(&mut self, request: usize, commands: Vec<pb::Command>) {
        self.saves.push((request, commands));
    }
    fn grown(&mut self, _: &ChannelKey, _: &str, x: Grown, origin: Origin) {
        self.grown.push(x);
        self.settled.extend((!self.loses).then(|| origin.position()));
    }
}

struct Bench {
    streams: Streams,
    bug: Option<Bug>,
    out: Sink,
    cluster: Cluster,
    now: Now,
    worker: u64,
    api: u64,
    /// Numbers of the api's events, which are also positions on its link.
    number: u64,
    /// Items that the api keeps because they are not settled.
    ring: BTreeMap<u64, Bytes>,
    /// Saves of crashed workers that are still in flight.
    late: Vec<Vec<pb::Command>>,
}

impl Bench {
    fn new() -> Self {
        Self::with(None)
    }

    fn with(bug: Option<Bug>) -> Self {
        Self {
            streams: Streams::new(1, bug),
            bug,
            out: Sink::default(),
            cluster: Cluster::default(),
            now: Now { mono_ms: 2_000, unix_ms: 50_000 },
            worker: 1,
            api: 1_000,
            number: 0,
            ring: BTreeMap::new(),
            late: Vec::new(),
        }
    }

    fn deliver(&mut self, position: u64, body: Bytes, replay: bool) {
        let api = Sender { id: PeerId(1), daemon: Daemon::Api, place: Place::here(0), incarnation: self.api };
        let item = Delivery { position, kind: Kind::Event, replay, bucket: Bucket::default(), body };
        self.streams.deliver(api, &item, self.now, &mut self.out);
        self.flush();
    }

    fn flush(&mut self) {
        self.streams.flush(self.now, &mut self.out);
        for position in self.out.settled.drain(..) {
            self.ring.remove(&position);
        }
    }

    /// Sends an event and answers reads. Returns the event's number.
    fn send(&mut self, mut event: Event<'_>) -> u64 {
        self.number += 1;
        (event.number, event.accepted_ms) = (self.number, self.now.mono_ms);
        let body = Encoder::default().encode(&event);
        self.ring.insert(self.number, body.clone());
        self.deliver(self.number, body, false);
        self.read();
        self.number
    }

    fn read(&mut self) {
        for load in std::mem::take(&mut self.out.loads) {
            let stored = Stored { events: self.cluster.events(), stream: self.cluster.stream.clone(), elsewhere: false };
            self.streams.loaded(load.iter().map(|(place, _)| *place).collect(), Some(vec![stored; load.len()]), self.now);
            self.flush();
        }
    }

    /// Writes the pending texts into their messages. Then lets the cluster answer the pending saves.
    fn store(&mut self) {
        self.complete(&Ok(None));
        for (request, commands) in std::mem::take(&mut self.out.saves) {
            let reply = self.cluster.apply(&commands);
            self.streams.saved(request, reply, self.now, &mut self.out);
        }
        self.flush();
        self.read();
    }

    fn complete(&mut self, reply: &Result<Option<Grown>, Code>) {
        for stream in std::mem::take(&mut self.out.completing) {
            self.streams.completed(stream, reply.clone(), self.now, &mut self.out);
        }
        self.flush();
    }

    fn wait(&mut self, ms: u64) {
        self.now.mono_ms += ms;
        self.streams.tick(self.now);
        self.flush();
        self.read();
    }

    /// Saves everything.
    fn settle(&mut self) {
        for _ in 0..20 {
            self.wait(1_000);
            self.store();
        }
        assert_eq!(self.ring, BTreeMap::new(), "everything is settled in the end");
        assert!(self.streams.is_idle(|_| true));
    }

    /// Another worker takes over. The last requests of the old one may still arrive.
    fn worker_dies(&mut self) {
        self.late.extend(std::mem::take(&mut self.out.saves).into_iter().map(|(_, commands)| commands));
        self.out.loads.clear();
        self.out.completing.clear();
        self.worker += 1;
        self.streams = Streams::new(self.worker, self.bug);
        for (position, body) in self.ring.clone() {
            self.deliver(position, body, true);
        }
        self.read();
    }

    /// The api is replaced. The worker notices that, and saves all events at once, because the old api cannot repeat them.
    fn api_dies(&mut self) {
        self.streams.save_now();
        self.flush();
        for _ in 0..5 {
            self.store();
        }
        assert_eq!(self.ring, BTreeMap::new(), "all is saved before any time has passed");
        self.api += 1;
        self.number = 0;
        self.out.done.clear();
    }

    fn is_answered(&self, number: u64) -> bool {
        self.out.done.iter().any(|done| done.0 == number)
    }
}

#[test]
fn words_go_out_at_once_and_are_saved_together() {
    let mut b = Bench::new();
    b.cluster.stream = Some(pb::StreamRow {
        channel: Some(pb::ChannelRef { id: "g".into(), r#type: 2 }),
        from_uid: "bot".into(),
        message_id: 7,
        deleted: false,
    });
    for word in ["你", "好"] {
        b.send(event(0, "Stream.Delta", &text(word)));
    }
    let open = |number, seq| (number, None, seq, "open".to_owned(), "bot".to_owned());
    assert_eq!(b.out.done, [open(1, 0), open(2, 0)]);
    let expected = r#""from_uid":"bot","message_id":7,"message_idstr":"7","event_key":"main","msg_event_seq":0,"stream_status":"open","payload":{"kind":"text","delta":"好"}}"#;
    assert!(b.out.pushed[1].1.ends_with(expected), "{:?}", b.out.pushed);
    assert_eq!(b.streams.events("g", ChannelType::GROUP, "no").expect("a stream").keys[0].text, "你好");
    assert_eq!(b.ring.len(), 2, "nothing is settled before it is saved");
    b.settle();
    assert_eq!((b.cluster.main().text.as_str(), b.cluster.pieces.len()), ("你好", 2));

    b.send(event(0, "stream.close", r#"{"end_reason":"3"}"#));
    assert_eq!((b.out.done.len(), b.out.pushed.len()), (2, 2), "an end takes effect only when it is saved");
    b.store();
    assert_eq!(b.out.done[2], (3, None, 1, "closed".into(), "bot".into()));
    assert!(b.out.pushed[2].1.contains(r#""msg_event_seq":1,"stream_status":"closed","payload":{"end_reason":"3"}"#));
    let row = b.cluster.main();
    assert_eq!((row.text.as_str(), row.end_reason, row.occurred_at_ms), ("你好", 3, 50_000));
    assert_eq!(b.cluster.pieces.len(), 0, "the end joins the pieces");

    b.worker_dies();
    b.send(event(0, "stream.delta", &text("late")));
    assert_eq!(b.out.done[3].1, Some(Refused::Closed), "a stream that was closed stays closed");
    b.send(Event { id: "other", ..event(0, "stream.error", "{}") });
    assert_eq!(b.out.done[4], (5, None, 1, "closed".into(), "bot".into()));
    assert_eq!((b.out.pushed.len(), b.out.saves.len()), (3, 0));
    b.settle();
}

#[test]
fn other_events_count_and_keep_the_status() {
    let mut b = Bench::new();
    b.send(Event { id: "a", ..event(0, "___Tool", "5") });
    b.store();
    b.send(Event { id: "b", ..event(0, "stream.snapshot", r#"{"kind":"text","text":"x"}"#) });
    b.store();
    b.send(Event { id: "c", key: "__finish__", ..event(0, "stream.finish", "") });
    b.store();
    let statuses: Vec<_> = b.out.done.iter().map(|done| (done.2, done.3.as_str())).collect();
    assert_eq!(statuses, [(1, ""), (2, ""), (3, "closed")]);
    assert_eq!(b.cluster.main().snapshot, r#"{"kind":"text","text":"x"}"#);
    b.send(event(0, "stream.delta", r#"{"kind": "card", "b": 1}"#));
    b.settle();
    assert_eq!((b.cluster.main().payload.as_str(), b.cluster.main().status()), (r#"{"kind": "card", "b": 1}"#, EventStatus::Open));
    b.send(Event { id: "d", ..event(0, "stream.cancel", r#"{"snapshot":1}"#) });
    b.store();
    let row = b.cluster.main();
    assert_eq!((row.snapshot.as_str(), row.payload.as_str(), row.status()), (r#"{"b":1,"kind":"card"}"#, "", EventStatus::Cancelled));
}

#[test]
fn a_stream_without_a_message_is_found_by_its_number_before_the_first_answer() {
    let mut b = Bench::new();
    let first = b.send(Event { from_uid: "bot", ..event(0, "stream.delta", &text("a")) });
    assert_eq!((b.out.pushed.len(), b.is_answered(first)), (1, false));
    b.store();
    assert!(b.is_answered(first));
    assert_eq!(b.cluster.stream.as_ref().expect("a row").from_uid, "bot");
    let second = b.send(event(0, "stream.delta", &text("b")));
    assert_eq!(b.out.done.last().expect("an answer"), &(second, None, 0, "open".into(), "bot".into()));
    b.settle();
}

#[test]
fn a_full_disk_refuses_ends_and_keeps_texts() {
    let mut b = Bench::new();
    b.send(event(0, "stream.delta", &text("a")));
    b.settle();
    b.cluster.full = true;
    b.send(event(0, "stream.delta", &text("b")));
    let end = b.send(event(0, "stream.close", "{}"));
    b.wait(1_000);
    b.store();
    b.store();
    assert_eq!(b.out.done.last().expect("an answer").1, Some(Refused::DiskFull));
    assert_eq!(b.out.done.last().expect("an answer").0, end);
    b.cluster.full = false;
    b.settle();
    assert_eq!((b.cluster.main().text.as_str(), b.cluster.main().status()), ("ab", EventStatus::Open));
}

#[test]
fn a_message_ends_with_its_main_text_or_as_a_whole() {
    let endings = |events: &[Event<'_>]| {
        let mut b = Bench::new();
        for event in events {
            b.send(*event);
            b.settle();
        }
        b.out.texts
    };
    let (word, close) = (text("a"), Event { id: "c", ..event(0, "stream.close", "") });
    let finish = Event { id: "f", key: "__finish__", ..event(0, "stream.finish", "") };
    let delta = event(0, "stream.delta", &word);
    assert_eq!(endings(&[delta, Event { key: "why", ..close }, Event { id: "x", ..event(0, "custom", "") }]), [""; 0]);
    assert_eq!(endings(&[delta, delta, close, Event { id: "again", ..close }, finish]), ["aa"]);
    assert_eq!(endings(&[delta, finish, delta, close]), ["a", "aa"], "a text that goes on after the message has ended");
    assert_eq!(endings(&[Event { payload: r#"{"snapshot":{"kind":"text","text":"whole"}}"#, ..close }]), ["whole"]);
    assert_eq!(endings(&[Event { payload: r#"{"snapshot":{"kind":"card"}}"#, ..close }]), [""]);
    assert_eq!(endings(&[finish, close]), ["", ""], "it ends without a text");
}

#[test]
fn a_message_that_waits_for_its_text_holds_up_no_other_stream() {
    let mut b = Bench::new();
    b.send(event(0, "stream.delta", &text("a")));
    b.settle();
    b.send(Event { id: "end", ..event(0, "stream.close", "") });
    b.send(Event { id: "x", client_msg_no: "other", ..event(0, "custom", "1") });
    let of = |commands: &[pb::Command]| match &commands[0].change {
        Some(pb::command::Change::Events(change)) => change.of.as_ref().expect("a stream").client_msg_no.clone(),
        other => unreachable!("{other:?}"),
    };
    let others = std::mem::take(&mut b.out.saves);
    assert_eq!(others.iter().map(|(_, commands)| of(commands)).collect::<Vec<_>>(), ["other"]);
    b.streams.saved(others[0].0, Ok(()), b.now, &mut b.out);
    assert_eq!(b.out.done.last().expect("an answer").0, 3);

    b.complete(&Err(Code::NotReady));
    assert_eq!((b.out.completing.len(), b.out.saves.len()), (0, 0));
    b.wait(1_000);
    b.complete(&Ok(Some(grown())));
    // The completed message is kept when a save fails, and no client gets it before the end is stored.
    let failed = std::mem::take(&mut b.out.saves);
    b.streams.saved(failed[0].0, Err(Code::NoLeader), b.now, &mut b.out);
    assert_eq!(b.out.grown, []);
    b.wait(1_000);
    b.store();
    assert_eq!((&*b.out.grown, &*b.out.texts), (&[grown()][..], &["a".to_owned(), "a".to_owned()][..]));
    assert_eq!(b.cluster.main().status(), EventStatus::Closed);
}

fn grown() -> Grown {
    Grown { notice: None, message_seq: 1, timestamp_s: 9, message: Bytes::from_static(b"whole") }
}

#[test]
fn a_whole_message_comes_again_until_clients_have_it() {
    let mut b = Bench::new();
    b.send(event(0, "stream.delta", &text("a")));
    b.send(Event { id: "x", key: "other", ..event(0, "custom", "1") });
    b.settle();
    b.out.loses = true;
    let end = b.send(Event { id: "end", ..event(0, "stream.close", "") });
    for lives in 1..4 {
        b.complete(&Ok(Some(grown())));
        b.store();
        assert_eq!((b.out.grown.len(), b.cluster.main().status()), (lives, EventStatus::Closed));
        assert_eq!(b.ring.keys().collect::<Vec<_>>(), [&end], "the api repeats the end to the next worker");
        b.worker_dies();
    }
    b.out.loses = false;
    b.complete(&Ok(Some(grown())));
    b.settle();
    assert_eq!((b.out.grown.len(), b.cluster.main().text.as_str(), b.cluster.head.last_seq), (4, "a", 2));
}

#[test]
fn bounds_refuse() {
    let mut b = Bench::new();
    let large = "x".repeat(wk_types::limits::STREAM_BYTES_MAX);
    b.send(event(0, "stream.delta", &text("a")));
    b.send(event(0, "stream.delta", &text(&large)));
    assert_eq!(b.out.done.last().expect("an answer").1, Some(Refused::TooLarge));
    for key in 0..wk_types::limits::STREAM_KEYS_MAX {
        b.send(Event { key: &format!("k{key}"), ..event(0, "stream.delta", &text("a")) });
    }
    assert_eq!(b.out.done.last().expect("an answer").1, Some(Refused::TooManyKeys));
    b.settle();
    assert_eq!(b.cluster.keys.len(), wk_types::limits::STREAM_KEYS_MAX);
}

#[test]
fn what_came_during_a_save_is_saved_behind_it_when_an_api_is_lost() {
    let mut b = Bench::new();
    b.send(event(0, "stream.delta", &text("a")));
    b.send(event(0, "stream.delta", &text("b")));
    b.streams.save_now();
    b.store();
    assert_eq!(b.cluster.main().text, "a");
    b.store();
    assert_eq!(b.cluster.main().text, "ab");
}

/// A backend sends one word after the other, and repeats each until it is answered. Workers and apis crash in between. In the end the text is
/// complete, no word has reached the clients twice, and events were counted once.
fn run(steps: &[u8], bug: Option<Bug>) -> Result<(), TestCaseError> {
    let mut b = Bench::with(bug);
    let mut expected = String::new();
    let mut word = 0_u64;
    let mut counted = 0;
    for &step in steps {
        match step {
            0..=4 => {
                word += 1;
                let delta = format!("{word},");
                expected.push_str(&delta);
                let number = b.send(Event { digest: word, ..event(0, "stream.delta", &text(&delta)) });
                while !b.is_answered(number) {
                    b.store();
                    b.wait(100);
                }
            }
            5 => b.wait(1_000),
            6 => b.store(),
            7 | 8 => b.worker_dies(),
            9 => {
                for commands in std::mem::take(&mut b.late) {
                    // Requests of crashed workers arrive late. The cluster stores or refuses them.
                    let stored = b.cluster.apply(&commands);
                    prop_assert!(matches!(stored, Ok(()) | Err(Code::Fenced)), "{stored:?}");
                }
            }
            10 => {
                counted += 1;
                word += 1;
                let id = format!("c{word}");
                let number = b.send(Event { digest: word, id: &id, ..event(0, "custom", "1") });
                while !b.is_answered(number) {
                    b.store();
                    b.wait(100);
                }
            }
            _ if word > 0 => {
                // The backend has no answer to its last word, so it repeats it.
                b.api_dies();
                let number = b.send(Event { digest: word, ..event(0, "stream.delta", &text("again")) });
                prop_assert!(b.is_answered(number));
            }
            _ => {}
        }
    }
    b.settle();
    prop_assert_eq!(&b.cluster.main().text, &expected);
    prop_assert_eq!(b.cluster.head.last_seq, counted);
    let mut pushed = b.out.pushed.clone();
    pushed.sort();
    pushed.dedup();
    prop_assert_eq!(pushed.len(), b.out.pushed.len(), "pushed twice");
    let end = b.send(Event { digest: 0, id: "end", ..event(0, "stream.close", "{}") });
    b.settle();
    prop_assert!(b.is_answered(end));
    prop_assert_eq!((b.cluster.main().text, b.cluster.pieces.len()), (expected, 0));
    Ok(())
}

fn histories() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(0_u8..12, 1..60)
}

proptest! {
    #[test]
    fn texts_are_whole(steps in histories()) {
        run(&steps, None)?;
    }
}

#[test]
fn a_delta_that_is_absorbed_twice_is_found() {
    let (mut runner, histories) = (TestRunner::deterministic(), histories());
    let fails = |_| run(&histories.new_tree(&mut runner).expect("a history").current(), Some(Bug::AbsorbedTwice)).is_err();
    assert!((0..500).any(fails));
}
