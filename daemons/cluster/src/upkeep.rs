//! Background work of the node: decides whether writes are accepted, updates gauges, flushes the state and purges the log.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use wk_config::Disk;
use wk_proto::cluster::v1::Code;
use wk_raft::{Group, Groups};
use wk_store::limits::FLUSH_BYTES;
use wk_store::{DataDb, LogWriter, RaftDb, StoreError, WriterStats, abort_process};
use wk_telemetry::{IntCounter, IntGauge};
use wk_types::features::ALONE;

use crate::append::Gate;
use crate::error::Refusal;
use crate::limits::{SLOW_SYNC, SLOW_SYNCS_MAX, STATS_EVERY, STUCK_MAX};
use crate::metrics::Metrics;
use crate::node::{Layout, SharedLayout};
use crate::rpc::{Dispatch, admin};

/// Interval at which the size of the unflushed state is checked.
const FLUSH_LOOK_EVERY: Duration = Duration::from_millis(250);
/// Delay before the next attempt to raise the features.
const RAISE_PAUSE: Duration = Duration::from_secs(10);

/// Work that is done once a second.
#[derive(Debug)]
pub struct Upkeep {
    pub dispatch: Arc<Dispatch>,
    pub writer: LogWriter,
    pub log: RaftDb,
    /// Folders of the state and of the log.
    pub folders: [PathBuf; 2],
    /// Writes are refused when less space is free on the disk of one of these folders. Unit: bytes.
    pub disk_reserve_bytes: u64,
    /// Passes the decision to writers.
    pub gate: Arc<Gate>,
}

impl Upkeep {
    pub async fn run(self, stop: CancellationToken) {
        let mut ticks = tokio::time::interval(STATS_EVERY);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        let (mut last, mut syncs) = (WriterStats::default(), SlowSyncs::default());
        loop {
            // Cancel-safe: both only wait.
            tokio::select! {
                _ = ticks.tick() => {}
                () = stop.cancelled() => return,
            }
            self.judge(&mut syncs);
            self.failed_groups();
            if let Err(err) = self.dispatch.shards.read_epoch() {
                tracing::warn!(%err, "restores cannot be read");
            }
            last = self.gauges(&last);
        }
    }

    /// Ends the process if a group has failed: a partly working node does more harm than a node that is down.
    fn failed_groups(&self) {
        if let Some(group) = self.dispatch.shards.groups().list().iter().find(|group| group.has_failed()) {
            tracing::error!(group = group.id().0, "group has failed, aborting");
            std::process::abort();
        }
    }

    /// Decides whether writes are accepted.
    fn judge(&self, syncs: &mut SlowSyncs) {
        let refusal = self.full_disk().or_else(|| self.stall());
        let patience = if refusal.as_ref().is_some_and(|refusal| refusal.code == Code::DiskFull) { Duration::ZERO } else { STUCK_MAX };
        let refused = refusal.as_ref().map(|refusal| (refusal.detail.clone().into_owned(), patience));
        let slow = self.slow_log(syncs);
        if self.gate.set_log_slow(slow.is_some()) {
            match &slow {
                Some(why) => tracing::error!(%why, "the log is too slow"),
                None => tracing::info!("the log is fast enough again"),
            }
        }
        self.gate.set_outage(refused.or(slow.map(|why| (why, Duration::ZERO))));
        let said = refusal.as_ref().map(|refusal| refusal.detail.clone());
        if self.gate.set(refusal) {
            match said {
                Some(why) => tracing::error!(%why, "writes are refused"),
                None => tracing::info!("writes are taken again"),
            }
        }
    }

    fn full_disk(&self) -> Option<Refusal> {
        let look = |folder: &PathBuf| Disk::of(folder).inspect_err(|err| tracing::warn!(%err, "free space cannot be read")).ok();
        let disk = self.folders.iter().filter_map(look).min_by_key(|disk| disk.free)?;
        set(&self.dispatch.metrics.store.disk_free_bytes, disk.free);
        let short = disk.is_full(self.disk_reserve_bytes.saturating_mul(2), self.gate.disk_is_short());
        if self.gate.set_disk_short(short) {
            match short {
                true => tracing::warn!(free = disk.free, "disk space is low: events that wait for backends are dropped, the oldest first"),
                false => tracing::info!("the disk has room again"),
            }
        }
        let full = disk.is_full(self.disk_reserve_bytes, self.gate.disk_full());
        full.then(|| Refusal::disk_full(disk.explain(self.disk_reserve_bytes)))
    }

    /// Refuses writes when the compaction of the state database is too far behind. Otherwise RocksDB would block the writes, and with them the
    /// threads of the groups.
    fn stall(&self) -> Option<Refusal> {
        let db = self.dispatch.shards.db();
        db.is_behind().then(|| Refusal::overloaded("the state database is behind with the compaction of its files"))
    }

    /// Detects a log disk that hangs or is too slow: it returns no error, and writes wait for it.
    fn slow_log(&self, syncs: &mut SlowSyncs) -> Option<String> {
        let (stats, [_, folder]) = (self.writer.stats(), &self.folders);
        let problem = match syncs.record(stats.syncs, stats.sync_micros) {
            _ if stats.writing > STUCK_MAX => format!("has not finished a write for {} s", stats.writing.as_secs()),
            Some(each) => format!("needs {:.1} s for each write", each.as_secs_f64()),
            None => return None,
        };
        Some(format!("the disk of {} {problem}: look for its errors with `dmesg`, and replace it", folder.display()))
    }

