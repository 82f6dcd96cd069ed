//! Executes the new program of a handover, or the previous program in a rollback.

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

use super::{FAILED, Handed, VARIABLE};
use crate::fd::NamedFds;
use crate::panic;

/// The new program must serve within this time. Otherwise the previous one is executed again. The supervisor waits for 5 s.
const SERVES_WITHIN: Duration = Duration::from_secs(3);
/// Maximum wait for a lock during a rollback. A thread that holds it for longer probably hangs.
const LOCK_WITHIN: Duration = Duration::from_millis(200);

/// State of handovers: what the previous program left, and what the next program will need. It is shared with the thread that enforces the timeout.
#[derive(Debug, Default)]
pub struct Passage {
    /// Copies of the launch descriptors. They exist until the drain, and only where a handover is possible.
    pub(crate) named: Mutex<Option<NamedFds>>,
    /// Data of the previous program, until this program serves.
    pub(crate) handed: Mutex<Option<Handed>>,
}

impl Passage {
    /// Creates the state and arms the rollback: the previous program is executed again if this one panics or does not serve in time.
    pub(crate) fn watched(named: Option<NamedFds>, mut handed: Option<Handed>) -> Arc<Self> {
        let watch = handed.as_mut().and_then(|handed| handed.back.as_mut()?.watch.take());
        let passage = Arc::new(Self { named: Mutex::new(named), handed: Mutex::new(handed) });
        let Some(watch) = watch else { return passage };
        let back = Arc::clone(&passage);
        panic::before_the_end(move |why| back.go_back(why));
        let back = Arc::clone(&passage);
        let watching = move || {
            if watch.recv_timeout(SERVES_WITHIN) == Err(RecvTimeoutError::Timeout) {
                back.go_back(&format!("it did not serve within {} s", SERVES_WITHIN.as_secs()));
            }
        };
        if let Err(err) = std::thread::Builder::new().name("takeover".into()).spawn(watching) {
            tracing::warn!(%err, "the handover has no timeout: cannot start its thread");
        }
        passage
    }

    /// Executes the previous program again, if there is one and this program does not serve yet. Returns only when that is not possible.
    pub(crate) fn go_back(&self, why: &str) {
        let Some(mut handed) = self.handed.try_lock_for(LOCK_WITHIN) else { return };
        let Some(Handed { state, back: Some(back), .. }) = handed.as_mut() else { return };
        tracing::error!(why, "rolling back to the previous program");
        let mut named = self.named.try_lock_for(LOCK_WITHIN);
        let Some(named) = named.as_mut().and_then(|named| named.as_mut()) else { return };
        let copies = rustix::io::dup(&*state).and_then(|state| Ok((state, rustix::io::dup(&back.program)?)));
        let error = match copies {
            Ok((state, program)) => {
                // The parent-death signal is a per-thread setting. Set it again, because the thread that calls exec becomes the main thread.
                if let Err(err) = set_parent_process_death_signal(back.dies_with) {
                    tracing::warn!(%err, "this process will outlive its supervisor");
                }
                let vars = [(VARIABLE, format!("0:{}", state.as_raw_fd())), (FAILED, why.replace('\0', " "))];
                let name = std::env::args_os().next().unwrap_or_default();
                become_program(format!("/proc/self/fd/{}", program.as_raw_fd()).as_ref(), &name, &vars, named, &back.config)
            }
            Err(err) => err.into(),
        };
        tracing::error!(%error, "the rollback failed");
    }
}

/// Executes a program with the arguments of this process. `name` becomes its own name (`argv[0]`), and `vars` are added to the environment. Returns
/// only when that fails.
pub(super) fn become_program(program: &OsStr, name: &OsStr, vars: &[(&str, String)], named: &mut NamedFds, config: &OwnedFd) -> io::Error {
    let mut execute = || -> io::Result<Infallible> {
        let text = |text: &OsStr| CString::new(text.as_bytes());
        let args = std::iter::once(name.to_owned()).chain(std::env::args_os().skip(1));
        let args = args.map(|arg| text(&arg)).collect::<Result<Vec<_>, _>>()?;
        let vars = vars.iter().map(|(name, value)| (name.into(), value.into())).chain(inherited());
        let vars = vars.map(|(name, value)| text(&[name, value].join("=".as_ref()))).collect::<Result<Vec<_>, _>>()?;
        let program = text(program)?;
        named.replace("config", config)?;
        named.stay_open(true)?;
        // Block signals until the next program has installed its handlers: the mask survives the exec, handlers do not.
        SigSet::all().thread_block()?;
        // Not `Command::exec`: it resets SIGPIPE to its default action, which ends the process, and does not undo this if the exec fails.
        Ok(nix::unistd::execve(&program, &args, &vars)?)
    };
    let Err(error) = execute();
    unblock_signals();
    error
}

/// Returns the environment of this process, without the variables of an earlier handover.
#[expect(clippy::disallowed_methods, reason = "the environment is handed on as it is, not read")]
fn inherited() -> impl Iterator<Item = (OsString, OsString)> {
    std::env::vars_os().filter(|(name, _)| name != VARIABLE && name != FAILED)
}

/// Unblocks the signals. Call this when the handlers are installed.
pub(crate) fn unblock_signals() {
    if let Err(err) = SigSet::all().thread_unblock() {
        tracing::error!(%err, "signals stay blocked");
    }
}
