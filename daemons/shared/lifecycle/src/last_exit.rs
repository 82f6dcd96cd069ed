//! Records how the previous run of this instance ended. If it was killed from outside, the item that it was handling is
//! not to blame.
//!
//! The supervisor passes this in `WK_LAST_END=killed`. Systemd gives this information only to an `ExecStopPost=`
//! command. That command runs the daemon's program with `--ended`, which writes a marker into the runtime folder. The
//! next run reads and removes the marker.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use wk_config::Env;
use wk_types::InstanceName;

/// How the previous run of an instance ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LastExit {
    /// There was no previous run, or it ended by itself: it drained, crashed or hung.
    #[default]
    NotKilled,
    /// It was killed from outside: by a person, by the kernel for lack of memory, or at the deadline of its stop.
    Killed,
}

const KILLED: &str = "killed";

impl LastExit {
    /// Reads the variable of the supervisor.
    pub(crate) fn from_supervisor_env(env: &Env) -> Self {
        if env.get("WK_LAST_END") == Some(KILLED) { Self::Killed } else { Self::NotKilled }
    }

    /// Reads the variables of systemd. A kill by the `watchdog` does not count as a kill from outside, because the
    /// process hung. A crash is recognised by its core dump or signal. Source: systemd.exec(5), `$SERVICE_RESULT`,
    /// `$EXIT_CODE`, `$EXIT_STATUS`.
    fn from_systemd_env(env: &Env) -> Self {
        match (env.get("SERVICE_RESULT"), env.get("EXIT_CODE"), env.get("EXIT_STATUS")) {
            (Some("watchdog"), _, _) => Self::NotKilled,
            (_, Some("killed"), Some("KILL" | "TERM")) => Self::Killed,
            _ => Self::NotKilled,
        }
    }

    /// Writes a marker about the run that has just ended, from the variables of systemd.
    pub(crate) fn record(env: &Env, runtime_dir: &Path, instance: InstanceName) -> io::Result<()> {
        let path = marker_path(runtime_dir, instance);
        match Self::from_systemd_env(env) {
            Self::NotKilled => remove_if_exists(&path),
            Self::Killed => {
                fs::create_dir_all(path.parent().unwrap_or(runtime_dir))?;
                fs::write(path, KILLED)
            }
        }
    }

    /// Reads and removes the marker about the previous run.
    pub(crate) fn take(runtime_dir: &Path, instance: InstanceName) -> Self {
        let path = marker_path(runtime_dir, instance);
        let content = fs::read_to_string(&path).unwrap_or_default();
        // Ignore a marker that cannot be removed. Otherwise every later run would also believe that its predecessor was
        // killed.
        if content == KILLED && remove_if_exists(&path).is_ok() { Self::Killed } else { Self::NotKilled }
    }
}

fn marker_path(runtime_dir: &Path, instance: InstanceName) -> PathBuf {
    runtime_dir.join("ends").join(instance.to_string())
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn env(result: &str, code: &str, status: &str) -> Env {
        Env::from_pairs([("SERVICE_RESULT", result), ("EXIT_CODE", code), ("EXIT_STATUS", status)])
    }

    #[test]
    fn only_external_kill_counts_as_killed() {
        for (result, code, status) in
            [("signal", "killed", "KILL"), ("oom-kill", "killed", "KILL"), ("timeout", "killed", "KILL")]
        {
            assert_eq!(LastExit::from_systemd_env(&env(result, code, status)), LastExit::Killed, "{result}");
        }
        for (result, code, status) in [
            ("success", "exited", "0"),
            ("exit-code", "exited", "70"),
            ("core-dump", "dumped", "ABRT"),
            ("signal", "killed", "SEGV"),
            ("signal", "killed", "ABRT"),
            ("watchdog", "killed", "KILL"),
            ("watchdog", "dumped", "ABRT"),
        ] {
            assert_eq!(
                LastExit::from_systemd_env(&env(result, code, status)),
                LastExit::NotKilled,
                "{result} {code} {status}"
            );
        }
    }

    #[test]
    fn marker_is_read_once_and_reflects_the_last_exit() {
        let dir = tempfile::tempdir().unwrap();
        let instance = "worker.user@1".parse().unwrap();
        let other = "worker.user@2".parse().unwrap();
        assert_eq!(LastExit::take(dir.path(), instance), LastExit::NotKilled, "no exit was recorded");
        let killed = env("signal", "killed", "KILL");
        LastExit::record(&killed, dir.path(), instance).unwrap();
        assert_eq!(LastExit::take(dir.path(), other), LastExit::NotKilled);
        assert_eq!(LastExit::take(dir.path(), instance), LastExit::Killed);
        assert_eq!(LastExit::take(dir.path(), instance), LastExit::NotKilled);
        LastExit::record(&killed, dir.path(), instance).unwrap();
        LastExit::record(&env("core-dump", "dumped", "ABRT"), dir.path(), instance).unwrap();
        assert_eq!(LastExit::take(dir.path(), instance), LastExit::NotKilled, "a newer exit replaces an unread one");
    }
}
