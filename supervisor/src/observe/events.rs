//! Event log for users and programs: one event for each change of state, command and refusal.
//!
//! The engine sends events to the control thread through a bounded queue. If it is full, events are dropped and
//! counted. The control thread writes them to a ring in memory, a file of JSON lines, the systemd journal, and to
//! subscribers. A subscriber that is too slow gets the number of events that it missed, and is disconnected. Repeated
//! events of a crash loop are combined first.

mod coalesce;
mod journal;

use std::collections::VecDeque;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use tokio::sync::{broadcast, mpsc};
use wk_ctl::event_file;
use wk_ctl::event_format::event_json;
use wk_ctl::limits::EVENT_HISTORY_BYTES;
use wk_proto::supervisor::v1 as pb;
use wk_telemetry::Damaged;

use crate::limits::{EVENT_FILE_BYTES_MAX, EVENT_LAG_MAX, EVENT_RING_CAPACITY};
use crate::metrics::Counters;
use crate::process_table::event_cause::EventCause;
use crate::roles::Peer;

use coalesce::Coalescer;
pub use journal::Journal;

/// Creates an event without a time or an instance. `actor`: who caused it; `None`: the supervisor itself.
pub fn new_event(
    actor: Option<&Peer>,
    kind: &str,
    cause: EventCause,
    text: String,
    details: pb::EventDetails,
) -> pb::Event {
    let caller = actor.map(|peer| pb::Caller {
        uid: peer.uid,
        program: peer.comm.clone(),
        operator: peer.operator.clone().unwrap_or_default(),
    });
    pb::Event {
        actor: actor.map_or_else(String::new, ToString::to_string),
        kind: kind.into(),
        cause: cause.name().into(),
        text,
        details: Some(pb::EventDetails { caller, ..details }),
        ..Default::default()
    }
}

/// Bytes read from the end of the file to find the last line, unless it is very long.
const LAST_LINE_BYTES: u64 = 8 << 10;

/// Recorded events, and a receiver for new ones.
pub type Subscription = (Vec<Arc<pb::Event>>, broadcast::Receiver<Arc<pb::Event>>);

/// Event log with its subscribers. Cheap to clone.
#[derive(Debug, Clone)]
pub struct EventHub {
    path: Arc<Path>,
    inner: Arc<Mutex<Inner>>,
    subscribers: broadcast::Sender<Arc<pb::Event>>,
}

#[derive(Debug)]
struct Inner {
    /// Number of the last event.
    seq: u64,
    /// Events of this supervisor. Events of earlier supervisors are only in the file.
    ring: VecDeque<Arc<pb::Event>>,
    journal: Option<Journal>,
    coalescer: Coalescer,
    counters: Arc<Counters>,
}

impl EventHub {
    /// Opens the event file in this folder. Numbers continue from its last line.
    pub fn open(logs_dir: &Path, counters: Arc<Counters>) -> Self {
        let path = logs_dir.join(event_file::NAME);
        let seq = [LAST_LINE_BYTES, EVENT_HISTORY_BYTES]
            .into_iter()
            .find_map(|bytes| read_last_events(&path, bytes).pop())
            .map_or(0, |e| e.seq);
        let inner = Inner { seq, ring: VecDeque::new(), journal: None, coalescer: Coalescer::default(), counters };
        Self { path: path.into(), inner: Arc::new(Mutex::new(inner)), subscribers: broadcast::channel(EVENT_LAG_MAX).0 }
    }

    /// Also sends events to the systemd journal from now on.
    #[must_use]
    pub fn with_journal(self, journal: Option<Journal>) -> Self {
        if let Ok(mut inner) = self.inner.lock() {
            inner.journal = journal;
        }
        self
    }

    /// Adds one event.
    pub fn push(&self, event: pb::Event) {
        let Ok(mut inner) = self.inner.lock() else { return };
        let to_write = inner.coalescer.push(Instant::now(), event);
        if to_write.is_empty() {
            inner.counters.events_coalesced.inc();
        }
        self.write(&mut inner, to_write);
    }

    /// Gives the events sequence numbers, and writes them to all destinations.
    fn write(&self, inner: &mut Inner, events: Vec<pb::Event>) {
        for event in events {
            inner.seq += 1;
            let event = Arc::new(pb::Event { seq: inner.seq, ..event });
            if inner.ring.len() >= EVENT_RING_CAPACITY {
                inner.ring.pop_front();
            }
            inner.ring.push_back(event.clone());
            if let Err(err) = append(&self.path, &event) {
                inner.counters.events_unwritten.inc();
                tracing::warn!(%err, path = %self.path.display(), "event not written, it is kept in memory only");
            }
            if let Some(journal) = &inner.journal {
                journal.write(event.clone());
            }
            // An error means that there is no subscriber.
            drop(self.subscribers.send(event));
        }
    }

