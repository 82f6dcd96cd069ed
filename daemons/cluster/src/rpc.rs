//! gRPC services for the other daemons. Each method decodes, makes one call, and encodes. Decisions are made elsewhere.

pub mod admin;
pub mod data;
mod edit;
mod gather;
mod health;
mod import;
pub mod locks;
pub mod nodes;
mod outdated;
mod propose;
mod raft_log;
mod reads;
mod routed;
mod text_search;

pub use data::{DataService, Dispatcher};
pub use text_search::TextSearchPool;
