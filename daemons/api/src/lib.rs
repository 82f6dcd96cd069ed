//! API daemon: HTTP for applications and operators, webhooks.
//!
//! | Part | What is there |
//! |---|---|
//! | [`http`] | routes for programs: decode a request, make one call, encode the answer |
//! | [`listen`] | ports and their connections |
//! | [`proxy`], `follower` | a follower answers frequent requests, and forwards the others to the serving node |
//! | [`item_dispatcher`] | items that workers send to the api |
//! | `demo` | a chat for visitors, on a port of its own |
//!
//! The rest is in separate crates, so that the compiler enforces the dependencies between them:
//!
//! | Crate | What is there | Uses |
//! |---|---|---|
//! | `wk-business` | business logic, requests and answers, operators, access to the rest of the node, limits, metrics | |
//! | `wk-backends` | calls to the programs of customers: webhooks, hooks, the data source | `wk-business` |
//! | `wk-manager` | pages of operators, charts, alerts | both |
//! | `wk-import` | imports the data of an original server | both |
//!
//! [`service`] starts and stops them all. What exists only once in a cluster starts only on the serving node.
//!
//! Invariants
//! - Rows are written through the worker that owns their key. Only an import bypasses this worker
//!   (`delivery.md` §7). Reads go directly to the cluster. Read positions in conversations are also written
//!   directly, because the larger position always wins.
//! - The business API takes requests only while the node accepts clients and is not quiescing. Otherwise it
//!   answers 503. The pages for operators are available earlier.
//! - A webhook cursor moves only past messages that the backend has accepted, or that are stored as dead letters.
//!
//! Deliberately absent: caches of rows (the owners have them) and a queue of webhooks (the journal is the queue).

mod demo;
mod follower;
pub mod http;
pub mod item_dispatcher;
pub mod limits;
pub mod listen;
pub mod proxy;
pub mod service;
