//! Re-executes the supervisor (`wkctl reexec` and SIGUSR2). The new binary first does a trial run, and then replaces
//! this program by exec.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::process::ExitStatus;

use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::sync::oneshot;
use tokio::time::timeout;
use wk_types::Exit;

use super::{Engine, Msg};
use crate::engine::control_sockets::SocketKind;
use crate::limits::REEXEC_TRIAL_TIMEOUT;
use crate::process_table::Refusal;
use crate::process_table::event_cause::EventCause;
use crate::roles::Actor;
use crate::takeover::reexec::{Handover, HandoverSources, ReexecContext};

/// Receives the reason if the reexec is refused. `None`: the reexec was requested by a signal.
type RefusalSender = Option<oneshot::Sender<Refusal>>;

/// Reexec of the supervisor.
#[derive(Debug)]
pub(super) struct ReexecState {
    /// Pid of the running trial, and the caller to notify if the reexec is refused.
    trial: Option<(u32, RefusalSender)>,
    /// Sockets that are handed over to the new binary.
    context: ReexecContext,
}

impl ReexecState {
    pub(super) fn new(context: ReexecContext) -> Self {
        Self { trial: None, context }
    }

    /// Pid of the trial.
    pub(super) fn trial_pid(&self) -> Option<u32> {
        self.trial.as_ref().map(|(pid, _)| *pid)
    }
}

impl Engine {
    /// Starts the reexec for an operator.
    pub(crate) fn reexec_as(&mut self, actor: &Actor, refusal_tx: oneshot::Sender<Refusal>) {
        self.record_event(Some(actor), "command", EventCause::Supervisor, None, "reexec of the supervisor".into());
        self.reexec(Some(refusal_tx));
    }

    /// Starts the reexec. The trial runs in parallel.
    pub(super) fn reexec(&mut self, refusal_tx: RefusalSender) {
        if self.reexec_state.trial.is_some() {
            return send_refusal(
                refusal_tx,
                Refusal::new(Exit::Temporary, "a reexec of the supervisor is in progress"),
            );
        }
        if self.process_table.is_busy() || self.first_start.is_some() {
            return send_refusal(refusal_tx, Refusal::new(Exit::Temporary, "an operation is in progress, try later"));
        }
        match self.begin_trial() {
            Ok(trial) => {
                self.reexec_state.trial = Some((trial.id().unwrap_or(0), refusal_tx));
                self.tasks.spawn(async move { Msg::TrialFinished(evaluate_trial(trial).await) });
            }
            Err(err) => send_refusal(
                refusal_tx,
                Refusal::new(Exit::RolledBack, format!("the new binary does not start: {err}")),
            ),
        }
    }

    /// Handles a cleaned runtime folder: writes the state file again, and keeps the new socket for the next supervisor.
    pub(crate) fn on_socket_recreated(&mut self, kind: SocketKind, socket: std::os::fd::OwnedFd) {
        self.console.print_line(
            "warning: the runtime folder was cleaned; the socket and the process registry were created again",
        );
        match kind {
            SocketKind::Control => self.reexec_state.context.control = socket,
            SocketKind::NodeTable => self.reexec_state.context.node_table = socket,
        }
        self.state_files.force_registry_rewrite();
        self.save_registry();
        self.save_config();
    }

    fn begin_trial(&mut self) -> io::Result<Child> {
        let handover = self.write_handover(|fd| Ok(fd.as_raw_fd()))?;
        Command::from(self.reexec_state.context.invocation.trial_command(handover, &self.config))
            .kill_on_drop(true)
            .spawn()
    }

    /// Handles the result of the trial: executes the new binary, or reports the refusal.
    pub(super) fn on_trial_finished(&mut self, outcome: Result<(), Refusal>) {
        let Some((_, refusal_tx)) = self.reexec_state.trial.take() else { return };
        let refusal = match outcome {
            Err(refusal) => refusal,
            Ok(()) if self.process_table.is_busy() => {
                Refusal::new(Exit::Temporary, "an operation has begun meanwhile, try later")
            }
            Ok(()) => {
                self.console.print_line("starting the reexec of the supervisor");
                let error = self.exec();
                Refusal::new(Exit::RolledBack, format!("exec failed: {error}; the old binary keeps running"))
            }
        };
        self.console.print_error(&refusal.message);
        send_refusal(refusal_tx, refusal);
    }

