//! Queries to systemd.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use wk_types::Exit;

use crate::failure::Failure;
use crate::installed::{self, BOOTED, SUPERVISOR, TARGET};
use crate::systemd::units;

/// Whether this machine runs the node as separate units, and not under a supervisor. If neither is running, returns true if the units ran
/// last or are enabled for the next boot.
pub(crate) fn is_native() -> bool {
    if !Path::new(BOOTED).exists() {
        return false;
    }
    let shown = ask("systemctl", &["show", units::WAYS, SUPERVISOR, TARGET, "wk-*.service"]).unwrap_or_default();
    units::Ways { shown: &shown, last: installed::was_native() }.native()
}

/// Runs a program in its own process group, so that only `wkctl` receives Ctrl-C.
pub(crate) fn ask(program: &str, args: &[&str]) -> Result<String, Failure> {
    let output = Command::new(program).args(args).stdin(Stdio::null()).process_group(0).output().map_err(|e| missing(program, &e))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(Failure::new(Exit::Bug, format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

pub(crate) fn missing(program: &str, error: &io::Error) -> Failure {
    Failure::new(Exit::Bug, format!("{program}: {error}"))
}
