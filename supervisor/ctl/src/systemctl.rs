//! Calls of `systemctl`.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use wk_types::Exit;

use crate::cli::Waiting;
use crate::failure::Failure;

/// Exit status of systemctl for a missing permission. Source: systemctl(1).
const NOT_PERMITTED: i32 = 4;

/// Runs a program in its own process group, so that only `wkctl` receives Ctrl-C.
pub(crate) fn ask(program: &str, args: &[&str]) -> Result<String, Failure> {
    let output = Command::new(program).args(args).stdin(Stdio::null()).process_group(0).output().map_err(|e| missing(program, &e))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(Failure::new(Exit::Bug, format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

/// Value of a property of a unit.
pub(crate) fn property(unit: &str, name: &str) -> Result<String, Failure> {
    ask("systemctl", &["show", "--value", "--property", name, unit]).map(|value| value.trim().to_owned())
}

/// Runs systemctl with its output visible to the operator. With `--dry-run`, only prints the command. `logs`: command that shows the reason
/// of a failure.
pub(crate) async fn run(args: &[&str], waiting: &Waiting, logs: &str) -> Result<(), Failure> {
    let line = format!("systemctl {}", args.join(" "));
    if waiting.dry_run {
        return Ok(writeln!(io::stdout(), "{line}")?);
    }
    let mut command = tokio::process::Command::new("systemctl");
    // The job of systemd continues when systemctl is killed.
    let ended = command.args(args).stdin(Stdio::null()).kill_on_drop(true).status();
    let within = waiting.timeout.unwrap_or(Duration::MAX);
    let late = |_| Failure::new(Exit::TimedOut, format!("{line} is not done after {}; it goes on", humantime::format_duration(within)));
    let ended = tokio::time::timeout(within, ended).await.map_err(late)?.map_err(|e| missing("systemctl", &e))?;
    match ended.code() {
        Some(0) => Ok(()),
        Some(NOT_PERMITTED) => Err(Failure::new(
            Exit::Denied,
            "systemd refused: not permitted; call wkctl as root, or let polkit allow org.freedesktop.systemd1.manage-units",
        )),
        _ => Err(Failure::new(Exit::Incomplete, format!("{line} ended with {ended}; `{logs}` says more"))),
    }
}

pub(crate) fn missing(program: &str, error: &io::Error) -> Failure {
    Failure::new(Exit::Bug, format!("{program}: {error}"))
}
