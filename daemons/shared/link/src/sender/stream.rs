//! Task for the stream to one receiver. It connects, sends the preamble and batches, reads reports, and detects stalls.
//! It outlives receiver restarts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;
use wk_proto::link::v1 as pb;
use wk_rpc::Row;
use wk_rpc::clock::monotonic_ms;
use wk_types::Incarnation;
use wk_types::limits::LINK_STALL;

use super::behind::Behind;
use super::dial::{self, Opened};
use super::{Link, Poisoned, Shared};
use crate::heads::put_item;
use crate::inbox::Report;
use crate::item::Kinds;
use crate::ring::{Batch, Meets, PoisonedItem, Position, Then};

/// Interval of the checks for stalled links.
pub(super) const TICK: Duration = Duration::from_millis(500);
/// Pause before a failed connection attempt is repeated. A change of the table ends it early.
const REDIAL_PAUSE: Duration = Duration::from_millis(20);
/// Maximum number of items in one batch of a preamble.
const PREAMBLE_ITEMS: usize = 1024;

/// Minimum interval between a batch and the next one that has only RECVACKs, so that the receiver does not wake up for each.
/// It is far shorter than the time after which a message without a RECVACK is sent again.
const APART: Duration = Duration::from_millis(50);

/// Keeps the connection to one receiver while the set of links exists.
pub(super) async fn run_link(shared: Arc<Shared>, link: Arc<Link>) {
    let (mut table, target) = (shared.table.clone(), shared.config.target);
    let mut behind = Behind::default();
    loop {
        let row = tokio::select! {
            row = table.wait_for(|t| t.row(target, link.place).filter(|row| row.dialable()).cloned()) => row,
            () = shared.stop.cancelled() => return,
        };
        let end = tokio::select! {
            end = run_stream(&shared, &link, &row, &mut behind) => end,
            () = shared.stop.cancelled() => return,
        };
        if let Err(err) = end {
            tracing::debug!(receiver = %shared.name(&link), place = %link.place, incarnation = row.incarnation, %err, "link stream ended");
        }
        tokio::select! {
            _ = table.changed() => {}
            () = tokio::time::sleep(REDIAL_PAUSE) => {}
            () = shared.stop.cancelled() => return,
        }
    }
}

/// The stream has ended.
#[derive(Debug, thiserror::Error)]
enum StreamError {
    #[error(transparent)]
    Socket(#[from] std::io::Error),
    #[error("receiver closed the stream")]
    Closed,
    #[error("the table names another incarnation")]
    Replaced,
}

/// Run of the receiver that was last connected.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Met {
    pub(super) incarnation: Incarnation,
    /// True when this run has received the whole preamble.
    pub(super) greeted: bool,
}

/// Runs one stream, from the connection attempt to its end.
async fn run_stream(shared: &Arc<Shared>, link: &Link, row: &Row, behind: &mut Behind) -> Result<(), StreamError> {
    let name = shared.name(link);
    let hello = pb::Hello {
        sender: shared.config.me.to_string(),
        sender_incarnation: shared.config.incarnation,
        receiver: name.to_string(),
        receiver_incarnation: row.incarnation,
        first_position: link.ring.lock().first(),
        // UNTIL 0.4: remove both fields. Only a receiver of an earlier release reads them.
        asks: true,
        kinds: Kinds::OURS.bits(),
        node: if link.place.is_here() { 0 } else { shared.table.get().node_id.0.into() },
    };
    let Opened { up, mut down, welcome } = dial::open(&row.link_socket, hello).await?;
    let before = *link.met.lock();
    let meets = match before.incarnation != row.incarnation {
        false => Meets::Same,
        true if welcome.blameless => Meets::Blameless,
        true => Meets::AfterDeath(Some(welcome.died_handling).filter(|position| *position > 0)),
    };
    let known = Kinds::from_bits(welcome.kinds);
    shared.heard_of(link, known);
    let poisoned = link.ring.lock().on_stream(welcome.received, meets);
    let greeted = before.greeted && meets == Meets::Same && !welcome.unheard;
    *link.met.lock() = Met { incarnation: row.incarnation, greeted };
    if let Some(item) = poisoned {
        tell_poisoned(shared, link, item);
    }
    if !greeted {
        send_preamble(shared, link, known, &up).await?;
        // The pong confirms that the whole preamble has arrived. Without it, the next stream sends the preamble again.
        send(&up, pb::up::Message::Ping(pb::Ping { nonce: row.incarnation })).await?;
    }
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut progress = Progress::new(link);
    let mut alone_until = tokio::time::Instant::now();
    let mut complaint: Option<JoinHandle<()>> = None;
    let mut table = shared.table.clone();
    loop {
        if !known.has_all(Kinds::OURS) {
            leave_out(shared, link, known);
        }
        let waits = link.ring.lock().has_time() && tokio::time::Instant::now() < alone_until;
        let next = || if waits { None } else { link.ring.lock().next_batch() };
        while let Some(batch) = next() {
            send(&up, pb::up::Message::Batch(to_proto(batch, link))).await?;
            alone_until = tokio::time::Instant::now() + APART;
        }
        tokio::select! {
            // Cancel safe: all futures keep their state elsewhere.
            () = link.wake.notified() => {}
            () = tokio::time::sleep_until(alone_until), if waits => {}
            now = table.changed() => if now.row(shared.config.target, link.place).is_none_or(|r| r.incarnation != row.incarnation) {
                return Err(StreamError::Replaced);
            },
            message = down.message() => match message?.ok_or(StreamError::Closed)?.message {
                Some(pb::down::Message::Report(report)) => on_report(shared, link, report),
                Some(pb::down::Message::Pong(_)) => link.met.lock().greeted = true,
                Some(pb::down::Message::Welcome(_)) | None => {}
            },
            _ = tick.tick() => {
                let late = if link.place.is_here() { progress.stalled_for(link) } else { behind.tick(&link.ring.lock()) };
                if let Some(time) = late.filter(|_| complaint.as_ref().is_none_or(JoinHandle::is_finished)) {
                    complaint = Some(complain(shared, link, row.incarnation, time));
                }
            }
        }
    }
}

