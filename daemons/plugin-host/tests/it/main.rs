//! Tests the real program: it is ready without a supervisor, answers on its sockets, and drains on SIGTERM.
#![expect(clippy::unwrap_used, reason = "helpers of tests fail the test")]

mod drain;
mod kit_plugins;
mod launch;
mod mock_plugin;
mod programs;
