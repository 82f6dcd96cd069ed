//! Keys that chose between a right and a wrong behaviour (`docs/reference/configuration.md` §2). A file may still have
//! them, but only with the value that is now the rule, so that nobody's choice is overridden unnoticed.

use std::collections::BTreeMap;

use crate::reload::LIVE;
use crate::section::{Constraint, KeyVisitor};
use crate::value::{RawValue, Value, parse_bool};

pub(crate) const ENFORCE_EXPIRE: &str = "retention.enforceExpire";
const MUTES: &str = "users who have muted a chat are always left out of to_uids";

const REMOVED_KEYS: [RemovedKey; 6] = [
    RemovedKey {
        key: "conversation.exact",
        allowed: &["true"],
        rule: "all devices always show the same chats, and only messages with red_dot are unread",
    },
    RemovedKey {
        key: ENFORCE_EXPIRE,
        allowed: &["true"],
        rule: "a new message with expire is always deleted at its time; those that are already stored stay",
    },
    RemovedKey { key: "webhook.mutedUids", allowed: &["true"], rule: MUTES },
    RemovedKey {
        key: "gateway.onSendTimeout",
        allowed: &["wait"],
        rule: "the gateway always waits for the outcome of a message",
    },
    RemovedKey { key: "channel.omitOpenStreams", allowed: &["true", "false"], rule: "phones never get open streams" },
    RemovedKey { key: "clients.keepOpenStreams", allowed: &["true", "false"], rule: "phones never get open streams" },
];

/// Key in each item of `webhook.endpoints`.
const ENDPOINT_KEY: RemovedKey = RemovedKey { key: "mutedUids", allowed: &["true"], rule: MUTES };

struct RemovedKey {
    key: &'static str,
    allowed: &'static [&'static str],
    /// What the node does without the key.
    rule: &'static str,
}

impl RemovedKey {
    /// Returns the value that the visitor sets, in its normal form.
    fn read(&self, visitor: &mut dyn KeyVisitor) -> Option<String> {
        let mut text = String::new();
        visitor.field(self.key, LIVE, &mut text, Some(self));
        if text.is_empty() { None } else { Some(normalize(&text)) }
    }
}

impl Constraint for RemovedKey {
    fn allowed(&self) -> String {
        format!("no value, so remove this key: {}", self.rule)
    }

    fn violation(&self, target: &dyn Value) -> Option<String> {
        if self.allowed.contains(&normalize(&target.show()).as_str()) { None } else { Some(self.allowed()) }
    }

    fn set_zero(&self, target: &mut dyn Value) -> bool {
        target.set(&RawValue::Text("false".into())).is_ok()
    }
}

/// Visits the removed keys, and returns those that get a value.
pub(crate) fn read(visitor: &mut dyn KeyVisitor, endpoint_count: usize) -> BTreeMap<String, String> {
    let mut values = BTreeMap::new();
    for removed in &REMOVED_KEYS {
        values.extend(removed.read(visitor).map(|value| (removed.key.to_owned(), value)));
    }
    for number in 1..=endpoint_count {
        visitor.enter(&format!("webhook.endpoints.{number}"));
        values.extend(ENDPOINT_KEY.read(visitor).map(|value| (endpoint_key(number), value)));
        visitor.leave();
    }
    values
}

/// Path of the removed key of an endpoint. `number` begins at 1.
pub(crate) fn endpoint_key(number: usize) -> String {
    format!("webhook.endpoints.{number}.{}", ENDPOINT_KEY.key)
}

/// Names of the removed keys outside of lists.
pub fn removed_keys() -> impl Iterator<Item = &'static str> {
    REMOVED_KEYS.iter().map(|removed| removed.key)
}

fn normalize(text: &str) -> String {
    parse_bool(text).map_or_else(|| text.to_ascii_lowercase(), |flag| flag.to_string())
}

#[cfg(test)]
mod tests {
    use crate::{Config, ConfigError, Env, Inputs, LoadedConfig, load};

    fn load_text(text: &str, env: &[(&str, &str)]) -> Result<LoadedConfig, ConfigError> {
        let env = Env::from_pairs(env.iter().copied());
        load(&Inputs { file: Some(("w.yaml", text)), env, strict: true, ..Inputs::default() })
    }

    fn config(text: &str) -> Config {
        load_text(text, &[]).unwrap().config
    }

    #[test]
    fn value_that_is_the_rule_loads_and_changes_nothing() {
        for text in [
            "conversation: {exact: true}",
            "Retention: {ENFORCEEXPIRE: Yes}",
            "webhook: {mutedUids: 1}",
            "gateway: {onSendTimeout: Wait}",
            "channel: {omitOpenStreams: true}\nclients: {keepOpenStreams: false}",
            "channel: {omitOpenStreams: 0}\nclients: {keepOpenStreams: true}",
            "conversation:\n  exact:\n",
        ] {
            assert_eq!(config(text), config(""), "{text}");
        }
        let endpoint = "webhook: {endpoints: [{name: a, url: 'http://a', mutedUids: true}]}";
        assert_eq!(config(endpoint), config(&endpoint.replace(", mutedUids: true", "")));
        assert_eq!(load_text("", &[("WK_CONVERSATION_EXACT", "true")]).unwrap().warnings, Vec::<String>::new());
    }

    #[test]
    fn other_value_is_refused_with_the_remedy() {
        for (text, env, key) in [
            ("conversation: {exact: false}", &[][..], "conversation.exact"),
            ("conversation: {exact: maybe}", &[], "conversation.exact"),
            ("retention: {enforceExpire: 0}", &[], "retention.enforceExpire"),
            ("", &[("WK_WEBHOOK_MUTEDUIDS", "off")], "webhook.mutedUids"),
            ("webhook: {endpoints: [{name: a, url: 'http://a', mutedUids: no}]}", &[], "webhook.endpoints.1.mutedUids"),
            ("gateway: {onSendTimeout: refuse}", &[], "gateway.onSendTimeout"),
        ] {
            let problems = load_text(text, env).unwrap_err().problems;
            assert_eq!(Vec::from_iter(problems.iter().map(|problem| &*problem.key)), [key]);
            assert!(problems[0].allowed.contains("remove this key: "), "{problems:?}");
        }
    }
}