    fn gauges(&self, last: &WriterStats) -> WriterStats {
        let metrics = &self.dispatch.metrics;
        let store = &metrics.store;
        let now = self.writer.stats();
        let grown = |counter: &IntCounter, new: u64, old: u64| counter.inc_by(new.saturating_sub(old));
        grown(&store.syncs, now.syncs, last.syncs);
        grown(&store.sync_items, now.items, last.items);
        grown(&store.sync_bytes, now.bytes, last.bytes);
        grown(&store.sync_micros, now.sync_micros, last.sync_micros);
        grown(&store.queue_refused, now.refused, last.refused);
        set(&store.sync_micros_max, now.sync_micros_max);
        set(&store.queue_items, now.queue_items);
        set(&store.queue_bytes, now.queue_bytes);
        let (data, log) = (self.dispatch.shards.db().stats(), self.log.stats());
        set(&store.memtable_bytes, data.memtables_bytes + log.memtables_bytes);
        set(&store.disk_bytes, data.files_bytes + log.files_bytes);
        set(&store.unflushed_bytes, data.unflushed_bytes);
        let mut leaders = [0, 0, 0];
        for group in self.dispatch.shards.groups().list().iter().filter(|group| group.is_leader()) {
            let kind = match admin::kind(group.id().0) {
                "node" => &mut leaders[0],
                "slot" => &mut leaders[1],
                _ => &mut leaders[2],
            };
            *kind += 1;
        }
        leaders.into_iter().enumerate().for_each(|(kind, count)| metrics.leaders.at(kind).set(count));
        now
    }
}

/// Counts the slow syncs of the log since the last fast one.
#[derive(Debug, Default)]
struct SlowSyncs {
    /// Number and total duration of all syncs at the last check. Unit of the duration: µs.
    totals: (u64, u64),
    count: u64,
    latest: Duration,
}

impl SlowSyncs {
    /// Records the new totals. Returns the duration of the latest syncs if too many in a row were slow.
    fn record(&mut self, syncs: u64, micros: u64) -> Option<Duration> {
        let before = std::mem::replace(&mut self.totals, (syncs, micros));
        let new = syncs.saturating_sub(before.0);
        if let Some(each) = micros.saturating_sub(before.1).checked_div(new) {
            self.latest = Duration::from_micros(each);
            self.count = if self.latest > SLOW_SYNC { self.count + new } else { 0 };
        }
        (self.count >= SLOW_SYNCS_MAX).then_some(self.latest)
    }
}

fn set(gauge: &IntGauge, value: u64) {
    gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
}

/// Enables new features after an upgrade, once this program has run for `after`. This happens only on a single node. In a cluster the operator must
/// enable them, because another node may still run an older program.
pub async fn raise_features(group: Group, agreed: SharedLayout, db: DataDb, after: Duration, stop: CancellationToken) {
    let mut pause = after;
    while agreed.members().home().is_none() && agreed.get().is_some_and(|layout| layout.features < ALONE) {
        // Cancel-safe: both only wait.
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = stop.cancelled() => return,
        }
        match group.propose(Layout::raise(ALONE)).await {
            Ok(_) => {
                tracing::info!(features = ALONE, "new features are in use: older programs refuse these data from now on");
                // Writes the features to the state now. An older program then refuses the data with a clear error, instead of stopping at an unknown
                // command in the log.
                if let Err(error) = blocking_flush(&db).await {
                    abort_process(&error);
                }
            }
            Err(err) => tracing::warn!(%err, "new features cannot be used yet"),
        }
        pause = RAISE_PAUSE;
    }
}

/// Flushes the state when the unflushed data are large or old enough, and then purges the flushed entries from the log.
pub async fn flush_loop(groups: Groups, db: DataDb, every: Duration, metrics: Metrics, stop: CancellationToken) {
    let mut last = Instant::now();
    loop {
        // Cancel-safe: both only wait.
        tokio::select! {
            () = tokio::time::sleep(FLUSH_LOOK_EVERY) => {}
            () = stop.cancelled() => return,
        }
        let unflushed = db.unflushed_bytes();
        let due = unflushed >= FLUSH_BYTES || (last.elapsed() >= every && unflushed > 0);
        if !due {
            continue;
        }
        let began = Instant::now();
        if let Err(error) = groups.flush_and_purge(async || blocking_flush(&db).await).await {
            abort_process(&error);
        }
        last = Instant::now();
        metrics.store.flushes.inc();
        set(&metrics.store.flush_last_ms, u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX));
    }
}

pub(crate) async fn blocking_flush(db: &DataDb) -> Result<(), StoreError> {
    let db = db.clone();
    spawn_blocking(move || db.flush()).await.unwrap_or(Err(StoreError::Stopped))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_slow_after_several_slow_syncs_and_until_a_fast_one() {
        let mut syncs = SlowSyncs::default();
        let totals = [(1, 9_000), (50, 9_100), (51, 11_100), (52, 13_100), (52, 13_100), (53, 15_100), (53, 15_100), (54, 15_101)];
        let slow = totals.map(|(count, ms)| syncs.record(count, ms * 1_000).map(|each| each.as_secs()));
        assert_eq!(slow, [None, None, None, None, None, Some(2), Some(2), None]);
    }
}
