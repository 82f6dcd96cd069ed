//! Tests the real `wk-api` process with fakes of its peers: node table, cluster, workers, and a webhook backend.

#![expect(clippy::unwrap_used, reason = "a test may panic when its setup fails")]

mod drain;
mod fake_peers;
mod forwarding;
mod process;
mod serve;
