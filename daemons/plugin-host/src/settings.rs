//! Configuration of plugins: how it is stored, shown to operators, and sent to plugins
//! (`docs/reference/plugin-protocol.md` §8).
//!
//! The Go kit builds a new, empty configuration from each update. If one value has the wrong type, it ignores the whole
//! update, and a null crashes the plugin. So each value is converted to the type of its field, and nulls are never
//! sent.

mod address;

use std::borrow::Cow;
use std::collections::BTreeSet;

use serde_json::{Number, Value};

use crate::plugin_record::{Settings, TemplateField};
use address::{MASK, is_address, mask_credentials, resembles_host};

/// A permitted change of a configuration.
pub(crate) struct Change {
    pub(crate) to_store: Settings,
    /// See [`coerce_to_template`].
    pub(crate) for_plugin: Settings,
    /// Names of the settings that get another value.
    pub(crate) names: Vec<String>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ChangeRefusal {
    #[error(transparent)]
    Type(#[from] TypeMismatch),
    #[error("changing `{0}` needs the right to read message texts")]
    TextsForbidden(String),
    #[error("a new `{address}` needs `{secret}` again: enter it in the same change, or leave it empty")]
    SecretRequired { address: String, secret: String },
    #[error("`{0}` has changed, but still contains ******: enter the whole address again")]
    MaskedAddress(String),
}

/// A value does not fit its field.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {value} is not a {kind}")]
pub(crate) struct TypeMismatch {
    pub(crate) field: String,
    value: Value,
    kind: String,
}

/// Whether to hide a value from operators. This applies to secrets, and to values that are no longer in the template,
/// because they may have been secrets.
fn is_hidden(name: &str, template: &[TemplateField]) -> bool {
    template.iter().find(|field| field.name == name).map_or(!template.is_empty(), |field| field.kind == "secret")
}

/// Checks whether `new` may replace `old`.
pub(crate) fn plan_change(
    old: &Settings,
    new: Settings,
    template: &[TemplateField],
    may_read_texts: bool,
) -> Result<Change, ChangeRefusal> {
    let to_store = restore_secrets(old, new.clone(), template);
    let (for_plugin, mismatches) = coerce_to_template(&to_store, template);
    if let Some(mismatch) = mismatches.into_iter().next() {
        return Err(mismatch.into());
    }
    let kept_secret = for_plugin.keys().find(|name| text_of(&new, name) == MASK && text_of(&to_store, name) != MASK);
    let mut names = Vec::new();
    for name in old.keys().chain(to_store.keys()).collect::<BTreeSet<_>>() {
        let values = [text_of(old, name), text_of(&to_store, name)];
        if values[0] == values[1] {
            continue;
        }
        let is_new_address = values.iter().any(|value| is_address(name, value));
        // Another key may belong to an account in which its owner can read the requests.
        let exposes_texts = is_new_address
            || resembles_host(&values[1])
            || template.iter().any(|field| field.name == *name && (field.exposes_texts || field.kind == "secret"));
        if exposes_texts && !may_read_texts {
            return Err(ChangeRefusal::TextsForbidden(name.clone()));
        }
        if is_new_address && values[1].contains(MASK) {
            return Err(ChangeRefusal::MaskedAddress(name.clone()));
        }
        if is_new_address && let Some(secret) = kept_secret {
            return Err(ChangeRefusal::SecretRequired { address: name.clone(), secret: secret.clone() });
        }
        names.push(name.clone());
    }
    Ok(Change { to_store, for_plugin, names })
}

/// A value as text, because forms and `wkctl` send numbers as text. Empty: it is not set.
fn text_of<'a>(settings: &'a Settings, name: &str) -> Cow<'a, str> {
    match settings.get(name) {
        None | Some(Value::Null) => "".into(),
        Some(Value::String(text)) => text.into(),
        Some(other) => other.to_string().into(),
    }
}

/// Returns the configuration to store when `new` replaces `old`. A value that comes back masked keeps its old value.
fn restore_secrets(old: &Settings, mut new: Settings, template: &[TemplateField]) -> Settings {
    let masked = mask_secrets(old, template);
    for (key, value) in &mut new {
        if (masked.get(key) == Some(value) || value == MASK && (template.is_empty() || is_hidden(key, template)))
            && let Some(old_value) = old.get(key)
        {
            *value = old_value.clone();
        }
    }
    new
}

/// Returns the configuration as operators see it: secrets are masked, and so is all of an address but its
/// scheme, host and port.
pub(crate) fn mask_secrets(stored: &Settings, template: &[TemplateField]) -> Settings {
    stored.iter().map(|(name, value)| (name.clone(), mask_value(name, value, template))).collect()
}

fn mask_value(name: &str, value: &Value, template: &[TemplateField]) -> Value {
    match value {
        _ if is_hidden(name, template) && !value.is_null() && value != "" => MASK.into(),
        Value::String(text) if is_address(name, text) => mask_credentials(text).into(),
        _ => value.clone(),
    }
}

/// Returns the configuration to send to a plugin, and the values that could not be converted. The configuration has
/// only the fields in the plugin's template, converted to their types. If the template is empty, it has all values
/// except nulls.
pub(crate) fn coerce_to_template(stored: &Settings, template: &[TemplateField]) -> (Settings, Vec<TypeMismatch>) {
    let mut values = Settings::new();
    let mut mismatches = Vec::new();
    if template.is_empty() {
        values.extend(
            stored.iter().filter(|(_, value)| !value.is_null()).map(|(key, value)| (key.clone(), value.clone())),
        );
    }
    for field in template {
        let Some(value) = stored.get(&field.name) else { continue };
        match coerce(value, &field.kind) {
            Some(Some(value)) => drop(values.insert(field.name.clone(), value)),
            Some(None) => {}
            None => mismatches.push(TypeMismatch {
                field: field.name.clone(),
                value: value.clone(),
                kind: field.kind.clone(),
            }),
        }
    }
    (values, mismatches)
}

