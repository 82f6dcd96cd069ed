//! Conditions between keys, and warnings. Invalid values are refused, never corrected. No I/O.

use std::time::Duration;

mod alerts;
mod endpoints;
mod placeholder;
mod policies;

use crate::access;
use crate::backend_addr::{has_http_scheme, is_grpc_addr, is_http_url};
use crate::events::{ALL_EVENTS, MSG_NOTIFY};
use crate::load::KeySources;
use crate::problem::Problem;
use crate::schema::{CLIENT_PATHS, Cluster, Config, Mode};
use crate::value::{Network, PeerNode};

/// Minimum length of a cluster token. A shorter one could be guessed from the proofs that nodes send. Unit: bytes.
const CLUSTER_TOKEN_BYTES_MIN: usize = 16;

/// Minimum length of a secret that signs tokens of users. Source: RFC 7518 §3.2. Unit: bytes.
const CLIENT_SECRET_BYTES_MIN: usize = 32;

/// Retention limits never delete messages that are younger than this. Source: `docs/operate/retention.md` §2.
const RETENTION_MIN: Duration = Duration::from_secs(3600);

/// A shorter `connIdleTime` causes a warning, because some SDKs ping only every two minutes.
const IDLE_TIME_WARN_BELOW: Duration = Duration::from_secs(150);

/// Clears invalid URLs that would never be used, with a warning. COMPAT: the first release did not check them.
pub(crate) fn clear_unused_bad_urls(config: &mut Config, warnings: &mut Vec<String>) {
    let webhook = &mut config.webhook;
    let skips_msg_notify =
        !webhook.focus_events.is_empty() && !webhook.focus_events.iter().any(|event| event == MSG_NOTIFY);
    let has_no_webhook = webhook.http_addr.is_empty();
    let pulls_data = !config.datasource.pull.is_empty();
    for (key, url, is_unused) in [
        ("webhook.httpAddr", &mut webhook.http_addr, skips_msg_notify),
        ("agent.webhook.httpAddr", &mut config.agent.webhook_http_addr, has_no_webhook),
        ("datasource.addr", &mut config.datasource.addr, !pulls_data),
    ] {
        if is_unused && !url.is_empty() && !has_http_scheme(url.expose()) {
            warnings.push(format!("{key} counts as not set: write a whole URL, such as http://backend/path"));
            url.clear();
        }
    }
}

/// Adds every problem and warning.
pub(crate) fn check(config: &Config, sources: &KeySources, problems: &mut Vec<Problem>, warnings: &mut Vec<String>) {
    let mut refuse = |key: &str, allowed: &str| {
        let source = sources.get(&key.to_ascii_lowercase()).cloned().unwrap_or_default();
        problems.push(Problem::new(key, allowed, source));
    };
    if config.raft.heartbeat * 2 > config.raft.election_min {
        refuse("raft.heartbeat", "at most half of raft.electionMin");
    }
    if config.raft.election_min >= config.raft.election_max {
        refuse("raft.electionMin", "less than raft.electionMax");
    }
    check_certificate(config, &mut refuse);
    check_cluster_tokens(&config.cluster, &mut refuse);
    placeholder::check(config, &mut refuse);
    check_retention_ages(config, &mut refuse);
    if config.stress && config.token_auth_on {
        let allowed = "false; or tokenAuthOn: false too, if anybody may log in under any name";
        refuse("stress", allowed);
    }
    let secrets = &config.clients.secret;
    if secrets.len() > 2 || secrets.iter().any(|secret| secret.expose().len() < CLIENT_SECRET_BYTES_MIN) {
        refuse(
            "clients.secret",
            "one or two texts of 32 characters or more without spaces or commas, as `openssl rand -hex 32` makes them",
        );
    }
    if secrets.iter().any(|secret| secret.expose() == config.jwt.secret.expose()) {
        refuse(
            "clients.secret",
            "a secret other than jwt.secret: otherwise a user's token would be valid for an operator with the same \
             name",
        );
    }
    if config.limits.parse_ahead_bytes < config.limits.bytes_unsettled {
        refuse("limits.parseAheadBytes", "at least limits.bytesUnsettled");
    }
    if config.limits.outbound_bytes > config.limits.outbound_total_bytes {
        refuse("limits.outboundBytes", "at most limits.outboundTotalBytes");
    }
    for user in &config.auth.users {
        if !is_valid_auth_user(user.expose(), &config.manager_uid) {
            refuse("auth.users", "user:password:* or user:password:[resource:rw,...], user not the managerUID");
        }
    }
    check_port_conflicts(config, &mut refuse);
    check_clients_port(config, &mut refuse);
    if config.supervisor.runtime_dir.len() > crate::RUNTIME_BASE_BYTES_MAX {
        refuse("supervisor.runtimeDir", "a path of at most 60 bytes: socket paths are limited to 107");
    }
    let journal = &config.supervisor.journal;
    if !matches!(journal.as_str(), "" | "auto" | "off") && !journal.starts_with('/') {
        refuse("supervisor.journal", "auto, off, or the path of a socket");
    }
    if !config.datasource.pull.is_empty() && config.datasource.addr.is_empty() {
        refuse("datasource.pull", "an empty list, unless datasource.addr is set");
    }
    check_backend_urls(config, &mut refuse);
    if config.proxy_protocol.trusted.iter().any(|text| text.parse::<Network>().is_err()) {
        refuse("proxyProtocol.trusted", "IP addresses or networks, such as 10.0.0.0/8");
    }
    if let Some(allowed) = endpoints::check_secrets(&config.hooks.before_send.secret) {
        refuse("hooks.beforeSend.secret", allowed);
    }
    policies::check(config, sources, problems);
    endpoints::check(config, sources, problems);
    alerts::check(config, sources, problems);
    add_warnings(config, sources, warnings);
}

