//! Completes the counts of data from before feature level 11, in the groups that this node leads. A group without such
//! data needs no log entry.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::limits::{COUNT_BACKFILL_POLL_INTERVAL, COUNT_BACKFILL_ROWS};
use wk_cluster_state::messages::command::encode_count_backfill;
use wk_cluster_state::messages::counts::CountsState;
use wk_cluster_state::messages::counts::backfill::{BackfillCursor, CountBackfill, is_needed, read_page};
use wk_cluster_state::messages::response::decode_removed;
use wk_os::clock::until_next_tick;
use wk_store::{DataDb, GroupId};
use wk_telemetry::LogRateLimiter;
use wk_types::features::LEVEL_COUNTS;

use super::Remover;
use crate::groups::append::{ChannelGroup, WriteGate};

static FAILURE_WARNINGS: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(60));

/// Backfills the groups one after another.
#[derive(Debug)]
pub struct CountBackfiller {
    pub remover: Remover,
    pub write_gate: Arc<WriteGate>,
}

/// Group that is not known to be complete.
struct Job {
    group: Arc<ChannelGroup>,
    /// Start of the next page in each bucket that is not done. The last one is in progress.
    cursors: Vec<BackfillCursor>,
    is_complete: bool,
}

impl CountBackfiller {
    /// Returns when this node has led all groups, and found them complete. Cancel-safe: the next leader skips the
    /// channels that are done.
    pub async fn run(self) {
        let mut jobs = Vec::new();
        for group in self.remover.shards.channel_groups() {
            let cursors = group.placement().buckets().map(BackfillCursor::start_of).collect();
            jobs.push(Job { group: Arc::clone(group), cursors, is_complete: false });
        }
        while !jobs.is_empty() {
            sleep(until_next_tick(COUNT_BACKFILL_POLL_INTERVAL)).await;
            if self.remover.shards.feature_level() >= LEVEL_COUNTS
                && let Err(err) = self.poll(&mut jobs).await
                && let Some(suppressed) = FAILURE_WARNINGS.check()
            {
                tracing::warn!(%err, suppressed, "cannot index old data for unread counts and reactions, will retry");
            }
            jobs.retain(|job| !job.is_complete);
        }
    }

    /// Backfills the groups that need it. A group that fails does not stop the others.
    async fn poll(&self, jobs: &mut [Job]) -> Result<(), RequestRefusal> {
        let led: Vec<&mut Job> = jobs.iter_mut().filter(|job| is_leader(&job.group)).collect();
        if led.is_empty() {
            return Ok(());
        }
        let ids: Vec<GroupId> = led.iter().map(|job| job.group.placement().group).collect();
        let states: Vec<_> =
            self.remover.read(move |db| ids.into_iter().map(|id| read_state(db, id)).collect()).await?;
        let mut outcome = Ok(());
        for (job, (state, has_old_data)) in led.into_iter().zip(states) {
            job.is_complete = state == CountsState::Complete;
            if has_old_data {
                outcome = outcome.and(self.backfill_group(job).await);
            }
        }
        outcome
    }

    /// After an error, the next call continues with the page that has failed.
    async fn backfill_group(&self, job: &mut Job) -> Result<(), RequestRefusal> {
        // After this entry, all older ones are applied here, and all later ones write counts.
        self.propose(&job.group, &CountBackfill::default()).await?;
        while let Some(from) = job.cursors.last().cloned() {
            let started = Instant::now();
            let next = self.backfill_page(&job.group, from).await?;
            job.cursors.pop();
            if let Some(next) = next {
                job.cursors.push(next);
                // Leaves at least half of the time to other requests.
                sleep(started.elapsed()).await;
            }
        }
        self.propose(&job.group, &CountBackfill { channels: Vec::new(), completes_group: true }).await?;
        tracing::info!(shard = job.group.placement().shard, "old data are indexed for unread counts and reactions");
        Ok(())
    }

    async fn backfill_page(
        &self,
        group: &Arc<ChannelGroup>,
        from: BackfillCursor,
    ) -> Result<Option<BackfillCursor>, RequestRefusal> {
        let _pin = self.remover.shards.pin_replicas();
        if !is_leader(group) {
            return Err(RequestRefusal::no_leader());
        }
        let (channels, next) =
            self.remover.read(move |db| Ok(read_page(&db.without_cache_fill(), &from, COUNT_BACKFILL_ROWS)?)).await?;
        if !channels.is_empty() {
            self.propose(group, &CountBackfill { channels, completes_group: false }).await?;
        }
        Ok(next)
    }

    async fn propose(&self, group: &Arc<ChannelGroup>, backfill: &CountBackfill) -> Result<(), RequestRefusal> {
        self.write_gate.check()?;
        let command = encode_count_backfill(backfill);
        let proposed = self.remover.shards.wait_until_open(group).await?.propose(command).await?;
        decode_removed(&proposed.response).map(drop)
    }
}

fn read_state(db: &DataDb, group: GroupId) -> Result<(CountsState, bool), RequestRefusal> {
    let state = CountsState::load(db, group)?;
    Ok((state, is_needed(db, group, state)?))
}

fn is_leader(group: &ChannelGroup) -> bool {
    group.raft_group().is_some_and(|group| group.is_leader())
}
