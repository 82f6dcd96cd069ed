//! Simulation of 3 to 9 nodes in one thread with a simulated clock. A [`Scenario`] always gives the same run.
//!
//! The decisions are made by the real code: all of [`wk_cluster_control`], the planner, the members and the shard map,
//! the tracking of peers and processes, and the state machines of the links. Everything else is a model:
//! - [`network`], [`disk`], [`faults`]: the environment;
//! - [`raft`], [`groups`]: consensus, with the leases and timeouts of openraft;
//! - [`cluster`]: the loops of a cluster daemon; [`node`]: its supervisor;
//! - [`process`], [`roles`], [`sessions`], [`clients`]: gateways, workers and their load.
//!
//! Each step checks safety ([`Violation`]) for what it touches: an applied entry, a committed write, an acknowledged
//! message, or a rejected one. The rule of [`availability`] is checked at intervals while the faults last, for commits,
//! deliveries and logins. Then all faults end, and the cluster must converge: every acknowledged message is delivered,
//! and a gateway that has missed one has restarted.
//!
//! Each [`Protection`] can be switched off. Then at least one run must violate a guarantee, which proves that the
//! simulation can detect violations.
//!
//! Not simulated: joins and removals, snapshots, wrong clocks, and older releases. The
//! model of a channel worker opens each shard on its own, and a login reads nothing from the log.

mod availability;
mod clients;
mod cluster;
mod disk;
mod faults;
mod groups;
mod message_log;
mod network;
mod node;
mod outcome;
mod process;
mod raft;
mod rng;
mod roles;
mod scenario;
mod seeds;
mod sessions;
mod simulator;

pub use outcome::{Outcome, Service, Violation};
pub use scenario::{Fault, Phase, Protection, Scenario, SecondIncident, TimedFault};
pub use seeds::{Summary, run_seeds};
pub use simulator::{MS, SECOND, Time, run};
