//! Task for the stream to one receiver. It connects, sends the preamble and batches, reads acks, and detects stalls.
//! It outlives receiver restarts.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;
use wk_os::clock::{monotonic_ms, until_next_tick};
use wk_proto::link::v1 as pb;
use wk_rpc::{InstanceRow, RowState, Table};
use wk_types::limits::LINK_STALL_TIMEOUT;
use wk_types::{Daemon, Incarnation, ProcessAddr};

use super::dial::{self, OpenStream};
use super::failed_checks::FailedChecks;
use super::lag::LagDetector;
use super::{Link, PoisonedItem, Shared};
use crate::inbox::Acks;
use crate::item::Kinds;
use crate::item_header::put_item;
use crate::outbox::{Batch, Completion, PoisonedEntry, Position, Restart};
use crate::refusal::SendRefusal;
use crate::shrink_timer::ShrinkTimer;

/// Interval of the checks for stalled links.
pub(super) const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before a failed connection attempt is repeated. A change of the table ends it early.
const REDIAL_DELAY: Duration = Duration::from_millis(20);
/// Maximum number of items in one batch of a preamble.
const PREAMBLE_BATCH_ITEMS: usize = 1024;

/// Row of a receiver that can be dialed. A process that stands by, such as the plugin host of a former serving node,
/// does not answer.
fn active_row(table: &Table, target: Daemon, addr: ProcessAddr) -> Option<InstanceRow> {
    if !table.is_active_on(target, addr.node()) {
        return None;
    }
    table.row(target, addr).filter(|row| row.is_dialable()).cloned()
}

/// Keeps the connection to one receiver while the set of links exists.
pub(super) async fn run_link(shared: Arc<Shared>, link: Arc<Link>) {
    let mut table = shared.table.clone();
    let target = shared.config.target;
    let mut lag_detector = LagDetector::default();
    let mut failures = FailedChecks::default();
    loop {
        let Some(row) = active_row(&table.get(), target, link.addr) else {
            tokio::select! {
                // Cancel safe: all futures keep their state elsewhere.
                _ = table.changed() => continue,
                () = shared.stop.cancelled() => return,
            }
        };
        let attempt = async {
            let stream = open_stream(&shared, &link, &row, &mut failures).await?;
            failures = FailedChecks::None;
            run_stream(&shared, &link, &row, stream, &mut lag_detector).await
        };
        let Some(result) = shared.stop.run_until_cancelled(attempt).await else { return };
        if let Err(err) = result {
            tracing::debug!(receiver = %shared.receiver_name(&link), addr = %link.addr, incarnation = row.incarnation,
                %err, "link stream ended");
        }
        tokio::select! {
            _ = table.changed() => {}
            () = tokio::time::sleep(REDIAL_DELAY) => {}
            () = shared.stop.cancelled() => return,
        }
    }
}

/// Waits until the receiver answers the Hello, disconnects, or leaves the table. There is no timeout, because a new
/// attempt would lose the work that a slow receiver has done.
async fn open_stream(
    shared: &Shared,
    link: &Link,
    row: &InstanceRow,
    failures: &mut FailedChecks,
) -> Result<OpenStream, StreamError> {
    let hello = pb::Hello {
        sender: shared.config.instance.to_string(),
        sender_incarnation: shared.config.incarnation,
        receiver: shared.receiver_name(link).to_string(),
        receiver_incarnation: row.incarnation,
        first_position: link.outbox.lock().first_position(),
        node: if link.addr.is_local() { 0 } else { shared.table.get().node_id.0.into() },
    };
    let mut opening = pin!(dial::open(&row.link_socket, hello));
    loop {
        let started = Instant::now();
        let error = match tokio::time::timeout(STALL_CHECK_INTERVAL, &mut opening).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => Some(error),
            Err(_) => None,
        };
        record_no_answer(shared, link, row, started, failures);
        if let Some(error) = error {
            return Err(StreamError::Io(error));
        }
        let current = active_row(&shared.table.get(), shared.config.target, link.addr);
        if current.is_none_or(|current| current.incarnation != row.incarnation) {
            return Err(StreamError::Replaced);
        }
    }
}