/// Converts a value to the type `kind`. Returns `None` if that is impossible, and `Some(None)` if the value is empty
/// and must not be sent.
#[expect(clippy::option_option, reason = "three outcomes, named in the line above")]
fn coerce(value: &Value, kind: &str) -> Option<Option<Value>> {
    let coerced = match (kind, value) {
        (_, Value::Null) => return Some(None),
        ("number" | "bool", Value::String(text)) if text.trim().is_empty() => return Some(None),
        ("number", Value::Number(_)) | ("bool", Value::Bool(_)) => value.clone(),
        ("number", Value::Bool(flag)) => u8::from(*flag).into(),
        ("number", Value::String(text)) => parse_number(text.trim())?.into(),
        ("bool", Value::Number(number)) => match number.as_f64()? {
            0.0 => false.into(),
            1.0 => true.into(),
            _ => return None,
        },
        ("bool", Value::String(text)) => match text.trim().to_ascii_lowercase().as_str() {
            "true" | "1" => true.into(),
            "false" | "0" => false.into(),
            _ => return None,
        },
        (_, Value::String(_)) => value.clone(),
        (_, Value::Number(_) | Value::Bool(_)) => value.to_string().into(),
        (_, Value::Array(_) | Value::Object(_)) => return None,
    };
    Some(Some(coerced))
}

fn parse_number(text: &str) -> Option<Number> {
    let integer = text.parse::<i64>().ok().map(Number::from).or_else(|| text.parse::<u64>().ok().map(Number::from));
    integer.or_else(|| Number::from_f64(text.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn field(name: &str, kind: &str) -> TemplateField {
        TemplateField { name: name.into(), kind: kind.into(), label: String::new(), exposes_texts: false }
    }

    fn settings(value: Value) -> Settings {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn values_are_coerced_to_template_types() {
        let vectors: Value = serde_json::from_str(include_str!("../testdata/protocol/vectors.json")).unwrap();
        for vector in vectors["config_value_coercion"].as_array().unwrap() {
            let kind = vector["type"].as_str().unwrap();
            let expected = &vector["out"];
            let stored = settings(json!({"k": vector["in"]}));
            let template = [field(if kind.starts_with('<') { "other" } else { "k" }, kind)];
            if expected == "<stored value>" {
                assert_eq!(restore_secrets(&settings(json!({"k": "s"})), stored, &template)["k"], "s");
                continue;
            }
            let (values, mismatches) = coerce_to_template(&stored, &template);
            assert_eq!(!mismatches.is_empty(), expected == "<reject update>", "{vector}");
            match expected.as_str() {
                Some("<drop key>" | "<store, do not push>" | "<reject update>") => {
                    assert!(values.is_empty(), "{vector}")
                }
                _ => assert_eq!(&values["k"], expected, "{vector}"),
            }
        }
    }

    #[test]
    fn secrets_are_masked_and_survive_updates() {
        let template = [field("key", "secret"), field("name", "string"), field("none", "secret")];
        let stored = settings(json!({"key": "s3", "name": "******", "none": ""}));
        let masked = mask_secrets(&stored, &template);
        assert_eq!(masked, settings(json!({"key": MASK, "name": MASK, "none": ""})));
        let updated = restore_secrets(&stored, settings(json!({"key": MASK, "name": "n"})), &template);
        assert_eq!(updated, settings(json!({"key": "s3", "name": "n"})), "an update replaces the whole");
        // A new version of the plugin has renamed its secret.
        let renamed = [field("password", "secret")];
        let masked = mask_secrets(&stored, &renamed);
        assert_eq!(masked["key"], MASK);
        assert_eq!(restore_secrets(&stored, masked, &renamed), stored);
    }

    #[test]
    fn destinations_need_the_right_to_texts_and_the_key() {
        let name = TemplateField { exposes_texts: true, ..field("name", "string") };
        let template = [field("to", "string"), field("key", "secret"), field("daily", "number"), name];
        let old = settings(json!({"to": "http://me:pw@a/v1", "key": "s3", "daily": 5, "name": "bot"}));
        let plan = |edit: Value, may_read_texts| {
            let mut new = mask_secrets(&old, &template);
            new.extend(settings(edit));
            plan_change(&old, new, &template, may_read_texts).map(|change| change.names.join(" "))
        };
        assert_eq!(plan(json!({"daily": "5"}), false).unwrap(), "");
        assert_eq!(plan(json!({"daily": 6}), false).unwrap(), "daily");
        for (name, value) in [("to", "http://b"), ("to", ""), ("key", "mine"), ("name", "ben"), ("cc", "me@b.example")]
        {
            assert_eq!(plan(json!({name: value}), false), Err(ChangeRefusal::TextsForbidden(name.into())));
        }
        for address in ["http://b/v1", "http://me:pw@a/other", ""] {
            assert!(matches!(plan(json!({"to": address}), true), Err(ChangeRefusal::SecretRequired { .. })));
        }
        assert_eq!(
            plan(json!({"to": "http://b/******", "key": ""}), true),
            Err(ChangeRefusal::MaskedAddress("to".into()))
        );
        assert_eq!(plan(json!({"to": "http://b", "key": "s3"}), true).unwrap(), "to");
        assert_eq!(plan(json!({"to": "http://b", "key": null}), true).unwrap(), "key to");
    }
}
