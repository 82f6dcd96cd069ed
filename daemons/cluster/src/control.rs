//! Runs the controllers of [`wk_cluster_control`]: collects their observations, and carries out their actions.
//!
//! [`Reconciler`] admits nodes and gives them replicas, [`Failover`] chooses the serving node and the leaders, and
//! [`placement`] moves shards. [`node_lease`] tells the other daemons of this node whether they may work.

mod actions;
mod admission;
pub mod catch_up;
mod client_admission;
pub mod cpu_probe;
pub mod failover;
pub(crate) mod fallback;
pub(crate) mod foreign_peers;
mod group_sampler;
pub mod local_node;
pub mod lock_expiry;
mod lost_entries;
pub mod node_lease;
pub mod placement;
pub mod reconciler;
mod recovery;
pub(crate) mod repair_permission;
mod replica_sample;
mod replicas;

pub use failover::Failover;
pub use group_sampler::GroupSampler;
pub use reconciler::Reconciler;
pub use replica_sample::ReplicaSample;
