//! Status lines that a daemon sends to systemd. A unit has only this text, so `wkctl` reads the daemon's state from it.
//! The words must not change, because `wkctl` and the daemons can be of different releases.

/// Whole line of a ready daemon that has nothing to report.
pub const READY: &str = "ready";
/// Start of the line of a running daemon that has a problem.
pub const PROBLEM_PREFIX: &str = "says that";
/// Start of the line of a starting daemon that waits for others.
pub const WAITING_PREFIX: &str = "waiting";
/// Start of the line of a daemon whose start waits for other nodes or for its disk. Its unit may be active already.
pub const BLOCKED_PREFIX: &str = "waits";
