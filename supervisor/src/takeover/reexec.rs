//! Re-executes the supervisor inside this process: the pid and the children stay, and no client is refused
//! (`supervisor/tests/faults.md`, row 52).
//!
//! The new binary takes over the node as after a crash ([`super::predecessor`]), and keeps locks, sockets and listeners
//! open. Their descriptor numbers are passed in a memfd. Before that, a trial run of the new binary reads the same
//! state, so that a binary that cannot use this state never replaces the running one.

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
use wk_base::clock::boot_id;
use wk_config::Env;

use crate::config::{Config, ConfigSource, LoadError};
use crate::os::sys;
use crate::systemd::notify::PassedFds;
use crate::takeover::process_registry::RegistryState;

/// Variable with the number of the memfd.
pub(crate) const HANDOVER_FD_VAR: &str = "WK_REEXEC";
/// Version of [`Handover`].
const HANDOVER_VERSION: u32 = 1;
/// Largest state. Unit: bytes.
const STATE_BYTES_MAX: u64 = 16 << 20;

/// Command line and environment with which this process was started, before anything changed them.
#[derive(Debug, Clone)]
pub struct Invocation {
    binary: PathBuf,
    args: Vec<OsString>,
    vars: Vec<(OsString, OsString)>,
}

impl Invocation {
    /// Reads them from this process.
    #[expect(clippy::disallowed_methods, reason = "the environment is handed on as it is, not read")]
    pub fn current() -> io::Result<Self> {
        let args: Vec<OsString> = std::env::args_os().collect();
        let binary = wk_ctl::programs::invoked_path()?.to_owned();
        let is_stale = |name: &OsString| name == HANDOVER_FD_VAR || name.to_string_lossy().starts_with("LISTEN_");
        Ok(Self { binary, args, vars: std::env::vars_os().filter(|(name, _)| !is_stale(name)).collect() })
    }

    fn base_command(&self) -> Command {
        let mut command = Command::new(&self.binary);
        command.env_clear().envs(self.vars.iter().cloned());
        command
    }

    /// Trial run of the binary. It only reads the state and the configuration, and exits with 0 if it can use them.
    pub fn trial_command(&self, handover: File, source: &ConfigSource) -> Command {
        let mut command = self.base_command();
        command.arg("reexec-trial");
        for (flag, path) in [("--config", &source.file), ("--data", &source.data), ("--runtime", &source.runtime)] {
            command.args(path.iter().flat_map(|path| [OsStr::new(flag), path.as_os_str()]));
        }
        command.stdin(Stdio::from(handover)).stdout(Stdio::null()).stderr(Stdio::piped());
        command
    }

