//! Configuration of the api.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use wk_config::{Secret, SecretUrl};
use wk_types::NodeId;
use wk_types::visitors::Visitors;

use crate::client_info::TrustedProxies;

mod webhook;

pub use webhook::{ChannelTypeSet, Endpoint, EndpointAddress, WebhookConfig};

/// Settings of the api daemon.
#[derive(Debug, Clone, Default)]
pub struct Config {
    /// `managerToken`: header `token` of every request on the business port, when set.
    pub manager_token: Secret,
    /// `allowedOrigins`: web pages that may call the business port while there is no manager token.
    pub allowed_origins: Vec<String>,
    /// `limits.messagesPerSecond`, which also limits the edits of each user. 0: no limit.
    pub messages_per_second: u32,
    /// `mode: release`: the docs page returns 403.
    pub is_release_mode: bool,
    /// `external.tcpAddr`.
    pub tcp_addr: String,
    /// `external.wsAddr`.
    pub ws_addr: String,
    /// `external.wssAddr`, empty when off.
    pub wss_addr: String,
    /// `external.tlsAddr`, empty when off.
    pub tls_addr: String,
    /// Set if one of the four addresses above uses the machine's IP address, which may change. The addresses are then
    /// computed again for each request.
    pub dynamic_addr_config: Option<Arc<wk_config::Config>>,
    /// `intranet.tcpAddr`.
    pub intranet_tcp_addr: String,
    /// `external.routeByUid`.
    pub route_by_uid: bool,
    /// Webhooks, which send events to backends.
    pub webhook: WebhookConfig,
    /// `datasource.addr`: the backend that lists the system accounts.
    pub datasource: Option<SecretUrl>,
    /// `datasource.pull`: the kinds of channel data that are fetched from this backend.
    pub datasource_pulls: Vec<wk_config::Pull>,
    /// `hooks.beforeSend`, without its secrets.
    pub before_send: wk_config::BeforeSend,
    /// `conversation.userMaxCount`: maximum number of conversations in a list, besides the pinned ones. The ones with
    /// the newest messages are shown.
    pub conversations_max: usize,
    /// `channel.membersMayReact`.
    pub members_may_react: bool,
    /// `disableCMDMessageSync`: users get no offline commands.
    pub offline_commands_disabled: bool,
    /// `alerts`: receivers of alerts for operators.
    pub alerts: wk_config::Alerts,
    /// Id of this node in the cluster.
    pub node: NodeId,
    /// Settings that are only shown to operators.
    pub monitoring: MonitoringSettings,
    /// Proxies whose headers about the client are trusted.
    pub proxies: TrustedProxies,
    /// Settings of the chat demo. `None`: it is off.
    pub demo: Option<DemoConfig>,
    /// `clients`: the port for clients.
    pub clients: wk_config::Clients,
    /// `whitelistOffOfPerson: false`: users get personal messages only from users on their own allow list.
    pub person_allowlist_enabled: bool,
    /// `customerService`: the users who may log in without a token.
    pub visitors: Visitors,
}

/// Settings of the chat demo.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DemoConfig {
    /// `demo.addr`.
    pub addr: SocketAddr,
    /// `demo.kill`: visitors may kill workers.
    pub allow_kill: bool,
    /// Address of the gateway's WebSocket port, as seen from this machine.
    pub gateway: SocketAddr,
    /// The gateway refuses connections without a PROXY header.
    pub needs_proxy_header: bool,
}

/// Settings that only monitoring routes read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MonitoringSettings {
    /// `external.managerAddr`.
    pub manager_addr: String,
    /// `manager.on`.
    pub manager_on: bool,
    /// `external.apiUrl`.
    pub api_url: String,
    /// `cluster.serverAddr`.
    pub cluster_addr: String,
    /// `cluster.slotReplicaCount`.
    pub slot_replicas: u32,
    /// `cluster.channelReplicaCount`.
    pub channel_replicas: u32,
    /// `managerUID`.
    pub manager_uid: String,
    /// `logger.traceOn`.
    pub trace_on: bool,
    /// `stress`.
    pub stress_on: bool,
    /// `trace.prometheusApiUrl`; empty: no charts.
    pub prometheus_url: SecretUrl,
    /// Folders that the node writes to: `dataDir`, `storage.raftDir` and its logs.
    pub data_dirs: Vec<PathBuf>,
    /// Folder with the programs of plugins.
    pub plugins_dir: String,
    /// `tokenAuthOn`: clients need a token.
    pub token_auth_on: bool,
    /// `demo.kill`: visitors may kill workers from a page.
    pub demo_allows_kill: bool,
    /// `tag.expire`: if a channel has no message for this time, its receivers are no longer cached.
    pub tag_expire: Duration,
}

