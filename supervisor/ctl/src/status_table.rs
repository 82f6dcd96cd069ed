//! Status table for people: short and aligned, with a reason for each instance that is not ready.

use std::collections::BTreeMap;

use wk_proto::node::v1::State;
use wk_proto::supervisor::v1 as pb;
use wk_types::limits::client_fd_limit;

use crate::event_format::{ON_HOLD_REASON, state_name};
use crate::humanize::{format_bytes, format_duration, format_usage};
use crate::paint::Paint;
use crate::report::{TableRow, fit_columns};
use crate::screen;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Layout {
    pub(crate) paint: Paint,
    /// Whether to show all columns, and the reasons in full.
    pub(crate) wide: bool,
    /// Width of the terminal. `None`: there is no terminal, so nothing is cut.
    pub(crate) width: Option<usize>,
}

/// Columns that are left out on a narrow terminal, in this order. Once `WHY` is left out, reasons are shown below their
/// lines.
const OPTIONAL_COLUMNS: [&str; 9] = ["FDS", "WAIT", "CPU", "MEM", "WHY", "BUSY", "UP", "PID", "RESTARTS"];
const COLUMNS: [&str; 12] =
    ["NAME", "STATE", "READY", "PID", "UP", "RESTARTS", "CPU", "MEM", "FDS", "BUSY", "WAIT", "WHY"];
const WIDE_COLUMNS: [&str; 13] =
    ["NAME", "STATE", "READY", "PID", "GEN", "UP", "RESTARTS", "CPU", "MEM", "FDS", "BUSY", "WAIT", "WHY"];
/// Columns of a live view, which has one line for each instance. `FLAT_OPTIONAL_COLUMNS` is the order in which a narrow
/// terminal drops them.
const FLAT_COLUMNS: [&str; 11] = ["NAME", "STATE", "PID", "UP", "RESTARTS", "CPU", "MEM", "FDS", "BUSY", "WAIT", "WHY"];
const FLAT_OPTIONAL_COLUMNS: [&str; 9] = ["FDS", "UP", "PID", "WHY", "RESTARTS", "WAIT", "MEM", "BUSY", "CPU"];
/// Prefix of a reason below its line.
const REASON_PREFIX: &str = "     ↳ ";
/// Indentation by which such a reason is recognized.
const REASON_INDENT: &str = "     ";

/// CPU use by instance, in tenths of a percent. If a value is missing, the mean since the start of the process is
/// shown.
pub(crate) type CpuRates = BTreeMap<String, u64>;

/// Text above the table: summary, addresses, overrides, operations.
pub(crate) fn render_header(snapshot: &pb::Snapshot, layout: Layout) -> String {
    let paint = layout.paint;
    let ready = snapshot.instances.iter().filter(|i| i.state() == State::Ready).count();
    let overall = match snapshot.overall.as_str() {
        "ready" => paint.success("● ready"),
        "degraded" => paint.warn("◐ degraded"),
        other => paint.warn(&format!("○ {other}")),
    };
    let pending = snapshot.instances.iter().filter(|i| !i.pending_restart.is_empty()).count();
    let pending = if pending == 0 { String::new() } else { format!(" ({pending} pending restart)") };
    let fallbacks = snapshot.instances.iter().filter(|i| !i.fallback.is_empty()).count();
    let fallbacks = if fallbacks == 0 { String::new() } else { paint.warn(&format!(" ({fallbacks} fallen back)")) };
    let adopted = snapshot.instances.iter().filter(|i| i.adopted).count();
    let adopted = if adopted == 0 { String::new() } else { format!(" (adopted {adopted})") };
    let parts = [
        format!("{}  {overall}", paint.bold("wukongim")),
        format!("{ready}/{} ready{fallbacks}", snapshot.instances.len()),
        if snapshot.node_id == 0 { "node without an id yet".to_owned() } else { format!("node {}", snapshot.node_id) },
        format!("up {}", format_duration(snapshot.up_ms)),
        format!("supervisor {}{adopted}", snapshot.supervisor_pid),
        format!("config {}{pending}", snapshot.config_hash),
    ];
    let mut text = screen::wrap_parts(&parts, "   ", "  ", layout.width);
    if let Some(file) = &snapshot.config_file {
        text.push_str(&format!("\n  config file {}", if file.is_empty() { "none" } else { file }));
    }
    for address in &snapshot.addresses {
        text.push_str(&format!("\n  {address}"));
    }
    if layout.wide && !snapshot.containment.is_empty() {
        text.push_str(&format!("\n  {}", snapshot.containment));
    }
    if !snapshot.config_refused.is_empty() {
        text.push_str(&warning_lines(&snapshot.config_refused, layout));
    }
    // UNTIL 0.9: only a supervisor of 0.7 ignores values.
    for value in &snapshot.left_out {
        text.push_str(&format!("\n  {}", paint.warn(value)));
    }
    if !snapshot.waiting_keys.is_empty() {
        text.push_str(&format!("\n  with the next start of the supervisor: {}", snapshot.waiting_keys.join(", ")));
    }
    text.push_str(&pool_size_lines(snapshot));
    for pool in snapshot.pools.iter().filter(|pool| !pool.advice.is_empty()) {
        text.push_str(&warning_lines(&pool.advice, layout));
    }
    for o in &snapshot.ops {
        let names = if o.names.is_empty() { "everything".to_owned() } else { o.names.join(" ") };
        let blockers = if o.held_up_by.is_empty() { String::new() } else { format!(": {}", o.held_up_by.join(" · ")) };
        text.push_str(&format!(
            "\n  operation {} {}: {} {names}, {}{blockers}",
            o.op,
            o.state,
            o.kind,
            format_duration(o.age_ms)
        ));
    }
    text
}

