//! Deletes messages when their field `expire` has passed (`docs/operate/retention.md` §5).
//!
//! The leader of each group proposes an ordinary deletion at the deadline. So no reader needs a clock, and all
//! replicas, caches and waiting events lose the message together. A deletion cannot be undone, so the age of a message
//! comes from [`clock`], which ignores unconfirmed time.
//!
//! A new leader first checks all its buckets. Reads wait for that, see [`OverdueShards`].

mod clock;
mod clock_file;
mod due;

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::messages::command::encode_expiry_index_change;
use wk_cluster_state::messages::expiry_index::{self, ExpiryEntry, ExpiryIndexChange};
use wk_os::clock::{unix_ms, until_next_tick};
use wk_rpc::requests::ExpiryWait;
use wk_store::{ChannelNumber, keys};
use wk_telemetry::LogRateLimiter;
use wk_types::Bucket;
use wk_types::features::LEVEL_EXPIRY;

use self::clock::{ClockReading, ExpiryClock};
use self::clock_file::ClockFile;
use self::due::{DueMessages, find_due};
use super::removal::{RemovalReason, Remover};
use crate::control::Reconciler;
use crate::groups::append::ChannelGroup;
use crate::limits::{
    BARRIER_TIMEOUT, EXPIRY_BATCH_INTERVAL, EXPIRY_BUCKET_CONCURRENCY, EXPIRY_BUCKETS_IN_FLIGHT_MAX,
    EXPIRY_CHANNEL_CONCURRENCY, EXPIRY_CLOCK_SAVE_INTERVAL, EXPIRY_POLL_INTERVAL, EXPIRY_RECHECK_INTERVAL,
    EXPIRY_RETRY_DELAY, LEADER_POLL_INTERVAL,
};
use crate::routing::{Barrier, Leadership, OverdueShards, ReadSet};

static FAILURE_WARNINGS: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(5));

/// Deletes the expired messages of the groups that this node leads.
#[derive(Debug)]
pub struct Expirer {
    pub remover: Remover,
    /// Knows the clocks of the other nodes. `None`: this node is alone.
    pub reconciler: Option<Reconciler>,
    /// `None`: this node is alone.
    pub barrier: Option<Arc<Barrier>>,
    pub overdue: Arc<OverdueShards>,
    /// Folder of this daemon.
    pub dir: PathBuf,
}

/// Work that remains for the buckets of a group.
#[derive(Debug, Default)]
struct GroupScans {
    /// Times at which buckets need a full scan.
    rechecks: HashMap<Bucket, Instant>,
    /// The last leadership that began with a full scan.
    leadership: Option<Leadership>,
    /// Buckets whose scan has not yet succeeded in that leadership.
    unchecked: HashSet<Bucket>,
    /// The index has no row that [`Expirer::convert_index`] would drop.
    is_converted: bool,
}

impl Expirer {
    /// Never returns. Cancel-safe: the next process repeats unfinished work.
    pub async fn run(self) {
        let file = ClockFile::new(&self.dir);
        let started = ClockReading::now();
        let clock = loop {
            let file = file.clone();
            let started = started.clone();
            match self.remover.read(move |db| Ok(file.load(db, started)?)).await {
                Ok(clock) => break Mutex::new(clock),
                Err(err) => pause_after_failure(&err).await,
            }
        };
        let save_clock = async {
            loop {
                let now = self.read_clock(&clock);
                // The file also shows that this node deletes expired messages.
                if self.remover.shards.enforces_expiry() {
                    file.save(now).await;
                }
                sleep(until_next_tick(EXPIRY_CLOCK_SAVE_INTERVAL)).await;
            }
        };
        let permits = Semaphore::new(EXPIRY_BUCKETS_IN_FLIGHT_MAX);
        let groups = self.remover.shards.channel_groups().iter().map(|group| self.run_group(group, &clock, &permits));
        tokio::join!(save_clock, self.watch_quorums(), join_all(groups));
    }

    /// Advances the clock to the present, and returns a copy.
    fn read_clock(&self, clock: &Mutex<ExpiryClock>) -> ExpiryClock {
        let slowest_peer_ms =
            self.reconciler.as_ref().and_then(|reconciler| reconciler.clock_offsets().slowest_peer_ms());
        let mut clock = clock.lock();
        if let Some(gap_ms) = clock.observe(ClockReading::now(), slowest_peer_ms)
            && self.remover.shards.enforces_expiry()
        {
            tracing::warn!(
                gap_s = gap_ms / 1000,
                "this node cannot confirm that the clock is right: older messages expire up to this much later"
            );
        }
        clock.clone()
    }

