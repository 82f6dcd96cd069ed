//! Folders and addresses that depend on other keys.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use wk_types::limits::REACTOR_BUFFER_BYTES_MAX;

use crate::env::Env;
use crate::load::KeySources;
use crate::problem::Source;
use crate::schema::{Config, Mode};
use crate::value::{ListenAddr, LogLevel};

/// Sets the values that depend on other keys or on the machine: folders, and which machines can reach the API by
/// default. `is_from_original` is true when the file has keys that only the original uses.
pub(crate) fn resolve(
    config: &mut Config,
    env: &Env,
    sources: &KeySources,
    is_from_original: bool,
    warnings: &mut Vec<String>,
) {
    let home = Path::new(env.get("HOME").filter(|h| h.starts_with('/')).unwrap_or("/var/lib"));
    for (key, path) in path_keys(config) {
        let Some(absolute) = absolute_path(path, home, env.working_dir()) else { continue };
        // A systemd service runs in `/`, so a relative path probably does not mean what the user intended.
        if !path.starts_with('~') && env.working_dir() == Some(Path::new("/")) {
            warnings.push(format!(
                "{key} = {path:?} means {absolute}, as the node is started in /: write the absolute path"
            ));
        }
        *path = absolute;
    }
    if let Some(logs) = absolute_path(&config.logger.dir, home, None) {
        config.logger.dir = logs;
    }
    let is_old_example = has_example_demo(config, sources);
    resolve_access(config, sources, warnings);
    if (is_from_original || is_old_example) && !sources.contains_key("httpaddr") {
        warnings.extend(config.local_api_warning());
    }
}

/// COMPAT: the first release had no demo, but its example file set `demo.on` and `demo.addr` to these values, like that
/// of the original. If a file still has them, they count as not set.
fn has_example_demo(config: &Config, sources: &KeySources) -> bool {
    let is_example_demo = config.demo.on && config.demo.addr == ListenAddr::any(5172);
    let is_in_file = |key: &str| matches!(sources.get(key), Some(Source::File(_)));
    is_example_demo && is_in_file("demo.on") && is_in_file("demo.addr") && !sources.contains_key("demo.kill")
}

/// Sets the defaults that decide who reaches the node (docs/reference/configuration.md §3).
fn resolve_access(config: &mut Config, sources: &KeySources, warnings: &mut Vec<String>) {
    let is_public = !config.https_only && !config.manager_token.is_empty();
    for (key, addr) in [("httpaddr", &mut config.http_addr), ("manager.addr", &mut config.manager.addr)] {
        if is_public && !sources.contains_key(key) {
            *addr = ListenAddr::any(addr.port());
        }
    }
    let is_old_example = has_example_demo(config, sources);
    if is_old_example {
        config.demo.addr = ListenAddr::local(5172);
        warnings.push(
            "the chat demo is closed to other machines, because its settings come from an old example: demo.kill: \
             false opens it"
                .into(),
        );
    }
    // The demo gives tokens to anonymous visitors.
    if config.mode == Mode::Release && (is_old_example || !sources.contains_key("demo.on")) {
        config.demo.on = false;
    }
    // UNTIL 0.9: with an empty list, a gateway of 0.7 trusts every proxy.
    if config.proxy_protocol.trusted.is_empty() {
        config.proxy_protocol.trusted = vec!["127.0.0.0/8".into(), "::1".into()];
    }
}

/// Returns the absolute path for a folder. `None`: it is already absolute, or its base is unknown.
fn absolute_path(raw_path: &str, home: &Path, working_dir: Option<&Path>) -> Option<String> {
    let path = Path::new(raw_path);
    let absolute = match path.strip_prefix("~") {
        Ok(rest) => home.join(rest),
        Err(_) if raw_path.is_empty() || path.is_absolute() => return None,
        Err(_) => working_dir?.join(path),
    };
    // Removes the dot of `./data`.
    Some(absolute.components().collect::<PathBuf>().display().to_string())
}

