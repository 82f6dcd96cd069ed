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
use wk_types::features::{LEVEL_CHAT_STATE, LEVEL_CONVERSATIONS};
use wk_types::{Bucket, ChannelType, Daemon, InstanceName, Pool};

use super::cluster::{apply_changes, read_transitions};
use super::list_change::ListChange;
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
    /// `conversation.on`.
    conversations_on: bool,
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
    /// Creates the tracker of `instance`.
    pub fn new(
        instance: InstanceName,
        cluster: C,
        table: NodeTableWatch,
        change_tracker: ChangeTracker,
        conversations_on: bool,
        bug: Option<InjectedBug>,
    ) -> Self {
        let bucket_locks = Bucket::all().map(|_| tokio::sync::Mutex::default()).collect();
        Self(Arc::new(Shared {
            instance,
            cluster,
            table,
            change_tracker,
            conversations_on,
            bug,
            bucket_locks,
            pending_buckets: Mutex::default(),
            wake: Notify::new(),
        }))
    }

    pub(super) fn cluster(&self) -> &C {
        &self.0.cluster
    }

    pub(super) fn conversations_on(&self) -> bool {
        self.0.conversations_on
    }

    /// Buckets that this worker owns.
    pub(super) fn owned_buckets(&self) -> BTreeSet<u16> {
        let table = self.0.table.get();
        let instance = self.0.instance;
        Bucket::all()
            .filter(|bucket| table.owner(instance.daemon, *bucket) == Some(instance.process_addr()))
            .map(Bucket::index)
            .collect()
    }

    /// The feature level of the cluster, which is known once there is a stream to it.
    ///
    /// # Errors
    /// The cluster cannot be reached by `deadline`.
    pub(super) async fn feature_level(&self, deadline: Instant) -> Result<u32, Status> {
        timeout_at(deadline, self.0.cluster.ready()).await.map_err(|_| timeout_error())?;
        Ok(self.0.cluster.feature_level())
    }

    /// Stores changes of one routing id, and the conversations that follow from them. The callback `on_applied` is
    /// called as soon as rows may have changed. For changes of members, these calls have the same order as the changes.
    ///
    /// # Errors
    /// The changes are refused, or not done in time. Pending updates are written later.
    pub async fn apply_list_change<F>(
        &self,
        mut commands: Vec<pb::Command>,
        on_applied: impl FnOnce(MemberChange) -> F,
    ) -> Result<u64, Status>
    where
        F: Future<Output = Result<(), Status>>,
    {
        let shared = &*self.0;
        let deadline = Instant::now() + CONTROL_DEADLINE;
        let bucket = Bucket::for_key(strip_cmd_suffix(routing_id(&commands)?));
        let guard = shared.change_tracker.begin(&shared.table, shared.instance, bucket)?;
        let list_change = ListChange::from_commands(&commands);
        let friends: Vec<_> = commands.iter().filter_map(rules::friends_update).collect();
        if list_change.is_none() && friends.is_empty() {
            let result = propose_with_retry(&shared.cluster, commands, deadline).await;
            on_applied(MemberChange::Unchanged).await?;
            return result;
        }
        let level = self.feature_level(deadline).await?;
        let _lock = self.lock_and_flush(guard, bucket, deadline).await?;
        let (updates, member_change) = match list_change {
            Some(list_change) => self.plan(&list_change, level).await?,
            None if !shared.conversations_on || level < LEVEL_CONVERSATIONS => Default::default(),
            None => (friends, MemberChange::Unchanged),
        };
        // The cluster may have expired the earlier members. Clearing our updates would also clear their removal.
        if updates.iter().any(enters_temp_channel) {
            self.flush_stored(&[bucket.index()], deadline).await?;
        }
        let routing_id = routing_id(&commands)?.to_owned();
        let to_command = |change| pb::Command { routing_id: routing_id.clone(), change: Some(change) };
        if shared.bug != Some(InjectedBug::NoPendingUpdate) {
            commands.extend(updates.iter().cloned().map(Change::AddPendingUpdate).map(to_command));
        }
        // Only messages from before the change need its position.
        if let MemberChange::Known(change) = &member_change
            && level >= LEVEL_CHAT_STATE
            && (change.last_seq, change.last_command_seq) != (0, 0)
        {
            commands.push(to_command(Change::RecordMemberChange(change.clone())));
        }
        shared.pending_buckets.lock().insert(bucket.index());
        let _wake_on_drop = WakeOnDrop(shared, bucket);
        let result = propose_with_retry(&shared.cluster, commands, deadline).await;
        // After a failure, it is unknown what was applied.
        let is_known = result.is_ok() || member_change == MemberChange::Unchanged;
        on_applied(if is_known { member_change } else { MemberChange::Unknown }).await?;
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
        if has_pending && self.0.cluster.feature_level() >= LEVEL_CONVERSATIONS {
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

    /// Finds the effects of a change on conversations and receivers, before the lists change.
    async fn plan(
        &self,
        change: &ListChange<'_>,
        level: u32,
    ) -> Result<(Vec<pb::AddPendingUpdate>, MemberChange), Status> {
        let transitions = read_transitions(&self.0.cluster, change).await.map_err(|err| to_status(&err))?;
        let member_change = match transitions.member_change() {
            Some(change) => MemberChange::Known(change),
            None => MemberChange::Unchanged,
        };
        Ok((transitions.pending_updates(self.0.conversations_on, level), member_change))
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
            for records in pool_records.chunk_by(|a, b| a.index == b.index && channel_of(a) == channel_of(b)) {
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
        let shared = &*self.0;
        let deadline = Instant::now() + CONTROL_DEADLINE;
        let pending_buckets: Vec<u16> = shared.pending_buckets.lock().iter().copied().collect();
        if pending_buckets.is_empty() {
            return false;
        }
        if !self.feature_level(deadline).await.is_ok_and(|level| level >= LEVEL_CONVERSATIONS) {
            return true;
        }
        // Skip a bucket that is about to move, because its next owner writes the pending updates. Skip a bucket with a
        // list change in progress, because that change writes them. Waiting here would let one slow change hold up all
        // buckets.
        let mut locked = Vec::new();
        for bucket_index in pending_buckets {
            if let Some(bucket) = Bucket::from_index(bucket_index)
                && let Ok(guard) = shared.change_tracker.begin(&shared.table, shared.instance, bucket)
                && let Some(lock) = shared.bucket_locks.get(usize::from(bucket_index))
                && let Ok(lock) = lock.try_lock()
            {
                locked.push((bucket_index, guard, lock));
            }
        }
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

fn enters_temp_channel(update: &pb::AddPendingUpdate) -> bool {
    update.merge_mode() == pb::MergeMode::Enter
        && update.channel.as_ref().is_some_and(|channel| rules::channel_type(channel) == ChannelType::TEMP)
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
