//! Streams with a simulated cluster, and with workers and apis that crash.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use prost::Message as _;
use wk_link::Attempt;
use wk_link::item::{Encoder, Event, EventDone, EventOut, EventRefusal};
use wk_link::{Delivery, Kind};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::{Code, EventStatus};
use wk_types::{Bucket, ChannelKey, ChannelType, Daemon, ProcessAddr};

use super::completion::{CompletedMessage, StreamEnd};
use super::handler::{Output, StreamId, Streams};
use super::store::StoredStream;
use crate::fault::InjectedBug;
use crate::types::{Now, PeerId, SenderInfo, SettleToken};

/// An event of the message `no` in the group `g`.
pub(super) fn event<'a>(event_number: u64, kind: &'a str, payload: &'a str) -> Event<'a> {
    Event {
        event_number,
        request_hash: event_number,
        accepted_ms: 1_000,
        occurred_at_ms: 0,
        message_id: 0,
        channel_type: ChannelType::GROUP,
        channel_id: "g",
        sender_channel_id: "g",
        from_uid: "",
        client_msg_no: "no",
        id: "e",
        kind,
        key: "main",
        visibility: "",
        payload,
    }
}

fn delta_payload(delta: &str) -> String {
    format!(r#"{{"kind":"text","delta":"{delta}"}}"#)
}

/// Rows of one stream, as `wk-cluster` keeps them.
#[derive(Default)]
struct FakeCluster {
    head: pb::Events,
    keys: BTreeMap<String, pb::EventKey>,
    pieces: BTreeMap<(String, u32), String>,
    stream_row: Option<pb::StreamRow>,
    disk_full: bool,
}

impl FakeCluster {
    fn apply(&mut self, commands: &[pb::Command]) -> Result<(), Code> {
        use pb::command::Change;
        if self.disk_full {
            return Err(Code::DiskFull);
        }
        for command in commands {
            match command.change.clone().expect("a change") {
                Change::Put(put) => self.stream_row = Some(pb::StreamRow::decode(&*put.value).expect("a row")),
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

    fn main_key(&self) -> pb::EventKey {
        self.events().keys.into_iter().find(|key| key.key == "main").unwrap_or_default()
    }
}

#[derive(Default)]
struct FakeOutput {
    settled: Vec<u64>,
    failed: Vec<u64>,
    /// Number, refusal, sequence, status, sender.
    responses: Vec<(u64, Option<EventRefusal>, u64, String, String)>,
    pushed: Vec<(String, String)>,
    loads: Vec<Vec<(StreamId, pb::StreamRef)>>,
    saves: Vec<(usize, Vec<pb::Command>)>,
    /// Streams whose messages wait for their text.
    completing: Vec<StreamId>,
    /// All these texts.
    final_texts: Vec<String>,
    /// Messages with their complete text.
    completed: Vec<CompletedMessage>,
    /// Simulates that clients do not get these messages, so their items are not settled.
    drops_completed: bool,
}

impl Output for FakeOutput {
    fn begin_item(&mut self, _: SettleToken) {}
    fn end_item(&mut self) {}
    fn settle(&mut self, settle_token: SettleToken) {
        self.settled.push(settle_token.position());
    }
    fn fail(&mut self, settle_token: SettleToken) {
        self.failed.push(settle_token.position());
    }
    fn respond(&mut self, _: SenderInfo, response: &EventDone<'_>) {
        self.responses.push((
            response.event_number,
            response.refusal,
            response.seq,
            response.status.into(),
            response.from_uid.into(),
        ));
    }
    fn push_event(&mut self, channel: &ChannelKey, event: &EventOut<'_>) {
        assert_eq!(&*channel.id, "g");
        self.pushed.push((event.kind.into(), String::from_utf8(event.data.to_vec()).expect("JSON")));
    }
    fn load_streams(&mut self, streams: Vec<(StreamId, pb::StreamRef)>) {
        self.loads.push(streams);
    }
    fn complete_message(&mut self, stream_id: StreamId, stream_end: StreamEnd) {
        self.completing.push(stream_id);
        self.final_texts.push(stream_end.text);
    }
    fn save_streams(&mut self, request_id: usize, commands: Vec<pb::Command>) {
        self.saves.push((request_id, commands));
    }
    fn send_completed(&mut self, _: &ChannelKey, _: &str, completed: CompletedMessage, settle_token: SettleToken) {
        self.completed.push(completed);
        self.settled.extend((!self.drops_completed).then(|| settle_token.position()));
    }
}

struct Fixture {
    streams: Streams,
    bug: Option<InjectedBug>,
    out: FakeOutput,
    cluster: FakeCluster,
    now: Now,
    worker_incarnation: u64,
    api_incarnation: u64,
    /// Numbers of the api's events, which are also positions on its link.
    last_event_number: u64,
    /// Items that the api keeps because they are not settled.
    unsettled: BTreeMap<u64, Bytes>,
    /// Saves of crashed workers that are still in flight.
    late_saves: Vec<Vec<pb::Command>>,
}

impl Fixture {
    fn new() -> Self {
        Self::with_bug(None)
    }

    fn with_bug(bug: Option<InjectedBug>) -> Self {
        Self {
            streams: Streams::new(1, bug),
            bug,
            out: FakeOutput::default(),
            cluster: FakeCluster::default(),
            now: Now { mono_ms: 2_000, unix_ms: 50_000 },
            worker_incarnation: 1,
            api_incarnation: 1_000,
            last_event_number: 0,
            unsettled: BTreeMap::new(),
            late_saves: Vec::new(),
        }
    }

    fn deliver(&mut self, position: u64, body: Bytes, replay: bool) {
        let api = SenderInfo {
            id: PeerId(1),
            daemon: Daemon::Api,
            addr: ProcessAddr::local(0),
            incarnation: self.api_incarnation,
        };
        let item = Delivery {
            position,
            kind: Kind::Event,
            attempt: if replay { Attempt::Replay } else { Attempt::First },
            bucket: Bucket::default(),
            body,
        };
        self.streams.on_item(api, &item, self.now, &mut self.out);
        self.flush();
    }

    fn flush(&mut self) {
        self.streams.flush(self.now, &mut self.out);
        for position in self.out.settled.drain(..) {
            self.unsettled.remove(&position);
        }
    }

    /// Sends an event and responds to reads. Returns the event's number.
    fn send(&mut self, mut event: Event<'_>) -> u64 {
        self.last_event_number += 1;
        (event.event_number, event.accepted_ms) = (self.last_event_number, self.now.mono_ms);
        let body = Encoder::default().encode(&event);
        self.unsettled.insert(self.last_event_number, body.clone());
        self.deliver(self.last_event_number, body, false);
        self.respond_loads();
        self.last_event_number
    }

    fn respond_loads(&mut self) {
        for load in std::mem::take(&mut self.out.loads) {
            let stored = StoredStream {
                events: self.cluster.events(),
                stream_row: self.cluster.stream_row.clone(),
                in_other_channel: false,
            };
            self.streams.on_loaded(load.iter().map(|(id, _)| *id).collect(), Some(vec![stored; load.len()]), self.now);
            self.flush();
        }
    }

    /// Writes the pending texts into their messages. Then lets the cluster respond to the pending saves.
    fn respond_saves(&mut self) {
        self.respond_completions(&Ok(None));
        for (request_id, commands) in std::mem::take(&mut self.out.saves) {
            let reply = self.cluster.apply(&commands);
            self.streams.on_save_reply(request_id, reply, self.now, &mut self.out);
        }
        self.flush();
        self.respond_loads();
    }

    fn respond_completions(&mut self, reply: &Result<Option<CompletedMessage>, Code>) {
        for stream_id in std::mem::take(&mut self.out.completing) {
            self.streams.on_completed(stream_id, reply.clone(), self.now, &mut self.out);
        }
        self.flush();
    }

    fn advance_time(&mut self, ms: u64) {
        self.now.mono_ms += ms;
        self.streams.tick(self.now);
        self.flush();
        self.respond_loads();
    }

    /// Saves everything.
    fn run_until_idle(&mut self) {
        for _ in 0..20 {
            self.advance_time(1_000);
            self.respond_saves();
        }
        assert_eq!(self.unsettled, BTreeMap::new(), "everything is settled in the end");
        assert!(self.streams.is_idle(|_| true));
    }

    /// Another worker takes over. The last requests of the old one may still arrive.
    fn crash_worker(&mut self) {
        self.late_saves.extend(std::mem::take(&mut self.out.saves).into_iter().map(|(_, commands)| commands));
        self.out.loads.clear();
        self.out.completing.clear();
        self.worker_incarnation += 1;
        self.streams = Streams::new(self.worker_incarnation, self.bug);
        for (position, body) in self.unsettled.clone() {
            self.deliver(position, body, true);
        }
        self.respond_loads();
    }

    /// The api is replaced. The worker notices that, and saves all events at once, because the old api cannot repeat
    /// them.
    fn crash_api(&mut self) {
        self.streams.save_now();
        self.flush();
        for _ in 0..5 {
            self.respond_saves();
        }
        assert_eq!(self.unsettled, BTreeMap::new(), "all is saved before any time has passed");
        self.api_incarnation += 1;
        self.last_event_number = 0;
        self.out.responses.clear();
    }

    fn has_response(&self, number: u64) -> bool {
        self.out.responses.iter().any(|response| response.0 == number)
    }
}

#[test]
fn deltas_are_pushed_at_once_and_saved_in_batches() {
    let mut fixture = Fixture::new();
    fixture.cluster.stream_row = Some(pb::StreamRow {
        channel: Some(pb::ChannelRef { id: "g".into(), r#type: 2 }),
        from_uid: "bot".into(),
        message_id: 7,
        deleted: false,
    });
    for word in ["你", "好"] {
        fixture.send(event(0, "Stream.Delta", &delta_payload(word)));
    }
    let open_response = |number, seq| (number, None, seq, "open".to_owned(), "bot".to_owned());
    assert_eq!(fixture.out.responses, [open_response(1, 0), open_response(2, 0)]);
    let expected = r#""from_uid":"bot","message_id":7,"message_idstr":"7","event_key":"main","msg_event_seq":0,"stream_status":"open","payload":{"kind":"text","delta":"好"}}"#;
    assert!(fixture.out.pushed[1].1.ends_with(expected), "{:?}", fixture.out.pushed);
    assert_eq!(fixture.streams.current_state("g", ChannelType::GROUP, "no").expect("a stream").keys[0].text, "你好");
    assert_eq!(fixture.unsettled.len(), 2, "nothing is settled before it is saved");
    fixture.run_until_idle();
    assert_eq!((fixture.cluster.main_key().text.as_str(), fixture.cluster.pieces.len()), ("你好", 2));

    fixture.send(event(0, "stream.close", r#"{"end_reason":"3"}"#));
    assert_eq!(
        (fixture.out.responses.len(), fixture.out.pushed.len()),
        (2, 2),
        "an end takes effect only when it is saved"
    );
    fixture.respond_saves();
    assert_eq!(fixture.out.responses[2], (3, None, 1, "closed".into(), "bot".into()));
    assert!(
        fixture.out.pushed[2].1.contains(r#""msg_event_seq":1,"stream_status":"closed","payload":{"end_reason":"3"}"#)
    );
    let row = fixture.cluster.main_key();
    assert_eq!((row.text.as_str(), row.end_reason, row.occurred_at_ms), ("你好", 3, 50_000));
    assert_eq!(fixture.cluster.pieces.len(), 0, "the end joins the pieces");

    fixture.crash_worker();
    fixture.send(event(0, "stream.delta", &delta_payload("late")));
    assert_eq!(fixture.out.responses[3].1, Some(EventRefusal::KeyClosed), "a stream that was closed stays closed");
    fixture.send(Event { id: "other", ..event(0, "stream.error", "{}") });
    assert_eq!(fixture.out.responses[4], (5, None, 1, "closed".into(), "bot".into()));
    assert_eq!((fixture.out.pushed.len(), fixture.out.saves.len()), (3, 0));
    fixture.run_until_idle();
}

#[test]
fn non_delta_events_increment_seq_and_keep_status() {
    let mut fixture = Fixture::new();
    fixture.send(Event { id: "a", ..event(0, "___Tool", "5") });
    fixture.respond_saves();
    fixture.send(Event { id: "b", ..event(0, "stream.snapshot", r#"{"kind":"text","text":"x"}"#) });
    fixture.respond_saves();
    fixture.send(Event { id: "c", key: "__finish__", ..event(0, "stream.finish", "") });
    fixture.respond_saves();
    let statuses: Vec<_> = fixture.out.responses.iter().map(|response| (response.2, response.3.as_str())).collect();
    assert_eq!(statuses, [(1, ""), (2, ""), (3, "closed")]);
    assert_eq!(fixture.cluster.main_key().snapshot, r#"{"kind":"text","text":"x"}"#);
    fixture.send(event(0, "stream.delta", r#"{"kind": "card", "b": 1}"#));
    fixture.run_until_idle();
    assert_eq!(
        (fixture.cluster.main_key().payload.as_str(), fixture.cluster.main_key().status()),
        (r#"{"kind": "card", "b": 1}"#, EventStatus::Open)
    );
    fixture.send(Event { id: "d", ..event(0, "stream.cancel", r#"{"snapshot":1}"#) });
    fixture.respond_saves();
    let row = fixture.cluster.main_key();
    assert_eq!(
        (row.snapshot.as_str(), row.payload.as_str(), row.status()),
        (r#"{"b":1,"kind":"card"}"#, "", EventStatus::Cancelled)
    );
}

#[test]
fn first_response_waits_until_stream_row_is_stored() {
    let mut fixture = Fixture::new();
    let first = fixture.send(Event { from_uid: "bot", ..event(0, "stream.delta", &delta_payload("a")) });
    assert_eq!((fixture.out.pushed.len(), fixture.has_response(first)), (1, false));
    fixture.respond_saves();
    assert!(fixture.has_response(first));
    assert_eq!(fixture.cluster.stream_row.as_ref().expect("a row").from_uid, "bot");
    let second = fixture.send(event(0, "stream.delta", &delta_payload("b")));
    assert_eq!(fixture.out.responses.last().expect("an answer"), &(second, None, 0, "open".into(), "bot".into()));
    fixture.run_until_idle();
}

#[test]
fn disk_full_refuses_close_but_keeps_deltas() {
    let mut fixture = Fixture::new();
    fixture.send(event(0, "stream.delta", &delta_payload("a")));
    fixture.run_until_idle();
    fixture.cluster.disk_full = true;
    fixture.send(event(0, "stream.delta", &delta_payload("b")));
    let end = fixture.send(event(0, "stream.close", "{}"));
    fixture.advance_time(1_000);
    fixture.respond_saves();
    fixture.respond_saves();
    assert_eq!(fixture.out.responses.last().expect("an answer").1, Some(EventRefusal::DiskFull));
    assert_eq!(fixture.out.responses.last().expect("an answer").0, end);
    fixture.cluster.disk_full = false;
    fixture.run_until_idle();
    assert_eq!(
        (fixture.cluster.main_key().text.as_str(), fixture.cluster.main_key().status()),
        ("ab", EventStatus::Open)
    );
}

#[test]
fn retry_of_an_evicted_stream_reaches_no_other_stream() {
    let mut fixture = Fixture::new();
    fixture.cluster.disk_full = true;
    fixture.send(event(0, "custom", "1"));
    fixture.respond_saves();
    fixture.streams.retain_owned(|_| false);
    assert!(fixture.streams.is_empty(), "the stream has refused its event, and only its retry is left");

    fixture.advance_time(900);
    fixture.send(Event { client_msg_no: "other", ..event(0, "stream.delta", &delta_payload("a")) });
    fixture.respond_saves();
    fixture.advance_time(100);
    assert_eq!(fixture.out.saves.len(), 0, "only the retry of the evicted stream is due");
    fixture.advance_time(900);
    assert_eq!(fixture.out.saves.len(), 1);
}

#[test]
fn message_completes_on_main_key_end_or_finish() {
    let final_texts = |events: &[Event<'_>]| {
        let mut fixture = Fixture::new();
        for event in events {
            fixture.send(*event);
            fixture.run_until_idle();
        }
        fixture.out.final_texts
    };
    let word = delta_payload("a");
    let close = Event { id: "c", ..event(0, "stream.close", "") };
    let finish = Event { id: "f", key: "__finish__", ..event(0, "stream.finish", "") };
    let delta = event(0, "stream.delta", &word);
    assert_eq!(
        final_texts(&[delta, Event { key: "why", ..close }, Event { id: "x", ..event(0, "custom", "") }]),
        [""; 0]
    );
    assert_eq!(final_texts(&[delta, delta, close, Event { id: "again", ..close }, finish]), ["aa"]);
    assert_eq!(
        final_texts(&[delta, finish, delta, close]),
        ["a", "aa"],
        "the text continues after the message has ended"
    );
    assert_eq!(final_texts(&[Event { payload: r#"{"snapshot":{"kind":"text","text":"whole"}}"#, ..close }]), ["whole"]);
    assert_eq!(final_texts(&[Event { payload: r#"{"snapshot":{"kind":"card"}}"#, ..close }]), [""]);
    assert_eq!(final_texts(&[finish, close]), ["", ""], "it ends without a text");
}

#[test]
fn pending_completion_does_not_block_other_streams() {
    let mut fixture = Fixture::new();
    fixture.send(event(0, "stream.delta", &delta_payload("a")));
    fixture.run_until_idle();
    fixture.send(Event { id: "end", ..event(0, "stream.close", "") });
    fixture.send(Event { id: "x", client_msg_no: "other", ..event(0, "custom", "1") });
    let client_msg_no = |commands: &[pb::Command]| match &commands[0].change {
        Some(pb::command::Change::Events(change)) => change.stream.as_ref().expect("a stream").client_msg_no.clone(),
        other => unreachable!("{other:?}"),
    };
    let others = std::mem::take(&mut fixture.out.saves);
    assert_eq!(others.iter().map(|(_, commands)| client_msg_no(commands)).collect::<Vec<_>>(), ["other"]);
    fixture.streams.on_save_reply(others[0].0, Ok(()), fixture.now, &mut fixture.out);
    assert_eq!(fixture.out.responses.last().expect("an answer").0, 3);

    fixture.respond_completions(&Err(Code::NotReady));
    assert_eq!((fixture.out.completing.len(), fixture.out.saves.len()), (0, 0));
    fixture.advance_time(1_000);
    fixture.respond_completions(&Ok(Some(completed_message())));
    // The completed message is kept when a save fails, and no client gets it before the end is stored.
    let failed = std::mem::take(&mut fixture.out.saves);
    fixture.streams.on_save_reply(failed[0].0, Err(Code::NoLeader), fixture.now, &mut fixture.out);
    assert_eq!(fixture.out.completed, []);
    fixture.advance_time(1_000);
    fixture.respond_saves();
    assert_eq!(
        (&*fixture.out.completed, &*fixture.out.final_texts),
        (&[completed_message()][..], &["a".to_owned(), "a".to_owned()][..])
    );
    assert_eq!(fixture.cluster.main_key().status(), EventStatus::Closed);
}

fn completed_message() -> CompletedMessage {
    CompletedMessage { notice: None, message_seq: 1, timestamp_s: 9, message: Bytes::from_static(b"whole") }
}

#[test]
fn completed_message_is_resent_until_settled() {
    let mut fixture = Fixture::new();
    fixture.send(event(0, "stream.delta", &delta_payload("a")));
    fixture.send(Event { id: "x", key: "other", ..event(0, "custom", "1") });
    fixture.run_until_idle();
    fixture.out.drops_completed = true;
    let end = fixture.send(Event { id: "end", ..event(0, "stream.close", "") });
    for attempt in 1..4 {
        fixture.respond_completions(&Ok(Some(completed_message())));
        fixture.respond_saves();
        assert_eq!((fixture.out.completed.len(), fixture.cluster.main_key().status()), (attempt, EventStatus::Closed));
        assert_eq!(fixture.unsettled.keys().collect::<Vec<_>>(), [&end], "the api repeats the end to the next worker");
        fixture.crash_worker();
    }
    fixture.out.drops_completed = false;
    fixture.respond_completions(&Ok(Some(completed_message())));
    fixture.run_until_idle();
    assert_eq!(
        (fixture.out.completed.len(), fixture.cluster.main_key().text.as_str(), fixture.cluster.head.last_seq),
        (4, "a", 2)
    );
}

#[test]
fn refuses_events_over_size_and_key_limits() {
    let mut fixture = Fixture::new();
    let large = "x".repeat(wk_types::limits::STREAM_BYTES_MAX);
    fixture.send(event(0, "stream.delta", &delta_payload("a")));
    fixture.send(event(0, "stream.delta", &delta_payload(&large)));
    assert_eq!(fixture.out.responses.last().expect("an answer").1, Some(EventRefusal::TooLarge));
    for key in 0..wk_types::limits::STREAM_KEYS_MAX {
        fixture.send(Event { key: &format!("k{key}"), ..event(0, "stream.delta", &delta_payload("a")) });
    }
    assert_eq!(fixture.out.responses.last().expect("an answer").1, Some(EventRefusal::TooManyKeys));
    fixture.run_until_idle();
    assert_eq!(fixture.cluster.keys.len(), wk_types::limits::STREAM_KEYS_MAX);
}

#[test]
fn save_now_includes_deltas_queued_behind_a_save() {
    let mut fixture = Fixture::new();
    fixture.send(event(0, "stream.delta", &delta_payload("a")));
    fixture.send(event(0, "stream.delta", &delta_payload("b")));
    fixture.streams.save_now();
    fixture.respond_saves();
    assert_eq!(fixture.cluster.main_key().text, "a");
    fixture.respond_saves();
    assert_eq!(fixture.cluster.main_key().text, "ab");
}

/// A backend sends one word after the other, and repeats each until it is answered. Workers and apis crash in between.
/// In the end the text is complete, no word has reached the clients twice, and events were counted once.
fn run_history(steps: &[u8], bug: Option<InjectedBug>) -> Result<(), TestCaseError> {
    let mut fixture = Fixture::with_bug(bug);
    let mut expected = String::new();
    let mut word = 0_u64;
    let mut counted_events = 0;
    for &step in steps {
        match step {
            0..=4 => {
                word += 1;
                let delta = format!("{word},");
                expected.push_str(&delta);
                let number =
                    fixture.send(Event { request_hash: word, ..event(0, "stream.delta", &delta_payload(&delta)) });
                while !fixture.has_response(number) {
                    fixture.respond_saves();
                    fixture.advance_time(100);
                }
            }
            5 => fixture.advance_time(1_000),
            6 => fixture.respond_saves(),
            7 | 8 => fixture.crash_worker(),
            9 => {
                for commands in std::mem::take(&mut fixture.late_saves) {
                    // Requests of crashed workers arrive late. The cluster stores or refuses them.
                    let stored = fixture.cluster.apply(&commands);
                    prop_assert!(matches!(stored, Ok(()) | Err(Code::Fenced)), "{stored:?}");
                }
            }
            10 => {
                counted_events += 1;
                word += 1;
                let id = format!("c{word}");
                let number = fixture.send(Event { request_hash: word, id: &id, ..event(0, "custom", "1") });
                while !fixture.has_response(number) {
                    fixture.respond_saves();
                    fixture.advance_time(100);
                }
            }
            _ if word > 0 => {
                // The backend has no response to its last word, so it repeats it.
                fixture.crash_api();
                let number =
                    fixture.send(Event { request_hash: word, ..event(0, "stream.delta", &delta_payload("again")) });
                prop_assert!(fixture.has_response(number));
            }
            _ => {}
        }
    }
    fixture.run_until_idle();
    prop_assert_eq!(&fixture.cluster.main_key().text, &expected);
    prop_assert_eq!(fixture.cluster.head.last_seq, counted_events);
    let mut pushed = fixture.out.pushed.clone();
    pushed.sort();
    pushed.dedup();
    prop_assert_eq!(pushed.len(), fixture.out.pushed.len(), "pushed twice");
    let end = fixture.send(Event { request_hash: 0, id: "end", ..event(0, "stream.close", "{}") });
    fixture.run_until_idle();
    prop_assert!(fixture.has_response(end));
    prop_assert_eq!((fixture.cluster.main_key().text, fixture.cluster.pieces.len()), (expected, 0));
    Ok(())
}

fn histories() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(0_u8..12, 1..60)
}

proptest! {
    #[test]
    fn text_is_complete_despite_crashes(steps in histories()) {
        run_history(&steps, None)?;
    }
}

#[test]
fn detects_delta_applied_twice() {
    let mut runner = TestRunner::deterministic();
    let histories = histories();
    let fails = |_| {
        run_history(
            &histories.new_tree(&mut runner).expect("a history").current(),
            Some(InjectedBug::EventsAppliedTwice),
        )
        .is_err()
    };
    assert!((0..500).any(fails));
}
