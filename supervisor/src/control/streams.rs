//! Endless streams for clients: status, events and logs.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{mpsc, watch};
use tonic::Status;
use wk_ctl::logs::{EntryHeader, Level};
use wk_ctl::names;
use wk_proto::supervisor::v1 as pb;

use crate::engine::Snapshot;
use crate::engine::blocking::run_blocking;
use crate::limits::{LOG_FOLLOW_BYTES, LOG_FOLLOW_INTERVAL, LOG_LINES_MAX, LOG_STREAM_FILES_MAX, STATUS_INTERVAL};
use crate::observe::events::EventHub;
use crate::observe::logs;

/// Stream of snapshots: one now, one after each change, and at least one every [`STATUS_INTERVAL`].
pub(super) fn watch_snapshots(snapshot_rx: watch::Receiver<Arc<Snapshot>>) -> impl Stream<Item = Arc<Snapshot>> {
    futures_util::stream::unfold((snapshot_rx, false), |(mut snapshot_rx, should_wait)| async move {
        // After a timeout, send a snapshot too. The stream only ends when the engine is gone.
        if should_wait && matches!(tokio::time::timeout(STATUS_INTERVAL, snapshot_rx.changed()).await, Ok(Err(_))) {
            return None;
        }
        let latest = snapshot_rx.borrow_and_update().clone();
        Some((latest, (snapshot_rx, true)))
    })
}

type StreamSender<T> = mpsc::Sender<Result<T, Status>>;

/// Sends recorded events and, if requested, new ones. A reader that is too slow is told how many events it missed, and
/// then the stream ends, so that the engine and other readers never wait for it. `None`: the stream ended early.
pub(super) async fn stream_events(
    hub: EventHub,
    request: pb::EventsRequest,
    out: StreamSender<pb::Event>,
) -> Option<()> {
    // This reads a file, so it must not block other clients.
    let (recorded, mut new_events) = run_blocking(move || hub.subscribe()).await;
    let oldest = match request.since_ms {
        0 => i64::MIN,
        since => wk_base::clock::unix_ms().saturating_sub(i64::try_from(since).unwrap_or(i64::MAX)),
    };
    let is_selected = |e: &pb::Event| {
        request.names.is_empty() || request.names.iter().any(|n| names::matches_instance(n, &e.instance))
    };
    for event in recorded.iter().filter(|e| e.wall_ms >= oldest && is_selected(e)) {
        out.send(Ok((**event).clone())).await.ok()?;
    }
    drop(recorded);
    if !request.follow {
        return Some(());
    }
    loop {
        let event: Result<Arc<pb::Event>, RecvError> = tokio::select! {
            event = new_events.recv() => event,
            () = out.closed() => return None,
        };
        match event {
            Ok(event) if is_selected(&event) => out.send(Ok((*event).clone())).await.ok()?,
            Ok(_) => {}
            Err(RecvError::Lagged(lagged)) => {
                let text = format!("lagged({lagged}): this reader was too slow");
                let marker = pb::Event {
                    kind: "lagged".into(),
                    wall_ms: wk_base::clock::unix_ms(),
                    lagged,
                    text,
                    ..Default::default()
                };
                return out.send(Ok(marker)).await.ok();
            }
            Err(RecvError::Closed) => return None,
        }
    }
}

/// A log that is being followed.
struct LogTail {
    path: PathBuf,
    /// `None`: the log did not exist yet.
    file: Option<File>,
    partial_line: Vec<u8>,
}

impl LogTail {
    fn new(path: PathBuf) -> Self {
        let end = File::open(&path).and_then(|mut file| file.seek(SeekFrom::End(0)).map(|_| file));
        Self { path, file: end.ok(), partial_line: Vec::new() }
    }

    /// Whole lines that were added since the last call. If the log was replaced, the old file is read to its end first.
    /// If it was emptied, reading starts again at its beginning.
    fn read_new_lines(&mut self) -> Vec<String> {
        if self.read() == 0 && self.is_rotated() {
            self.file = File::open(&self.path).ok();
            self.read();
        }
        let Some(end) = self.partial_line.iter().rposition(|b| *b == b'\n') else { return Vec::new() };
        let complete_lines: Vec<u8> = self.partial_line.drain(..=end).collect();
        String::from_utf8_lossy(&complete_lines).lines().map(logs::strip_control_chars).collect()
    }

    fn read(&mut self) -> usize {
        let bytes = self.file.as_mut().map(|file| file.take(LOG_FOLLOW_BYTES).read_to_end(&mut self.partial_line));
        bytes.and_then(Result::ok).unwrap_or(0)
    }

