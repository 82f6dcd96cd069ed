//! The node table: the list of running processes and bucket owners. [`TableWatch`] keeps it up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use wk_proto::cluster::v1::ClusterTable;
use wk_proto::node::v1 as pb;
use wk_types::{Bucket, Daemon, Incarnation, InstanceName, NodeId, Place};

mod shares;
mod watch;

use shares::{Cluster, Node, Share, place};

pub use watch::{TableWatch, follow_node, watch, watch_among};
pub use wk_proto::node::v1::State as RowState;

/// Name of the table's socket inside the runtime folder.
pub const NODE_SOCKET: &str = "node.sock";

/// Processes with their sockets, and the owners of buckets. It is the table of this node, merged with data of the cluster if there are other nodes. A
/// table is a snapshot, and a newer one replaces it.
///
/// Processes are identified by their *place*: node and slot. On this node, the place is just the slot number.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Table {
    /// Grows with each change of owners on any node; 0: no table was received yet. On a single node it is the epoch of the node's own table.
    pub epoch: u64,
    /// Id of this node; 0 before the first table.
    pub node_id: NodeId,
    /// Clients are admitted.
    pub admitted: bool,
    /// The node is stopping.
    pub quiescing: bool,
    here: Node,
    /// `None`: this node is alone.
    cluster: Option<Box<Cluster>>,
}

/// Epochs of the source tables of a merged table. A process that acknowledges the merged table acknowledges all of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Met {
    /// Epoch of this node's table.
    pub node: u64,
    /// Epoch of the cluster's table; 0: there is none.
    pub cluster: u64,
    /// Epochs of the tables of other nodes.
    pub others: BTreeMap<NodeId, u64>,
}

/// Row of an instance. It exists from the start of the process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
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

