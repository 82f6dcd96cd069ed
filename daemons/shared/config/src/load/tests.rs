use std::time::Duration;

use super::*;
use crate::{ByteSize, KeepZero, ListenAddr};

mod misspellings;
mod original;
mod receivers;
mod secrets;
mod warnings;
mod zero;

fn load_yaml(text: &str) -> Result<LoadedConfig, ConfigError> {
    load(&Inputs { file: Some(("wukongim.yaml", text)), ..Inputs::default() })
}

fn load_with_env(text: &str, env: &[(&str, &str)]) -> Result<LoadedConfig, ConfigError> {
    load(&Inputs { file: Some(("w.yaml", text)), env: Env::from_pairs(env.iter().copied()), ..Inputs::default() })
}

#[test]
fn shipped_file_behaves_like_an_empty_file_in_every_mode() {
    let switches = [
        ("WK_TOKENAUTHON", "false"),
        ("WK_MANAGERTOKEN", "t"),
        ("WK_HTTPSONLY", "true"),
        ("WK_CONTAINER", "1"),
        ("WK_DEMO_ON", "true"),
    ];
    for mode in ["", "debug", "release", "bench", "test"] {
        for combination in 0..1 << switches.len() {
            let chosen = (0..).zip(switches).filter(|(bit, _)| combination >> bit & 1 == 1);
            let env: Vec<_> = chosen.map(|(_, var)| var).chain([("WK_MODE", mode)]).collect();
            let [shipped, empty] =
                [include_str!("../../wukongim.yaml"), ""].map(|text| load_with_env(text, &env).unwrap());
            assert_eq!(shipped.warnings, empty.warnings, "{env:?}");
            assert_eq!(shipped.config, empty.config, "{env:?}");
        }
    }
}

/// Each key must appear in the file, either set or commented out.
#[test]
fn every_key_is_in_the_shipped_file() {
    let uncomment = |line: &'static str| {
        line.trim_start().trim_start_matches("# ").trim_start().trim_start_matches("- ").to_owned()
    };
    let lines: Vec<String> = include_str!("../../wukongim.yaml").lines().map(uncomment).collect();
    let is_listed = |needle: &str| lines.iter().any(|line| line.starts_with(&format!("{needle}:")));
    // Keys of the original that have no effect.
    let has_no_effect = |key: &String| {
        let prefixes = ["wssConfig.", "stress", "logger.traceOn", "cluster.slotReplica", "cluster.channelReplica"];
        prefixes.iter().any(|part| key.starts_with(part))
    };
    // The file shows one daemon and one channel type as an example for all.
    let keys = Config::all_keys().map(|key| key.replace(".1.", "."));
    let examples = [("supervisor.daemons.", "supervisor.daemons.gateway."), ("retention.types.", "retention.types.2.")];
    let is_example = |key: &String| {
        examples.iter().all(|(prefix, example_prefix)| !key.starts_with(prefix) || key.starts_with(example_prefix))
    };
    let missing: Vec<String> = keys
        .filter(is_example)
        .filter(|key| !has_no_effect(key))
        .filter(|key| !key.split('.').all(&is_listed))
        .collect();
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
fn flag_beats_environment_beats_file() {
    let text = "cluster:\n  nodeid: 7\naddr: tcp://0.0.0.0:1\nworkers: {channel: 3}\nmanager:\n  on: false\n";
    let flags = [("dataDir", "/flag".to_owned(), "--data")];
    let inputs = Inputs {
        file: Some(("w.yaml", text)),
        env: Env::from_pairs([
            ("WK_CLUSTER_NODEID", "8"),
            ("WK_DATADIR", "/env"),
            ("WK_EXTERNAL_TCPADDR", "1.2.3.4:5"),
        ]),
        flags: &flags,
        strict: true,
        ..Inputs::default()
    };
    let config = load(&inputs).unwrap().config;
    assert_eq!(config.cluster.node_id.id, 8);
    assert_eq!(config.addr, ListenAddr::any(1));
    assert_eq!(config.workers.channel.0, 3);
    assert!(!config.manager.on);
    assert_eq!(config.data_path(), std::path::Path::new("/flag"));
    assert_eq!(config.external.tcp_addr, "1.2.3.4:5");
}

