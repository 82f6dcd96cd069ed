//! Endless streams for clients: status, events and logs.

use std::path::PathBuf;
use std::sync::Arc;

use futures_util::Stream;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{mpsc, watch};
use tonic::Status;
use wk_ctl::event_file;
use wk_ctl::limits::LOG_FOLLOW_INTERVAL;
use wk_ctl::log_files::MergedLogs;
use wk_proto::supervisor::v1 as pb;

use crate::limits::STATUS_INTERVAL;
use crate::observe::events::EventHub;
use crate::observe::snapshot::Snapshot;
use crate::os::blocking::run_blocking;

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
    for event in recorded.iter().filter(|event| event_file::is_requested(event, &request)) {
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
            Ok(event) if event_file::is_of_requested_instance(&event, &request) => {
                out.send(Ok((*event).clone())).await.ok()?
            }
            Ok(_) => {}
            Err(RecvError::Lagged(lagged)) => {
                let text = format!("lagged({lagged}): this reader was too slow");
                let marker = pb::Event {
                    kind: "lagged".into(),
                    wall_ms: wk_os::clock::unix_ms(),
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

/// Sends the last lines of the logs, merged by time, and then new lines if requested. `files`: instance names with
/// their log files.
pub(super) async fn stream_logs(
    files: Vec<(String, PathBuf)>,
    request: pb::LogsRequest,
    out: StreamSender<pb::LogLine>,
) -> Option<()> {
    let follow = request.follow;
    let (mut logs, mut batch) = run_blocking(move || MergedLogs::open(files, &request)).await;
    loop {
        for line in batch {
            out.send(Ok(line)).await.ok()?;
        }
        if !follow {
            return Some(());
        }
        tokio::select! {
            () = tokio::time::sleep(LOG_FOLLOW_INTERVAL) => {}
            () = out.closed() => return None,
        }
        batch = logs.read_new_lines();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert_eq!(hub.last_seq(), pushed + 1, "a slow reader does not block new events");
    }
}
