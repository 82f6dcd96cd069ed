//! Ends the supervisor on a stop signal that arrives before the engine runs, if it is process 1. The kernel drops a
//! signal to process 1 that has no handler, whereas any other process is ended by it.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use nix::sys::signal::{SigSet, Signal};
use wk_config::Env;
use wk_types::Exit;

use crate::takeover::reexec;

const SIGNALS: [Signal; 2] = [Signal::SIGTERM, Signal::SIGINT];

static ARMED: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// Makes SIGTERM and SIGINT end the process at once. Does nothing after `wkctl reexec`: daemons run then, and the
/// signals stay blocked until the engine can stop them.
///
/// # Errors
/// The handlers cannot be installed.
pub fn arm(env: &Env) -> io::Result<()> {
    if std::process::id() != 1 || env.get(reexec::HANDOVER_FD_VAR).is_some() {
        return Ok(());
    }
    for signal in SIGNALS {
        signal_hook::flag::register_conditional_shutdown(
            signal as i32,
            Exit::Success.code().into(),
            Arc::clone(&ARMED),
        )?;
    }
    // The entrypoint of the container has blocked the signals, and one may be pending.
    Ok(SIGNALS.into_iter().collect::<SigSet>().thread_unblock()?)
}

/// Leaves the signals to the engine. Must be called when its handlers are installed, and before it starts a daemon.
pub(crate) fn disarm() {
    ARMED.store(false, Ordering::SeqCst);
}
