//! Controllers of a cluster with several nodes: they compare the members with what they observe, and propose changes.
//!
//! [`Reconciler`] admits nodes and gives them replicas, [`Failover`] chooses the serving node and the leaders, and
//! [`Placement`] moves shards. [`node_lease`] tells the other daemons of this node whether they may work.

mod admission;
pub mod catch_up;
mod client_admission;
pub mod clocks;
pub mod failover;
pub mod lock_expiry;
mod lost_entries;
mod membership;
pub mod node_lease;
mod node_report;
mod placement;
pub mod reconciler;
pub mod remote_processes;
pub(crate) mod repair_permission;
pub mod replicas;

pub use failover::Failover;
pub use placement::Placement;
pub use reconciler::Reconciler;
