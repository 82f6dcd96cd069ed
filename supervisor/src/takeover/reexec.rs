//! Exchanges the supervisor's binary inside this process: the pid and the children stay, and no client is refused (`docs/faults.md`, row
//! 52).
//!
//! The new binary takes over the node as after a crash ([`super::predecessor`]), and keeps locks, sockets and listeners open. Their
//! descriptor numbers are passed in a memfd. Before that, a trial run of the new binary reads the same state, so that a binary that cannot
//! use this state never replaces the running one.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ffi::{CString, OsStr, OsString};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use nix::sys::signal::{SigSet, Signal};
use rustix::fs::MemfdFlags;
use serde::{Deserialize, Serialize};
use wk_config::Env;

use crate::config::{Config, LoadError, Source};
use crate::engine::sys;
use crate::systemd::notify::Passed;
use crate::takeover::ledger::{Saved, boot_id};

/// Variable with the number of the memfd.
pub(crate) const VARIABLE: &str = "WK_REEXEC";
/// Version of [`Carried`].
const VERSION: u32 = 1;
/// Largest state. Unit: bytes.
const STATE_BYTES_MAX: u64 = 16 << 20;

/// Command line and environment with which this process was started, before anything changed them.
#[derive(Debug, Clone)]
pub struct Origin {
    binary: PathBuf,
    args: Vec<OsString>,
    vars: Vec<(OsString, OsString)>,
}

impl Origin {
    /// Reads them from this process.
    #[expect(clippy::disallowed_methods, reason = "the environment is handed on as it is, not read")]
    pub fn here() -> io::Result<Self> {
        let args: Vec<OsString> = std::env::args_os().collect();
        let binary = crate::programs::own_path()?.to_owned();
        let stale = |name: &OsString| name == VARIABLE || name.to_string_lossy().starts_with("LISTEN_");
        Ok(Self { binary, args, vars: std::env::vars_os().filter(|(name, _)| !stale(name)).collect() })
    }

    fn program(&self) -> Command {
        let mut command = Command::new(&self.binary);
        command.env_clear().envs(self.vars.iter().cloned());
        command
    }

    /// Trial run of the binary. It only reads the state and the configuration, and exits with 0 if it can use them.
    pub fn trial(&self, state: File, source: &Source) -> Command {
        let mut command = self.program();
        command.arg("reexec-trial");
        for (flag, path) in [("--config", &source.file), ("--data", &source.data), ("--runtime", &source.runtime)] {
            command.args(path.iter().flat_map(|path| [OsStr::new(flag), path.as_os_str()]));
        }
        command.stdin(Stdio::from(state)).stdout(Stdio::null()).stderr(Stdio::piped());
        command
    }

    /// Executes the binary that is now at this path. `state`: descriptor number of the memfd. Returns only if it fails, and then everything
    /// is as before.
    pub fn exec(&self, state: i32) -> io::Error {
        let execute = || -> io::Result<Infallible> {
            let text = |parts: &[&OsStr]| CString::new(parts.join("=".as_ref()).into_vec());
            let binary = text(&[self.binary.as_ref()])?;
            let args = self.args.iter().map(|arg| text(&[arg])).collect::<Result<Vec<_>, _>>()?;
            let state = (VARIABLE.into(), state.to_string().into());
            let vars = self.vars.iter().chain([&state]).map(|(name, value)| text(&[name, value])).collect::<Result<Vec<_>, _>>()?;
            // Block signals until the new program has installed its handlers. An exec keeps the mask, but not the handlers.
            SigSet::all().thread_block()?;
            // `Command::exec` would reset SIGPIPE, so that it ends the process, and would not undo this after a failure.
            Ok(nix::unistd::execve(&binary, &args, &vars)?)
        };
        let Err(error) = execute();
        if let Err(err) = unblock_signals() {
            tracing::error!(%err, "after a failed exec");
        }
        error
    }
}

/// Resources that survive the exec, in addition to children and listeners.
#[derive(Debug)]
pub struct Sockets {
    /// How this process was started.
    pub origin: Origin,
    /// Socket for `wkctl`.
    pub control: OwnedFd,
    /// Socket for the daemons.
    pub nodes: OwnedFd,
}

/// State for the new binary. Descriptors are given by number.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Carried {
    /// Version of this format. Set by [`Self::state`].
    pub version: u32,
    /// Text of the record ([`super::ledger`]).
    pub record: String,
    /// Present values of keys that only change at a new start of the supervisor. An exchange of the binary does not count as a new start.
    #[serde(default)]
    pub own: BTreeMap<String, String>,
    /// Present configuration.
    pub config: String,
    /// Folder to which relative paths in the configuration refer.
    #[serde(default)]
    pub folder: Option<PathBuf>,
    /// Locks of the folders.
    pub locks: [i32; 2],
    /// Socket for `wkctl`.
    pub control: i32,
    /// Socket for the daemons.
    pub nodes: i32,
    /// Public listeners by key.
    pub listeners: BTreeMap<String, i32>,
    /// pidfds by instance.
    pub children: BTreeMap<String, i32>,
}

