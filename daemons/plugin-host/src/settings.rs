//! Configuration of plugins: how it is stored, shown to operators, and sent to plugins
//! (`docs/protocol/plugins.md` §10).
//!
//! The Go kit builds a new, empty configuration from each update. If one value has the wrong type, it ignores the whole
//! update, and a null crashes the plugin. So each value is converted to the type of its field, and nulls are never
//! sent.

use serde_json::{Number, Value};

use crate::plugin_record::{Settings, TemplateField};

/// Shown to operators instead of the value of a secret.
pub(crate) const MASK: &str = "******";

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

/// Returns the configuration to store when `new` replaces `old`. If a secret in `new` still has the value [`MASK`], its
/// old value is kept.
pub(crate) fn restore_secrets(old: Option<&Settings>, mut new: Settings, template: &[TemplateField]) -> Settings {
    for (key, value) in &mut new {
        if (template.is_empty() || is_hidden(key, template))
            && value == MASK
            && let Some(old_value) = old.and_then(|old| old.get(key))
        {
            *value = old_value.clone();
        }
    }
    new
}

/// Returns the configuration with masked secrets, as operators see it.
pub(crate) fn mask_secrets(stored: &Settings, template: &[TemplateField]) -> Settings {
    let mut masked = stored.clone();
    for (_, value) in
        masked.iter_mut().filter(|(name, value)| is_hidden(name, template) && !value.is_null() && *value != "")
    {
        *value = MASK.into();
    }
    masked
}

/// Returns the configuration to send to a plugin, and the values that could not be converted. The configuration has
/// only the fields in the plugin's template, converted to their types. If the template is empty, it has all values
/// except nulls.
pub(crate) fn coerce_to_template(stored: &Settings, template: &[TemplateField]) -> (Settings, Vec<TypeMismatch>) {
    let (mut values, mut mismatches) = (Settings::new(), Vec::new());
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
        TemplateField { name: name.into(), kind: kind.into(), label: String::new() }
    }

    fn settings(value: Value) -> Settings {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn values_are_coerced_to_template_types() {
        let vectors: Value = serde_json::from_str(include_str!("../testdata/protocol/vectors.json")).unwrap();
        for vector in vectors["config_value_coercion"].as_array().unwrap() {
            let (kind, expected) = (vector["type"].as_str().unwrap(), &vector["out"]);
            let stored = settings(json!({"k": vector["in"]}));
            let template = [field(if kind.starts_with('<') { "other" } else { "k" }, kind)];
            if expected == "<stored value>" {
                assert_eq!(restore_secrets(Some(&settings(json!({"k": "s"}))), stored, &template)["k"], "s");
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
        let updated = restore_secrets(Some(&stored), settings(json!({"key": MASK, "name": "n"})), &template);
        assert_eq!(updated, settings(json!({"key": "s3", "name": "n"})), "an update replaces the whole");
        // A new version of the plugin has renamed its secret.
        let renamed = [field("password", "secret")];
        let masked = mask_secrets(&stored, &renamed);
        assert_eq!(masked["key"], MASK);
        assert_eq!(restore_secrets(Some(&stored), masked, &renamed), stored);
    }
}