/// Wraps a warning, because a live view cuts long lines, and the advice is at the end.
fn warning_lines(warning: &str, layout: Layout) -> String {
    let words: Vec<String> = warning.split(' ').map(|word| layout.paint.warn(word)).collect();
    format!("\n  {}", screen::wrap_parts(&words, " ", "    ", layout.width.map(|w| w.saturating_sub(2))))
}

/// Lines about the pools that follow the load, and about those whose size a command has set.
fn pool_size_lines(snapshot: &pb::Snapshot) -> String {
    let mut text = String::new();
    for pb::PoolRange { daemon, slots, min, max } in &snapshot.ranges {
        if snapshot.overrides.iter().all(|o| o.daemon != *daemon) {
            text.push_str(&format!("\n  automatic: {daemon}={slots} follows the load, from {min} to {max}"));
        }
    }
    for pb::Override { daemon, slots, configured } in &snapshot.overrides {
        text.push_str(&format!("\n  override: {daemon}={slots} by command, the configuration says {configured}"));
        if let Some(range) = snapshot.ranges.iter().find(|range| range.daemon == *daemon) {
            text.push_str(&format!(" to {}\n    `wkctl scale {daemon}=auto` lets it follow the load", range.max));
        }
    }
    text
}

/// Table with pools as trees.
pub(crate) fn render_tree(snapshot: &pb::Snapshot, layout: Layout, rates: &CpuRates) -> String {
    let columns: &[&str] = if layout.wide { &WIDE_COLUMNS } else { &COLUMNS };
    draw(&tree_rows(snapshot, rates), layout, columns, &OPTIONAL_COLUMNS)
}

/// Table with one line per instance, in the given order.
pub(crate) fn render_flat(snapshot: &pb::Snapshot, layout: Layout, rates: &CpuRates) -> String {
    let rows: Vec<TableRow> = snapshot.instances.iter().map(|i| instance_row(i, i.name.clone(), rates)).collect();
    draw(&rows, layout, &FLAT_COLUMNS, &FLAT_OPTIONAL_COLUMNS)
}

fn draw(rows: &[TableRow], layout: Layout, columns: &[&'static str], optional: &[&'static str]) -> String {
    let optional = if layout.wide { &[] } else { optional };
    let width = if layout.wide { usize::MAX } else { layout.width.unwrap_or(usize::MAX) };
    let (mut lines, visible) = fit_columns(rows, columns, optional, columns.len(), width);
    if !visible.contains(&"WHY") {
        lines = with_reasons_below(lines, rows, width);
    }
    lines.iter().map(|l| colorize_state(&screen::truncate(l, width), layout.paint)).collect::<Vec<_>>().join("\n")
}

