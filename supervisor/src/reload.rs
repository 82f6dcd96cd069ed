//! Compares two configurations: which keys differ, which daemons read them, and when the change takes effect. It does no I/O.
//!
//! Policies, deadlines and pool sizes take effect at once. Daemons read everything else when they start, so a change needs a restart of
//! these daemons (`pending restart`). A few keys belong to the supervisor itself and wait for its own restart.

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
const API_WORKERS: [Daemon; 4] = [Daemon::Api, Daemon::Worker(Pool::User), Daemon::Worker(Pool::Channel), Daemon::Worker(Pool::Push)];
/// Daemons that send webhooks, or find events for them.
const WEBHOOK: [Daemon; 3] = [Daemon::Api, Daemon::Worker(Pool::User), Daemon::Worker(Pool::Push)];
/// Daemons that depend on how clients log in.
const LOGINS: [Daemon; 2] = [Daemon::Gateway, Daemon::Worker(Pool::User)];
const EDGE: [Daemon; 2] = [Daemon::Gateway, Daemon::Api];
const CLUSTER_WORKERS: [Daemon; 4] =
    [Daemon::Cluster, Daemon::Worker(Pool::User), Daemon::Worker(Pool::Channel), Daemon::Worker(Pool::Push)];

/// Daemons that read a key, by its first part. Keys that are not listed are read by all.
const READERS: &[(&str, &[Daemon])] = &[
    ("addr", &EDGE),
    ("wsAddr", &EDGE),
    ("wssAddr", &EDGE),
    ("tlsAddr", &EDGE),
    ("tls", &EDGE),
    ("wssConfig", &EDGE),
    ("disableJSONRPC", &[Daemon::Gateway]),
    ("connIdleTime", &[Daemon::Gateway]),
    ("proxyProtocol", &EDGE),
    ("limits", &[Daemon::Gateway]),
    ("gateway", &[Daemon::Gateway]),
    ("httpAddr", &[Daemon::Api]),
    ("httpsAddr", &[Daemon::Api]),
    ("httpsOnly", &[Daemon::Api]),
    ("clients", &[Daemon::Api, Daemon::Worker(Pool::User)]),
    ("webhook", &WEBHOOK),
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
    ("managerToken", &API_WORKERS),
    ("tokenAuthOn", &LOGINS),
    ("managerUID", &WORKERS),
    ("whitelistOffOfPerson", &WORKERS),
    ("disableEncryption", &WORKERS),
    ("customerService", &LOGINS),
    ("tag", &WORKERS),
    ("links", &WORKERS),
    ("messageRetry", &WORKERS),
    ("channelRuntime", &CLUSTER_WORKERS),
    ("raft", &[Daemon::Cluster]),
    ("plugin", &[Daemon::Worker(Pool::Channel), Daemon::PluginHost]),
];

const LIMITS: [&str; 5] = ["memoryMax", "pidsMax", "cpuWeight", "filesMax", "orphans"];

