//! Ownership of buckets, and whether their messages are processed.
//!
//! A bucket is *foreign*, *owned* (being activated, its messages wait) or *open*. It opens at the end of its
//! activation. It closes when another worker gets it, or when the cluster refuses an append because it knows a newer
//! owner. After such a refusal, the bucket is activated again if the node table still names this worker. Otherwise its
//! waiting messages are refused. Other buckets are not affected.
//!
//! While the activation cannot read the journal of a bucket, the bucket is *damaged*, and refuses messages.

use wk_link::routes::BucketSet;
use wk_types::Bucket;

use super::append::Appends;
use super::buckets::Buckets;
use super::handler::Output;
use super::queries::Queries;
use super::registry::ChannelRegistry;
use super::state::Channel;

/// Changes the state of buckets, and applies each change to their channels.
pub(super) struct OwnershipHandler<'a> {
    pub buckets: &'a mut Buckets,
    pub channels: &'a mut ChannelRegistry,
    pub appends: &'a mut Appends,
    pub queries: &'a mut Queries,
}

impl OwnershipHandler<'_> {
    /// Sets the owned buckets, and activates those that are new. Returns true if there are any.
    pub(super) fn set_owned(&mut self, owns: impl Fn(Bucket) -> bool, output: &mut impl Output) -> bool {
        let gained = self.buckets.set_owned(owns);
        let has_gained = !gained.is_empty();
        if has_gained {
            self.activate(gained, output);
        }
        has_gained
    }

    fn activate(&mut self, buckets: Vec<u16>, output: &mut impl Output) {
        let activation_id = self.buckets.activate(&buckets);
        for channel in self.channels.iter_mut() {
            if self.buckets.activating_tracker(channel.bucket, activation_id).is_some() {
                channel.invalidate();
            }
        }
        output.activate(activation_id, buckets);
    }

    /// Sets the cursors of gained buckets to their stored positions, from which distribution continues.
    pub(super) fn on_cursors_loaded(&mut self, activation_id: u64, group_count: u32, start_indexes: &[(u16, u64)]) {
        self.buckets.restart_cursors(activation_id, group_count, start_indexes);
        for channel in self.channels.iter_mut() {
            if let Some(tracker) = self.buckets.activating_tracker(channel.bucket, activation_id) {
                channel.append.hold_cursor(tracker);
            }
        }
    }

    /// Opens buckets whose journals have been read. Their messages are processed from now on.
    pub(super) fn open_buckets(&mut self, activation_id: u64, buckets: &[u16]) {
        self.buckets.open(activation_id, buckets);
        let opened = BucketSet::from_fn(|bucket| buckets.contains(&bucket.index()) && self.buckets.is_open(bucket));
        for index in self.channels.busy_where(|channel| opened.contains(channel.bucket)) {
            if let Some(mut channel) = self.channels.get_mut(index) {
                self.queries.query_waiting_duplicates(&mut channel);
            }
        }
        self.resume_channels();
    }

    /// Refuses the messages of these buckets until their activation opens them.
    pub(super) fn on_journal_damaged(&mut self, activation_id: u64, buckets: &[u16]) {
        self.buckets.mark_damaged(activation_id, buckets);
        self.resume_channels();
    }

    /// Sets the buckets of shards without a quorum.
    pub(super) fn set_stopped(&mut self, stopped: BucketSet) {
        if self.buckets.set_stopped(stopped) {
            self.resume_channels();
        }
    }

    /// Processes all channels with messages again, after the state of their buckets has changed.
    fn resume_channels(&mut self) {
        for channel in self.channels.iter_mut() {
            self.appends.resume(channel);
        }
        self.channels.mark_dirty_where(Channel::has_messages);
    }

    /// Activates a bucket again if it is still owned, although the cluster knows a newer owner.
    pub(super) fn on_fenced(&mut self, bucket: Bucket, output: &mut impl Output) {
        if self.buckets.is_owned(bucket) && self.buckets.close(bucket) {
            let bucket = bucket.index();
            tracing::error!(
                bucket,
                "the cluster knows a newer owner of a bucket that this worker owns: activating it again"
            );
            self.activate(vec![bucket], output);
        }
    }
}
