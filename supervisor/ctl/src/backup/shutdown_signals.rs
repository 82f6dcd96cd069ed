//! Signals that interrupt a long command.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};
use wk_types::Exit;

use crate::failure::Failure;

/// Catches SIGINT, SIGTERM and SIGHUP. After this value is created, these signals no longer end the process.
#[derive(Debug)]
pub(crate) struct ShutdownSignals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
}

impl ShutdownSignals {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for the next of these signals. Cancel-safe.
    pub(crate) async fn recv(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            _ = self.hangup.recv() => {}
        }
    }
}

/// Error of an interrupted command.
pub(crate) fn interrupted_failure() -> Failure {
    Failure::new(Exit::Cancelled, "interrupted: no partial files are left")
}
