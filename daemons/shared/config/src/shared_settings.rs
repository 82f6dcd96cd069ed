//! Settings that must be equal on all nodes of a cluster, because each node applies its own file to the users and
//! channels it serves. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use wk_types::hash::{fnv1a64, mix};

use crate::events::{DEFAULT_EVENTS, MSG_UPDATED};
use crate::load::LoadedConfig;
use crate::old_release;
use crate::schema::{BeforeSend, Config};
use crate::value::ITEM_TERMINATOR;

/// Keys and whole sections that affect clients and backends.
/// Nodes of different releases compare them by index, so add new entries at the end, and keep those of removed keys. A
/// new key inside one of these sections would change its fingerprint, and must be left out.
const SHARED_KEYS: [&str; 63] = [
    "tokenAuthOn",
    "managerToken",
    "managerUID",
    "stress",
    "whitelistOffOfPerson",
    "disableEncryption",
    "disableJSONRPC",
    "disableCMDMessageSync",
    "connIdleTime",
    "customerService.visitorsOn",
    "customerService.visitorsSuffix",
    "channel.subscriberCompressOfCount",
    "conversation.on",
    "conversation.userMaxCount",
    "messageRetry.interval",
    "messageRetry.scanInterval",
    "messageRetry.maxCount",
    "webhook.httpAddr",
    "webhook.grpcAddr",
    "webhook.msgNotifyEventPushInterval",
    "webhook.msgNotifyEventCountPerPush",
    "webhook.msgNotifyEventRetryMaxCount",
    "webhook.focusEvents",
    "webhook.replayFor",
    "webhook.endpoints",
    "agent.webhook.httpAddr",
    "datasource.addr",
    "datasource.pull",
    "hooks.beforeSend",
    "plugin.enable",
    "plugin.install",
    "plugin.env",
    "plugin.required",
    "plugin.order",
    "plugin.timeout",
    "plugin.sendBudget",
    "plugin.failOpen",
    "plugin.botToBot",
    "plugin.receiveTime",
    "plugin.maxFrame",
    "retention.maxAge",
    "retention.maxCount",
    "retention.maxBytes",
    "retention.totalBytes",
    "retention.types",
    "limits.frameBytes",
    "limits.messagesPerSecond",
    "limits.connectionsPerAddress",
    "webhook.offlineAfter",
    "clients.deny",
    "clients.editFor",
    "clients.secret",
    "channel.streamTimeout",
    "allowedOrigins",
    "conversation.exact",
    "webhook.batch",
    "limits.connectionsPerUser",
    "cluster.replaceAfter",
    "channel.omitOpenStreams",
    "webhook.mutedUids",
    "retention.enforceExpire",
    "channel.membersMayReact",
    "clients.keepOpenStreams",
];

/// Default of `webhook.replayFor` when `webhook.endpoints` is not empty.
const REPLAY_FOR_DEFAULT: Duration = Duration::from_secs(3600);

impl LoadedConfig {
    /// Returns a *fingerprint* for each setting that must be equal on all nodes: a one-byte hash of its value, or 0 for
    /// its default. See [`differing_settings`].
    ///
    /// A fingerprint has only one byte because values may be secrets: one in 255 wrong guesses has the same
    /// fingerprint, so a fingerprint cannot confirm a guess. The cost is that two different values look equal in one of
    /// 255 cases. A difference from the default is always detected.
    ///
    /// UNTIL 0.9: the list begins with the fingerprints for nodes of 0.7, which have other keys and defaults.
    pub fn fingerprints(&self) -> Vec<u8> {
        let current = hash_values(&compared_values(&self.config), &compared_values(&Config::default()));
        [self.old_fingerprints(), current].concat()
    }
}

