//! Runs steps and shows their progress: with a spinner on a terminal, otherwise as one line each.

use std::ffi::OsStr;
use std::io::{IsTerminal, Write};
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use indicatif::{ProgressBar, ProgressStyle};

/// Writes a line to standard error. Standard output is for results.
pub fn print_status(line: &str) {
    // A write error means that standard error is closed.
    drop(writeln!(std::io::stderr(), "{line}"));
}

/// Prints the error of a command, and returns its exit code.
pub fn exit_code(outcome: anyhow::Result<()>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(err) => {
            print_status(&format!("error: {err:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Results of several steps. A failed step does not stop the others.
#[derive(Debug, Default)]
pub struct Steps {
    failed: Vec<String>,
    total: usize,
}

impl Steps {
    /// Runs one step and reports its result. An error is shown at once.
    pub fn run(&mut self, name: &str, step: impl FnOnce() -> anyhow::Result<()>) {
        let started = Instant::now();
        let spinner = spinner(name);
        let outcome = step();
        spinner.finish_and_clear();
        report_step(name, started, &outcome);
        self.total += 1;
        if outcome.is_err() {
            self.failed.push(name.to_owned());
        }
    }

    /// Reports the total result.
    pub fn finish(self) -> anyhow::Result<()> {
        if self.failed.is_empty() {
            print_status(&format!("{} checks passed", self.total));
            return Ok(());
        }
        bail!("{} of {} checks failed: {}", self.failed.len(), self.total, self.failed.join(", "))
    }
}

/// Prints the result of a step and its time.
pub(crate) fn report_step(name: &str, started: Instant, outcome: &anyhow::Result<()>) {
    let seconds = started.elapsed().as_secs_f64();
    match outcome {
        Ok(()) => print_status(&format!("  ok    {name} ({seconds:.1} s)")),
        Err(err) => print_status(&format!("  FAIL  {name} ({seconds:.1} s)\n{err:#}")),
    }
}

/// Runs a test of a whole node. With `retry`, a failed test is repeated once. If it then passes, a line reports it as
/// flaky in the same way as nextest does, and `scripts/test` lists it in its summary.
pub(crate) fn run_with_retry(
    name: &str,
    retry: bool,
    mut test: impl FnMut() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    match test() {
        Err(err) if retry => print_status(&format!("  FAIL  {name}, first attempt\n{err:#}")),
        outcome => return outcome,
    }
    test()?;
    print_status(&format!("  FLAKY {name}"));
    Ok(())
}

/// A spinner with the elapsed time. Without a terminal, prints a plain line.
pub fn spinner(name: &str) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        print_status(&format!("  ...   {name}"));
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("  {spinner} {msg} {elapsed}")
        .unwrap_or_else(|_| ProgressStyle::default_spinner());
    let bar = ProgressBar::new_spinner().with_style(style).with_message(name.to_owned());
    bar.enable_steady_tick(Duration::from_millis(120));
    bar
}

/// Creates a `cargo` command that runs in the root of the tree.
pub fn cargo(root: &Path) -> Command {
    let mut command = Command::new("cargo");
    command.current_dir(root);
    // `cargo run` sets these variables to describe xtask. The build script of `ring` tracks them, so with them cargo
    // would rebuild `ring` and all its dependents after each build that was started from a shell.
    #[expect(clippy::disallowed_methods, reason = "variables of the build, not of a daemon")]
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
            command.env_remove(name);
        }
    }
    command
}

/// Runs a command and shows its output only if it fails.
pub fn run_quiet(command: &mut Command) -> anyhow::Result<()> {
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("run {}", command_line(command)))?;
    if output.status.success() {
        return Ok(());
    }
    let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    bail!("{} ended with {}\n{}", command_line(command), output.status, text.trim_end())
}

/// Runs a command and returns its standard output. The error has both outputs.
pub fn stdout_of(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output().with_context(|| format!("run {}", command_line(command)))?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        bail!("{} ended with {}\n{stdout}{}", command_line(command), output.status, stderr.trim_end());
    }
    Ok(stdout.into_owned())
}

/// Runs a command and shows its output.
pub fn run_verbose(command: &mut Command) -> anyhow::Result<()> {
    print_status(&format!("$ {}", command_line(command)));
    let status = command.status().with_context(|| format!("run {}", command_line(command)))?;
    if !status.success() {
        bail!("{} ended with {status}", command_line(command));
    }
    Ok(())
}

fn command_line(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words.map(OsStr::to_string_lossy).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a test that fails this many times. Returns whether it passed in the end, and the number of attempts.
    fn run_flaky(failures: u32, retry: bool) -> (bool, u32) {
        let mut attempts = 0;
        let outcome = run_with_retry("example", retry, || {
            attempts += 1;
            anyhow::ensure!(attempts > failures, "attempt {attempts}");
            Ok(())
        });
        (outcome.is_ok(), attempts)
    }

    #[test]
    fn cargo_does_not_inherit_the_package_variables_of_xtask() {
        // Test runners set the same variables as `cargo run`.
        let command = cargo(&crate::workspace::root());
        for name in ["CARGO_MANIFEST_DIR", "CARGO_PKG_NAME", "CARGO_PKG_VERSION_MINOR"] {
            assert!(command.get_envs().any(|variable| variable == (OsStr::new(name), None)), "{name}");
        }
    }

    #[test]
    fn failed_test_is_retried_once_only_with_retry() {
        assert_eq!(run_flaky(0, true), (true, 1));
        assert_eq!(run_flaky(1, true), (true, 2));
        assert_eq!(run_flaky(2, true), (false, 2));
        assert_eq!(run_flaky(1, false), (false, 1));
    }
}
