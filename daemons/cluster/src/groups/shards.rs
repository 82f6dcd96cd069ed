//! Raft groups of this node, by bucket and shard.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use wk_cluster_state::cluster::members::Members;
use wk_cluster_state::cluster::state_machine::{ClusterLayout, ClusterState};
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::group::{GroupPlacement, channel_group_id, shard_of_group, slot_group_id};
use wk_cluster_state::messages::ChannelStateMachine;
use wk_cluster_state::messages::changes::LastChangeTime;
use wk_cluster_state::messages::expiry_index::ExpirySchedule;
use wk_cluster_state::messages::newest_id::NewestIdTracker;
use wk_cluster_state::messages::reclaim::{Reclaimer, stored_bytes};
use wk_cluster_state::messages::restore_gap::RestoreHistory;
use wk_cluster_state::metadata::MetadataStateMachine;
use wk_os::clock::unix_ms;
use wk_raft::{CommittedMembers, Group, GroupError, Groups, OpenError, StateMachine};
use wk_store::{DataDb, GroupId, StoreError, abort_process};
use wk_types::features::{LEVEL_CHAT_STATE, LEVEL_EXPIRY};
use wk_types::{Bucket, NodeId};

use super::append::ChannelGroup;
use super::conditions::Conditions;
use super::versions::CommandVersions;
use crate::limits::{OPEN_CONCURRENCY, STARTUP_ELECTION_TIMEOUT};
use crate::metrics::Metrics;

/// The groups of a node could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenGroupError {
    #[error("open group {group}")]
    Open {
        group: GroupId,
        #[source]
        source: OpenError,
    },
    /// The group could not get its first members, or has no leader.
    #[error("start group {group}")]
    Start {
        group: GroupId,
        #[source]
        source: GroupError,
    },
}

/// Everything needed to open the groups.
#[derive(Debug, Clone)]
pub struct GroupContext {
    pub groups: Groups,
    pub db: DataDb,
    /// First members of a new group. Empty: the leader of the group will add this node.
    pub initial_members: Vec<NodeId>,
    pub metrics: Metrics,
    /// Layout and members of the cluster.
    pub cluster_state: ClusterState,
    /// See [`wk_config::ProtectionRecord::enforced_expire`].
    pub enforced_expire: bool,
    /// Number of `chan` rows that each channel group caches.
    pub cache_rows_max: usize,
    /// Runs the tasks of channel groups.
    pub tasks: TaskTracker,
    /// Stops these tasks.
    pub stop: CancellationToken,
}

#[derive(Debug)]
struct Inner {
    context: GroupContext,
    versions: CommandVersions,
    layout: ClusterLayout,
    slot_groups: Vec<OnceLock<Group>>,
    channel_groups: Vec<Arc<ChannelGroup>>,
    newest_id: NewestIdTracker,
    reclaimer: Reclaimer,
    content_epoch: AtomicU64,
    last_change: LastChangeTime,
    expiry_schedule: ExpirySchedule,
    conditions: Conditions,
    /// Counts the reads that began since the last deletion of a replica.
    readers: Mutex<TaskTracker>,
}

/// Groups of this node, by shard. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Shards {
    inner: Arc<Inner>,
}

/// Opens a group, and creates it if it is new. If there are no other nodes, it also waits until this node leads the
/// group. Otherwise any member may lead it.
pub async fn open_group(
    context: &GroupContext,
    id: GroupId,
    machine: Box<dyn StateMachine>,
) -> Result<Group, OpenGroupError> {
    let group = context.groups.open(id, machine).await.map_err(|source| OpenGroupError::Open { group: id, source })?;
    if context.initial_members.is_empty() {
        return Ok(group);
    }
    let start_error = |source| OpenGroupError::Start { group: id, source };
    match group.initialize(&context.initial_members).await {
        Ok(()) | Err(GroupError::AlreadyInitialized) => {}
        Err(source) => return Err(start_error(source)),
    }
    if context.cluster_state.members().serving_node().is_none() {
        group.wait_for_leadership(STARTUP_ELECTION_TIMEOUT).await.map_err(start_error)?;
    }
    Ok(group)
}

