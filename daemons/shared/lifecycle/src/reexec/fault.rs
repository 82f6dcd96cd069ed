//! Fault injection for tests: makes a step of a handover fail, or makes a program pretend to be a later release. It works only in the mode `test`.

use std::fs;
use std::ops::RangeInclusive;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{Signal, getpid, kill_process};
use wk_config::{Env, Mode};

use super::Passage;
use crate::exit::{Exit, Failure};

/// Environment variable with the fault setting `<step>:<way>`, such as `pack:kill`. Ways: `error`, `panic`, `hang`, `kill`. With `format:2`, the
/// program pretends that its state format is two versions newer. The value may also be the path of a file with the setting, so that it can change
/// between handovers.
const ENV: &str = "WK_FAULT_REEXEC";

/// Steps of a handover, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The new program has its trial run.
    Trial,
    /// The old program has stopped serving clients.
    Still,
    /// The old program has written its state.
    Pack,
    /// The old program executes the new one.
    Execute,
    /// The new program has read its launch data.
    Begin,
    /// The new program reads the state.
    Unpack,
    /// The new program has restored the state and is about to serve.
    GoOn,
}

impl Step {
    fn name(self) -> &'static str {
        match self {
            Self::Trial => "trial",
            Self::Still => "still",
            Self::Pack => "pack",
            Self::Execute => "execute",
            Self::Begin => "begin",
            Self::Unpack => "unpack",
            Self::GoOn => "go-on",
        }
    }

    /// False for the steps of the new program after a rollback, so that the restored program does not hit the same fault.
    fn may_fail(self, passage: &Passage) -> bool {
        let may_go_back = || passage.handed.lock().as_ref().is_some_and(|handed| handed.back.is_some());
        !matches!(self, Self::Begin | Self::Unpack | Self::GoOn) || may_go_back()
    }
}

/// Returns the state formats that a program can write and read: its own, and the previous one, which allows a downgrade.
/// The fault setting is read only at the first call.
#[must_use]
pub fn state_formats(own: u32, mode: Mode) -> RangeInclusive<u32> {
    static LATER: OnceLock<u32> = OnceLock::new();
    let newest = own + LATER.get_or_init(|| said(mode).and_then(|text| text.trim().strip_prefix("format:")?.parse().ok()).unwrap_or(0));
    newest.saturating_sub(1).max(1)..=newest
}

/// Reads the current fault setting.
fn said(mode: Mode) -> Option<String> {
    let env = Env::process();
    let value = env.get(ENV).filter(|_| mode == Mode::Test)?;
    Some(fs::read_to_string(value).unwrap_or_else(|_| value.to_owned()))
}

/// Fails according to the fault setting. An `error` occurs only once in each program, as a temporary fault would.
pub(crate) fn strike(step: Step, mode: Mode, passage: &Passage) -> Result<(), Failure> {
    let Some(text) = said(mode) else { return Ok(()) };
    match text.trim().split_once(':') {
        Some((name, way)) if name == step.name() && step.may_fail(passage) => fail(name, way),
        _ => Ok(()),
    }
}

#[expect(clippy::panic, reason = "a fault that tests ask for")]
fn fail(step: &str, way: &str) -> Result<(), Failure> {
    static FAILED: AtomicBool = AtomicBool::new(false);
    match way {
        "error" if FAILED.swap(true, Ordering::Relaxed) => Ok(()),
        "error" => Err(Failure::new(Exit::Bug, format!("fault switch: {step} fails"))),
        "panic" => panic!("fault switch: {step} has a bug"),
        "kill" => Ok(kill_process(getpid(), Signal::KILL)?),
        _ => loop {
            std::thread::park();
        },
    }
}
