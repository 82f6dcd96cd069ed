//! Ownership of buckets, and whether their messages are processed.
//!
//! A bucket is *foreign*, *owned* (being activated, its messages wait) or *open*. It opens at the end of its
//! activation. It closes when another worker gets it, or when the cluster refuses an append because it knows a newer
//! owner. After such a refusal, the bucket is activated again if the node table still names this worker. Otherwise its
//! waiting messages are refused. Other buckets are not affected.
//!
//! While the activation cannot read the journal of a bucket, the bucket is *damaged*, and refuses messages.

use wk_link::routes::BucketSet;
use wk_proto::cluster::v1::Code;
use wk_types::{Bucket, Daemon, Pool, ProcessAddr};

use super::handler::{ChannelWorker, Output};
use super::state::{Channel, Verdict};
use crate::types::Now;

const CHANNEL_POOL: Daemon = Daemon::Worker(Pool::Channel);

impl ChannelWorker {
    /// Applies a node table. `own_addr` is the address of this worker in the channel pool. Returns true when it gains
    /// buckets.
    pub fn on_table(&mut self, table: &wk_rpc::Table, own_addr: ProcessAddr, output: &mut impl Output) -> bool {
        // Distribution is paused while receivers move, so that later messages do not overtake those being delivered.
        // Lists of receivers that were grouped by the former owners are rebuilt on their next use.
        for index in self.distribution.on_table(table) {
            self.unblock(index);
        }
        self.set_stopped(BucketSet::from_fn(|bucket| table.is_stopped(bucket)));
        table.epoch > 0 && self.set_owned(|bucket| table.owner(CHANNEL_POOL, bucket) == Some(own_addr), output)
    }

    /// Sets the owned buckets, and activates those that are new. Returns true if there are any.
    pub fn set_owned(&mut self, owns: impl Fn(Bucket) -> bool, output: &mut impl Output) -> bool {
        let gained = self.buckets.set_owned(owns);
        let has_gained = !gained.is_empty();
        if has_gained {
            self.activate(gained, output);
        }
        has_gained
    }

    fn activate(&mut self, buckets: Vec<u16>, output: &mut impl Output) {
        let activation_id = self.buckets.activate(&buckets);
        for (_, channel) in self.channels.iter_mut() {
            if self.buckets.activating_tracker(channel.bucket, activation_id).is_some() {
                channel.invalidate();
            }
        }
        output.activate(activation_id, buckets);
    }

    /// Sets the cursors of gained buckets to their stored positions, from which distribution continues.
    pub fn on_cursors_loaded(&mut self, activation_id: u64, group_count: u32, start_indexes: &[(u16, u64)]) {
        self.buckets.restart_cursors(activation_id, group_count, start_indexes);
        // Appends that the cluster refused because of a newer owner will be sent again, so the new cursor has to wait
        // for them.
        for (_, channel) in self.channels.iter_mut() {
            if let Some(tracker) = self.buckets.activating_tracker(channel.bucket, activation_id)
                && let Some(append) = &mut channel.append
            {
                append.cursor_floor = tracker.begin_append();
            }
        }
    }

    /// Opens buckets whose journals have been read. Their messages are processed from now on.
    pub fn open_buckets(&mut self, activation_id: u64, buckets: &[u16]) {
        self.buckets.open(activation_id, buckets);
        let opened = BucketSet::from_fn(|bucket| buckets.contains(&bucket.index()) && self.buckets.is_open(bucket));
        self.query_waiting_duplicates(|bucket| opened.contains(bucket));
        self.resume_channels();
    }

    /// Processes all channels with messages again, after the state of their buckets has changed.
    pub(super) fn resume_channels(&mut self) {
        for (index, channel) in self.channels.iter_mut() {
            if channel.append.as_ref().is_some_and(|append| !append.in_flight) {
                self.appends.enqueue(index, channel);
            }
        }
        self.channels.mark_dirty_where(Channel::has_messages);
    }

    /// Handles an append that the cluster refused because it knows a newer owner.
    pub(super) fn on_fenced(&mut self, index: usize, now: Now, output: &mut impl Output) {
        self.counts.fenced += 1;
        let Some(channel) = self.channels.get_mut(index) else { return };
        let bucket = channel.bucket;
        if self.buckets.is_owned(bucket) {
            if self.buckets.close(bucket) {
                let bucket = bucket.index();
                tracing::error!(
                    bucket,
                    "the cluster has seen a newer owner of a bucket that is ours: activating it again"
                );
                self.activate(vec![bucket], output);
            }
            return;
        }
        // Refuse the waiting messages: no other worker will respond to them.
        self.cancel_append(index);
        let Some(channel) = self.channels.get_mut(index) else { return };
        for mut decided in std::mem::take(&mut channel.append_queue) {
            match decided.verdict {
                Verdict::Store => decided.verdict = Verdict::SYSTEM_ERROR,
                Verdict::DistributeOnly | Verdict::Duplicate(..) => {
                    self.apply_verdict(index, decided, now, output);
                    continue;
                }
                Verdict::Refuse(_) | Verdict::ProposeRefusal(_) => {}
            }
            self.enqueue_decided(index, decided, now, output);
        }
    }

    /// True when a failed append has to be retried.
    pub(super) fn should_retry_append(&self, index: usize, code: Code) -> bool {
        let append = self.channels.get(index).and_then(|channel| channel.append.as_ref());
        match code {
            Code::Fenced => append.is_some(),
            // If an earlier attempt may have stored the messages, only a retry can show whether it did.
            Code::DiskFull => append.is_some_and(|append| append.outcome_unknown),
            _ => code.is_retryable(),
        }
    }

    /// True when nothing is left to do for the buckets that move in this step. When receivers move, no Deliver may be
    /// in flight (`unsettled_delivers`: Delivers that no push worker has settled). When buckets of this worker move,
    /// all their messages must be distributed and the cursors stored.
    pub fn can_move_buckets(&self, table: &wk_rpc::Table, unsettled_delivers: usize) -> bool {
        if self.distribution.blocks_receiver_move(unsettled_delivers) {
            return false;
        }
        if !table.is_pool_draining(CHANNEL_POOL) {
            return true;
        }
        let is_moving = |bucket: Bucket| table.is_bucket_moving(CHANNEL_POOL, bucket);
        self.buckets.can_release(is_moving)
            && !self.distribution.is_delivering(is_moving)
            && !self.channels.iter().any(|(_, channel)| channel.has_messages() && is_moving(channel.bucket))
    }
}