/// `wsAddr` occurs twice, and its default conflicts with `addr`. Neither is reported when the key is treated as not
/// set.
#[test]
fn ignored_key_reports_no_problems() {
    let text = "addr: tcp://0.0.0.0:5200\nwsAddr: nowhere\nWsAddr: nowhere\n";
    let error = load_yaml(text).unwrap_err();
    assert!(error.problems.iter().all(|p| p.key.eq_ignore_ascii_case("wsAddr")), "{error}");
    let loaded =
        load(&Inputs { file: Some(("w.yaml", text)), ignored_keys: &["wsAddr".to_owned()], ..Inputs::default() })
            .unwrap();
    assert_eq!(loaded.config.addr, ListenAddr::any(5200));
}

#[test]
fn invalid_cluster_address_names_component_and_key() {
    let err = load_yaml("mode: debug\ncluster:\n  addr: \"invalid-address\"\n").unwrap_err();
    assert_eq!(err.problems.len(), 1);
    let problem = &err.problems[0];
    assert_eq!(
        (problem.component, problem.key.as_str(), problem.source.to_string().as_str()),
        ("cluster", "cluster.addr", "wukongim.yaml:3")
    );
    assert!(err.to_string().contains("cluster: cluster.addr is refused"), "{err}");
}

#[test]
fn reports_all_problems_at_once() {
    let err = load_yaml(
        "connIdleTime: 5x\ncluster: {nodeId: 5000}\nworkers: {user: 99}\nraft: {hartbeat: 1s}\ntokenAuthOn: maybe\n",
    )
    .unwrap_err();
    let keys: Vec<_> = err.problems.iter().map(|p| p.key.as_str()).collect();
    assert_eq!(keys, ["tokenAuthOn", "connIdleTime", "cluster.nodeId", "workers.user", "raft.hartbeat"]);
    assert!(err.to_string().contains("did you mean raft.heartbeat?"), "{err}");
    assert!(err.to_string().contains("1 to 1023"), "{err}");
}

#[test]
fn unknown_keys_warn_unless_strict() {
    let loaded = load_yaml("ginMode: debug\nreactor: {channel: {x: 1}}\nnonsense: 1\n").unwrap();
    assert!(loaded.warnings.iter().any(|w| w == "no effect: ginMode"));
    assert!(loaded.warnings.iter().any(|w| w.starts_with("unknown key: nonsense (wukongim.yaml:3)")));
    assert!(load(&Inputs { file: Some(("w", "nonsense: 1")), strict: true, ..Inputs::default() }).is_err());
}

#[test]
fn unknown_env_var_warns_once() {
    let env = [("WK_INSTANCE", "x"), ("WK_LOG", "debug"), ("WK_WEATHER", "2"), ("WK_LOGGER_LEVEL", "2")];
    let loaded = load_with_env("tokenAuthOn: true\ncustomerService: {visitorsOn: false}", &env).unwrap();
    assert_eq!(loaded.warnings, ["no effect: environment WK_WEATHER"]);
    assert_eq!(loaded.config.logger.level, crate::LogLevel::Info);
}

#[test]
fn rejects_key_in_two_spellings() {
    let err = load_yaml("httpAddr: 127.0.0.1:1\nhttpaddr: 127.0.0.1:2\n").unwrap_err();
    assert!(err.to_string().contains("is in line 1"), "{err}");
}

#[test]
fn zero_and_empty_keep_the_default() {
    let config =
        load_yaml("connIdleTime: 0\naddr: \"\"\nlimits: {frameBytes: 0}\ncluster: {nodeId: 0}\nmanager: {on: 0}\n")
            .unwrap()
            .config;
    assert_eq!(config.conn_idle_time, Duration::from_secs(180));
    assert_eq!(config.addr, ListenAddr::any(5100));
    assert_eq!(config.limits.frame_bytes, ByteSize::mib(1));
    assert!(!config.manager.on);
}

#[test]
fn api_binds_loopback_without_manager_token() {
    assert!(load(&Inputs::default()).unwrap().config.http_addr.0.ip().is_loopback());
    let open = load_yaml("managerToken: t\n").unwrap().config;
    assert_eq!(open.http_addr, ListenAddr::any(5001));
    assert_eq!(open.manager.addr, ListenAddr::any(5300));
    let loaded = load_yaml("httpAddr: 0.0.0.0:5001\n").unwrap();
    assert_eq!(loaded.config.http_addr, ListenAddr::any(5001));
    assert!(loaded.warnings.iter().any(|w| w.starts_with("httpAddr is reachable")));
}

