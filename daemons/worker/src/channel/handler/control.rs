//! The calls of [`ChannelWorker`] that are not on the path of a message: settings, changed rows, ownership, cursors,
//! and figures for operators.

use wk_link::routes::BucketSet;
use wk_proto::cluster::v1 as pb;
use wk_proto::worker::v1::{TagsReply, TagsRequest};
use wk_rpc::Table;
use wk_types::channel::CMD_SUFFIX;
use wk_types::{Bucket, ChannelKey, ChannelType, Daemon, Incarnation, Pool, ProcessAddr};

use super::{ChannelWorker, Output, Parts};
use crate::changes::members::MemberChange;
use crate::channel::conversation_setup::Conversations;
use crate::channel::counters::{Counts, Sizes};
use crate::channel::cursor_schedule::CursorScope;
use crate::channel::recall::RecalledItem;
use crate::channel::state::Channel;
use crate::channel::tag_listing::list_tags;
use crate::types::{Now, SenderInfo};

const CHANNEL_POOL: Daemon = Daemon::Worker(Pool::Channel);

impl ChannelWorker {
    /// Sets whether messages create conversations. The configuration and the cluster must both allow it.
    pub fn set_creates_conversations(&mut self, enabled: bool) {
        self.parts.conversations.set_enabled(enabled);
    }

    /// Sets whether the log accepts changed messages with the hash of the original payload.
    pub fn set_stores_payload_hash(&mut self, enabled: bool) {
        self.parts.hooks.set_stores_payload_hash(enabled);
    }

    /// Sets whether the messages of streams get their whole text at the end. If so, clients without support for EVENTs
    /// get such a message only when its text is complete.
    pub fn set_completes_streams(&mut self, enabled: bool) {
        self.parts.distribution.set_completes_streams(enabled);
    }

    /// Sets whether the log accepts proposed refusals.
    pub fn set_log_records_refusals(&mut self, enabled: bool) {
        self.parts.refusals.set_log_records_refusals(enabled);
    }

    /// Sets the system accounts that were read from the cluster.
    pub fn set_system_uids(&mut self, uids: Vec<String>) {
        self.parts.permissions.set_system_uids(uids, &mut self.channels);
    }

    /// Records whether a plugin host runs on this single node.
    pub fn set_plugin_host_running(&mut self, is_running: bool, now: Now) {
        self.parts.hooks.set_plugin_host_running(is_running, &mut self.channels, now);
    }

    /// Records the plugin host of the serving node of a cluster; 0: none runs.
    pub fn set_serving_plugin_host(&mut self, host: Incarnation, now: Now, output: &mut impl Output) {
        self.parts.hooks.set_serving_plugin_host(host, &mut self.channels, now, output);
    }

    /// Handles the first contact with a new incarnation of a sender. A user worker that has restarted may have lost
    /// notices about changed rules of users.
    pub fn on_new_sender(&mut self, sender: SenderInfo) {
        if sender.daemon == Daemon::Worker(Pool::User) {
            self.invalidate_users();
        }
    }

    /// Makes the cached permission data about all users stale.
    pub fn invalidate_users(&mut self) {
        self.parts.permissions.invalidate_all_users();
    }

    /// Handles a change of a channel's rows or lists in the cluster. Drops the cached permission data of the channel
    /// and of its command channel, and updates their receivers.
    pub fn invalidate(&mut self, id: &str, channel_type: ChannelType, change: &MemberChange) {
        let command_channel_id = format!("{id}{CMD_SUFFIX}");
        for id in [id, &command_channel_id] {
            if let Some(mut channel) = self.channels.find_mut(id, channel_type) {
                channel.mark_dirty();
                channel.invalidate_permissions();
                let Channel { key, receivers, .. } = &mut *channel;
                receivers.on_member_change(key, change);
            }
        }
    }

    /// Drops everything that is cached, because rows and lists of any channel or user may have changed.
    pub fn invalidate_all(&mut self) {
        self.invalidate_users();
        for channel in self.channels.iter_mut() {
            channel.invalidate();
        }
        self.channels.mark_dirty_where(|_| true);
    }

    /// Records the move that a node table shows, or its end.
    pub fn track_move(&mut self, table: &Table, now: Now) {
        self.parts.move_deadline.on_table(table, now);
    }

    /// Applies a node table. `own_addr` is the address of this worker in the channel pool. Returns true when it gains
    /// buckets.
    pub fn on_table(&mut self, table: &Table, own_addr: ProcessAddr, output: &mut impl Output) -> bool {
        self.parts.distribution.on_table(table, &mut self.channels);
        self.set_stopped(BucketSet::from_fn(|bucket| table.is_stopped(bucket)));
        table.epoch > 0 && self.set_owned(|bucket| table.owner(CHANNEL_POOL, bucket) == Some(own_addr), output)
    }

    /// Sets the buckets of shards without a quorum.
    pub fn set_stopped(&mut self, stopped: BucketSet) {
        self.ownership_handler().set_stopped(stopped);
    }

    /// Sets the owned buckets, and activates those that are new. Returns true if there are any.
    pub fn set_owned(&mut self, owns: impl Fn(Bucket) -> bool, output: &mut impl Output) -> bool {
        self.ownership_handler().set_owned(owns, output)
    }

    /// Sets the cursors of gained buckets to their stored positions, from which distribution continues.
    pub fn on_cursors_loaded(&mut self, activation_id: u64, group_count: u32, start_indexes: &[(u16, u64)]) {
        self.ownership_handler().on_cursors_loaded(activation_id, group_count, start_indexes);
    }