/// Refuses an age below an hour, which probably has `m` for months.
fn check_retention_ages(config: &Config, refuse: &mut dyn FnMut(&str, &str)) {
    if config.mode == Mode::Test {
        return;
    }
    let by_type = config.retention.types.iter();
    let by_type = by_type.map(|(kind, limits)| (format!("retention.types.{kind}.maxAge"), limits.max_age));
    for (key, age) in by_type.chain([("retention.maxAge".to_owned(), config.retention.max_age)]) {
        if age.is_some_and(|age| !age.0.is_zero() && age.0 < RETENTION_MIN) {
            refuse(&key, "at least 1h; m means minutes, and six months are 180d");
        }
    }
}

fn check_cluster_tokens(cluster: &Cluster, refuse: &mut dyn FnMut(&str, &str)) {
    let tokens = cluster.token.all();
    if tokens.is_empty() && (cluster.is_multi_node() || cluster.listed_nodes().any(|peer| cluster.lacks_id(peer))) {
        let allowed = "the same secret on all nodes (`openssl rand -hex 16`), by which they authenticate each other";
        refuse("cluster.token", allowed);
    }
    if tokens.iter().any(|token| token.expose().len() < CLUSTER_TOKEN_BYTES_MIN) {
        refuse("cluster.token", "16 characters or more, as `openssl rand -hex 16` makes them");
    }
    if tokens.len() > 2 {
        refuse("cluster.token", "one token, or two while it is being changed");
    }
}

fn check_backend_urls(config: &Config, refuse: &mut dyn FnMut(&str, &str)) {
    let webhook = &config.webhook;
    // COMPAT: if a gRPC address is set, the HTTP address is ignored.
    let http = if webhook.grpc_addr.is_empty() { webhook.http_addr.expose() } else { "" };
    for (key, url, allowed) in [
        ("webhook.httpAddr", http, "a URL such as http://backend/webhook"),
        ("agent.webhook.httpAddr", config.agent.webhook_http_addr.expose(), "a URL such as http://backend/webhook"),
        ("datasource.addr", config.datasource.addr.expose(), "a URL such as http://backend/datasource"),
        ("hooks.beforeSend.url", config.hooks.before_send.url.expose(), "a URL such as http://backend/before-send"),
    ] {
        if !url.is_empty() && !is_http_url(url) {
            refuse(key, allowed);
        }
    }
    let grpc = &webhook.grpc_addr;
    if !grpc.is_empty() && !is_grpc_addr(grpc) {
        refuse("webhook.grpcAddr", "a host with a port, such as backend:6979");
    }
}

/// Checks the certificate that all TLS listeners share. It can be configured in the section `tls` or `wssConfig`.
fn check_certificate(config: &Config, refuse: &mut dyn FnMut(&str, &str)) {
    if config.tls_files().0.as_os_str().is_empty() {
        for (key, _) in config.tls_listeners() {
            refuse(key, "a certificate for it: tls.certFile and tls.keyFile; or no address, if a proxy handles TLS");
        }
    }
    let tls = &config.tls;
    let legacy = &config.wss_config;
    for (key, legacy_file, file) in [
        ("wssConfig.certFile", &legacy.cert_file, &tls.cert_file),
        ("wssConfig.keyFile", &legacy.key_file, &tls.key_file),
    ] {
        if !legacy_file.is_empty() && !file.is_empty() && legacy_file != file {
            refuse(key, "nothing, or the same file as in tls: wssConfig is the older name of that section");
        }
    }
}

