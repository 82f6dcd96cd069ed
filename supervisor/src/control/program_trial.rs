//! Tries the installed programs of daemons with `--version` and `--check-config`, and says why one cannot be used.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use futures_util::future::{join, join_all};
use tokio::time::Instant;
use wk_types::{Daemon, Exit};

use super::release::{Release, RunningReleases};
use crate::check::elf;
use crate::config::Config;
use crate::engine::spawn::trial_program;
use crate::limits::{PROGRAM_TRIAL_TIMEOUT, RESERVED_LOW_FDS};
use crate::observe::snapshot::Snapshot;
use crate::os::trial::{Trial, TrialError, quote};
use crate::process_table::CommandRefusal;
use crate::process_table::cause::ProcessExit;

/// Descriptor of a running program in its trial. It is above those that a daemon expects.
const RUNNING_EXE_FD: i32 = RESERVED_LOW_FDS - 1;
const REINSTALL: &str = "Install a complete release for this machine";

/// Runs programs as they would run with one configuration. All runs share one deadline.
#[derive(Debug)]
pub(super) struct ProgramTrial<'a> {
    config: &'a Config,
    deadline: Instant,
}

/// Reason why a program cannot be used.
#[derive(Debug)]
struct Defect {
    /// Continues a sentence that begins with the path of the program.
    cause: String,
    advice: &'static str,
}

impl<'a> ProgramTrial<'a> {
    pub(super) fn begin(config: &'a Config) -> Self {
        Self { config, deadline: Instant::now() + PROGRAM_TRIAL_TIMEOUT }
    }

    /// Runs the installed program of a daemon with one flag. Returns its output.
    pub(super) async fn query(&self, daemon: Daemon, flag: &str) -> Result<String, TrialError> {
        let program = trial_program(self.config, daemon, &self.config.program_path(daemon), flag)?;
        Trial::launch(program)?.finish(self.deadline).await
    }

    /// Refuses a roll of these daemons if one of their programs fails. The exit code is that of a roll that has
    /// failed later, so that scripts need to know only one.
    pub(super) async fn check(&self, daemons: &BTreeSet<Daemon>, snapshot: &Snapshot) -> Result<(), CommandRefusal> {
        let trials = join_all(daemons.iter().map(|daemon| self.try_installed(*daemon)));
        let (results, running) = join(trials, self.running_releases(snapshot)).await;
        let mut defects = Vec::new();
        for (daemon, result) in daemons.iter().zip(results) {
            if let Err(defect) = result.and_then(|release| check_distance(&running, *daemon, release)) {
                defects.push((self.config.program_path(*daemon), defect));
            }
        }
        match refusal_text(&defects) {
            Some(text) => Err(CommandRefusal::new(Exit::RollStopped, text)),
            None => Ok(()),
        }
    }

    async fn try_installed(&self, daemon: Daemon) -> Result<Release, Defect> {
        let output = self.query_or_explain(daemon, "--version").await?;
        let Some(release) = Release::from_output(&output) else {
            let line = quote(output.lines().next().unwrap_or_default());
            let cause = format!("is not a daemon of WuKongIM: --version prints \"{line:.80}\"");
            return Err(Defect { cause, advice: REINSTALL });
        };
        self.query_or_explain(daemon, "--check-config").await?;
        Ok(release)
    }

    async fn query_or_explain(&self, daemon: Daemon, flag: &str) -> Result<String, Defect> {
        self.query(daemon, flag).await.map_err(|error| explain(&self.config.program_path(daemon), flag, &error))
    }

    /// Asks the programs that run now. They may be of another release than the supervisor, and their files may have
    /// been removed.
    async fn running_releases(&self, snapshot: &Snapshot) -> RunningReleases {
        let processes = snapshot.instances.iter().filter(|instance| instance.pid != 0);
        let pids: BTreeMap<Daemon, u32> = processes.map(|instance| (instance.name.daemon, instance.pid)).collect();
        let releases = join_all(pids.into_iter().map(|(daemon, pid)| self.running_release(daemon, pid))).await;
        RunningReleases(releases.into_iter().flatten().collect())
    }