#[test]
fn warns_about_insecure_access() {
    let warns =
        |text: &str, needle: &str| load_yaml(text).unwrap().warnings.iter().any(|warning| warning.contains(needle));
    for (file, needle, should_warn) in [
        ("tokenAuthOn: false", "without a verified token", true),
        ("", "without a verified token", false),
        ("managerToken: t", "reach httpAddr and manager.addr without TLS", true),
        ("managerToken: t\nhttpsOnly: true", "without TLS", false),
        ("managerToken: t\nhttpAddr: 0.0.0.0:5001\nmanager: {addr: 127.0.0.1:5300}", "without TLS", false),
    ] {
        assert_eq!(warns(file, needle), should_warn, "{file}");
    }
    let closed = load_yaml("managerToken: t\nhttpsOnly: true\nhttpAddr: 0.0.0.0:5001").unwrap().config;
    assert!(closed.manager.addr.0.ip().is_loopback(), "an explicit address is kept");
    assert!(closed.http_addr == ListenAddr::any(5001), "an explicit address is kept");
}

#[test]
fn clients_port_requires_token_auth() {
    let refused_keys =
        |text: &str| load_yaml(text).unwrap_err().problems.into_iter().map(|problem| problem.key).collect::<Vec<_>>();
    for text in [
        "tokenAuthOn: false\nclients: {addr: 0.0.0.0:5400}",
        "tokenAuthOn: true\nclients: {addr: 0.0.0.0:5400, tls: true}",
        "tokenAuthOn: true\nclients: {addr: 0.0.0.0:5200}",
    ] {
        assert_eq!(refused_keys(text), ["clients.addr"], "{text}");
    }
    assert_eq!(refused_keys("clients: {deny: [/message/send]}"), ["clients.deny"]);
    let load =
        |extra: &str| load_yaml(&format!("tokenAuthOn: true\ntls: {{certFile: /c}}\nclients: {{{extra}}}")).unwrap();
    let warns_no_tls = |loaded_config: &LoadedConfig| {
        loaded_config.warnings.iter().any(|warning| warning.contains("reach clients.addr without TLS"))
    };
    let open = load("addr: 0.0.0.0:5400");
    let with_tls = load("addr: 0.0.0.0:5400, tls: true");
    let local = load("addr: 127.0.0.1:5400");
    assert_eq!([warns_no_tls(&open), warns_no_tls(&with_tls), warns_no_tls(&local)], [true, false, false]);
    assert_eq!((open.config.tls_listeners().len(), with_tls.config.tls_listeners().len()), (0, 1));
}

#[test]
fn original_config_warns_that_api_is_local() {
    let warns = |text: &str| {
        load_yaml(text).unwrap().warnings.iter().any(|w| w.starts_with("the HTTP API answers this machine only"))
    };
    assert!(warns("mode: release\ndemo:\n  on: true\n  addr: 0.0.0.0:5172\n"), "the example file of the original");
    assert!(warns("ginMode: release\n"));
    assert!(warns("auth: {kind: jwt}\n"));
    assert!(!warns("benchApi: {on: false, token: t}\n"));
    assert!(!warns("ginMode: release\nmanagerToken: t\n"));
    assert!(!warns("ginMode: release\nhttpAddr: 127.0.0.1:5001\n"));
    assert!(!warns("mode: release\n"), "a file that is not from the original");
}

#[test]
fn webhook_retry_max_count_accepts_zero() {
    let retry_max = |text: &str| load_yaml(text).unwrap().config.webhook.msg_notify_event_retry_max_count.0;
    assert_eq!((retry_max(""), retry_max("webhook: {msgNotifyEventRetryMaxCount: 0}")), (5, 0));
}