    /// Executes the new binary. Returns only if that fails.
    fn exec(&mut self) -> io::Error {
        self.save_registry();
        self.console.flush();
        self.notifier.flush();
        // Pass copies, because the original descriptors are closed on exec.
        let mut copies = Vec::new();
        let mut dup_fd = |fd: BorrowedFd<'_>| {
            copies.push(rustix::io::dup(fd)?);
            Ok(copies.last().map_or(-1, AsRawFd::as_raw_fd))
        };
        let state = self.write_handover(&mut dup_fd).and_then(|state| dup_fd(state.as_fd()));
        state.map_or_else(|error| error, |state| self.reexec_state.context.invocation.exec(state, &self.config.env))
    }

    /// State for the new binary. `pass_fd` passes a descriptor on and returns its number.
    fn write_handover(&self, mut pass_fd: impl FnMut(BorrowedFd<'_>) -> io::Result<i32>) -> io::Result<std::fs::File> {
        let mut handover = Handover {
            registry: self.state_files.registry_text()?,
            pinned_values: crate::config_diff::pinned_values(&self.config.json),
            config: self.config.json.clone(),
            working_dir: self.config.env.working_dir().map(Into::into),
            sources: Some(HandoverSources {
                paths: self.config.source.clone(),
                env_files: self.config.source.env_files.clone(),
                runtime_dir: self.config.runtime_dir.clone(),
            }),
            control: pass_fd(self.reexec_state.context.control.as_fd())?,
            node_table: pass_fd(self.reexec_state.context.node_table.as_fd())?,
            ..Handover::default()
        };
        for (lock, fd) in handover.locks.iter_mut().zip(self.state_files.locks()) {
            *lock = pass_fd(fd)?;
        }
        for (key, listener) in self.ports.listeners().by_key() {
            handover.listeners.insert(key.to_owned(), pass_fd(listener.as_fd())?);
        }
        for (name, pidfd) in self.children.pidfds() {
            handover.children.insert(name.to_string(), pass_fd(pidfd)?);
        }
        handover.into_memfd()
    }
}

fn send_refusal(refusal_tx: RefusalSender, refusal: Refusal) {
    tracing::warn!(%refusal, "reexec of the supervisor failed");
    if let Some(refusal_tx) = refusal_tx {
        // The error is ignored: it means that the caller has left.
        refusal_tx.send(refusal).ok();
    }
}

/// Result of a trial.
async fn evaluate_trial(trial: Child) -> Result<(), Refusal> {
    let text = match timeout(REEXEC_TRIAL_TIMEOUT, wait_for_trial(trial)).await {
        Ok(Ok((status, _))) if status.success() => return Ok(()),
        Ok(Ok((status, text))) if status.code() == Some(Exit::BadConfig.code().into()) => {
            return Err(Refusal::new(
                Exit::BadConfig,
                format!("{text}; correct it and try again; the old supervisor keeps running"),
            ));
        }
        Ok(Ok((status, text))) => format!("{status} {text}"),
        Ok(Err(err)) => err.to_string(),
        Err(_) => format!("no answer within {} s", REEXEC_TRIAL_TIMEOUT.as_secs()),
    };
    Err(Refusal::new(
        Exit::RolledBack,
        format!("the new binary was tried and refused: {text}; the old one keeps running"),
    ))
}

/// Exit status of a trial, and its error text if it failed.
async fn wait_for_trial(mut trial: Child) -> io::Result<(ExitStatus, String)> {
    let status = trial.wait().await?;
    // Read only what is already in the pipe, and not to its end, because a process that the trial started may hold the
    // pipe open.
    let mut bytes = vec![0; 4096];
    let count = match &mut trial.stderr {
        Some(stderr) if !status.success() => stderr.read(&mut bytes).await?,
        _ => 0,
    };
    Ok((status, String::from_utf8_lossy(bytes.get(..count).unwrap_or_default()).trim().to_owned()))
}