/// Checks that no two listeners use the same address. Port 0 never conflicts, because the kernel chooses a free port.
fn check_port_conflicts(config: &Config, refuse: &mut dyn FnMut(&str, &str)) {
    let mut listeners = vec![
        ("addr", config.addr),
        ("wsAddr", config.ws_addr),
        ("httpAddr", config.http_addr),
        ("cluster.addr", config.cluster.addr),
    ];
    listeners.extend(config.tls_listeners());
    if config.manager.on {
        listeners.push(("manager.addr", config.manager.addr));
    }
    if config.demo.on {
        listeners.push(("demo.addr", config.demo.addr));
    }
    if !config.clients.tls
        && let Some(addr) = config.clients_addr()
    {
        listeners.push(("clients.addr", addr));
    }
    for (i, (key, addr)) in listeners.iter().enumerate() {
        let conflict = listeners.iter().take(i).find(|(_, other)| {
            let same_ip = other.0.ip() == addr.0.ip() || other.0.ip().is_unspecified() || addr.0.ip().is_unspecified();
            addr.port() != 0 && other.port() == addr.port() && same_ip
        });
        if let Some((other, _)) = conflict {
            refuse(key, &format!("a port that {other} does not use"));
        }
    }
}

/// Checks the port for clients. It requires token checks, because otherwise anybody could read any user's data through
/// it.
fn check_clients_port(config: &Config, refuse: &mut dyn FnMut(&str, &str)) {
    if config.clients.addr.is_some() && !config.token_auth_on {
        refuse(
            "clients.addr",
            "tokenAuthOn: true, because this port needs tokens to identify users; or no clients.addr",
        );
    }
    if config.clients.deny.iter().any(|path| !CLIENT_PATHS.contains(&path.as_str())) {
        refuse("clients.deny", &format!("paths of this port: {}", CLIENT_PATHS.join(", ")));
    }
}

/// True when an entry of `auth.users` has the form `user:password:permissions`, and the user is not the manager uid.
fn is_valid_auth_user(text: &str, manager_uid: &str) -> bool {
    let mut parts = text.splitn(3, ':');
    match (parts.next(), parts.next(), parts.next()) {
        (Some(user), Some(password), Some(permissions)) => {
            !user.is_empty()
                && user != manager_uid
                && !password.is_empty()
                && (permissions == "*" || (permissions.starts_with('[') && permissions.ends_with(']')))
        }
        _ => false,
    }
}

/// Resources that `auth.users` can give access to, besides `*`.
const AUTH_RESOURCES: [&str; 14] = [
    "node",
    "people",
    "operators",
    "texts",
    "slotMigrate",
    "slotElection",
    "clusterchannelMigrate",
    "clusterchannelStart",
    "clusterchannelStop",
    "pluginInstall",
    "pluginUninstall",
    "pluginConfigUpdate",
    "pluginUserAdd",
    "pluginUserDelete",
];

/// True when an entry of `auth.users` has a name that is not a resource.
fn has_unknown_resource(user: &str) -> bool {
    let permissions = user.splitn(3, ':').nth(2).unwrap_or_default().trim_matches(['[', ']']);
    let mut names = permissions.split(',').map(|entry| entry.split(':').next().unwrap_or_default().trim());
    names.any(|name| !matches!(name, "" | "*") && !AUTH_RESOURCES.iter().any(|known| known.eq_ignore_ascii_case(name)))
}

/// Largest `cluster.slotGroupCount` for several nodes without a warning. Each shard has two raft groups, which
/// exchange heartbeats.
const CLUSTER_SHARDS_MAX: u32 = 128;

/// Warns about cluster settings of the original that have no effect here. Files of the original often contain the
/// defaults, which need no warning.
fn warn_cluster_settings(cluster: &Cluster, warnings: &mut Vec<String>) {
    let defaults = Cluster::default();
    for (key, differs, reason) in [
        (
            "slotReplicaCount",
            cluster.slot_replica_count != defaults.slot_replica_count,
            "every node has a replica of all users, channels and conversations",
        ),
        (
            "channelReplicaCount",
            cluster.channel_replica_count != defaults.channel_replica_count,
            "`wkctl nodes copies` sets how many nodes keep each message; by default all do",
        ),
    ] {
        if differs {
            warnings.push(format!("no effect: cluster.{key}: {reason}"));
        }
    }
    if cluster.is_multi_node() && cluster.slot_group_count > CLUSTER_SHARDS_MAX {
        warnings.push(format!(
            "cluster.slotGroupCount is {}: with more than {CLUSTER_SHARDS_MAX} shards, a cluster needs much more CPU \
             and memory, and failovers take longer. For a new cluster, set 16, or 48 for more than nine nodes",
            cluster.slot_group_count
        ));
    }
}

