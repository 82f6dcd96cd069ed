//! Records how the previous run of this instance ended. If it was killed from outside, the item that it was handling is not to blame.
//!
//! The supervisor passes this in `WK_LAST_END=killed`. Systemd gives this information only to an `ExecStopPost=` command.
//! That command runs the daemon's program with `--ended`, which writes a note into the runtime folder. The next run reads and removes the note.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use wk_config::Env;
use wk_types::InstanceName;

/// How the previous run of an instance ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LastEnd {
    /// There was no previous run, or it ended by itself: it drained, crashed or hung.
    #[default]
    Own,
    /// It was killed from outside: by a person, by the kernel for lack of memory, or at the deadline of its stop.
    Killed,
}

const KILLED: &str = "killed";

impl LastEnd {
    /// Reads the variable of the supervisor.
    pub(crate) fn told(env: &Env) -> Self {
        if env.get("WK_LAST_END") == Some(KILLED) { Self::Killed } else { Self::Own }
    }

    /// Reads the variables of systemd. A kill by the `watchdog` does not count as a kill from outside, because the process hung.
    /// A crash is recognised by its core dump or signal. Source: systemd.exec(5), `$SERVICE_RESULT`, `$EXIT_CODE`, `$EXIT_STATUS`.
    fn of_service(env: &Env) -> Self {
        let by = |name| env.get(name).unwrap_or_default();
        match (by("SERVICE_RESULT"), by("EXIT_CODE"), by("EXIT_STATUS")) {
            ("watchdog", _, _) => Self::Own,
            (_, "killed", "KILL" | "TERM") => Self::Killed,
            _ => Self::Own,
        }
    }

    /// Writes a note about the run that has just ended, from the variables of systemd.
    pub(crate) fn note(env: &Env, runtime_dir: &Path, instance: InstanceName) -> io::Result<()> {
        let path = path(runtime_dir, instance);
        match Self::of_service(env) {
            Self::Own => gone(&path),
            Self::Killed => {
                fs::create_dir_all(path.parent().unwrap_or(runtime_dir))?;
                fs::write(path, KILLED)
            }
        }
    }

    /// Reads and removes the note about the previous run.
    pub(crate) fn take(runtime_dir: &Path, instance: InstanceName) -> Self {
        let path = path(runtime_dir, instance);
        let said = fs::read_to_string(&path).unwrap_or_default();
        // Ignore a note that cannot be removed. Otherwise every later run would also believe that its predecessor was killed.
        if said == KILLED && gone(&path).is_ok() { Self::Killed } else { Self::Own }
    }
}

fn path(runtime_dir: &Path, instance: InstanceName) -> PathBuf {
    runtime_dir.join("ends").join(instance.to_string())
}

fn gone(path: &Path) -> io::Result<()> {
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
    fn only_a_kill_from_outside_is_one() {
        for (result, code, status) in [("signal", "killed", "KILL"), ("oom-kill", "killed", "KILL"), ("timeout", "killed", "KILL")] {
            assert_eq!(LastEnd::of_service(&env(result, code, status)), LastEnd::Killed, "{result}");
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
            assert_eq!(LastEnd::of_service(&env(result, code, status)), LastEnd::Own, "{result} {code} {status}");
        }
    }

    #[test]
    fn the_next_life_hears_of_it_once_and_of_the_last_end_only() {
        let dir = tempfile::tempdir().unwrap();
        let (instance, other) = ("worker.user@1".parse().unwrap(), "worker.user@2".parse().unwrap());
        assert_eq!(LastEnd::take(dir.path(), instance), LastEnd::Own, "there was none");
        let killed = env("signal", "killed", "KILL");
        LastEnd::note(&killed, dir.path(), instance).unwrap();
        assert_eq!(LastEnd::take(dir.path(), other), LastEnd::Own);
        assert_eq!(LastEnd::take(dir.path(), instance), LastEnd::Killed);
        assert_eq!(LastEnd::take(dir.path(), instance), LastEnd::Own);
        LastEnd::note(&killed, dir.path(), instance).unwrap();
        LastEnd::note(&env("core-dump", "dumped", "ABRT"), dir.path(), instance).unwrap();
        assert_eq!(LastEnd::take(dir.path(), instance), LastEnd::Own, "the life between them never looked");
    }
}
