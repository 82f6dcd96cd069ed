//! Periodically checks the channels of the groups that this node leads, and removes messages over a limit. The same
//! sweep removes expired metadata.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::messages::reclaim::stored_bytes;
use wk_cluster_state::metadata::expiry;
use wk_os::clock::{monotonic_ms, unix_ms};
use wk_store::{Cf, DataDb};
use wk_telemetry::IntGauge;
use wk_types::features::{LEVEL_CHAT_STATE, LEVEL_RETENTION};
use wk_types::{BUCKETS, Bucket};

use super::plan::{self, TrimPlanner};
use super::removal::{RemovalReason, Remover};
use super::{safeguards, temp_channels};
use crate::config::RetentionSettings;
use crate::control::Reconciler;
use crate::limits::BARRIER_TIMEOUT;
use crate::routing::{Barrier, ReadSet};

/// A suspicious system clock is trusted after this time.
const TRUST_CLOCK_AFTER: Duration = Duration::from_secs(86_400);
/// If the system clock jumps ahead by more than this, its plausibility is checked again. A suspended machine also
/// causes such a jump. Unit: ms.
const CLOCK_JUMP_MIN_MS: i64 = 60_000;
/// Lifetime of the conversation of a removed member, as a multiple of the minimum age of an hour: 30 days.
const TOMBSTONE_TTL_HOURS: u32 = 30 * 24;
/// The conversations of a bucket are read in one of this many sweeps: every 6 hours.
const SWEEPS_PER_CONVERSATION_SCAN: u64 = 36;

/// Periodic sweep through all channels.
#[derive(Debug)]
pub struct Sweeper {
    remover: Remover,
    settings: RetentionSettings,
    /// Knows the clocks of the other nodes. `None`: this node is alone.
    reconciler: Option<Reconciler>,
    /// `None`: this node is alone.
    barrier: Option<Arc<Barrier>>,
    /// 1 while nothing is removed because the clock may be wrong.
    clock_suspect_gauge: IntGauge,
    /// Time of the last known jump of the clock. Initially the start of this process.
    last_clock_jump_at: Instant,
    /// Difference between the system clock and the monotonic one at the last check. Unit: ms.
    clock_offset_ms: i64,
    clock_trust: ClockTrust,
    /// Whether the channels that were trimmed before the start have been found again.
    reclaim_backlog_loaded: bool,
    /// Whether the limit for the total size was exceeded at the start of the last complete sweep.
    was_over_total_size: bool,
    /// Number of this sweep. It begins at an arbitrary value, so that frequent restarts leave out no bucket.
    round: u64,
}

/// Trust in the system clock. A trusted clock stays trusted until it jumps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClockTrust {
    Unknown,
    Suspect,
    Trusted,
}

/// Amount by which the messages of this node exceed the limit for the total size.
#[derive(Debug)]
struct Excess {
    /// Buckets that this node keeps.
    buckets: Arc<BTreeSet<Bucket>>,
    bytes: u64,
    /// Amount that may be removed in addition, which shortens the search for the cutoff.
    tolerance_bytes: u64,
}

impl Sweeper {
    pub fn new(
        remover: Remover,
        settings: RetentionSettings,
        reconciler: Option<Reconciler>,
        barrier: Option<Arc<Barrier>>,
        clock_suspect_gauge: IntGauge,
    ) -> Self {
        let last_clock_jump_at = Instant::now();
        let clock_trust = ClockTrust::Unknown;
        Self {
            remover,
            settings,
            reconciler,
            barrier,
            clock_suspect_gauge,
            last_clock_jump_at,
            clock_offset_ms: clock_offset_ms(),
            clock_trust,
            reclaim_backlog_loaded: false,
            was_over_total_size: false,
            round: unix_ms().unsigned_abs(),
        }
    }