/// Error in the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// Not an address.
    #[error("{key} is not a host with a port")]
    InvalidHostPort {
        /// Key.
        key: String,
    },
    /// Not a URL.
    #[error("{key} is not an http or https URL")]
    InvalidUrl {
        /// Key.
        key: String,
    },
}

impl Config {
    /// Reads the settings of the api.
    ///
    /// # Errors
    /// [`ConfigError`] when the address of a webhook or of the datasource is invalid. Starting without a webhook would
    /// silently lose events.
    pub fn new(config: &wk_config::Config) -> Result<Self, ConfigError> {
        let machine_ip = wk_config::machine_ip();
        let client_addrs = config.advertised_addrs(machine_ip);
        // An address that no machine has (RFC 5737).
        let uses_machine_ip = config.advertised_addrs(Ipv4Addr::new(192, 0, 2, 1).into()) != client_addrs;
        let [tcp_addr, ws_addr, wss_addr, tls_addr] = client_addrs;
        Ok(Self {
            manager_token: config.manager_token.clone(),
            allowed_origins: config.allowed_origins.clone(),
            messages_per_second: config.limits.messages_per_second,
            is_release_mode: config.mode == wk_config::Mode::Release,
            tcp_addr,
            ws_addr,
            wss_addr,
            tls_addr,
            dynamic_addr_config: uses_machine_ip.then(|| Arc::new(config.clone())),
            intranet_tcp_addr: config.intranet.tcp_addr.clone(),
            route_by_uid: config.external.route_by_uid,
            webhook: WebhookConfig::new(config)?,
            datasource: Some(&config.datasource.addr)
                .filter(|addr| !addr.is_empty())
                .map(|addr| validate_url("datasource.addr", addr))
                .transpose()?,
            datasource_pulls: config.datasource.pull.clone(),
            before_send: wk_config::BeforeSend { secret: Vec::new(), ..config.hooks.before_send.clone() },
            conversations_max: usize::try_from(config.conversation.user_max_count).unwrap_or(usize::MAX),
            members_may_react: config.channel.members_may_react,
            offline_commands_disabled: config.disable_cmd_message_sync,
            alerts: config.alerts.clone(),
            node: NodeId(config.cluster.node_id.id),
            monitoring: MonitoringSettings {
                manager_addr: config.external_manager_addr(config.manager.addr.connect_ip(machine_ip)),
                manager_on: config.manager.on,
                api_url: config.external_api_url(config.http_addr.connect_ip(machine_ip)),
                cluster_addr: cluster_addr(&config.cluster, machine_ip),
                slot_replicas: config.cluster.slot_replica_count,
                channel_replicas: config.cluster.channel_replica_count,
                manager_uid: config.manager_uid.clone(),
                trace_on: config.logger.trace_on,
                stress_on: config.stress,
                prometheus_url: config.trace.prometheus_api_url.clone(),
                data_dirs: data_dirs(config),
                plugins_dir: config.plugins_path().display().to_string(),
                token_auth_on: config.token_auth_on,
                demo_allows_kill: config.demo.kill,
                tag_expire: config.tag.expire,
            },
            proxies: TrustedProxies::parse(&config.proxy_protocol.trusted),
            demo: config.demo.on.then(|| DemoConfig {
                addr: config.demo.addr.0,
                allow_kill: config.demo.kill,
                gateway: SocketAddr::new(
                    config.ws_addr.connect_ip(IpAddr::V4(Ipv4Addr::LOCALHOST)),
                    config.ws_addr.port(),
                ),
                needs_proxy_header: config.proxy_protocol.mode == wk_config::ProxyMode::Required,
            }),
            clients: config.clients.clone(),
            person_allowlist_enabled: !config.whitelist_off_of_person,
            visitors: config.visitors(),
        })
    }
}

impl Config {
    /// Whether this is `managerUID`, who logs in with `managerToken` and not with a token of a user.
    #[must_use]
    pub fn is_manager(&self, uid: &str) -> bool {
        uid == self.monitoring.manager_uid && !self.manager_token.is_empty()
    }

