//! Settings that the supervisor takes from the configuration of the node.

mod exposure;
mod running_node;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use wk_config::{
    ConfigError, Env, JsonError, LoadedConfig, ProtectionRecord, ProtectionSettings, RuntimeError, Source,
};
use wk_ctl::config_loading::{EnvFileProblem, Loaded, absolute, is_usable_base, short_hash};
use wk_ctl::programs::{ProgramLocation, invoked_path};
use wk_tls::{CertFiles, CertProblem};
use wk_types::{Daemon, Pool};

pub use wk_ctl::config_loading::ConfigSource;

use crate::config_diff::fingerprints;
use crate::limits::FIRST_START_TIMEOUT_MAX;
use crate::os::cgroup::CgroupMode;
use crate::roles::{AccessPolicy, Role};
use crate::spec::NodeSpec;

/// A TCP listener of a daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PublicAddr {
    /// The daemon that accepts on it.
    pub daemon: Daemon,
    /// Name of the descriptor that is passed to the daemon.
    pub name: &'static str,
    /// Label shown to users.
    pub label: &'static str,
    /// Key in the configuration.
    pub key: &'static str,
    pub addr: SocketAddr,
}

impl PublicAddr {
    /// Labels of the listeners that need a certificate.
    pub const TLS_LABELS: [&'static str; 4] = ["wss", "tls", "https", "clients-tls"];

    /// Whether clients use TLS on this listener.
    pub fn has_tls(&self) -> bool {
        Self::TLS_LABELS.contains(&self.label)
    }
}

/// Configuration of this node, as the running supervisor uses it.
#[derive(Debug, Clone)]
pub struct Config {
    /// All keys, parsed.
    pub settings: wk_config::Config,
    /// All keys as JSON for the daemons, secrets included.
    pub json: String,
    /// Keys whose new values only take effect at the next start of the supervisor.
    pub pending_keys: Vec<String>,
    /// Source of each key that was set ([`wk_config::LoadedConfig::sources`]). Empty if the file was invalid and an
    /// older configuration is in use.
    pub key_sources: BTreeMap<String, Source>,
    /// The part of the configuration that the record in the data folder checks.
    pub protection_settings: ProtectionSettings,
    /// Values of keys from sources of lower priority ([`wk_config::LoadedConfig::overridden`]).
    pub overridden: BTreeMap<String, String>,
    /// First hexadecimal digits of the configuration's hash, shown in status.
    pub hash: String,
    /// Fingerprint of all keys that a daemon reads, for each daemon.
    pub fingerprints: BTreeMap<Daemon, u64>,
    /// Earlier settings with which processes may still run, by daemon and fingerprint.
    pub earlier_settings: BTreeMap<(Daemon, u64), Arc<wk_config::Config>>,
    /// One-byte hashes of the settings that must be equal on all nodes of a cluster
    /// ([`LoadedConfig::fingerprints`]).
    pub shared_settings_hash: Vec<u8>,
    /// See [`ProtectionRecord::enforced_expire`].
    enforced_expire: bool,
    pub data_dir: PathBuf,
    pub logs_dir: PathBuf,
    pub runtime_dir: PathBuf,
    pub programs: ProgramLocation,
    /// Listeners that the supervisor opens for the daemons.
    pub public_addrs: Vec<PublicAddr>,
    /// Port for other nodes, which the cluster daemon opens itself. `None`: the node is alone.
    pub peer_addr: Option<PublicAddr>,
    /// Daemons with their requirements and deadlines.
    pub spec: NodeSpec,
    /// Slots of each daemon.
    pub slots: BTreeMap<Daemon, u16>,
    /// Choice of control groups for the daemons.
    pub cgroup: CgroupMode,
    /// Folder of the raft log. It is in the data folder, unless `storage.raftDir` is set.
    pub raft_dir: PathBuf,
    /// Folders that plugins and their host write, each with the key that sets its location.
    pub plugin_dirs: [(&'static str, PathBuf); 3],
    /// Folder of the plugin socket, if it is configured with a folder. Other programs may use that folder too, as with
    /// `/tmp`.
    pub plugin_socket_dir: Option<PathBuf>,
    /// Environment given to the daemons.
    pub child_env: Vec<(String, String)>,
    /// If the file was refused and an older configuration is in use: the reason, and what to do.
    pub refusal_reason: Option<String>,
    /// Warnings, to be shown once.
    pub warnings: Vec<String>,
    pub env_file_problems: Vec<EnvFileProblem>,
    /// Actions that each user may do on the control socket.
    pub access_policy: AccessPolicy,
    /// Sources of this configuration, for a reload.
    pub source: ConfigSource,
    /// Environment of the start, with later changes in the files of variables.
    pub env: Env,
}

/// The configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// All problems in the file, the environment or flags.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// There is no usable folder for sockets.
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    /// A group named by `supervisor.*Group` does not exist.
    #[error("{key} = {group:?}: there is no such group")]
    UnknownGroup {
        /// Configuration key that names the group.
        key: &'static str,
        group: String,
    },
    /// The keys are valid, but do not fit the data or this machine. Each text has its advice.
    #[error("{}", .0.join("\n"))]
    Refused(Vec<String>),
    /// The file has no keys any more, as after a failed save. Using defaults for all keys would start a different node.
    #[error("{} has lost all of its keys, perhaps because saving it failed: write them again", .0.display())]
    EmptyFile(PathBuf),
    /// The new configuration gives more access, and a variable that would restrict it may be missing.
    #[error(
        "{problem}. Without that, the new configuration would {change}. Correct it, or let systemd read the file: \
         `systemctl restart wukongim`"
    )]
    IncompleteVariables {
        problem: EnvFileProblem,
        /// For example "open httpAddr = 0.0.0.0:5001".
        change: String,
    },
    /// The configuration that an earlier supervisor has left cannot be read.
    #[error("read the configuration that is in use")]
    SavedConfig(#[from] JsonError),
    /// The path of this program is unknown, so the binaries of the daemons cannot be found.
    #[error("find the folder of the binaries")]
    BinDir(#[source] std::io::Error),
}

/// Variables that every daemon inherits; all others are cleared.
const INHERITED_ENV_VARS: [&str; 21] = [
    "PATH",
    "HOME",
    "LANG",
    "LC_ALL",
    "TZ",
    "TMPDIR",
    "RUST_BACKTRACE",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "WK_LOG",
    "WK_LOG_FORMAT",
    "WK_FAULTS",
    // Read by daemons in mode `test` only.
    "WK_FAULT_ABORT_PAYLOAD",
    "WK_FAULT_BUG",
    "WK_FAULT_WRITE_DELAY_MS",
    "WK_FAULT_RAISE_AFTER_MS",
    "WK_FAULT_RETENTION_HOUR_MS",
    "WK_FAULT_STABLE_AFTER_MS",
    "WK_FAULT_LOG_BUFFER_BYTES",
    "WK_FAULT_REEXEC",
    "WK_FAULT_REQUESTS",
];

/// Folder of the plugin socket, if it is configured with a folder.
fn plugin_socket_dir(config: &wk_config::Config) -> Option<PathBuf> {
    let dir = Path::new(&config.plugin.socket_path).parent()?;
    if dir.as_os_str().is_empty() { None } else { Some(dir.to_path_buf()) }
}

impl Config {
    /// Reads file, environment and flags once.
    pub fn load(source: &ConfigSource, env: &Env) -> Result<Self, LoadError> {
        Self::load_as_user(source, env, rustix::process::geteuid().as_raw(), is_usable_base, &[])
    }

    /// Reads the configuration as user `uid` would see it, and ignores the keys in `ignored_keys`. `is_usable` returns
    /// whether that user can create the runtime folder in a given parent folder.
    pub fn load_as_user(
        source: &ConfigSource,
        env: &Env,
        uid: u32,
        is_usable: impl Fn(&Path) -> bool,
        ignored_keys: &[String],
    ) -> Result<Self, LoadError> {
        let Loaded { values, source, env, env_file_problems } = source.load(env, ignored_keys)?;
        Ok(Self { env_file_problems, ..Self::build(&source, &env, values, uid, is_usable)? })
    }

    fn build(
        source: &ConfigSource,
        env: &Env,
        loaded_config: LoadedConfig,
        uid: u32,
        is_usable: impl Fn(&Path) -> bool,
    ) -> Result<Self, LoadError> {
        let protection_settings = loaded_config.protection_settings();
        let shared_settings_hash = loaded_config.fingerprints();
        let enforced_expire = loaded_config.enforced_expire();
        let json = loaded_config.json_for_daemons(enforced_expire);
        let LoadedConfig { config, warnings, sources, overridden, .. } = loaded_config;
        let runtime_dir = wk_config::runtime_dir(&config, env, uid, is_usable)?;
        let programs = match env.get("WK_BIN_DIR") {
            // Resolve the path against the working folder of this process, because daemons run in another one.
            Some(dir) => ProgramLocation::Dir(absolute(Path::new(dir)).into()),
            None => ProgramLocation::SiblingOf(invoked_path().map_err(LoadError::BinDir)?.into()),
        };
        Ok(Self {
            hash: short_hash(&config.to_json()),
            fingerprints: fingerprints(&config),
            shared_settings_hash,
            data_dir: config.data_path(),
            logs_dir: config.logs_path(),
            runtime_dir,
            programs,
            public_addrs: public_addrs(&config),
            peer_addr: peer_addr(&config.cluster),
            spec: node_spec(&config),
            slots: slots(&config),
            cgroup: CgroupMode::parse(&config.supervisor.cgroup),
            raft_dir: config.raft_path(),
            plugin_dirs: [
                ("dataDir", config.data_path().join("plugin-host")),
                ("plugin.dir", config.plugins_path()),
                ("plugin.sandboxDir", config.plugin_data_path()),
            ],
            plugin_socket_dir: plugin_socket_dir(&config),
            child_env: env
                .iter()
                .filter(|(k, _)| INHERITED_ENV_VARS.contains(k))
                .map(|(k, v)| (k.to_owned(), v.to_owned()))
                .collect(),
            warnings,
            env_file_problems: Vec::new(),
            earlier_settings: BTreeMap::new(),
            pending_keys: Vec::new(),
            key_sources: sources,
            protection_settings,
            enforced_expire,
            overridden,
            refusal_reason: None,
            access_policy: access_policy(&config.supervisor, uid)?,
            source: source.clone(),
            env: env.clone(),
            json,
            settings: config,
        })
    }

    /// Id of this node. 0: it is `auto`, and the cluster has not assigned it yet.
    pub fn node_id(&self) -> u16 {
        self.settings.current_node_id(&self.runtime_dir).unwrap_or(0)
    }

    /// Absolute path of the configuration file, for operators. Empty: there is none.
    pub(crate) fn file_path(&self) -> String {
        self.source.file.as_deref().map(absolute).unwrap_or_default()
    }

    /// Reads the configuration again, from the same sources.
    pub(crate) fn read_again(&self) -> Result<Self, LoadError> {
        let mut config = Self::load(&self.source, &self.env)?;
        // A file that had no keys cannot have lost any. The settings differ then because a file with a secret changed.
        if self.key_sources.is_empty() || self.has_keys_from_file() {
            config = config.reject_if_emptied(&self.settings)?;
        }
        exposure::reject_if_incomplete(&self.settings, &config)?;
        config.warnings.extend(config.certificate_warning());
        config.warnings.extend(config.source_warnings(&self.env));
        Ok(config)
    }

    /// Says which parts of the sources a reload does not apply. `previous_env`: environment before the reload.
    fn source_warnings(&self, previous_env: &Env) -> Vec<String> {
        let mut warnings = Vec::new();
        for problem in &self.env_file_problems {
            warnings.push(match problem {
                EnvFileProblem::Unreadable { .. } => format!("{problem}; the variables of the start stay in use"),
                EnvFileProblem::InvalidName { .. } => problem.to_string(),
            });
        }
        let names: BTreeSet<&str> = self.env.iter().chain(previous_env.iter()).map(|(name, _)| name).collect();
        for name in names {
            if self.env.get(name) != previous_env.get(name) && !self.env.is_key_variable(name) {
                warnings.push(format!(
                    "{name} is not a configuration key, so its change needs `systemctl restart wukongim`"
                ));
            }
        }
        for key in self.settings.to_map().into_keys() {
            if let Some(overridden) = self.overridden.get(&key.to_ascii_lowercase()) {
                // Only the place, because a URL may contain a password.
                let place = overridden.split(" says ").next().unwrap_or_default();
                warnings.push(format!("{key} of {place} has no effect: {} overrides it", self.source_of(&key)));
            }
        }
        warnings
    }

    /// Where the value of a key comes from. Empty: it is not set, or that is unknown.
    pub(crate) fn source_of(&self, key: &str) -> String {
        let Some(source) = self.key_sources.get(&key.to_ascii_lowercase()) else { return String::new() };
        if let Source::Env(name) = source
            && let Some(file) = self.source.env_files.file_of(name)
        {
            return format!("{name} in {}", file.display());
        }
        source.to_string()
    }

    /// Checks the configuration that a reexec has loaded against the one in use.
    pub fn check_reexec(self, running: &wk_config::Config) -> Result<Self, LoadError> {
        exposure::reject_if_incomplete(running, &self)?;
        self.reject_if_emptied(running)
    }

    /// Returns [`LoadError::EmptyFile`] if the file has no keys left and the configuration differs from `previous`.
    fn reject_if_emptied(self, previous: &wk_config::Config) -> Result<Self, LoadError> {
        match &self.source.file {
            Some(file) if !self.has_keys_from_file() && self.settings != *previous => {
                Err(LoadError::EmptyFile(file.clone()))
            }
            _ => Ok(self),
        }
    }

    fn has_keys_from_file(&self) -> bool {
        self.key_sources.values().any(|source| matches!(source, Source::File(_)))
    }

    /// Files of the certificate. `None`: no listener needs one.
    pub(crate) fn cert_files(&self) -> Option<CertFiles> {
        let (certificate, key) = self.settings.tls_files();
        let is_needed = self.public_addrs.iter().any(PublicAddr::has_tls) && !certificate.as_os_str().is_empty();
        if is_needed { Some(CertFiles { certificate, key }) } else { None }
    }

    /// Notice about the certificate that the daemons will read at a reload.
    fn certificate_warning(&self) -> Option<String> {
        let cert_problem = CertProblem::check_files(&self.cert_files()?, wk_os::clock::unix_s())?;
        Some(format!(
            "{}{cert_problem}",
            if cert_problem.is_serving { "" } else { "the certificate is refused, the previous one stays in use: " }
        ))
    }

    /// Records the protections of this validated configuration in the data folder. A failure is only a warning, because
    /// a node also runs on a full disk.
    pub(crate) fn record_protections(&self) -> Result<(), String> {
        let record =
            ProtectionRecord { enforced_expire: self.enforced_expire, ..ProtectionRecord::for_config(&self.settings) };
        record.write(&self.data_dir).map_err(|err| format!("the protections of the data were not recorded: {err}"))
    }

    /// Records why the file was refused, for the status.
    pub fn record_refusal(&mut self, reason: &str) {
        let reason = reason.split_whitespace().collect::<Vec<_>>().join(" ");
        self.refusal_reason =
            Some(format!("{reason}; the previous configuration stays in use; correct it, then `wkctl reload`"));
    }

    /// Listeners without which the node cannot start.
    pub fn required_addrs(&self) -> impl Iterator<Item = &PublicAddr> {
        self.public_addrs.iter().chain(&self.peer_addr)
    }

    /// Path of a daemon's program.
    pub fn program_path(&self, daemon: Daemon) -> PathBuf {
        self.spec.daemons.get(&daemon).map_or_else(PathBuf::new, |s| self.programs.path(s.binary))
    }

    /// File with the times of the last starts.
    pub fn start_history_path(&self) -> PathBuf {
        self.data_dir.join("supervisor").join("starts.json")
    }

    /// Paths of the health socket and the link socket of a generation.
    pub fn socket_paths(&self, name: wk_types::InstanceName, generation: u64) -> (PathBuf, PathBuf) {
        socket_paths(&self.runtime_dir, name, generation)
    }

    /// Path of the socket through which a generation receives another log file.
    pub fn log_socket_path(&self, name: wk_types::InstanceName, generation: u64) -> PathBuf {
        self.runtime_dir.join("h").join(format!("{name}.{generation}.log"))
    }

    pub fn supervisor_log_path(&self) -> PathBuf {
        self.logs_dir.join("supervisor.log")
    }

    pub fn log_path(&self, name: wk_types::InstanceName) -> PathBuf {
        self.logs_dir.join(format!("{name}.log"))
    }
}

/// See [`Config::socket_paths`].
pub(crate) fn socket_paths(runtime_dir: &Path, name: wk_types::InstanceName, generation: u64) -> (PathBuf, PathBuf) {
    let file = format!("{name}.{generation}.sock");
    (runtime_dir.join("h").join(&file), runtime_dir.join("s").join(&file))
}

/// Whether a child may have this many open files. Only the kernel knows which process may raise its hard limit, so this
/// tries it and restores the old limit.
pub fn can_open_files(files: u64) -> bool {
    let old = getrlimit(Resource::Nofile);
    if old.maximum.is_none_or(|max| files <= max) {
        return true;
    }
    let raised = Rlimit { maximum: Some(files), ..old };
    setrlimit(Resource::Nofile, raised).is_ok() && setrlimit(Resource::Nofile, old).is_ok()
}

fn public_addrs(config: &wk_config::Config) -> Vec<PublicAddr> {
    let mut list = vec![
        PublicAddr { daemon: Daemon::Gateway, name: "tcp", label: "tcp", key: "addr", addr: config.addr.0 },
        PublicAddr { daemon: Daemon::Gateway, name: "ws", label: "ws", key: "wsAddr", addr: config.ws_addr.0 },
        PublicAddr { daemon: Daemon::Api, name: "http", label: "api", key: "httpAddr", addr: config.http_addr.0 },
    ];
    for (key, addr) in config.tls_listeners() {
        let (daemon, name, label) = match key {
            "httpsAddr" => (Daemon::Api, "https", "https"),
            "clients.addr" => (Daemon::Api, "clients", "clients-tls"),
            "tlsAddr" => (Daemon::Gateway, "tls", "tls"),
            _ => (Daemon::Gateway, "wss", "wss"),
        };
        list.push(PublicAddr { daemon, name, label, key, addr: addr.0 });
    }
    if let Some(addr) = config.clients_addr()
        && !config.clients.tls
    {
        list.push(PublicAddr {
            daemon: Daemon::Api,
            name: "clients",
            label: "clients",
            key: "clients.addr",
            addr: addr.0,
        });
    }
    if config.manager.on {
        list.push(PublicAddr {
            daemon: Daemon::Api,
            name: "manager",
            label: "manager",
            key: "manager.addr",
            addr: config.manager.addr.0,
        });
    }
    list
}

fn peer_addr(cluster: &wk_config::Cluster) -> Option<PublicAddr> {
    if !cluster.is_multi_node() {
        return None;
    }
    Some(PublicAddr {
        daemon: Daemon::Cluster,
        name: "peer",
        label: "cluster",
        key: "cluster.addr",
        addr: cluster.addr.0,
    })
}

fn access_policy(config: &wk_config::Supervisor, uid: u32) -> Result<AccessPolicy, LoadError> {
    let keys = [
        (Role::Admin, "supervisor.adminGroup", &config.admin_group),
        (Role::Operator, "supervisor.operatorGroup", &config.operator_group),
        (Role::Viewer, "supervisor.viewerGroup", &config.viewer_group),
    ];
    // Skip groups without a name: a lookup loads the libraries of the machine's name service.
    let groups = keys.into_iter().filter(|(_, _, name)| !name.is_empty()).map(|(role, key, name)| {
        let group = nix::unistd::Group::from_name(name).ok().flatten();
        group
            .map(|group| (role, group.gid.as_raw(), name.clone()))
            .ok_or_else(|| LoadError::UnknownGroup { key, group: name.clone() })
    });
    Ok(AccessPolicy { uid, groups: groups.collect::<Result<_, _>>()? })
}

pub(crate) fn node_spec(config: &wk_config::Config) -> NodeSpec {
    let mut spec = NodeSpec::standard(config.supervisor.start_timeout);
    spec.start_parallelism = NonZeroU16::new(config.supervisor.start_parallelism);
    if config.workers.one_process {
        spec = spec.with_single_worker_process();
    }
    for pool in Pool::ALL {
        // Pools in one process move in turn, so an automatic scale could not be undone at once.
        if let Some(max) = config.workers.max(pool)
            && !config.workers.one_process
        {
            spec.pool_maxima.insert(Daemon::Worker(pool), max);
        }
    }
    spec.fallback = config.supervisor.fallback;
    spec.stop_timeout = config.supervisor.stop_timeout;
    for (daemon, daemon_spec) in &mut spec.daemons {
        let policy = config.supervisor.daemons.policy(*daemon);
        daemon_spec.start_timeout = policy.start_timeout.unwrap_or(daemon_spec.start_timeout);
        daemon_spec.term_deadline = policy.stop_timeout.unwrap_or(daemon_spec.term_deadline);
        daemon_spec.start_timeout_max = policy.start_timeout_max.unwrap_or(daemon_spec.start_timeout_max);
        daemon_spec.hard_stop_timeout = policy.hard_stop_timeout.or(daemon_spec.hard_stop_timeout);
        daemon_spec.policy = policy.clone();
    }
    if let Some(cluster) = spec.daemons.get_mut(&Daemon::Cluster)
        && wk_ctl::awaits_first_start(&config.data_path())
    {
        cluster.start_timeout_max = cluster.start_timeout_max.max(FIRST_START_TIMEOUT_MAX);
    }
    spec
}

fn slots(config: &wk_config::Config) -> BTreeMap<Daemon, u16> {
    let workers = &config.workers;
    let mut slots: BTreeMap<Daemon, u16> = Daemon::ALL.into_iter().map(|d| (d, 1)).collect();
    slots.extend([
        (Daemon::Worker(Pool::User), workers.user.0),
        (Daemon::Worker(Pool::Channel), workers.channel.0),
        (Daemon::Worker(Pool::Push), workers.push.0),
    ]);
    slots
}

#[cfg(test)]
mod tests {
    use wk_config::{Inputs, KeepZero};

    use super::*;

    #[test]
    fn backoff_and_liveness_are_per_daemon() {
        let text = "supervisor: {daemons: {api: {backoff: {base: 1s, factor: 3, cap: 2s, jitter: 0, resetAfter: 5s}, \
                    liveness: {period: 4s, timeout: 1s, failures: 7}}}}";
        let loaded = wk_config::load(&Inputs { file: Some(("w.yaml", text)), ..Inputs::default() }).unwrap();
        let spec = node_spec(&loaded.config);
        let secs = std::time::Duration::from_secs;
        let api = spec.policy(Daemon::Api);
        assert_eq!((api.backoff.cap, api.liveness.failures), (KeepZero(secs(2)), KeepZero(7)));
        assert_eq!(spec.policy(Daemon::Gateway), wk_config::DaemonPolicy::default());
    }

    #[test]
    fn first_start_after_restore_gets_long_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let text = format!("dataDir: {}", dir.path().display());
        let loaded = wk_config::load(&Inputs { file: Some(("w.yaml", &text)), ..Inputs::default() }).unwrap();
        let max = || node_spec(&loaded.config).daemons[&Daemon::Cluster].start_timeout_max;
        assert_eq!(max(), crate::limits::START_TIMEOUT_MAX);
        std::fs::create_dir(dir.path().join("cluster")).unwrap();
        std::fs::write(dir.path().join("cluster/restored"), "{}").unwrap();
        assert_eq!(max(), FIRST_START_TIMEOUT_MAX);
    }
}
