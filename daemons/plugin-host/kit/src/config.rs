//! Configuration of a plugin, which operators can edit. Its fields and defaults come from a value of the plugin's own
//! type.

use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::messages::{ConfigTemplate, TemplateField};

/// Fields of a plugin's configuration.
#[derive(Clone, Default)]
pub(crate) struct Config {
    pub(crate) default: Value,
    secrets: Vec<String>,
    validator: Option<Arc<Validator>>,
}

/// Checks a configuration, and returns an error text if it is invalid.
pub(crate) type Validator = dyn Fn(&Value) -> Result<(), String> + Send + Sync;

impl Config {
    pub(crate) fn from_default<T: Serialize + DeserializeOwned>(default: &T, secrets: &[&str]) -> Self {
        let validator =
            |value: &Value| serde_json::from_value::<T>(value.clone()).map(drop).map_err(|err| err.to_string());
        Self {
            default: serde_json::to_value(default).unwrap_or_default(),
            secrets: secrets.iter().map(|&name| name.to_owned()).collect(),
            validator: Some(Arc::new(validator)),
        }
    }

    /// Returns the template that the host shows to operators.
    pub(crate) fn template(&self, exposing_texts: &[String]) -> ConfigTemplate {
        let mut fields = Vec::new();
        for (name, value) in self.default.as_object().into_iter().flatten() {
            let Some(kind) = self.field_kind(name, value) else { continue };
            fields.push(TemplateField {
                name: name.clone(),
                kind: kind.to_owned(),
                label: name.clone(),
                exposes_texts: exposing_texts.contains(name),
            });
        }
        ConfigTemplate { fields }
    }

    fn field_kind(&self, name: &String, value: &Value) -> Option<&'static str> {
        match value {
            _ if self.secrets.contains(name) => Some("secret"),
            Value::String(_) => Some("string"),
            Value::Number(_) => Some("number"),
            Value::Bool(_) => Some("bool"),
            _ => None,
        }
    }

    /// Merges the values from the host into the defaults.
    pub(crate) fn merge_json(&self, json: &[u8]) -> Result<Value, String> {
        let json: Map<String, Value> = serde_json::from_slice(json).map_err(|err| err.to_string())?;
        let mut merged = self.default.clone();
        if let Value::Object(fields) = &mut merged {
            fields.extend(json.into_iter().filter(|(_, value)| !value.is_null()));
        }
        self.validator.as_ref().map_or(Ok(()), |validator| validator(&merged))?;
        Ok(merged)
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Serialize, Deserialize)]
    struct TestConfig {
        name: String,
        key: String,
        tries: u32,
        loud: bool,
    }

    #[test]
    fn merges_valid_values_into_defaults() {
        let config = Config::from_default(
            &TestConfig { name: "Ann".into(), key: String::new(), tries: 3, loud: false },
            &["key"],
        );
        let kinds: Vec<_> = config.template(&[]).fields.into_iter().map(|field| (field.name, field.kind)).collect();
        let kinds: Vec<_> = kinds.iter().map(|(name, kind)| (name.as_str(), kind.as_str())).collect();
        assert_eq!(kinds, [("key", "secret"), ("loud", "bool"), ("name", "string"), ("tries", "number")]);
        let value = config.merge_json(br#"{"tries": 5, "name": null, "more": 1}"#).unwrap();
        assert_eq!((&value["tries"], &value["name"]), (&5.into(), &"Ann".into()));
        assert!(config.merge_json(br#"{"tries": "x"}"#).is_err());
        assert!(config.merge_json(b"[]").is_err());
    }
}
