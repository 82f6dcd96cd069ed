//! The configuration as the processes of release 0.7 need it, during a roll or a fallback.
//!
//! UNTIL 0.9: this file.

use std::collections::BTreeMap;

use crate::load::LoadedConfig;
use crate::removed::{ENFORCE_EXPIRE, endpoint_key};
use crate::schema::Config;
use crate::shared_settings::{compared_values, hash_values};

/// Number of the fingerprints that 0.7 compares.
pub(crate) const FINGERPRINT_COUNT: usize = 63;

/// Keys that had no value by default, and for which 0 meant the same.
const NEW_DEFAULTS: [&str; 2] = ["webhook.offlineAfter", "cluster.replaceAfter"];
const ZERO_TIME: &str = "0ns";

impl LoadedConfig {
    /// Returns [`Config::to_json`] with the removed keys, to which a daemon of 0.7 would give their old defaults.
    /// `enforced_expire`: see [`crate::ProtectionRecord::enforced_expire`].
    ///
    /// # Panics
    /// Never: a map of strings is valid JSON.
    pub fn json_for_daemons(&self, enforced_expire: bool) -> String {
        let mut values = self.config.to_map();
        values.extend(self.removed_keys.clone());
        let endpoint_keys = (1..=self.config.webhook.endpoints.len()).map(endpoint_key);
        for key in endpoint_keys.chain(["conversation.exact".into(), "webhook.mutedUids".into()]) {
            values.insert(key, true.to_string());
        }
        values.insert(ENFORCE_EXPIRE.into(), enforced_expire.to_string());
        for key in NEW_DEFAULTS {
            // With a unit, 0.7 takes 0 for "at once".
            if values.get(key).is_some_and(|value| value == ZERO_TIME) {
                values.insert(key.into(), "0".into());
            }
        }
        serde_json::to_string(&values).expect("a map of strings is always valid JSON")
    }

    /// Returns the fingerprints that 0.7 has for the same sources. So an upgraded node gets shards like the others.
    pub(crate) fn old_fingerprints(&self) -> Vec<u8> {
        let is_written = |key: &str| self.sources.contains_key(&key.to_ascii_lowercase());
        let mut config = self.config.clone();
        // Without tokens, this key has no effect and need not be written.
        config.customer_service.visitors_on |= !config.token_auth_on && !is_written("customerService.visitorsOn");
        let mut values = compared_values(&config);
        values.retain(|key, value| !NEW_DEFAULTS.contains(&key.as_str()) || is_written(key) && value != ZERO_TIME);
        let enabled = self.removed_keys.iter().filter(|(_, value)| *value == "true");
        values.extend(enabled.map(|(key, value)| (self.key_after_sorting(key), value.clone())));
        let mut fingerprints = hash_values(&values, &old_defaults());
        fingerprints.truncate(FINGERPRINT_COUNT);
        fingerprints
    }

    /// Endpoints are compared in the order of their names.
    fn key_after_sorting(&self, key: &str) -> String {
        let endpoints = &self.config.webhook.endpoints;
        match (1..).zip(endpoints).find(|(number, _)| endpoint_key(*number) == key) {
            Some((_, own)) => endpoint_key(endpoints.iter().filter(|other| other.name <= own.name).count()),
            None => key.to_owned(),
        }
    }
}

fn old_defaults() -> BTreeMap<String, String> {
    let mut config = Config { token_auth_on: false, ..Config::default() };
    config.customer_service.visitors_on = true;
    let mut values = compared_values(&config);
    values.retain(|key, _| !NEW_DEFAULTS.contains(&key.as_str()));
    values
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Inputs, differing_settings, load};

    fn load_text(text: &str) -> LoadedConfig {
        load(&Inputs { file: Some(("wukongim.yaml", text)), ..Inputs::default() }).unwrap()
    }

    #[test]
    fn fingerprints_equal_those_of_the_old_release() {
        for (text, expected) in [
            ("tokenAuthOn: false", &[][..]),
            ("tokenAuthOn: false\nwebhook: {offlineAfter: 0}\ncluster: {replaceAfter: 0}", &[]),
            (
                "tokenAuthOn: false\n\
                 webhook: {endpoints: [{name: a, url: 'http://a', batch: true}, {name: b, url: 'http://b'}]}",
                &[(24, 91)],
            ),
            (
                "tokenAuthOn: false\n\
                 webhook: {endpoints: [{name: b, url: 'http://b', mutedUids: true}, {name: a, url: 'http://a'}]}",
                &[(24, 4)],
            ),
            (
                "tokenAuthOn: true\ncustomerService: {visitorsOn: false}\nconversation: {exact: true}\n\
                 retention: {enforceExpire: true}\nwebhook: {offlineAfter: 10s, mutedUids: true}\n\
                 cluster: {replaceAfter: 10m}\nchannel: {omitOpenStreams: true}\nclients: {keepOpenStreams: false}",
                &[(0, 246), (9, 101), (48, 57), (54, 246), (57, 3), (58, 246), (59, 246), (60, 246)],
            ),
        ] {
            let mut old = vec![0; FINGERPRINT_COUNT];
            for (position, fingerprint) in expected {
                old[*position] = *fingerprint;
            }
            let new = load_text(text).fingerprints();
            assert_eq!(new[..FINGERPRINT_COUNT], old, "{text}");
            assert_eq!(differing_settings(&new, &old), Vec::<&str>::new());
        }
        let without_tokens = [0; FINGERPRINT_COUNT];
        assert_eq!(
            differing_settings(&without_tokens, &load_text("").fingerprints()),
            ["tokenAuthOn", "customerService.visitorsOn"]
        );
    }

    #[test]
    fn old_daemons_get_the_rules_and_the_recorded_expiry() {
        let loaded = load_text(
            "retention: {enforceExpire: true}\nchannel: {omitOpenStreams: yes}\ncluster: {replaceAfter: 0s}\n\
             webhook: {endpoints: [{name: a, url: 'http://a'}]}",
        );
        let json = loaded.json_for_daemons(false);
        let values: BTreeMap<String, String> = serde_json::from_str(&json).unwrap();
        for key in ["conversation.exact", "webhook.mutedUids", &endpoint_key(1), "channel.omitOpenStreams"] {
            assert_eq!(values[key], "true", "{key}");
        }
        assert_eq!([&values[ENFORCE_EXPIRE], &values["cluster.replaceAfter"]], ["false", "0"]);
        assert_eq!(Config::from_json(&json).unwrap(), loaded.config);
    }
}