impl Shards {
    /// Creates the groups of a layout. None of them is open yet.
    pub fn new(context: GroupContext, layout: ClusterLayout) -> Self {
        let shard_count = layout.shard_count;
        let versions =
            CommandVersions { cluster_state: context.cluster_state.clone(), enforced_expire: context.enforced_expire };
        let mut channel_groups = Vec::with_capacity(shard_count.into());
        for shard in 0..shard_count {
            let placement = GroupPlacement { group: channel_group_id(shard), shard, shard_count };
            channel_groups.push(Arc::new(ChannelGroup::new(placement, context.metrics.clone(), versions.clone())));
        }
        let slot_groups = (0..shard_count).map(|_| OnceLock::new()).collect();
        let newest_id = NewestIdTracker::default();
        let content_epoch = AtomicU64::new(0);
        let last_change = LastChangeTime::default();
        // Changes of an earlier process are not known.
        last_change.record(unix_ms());
        let reclaimer = Reclaimer::new(
            context.metrics.retention.reclaimable_bytes.clone(),
            context.metrics.retention.rewritten_bytes.clone(),
        );
        Self {
            inner: Arc::new(Inner {
                context,
                versions,
                layout,
                slot_groups,
                channel_groups,
                newest_id,
                reclaimer,
                content_epoch,
                last_change,
                expiry_schedule: ExpirySchedule::default(),
                conditions: Conditions::new(shard_count),
                readers: Mutex::default(),
            }),
        }
    }

    /// Frees the disk space of the messages that the groups remove.
    pub fn reclaimer(&self) -> &Reclaimer {
        &self.inner.reclaimer
    }

    pub fn last_change(&self) -> &LastChangeTime {
        &self.inner.last_change
    }

    pub fn expiry_schedule(&self) -> &ExpirySchedule {
        &self.inner.expiry_schedule
    }

    pub fn conditions(&self) -> &Conditions {
        &self.inner.conditions
    }

    /// Whether a group belongs to a shard without a quorum, for which nothing should wait.
    pub fn is_stopped(&self, group: GroupId) -> bool {
        wk_cluster_state::group::shard_of_group(group).is_some_and(|shard| self.conditions().is_stopped(shard))
    }

    pub fn layout(&self) -> &ClusterLayout {
        &self.inner.layout
    }

    /// Features in use, see [`ClusterState::feature_level`].
    pub fn feature_level(&self) -> u32 {
        self.inner.context.cluster_state.feature_level()
    }

    /// See [`CommandVersions::upgrade`].
    pub fn upgrade_command(&self, command: Bytes) -> Bytes {
        self.inner.versions.upgrade(command)
    }

    /// See [`GroupContext::enforced_expire`].
    pub fn enforced_expire(&self) -> bool {
        self.inner.context.enforced_expire
    }

    /// Whether expired messages are deleted.
    pub fn enforces_expiry(&self) -> bool {
        self.feature_level() >= if self.enforced_expire() { LEVEL_CHAT_STATE } else { LEVEL_EXPIRY }
    }

    /// Layout and members of the cluster.
    pub fn cluster_state(&self) -> &ClusterState {
        &self.inner.context.cluster_state
    }

    pub fn shard_count(&self) -> u16 {
        self.inner.layout.shard_count
    }

    pub fn db(&self) -> &DataDb {
        &self.inner.context.db
    }

    /// Newest message id of all channel groups.
    pub fn newest_id(&self) -> &NewestIdTracker {
        &self.inner.newest_id
    }

    /// Largest [`RestoreHistory::content_epoch`] of the channel groups, as read by the last
    /// [`Self::refresh_content_epoch`].
    pub fn content_epoch(&self) -> u64 {
        self.inner.content_epoch.load(Ordering::Relaxed)
    }

    /// Reads the restores of the channel groups again. Data copied from another node may contain newer ones.
    pub fn refresh_content_epoch(&self) -> Result<(), StoreError> {
        for channel_group in self.channel_groups() {
            let epoch = RestoreHistory::load(self.db(), channel_group.placement().group)?.content_epoch();
            self.raise_content_epoch(epoch);
        }
        Ok(())
    }

    pub fn raise_content_epoch(&self, epoch: u64) {
        self.inner.content_epoch.fetch_max(epoch, Ordering::Relaxed);
    }

    pub fn groups(&self) -> &Groups {
        &self.inner.context.groups
    }

    /// Opens all slot groups.
    ///
    /// # Errors
    /// The first failure.
    pub async fn open_slot_groups(&self) -> Result<(), OpenGroupError> {
        let mut opening = stream::iter(0..self.shard_count())
            .map(|shard| self.open_slot_group(shard))
            .buffer_unordered(OPEN_CONCURRENCY);
        while let Some(result) = opening.next().await {
            result?;
        }
        Ok(())
    }

    async fn open_slot_group(&self, shard: u16) -> Result<(), OpenGroupError> {
        let context = &self.inner.context;
        let placement = GroupPlacement { group: slot_group_id(shard), shard, shard_count: self.shard_count() };
        let machine = MetadataStateMachine::new(placement, context.db.clone(), context.metrics.slot_apply.clone());
        let group = open_group(context, placement.group, Box::new(machine)).await?;
        group.delay_commit_notices();
        if let Some(cell) = self.inner.slot_groups.get(usize::from(shard)) {
            // The result is ignored: a group can only be opened once, so a second attempt has failed above.
            drop(cell.set(group));
        }
        Ok(())
    }