    /// Executes the binary that is now at this path. `handover_fd`: the memfd. Returns only if it fails,
    /// and then everything is as before.
    pub fn exec(&self, handover_fd: i32) -> io::Error {
        let execute = || -> io::Result<Infallible> {
            let join_c_string = |parts: &[&OsStr]| CString::new(parts.join("=".as_ref()).into_vec());
            let binary = join_c_string(&[self.binary.as_ref()])?;
            let args = self.args.iter().map(|arg| join_c_string(&[arg])).collect::<Result<Vec<_>, _>>()?;
            let handover_var = (HANDOVER_FD_VAR.into(), handover_fd.to_string().into());
            let vars = self
                .vars
                .iter()
                .chain([&handover_var])
                .map(|(name, value)| join_c_string(&[name, value]))
                .collect::<Result<Vec<_>, _>>()?;
            // Block signals until the new program has installed its handlers. An exec keeps the mask, but not the
            // handlers.
            SigSet::all().thread_block()?;
            // `Command::exec` would reset SIGPIPE, so that it ends the process, and would not undo this after a
            // failure.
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
pub struct ReexecContext {
    /// How this process was started.
    pub invocation: Invocation,
    /// Socket for `wkctl`.
    pub control: OwnedFd,
    /// Socket for the daemons.
    pub node_table: OwnedFd,
}

/// State for the new binary. Descriptors are given by number.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Handover {
    /// Version of this format. Set by [`Self::into_memfd`].
    pub version: u32,
    /// Text of the registry ([`super::process_registry`]).
    #[serde(rename = "record")]
    pub registry: String,
    /// Present values of keys that only change at a new start of the supervisor. A reexec does not count as a new
    /// start.
    #[serde(default)]
    #[serde(rename = "own")]
    pub pinned_values: BTreeMap<String, String>,
    /// Present configuration.
    pub config: String,
    /// Folder to which relative paths in the configuration refer.
    #[serde(default)]
    #[serde(rename = "folder")]
    pub working_dir: Option<PathBuf>,
    /// Locks of the folders.
    pub locks: [i32; 2],
    /// Socket for `wkctl`.
    pub control: i32,
    /// Socket for the daemons.
    #[serde(rename = "nodes")]
    pub node_table: i32,
    /// Public listeners by key.
    pub listeners: BTreeMap<String, i32>,
    /// pidfds by instance.
    pub children: BTreeMap<String, i32>,
}

impl Handover {
    /// Writes the state to a memfd.
    pub fn into_memfd(mut self) -> io::Result<File> {
        self.version = HANDOVER_VERSION;
        let mut file = File::from(rustix::fs::memfd_create("wk-state", MemfdFlags::CLOEXEC)?);
        file.write_all(&serde_json::to_vec(&self)?)?;
        file.seek(SeekFrom::Start(0))?;
        Ok(file)
    }

    fn read(mut file: File) -> io::Result<Self> {
        let mut text = String::new();
        file.seek(SeekFrom::Start(0))?;
        file.take(STATE_BYTES_MAX).read_to_string(&mut text)?;
        let handover: Self = serde_json::from_str(&text)?;
        if handover.version != HANDOVER_VERSION {
            return Err(io::Error::other(format!(
                "state of version {}, this binary reads {HANDOVER_VERSION}",
                handover.version
            )));
        }
        RegistryState::parse(&handover.registry, &boot_id())
            .ok_or_else(|| io::Error::other("the process registry cannot be read"))?;
        Ok(handover)
    }

    /// Loads the configuration, but keeps the values of keys that only change with a new supervisor process.
    fn load_config(&self, source: &ConfigSource, env: &Env) -> Result<Config, LoadError> {
        // Old values that this version refuses do not matter: the file may have others by now.
        let (previous, _) = wk_config::Config::from_json_lenient(&self.config)?;
        Config::load(source, &self.env(env))?.reject_if_emptied(&previous)?.with_pinned_keys(&self.pinned_values)
    }

    /// The environment with the folder in which the node was started.
    fn env(&self, env: &Env) -> Env {
        self.working_dir.iter().fold(env.clone(), |env, folder| env.with_working_dir(folder))
    }
}

/// Blocks SIGHUP, SIGUSR1 and SIGUSR2 until their handlers are installed, because by default they end the process.
/// Signals that are meant to end the supervisor are not blocked.
pub fn block_signals() -> io::Result<()> {
    [Signal::SIGHUP, Signal::SIGUSR1, Signal::SIGUSR2]
        .into_iter()
        .collect::<SigSet>()
        .thread_block()
        .map_err(Into::into)
}

/// Unblocks all signals. Must be called when the handlers are installed.
pub fn unblock_signals() -> io::Result<()> {
    SigSet::all().thread_unblock().map_err(Into::into)
}

/// Resources that the old binary left open in this process.
#[derive(Debug)]
pub struct InheritedResources {
    handover: Handover,
    /// Locks of the folders.
    pub locks: [File; 2],
    /// Sockets for `wkctl` and for the daemons.
    pub sockets: [UnixListener; 2],
}

impl InheritedResources {
    /// Loads the configuration. The trial has checked the file, but it may have changed since then. If it is refused
    /// now, the old configuration is used, because the daemons need a supervisor.
    ///
    /// # Errors
    /// Neither the new nor the old configuration can be used.
    pub fn load_config(&self, source: &ConfigSource, env: &Env) -> Result<Config, LoadError> {
        let fallback = |error| Config::from_saved(source, &self.handover.env(env), &self.handover.config, &error);
        self.handover.load_config(source, env).or_else(fallback)
    }

    /// Number of processes taken over.
    pub fn process_count(&self) -> usize {
        self.handover.children.len()
    }
}

/// Takes over the resources of the old binary in this process. Its listeners are added to `passed_fds`. `None`: there
/// was no old binary. Must be called once, before anything else opens a descriptor.
///
/// # Errors
/// The state cannot be read. The next supervisor adopts the processes.
pub fn take_inherited(env: &Env, passed_fds: &mut PassedFds) -> io::Result<Option<InheritedResources>> {
    let Some(raw_fd) = env.get(HANDOVER_FD_VAR) else { return Ok(None) };
    let handover = Handover::read(sys::take_inherited_fd(raw_fd.parse().map_err(io::Error::other)?)?.into())?;
    for (key, raw_fd) in &handover.listeners {
        passed_fds.add(key, sys::take_inherited_fd(*raw_fd)?);
    }
    let pidfds = handover.children.values().map(|raw_fd| sys::take_inherited_fd(*raw_fd));
    // Close these pidfds. They are opened again later, when the processes are checked.
    drop(pidfds.collect::<io::Result<Vec<OwnedFd>>>()?);
    let [first, second] = handover.locks;
    let locks = [sys::take_inherited_fd(first)?.into(), sys::take_inherited_fd(second)?.into()];
    let sockets =
        [sys::take_inherited_fd(handover.control)?.into(), sys::take_inherited_fd(handover.node_table)?.into()];
    Ok(Some(InheritedResources { handover, locks, sockets }))
}

/// Trial run: reads the state on standard input, and the configuration.
///
/// # Errors
/// The outer error: this binary cannot use the state. The inner error: it cannot use the configuration.
pub fn run_trial(source: &ConfigSource, env: &Env) -> io::Result<Result<Config, LoadError>> {
    Ok(Handover::read(rustix::io::dup(io::stdin())?.into())?.load_config(source, env))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_exec_leaves_process_unchanged() {
        let invocation =
            Invocation { binary: "/nowhere/at/all".into(), args: vec!["wksupervisor".into()], vars: Vec::new() };
        assert_eq!(invocation.exec(0).kind(), io::ErrorKind::NotFound);
        // Writing to a closed pipe does not end this process.
        let (reader, mut writer) = io::pipe().unwrap();
        drop(reader);
        assert_eq!(writer.write_all(b"x").unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
