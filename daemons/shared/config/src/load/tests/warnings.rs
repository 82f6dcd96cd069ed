//! Settings that load, but probably do not do what the operator wants.

use super::*;

/// All settings of the original about several nodes.
#[test]
fn original_cluster_settings_apply_or_warn() {
    let text = "cluster: {nodeId: 1001, addr: \"tcp://10.0.0.1:10001\", serverAddr: \"10.0.0.1:10001\", initNodes: \
        [\"1001@a\", \"1002@b:1\"], slotCount: 64, slotReplicaCount: 2, channelReplicaCount: 2, role: proxy, \
        reqTimeout: 5s, pongMaxTick: 20, tickInterval: 100ms, heartbeatIntervalTick: 2, electionIntervalTick: 5, \
        apiUrl: \"http://10.0.0.1:5001\", token: sixteen letters.}";
    let loaded = load_yaml(text).unwrap();
    let cluster = &loaded.config.cluster;
    assert_eq!(
        cluster.init_nodes.iter().map(|node| (node.id, node.addr.port)).collect::<Vec<_>>(),
        [(1001, 11110), (1002, 1)]
    );
    assert!(cluster.is_multi_node());
    assert_eq!(cluster.addr.port(), 10_001);
    assert!(cluster.server_addr.is_some());
    let warnings = loaded.warnings.join("\n");
    for key in [
        "slotCount",
        "slotReplicaCount",
        "channelReplicaCount",
        "role",
        "reqTimeout",
        "pongMaxTick",
        "tickInterval",
        "heartbeatIntervalTick",
        "electionIntervalTick",
        "apiUrl",
    ] {
        assert!(warnings.contains(&format!("no effect: cluster.{key}")), "{key} is missing in\n{warnings}");
    }
    assert!(warnings.contains("channelReplicaCount: `wkctl nodes copies`"), "{warnings}");
}

#[test]
fn warns_about_too_many_shards_only_in_a_cluster() {
    let is_warned = |keys: &str| {
        let warnings = load_yaml(&format!("cluster: {{{keys}}}")).unwrap().warnings;
        warnings.iter().any(|warning| warning.contains("with more than 128 shards"))
    };
    assert!(is_warned("slotGroupCount: 129, token: sixteen letters."));
    assert!(!is_warned("slotGroupCount: 128, token: sixteen letters."));
    assert!(!is_warned("slotGroupCount: 1024"));
}

#[test]
fn warns_about_external_address_of_another_node() {
    let external_warnings = |external: &str, peers: &str| {
        let text = format!("external: {{{external}}}\ncluster: {{nodeId: 1002, token: sixteen letters., {peers}}}");
        load_yaml(&text)
            .unwrap()
            .warnings
            .into_iter()
            .filter(|warning| warning.starts_with("external."))
            .collect::<Vec<_>>()
    };
    let seed = "seed: 1001@10.0.0.1";
    for (external, key) in
        [("ip: 10.0.0.1", "ip"), ("tcpAddr: '10.0.0.1:5100'", "tcpAddr"), ("wsAddr: 'ws://10.0.0.1:5200'", "wsAddr")]
    {
        let warnings = external_warnings(external, seed);
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].starts_with(&format!("external.{key} is the address of node 1001")), "{warnings:?}");
    }
    for (external, peers) in
        [("ip: 10.0.0.2", seed), ("", seed), ("ip: 10.0.0.1", "initNodes: ['1001@10.0.0.1:1', '1002@10.0.0.1:2']")]
    {
        assert_eq!(external_warnings(external, peers), [""; 0], "{external} {peers}");
    }
}

#[test]
fn retention_below_one_hour_needs_test_mode() {
    let text = "retention: {maxAge: 90d, types: {2: {maxAge: 10m, maxCount: 1000}, 9: {maxAge: 0}}}";
    let refused: Vec<_> = load_yaml(text).unwrap_err().problems.into_iter().map(|problem| problem.key).collect();
    assert_eq!(refused, ["retention.types.2.maxAge"]);
    let loaded = load_with_env(text, &[("WK_MODE", "test")]).unwrap();
    let retention = loaded.config.retention;
    assert_eq!(
        (retention.types.group.max_count, retention.types.live.max_age),
        (Some(KeepZero(1000)), Some(KeepZero(Duration::ZERO)))
    );
}

