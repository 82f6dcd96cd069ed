//! Tests of whole nodes: the real programs, real sockets, `kill -9`. `scripts/test` and `cargo xtask e2e` build the programs and set
//! `WK_BIN_DIR`.
//!
//! `scripts/test` finds the tests that need other programs by their names, and runs them as separate parts: functions that begin with
//! `sdk_` and the module `samples` (Python, Node.js, curl), the module `plugins` (Go), and the module `prometheus`.

mod adopt;
mod alerts;
mod backup;
mod bad_input;
mod chat;
mod clients;
mod conversations;
mod crash;
mod description;
mod edits;
mod endpoints;
mod exchange;
mod hooks;
mod import;
mod limits;
mod load;
mod members;
mod native;
mod nodes;
mod numbers;
mod phone;
mod plugins;
mod posts;
mod prometheus;
mod roll_worker;
mod rolls;
mod samples;
mod scale;
mod source;
mod space;
mod start;
mod stop;
mod subscriptions;
mod talk;
mod tls;
mod webhook;
mod windows;
