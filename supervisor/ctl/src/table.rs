//! Status table for people: short and aligned, with a reason for each instance that is not ready.

use std::collections::BTreeMap;

use wk_proto::node::v1::State;
use wk_proto::supervisor::v1 as pb;
use wk_types::limits::files_for_clients;

use crate::paint::Paint;
use crate::report::{Row, narrow};
use crate::screen;
use crate::text::{age, bytes, of_limit};
use crate::words::state_name;

/// Layout of a table.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Look {
    pub(crate) paint: Paint,
    /// Whether to show all columns, and the reasons in full.
    pub(crate) wide: bool,
    /// Width of the terminal. `None`: there is no terminal, so nothing is cut.
    pub(crate) width: Option<usize>,
}

/// Columns that are left out on a narrow terminal, in this order. Once `WHY` is left out, reasons are shown below their lines.
const OPTIONAL: [&str; 7] = ["FDS", "CPU", "MEM", "WHY", "UP", "PID", "RESTARTS"];
const COLUMNS: [&str; 10] = ["NAME", "STATE", "READY", "PID", "UP", "RESTARTS", "CPU", "MEM", "FDS", "WHY"];
const WIDE: [&str; 11] = ["NAME", "STATE", "READY", "PID", "GEN", "UP", "RESTARTS", "CPU", "MEM", "FDS", "WHY"];
/// Columns of a live view, which has one line for each instance. `FLAT_OPTIONAL` is the order in which a narrow terminal drops them.
const FLAT: [&str; 9] = ["NAME", "STATE", "PID", "UP", "RESTARTS", "CPU", "MEM", "FDS", "WHY"];
const FLAT_OPTIONAL: [&str; 7] = ["FDS", "UP", "PID", "WHY", "RESTARTS", "MEM", "CPU"];
/// Prefix of a reason below its line.
const BELOW: &str = "     ↳ ";
/// Indentation by which such a reason is recognized.
const BELOW_INDENT: &str = "     ";

/// CPU use by instance, in tenths of a percent. If a value is missing, the mean since the start of the process is shown.
pub(crate) type Rates = BTreeMap<String, u64>;

/// Text above the table: summary, addresses, overrides, operations.
pub(crate) fn head(snapshot: &pb::Snapshot, look: Look) -> String {
    let paint = look.paint;
    let ready = snapshot.instances.iter().filter(|i| i.state() == State::Ready).count();
    let overall = match snapshot.overall.as_str() {
        "ready" => paint.good("● ready"),
        "degraded" => paint.warn("◐ degraded"),
        other => paint.warn(&format!("○ {other}")),
    };
    let pending = snapshot.instances.iter().filter(|i| !i.pending_restart.is_empty()).count();
    let pending = if pending == 0 { String::new() } else { format!(" ({pending} pending restart)") };
    let adopted = snapshot.instances.iter().filter(|i| i.adopted).count();
    let adopted = if adopted == 0 { String::new() } else { format!(" (adopted {adopted})") };
    let parts = [
        format!("{}  {overall}", paint.strong("wukongim")),
        format!("{ready}/{} ready", snapshot.instances.len()),
        format!("node {}", snapshot.node_id),
        format!("up {}", age(snapshot.up_ms)),
        format!("supervisor {}{adopted}", snapshot.supervisor_pid),
        format!("config {}{pending}", snapshot.config_hash),
    ];
    let mut line = screen::fill(&parts, "   ", "  ", look.width);
    for address in &snapshot.addresses {
        line.push_str(&format!("\n  {address}"));
    }
    if look.wide && !snapshot.containment.is_empty() {
        line.push_str(&format!("\n  {}", snapshot.containment));
    }
    if !snapshot.config_refused.is_empty() {
        let words: Vec<String> = snapshot.config_refused.split(' ').map(|word| paint.warn(word)).collect();
        line.push_str(&format!("\n  {}", screen::fill(&words, " ", "    ", look.width.map(|w| w.saturating_sub(2)))));
    }
    for value in &snapshot.left_out {
        line.push_str(&format!("\n  {}", paint.warn(value)));
    }
    if !snapshot.waiting_keys.is_empty() {
        line.push_str(&format!("\n  with the next start of the supervisor: {}", snapshot.waiting_keys.join(", ")));
    }
    for o in &snapshot.overrides {
        line.push_str(&format!("\n  override: {}={} by command, the configuration says {}", o.daemon, o.slots, o.configured));
    }
    for o in &snapshot.ops {
        let names = if o.names.is_empty() { "everything".to_owned() } else { o.names.join(" ") };
        let by = if o.held_up_by.is_empty() { String::new() } else { format!(": {}", o.held_up_by.join(" · ")) };
        line.push_str(&format!("\n  operation {} {}: {} {names}, {}{by}", o.op, o.state, o.kind, age(o.age_ms)));
    }
    line
}