/// Puts the full reasons on lines of their own, because they are the most important part on a narrow terminal.
fn with_reasons_below(lines: Vec<String>, rows: &[TableRow], width: usize) -> Vec<String> {
    let mut lines = lines.into_iter();
    let mut all: Vec<String> = lines.next().into_iter().collect();
    for (line, row) in lines.zip(rows) {
        all.push(line);
        if let Some(reason_text) = row.get("WHY").filter(|w| !w.is_empty()) {
            let words: Vec<String> = reason_text.split(' ').map(str::to_owned).collect();
            let indent: usize = REASON_PREFIX.chars().count();
            let text = screen::wrap_parts(&words, " ", "", Some(width.saturating_sub(indent)));
            let prefix = std::iter::once(REASON_PREFIX.to_owned()).chain(std::iter::repeat(" ".repeat(indent)));
            all.extend(prefix.zip(text.lines()).map(|(prefix, line)| format!("{prefix}{line}")));
        }
    }
    all
}

/// States that are shown in colour: those of an instance that runs, or should run.
const COLORED_STATES: [&str; 12] = [
    "ready", "failed", "backoff", "blocked", "stuck", "waiting", "spawning", "starting", "degraded", "suspect",
    "draining", "stopping",
];

/// Colours the state in a line. The state is also a word, so no information depends on colour. Reasons below their
/// lines stay plain.
fn colorize_state(line: &str, paint: Paint) -> String {
    if !line.starts_with(REASON_INDENT)
        && let Some(state) = line.split_whitespace().find(|word| COLORED_STATES.contains(word))
    {
        return line.replacen(state, &paint.for_state(state, state), 1);
    }
    line.to_owned()
}

fn tree_rows(snapshot: &pb::Snapshot, rates: &CpuRates) -> Vec<TableRow> {
    let mut rows = Vec::new();
    let mut rest = snapshot.instances.as_slice();
    while let Some(first) = rest.first() {
        let daemon = daemon_of(&first.name);
        let count = rest.iter().take_while(|i| daemon_of(&i.name) == daemon).count();
        let (group, next) = rest.split_at(count);
        rest = next;
        if count == 1 {
            let ready = if first.state() == State::Ready { "1/1" } else { "0/1" };
            rows.push(
                instance_row(first, daemon.to_owned(), rates)
                    .into_iter()
                    .chain([("READY", ready.to_owned())])
                    .collect(),
            );
            rows.extend(component_rows(first));
        } else {
            rows.push(pool_row(daemon, group, snapshot.pools.iter().find(|pool| pool.daemon == daemon)));
            for (index, instance) in group.iter().enumerate() {
                let branch = if index + 1 == count { "└" } else { "├" };
                rows.push(instance_row(instance, format!(" {branch} {}", instance.name), rates));
                rows.extend(component_rows(instance));
            }
        }
    }
    rows
}

/// Components of an instance.
fn component_rows(instance: &pb::InstanceStatus) -> Vec<TableRow> {
    instance.components.iter().map(|component| component_row(instance, component)).collect()
}

fn component_row(instance: &pb::InstanceStatus, component: &pb::Component) -> TableRow {
    // If a ready daemon gives no reason why a component is not serving, the configuration does not use that component.
    let state = if component.serving {
        "serving"
    } else if instance.state() == State::Ready && component.why.is_empty() {
        "not used"
    } else {
        "not serving"
    };
    TableRow::from([
        ("NAME", format!("   · {}", component.name)),
        ("STATE", state.to_owned()),
        ("WHY", component.why.clone()),
    ])
}

