//! Limits the number of clients by the available file descriptors. Some descriptors are reserved for the node's internal connections.
//!
//! The kernel gives a new socket the lowest free descriptor number, so all lower numbers are in use. The number of an accepted socket therefore shows
//! whether the limit is reached, and no counter is needed.

use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use wk_telemetry::RateLimited;
use wk_types::limits::files_for_clients;

/// Tells what to do with an accepted socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Room {
    /// Serve the client.
    Client,
    /// Answer that the gateway is full, then close the socket.
    Answer,
    /// Close the socket at once.
    None,
}

impl Room {
    /// Classifies a socket by its descriptor number. The limit of open files is read each time, because it may be raised while the gateway runs.
    pub(super) fn of(socket: &OwnedFd) -> Self {
        let max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        Self::at(u64::try_from(socket.as_raw_fd()).unwrap_or(0), max)
    }

    /// Classifies a descriptor number. The first half of the reserved descriptors may be used to tell clients that the gateway is full.
    fn at(number: u64, max: u64) -> Self {
        let clients = files_for_clients(max);
        match number {
            _ if number < clients => Self::Client,
            _ if number < clients + (max - clients) / 2 => Self::Answer,
            _ => Self::None,
        }
    }
}

/// Logs that clients are refused, and which limit to raise.
pub(super) fn tell_full() {
    static FULL: RateLimited = RateLimited::every(Duration::from_secs(10));
    if let Some(suppressed) = FULL.pass() {
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        tracing::warn!(
            files,
            suppressed,
            "clients are refused, all open files for them are in use: raise supervisor.daemons.gateway.filesMax, LimitNOFILE= of the unit or ulimit -n"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_answers_and_the_node_each_have_their_share() {
        let room = |max: u64| [0, files_for_clients(max) - 1, files_for_clients(max), max - 2, max - 1].map(|number| Room::at(number, max));
        for max in [64, 1_000, 1_000_000] {
            assert_eq!(room(max), [Room::Client, Room::Client, Room::Answer, Room::None, Room::None], "{max}");
        }
        assert_eq!(Room::at(1 << 20, u64::MAX), Room::Client, "no limit");
    }
}
