//! Opens buckets that this worker has gained. It activates them, distributes the journal entries after their cursors
//! again, and then processes new messages.
//!
//! Why no acknowledged message is lost or overtaken:
//! - The cursor of a bucket is stored before its first append. So a bucket without a cursor never had an append, and
//!   can start at the group's applied index.
//! - The takeover writes the cursors to the group's raft log, after everything that an earlier owner has sent. From
//!   then on, the cluster refuses earlier owners. So all their messages are in the journal at or before the index of
//!   the takeover, and the appends of this worker come after it.
//!
//! If the journal of a shard is damaged, its buckets refuse messages. The other shards open.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use tokio::sync::oneshot;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_rpc::limits::RECONNECT_BACKOFF;
use wk_rpc::{CallError, ClusterDataClient, NodeTableWatch};
use wk_types::{Bucket, InstanceName};

use super::executor::Control;
use crate::fault::InjectedBug;
use crate::inbox::{Event, Inbox};
use crate::limits::{
    DAMAGED_JOURNAL_RETRY_DELAY, JOURNAL_PAGE_ENTRIES, JOURNAL_READS_IN_FLIGHT, LEADER_RETRY_DELAY,
    STOPPED_SHARD_RETRY_DELAY,
};

/// Consumer name of the dispatch cursors.
pub const CURSOR_CONSUMER: &str = "dispatch";

/// A failed step that may succeed next time.
#[derive(Debug, thiserror::Error)]
enum ActivateError {
    #[error("call the cluster")]
    Call(#[from] CallError),
    #[error("the cluster has no channel groups yet")]
    NoGroups,
    #[error("the pool has ended")]
    PoolClosed,
}

/// A page of a journal that needs a damaged block.
#[derive(Debug)]
struct DamagedPage {
    request: pb::JournalRequest,
    /// Buckets that cannot open without this page.
    buckets: Vec<u16>,
}

/// Buckets that are being opened.
#[derive(Debug)]
pub struct Activation {
    /// Id of this activation. It does not touch buckets that a later activation has claimed.
    pub id: u64,
    /// Client for log, cursors and journal.
    pub cluster: ClusterDataClient,
    /// Inbox of the pool.
    pub inbox: Arc<Inbox<Control>>,
    /// Node table with the owners of the buckets.
    pub table: NodeTableWatch,
    pub instance: InstanceName,
    /// Identity that the cluster checks against newer owners.
    pub owner: pb::Owner,
    /// Fixed bug that a test has enabled again.
    pub bug: Option<InjectedBug>,
}

impl Activation {
    /// Opens `buckets`. Retries as long as the node table says that they belong to this worker. Ends early when the
    /// pool has ended.
    pub async fn run(self, mut buckets: Vec<u16>) {
        let mut backoff = RECONNECT_BACKOFF;
        let mut damaged_pages = Vec::new();
        loop {
            self.cluster.ready().await;
            buckets.extend(self.take_recovered_buckets(&mut damaged_pages).await);
            let table = self.table.get();
            let is_owned = |bucket: &u16| {
                Bucket::from_index(*bucket).and_then(|bucket| table.owner(self.instance.daemon, bucket))
                    == Some(self.instance.process_addr())
            };
            buckets.retain(is_owned);
            damaged_pages.retain(|page| page.buckets.iter().any(is_owned));
            if buckets.is_empty() {
                if damaged_pages.is_empty() {
                    return;
                }
                tokio::time::sleep(DAMAGED_JOURNAL_RETRY_DELAY).await;
                continue;
            }
            // An earlier owner may have used this epoch. In that case, use the newer epoch of the node table.
            let owner = pb::Owner { epoch: self.owner.epoch.max(table.owner_epoch()), ..self.owner };
            match self.try_activate(&mut buckets, &mut damaged_pages, owner).await {
                Ok(()) if buckets.is_empty() => continue,
                Ok(()) => {
                    tokio::time::sleep(STOPPED_SHARD_RETRY_DELAY).await;
                    continue;
                }
                Err(ActivateError::PoolClosed) => return,
                Err(ActivateError::Call(err)) if matches!(err.code(), Code::NotLeader | Code::NoLeader) => {
                    tracing::debug!(%err, "buckets wait until this node leads their groups");
                    tokio::time::sleep(LEADER_RETRY_DELAY).await;
                    continue;
                }
                Err(ActivateError::Call(err)) if err.code() == Code::Fenced => {
                    tracing::error!(
                        ?owner,
                        "the buckets stay closed: the cluster knows a newer owner than the one in the node table"
                    );
                }
                Err(err) => {
                    tracing::warn!(%err, source = ?std::error::Error::source(&err), "buckets cannot be opened yet")
                }
            }
            tokio::time::sleep(backoff.next_delay().max(Duration::from_millis(50))).await;
        }
    }

