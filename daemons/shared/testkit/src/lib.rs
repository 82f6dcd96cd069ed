//! Shared parts of tests: a node of real processes, clients, a recording load, drivers of SDKs, and fakes.
//!
//! Tests always wait for a condition, with a deadline that only a broken build reaches. Nothing here sleeps to "let
//! things settle".

#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod cert_authority;
pub mod client;
pub mod crash_copy;
pub mod damage;
pub mod debugger;
pub mod disk;
pub mod fake_cluster;
pub mod fake_table;
pub mod http;
pub mod json_client;
pub mod load;
pub mod manager;
pub mod model;
pub mod moderator;
pub mod network;
pub mod node;
pub mod original;
pub mod phone;
pub mod plugin;
pub mod poll;
pub mod reload;
pub mod reserved_port;
pub mod sdk;
pub mod shards;
pub mod socket_server;
pub mod systemd;
pub mod tokens;
pub mod webhook_sink;

use std::time::Duration;

use poll::Poller;

/// Deadline for a condition, long enough for the busiest machine.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Short form of [`Poller::until`] with the default timeout and interval.
///
/// # Errors
/// Errors of `find`, or no result within [`TEST_TIMEOUT`].
pub async fn wait_until<T>(
    description: &str,
    find: impl AsyncFnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    Poller::DEFAULT.until(description, find).await
}

/// Polls until there is a value, for tests that fail by a panic.
///
/// # Panics
/// There is no value within [`TEST_TIMEOUT`].
pub async fn eventually<T>(mut find: impl FnMut() -> Option<T>) -> T {
    let poller = Poller::DEFAULT.every(Duration::from_millis(2));
    poller.until("a value", async || Ok(find())).await.expect("a condition of the test")
}

/// Reports that a test cannot run on this machine. With `CI` in the environment this is a failure, because there all
/// tests have to run.
///
/// # Panics
/// With `CI` in the environment.
#[expect(clippy::print_stderr, reason = "words of a test")]
pub fn skip(reason: &str) {
    assert!(wk_config::Env::from_process().get("CI").is_none(), "cannot be tested here: {reason}");
    eprintln!("skipped: {reason}");
}
