//! Does a last step at Ctrl-C. The process still ends by the signal, so that a shell script around it stops too.

use std::io::{self, IsTerminal as _, Write as _};
use std::pin::pin;

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::cli::OutputFormat;
use crate::failure::Failure;

/// Keeps SIGINT pending for this thread, and for those that it starts. Dropping this value delivers the signal.
struct BlockedInterrupt(AsyncFd<SignalFd>);

impl BlockedInterrupt {
    #[expect(deprecated, reason = "the replacement is unsafe; a SignalFd never gives its descriptor away")]
    fn new() -> io::Result<Self> {
        let signals = SigSet::from(Signal::SIGINT);
        let fd = SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
        let this = Self(AsyncFd::with_interest(fd, Interest::READABLE)?);
        signals.thread_block()?;
        Ok(this)
    }
}

impl Drop for BlockedInterrupt {
    fn drop(&mut self) {
        // It only fails for invalid arguments.
        SigSet::from(Signal::SIGINT).thread_unblock().ok();
    }
}

/// Runs `work`. At SIGINT, calls `cleanup` before the signal ends the process.
pub(crate) async fn with_cleanup<T>(
    work: impl Future<Output = Result<T, Failure>>,
    cleanup: impl FnOnce(),
) -> Result<T, Failure> {
    let blocked = BlockedInterrupt::new()?;
    let mut work = pin!(work);
    // Cancel-safe: `work` is only borrowed, and the signal is not read.
    tokio::select! {
        result = &mut work => return result,
        _ = blocked.0.readable() => cleanup(),
    }
    drop(blocked);
    // This is reached if SIGINT is ignored, as in a background job of a script.
    work.await
}

/// Runs `work`. At SIGINT, tells a person what continues without this process.
pub(crate) async fn with_note<T>(
    work: impl Future<Output = Result<T, Failure>>,
    output: OutputFormat,
    note: impl FnOnce() -> String,
) -> Result<T, Failure> {
    let print_note = || {
        if output == OutputFormat::Table {
            let line_break = if io::stderr().is_terminal() { "\n" } else { "" };
            // The error is ignored: it means that standard error is closed.
            writeln!(io::stderr(), "{line_break}wkctl: {}", note()).ok();
        }
    };
    with_cleanup(Box::pin(work), print_note).await
}
