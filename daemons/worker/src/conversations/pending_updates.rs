//! Applies changes of lists, one at a time in each bucket. After each change, writes the conversation changes that
//! follow from it. Until they are written, they are *pending*.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{MutexGuard, Notify};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout_at};
use tonic::Status;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_proto::cluster::v1::command::Change;
use wk_rpc::limits::CONTROL_DEADLINE;
use wk_rpc::status::with_code;
use wk_rpc::{ClusterDataClient, NodeTableWatch};
use wk_types::channel::strip_cmd_suffix;
use wk_types::features::{LEVEL_CONVERSATIONS, LEVEL_MESSAGE_CHANGES};
use wk_types::{Bucket, ChannelType, Daemon, InstanceName, Pool};

use super::cluster::{apply_changes, are_members, read_last_seqs};
use super::rules;
use crate::changes::members::MemberChange;
use crate::changes::tracker::{ChangeGuard, ChangeTracker};
use crate::changes::{RETRY_DELAY, propose_with_retry, routing_id, to_status};
use crate::cluster_client::ClusterClient;
use crate::fault::InjectedBug;
use crate::limits::{PENDING_POLL_INTERVAL, PENDING_RETRY_DELAY};

/// Carries out the list changes of a pool, and knows which buckets still have pending conversation changes. Cheap to
/// clone.
#[derive(Debug)]
pub struct PendingUpdates<C = ClusterDataClient>(Arc<Shared<C>>);

impl<C> Clone for PendingUpdates<C> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

#[derive(Debug)]
struct Shared<C> {
    instance: InstanceName,
    cluster: C,
    table: NodeTableWatch,
    change_tracker: ChangeTracker,
    /// Value of `conversation.on`.
    enabled: bool,
    bug: Option<InjectedBug>,
    /// Lock of each bucket. It is held while lists of the bucket change, until the pending updates are written.
    bucket_locks: Vec<tokio::sync::Mutex<()>>,
    /// Buckets that may have pending updates: newly owned ones, and those with an unfinished change.
    pending_buckets: Mutex<BTreeSet<u16>>,
    /// Signals an unfinished change.
    wake: Notify,
}

/// Lock on a bucket: no other change of its lists is in progress.
#[derive(Debug)]
pub(super) struct BucketGuard<'a> {
    _change: ChangeGuard,
    _lock: MutexGuard<'a, ()>,
}

/// Wakes [`PendingUpdates::run`] when a change ends before its conversations are written.
struct WakeOnDrop<'a, C>(&'a Shared<C>, Bucket);

impl<C> Drop for WakeOnDrop<'_, C> {
    fn drop(&mut self) {
        if self.0.pending_buckets.lock().contains(&self.1.index()) {
            self.0.wake.notify_one();
        }
    }
}

impl<C: ClusterClient> PendingUpdates<C> {
    /// Creates the tracker of `instance`. `enabled`: changes of lists also change conversations.
    pub fn new(
        instance: InstanceName,
        cluster: C,
        table: NodeTableWatch,
        change_tracker: ChangeTracker,
        enabled: bool,
        bug: Option<InjectedBug>,
    ) -> Self {
        let bucket_locks = Bucket::all().map(|_| tokio::sync::Mutex::default()).collect();
        Self(Arc::new(Shared {
            instance,
            cluster,
            table,
            change_tracker,
            enabled,
            bug,
            bucket_locks,
            pending_buckets: Mutex::default(),
            wake: Notify::new(),
        }))
    }

    pub(super) fn cluster(&self) -> &C {
        &self.0.cluster
    }

    /// Buckets that this worker owns.
    pub(super) fn owned_buckets(&self) -> BTreeSet<u16> {
        let (table, instance) = (self.0.table.get(), self.0.instance);
        Bucket::all()
            .filter(|bucket| table.owner(instance.daemon, *bucket) == Some(instance.process_addr()))
            .map(Bucket::index)
            .collect()
    }

    /// True when changes of lists also change conversations: the configuration and the cluster allow it.
    ///
    /// # Errors
    /// The cluster cannot be reached by `deadline`.
    pub(super) async fn is_enabled(&self, deadline: Instant) -> Result<bool, Status> {
        if !self.0.enabled {
            return Ok(false);
        }
        // The feature level of the cluster is known once there is a stream to it.
        timeout_at(deadline, self.0.cluster.ready()).await.map_err(|_| timeout_error())?;
        Ok(self.0.cluster.feature_level() >= LEVEL_CONVERSATIONS)
    }

