//! Output for programs. The status document is a stable schema, version 1: fields are added, but never renamed or
//! removed (`testdata/status/v1.json` and its later versions test this).

use std::io::{self, Write};

use serde::Serialize;
use serde_json::{Value, json};
use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use crate::cli::OutputFormat;
use crate::event_format::state_name;
use crate::failure::Failure;

/// Fields of a message, extended or replaced by those in `extra`.
pub(crate) fn merge(message: &impl Serialize, extra: Value) -> Value {
    let mut value = to_value(message);
    if let Value::Object(fields) = &mut value
        && let Value::Object(extra) = extra
    {
        fields.extend(extra);
    }
    value
}

/// Fields of a message.
pub(crate) fn to_value(message: &impl Serialize) -> Value {
    // This cannot fail, because all keys are strings.
    serde_json::to_value(message).unwrap_or_default()
}

/// Formats a response as requested.
pub(crate) fn render(output: OutputFormat, value: &Value, names: Vec<&str>, table: impl FnOnce() -> String) -> String {
    match output {
        OutputFormat::Table => table(),
        OutputFormat::Json => format!("{value:#}"),
        OutputFormat::Yaml => to_yaml(value),
        OutputFormat::Name => names.join("\n"),
    }
}

/// Prints a response as requested.
pub(crate) fn print(
    output: OutputFormat,
    value: &Value,
    names: Vec<&str>,
    table: impl FnOnce() -> String,
) -> Result<Exit, Failure> {
    writeln!(io::stdout(), "{}", render(output, value, names, table))?;
    Ok(Exit::Success)
}

/// Formats a message as one line (in YAML as one document). `text` is for people, `name` for `-o name`.
pub(crate) fn render_line(output: OutputFormat, value: &Value, text: &str, name: &str) -> String {
    match output {
        OutputFormat::Table => text.to_owned(),
        OutputFormat::Json => value.to_string(),
        OutputFormat::Yaml => to_yaml(value),
        OutputFormat::Name => name.to_owned(),
    }
}

/// Prints what was done.
pub(crate) fn print_success(output: OutputFormat, message: &str) -> Result<Exit, Failure> {
    writeln!(io::stdout(), "{}", render_line(output, &json!({ "code": 0, "message": message }), message, message))?;
    Ok(Exit::Success)
}

/// Prints a line that is not the result of the command. For programs it goes to standard error. A closed stream is
/// ignored, because the command must still finish and return its exit code.
pub(crate) fn print_progress(output: OutputFormat, message: &str) {
    if output == OutputFormat::Table {
        writeln!(io::stdout(), "{message}").ok();
    } else if !message.is_empty() {
        writeln!(io::stderr(), "{}", render_line(output, &json!({ "message": message }), message, message)).ok();
    }
}

/// Prints a warning to standard error, whatever the format is.
pub(crate) fn print_warning(output: OutputFormat, text: &str) {
    let message = format!("warning: {text}");
    // The error is ignored: it means that standard error is closed.
    writeln!(io::stderr(), "{}", render_line(output, &json!({ "message": message }), &message, &message)).ok();
}

/// Document of `wkctl status -o json`.
pub(crate) fn status_document(snapshot: &pb::Snapshot) -> Value {
    let instances = snapshot.instances.iter().map(instance_json);
    let ops = snapshot.ops.iter().map(op_summary_json);
    merge(snapshot, json!({ "schema": 1, "instances": instances.collect::<Value>(), "ops": ops.collect::<Value>() }))
}

fn op_summary_json(summary: &pb::OpSummary) -> Value {
    json!({ "op": summary.op, "kind": summary.kind, "names": summary.names,
        "state": summary.state, "age_ms": summary.age_ms, "held_up_by": summary.held_up_by })
}

/// One instance in the status document.
pub(crate) fn instance_json(instance: &pb::InstanceStatus) -> Value {
    merge(instance, json!({ "state": state_name(instance.state) }))
}

/// One value of a stream: a line of JSON, or a document of YAML.
pub(crate) fn stream_item(value: &Value, output: OutputFormat) -> String {
    if output == OutputFormat::Yaml { format!("---\n{}", to_yaml(value)) } else { value.to_string() }
}

/// A value as YAML: block style, with strings quoted as in JSON, which is valid YAML.
pub(crate) fn to_yaml(value: &Value) -> String {
    yaml_lines(value).join("\n")
}

fn yaml_lines(value: &Value) -> Vec<String> {
    match value {
        Value::Object(map) if !map.is_empty() => map.iter().flat_map(|(key, value)| yaml_entry(key, value)).collect(),
        Value::Array(list) if !list.is_empty() => list.iter().flat_map(yaml_item).collect(),
        scalar => vec![scalar.to_string()],
    }
}

fn yaml_entry(key: &str, value: &Value) -> Vec<String> {
    let is_nested =
        value.as_object().is_some_and(|map| !map.is_empty()) || value.as_array().is_some_and(|list| !list.is_empty());
    if is_nested {
        std::iter::once(format!("{key}:")).chain(indented_yaml(value)).collect()
    } else {
        vec![format!("{key}: {value}")]
    }
}

fn yaml_item(value: &Value) -> Vec<String> {
    let mut lines = indented_yaml(value);
    // The dash replaces the first character of the indentation.
    if let Some(first) = lines.first_mut() {
        first.replace_range(..1, "-");
    }
    lines
}

fn indented_yaml(value: &Value) -> Vec<String> {
    yaml_lines(value).into_iter().map(|line| format!("  {line}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn yaml_uses_block_style_with_json_scalars() {
        let value = json!({ "a": 1, "b": [], "c": { "d": "x: y" }, "e": [{ "f": true, "g": [1, 2] }, "h"] });
        let text = to_yaml(&value);
        assert_eq!(text, "a: 1\nb: []\nc:\n  d: \"x: y\"\ne:\n  - f: true\n    g:\n      - 1\n      - 2\n  - \"h\"");
    }

    /// Catalogue row 70: a state of a newer supervisor is shown as its number.
    #[test]
    fn fault_70_unknown_state_is_shown_as_number() {
        assert_eq!(state_name(wk_proto::node::v1::State::Ready.into()), "ready");
        assert_eq!(state_name(99), "99");
    }
}