    /// Writes the events that were held back for long enough. With `flush_all`, writes every held event. Returns when
    /// to call this again.
    fn flush_coalesced(&self, flush_all: bool) -> Option<Instant> {
        let mut inner = self.inner.lock().ok()?;
        let now = Instant::now();
        let due = if flush_all { inner.coalescer.flush(now) } else { inner.coalescer.take_due(now) };
        self.write(&mut inner, due);
        inner.coalescer.next_due()
    }

    /// Recorded events and a receiver for new ones, without a gap between them. Events of earlier supervisors are read
    /// from the file at each call, so that they neither delay a start nor take memory.
    #[must_use]
    pub fn subscribe(&self) -> Subscription {
        let Ok((recent, last, receiver)) =
            self.inner.lock().map(|i| (Vec::from_iter(i.ring.iter().cloned()), i.seq, self.subscribers.subscribe()))
        else {
            return (Vec::new(), self.subscribers.subscribe());
        };
        let free_slots = EVENT_RING_CAPACITY - recent.len();
        if free_slots == 0 {
            return (recent, receiver);
        }
        let first = recent.first().map_or(last + 1, |e| e.seq);
        let mut stored = read_last_events(&self.path, EVENT_HISTORY_BYTES);
        stored.retain(|e| e.seq < first);
        stored.drain(..stored.len().saturating_sub(free_slots));
        (stored.into_iter().map(Arc::new).chain(recent).collect(), receiver)
    }

    /// Handles events from the engine until the engine is gone.
    pub async fn run(self, mut events: mpsc::Receiver<pb::Event>) {
        loop {
            let next = self.flush_coalesced(false);
            let due = async {
                match next {
                    Some(at) => tokio::time::sleep_until(at.into()).await,
                    None => std::future::pending().await,
                }
            };
            // Both branches are cancel-safe: a channel and a timer.
            tokio::select! {
                event = events.recv() => match event {
                    Some(event) => self.push(event),
                    None => break,
                },
                () = due => {}
            }
        }
        self.flush_coalesced(true);
    }
}

fn read_last_events(path: &Path, bytes: u64) -> Vec<pb::Event> {
    event_file::read_last(path, bytes, |err| Damaged::File.report(path.display(), err)).unwrap_or_default()
}

