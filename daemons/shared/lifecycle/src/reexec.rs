//! Replaces the program of this process by exec. Process id and sockets stay, so clients stay connected.
//!
//! The new program first passes a trial run. Then the daemon writes its state into a memfd and executes the new
//! program. The new program reads the state ([`Handover`]) and reports when it is serving
//! ([`Context::complete_reexec`]). If it fails, panics or takes too long before that, the reexec is rolled back: the
//! previous program is executed again with the same state ([`ReexecState`]).

mod command;
mod exec;
mod fault;
mod trial;

use std::convert::Infallible;
use std::ffi::CString;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use rustix::fs::MemfdFlags;
use rustix::process::{Signal, parent_process_death_signal};
use wk_config::Env;

pub use command::ReexecCommand;
pub(crate) use command::fixed_settings;
pub use exec::ReexecState;
use exec::exec_program;
pub(crate) use exec::unblock_signals;
pub(crate) use fault::inject_fault;
pub use fault::{ReexecStep, state_formats};
pub use trial::respond_to_trial;

use crate::context::Context;
use crate::exit::Failure;
use crate::fd::{NamedFds, UnnamedFds, sealed_memfd};

/// Environment variable with the numbers of the descriptors that the previous program left: [`Handover`].
const HANDOVER_VAR: &str = "WK_HANDOVER";
/// Environment variable that is set at a rollback, with the reason why the new program failed.
const ROLLBACK_REASON_VAR: &str = "WK_HANDOVER_FAILED";

/// State and descriptors that the previous program left in this process.
#[derive(Debug)]
pub struct Handover {
    state: File,
    /// Open descriptors that do not belong to the launch.
    fds: UnnamedFds,
    /// Number of the reexec. 0: this is a rollback after the new program failed.
    reexec_number: u64,
    /// Reason for the failure.
    rollback_reason: Option<String>,
    rollback: Option<Rollback>,
}

/// Everything that is needed to return to the previous program.
#[derive(Debug)]
struct Rollback {
    /// The previous program, and its configuration.
    program: OwnedFd,
    config: OwnedFd,
    /// Signal that this process gets when its parent dies.
    parent_death_signal: Option<Signal>,
    /// Dropping this ends the timeout of the reexec.
    _timeout_guard: SyncSender<Infallible>,
    timeout_rx: Option<Receiver<Infallible>>,
}

impl Handover {
    /// Finds the descriptors that the environment names. `None`: there was no reexec, or its data cannot be used and
    /// are closed.
    pub fn from_env(env: &Env, mut fds: UnnamedFds) -> Option<Self> {
        set_process_name();
        let Some((reexec_number, state, rollback)) = Self::parse_env(env, &mut fds) else {
            fds.close();
            return None;
        };
        let rollback_reason = env.get(ROLLBACK_REASON_VAR).map(str::to_owned);
        Some(Self { state, fds, reexec_number, rollback_reason, rollback })
    }

    fn parse_env(env: &Env, fds: &mut UnnamedFds) -> Option<(u64, File, Option<Rollback>)> {
        let mut numbers = env.get(HANDOVER_VAR)?.split(':');
        let reexec_number = numbers.next()?.parse().ok()?;
        let mut take_fd = || fds.take(numbers.next()?.parse().ok()?);
        let state = take_fd()?.into();
        let parent_death_signal = parent_process_death_signal().unwrap_or_default();
        let rollback = take_fd().zip(take_fd()).map(|(program, config)| {
            let (timeout_guard, timeout_rx) = sync_channel(0);
            Rollback {
                program,
                config,
                parent_death_signal,
                _timeout_guard: timeout_guard,
                timeout_rx: Some(timeout_rx),
            }
        });
        Some((reexec_number, state, rollback))
    }

    /// Returns the state that the previous program wrote.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn read_state(&mut self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.state.rewind()?;
        self.state.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Takes a descriptor by its number. It is then closed at the next exec.
    pub fn take_fd(&mut self, fd: RawFd) -> Option<OwnedFd> {
        self.fds.take(fd)
    }
}

/// Sets the process name. After a rollback or a fallback, the program was executed through a descriptor, and would have
/// the number as its name.
fn set_process_name() {
    let name = std::env::args_os().next().map(PathBuf::from);
    let name = name.as_deref().and_then(Path::file_name).and_then(|name| CString::new(name.as_encoded_bytes()).ok());
    if let Some(name) = name {
        // The error is ignored: the name is only for display.
        nix::sys::prctl::set_name(&name).ok();
    }
}

