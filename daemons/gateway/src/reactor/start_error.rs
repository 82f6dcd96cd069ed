//! Errors at the start of the reactors.

use std::io;

use super::driver_kind::DriverError;
use super::uring::UringError;

/// Reactors could not be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The event descriptor could not be created.
    #[error("make the wake-up descriptor")]
    EventFd(#[source] io::Error),
    /// A thread could not be started.
    #[error("start a reactor thread")]
    Thread(#[source] io::Error),
    /// A ring or epoll set could not be created.
    #[error(transparent)]
    Driver(#[from] DriverError),
    /// The configuration requires io_uring, which is not available.
    #[error(
        "gateway.reactor is io_uring, but io_uring is not available ({cause}); fix this, or set gateway.reactor: auto \
         to fall back to epoll"
    )]
    IoUringRequired {
        /// Cause, and how to fix it.
        cause: String,
        /// Failed step.
        #[source]
        source: UringError,
    },
    /// A thread ended before it reported whether its driver works.
    #[error("reactor thread ended at its start")]
    ThreadDied,
    /// An option of a listener could not be set.
    #[error("prepare a listener")]
    Listener(#[source] io::Error),
}
