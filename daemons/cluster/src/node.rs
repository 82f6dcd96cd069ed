//! The node: its identity, the node group, the groups of each bucket, the members of the cluster, and the first start
//! after a restore.

mod admission;
pub mod empty_folder;
pub mod identity;
mod lost_entries;
pub(crate) mod machines;
pub(crate) mod rejoin;
pub mod restore;
mod shard_map_codec;
pub mod shards;
pub mod snapshot;
pub(crate) mod startup;
pub mod state_machine;

pub mod catch_up;
mod client_admission;
pub mod clocks;
pub mod failover;
pub mod lock_expiry;
pub mod locks;
pub mod members;
mod membership;
mod node_report;
mod placement;
pub(crate) mod process_problems;
pub mod reconciler;
pub mod remote_processes;
pub mod replicas;

pub use failover::Failover;
pub use identity::{DataLock, Identity, IdentityError};
pub use members::{Member, Members};
pub use placement::Placement;
pub use reconciler::Reconciler;
pub use shards::Shards;
pub use state_machine::{ClusterLayout, ClusterState, NodeStateMachine, describe_command};
