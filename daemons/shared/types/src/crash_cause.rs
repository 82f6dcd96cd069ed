//! Causes for which the process of a daemon ends or does not start.

/// Cause of a crash. Its name appears in events, metrics and `wkctl why`, so names never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrashCause {
    /// `exit`: the process ended with an exit code.
    Exit,
    /// `signal`: the process was killed by a signal.
    Signal,
    /// `unknown`: the process is gone, and its exit status is not known.
    Unknown,
    /// `spawn`: fork or exec failed.
    Spawn,
    /// `start-timeout`: the daemon was not ready in time.
    StartTimeout,
    /// `hang`: the daemon did not answer liveness checks.
    Hang,
    /// `identity`: another process answered the health checks.
    Identity,
    /// `oom`: the kernel killed the process because memory ran out.
    OutOfMemory,
    /// `daemonised`: the process moved to the background.
    Daemonised,
    /// `unready`: the daemon reported for too long that it cannot take work.
    Unready,
}

impl CrashCause {
    /// All causes, in the order of their declaration.
    pub const ALL: [Self; 10] = [
        Self::Exit,
        Self::Signal,
        Self::Unknown,
        Self::Spawn,
        Self::StartTimeout,
        Self::Hang,
        Self::Identity,
        Self::OutOfMemory,
        Self::Daemonised,
        Self::Unready,
    ];

    /// Name in events and in the labels of metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Exit => "exit",
            Self::Signal => "signal",
            Self::Unknown => "unknown",
            Self::Spawn => "spawn",
            Self::StartTimeout => "start-timeout",
            Self::Hang => "hang",
            Self::Identity => "identity",
            Self::OutOfMemory => "oom",
            Self::Daemonised => "daemonised",
            Self::Unready => "unready",
        }
    }

    /// The cause with this name. `None`: the name is that of another event cause, or of a later release.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|cause| cause.name() == name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_those_of_the_releases() {
        let released =
            ["exit", "signal", "unknown", "spawn", "start-timeout", "hang", "identity", "oom", "daemonised", "unready"];
        assert_eq!(released.map(CrashCause::from_name), CrashCause::ALL.map(Some));
        assert_eq!(CrashCause::from_name("restart"), None);
    }

    #[test]
    fn discriminant_is_the_index_in_all() {
        for (index, cause) in CrashCause::ALL.into_iter().enumerate() {
            assert_eq!(cause as usize, index);
        }
    }
}
