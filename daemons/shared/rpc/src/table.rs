//! The node table: the list of running processes and bucket owners. [`NodeTableWatch`] keeps it up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use wk_proto::cluster::v1::ClusterTable;
use wk_proto::node::v1 as pb;
use wk_types::{Bucket, Daemon, Incarnation, InstanceName, NodeId, Pool, ProcessAddr};

mod nodes;
mod startup;
mod watch;

use nodes::{Cluster, Node, PoolSlots, ShardOwners, addr_on};

pub use startup::startup_wait_reason;
pub use watch::{NodeTableWatch, follow_local_table, watch, watch_in_cluster};
pub use wk_proto::node::v1::State as RowState;

/// Name of the table's socket inside the runtime folder.
pub const NODE_SOCKET: &str = "node.sock";
/// Name of the file in the runtime folder in which the cluster daemon tells the supervisor the feature level.
pub const FEATURE_LEVEL_FILE: &str = "feature-level";

/// Processes with their sockets, and the owners of buckets. It is the table of this node, merged with data of the
/// cluster if there are other nodes. A table is a snapshot, and a newer one replaces it.
///
/// Processes are identified by their address: node and slot. On this node, the address is just the slot number.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Table {
    /// Grows with each change of owners on any node; 0: no table was received yet. On a single node it is the epoch of
    /// the node's own table.
    pub epoch: u64,
    /// Id of this node; 0 before the first table.
    pub node_id: NodeId,
    /// The node may have clients.
    pub accepts_clients: bool,
    /// The node is stopping.
    pub quiescing: bool,
    local: Node,
    /// `None`: this node is alone.
    cluster: Option<Box<Cluster>>,
}

/// Epochs of the source tables of a merged table. A process that acknowledges the merged table acknowledges all of
/// them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SourceEpochs {
    /// Epoch of this node's table.
    pub local: u64,
    /// Epoch of the cluster's table; 0: there is none.
    pub cluster: u64,
    /// Epochs of the tables of other nodes.
    pub remote: BTreeMap<NodeId, u64>,
}

/// Row of an instance. It exists from the start of the process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstanceRow {
    /// Name of the instance.
    pub name: InstanceName,
    /// Spawn counter of the slot, from 1.
    pub generation: u64,
    /// Random id of this run of the process. It changes with the generation.
    pub incarnation: Incarnation,
    /// State as the supervisor sees it.
    pub state: RowState,
    /// Path of the link socket, for the other daemons of the node.
    pub link_socket: PathBuf,
    /// Path of the socket with the health, lifecycle and admin services.
    pub health_socket: PathBuf,
    /// Process id; 0 when there is none.
    pub pid: u32,
}

impl InstanceRow {
    /// True when the process can be connected: it was started, and its exit was not seen.
    pub fn is_dialable(&self) -> bool {
        self.incarnation != 0
            && !self.link_socket.as_os_str().is_empty()
            && !matches!(
                self.state,
                RowState::Unspecified
                    | RowState::Down
                    | RowState::Waiting
                    | RowState::Blocked
                    | RowState::Exited
                    | RowState::Backoff
                    | RowState::Failed
                    | RowState::Done
            )
    }
}

impl Table {
    /// Merges the table of this node with that of the cluster. `previous` is the previous table of this process.
    pub fn merged(local: pb::Table, cluster: ClusterTable, previous: &Self) -> Self {
        let mut table = Self::from(local);
        table.cluster = Some(Box::new(Cluster::for_node(table.node_id, cluster)));
        let is_unchanged = previous.epoch > 0 && table.source_epochs() == previous.source_epochs();
        table.epoch = if is_unchanged { previous.epoch } else { table.owner_epoch().max(previous.epoch + 1) };
        table
    }

    /// Returns the epochs of the source tables.
    pub fn source_epochs(&self) -> SourceEpochs {
        let (cluster, remote) =
            self.cluster.as_ref().map(|cluster| (cluster.epoch, cluster.epochs())).unwrap_or_default();
        SourceEpochs { local: self.local.epoch, cluster, remote }
    }

    /// Returns the newest epoch of this node's table that the processes on other nodes have acknowledged. On a single
    /// node it is `u64::MAX`.
    pub fn remote_acked_epoch(&self) -> u64 {
        self.cluster.as_ref().map_or(u64::MAX, |cluster| cluster.remote_acked_epoch)
    }