/// Reports a local process that makes no progress, or a slow network to another node. Stalls of remote processes are left to their own supervisor.
/// The report is sent by a separate task, so that a daemon that does not answer cannot block the link.
fn complain(shared: &Shared, link: &Link, incarnation: Incarnation, time: Duration) -> JoinHandle<()> {
    let table = shared.table.clone();
    let name = shared.name(link);
    let place = link.place;
    shared.tasks.spawn(async move {
        match place.is_here() {
            true => table.report_stall(name, incarnation, time).await,
            false => table.report_behind(place.node(), time).await,
        }
    })
}

fn on_report(shared: &Shared, link: &Link, report: pb::Report) {
    let settled = report
        .settled
        .chunks_exact(2)
        .filter_map(|pair| match pair {
            [first, count] => Some((*first, *count)),
            _ => None,
        })
        .collect();
    let mut done = Vec::new();
    let report = Report { received: report.received, settled, failed: report.failed };
    link.ring.lock().on_report(&report, &mut done);
    shared.tell_done(done);
}

/// COMPAT: removes items that a receiver of an earlier release does not support. The channel of a waiter is dropped.
fn leave_out(shared: &Shared, link: &Link, known: Kinds) {
    let left = link.ring.lock().leave_out(known);
    shared.tell_lost(link.lost(left).filter(|(.., then)| !matches!(then, Then::Waiter(_))).collect());
}

/// Stores an item that has crashed the receiver, then informs its owner. This runs as a separate task, so that a slow disk cannot block the link.
/// If this process ends before that, the item's original sender does not learn of the refusal and sends it again.
fn tell_poisoned(shared: &Arc<Shared>, link: &Link, item: PoisonedItem) {
    tracing::error!(receiver = %shared.name(link), place = %link.place, kind = ?item.kind, "item refused: it crashes its receiver");
    let token = if let Then::Token(token) = item.then { token } else { 0 };
    let poisoned = Poisoned { slot: link.place.slot(), kind: item.kind, bucket: item.bucket, body: item.body, token };
    let hooks = shared.hooks.clone();
    shared.tasks.spawn(async move {
        let poisoned = match &hooks.quarantine {
            Some(quarantine) => quarantine.keep(poisoned).await,
            None => poisoned,
        };
        (hooks.on_poison)(poisoned);
        // Dropping the channel tells a waiter that its item will never be done.
        drop(item.then);
    });
}

async fn send_preamble(shared: &Shared, link: &Link, known: Kinds, up: &mpsc::Sender<pb::Up>) -> Result<(), StreamError> {
    let Some(preamble) = &shared.hooks.preamble else { return Ok(()) };
    let mut items = preamble.items(link.place);
    items.retain(|(kind, ..)| known.has(*kind));
    for chunk in items.chunks(PREAMBLE_ITEMS) {
        let mut items = bytes::BytesMut::new();
        for (kind, bucket, body) in chunk {
            put_item(&mut items, *kind as u8, 0, *bucket, body);
        }
        let count = u32::try_from(chunk.len()).unwrap_or(u32::MAX);
        send(up, pb::up::Message::Batch(pb::Batch { first: 0, count, items: items.freeze(), ask: false, clock_ms: 0 })).await?;
    }
    Ok(())
}

async fn send(up: &mpsc::Sender<pb::Up>, message: pb::up::Message) -> Result<(), StreamError> {
    up.send(pb::Up { message: Some(message) }).await.map_err(|_| StreamError::Closed)
}

fn to_proto(Batch { first, count, items, ask }: Batch, link: &Link) -> pb::Batch {
    let clock_ms = if link.place.is_here() { 0 } else { monotonic_ms() };
    pb::Batch { first, count, items, ask, clock_ms }
}

/// Detects a link that makes no progress.
struct Progress {
    first: Position,
    unsettled: u64,
    since: Instant,
}

impl Progress {
    fn new(link: &Link) -> Self {
        let ring = link.ring.lock();
        Self { first: ring.first(), unsettled: ring.unsettled(), since: Instant::now() }
    }

    /// Returns the time without progress while items wait, if it is too long.
    fn stalled_for(&mut self, link: &Link) -> Option<Duration> {
        let ring = link.ring.lock();
        let now = (ring.first(), ring.unsettled());
        if ring.is_empty() || now.0 != self.first || now.1 < self.unsettled {
            *self = Self { first: now.0, unsettled: now.1, since: Instant::now() };
            return None;
        }
        self.unsettled = now.1;
        Some(self.since.elapsed()).filter(|t| *t >= LINK_STALL)
    }
}
