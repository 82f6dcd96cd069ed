//! `wkctl config` shows the settings of the running node, and `wkctl reload` changes them.

use std::path::Path;
use std::time::Duration;

use serde_json::json;
use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use crate::cli::{OpOptions, OutputFormat};
use crate::client::{self, Client};
use crate::failure::Failure;
use crate::json;
use crate::ops::{self, Operation};
use crate::report::{plain_table, table_to_string};
use crate::webhooks::sanitize;

/// Most keys that are suggested for an unknown one.
const SUGGESTIONS_MAX: usize = 5;
/// Largest distance between a mistyped key and a suggested one. Unit: edits.
const EDIT_DISTANCE_MAX: usize = 2;
/// Longest delay of a command for a warning. The disk of the configuration file may hang.
const UNLOADED_CHANGES_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn show(mut client: Client, key: Option<&str>, output: OutputFormat) -> Result<Exit, Failure> {
    let mut reply = client.settings(pb::SettingsRequest { with_pending: true }).await?.into_inner();
    if let Some(wanted) = key {
        let keys = reply.settings.iter().map(|setting| &setting.key).chain(reply.pending.iter().map(|new| &new.key));
        if !keys.clone().any(|key| is_selected(key, wanted)) {
            return Err(Failure::new(Exit::NotFound, unknown_key_message(wanted, keys)));
        }
        reply.settings.retain(|setting| is_selected(&setting.key, wanted));
        reply.pending.retain(|change| is_selected(&change.key, wanted));
    }
    let settings: Vec<_> = reply.settings.iter().map(setting_json).collect();
    let value =
        json!({ "file": reply.file, "settings": settings, "pending": reply.pending, "warnings": reply.warnings });
    json::print(output, &value, reply.settings.iter().map(|setting| setting.key.as_str()).collect(), || render(&reply))
}

fn setting_json(setting: &pb::Setting) -> serde_json::Value {
    json!({ "key": setting.key, "value": setting.value, "source": source(setting), "overrides": setting.overruled })
}

/// Warning for a command that starts daemons without reading the configuration. `None`: it has no changes, or the
/// supervisor does not say so in time.
pub(crate) async fn describe_unloaded_changes(dir: &Path) -> Option<String> {
    let mut client = client::dial(dir, UNLOADED_CHANGES_TIMEOUT).await.ok()?;
    let reply = client.settings(pb::SettingsRequest { with_pending: true }).await.ok()?.into_inner();
    let unloaded = reply.pending.iter().filter(|change| change.needs == "reload");
    let keys: Vec<&str> = unloaded.map(|change| change.key.as_str()).collect();
    if keys.is_empty() {
        return None;
    }
    Some(format!("this command does not load the changes of {}: run `wkctl reload --apply`", keys.join(", ")))
}

/// Key, section or variable in one spelling: `cluster_nodeid`.
fn normalize(name: &str) -> String {
    let name = name.trim().trim_end_matches('.').to_ascii_lowercase().replace(['.', '-'], "_");
    match name.strip_prefix("wk_") {
        Some(key) => key.trim_end_matches("_file").to_owned(),
        None => name,
    }
}

fn is_selected(key: &str, wanted: &str) -> bool {
    normalize(key).strip_prefix(&normalize(wanted)).is_some_and(|rest| rest.is_empty() || rest.starts_with('_'))
}

fn unknown_key_message<'a>(wanted: &str, keys: impl Iterator<Item = &'a String>) -> String {
    let part = normalize(wanted);
    let is_similar = |key: &&String| {
        normalize(key).contains(&part) || strsim::damerau_levenshtein(&normalize(key), &part) <= EDIT_DISTANCE_MAX
    };
    let similar: Vec<&str> = keys.filter(is_similar).take(SUGGESTIONS_MAX).map(String::as_str).collect();
    if similar.is_empty() {
        return format!("there is no key {wanted:?}; `wkctl config` lists all");
    }
    format!("there is no key {wanted:?}, did you mean {}?", similar.join(" or "))
}

fn source(setting: &pb::Setting) -> &str {
    if setting.waits {
        // `setting.source` is that of the new value.
        "start of the node"
    } else if setting.source.is_empty() {
        "default"
    } else {
        &setting.source
    }
}

fn render(reply: &pb::SettingsReply) -> String {
    let mut table = plain_table(&["KEY", "VALUE", "SOURCE"], 3);
    for setting in &reply.settings {
        let overridden = if setting.overruled.is_empty() { String::new() } else { format!(" ({})", setting.overruled) };
        let source = format!("{}{overridden}", source(setting));
        table.add_row([&setting.key, &setting.value, &source].map(|text| sanitize(text)));
    }
    let mut parts = vec![table_to_string(&table)];
    if !reply.pending.is_empty() {
        let mut table = plain_table(&["PENDING", "NEW VALUE", "SOURCE", "APPLIES WITH"], 4);
        for change in &reply.pending {
            let step = match change.needs.as_str() {
                "reload" => "`wkctl reload --apply`".to_owned(),
                "restart" => format!("a restart of {}", change.instances.join(", ")),
                _ => "the next start of the node and its supervisor".to_owned(),
            };
            let source = if change.source.is_empty() { "default" } else { &change.source };
            table.add_row([&change.key, &change.value, source, &step].map(sanitize));
        }
        parts.push(table_to_string(&table));
    }
    parts.extend(reply.warnings.iter().map(|warning| format!("warning: {warning}")));
    parts.join("\n\n")
}

pub(crate) async fn reload(
    mut client: Client,
    apply: bool,
    dry_run: bool,
    output: OutputFormat,
) -> Result<Exit, Failure> {
    let reply = client.reload(pb::ReloadRequest { apply, dry_run }).await?.into_inner();
    if reply.code != 0 {
        return Err(Failure::with_code(reply.code, reply.message));
    }
    json::print(
        output,
        &json::to_value(&reply),
        reply.changes.iter().map(|change| change.key.as_str()).collect(),
        || render_reload(&reply),
    )?;
    if reply.op == 0 {
        return Ok(Exit::Success);
    }
    ops::run(client, Operation::Wait(reply.op), &OpOptions::default(), output).await
}

fn render_reload(reply: &pb::ReloadReply) -> String {
    let mut summary = reply.message.clone();
    for warning in &reply.warnings {
        summary.push_str(&format!("\nwarning: {warning}"));
    }
    if reply.changes.is_empty() {
        return summary;
    }
    let mut table = plain_table(&["KEY", "APPLIES", "READ BY"], 3);
    for change in &reply.changes {
        let effect = match change.effect.as_str() {
            "live" => "at once",
            "restart" => "after restart",
            _ => "after supervisor restart",
        };
        let readers = if change.daemons.is_empty() { "supervisor".to_owned() } else { change.daemons.join(", ") };
        table.add_row(vec![change.key.clone(), effect.to_owned(), readers]);
    }
    format!("{}\n{summary}", table_to_string(&table))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_may_be_a_section_or_a_variable_in_any_case() {
        for wanted in ["cluster.token", "Cluster", "cluster.", "WK_CLUSTER_TOKEN", "WK_CLUSTER_TOKEN_FILE"] {
            assert!(is_selected("cluster.token", wanted), "{wanted}");
        }
        assert!(!is_selected("managerToken", "manager"));
        let keys = ["tokenAuthOn".to_owned(), "mode".to_owned()];
        assert!(unknown_key_message("tokenAuth", keys.iter()).ends_with("did you mean tokenAuthOn?"));
    }
}