    /// Distributes the messages of a journal entry again, because their Delivers were not settled before this worker
    /// took the bucket over. For messages that come from a backup, only missing conversations are created.
    pub fn replay_journal_entry(&mut self, entry: &pb::JournalEntry, now: Now) {
        let Some(channel_ref) = &entry.channel else { return };
        let channel_type = ChannelType(u8::try_from(channel_ref.r#type).unwrap_or(0));
        let mut channel = self.channels.get_or_insert(&channel_ref.id, channel_type, now.mono_ms);
        let is_queued = self.parts.distribution_handler().replay(&mut channel, entry, now);
        let Parts { conversations, permissions, queries, .. } = &mut self.parts;
        if is_queued && conversations.is_enabled() {
            Conversations::query(&mut channel, permissions, queries);
        }
    }

    /// Opens buckets whose journals have been read. Their messages are processed from now on.
    pub fn open_buckets(&mut self, activation_id: u64, buckets: &[u16]) {
        self.ownership_handler().open_buckets(activation_id, buckets);
    }

    /// Refuses the messages of these buckets until their activation opens them.
    pub fn on_journal_damaged(&mut self, activation_id: u64, buckets: &[u16]) {
        self.ownership_handler().on_journal_damaged(activation_id, buckets);
    }

    /// True once every owned bucket is open, except those that cannot be.
    pub fn are_all_buckets_open(&self) -> bool {
        self.parts.buckets.are_all_open()
    }

    /// True when nothing is left to do for the buckets that move in this step. When receivers move, no Deliver may be
    /// in flight (`unsettled_delivers`: Delivers that no push worker has settled). When buckets of this worker move,
    /// all their messages must be distributed and the cursors stored.
    pub fn can_move_buckets(&self, table: &Table, unsettled_delivers: usize) -> bool {
        let Parts { buckets, distribution, .. } = &self.parts;
        if distribution.blocks_receiver_move(unsettled_delivers) {
            return false;
        }
        if !table.is_pool_draining(CHANNEL_POOL) {
            return true;
        }
        let is_moving = |bucket: Bucket| table.is_bucket_moving(CHANNEL_POOL, bucket);
        buckets.can_release(is_moving)
            && !distribution.is_delivering(is_moving)
            && !self.channels.iter().any(|channel| channel.has_messages() && is_moving(channel.bucket))
    }

    /// True when the backlog of the push workers has to be taken back now.
    pub fn needs_recall(&self) -> bool {
        self.parts.distribution.needs_recall()
    }

    /// Keeps items that were taken back from the links, until they can be sent again.
    pub fn on_recalled(&mut self, items: Vec<RecalledItem>) {
        self.parts.distribution.on_recalled(items);
    }

    /// True when all recalled items are sent again.
    pub fn is_recall_done(&self) -> bool {
        self.parts.distribution.is_recall_done()
    }

    /// True when [`Self::unblock_all`] has more recalled items to send.
    pub fn can_resend_recalled(&self, output: &impl Output) -> bool {
        self.parts.distribution.can_resend_recalled(output)
    }

    /// Returns the scope of the save of cursors that must begin now, if any.
    pub fn take_due_cursor_save(&mut self, now: Now, is_appending: bool) -> Option<CursorScope> {
        self.parts.distribution.take_due_cursor_save(now, is_appending)
    }

    /// Returns cursors to save now. Call [`Self::mark_cursors_saved`] when they are stored.
    pub fn unsaved_cursors(&mut self, scope: CursorScope) -> Vec<pb::Cursor> {
        self.parts.buckets.unsaved_cursors(scope)
    }

    pub fn mark_cursors_saved(&mut self, cursors: &[pb::Cursor]) {
        self.parts.buckets.mark_cursors_saved(cursors);
    }

    /// True while a failed append waits for its retry.
    pub fn has_append_retries(&self) -> bool {
        self.parts.appends.has_retries()
    }

    /// True while more messages may be queued for distribution.
    pub fn has_capacity(&self) -> bool {
        self.parts.distribution.has_capacity()
    }

    /// Totals since the start.
    pub fn counts(&self) -> Counts {
        self.parts.counts
    }

    pub fn sizes(&self) -> Sizes {
        self.parts.distribution.sizes(self.channels.len())
    }

    /// Number of messages that are accepted and not distributed. A graceful stop waits for them.
    pub fn in_flight(&self) -> usize {
        self.channels.message_count() + self.parts.refusals.len() + self.sizes().delivering
    }

    /// Channel of the oldest message that is not delivered yet, and the time for which it has waited. Unit: ms.
    pub fn oldest_undelivered(&self, now: Now) -> Option<(&ChannelKey, u64)> {
        let queued =
            self.channels.busy().filter_map(|channel| Some((channel.outgoing.front()?.queued_ms, channel.index)));
        let (queued_ms, index) = queued.chain(self.parts.distribution.undelivered()).min()?;
        // A message without receivers does not keep its channel loaded.
        Some((&self.channels.get_if_loaded(index)?.key, now.mono_ms.saturating_sub(queued_ms)))
    }

    /// Returns the cached lists of receivers that an operator asks for.
    pub fn list_tags(&self, request: &TagsRequest, now: Now) -> TagsReply {
        list_tags(&self.channels, request, now)
    }
}