/// Replaces this program by `program`, which gets `state`. The descriptors in `named_fds` stay open, and so do all
/// without close-on-exec. Returns only when the exec fails; then nothing has changed.
///
/// # Errors
/// Always: the reason why this program continues.
pub fn exec_with_state(
    program: &Path,
    named_fds: &mut NamedFds,
    config: &str,
    state: &[u8],
    reexec_number: u64,
) -> io::Result<Infallible> {
    let mut file = File::from(rustix::fs::memfd_create("wk-handover", MemfdFlags::CLOEXEC)?);
    file.write_all(state)?;
    let current_exe = File::open("/proc/self/exe")?;
    let current_config = named_fds.dup("config")?;
    if crate::stop_signal::is_requested() {
        return Err(io::Error::other("this process was asked to stop"));
    }
    // Duplicated descriptors stay open across the exec, unlike the originals. If the exec fails, they are closed here.
    let dups = [rustix::io::dup(&file)?, rustix::io::dup(&current_exe)?, rustix::io::dup(&current_config)?];
    let numbers = dups.each_ref().map(|fd| fd.as_raw_fd().to_string()).join(":");
    let vars = [(HANDOVER_VAR, format!("{reexec_number}:{numbers}"))];
    let name = if program.starts_with("/proc/self/fd") {
        std::env::args_os().next().unwrap_or_default()
    } else {
        program.as_os_str().to_owned()
    };
    let error = exec_program(program.as_os_str(), &name, &vars, named_fds, &sealed_memfd(config)?);
    named_fds.replace("config", &current_config)?;
    named_fds.set_inheritable(false)?;
    Err(error)
}

impl Context {
    /// Returns the state that the previous program wrote. `None`: there was no reexec.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn handover_state(&self) -> io::Result<Option<Vec<u8>>> {
        self.inner.reexec_state.handover.lock().as_mut().map(Handover::read_state).transpose()
    }

    /// Checks descriptor numbers, which must be sorted. Returns a number that occurs twice or that the previous program
    /// did not leave open, if any.
    #[must_use]
    pub fn find_invalid_fd(&self, fds: &[RawFd]) -> Option<RawFd> {
        let handover = self.inner.reexec_state.handover.lock();
        let is_inherited = |fd: RawFd| handover.as_ref().is_some_and(|handover| handover.fds.contains(fd));
        for pair in fds.windows(2) {
            if let [first, second] = pair
                && first == second
            {
                return Some(*first);
            }
        }
        fds.iter().copied().find(|fd| !is_inherited(*fd))
    }

    /// Completes the reexec: this program is now serving, and a rollback is no longer possible. `text` describes the
    /// result for operators. Returns the remaining open descriptors. `None`: there was no reexec.
    #[must_use]
    pub fn complete_reexec(&self, text: &str) -> Option<UnnamedFds> {
        let Handover { state: _, fds, reexec_number, rollback_reason, rollback } =
            self.inner.reexec_state.handover.lock().take()?;
        *self.inner.reexec_state.previous_program.lock() = rollback.map(|rollback| rollback.program);
        tracing::info!(reexec_number, rollback_reason, text, "reexec complete");
        *self.inner.last_reexec.lock() = (reexec_number, rollback_reason.unwrap_or_else(|| text.to_owned()));
        Some(fds)
    }

    /// True while a reexec to this program is not complete.
    pub(crate) fn is_reexec_pending(&self) -> bool {
        self.inner.reexec_state.handover.lock().is_some()
    }

    /// Fails if a test has set a fault for this step ([`ReexecStep`]).
    ///
    /// # Errors
    /// The injected fault.
    pub fn fail_point(&self, step: ReexecStep) -> Result<(), Failure> {
        inject_fault(step, self.config().mode, &self.inner.reexec_state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read_sealed;

    #[test]
    fn failed_exec_changes_nothing() {
        let mut named_fds = NamedFds::default();
        named_fds.insert("config", sealed_memfd("ours").unwrap());
        for _ in 0..2 {
            let Err(error) = exec_with_state("/nowhere/at/all".as_ref(), &mut named_fds, "theirs", b"state", 7);
            assert_eq!(error.kind(), io::ErrorKind::NotFound);
            // SIGPIPE is still ignored, so writing to a disconnected client does not end this process.
            let (reader, mut writer) = io::pipe().unwrap();
            drop(reader);
            assert_eq!(writer.write_all(b"x").unwrap_err().kind(), io::ErrorKind::BrokenPipe);
        }
        assert_eq!(read_sealed(named_fds.dup("config").unwrap(), "config").unwrap(), "ours");
    }
}