    /// Returns the epoch that the processes of this node use as fencing token when they take over buckets.
    /// It is the same in all of them and never decreases.
    pub fn owner_epoch(&self) -> u64 {
        self.local.epoch + self.cluster.as_ref().map_or(0, |cluster| cluster.epoch)
    }

    /// Returns the id of this node for [`wk_types::ConnId::gateway_addr`]. 0 on a single node, where all connections
    /// are local.
    pub fn cluster_node_id(&self) -> NodeId {
        if self.cluster.is_some() { self.node_id } else { NodeId(0) }
    }

    /// Returns the address of the api or the plugin host of the serving node. On a single node it is local.
    pub fn serving_addr(&self) -> ProcessAddr {
        ProcessAddr::new(self.cluster.as_ref().and_then(|cluster| cluster.serving_node()).unwrap_or_default(), 0)
    }

    /// Returns the row of the api or the plugin host of the serving node. `None`: the table has no such process.
    pub fn serving_row(&self, daemon: Daemon) -> Option<&InstanceRow> {
        self.row(daemon, self.serving_addr())
    }

    fn shard_owners(&self, daemon: Daemon) -> Option<&ShardOwners> {
        self.cluster.as_ref()?.shard_owners(daemon)
    }

    fn node(&self, id: NodeId) -> Option<&Node> {
        if id.0 == 0 { Some(&self.local) } else { self.cluster.as_ref()?.other_nodes.get(&id) }
    }

    /// Returns all nodes that are up, beginning with this one.
    fn nodes(&self) -> impl Iterator<Item = (NodeId, &Node)> {
        let others = self.cluster.iter().flat_map(|cluster| cluster.other_nodes.iter().map(|(id, node)| (*id, node)));
        std::iter::once((NodeId(0), &self.local)).chain(others)
    }

    fn pool_slots(&self, node: NodeId, daemon: Daemon) -> Option<&PoolSlots> {
        self.node(node)?.pool_slots(daemon)
    }

    /// Returns the slots of a pool on all nodes that own buckets.
    fn pools(&self, daemon: Daemon) -> impl Iterator<Item = &PoolSlots> {
        let owns_shards = move |id: NodeId| self.shard_owners(daemon).map_or(id.0 == 0, |owners| owners.contains(id));
        self.nodes().filter(move |(id, _)| owns_shards(*id)).filter_map(move |(_, node)| node.pool_slots(daemon))
    }

    /// Returns the node that owns the shard of a bucket, now and after the current move.
    fn shard_owner(&self, daemon: Daemon, bucket: Bucket) -> Option<(NodeId, NodeId)> {
        self.shard_owners(daemon).map_or(Some((NodeId(0), NodeId(0))), |owners| owners.for_bucket(bucket))
    }

    /// Returns the process that owns `bucket` in the pool of `daemon`, even if it is not running. `None`: the pool is
    /// unknown, or its node is down.
    pub fn owner(&self, daemon: Daemon, bucket: Bucket) -> Option<ProcessAddr> {
        let (shard_owner, _) = self.shard_owner(daemon, bucket)?;
        self.pool_slots(shard_owner, daemon)?.owner(bucket).map(addr_on(shard_owner))
    }

    /// Returns the owner after the current move. Without a move it is the current owner. A node that gets a shard
    /// uses its current slots for it.
    #[must_use]
    pub fn next_owner(&self, daemon: Daemon, bucket: Bucket) -> Option<ProcessAddr> {
        let (shard_owner, next_shard_owner) = self.shard_owner(daemon, bucket)?;
        let pool = self.pool_slots(next_shard_owner, daemon)?;
        if shard_owner == next_shard_owner { pool.next_owner(bucket) } else { pool.owner(bucket) }
            .map(addr_on(next_shard_owner))
    }

