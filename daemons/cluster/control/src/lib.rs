//! Controllers of a cluster with several nodes (`docs/internals/replication.md` §13, §15).
//!
//! A controller takes an [`Observation`], which includes the time, and returns [`Action`]s. The cluster daemon and the
//! simulator both call them in rounds:
//! - [`FailoverController`] keeps a serving node, and a leader in every raft group;
//! - [`PlacementController`] runs the planner of the shard map, and lets a half-broken serving node step down;
//! - [`MembershipController`] gives every raft group its voters and learners, and replaces dead voters.
//!
//! The [`HealthMonitor`] adds the progress of the shards to each observation. [`lease`] decides whether the other
//! daemons of a node may work, and [`remote_processes`] whom they talk to.
//!
//! Invariants:
//! - equal observations give equal actions;
//! - an action may fail, or take effect late. Controllers get no results: they see the effect in a later observation,
//!   or return the action again.
//!
//! Absent on purpose: I/O, clocks, tasks and random numbers.

mod action;
mod candidates;
pub mod clocks;
mod daemons;
mod defects;
mod failover;
mod health;
pub mod latency;
pub mod lease;
pub mod limits;
pub mod liveness;
mod membership;
mod monitor;
pub mod node_report;
mod observation;
mod placement;
pub mod recovery;
pub mod remote_processes;
pub mod replicas;
#[cfg(test)]
mod samples;
pub mod session_loss;
pub mod sync_times;

pub use action::{Action, Decision, MembershipStep};
pub use clocks::ClockHistory;
pub use failover::FailoverController;
pub use health::{Health, Outage};
pub use membership::MembershipController;
pub use monitor::HealthMonitor;
pub use observation::{GroupState, Observation, Peer};
pub use placement::PlacementController;