/// Whether a link leads to a worker or gateway on another node, and both of its ends are ready. Only then must it open.
fn is_ready_remote_link(shared: &Shared, link: &Link) -> bool {
    let table = shared.table.get();
    let sender = table.instance(shared.config.instance).filter(|row| row.incarnation == shared.config.incarnation);
    let receiver = table.row(shared.config.target, link.addr);
    !link.addr.is_local()
        && matches!(shared.config.target, Daemon::Gateway | Daemon::Worker(_))
        && [sender, receiver].iter().all(|row| row.is_some_and(|row| row.state == RowState::Ready))
}

/// Records a Hello or ping that has had no answer since `started`. Reports the receiver if that lasts.
fn record_no_answer(shared: &Shared, link: &Link, row: &InstanceRow, started: Instant, failures: &mut FailedChecks) {
    if !is_ready_remote_link(shared, link) {
        *failures = FailedChecks::None;
    } else if let Some(duration) = failures.record(row.incarnation, started, Instant::now()) {
        let table = shared.table.clone();
        let receiver = shared.receiver_name(link);
        let node = link.addr.node();
        // The report has its own task, so that a slow cluster daemon does not delay the link.
        shared.tasks.spawn(async move { table.report_link_failure(node, receiver, duration).await });
    }
}

/// The stream has ended.
#[derive(Debug, thiserror::Error)]
enum StreamError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("receiver closed the stream")]
    Closed,
    #[error("the table names another incarnation")]
    Replaced,
}

/// Run of the receiver that was last connected.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct LastReceiver {
    pub(super) incarnation: Incarnation,
    /// True when this run has received the whole preamble.
    pub(super) has_preamble: bool,
}