    /// Messages also become overdue while a leader has no quorum, and its term may outlast that.
    async fn watch_quorums(&self) {
        let shards = &self.remover.shards;
        loop {
            sleep(until_next_tick(EXPIRY_POLL_INTERVAL)).await;
            for group in shards.channel_groups() {
                let placement = group.placement();
                // Without a quorum of the node group, nobody marks a shard as stopped.
                if !shards.has_lease(placement.group) || shards.conditions().is_stopped(placement.shard) {
                    self.overdue.restart(placement.shard);
                }
            }
        }
    }

    async fn run_group(&self, group: &Arc<ChannelGroup>, clock: &Mutex<ExpiryClock>, permits: &Semaphore) {
        let shards = &self.remover.shards;
        let placement = group.placement();
        let schedule = shards.expiry_schedule();
        let mut scans = GroupScans::default();
        loop {
            let pause = match self.overdue.leadership(placement.shard) {
                None => Duration::MAX,
                // Without a lease, the index may lack messages of the previous leader.
                Some(leadership) if !leadership.is_caught_up && !shards.has_lease(placement.group) => {
                    let holds_reads = leadership.since.elapsed() < ExpiryWait::Read.limit();
                    if holds_reads && !shards.is_stopped(placement.group) {
                        LEADER_POLL_INTERVAL
                    } else {
                        Duration::MAX
                    }
                }
                Some(leadership) => {
                    if let Err(err) = self.convert_index(group, &mut scans).await {
                        pause_after_failure(&err).await;
                        continue;
                    }
                    if !leadership.is_caught_up && scans.leadership.replace(leadership) != Some(leadership) {
                        scans.unchecked = placement.buckets().collect();
                        placement.buckets().for_each(|bucket| schedule.add(bucket, 0));
                    }
                    self.expire_group(group, clock, permits, &mut scans).await;
                    if !leadership.is_caught_up && scans.unchecked.is_empty() {
                        // Further messages may have expired during a long first pass.
                        self.expire_group(group, clock, permits, &mut scans).await;
                        self.overdue.set_caught_up(placement.shard, leadership);
                    }
                    let next_ms = placement.buckets().map(|bucket| schedule.next_ms(bucket)).min().unwrap_or(0);
                    let until_due_ms = u64::try_from(next_ms.saturating_sub(unix_ms())).unwrap_or(0);
                    Duration::from_millis(until_due_ms).max(EXPIRY_BATCH_INTERVAL)
                }
            };
            let pause = pause.min(until_next_tick(EXPIRY_POLL_INTERVAL));
            // Both outcomes lead to the next round.
            timeout(pause, self.overdue.wait_for_new_leadership(placement.shard)).await.ok();
        }
    }

    /// COMPAT: at feature level 12, [converts](expiry_index) an index that no other command has converted yet.
    async fn convert_index(&self, group: &Arc<ChannelGroup>, scans: &mut GroupScans) -> Result<(), RequestRefusal> {
        let shards = &self.remover.shards;
        if scans.is_converted || shards.feature_level() < LEVEL_EXPIRY {
            return Ok(());
        }
        let _pin = shards.pin_replicas();
        let placement = group.placement();
        if self.remover.read(move |db| Ok(expiry_index::needs_conversion(db, placement)?)).await? {
            let change = ExpiryIndexChange { bucket: placement.shard, ..ExpiryIndexChange::default() };
            self.change_index(group, &change).await?;
        }
        scans.is_converted = true;
        Ok(())
    }

    /// Deletes the due messages of a group.
    async fn expire_group(
        &self,
        group: &Arc<ChannelGroup>,
        clock: &Mutex<ExpiryClock>,
        permits: &Semaphore,
        GroupScans { rechecks, unchecked, .. }: &mut GroupScans,
    ) {
        let schedule = self.remover.shards.expiry_schedule();
        let now = Instant::now();
        rechecks.extract_if(|_, at| *at <= now).for_each(|(bucket, _)| schedule.add(bucket, 0));
        let now_ms = unix_ms();
        let due: Vec<Bucket> =
            group.placement().buckets().filter(|bucket| schedule.next_ms(*bucket) <= now_ms).collect();
        // An unchecked bucket needs a full scan, also if a new deadline comes before its retry.
        for bucket in due.iter().filter(|bucket| unchecked.contains(bucket)) {
            schedule.add(*bucket, 0);
        }
        let expire = |bucket| async move {
            let _permit = permits.acquire().await;
            (bucket, self.expire_bucket(group, bucket, clock).await)
        };
        let mut outcomes = stream::iter(due).map(expire).buffer_unordered(EXPIRY_BUCKET_CONCURRENCY);
        while let Some((bucket, outcome)) = outcomes.next().await {
            let recheck_after = match outcome {
                Ok(recheck_after) => {
                    unchecked.remove(&bucket);
                    recheck_after
                }
                Err(err) => {
                    warn_of_failure(&err);
                    Some(EXPIRY_RETRY_DELAY)
                }
            };
            if let Some(at) = recheck_after.map(|delay| Instant::now() + delay) {
                rechecks.entry(bucket).and_modify(|earlier| *earlier = at.min(*earlier)).or_insert(at);
            }
        }
    }