    /// Runs until `stop`.
    pub async fn run(mut self, stop: CancellationToken) {
        let interval = self.settings.sweep_interval();
        let short_interval = self.settings.sweep_interval() / 10;
        let mut delay = short_interval;
        loop {
            // Cancel-safe: both only wait.
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = stop.cancelled() => return,
            }
            delay = match self.sweep(&stop).await {
                Ok(()) if self.was_over_total_size => short_interval,
                Ok(()) => interval,
                Err(err) => {
                    tracing::warn!(%err, "cannot remove messages over a limit, will retry");
                    short_interval
                }
            };
        }
    }

    async fn sweep(&mut self, stop: &CancellationToken) -> Result<(), RequestRefusal> {
        if self.remover.shards.feature_level() < LEVEL_RETENTION {
            return Ok(());
        }
        if !self.reclaim_backlog_loaded {
            self.load_reclaim_backlog(stop).await?;
        }
        if self.check_clock_skew() {
            return Ok(());
        }
        let excess = self.measure_excess().await?;
        let mut size_cutoff_s = None;
        // The other limits get one sweep first, because they may free enough space.
        if let Some(excess) = &excess
            && self.was_over_total_size
        {
            let Some(found) = stop.run_until_cancelled(self.find_size_cutoff(excess)).await else { return Ok(()) };
            size_cutoff_s = Some(found?);
        }
        self.round += 1;
        let mut removed = 0;
        for group in self.remover.shards.channel_groups().to_vec() {
            if group.raft_group().is_none_or(|group| !group.is_leader()) {
                continue;
            }
            let now_s = self.read_clock_s();
            let min_age_s = i64::try_from(self.settings.min_age.as_secs()).unwrap_or(i64::MAX);
            let placement = group.placement();
            let cutoff_s = self
                .remover
                .read(move |db| Ok(safeguards::removal_cutoff_s(db, placement.group, now_s, min_age_s)?))
                .await?;
            let planner = TrimPlanner { settings: self.settings.clone(), size_cutoff_s, now_s, cutoff_s };
            for bucket in Bucket::all().filter(|bucket| bucket.index() % placement.shard_count == placement.shard) {
                let _pin = self.remover.shards.pin_replicas();
                if group.raft_group().is_none() {
                    break;
                }
                // The task of the barrier also ends with `stop`, so this wait would last until its timeout.
                let Some(caught_up) = stop.run_until_cancelled(self.catch_up(placement.shard)).await else {
                    return Ok(());
                };
                caught_up?;
                if let Err(err) = self.expire_metadata(bucket, now_s, cutoff_s).await {
                    tracing::warn!(%err, "cannot remove expired metadata, will retry");
                }
                let planner = planner.clone();
                let unused_since_s =
                    cutoff_s.min(now_s.saturating_sub_unsigned(self.settings.temp_channel_ttl.as_secs()));
                let (trims, unused) = self
                    .remover
                    .read(move |db| {
                        Ok((
                            planner.plan_bucket(db, bucket)?,
                            temp_channels::find_unused(db, bucket, &planner.settings, unused_since_s)?,
                        ))
                    })
                    .await?;
                if trims.is_empty() && unused.is_empty() {
                    continue;
                }
                if stop.is_cancelled() || !self.is_clock_trusted(now_s).await? {
                    return Ok(());
                }
                removed += self.remover.trim(&group, &trims, RemovalReason::Limit).await?;
                for channel in unused {
                    removed += self.remover.expire_temp_channel(&group, channel, unused_since_s).await?;
                }
            }
        }
        self.was_over_total_size = excess.is_some();
        if removed > 0 {
            tracing::info!(messages = removed, "messages over a limit were removed");
        }
        Ok(())
    }

    /// Removes changes of members that no delivery needs any more, and old conversations of non-members. All messages
    /// from before `cutoff_s` are delivered.
    async fn expire_metadata(&self, bucket: Bucket, now_s: i64, cutoff_s: i64) -> Result<(), RequestRefusal> {
        if self.remover.shards.feature_level() < LEVEL_CHAT_STATE {
            return Ok(());
        }
        let scans_conversations = (self.round + u64::from(bucket.index())).is_multiple_of(SWEEPS_PER_CONVERSATION_SCAN);
        let left_before_s = now_s.saturating_sub_unsigned((self.settings.min_age * TOMBSTONE_TTL_HOURS).as_secs());
        let is_clock_trusted = self.clock_trust == ClockTrust::Trusted;
        let find_expired = move |db: &DataDb| {
            let mut commands = expiry::member_changes(db, bucket, cutoff_s.saturating_mul(1000))?;
            if scans_conversations {
                let expired = expiry::conversations(db, bucket, left_before_s.saturating_mul(1000))?;
                if !expired.is_empty() && (is_clock_trusted || safeguards::is_clock_plausible(db, now_s)?) {
                    commands.extend(expired);
                }
            }
            Ok(commands)
        };
        self.remover.propose_metadata(self.remover.read(find_expired).await?).await
    }

    /// Waits for the local replicas. The limits of a channel and its streams are in groups that other nodes may lead.
    async fn catch_up(&self, shard: u16) -> Result<(), RequestRefusal> {
        let Some(barrier) = &self.barrier else { return Ok(()) };
        barrier.pass(&ReadSet::with_all_metadata(self.remover.shards.shard_count(), vec![shard]), BARRIER_TIMEOUT).await
    }

    /// Finds the disk space that the previous process still had to free.
    async fn load_reclaim_backlog(&mut self, stop: &CancellationToken) -> Result<(), RequestRefusal> {
        for bucket in Bucket::all() {
            for trimmed in self.remover.read(move |db| Ok(plan::trimmed_channels(db, bucket)?)).await? {
                self.remover.shards.db().record_trim(trimmed.bucket, trimmed.channel, trimmed.first_seq);
                if trimmed.bytes > 0 {
                    self.remover.shards.reclaimer().add_garbage(trimmed.bucket, trimmed.bytes);
                }
            }
            if stop.is_cancelled() {
                return Ok(());
            }
        }
        self.reclaim_backlog_loaded = true;
        Ok(())
    }

    /// Compares the total size of the messages with its limit. `None`: they fit. A node that keeps only some shards
    /// compares them with their share of the limit.
    async fn measure_excess(&self) -> Result<Option<Excess>, RequestRefusal> {
        let shards = &self.remover.shards;
        let kept_groups = shards.channel_groups().iter().filter(|group| shards.keeps(group));
        let buckets: BTreeSet<Bucket> = kept_groups.flat_map(|group| group.placement().buckets()).collect();
        let share = u128::from(self.settings.total_bytes_max) * buckets.len() as u128 / u128::from(BUCKETS);
        let limit_bytes = u64::try_from(share).unwrap_or(u64::MAX);
        if limit_bytes == 0 {
            return Ok(None);
        }
        let garbage_bytes: u64 = buckets.iter().map(|bucket| shards.reclaimer().garbage_bytes_in(*bucket)).sum();
        let settings = self.settings.clone();
        self.remover.read(move |db| find_excess(db, &settings, buckets, garbage_bytes, limit_bytes)).await
    }

    /// Binary search for a time such that the older messages make up the excess. Messages that must be kept for now
    /// count too, so that no newer ones are removed in their place. Unit: s since 1970.
    async fn find_size_cutoff(&self, excess: &Excess) -> Result<i64, RequestRefusal> {
        let mut low_s = 0;
        let mut high_s = unix_ms() / 1000;
        while low_s < high_s {
            let middle_s = low_s + (high_s - low_s) / 2;
            let settings = self.settings.clone();
            let buckets = Arc::clone(&excess.buckets);
            let bytes = self.remover.read(move |db| Ok(plan::bytes_before(db, &settings, &buckets, middle_s)?)).await?;
            if bytes < excess.bytes {
                low_s = middle_s + 1;
            } else if bytes - excess.bytes > excess.tolerance_bytes {
                high_s = middle_s;
            } else {
                return Ok(middle_s);
            }
        }
        Ok(high_s)
    }

    /// Current time, with a check for jumps of the clock. Unit: s since 1970.
    fn read_clock_s(&mut self) -> i64 {
        let previous_ms = std::mem::replace(&mut self.clock_offset_ms, clock_offset_ms());
        if self.clock_offset_ms - previous_ms > CLOCK_JUMP_MIN_MS {
            (self.last_clock_jump_at, self.clock_trust) = (Instant::now(), ClockTrust::Unknown);
        }
        unix_ms() / 1000
    }

    /// Whether retention has to wait, because the clock of another node differs from ours. Updates the gauge.
    fn check_clock_skew(&self) -> bool {
        let is_skewed = self.reconciler.as_ref().is_some_and(|reconciler| reconciler.clock_offsets().has_large_skew());
        if is_skewed && self.clock_suspect_gauge.get() == 0 {
            tracing::warn!(
                "the clocks of the nodes differ: retention is paused until they agree. Run `wkctl nodes` to compare \
                 them"
            );
        }
        self.clock_suspect_gauge.set(i64::from(is_skewed || self.clock_trust == ClockTrust::Suspect));
        is_skewed
    }

    /// Whether messages may be removed that were found to be too old at `now_s`.
    async fn is_clock_trusted(&mut self, now_s: i64) -> Result<bool, RequestRefusal> {
        // A wrong clock may have been corrected since.
        if self.check_clock_skew() || unix_ms() + CLOCK_JUMP_MIN_MS < now_s * 1000 {
            return Ok(false);
        }
        if self.clock_trust == ClockTrust::Trusted {
            return Ok(true);
        }
        let is_trusted = self.last_clock_jump_at.elapsed() >= TRUST_CLOCK_AFTER
            || self.remover.read(move |db| Ok(safeguards::is_clock_plausible(db, now_s)?)).await?;
        if !is_trusted && self.clock_trust == ClockTrust::Unknown {
            tracing::warn!(
                "there are no messages from the last days: is the clock of this machine right? Retention is paused for \
                 a day, or until such messages exist"
            );
        }
        self.clock_trust = if is_trusted { ClockTrust::Trusted } else { ClockTrust::Suspect };
        self.clock_suspect_gauge.set(i64::from(!is_trusted));
        Ok(is_trusted)
    }
}