    /// Returns the addresses for clients: TCP, WebSocket, WebSocket with TLS, and TCP with TLS.
    pub fn client_addrs(&self) -> [String; 4] {
        match &self.dynamic_addr_config {
            Some(file_config) => file_config.advertised_addrs(wk_config::machine_ip()),
            None => [&self.tcp_addr, &self.ws_addr, &self.wss_addr, &self.tls_addr].map(Clone::clone),
        }
    }
}

/// Returns the data and log folders. A folder that lies inside another one of them is left out.
fn data_dirs(config: &wk_config::Config) -> Vec<PathBuf> {
    [config.data_path(), config.raft_path(), config.logs_path()].into_iter().fold(Vec::new(), |mut dirs, dir| {
        if !dirs.iter().any(|other| dir.starts_with(other)) {
            dirs.retain(|other: &PathBuf| !other.starts_with(&dir));
            dirs.push(dir);
        }
        dirs
    })
}

/// Returns the address at which other nodes reach this one.
fn cluster_addr(config: &wk_config::Cluster, machine_ip: IpAddr) -> String {
    match &config.server_addr {
        Some(addr) => addr.to_string(),
        None => SocketAddr::new(config.addr.connect_ip(machine_ip), config.addr.port()).to_string(),
    }
}

pub fn validate_url(key: &str, url: &SecretUrl) -> Result<SecretUrl, ConfigError> {
    if wk_config::is_http_url(url.expose()) {
        Ok(url.clone())
    } else {
        Err(ConfigError::InvalidUrl { key: key.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use wk_config::ListenAddr;
    use wk_testkit::reload::assert_readers_declared;
    use wk_types::Daemon;

    use super::*;

    #[test]
    fn client_addrs_are_derived_from_listen_addrs() {
        let mut config =
            wk_config::Config { addr: ListenAddr("127.0.0.1:5100".parse().unwrap()), ..wk_config::Config::default() };
        config.external.ws_addr = "wss://im.example.com/ws".into();
        let api = Config::new(&config).unwrap();
        assert_eq!((api.tcp_addr.as_str(), api.ws_addr.as_str()), ("127.0.0.1:5100", "wss://im.example.com/ws"));
        assert_eq!((api.wss_addr.as_str(), api.tls_addr.as_str()), ("", ""));
        config.external.ip = "1.2.3.4".into();
        (config.wss_addr, config.tls_addr) = (Some(ListenAddr::any(5210)), Some(ListenAddr::any(5110)));
        let api = Config::new(&config).unwrap();
        assert_eq!((api.wss_addr.as_str(), api.tls_addr.as_str()), ("wss://1.2.3.4:5210", "1.2.3.4:5110"));
        assert_eq!(Config::new(&config).unwrap().tcp_addr, "1.2.3.4:5100");
        config.external.ip.clear();
        config.addr = ListenAddr("0.0.0.0:5100".parse().unwrap());
        assert!(!Config::new(&config).unwrap().tcp_addr.starts_with("0.0.0.0"));
    }

    #[test]
    fn client_addrs_follow_the_machine_ip() {
        let mut file_config = wk_config::Config { addr: ListenAddr::any(5100), ..wk_config::Config::default() };
        let at_startup = Config { tcp_addr: "10.77.0.1:5100".into(), ..Config::new(&file_config).unwrap() };
        assert_eq!(at_startup.client_addrs()[0], format!("{}:5100", wk_config::machine_ip()));
        file_config.external.ip = "1.2.3.4".into();
        let fixed = Config::new(&file_config).unwrap();
        assert!(fixed.dynamic_addr_config.is_none());
        assert_eq!(fixed.client_addrs()[0], "1.2.3.4:5100");
    }

    #[test]
    fn reload_reaches_every_key_that_is_read() {
        assert_readers_declared(Daemon::Api, |file| {
            // This copy of the file serves only for the addresses, which are compared too.
            let config = Config { dynamic_addr_config: None, ..Config::new(file).unwrap() };
            let links = (file.links.batches, file.links.batch_items);
            let sections = (&file.auth, &file.jwt, &file.manager, &file.hooks, &file.channel, &file.retention, links);
            format!("{config:?} {sections:?} {:?}", (file.clients_addr(), file.https_addr, file.tls_files()))
        });
    }
}