impl Config {
    /// Returns an equivalent configuration in a normal form.
    fn normalized(&self) -> Self {
        let mut config = self.clone();
        let webhook = &mut config.webhook;
        webhook.grpc_addr.make_ascii_lowercase();
        if !webhook.grpc_addr.is_empty() {
            webhook.http_addr.clear();
        }
        webhook.endpoints.sort_by(|a, b| a.name.cmp(&b.name));
        for events in
            webhook.endpoints.iter_mut().map(|endpoint| &mut endpoint.events).chain([&mut webhook.focus_events])
        {
            let has_event = |name: &str| events.iter().any(|event| event == name);
            if DEFAULT_EVENTS.into_iter().all(has_event) && !has_event(MSG_UPDATED) {
                events.clear();
            }
        }
        if !webhook.endpoints.is_empty() {
            webhook.replay_for = webhook.replay_for.filter(|time| *time != REPLAY_FOR_DEFAULT);
        }
        if config.hooks.before_send.url.is_empty() {
            config.hooks.before_send = BeforeSend::default();
        }
        let retention = &mut config.retention;
        retention.max_age = retention.max_age.filter(|age| !age.0.is_zero());
        retention.max_count = retention.max_count.filter(|count| count.0 > 0);
        retention.max_bytes = retention.max_bytes.filter(|bytes| bytes.0.0 > 0);
        retention.total_bytes = retention.total_bytes.filter(|bytes| bytes.0.0 > 0);
        config
    }
}

/// Returns the keys with their values, in a normal form.
pub(crate) fn compared_values(config: &Config) -> BTreeMap<String, String> {
    let mut values = config.normalized().to_map();
    values.retain(|path, _| !(path.starts_with("webhook.endpoints.") && path.ends_with(".concurrency")));
    values
}

/// Returns the fingerprint of each shared key.
pub(crate) fn hash_values(values: &BTreeMap<String, String>, defaults: &BTreeMap<String, String>) -> Vec<u8> {
    SHARED_KEYS.iter().map(|key| fingerprint(&values_under(values, key), &values_under(defaults, key))).collect()
}

/// Returns 0 for the default, and else a hash from 1 to 255.
fn fingerprint(text: &str, default: &str) -> u8 {
    if text == default { 0 } else { u8::try_from(mix(fnv1a64(text.as_bytes())) % 255 + 1).unwrap_or(u8::MAX) }
}

/// Returns the settings in which two nodes differ, by their [fingerprints](LoadedConfig::fingerprints). Settings that
/// one of the releases does not know are ignored.
pub fn differing_settings(left: &[u8], right: &[u8]) -> Vec<&'static str> {
    let has_current_part = left.len().min(right.len()) > old_release::FINGERPRINT_COUNT;
    let skipped = if has_current_part { old_release::FINGERPRINT_COUNT } else { 0 };
    SHARED_KEYS
        .into_iter()
        .zip(left.iter().zip(right).skip(skipped))
        .filter(|(_, (left, right))| left != right)
        .map(|(key, _)| key)
        .collect()
}

/// Returns the values of a key, or of all keys of a section.
fn values_under(values: &BTreeMap<String, String>, key: &str) -> String {
    let mut text = String::new();
    for (path, value) in values {
        if let Some(suffix) = path.strip_prefix(key)
            && (suffix.is_empty() || suffix.starts_with('.'))
        {
            text += &format!("{suffix}={}\n", sort_items(value));
        }
    }
    text
}

/// Sorts the items of a list, so that their order does not matter.
fn sort_items(value: &str) -> String {
    let items: BTreeSet<String> =
        value.split([ITEM_TERMINATOR, ' ']).filter(|item| !item.is_empty()).map(normalize_url).collect();
    items.into_iter().collect::<Vec<_>>().join(" ")
}

