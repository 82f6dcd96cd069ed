//! Reads the compose files of this repository, so that containers run with their settings.

use std::collections::BTreeMap;
use std::fs;

use anyhow::Context;
use serde::Deserialize;
use serde_json::Value;
use xtask::workspace::root;

/// Parts of a file that the tests use.
#[derive(Debug, Deserialize)]
pub(super) struct Compose {
    pub(super) services: BTreeMap<String, Service>,
    pub(super) volumes: BTreeMap<String, Option<()>>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Service {
    pub(super) image: String,
    /// Set if Docker builds the image for this service.
    pub(super) build: Option<Value>,
    pub(super) ports: Vec<String>,
    environment: BTreeMap<String, String>,
    #[serde(default)]
    pub(super) volumes: Vec<String>,
}

impl Compose {
    pub(super) fn read(file: &str) -> anyhow::Result<Self> {
        serde_saphyr::from_str(&fs::read_to_string(root().join(file))?).with_context(|| format!("read {file}"))
    }
}

impl Service {
    /// Variables as `NAME=value`, if the user has set none. One that the user must set is left out.
    pub(super) fn env(&self) -> Vec<String> {
        let optional = self.environment.iter().filter(|(_, value)| !value.contains(":?"));
        optional.map(|(name, value)| format!("{name}={}", expand_defaults(value))).collect()
    }
}

/// Variables of a file with one node.
pub(crate) fn compose_env(file: &str) -> anyhow::Result<Vec<String>> {
    Ok(Compose::read(file)?.services.get("wukongim").context("the service wukongim is missing")?.env())
}

/// Replaces `${NAME:-text}` by the text, as if the variable was not set.
fn expand_defaults(text: &str) -> String {
    let mut parts = text.split("${");
    let mut expanded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (variable, rest) = part.split_once('}').unwrap_or((part, ""));
        expanded.push_str(variable.split_once(":-").map_or("", |(_, default)| default));
        expanded.push_str(rest);
    }
    expanded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_expand_to_defaults() {
        assert_eq!(expand_defaults("ws://${WK_EXTERNAL_IP:-127.0.0.1}:5200"), "ws://127.0.0.1:5200");
        assert_eq!(expand_defaults("1001@node1"), "1001@node1");
    }

    #[test]
    fn files_have_no_secret_and_publish_only_client_ports_to_other_machines() {
        for file in ["compose.yaml", "compose.quick.yaml", "compose.cluster.yaml"] {
            for service in Compose::read(file).unwrap().services.values() {
                assert!(!service.env().concat().contains("TOKEN="), "{file}: {:?}", service.env());
                for port in service.ports.iter().filter(|port| !port.starts_with("127.0.0.1:")) {
                    assert!(port.ends_with(":5100") || port.ends_with(":5200"), "{file}: {port}");
                }
            }
        }
    }
}