    /// Stores changes of one routing id, and the conversations that follow from them. The callback `on_applied` is
    /// called as soon as rows may have changed. For changes of members, these calls have the same order as the changes.
    /// The argument is false after a failure: then it is unknown what was applied, so cached rows must be dropped.
    ///
    /// # Errors
    /// The changes are refused, or not done in time. Pending updates are written later.
    pub async fn apply_list_change<F>(
        &self,
        mut commands: Vec<pb::Command>,
        on_applied: impl FnOnce(bool) -> F,
    ) -> Result<u64, Status>
    where
        F: Future<Output = Result<(), Status>>,
    {
        let (shared, deadline) = (&*self.0, Instant::now() + CONTROL_DEADLINE);
        let bucket = Bucket::for_key(strip_cmd_suffix(routing_id(&commands)?));
        let guard = shared.change_tracker.begin(&shared.table, shared.instance, bucket)?;
        let mut updates = rules::pending_updates(&commands);
        if updates.is_empty() || !self.is_enabled(deadline).await? {
            let _lock = match MemberChange::from_commands(&commands) {
                MemberChange::Unchanged => None,
                _ => Some(timeout_at(deadline, self.lock(bucket)).await.map_err(|_| timeout_error())?),
            };
            let result = propose_with_retry(&shared.cluster, commands, deadline).await;
            on_applied(result.is_ok()).await?;
            return result;
        }
        let _lock = self.lock_and_flush(guard, bucket, deadline).await?;
        self.fill_last_seqs(&mut updates).await?;
        if shared.cluster.feature_level() >= LEVEL_MESSAGE_CHANGES {
            updates = self.adapt_for_read_receipts(updates).await?;
        }
        if shared.bug != Some(InjectedBug::NoPendingUpdate) {
            let to_command = |update: &pb::AddPendingUpdate| pb::Command {
                routing_id: channel_id(update).to_owned(),
                change: Some(Change::AddPendingUpdate(update.clone())),
            };
            commands.extend(updates.iter().map(to_command));
        }
        shared.pending_buckets.lock().insert(bucket.index());
        let _wake_on_drop = WakeOnDrop(shared, bucket);
        let result = propose_with_retry(&shared.cluster, commands, deadline).await;
        on_applied(result.is_ok()).await?;
        let raft_index = result?;
        self.write_updates(&updates, raft_index, deadline).await?;
        shared.pending_buckets.lock().remove(&bucket.index());
        Ok(raft_index)
    }

