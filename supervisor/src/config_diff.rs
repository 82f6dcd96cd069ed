//! Compares two configurations: which keys differ, which daemons read them, and when the change takes effect. It does
//! no I/O.
//!
//! Policies, deadlines and pool sizes take effect at once. Daemons read everything else when they start, so a change
//! needs a restart of these daemons (`pending restart`). A few keys belong to the supervisor itself and wait for its
//! own restart.

use std::collections::BTreeMap;

use serde_json::Value;
use wk_proto::supervisor::v1 as pb;
use wk_types::{Daemon, Pool};

use crate::hash::fnv1a;

/// When a changed key takes effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Effect {
    Live,
    /// When the daemons that read it are restarted.
    Restart,
    /// At the next start of the supervisor.
    Supervisor,
}

impl Effect {
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// One changed key. Its values are not kept, because they may be secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// For example "supervisor.stopTimeout".
    pub key: String,
    pub effect: Effect,
    /// Daemons that read the key.
    pub daemons: Vec<Daemon>,
}

impl Change {
    pub fn to_proto(&self) -> pb::ConfigChange {
        let daemons = self.daemons.iter().map(|d| d.name().to_owned()).collect();
        pb::ConfigChange { key: self.key.clone(), effect: self.effect.name().into(), daemons }
    }
}

const WORKERS: [Daemon; 3] = [Daemon::Worker(Pool::User), Daemon::Worker(Pool::Channel), Daemon::Worker(Pool::Push)];
const API_AND_WORKERS: [Daemon; 4] =
    [Daemon::Api, Daemon::Worker(Pool::User), Daemon::Worker(Pool::Channel), Daemon::Worker(Pool::Push)];
/// Daemons that send webhooks, or find events for them.
const WEBHOOK_DAEMONS: [Daemon; 3] = [Daemon::Api, Daemon::Worker(Pool::User), Daemon::Worker(Pool::Push)];
/// Daemons that depend on how clients log in.
const LOGIN_DAEMONS: [Daemon; 2] = [Daemon::Gateway, Daemon::Worker(Pool::User)];
const CLIENT_FACING: [Daemon; 2] = [Daemon::Gateway, Daemon::Api];
const CLUSTER_AND_WORKERS: [Daemon; 4] =
    [Daemon::Cluster, Daemon::Worker(Pool::User), Daemon::Worker(Pool::Channel), Daemon::Worker(Pool::Push)];

/// Daemons that read a key, by its first part. Keys that are not listed are read by all.
const SECTION_READERS: &[(&str, &[Daemon])] = &[
    ("addr", &CLIENT_FACING),
    ("wsAddr", &CLIENT_FACING),
    ("wssAddr", &CLIENT_FACING),
    ("tlsAddr", &CLIENT_FACING),
    ("tls", &CLIENT_FACING),
    ("wssConfig", &CLIENT_FACING),
    ("disableJSONRPC", &[Daemon::Gateway]),
    ("connIdleTime", &[Daemon::Gateway]),
    ("proxyProtocol", &CLIENT_FACING),
    ("limits", &[Daemon::Gateway]),
    ("gateway", &[Daemon::Gateway]),
    ("httpAddr", &[Daemon::Api]),
    ("httpsAddr", &[Daemon::Api]),
    ("httpsOnly", &[Daemon::Api]),
    ("clients", &[Daemon::Api, Daemon::Worker(Pool::User)]),
    ("webhook", &WEBHOOK_DAEMONS),
    ("datasource", &[Daemon::Api, Daemon::Worker(Pool::Channel)]),
    ("hooks", &[Daemon::Api, Daemon::Worker(Pool::Channel)]),
    ("agent", &[Daemon::Api]),
    ("external", &[Daemon::Api]),
    ("intranet", &[Daemon::Api]),
    ("manager", &[Daemon::Api]),
    ("demo", &[Daemon::Api]),
    ("alerts", &[Daemon::Api]),
    ("auth", &[Daemon::Api]),
    ("jwt", &[Daemon::Api]),
    ("trace", &[Daemon::Api]),
    ("benchApi", &[Daemon::Api]),
    ("managerToken", &API_AND_WORKERS),
    ("tokenAuthOn", &LOGIN_DAEMONS),
    ("managerUID", &WORKERS),
    ("whitelistOffOfPerson", &WORKERS),
    ("disableEncryption", &WORKERS),
    ("customerService", &LOGIN_DAEMONS),
    ("tag", &WORKERS),
    ("links", &WORKERS),
    ("messageRetry", &WORKERS),
    ("channelRuntime", &CLUSTER_AND_WORKERS),
    ("raft", &[Daemon::Cluster]),
    ("plugin", &[Daemon::Worker(Pool::Channel), Daemon::PluginHost]),
];

const PROCESS_LIMIT_KEYS: [&str; 5] = ["memoryMax", "pidsMax", "cpuWeight", "filesMax", "orphans"];

