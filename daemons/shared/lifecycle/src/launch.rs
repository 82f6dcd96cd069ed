//! Launch of a process: its name, descriptors and configuration.

use std::fs;
use std::io;
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::unistd::Uid;
use wk_config::{Config, ConfigError, Env, Inputs, JsonError, LoadedConfig, ProtectionRecord, RuntimeError};
use wk_types::{Daemon, Incarnation, InstanceName};

use crate::args::Args;
use crate::exit::Exit;
use crate::fd::{FdError, NamedFds, read_sealed};
use crate::last_exit::LastExit;
use crate::reexec::{Handover, ReexecState};

/// Default stop timeout of a daemon. The cluster daemon has 30 s, the gateway 45 s.
pub const STOP_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// Returns the time between SIGTERM and the end of the process, for this daemon.
pub fn stop_timeout(config: &Config, daemon: Daemon) -> Duration {
    let default = match daemon {
        Daemon::Cluster => Duration::from_secs(30),
        Daemon::Gateway => Duration::from_secs(45),
        _ => STOP_TIMEOUT_DEFAULT,
    };
    config.supervisor.daemons.policy(daemon).stop_timeout.unwrap_or(default)
}

/// Default time that the cluster daemon gets at shutdown to write its store. The supervisor uses the same value.
pub const HARD_STOP_TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);

/// Returns the time between SIGTERM and the end of a daemon that writes its remaining data
/// ([`crate::Context::set_flushing`]).
pub fn hard_stop_timeout(config: &Config, daemon: Daemon) -> Duration {
    let soft_timeout = stop_timeout(config, daemon);
    let default = if daemon == Daemon::Cluster { HARD_STOP_TIMEOUT_DEFAULT } else { soft_timeout };
    config.supervisor.daemons.policy(daemon).hard_stop_timeout.unwrap_or(default).max(soft_timeout)
}

