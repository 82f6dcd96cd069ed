//! The value of `cluster.token`.

use std::any::Any;

use super::{ITEM_TERMINATOR, RawValue, Secret, SecretKind, Value};

/// Tokens of a cluster: none, one, or two while the token is being changed.
///
/// COMPAT: unlike in other lists, a text is always one token, even if it contains spaces.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterTokens(Vec<Secret>);

impl ClusterTokens {
    /// Creates the list. Empty texts are left out.
    pub fn new<'a>(texts: impl IntoIterator<Item = &'a str>) -> Self {
        Self(texts.into_iter().map(str::trim).filter(|text| !text.is_empty()).map(Secret::new).collect())
    }

    /// Returns all tokens. A node proves that it knows the first one, and accepts each of them.
    pub fn all(&self) -> &[Secret] {
        &self.0
    }

    /// True when there is no token.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Value for ClusterTokens {
    fn set(&mut self, raw: &RawValue) -> Result<bool, String> {
        let tokens = match raw {
            RawValue::Text(text) => Self::new(text.split(ITEM_TERMINATOR)),
            RawValue::List(items) => Self::new(items.iter().map(String::as_str)),
        };
        if tokens.is_empty() {
            return Ok(false);
        }
        *self = tokens;
        Ok(true)
    }
    fn show(&self) -> String {
        self.0.iter().map(Secret::expose).collect::<Vec<_>>().join(&ITEM_TERMINATOR.to_string())
    }
    fn secret_kind(&self) -> Option<SecretKind> {
        Some(SecretKind::List)
    }
    fn blank(&self) -> Box<dyn Value> {
        Box::<Self>::default()
    }
    fn as_any(&self) -> &dyn Any {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, ConfigError, Inputs, load};

    fn load_token(yaml: &str) -> Result<Config, ConfigError> {
        let text = format!("cluster:\n  token: {yaml}\n");
        load(&Inputs { file: Some(("w.yaml", &text)), ..Inputs::default() }).map(|loaded| loaded.config)
    }

    #[test]
    fn text_is_one_token_also_for_daemons_of_earlier_releases() {
        let text = "0123456789abcdef, fedcba9876543210";
        let config = load_token(text).unwrap();
        assert_eq!(config.cluster.token.all(), [Secret::new(text)]);
        assert_eq!(config.to_map()["cluster.token"], text);
        assert_eq!(Config::from_json(&config.to_json()).unwrap().cluster, config.cluster);
    }

    #[test]
    fn list_has_at_most_two_long_tokens() {
        let config = load_token("[0123456789abcdef, fedcba9876543210]").unwrap();
        assert_eq!(config.cluster.token, ClusterTokens::new(["0123456789abcdef", "fedcba9876543210"]));
        assert!(config.entries().contains(&("cluster.token".into(), "***".into())));
        let fingerprints = |config| crate::LoadedConfig { config, ..Default::default() }.fingerprints();
        assert_eq!(fingerprints(config), fingerprints(load_token("0123456789abcdef").unwrap()), "nodes may differ");
        for refused in ["[0123456789abcdef, short]", "[0123456789abcdef, 0123456789abcdeg, 0123456789abcdeh]"] {
            let error = load_token(refused).unwrap_err().to_string();
            assert!(error.contains("cluster.token"), "{error}");
            assert!(!error.contains("0123"), "{error}");
        }
    }
}