/// Table with pools as trees.
pub(crate) fn table(snapshot: &pb::Snapshot, look: Look, rates: &Rates) -> String {
    let columns: &[&str] = if look.wide { &WIDE } else { &COLUMNS };
    draw(&rows(snapshot, rates), look, columns, &OPTIONAL)
}

/// Table with one line per instance, in the given order.
pub(crate) fn flat(snapshot: &pb::Snapshot, look: Look, rates: &Rates) -> String {
    let rows: Vec<Row> = snapshot.instances.iter().map(|i| row(i, i.name.clone(), rates)).collect();
    draw(&rows, look, &FLAT, &FLAT_OPTIONAL)
}

fn draw(rows: &[Row], look: Look, columns: &[&'static str], optional: &[&'static str]) -> String {
    let optional = if look.wide { &[] } else { optional };
    let width = look.width.filter(|_| !look.wide).unwrap_or(usize::MAX);
    let (mut lines, shown) = narrow(rows, columns, optional, columns.len(), width);
    if !shown.contains(&"WHY") {
        lines = with_reasons_below(lines, rows, width);
    }
    lines.iter().map(|l| colour(&screen::fit(l, width), look.paint)).collect::<Vec<_>>().join("\n")
}

/// Puts the full reasons on lines of their own, because they are the most important part on a narrow terminal.
fn with_reasons_below(lines: Vec<String>, rows: &[Row], width: usize) -> Vec<String> {
    let mut lines = lines.into_iter();
    let mut all: Vec<String> = lines.next().into_iter().collect();
    for (line, row) in lines.zip(rows) {
        all.push(line);
        if let Some(why) = row.get("WHY").filter(|w| !w.is_empty()) {
            let (words, indent): (Vec<String>, usize) = (why.split(' ').map(str::to_owned).collect(), BELOW.chars().count());
            let text = screen::fill(&words, " ", "", Some(width.saturating_sub(indent)));
            let begin = std::iter::once(BELOW.to_owned()).chain(std::iter::repeat(" ".repeat(indent)));
            all.extend(begin.zip(text.lines()).map(|(begin, line)| format!("{begin}{line}")));
        }
    }
    all
}

/// States that are shown in colour: those of an instance that runs, or should run.
const COLOURED: [&str; 12] =
    ["ready", "failed", "backoff", "blocked", "stuck", "waiting", "spawning", "starting", "degraded", "suspect", "draining", "stopping"];

/// Colours the state in a line. The state is also a word, so no information depends on colour. Reasons below their lines stay plain.
fn colour(line: &str, paint: Paint) -> String {
    let reason = line.starts_with(BELOW_INDENT);
    let state = line.split_whitespace().find(|word| COLOURED.contains(word)).filter(|_| !reason);
    state.map_or_else(|| line.to_owned(), |word| line.replacen(word, &paint.state(word, word), 1))
}

fn rows(snapshot: &pb::Snapshot, rates: &Rates) -> Vec<Row> {
    let mut rows = Vec::new();
    let mut rest = snapshot.instances.as_slice();
    while let Some(first) = rest.first() {
        let daemon = daemon_of(&first.name);
        let count = rest.iter().take_while(|i| daemon_of(&i.name) == daemon).count();
        let (group, next) = rest.split_at(count);
        rest = next;
        if count == 1 {
            let ready = if first.state() == State::Ready { "1/1" } else { "0/1" };
            rows.push(row(first, daemon.to_owned(), rates).into_iter().chain([("READY", ready.to_owned())]).collect());
            rows.extend(parts(first));
        } else {
            rows.push(pool(daemon, group));
            for (index, instance) in group.iter().enumerate() {
                let branch = if index + 1 == count { "└" } else { "├" };
                rows.push(row(instance, format!(" {branch} {}", instance.name), rates));
                rows.extend(parts(instance));
            }
        }
    }
    rows
}