#[test]
fn parses_lists_from_yaml_and_env() {
    let nodes = "1001@10.0.0.1:11110 1002@10.0.0.2:11110";
    let token = ("WK_CLUSTER_TOKEN", "sixteen letters.");
    let from_env = load_with_env("mode: release", &[("WK_CLUSTER_INITNODES", nodes), token]).unwrap().config;
    let text = "cluster:\n  initNodes:\n    - 1001@10.0.0.1:11110\n    - \"1002@10.0.0.2\"\n";
    let from_file = load_with_env(text, &[token]).unwrap().config;
    assert_eq!(from_env.cluster.init_nodes, from_file.cluster.init_nodes);
    assert_eq!(from_env.cluster.init_nodes.len(), 2);
    let seeds = load_with_env("cluster: {seed: \"1002@10.0.0.2:1\"}", &[token]).unwrap().config.cluster.seed;
    assert_eq!(seeds.len(), 1);
}

#[test]
fn json_round_trip_keeps_everything_and_entries_hide_secrets() {
    let text = "managerToken: hunter2\nauth: {users: [\"a:b:*\"]}\nwssConfig: {certFile: c, keyFile: k}\n\
                supervisor: {daemons: {worker.user: {stopTimeout: 7s}, gateway: {restart: never, memoryMax: 1GB}}}\n\
                manager: {on: false}\n";
    let config = load_yaml(text).unwrap().config;
    assert_eq!(Config::from_json(&config.to_json()).unwrap(), config);
    assert_eq!(config.supervisor.daemons.worker_user.stop_timeout, Some(Duration::from_secs(7)));
    let listing: String = config.entries().into_iter().map(|(k, v)| format!("{k}={v}\n")).collect();
    assert!(!listing.contains("hunter2"), "{listing}");
    assert!(!listing.contains("a:b"), "{listing}");
    assert!(listing.contains("storage.diskReserve=1GB\n"), "as people write it: {listing}");
    assert!(!format!("{config:?}").contains("hunter2"));
}

#[test]
fn invalid_plugin_env_is_masked() {
    let problems = load_yaml("plugin: {env: [DB_PASS=hunter2, OOPS]}").unwrap_err().to_string();
    assert!(problems.contains("plugin.env"), "{problems}");
    assert!(!problems.contains("hunter2"), "{problems}");
}