    /// `None`: the process has just ended, or its program is broken. Neither is a reason against a roll.
    async fn running_release(&self, daemon: Daemon, pid: u32) -> Option<(Daemon, Release)> {
        // Pass the file as a descriptor, because the sandbox forbids a trial to follow this link of another process.
        let exe = File::open(format!("/proc/{pid}/exe")).ok()?;
        let path = PathBuf::from(format!("/proc/self/fd/{RUNNING_EXE_FD}"));
        let mut program = trial_program(self.config, daemon, &path, "--version").ok()?;
        program.fds.push((RUNNING_EXE_FD, exe.into()));
        let output = Trial::launch(program).ok()?.finish(self.deadline).await.ok()?;
        Some((daemon, Release::from_output(&output)?))
    }
}

fn check_distance(running: &RunningReleases, daemon: Daemon, new: Release) -> Result<(), Defect> {
    match running.find_conflict(Release::of_supervisor(), daemon, new) {
        Some(old) => Err(Defect {
            cause: format!("is of release {new}, which is too far from the running {old}"),
            advice: "Go one release at a time, each with `wkctl reexec` and `wkctl roll`, or run `wkctl stop \
                     --supervisor` and start the node again",
        }),
        None => Ok(()),
    }
}

fn explain(program: &Path, flag: &str, error: &TrialError) -> Defect {
    let (cause, advice) = match error {
        TrialError::Setup(_) => (format!("cannot be tried: {error}"), "Try again; `wkctl check` shows the limits"),
        TrialError::Exec(error) => return explain_exec(program, error),
        TrialError::Timeout => (
            format!("does not answer {flag} within {} s", PROGRAM_TRIAL_TIMEOUT.as_secs()),
            "If the machine is overloaded, try again. Otherwise install the release again",
        ),
        TrialError::Failed { exit: ProcessExit::Signal { signal: libc::SIGILL, .. }, .. } => {
            ("has an illegal instruction for this processor".to_owned(), "Install a build for this processor")
        }
        TrialError::Failed { exit, stderr } if *exit == ProcessExit::Code(Exit::BadConfig.code().into()) => (
            format!("rejects the configuration: {stderr}"),
            "Correct the configuration and run `wkctl reload`, or install a release that accepts it",
        ),
        TrialError::Failed { .. } => (
            format!("cannot run here: {flag} ends with {error}"),
            "Install a complete release for this machine, and the libraries that it needs",
        ),
    };
    Defect { cause, advice }
}

/// The kernel reports a missing loader like a missing program, and another architecture like a damaged file.
fn explain_exec(program: &Path, error: &io::Error) -> Defect {
    if error.kind() == io::ErrorKind::PermissionDenied {
        return Defect {
            cause: "is not executable by the user of the node".to_owned(),
            advice: "Give it and its folders mode 755, on a file system without `noexec`",
        };
    }
    let cause = match elf::check_executable(program) {
        _ if !program.exists() => "is missing".to_owned(),
        Err(cause) => cause,
        Ok(()) => format!("cannot be executed: {error}"),
    };
    Defect { cause, advice: REINSTALL }
}

/// Explains the first defect, and only names the other programs, because they usually have the same one.
fn refusal_text(defects: &[(PathBuf, Defect)]) -> Option<String> {
    let (program, Defect { cause, advice }) = defects.first()?;
    let others = defects.iter().map(|(other, _)| other).filter(|other| *other != program);
    let names: BTreeSet<_> = others.filter_map(|other| other.file_name()?.to_str()).collect();
    let mut text = format!("{} {cause}. Nothing was stopped. {advice}", program.display());
    if !names.is_empty() {
        text += &format!(". Also refused: {}", Vec::from_iter(names).join(", "));
    }
    Some(text)
}