/// Keys whose paths are relative to the folder in which the node was started. `logger.dir` is not included, because it
/// is relative to `rootDir`.
fn path_keys(config: &mut Config) -> [(&'static str, &mut String); 11] {
    [
        ("rootDir", &mut config.root_dir),
        ("dataDir", &mut config.data_dir),
        ("storage.raftDir", &mut config.storage.raft_dir),
        ("supervisor.runtimeDir", &mut config.supervisor.runtime_dir),
        ("plugin.dir", &mut config.plugin.dir),
        ("plugin.sandboxDir", &mut config.plugin.sandbox_dir),
        ("plugin.socketPath", &mut config.plugin.socket_path),
        ("tls.certFile", &mut config.tls.cert_file),
        ("tls.keyFile", &mut config.tls.key_file),
        ("wssConfig.certFile", &mut config.wss_config.cert_file),
        ("wssConfig.keyFile", &mut config.wss_config.key_file),
    ]
}

impl Config {
    /// Returns a warning if only this machine can reach the HTTP API. It is meant for users of the original, whose API
    /// is open to all machines.
    pub fn local_api_warning(&self) -> Option<String> {
        if !self.http_addr.0.ip().is_loopback() {
            return None;
        }
        Some(format!(
            "the HTTP API answers this machine only (httpAddr is {}), unlike the original: set managerToken and send \
             it from your backend, or set httpAddr: 0.0.0.0:{}",
            self.http_addr,
            self.http_addr.port()
        ))
    }

    /// Base folder.
    pub fn root_path(&self) -> PathBuf {
        PathBuf::from(&self.root_dir)
    }

    /// Data folder: `dataDir`, else `<rootDir>/data`.
    pub fn data_path(&self) -> PathBuf {
        if self.data_dir.is_empty() { self.root_path().join("data") } else { PathBuf::from(&self.data_dir) }
    }

    /// Folder of the raft log.
    pub fn raft_path(&self) -> PathBuf {
        if self.storage.raft_dir.is_empty() {
            self.data_path().join("raft")
        } else {
            PathBuf::from(&self.storage.raft_dir)
        }
    }

    /// Log folder: `logger.dir`, relative to `rootDir` unless it is absolute.
    pub fn logs_path(&self) -> PathBuf {
        self.root_path().join(Path::new(&self.logger.dir))
    }

    /// Folder with the programs of the plugins.
    pub fn plugins_path(&self) -> PathBuf {
        if self.plugin.dir.is_empty() { self.root_path().join("plugins") } else { PathBuf::from(&self.plugin.dir) }
    }

    /// Folder with a data folder for each plugin.
    pub fn plugin_data_path(&self) -> PathBuf {
        if self.plugin.sandbox_dir.is_empty() {
            self.plugins_path().join("plugindata")
        } else {
            PathBuf::from(&self.plugin.sandbox_dir)
        }
    }

    /// Initial log filter, from `logger.level` or else from the mode.
    pub fn log_filter(&self) -> &'static str {
        match (self.logger.level, self.mode) {
            (LogLevel::Debug, _) | (LogLevel::Auto, Mode::Debug | Mode::Test) => {
                "debug,h2=info,hyper=info,hyper_util=info,tower=info,tonic=info,openraft=error"
            }
            (LogLevel::Warn, _) => "warn",
            (LogLevel::Error, _) => "error",
            _ => "info,openraft=error",
        }
    }

    /// Number of sub reactors of a gateway that may use `cores` cores and `memory_bytes` (`None`: unknown). By default,
    /// their buffers take at most an eighth of that memory.
    pub fn sub_reactors(&self, cores: usize, memory_bytes: Option<u64>) -> usize {
        if self.gateway.sub_reactors > 0 {
            return usize::from(self.gateway.sub_reactors);
        }
        let budget_bytes = memory_bytes.unwrap_or(u64::MAX) / 8;
        let by_memory = usize::try_from(budget_bytes / REACTOR_BUFFER_BYTES_MAX).unwrap_or(usize::MAX);
        (cores / 2).min(by_memory).max(1)
    }

    /// Number of threads for the raft groups on a machine with `cores` cores. The raft groups need a quarter of the CPU
    /// time of the node. With fewer than four cores, more threads would not help.
    pub fn raft_group_threads(&self, cores: usize) -> usize {
        match (self.cluster.threads, cores) {
            (0, ..=3) => 1,
            (0, cores) => (cores / 4).clamp(2, 64),
            (n, _) => usize::from(n),
        }
    }

    /// Returns the addresses advertised to clients, in this order: TCP, WebSocket, WebSocket with TLS, TCP with TLS.
    /// Empty: the listener is off.
    #[must_use]
    pub fn advertised_addrs(&self, machine_ip: IpAddr) -> [String; 4] {
        let host_ip = |addr: Option<ListenAddr>| addr.map_or(machine_ip, |addr| addr.connect_ip(machine_ip));
        [
            self.external_tcp_addr(host_ip(Some(self.addr))),
            self.external_ws_addr(host_ip(Some(self.ws_addr))),
            self.external_wss_addr(host_ip(self.wss_addr)),
            self.external_tls_addr(host_ip(self.tls_addr)),
        ]
    }

    /// TCP address for clients, returned by `/route`. `machine_ip` is used when `external.ip` is empty.
    pub fn external_tcp_addr(&self, machine_ip: IpAddr) -> String {
        non_empty_or(&self.external.tcp_addr, || format!("{}:{}", self.external_ip(machine_ip), self.addr.port()))
    }

    /// WebSocket address for clients, returned by `/route`.
    pub fn external_ws_addr(&self, machine_ip: IpAddr) -> String {
        non_empty_or(&self.external.ws_addr, || {
            format!("ws://{}:{}", self.external_ip(machine_ip), self.ws_addr.port())
        })
    }

    /// WebSocket address with TLS for clients, returned by `/route`. Empty when `wssAddr` is off.
    pub fn external_wss_addr(&self, machine_ip: IpAddr) -> String {
        non_empty_or(&self.external.wss_addr, || match self.wss_addr {
            Some(addr) => format!("wss://{}:{}", self.external_ip(machine_ip), addr.port()),
            None => String::new(),
        })
    }

    /// TCP address with TLS for clients, returned by `/route`. Empty when `tlsAddr` is off.
    pub fn external_tls_addr(&self, machine_ip: IpAddr) -> String {
        non_empty_or(&self.external.tls_addr, || match self.tls_addr {
            Some(addr) => format!("{}:{}", self.external_ip(machine_ip), addr.port()),
            None => String::new(),
        })
    }

    /// Returns the TLS listeners with their keys.
    pub fn tls_listeners(&self) -> Vec<(&'static str, ListenAddr)> {
        let clients = if self.clients.tls { self.clients_addr() } else { None };
        let all = [
            ("wssAddr", self.wss_addr),
            ("tlsAddr", self.tls_addr),
            ("httpsAddr", self.https_addr),
            ("clients.addr", clients),
        ];
        all.into_iter().filter_map(|(key, addr)| Some((key, addr?))).collect()
    }

    /// Returns the files of the certificate and of its private key.
    pub fn tls_files(&self) -> (PathBuf, PathBuf) {
        let certificate = non_empty_or(&self.tls.cert_file, || self.wss_config.cert_file.clone());
        let key = non_empty_or(&self.tls.key_file, || non_empty_or(&self.wss_config.key_file, || certificate.clone()));
        (certificate.into(), key.into())
    }

    /// Base URL of the HTTP API, for `/varz` and the demo.
    pub fn external_api_url(&self, machine_ip: IpAddr) -> String {
        non_empty_or(self.external.api_url.expose(), || {
            format!("http://{}:{}", self.external_ip(machine_ip), self.http_addr.port())
        })
    }

    /// Address of the manager, for `/varz`.
    pub fn external_manager_addr(&self, machine_ip: IpAddr) -> String {
        non_empty_or(&self.external.manager_addr, || {
            format!("{}:{}", self.external_ip(machine_ip), self.manager.addr.port())
        })
    }

    fn external_ip(&self, machine_ip: IpAddr) -> String {
        let host = non_empty_or(&self.external.ip, || machine_ip.to_string());
        if matches!(host.parse(), Ok(IpAddr::V6(_))) { format!("[{host}]") } else { host }
    }
}

