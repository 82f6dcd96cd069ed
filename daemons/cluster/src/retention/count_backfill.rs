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
use crate::groups::append::ChannelGroup;

static FAILURE_WARNINGS: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(60));

/// Returns when this node has led all groups, and found them complete. Cancel-safe: the next leader skips the channels
/// that are done.
pub async fn backfill_counts(remover: Remover) {
    let mut groups = remover.shards.channel_groups().to_vec();
    while !groups.is_empty() {
        sleep(until_next_tick(COUNT_BACKFILL_POLL_INTERVAL)).await;
        if remover.shards.feature_level() >= LEVEL_COUNTS
            && let Err(err) = poll(&remover, &mut groups).await
            && let Some(suppressed) = FAILURE_WARNINGS.check()
        {
            tracing::warn!(%err, suppressed, "cannot index old data for unread counts and reactions, will retry");
        }
    }
}

/// Removes the complete groups from the list, and backfills those that need it. A group that fails does not stop the
/// others.
async fn poll(remover: &Remover, groups: &mut Vec<Arc<ChannelGroup>>) -> Result<(), RequestRefusal> {
    let led: Vec<_> = groups.iter().filter(|group| is_leader(group)).cloned().collect();
    if led.is_empty() {
        return Ok(());
    }
    let ids: Vec<GroupId> = led.iter().map(|group| group.placement().group).collect();
    let states: Vec<_> = remover.read(move |db| ids.into_iter().map(|id| read_state(db, id)).collect()).await?;
    let mut outcome = Ok(());
    for (group, (state, has_old_data)) in led.iter().zip(states) {
        if state == CountsState::Complete {
            groups.retain(|other| !Arc::ptr_eq(other, group));
        } else if has_old_data {
            outcome = outcome.and(backfill_group(remover, group).await);
        }
    }
    outcome
}

fn read_state(db: &DataDb, group: GroupId) -> Result<(CountsState, bool), RequestRefusal> {
    let state = CountsState::load(db, group)?;
    Ok((state, is_needed(db, group, state)?))
}

fn is_leader(group: &ChannelGroup) -> bool {
    group.raft_group().is_some_and(|group| group.is_leader())
}

async fn backfill_group(remover: &Remover, group: &Arc<ChannelGroup>) -> Result<(), RequestRefusal> {
    // After this entry, all older ones are applied here, and all later ones write counts.
    propose(remover, group, &CountBackfill::default()).await?;
    for bucket in group.placement().buckets() {
        let mut cursor = Some(BackfillCursor::start_of(bucket));
        while let Some(from) = cursor {
            let started = Instant::now();
            cursor = backfill_page(remover, group, from).await?;
            if cursor.is_some() {
                // Leaves at least half of the time to other requests.
                sleep(started.elapsed()).await;
            }
        }
    }
    propose(remover, group, &CountBackfill { channels: Vec::new(), completes_group: true }).await?;
    tracing::info!(shard = group.placement().shard, "old data are indexed for unread counts and reactions");
    Ok(())
}

async fn backfill_page(
    remover: &Remover,
    group: &Arc<ChannelGroup>,
    from: BackfillCursor,
) -> Result<Option<BackfillCursor>, RequestRefusal> {
    let _pin = remover.shards.pin_replicas();
    if !is_leader(group) {
        return Err(RequestRefusal::no_leader());
    }
    let (channels, next) =
        remover.read(move |db| Ok(read_page(&db.without_cache_fill(), &from, COUNT_BACKFILL_ROWS)?)).await?;
    if !channels.is_empty() {
        propose(remover, group, &CountBackfill { channels, completes_group: false }).await?;
    }
    Ok(next)
}

async fn propose(remover: &Remover, group: &Arc<ChannelGroup>, backfill: &CountBackfill) -> Result<(), RequestRefusal> {
    let proposed = remover.shards.wait_until_open(group).await?.propose(encode_count_backfill(backfill)).await?;
    decode_removed(&proposed.response).map(drop)
}
