//! Lifecycle of a daemon process: passed descriptors, readiness, drain, exit codes.
//!
//! The `main` function of a daemon only calls [`with_cli`] with [`run()`]. Order: arguments and environment →
//! descriptors and configuration ([`Launch`]) → logs → panic hook → current-thread runtime → health, lifecycle and
//! admin services on the socket `health` → the daemon's own service function with a [`Context`] → SIGTERM cancels the
//! shutdown token → the function drains and returns → exit code.
//!
//! Invariants: every health name exists before the first request is served. Readiness is reported once, and ends when
//! the drain begins. Descriptors outside the launch contract are closed. Only this crate decides exit codes.
//!
//! Not included: restarts (the supervisor does them), and running in the background as a classic daemon.

#![warn(missing_docs, clippy::missing_errors_doc)]

mod args;
mod certificate;
mod context;
mod exit;
mod fd;
mod health;
mod heap;
mod hooks;
mod last_exit;
mod launch;
mod log_file;
mod membership;
mod notify;
mod panic;
mod reexec;
mod rpc;
mod run;
mod stop_signal;

pub use args::{Args, with_cli};
pub use context::{Context, InFlight, IoBackend, NodeLease, Phase, run_after_standby};
pub use exit::{Exit, Failure, OrExit};
pub use fd::{FdError, NamedFds, UnnamedFds, read_sealed};
pub use health::Component;
pub use hooks::Hook;
pub use last_exit::LastExit;
pub use launch::{
    HARD_STOP_TIMEOUT_DEFAULT, Launch, LaunchError, STOP_TIMEOUT_DEFAULT, hard_stop_timeout, stop_timeout,
};
pub use log_file::follow_log_rotation;
pub use panic::{Panicked, catch_panic};
pub use reexec::{Handover, ReexecCommand, ReexecState, ReexecStep, exec_with_state, respond_to_trial, state_formats};
pub use run::{DaemonSpec, run};