/// Runs one stream until its end.
async fn run_stream(
    shared: &Arc<Shared>,
    link: &Link,
    row: &InstanceRow,
    OpenStream { tx, mut reader, welcome }: OpenStream,
    lag_detector: &mut LagDetector,
) -> Result<(), StreamError> {
    let previous = *link.last_receiver.lock();
    let restart = match previous.incarnation != row.incarnation {
        false => Restart::NotRestarted,
        true if welcome.blameless => Restart::AfterUnrelatedExit,
        true => Restart::AfterCrash(Some(welcome.died_handling).filter(|position| *position > 0)),
    };
    let supported = Kinds::from_bits(welcome.kinds);
    shared.set_supported_kinds(link, supported);
    let poisoned = link.outbox.lock().on_stream_open(welcome.received, restart);
    let has_preamble = previous.has_preamble && restart == Restart::NotRestarted && !welcome.needs_preamble;
    *link.last_receiver.lock() = LastReceiver { incarnation: row.incarnation, has_preamble };
    if let Some(item) = poisoned {
        spawn_quarantine(shared, link, item);
    }
    if !has_preamble {
        send_preamble(shared, link, supported, &tx).await?;
        // The pong confirms that the whole preamble has arrived. Without it, the next stream sends the preamble again.
        send(&tx, pb::up::Message::Ping(pb::Ping { nonce: row.incarnation })).await?;
    }
    let first_tick = tokio::time::Instant::now() + until_next_tick(STALL_CHECK_INTERVAL);
    let mut tick = tokio::time::interval_at(first_tick, STALL_CHECK_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut stall_detector = StallDetector::new(link);
    let mut shrink_timer = ShrinkTimer::new(monotonic_ms());
    let mut delay_until = tokio::time::Instant::now();
    let mut failures = FailedChecks::default();
    let mut pinged_at: Option<Instant> = None;
    let mut stall_report: Option<JoinHandle<()>> = None;
    let mut table = shared.table.clone();
    loop {
        if !supported.contains_all(Kinds::SUPPORTED) {
            drop_unsupported(shared, link, supported);
        }
        let is_delayed = link.outbox.lock().hold(tokio::time::Instant::now() < delay_until);
        let next_batch = || if is_delayed { None } else { link.outbox.lock().next_batch() };
        while let Some(batch) = next_batch() {
            send(&tx, pb::up::Message::Batch(to_proto(batch, link))).await?;
            delay_until = tokio::time::Instant::now() + until_next_tick(shared.config.batch_interval);
        }
        tokio::select! {
            // Cancel safe: all futures keep their state elsewhere.
            () = link.wake.notified() => {}
            () = tokio::time::sleep_until(delay_until), if is_delayed => {}
            new_table = table.changed() =>
                if new_table.row(shared.config.target, link.addr).is_none_or(|r| r.incarnation != row.incarnation) {
                return Err(StreamError::Replaced);
            },
            message = reader.message() => {
                pinged_at = None;
                failures = FailedChecks::None;
                match message?.ok_or(StreamError::Closed)?.message {
                    Some(pb::down::Message::Report(acks)) => on_acks(shared, link, acks),
                    Some(pb::down::Message::Pong(_)) => link.last_receiver.lock().has_preamble = true,
                    Some(pb::down::Message::Welcome(_)) | None => {}
                }
            }
            _ = tick.tick() => {
                if shrink_timer.poll(monotonic_ms()) {
                    link.outbox.lock().shrink();
                }
                if let Some(started) = pinged_at {
                    record_no_answer(shared, link, row, started, &mut failures);
                } else if waits_for_remote_worker(shared, link) {
                    send(&tx, pb::up::Message::Ping(pb::Ping { nonce: row.incarnation })).await?;
                    pinged_at = Some(Instant::now());
                }
                let stall = if link.addr.is_local() {
                    stall_detector.stalled_for(link)
                } else if shared.config.target == Daemon::Gateway {
                    lag_detector.tick(&link.outbox.lock())
                } else {
                    // Workers and plugins can be slow on a fast network too.
                    None
                };
                if let Some(stalled_for) = stall
                    && stall_report.as_ref().is_none_or(JoinHandle::is_finished)
                {
                    stall_report = Some(spawn_stall_report(shared, link, row.incarnation, stalled_for));
                }
            }
        }
    }
}

/// A worker answers a ping also while its items wait for another process. So one that does not is slow itself.
fn waits_for_remote_worker(shared: &Shared, link: &Link) -> bool {
    !link.addr.is_local() && matches!(shared.config.target, Daemon::Worker(_)) && !link.outbox.lock().is_empty()
}

/// Reports a local process that makes no progress, or a slow network to another node. The report is sent by a separate
/// task, so that a daemon that does not answer cannot block the link.
fn spawn_stall_report(shared: &Shared, link: &Link, incarnation: Incarnation, stalled_for: Duration) -> JoinHandle<()> {
    let table = shared.table.clone();
    let name = shared.receiver_name(link);
    let addr = link.addr;
    shared.tasks.spawn(async move {
        match addr.is_local() {
            true => table.report_stall(name, incarnation, stalled_for).await,
            false => table.report_lag(addr.node(), stalled_for).await,
        }
    })
}

fn on_acks(shared: &Shared, link: &Link, acks: pb::Report) {
    let (ranges, _) = acks.settled.as_chunks();
    let settled = ranges.iter().map(|&[first, count]| (first, count)).collect();
    let mut done = Vec::new();
    let refused = acks.refused.iter().map(|refused| (refused.position, SendRefusal::from_proto(refused))).collect();
    let acks = Acks { received: acks.received, settled, failed: acks.failed, refused };
    let refused = link.outbox.lock().on_acks(&acks, &mut done);
    if !refused.is_empty()
        && let Some(on_refused) = &shared.hooks.on_refused
    {
        on_refused(refused);
    }
    shared.notify_done(done);
}

/// COMPAT: removes items that a receiver of an earlier release does not support. The channel of a waiter is dropped.
fn drop_unsupported(shared: &Shared, link: &Link, supported: Kinds) {
    let removed = link.outbox.lock().remove_unsupported(supported);
    shared.notify_lost(
        link.with_addr(removed).filter(|(.., completion)| !matches!(completion, Completion::Waiter(_))).collect(),
    );
}

/// Stores an item that has crashed the receiver, then informs its owner. This runs as a separate task, so that a slow
/// disk cannot block the link. If this process ends before that, the item's original sender does not learn of the
/// refusal and sends it again.
fn spawn_quarantine(shared: &Arc<Shared>, link: &Link, item: PoisonedEntry) {
    tracing::error!(receiver = %shared.receiver_name(link), addr = %link.addr, kind = ?item.kind,
        "item refused: it crashes its receiver");
    let token = item.completion.token();
    let poisoned_item =
        PoisonedItem { slot: link.addr.slot(), kind: item.kind, bucket: item.bucket, body: item.body, token };
    let hooks = shared.hooks.clone();
    shared.tasks.spawn(async move {
        let poisoned_item = match &hooks.quarantine {
            Some(quarantine) => quarantine.store(poisoned_item).await,
            None => poisoned_item,
        };
        (hooks.on_poison)(poisoned_item);
        // Dropping the channel tells a waiter that its item will never be done.
        drop(item.completion);
    });
}

async fn send_preamble(
    shared: &Shared,
    link: &Link,
    supported: Kinds,
    tx: &mpsc::Sender<pb::Up>,
) -> Result<(), StreamError> {
    let Some(preamble) = &shared.hooks.preamble else { return Ok(()) };
    let mut items = preamble.items(link.addr);
    items.retain(|(kind, ..)| supported.contains(*kind));
    for chunk in items.chunks(PREAMBLE_BATCH_ITEMS) {
        let mut items = bytes::BytesMut::new();
        for (kind, bucket, body) in chunk {
            put_item(&mut items, *kind as u8, 0, *bucket, body);
        }
        let count = u32::try_from(chunk.len()).unwrap_or(u32::MAX);
        send(
            tx,
            pb::up::Message::Batch(pb::Batch {
                first: 0,
                count,
                items: items.freeze(),
                report_now: false,
                clock_ms: 0,
            }),
        )
        .await?;
    }
    Ok(())
}

async fn send(tx: &mpsc::Sender<pb::Up>, message: pb::up::Message) -> Result<(), StreamError> {
    tx.send(pb::Up { message: Some(message) }).await.map_err(|_| StreamError::Closed)
}

fn to_proto(Batch { first, count, items, wants_ack }: Batch, link: &Link) -> pb::Batch {
    let clock_ms = if link.addr.is_local() { 0 } else { monotonic_ms() };
    pb::Batch { first, count, items, report_now: wants_ack, clock_ms }
}

/// Detects a link that makes no progress.
struct StallDetector {
    first_position: Position,
    unsettled_count: u64,
    since: Instant,
}

impl StallDetector {
    fn new(link: &Link) -> Self {
        let outbox = link.outbox.lock();
        Self {
            first_position: outbox.first_position(),
            unsettled_count: outbox.unsettled_count(),
            since: Instant::now(),
        }
    }

    /// Returns the time without progress while items wait, if it is too long.
    fn stalled_for(&mut self, link: &Link) -> Option<Duration> {
        let outbox = link.outbox.lock();
        let current = (outbox.first_position(), outbox.unsettled_count());
        if outbox.is_empty() || current.0 != self.first_position || current.1 < self.unsettled_count {
            *self = Self { first_position: current.0, unsettled_count: current.1, since: Instant::now() };
            return None;
        }
        self.unsettled_count = current.1;
        Some(self.since.elapsed()).filter(|t| *t >= LINK_STALL_TIMEOUT)
    }
}