/// Values that are probably mistakes (no unit, too small, too large or malformed): key, value, and the advice expected
/// in the message.
const LIKELY_MISTAKES: &[(&str, &str, &str)] = &[
    ("connIdleTime", "180", "a time with its unit: write 180s, 180m or 180h"),
    ("tag.expire", "20", "write 20s, 20m, 20h or 20d"),
    ("jwt.expire", "30", "write 30m, 30h or 30d"),
    ("plugin.timeout", "1.5", "write 1.5s, 1.5m"),
    ("gateway.pingAfter", "999999999", "a time with its unit, 1s to 24h"),
    ("retention.maxAge", "90", "write 90s, 90m, 90h or 90d"),
    ("retention.types.2.maxAge", "7776000", "7776000s"),
    ("retention.maxAge", "7776000000", "a time with its unit"),
    ("retention.maxAge", "500ms", "1s to 36500d"),
    ("retention.maxAge", "1000000000000d", "1s to 36500d"),
    ("retention.totalBytes", "50", "a size with its unit: write 50KB, 50MB, 50GB or 50TB"),
    ("retention.totalBytes", "99999", "a size with its unit: write 99999KB, 99999MB or 99999GB"),
    ("retention.totalBytes", "999999TB", "1KB to 1024TB"),
    ("webhook.replayFor", "2", "2h"),
    ("webhook.offlineAfter", "10", "10s"),
    ("webhook.offlineAfter", "5m", "1s to 3m"),
    ("hooks.beforeSend.timeout", "1000", "write 1000ms"),
    ("storage.flushEvery", "30", "30s"),
    ("storage.cache", "512", "512MB"),
    ("storage.diskReserve", "10", "10GB"),
    ("plugin.memory", "512", "512MB"),
    ("supervisor.daemons.api.startTimeout", "60", "60s"),
    ("supervisor.daemons.gateway.filesMax", "5", "at least 64"),
    ("supervisor.daemons.cluster.filesMax", "30", "at least 64"),
    ("supervisor.daemons.api.pidsMax", "1", "8 to"),
    ("supervisor.daemons.api.memoryMax", "2MB", "8MB to 1024TB"),
    ("supervisor.daemons.api.cpuWeight", "20000", "1 to 10000"),
    ("external.ip", "foo bar", "an IP address or the name of a host, without a port"),
    ("external.ip", "1.2.3.4:5100", "without a port"),
    ("external.wsAddr", "ws://foo bar:5200", "without blanks"),
    ("intranet.tcpAddr", "10.0.0.1 5100", "without blanks"),
];

#[test]
fn likely_mistakes_are_refused_with_advice() {
    for &(key, value, advice) in LIKELY_MISTAKES {
        let flags = [(key, value.to_owned(), "--x")];
        let variable = format!("WK_{}", key.to_ascii_uppercase().replace('.', "_"));
        let from_flag = Inputs { flags: &flags, ..Inputs::default() };
        let from_env = Inputs { env: Env::from_pairs([(variable.as_str(), value)]), ..Inputs::default() };
        for inputs in [from_flag, from_env] {
            let problems = load(&inputs).unwrap_err().problems;
            assert!(problems.iter().all(|problem| problem.key == key), "{key}: {problems:?}");
            assert!(problems[0].allowed.contains(advice), "{key}: {problems:?}");
        }
    }
    // Other problems are reported at the same time.
    let error = load_yaml("retention: {maxAge: 90}\nconnIdleTime: 5x\n").unwrap_err().to_string();
    assert!(error.contains("retention.maxAge"), "{error}");
    assert!(error.contains("connIdleTime"), "{error}");
}