/// Keys that take effect only when the supervisor itself is restarted, because it has locked these folders, uses this identity, or started
/// its processes with these values. Until then, restarted daemons get the old values ([`holding`]).
const OWN: [&str; 14] = [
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

/// Keys of [`OWN`] that daemons read as well. A daemon that an earlier supervisor started may have an old value.
const OWN_READ: [(&str, &[Daemon]); 4] =
    [("rootDir", &Daemon::ALL), ("dataDir", &Daemon::ALL), ("cluster.nodeId", &Daemon::ALL), ("workers.oneProcess", &WORKERS)];

/// Returns the daemon in a key `supervisor.daemons.<daemon>.<limit>`. These keys need a restart, because they are applied when the process
/// is started.
fn limit_of(key: &str) -> Option<Daemon> {
    let (daemon, field) = key.strip_prefix("supervisor.daemons.")?.rsplit_once('.')?;
    LIMITS.contains(&field).then(|| daemon.parse().ok()).flatten()
}

fn class(key: &str) -> (Effect, Vec<Daemon>) {
    if let Some(daemon) = limit_of(key) {
        return (Effect::Restart, vec![daemon]);
    }
    let first = key.split('.').next().unwrap_or_default();
    if OWN.contains(&key) {
        return (Effect::Supervisor, Vec::new());
    }
    match first {
        _ if key == "trace.messages" => (Effect::Restart, Daemon::ALL.to_vec()),
        _ if key == "limits.messagesPerSecond" => (Effect::Restart, vec![Daemon::Worker(Pool::User)]),
        "supervisor" | "workers" => (Effect::Live, Vec::new()),
        "storage" | "membership" | "retention" => (Effect::Restart, vec![Daemon::Cluster]),
        _ => {
            let readers = READERS.iter().find(|(word, _)| *word == first).map_or(&Daemon::ALL[..], |(_, list)| list);
            (Effect::Restart, readers.to_vec())
        }
    }
}

/// Keys that differ between two resolved configurations, sorted.
pub fn diff(old: &str, new: &str) -> Vec<Change> {
    let (old, new) = (values(old), values(new));
    let mut keys: Vec<&String> = old.keys().chain(new.keys().filter(|k| !old.contains_key(*k))).collect();
    keys.sort();
    let differs = keys.into_iter().filter(|k| old.get(*k) != new.get(*k));
    differs
        .map(|key| {
            let (effect, daemons) = class(key);
            Change { key: key.clone(), effect, daemons }
        })
        .collect()
}

/// Keys that only take effect at the next start of the supervisor, with their values in this configuration ([`wk_config::Config::to_json`]).
pub fn own(json: &str) -> BTreeMap<String, String> {
    let mut keys = values(json);
    keys.retain(|key, _| OWN.contains(&key.as_str()));
    keys
}

/// Replaces values in a configuration by those in `own`. Also returns the keys whose new values have to wait, sorted.
#[must_use]
pub fn holding(json: &str, own: &BTreeMap<String, String>) -> (String, Vec<String>) {
    let mut keys = values(json);
    let mut waiting = Vec::new();
    for (key, held) in own.iter().filter(|(key, _)| OWN.contains(&key.as_str())) {
        if let Some(value) = keys.get_mut(key).filter(|value| *value != held) {
            value.clone_from(held);
            waiting.push(key.clone());
        }
    }
    // Serializing a map of strings cannot fail.
    (if waiting.is_empty() { json.to_owned() } else { serde_json::to_string(&keys).unwrap_or_default() }, waiting)
}

/// All keys of a resolved configuration, in the form that daemons receive.
pub(crate) fn values(json: &str) -> BTreeMap<String, String> {
    serde_json::from_str(json).unwrap_or_default()
}

/// For each daemon, a fingerprint of all keys that it reads. A process with another fingerprint runs with an old configuration.
pub fn fingerprints(json: &str) -> BTreeMap<Daemon, u64> {
    let mut marks: BTreeMap<Daemon, u64> = Daemon::ALL.into_iter().map(|d| (d, 0)).collect();
    for (key, value) in values(json) {
        let (_, readers) = class(&key);
        let own = OWN_READ.iter().find(|(word, _)| *word == key).map_or(&[][..], |(_, list)| list);
        // Hash the value as JSON, because fingerprints are compared with those that an earlier supervisor stored.
        let text = [key.as_bytes(), Value::String(value).to_string().as_bytes()].join(&0);
        let mark = fnv1a(&text);
        for daemon in readers.iter().chain(own) {
            // The order of the keys does not matter, because each occurs once.
            marks.entry(*daemon).and_modify(|all| *all = all.wrapping_add(mark));
        }
    }
    marks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_keys_their_readers_and_their_moment() {
        let old = r#"{"addr":"a","webhook.httpAddr":"x","workers.channel":"1","cluster.nodeId":"1","cluster.role":"r","supervisor.stopTimeout":"75s"}"#;
        let new = r#"{"addr":"a","webhook.httpAddr":"y","workers.channel":"2","cluster.nodeId":"2","cluster.role":"s","supervisor.stopTimeout":"1s"}"#;
        let got: Vec<(String, Effect, usize)> = diff(old, new).into_iter().map(|c| (c.key, c.effect, c.daemons.len())).collect();
        let want = [
            ("cluster.nodeId".to_owned(), Effect::Supervisor, 0),
            ("cluster.role".to_owned(), Effect::Restart, 7),
            ("supervisor.stopTimeout".to_owned(), Effect::Live, 0),
            ("webhook.httpAddr".to_owned(), Effect::Restart, 3),
            ("workers.channel".to_owned(), Effect::Live, 0),
        ];
        assert_eq!(got, want);
        assert!(diff(old, old).is_empty());
    }

    #[test]
    fn numbers_of_a_policy_hold_at_once_for_nobody_to_restart() {
        let json = |cap: &str, period: &str| {
            format!(r#"{{"supervisor.daemons.api.backoff.cap":"{cap}","supervisor.daemons.worker.user.liveness.period":"{period}"}}"#)
        };
        let (old, new) = (json("30s", "10s"), json("1s", "500ms"));
        let changes = diff(&old, &new);
        assert!(changes.len() == 2 && changes.iter().all(|c| c.effect == Effect::Live && c.daemons.is_empty()), "{changes:?}");
        assert_eq!(fingerprints(&old), fingerprints(&new));
    }

    #[test]
    fn only_the_readers_of_a_key_fall_behind() {
        let (old, new) = (fingerprints(r#"{"tag.expire":"1s"}"#), fingerprints(r#"{"tag.expire":"2s"}"#));
        let behind: Vec<Daemon> = Daemon::ALL.into_iter().filter(|d| old.get(d) != new.get(d)).collect();
        assert_eq!(behind, WORKERS);
    }

    #[test]
    fn what_waits_for_the_next_supervisor_keeps_its_value_and_is_named() {
        let old = wk_config::Config::default();
        let mut new = old.clone();
        new.workers.one_process = true;
        new.cluster.node_id = 7;
        new.data_dir = "/elsewhere".into();
        new.tag.expire = std::time::Duration::from_secs(1);
        let (json, waiting) = holding(&new.to_json(), &own(&old.to_json()));
        assert_eq!(waiting, ["cluster.nodeId", "dataDir", "workers.oneProcess"]);
        let held = wk_config::Config::from_json(&json).unwrap();
        assert_eq!((held.workers.one_process, held.cluster.node_id, &held.data_dir), (false, old.cluster.node_id, &old.data_dir));
        assert_eq!(held.tag.expire, new.tag.expire, "all others are new");
        let waits = diff(&old.to_json(), &new.to_json()).into_iter().filter(|c| c.effect == Effect::Supervisor);
        assert_eq!(waits.map(|c| c.key).collect::<Vec<_>>(), waiting);
        assert_eq!(holding(&json, &own(&json)), (json.clone(), Vec::new()));
    }

    #[test]
    fn who_was_started_in_another_folder_is_behind() {
        let marks = |dir: &str| fingerprints(&format!(r#"{{"dataDir":"{dir}"}}"#));
        let (old, new) = (marks("/a"), marks("/b"));
        assert!(Daemon::ALL.iter().all(|d| old.get(d) != new.get(d)));
    }

    /// Each name in the tables must be a key of the schema, so that a renamed key is noticed.
    #[test]
    fn the_tables_name_real_keys() {
        let known = values(&wk_config::Config::default().to_json());
        let first = |word: &str| known.keys().any(|k| k == word || k.starts_with(&format!("{word}.")));
        for (word, _) in READERS {
            assert!(first(word), "{word}");
        }
        for key in OWN {
            assert!(known.contains_key(key), "{key}");
        }
        assert!(OWN_READ.iter().all(|(key, _)| OWN.contains(key)));
        for limit in LIMITS {
            let key = format!("supervisor.daemons.worker.user.{limit}");
            assert!(known.contains_key(&key) && limit_of(&key) == Some(Daemon::Worker(Pool::User)), "{key}");
        }
    }
}
