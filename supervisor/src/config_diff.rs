//! Compares two configurations: which keys differ, which daemons read them, and when the change takes effect. It does
//! no I/O.

use std::collections::BTreeMap;

use serde_json::Value;
use wk_config::{Config, Effect, Reload};
use wk_proto::supervisor::v1 as pb;
use wk_types::hash::fnv1a64;
use wk_types::{Daemon, Pool};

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

/// Keys that differ between two configurations, sorted.
pub fn diff(old: &Config, new: &Config) -> Vec<Change> {
    let old_values = old.to_map();
    let new_values = new.to_map();
    // Items of lists may exist in only one of them.
    let mut keys = old.reloads();
    keys.extend(new.reloads());
    let changed = keys.into_iter().filter(|(key, _)| old_values.get(key) != new_values.get(key));
    changed
        .map(|(key, reload)| {
            let must_restart = |daemon: &Daemon| reload.effect == Effect::Restart && reload.is_read_by(*daemon);
            Change { key, effect: reload.effect, daemons: Daemon::ALL.into_iter().filter(must_restart).collect() }
        })
        .collect()
}

/// Keys that take effect only at the next start of the supervisor, sorted.
fn pinned_keys() -> impl Iterator<Item = String> {
    let keys = Config::default().reloads().into_iter();
    keys.filter(|(_, reload)| reload.effect == Effect::Supervisor).map(|(key, _)| key)
}

/// Keys that only take effect at the next start of the supervisor, with their values in this configuration
/// ([`Config::to_json`]).
pub fn pinned_values(json: &str) -> BTreeMap<String, String> {
    let mut keys = parse_values(json);
    pinned_keys().filter_map(|key| keys.remove_entry(&key)).collect()
}

/// Replaces values in a configuration by those in `pinned`. Also returns the keys whose new values have to wait,
/// sorted.
#[must_use]
pub fn apply_pinned(json: &str, pinned: &BTreeMap<String, String>) -> (String, Vec<String>) {
    let mut keys = parse_values(json);
    let mut pending_keys = Vec::new();
    for (key, pinned_value) in pinned_keys().filter_map(|key| pinned.get_key_value(&key)) {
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
pub fn fingerprints(config: &Config) -> BTreeMap<Daemon, u64> {
    let mut sums: BTreeMap<Daemon, u64> = Daemon::ALL.into_iter().map(|d| (d, 0)).collect();
    for ((key, value), reload) in config.to_map().into_iter().zip(config.reloads().into_values()) {
        // Hash the value as JSON, because fingerprints are compared with those that an earlier supervisor stored.
        let hash = fnv1a64(&[key.as_bytes(), Value::String(value).to_string().as_bytes()].join(&0));
        for (_, sum) in sums.iter_mut().filter(|(daemon, _)| is_read_in_process(config, reload, **daemon)) {
            // The order of the keys does not matter, because each occurs once.
            *sum = sum.wrapping_add(hash);
        }
    }
    sums
}

/// Whether the process of a daemon reads a key. All worker pools may share one process.
fn is_read_in_process(config: &Config, reload: Reload, daemon: Daemon) -> bool {
    match daemon {
        Daemon::Worker(_) if config.workers.one_process => {
            Pool::ALL.into_iter().any(|pool| reload.is_read_by(Daemon::Worker(pool)))
        }
        _ => reload.is_read_by(daemon),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_key(config: &Config, key: &str, value: &str) -> Config {
        let mut values = config.to_map();
        values.insert(key.into(), value.into());
        Config::from_json(&serde_json::to_string(&values).unwrap()).unwrap()
    }

    fn stale_daemons(old: &Config, new: &Config) -> Vec<Daemon> {
        let [old, new] = [old, new].map(fingerprints);
        Daemon::ALL.into_iter().filter(|daemon| old[daemon] != new[daemon]).collect()
    }

    #[test]
    fn change_has_the_declared_effect_and_makes_only_its_readers_stale() {
        let [user, channel, push] = Pool::ALL.map(Daemon::Worker);
        let old = Config::default();
        for (key, value, effect, readers) in [
            ("cluster.nodeId", "2", Effect::Supervisor, &Daemon::ALL[..]),
            ("dataDir", "/b", Effect::Supervisor, &Daemon::ALL),
            ("cluster.threads", "2", Effect::Restart, &Daemon::ALL),
            ("webhook.httpAddr", "http://b", Effect::Restart, &[Daemon::Api, user, push]),
            ("tag.expire", "2s", Effect::Restart, &[Daemon::Api, user, channel, push]),
            ("supervisor.daemons.worker.user.pidsMax", "99", Effect::Restart, &[user]),
            ("supervisor.daemons.api.backoff.cap", "1s", Effect::Live, &[]),
            ("supervisor.daemons.worker.user.liveness.period", "1s", Effect::Live, &[]),
            ("supervisor.stopTimeout", "1s", Effect::Live, &[]),
            ("workers.channel", "2", Effect::Live, &[]),
        ] {
            let new = with_key(&old, key, value);
            let daemons = if effect == Effect::Restart { readers.to_vec() } else { Vec::new() };
            assert_eq!(diff(&old, &new), [Change { key: key.into(), effect, daemons }]);
            assert_eq!(stale_daemons(&old, &new), readers, "{key}");
        }
        assert_eq!(diff(&old, &old), []);
    }

    #[test]
    fn added_and_removed_list_items_are_changes() {
        let without = Config::default();
        let with = with_key(&without, "alerts.receivers.1.name", "ops");
        assert!(diff(&without, &with).iter().any(|change| change.key == "alerts.receivers.1.name"));
        assert_eq!(diff(&with, &without), diff(&without, &with));
        assert_eq!(stale_daemons(&with, &without), [Daemon::Api]);
    }

    #[test]
    fn single_worker_process_reads_the_keys_of_all_pools() {
        for one_process in [false, true] {
            let old = with_key(&Config::default(), "workers.oneProcess", &one_process.to_string());
            let new = with_key(&old, "hooks.beforeSend.url", "http://b");
            assert_eq!(stale_daemons(&old, &new).contains(&Daemon::Worker(Pool::User)), one_process);
        }
    }

    #[test]
    fn pinned_keys_keep_old_values_and_are_listed() {
        let old = Config::default();
        let mut new = old.clone();
        new.workers.one_process = true;
        new.cluster.node_id.id = 7;
        new.data_dir = "/elsewhere".into();
        new.tag.expire = std::time::Duration::from_secs(1);
        let (json, pending_keys) = apply_pinned(&new.to_json(), &pinned_values(&old.to_json()));
        assert_eq!(pending_keys, ["cluster.nodeId", "dataDir", "workers.oneProcess"]);
        let effective = Config::from_json(&json).unwrap();
        assert_eq!(
            (effective.workers.one_process, effective.cluster.node_id, &effective.data_dir),
            (false, old.cluster.node_id, &old.data_dir)
        );
        assert_eq!(effective.tag.expire, new.tag.expire, "all others are new");
        let deferred = diff(&old, &new).into_iter().filter(|c| c.effect == Effect::Supervisor);
        assert_eq!(deferred.map(|c| c.key).collect::<Vec<_>>(), pending_keys);
        assert_eq!(apply_pinned(&json, &pinned_values(&json)), (json.clone(), Vec::new()));
    }
}
