//! The configuration of a plugin as a form, created from the fields that the plugin defines. Does no I/O.

use serde_json::{Map, Value};
use wk_proto::plugin::v1::Plugin;

/// Prefix of the field names. Without it, a key `form` of a plugin would collide with the form's own field.
const PREFIX: &str = "set.";

/// A field of the form.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Field {
    /// Name in the form.
    pub(super) name: String,
    /// Name in the plugin.
    pub(super) key: String,
    /// `string`, `number`, `bool` or `secret`.
    pub(super) kind: String,
    pub(super) label: String,
    /// Empty: not set. `******`: a secret is set.
    pub(super) value: String,
}

/// Returns the fields that a plugin defines, with their current values.
pub(super) fn fields(plugin: &Plugin) -> Vec<Field> {
    let config: Map<String, Value> = serde_json::from_str(&plugin.config).unwrap_or_default();
    plugin.template.iter().map(|field| form_field(field, &config)).collect()
}

fn form_field(field: &wk_proto::plugin::v1::Field, config: &Map<String, Value>) -> Field {
    Field {
        name: format!("{PREFIX}{}", field.name),
        key: field.name.clone(),
        kind: field.r#type.clone(),
        label: if field.label.is_empty() { field.name.clone() } else { field.label.clone() },
        value: current_value(config, &field.name),
    }
}

fn current_value(config: &Map<String, Value>, key: &str) -> String {
    match config.get(key) {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    }
}

/// Creates the JSON to store from a submitted form. `form_value` returns a form field by its name. Keys that the plugin
/// no longer defines are kept. An empty field removes its key, so that the plugin uses its default again.
pub(super) fn config_from_form<'a>(plugin: &Plugin, form_value: impl Fn(&str) -> &'a str) -> String {
    let mut config: Map<String, Value> = serde_json::from_str(&plugin.config).unwrap_or_default();
    for definition in &plugin.template {
        match form_value(&format!("{PREFIX}{}", definition.name)) {
            "" => drop(config.remove(&definition.name)),
            // The plugin host converts it to the type that the plugin defines.
            text => drop(config.insert(definition.name.clone(), Value::String(text.to_owned()))),
        }
    }
    Value::Object(config).to_string()
}

#[cfg(test)]
mod tests {
    use wk_proto::plugin::v1::Field as FieldProto;

    use super::*;

    #[test]
    fn form_round_trips_the_plugin_config() {
        let definition =
            |name: &str, kind: &str| FieldProto { name: name.into(), r#type: kind.into(), label: String::new() };
        let template = vec![
            definition("key", "secret"),
            definition("size", "number"),
            definition("on", "bool"),
            definition("form", "string"),
        ];
        let config = r#"{"key":"******","size":5,"on":true,"old":"x"}"#.to_owned();
        let plugin = Plugin { template, config, ..Plugin::default() };
        let values: Vec<_> = fields(&plugin).into_iter().map(|field| (field.name, field.value)).collect();
        let expected = [("set.key", "******"), ("set.size", "5"), ("set.on", "true"), ("set.form", "")];
        assert_eq!(values, expected.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let submitted = |name: &str| match name {
            "set.key" => "******",
            "set.size" => "7",
            "set.form" => "<b>\"",
            _ => "",
        };
        let stored: Value = serde_json::from_str(&config_from_form(&plugin, submitted)).unwrap();
        assert_eq!(stored, serde_json::json!({"key": "******", "size": "7", "form": "<b>\"", "old": "x"}));
    }
}
