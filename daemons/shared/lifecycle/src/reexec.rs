//! Handover: replaces the program of this process by exec. Process id and sockets stay, so clients stay connected.
//!
//! The new program first passes a trial run. Then the daemon writes its state into a memfd and executes the new program. The new program reads the
//! state ([`Handed`]) and reports when it is serving ([`Context::took_over`]). If it fails, panics or takes too long before that, the handover is
//! rolled back: the previous program is executed again with the same state ([`Passage`]).

mod fault;
mod order;
mod passage;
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

pub(crate) use fault::strike;
pub use fault::{Step, state_formats};
pub use order::Order;
pub(crate) use order::lasting;
pub use passage::Passage;
use passage::become_program;
pub(crate) use passage::unblock_signals;
pub use trial::answer_trial;

use crate::context::Context;
use crate::exit::Failure;
use crate::fd::{NamedFds, OtherFds, sealed};

/// Environment variable with the numbers of the descriptors that the previous program left: [`Handed`].
const VARIABLE: &str = "WK_HANDOVER";
/// Environment variable that is set at a rollback, with the reason why the new program failed.
const FAILED: &str = "WK_HANDOVER_FAILED";

/// State and descriptors that the previous program left in this process.
#[derive(Debug)]
pub struct Handed {
    state: File,
    /// Open descriptors that do not belong to the launch.
    fds: OtherFds,
    /// Number of the handover. 0: this is a rollback after the new program failed.
    number: u64,
    /// Reason for the failure.
    failed: Option<String>,
    back: Option<Back>,
}

/// Everything that is needed to return to the previous program.
#[derive(Debug)]
struct Back {
    /// The previous program, and its configuration.
    program: OwnedFd,
    config: OwnedFd,
    /// Signal that this process gets when its parent dies.
    dies_with: Option<Signal>,
    /// Dropping this ends the timeout of the handover.
    _watched: SyncSender<Infallible>,
    watch: Option<Receiver<Infallible>>,
}

impl Handed {
    /// Finds the descriptors that the environment names. `None`: there was no handover, or its data cannot be used and are closed.
    pub fn find(env: &Env, mut fds: OtherFds) -> Option<Self> {
        let Some((number, state, back)) = Self::named(env, &mut fds) else {
            fds.close();
            return None;
        };
        let failed = env.get(FAILED).map(str::to_owned);
        if failed.is_some() {
            take_name();
        }
        Some(Self { state, fds, number, failed, back })
    }

    fn named(env: &Env, fds: &mut OtherFds) -> Option<(u64, File, Option<Back>)> {
        let mut numbers = env.get(VARIABLE)?.split(':');
        let number = numbers.next()?.parse().ok()?;
        let mut take = || fds.take(numbers.next()?.parse().ok()?);
        let state = take()?.into();
        let dies_with = parent_process_death_signal().unwrap_or_default();
        let back = take().zip(take()).map(|(program, config)| {
            let (watched, watch) = sync_channel(0);
            Back { program, config, dies_with, _watched: watched, watch: Some(watch) }
        });
        Some((number, state, back))
    }

    /// Returns the state that the previous program wrote.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn state(&mut self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.state.rewind()?;
        self.state.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Takes a descriptor by its number. It is then closed at the next exec.
    pub fn take(&mut self, number: RawFd) -> Option<OwnedFd> {
        self.fds.take(number)
    }
}

/// Sets the process name. A program that was executed through a descriptor would have the number as its name.
fn take_name() {
    let name = std::env::args_os().next().map(PathBuf::from);
    let name = name.as_deref().and_then(Path::file_name).and_then(|name| CString::new(name.as_encoded_bytes()).ok());
    if let Some(name) = name {
        // The name is only for display, so errors do not matter.
        nix::sys::prctl::set_name(&name).unwrap_or_default();
    }
}

