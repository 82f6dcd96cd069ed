//! Rules of a node: its daemons, their start order, and the node table through which they find each other.
//!
//! The *host* of a node is the supervisor, or the cluster daemon if systemd runs the daemons. Both use this crate, so
//! they apply the same rules:
//! - which daemon requires which ([`dependencies`]);
//! - when a daemon is activated and clients are allowed ([`activation`]);
//! - how buckets move between the slots of a pool ([`assignment`]);
//! - how shards move between the nodes of a cluster ([`shard_map`], [`planner`]);
//! - the node table ([`table`]), and its epoch, which never decreases ([`epoch`]);
//! - when a daemon counts as hung ([`probe`]);
//! - the names of the sockets that lead to other nodes ([`tunnel_socket`]);
//! - the password of the operator ([`password`]).
//!
//! Not included: processes, sockets, restarts. The hosts manage them.

#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod activation;
pub mod assignment;
pub mod dependencies;
pub mod epoch;
pub mod password;
pub mod planner;
pub mod probe;
pub mod shard_map;
pub mod shortage;
pub mod table;
pub mod tunnel_socket;
pub mod zones;

pub use epoch::EpochFile;