    /// Waits for the lock on a bucket, then writes its pending updates.
    pub(super) async fn lock_and_flush(
        &self,
        guard: ChangeGuard,
        bucket: Bucket,
        deadline: Instant,
    ) -> Result<BucketGuard<'_>, Status> {
        let lock = timeout_at(deadline, self.lock(bucket)).await.map_err(|_| timeout_error())?;
        let has_pending = self.0.pending_buckets.lock().contains(&bucket.index());
        if has_pending {
            self.flush_stored(&[bucket.index()], deadline).await?;
            self.0.pending_buckets.lock().remove(&bucket.index());
        }
        Ok(BucketGuard { _change: guard, _lock: lock })
    }

    /// Locks a bucket for a change that the caller makes itself.
    pub(super) async fn begin_change(&self, bucket: Bucket, deadline: Instant) -> Result<BucketGuard<'_>, Status> {
        let guard = self.0.change_tracker.begin(&self.0.table, self.0.instance, bucket)?;
        self.lock_and_flush(guard, bucket, deadline).await
    }

    async fn lock(&self, bucket: Bucket) -> MutexGuard<'_, ()> {
        match self.0.bucket_locks.get(usize::from(bucket.index())) {
            Some(mutex) => mutex.lock().await,
            // INVARIANT: there is one lock for each bucket.
            None => std::future::pending().await,
        }
    }

    /// Fills in the last sequences of the channels.
    async fn fill_last_seqs(&self, updates: &mut [pb::AddPendingUpdate]) -> Result<(), Status> {
        for update in updates {
            let Some(channel) =
                update.channel.as_ref().filter(|channel| rules::channel_type(channel) != ChannelType::PERSON)
            else {
                continue;
            };
            let seqs =
                read_last_seqs(&self.0.cluster, std::slice::from_ref(channel)).await.map_err(|err| to_status(&err))?;
            (update.last_seq, update.last_command_seq) = seqs.first().copied().unwrap_or_default();
        }
        Ok(())
    }

    /// Applies [`rules::adapt_for_read_receipts`]. Call it before the lists change.
    async fn adapt_for_read_receipts(
        &self,
        updates: Vec<pb::AddPendingUpdate>,
    ) -> Result<Vec<pb::AddPendingUpdate>, Status> {
        let mut converted = Vec::with_capacity(updates.len());
        for update in updates {
            let added = if update.merge_mode() == pb::MergeMode::Join { &update.uids[..] } else { &[] };
            let is_member =
                are_members(&self.0.cluster, update.channel.as_ref(), added).await.map_err(|err| to_status(&err))?;
            converted.extend(rules::adapt_for_read_receipts(update, &is_member));
        }
        Ok(converted)
    }

    /// Writes the conversation changes that were stored as pending under one index, then removes the records of them.
    async fn write_updates(
        &self,
        updates: &[pb::AddPendingUpdate],
        raft_index: u64,
        deadline: Instant,
    ) -> Result<(), Status> {
        let commands: Vec<pb::Command> = updates.iter().flat_map(rules::to_commands).collect();
        apply_changes(&self.0.cluster, &commands, deadline).await?;
        let Some(update) = updates.first() else { return Ok(()) };
        let clear =
            Change::ClearPendingUpdates(pb::ClearPendingUpdates { channel: update.channel.clone(), index: raft_index });
        propose_with_retry(
            &self.0.cluster,
            vec![pb::Command { routing_id: channel_id(update).to_owned(), change: Some(clear) }],
            deadline,
        )
        .await
        .map(drop)
    }

    /// Writes the pending updates that the cluster has stored for these buckets.
    async fn flush_stored(&self, buckets: &[u16], deadline: Instant) -> Result<(), Status> {
        loop {
            let result = self.0.cluster.pending_updates(buckets.iter().copied().map(u32::from).collect()).await;
            let found = result.map_err(|err| to_status(&err))?;
            let pool_records: Vec<&pb::PendingUpdate> =
                found.updates.iter().filter(|record| self.is_for_this_pool(record)).collect();
            // The records of one entry are removed together.
            let same_entry =
                |a: &&pb::PendingUpdate, b: &&pb::PendingUpdate| a.index == b.index && channel_of(a) == channel_of(b);
            for records in pool_records.chunk_by(same_entry) {
                let updates: Vec<pb::AddPendingUpdate> =
                    records.iter().filter_map(|record| record.update.clone()).collect();
                self.write_updates(&updates, records.first().map_or(0, |record| record.index), deadline).await?;
            }
            if !found.more {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(timeout_error());
            }
            if pool_records.is_empty() {
                // The response is full of records that belong to the other pool. Wait until it has written their
                // changes.
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Lists of users belong to the user worker, all others to the channel worker.
    fn is_for_this_pool(&self, record: &pb::PendingUpdate) -> bool {
        let is_person = channel_of(record).is_some_and(|channel| rules::channel_type(channel) == ChannelType::PERSON);
        is_person == (self.0.instance.daemon == Daemon::Worker(Pool::User))
    }

    /// Writes the pending updates of gained buckets and unfinished changes. Runs until it is dropped.
    pub async fn run(self) {
        let mut table = self.0.table.clone();
        let mut owned = self.refresh_owned(&BTreeSet::new());
        let mut poll_interval = interval(PENDING_POLL_INTERVAL);
        poll_interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let should_retry = self.flush_pending().await;
            // Cancel safe: these futures only wake the loop, and the next round reads the current state.
            tokio::select! {
                _ = table.changed() => owned = self.refresh_owned(&owned),
                () = self.0.wake.notified() => {}
                () = sleep(PENDING_RETRY_DELAY), if should_retry => {}
                // The cluster adds pending updates when temporary channels expire, so poll all buckets from time to
                // time.
                _ = poll_interval.tick() => self.0.pending_buckets.lock().extend(&owned),
            }
        }
    }

    /// Adds newly owned buckets to `pending_buckets`. Returns all owned ones.
    fn refresh_owned(&self, previous: &BTreeSet<u16>) -> BTreeSet<u16> {
        let owned = self.owned_buckets();
        let mut pending_buckets = self.0.pending_buckets.lock();
        pending_buckets.extend(owned.difference(previous));
        pending_buckets.retain(|bucket| owned.contains(bucket));
        owned
    }

    /// Writes the updates of `pending_buckets`. Returns true when this has to be retried.
    async fn flush_pending(&self) -> bool {
        let (shared, deadline) = (&*self.0, Instant::now() + CONTROL_DEADLINE);
        let pending_buckets: Vec<u16> = shared.pending_buckets.lock().iter().copied().collect();
        if !shared.enabled || pending_buckets.is_empty() {
            return false;
        }
        if !self.is_enabled(deadline).await.unwrap_or(false) {
            return true;
        }
        // Skip a bucket that is about to move, because its next owner writes the pending updates. Skip a bucket with a
        // list change in progress, because that change writes them. Waiting here would let one slow change hold up all
        // buckets.
        let try_lock = |bucket_index: u16| {
            let guard =
                shared.change_tracker.begin(&shared.table, shared.instance, Bucket::from_index(bucket_index)?).ok()?;
            Some((bucket_index, guard, shared.bucket_locks.get(usize::from(bucket_index))?.try_lock().ok()?))
        };
        let locked: Vec<_> = pending_buckets.into_iter().filter_map(try_lock).collect();
        let buckets: Vec<u16> = locked.iter().map(|(bucket_index, ..)| *bucket_index).collect();
        if buckets.is_empty() {
            return true;
        }
        if let Err(err) = self.flush_stored(&buckets, deadline).await {
            tracing::debug!(%err, "pending conversation changes could not be written yet");
            return true;
        }
        let mut pending_buckets = shared.pending_buckets.lock();
        for bucket in &buckets {
            pending_buckets.remove(bucket);
        }
        !pending_buckets.is_empty()
    }
}

fn channel_of(record: &pb::PendingUpdate) -> Option<&pb::ChannelRef> {
    record.update.as_ref()?.channel.as_ref()
}

fn channel_id(update: &pb::AddPendingUpdate) -> &str {
    update.channel.as_ref().map_or("", |channel| &channel.id)
}

fn timeout_error() -> Status {
    with_code(Code::NotReady, "the change has to wait for too long")
}
