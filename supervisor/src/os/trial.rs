//! Runs a program for a moment (a *trial*), to learn whether it can replace a running one.

use std::fs::File;
use std::io::{self, Seek};
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::fs::{MemfdFlags, SealFlags};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout_at};

use super::process::Process;
use super::sys::{EXEC_STEP, Program};
use crate::limits::{TRIAL_OUTPUT_BYTES_MAX, TRIAL_QUOTE_CHARS_MAX};
use crate::process_table::TerminationStep;
use crate::process_table::cause::ProcessExit;

/// Process of a trial. When this is dropped, the process is killed together with those that it has started.
#[derive(Debug)]
pub(crate) struct Trial {
    /// `None`: it is reaped.
    process: Option<Process>,
    stdout: File,
    stderr: File,
}

/// A trial did not end with exit code 0.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TrialError {
    /// The supervisor lacks something, such as descriptors. This says nothing about the program.
    #[error(transparent)]
    Setup(#[from] io::Error),
    /// The kernel does not execute the file.
    #[error(transparent)]
    Exec(io::Error),
    #[error("no answer in time")]
    Timeout,
    /// `stderr`: the beginning of its error output, as by [`quote`].
    #[error("{exit}{}{stderr}", if stderr.is_empty() { "" } else { ": " })]
    Failed { exit: ProcessExit, stderr: String },
}

impl Trial {
    /// Starts a program in the way of a daemon. Its standard output and error are added here.
    pub(crate) fn launch(mut program: Program) -> Result<Self, TrialError> {
        let mut trial = Self::without_process()?;
        program.fds.push((1, trial.stdout.try_clone()?.into()));
        program.fds.push((2, trial.stderr.try_clone()?.into()));
        let (pid, pidfd) = program.launch().map_err(|error| match error.step {
            EXEC_STEP => TrialError::Exec(error.source),
            _ => TrialError::Setup(io::Error::other(error)),
        })?;
        trial.process = Some(Process::new(pid, pidfd, "trial"));
        Ok(trial)
    }

    /// Starts a program with the working folder and the rights of the supervisor.
    pub(crate) fn spawn(mut command: Command) -> Result<Self, TrialError> {
        let mut trial = Self::without_process()?;
        command.stdout(trial.stdout.try_clone()?).stderr(trial.stderr.try_clone()?).process_group(0);
        let pid = command.spawn().map(|child| Pid::from_child(&child)).map_err(TrialError::Exec)?;
        let pidfd = pidfd_open(pid, PidfdFlags::empty()).map_err(io::Error::from)?;
        trial.process = Some(Process::new(pid, pidfd, "trial"));
        Ok(trial)
    }

    fn without_process() -> io::Result<Self> {
        Ok(Self { process: None, stdout: output_file()?, stderr: output_file()? })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.as_ref().map_or(0, Process::pid)
    }

    /// Waits for the end of the program. Returns its standard output.
    pub(crate) async fn finish(mut self, deadline: Instant) -> Result<String, TrialError> {
        if let Some(process) = &self.process {
            timeout_at(deadline, process.wait_for_exit()).await.map_err(|_| TrialError::Timeout)??;
        }
        let exit = self.process.take().map_or(ProcessExit::Unknown, |process| {
            kill_group(&process);
            process.reap()
        });
        if exit == ProcessExit::Code(0) {
            Ok(read_output(&self.stdout)?)
        } else {
            Err(TrialError::Failed { exit, stderr: quote(&read_output(&self.stderr)?) })
        }
    }
}

impl Drop for Trial {
    fn drop(&mut self) {
        let Some(process) = self.process.take() else { return };
        kill_group(&process);
        // Nobody joins this task, because a process that waits for a disk can outlive SIGKILL for any time.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async move { process.wait_for_exit().await.map(|()| process.reap()) });
        }
    }
}

fn kill_group(process: &Process) {
    if let Err(err) = process.signal(TerminationStep::Kill) {
        tracing::warn!(pid = process.pid(), %err, "trial not killed");
    }
}

/// Creates a file in memory that cannot grow. Unlike a pipe, it blocks neither side.
fn output_file() -> io::Result<File> {
    let file = File::from(rustix::fs::memfd_create("wk-trial", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?);
    file.set_len(TRIAL_OUTPUT_BYTES_MAX)?;
    rustix::fs::fcntl_add_seals(&file, SealFlags::GROW | SealFlags::SHRINK)?;
    Ok(file)
}

/// Reads up to the position in the file, which the program has shared.
fn read_output(mut file: &File) -> io::Result<String> {
    let written = file.stream_position()?.min(TRIAL_OUTPUT_BYTES_MAX);
    let mut bytes = vec![0; usize::try_from(written).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Beginning of a program's output, without control characters other than line breaks.
pub(crate) fn quote(output: &str) -> String {
    output.trim().chars().filter(|c| *c == '\n' || !c.is_control()).take(TRIAL_QUOTE_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    async fn run_script(script: &str) -> Result<String, TrialError> {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script]);
        Trial::spawn(command)?.finish(Instant::now() + Duration::from_secs(60)).await
    }

    #[tokio::test]
    async fn endless_output_is_cut() {
        let output = run_script("yes; true").await.unwrap();
        assert_eq!(output.len() as u64, TRIAL_OUTPUT_BYTES_MAX);
    }

    #[tokio::test]
    async fn error_output_is_quoted_without_control_characters() {
        let error = run_script(r"printf 'no \033library\n' >&2; exit 127").await.unwrap_err();
        assert_eq!(error.to_string(), "exit 127: no library");
    }
}
