//! Raft groups of this node, by bucket and shard.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use futures_util::{StreamExt, stream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_raft::{Group, GroupError, Groups, OpenError, StateMachine};
use wk_rpc::clock::unix_ms;
use wk_store::{DataDb, GroupId, StoreError};
use wk_types::{Bucket, NodeId};

use super::machine::{Layout, SharedLayout};
use super::{channel_group, slot_group};
use crate::append::ChannelGroup;
use crate::channel::ChannelMachine;
use crate::channel::changes::LastChange;
use crate::channel::gap::Restores;
use crate::error::Refusal;
use crate::ids::Newest;
use crate::limits::{LEADER_DEADLINE, OPEN_AT_ONCE};
use crate::metrics::Metrics;
use crate::node::GroupPlace;
use crate::retention::Reclaim;
use crate::shard::ShardMachine;

/// The groups of a node could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum GroupsError {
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
pub struct GroupParts {
    pub groups: Groups,
    pub db: DataDb,
    /// First members of a new group. Empty: the leader of the group will add this node.
    pub members: Vec<NodeId>,
    pub metrics: Metrics,
    /// Layout and members of the cluster.
    pub agreed: SharedLayout,
    /// Number of `chan` rows that each channel group caches.
    pub cache_rows: usize,
    /// Runs the tasks of channel groups.
    pub tasks: TaskTracker,
    /// Stops these tasks.
    pub stop: CancellationToken,
}

#[derive(Debug)]
struct Inner {
    parts: GroupParts,
    layout: Layout,
    slot_groups: Vec<OnceLock<Group>>,
    channels: Vec<Arc<ChannelGroup>>,
    newest: Newest,
    reclaim: Reclaim,
    content_epoch: AtomicU64,
    last_change: LastChange,
}

/// Groups of this node, by shard. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Shards {
    inner: Arc<Inner>,
}

/// Opens a group, and creates it if it is new. If there are no other nodes, it also waits until this node leads the group. Otherwise any member may
/// lead it.
pub async fn open_group(parts: &GroupParts, id: GroupId, machine: Box<dyn StateMachine>) -> Result<Group, GroupsError> {
    let group = parts.groups.open(id, machine).await.map_err(|source| GroupsError::Open { group: id, source })?;
    if parts.members.is_empty() {
        return Ok(group);
    }
    let failed = |source| GroupsError::Start { group: id, source };
    match group.initialize(&parts.members).await {
        Ok(()) | Err(GroupError::AlreadyInitialized) => {}
        Err(source) => return Err(failed(source)),
    }
    if parts.agreed.members().home().is_none() {
        group.wait_lead(LEADER_DEADLINE).await.map_err(failed)?;
    }
    Ok(group)
}

impl Shards {
    /// Creates the groups of a layout. None of them is open yet.
    pub fn new(parts: GroupParts, layout: Layout) -> Self {
        let shards = layout.shards;
        let channel = |shard| {
            let place = GroupPlace { group: channel_group(shard), shard, shards };
            Arc::new(ChannelGroup::new(place, parts.metrics.clone(), parts.agreed.clone()))
        };
        let channels = (0..shards).map(channel).collect();
        let slot_groups = (0..shards).map(|_| OnceLock::new()).collect();
        let (newest, content_epoch, last_change) = (Newest::default(), AtomicU64::new(0), LastChange::default());
        // Changes of an earlier process are not known.
        last_change.record(unix_ms());
        let reclaim = Reclaim::new(parts.metrics.retention.owed_bytes.clone(), parts.metrics.retention.rewritten_bytes.clone());
        Self { inner: Arc::new(Inner { parts, layout, slot_groups, channels, newest, reclaim, content_epoch, last_change }) }
    }

    /// Frees the disk space of the messages that the groups remove.
    pub fn reclaim(&self) -> &Reclaim {
        &self.inner.reclaim
    }

    pub fn last_change(&self) -> &LastChange {
        &self.inner.last_change
    }

    pub fn layout(&self) -> &Layout {
        &self.inner.layout
    }

    /// Features in use, see [`SharedLayout::features`].
    pub fn features(&self) -> u32 {
        self.inner.parts.agreed.features()
    }

    pub fn count(&self) -> u16 {
        self.inner.layout.shards
    }

    pub fn db(&self) -> &DataDb {
        &self.inner.parts.db
    }

    /// Newest message id of all channel groups.
    pub fn newest(&self) -> &Newest {
        &self.inner.newest
    }

    /// Largest [`Restores::epoch`] of the channel groups, as read by the last [`Self::read_epoch`].
    pub fn content_epoch(&self) -> u64 {
        self.inner.content_epoch.load(Ordering::Relaxed)
    }

    /// Reads the restores of the channel groups again. Data copied from another node may contain newer ones.
    pub fn read_epoch(&self) -> Result<(), StoreError> {
        for channel in self.channels() {
            let epoch = Restores::read(self.db(), channel.place().group)?.epoch();
            self.inner.content_epoch.fetch_max(epoch, Ordering::Relaxed);
        }
        Ok(())
    }

    pub fn groups(&self) -> &Groups {
        &self.inner.parts.groups
    }

