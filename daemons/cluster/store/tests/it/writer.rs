use std::sync::Arc;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use wk_store::{
    Durability, GroupId, LogBackend, LogBounds, LogItem, LogWrite, LogWriter, MemoryLog, MetaTag, StoreError,
    SubmitError, WriterOptions,
};

const TIMEOUT: Duration = Duration::from_secs(60);

fn item(index: u64, durability: Durability, done: Option<mpsc::SyncSender<u64>>) -> LogItem {
    let mut write = LogWrite::new(GroupId(1), durability);
    write.entries.push((index, Bytes::from_static(b"0123456789")));
    let done = done.map(|done| {
        Box::new(move |result: Result<(), StoreError>| {
            if result.is_ok() {
                done.send(index).ok();
            }
        }) as wk_store::LogCallback
    });
    LogItem { write, done }
}

/// A log whose writes block until the test allows them.
#[derive(Debug)]
struct GatedLog {
    log: MemoryLog,
    permits: Mutex<mpsc::Receiver<()>>,
    batch_sizes: Mutex<Vec<usize>>,
}

impl LogBackend for GatedLog {
    fn write(&self, writes: &[&LogWrite], durability: Durability) -> Result<(), StoreError> {
        // Once the sender is dropped, writes no longer block.
        self.permits.lock().recv().ok();
        self.batch_sizes.lock().push(writes.len());
        self.log.write(writes, durability)
    }

    fn entries(&self, group: GroupId, from: u64, to: u64, bytes_max: usize) -> Result<Vec<(u64, Bytes)>, StoreError> {
        self.log.entries(group, from, to, bytes_max)
    }

    fn bounds(&self, group: GroupId, from: u64) -> Result<Option<LogBounds>, StoreError> {
        self.log.bounds(group, from)
    }

    fn meta(&self, group: GroupId, tag: MetaTag) -> Result<Option<Bytes>, StoreError> {
        self.log.meta(group, tag)
    }

    fn bytes_since(&self, group: GroupId, from: u64) -> u64 {
        self.log.bytes_since(group, from)
    }
}

fn gated_log() -> (Arc<GatedLog>, mpsc::SyncSender<()>) {
    let (permit_tx, permits) = mpsc::sync_channel(1024);
    (
        Arc::new(GatedLog { log: MemoryLog::default(), permits: Mutex::new(permits), batch_sizes: Mutex::default() }),
        permit_tx,
    )
}

#[test]
fn stats_show_a_hanging_write() {
    let (backend, permit_tx) = gated_log();
    let writer = LogWriter::start(backend, WriterOptions::default()).unwrap();
    assert_eq!(writer.stats().current_write_time, Duration::ZERO);
    let (done, done_rx) = mpsc::sync_channel(1);
    writer.try_submit(item(0, Durability::Synced, Some(done))).unwrap();
    let started = Instant::now();
    while writer.stats().current_write_time < Duration::from_millis(20) {
        assert!(started.elapsed() < TIMEOUT, "the stats do not show the running write");
        std::thread::yield_now();
    }
    drop(permit_tx);
    done_rx.recv_timeout(TIMEOUT).unwrap();
    assert_eq!(writer.stats().current_write_time, Duration::ZERO);
}

#[test]
fn queued_items_share_one_sync_in_order() {
    let (backend, permit_tx) = gated_log();
    let writer = LogWriter::start(backend.clone(), WriterOptions::default()).unwrap();
    let (done, done_rx) = mpsc::sync_channel(1024);
    for index in 0..100 {
        writer.try_submit(item(index, Durability::Synced, Some(done.clone()))).unwrap();
    }
    drop(permit_tx);
    let order: Vec<u64> = (0..100).map(|_| done_rx.recv_timeout(TIMEOUT).unwrap()).collect();
    assert_eq!(order, (0..100).collect::<Vec<_>>());
    let batch_sizes = backend.batch_sizes.lock().clone();
    assert!(batch_sizes.len() <= 2, "at most two batches are expected: {batch_sizes:?}");
    assert_eq!(writer.stats().items, 100);
}

#[test]
fn full_queue_refuses_try_submit_and_blocks_submit() {
    let (backend, permit_tx) = gated_log();
    let options = WriterOptions { queue_items_max: 2, batch_items_max: 2, ..WriterOptions::default() };
    let writer = LogWriter::start(backend, options).unwrap();
    let (done, done_rx) = mpsc::sync_channel(1024);
    // The writer holds at most one batch of two items, and two more fit in the queue. So the fifth item never fits.
    let refused = (0..5).filter(|index| {
        matches!(writer.try_submit(item(*index, Durability::Synced, Some(done.clone()))), Err(SubmitError::Full(_)))
    });
    assert!(refused.count() >= 1);
    assert!(writer.stats().refused >= 1);
    let blocked_writer = writer.clone();
    let submitter = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(blocked_writer.submit(item(99, Durability::Synced, Some(done)))).unwrap();
    });
    drop(permit_tx);
    submitter.join().unwrap();
    assert!(done_rx.iter().any(|index| index == 99), "the waiting item was written");
}

#[test]
fn lazy_items_are_written_with_the_next_sync() {
    let log = MemoryLog::default();
    let options = WriterOptions { lazy_delay_max: Duration::from_secs(3600), ..WriterOptions::default() };
    let writer = LogWriter::start(Arc::new(log.clone()), options).unwrap();
    let (done, done_rx) = mpsc::sync_channel(1024);
    writer.try_submit(item(0, Durability::Lazy, Some(done.clone()))).unwrap();
    writer.try_submit(item(1, Durability::Synced, Some(done))).unwrap();
    assert_eq!(done_rx.recv_timeout(TIMEOUT).unwrap(), 0);
    assert_eq!(done_rx.recv_timeout(TIMEOUT).unwrap(), 1);
    assert_eq!((log.sync_count(), log.unsynced_batches()), (1, 0));
}

#[test]
fn lazy_items_are_synced_after_max_delay() {
    let log = MemoryLog::default();
    let options = WriterOptions { lazy_delay_max: Duration::from_millis(5), ..WriterOptions::default() };
    let writer = LogWriter::start(Arc::new(log.clone()), options).unwrap();
    let (done, done_rx) = mpsc::sync_channel(1024);
    writer.try_submit(item(0, Durability::Lazy, Some(done))).unwrap();
    assert_eq!(done_rx.recv_timeout(TIMEOUT).unwrap(), 0);
    assert_eq!((log.sync_count(), log.unsynced_batches()), (1, 0), "the lazy item was synced");
}

#[test]
fn stop_drains_the_queue_and_refuses_new_items() {
    let log = MemoryLog::default();
    let writer = LogWriter::start(Arc::new(log.clone()), WriterOptions::default()).unwrap();
    for index in 0..10 {
        writer.try_submit(item(index, Durability::Lazy, None)).unwrap();
    }
    writer.stop();
    assert_eq!(log.bounds(GroupId(1), 0).unwrap(), Some(LogBounds { first: 0, last: 9 }));
    assert!(matches!(writer.try_submit(item(10, Durability::Synced, None)), Err(SubmitError::Stopped)));
}