#[test]
fn plausible_values_are_accepted() {
    let text = "connIdleTime: 180000000000\ntag: {expire: 60000000000}\n\
                retention: {maxAge: 0, totalBytes: 53687091200, maxBytes: 1MB}\n\
                limits: {frameBytes: 65536}\nchannelRuntime: {batchBytes: 64KB}\nplugin: {timeout: 500000000}\n\
                gateway: {pingAfter: 1 m}\n\
                external: {ip: im.example.com}\nstorage: {flushEvery: 20000000000}\n\
                supervisor: {daemons: {api: {filesMax: 64, stopTimeout: 0}}}\n";
    let loaded = load_yaml(text).unwrap();
    assert_eq!(
        (loaded.config.conn_idle_time, loaded.config.plugin.timeout),
        (Duration::from_secs(180), Duration::from_millis(500))
    );
    assert_eq!(
        (loaded.config.retention.total_bytes, loaded.config.storage.flush_every),
        (Some(KeepZero(ByteSize::gib(50))), Duration::from_secs(20))
    );
    // The first releases also accepted nanoseconds for retention limits.
    let nanoseconds = load_yaml("retention: {maxAge: 7776000000000000, types: {2: {maxAge: 3600000000000}}}").unwrap();
    let all = nanoseconds.config.retention.max_age;
    let groups = nanoseconds.config.retention.types.group.max_age;
    assert_eq!(
        (all, groups),
        (Some(KeepZero(Duration::from_secs(90 * 86_400))), Some(KeepZero(Duration::from_secs(3600))))
    );
    // The first releases also accepted small sizes.
    let small = load_yaml("retention: {maxBytes: 20KB, totalBytes: 500000, types: {2: {maxBytes: 100KB}}}").unwrap();
    let all = &small.config.retention;
    let size = |size| Some(KeepZero(size));
    assert_eq!((all.max_bytes, all.total_bytes), (size(ByteSize::kib(20)), size(ByteSize(500_000))));
    assert_eq!(all.types.group.max_bytes, size(ByteSize::kib(100)));
    // The configuration from a supervisor was checked before, and has no units.
    assert_eq!(Config::from_json(&loaded.config.to_json()).unwrap(), loaded.config);
}

#[test]
fn unused_invalid_urls_are_cleared() {
    for (text, key) in [
        ("datasource: {addr: \"backend:8080\"}", "datasource.addr"),
        ("agent: {webhook: {httpAddr: \"backend:8080\"}}", "agent.webhook.httpAddr"),
        ("webhook: {httpAddr: \"backend:8080\", focusEvents: [msg.offline]}", "webhook.httpAddr"),
    ] {
        let loaded = load_yaml(text).unwrap();
        let config = &loaded.config;
        let any_set = [&config.datasource.addr, &config.agent.webhook_http_addr, &config.webhook.http_addr]
            .into_iter()
            .any(|url| !url.is_empty());
        assert!(!any_set, "{loaded:?}");
        assert!(
            loaded.warnings.iter().any(|warning| warning.starts_with(&format!("{key} counts as not set"))),
            "{loaded:?}"
        );
    }
}

#[test]
fn warns_about_keys_without_effect() {
    let text = "auth: {on: false, kind: jwt}\npprofOn: true\nlogger: {lineNum: true}\n\
                channel: {onlineCmdChannelId: x}\n\
                cluster: {apiUrl: \"http://x\"}\nbenchApi: {token: t}\n\
                webhook: {httpAddr: \"http://b\", grpcAddr: \"b:6979\", focusEvents: [msg.notfy, msg.offline]}\n";
    let warnings = load_yaml(text).unwrap().warnings.join("\n");
    for key in "auth.on auth.kind pprofOn logger.lineNum channel.onlineCmdChannelId cluster.apiUrl benchApi.token \
        webhook.httpAddr"
        .split(' ')
    {
        assert!(warnings.contains(&format!("no effect: {key}")), "{key} is missing in\n{warnings}");
    }
    assert!(warnings.contains("has an unknown event; there are msg.notify, msg.offline"), "{warnings}");
}
