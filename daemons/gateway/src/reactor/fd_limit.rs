//! Limits the number of clients by the available file descriptors. Some descriptors are reserved for the node's
//! internal connections.
//!
//! The kernel gives a new socket the lowest free descriptor number, so all lower numbers are in use. The number of an
//! accepted socket therefore shows whether the limit is reached, and no counter is needed.

use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use wk_telemetry::LogRateLimiter;
use wk_types::limits::client_fd_limit;

/// Tells what to do with an accepted socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    /// Serve the client.
    Serve,
    /// Respond that the gateway is full, then close the socket.
    Refuse,
    /// Close the socket at once.
    Close,
}

impl Admission {
    /// Classifies a socket by its descriptor number. The limit of open files is read each time, because it may be
    /// raised while the gateway runs.
    pub(super) fn for_socket(socket: &OwnedFd) -> Self {
        let max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        Self::for_fd(u64::try_from(socket.as_raw_fd()).unwrap_or(0), max)
    }

    /// Classifies a descriptor number. The first half of the reserved descriptors may be used to tell clients that the
    /// gateway is full.
    fn for_fd(fd: u64, max: u64) -> Self {
        let client_fds = client_fd_limit(max);
        match fd {
            _ if fd < client_fds => Self::Serve,
            _ if fd < client_fds + (max - client_fds) / 2 => Self::Refuse,
            _ => Self::Close,
        }
    }
}

/// Logs that clients are refused, and which limit to raise.
pub(super) fn log_limit_reached() {
    static LIMIT_LOG: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(10));
    if let Some(suppressed) = LIMIT_LOG.check() {
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        tracing::warn!(
            files,
            suppressed,
            "clients are refused, all open files for them are in use: raise supervisor.daemons.gateway.filesMax, \
             LimitNOFILE= of the unit or ulimit -n"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fd_range_is_split_into_serve_refuse_and_close() {
        let admissions = |max: u64| {
            [0, client_fd_limit(max) - 1, client_fd_limit(max), max - 2, max - 1].map(|fd| Admission::for_fd(fd, max))
        };
        for max in [64, 1_000, 1_000_000] {
            assert_eq!(
                admissions(max),
                [Admission::Serve, Admission::Serve, Admission::Refuse, Admission::Close, Admission::Close],
                "{max}"
            );
        }
        assert_eq!(Admission::for_fd(1 << 20, u64::MAX), Admission::Serve, "no limit");
    }
}