    /// Returns the addresses for clients of the node whose workers handle the users of `bucket`. `None`: it is this
    /// node, or it is not known to accept logins.
    pub fn shard_owner_client_addrs(&self, bucket: Bucket) -> Option<&pb::Addresses> {
        let user_worker = Daemon::Worker(Pool::User);
        let owner = self.next_owner(user_worker, bucket)?;
        let node = self.node(owner.node())?;
        let is_ready = |row: &InstanceRow| row.state == RowState::Ready;
        let has_gateway = node.instances.values().any(|row| row.name.daemon == Daemon::Gateway && is_ready(row));
        if has_gateway && self.row(user_worker, owner).is_some_and(is_ready) {
            node.client_addrs.as_ref()
        } else {
            None
        }
    }

    /// True while the shard of a bucket has no quorum. Nothing should wait for it.
    pub fn is_stopped(&self, bucket: Bucket) -> bool {
        let flags = self.cluster.as_ref().map_or(&[][..], |cluster| &cluster.stopped_shards);
        usize::from(bucket.index()).checked_rem(flags.len()).and_then(|shard| flags.get(shard)) == Some(&true)
    }

    /// Returns the owners of all buckets, now and after the current move.
    pub fn owners(&self, daemon: Daemon) -> impl Iterator<Item = [Option<ProcessAddr>; 2]> {
        let is_moving = self.is_moving(daemon);
        Bucket::all().map(move |bucket| {
            let current = self.owner(daemon, bucket);
            [current, if is_moving { self.next_owner(daemon, bucket) } else { current }]
        })
    }

    /// True when buckets of the pool are moving to other owners.
    pub fn is_moving(&self, daemon: Daemon) -> bool {
        self.shard_owners(daemon).is_some_and(ShardOwners::is_moving) || self.pools(daemon).any(PoolSlots::is_moving)
    }

    /// True when `bucket` is moving to another owner in the pool of `daemon`.
    #[must_use]
    pub fn is_bucket_moving(&self, daemon: Daemon, bucket: Bucket) -> bool {
        self.is_moving(daemon) && self.next_owner(daemon, bucket) != self.owner(daemon, bucket)
    }

    /// True when the move of `bucket` is inside one node, whose supervisor has begun it because of the load.
    pub fn is_move_automatic(&self, daemon: Daemon, bucket: Bucket) -> bool {
        let Some((shard_owner, next_shard_owner)) = self.shard_owner(daemon, bucket) else { return false };
        shard_owner == next_shard_owner && self.node(shard_owner).is_some_and(|node| node.is_move_automatic)
    }

    /// True while shards move between nodes, or a process of another node is suspected to have failed.
    pub fn is_cluster_changing(&self) -> bool {
        Pool::ALL.into_iter().map(Daemon::Worker).any(|pool| {
            self.shard_owners(pool).is_some_and(ShardOwners::is_moving)
                || self.rows_on_all_nodes(pool).any(|(addr, row)| !addr.is_local() && row.state == RowState::Suspect)
        })
    }

    /// True while shards of a node that is down move to other nodes.
    pub fn is_failing_over(&self) -> bool {
        Pool::ALL.into_iter().map(Daemon::Worker).any(|pool| {
            self.shard_owners(pool).is_some_and(ShardOwners::is_moving)
                && self.owners(pool).any(|[current, next]| current.is_none() && next.is_some())
        })
    }

    /// True in the second step of a move: no items for moving buckets are sent any more.
    pub fn is_pool_draining(&self, daemon: Daemon) -> bool {
        self.shard_owners(daemon).is_some_and(ShardOwners::is_draining)
            || self.pools(daemon).any(PoolSlots::is_draining)
    }

    /// True when `bucket` is in the second step of a move.
    pub fn is_bucket_draining(&self, daemon: Daemon, bucket: Bucket) -> bool {
        let is_draining = match self.shard_owner(daemon, bucket) {
            Some((shard_owner, next_shard_owner)) if shard_owner == next_shard_owner => {
                self.pool_slots(shard_owner, daemon).is_some_and(PoolSlots::is_draining)
            }
            _ => self.shard_owners(daemon).is_some_and(ShardOwners::is_draining),
        };
        is_draining && self.is_bucket_moving(daemon, bucket)
    }

    /// Returns the addresses that get buckets in the current move.
    pub fn next_owners(&self, daemon: Daemon) -> BTreeSet<ProcessAddr> {
        self.owners(daemon).filter(|[current, next]| current != next).filter_map(|[_, next]| next).collect()
    }