    /// Opens the channel groups that are listed in `groups_with_data`.
    ///
    /// # Errors
    /// The first failure.
    pub async fn open_channel_groups(&self, groups_with_data: &[GroupId]) -> Result<(), OpenGroupError> {
        let selected = self
            .inner
            .channel_groups
            .iter()
            .filter(|channel_group| groups_with_data.contains(&channel_group.placement().group));
        let claimed: Vec<_> = selected.filter(|channel_group| channel_group.try_mark_started()).cloned().collect();
        let mut opening = stream::iter(claimed)
            .map(|channel_group| self.open_channel_group(channel_group))
            .buffer_unordered(OPEN_CONCURRENCY);
        while let Some(result) = opening.next().await {
            let (channel_group, group) = result?;
            self.spawn_queue(channel_group, group);
        }
        Ok(())
    }

    /// Runs the queue of an open group on the thread of the group.
    fn spawn_queue(&self, channel_group: Arc<ChannelGroup>, group: Group) {
        // Each group has its own token, so that groups on different threads do not compete for one lock.
        let runtime = group.runtime().clone();
        let stop = self.inner.context.stop.child_token();
        if channel_group.attach(group) {
            self.inner.context.tasks.spawn_on(channel_group.run(stop), &runtime);
        }
    }

    async fn open_channel_group(
        &self,
        channel_group: Arc<ChannelGroup>,
    ) -> Result<(Arc<ChannelGroup>, Group), OpenGroupError> {
        let context = &self.inner.context;
        let placement = channel_group.placement();
        let journal_head = channel_group.journal_head().clone();
        let newest_id = self.inner.newest_id.clone();
        let metrics = context.metrics.channel_apply.clone();
        let machine = ChannelStateMachine::new(
            placement,
            context.db.clone(),
            context.cache_rows_max,
            journal_head,
            newest_id,
            metrics,
        )
        .with_change_head(channel_group.change_head().clone())
        .with_observers(self.reclaimer().clone(), self.last_change().clone(), self.expiry_schedule().clone());
        let group = match context.cluster_state.members().replication() {
            // The group exists on other nodes, even if the node that created the cluster has no trace of it.
            Some(_) => {
                let context = GroupContext { initial_members: Vec::new(), ..context.clone() };
                open_group(&context, placement.group, Box::new(machine)).await?
            }
            None => open_group(context, placement.group, Box::new(machine)).await?,
        };
        Ok((channel_group, group))
    }

    /// Whether the messages of a shard can be read on this node. Call [`Shards::pin_replicas`] first.
    pub fn can_read(&self, members: &Members, shard: u16) -> bool {
        let local_id = self.groups().node();
        let id = channel_group_id(shard);
        if members.replication().is_none() {
            return true;
        }
        let Some(channel_group) = self.channel_group_at(shard.into()) else { return false };
        let is_current = channel_group.is_in_sync() && members.keeps(local_id, id);
        channel_group.raft_group().is_some() && (is_current || members.preferred_leader(id) == Some(local_id))
    }

    /// Keeps the rows of all replicas that are open now, until the result is dropped.
    pub fn pin_replicas(&self) -> TaskTrackerToken {
        self.inner.readers.lock().token()
    }

    /// Deletes the local replica of a channel group, after the reads that may use it, unless this node is needed in the
    /// group again. `members`: committed members of the group without this node.
    pub async fn delete_replica(&self, shard: u16, members: &CommittedMembers, stop: &CancellationToken) {
        let Some(channel_group) = self.channel_group_at(shard.into()) else { return };
        // A newer entry in the local log may have added this node again.
        let is_surplus = |group: &Group| !self.keeps(channel_group) && group.membership_index() <= members.index;
        let Some(group) = channel_group.raft_group().filter(is_surplus) else { return };
        channel_group.detach();
        let earlier_readers = std::mem::take(&mut *self.inner.readers.lock());
        earlier_readers.close();
        if stop.run_until_cancelled(earlier_readers.wait()).await.is_none() || !is_surplus(&group) {
            return self.spawn_queue(Arc::clone(channel_group), group);
        }
        let buckets = channel_group.placement().buckets();
        let sizes: Vec<_> = buckets.map(|bucket| (bucket, stored_bytes(self.db(), bucket, bucket))).collect();
        if let Err(error) = self.groups().delete(group.id(), members).await {
            // The next start finishes the deletion.
            abort_process(&error);
        }
        let bytes: u64 = sizes.iter().map(|(_, bytes)| bytes).sum();
        tracing::info!(shard, bytes, "deleted the messages of a shard that other nodes keep");
        for (bucket, bytes) in sizes {
            self.reclaimer().add_garbage(bucket, bytes);
        }
        channel_group.reset(&RequestRefusal::no_leader());
    }

