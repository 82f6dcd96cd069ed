//! Re-executes the supervisor inside this process: the pid and the children stay, and no client is refused
//! (`supervisor/tests/faults.md`, row 52).
//!
//! The new binary takes over the node as after a crash ([`super::predecessor`]), and keeps locks, sockets and listeners
//! open. Their descriptor numbers are passed in a memfd. Before that, a trial run of the new binary reads the same
//! state, so that a binary that cannot use this state never replaces the running one.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ffi::{CString, OsString};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use nix::sys::signal::{SigSet, Signal};
use rustix::fs::MemfdFlags;
use serde::{Deserialize, Serialize};
use wk_config::Env;
use wk_ctl::config_loading::EnvFiles;
use wk_os::clock::boot_id;

use crate::check;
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

/// Program and command line with which this process was started.
#[derive(Debug, Clone)]
pub struct Invocation {
    binary: PathBuf,
    args: Vec<OsString>,
}

impl Invocation {
    /// Reads them from this process.
    pub fn current() -> io::Result<Self> {
        Ok(Self { binary: wk_ctl::programs::invoked_path()?.to_owned(), args: std::env::args_os().collect() })
    }

    /// Trial run of the binary. It only reads the state and the configuration, and exits with 0 if it can use them.
    pub fn trial_command(&self, handover: File, config: &Config) -> Command {
        let mut command = Command::new(&self.binary);
        command.env_clear().envs(variables(&config.env)).arg("reexec-trial");
        command.stdin(Stdio::from(handover));
        command
    }

    /// Executes the binary that is now at this path. `handover_fd`: the memfd. Returns only if it fails,
    /// and then everything is as before.
    pub fn exec(&self, handover_fd: i32, env: &Env) -> io::Error {
        let Err(error) = self.try_exec(handover_fd, env);
        if let Err(err) = unblock_signals() {
            tracing::error!(%err, "cannot unblock signals after a failed exec");
        }
        error
    }

    fn try_exec(&self, handover_fd: i32, env: &Env) -> io::Result<Infallible> {
        let binary = CString::new(self.binary.as_os_str().as_bytes())?;
        let args = self.args.iter().map(|arg| CString::new(arg.as_bytes())).collect::<Result<Vec<_>, _>>()?;
        let handover_fd = handover_fd.to_string();
        let vars = variables(env).chain([(HANDOVER_FD_VAR, handover_fd.as_str())]);
        let vars = vars.map(|(name, value)| CString::new(format!("{name}={value}"))).collect::<Result<Vec<_>, _>>()?;
        // Block signals until the new program has installed its handlers. An exec keeps the mask, but not the
        // handlers.
        SigSet::all().thread_block()?;
        // `Command::exec` would reset SIGPIPE, so that it ends the process, and would not undo this after a
        // failure.
        nix::unistd::execve(&binary, &args, &vars).map_err(io::Error::from)
    }
}

/// Variables for the new binary, without those that name descriptors of this one.
fn variables(env: &Env) -> impl Iterator<Item = (&str, &str)> {
    env.iter().filter(|(name, _)| *name != HANDOVER_FD_VAR && !name.starts_with("LISTEN_"))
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
    /// Present configuration.
    pub config: String,
    /// Folder to which relative paths in the configuration refer.
    #[serde(default)]
    #[serde(rename = "folder")]
    pub working_dir: Option<PathBuf>,
    pub sources: HandoverSources,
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
    /// Programs that daemons run, or can fall back to.
    #[serde(default)]
    pub programs: Vec<i32>,
}

/// Paths of the node. The command line may mean others by now, because a link was changed or a folder was removed.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct HandoverSources {
    pub paths: ConfigSource,
    pub env_files: EnvFiles,
    pub runtime_dir: PathBuf,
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
    fn load_config(&self, env: &Env) -> Result<Config, LoadError> {
        // Old values that this version refuses do not matter: the file may have others by now.
        let (previous, _) = wk_config::Config::from_json_lenient(&self.config)?;
        let config = Config::load(&self.source(), &self.env(env))?.check_reexec(&previous)?;
        check::validate(&config, Some(&previous))?;
        self.keep_running_node(config)
    }

    fn keep_running_node(&self, config: Config) -> Result<Config, LoadError> {
        config.for_running_node(&self.config, Some(&self.sources.runtime_dir))
    }

    fn source(&self) -> ConfigSource {
        ConfigSource { env_files: self.sources.env_files.clone(), ..self.sources.paths.clone() }
    }

    /// The environment with the folder in which the node was started.
    fn env(&self, env: &Env) -> Env {
        self.working_dir.iter().fold(env.clone(), |env, dir| env.with_working_dir(dir))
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
    /// Programs that daemons run, or can fall back to.
    pub programs: Vec<OwnedFd>,
}

impl InheritedResources {
    /// Loads the configuration. The trial has checked the file, but it may have changed since then. If it is refused
    /// now, the old configuration is used, because the daemons need a supervisor.
    ///
    /// # Errors
    /// Neither the new nor the old configuration can be used.
    pub fn load_config(&self, env: &Env) -> Result<Config, LoadError> {
        let handover = &self.handover;
        handover.load_config(env).or_else(|error| {
            let saved = Config::from_saved(&handover.source(), &handover.env(env), &handover.config, &error)?;
            handover.keep_running_node(saved)
        })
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
    let programs = handover.programs.iter().map(|raw_fd| sys::take_inherited_fd(*raw_fd)).collect::<io::Result<_>>()?;
    Ok(Some(InheritedResources { handover, locks, sockets, programs }))
}

/// Trial run: reads the state on standard input, and the configuration.
///
/// # Errors
/// The outer error: this binary cannot use the state. The inner error: it cannot use the configuration.
pub fn run_trial(env: &Env) -> io::Result<Result<Config, LoadError>> {
    Ok(Handover::read(rustix::io::dup(io::stdin())?.into())?.load_config(env))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_exec_leaves_process_unchanged() {
        let invocation = Invocation { binary: "/nowhere/at/all".into(), args: vec!["wksupervisor".into()] };
        assert_eq!(invocation.exec(0, &Env::default()).kind(), io::ErrorKind::NotFound);
        // Writing to a closed pipe does not end this process.
        let (reader, mut writer) = io::pipe().unwrap();
        drop(reader);
        assert_eq!(writer.write_all(b"x").unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
