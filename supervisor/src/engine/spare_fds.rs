//! Descriptors kept in reserve. They are closed when a daemon cannot be started because all others are in use.

use std::fs::File;
use std::os::fd::OwnedFd;

use crate::limits::{RESERVED_LOW_FDS, SPARE_FDS};

#[derive(Debug)]
pub(super) struct SpareFds(Vec<OwnedFd>);

impl SpareFds {
    pub(super) fn new() -> Self {
        Self(open_fds(SPARE_FDS))
    }

    /// Reopens the descriptors that [`Self::release_if_scarce`] has closed.
    pub(super) fn refill(&mut self) {
        self.0.extend(open_fds(SPARE_FDS - self.0.len()));
    }

    /// Closes the reserve if too few other descriptors are free. Returns whether it did.
    pub(super) fn release_if_scarce(&mut self) -> bool {
        let is_scarce = open_fds(SPARE_FDS).len() < SPARE_FDS;
        if is_scarce {
            self.0.clear();
        }
        is_scarce
    }
}

/// Opens up to `count` descriptors. Their numbers are at least [`RESERVED_LOW_FDS`], like those passed to a child.
fn open_fds(count: usize) -> Vec<OwnedFd> {
    if count == 0 {
        return Vec::new();
    }
    let Ok(null) = File::open("/dev/null") else { return Vec::new() };
    (0..count).map_while(|_| rustix::io::fcntl_dupfd_cloexec(&null, RESERVED_LOW_FDS).ok()).collect()
}