impl Carried {
    /// Writes the state to a memfd.
    pub fn state(mut self) -> io::Result<File> {
        self.version = VERSION;
        let mut file = File::from(rustix::fs::memfd_create("wk-state", MemfdFlags::CLOEXEC)?);
        file.write_all(&serde_json::to_vec(&self)?)?;
        file.seek(SeekFrom::Start(0))?;
        Ok(file)
    }

    fn read(mut file: File) -> io::Result<Self> {
        let mut text = String::new();
        file.seek(SeekFrom::Start(0))?;
        file.take(STATE_BYTES_MAX).read_to_string(&mut text)?;
        let carried: Self = serde_json::from_str(&text)?;
        if carried.version != VERSION {
            return Err(io::Error::other(format!("state of version {}, this binary reads {VERSION}", carried.version)));
        }
        Saved::parse(&carried.record, &boot_id()).ok_or_else(|| io::Error::other("the record cannot be read"))?;
        Ok(carried)
    }

    /// Loads the configuration, but keeps the values of keys that only change with a new supervisor process.
    fn load(&self, source: &Source, env: &Env) -> Result<Config, LoadError> {
        // Old values that this version refuses do not matter: the file may have others by now.
        let (before, _) = wk_config::Config::known_of_json(&self.config)?;
        Config::load(source, &self.env(env))?.unless_lost(&before)?.holding(&self.own)
    }

    /// The environment with the folder in which the node was started.
    fn env(&self, env: &Env) -> Env {
        self.folder.iter().fold(env.clone(), |env, folder| env.in_folder(folder))
    }
}

/// Blocks SIGHUP, SIGUSR1 and SIGUSR2 until their handlers are installed, because by default they end the process. Signals that are meant
/// to end the supervisor are not blocked.
pub fn hold_signals() -> io::Result<()> {
    [Signal::SIGHUP, Signal::SIGUSR1, Signal::SIGUSR2].into_iter().collect::<SigSet>().thread_block().map_err(Into::into)
}

/// Unblocks all signals. Must be called when the handlers are installed.
pub fn unblock_signals() -> io::Result<()> {
    SigSet::all().thread_unblock().map_err(Into::into)
}

/// Resources that the old binary left open in this process.
#[derive(Debug)]
pub struct Left {
    carried: Carried,
    /// Locks of the folders.
    pub locks: [File; 2],
    /// Sockets for `wkctl` and for the daemons.
    pub sockets: [UnixListener; 2],
}

impl Left {
    /// Loads the configuration. The trial has checked the file, but it may have changed since then. If it is refused now, the old
    /// configuration is used, because the daemons need a supervisor.
    ///
    /// # Errors
    /// Neither the new nor the old configuration can be used.
    pub fn config(&self, source: &Source, env: &Env) -> Result<Config, LoadError> {
        let held = |refused| Config::held(source, &self.carried.env(env), &self.carried.config, &refused);
        self.carried.load(source, env).or_else(held)
    }

    /// Number of processes taken over.
    pub fn processes(&self) -> usize {
        self.carried.children.len()
    }
}

/// Takes over the resources of the old binary in this process. Its listeners are added to `passed`. `None`: there was no old binary. Must
/// be called once, before anything else opens a descriptor.
///
/// # Errors
/// The state cannot be read. The next supervisor adopts the processes.
pub fn take(env: &Env, passed: &mut Passed) -> io::Result<Option<Left>> {
    let Some(number) = env.get(VARIABLE) else { return Ok(None) };
    let carried = Carried::read(sys::inherited(number.parse().map_err(io::Error::other)?)?.into())?;
    for (key, number) in &carried.listeners {
        passed.add(key, sys::inherited(*number)?);
    }
    let handles = carried.children.values().map(|number| sys::inherited(*number));
    // Close these pidfds. They are opened again later, when the processes are checked.
    drop(handles.collect::<io::Result<Vec<OwnedFd>>>()?);
    let [first, second] = carried.locks;
    let locks = [sys::inherited(first)?.into(), sys::inherited(second)?.into()];
    let sockets = [sys::inherited(carried.control)?.into(), sys::inherited(carried.nodes)?.into()];
    Ok(Some(Left { carried, locks, sockets }))
}

/// Trial run: reads the state on standard input, and the configuration.
///
/// # Errors
/// The outer error: this binary cannot use the state. The inner error: it cannot use the configuration.
pub fn trial(source: &Source, env: &Env) -> io::Result<Result<Config, LoadError>> {
    Ok(Carried::read(rustix::io::dup(io::stdin())?.into())?.load(source, env))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binary_that_cannot_be_executed_changes_nothing() {
        let origin = Origin { binary: "/nowhere/at/all".into(), args: vec!["wksupervisor".into()], vars: Vec::new() };
        assert_eq!(origin.exec(0).kind(), io::ErrorKind::NotFound);
        // Writing to a closed pipe does not end this process.
        let (reader, mut writer) = io::pipe().unwrap();
        drop(reader);
        assert_eq!(writer.write_all(b"x").unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