fn non_empty_or(text: &str, fallback: impl FnOnce() -> String) -> String {
    if text.is_empty() { fallback() } else { text.to_owned() }
}

#[cfg(test)]
mod tests {
    use crate::{Env, Inputs, load};

    fn load_in(dir: &str, text: &str) -> crate::LoadedConfig {
        let env = Env::from_pairs([("HOME", "/home/im/")]).with_working_dir(dir);
        load(&Inputs { file: Some(("w.yaml", text)), env, ..Inputs::default() }).unwrap()
    }

    #[test]
    fn relative_paths_resolve_against_working_dir() {
        let text =
            "rootDir: ./wukongimdata\nlogger: {dir: l}\nstorage: {raftDir: ../raft}\nsupervisor: {runtimeDir: run}\n";
        let loaded = load_in("/srv/im", text);
        let config = &loaded.config;
        assert_eq!(config.root_dir, "/srv/im/wukongimdata");
        assert_eq!(config.data_path().to_str(), Some("/srv/im/wukongimdata/data"));
        assert_eq!(config.logs_path().to_str(), Some("/srv/im/wukongimdata/l"));
        assert_eq!(config.raft_path().to_str(), Some("/srv/im/../raft"));
        assert_eq!(config.supervisor.runtime_dir, "/srv/im/run");
        assert!(loaded.warnings.iter().all(|w| !w.contains("means")), "{:?}", loaded.warnings);
    }

