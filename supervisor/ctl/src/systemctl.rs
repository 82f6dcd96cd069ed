//! Calls of `systemctl`.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::pin::pin;
use std::process::{Command, Stdio};
use std::time::Duration;

use wk_types::Exit;

use crate::cli::OpOptions;
use crate::failure::Failure;

/// Exit status of systemctl for a missing permission. Source: systemctl(1).
const EXIT_NOT_PERMITTED: i32 = 4;
/// Time after which a silent start prints a hint.
const SLOW_START_AFTER: Duration = Duration::from_secs(10);

/// Runs a program in its own process group, so that only `wkctl` receives Ctrl-C.
pub(crate) fn capture_output(program: &str, args: &[&str]) -> Result<String, Failure> {
    let output = Command::new(program)
        .args(args)
        .stdin(Stdio::null())
        .process_group(0)
        .output()
        .map_err(|e| spawn_failure(program, &e))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(Failure::new(Exit::Bug, format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

/// Value of a property of a unit.
pub(crate) fn property(unit: &str, name: &str) -> Result<String, Failure> {
    capture_output("systemctl", &["show", "--value", "--property", name, unit]).map(|value| value.trim().to_owned())
}

/// Runs systemctl with its output visible to the operator. With `--dry-run`, only prints the command. `logs_command`:
/// command that shows the reason of a failure.
pub(crate) async fn run(args: &[&str], op_options: &OpOptions, logs_command: &str) -> Result<(), Failure> {
    let command_line = format!("systemctl {}", args.join(" "));
    if op_options.dry_run {
        return Ok(writeln!(io::stdout(), "{command_line}")?);
    }
    let mut command = tokio::process::Command::new("systemctl");
    // The job of systemd continues when systemctl is killed.
    let mut running = pin!(command.args(args).stdin(Stdio::null()).kill_on_drop(true).status());
    let status = async {
        if let Ok(status) = tokio::time::timeout(SLOW_START_AFTER, &mut running).await {
            return status;
        }
        if args.first() == Some(&"start") {
            // The error is ignored: the start does not depend on the hint.
            drop(writeln!(
                io::stderr(),
                "the start continues, also after Ctrl-C; `wkctl status` says what it waits for"
            ));
        }
        running.await
    };
    let timeout = op_options.timeout.unwrap_or(Duration::MAX);
    let timeout_failure = |_| {
        Failure::new(
            Exit::TimedOut,
            format!("{command_line} is not done after {}; it continues", humantime::format_duration(timeout)),
        )
    };
    let status = tokio::time::timeout(timeout, status)
        .await
        .map_err(timeout_failure)?
        .map_err(|e| spawn_failure("systemctl", &e))?;
    match status.code() {
        Some(0) => Ok(()),
        Some(EXIT_NOT_PERMITTED) => Err(Failure::new(
            Exit::Denied,
            "systemd refused: not permitted; call wkctl as root, or let polkit allow \
             org.freedesktop.systemd1.manage-units",
        )),
        _ => Err(Failure::new(
            Exit::Incomplete,
            format!("{command_line} ended with {status}; `{logs_command}` says more"),
        )),
    }
}

pub(crate) fn spawn_failure(program: &str, error: &io::Error) -> Failure {
    Failure::new(Exit::Bug, format!("{program}: {error}"))
}