/// Appends one line. A file over its size limit is renamed to `.1` first. If the file was moved away, a new one is
/// created.
fn append(path: &Path, event: &pb::Event) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.read(true).create(true).append(true);
    let mut file = options.open(path)?;
    if file.metadata()?.len() >= EVENT_FILE_BYTES_MAX {
        fs::rename(path, path.with_extension("jsonl.1"))?;
        file = options.open(path)?;
    }
    // If the writer was killed or the disk was full, the last line is incomplete. Then begin a new line.
    let mut last = *b"\n";
    let len = file.metadata()?.len();
    if len > 0 {
        file.read_exact_at(&mut last, len - 1)?;
    }
    let separator = if last == *b"\n" { "" } else { "\n" };
    let mut json = event_json(event);
    if let Some(details) = &event.details {
        json["details"] = serde_json::to_value(details)?;
    }
    file.write_all(format!("{separator}{json}\n").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(seq: u64) -> pb::Event {
        pb::Event {
            seq,
            wall_ms: 7,
            kind: "state".into(),
            instance: "api@0".into(),
            to: "ready".into(),
            ..Default::default()
        }
    }

    impl EventHub {
        /// Number of the last event.
        pub(crate) fn last_seq(&self) -> u64 {
            self.inner.lock().unwrap().seq
        }
    }

    #[test]
    fn events_persist_in_file_and_ring_is_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let hub = EventHub::open(dir.path(), Arc::default());
        for seq in 1..=(EVENT_RING_CAPACITY as u64 + 10) {
            hub.push(event(seq));
        }
        let (stored, _) = hub.subscribe();
        assert_eq!((stored.len(), stored.first().map(|e| e.seq)), (EVENT_RING_CAPACITY, Some(11)));
        let reopened = EventHub::open(dir.path(), Arc::default());
        assert_eq!(reopened.last_seq(), EVENT_RING_CAPACITY as u64 + 10);
        assert_eq!(reopened.inner.lock().unwrap().ring.len(), 0, "old events are only loaded on request");
        reopened.push(event(0));
        let seqs = reopened.subscribe().0.iter().map(|e| e.seq).collect::<Vec<_>>();
        assert_eq!(
            seqs,
            (12..=EVENT_RING_CAPACITY as u64 + 11).collect::<Vec<_>>(),
            "no duplicates, and at most the capacity of the ring"
        );
        assert_eq!(*reopened.subscribe().0[0], event(12));
    }

    #[test]
    fn details_are_stored_but_not_printed() {
        let dir = tempfile::tempdir().unwrap();
        let caller = Some(pb::Caller { uid: 0, program: "wkctl".into(), operator: String::new() });
        let details = pb::EventDetails { caller, code: Some(0), ..Default::default() };
        let detailed = pb::Event { details: Some(details), ..event(2) };
        assert_eq!(event_json(&detailed), event_json(&event(2)));
        let path = dir.path().join("events.jsonl");
        append(&path, &event(1)).unwrap();
        append(&path, &detailed).unwrap();
        assert_eq!(read_last_events(&path, EVENT_HISTORY_BYTES), [event(1), detailed]);
    }

    #[test]
    fn event_after_torn_line_is_read() {
        let dir = tempfile::tempdir().unwrap();
        EventHub::open(dir.path(), Arc::default()).push(event(0));
        let path = dir.path().join("events.jsonl");
        let complete = fs::read(&path).unwrap();
        // The writer was killed at any point in its second line.
        for truncate_at in 1..complete.len() {
            fs::write(&path, [&complete, &complete[..truncate_at]].concat()).unwrap();
            let hub = EventHub::open(dir.path(), Arc::default());
            hub.push(event(0));
            hub.push(event(0));
            let last = read_last_events(&path, EVENT_HISTORY_BYTES).iter().map(|e| e.seq).collect::<Vec<_>>();
            assert!(last.ends_with(&[hub.last_seq() - 1, hub.last_seq()]), "cut at {truncate_at}: {last:?}");
        }
    }

    #[test]
    fn last_seq_survives_long_line_and_split_character() {
        for char_count in [1, 9_000] {
            let dir = tempfile::tempdir().unwrap();
            let long = |seq| pb::Event { text: "·".repeat(char_count), ..event(seq) };
            let hub = EventHub::open(dir.path(), Arc::default());
            (0..9_000 / char_count).for_each(|_| hub.push(long(0)));
            assert_eq!(EventHub::open(dir.path(), Arc::default()).last_seq(), hub.last_seq());
            let complete = read_last_events(&hub.path, u64::MAX).len();
            let len = fs::metadata(&hub.path).unwrap().len();
            assert_eq!([1, 2].map(|less| read_last_events(&hub.path, len - less).len()), [complete - 1; 2]);
        }
    }

    #[test]
    fn file_over_size_limit_is_rotated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("events.jsonl");
        fs::File::create(&path).unwrap().set_len(EVENT_FILE_BYTES_MAX).unwrap();
        append(&path, &event(1)).unwrap();
        assert_eq!(fs::metadata(dir.path().join("events.jsonl.1")).unwrap().len(), EVENT_FILE_BYTES_MAX);
        assert_eq!(fs::read_to_string(&path).unwrap().lines().count(), 1);
    }

    #[test]
    fn drop_flushes_events_to_slow_journal() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let reader = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
        let filler = std::os::unix::net::UnixDatagram::unbound().unwrap();
        filler.set_nonblocking(true).unwrap();
        while filler.send_to(b"filling", &path).is_ok() {}
        let journal =
            Journal::open(path.to_str().unwrap(), &wk_config::Env::from_pairs([("", "")]), Arc::default()).unwrap();
        let hub = EventHub::open(dir.path(), Arc::default()).with_journal(journal);
        (1..=2).for_each(|seq| hub.push(event(seq)));
        let dropper = std::thread::spawn(move || drop(hub));
        let mut buffer = [0; 2048];
        let read =
            || reader.recv(&mut buffer).map(|length| String::from_utf8_lossy(&buffer[..length]).into_owned()).unwrap();
        let entries: Vec<String> = std::iter::repeat_with(read).filter(|text| text != "filling").take(2).collect();
        assert!(entries[0].contains("WK_SEQ=1\n"), "{entries:?}");
        assert!(entries[1].contains("WK_SEQ=2\n"), "{entries:?}");
        dropper.join().unwrap();
    }

    /// Catalogue row 26: on a full disk lines are lost, but the supervisor goes on.
    #[test]
    fn fault_26_unwritable_event_file_is_counted() {
        let counters = Arc::new(Counters::default());
        let hub = EventHub::open(Path::new("/nonexistent"), counters.clone());
        hub.push(event(1));
        assert_eq!((hub.last_seq(), counters.events_unwritten.get()), (1, 1));
    }
}
