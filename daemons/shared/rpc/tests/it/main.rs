//! Tests the table watch and the cluster client against servers that die and restart.
#![expect(clippy::unwrap_used, reason = "helpers of tests fail the test")]

mod cluster;
mod fake_servers;
mod table;