    /// Deletes the due messages of a bucket. If it has postponed some, it returns the time until the next full scan.
    /// After an error, the bucket needs a full scan too.
    async fn expire_bucket(
        &self,
        group: &Arc<ChannelGroup>,
        bucket: Bucket,
        clock: &Mutex<ExpiryClock>,
    ) -> Result<Option<Duration>, RequestRefusal> {
        let _pin = self.remover.shards.pin_replicas();
        let schedule = self.remover.shards.expiry_schedule();
        let clock = Arc::new(self.read_clock(clock));
        let mut from = keys::idx_expiry(bucket, schedule.take(bucket), ChannelNumber(0), 0);
        let mut postponed_for: Option<Duration> = None;
        let mut postponed_count = 0;
        let group_id = group.placement().group;
        loop {
            let page_clock = Arc::clone(&clock);
            let page = self.remover.read(move |db| find_due(db, group_id, bucket, &from, &page_clock)).await?;
            postponed_for = postponed_for.into_iter().chain(page.postponed.iter().copied()).min();
            postponed_count += page.postponed.len() as u64;
            self.delete(group, bucket, page.channels).await?;
            match page.next {
                Some(next) if next.deadline_ms <= clock.now_ms() => from = next.key(bucket),
                next => {
                    next.inspect(|next| schedule.add(bucket, next.deadline_ms));
                    // Long scans are repeated less often.
                    let pause = Duration::from_millis(postponed_count);
                    return Ok(postponed_for.map(|delay| delay.min(EXPIRY_RECHECK_INTERVAL).max(pause)));
                }
            }
        }
    }

    /// Deletes messages, and then their index rows. A channel that fails does not stop the others.
    async fn delete(
        &self,
        group: &Arc<ChannelGroup>,
        bucket: Bucket,
        channels: Vec<DueMessages>,
    ) -> Result<(), RequestRefusal> {
        let deletions = stream::iter(channels).map(|due| self.delete_in_channel(group, due));
        let mut outcomes = deletions.buffer_unordered(EXPIRY_CHANNEL_CONCURRENCY);
        let mut change = ExpiryIndexChange { bucket: bucket.index(), ..ExpiryIndexChange::default() };
        let mut result = Ok(());
        while let Some(outcome) = outcomes.next().await {
            match outcome {
                Ok(entries) => change.removed.extend(entries),
                Err(err) => result = Err(err),
            }
        }
        if !change.removed.is_empty() {
            self.change_index(group, &change).await?;
        }
        result
    }

    async fn delete_in_channel(
        &self,
        group: &ChannelGroup,
        due: DueMessages,
    ) -> Result<Vec<ExpiryEntry>, RequestRefusal> {
        if due.has_stream
            && let Some(barrier) = &self.barrier
        {
            // The state of streams is in groups that other nodes may lead.
            let shards = ReadSet::with_all_metadata(self.remover.shards.shard_count(), vec![group.placement().shard]);
            barrier.pass(&shards, BARRIER_TIMEOUT).await?;
        }
        if !due.request.seqs.is_empty() {
            self.remover.delete_messages(due.request, RemovalReason::Expire).await?;
        }
        Ok(due.entries)
    }

    async fn change_index(&self, group: &Arc<ChannelGroup>, change: &ExpiryIndexChange) -> Result<(), RequestRefusal> {
        let command = self.remover.shards.upgrade_command(encode_expiry_index_change(change));
        self.remover.propose(group, command, RemovalReason::Expire).await.map(drop)
    }
}

fn warn_of_failure(err: &RequestRefusal) {
    if let Some(suppressed) = FAILURE_WARNINGS.check() {
        tracing::warn!(%err, suppressed, "cannot delete expired messages, will retry");
    }
}

async fn pause_after_failure(err: &RequestRefusal) {
    warn_of_failure(err);
    sleep(EXPIRY_RETRY_DELAY).await;
}
