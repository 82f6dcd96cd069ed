//! Event log for people and programs: one event for each change of state, command and refusal.
//!
//! The engine sends events to the control thread through a bounded queue. If it is full, events are dropped and counted. The control thread writes
//! them to a ring in memory, a file of JSON lines, the systemd journal, and to subscribers. A subscriber that is too slow gets the number of events
//! that it missed, and is disconnected. Repeated events of a crash loop are combined first.

mod fold;
mod journal;

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use tokio::sync::{broadcast, mpsc};
use wk_ctl::words::to_json;
use wk_proto::supervisor::v1 as pb;

use crate::limits::{EVENT_FILE_BYTES_MAX, EVENT_RING, EVENT_SUBSCRIBER_MAX};
use crate::metrics::Counters;
use crate::table::Kind;

use fold::Fold;
pub use journal::Journal;

/// Reason for an event. A fixed set, because the names are part of the JSON schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
pub enum Cause {
    /// The instance should run, so it is started.
    Start,
    /// Stop operation.
    Stop,
    /// Restart operation.
    Restart,
    /// Roll operation.
    Roll,
    /// Scale operation.
    Scale,
    /// A start failed and is rolled back.
    Rollback,
    /// A requirement is not ready, or has become ready.
    Dependency,
    /// The daemon reports that it can take work.
    Serving,
    /// The daemon reports that it cannot take work.
    NotServing,
    /// A liveness check was not answered.
    LivenessMissed,
    /// The process ended with an exit code.
    Exit,
    /// The process was killed by a signal.
    Signal,
    /// The kernel killed the process because memory ran out.
    Oom,
    /// The process moved to the background.
    Daemonised,
    /// The process is gone, and its exit status is not known.
    Unknown,
    /// Fork or exec failed.
    Spawn,
    /// The daemon was not ready in time.
    StartTimeout,
    /// The daemon did not answer liveness checks.
    Hang,
    /// Another process answered the health checks.
    Identity,
    /// The daemon reported for too long that it cannot take work.
    Unready,
    /// The process did not end in time.
    Deadline,
    /// The process still exists after SIGKILL.
    NotKillable,
    /// Command of an operator: hold, unhold, reset, signal, cancel.
    Command,
    /// The configuration was reloaded.
    Reload,
    /// A peer has called a method without permission.
    Denied,
    /// The supervisor itself is the reason.
    Supervisor,
}

impl Cause {
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Reason for the events that an operation causes.
    pub fn of_op(kind: Kind) -> Self {
        kind.name().parse().unwrap_or(Self::Supervisor)
    }

    /// Reason for the events that a crash causes.
    pub fn of(cause: &crate::table::cause::Cause) -> Self {
        cause.label().parse().unwrap_or(Self::Unknown)
    }
}

/// Bytes read from the end of the file to get the events of earlier supervisors: about [`EVENT_RING`] events.
const KEPT_BYTES: u64 = 1 << 20;
/// Bytes read from the end of the file to find the last line, unless it is very long.
const LAST_LINE_BYTES: u64 = 8 << 10;

/// Recorded events, and a receiver for new ones.
pub type Subscription = (Vec<Arc<pb::Event>>, broadcast::Receiver<Arc<pb::Event>>);

/// Event log with its subscribers. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Hub {
    path: Arc<Path>,
    inner: Arc<Mutex<Inner>>,
    news: broadcast::Sender<Arc<pb::Event>>,
}

#[derive(Debug)]
struct Inner {
    /// Number of the last event.
    seq: u64,
    /// Events of this supervisor. Events of earlier supervisors are only in the file.
    ring: VecDeque<Arc<pb::Event>>,
    journal: Option<Journal>,
    fold: Fold,
    counters: Arc<Counters>,
}

impl Hub {
    /// Opens the event file in this folder. Numbers continue from its last line.
    pub fn open(logs: &Path, counters: Arc<Counters>) -> Self {
        let path = logs.join("events.jsonl");
        let seq = [LAST_LINE_BYTES, KEPT_BYTES].into_iter().find_map(|bytes| read_back(&path, bytes).pop()).map_or(0, |e| e.seq);
        let inner = Inner { seq, ring: VecDeque::new(), journal: None, fold: Fold::default(), counters };
        Self { path: path.into(), inner: Arc::new(Mutex::new(inner)), news: broadcast::channel(EVENT_SUBSCRIBER_MAX).0 }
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
        let now = inner.fold.take(Instant::now(), event);
        if now.is_empty() {
            inner.counters.events_folded.inc();
        }
        self.write(&mut inner, now);
    }

