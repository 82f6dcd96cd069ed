//! Creates a driver: io_uring or epoll.

use std::io;

use super::driver::{Driver, DriverOptions};
use super::epoll::Epoll;
use super::uring::{Uring, UringError};

/// Drivers that can serve sockets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DriverKind {
    /// io_uring: requests and completions pass through rings that are shared with the kernel.
    IoUring,
    /// epoll: waits until sockets are ready, then makes a system call for each accept, receive and send.
    Epoll,
}

impl DriverKind {
    /// Creates a driver for the calling thread, which must be the one that uses it.
    pub(super) fn create_driver(self, options: DriverOptions) -> Result<Box<dyn Driver>, DriverError> {
        Ok(match self {
            Self::IoUring => Box::new(Uring::new(options)?),
            Self::Epoll => Box::new(Epoll::new(options).map_err(DriverError::Epoll)?),
        })
    }
}

impl std::fmt::Display for DriverKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::IoUring => "io_uring",
            Self::Epoll => "epoll",
        })
    }
}

/// A driver could not be created.
#[derive(Debug, thiserror::Error)]
pub enum DriverError {
    /// The ring could not be created.
    #[error(transparent)]
    IoUring(#[from] UringError),
    /// The epoll set could not be created.
    #[error("make an epoll set")]
    Epoll(#[source] io::Error),
}