/// Replaces this program by `program`, which gets `state`. The descriptors in `named` stay open, and so do all without close-on-exec.
/// Returns only when the exec fails; then nothing has changed.
///
/// # Errors
/// Always: the reason why this program continues.
pub fn execute(program: &Path, named: &mut NamedFds, config: &str, state: &[u8], number: u64) -> io::Result<Infallible> {
    let mut file = File::from(rustix::fs::memfd_create("wk-handover", MemfdFlags::CLOEXEC)?);
    file.write_all(state)?;
    let before = File::open("/proc/self/exe")?;
    let held = named.copy("config")?;
    if crate::stop::is_asked() {
        return Err(io::Error::other("this process was asked to stop"));
    }
    // Duplicated descriptors stay open across the exec, unlike the originals. If the exec fails, they are closed here.
    let copies = [rustix::io::dup(&file)?, rustix::io::dup(&before)?, rustix::io::dup(&held)?];
    let numbers = copies.each_ref().map(|fd| fd.as_raw_fd().to_string()).join(":");
    let vars = [(VARIABLE, format!("{number}:{numbers}"))];
    let error = become_program(program.as_os_str(), program.as_os_str(), &vars, named, &sealed(config)?);
    named.replace("config", &held)?;
    named.stay_open(false)?;
    Err(error)
}

impl Context {
    /// Returns the state that the previous program wrote. `None`: there was no handover.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn handover(&self) -> io::Result<Option<Vec<u8>>> {
        self.inner.passage.handed.lock().as_mut().map(Handed::state).transpose()
    }

    /// Checks descriptor numbers, which must be sorted. Returns a number that occurs twice or that the previous program did not leave open, if any.
    #[must_use]
    pub fn not_handed(&self, numbers: &[RawFd]) -> Option<RawFd> {
        let handed = self.inner.passage.handed.lock();
        let is_there = |number: RawFd| handed.as_ref().is_some_and(|handed| handed.fds.has(number));
        let twice = numbers.windows(2).find_map(|pair| (pair.first() == pair.last()).then(|| pair.first().copied())?);
        twice.or_else(|| numbers.iter().copied().find(|number| !is_there(*number)))
    }

    /// Completes the handover: this program is now serving, and a rollback is no longer possible. `text` describes the result for operators.
    /// Returns the remaining open descriptors. `None`: there was no handover.
    #[must_use]
    pub fn took_over(&self, text: &str) -> Option<OtherFds> {
        let Handed { state: _, fds, number, failed, back: _ } = self.inner.passage.handed.lock().take()?;
        tracing::info!(exchange = number, failed, text, "took over");
        *self.inner.exchanged.lock() = (number, failed.unwrap_or_else(|| text.to_owned()));
        Some(fds)
    }

    /// True while a handover to this program is not complete.
    pub(crate) fn takes_over(&self) -> bool {
        self.inner.passage.handed.lock().is_some()
    }

    /// Fails if a test has set a fault for this step ([`Step`]).
    ///
    /// # Errors
    /// The injected fault.
    pub fn may_fail_at(&self, step: Step) -> Result<(), Failure> {
        strike(step, self.config().mode, &self.inner.passage)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sealed_text;

    #[test]
    fn a_program_that_cannot_be_executed_changes_nothing() {
        let mut named = NamedFds::default();
        named.insert("config", sealed("ours").unwrap());
        for _ in 0..2 {
            let Err(error) = execute("/nowhere/at/all".as_ref(), &mut named, "theirs", b"state", 7);
            assert_eq!(error.kind(), io::ErrorKind::NotFound);
            // SIGPIPE is still ignored, so writing to a disconnected client does not end this process.
            let (reader, mut writer) = io::pipe().unwrap();
            drop(reader);
            assert_eq!(writer.write_all(b"x").unwrap_err().kind(), io::ErrorKind::BrokenPipe);
        }
        assert_eq!(sealed_text(named.copy("config").unwrap(), "config").unwrap(), "ours");
    }
}