/// Components of an instance.
fn parts(instance: &pb::InstanceStatus) -> Vec<Row> {
    // If a ready daemon gives no reason why a component is not serving, the configuration does not use that component.
    let state = |c: &pb::Component| match (c.serving, instance.state() == State::Ready && c.why.is_empty()) {
        (true, _) => "serving".to_owned(),
        (false, true) => "not used".to_owned(),
        (false, false) => "not serving".to_owned(),
    };
    let part = |c: &pb::Component| Row::from([("NAME", format!("   · {}", c.name)), ("STATE", state(c)), ("WHY", c.why.clone())]);
    instance.components.iter().map(part).collect()
}

fn pool(daemon: &str, group: &[pb::InstanceStatus]) -> Row {
    let ready = group.iter().filter(|i| i.state() == State::Ready).count();
    let restarts: u32 = group.iter().map(|i| i.restarts).sum();
    let last = group.iter().filter(|i| i.restarts > 0).map(|i| i.last_restart_ms_ago).min();
    // If all processes of the pool have the same state, the pool has that state. Otherwise it is degraded.
    let state = match group {
        [first, rest @ ..] if rest.iter().all(|i| i.state == first.state) => state_name(first.state),
        _ => "degraded".to_owned(),
    };
    let why = match (group.iter().map(reason).reduce(|one, other| if one == other { one } else { String::new() }), ready) {
        (_, ready) if ready == group.len() => String::new(),
        // A reason that all of them share is shown once.
        (Some(shared), 0) if !shared.is_empty() => shared,
        _ => format!("{} of {} not ready", group.len() - ready, group.len()),
    };
    Row::from([
        ("NAME", daemon.to_owned()),
        ("STATE", state),
        ("READY", format!("{ready}/{}", group.len())),
        ("RESTARTS", restarts_text(restarts, last.unwrap_or(0))),
        ("WHY", why),
    ])
}

fn daemon_of(name: &str) -> &str {
    name.split_once('@').map_or(name, |(daemon, _)| daemon)
}

fn restarts_text(count: u32, ago_ms: u64) -> String {
    match count {
        0 => "0".to_owned(),
        n => format!("{n} ({} ago)", age(ago_ms)),
    }
}

/// Text about an instance: why it is not ready, or what is unusual about a ready one.
pub(crate) fn reason(i: &pb::InstanceStatus) -> String {
    let mut parts: Vec<String> = Vec::new();
    parts.extend((!i.why.is_empty()).then(|| i.why.clone()));
    parts.extend((i.crash_loop && !i.why.contains("crash loop")).then(|| "crash loop".to_owned()));
    parts.extend((i.held && !i.why.contains("held")).then(|| "held by an operator".to_owned()));
    parts.extend((!i.means_why.is_empty()).then(|| format!("works by {}: {}", i.means, i.means_why)));
    parts.extend(is_full(i).then(|| FULL.to_owned()));
    if !i.pending_restart.is_empty() {
        parts.push(format!("pending restart: {} changed", i.pending_restart.join(" and ")));
    }
    parts.join("; ")
}

/// Text about a gateway that cannot accept more clients.
const FULL: &str = "full, new clients are refused: raise supervisor.daemons.gateway.filesMax, LimitNOFILE= of the unit or ulimit -n";

/// Whether the clients of a gateway use all the open files that it reserves for them.
fn is_full(i: &pb::InstanceStatus) -> bool {
    daemon_of(&i.name) == "gateway" && i.fds_max > 0 && u64::from(i.open_fds) >= files_for_clients(i.fds_max)
}