/// Normalises a URL: converts scheme and host to lower case, and removes a path that is only a slash.
fn normalize_url(item: &str) -> String {
    let Some((scheme, rest)) = item.split_once("://") else { return item.to_owned() };
    let (host, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    format!("{}://{}{}", scheme.to_ascii_lowercase(), host.to_ascii_lowercase(), if path == "/" { "" } else { path })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Inputs, load};

    fn fingerprints(text: &str) -> Vec<u8> {
        load(&Inputs { file: Some(("wukongim.yaml", text)), ..Inputs::default() }).unwrap().fingerprints()
    }

    #[test]
    fn reports_keys_that_differ() {
        let first = "tokenAuthOn: false\ncustomerService: {visitorsOn: false}\nmanagerToken: secret\n\
            webhook:\n  httpAddr: http://backend/im\n  endpoints:\n    - {name: a, url: 'http://a'}\n";
        assert_eq!(
            differing_settings(&fingerprints(first), &fingerprints("")),
            ["tokenAuthOn", "managerToken", "webhook.httpAddr", "webhook.endpoints"]
        );
        assert_eq!(
            differing_settings(&fingerprints(first), &fingerprints(&first.replace("secret", "typo"))),
            ["managerToken"]
        );
        assert!(differing_settings(&fingerprints(first), &[]).is_empty(), "an older release sends no fingerprints");
        assert_eq!(
            differing_settings(&fingerprints(first), &fingerprints("")[..2]),
            ["tokenAuthOn", "managerToken"],
            "keys unknown to one release are ignored"
        );
    }

    #[test]
    fn zero_differs_from_a_default() {
        let never = fingerprints("webhook: {offlineAfter: 0}\ncluster: {replaceAfter: 0}");
        assert_eq!(differing_settings(&never, &fingerprints("")), ["webhook.offlineAfter", "cluster.replaceAfter"]);
    }

    #[test]
    fn node_local_settings_are_ignored() {
        let local_only = "rootDir: /data\naddr: 0.0.0.0:6100\nexternal: {ip: 1.2.3.4}\ncluster: {nodeId: 7}\n\
            workers: {user: 4}\nlogger: {level: 1}\n";
        assert_eq!(fingerprints(local_only), fingerprints(""));
    }

    #[test]
    fn equivalent_values_have_equal_fingerprints() {
        for (left, right) in [
            (include_str!("../wukongim.yaml"), ""),
            ("tokenAuthOn: yes\nconnIdleTime: 2m", "tokenAuthOn: TRUE\nconnIdleTime: 120s"),
            ("webhook: {focusEvents: [msg.offline, msg.notify]}", "webhook: {focusEvents: msg.notify msg.offline}"),
            ("webhook: {focusEvents: [msg.offline, msg.notify, user.onlinestatus]}", ""),
            ("webhook: {httpAddr: 'HTTP://Backend:80/'}", "webhook: {httpAddr: 'http://backend:80'}"),
            ("webhook: {httpAddr: 'http://b', grpcAddr: 'B:1'}", "webhook: {grpcAddr: 'b:1'}"),
            (
                "webhook: {replayFor: 1h, endpoints: [{name: a, url: 'http://a'}, {name: b, url: 'http://b', keepFor: \
                 7d}]}",
                "webhook: {endpoints: [{name: b, url: 'http://b'}, {name: a, url: 'http://a'}]}",
            ),
            ("customerService: {visitorsOn: false}\nretention: {maxAge: 0, maxCount: 0}", ""),
            ("conversation: {exact: true}\nwebhook: {offlineAfter: 10s}\ncluster: {replaceAfter: 10m}", ""),
            (
                "webhook: {endpoints: [{name: a, url: 'http://a', concurrency: 400, mutedUids: true}]}",
                "webhook: {endpoints: [{name: a, url: 'http://a'}]}",
            ),
            ("hooks: {beforeSend: {timeout: 2s}}\nplugin: {order: DESC}", ""),
        ] {
            assert_eq!(
                differing_settings(&fingerprints(left), &fingerprints(right)),
                Vec::<&str>::new(),
                "{left}\n---\n{right}"
            );
        }
        assert_ne!(
            fingerprints("webhook: {httpAddr: 'http://b/Im'}"),
            fingerprints("webhook: {httpAddr: 'http://b/im'}")
        );
    }

    #[test]
    fn shared_keys_exist_in_the_schema() {
        let all_keys: BTreeMap<String, String> =
            Config::all_keys().chain(crate::removed_keys().map(str::to_owned)).map(|key| (key, "x".into())).collect();
        assert!(SHARED_KEYS.iter().all(|key| !values_under(&all_keys, key).is_empty()));
    }
}