    /// Whether the open file was replaced or emptied, so that nothing will be added at this position.
    fn is_rotated(&mut self) -> bool {
        let Ok(metadata) = fs::metadata(&self.path) else { return false };
        let inode_and_offset = |file: &mut File| Some((file.metadata().ok()?.ino(), file.stream_position().ok()?));
        metadata.len() > 0
            && self
                .file
                .as_mut()
                .and_then(inode_and_offset)
                .is_none_or(|(inode, offset)| inode != metadata.ino() || offset > metadata.len())
    }
}

/// Selects the lines of one log by their level.
struct LevelFilter {
    instance: String,
    level: Option<Level>,
    header: EntryHeader,
}

impl LevelFilter {
    /// The selected lines, each with its time.
    fn select(&mut self, lines: Vec<String>) -> Vec<(Duration, pb::LogLine)> {
        let select = |text: String| {
            let header = self.header.update(&text);
            (header.level >= self.level).then(|| (header.time, pb::LogLine { instance: self.instance.clone(), text }))
        };
        lines.into_iter().filter_map(select).collect()
    }
}

/// Sends the last lines of the logs, merged by time, and then new lines if requested. `files`: instance names with
/// their log files.
pub(super) async fn stream_logs(
    files: Vec<(String, PathBuf)>,
    request: pb::LogsRequest,
    out: StreamSender<pb::LogLine>,
) -> Option<()> {
    let (level, count) = (Level::parse(&request.level), request.lines as usize);
    let (mut followed, mut batch) = (Vec::new(), Vec::new());
    for (instance, path) in files.into_iter().take(LOG_STREAM_FILES_MAX) {
        // Take the position before reading the last lines. No line is missed, although one may be sent twice.
        let tail = LogTail::new(path.clone());
        let mut filter = LevelFilter { instance, level, header: EntryHeader::default() };
        let last_lines = filter.select(
            run_blocking(move || logs::last_lines(&path, if level.is_some() { LOG_LINES_MAX } else { count })).await,
        );
        let surplus = last_lines.len().saturating_sub(count);
        batch.extend(last_lines.into_iter().skip(surplus));
        followed.push((tail, filter));
    }
    loop {
        // The sort is stable, so the lines of an entry stay together.
        batch.sort_by_key(|(time, _)| *time);
        for (_, line) in batch {
            out.send(Ok(line)).await.ok()?;
        }
        if !request.follow {
            return Some(());
        }
        tokio::select! {
            () = tokio::time::sleep(LOG_FOLLOW_INTERVAL) => {}
            () = out.closed() => return None,
        }
        batch = followed.iter_mut().flat_map(|(tail, filter)| filter.select(tail.read_new_lines())).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn tail_yields_complete_lines_across_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.log");
        std::fs::write(&path, "old\n").unwrap();
        let mut tail = LogTail::new(path.clone());
        let append = |text: &str| {
            std::fs::OpenOptions::new()
                .create(true)
                .append(true)
                .open(&path)
                .unwrap()
                .write_all(text.as_bytes())
                .unwrap()
        };
        append("one\ntw");
        assert_eq!(tail.read_new_lines(), ["one"]);
        append("o\n");
        assert_eq!(tail.read_new_lines(), ["two"]);
        let mut old = File::options().append(true).open(&path).unwrap();
        std::fs::rename(&path, dir.path().join("a.log.1")).unwrap();
        old.write_all(b"late\n").unwrap();
        append("three\n");
        assert_eq!(
            [tail.read_new_lines(), tail.read_new_lines()],
            [["late"], ["three"]],
            "the writer switched files late"
        );
        std::fs::write(&path, "4\n").unwrap();
        assert_eq!(tail.read_new_lines(), ["4"], "emptied");
        assert!(tail.read_new_lines().is_empty());
    }

    /// Catalogue row 55: a subscriber that hangs is told how much it missed, and is disconnected.
    #[tokio::test]
    async fn fault_55_slow_subscriber_gets_lag_marker_and_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let hub = EventHub::open(dir.path(), Arc::default());
        let (tx, mut rx) = mpsc::channel(1);
        hub.push(pb::Event::default());
        let reader =
            tokio::spawn(stream_events(hub.clone(), pb::EventsRequest { follow: true, ..Default::default() }, tx));
        assert_eq!(rx.recv().await.unwrap().unwrap().seq, 1, "it has subscribed");
        let pushed = crate::limits::EVENT_LAG_MAX as u64 + 100;
        for _ in 0..pushed {
            hub.push(pb::Event::default());
        }
        let mut received = Vec::new();
        while let Some(event) = rx.recv().await {
            received.push(event.unwrap());
        }
        let last = received.last().unwrap();
        assert_eq!(last.kind, "lagged");
        assert!(last.lagged >= 100, "{last:?}");
        reader.await.unwrap();
        assert_eq!(hub.last_seq(), pushed + 1, "nobody waited for it");
    }
}