    /// Voters of a group, as its local replica knows them. `None`: there is no such replica.
    pub fn local_voters(&self, id: GroupId) -> Option<Vec<wk_types::NodeId>> {
        self.groups().get(id).map(|group| group.voters())
    }

    /// A slot or channel group, without the lock that [`Groups::get`] takes. `None`: it is not open.
    pub fn shard_group(&self, id: GroupId) -> Option<Group> {
        let shard = shard_of_group(id)?;
        if id == slot_group_id(shard) {
            self.inner.slot_groups.get(usize::from(shard))?.get().cloned()
        } else {
            self.channel_group_at(shard.into())?.raft_group()
        }
    }

    /// Whether this node leads a slot or channel group with a valid lease.
    pub fn has_lease(&self, id: GroupId) -> bool {
        self.shard_group(id).is_some_and(|group| group.lease_read_index().is_some())
    }

    /// Slot group of a bucket.
    ///
    /// # Errors
    /// The group is not open yet.
    pub fn slot_group(&self, bucket: Bucket) -> Result<&Group, RequestRefusal> {
        let shard = self.inner.layout.shard_of(bucket.index());
        let group = self.inner.slot_groups.get(usize::from(shard)).and_then(OnceLock::get);
        group.ok_or_else(|| RequestRefusal::not_ready("slot group is not open"))
    }

    /// Channel group of a bucket. It may not be open yet.
    ///
    /// # Panics
    /// Never: a layout has a channel group for every shard.
    pub fn channel_group(&self, bucket: Bucket) -> &Arc<ChannelGroup> {
        let shard = self.inner.layout.shard_of(bucket.index());
        self.inner.channel_groups.get(usize::from(shard)).expect("a layout has a channel group for every shard")
    }

    /// Channel group of a shard. `None`: there is no such shard. The number comes from a request, so it may be invalid.
    pub fn channel_group_at(&self, shard: u32) -> Option<&Arc<ChannelGroup>> {
        self.inner.channel_groups.get(usize::try_from(shard).ok()?)
    }

    pub fn channel_groups(&self) -> &[Arc<ChannelGroup>] {
        &self.inner.channel_groups
    }

    /// Channel group of a bucket. If it is not open, this starts to open it, and requests wait in its queue.
    #[must_use]
    pub fn started_channel_group(&self, bucket: Bucket) -> &Arc<ChannelGroup> {
        let channel_group = self.channel_group(bucket);
        self.start_opening(channel_group);
        channel_group
    }

    /// Starts to open a channel group, unless this has already begun, or this node does not keep the group.
    pub fn start_opening(&self, channel_group: &Arc<ChannelGroup>) {
        if channel_group.is_started() || !self.keeps(channel_group) || !channel_group.try_mark_started() {
            return;
        }
        let this = self.clone();
        let channel_group = Arc::clone(channel_group);
        self.inner.context.tasks.spawn(async move {
            match this.open_channel_group(Arc::clone(&channel_group)).await {
                Ok((channel_group, group)) => this.spawn_queue(channel_group, group),
                Err(error) => {
                    tracing::error!(
                        group = channel_group.placement().group.0,
                        err = wk_os::error::error_chain(&error),
                        "channel group cannot be opened"
                    );
                    channel_group.reset(&RequestRefusal::not_ready("channel group cannot be opened"));
                }
            }
        });
    }

    /// Whether this node should have a replica of a channel group.
    pub fn keeps(&self, channel_group: &ChannelGroup) -> bool {
        self.cluster_state().members().keeps(self.groups().node(), channel_group.placement().group)
    }

    /// Waits until a channel group is open. Starts to open it if necessary.
    ///
    /// # Errors
    /// This node does not keep the group, or it did not open in time.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn wait_until_open(&self, channel_group: &Arc<ChannelGroup>) -> Result<Group, RequestRefusal> {
        if !self.keeps(channel_group) {
            return channel_group.raft_group().ok_or_else(RequestRefusal::no_leader);
        }
        self.start_opening(channel_group);
        match tokio::time::timeout(STARTUP_ELECTION_TIMEOUT, channel_group.wait_open()).await {
            Ok(group) => Ok(group),
            Err(_) => Err(RequestRefusal::not_ready("channel group is not open")),
        }
    }
}
