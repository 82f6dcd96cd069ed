//! Executes the new program of a reexec, or the previous program in a rollback.

use std::convert::Infallible;
use std::ffi::{CString, OsStr, OsString};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use nix::sys::signal::SigSet;
use parking_lot::Mutex;
use rustix::process::set_parent_process_death_signal;
use wk_types::limits::reexec_extra_time;

use super::{HANDOVER_VAR, Handover, ROLLBACK_REASON_VAR};
use crate::fd::NamedFds;
use crate::panic;

/// The new program must serve within this time, plus [`reexec_extra_time`]. Otherwise the previous one is executed
/// again. The supervisor waits longer.
const SERVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Typical size of the state of one socket, to estimate their number. Unit: bytes.
const STATE_BYTES_PER_SOCKET: u64 = 200;
/// Maximum wait for a lock during a rollback. A thread that holds it for longer probably hangs.
const LOCK_TIMEOUT: Duration = Duration::from_millis(200);

/// State of reexecs: what the previous program left, and what the next program will need. It is shared with the thread
/// that enforces the timeout.
#[derive(Debug, Default)]
pub struct ReexecState {
    /// Copies of the launch descriptors. They exist until the drain, and only where a reexec is possible.
    pub(crate) named_fds: Mutex<Option<NamedFds>>,
    /// Data of the previous program, until this program serves.
    pub(crate) handover: Mutex<Option<Handover>>,
    /// The program that ran before the last reexec. It stays open, so that the supervisor can ask for a return to it.
    pub(crate) previous_program: Mutex<Option<OwnedFd>>,
}

impl ReexecState {
    /// Creates the state and arms the rollback: the previous program is executed again if this one panics or does not
    /// serve in time.
    pub(crate) fn with_rollback(named_fds: Option<NamedFds>, mut handover: Option<Handover>) -> Arc<Self> {
        let timeout_rx = handover.as_mut().and_then(|handover| handover.rollback.as_mut()?.timeout_rx.take());
        let state_bytes = handover.as_ref().and_then(|handover| handover.state.metadata().ok()).map_or(0, |m| m.len());
        let timeout = SERVE_TIMEOUT + reexec_extra_time(state_bytes / STATE_BYTES_PER_SOCKET);
        let state =
            Arc::new(Self { named_fds: Mutex::new(named_fds), handover: Mutex::new(handover), ..Self::default() });
        let Some(timeout_rx) = timeout_rx else { return state };
        let shared = Arc::clone(&state);
        panic::set_fatal_hook(move |reason| shared.roll_back(reason));
        let shared = Arc::clone(&state);
        let watchdog = move || {
            if timeout_rx.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout) {
                shared.roll_back(&format!("it did not serve within {} s", timeout.as_secs()));
            }
        };
        if let Err(err) = std::thread::Builder::new().name("takeover".into()).spawn(watchdog) {
            tracing::warn!(%err, "the reexec has no timeout: cannot start its thread");
        }
        state
    }

    /// Number of the descriptor of the previous program. 0: there is none.
    pub(crate) fn previous_program_fd(&self) -> u32 {
        self.previous_program.lock().as_ref().map_or(0, |program| program.as_raw_fd().unsigned_abs())
    }

    /// Executes the previous program again, if there is one and this program does not serve yet. Returns only when that
    /// is not possible.
    pub(crate) fn roll_back(&self, reason: &str) {
        let Some(mut handover) = self.handover.try_lock_for(LOCK_TIMEOUT) else { return };
        let Some(Handover { state, rollback: Some(rollback), .. }) = handover.as_mut() else { return };
        tracing::error!(reason, "rolling back to the previous program");
        let mut named_fds = self.named_fds.try_lock_for(LOCK_TIMEOUT);
        let Some(named_fds) = named_fds.as_mut().and_then(|named_fds| named_fds.as_mut()) else { return };
        let dups = rustix::io::dup(&*state).and_then(|state| Ok((state, rustix::io::dup(&rollback.program)?)));
        let error = match dups {
            Ok((state, program)) => {
                // The parent-death signal is a per-thread setting. Set it again, because the thread that calls exec
                // becomes the main thread.
                if let Err(err) = set_parent_process_death_signal(rollback.parent_death_signal) {
                    tracing::warn!(%err, "this process will outlive its supervisor");
                }
                let vars = [
                    (HANDOVER_VAR, format!("0:{}", state.as_raw_fd())),
                    (ROLLBACK_REASON_VAR, reason.replace('\0', " ")),
                ];
                let name = std::env::args_os().next().unwrap_or_default();
                exec_program(
                    format!("/proc/self/fd/{}", program.as_raw_fd()).as_ref(),
                    &name,
                    &vars,
                    named_fds,
                    &rollback.config,
                )
            }
            Err(err) => err.into(),
        };
        tracing::error!(%error, "the rollback failed");
    }
}

/// Executes a program with the arguments of this process. `name` becomes its own name (`argv[0]`), and `vars` are added
/// to the environment. Returns only when that fails.
pub(super) fn exec_program(
    program: &OsStr,
    name: &OsStr,
    vars: &[(&str, String)],
    named_fds: &mut NamedFds,
    config: &OwnedFd,
) -> io::Error {
    let Err(error) = try_exec(program, name, vars, named_fds, config);
    unblock_signals();
    error
}

fn try_exec(
    program: &OsStr,
    name: &OsStr,
    vars: &[(&str, String)],
    named_fds: &mut NamedFds,
    config: &OwnedFd,
) -> io::Result<Infallible> {
    let args = std::iter::once(name.to_owned()).chain(std::env::args_os().skip(1));
    let args = args.map(|arg| to_cstring(&arg)).collect::<Result<Vec<_>, _>>()?;
    let vars = vars.iter().map(|(name, value)| (name.into(), value.into())).chain(inherited_env());
    let vars =
        vars.map(|(name, value)| to_cstring(&[name, value].join("=".as_ref()))).collect::<Result<Vec<_>, _>>()?;
    let program = to_cstring(program)?;
    named_fds.replace("config", config)?;
    named_fds.set_inheritable(true)?;
    // Block signals until the next program has installed its handlers: the mask survives the exec, handlers do not.
    SigSet::all().thread_block()?;
    // Not `Command::exec`: it resets SIGPIPE to its default action, which ends the process, and does not undo this
    // if the exec fails.
    nix::unistd::execve(&program, &args, &vars).map_err(io::Error::from)
}

fn to_cstring(text: &OsStr) -> Result<CString, std::ffi::NulError> {
    CString::new(text.as_bytes())
}

/// Returns the environment of this process, without the variables of an earlier reexec.
#[expect(clippy::disallowed_methods, reason = "the environment is handed on as it is, not read")]
fn inherited_env() -> impl Iterator<Item = (OsString, OsString)> {
    std::env::vars_os().filter(|(name, _)| name != HANDOVER_VAR && name != ROLLBACK_REASON_VAR)
}

/// Unblocks the signals. Call this when the handlers are installed.
pub(crate) fn unblock_signals() {
    if let Err(err) = SigSet::all().thread_unblock() {
        tracing::error!(%err, "signals stay blocked");
    }
}