/// Keys that take effect only when the supervisor itself is restarted, because it has locked these folders, uses this
/// identity, or started its processes with these values. Until then, restarted daemons get the old values
/// ([`apply_pinned`]).
const PINNED_KEYS: [&str; 14] = [
    "rootDir",
    "dataDir",
    "cluster.nodeId",
    "logger.dir",
    "workers.oneProcess",
    "supervisor.runtimeDir",
    "supervisor.cgroup",
    "supervisor.journal",
    "supervisor.sandbox",
    "supervisor.startRetries",
    "supervisor.logBytes",
    "supervisor.adminGroup",
    "supervisor.operatorGroup",
    "supervisor.viewerGroup",
];

/// Keys of [`PINNED_KEYS`] that daemons read as well. A daemon that an earlier supervisor started may have an old
/// value.
const PINNED_KEY_READERS: [(&str, &[Daemon]); 4] = [
    ("rootDir", &Daemon::ALL),
    ("dataDir", &Daemon::ALL),
    ("cluster.nodeId", &Daemon::ALL),
    ("workers.oneProcess", &WORKERS),
];

/// Returns the daemon in a key `supervisor.daemons.<daemon>.<limit>`. These keys need a restart, because they are
/// applied when the process is started.
fn daemon_for_limit_key(key: &str) -> Option<Daemon> {
    let (daemon, field) = key.strip_prefix("supervisor.daemons.")?.rsplit_once('.')?;
    PROCESS_LIMIT_KEYS.contains(&field).then(|| daemon.parse().ok()).flatten()
}

fn classify_key(key: &str) -> (Effect, Vec<Daemon>) {
    if let Some(daemon) = daemon_for_limit_key(key) {
        return (Effect::Restart, vec![daemon]);
    }
    let section = key.split('.').next().unwrap_or_default();
    if PINNED_KEYS.contains(&key) {
        return (Effect::Supervisor, Vec::new());
    }
    match section {
        _ if key == "trace.messages" => (Effect::Restart, Daemon::ALL.to_vec()),
        _ if key == "limits.messagesPerSecond" => (Effect::Restart, vec![Daemon::Worker(Pool::User)]),
        "supervisor" | "workers" => (Effect::Live, Vec::new()),
        "storage" | "membership" | "retention" => (Effect::Restart, vec![Daemon::Cluster]),
        _ => {
            let readers =
                SECTION_READERS.iter().find(|(name, _)| *name == section).map_or(&Daemon::ALL[..], |(_, list)| list);
            (Effect::Restart, readers.to_vec())
        }
    }
}

/// Keys that differ between two resolved configurations, sorted.
pub fn diff(old: &str, new: &str) -> Vec<Change> {
    let (old, new) = (parse_values(old), parse_values(new));
    let mut keys: Vec<&String> = old.keys().chain(new.keys().filter(|k| !old.contains_key(*k))).collect();
    keys.sort();
    let changed = keys.into_iter().filter(|k| old.get(*k) != new.get(*k));
    changed
        .map(|key| {
            let (effect, daemons) = classify_key(key);
            Change { key: key.clone(), effect, daemons }
        })
        .collect()
}

/// Keys that only take effect at the next start of the supervisor, with their values in this configuration
/// ([`wk_config::Config::to_json`]).
pub fn pinned_values(json: &str) -> BTreeMap<String, String> {
    let mut keys = parse_values(json);
    keys.retain(|key, _| PINNED_KEYS.contains(&key.as_str()));
    keys
}

/// Replaces values in a configuration by those in `pinned`. Also returns the keys whose new values have to wait,
/// sorted.
#[must_use]
pub fn apply_pinned(json: &str, pinned: &BTreeMap<String, String>) -> (String, Vec<String>) {
    let mut keys = parse_values(json);
    let mut pending_keys = Vec::new();
    for (key, pinned_value) in pinned.iter().filter(|(key, _)| PINNED_KEYS.contains(&key.as_str())) {
        if let Some(value) = keys.get_mut(key).filter(|value| *value != pinned_value) {
            value.clone_from(pinned_value);
            pending_keys.push(key.clone());
        }
    }
    // Serializing a map of strings cannot fail.
    (
        if pending_keys.is_empty() { json.to_owned() } else { serde_json::to_string(&keys).unwrap_or_default() },
        pending_keys,
    )
}

/// All keys of a resolved configuration, in the form that daemons receive.
pub(crate) fn parse_values(json: &str) -> BTreeMap<String, String> {
    serde_json::from_str(json).unwrap_or_default()
}

