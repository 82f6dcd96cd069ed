//! Settings that must be equal on all nodes of a cluster, because each node applies its own file to the users and channels it serves. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use wk_types::hash::{fnv1a64, mix};

use crate::events::{DEFAULT_EVENTS, MSG_UPDATED};
use crate::schema::{BeforeSend, Config};
use crate::value::ITEM_END;

/// Keys and whole sections that affect clients and backends.
/// Nodes of different releases compare them by index, so add new entries at the end and never remove one.
const ALIKE: [&str; 54] = [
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
];

/// Default of `webhook.replayFor` when `webhook.endpoints` is not empty.
const REPLAY_FOR: Duration = Duration::from_secs(3600);

impl Config {
    /// Returns a *mark* for each setting that must be equal on all nodes: a one-byte hash of its value, or 0 for the default. See [`unlike`].
    ///
    /// A mark has only one byte because values may be secrets: one in 255 wrong guesses has the same mark, so a mark cannot confirm a guess.
    /// The cost is that two different values look equal in one of 255 cases. A difference from the default is always detected.
    pub fn marks(&self) -> Vec<u8> {
        let (own, usual) = (self.in_effect().texts(), Self::default().in_effect().texts());
        let mark = |key: &&str| {
            let text = text(&own, key);
            if text == self::text(&usual, key) { 0 } else { u8::try_from(mix(fnv1a64(text.as_bytes())) % 255 + 1).unwrap_or(u8::MAX) }
        };
        ALIKE.iter().map(mark).collect()
    }

    /// Returns an equivalent configuration in a normal form.
    fn in_effect(&self) -> Self {
        let mut config = self.clone();
        let webhook = &mut config.webhook;
        webhook.grpc_addr.make_ascii_lowercase();
        if !webhook.grpc_addr.is_empty() {
            webhook.http_addr.clear();
        }
        webhook.endpoints.sort_by(|a, b| a.name.cmp(&b.name));
        for events in webhook.endpoints.iter_mut().map(|endpoint| &mut endpoint.events).chain([&mut webhook.focus_events]) {
            let has = |name: &str| events.iter().any(|event| event == name);
            if DEFAULT_EVENTS.into_iter().all(has) && !has(MSG_UPDATED) {
                events.clear();
            }
        }
        if !webhook.endpoints.is_empty() {
            webhook.replay_for = webhook.replay_for.filter(|time| *time != REPLAY_FOR);
        }
        if config.hooks.before_send.url.is_empty() {
            config.hooks.before_send = BeforeSend::default();
        }
        config.customer_service.visitors_on = config.customer_service.visitors_on.filter(|on| !on);
        let retention = &mut config.retention;
        retention.max_age = retention.max_age.filter(|age| !age.0.is_zero());
        retention.max_count = retention.max_count.filter(|count| count.0 > 0);
        retention.max_bytes = retention.max_bytes.filter(|bytes| bytes.0.0 > 0);
        retention.total_bytes = retention.total_bytes.filter(|bytes| bytes.0.0 > 0);
        config
    }
}

/// Returns the settings in which two nodes differ, by their [marks](Config::marks). Settings that one of the releases does not know are ignored.
pub fn unlike(one: &[u8], other: &[u8]) -> Vec<&'static str> {
    ALIKE.into_iter().zip(one.iter().zip(other)).filter(|(_, (one, other))| one != other).map(|(key, _)| key).collect()
}

/// Returns the values of a key, or of all keys of a section.
fn text(texts: &BTreeMap<String, String>, key: &str) -> String {
    let below = |path: &str| path.strip_prefix(key).filter(|rest| rest.is_empty() || rest.starts_with('.')).map(str::to_owned);
    texts.iter().filter_map(|(path, value)| Some(format!("{}={}\n", below(path)?, words(value)))).collect()
}

/// Sorts the items of a list, so that their order does not matter.
fn words(value: &str) -> String {
    let words: BTreeSet<String> = value.split([ITEM_END, ' ']).filter(|word| !word.is_empty()).map(address).collect();
    words.into_iter().collect::<Vec<_>>().join(" ")
}

/// Normalises a URL: converts scheme and host to lower case, and removes a path that is only a slash.
fn address(word: &str) -> String {
    let Some((scheme, rest)) = word.split_once("://") else { return word.to_owned() };
    let (host, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    format!("{}://{}{}", scheme.to_ascii_lowercase(), host.to_ascii_lowercase(), if path == "/" { "" } else { path })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Inputs, load};

    fn marks(text: &str) -> Vec<u8> {
        load(&Inputs { file: Some(("wukongim.yaml", text)), ..Inputs::default() }).unwrap().config.marks()
    }

    #[test]
    fn names_what_another_node_lacks() {
        let first = "tokenAuthOn: true\nmanagerToken: secret\nwebhook:\n  httpAddr: http://backend/im\n  endpoints:\n    - {name: a, url: 'http://a'}\n";
        assert_eq!(unlike(&marks(first), &marks("")), ["tokenAuthOn", "managerToken", "webhook.httpAddr", "webhook.endpoints"]);
        assert_eq!(unlike(&marks(first), &marks(&first.replace("secret", "typo"))), ["managerToken"]);
        assert!(unlike(&marks(first), &[]).is_empty(), "an older release says nothing");
        assert_eq!(unlike(&marks(first), &marks("")[..2]), ["tokenAuthOn", "managerToken"], "nor does it know newer keys");
    }

    #[test]
    fn what_is_a_nodes_own_is_no_difference() {
        let own =
            "rootDir: /data\naddr: 0.0.0.0:6100\nexternal: {ip: 1.2.3.4}\ncluster: {nodeId: 7}\nworkers: {user: 4}\nlogger: {level: 1}\n";
        assert_eq!(marks(own), vec![0; ALIKE.len()]);
    }

    #[test]
    fn equal_effect_is_no_difference() {
        for (one, other) in [
            (include_str!("../wukongim.yaml"), ""),
            ("tokenAuthOn: yes\nconnIdleTime: 2m", "tokenAuthOn: TRUE\nconnIdleTime: 120s"),
            ("webhook: {focusEvents: [msg.offline, msg.notify]}", "webhook: {focusEvents: msg.notify msg.offline}"),
            ("webhook: {focusEvents: [msg.offline, msg.notify, user.onlinestatus]}", ""),
            ("webhook: {httpAddr: 'HTTP://Backend:80/'}", "webhook: {httpAddr: 'http://backend:80'}"),
            ("webhook: {httpAddr: 'http://b', grpcAddr: 'B:1'}", "webhook: {grpcAddr: 'b:1'}"),
            (
                "webhook: {replayFor: 1h, endpoints: [{name: a, url: 'http://a'}, {name: b, url: 'http://b', keepFor: 7d}]}",
                "webhook: {endpoints: [{name: b, url: 'http://b'}, {name: a, url: 'http://a'}]}",
            ),
            ("customerService: {visitorsOn: true}\nretention: {maxAge: 0, maxCount: 0}", ""),
            ("hooks: {beforeSend: {timeout: 2s}}\nplugin: {order: DESC}", ""),
        ] {
            assert_eq!(unlike(&marks(one), &marks(other)), Vec::<&str>::new(), "{one}\n---\n{other}");
        }
        assert_ne!(marks("webhook: {httpAddr: 'http://b/Im'}"), marks("webhook: {httpAddr: 'http://b/im'}"));
    }

    #[test]
    fn all_are_keys_of_the_schema() {
        let known: BTreeMap<String, String> = Config::every_key().map(|key| (key, "x".to_owned())).collect();
        assert!(ALIKE.iter().all(|key| !text(&known, key).is_empty()));
    }
}