    #[test]
    fn default_reactors_follow_cores_and_memory() {
        let default = load_in("/srv/im", "").config;
        assert_eq!(default.sub_reactors(1, None), 1);
        assert_eq!(default.sub_reactors(128, None), 64);
        assert_eq!(default.sub_reactors(128, Some(16 << 30)), 64);
        assert_eq!(default.sub_reactors(128, Some(512 << 20)), 3);
        assert_eq!(default.sub_reactors(128, Some(64 << 20)), 1);
        let explicit = load_in("/srv/im", "gateway: {subReactors: 8}\n").config;
        assert_eq!(explicit.sub_reactors(2, Some(512 << 20)), 8);
    }

    #[test]
    fn raft_threads_default_from_core_count() {
        let config = |threads: &str| load_in("/srv/im", &format!("cluster: {{threads: {threads}}}\n")).config;
        assert_eq!(
            [1, 2, 3, 4, 16, 64, 1000].map(|cores| config("0").raft_group_threads(cores)),
            [1, 1, 1, 2, 4, 16, 64]
        );
        assert_eq!([1, 64].map(|cores| config("3").raft_group_threads(cores)), [3, 3]);
    }

    #[test]
    fn tilde_expands_in_all_path_keys() {
        let config = load_in("/srv/im", "dataDir: ~/d\nlogger: {dir: ~/logs}\nstorage: {raftDir: /raft}\n").config;
        assert_eq!((config.root_dir.as_str(), config.data_dir.as_str()), ("/home/im/wukongim", "/home/im/d"));
        assert_eq!((config.logs_path().to_str(), config.raft_path().to_str()), (Some("/home/im/logs"), Some("/raft")));
    }

    #[test]
    fn demo_is_public_only_when_explicit() {
        let old = "demo:\n  on: true\n  addr: 0.0.0.0:5172\n";
        let demo = |text: &str| {
            let demo = load_in("/srv/im", text).config.demo;
            (demo.on, demo.addr.0.ip().is_loopback())
        };
        assert_eq!((demo(""), demo(old)), ((true, true), (true, true)));
        assert_eq!(demo(&format!("{old}  kill: false\n")), (true, false));
        assert_eq!(demo("managerToken: t\n"), (true, true));
        assert_eq!(demo("demo: {addr: 0.0.0.0:5172}\n"), (true, false));
        assert!(!demo("mode: release\n").0);
        assert!(!demo(&format!("mode: release\n{old}")).0);
        assert!(demo("mode: release\ndemo: {on: true}\n").0);
    }

    #[test]
    fn variables_open_the_demo() {
        let env = Env::from_pairs([("WK_MODE", "release"), ("WK_DEMO_ON", "true"), ("WK_DEMO_ADDR", "0.0.0.0:5172")]);
        let demo = load(&Inputs { env, ..Inputs::default() }).unwrap().config.demo;
        assert!(demo.on);
        assert!(demo.addr.0.ip().is_unspecified());
    }

    #[test]
    fn container_widens_no_address() {
        let env = Env::from_pairs([("WK_CONTAINER", "1")]);
        let config = load(&Inputs { env, ..Inputs::default() }).unwrap().config;
        for addr in [config.http_addr, config.manager.addr, config.demo.addr] {
            assert!(addr.0.ip().is_loopback(), "{addr}");
        }
    }

    #[test]
    fn public_demo_in_release_mode_gets_a_warning() {
        let warns = |text: &str| load_in("/srv/im", text).warnings.iter().any(|warning| warning.contains("chat demo"));
        assert!(warns("mode: release\ndemo: {on: true, addr: 0.0.0.0:5173}\n"));
        assert!(warns("demo: {on: true, addr: 0.0.0.0:5172}\n"), "the old example");
        assert!(!warns("mode: release\ndemo: {addr: 0.0.0.0:5173}\n"));
        assert!(!warns("mode: release\ndemo: {on: true}\n"));
        assert!(!warns("managerToken: t\n"));
    }

    /// With systemd the working folder is `/`.
    #[test]
    fn warns_about_relative_path_when_started_in_root() {
        let loaded = load_in("/", "rootDir: ./data\ndataDir: ~/d\n");
        assert_eq!(loaded.config.root_dir, "/data");
        let warnings: Vec<_> = loaded.warnings.iter().filter(|w| w.contains("means")).collect();
        assert_eq!(
            warnings,
            ["rootDir = \"./data\" means /data, as the node is started in /: write the absolute path"]
        );
    }
}