impl Row {
    /// True when the process can be connected: it was started, and its exit was not seen.
    pub fn dialable(&self) -> bool {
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
    /// Merges the table of this node with that of the cluster. `before` is the previous table of this process.
    pub fn merged(own: pb::Table, cluster: ClusterTable, before: &Self) -> Self {
        let mut table = Self::from(own);
        table.cluster = Some(Box::new(Cluster::seen_by(table.node_id, cluster)));
        let same = before.epoch > 0 && table.met() == before.met();
        table.epoch = if same { before.epoch } else { table.owner_epoch().max(before.epoch + 1) };
        table
    }

    /// Returns the epochs of the source tables.
    pub fn met(&self) -> Met {
        let (cluster, others) = self.cluster.as_ref().map(|cluster| (cluster.epoch, cluster.epochs())).unwrap_or_default();
        Met { node: self.here.epoch, cluster, others }
    }

    /// Returns the newest epoch of this node's table that the processes on other nodes have acknowledged. On a single node it is `u64::MAX`.
    pub fn met_elsewhere(&self) -> u64 {
        self.cluster.as_ref().map_or(u64::MAX, |cluster| cluster.met)
    }

    /// Returns the epoch that the processes of this node use as fencing token when they take over buckets.
    /// It is the same in all of them and never decreases.
    pub fn owner_epoch(&self) -> u64 {
        self.here.epoch + self.cluster.as_ref().map_or(0, |cluster| cluster.epoch)
    }

    /// Returns the id of this node for [`wk_types::ConnId::place`]. 0 on a single node, where all connections are local.
    pub fn among(&self) -> NodeId {
        if self.cluster.is_some() { self.node_id } else { NodeId(0) }
    }

    /// Returns the node on which a daemon works. `None`: on every node.
    fn home(&self, daemon: Daemon) -> Option<NodeId> {
        self.cluster.as_ref()?.home(daemon)
    }

    fn node(&self, id: NodeId) -> Option<&Node> {
        if id.0 == 0 { Some(&self.here) } else { self.cluster.as_ref()?.others.get(&id) }
    }

    /// Returns all nodes that are up, beginning with this one.
    fn nodes(&self) -> impl Iterator<Item = (NodeId, &Node)> {
        let others = self.cluster.iter().flat_map(|cluster| cluster.others.iter().map(|(id, node)| (*id, node)));
        std::iter::once((NodeId(0), &self.here)).chain(others)
    }

    /// Returns the slots of a pool, with their node.
    fn share(&self, daemon: Daemon) -> Option<(NodeId, &Share)> {
        let home = self.home(daemon).unwrap_or_default();
        Some((home, self.node(home)?.share(daemon)?))
    }

    /// Returns the process that owns `bucket` in the pool of `daemon`, even if it is not running. `None`: the pool is unknown, or its node is down.
    pub fn owner(&self, daemon: Daemon, bucket: Bucket) -> Option<Place> {
        let (home, share) = self.share(daemon)?;
        share.owner(bucket).map(place(home))
    }

    /// Returns the owner after the current move. Without a move it is the current owner.
    #[must_use]
    pub fn next(&self, daemon: Daemon, bucket: Bucket) -> Option<Place> {
        let (home, share) = self.share(daemon)?;
        share.next(bucket).map(place(home))
    }

    /// Returns the owners of all buckets, now and after the current move.
    pub fn owners(&self, daemon: Daemon) -> impl Iterator<Item = [Option<Place>; 2]> {
        let share = self.share(daemon);
        Bucket::all().map(move |bucket| {
            let Some((home, share)) = share else { return [None, None] };
            let now = share.owner(bucket).map(place(home));
            [now, if share.is_moving() { share.next(bucket).map(place(home)) } else { now }]
        })
    }

    /// True when buckets of the pool are moving to other owners.
    pub fn is_moving(&self, daemon: Daemon) -> bool {
        self.share(daemon).is_some_and(|(_, share)| share.is_moving())
    }

    /// True when `bucket` is moving to another owner in the pool of `daemon`.
    #[must_use]
    pub fn moves(&self, daemon: Daemon, bucket: Bucket) -> bool {
        self.is_moving(daemon) && self.next(daemon, bucket) != self.owner(daemon, bucket)
    }

    /// True in the second step of a move: no items for moving buckets are sent any more.
    pub fn held(&self, daemon: Daemon) -> bool {
        self.share(daemon).is_some_and(|(_, share)| share.is_held())
    }

    /// True when `bucket` is in the second step of a move.
    pub fn is_held(&self, daemon: Daemon, bucket: Bucket) -> bool {
        self.held(daemon) && self.moves(daemon, bucket)
    }

    /// Returns the places that get buckets in the current move.
    pub fn next_owners(&self, daemon: Daemon) -> BTreeSet<Place> {
        self.owners(daemon).filter(|[now, next]| now != next).filter_map(|[_, next]| next).collect()
    }

    /// True when every bucket of the pool has the same owner as in `before`.
    pub fn same_owners(&self, before: &Self, daemon: Daemon) -> bool {
        self.owners(daemon).map(|[now, _]| now).eq(before.owners(daemon).map(|[now, _]| now))
    }

    /// True when processes of this kind are active on a node: gateways on every node, the others only on the home node.
    pub fn works(&self, daemon: Daemon, node: NodeId) -> bool {
        self.home(daemon).is_none_or(|home| home == node)
    }

    /// Returns the places of a daemon on all nodes: its processes, and slots that own buckets now or after the move.
    pub fn places(&self, daemon: Daemon) -> BTreeSet<Place> {
        self.nodes().flat_map(|(id, node)| node.slots(daemon).into_iter().map(place(id))).collect()
    }

    /// True when a process is at this place, or is planned there. False: it will not return, perhaps because its node is down.
    pub fn expects(&self, daemon: Daemon, place: Place) -> bool {
        self.node(place.node()).is_some_and(|node| node.expects(InstanceName { daemon, slot: place.slot() }))
    }

    /// Like [`Self::expects`], but the daemon must also be active on that node ([`Self::works`]).
    /// False: its unfinished items belong to the next owners.
    pub fn relies_on(&self, daemon: Daemon, place: Place) -> bool {
        self.works(daemon, place.node()) && self.expects(daemon, place)
    }

    /// Returns the row of the process at a place. `None`: the table has no such process.
    pub fn row(&self, daemon: Daemon, place: Place) -> Option<&Row> {
        self.node(place.node())?.instances.get(&InstanceName { daemon, slot: place.slot() })
    }

    /// Returns the rows of one daemon on **all nodes**.
    pub fn everywhere(&self, daemon: Daemon) -> impl Iterator<Item = (Place, &Row)> {
        self.nodes().flat_map(move |(id, node)| {
            let rows = node.instances.values().filter(move |row| row.name.daemon == daemon);
            rows.map(move |row| (Place::new(id, row.name.slot), row))
        })
    }

    /// Returns the row of an instance of this node. `None`: the table has no such instance.
    pub fn instance(&self, name: InstanceName) -> Option<&Row> {
        self.here.instances.get(&name)
    }

    /// Returns all rows of this node, sorted by name.
    pub fn instances(&self) -> impl Iterator<Item = &Row> {
        self.here.instances.values()
    }

    /// Returns the rows of one daemon on **this node**, in the order of their slots.
    pub fn instances_of(&self, daemon: Daemon) -> impl Iterator<Item = &Row> {
        self.instances().filter(move |row| row.name.daemon == daemon)
    }
}

impl From<pb::Table> for Table {
    /// Creates the table of a single node.
    fn from(table: pb::Table) -> Self {
        Self {
            epoch: table.epoch,
            node_id: NodeId(u16::try_from(table.node_id).unwrap_or(0)),
            admitted: table.admitted,
            quiescing: table.quiescing,
            here: Node::from(table),
            cluster: None,
        }
    }
}

fn row(row: pb::Instance) -> Option<Row> {
    let state = row.state();
    Some(Row {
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
