//! Checks that the schema of the configuration names a daemon as a reader of all keys that it uses.

use std::collections::BTreeSet;
use std::fmt::Debug;

use wk_config::Config;
use wk_types::Daemon;

/// Every key accepts one of these values, and does not have it already.
const VALUES: &str = "7 true false 7s 77MiB 127.0.0.1:7 a=77MiB release zh slack epoll required refuse legacy \
    subscribers never kill proxy v3";

/// Settings without which other keys are ignored.
const FEATURES_ON: &str = r#"{
    "customerService.visitorsOn": "true", "managerToken": "t", "clients.addr": "0.0.0.0:1",
    "cluster.token": "sixteen-letters.",
    "wssAddr": "0.0.0.0:2", "tlsAddr": "0.0.0.0:3", "datasource.addr": "http://b", "hooks.beforeSend.url": "http://b",
    "webhook.httpAddr": "http://b", "webhook.endpoints.1.url": "http://b", "alerts.receivers.1.url": "http://b"
}"#;

/// Changes every key, one at a time. `derive` returns the settings that `daemon` takes from a configuration.
///
/// # Panics
/// The settings depend on a key whose reload does not reach the daemon.
pub fn assert_readers_declared<T: Debug>(daemon: Daemon, derive: impl Fn(&Config) -> T) {
    let keys = undeclared_keys(daemon, &|config| format!("{:?}", derive(config)));
    assert!(keys.is_empty(), "add {} to the readers of these keys in the schema: {keys:?}", daemon.name());
}

fn undeclared_keys(daemon: Daemon, derive: &dyn Fn(&Config) -> String) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    for base in [Config::default(), Config::from_json(FEATURES_ON).expect("the settings are valid")] {
        let before = derive(&base);
        for (key, _) in base.reloads().into_iter().filter(|(_, reload)| !reload.is_read_by(daemon)) {
            // Two values, because an optional switch means the same with one of them.
            let changes: Vec<Config> = changes_of(&base, &key).take(2).collect();
            assert!(!changes.is_empty(), "add a value for {key} to VALUES");
            if changes.iter().any(|changed| derive(changed) != before) {
                keys.insert(key);
            }
        }
    }
    keys
}

/// Configurations that differ from `base` only in this key.
fn changes_of(base: &Config, key: &str) -> impl Iterator<Item = Config> {
    let defaults = Config::default().to_map();
    let mut values = base.to_map();
    values.retain(|key, value| defaults.get(key) != Some(value));
    VALUES.split(' ').filter_map(move |value| {
        values.insert(key.into(), value.into());
        Config::from_json(&serde_json::to_string(&values).ok()?).ok().filter(|changed| changed != base)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_keys_that_are_read_but_not_declared() {
        let keys = undeclared_keys(Daemon::PluginHost, &|config| format!("{:?}", (&config.plugin, config.visitors())));
        assert_eq!(
            Vec::from_iter(keys),
            ["customerService.visitorsOn", "customerService.visitorsSuffix", "tokenAuthOn"]
        );
    }
}