    /// True when every bucket of the pool has the same owner as in `previous`.
    pub fn has_same_owners(&self, previous: &Self, daemon: Daemon) -> bool {
        self.owners(daemon).map(|[current, _]| current).eq(previous.owners(daemon).map(|[current, _]| current))
    }

    /// True when processes of this kind are active on a node. Gateways and apis are active on every node, and the
    /// plugin host only on the serving node. Workers are active on the nodes that own shards. On other nodes they count
    /// only while they run, so that nothing waits for a worker without buckets.
    pub fn is_active_on(&self, daemon: Daemon, node: NodeId) -> bool {
        let Some(cluster) = &self.cluster else { return true };
        let is_running = || self.rows_on_all_nodes(daemon).any(|(addr, row)| addr.node() == node && row.is_dialable());
        cluster.shard_owners(daemon).is_none_or(|owners| owners.contains(node))
            || match daemon {
                Daemon::Api => cluster.is_distributed,
                Daemon::Worker(_) => cluster.is_distributed && is_running(),
                Daemon::Cluster | Daemon::Gateway | Daemon::PluginHost => false,
            }
    }

    /// Returns the addresses of a daemon on all nodes: its processes, and slots that own buckets now or after the move.
    pub fn addrs(&self, daemon: Daemon) -> BTreeSet<ProcessAddr> {
        self.nodes().flat_map(|(id, node)| node.slots(daemon).into_iter().map(addr_on(id))).collect()
    }

    /// True when a process is at this address, or is planned there. False: it will not return, perhaps because its node
    /// is down.
    pub fn is_expected(&self, daemon: Daemon, addr: ProcessAddr) -> bool {
        self.node(addr.node()).is_some_and(|node| node.is_expected(InstanceName { daemon, slot: addr.slot() }))
    }

    /// Like [`Self::is_expected`], but the daemon must also be active on that node ([`Self::is_active_on`]).
    /// False: its unfinished items belong to the next owners.
    pub fn is_expected_active(&self, daemon: Daemon, addr: ProcessAddr) -> bool {
        self.is_active_on(daemon, addr.node()) && self.is_expected(daemon, addr)
    }

    /// Returns the row of the process at an address. `None`: the table has no such process.
    pub fn row(&self, daemon: Daemon, addr: ProcessAddr) -> Option<&InstanceRow> {
        self.node(addr.node())?.instances.get(&InstanceName { daemon, slot: addr.slot() })
    }

    /// Returns the rows of one daemon on **all nodes**.
    pub fn rows_on_all_nodes(&self, daemon: Daemon) -> impl Iterator<Item = (ProcessAddr, &InstanceRow)> {
        self.nodes().flat_map(move |(id, node)| {
            let rows = node.instances.values().filter(move |row| row.name.daemon == daemon);
            rows.map(move |row| (ProcessAddr::new(id, row.name.slot), row))
        })
    }

    /// Returns the row of an instance of this node. `None`: the table has no such instance.
    pub fn instance(&self, name: InstanceName) -> Option<&InstanceRow> {
        self.local.instances.get(&name)
    }

    /// Returns all rows of this node, sorted by name.
    pub fn instances(&self) -> impl Iterator<Item = &InstanceRow> {
        self.local.instances.values()
    }

    /// Returns the rows of one daemon on **this node**, in the order of their slots.
    pub fn local_instances(&self, daemon: Daemon) -> impl Iterator<Item = &InstanceRow> {
        self.instances().filter(move |row| row.name.daemon == daemon)
    }
}

impl From<pb::Table> for Table {
    /// Creates the table of a single node.
    fn from(table: pb::Table) -> Self {
        Self {
            epoch: table.epoch,
            node_id: NodeId(u16::try_from(table.node_id).unwrap_or(0)),
            accepts_clients: table.admitted,
            quiescing: table.quiescing,
            local: Node::from(table),
            cluster: None,
        }
    }
}

fn parse_row(row: pb::Instance) -> Option<InstanceRow> {
    let state = row.state();
    Some(InstanceRow {
        name: row.name.parse().ok()?,
        generation: row.generation,
        incarnation: row.incarnation,
        state,
        link_socket: row.link_socket.into(),
        health_socket: row.health_socket.into(),
        pid: row.pid,
    })
}

#[cfg(test)]
mod tests;