fn find_excess(
    db: &DataDb,
    settings: &RetentionSettings,
    buckets: BTreeSet<Bucket>,
    garbage_bytes: u64,
    limit_bytes: u64,
) -> Result<Option<Excess>, RequestRefusal> {
    // The files may still have the rows of deleted replicas.
    let file_bytes: u64 = match buckets.len() == usize::from(BUCKETS) {
        true => [Cf::Msg, Cf::Idx].iter().map(|cf| db.range_bytes(*cf, &[], &[u8::MAX; 3])).sum(),
        false => buckets.iter().map(|bucket| stored_bytes(db, *bucket, *bucket)).sum(),
    };
    let mut used_bytes = file_bytes.saturating_sub(garbage_bytes);
    if used_bytes > limit_bytes {
        // The files also have exempt channels, and may have more garbage than was estimated.
        used_bytes = used_bytes.min(plan::bytes_before(db, settings, &buckets, i64::MAX)?);
    }
    if used_bytes <= limit_bytes {
        return Ok(None);
    }
    Ok(Some(Excess { buckets: Arc::new(buckets), bytes: used_bytes - limit_bytes, tolerance_bytes: limit_bytes / 10 }))
}

fn clock_offset_ms() -> i64 {
    unix_ms().saturating_sub_unsigned(monotonic_ms())
}
