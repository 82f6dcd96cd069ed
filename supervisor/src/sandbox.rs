//! Limits where a daemon can write, with Landlock (Linux 5.13). The rules apply to the daemon and all processes that it
//! starts, in addition to the rights of its user. Reading and executing are not limited. So no daemon can change the
//! configuration or a program, and only the cluster daemon can change the files of the databases. Sockets are not
//! limited: an attacker in the gateway can still ask the api or the cluster daemon to change messages. Why:
//! `docs/internals/supervisor.md` §6.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use landlock::{
    ABI, AccessFs, CompatLevel, Compatible, PathBeneath, PathFd, Ruleset, RulesetAttr, RulesetCreated,
    RulesetCreatedAttr,
};
use wk_types::Daemon;

use crate::config::Config;

/// Access rights for writing to files and folders. Later versions add devices and sockets.
const LANDLOCK_ABI: ABI = ABI::V3;

/// Rules of a daemon. `None` if they are switched off or the kernel has no Landlock. They are created again for each
/// start, because a folder may have been replaced by another of the same name.
///
/// # Errors
/// A folder cannot be created or opened, or the kernel refuses a rule.
pub(crate) fn ruleset_for(config: &Config, daemon: Daemon) -> io::Result<Option<OwnedFd>> {
    if config.settings.supervisor.sandbox {
        build_ruleset(&writable_dirs(config, daemon), &writable_files(daemon))
    } else {
        Ok(None)
    }
}

/// Rules of a trial before a roll. It cannot touch the data of the running daemon, and no folder is created for it.
pub(crate) fn ruleset_for_trial(config: &Config, daemon: Daemon) -> io::Result<Option<OwnedFd>> {
    if config.settings.supervisor.sandbox {
        build_ruleset(std::slice::from_ref(&config.runtime_dir), &writable_files(daemon))
    } else {
        Ok(None)
    }
}

/// Folders in which a daemon may write. The runtime folder has the sockets, and the files (*crash records*) in which
/// each daemon records the item that it is handling.
fn writable_dirs(config: &Config, daemon: Daemon) -> Vec<PathBuf> {
    let daemon_dirs = crate::dirs::of_daemon(config, daemon).into_iter().map(|(_, path)| path);
    std::iter::once(config.runtime_dir.clone()).chain(daemon_dirs).collect()
}

/// Places whose existing files may be written, but where none may be created.
fn writable_files(daemon: Daemon) -> Vec<&'static Path> {
    let mut files = vec![Path::new("/dev/null")];
    // The store writes to `/proc` to name its threads.
    if daemon == Daemon::Cluster {
        files.push(Path::new("/proc"));
    }
    files
}

/// Whether Landlock can be used here.
pub(crate) fn is_available() -> bool {
    empty_ruleset().is_ok_and(|rules| Option::<OwnedFd>::from(rules).is_some())
}

fn empty_ruleset() -> io::Result<RulesetCreated> {
    let rules =
        Ruleset::default().set_compatibility(CompatLevel::BestEffort).handle_access(AccessFs::from_write(LANDLOCK_ABI));
    rules.and_then(Ruleset::create).map_err(io::Error::other)
}

/// Builds rules that only allow writing in `dirs`, and to existing files below `files`. Creates missing folders.
pub(crate) fn build_ruleset(dirs: &[PathBuf], files: &[&Path]) -> io::Result<Option<OwnedFd>> {
    let mut rules = empty_ruleset()?;
    for path in dirs {
        let dir = PathFd::new(path).or_else(|_| {
            fs::create_dir_all(path).map_err(|e| path_error(path, &e))?;
            PathFd::new(path).map_err(|e| path_error(path, &e))
        })?;
        rules = rules
            .add_rule(PathBeneath::new(dir, AccessFs::from_write(LANDLOCK_ABI)))
            .map_err(|e| path_error(path, &e))?;
    }
    for path in files {
        let file = PathFd::new(path).map_err(|e| path_error(path, &e))?;
        rules = rules.add_rule(PathBeneath::new(file, AccessFs::WriteFile)).map_err(|e| path_error(path, &e))?;
    }
    Ok(rules.into())
}

fn path_error(path: &Path, error: &dyn std::error::Error) -> io::Error {
    io::Error::other(format!("{}: {error}", path.display()))
}