fn pool_row(daemon: &str, group: &[pb::InstanceStatus], load: Option<&pb::PoolLoad>) -> TableRow {
    let ready = group.iter().filter(|i| i.state() == State::Ready).count();
    // If all processes of the pool have the same state, the pool has that state. Otherwise it is degraded.
    let state = match group {
        [first, rest @ ..] if rest.iter().all(|i| i.state == first.state) => state_name(first.state),
        _ => "degraded".to_owned(),
    };
    let reason_text = match (
        group.iter().map(instance_reason).reduce(|one, other| if one == other { one } else { String::new() }),
        ready,
    ) {
        (_, ready) if ready == group.len() => String::new(),
        // A reason that all of them share is shown once.
        (Some(shared), 0) if !shared.is_empty() => shared,
        _ => format!("{} of {} not ready", group.len() - ready, group.len()),
    };
    TableRow::from([
        ("NAME", daemon.to_owned()),
        ("STATE", state),
        ("READY", format!("{ready}/{}", group.len())),
        ("RESTARTS", restarts_text(group)),
        ("BUSY", percent_text(load.map(|load| load.busy_percent))),
        ("WAIT", percent_text(load.map(|load| load.cpu_wait_percent))),
        ("WHY", reason_text),
    ])
}

fn percent_text(percent: Option<u32>) -> String {
    percent.map_or_else(|| "–".to_owned(), |percent| format!("{percent}%"))
}

fn daemon_of(name: &str) -> &str {
    name.split_once('@').map_or(name, |(daemon, _)| daemon)
}

/// Counts the restarts that nobody has asked for: after a crash, or after the end of a lease.
fn restarts_text(instances: &[pb::InstanceStatus]) -> String {
    let kinds = instances
        .iter()
        .flat_map(|i| [(i.restarts, i.last_restart_ms_ago), (i.lease_restarts, i.last_lease_restart_ms_ago)]);
    let count: u32 = kinds.clone().map(|(count, _)| count).sum();
    match kinds.filter(|(count, _)| *count > 0).map(|(_, ago_ms)| ago_ms).min() {
        None => "0".to_owned(),
        Some(ago_ms) => format!("{count} ({} ago)", format_duration(ago_ms)),
    }
}

/// Text about an instance: why it is not ready, or what is unusual about a ready one.
pub(crate) fn instance_reason(instance: &pb::InstanceStatus) -> String {
    let mut parts: Vec<String> = Vec::new();
    if !instance.why.is_empty() {
        parts.push(instance.why.clone());
    }
    // During a backoff, the reason names the crash loop already.
    if instance.crash_loop && instance.state() != State::Backoff {
        parts.push("crash loop".to_owned());
    }
    if instance.held && !instance.why.contains(ON_HOLD_REASON) {
        parts.push(ON_HOLD_REASON.to_owned());
    }
    if !instance.means_why.is_empty() {
        parts.push(format!("uses {}: {}", instance.means, instance.means_why));
    }
    if is_gateway_full(instance) {
        parts.push(GATEWAY_FULL_MESSAGE.to_owned());
    }
    if !instance.pending_restart.is_empty() {
        parts.push(format!("pending restart: {} changed", instance.pending_restart.join(" and ")));
    }
    parts.join("; ")
}

/// Text about a gateway that cannot accept more clients.
const GATEWAY_FULL_MESSAGE: &str =
    "full, new clients are refused: raise supervisor.daemons.gateway.filesMax, LimitNOFILE= of the unit or ulimit -n";

/// Whether the clients of a gateway use all the open files that it reserves for them.
fn is_gateway_full(instance: &pb::InstanceStatus) -> bool {
    daemon_of(&instance.name) == "gateway"
        && instance.fds_max > 0
        && u64::from(instance.open_fds) >= client_fd_limit(instance.fds_max)
}