/// For each daemon, a fingerprint of all keys that it reads. A process with another fingerprint runs with an old
/// configuration.
pub fn fingerprints(json: &str) -> BTreeMap<Daemon, u64> {
    let mut sums: BTreeMap<Daemon, u64> = Daemon::ALL.into_iter().map(|d| (d, 0)).collect();
    for (key, value) in parse_values(json) {
        let (_, readers) = classify_key(&key);
        let pinned_readers = PINNED_KEY_READERS.iter().find(|(name, _)| *name == key).map_or(&[][..], |(_, list)| list);
        // Hash the value as JSON, because fingerprints are compared with those that an earlier supervisor stored.
        let text = [key.as_bytes(), Value::String(value).to_string().as_bytes()].join(&0);
        let hash = fnv1a(&text);
        for daemon in readers.iter().chain(pinned_readers) {
            // The order of the keys does not matter, because each occurs once.
            sums.entry(*daemon).and_modify(|sum| *sum = sum.wrapping_add(hash));
        }
    }
    sums
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diff_lists_keys_with_effect_and_readers() {
        let old = r#"{"addr":"a","webhook.httpAddr":"x","workers.channel":"1","cluster.nodeId":"1","cluster.role":"r","supervisor.stopTimeout":"75s"}"#;
        let new = r#"{"addr":"a","webhook.httpAddr":"y","workers.channel":"2","cluster.nodeId":"2","cluster.role":"s","supervisor.stopTimeout":"1s"}"#;
        let actual: Vec<(String, Effect, usize)> =
            diff(old, new).into_iter().map(|c| (c.key, c.effect, c.daemons.len())).collect();
        let expected = [
            ("cluster.nodeId".to_owned(), Effect::Supervisor, 0),
            ("cluster.role".to_owned(), Effect::Restart, 7),
            ("supervisor.stopTimeout".to_owned(), Effect::Live, 0),
            ("webhook.httpAddr".to_owned(), Effect::Restart, 3),
            ("workers.channel".to_owned(), Effect::Live, 0),
        ];
        assert_eq!(actual, expected);
        assert!(diff(old, old).is_empty());
    }

    #[test]
    fn policy_changes_apply_live_without_restart() {
        let json = |cap: &str, period: &str| {
            format!(
                r#"{{"supervisor.daemons.api.backoff.cap":"{cap}","supervisor.daemons.worker.user.liveness.period":"{period}"}}"#
            )
        };
        let (old, new) = (json("30s", "10s"), json("1s", "500ms"));
        let changes = diff(&old, &new);
        assert!(
            changes.len() == 2 && changes.iter().all(|c| c.effect == Effect::Live && c.daemons.is_empty()),
            "{changes:?}"
        );
        assert_eq!(fingerprints(&old), fingerprints(&new));
    }

    #[test]
    fn only_readers_of_a_key_become_stale() {
        let (old, new) = (fingerprints(r#"{"tag.expire":"1s"}"#), fingerprints(r#"{"tag.expire":"2s"}"#));
        let stale: Vec<Daemon> = Daemon::ALL.into_iter().filter(|d| old.get(d) != new.get(d)).collect();
        assert_eq!(stale, WORKERS);
    }

    #[test]
    fn pinned_keys_keep_old_values_and_are_listed() {
        let old = wk_config::Config::default();
        let mut new = old.clone();
        new.workers.one_process = true;
        new.cluster.node_id.id = 7;
        new.data_dir = "/elsewhere".into();
        new.tag.expire = std::time::Duration::from_secs(1);
        let (json, pending_keys) = apply_pinned(&new.to_json(), &pinned_values(&old.to_json()));
        assert_eq!(pending_keys, ["cluster.nodeId", "dataDir", "workers.oneProcess"]);
        let effective = wk_config::Config::from_json(&json).unwrap();
        assert_eq!(
            (effective.workers.one_process, effective.cluster.node_id, &effective.data_dir),
            (false, old.cluster.node_id, &old.data_dir)
        );
        assert_eq!(effective.tag.expire, new.tag.expire, "all others are new");
        let deferred = diff(&old.to_json(), &new.to_json()).into_iter().filter(|c| c.effect == Effect::Supervisor);
        assert_eq!(deferred.map(|c| c.key).collect::<Vec<_>>(), pending_keys);
        assert_eq!(apply_pinned(&json, &pinned_values(&json)), (json.clone(), Vec::new()));
    }

    #[test]
    fn data_dir_change_makes_all_daemons_stale() {
        let fingerprints_for = |dir: &str| fingerprints(&format!(r#"{{"dataDir":"{dir}"}}"#));
        let (old, new) = (fingerprints_for("/a"), fingerprints_for("/b"));
        assert!(Daemon::ALL.iter().all(|d| old.get(d) != new.get(d)));
    }

    /// Each name in the tables must be a key of the schema, so that a renamed key is noticed.
    #[test]
    fn key_tables_match_the_schema() {
        let known = parse_values(&wk_config::Config::default().to_json());
        let is_known_section = |name: &str| known.keys().any(|k| k == name || k.starts_with(&format!("{name}.")));
        for (name, _) in SECTION_READERS {
            assert!(is_known_section(name), "{name}");
        }
        for key in PINNED_KEYS {
            assert!(known.contains_key(key), "{key}");
        }
        assert!(PINNED_KEY_READERS.iter().all(|(key, _)| PINNED_KEYS.contains(key)));
        for limit in PROCESS_LIMIT_KEYS {
            let key = format!("supervisor.daemons.worker.user.{limit}");
            assert!(
                known.contains_key(&key) && daemon_for_limit_key(&key) == Some(Daemon::Worker(Pool::User)),
                "{key}"
            );
        }
    }
}
