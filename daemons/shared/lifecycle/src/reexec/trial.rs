//! Trial run before a reexec. The new program is started as a child with the configuration on standard input, reports
//! whether it can take over, and exits.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::ops::RangeInclusive;
use std::path::Path;
use std::process::{ExitCode, Output, Stdio};
use std::time::Duration;

use rustix::fs::MemfdFlags;
use tokio::process::Command;
use tokio::time::timeout;
use wk_config::{Config, Mode};
use wk_proto::lifecycle::v1 as pb;

use super::command::restart_reply;
use super::{HANDOVER_VAR, ROLLBACK_REASON_VAR, ReexecState, ReexecStep, inject_fault, state_formats};
use crate::exit::{Exit, Failure, OrExit};

/// Command line argument of a trial run.
const TRIAL_FLAG: &str = "--takes-over";
/// Prefixes of the two lines that a trial run prints: one with the newest state format that the program reads, and one
/// with the oldest.
const FORMAT_MAX_PREFIX: &str = "reads states up to ";
const FORMAT_MIN_PREFIX: &str = "and none before ";
/// Timeout of a trial run.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of the configuration. Unit: bytes.
const CONFIG_BYTES_MAX: u64 = 4 << 20;
/// Maximum length of an error text that is passed on. Unit: characters.
const ERROR_CHARS_MAX: usize = 500;

/// Runs the trial. Returns the newest of `formats` that the program reads. The error is the reply for the supervisor.
pub(super) async fn run(program: &Path, config: &str, formats: &RangeInclusive<u32>) -> Result<u32, pb::ReexecReply> {
    let output = async {
        let mut input = File::from(rustix::fs::memfd_create("wk-trial", MemfdFlags::CLOEXEC)?);
        input.write_all(config.as_bytes())?;
        input.rewind()?;
        let mut command = Command::new(program);
        command.arg(TRIAL_FLAG).env_remove(HANDOVER_VAR).env_remove(ROLLBACK_REASON_VAR).kill_on_drop(true);
        command.stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?.wait_with_output().await
    };
    match timeout(TRIAL_TIMEOUT, output).await {
        Ok(Ok(output)) => evaluate(&output, formats),
        Ok(Err(err)) => Err(failure_reply(format!("{} cannot be tried: {err}", program.display()))),
        Err(_) => Err(failure_reply(format!(
            "{} does not end its trial within {} s",
            program.display(),
            TRIAL_TIMEOUT.as_secs()
        ))),
    }
}

fn failure_reply(reason: String) -> pb::ReexecReply {
    pb::ReexecReply { why: reason, restart: false }
}

fn evaluate(output: &Output, formats: &RangeInclusive<u32>) -> Result<u32, pb::ReexecReply> {
    let stdout = String::from_utf8_lossy(&output.stdout);
    let parse_format = |prefix| stdout.lines().find_map(|line| line.strip_prefix(prefix)?.parse::<u32>().ok());
    let format_max = parse_format(FORMAT_MAX_PREFIX);
    let format_min = parse_format(FORMAT_MIN_PREFIX).unwrap_or(1);
    match format_max {
        // A program without support for trial runs rejects the argument.
        None if output.status.code() == Some(Exit::Usage.code().into()) => {
            Err(restart_reply("a program of that release does not support reexec"))
        }
        Some(newest) if newest < *formats.start() || format_min > *formats.end() => {
            let age = if newest < *formats.start() { "old" } else { "new" };
            let reason = format!(
                "the program is too {age} for a reexec from this one: install a release between them first; `wkctl \
                 restart gateway --fast` starts it anyway, and clients reconnect"
            );
            Err(failure_reply(reason))
        }
        Some(newest) if output.status.success() => Ok(newest.min(*formats.end())),
        _ => {
            let stderr: String = String::from_utf8_lossy(&output.stderr).trim().chars().take(ERROR_CHARS_MAX).collect();
            Err(failure_reply(format!("the program was tried and failed ({}): {stderr}", output.status)))
        }
    }
}

/// Performs the trial run in the new program. Prints the state formats that it reads (`format` is its own), then calls
/// `check_config` to check the configuration from standard input.
pub fn respond_to_trial(format: u32, check_config: impl FnOnce(&Config) -> Result<(), Failure>) -> ExitCode {
    match check_as_trial(format, check_config) {
        Ok(()) => Exit::Success.into(),
        Err(failure) => {
            // The output may be closed.
            drop(writeln!(io::stderr(), "{}", failure.error_chain()));
            failure.exit.into()
        }
    }
}

fn check_as_trial(format: u32, check_config: impl FnOnce(&Config) -> Result<(), Failure>) -> Result<(), Failure> {
    let mut text = String::new();
    io::stdin().take(CONFIG_BYTES_MAX).read_to_string(&mut text).or_exit(Exit::Failed)?;
    let config = Config::from_json(&text);
    let formats = state_formats(format, config.as_ref().map_or(Mode::default(), |config| config.mode));
    writeln!(io::stdout(), "{FORMAT_MAX_PREFIX}{}\n{FORMAT_MIN_PREFIX}{}", formats.end(), formats.start())
        .or_exit(Exit::Failed)?;
    let config = config.or_exit(Exit::BadConfig)?;
    inject_fault(ReexecStep::Trial, config.mode, &ReexecState::default())?;
    check_config(&config)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Result of the trial run of this script.
    async fn run_script(script: &str) -> Result<u32, (String, bool)> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("program");
        fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        // Retry on ETXTBSY: another test may have forked while the file was still open for writing.
        loop {
            match run(&path, "{}", &(2..=3)).await {
                Err(busy) if busy.why.contains("Text file busy") => tokio::task::yield_now().await,
                result => return result.map_err(|reply| (reply.why, reply.restart)),
            }
        }
    }

    #[tokio::test]
    async fn trial_classifies_good_old_and_broken_programs() {
        assert_eq!(
            run_script("[ \"$1\" = --takes-over ] && [ \"$(cat)\" = '{}' ] && echo 'reads states up to 2'").await,
            Ok(2)
        );
        // A program of the next release.
        assert_eq!(run_script("echo 'reads states up to 4'; echo and none before 3").await, Ok(3));
        let (reason, restart) = run_script("echo 'unexpected argument' >&2; exit 64").await.unwrap_err();
        assert!(restart, "{reason}");
        assert!(reason.contains("that release"), "{reason}");
        for (formats, age) in [("up to 1", "too old"), ("up to 5; echo and none before 4", "too new")] {
            let (reason, restart) = run_script(&format!("echo reads states {formats}")).await.unwrap_err();
            assert!(!restart, "{reason}");
            assert!(reason.contains(age), "{reason}");
        }
        let (reason, restart) =
            run_script("echo 'reads states up to 2'; echo 'no library' >&2; exit 127").await.unwrap_err();
        assert!(!restart, "{reason}");
        assert!(reason.contains("no library"), "{reason}");
        let missing = run(Path::new("/nowhere/wk-gateway"), "{}", &(1..=1)).await.unwrap_err();
        assert!(!missing.restart, "{missing:?}");
        assert!(missing.why.contains("/nowhere/wk-gateway"), "{missing:?}");
    }
}