#[test]
fn reads_json_of_another_version() {
    let config = load_yaml("addr: tcp://0.0.0.0:7100").unwrap().config;
    let other = config.to_json().replace("gateway.pingAfter", "some.other");
    assert_ne!(other, config.to_json());
    assert_eq!(Config::from_json(&other).unwrap(), config);
    assert!(matches!(Config::from_json(r#"{"gateway.pingAfter": "never"}"#),
            Err(JsonError::Key(key)) if key == "gateway.pingAfter"));
    let (lenient, refused) =
        Config::from_json_lenient(r#"{"gateway.pingAfter": "never", "addr": "0.0.0.0:7100"}"#).unwrap();
    assert_eq!((lenient.addr, refused), (config.addr, vec!["gateway.pingAfter".to_owned()]));
}

#[test]
fn scalars_keep_their_source_text() {
    let text = "managerToken: 00123\nmanager:\n  on: no\nmanagerUID: 0x1f\njwt: {issuer: 1e3, secret: on}\n\
        webhook: {focusEvents: [007, yes]}\n";
    let config = load_yaml(text).unwrap().config;
    assert_eq!(config.manager_token.expose(), "00123");
    assert_eq!(config.manager_uid, "0x1f");
    assert_eq!((config.jwt.issuer.as_str(), config.jwt.secret.expose()), ("1e3", "on"));
    assert_eq!(config.webhook.focus_events, ["007", "yes"]);
    assert!(!config.manager.on);
}

#[test]
fn yaml_error_reports_its_line() {
    let err = load_yaml("mode: debug\n  bad: [1\n").unwrap_err();
    assert!(err.problems[0].source.to_string().starts_with("wukongim.yaml:"), "{err}");
    assert!(load_yaml("# nothing\n").is_ok());
    assert!(load_yaml("").is_ok());
    assert!(load_yaml("- a\n- b\n").is_err());
}

#[test]
fn tls_and_wss_config_share_one_certificate() {
    let files = |text: &str| {
        load_yaml(&format!("wssAddr: wss://0.0.0.0:5210\ntlsAddr: 0.0.0.0:5110\n{text}")).map(|l| l.config.tls_files())
    };
    let pair = |certificate: &str, key: &str| (certificate.into(), key.into());
    assert_eq!(files("wssConfig: {certFile: /c, keyFile: /k}").unwrap(), pair("/c", "/k"));
    assert_eq!(files("tls: {certFile: /c, keyFile: /k}\nwssConfig: {certFile: /c}").unwrap(), pair("/c", "/k"));
    assert_eq!(files("tls: {certFile: /both}").unwrap(), pair("/both", "/both"));
    let refused_keys = |text: &str| files(text).unwrap_err().problems.into_iter().map(|p| p.key).collect::<Vec<_>>();
    assert_eq!(refused_keys(""), ["wssAddr", "tlsAddr"]);
    assert_eq!(refused_keys("tls: {certFile: /c}\nwssConfig: {certFile: /d}"), ["wssConfig.certFile"]);
    let open = load_yaml("httpsAddr: 0.0.0.0:5443\ntls: {certFile: /c}").unwrap();
    assert!(open.warnings.iter().any(|w| w.starts_with("httpsAddr is reachable")), "{:?}", open.warnings);
    let proxied = load_yaml("external: {wssAddr: \"wss://im.example.com\"}").unwrap();
    assert_eq!(proxied.config.external_wss_addr([127, 0, 0, 1].into()), "wss://im.example.com");
    assert!(
        load_yaml("wssConfig: {certFile: c}")
            .unwrap()
            .warnings
            .iter()
            .any(|w| w.starts_with("the certificate has no effect"))
    );
}

/// All invalid numbers of a policy are reported together, each with its key, allowed values, and line.
#[test]
fn reports_all_invalid_policy_values() {
    let text = "supervisor:\n  daemons:\n    api:\n      backoff: {base: 0, factor: 0.5, jitter: 1.5, resetAfter: \
        0s}\n      liveness: {period: 0, failures: 0}\n    gateway:\n      backoff: {base: 1m}\n      liveness: \
        {period: 500ms, tiemout: 1s}\n    worker.push:\n      backoff: {base: 10s, cap: 1s}\n      liveness: {timeout: \
        10s}\n";
    let error = load_yaml(text).unwrap_err().to_string();
    let prefix = "supervisor: supervisor.daemons";
    for expected in [
        "api.backoff.base is refused: expected 1ms to 1h (wukongim.yaml:4)",
        "api.backoff.factor is refused: expected 1 to 100 (wukongim.yaml:4)",
        "api.backoff.jitter is refused: expected 0 to 1 (wukongim.yaml:4)",
        "api.backoff.resetAfter is refused: expected 1s to 168h (wukongim.yaml:4)",
        "api.liveness.period is refused: expected 100ms to 1h (wukongim.yaml:5)",
        "api.liveness.failures is refused: expected 1 to 100 (wukongim.yaml:5)",
        "gateway.backoff.base is refused: expected at most supervisor.daemons.gateway.backoff.cap, which is \
         30s by default (wukongim.yaml:7)",
        "gateway.liveness.period is refused: expected more than \
         supervisor.daemons.gateway.liveness.timeout, which is 2s by default (wukongim.yaml:8)",
        "gateway.liveness.tiemout is refused: expected a known key, did you mean \
         supervisor.daemons.gateway.liveness.timeout? (wukongim.yaml:8)",
        "worker.push.backoff.base is refused: expected at most supervisor.daemons.worker.push.backoff.cap, \
         which is 1s (wukongim.yaml:10)",
        "worker.push.liveness.timeout is refused: expected less than \
         supervisor.daemons.worker.push.liveness.period, which is 10s by default (wukongim.yaml:11)",
    ] {
        assert!(error.contains(&format!("{prefix}.{expected}")), "{expected} is missing in\n{error}");
    }
    assert_eq!(error.matches("is refused").count(), 11, "no problem is reported twice: {error}");
}

#[test]
fn accepts_policy_values_including_zero() {
    let text = "supervisor: {daemons: {api: {backoff: {base: 10ms, factor: 1.5, cap: 10ms, jitter: 0}, liveness: \
        {period: 500ms, timeout: 200ms}}}}";
    let config = load_with_env(text, &[("WK_SUPERVISOR_DAEMONS_API_LIVENESS_FAILURES", "2")]).unwrap().config;
    let api = &config.supervisor.daemons.api;
    assert_eq!((api.backoff.base.0, api.backoff.cap.0), (Duration::from_millis(10), Duration::from_millis(10)));
    assert_eq!(
        (api.backoff.factor.0, api.backoff.jitter.0, api.backoff.reset_after.0),
        (1.5, 0.0, Duration::from_secs(60))
    );
    assert_eq!((api.liveness.timeout.0, api.liveness.failures.0), (Duration::from_millis(200), 2));
    assert_eq!(
        config.supervisor.daemons.cluster,
        Config::default().supervisor.daemons.cluster,
        "each daemon has its own"
    );
    assert_eq!(Config::from_json(&config.to_json()).unwrap(), config);
}

#[test]
fn rejects_conflicting_keys() {
    for (text, key) in [
        ("raft: {heartbeat: 700ms}", "raft.heartbeat"),
        ("wsAddr: 0.0.0.0:5100", "wsAddr"),
        ("wssAddr: 0.0.0.0:5210", "wssAddr"),
        ("httpsAddr: 0.0.0.0:5200\ntls: {certFile: /c}", "httpsAddr"),
        ("cluster: {initNodes: [\"7@a:1\", \"8@b:1\"]}", "cluster.token"),
        ("stress: true", "stress"),
        ("auth: {users: [\"____manager:x:*\"]}", "auth.users"),
        ("webhook: {httpAddr: \"b:8080/webhook\"}", "webhook.httpAddr"),
        ("webhook: {grpcAddr: \"http://b:6979\"}", "webhook.grpcAddr"),
        ("datasource: {addr: b, pull: [subscribers]}", "datasource.addr"),
        ("webhook: {httpAddr: \"http://b\"}\nagent: {webhook: {httpAddr: b}}", "agent.webhook.httpAddr"),
    ] {
        let err = load_yaml(text).unwrap_err();
        assert_eq!(err.problems[0].key, key, "{err}");
    }
}

#[test]
fn slot_count_has_no_effect() {
    let loaded = load_yaml("cluster: {slotCount: 64}\nwebhook: {httpAddr: unused, grpcAddr: \"b:6979\"}").unwrap();
    assert!(
        loaded.warnings.iter().any(|warning| warning.starts_with("no effect: cluster.slotCount")),
        "{:?}",
        loaded.warnings
    );
}

#[test]
fn offline_after_needs_token_auth_and_retries() {
    let warning_count = |text: &str| {
        let warnings = load_yaml(text).unwrap().warnings;
        warnings.into_iter().filter(|warning| warning.contains("webhook.offlineAfter")).count()
    };
    assert_eq!(warning_count("tokenAuthOn: true\nwebhook: {offlineAfter: 3m}"), 0);
    assert_eq!(warning_count("tokenAuthOn: false\nwebhook: {offlineAfter: 10s}"), 1);
    assert_eq!(warning_count("tokenAuthOn: true\nwebhook: {offlineAfter: 10s}\nmessageRetry: {interval: 1s}"), 1);
}

#[test]
fn clients_secret_must_be_long_and_unique() {
    let long_secret = "0123456789abcdef".repeat(2);
    for good in [long_secret.clone(), format!("[{long_secret}, {long_secret}x]")] {
        let loaded = load_yaml(&format!("tokenAuthOn: true\nclients: {{secret: {good}}}")).unwrap();
        assert!(!loaded.warnings.iter().any(|warning| warning.contains("clients.secret")), "{:?}", loaded.warnings);
    }
    for bad in [
        "short".to_owned(),
        format!("[{long_secret}, short]"),
        format!("[{long_secret}, {long_secret}, {long_secret}]"),
    ] {
        let problems = load_yaml(&format!("clients: {{secret: {bad}}}")).unwrap_err().to_string();
        assert!(problems.contains("clients.secret"), "{problems}");
        assert!(!problems.contains("short"), "{problems}");
    }
    let reuse_error =
        load_yaml(&format!("clients: {{secret: [{long_secret}x, {long_secret}]}}\njwt: {{secret: {long_secret}}}"))
            .unwrap_err()
            .to_string();
    assert!(reuse_error.contains("a secret other than jwt.secret"), "{reuse_error}");
    assert!(!reuse_error.contains(&long_secret), "{reuse_error}");
}
