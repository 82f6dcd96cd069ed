//! Re-executes the supervisor (`wkctl reexec` and SIGUSR2). The new binary first does a trial run, and then replaces
//! this program by exec.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use tokio::sync::oneshot;
use tokio::time::Instant;
use wk_types::Exit;

use super::Msg;
use super::children::Children;
use super::control_sockets::SocketKind;
use super::inbox::Inbox;
use super::ports::Ports;
use super::programs::Programs;
use super::state_files::StateFiles;
use crate::config::Config;
use crate::limits::REEXEC_TRIAL_TIMEOUT;
use crate::os::trial::{Trial, TrialError};
use crate::process_table::CommandRefusal;
use crate::process_table::cause::ProcessExit;
use crate::takeover::reexec::{Handover, HandoverSources, ReexecContext};

/// Source of a request for a reexec.
#[derive(Debug)]
pub(super) enum ReexecCaller {
    /// Receives the reason if the reexec is refused.
    Operator(oneshot::Sender<CommandRefusal>),
    Signal,
}

/// Reexec of the supervisor.
#[derive(Debug)]
pub(super) struct Reexec {
    /// Pid of the running trial, and the caller to notify if the reexec is refused.
    trial: Option<(u32, ReexecCaller)>,
    /// Sockets that are handed over to the new binary.
    context: ReexecContext,
}

/// Parts of the engine whose state the new binary gets.
#[derive(Debug, Clone, Copy)]
pub(super) struct HandoverParts<'a> {
    pub(super) config: &'a Config,
    pub(super) state_files: &'a StateFiles,
    pub(super) ports: &'a Ports,
    pub(super) children: &'a Children,
    pub(super) programs: &'a Programs,
}

impl ReexecCaller {
    pub(super) fn refuse(self, refusal: CommandRefusal) {
        tracing::warn!(%refusal, "reexec of the supervisor failed");
        if let Self::Operator(refusal_tx) = self {
            // The error is ignored: it means that the caller has left.
            refusal_tx.send(refusal).ok();
        }
    }
}

impl Reexec {
    pub(super) fn new(context: ReexecContext) -> Self {
        Self { trial: None, context }
    }

    /// Pid of the running trial.
    pub(super) fn trial_pid(&self) -> Option<u32> {
        self.trial.as_ref().map(|(pid, _)| *pid)
    }

    /// Keeps a socket that was created again, for the new binary.
    pub(super) fn replace_socket(&mut self, kind: SocketKind, socket: OwnedFd) {
        match kind {
            SocketKind::Control => self.context.control = socket,
            SocketKind::NodeTable => self.context.node_table = socket,
        }
    }

    /// Checks that a reexec can begin. `is_busy`: an operation or the first start is in progress.
    pub(super) fn check_can_begin(&self, is_busy: bool) -> Result<(), CommandRefusal> {
        if self.trial.is_some() {
            return Err(CommandRefusal::new(Exit::Temporary, "a reexec of the supervisor is in progress"));
        }
        if is_busy {
            return Err(CommandRefusal::new(Exit::Temporary, "an operation is in progress, try later"));
        }
        Ok(())
    }

    /// Starts the trial run of the new binary.
    pub(super) fn spawn_trial(&self, parts: HandoverParts<'_>) -> Result<Trial, CommandRefusal> {
        self.write_handover(parts, |fd| Ok(fd.as_raw_fd()))
            .map_err(TrialError::Setup)
            .and_then(|handover| Trial::spawn(self.context.invocation.trial_command(handover, parts.config)))
            .map_err(|err| CommandRefusal::new(Exit::RolledBack, format!("the new binary does not start: {err}")))
    }

    /// Waits for the trial in the background. Its result comes as [`Msg::TrialFinished`].
    pub(super) fn watch_trial(&mut self, trial: Trial, caller: ReexecCaller, inbox: &mut Inbox) {
        self.trial = Some((trial.pid(), caller));
        inbox.spawn(async move { Msg::TrialFinished(evaluate_trial(trial).await) });
    }

    /// Forgets the trial, and returns its caller. `None`: there is no trial.
    pub(super) fn end_trial(&mut self) -> Option<ReexecCaller> {
        self.trial.take().map(|(_, caller)| caller)
    }

    /// Executes the new binary. Returns only if that fails.
    pub(super) fn exec(&self, parts: HandoverParts<'_>) -> CommandRefusal {
        // Pass copies, because the original descriptors are closed on exec.
        let mut copies = Vec::new();
        let mut dup_fd = |fd: BorrowedFd<'_>| {
            let copy = rustix::io::dup(fd)?;
            let number = copy.as_raw_fd();
            copies.push(copy);
            Ok(number)
        };
        let handover = self.write_handover(parts, &mut dup_fd);
        let error = match handover.and_then(|file| dup_fd(file.as_fd())) {
            Ok(handover_fd) => self.context.invocation.exec(handover_fd, &parts.config.env),
            Err(error) => error,
        };
        CommandRefusal::new(Exit::RolledBack, format!("exec failed: {error}; the old binary keeps running"))
    }

    /// State for the new binary. `pass_fd` passes a descriptor on and returns its number.
    fn write_handover(
        &self,
        parts: HandoverParts<'_>,
        mut pass_fd: impl FnMut(BorrowedFd<'_>) -> io::Result<i32>,
    ) -> io::Result<File> {
        let HandoverParts { config, state_files, ports, children, programs } = parts;
        let mut handover = Handover {
            registry: state_files.registry_text()?,
            config: config.json.clone(),
            working_dir: config.env.working_dir().map(Into::into),
            sources: HandoverSources {
                paths: config.source.clone(),
                env_files: config.source.env_files.clone(),
                runtime_dir: config.runtime_dir.clone(),
            },
            control: pass_fd(self.context.control.as_fd())?,
            node_table: pass_fd(self.context.node_table.as_fd())?,
            ..Handover::default()
        };
        for (lock, fd) in handover.locks.iter_mut().zip(state_files.locks()) {
            *lock = pass_fd(fd)?;
        }
        for (key, listener) in ports.listeners().by_key() {
            handover.listeners.insert(key.to_owned(), pass_fd(listener.as_fd())?);
        }
        for (name, pidfd) in children.pidfds() {
            handover.children.insert(name.to_string(), pass_fd(pidfd)?);
        }
        for program in programs.fds() {
            handover.programs.push(pass_fd(program)?);
        }
        handover.into_memfd()
    }
}

/// Result of a trial.
async fn evaluate_trial(trial: Trial) -> Result<(), CommandRefusal> {
    let text = match trial.finish(Instant::now() + REEXEC_TRIAL_TIMEOUT).await {
        Ok(_) => return Ok(()),
        Err(TrialError::Failed { exit, stderr }) if exit == ProcessExit::Code(Exit::BadConfig.code().into()) => {
            return Err(CommandRefusal::new(
                Exit::BadConfig,
                format!("{stderr}; correct it and try again; the old supervisor keeps running"),
            ));
        }
        Err(TrialError::Timeout) => format!("no answer within {} s", REEXEC_TRIAL_TIMEOUT.as_secs()),
        Err(error) => error.to_string(),
    };
    Err(CommandRefusal::new(
        Exit::RolledBack,
        format!("the new binary was tried and refused: {text}; the old one keeps running"),
    ))
}