/// The process cannot start.
#[derive(Debug, thiserror::Error)]
pub enum LaunchError {
    /// `WK_INSTANCE` is not `<instance>/<generation>/<nonce>`.
    #[error("WK_INSTANCE is {0:?}, expected <instance>/<generation>/<nonce>")]
    BadInstance(String),
    /// The supervisor started this program as another daemon.
    #[error("started as {instance}, but this program is {daemon}")]
    WrongDaemon {
        /// Instance name from the supervisor.
        instance: InstanceName,
        /// Daemon of this program.
        daemon: Daemon,
    },
    /// A variable or descriptor of the launch contract is missing.
    #[error("{0} is missing")]
    Missing(&'static str),
    /// The passed descriptors cannot be used.
    #[error("passed descriptors")]
    Fd(#[from] FdError),
    /// The configuration from the supervisor is invalid.
    #[error("handed-over configuration")]
    Json(#[from] JsonError),
    /// The configuration that this process loaded is invalid. The text has one line for each problem.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The data must not be served with this configuration.
    #[error(transparent)]
    Protections(Box<dyn std::error::Error + Send + Sync>),
    /// The runtime folder cannot be used.
    #[error("runtime folder")]
    Runtime(#[from] RuntimeError),
    /// This process could not create a socket or folder.
    #[error("{action} {}", path.display())]
    Io {
        /// Step that failed.
        action: &'static str,
        /// Path, or address.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

impl LaunchError {
    /// Exit code for this error.
    pub fn exit_code(&self) -> Exit {
        match self {
            Self::BadInstance(_) | Self::WrongDaemon { .. } | Self::Missing(_) | Self::Fd(_) => Exit::Usage,
            Self::Json(_) | Self::Config(_) | Self::Protections(_) | Self::Runtime(_) => Exit::BadConfig,
            Self::Io { .. } => Exit::Temporary,
        }
    }
}

/// Everything that a daemon gets at its start.
#[derive(Debug)]
pub struct Launch {
    /// Name of this instance.
    pub instance: InstanceName,
    /// Spawn counter, from 1; 0 without a supervisor.
    pub generation: u64,
    /// Random id of this run of the process.
    pub incarnation: Incarnation,
    /// Slots of the pool.
    pub slots: Vec<u16>,
    /// Resolved configuration.
    pub config: Arc<Config>,
    /// See [`LoadedConfig::fingerprints`]. Empty unless this process has loaded the configuration itself.
    pub config_fingerprints: Vec<u8>,
    /// Runtime folder of the node.
    pub runtime_dir: PathBuf,
    /// Inherited descriptors that were not taken yet.
    pub fds: NamedFds,
    /// State for a reexec to another program in this process, and for its rollback.
    pub reexec_state: Arc<ReexecState>,
    /// True when a supervisor started this process.
    pub supervised: bool,
    /// True when this process has to join a node whose table the cluster daemon hosts.
    pub is_systemd_native: bool,
    /// How the previous run of this instance ended.
    pub last_exit: LastExit,
    /// Warnings of one line each, to be logged once.
    pub warnings: Vec<String>,
}

impl Launch {
    /// Reads the launch contract from the environment. Without a supervisor it uses `args`.
    ///
    /// # Errors
    /// [`LaunchError`].
    pub fn from_env(daemon: Daemon, args: &Args, env: &Env) -> Result<Self, LaunchError> {
        match env.get("WK_INSTANCE") {
            Some(text) => Self::from_supervisor(daemon, text, env),
            None => Self::standalone(daemon, args, env),
        }
    }

    /// Returns `<instance>/<generation>/<nonce>`, which is sent as response metadata `wk-instance`.
    pub fn identity(&self) -> String {
        format!("{}/{}/{:016x}", self.instance, self.generation, self.incarnation)
    }

    /// Creates a launch with its own sockets inside `dir`, for tests and for a start without a supervisor. `dir` must
    /// exist.
    ///
    /// # Errors
    /// [`LaunchError::Io`] when a socket cannot be created.
    pub fn in_dir(instance: InstanceName, config: Arc<Config>, dir: &Path) -> Result<Self, LaunchError> {
        let mut fds = NamedFds::default();
        let (health, link) = Self::socket_paths(instance, dir);
        for (name, path) in [("health", health), ("link", link)] {
            create_private_dir(path.parent().unwrap_or(dir))?;
            // A previous run may have left the socket file.
            drop(fs::remove_file(&path));
            let listener =
                UnixListener::bind(&path).map_err(|source| LaunchError::Io { action: "bind", path, source })?;
            fds.insert(name, listener);
        }
        Ok(Self {
            instance,
            generation: 0,
            incarnation: random_nonzero(),
            slots: vec![instance.slot],
            config,
            config_fingerprints: Vec::new(),
            runtime_dir: dir.to_owned(),
            fds,
            reexec_state: Arc::default(),
            supervised: false,
            is_systemd_native: false,
            last_exit: LastExit::default(),
            warnings: Vec::new(),
        })
    }

    /// Paths of the health and link sockets of an instance that creates them itself.
    pub fn socket_paths(instance: InstanceName, dir: &Path) -> (PathBuf, PathBuf) {
        let file = format!("{instance}.0.sock");
        (dir.join("h").join(&file), dir.join("s").join(&file))
    }

    fn from_supervisor(daemon: Daemon, text: &str, env: &Env) -> Result<Self, LaunchError> {
        let (instance, generation, incarnation) =
            parse_instance(text).ok_or_else(|| LaunchError::BadInstance(text.to_owned()))?;
        if instance.daemon != daemon {
            return Err(LaunchError::WrongDaemon { instance, daemon });
        }
        let var = |name| env.get(name).ok_or(LaunchError::Missing(name));
        let (mut fds, unnamed) = NamedFds::inherit_all(var("WK_LISTEN_FDS")?, var("WK_LISTEN_FDNAMES")?)?;
        let handover = Handover::from_env(env, unnamed);
        // Work with copies and keep the inherited descriptors, because the next program of a reexec expects them at the
        // same numbers.
        let original_fds = if daemon == Daemon::Gateway {
            fds.try_clone().ok().map(|copies| std::mem::replace(&mut fds, copies))
        } else {
            None
        };
        let reexec_state = ReexecState::with_rollback(original_fds, handover);
        let config = fds.take("config").ok_or(LaunchError::Missing("descriptor config"))?;
        let mut config = Config::from_json(&read_sealed(config, "config")?)?;
        if !fds.contains("health") {
            return Err(LaunchError::Missing("descriptor health"));
        }
        let slots = parse_slots(env.get("WK_SLOTS").unwrap_or_default(), instance.slot);
        let runtime_dir = PathBuf::from(var("WK_RUNTIME")?);
        wk_config::check_upgrade(&config, &runtime_dir).map_err(LaunchError::Protections)?;
        config.resolve_node_id(&runtime_dir);
        let config = Arc::new(config);
        Ok(Self {
            instance,
            generation,
            incarnation,
            slots,
            config,
            config_fingerprints: Vec::new(),
            runtime_dir,
            fds,
            reexec_state,
            supervised: true,
            is_systemd_native: false,
            last_exit: LastExit::from_supervisor_env(env),
            warnings: Vec::new(),
        })
    }

    fn standalone(daemon: Daemon, args: &Args, env: &Env) -> Result<Self, LaunchError> {
        let passed_fds = match (env.get("LISTEN_PID"), env.get("LISTEN_FDS")) {
            (Some(pid), Some(count)) if pid == std::process::id().to_string() => {
                NamedFds::inherit(count, &make_names_unique(env.get("LISTEN_FDNAMES").unwrap_or_default()))?
            }
            _ => NamedFds::default(),
        };
        let (mut loaded, dir) = load_config_and_dir(args, env)?;
        let data_dir = loaded.config.data_path();
        ProtectionRecord::read(&data_dir)
            .and_then(|record| record.check(&loaded.protection_settings(), &data_dir))
            .map_err(|err| LaunchError::Protections(err.into()))?;
        let enforced_expire = loaded.enforced_expire();
        // The cluster daemon creates the data, and the api reads each protection that a missing key can drop.
        if matches!(daemon, Daemon::Cluster | Daemon::Api)
            && !args.check_config
            && let Err(err) =
                (ProtectionRecord { enforced_expire, ..ProtectionRecord::for_config(&loaded.config) }).write(&data_dir)
        {
            loaded.warnings.push(format!("the protections of the data were not recorded: {err}"));
        }
        loaded.config.resolve_node_id(&dir);
        create_private_dir(&dir)?;
        let config_fingerprints = loaded.fingerprints();
        let mut launch = Self::in_dir(InstanceName { daemon, slot: args.slot }, Arc::new(loaded.config), &dir)?;
        launch.config_fingerprints = config_fingerprints;
        launch.is_systemd_native = true;
        launch.last_exit = LastExit::take(&dir, launch.instance);
        launch.warnings = loaded.warnings;
        launch.take_public_listeners(passed_fds)?;
        Ok(launch)
    }

    /// Takes the public listeners of a daemon without a supervisor: those that systemd passed, or else new ones.
    fn take_public_listeners(&mut self, mut passed_fds: NamedFds) -> Result<(), LaunchError> {
        let config = Arc::clone(&self.config);
        let listeners = match self.instance.daemon {
            Daemon::Gateway => [
                ("tcp", Some(config.addr)),
                ("ws", Some(config.ws_addr)),
                ("wss", config.wss_addr),
                ("tls", config.tls_addr),
            ]
            .to_vec(),
            Daemon::Api => {
                let manager = config.manager.on.then_some(config.manager.addr);
                let clients = config.clients_addr();
                vec![
                    ("http", Some(config.http_addr)),
                    ("manager", manager),
                    ("https", config.https_addr),
                    ("clients", clients),
                ]
            }
            _ => Vec::new(),
        };
        for (name, addr) in listeners {
            let fd: Option<OwnedFd> = match (take_passed_listener(&mut passed_fds, name, addr.map(|a| a.port())), addr)
            {
                (Some(fd), _) => Some(fd),
                (None, None) => None,
                (None, Some(addr)) => {
                    let to_error =
                        |source| LaunchError::Io { action: "listen on", path: addr.to_string().into(), source };
                    Some(TcpListener::bind(addr.0).map_err(to_error)?.into())
                }
            };
            if let Some(fd) = fd {
                self.fds.insert(name, fd);
            }
        }
        let unused = passed_fds.raw_fds().into_iter().map(|(name, _)| name);
        self.warnings.extend(unused.map(|name| {
            format!("systemd passed a descriptor {name:?} that no key of the configuration names; closed")
        }));
        Ok(())
    }
}

/// Handles `ExecStopPost=`: writes a marker about the end of this instance for its next run.
///
/// # Errors
/// [`LaunchError`].
pub(crate) fn record_exit(daemon: Daemon, args: &Args, env: &Env) -> Result<(), LaunchError> {
    let (_, dir) = load_config_and_dir(args, env)?;
    let result = LastExit::record(env, &dir, InstanceName { daemon, slot: args.slot });
    result.map_err(|source| LaunchError::Io { action: "record the end of this instance in", path: dir, source })
}

/// Configuration and runtime folder of a daemon without a supervisor.
fn load_config_and_dir(args: &Args, env: &Env) -> Result<(LoadedConfig, PathBuf), LaunchError> {
    let data = args.data.as_ref().map(|d| d.display().to_string());
    let flags: Vec<(&str, String, &str)> = data.map(|d| ("dataDir", d, "--data")).into_iter().collect();
    let inputs = Inputs { env: env.clone(), flags: &flags, ..Inputs::default() };
    let loaded_config = wk_config::load_file(args.config.as_deref(), args.ignore_missing_config, &inputs)?;
    let uid = Uid::effective().as_raw();
    let dir = match &args.runtime {
        Some(dir) => dir.clone(),
        None => wk_config::runtime_dir(&loaded_config.config, env, uid, ensure_writable)?,
    };
    Ok((loaded_config, dir))
}

/// Creates the folder if it is missing, and returns whether it is writable.
fn ensure_writable(base: &Path) -> bool {
    fs::create_dir_all(base).is_ok() && nix::unistd::access(base, nix::unistd::AccessFlags::W_OK).is_ok()
}

/// Takes the descriptor with this name, or else the listener on this port. A socket unit has one name for all its
/// listeners.
fn take_passed_listener(passed_fds: &mut NamedFds, name: &str, port: Option<u16>) -> Option<OwnedFd> {
    let name = match (passed_fds.contains(name), port) {
        (true, _) => name.to_owned(),
        (false, port) => passed_fds.listening_on(port?)?,
    };
    passed_fds.take(&name)
}

/// Adds numbers to repeated names, because each descriptor needs its own name.
fn make_names_unique(names: &str) -> String {
    let mut seen: Vec<String> = Vec::new();
    for name in names.split(':') {
        let repeats = seen.iter().filter(|s| s.split('#').next() == Some(name)).count();
        seen.push(if repeats == 0 { name.to_owned() } else { format!("{name}#{repeats}") });
    }
    seen.join(":")
}

fn create_private_dir(dir: &Path) -> Result<(), LaunchError> {
    let result = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    result.map_err(|source| LaunchError::Io { action: "create", path: dir.to_owned(), source })
}

fn parse_instance(text: &str) -> Option<(InstanceName, u64, Incarnation)> {
    let mut parts = text.split('/');
    let instance = parts.next()?;
    let generation = parts.next()?;
    let nonce = parts.next()?;
    let incarnation = Incarnation::from_str_radix(nonce, 16).ok().filter(|n| *n != 0)?;
    if !instance.contains('@') || parts.next().is_some() {
        return None;
    }
    Some((instance.parse().ok()?, generation.parse().ok()?, incarnation))
}

/// Parses `WK_SLOTS`: a list of slots (`0,1,2`), or their number (`3`: 0 to 2). The slot of this process is always
/// included.
fn parse_slots(text: &str, own_slot: u16) -> Vec<u16> {
    let mut slots: Vec<u16> = match text.parse::<u16>() {
        Ok(count) => (0..count).collect(),
        Err(_) => text.split([',', ' ']).filter_map(|s| s.parse().ok()).collect(),
    };
    if !slots.contains(&own_slot) {
        slots.push(own_slot);
        slots.sort_unstable();
    }
    slots
}

/// Returns a random number from the seed of the standard hasher. It is never 0.
fn random_nonzero() -> u64 {
    use std::hash::{BuildHasher, Hasher, RandomState};
    RandomState::new().build_hasher().finish() | 1
}

#[cfg(test)]
mod tests {
    use wk_testkit::reload::assert_readers_declared;

    use super::*;

    #[test]
    fn parses_instance_variable() {
        let (name, generation, nonce) = parse_instance("worker.user@3/7/00000000000000ff").unwrap();
        assert_eq!((name.to_string().as_str(), generation, nonce), ("worker.user@3", 7, 255));
        for bad in [
            "",
            "worker.user/1/ff",
            "worker.user@0/1",
            "worker.user@0/1/0",
            "x@0/1/1",
            "gateway@0/1/1/1",
            "gateway@0/x/1",
        ] {
            assert!(parse_instance(bad).is_none(), "{bad}");
        }
    }

    #[test]
    fn parses_slots_as_count_or_list() {
        assert_eq!(parse_slots("3", 0), [0, 1, 2]);
        assert_eq!(parse_slots("0,2", 2), [0, 2]);
        assert_eq!(parse_slots("", 4), [4]);
    }

    #[test]
    fn standalone_launch_creates_its_sockets() {
        let dir = tempfile::tempdir().unwrap();
        let instance = InstanceName { daemon: Daemon::PluginHost, slot: 0 };
        let mut launch = Launch::in_dir(instance, Arc::new(Config::default()), dir.path()).unwrap();
        assert!(launch.fds.take("health").is_some());
        assert!(launch.fds.take("link").is_some());
        assert!(dir.path().join("h/plugin-host@0.0.sock").exists());
        assert!(launch.identity().starts_with("plugin-host@0/0/"));
    }

    #[test]
    fn socket_unit_listeners_are_matched_by_port() {
        assert_eq!(make_names_unique("public:public:x:public"), "public:public#1:x:public#2");
        assert_eq!(make_names_unique(""), "");
        let listeners = [TcpListener::bind("127.0.0.1:0").unwrap(), TcpListener::bind("[::1]:0").unwrap()];
        let ports = listeners.each_ref().map(|l| l.local_addr().unwrap().port());
        let mut passed_fds = NamedFds::default();
        for (name, listener) in ["public", "public#1"].into_iter().zip(listeners) {
            passed_fds.insert(name, listener);
        }
        let listener_fd = take_passed_listener(&mut passed_fds, "ws", Some(ports[1])).unwrap();
        assert_eq!(TcpListener::from(listener_fd).local_addr().unwrap().port(), ports[1]);
        assert!(take_passed_listener(&mut passed_fds, "wss", None).is_none());
        assert!(take_passed_listener(&mut passed_fds, "public", Some(1)).is_some(), "the descriptor is found by name");
    }

    #[test]
    fn rejects_launch_as_another_daemon() {
        let env = Env::from_pairs([("WK_INSTANCE", "gateway@0/1/1")]);
        let err = Launch::from_env(Daemon::Api, &Args::default(), &env).unwrap_err();
        assert_eq!(err.exit_code(), Exit::Usage);
    }

    #[test]
    fn reload_reaches_every_key_that_is_read() {
        for daemon in Daemon::ALL {
            assert_readers_declared(daemon, |file| {
                let timeouts = (stop_timeout(file, daemon), hard_stop_timeout(file, daemon));
                format!("{:?}", (timeouts, file.log_filter(), file.trace.messages, file.data_path(), &file.cluster))
            });
        }
    }
}
