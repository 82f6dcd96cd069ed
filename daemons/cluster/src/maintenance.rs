//! Background work of the node: decides whether writes are accepted, updates gauges, flushes the state and purges the
//! log.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use wk_cluster_control::limits::{SLOW_SYNC_THRESHOLD, STORAGE_STALL_TIMEOUT};
use wk_cluster_control::sync_times::SyncTimes;
use wk_cluster_state::cluster::{ClusterLayout, ClusterState};
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::flush::blocking_flush;
use wk_cluster_state::group::group_kind_name;
use wk_os::clock::{millis, until_next_tick};
use wk_os::disk::DiskSpace;
use wk_os::error::error_chain;
use wk_proto::{Reason, reasons};
use wk_raft::{Group, Groups};
use wk_store::limits::FLUSH_THRESHOLD_BYTES;
use wk_store::{DataDb, LogWriter, RaftDb, WriterStats, abort_process};
use wk_telemetry::{IntCounter, IntGauge};
use wk_topology::shortage::Shortage;
use wk_types::features::LEVEL_SINGLE_NODE_AUTO;

use crate::dispatch::Dispatcher;
use crate::groups::append::WriteGate;
use crate::limits::{STATS_INTERVAL, UNTOUCHED_RESERVE_DIVISOR};
use crate::metrics::Metrics;

/// Interval at which the size of the unflushed state is checked.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Delay before the next attempt to raise the features.
const RAISE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Work that is done once a second.
#[derive(Debug)]
pub struct Maintenance {
    pub dispatcher: Arc<Dispatcher>,
    pub log_writer: LogWriter,
    pub raft_db: RaftDb,
    /// Folders of the state and of the log.
    pub dirs: [PathBuf; 2],
    /// Writes are refused when less space is free on the disk of one of these folders. Unit: bytes.
    pub disk_reserve_bytes: u64,
    /// Passes the decision to writers.
    pub write_gate: Arc<WriteGate>,
}