fn instance_row(instance: &pb::InstanceStatus, name: String, rates: &CpuRates) -> TableRow {
    let is_running = instance.pid != 0;
    let or_dash = |text: String| if is_running { text } else { "–".to_owned() };
    let cpu =
        rates.get(&instance.name).copied().unwrap_or(instance.cpu_ms.saturating_mul(1000) / instance.up_ms.max(1));
    let fds = format_usage(instance.open_fds, instance.fds_max);
    TableRow::from([
        ("NAME", name),
        ("STATE", state_name(instance.state)),
        ("PID", or_dash(instance.pid.to_string())),
        ("GEN", instance.generation.to_string()),
        ("UP", or_dash(format_duration(instance.up_ms))),
        ("RESTARTS", restarts_text(std::slice::from_ref(instance))),
        ("CPU", or_dash(format!("{}.{}%", cpu / 10, cpu % 10))),
        ("MEM", or_dash(format_bytes(instance.memory_bytes))),
        ("FDS", or_dash(fds)),
        ("BUSY", percent_text(instance.busy_percent)),
        ("WAIT", percent_text(instance.cpu_wait_percent)),
        ("WHY", instance_reason(instance)),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json;

    fn layout(width: Option<usize>) -> Layout {
        Layout { paint: Paint { enabled: false }, wide: false, width }
    }

    fn snapshot() -> pb::Snapshot {
        let instance = |name: &str, state: State, pid, reason_text: &str| pb::InstanceStatus {
            name: name.into(),
            state: state.into(),
            pid,
            why: reason_text.into(),
            up_ms: 65_000,
            open_fds: 12,
            fds_max: 1024,
            generation: 2,
            ..Default::default()
        };
        let mut crashed = instance("worker.user@1", State::Backoff, 0, "exit 1; next try in 6.4 s");
        (crashed.restarts, crashed.last_restart_ms_ago) = (7, 12_000);
        let mut cluster = instance("cluster@0", State::Ready, 7, "");
        (cluster.pending_restart, cluster.adopted) = (vec!["binary".into()], true);
        cluster.means = "this".into();
        pb::Snapshot {
            overall: "degraded".into(),
            instances: vec![cluster, instance("worker.user@0", State::Ready, 8, ""), crashed],
            overrides: vec![pb::Override { daemon: "worker.user".into(), slots: 2, configured: 1 }],
            ..Default::default()
        }
    }

    #[test]
    fn table_shows_pools_as_trees_and_reasons() {
        let text = render_tree(&snapshot(), layout(None), &CpuRates::new());
        assert!(
            text.lines()
                .any(|l| l.starts_with("worker.user ") && l.contains("degraded  1/2") && l.contains("7 (12s ago)")),
            "{text}"
        );
        assert!(text.contains(" └ worker.user@1"), "{text}");
        assert!(text.contains("exit 1; next try in 6.4 s"), "{text}");
        assert!(text.lines().nth(1).is_some_and(|l| l.starts_with("cluster ") && l.contains("1m5s")), "{text}");
        assert!(text.contains("pending restart: binary changed"), "{text}");
        let left_out = vec!["retention.maxAge = \"90\" is ignored".to_owned()];
        let header = render_header(&pb::Snapshot { left_out, ..snapshot() }, layout(None));
        assert!(header.contains("override: worker.user=2 by command, the configuration says 1"), "{header}");
        assert!(header.contains("is ignored"), "{header}");
    }

    #[test]
    fn narrow_terminal_drops_columns_but_keeps_reasons() {
        let full = render_tree(&snapshot(), layout(None), &CpuRates::new());
        let widest = full.lines().map(|l| l.chars().count()).max().unwrap();
        let header_at = |width: usize| {
            render_tree(&snapshot(), layout(Some(width)), &CpuRates::new()).lines().next().unwrap().to_owned()
        };
        assert!(header_at(widest).contains("FDS"));
        let mut dropped: Vec<&str> = Vec::new();
        for width in (20..widest).rev() {
            let header = header_at(width);
            dropped.extend(
                OPTIONAL_COLUMNS
                    .iter()
                    .filter(|column| !header.split(' ').any(|h| h == **column) && !dropped.contains(column))
                    .collect::<Vec<_>>(),
            );
        }
        assert_eq!(dropped, OPTIONAL_COLUMNS, "columns are dropped in this order");
        for width in [40, 60, 80] {
            let narrow = render_tree(&snapshot(), layout(Some(width)), &CpuRates::new());
            assert!(narrow.lines().all(|l| l.chars().count() <= width), "{narrow}");
            let words: Vec<&str> = narrow.split_whitespace().collect();
            assert!(words.join(" ").contains("exit 1; next try in 6.4 s"), "no reason is lost: {narrow}");
        }
    }

    #[test]
    fn wide_table_shows_generation_and_fd_limit() {
        let text = render_tree(&snapshot(), Layout { wide: true, ..layout(Some(20)) }, &CpuRates::new());
        assert!(text.contains("GEN"), "{text}");
        assert!(text.contains("12/1024"), "{text}");
    }

    #[test]
    fn narrow_live_view_keeps_cpu_column() {
        let header_at = |width| {
            render_flat(&snapshot(), layout(Some(width)), &CpuRates::new())
                .lines()
                .next()
                .unwrap_or_default()
                .to_owned()
        };
        assert!(header_at(60).contains("CPU"), "{}", header_at(60));
        assert!(!header_at(60).contains("FDS"), "{}", header_at(60));
        assert!(!header_at(200).contains("READY"), "{}", header_at(60));
    }

    #[test]
    fn components_are_listed_below_their_instance() {
        let mut status = snapshot();
        status.instances[1].components = ["wk.part", "wk.tls"]
            .map(|name| pb::Component { name: name.into(), serving: name == "wk.part", ..Default::default() })
            .into();
        status.instances[2].components = vec![pb::Component { name: "wk.late".into(), ..Default::default() }];
        let text = render_tree(&status, layout(None), &CpuRates::new());
        let position = |part: &str| text.find(part).unwrap();
        let has_line = |part: &str, state: &str| text.lines().any(|line| line.contains(part) && line.contains(state));
        assert!(has_line("wk.part", " serving"), "{text}");
        assert!(has_line("wk.tls", "not used"), "{text}");
        assert!(has_line("wk.late", "not serving"), "{text}");
        assert!(position("worker.user@0") < position("· wk.part"), "{text}");
        assert!(position("· wk.part") < position("worker.user@1"), "{text}");
    }

    #[test]
    fn fallback_mechanism_is_shown_with_reason() {
        let mut status = snapshot();
        assert!(!render_tree(&status, layout(None), &CpuRates::new()).contains("uses this"));
        status.instances[0].means_why = "that is forbidden".into();
        let text = render_tree(&status, layout(None), &CpuRates::new());
        assert!(text.contains("uses this: that is forbidden"), "{text}");
    }

    #[test]
    fn gateway_at_fd_limit_is_shown_as_full() {
        let mut status = snapshot();
        status.instances[0].open_fds = u32::try_from(client_fd_limit(status.instances[0].fds_max)).unwrap();
        assert!(
            !render_tree(&status, layout(None), &CpuRates::new()).contains("full"),
            "only a gateway is shown as full"
        );
        status.instances[0].name = "gateway@0".into();
        let text = render_tree(&status, layout(None), &CpuRates::new());
        assert!(text.contains("full, new clients are refused: raise supervisor.daemons.gateway.filesMax"), "{text}");
    }

    #[test]
    fn load_is_shown_for_pools_and_their_workers() {
        let mut status = snapshot();
        status.instances[1].busy_percent = Some(97);
        let daemon = "worker.user".into();
        status.pools = vec![pb::PoolLoad { daemon, busy_percent: 91, advice: "scale it".into(), ..Default::default() }];
        let text = render_tree(&status, layout(None), &CpuRates::new());
        assert!(text.lines().any(|line| line.starts_with("worker.user ") && line.contains("91%")), "{text}");
        assert!(render_flat(&status, layout(Some(80)), &CpuRates::new()).contains("97%"));
        assert!(render_header(&status, layout(None)).contains("\n  scale it"));
        assert!(render_header(&status, layout(Some(9))).contains("\n  scale\n    it"), "a live view would cut it");
    }

    #[test]
    fn stopped_pool_is_shown_as_down() {
        let mut status = snapshot();
        status.instances.iter_mut().for_each(|i| i.set_state(State::Down));
        let text = render_tree(&status, layout(None), &CpuRates::new());
        let pool_line = |text: &str| text.lines().find(|l| l.starts_with("worker.user ")).unwrap().to_owned();
        assert!(pool_line(&text).contains("down   0/2"), "{text}");
        assert!(pool_line(&text).ends_with("2 of 2 not ready"), "{text}");
        status.instances.iter_mut().for_each(|i| (i.why, i.restarts) = ("not wanted".into(), 0));
        let text = render_tree(&status, layout(None), &CpuRates::new());
        assert!(pool_line(&text).ends_with("not wanted"), "{text}");
    }

    #[test]
    fn colors_only_the_state_word() {
        let line = colorize_state("cluster  ready  7", Paint { enabled: true });
        assert_eq!(line, "cluster  \x1b[32mready\x1b[0m  7");
        assert_eq!(colorize_state("cluster  ready  7", Paint { enabled: false }), "cluster  ready  7");
        assert_eq!(
            colorize_state("worker  degraded  1/2  1 of 2 not ready", Paint { enabled: true }),
            "worker  \x1b[33mdegraded\x1b[0m  1/2  1 of 2 not ready"
        );
        assert_eq!(colorize_state("     ↳ 2 of 2 not ready", Paint { enabled: true }), "     ↳ 2 of 2 not ready");
    }

    /// Whether `newer` contains all fields and values of `older`.
    fn is_subset(older: &serde_json::Value, newer: &serde_json::Value) -> bool {
        use serde_json::Value::{Array, Object};
        match (older, newer) {
            (Object(older), Object(newer)) => {
                older.iter().all(|(key, value)| newer.get(key).is_some_and(|n| is_subset(value, n)))
            }
            (Array(older), Array(newer)) => {
                older.len() == newer.len() && older.iter().zip(newer).all(|(o, n)| is_subset(o, n))
            }
            (older, newer) => older == newer,
        }
    }

    #[test]
    fn restarts_include_those_after_a_lost_lease() {
        let instance =
            pb::InstanceStatus { lease_restarts: 21, last_lease_restart_ms_ago: 5_000, ..Default::default() };
        let crashed = pb::InstanceStatus { restarts: 1, last_restart_ms_ago: 9_000, ..Default::default() };
        assert_eq!(restarts_text(&[instance, crashed]), "22 (5s ago)");
    }

    /// Golden files protect the JSON schema, and are never edited. To add fields, add a new file.
    #[test]
    fn json_follows_the_golden_schema() {
        let golden = |text| serde_json::from_str::<serde_json::Value>(text).unwrap();
        let v1 = golden(include_str!("../testdata/status/v1.json"));
        let v1_1 = golden(include_str!("../testdata/status/v1.1.json"));
        let v1_2 = golden(include_str!("../testdata/status/v1.2.json"));
        let v1_3 = golden(include_str!("../testdata/status/v1.3.json"));
        let v1_4 = golden(include_str!("../testdata/status/v1.4.json"));
        let v1_5 = golden(include_str!("../testdata/status/v1.5.json"));
        let v1_6 = golden(include_str!("../testdata/status/v1.6.json"));
        let v1_7 = golden(include_str!("../testdata/status/v1.7.json"));
        let latest = golden(include_str!("../testdata/status/v1.8.json"));
        let mut status = snapshot();
        status.pools = vec![pb::PoolLoad { daemon: "worker.user".into(), ..Default::default() }];
        status.ops = vec![pb::OpSummary {
            op: 3,
            kind: "roll".into(),
            names: vec!["api".into()],
            state: "running".into(),
            ..Default::default()
        }];
        status.timing = Some(pb::Timing {
            rows: vec![pb::TimingRow { name: "cluster@0".into(), ..Default::default() }],
            ..Default::default()
        });
        status.instances[0].components =
            vec![pb::Component { name: "wk.part".into(), serving: true, ..Default::default() }];
        assert_eq!(json::status_document(&status), latest, "{:#}", json::status_document(&status));
        assert!(is_subset(&v1, &v1_1), "a field of an earlier schema version is missing");
        assert!(is_subset(&v1_1, &v1_2), "a field of an earlier schema version is missing");
        assert!(is_subset(&v1_2, &v1_3), "a field of an earlier schema version is missing");
        assert!(is_subset(&v1_3, &v1_4), "a field of an earlier schema version is missing");
        assert!(is_subset(&v1_4, &v1_5), "a field of an earlier schema version is missing");
        assert!(is_subset(&v1_5, &v1_6), "a field of an earlier schema version is missing");
        assert!(is_subset(&v1_6, &v1_7), "a field of an earlier schema version is missing");
        assert!(is_subset(&v1_7, &latest), "a field of an earlier schema version is missing");
    }
}
