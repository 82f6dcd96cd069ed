//! Tests the real `wk-api` process with fakes of its neighbours: node table, cluster, workers, and a webhook backend.

#![expect(clippy::unwrap_used, reason = "a test may panic when its setup fails")]

mod copy;
mod drain;
mod neighbours;
mod process;
mod serve;