/// Warns if an `external` address belongs to another node. This happens when the file was copied from that node.
fn warn_copied_addresses(config: &Config, warnings: &mut Vec<String>) {
    let local_id = config.cluster.node_id.id;
    let external = &config.external;
    let peers: Vec<&PeerNode> = config.cluster.listed_nodes().filter(|peer| !config.cluster.lacks_id(peer)).collect();
    for (key, address) in [("ip", &external.ip), ("tcpAddr", &external.tcp_addr), ("wsAddr", &external.ws_addr)] {
        let host = address.split_once("://").map_or(address.as_str(), |(_, rest)| rest);
        let host = host.rsplit_once(':').map_or(host, |(host, _)| host);
        // Several nodes may run on one machine.
        if let Some(other) = peers.iter().find(|node| node.addr.host == host)
            && !peers.iter().any(|node| node.addr.host == host && node.id == local_id)
        {
            warnings.push(format!(
                "external.{key} is the address of node {}: node {local_id} would send its clients there. Give each \
                 node its own address",
                other.id
            ));
        }
    }
}

/// Warns if `webhook.offlineAfter` has no effect, or is too long.
fn warn_offline_after(config: &Config, sources: &KeySources, warnings: &mut Vec<String>) {
    let Some(after) = config.webhook.offline_delay() else { return };
    if !config.token_auth_on && sources.contains_key("webhook.offlineafter") {
        warnings.push(
            "no effect: webhook.offlineAfter: without tokenAuthOn, msg.offline lists every receiver at once".into(),
        );
    }
    let retry = &config.message_retry;
    if after > retry.interval.saturating_mul(retry.max_count) {
        warnings.push(
            "webhook.offlineAfter is longer than all retries of messageRetry, so it never triggers msg.offline".into(),
        );
    }
}

/// Warns about invalid URLs that do not prevent a start. They are not shown, because they may contain secrets.
fn warn_invalid_urls(config: &Config, warnings: &mut Vec<String>) {
    for (number, receiver) in (1..).zip(&config.alerts.receivers) {
        if let Err(err) = url::Url::parse(receiver.url.expose()) {
            warnings.push(format!("alerts.receivers.{number}.url is not a valid URL ({err}), so it gets no alerts"));
        }
    }
    let prometheus = config.trace.prometheus_api_url.expose();
    if !prometheus.is_empty() && !is_http_url(prometheus) {
        warnings.push("trace.prometheusApiUrl is not a URL such as http://prometheus:9090".into());
    }
}

fn add_warnings(config: &Config, sources: &KeySources, warnings: &mut Vec<String>) {
    for (number, _) in (1..).zip(&config.auth.users).filter(|(_, user)| has_unknown_resource(user.expose())) {
        warnings.push(format!(
            "no effect: auth.users: entry {number} names an unknown resource; there are *, {}",
            AUTH_RESOURCES.join(", ")
        ));
    }
    warn_invalid_urls(config, warnings);
    if !config.webhook.grpc_addr.is_empty() && !config.webhook.http_addr.is_empty() {
        warnings.push("no effect: webhook.httpAddr: webhook.grpcAddr is set too and gets all events".into());
    }
    warn_offline_after(config, sources, warnings);
    if !config.clients.secret.is_empty() && !config.token_auth_on {
        warnings.push("no effect: clients.secret: without tokenAuthOn, clients log in without a token".into());
    }
    if config.webhook.focus_events.iter().any(|event| !ALL_EVENTS.contains(&event.as_str())) {
        warnings.push(format!("webhook.focusEvents has an unknown event; there are {}", ALL_EVENTS.join(", ")));
    }
    for (number, url) in (1..).zip(&config.plugin.install) {
        if url.expose().starts_with("http://") && !url.expose().contains("#sha256=") {
            warnings.push(format!(
                "plugin.install: entry {number} is downloaded from {url} without TLS: use https, or append #sha256=…"
            ));
        }
    }
    warn_cluster_settings(&config.cluster, warnings);
    warn_copied_addresses(config, warnings);
    access::add_warnings(config, sources, warnings);
    if !config.tls_files().1.as_os_str().is_empty() && config.tls_listeners().is_empty() {
        warnings
            .push("the certificate has no effect: none of wssAddr, tlsAddr, httpsAddr and clients.tls is set".into());
    }
    if config.conn_idle_time < IDLE_TIME_WARN_BELOW {
        warnings.push("connIdleTime is below 150s: some SDKs ping every 2 minutes".into());
    }
}
