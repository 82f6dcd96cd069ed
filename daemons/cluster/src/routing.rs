//! Lets any node of a cluster answer any request (`replication.md` §14): reads wait for a [`Barrier`], and
//! the [`Forwarder`] takes writes to the leaders of their groups. [`Route`] says what a request needs, and
//! [`split`] divides a read among several nodes. [`OverdueShards`] knows where a new leader still deletes expired
//! messages.

mod barrier;
mod forwarder;
mod overdue;
mod read_set;
pub mod split;
mod waiters;

use wk_cluster_state::cluster::Members;
use wk_raft::Group;
use wk_types::NodeId;

pub use barrier::Barrier;
pub use forwarder::Forwarder;
pub use overdue::{Leadership, OverdueShards};
pub use read_set::{groups_of, reads_global_settings};
pub use wk_rpc::requests::{ReadSet, Route, Sharding};

/// Leader of a shard's group, if it may be used. A node that is marked as down is never used, although it may still
/// lead for a moment: its workers could write after the next owners of their buckets have read.
fn usable_leader(group: &Group, members: &Members) -> Option<NodeId> {
    group.leader().filter(|leader| !members.is_down(*leader))
}
