//! Fault injection for tests: makes a step of a reexec fail, or makes a program pretend to be a later release. It works
//! only in the mode `test`.

use std::fs;
use std::ops::RangeInclusive;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{Signal, getpid, kill_process};
use wk_config::{Env, Mode};

use super::ReexecState;
use crate::exit::{Exit, Failure};

/// Environment variable with the fault setting `<step>:<action>`, such as `pack:kill`. Actions: `error`, `panic`,
/// `hang`, `kill`. With `format:2`, the program pretends that its state format is two versions newer. The value may
/// also be the path of a file with the setting, so that it can change between reexecs.
const FAULT_VAR: &str = "WK_FAULT_REEXEC";

/// Steps of a reexec, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReexecStep {
    /// The new program has its trial run.
    Trial,
    /// The old program has stopped serving clients.
    Pause,
    /// The old program has written its state.
    SaveState,
    /// The old program executes the new one.
    Execute,
    /// The new program has read its launch data.
    Start,
    /// The new program reads the state.
    LoadState,
    /// The new program has restored the state and is about to serve.
    Resume,
}

impl ReexecStep {
    fn name(self) -> &'static str {
        match self {
            Self::Trial => "trial",
            Self::Pause => "still",
            Self::SaveState => "pack",
            Self::Execute => "execute",
            Self::Start => "begin",
            Self::LoadState => "unpack",
            Self::Resume => "go-on",
        }
    }

    /// False for the steps of the new program after a rollback, so that the restored program does not hit the same
    /// fault.
    fn can_fail(self, reexec_state: &ReexecState) -> bool {
        match self {
            Self::Start | Self::LoadState | Self::Resume => {
                reexec_state.handover.lock().as_ref().is_some_and(|handover| handover.rollback.is_some())
            }
            _ => true,
        }
    }
}

/// Returns the state formats that a program can write and read: its own, and the previous one, which allows a
/// downgrade. The fault setting is read only at the first call.
#[must_use]
pub fn state_formats(own_format: u32, mode: Mode) -> RangeInclusive<u32> {
    static FORMAT_OFFSET: OnceLock<u32> = OnceLock::new();
    let newest = own_format
        + FORMAT_OFFSET.get_or_init(|| {
            read_fault_setting(mode).and_then(|text| text.trim().strip_prefix("format:")?.parse().ok()).unwrap_or(0)
        });
    newest.saturating_sub(1).max(1)..=newest
}

/// Reads the current fault setting.
fn read_fault_setting(mode: Mode) -> Option<String> {
    if mode != Mode::Test {
        return None;
    }
    let env = Env::from_process();
    let value = env.get(FAULT_VAR)?;
    Some(fs::read_to_string(value).unwrap_or_else(|_| value.to_owned()))
}

/// Fails according to the fault setting. An `error` occurs only once in each program, as a temporary fault would.
pub(crate) fn inject_fault(step: ReexecStep, mode: Mode, reexec_state: &ReexecState) -> Result<(), Failure> {
    let Some(text) = read_fault_setting(mode) else { return Ok(()) };
    match text.trim().split_once(':') {
        Some((name, action)) if name == step.name() && step.can_fail(reexec_state) => fail(name, action),
        _ => Ok(()),
    }
}

#[expect(clippy::panic, reason = "a fault that tests ask for")]
fn fail(step: &str, action: &str) -> Result<(), Failure> {
    static HAS_FAILED: AtomicBool = AtomicBool::new(false);
    match action {
        "error" if HAS_FAILED.swap(true, Ordering::Relaxed) => Ok(()),
        "error" => Err(Failure::new(Exit::Bug, format!("fault switch: {step} fails"))),
        "panic" => panic!("fault switch: {step} has a bug"),
        "kill" => Ok(kill_process(getpid(), Signal::KILL)?),
        _ => loop {
            std::thread::park();
        },
    }
}
