//! The node group: layout, members, shard map, locks and history of the cluster.

pub mod event_log;
pub mod locks;
pub mod members;
pub mod shard_map_codec;
pub mod state_machine;

pub use members::{Member, Members};
pub use state_machine::{ClusterLayout, ClusterState, NodeStateMachine, describe_command};
