//! Trial run before a handover. The new program is started as a child with the configuration on standard input, reports whether it can take over, and
//! exits.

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

use super::order::restart;
use super::{FAILED, Passage, Step, VARIABLE, state_formats, strike};
use crate::exit::{Exit, Failure, OrExit};

/// Command line argument of a trial run.
const ARGUMENT: &str = "--takes-over";
/// Prefixes of the two lines that a trial run prints: one with the newest state format that the program reads, and one with the oldest.
const READS_TO: &str = "reads states up to ";
const READS_FROM: &str = "and none before ";
/// Timeout of a trial run.
const WITHIN: Duration = Duration::from_secs(5);
/// Maximum size of the configuration. Unit: bytes.
const CONFIG_BYTES_MAX: u64 = 4 << 20;
/// Maximum length of an error text that is passed on. Unit: characters.
const WORDS_MAX: usize = 500;

/// Runs the trial. Returns the newest of `formats` that the program reads. The error is the reply for the supervisor.
pub(super) async fn run(program: &Path, config: &str, formats: &RangeInclusive<u32>) -> Result<u32, pb::ReexecReply> {
    let fails = |why: String| pb::ReexecReply { why, restart: false };
    let output = async {
        let mut input = File::from(rustix::fs::memfd_create("wk-trial", MemfdFlags::CLOEXEC)?);
        input.write_all(config.as_bytes())?;
        input.rewind()?;
        let mut command = Command::new(program);
        command.arg(ARGUMENT).env_remove(VARIABLE).env_remove(FAILED).kill_on_drop(true);
        command.stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?.wait_with_output().await
    };
    match timeout(WITHIN, output).await {
        Ok(Ok(output)) => judge(&output, formats),
        Ok(Err(err)) => Err(fails(format!("{} cannot be tried: {err}", program.display()))),
        Err(_) => Err(fails(format!("{} does not end its trial within {} s", program.display(), WITHIN.as_secs()))),
    }
}

fn judge(output: &Output, formats: &RangeInclusive<u32>) -> Result<u32, pb::ReexecReply> {
    let said = String::from_utf8_lossy(&output.stdout);
    let number = |before| said.lines().find_map(|line| line.strip_prefix(before)?.parse::<u32>().ok());
    let (reads_to, reads_from) = (number(READS_TO), number(READS_FROM).unwrap_or(1));
    match reads_to {
        // A program without support for trial runs rejects the argument.
        None if output.status.code() == Some(Exit::Usage.code().into()) => {
            Err(restart("a program of that release cannot take clients over"))
        }
        Some(reads) if reads < *formats.start() || reads_from > *formats.end() => {
            let age = if reads < *formats.start() { "old" } else { "new" };
            let why = format!(
                "the program is too {age} to take clients over from this one: install a release between them first; \
                 `wkctl restart gateway --fast` starts it all the same, and clients connect again"
            );
            Err(pb::ReexecReply { why, restart: false })
        }
        Some(reads) if output.status.success() => Ok(reads.min(*formats.end())),
        _ => {
            let words: String = String::from_utf8_lossy(&output.stderr).trim().chars().take(WORDS_MAX).collect();
            Err(pb::ReexecReply { why: format!("the program was tried and failed ({}): {words}", output.status), restart: false })
        }
    }
}

/// Performs the trial run in the new program. Prints the state formats that it reads (`format` is its own), then calls `serves` to check the
/// configuration from standard input.
pub fn answer_trial(format: u32, serves: impl FnOnce(&Config) -> Result<(), Failure>) -> ExitCode {
    let answer = || {
        let mut text = String::new();
        io::stdin().take(CONFIG_BYTES_MAX).read_to_string(&mut text).or_exit(Exit::Failed)?;
        let config = Config::from_json(&text);
        let reads = state_formats(format, config.as_ref().map_or(Mode::default(), |config| config.mode));
        writeln!(io::stdout(), "{READS_TO}{}\n{READS_FROM}{}", reads.end(), reads.start()).or_exit(Exit::Failed)?;
        let config = config.or_exit(Exit::BadConfig)?;
        strike(Step::Trial, config.mode, &Passage::default())?;
        serves(&config)
    };
    match answer() {
        Ok(()) => Exit::Done.into(),
        Err(failure) => {
            // The output may be closed.
            drop(writeln!(io::stderr(), "{}", failure.chain()));
            failure.exit.into()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Result of the trial run of this script.
    async fn tried(script: &str) -> Result<u32, (String, bool)> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("program");
        fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        // Retry on ETXTBSY: another test may have forked while the file was still open for writing.
        loop {
            match run(&path, "{}", &(2..=3)).await {
                Err(busy) if busy.why.contains("Text file busy") => tokio::task::yield_now().await,
                result => return result.map_err(|refused| (refused.why, refused.restart)),
            }
        }
    }

    #[tokio::test]
    async fn a_trial_tells_good_old_and_bad_programs_apart() {
        assert_eq!(tried("[ \"$1\" = --takes-over ] && [ \"$(cat)\" = '{}' ] && echo 'reads states up to 2'").await, Ok(2));
        // A program of the next release.
        assert_eq!(tried("echo 'reads states up to 4'; echo and none before 3").await, Ok(3));
        let (why, again) = tried("echo 'unexpected argument' >&2; exit 64").await.unwrap_err();
        assert!(again && why.contains("that release"), "{why}");
        for (reads, age) in [("up to 1", "too old"), ("up to 5; echo and none before 4", "too new")] {
            let (why, again) = tried(&format!("echo reads states {reads}")).await.unwrap_err();
            assert!(!again && why.contains(age), "{why}");
        }
        let (why, again) = tried("echo 'reads states up to 2'; echo 'no library' >&2; exit 127").await.unwrap_err();
        assert!(!again && why.contains("no library"), "{why}");
        let missing = run(Path::new("/nowhere/wk-gateway"), "{}", &(1..=1)).await.unwrap_err();
        assert!(!missing.restart && missing.why.contains("/nowhere/wk-gateway"), "{missing:?}");
    }
}