impl Maintenance {
    pub async fn run(self, stop: CancellationToken) {
        let mut ticks = tokio::time::interval(STATS_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        let mut last_stats = WriterStats::default();
        let mut sync_times = SyncTimes::default();
        loop {
            // Cancel-safe: both only wait.
            tokio::select! {
                _ = ticks.tick() => {}
                () = stop.cancelled() => return self.record_stalls().await,
            }
            self.update_write_gate(&mut sync_times);
            self.abort_if_failed();
            self.record_stalls().await;
            self.dispatcher.shards.conditions().check_clock();
            if let Err(err) = self.dispatcher.shards.refresh_content_epoch() {
                tracing::warn!(err = error_chain(&err), "cannot read the record of restores");
            }
            last_stats = self.update_metrics(&last_stats);
        }
    }

    /// Ends the process if a group or a compaction has failed. If a damaged file was the cause, the next process avoids
    /// it.
    fn abort_if_failed(&self) {
        let shards = &self.dispatcher.shards;
        if let Some((group, err)) = shards.groups().list().iter().find_map(|group| Some((group.id(), group.failure()?)))
        {
            tracing::error!(group = group.0, err, "group has failed, aborting");
            std::process::abort();
        }
        if let Err(error) = shards.db().check_background_error() {
            abort_process(&error);
        }
    }

    /// Records where groups have stalled. The next process then knows that they lack nothing that was acknowledged.
    async fn record_stalls(&self) {
        let shards = &self.dispatcher.shards;
        let damage = Arc::clone(&self.dispatcher.damage);
        if !damage.has_damage() {
            return;
        }
        let Some(stalls) = damage.changed_stalls(&shards.groups().list()) else { return };
        if let Err(error) = blocking_flush(shards.db()).await {
            abort_process(&error);
        }
        if let Ok(Err(err)) = spawn_blocking(move || damage.set_stalls(stalls)).await {
            tracing::warn!(%err, "stalled groups are not recorded on disk");
        }
    }

    /// Decides whether writes are accepted.
    fn update_write_gate(&self, sync_times: &mut SyncTimes) {
        let disk_space = self.read_fullest_disk();
        let shortage = self.dirs.iter().find_map(|dir| Some(Shortage::detect(dir, 0)?.describe(dir)));
        self.update_account_gate(disk_space.as_ref(), shortage.as_ref());
        let (refusal, outage) =
            match disk_space.and_then(|disk_space| self.check_disk_space(disk_space)).or(shortage) {
                Some(reason) => Some((RequestRefusal::disk_full(reason.to_string()), (reason, Duration::ZERO))),
                None => self
                    .check_write_stall()
                    .map(|reason| (RequestRefusal::overloaded(reason.to_string()), (reason, STORAGE_STALL_TIMEOUT))),
            }
            .unzip();
        let slow_reason = self.check_slow_log(sync_times);
        if self.write_gate.set_log_slow(slow_reason.is_some()) {
            match &slow_reason {
                Some(reason) => tracing::error!(%reason, "the log is too slow"),
                None => tracing::info!("the log is fast enough again"),
            }
        }
        // A damaged node still stores, but other nodes should take over.
        let damage = self.dispatcher.damage.has_damage().then(reasons::has_damaged_file);
        self.write_gate.set_outage(outage.or(slow_reason.or(damage).map(|reason| (reason, Duration::ZERO))));
        let detail = refusal.as_ref().map(|refusal| refusal.detail.clone());
        if self.write_gate.set_refusal(refusal) {
            match detail {
                Some(reason) => tracing::error!(%reason, "writes are refused"),
                None => tracing::info!("writes are accepted again"),
            }
        }
    }

    /// Decides whether account writes are accepted while the disk is too full for other writes.
    fn update_account_gate(&self, disk_space: Option<&DiskSpace>, shortage: Option<&Reason>) {
        if let Some(reason) = shortage {
            return self.write_gate.set_account_refusal(Some(RequestRefusal::disk_full(reason.to_string())));
        }
        let was_used_up = self.write_gate.is_reserve_used_up();
        let untouched_bytes = self.disk_reserve_bytes / UNTOUCHED_RESERVE_DIVISOR;
        let full_disk = disk_space.filter(|disk_space| disk_space.is_full(untouched_bytes, was_used_up));
        match (was_used_up, full_disk) {
            (false, Some(_)) => tracing::error!(
                needed_mb = DiskSpace::resume_mb(untouched_bytes),
                "the disk is too full even for sign-outs, bans, tokens and read marks"
            ),
            (true, None) => tracing::info!("sign-outs, bans, tokens and read marks are accepted again"),
            _ => {}
        }
        self.write_gate.set_account_refusal(match full_disk {
            Some(disk_space) => Some(RequestRefusal::disk_full(disk_space.full_message(self.disk_reserve_bytes))),
            None => self.check_write_stall().map(|reason| RequestRefusal::overloaded(reason.to_string())),
        });
    }

    fn read_fullest_disk(&self) -> Option<DiskSpace> {
        self.dirs.iter().filter_map(|dir| read_disk_space(dir)).min_by_key(|disk_space| disk_space.free_bytes)
    }

    /// A disk with less free space is nearly full.
    fn low_space_bytes(&self) -> u64 {
        self.disk_reserve_bytes.saturating_mul(2)
    }

    fn check_disk_space(&self, disk_space: DiskSpace) -> Option<Reason> {
        // Replicas need the disk of the state, which may be much larger than that of the log.
        let state_disk = DiskSpace::for_dir(self.dispatcher.shards.db().path());
        let free_bytes = state_disk.map_or(disk_space.free_bytes, |disk| disk.free_bytes);
        self.write_gate.set_spare_bytes(free_bytes.saturating_sub(self.low_space_bytes()));
        set_gauge(&self.dispatcher.metrics.store.disk_free_bytes, disk_space.free_bytes);
        let is_low = disk_space.is_full(self.low_space_bytes(), self.write_gate.is_disk_low());
        if self.write_gate.set_disk_low(is_low) {
            match is_low {
                true => tracing::warn!(
                    free = disk_space.free_bytes,
                    "disk space is low: events that wait for backends are dropped, the oldest first"
                ),
                false => tracing::info!("the disk has enough free space again"),
            }
        }
        let is_full = disk_space.is_full(self.disk_reserve_bytes, self.write_gate.is_disk_full());
        if !is_full {
            return None;
        }
        let text = disk_space.full_message(self.disk_reserve_bytes);
        let DiskSpace { dir, free_bytes, total_bytes, .. } = disk_space;
        Some(reasons::disk_full_until(
            text,
            dir.display(),
            free_bytes >> 20,
            self.disk_reserve_bytes >> 20,
            total_bytes >> 20,
            DiskSpace::resume_mb(self.disk_reserve_bytes),
        ))
    }

    /// Refuses writes when the compaction of the state database is too far behind. Otherwise RocksDB would block the
    /// writes, and with them the threads of the groups.
    fn check_write_stall(&self) -> Option<Reason> {
        let db = self.dispatcher.shards.db();
        db.is_write_stalled().then(reasons::compaction_behind)
    }

    /// Detects a log disk that hangs or is too slow: it returns no error, and writes wait for it.
    fn check_slow_log(&self, sync_times: &mut SyncTimes) -> Option<Reason> {
        let stats = self.log_writer.stats();
        let [_, dir] = &self.dirs;
        let sync_time = sync_times.record(Instant::now(), stats.syncs, Duration::from_micros(stats.sync_micros));
        self.write_gate.set_sync_time(sync_time);
        if stats.current_write_time > STORAGE_STALL_TIMEOUT {
            return Some(reasons::disk_hangs(dir.display(), stats.current_write_time.as_secs()));
        }
        if sync_time > SLOW_SYNC_THRESHOLD {
            return Some(reasons::disk_too_slow(dir.display(), format!("{:.1}", sync_time.as_secs_f64())));
        }
        None
    }

    fn update_metrics(&self, previous: &WriterStats) -> WriterStats {
        let metrics = &self.dispatcher.metrics;
        let store = &metrics.store;
        let current = self.log_writer.stats();
        add_delta(&store.syncs, current.syncs, previous.syncs);
        add_delta(&store.sync_items, current.items, previous.items);
        add_delta(&store.sync_bytes, current.bytes, previous.bytes);
        add_delta(&store.sync_micros, current.sync_micros, previous.sync_micros);
        add_delta(&store.queue_refused, current.refused, previous.refused);
        set_gauge(&store.sync_micros_max, current.sync_micros_max);
        set_gauge(&store.queue_items, current.queue_items);
        set_gauge(&store.queue_bytes, current.queue_bytes);
        let data_stats = self.dispatcher.shards.db().stats();
        let log_stats = self.raft_db.stats();
        set_gauge(&store.memtable_bytes, data_stats.memtables_bytes + log_stats.memtables_bytes);
        set_gauge(&store.disk_bytes, data_stats.files_bytes + log_stats.files_bytes);
        set_gauge(&store.unflushed_bytes, data_stats.unflushed_bytes);
        let mut leaders = [0, 0, 0];
        for group in self.dispatcher.shards.groups().list().iter().filter(|group| group.is_leader()) {
            let count = match group_kind_name(group.id().0) {
                "node" => &mut leaders[0],
                "slot" => &mut leaders[1],
                _ => &mut leaders[2],
            };
            *count += 1;
        }
        leaders.into_iter().enumerate().for_each(|(kind, count)| metrics.leaders.at(kind).set(count));
        current
    }
}

fn add_delta(counter: &IntCounter, new: u64, old: u64) {
    counter.inc_by(new.saturating_sub(old));
}

fn read_disk_space(dir: &Path) -> Option<DiskSpace> {
    DiskSpace::for_dir(dir).inspect_err(|err| tracing::warn!(%err, "free space cannot be read")).ok()
}

fn set_gauge(gauge: &IntGauge, value: u64) {
    gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
}

/// Enables new features after an upgrade, once this program has run for `initial_delay`. This happens only on a single
/// node. In a cluster the operator must enable them, because another node may still run an older program. While a
/// daemon runs its previous program (`fallbacks`), nothing is enabled, and afterwards the delay begins again.
pub async fn raise_features(
    group: Group,
    cluster_state: ClusterState,
    db: DataDb,
    initial_delay: Duration,
    mut fallbacks: watch::Receiver<Vec<String>>,
    stop: CancellationToken,
) {
    let mut delay = initial_delay;
    while cluster_state.members().serving_node().is_none()
        && cluster_state.layout().is_some_and(|layout| layout.features < LEVEL_SINGLE_NODE_AUTO)
    {
        let has_fallback = !fallbacks.borrow_and_update().is_empty();
        // Cancel-safe: all only wait.
        tokio::select! {
            biased;
            Ok(()) = fallbacks.changed() => {
                delay = initial_delay;
                continue;
            }
            () = tokio::time::sleep(delay), if !has_fallback => {}
            () = stop.cancelled() => return,
        }
        match group.propose(ClusterLayout::raise_features_command(LEVEL_SINGLE_NODE_AUTO)).await {
            Ok(_) => {
                tracing::info!(
                    features = LEVEL_SINGLE_NODE_AUTO,
                    "new features are in use: older programs refuse these data from now on"
                );
                // Writes the features to the state now. An older program then refuses the data with a clear error,
                // instead of stopping at an unknown command in the log.
                if let Err(error) = blocking_flush(&db).await {
                    abort_process(&error);
                }
            }
            Err(err) => tracing::warn!(%err, "new features cannot be used yet"),
        }
        delay = RAISE_RETRY_DELAY;
    }
}

/// Flushes the state when the unflushed data are large or old enough, and then purges the flushed entries from the log.
pub async fn flush_loop(groups: Groups, db: DataDb, interval: Duration, metrics: Metrics, stop: CancellationToken) {
    let mut last_flush = Instant::now();
    loop {
        // Cancel-safe: both only wait.
        tokio::select! {
            () = tokio::time::sleep(until_next_tick(FLUSH_POLL_INTERVAL)) => {}
            () = stop.cancelled() => return,
        }
        let unflushed = db.unflushed_bytes();
        let is_due = unflushed >= FLUSH_THRESHOLD_BYTES || (last_flush.elapsed() >= interval && unflushed > 0);
        // A failed flush would end the process, and with it the reads. The log has the rows meanwhile.
        if !is_due || Shortage::detect(db.path(), unflushed).is_some() {
            continue;
        }
        let started = Instant::now();
        if let Err(error) = groups.flush_and_purge(async || blocking_flush(&db).await).await {
            abort_process(&error);
        }
        last_flush = Instant::now();
        metrics.store.flushes.inc();
        set_gauge(&metrics.store.flush_last_ms, millis(started.elapsed()));
    }
}