fn row(i: &pb::InstanceStatus, name: String, rates: &Rates) -> Row {
    let live = i.pid != 0;
    let or_dash = |text: String| if live { text } else { "–".to_owned() };
    let cpu = rates.get(&i.name).copied().unwrap_or(i.cpu_ms.saturating_mul(1000) / i.up_ms.max(1));
    let fds = of_limit(i.open_fds, i.fds_max);
    Row::from([
        ("NAME", name),
        ("STATE", state_name(i.state)),
        ("PID", or_dash(i.pid.to_string())),
        ("GEN", i.generation.to_string()),
        ("UP", or_dash(age(i.up_ms))),
        ("RESTARTS", restarts_text(i.restarts, i.last_restart_ms_ago)),
        ("CPU", or_dash(format!("{}.{}%", cpu / 10, cpu % 10))),
        ("MEM", or_dash(bytes(i.memory_bytes))),
        ("FDS", or_dash(fds)),
        ("WHY", reason(i)),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json;

    fn look(width: Option<usize>) -> Look {
        Look { paint: Paint { on: false }, wide: false, width }
    }

    fn snapshot() -> pb::Snapshot {
        let instance = |name: &str, state: State, pid, why: &str| pb::InstanceStatus {
            name: name.into(),
            state: state.into(),
            pid,
            why: why.into(),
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
        let text = table(&snapshot(), look(None), &Rates::new());
        assert!(text.lines().any(|l| l.starts_with("worker.user ") && l.contains("degraded  1/2") && l.contains("7 (12s ago)")), "{text}");
        assert!(text.contains(" └ worker.user@1") && text.contains("exit 1; next try in 6.4 s"), "{text}");
        assert!(text.lines().nth(1).is_some_and(|l| l.starts_with("cluster ") && l.contains("1m5s")), "{text}");
        assert!(text.contains("pending restart: binary changed"), "{text}");
        let left_out = vec!["retention.maxAge = \"90\" is ignored".to_owned()];
        let head = head(&pb::Snapshot { left_out, ..snapshot() }, look(None));
        assert!(head.contains("override: worker.user=2 by command, the configuration says 1") && head.contains("is ignored"), "{head}");
    }

    #[test]
    fn a_narrow_terminal_loses_columns_in_order_and_no_reasons() {
        let full = table(&snapshot(), look(None), &Rates::new());
        let widest = full.lines().map(|l| l.chars().count()).max().unwrap();
        let shown = |width: usize| table(&snapshot(), look(Some(width)), &Rates::new()).lines().next().unwrap().to_owned();
        assert!(shown(widest).contains("FDS"));
        let mut gone: Vec<&str> = Vec::new();
        for width in (20..widest).rev() {
            let header = shown(width);
            gone.extend(OPTIONAL.iter().filter(|c| !header.split(' ').any(|h| h == **c) && !gone.contains(c)).collect::<Vec<_>>());
        }
        assert_eq!(gone, OPTIONAL, "in this order");
        for width in [40, 60, 80] {
            let narrow = table(&snapshot(), look(Some(width)), &Rates::new());
            assert!(narrow.lines().all(|l| l.chars().count() <= width), "{narrow}");
            let words: Vec<&str> = narrow.split_whitespace().collect();
            assert!(words.join(" ").contains("exit 1; next try in 6.4 s"), "no reason is lost: {narrow}");
        }
    }

    #[test]
    fn wide_has_generations_and_limits() {
        let text = table(&snapshot(), Look { wide: true, ..look(Some(20)) }, &Rates::new());
        assert!(text.contains("GEN") && text.contains("12/1024"), "{text}");
    }

    #[test]
    fn a_live_view_keeps_the_use_of_the_processor() {
        let shown = |width| flat(&snapshot(), look(Some(width)), &Rates::new()).lines().next().unwrap_or_default().to_owned();
        assert!(shown(60).contains("CPU") && !shown(60).contains("FDS") && !shown(200).contains("READY"), "{}", shown(60));
    }

    #[test]
    fn components_stand_below_their_instance() {
        let mut s = snapshot();
        s.instances[1].components =
            ["wk.part", "wk.tls"].map(|name| pb::Component { name: name.into(), serving: name == "wk.part", ..Default::default() }).into();
        s.instances[2].components = vec![pb::Component { name: "wk.late".into(), ..Default::default() }];
        let text = table(&s, look(None), &Rates::new());
        let at = |part: &str| text.find(part).unwrap();
        let says = |part: &str, state: &str| text.lines().any(|line| line.contains(part) && line.contains(state));
        assert!(says("wk.part", " serving") && says("wk.tls", "not used") && says("wk.late", "not serving"), "{text}");
        assert!(at("worker.user@0") < at("· wk.part") && at("· wk.part") < at("worker.user@1"), "{text}");
    }

    #[test]
    fn what_is_worked_by_is_said_where_it_is_second_best() {
        let mut s = snapshot();
        assert!(!table(&s, look(None), &Rates::new()).contains("works by"));
        s.instances[0].means_why = "that is forbidden".into();
        let text = table(&s, look(None), &Rates::new());
        assert!(text.contains("works by this: that is forbidden"), "{text}");
    }

    #[test]
    fn a_gateway_without_room_says_so() {
        let mut s = snapshot();
        s.instances[0].open_fds = u32::try_from(files_for_clients(s.instances[0].fds_max)).unwrap();
        assert!(!table(&s, look(None), &Rates::new()).contains("full"), "others have no clients");
        s.instances[0].name = "gateway@0".into();
        let text = table(&s, look(None), &Rates::new());
        assert!(text.contains("full, new clients are refused: raise supervisor.daemons.gateway.filesMax"), "{text}");
    }

    #[test]
    fn a_stopped_pool_is_down() {
        let mut s = snapshot();
        s.instances.iter_mut().for_each(|i| i.set_state(State::Down));
        let text = table(&s, look(None), &Rates::new());
        let pool = |text: &str| text.lines().find(|l| l.starts_with("worker.user ")).unwrap().to_owned();
        assert!(pool(&text).contains("down   0/2") && pool(&text).ends_with("2 of 2 not ready"), "{text}");
        s.instances.iter_mut().for_each(|i| (i.why, i.restarts) = ("not wanted".into(), 0));
        let text = table(&s, look(None), &Rates::new());
        assert!(pool(&text).ends_with("not wanted"), "{text}");
    }

    #[test]
    fn colours_only_the_state_word() {
        let line = colour("cluster  ready  7", Paint { on: true });
        assert_eq!(line, "cluster  \x1b[32mready\x1b[0m  7");
        assert_eq!(colour("cluster  ready  7", Paint { on: false }), "cluster  ready  7");
        assert_eq!(
            colour("worker  degraded  1/2  1 of 2 not ready", Paint { on: true }),
            "worker  \x1b[33mdegraded\x1b[0m  1/2  1 of 2 not ready"
        );
        assert_eq!(colour("     ↳ 2 of 2 not ready", Paint { on: true }), "     ↳ 2 of 2 not ready");
    }

    /// Whether `newer` contains all fields and values of `older`.
    fn keeps(older: &serde_json::Value, newer: &serde_json::Value) -> bool {
        use serde_json::Value::{Array, Object};
        match (older, newer) {
            (Object(older), Object(newer)) => older.iter().all(|(key, value)| newer.get(key).is_some_and(|n| keeps(value, n))),
            (Array(older), Array(newer)) => older.len() == newer.len() && older.iter().zip(newer).all(|(o, n)| keeps(o, n)),
            (older, newer) => older == newer,
        }
    }

    /// Golden files protect the JSON schema, and are never edited. To add fields, add a new file.
    #[test]
    fn json_follows_the_golden_schema() {
        let golden = |text| serde_json::from_str::<serde_json::Value>(text).unwrap();
        let first = golden(include_str!("../testdata/status/v1.json"));
        let second = golden(include_str!("../testdata/status/v1.1.json"));
        let third = golden(include_str!("../testdata/status/v1.2.json"));
        let fourth = golden(include_str!("../testdata/status/v1.3.json"));
        let fifth = golden(include_str!("../testdata/status/v1.4.json"));
        let latest = golden(include_str!("../testdata/status/v1.5.json"));
        let mut s = snapshot();
        s.ops =
            vec![pb::OpSummary { op: 3, kind: "roll".into(), names: vec!["api".into()], state: "running".into(), ..Default::default() }];
        s.timing = Some(pb::Timing { rows: vec![pb::TimingRow { name: "cluster@0".into(), ..Default::default() }], ..Default::default() });
        s.instances[0].components = vec![pb::Component { name: "wk.part".into(), serving: true, ..Default::default() }];
        assert_eq!(json::status(&s), latest, "{:#}", json::status(&s));
        assert!(
            keeps(&first, &second) && keeps(&second, &third) && keeps(&third, &fourth) && keeps(&fourth, &fifth) && keeps(&fifth, &latest),
            "a field of an earlier form is gone"
        );
    }
}
