//! Exchanges the supervisor's binary (`wkctl reexec` and SIGUSR2). The new binary first does a trial run, and then replaces this program by exec.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::process::ExitStatus;

use tokio::io::AsyncReadExt;
use tokio::process::{Child as Trial, Command};
use tokio::sync::oneshot;
use tokio::time::timeout;
use wk_types::Exit;

use super::{Engine, Msg};
use crate::control::roles::Actor;
use crate::engine::own_sockets::Socket;
use crate::limits::TRIAL_TIMEOUT;
use crate::observe::events::Cause;
use crate::table::Refusal;
use crate::takeover::reexec::{Carried, Sockets};

/// Receives the reason if the supervisor's binary is not exchanged. `None`: the exchange was requested by a signal.
type Waiter = Option<oneshot::Sender<Refusal>>;

/// Exchange of the supervisor's binary.
#[derive(Debug)]
pub(super) struct Exchange {
    /// Pid of the running trial, and the caller to notify if the exchange is refused.
    trial: Option<(u32, Waiter)>,
    /// Sockets that are handed over to the new binary.
    sockets: Sockets,
}

impl Exchange {
    pub(super) fn new(sockets: Sockets) -> Self {
        Self { trial: None, sockets }
    }

    /// Pid of the trial.
    pub(super) fn process(&self) -> Option<u32> {
        self.trial.as_ref().map(|(process, _)| *process)
    }
}

impl Engine {
    /// Starts the exchange for an operator.
    pub(crate) fn reexec_for(&mut self, actor: &Actor, waiter: oneshot::Sender<Refusal>) {
        self.event(Some(actor), "command", Cause::Supervisor, None, "exchange of the supervisor's binary".into());
        self.reexec(Some(waiter));
    }

    /// Starts the exchange. The trial runs in parallel.
    pub(super) fn reexec(&mut self, waiter: Waiter) {
        if self.exchange.trial.is_some() {
            return tell(waiter, Refusal::new(Exit::Temporary, "an exchange of the supervisor is under way"));
        }
        if self.table.is_busy() || self.first.is_some() {
            return tell(waiter, Refusal::new(Exit::Temporary, "an operation is under way, try later"));
        }
        match self.begin_trial() {
            Ok(trial) => {
                self.exchange.trial = Some((trial.id().unwrap_or(0), waiter));
                self.tasks.run(async move { Msg::Tried(judge(trial).await) });
            }
            Err(err) => tell(waiter, Refusal::new(Exit::RolledBack, format!("the new binary does not start: {err}"))),
        }
    }

    /// Handles a cleaned runtime folder: writes the state file again, and keeps the new socket for the next supervisor.
    pub(crate) fn rebound(&mut self, which: Socket, socket: std::os::fd::OwnedFd) {
        self.console.line("warning: the runtime folder was cleaned; socket and record are made again");
        match which {
            Socket::Control => self.exchange.sockets.control = socket,
            Socket::Nodes => self.exchange.sockets.nodes = socket,
        }
        self.files.begin_record_anew();
        self.record();
        self.save_config();
    }

    fn begin_trial(&mut self) -> io::Result<Trial> {
        let state = self.state(|fd| Ok(fd.as_raw_fd()))?;
        Command::from(self.exchange.sockets.origin.trial(state, &self.config.source)).kill_on_drop(true).spawn()
    }

    /// Handles the result of the trial: executes the new binary, or reports the refusal.
    pub(super) fn tried(&mut self, outcome: Result<(), Refusal>) {
        let Some((_, waiter)) = self.exchange.trial.take() else { return };
        let refusal = match outcome {
            Err(refusal) => refusal,
            Ok(()) if self.table.is_busy() => Refusal::new(Exit::Temporary, "an operation has begun meanwhile, try later"),
            Ok(()) => {
                self.console.line("exchanging the supervisor");
                let error = self.exec();
                Refusal::new(Exit::RolledBack, format!("exec failed: {error}; the old binary goes on"))
            }
        };
        self.console.failed(&refusal.message);
        tell(waiter, refusal);
    }

    /// Executes the new binary. Returns only if that fails.
    fn exec(&mut self) -> io::Error {
        self.record();
        self.console.flush();
        self.notifier.flush();
        // Pass copies, because the original descriptors are closed on exec.
        let mut copies = Vec::new();
        let mut copy = |fd: BorrowedFd<'_>| {
            copies.push(rustix::io::dup(fd)?);
            Ok(copies.last().map_or(-1, AsRawFd::as_raw_fd))
        };
        let state = self.state(&mut copy).and_then(|state| copy(state.as_fd()));
        state.map_or_else(|error| error, |state| self.exchange.sockets.origin.exec(state))
    }

    /// State for the new binary. `number` passes a descriptor on and returns its number.
    fn state(&self, mut number: impl FnMut(BorrowedFd<'_>) -> io::Result<i32>) -> io::Result<std::fs::File> {
        let mut carried = Carried {
            record: self.files.record_text()?,
            own: crate::reload::own(&self.config.json),
            config: self.config.json.clone(),
            folder: self.config.env.folder().map(Into::into),
            control: number(self.exchange.sockets.control.as_fd())?,
            nodes: number(self.exchange.sockets.nodes.as_fd())?,
            ..Carried::default()
        };
        for (lock, fd) in carried.locks.iter_mut().zip(self.files.locks()) {
            *lock = number(fd)?;
        }
        for (key, listener) in self.ports.listeners().by_key() {
            carried.listeners.insert(key.to_owned(), number(listener.as_fd())?);
        }
        for (name, pidfd) in self.children.pidfds() {
            carried.children.insert(name.to_string(), number(pidfd)?);
        }
        carried.state()
    }
}

fn tell(waiter: Waiter, refusal: Refusal) {
    tracing::warn!(%refusal, "supervisor not exchanged");
    if let Some(waiter) = waiter {
        // An error means that the caller has left.
        waiter.send(refusal).unwrap_or_default();
    }
}

/// Result of a trial.
async fn judge(trial: Trial) -> Result<(), Refusal> {
    let text = match timeout(TRIAL_TIMEOUT, end(trial)).await {
        Ok(Ok((status, _))) if status.success() => return Ok(()),
        Ok(Ok((status, text))) if status.code() == Some(Exit::BadConfig.code().into()) => {
            return Err(Refusal::new(Exit::BadConfig, format!("{text}; correct it and try again; the old supervisor goes on")));
        }
        Ok(Ok((status, text))) => format!("{status} {text}"),
        Ok(Err(err)) => err.to_string(),
        Err(_) => format!("no answer within {} s", TRIAL_TIMEOUT.as_secs()),
    };
    Err(Refusal::new(Exit::RolledBack, format!("the new binary was tried and refused: {text}; the old one goes on")))
}

/// Exit status of a trial, and its error text if it failed.
async fn end(mut trial: Trial) -> io::Result<(ExitStatus, String)> {
    let status = trial.wait().await?;
    // Read only what is already in the pipe, and not to its end, because a process that the trial started may hold the pipe open.
    let mut bytes = vec![0; 4096];
    let count = match &mut trial.stderr {
        Some(errors) if !status.success() => errors.read(&mut bytes).await?,
        _ => 0,
    };
    Ok((status, String::from_utf8_lossy(bytes.get(..count).unwrap_or_default()).trim().to_owned()))
}