    /// Opens all slot groups.
    ///
    /// # Errors
    /// The first failure.
    pub async fn open_slots(&self) -> Result<(), GroupsError> {
        let mut opening = stream::iter(0..self.count()).map(|shard| self.open_slot(shard)).buffer_unordered(OPEN_AT_ONCE);
        while let Some(opened) = opening.next().await {
            opened?;
        }
        Ok(())
    }

    async fn open_slot(&self, shard: u16) -> Result<(), GroupsError> {
        let parts = &self.inner.parts;
        let place = GroupPlace { group: slot_group(shard), shard, shards: self.count() };
        let machine = ShardMachine::new(place, parts.db.clone(), parts.metrics.slot_apply.clone());
        let group = open_group(parts, place.group, Box::new(machine)).await?;
        if let Some(place) = self.inner.slot_groups.get(usize::from(shard)) {
            // The result is ignored: a group can only be opened once, so a second attempt has failed above.
            drop(place.set(group));
        }
        Ok(())
    }

    /// Opens the channel groups that are listed in `with_data`.
    ///
    /// # Errors
    /// The first failure.
    pub async fn open_channels(&self, with_data: &[GroupId]) -> Result<(), GroupsError> {
        let wanted = self.inner.channels.iter().filter(|channel| with_data.contains(&channel.place().group));
        let claimed: Vec<_> = wanted.filter(|channel| channel.claim_start()).cloned().collect();
        let mut opening = stream::iter(claimed).map(|channel| self.open_channel(channel)).buffer_unordered(OPEN_AT_ONCE);
        while let Some(opened) = opening.next().await {
            let (channel, group) = opened?;
            self.run(channel, group);
        }
        Ok(())
    }

    /// Runs the queue of an open group on the thread of the group.
    fn run(&self, channel: Arc<ChannelGroup>, group: Group) {
        // Each group has its own token, so that groups on different threads do not compete for one lock.
        let (thread, stop) = (group.runtime().clone(), self.inner.parts.stop.child_token());
        self.inner.parts.tasks.spawn_on(channel.run(group, stop), &thread);
    }

    async fn open_channel(&self, channel: Arc<ChannelGroup>) -> Result<(Arc<ChannelGroup>, Group), GroupsError> {
        let parts = &self.inner.parts;
        let place = channel.place();
        let journal = channel.journal().clone();
        let newest = self.inner.newest.clone();
        let metrics = parts.metrics.channel_apply.clone();
        let machine =
            ChannelMachine::new(place, parts.db.clone(), parts.cache_rows, journal, newest, metrics).with_reclaim(self.reclaim().clone());
        let group = open_group(parts, place.group, Box::new(machine)).await?;
        Ok((channel, group))
    }

    /// Slot group of a bucket.
    ///
    /// # Errors
    /// The group is not open yet.
    pub fn slot_group(&self, bucket: Bucket) -> Result<&Group, Refusal> {
        let shard = self.inner.layout.shard_of(bucket.index());
        let group = self.inner.slot_groups.get(usize::from(shard)).and_then(OnceLock::get);
        group.ok_or_else(|| Refusal::not_ready("slot group is not open"))
    }

    /// Channel group of a bucket. It may not be open yet.
    ///
    /// # Panics
    /// Never: a layout has a channel group for every shard.
    pub fn channel(&self, bucket: Bucket) -> &Arc<ChannelGroup> {
        let shard = self.inner.layout.shard_of(bucket.index());
        self.inner.channels.get(usize::from(shard)).expect("a layout has a channel group for every shard")
    }

    /// Channel group of a shard. `None`: there is no such shard. The number comes from a request, so it may be invalid.
    pub fn channel_of_shard(&self, shard: u32) -> Option<&Arc<ChannelGroup>> {
        self.inner.channels.get(usize::try_from(shard).ok()?)
    }

    pub fn channels(&self) -> &[Arc<ChannelGroup>] {
        &self.inner.channels
    }

    /// Channel group of a bucket. If it is not open, this starts to open it, and requests wait in its queue.
    #[must_use]
    pub fn channel_started(&self, bucket: Bucket) -> &Arc<ChannelGroup> {
        let channel = self.channel(bucket);
        self.start(channel);
        channel
    }

    /// Starts to open a channel group, unless this has already begun.
    pub fn start(&self, channel: &Arc<ChannelGroup>) {
        if channel.group().is_some() || !channel.claim_start() {
            return;
        }
        let (this, channel) = (self.clone(), Arc::clone(channel));
        self.inner.parts.tasks.spawn(async move {
            match this.open_channel(Arc::clone(&channel)).await {
                Ok((channel, group)) => this.run(channel, group),
                Err(error) => {
                    tracing::error!(group = channel.place().group.0, err = %error, "channel group cannot be opened");
                    channel.open_failed(&Refusal::not_ready("channel group cannot be opened"));
                }
            }
        });
    }

    /// Waits until a channel group is open. Starts to open it if necessary.
    ///
    /// # Errors
    /// The group did not open in time.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn opened(&self, channel: &Arc<ChannelGroup>) -> Result<Group, Refusal> {
        self.start(channel);
        match tokio::time::timeout(LEADER_DEADLINE, channel.wait_open()).await {
            Ok(group) => Ok(group),
            Err(_) => Err(Refusal::not_ready("channel group is not open")),
        }
    }
}