    /// Gives the events sequence numbers, and writes them to all destinations.
    fn write(&self, inner: &mut Inner, events: Vec<pb::Event>) {
        for event in events {
            inner.seq += 1;
            let event = Arc::new(pb::Event { seq: inner.seq, ..event });
            if inner.ring.len() >= EVENT_RING {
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
            drop(self.news.send(event));
        }
    }

    /// Writes the events that were held back for long enough. With `all`, writes every held event. Returns when to call this again.
    fn settle(&self, all: bool) -> Option<Instant> {
        let mut inner = self.inner.lock().ok()?;
        let now = Instant::now();
        let due = if all { inner.fold.rest(now) } else { inner.fold.due(now) };
        self.write(&mut inner, due);
        inner.fold.next()
    }

    /// Recorded events and a receiver for new ones, without a gap between them. Events of earlier supervisors are read from the file at
    /// each call, so that they neither delay a start nor take memory.
    #[must_use]
    pub fn subscribe(&self) -> Subscription {
        let Ok((ours, last, news)) = self.inner.lock().map(|i| (Vec::from_iter(i.ring.iter().cloned()), i.seq, self.news.subscribe()))
        else {
            return (Vec::new(), self.news.subscribe());
        };
        let room = EVENT_RING - ours.len();
        if room == 0 {
            return (ours, news);
        }
        let first = ours.first().map_or(last + 1, |e| e.seq);
        let mut kept = read_back(&self.path, KEPT_BYTES);
        kept.retain(|e| e.seq < first);
        kept.drain(..kept.len().saturating_sub(room));
        (kept.into_iter().map(Arc::new).chain(ours).collect(), news)
    }

    /// Handles events from the engine until the engine is gone.
    pub async fn run(self, mut events: mpsc::Receiver<pb::Event>) {
        loop {
            let next = self.settle(false);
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
        self.settle(true);
    }
}

fn from_json(line: &[u8]) -> Option<pb::Event> {
    serde_json::from_slice(line).ok().filter(|event: &pb::Event| event.seq > 0)
}

/// Events in the last `bytes` of the file. The first line may be incomplete, and may even begin inside a character.
fn read_back(path: &Path, bytes: u64) -> Vec<pb::Event> {
    let Ok(mut file) = File::open(path) else { return Vec::new() };
    let start = file.metadata().map_or(0, |m| m.len().saturating_sub(bytes));
    if file.seek(SeekFrom::Start(start)).is_err() {
        return Vec::new();
    }
    BufReader::new(file).split(b'\n').map_while(Result::ok).filter_map(|line| from_json(&line)).collect()
}

/// Appends one line. A file over its size limit is renamed to `.1` first. If the file was moved away, a new one is created.
fn append(path: &Path, event: &pb::Event) -> io::Result<()> {
    let open = || OpenOptions::new().read(true).create(true).append(true).open(path);
    let mut file = open()?;
    if file.metadata()?.len() >= EVENT_FILE_BYTES_MAX {
        fs::rename(path, path.with_extension("jsonl.1"))?;
        file = open()?;
    }
    // If the writer was killed or the disk was full, the last line is incomplete. Then begin a new line.
    let (mut last, len) = ([b'\n'], file.metadata()?.len());
    if len > 0 {
        file.read_exact_at(&mut last, len - 1)?;
    }
    let end = if last == [b'\n'] { "" } else { "\n" };
    file.write_all(format!("{end}{}\n", to_json(event)).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(seq: u64) -> pb::Event {
        pb::Event { seq, wall_ms: 7, kind: "state".into(), instance: "api@0".into(), to: "ready".into(), ..Default::default() }
    }

    impl Hub {
        /// Number of the last event.
        pub(crate) fn last_seq(&self) -> u64 {
            self.inner.lock().unwrap().seq
        }
    }

    #[test]
    fn events_survive_in_the_file_and_the_ring_is_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let hub = Hub::open(dir.path(), Arc::default());
        for seq in 1..=(EVENT_RING as u64 + 10) {
            hub.push(event(seq));
        }
        let (kept, _) = hub.subscribe();
        assert_eq!((kept.len(), kept.first().map(|e| e.seq)), (EVENT_RING, Some(11)));
        let again = Hub::open(dir.path(), Arc::default());
        assert_eq!(again.last_seq(), EVENT_RING as u64 + 10);
        assert_eq!(again.inner.lock().unwrap().ring.len(), 0, "nobody has asked");
        again.push(event(0));
        let numbers = again.subscribe().0.iter().map(|e| e.seq).collect::<Vec<_>>();
        assert_eq!(numbers, (12..=EVENT_RING as u64 + 11).collect::<Vec<_>>(), "each once, and no more than are kept");
        assert_eq!(*again.subscribe().0[0], event(12));
    }

    #[test]
    fn an_event_behind_a_torn_line_is_read() {
        let dir = tempfile::tempdir().unwrap();
        Hub::open(dir.path(), Arc::default()).push(event(0));
        let path = dir.path().join("events.jsonl");
        let whole = fs::read(&path).unwrap();
        // The writer was killed at any point in its second line.
        for cut in 1..whole.len() {
            fs::write(&path, [&whole, &whole[..cut]].concat()).unwrap();
            let hub = Hub::open(dir.path(), Arc::default());
            hub.push(event(0));
            hub.push(event(0));
            let last = read_back(&path, KEPT_BYTES).iter().map(|e| e.seq).collect::<Vec<_>>();
            assert!(last.ends_with(&[hub.last_seq() - 1, hub.last_seq()]), "cut at {cut}: {last:?}");
        }
    }

    #[test]
    fn a_last_line_that_is_long_or_cut_within_a_letter_is_found() {
        for letters in [1, 9_000] {
            let dir = tempfile::tempdir().unwrap();
            let long = |seq| pb::Event { text: "·".repeat(letters), ..event(seq) };
            let hub = Hub::open(dir.path(), Arc::default());
            (0..9_000 / letters).for_each(|_| hub.push(long(0)));
            assert_eq!(Hub::open(dir.path(), Arc::default()).last_seq(), hub.last_seq());
            let whole = read_back(&hub.path, u64::MAX).len();
            let len = fs::metadata(&hub.path).unwrap().len();
            assert_eq!([1, 2].map(|less| read_back(&hub.path, len - less).len()), [whole - 1; 2]);
        }
    }

    #[test]
    fn a_file_over_its_bound_is_moved_aside() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("events.jsonl");
        File::create(&path).unwrap().set_len(EVENT_FILE_BYTES_MAX).unwrap();
        append(&path, &event(1)).unwrap();
        assert_eq!(fs::metadata(dir.path().join("events.jsonl.1")).unwrap().len(), EVENT_FILE_BYTES_MAX);
        assert_eq!(fs::read_to_string(&path).unwrap().lines().count(), 1);
    }

    #[test]
    fn the_last_events_wait_for_a_journal_that_is_behind() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let reader = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
        let filler = std::os::unix::net::UnixDatagram::unbound().unwrap();
        filler.set_nonblocking(true).unwrap();
        while filler.send_to(b"filling", &path).is_ok() {}
        let journal = Journal::open(path.to_str().unwrap(), &wk_config::Env::from_pairs([("", "")]), Arc::default()).unwrap();
        let hub = Hub::open(dir.path(), Arc::default()).with_journal(journal);
        (1..=2).for_each(|seq| hub.push(event(seq)));
        let end = std::thread::spawn(move || drop(hub));
        let mut buffer = [0; 2048];
        let read = || reader.recv(&mut buffer).map(|length| String::from_utf8_lossy(&buffer[..length]).into_owned()).unwrap();
        let entries: Vec<String> = std::iter::repeat_with(read).filter(|text| text != "filling").take(2).collect();
        assert!(entries[0].contains("WK_SEQ=1\n") && entries[1].contains("WK_SEQ=2\n"), "{entries:?}");
        end.join().unwrap();
    }

    /// Catalogue row 26: on a full disk lines are lost, but the supervisor goes on.
    #[test]
    fn row_26_a_file_that_cannot_be_written_is_counted() {
        let counters = Arc::new(Counters::default());
        let hub = Hub::open(Path::new("/nonexistent"), counters.clone());
        hub.push(event(1));
        assert_eq!((hub.last_seq(), counters.events_unwritten.get()), (1, 1));
    }
}
