//! Adds the messages from before feature level 10 to the index of expiring messages. Each bucket is read once.

use std::sync::Arc;

use tokio::time::sleep;
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::messages::expiry_index::{ExpiryEntry, ExpiryIndexChange, ExpiryRow, end_of_second_ms};
use wk_cluster_state::messages::message_log::{MessageLog, decode_message};
use wk_cluster_state::messages::read::channel_type;
use wk_cluster_state::query::decode_channel;
use wk_os::clock::until_next_tick;
use wk_store::{Cf, DataDb, Direction, StoreError, keys};
use wk_types::Bucket;

use super::{Expirer, pause_after_failure};
use crate::groups::append::ChannelGroup;
use crate::limits::{EXPIRY_BACKFILL_READ_BYTES, EXPIRY_BATCH_ROWS, EXPIRY_POLL_INTERVAL};

/// Position of the next message to read.
#[derive(Debug)]
struct Cursor {
    /// Key of the channel's row, or a key before it.
    channel_key: Vec<u8>,
    seq: u64,
}

impl Expirer {
    /// Returns when this node has led and completed all groups.
    pub(super) async fn run_backfill(&self) {
        let mut groups = self.remover.shards.channel_groups().to_vec();
        while !groups.is_empty() {
            let Some(index) = groups.iter().position(|group| self.is_leader(group)) else {
                sleep(until_next_tick(EXPIRY_POLL_INTERVAL)).await;
                continue;
            };
            let group = groups.remove(index);
            if let Err(err) = self.backfill_group(&group).await {
                groups.push(group);
                pause_after_failure(&err).await;
            }
        }
    }

    async fn backfill_group(&self, group: &Arc<ChannelGroup>) -> Result<(), RequestRefusal> {
        let buckets: Vec<Bucket> = group.placement().buckets().collect();
        let all = buckets.clone();
        let done: Vec<bool> =
            self.remover.read(move |db| all.into_iter().map(|bucket| is_backfilled(db, bucket)).collect()).await?;
        if done.iter().all(|is_done| *is_done) {
            return Ok(());
        }
        // After this entry, all older appends are applied, also those of another leader or of a lower feature level.
        let barrier = ExpiryIndexChange { bucket: group.placement().shard, ..ExpiryIndexChange::default() };
        self.change_index(group, &barrier).await?;
        for (bucket, _) in buckets.into_iter().zip(done).filter(|(_, is_done)| !is_done) {
            self.backfill_bucket(group, bucket).await?;
        }
        Ok(())
    }

    async fn backfill_bucket(&self, group: &Arc<ChannelGroup>, bucket: Bucket) -> Result<(), RequestRefusal> {
        let mut cursor = Some(Cursor { channel_key: bucket.index().to_be_bytes().to_vec(), seq: 0 });
        while let Some(from) = cursor {
            let _pin = self.remover.shards.pin_replicas();
            if !self.is_leader(group) {
                return Err(RequestRefusal::no_leader());
            }
            let (added, next) = self.remover.read(move |db| read_page(&db.without_cache_fill(), bucket, from)).await?;
            let change = ExpiryIndexChange {
                bucket: bucket.index(),
                added,
                removed: Vec::new(),
                completes_backfill: next.is_none(),
            };
            if change.completes_backfill || !change.added.is_empty() {
                self.change_index(group, &change).await?;
            }
            cursor = next;
        }
        Ok(())
    }
}

fn is_backfilled(db: &DataDb, bucket: Bucket) -> Result<bool, RequestRefusal> {
    Ok(db.get(Cf::Idx, keys::idx_expiry_backfilled(bucket))?.is_some())
}

/// Reads a part of the bucket's messages. Returns the entries of those that expire, and the start of the next part.
/// Messages that are already indexed get a second, slightly later entry, which does no harm.
fn read_page(
    db: &DataDb,
    bucket: Bucket,
    mut cursor: Cursor,
) -> Result<(Vec<ExpiryEntry>, Option<Cursor>), RequestRefusal> {
    let end = keys::prefix_end(&bucket.index().to_be_bytes());
    let mut entries = Vec::new();
    let mut bytes = 0;
    while bytes < EXPIRY_BACKFILL_READ_BYTES && entries.len() < EXPIRY_BATCH_ROWS {
        let Some((key, value)) = db.range(Cf::Chan, &cursor.channel_key, &end, Direction::Forward, 1)?.pop() else {
            return Ok((entries, None));
        };
        let (_, row, channel) = decode_channel(&key, &value)?;
        let channel_type = channel_type(&channel)?;
        let first_seq = if key == cursor.channel_key { cursor.seq } else { 0 };
        cursor = Cursor { channel_key: [&key[..], &[0]].concat(), seq: 0 };
        bytes += value.len();
        let mut outcome: Result<(), StoreError> = Ok(());
        MessageLog { db, bucket, row }.scan(first_seq, Direction::Forward, |seq, stored| {
            outcome = decode_message(stored).map(|(time_s, message)| {
                if message.expire != 0 {
                    let expiry =
                        ExpiryRow { lifetime_s: message.expire, channel_type, channel_id: channel.id.as_str().into() };
                    entries.push(ExpiryEntry::new(end_of_second_ms(time_s), row.channel_number, seq, expiry));
                }
            });
            bytes += stored.len();
            let is_full = bytes >= EXPIRY_BACKFILL_READ_BYTES || entries.len() == EXPIRY_BATCH_ROWS;
            if is_full {
                cursor = Cursor { channel_key: key.to_vec(), seq: seq + 1 };
            }
            outcome.is_ok() && !is_full
        })?;
        outcome?;
    }
    Ok((entries, Some(cursor)))
}
