//! Output about plugins, for people and for programs.

use serde_json::{Map, Value, json};
use wk_proto::plugin::v1 as pb;

use crate::humanize::format_duration;
use crate::paint::Paint;
use crate::report::{plain_table, table_to_string};
use crate::screen;

/// Name of a plugin: its id (`no`), or its file name if it has not reported an id yet.
pub(super) fn plugin_name(plugin: &pb::Plugin) -> &str {
    if plugin.no.is_empty() { &plugin.name } else { &plugin.no }
}

pub(super) fn state_label(plugin: &pb::Plugin) -> &'static str {
    match plugin.status() {
        pb::Status::Starting => "starting",
        pb::Status::Running => "running",
        pb::Status::Error => "error",
        pb::Status::Offline => "offline",
        pb::Status::Disabled => "stopped",
    }
}

/// Values for programs. This is a stable schema: fields are added, but never renamed or removed.
pub(super) fn plugin_json(plugin: &pb::Plugin, log_lines: &[String]) -> Value {
    json!({
        "no": plugin.no, "file": plugin.name, "state": state_label(plugin), "version": plugin.version,
            "methods": plugin.methods,
        "priority": plugin.priority, "pid": plugin.pid, "started_at_ms": plugin.started_at_ms,
            "restarts": plugin.restarts,
        "last_error": plugin.last_error, "external": plugin.external,
            "calls": plugin.calls.iter().map(calls_json).collect::<Vec<_>>(),
        "log": log_lines, "failing": plugin.failing,
    })
}

fn calls_json(calls: &pb::Calls) -> Value {
    json!({
        "method": calls.method, "calls": calls.calls, "failed": calls.failed, "median_us": calls.median_us,
        "p99_us": calls.p99_us, "waiting": calls.waiting, "dropped": calls.dropped, "paused": calls.paused,
    })
}

/// Table with one line for each plugin. Below each line come the plugin's last error and its last log lines.
pub(super) fn render_table(plugins: &[(&pb::Plugin, Vec<String>)], now_ms: i64, paint: Paint) -> String {
    if plugins.is_empty() {
        return "no plugins: put a program (.wkp) into the folder of plugins, or `wkctl plugin install URL`".to_owned();
    }
    let columns = ["PLUGIN", "STATE", "VERSION", "UP", "RESTARTS", "CALLS", "FAILED", "MEDIAN", "P99"];
    let mut table = plain_table(&columns, columns.len());
    // Never wrap these lines, because the code below expects one line per plugin.
    table.set_content_arrangement(comfy_table::ContentArrangement::Disabled);
    for (plugin, _) in plugins {
        let uptime_ms = u64::try_from(now_ms - plugin.started_at_ms).unwrap_or(0);
        let sum = |field: fn(&pb::Calls) -> u64| plugin.calls.iter().map(field).sum::<u64>();
        let slowest = |field: fn(&pb::Calls) -> u64| {
            plugin.calls.iter().map(field).max().filter(|us| *us > 0).map_or_else(String::new, format_micros)
        };
        table.add_row(vec![
            plugin_name(plugin).to_owned(),
            if plugin.failing { "failing" } else { state_label(plugin) }.to_owned(),
            plugin.version.clone(),
            if plugin.pid == 0 { String::new() } else { format_duration(uptime_ms) },
            plugin.restarts.to_string(),
            sum(|calls| calls.calls).to_string(),
            sum(|calls| calls.failed).to_string(),
            slowest(|calls| calls.median_us),
            slowest(|calls| calls.p99_us),
        ]);
    }
    let rendered = table_to_string(&table);
    let mut lines = rendered.lines();
    let mut text = lines.next().unwrap_or_default().to_owned();
    for (line, (plugin, log)) in lines.zip(plugins) {
        text.push_str(&format!("\n{line}"));
        if !plugin.last_error.is_empty() {
            text.push_str(&format!("\n  ↳ {}", paint.warn(&plugin.last_error)));
        }
        for calls in plugin.calls.iter().filter(|calls| calls.dropped > 0) {
            text.push_str(&format!("\n  ↳ {}: {} dropped, {} waiting", calls.method, calls.dropped, calls.waiting));
        }
        for line in log.iter().filter(|line| !line.is_empty()) {
            let shown = match screen::width() {
                Some(width) => screen::truncate(line, width.saturating_sub(4)),
                None => line.clone(),
            };
            text.push_str(&format!("\n  │ {shown}"));
        }
    }
    text
}

/// Short form of a time: `340µs`, `12ms`, `1.5s`.
fn format_micros(us: u64) -> String {
    match us {
        0..1000 => format!("{us}µs"),
        1000..1_000_000 => format!("{}ms", us / 1000),
        _ => format!("{}.{}s", us / 1_000_000, us / 100_000 % 10),
    }
}

/// Configuration keys of a plugin with their values.
pub(super) fn render_settings(plugin: &pb::Plugin, config: &Map<String, Value>) -> String {
    if plugin.template.is_empty() && config.is_empty() {
        return format!("{} has nothing to configure", plugin_name(plugin));
    }
    let mut table = plain_table(&["KEY", "TYPE", "VALUE", "MEANING"], 4);
    for field in &plugin.template {
        table.add_row(vec![
            field.name.clone(),
            field.r#type.clone(),
            format_value(config.get(&field.name)),
            field.label.clone(),
        ]);
    }
    for (key, value) in config.iter().filter(|(key, _)| !plugin.template.iter().any(|field| field.name == **key)) {
        table.add_row(vec![key.clone(), String::new(), format_value(Some(value)), String::new()]);
    }
    table_to_string(&table)
}

fn format_value(value: Option<&Value>) -> String {
    match value {
        None => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plugin() -> pb::Plugin {
        let calls = pb::Calls {
            method: "Send".into(),
            calls: 7,
            failed: 1,
            median_us: 120,
            p99_us: 1_500_000,
            ..pb::Calls::default()
        };
        pb::Plugin {
            no: "wk.plugin.a".into(),
            version: "1.0".into(),
            status: pb::Status::Running.into(),
            pid: 5,
            started_at_ms: 1000,
            restarts: 2,
            last_error: "it ended with code 2".into(),
            calls: vec![calls],
            ..pb::Plugin::default()
        }
    }

    #[test]
    fn table_shows_last_error_and_log_tail() {
        let broken = pb::Plugin { name: "b.wkp".into(), status: pb::Status::Error.into(), ..pb::Plugin::default() };
        let text = render_table(&[(&plugin(), vec!["hello".into()]), (&broken, vec![])], 13_000, Paint::default());
        let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines[1], ["wk.plugin.a", "running", "1.0", "12s", "2", "7", "1", "120µs", "1.5s"]);
        assert_eq!((lines[2].join(" ").as_str(), lines[3].join(" ").as_str()), ("↳ it ended with code 2", "│ hello"));
        assert_eq!(lines[4], ["b.wkp", "error", "0", "0", "0"]);
        assert_eq!(plugin_json(&broken, &[])["file"], "b.wkp");
    }
}