    /// Removes the pages that can be read again, and returns their buckets. Repeating the whole activation instead
    /// would deliver the messages of the earlier pages again each time.
    async fn take_recovered_buckets(&self, damaged_pages: &mut Vec<DamagedPage>) -> Vec<u16> {
        let mut recovered = Vec::new();
        for page in std::mem::take(damaged_pages) {
            match self.cluster.call(page.request.clone()).await {
                Err(err) if err.code() == Code::Damaged => damaged_pages.push(page),
                _ => recovered.extend(page.buckets),
            }
        }
        recovered
    }

    /// Opens the buckets whose shards have a quorum and a readable journal. Those without a quorum stay in `pending`,
    /// and those with a damaged journal move to `damaged_pages`.
    async fn try_activate(
        &self,
        pending: &mut Vec<u16>,
        damaged_pages: &mut Vec<DamagedPage>,
        owner: pb::Owner,
    ) -> Result<(), ActivateError> {
        let cluster = &self.cluster;
        let inbox = &*self.inbox;
        let mut loaded = cluster.load_cursors(CURSOR_CONSUMER, pending).await?;
        if self.bug == Some(InjectedBug::NoCursor) {
            loaded.cursors.clear();
        }
        let group_count = u32::try_from(loaded.applied.len()).unwrap_or(0);
        if group_count == 0 {
            return Err(ActivateError::NoGroups);
        }
        let (stopped, mut buckets): (Vec<u16>, Vec<u16>) =
            pending.iter().partition(|bucket| loaded.stopped_groups.contains(&(u32::from(**bucket) % group_count)));
        if buckets.is_empty() {
            return Ok(());
        }
        let start_indexes = start_indexes(&loaded, group_count, &buckets);
        let cursors =
            start_indexes.iter().map(|(bucket, index)| dispatch_cursor(*bucket, group_count, *index)).collect();
        let applied_indexes = match self.bug {
            Some(InjectedBug::NoFence) => loaded.applied,
            _ => cluster.take_over_buckets(cursors, owner).await?,
        };
        inbox.push(Event::Control(Control::CursorsLoaded(
            self.id,
            group_count,
            start_indexes.iter().map(|(bucket, index)| (*bucket, *index)).collect(),
        )));
        let mut by_group: BTreeMap<u32, Vec<(u16, u64)>> = BTreeMap::new();
        for (bucket, index) in &start_indexes {
            by_group.entry(u32::from(*bucket) % group_count).or_default().push((*bucket, *index));
        }
        // Each channel belongs to one group, so its entries stay in order even when groups are read in parallel.
        let reads = by_group.into_iter().map(|(group, start_indexes)| {
            let last_index = applied_index(&applied_indexes, group);
            replay_group(cluster, inbox, group, start_indexes, last_index)
        });
        let results: Vec<_> = stream::iter(reads).buffer_unordered(JOURNAL_READS_IN_FLIGHT).try_collect().await?;
        for page in results.into_iter().flatten() {
            buckets.retain(|bucket| !page.buckets.contains(bucket));
            inbox.push(Event::Control(Control::JournalDamaged(self.id, page.buckets.clone())));
            damaged_pages.push(page);
        }
        tracing::info!(buckets = buckets.len(), without_quorum = stopped.len(), group_count, "buckets are open");
        inbox.push(Event::Control(Control::OpenBuckets(self.id, buckets)));
        *pending = stopped;
        Ok(())
    }
}

/// Journal index after which the distribution of each bucket continues.
fn start_indexes(loaded: &pb::LoadCursorsReply, group_count: u32, buckets: &[u16]) -> BTreeMap<u16, u64> {
    let mut start_indexes = BTreeMap::new();
    for bucket in buckets {
        start_indexes.insert(*bucket, applied_index(&loaded.applied, u32::from(*bucket) % group_count));
    }
    for cursor in &loaded.cursors {
        let bucket = u16::try_from(cursor.bucket).ok();
        if let Some(start) = bucket.and_then(|bucket| start_indexes.get_mut(&bucket)) {
            *start = cursor.index;
        }
    }
    start_indexes
}

fn applied_index(applied_indexes: &[u64], group: u32) -> u64 {
    usize::try_from(group).ok().and_then(|group_index| applied_indexes.get(group_index)).copied().unwrap_or(0)
}

fn dispatch_cursor(bucket: u16, group_count: u32, index: u64) -> pb::Cursor {
    let bucket = u32::from(bucket);
    pb::Cursor { consumer: CURSOR_CONSUMER.to_owned(), group: bucket % group_count, bucket, index, remove: false }
}

/// Passes the journal of one group to the pool, page by page, as fast as the pool can distribute it. `start_indexes`
/// has each bucket with the index after which its distribution continues. For an idle bucket, this index can be far
/// behind. Returns the page at which it has stopped, if one is damaged.
async fn replay_group(
    cluster: &ClusterDataClient,
    inbox: &Inbox<Control>,
    group: u32,
    start_indexes: Vec<(u16, u64)>,
    last_index: u64,
) -> Result<Option<DamagedPage>, ActivateError> {
    let mut after = start_indexes.iter().map(|(_, index)| *index).min().unwrap_or(last_index);
    while after < last_index {
        let buckets = start_indexes.iter().map(|(bucket, _)| u32::from(*bucket)).collect();
        let after_each = start_indexes.iter().map(|(_, index)| *index).collect();
        let request = pb::JournalRequest {
            group,
            after,
            limit: JOURNAL_PAGE_ENTRIES,
            buckets,
            after_each,
            wait_ms: 0,
            without_messages: false,
            changes: false,
        };
        let reply = match cluster.call(request.clone()).await {
            Err(err) if err.code() == Code::Damaged => {
                tracing::error!(%err, shard = group, "the journal of a shard is damaged, so its messages are refused");
                let buckets = start_indexes.iter().map(|(bucket, _)| *bucket).collect();
                return Ok(Some(DamagedPage { request, buckets }));
            }
            result => result?,
        };
        let next = reply.upto.max(reply.entries.last().map_or(0, |entry| entry.index));
        if !reply.entries.is_empty() {
            let (reply_tx, reply_rx) = oneshot::channel();
            inbox.push(Event::Control(Control::ReplayJournal(reply.entries, reply_tx)));
            reply_rx.await.map_err(|_| ActivateError::PoolClosed)?;
        }
        if next <= after {
            // No more entries up to the applied index.
            return Ok(None);
        }
        after = next;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_without_cursor_starts_at_applied_index() {
        let loaded = pb::LoadCursorsReply {
            cursors: vec![dispatch_cursor(1, 2, 7), dispatch_cursor(900, 2, 3)],
            applied: vec![10, 20],
            stopped_groups: Vec::new(),
        };
        let start_indexes = start_indexes(&loaded, 2, &[0, 1, 2, 3]);
        assert_eq!(start_indexes, BTreeMap::from([(0, 10), (1, 7), (2, 10), (3, 20)]));
    }
}
