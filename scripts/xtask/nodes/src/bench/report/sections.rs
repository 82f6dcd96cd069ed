//! The tables of the report: which benchmarks each needs, and which of their figures it shows.

use super::table::{Figures, Table, count, multiple, number, percent};

/// Two sections share this benchmark.
const NODES_ARGS: &str = "nodes --nodes 1,3,5 --copies 3 --loads openings,deliveries,messages,pauses";
/// Share of a day's load that falls into its busiest hour.
const PEAK_HOUR_SHARE: f64 = 0.1;
const MS_PER_HOUR: f64 = 3_600_000.0;

/// Runs `bench` with these arguments.
type Run<'a> = &'a mut dyn FnMut(&'static str) -> Figures;

pub(super) fn original(run: Run<'_>) -> Table {
    let mut table = Table::new("Compared with the original", &["One node", "Original", "This server", "Advantage"]);
    let app = run("app --highest-rate --original FILE");
    let app_series = ["app-highest-1-original", "app-highest-1"];
    let [theirs, ours] = app_series.map(|series| app.get(series, "highest_per_s"));
    table
        .row("highest rate of an app's load, messages a second", [count(theirs), count(ours), multiple(ours / theirs)]);
    for (label, key) in [("delivery", "delivery_p99_ms"), ("`msg.offline`", "push_p99_ms")] {
        let [theirs, ours] = app_series.map(|series| number(app.get(series, key)));
        table.row(&format!("at that rate: time to the {label}, p99, ms"), [theirs, ours, String::new()]);
    }
    let [theirs, ours] = app_series.map(|series| {
        let failure = app.field(series, "next_failure").and_then(|failure| failure.as_str());
        failure.map(|failure| format!("{}: {failure}", count(app.get(series, "next_per_s")))).unwrap_or_default()
    });
    table.row("the next rate, and why it fails", [theirs, ours, String::new()]);

    let send = run("send --original FILE");
    let [theirs, ours] = ["send-original", "send"].map(|series| send.get(series, "rate_per_s"));
    table.row("saturated senders, messages a second", [number(theirs), number(ours), multiple(ours / theirs)]);

    let opening = run("opening --original FILE");
    let lone = run("lone --original FILE");
    let costs = [
        ("app start, ms of CPU", &opening, "opening", "opening_200_us", 1e-3),
        ("lone sender: time to the SENDACK, p50, ms", &lone, "lone", "p50_ms", 1.0),
        ("lone sender: ms of CPU for a message", &lone, "lone", "server_cpu_us", 1e-3),
        ("empty node: memory, MB", &lone, "lone-idle", "memory_mb", 1.0),
        ("empty node: CPU, % of a core", &lone, "lone-idle", "cpu_us_per_s", 1e-4),
    ];
    for (label, figures, series, key, scale) in costs {
        let theirs = figures.get(&format!("{series}-original"), key) * scale;
        let ours = figures.get(series, key) * scale;
        table.row(label, [number(theirs), number(ours), multiple(theirs / ours)]);
    }
    table
}

pub(super) fn users(run: Run<'_>) -> Table {
    let mix = run("app --nodes 1,3 --rate 800");
    let marks = run("app --nodes 1,3 --load marks");
    let nodes = run(NODES_ARGS);
    let idle = run("idle");
    let activities = [
        ("sends 40 messages, with their webhooks, read marks and syncs", 40.0, &mix, ["app-mix-1", "app-mix-3"]),
        ("starts the app 20 times", 20.0, &nodes, ["nodes-1-openings", "nodes-3-openings"]),
        ("receives 200 messages in groups", 200.0, &nodes, ["nodes-1-deliveries", "nodes-3-deliveries"]),
        ("sends 50 read marks for them", 50.0, &marks, ["app-marks-1", "app-marks-3"]),
    ];
    let mut table = Table::new("How many users a machine serves", &["A user, each day", "1 node", "3 nodes together"]);
    let mut totals_ms = [0.0; 2];
    for (label, times, figures, series) in activities {
        let costs_ms = series.map(|series| figures.get(series, "server_cpu_us") / 1e3);
        table.row(label, costs_ms.map(|ms| format!("{times} × {} ms", number(ms))));
        for (total_ms, ms) in totals_ms.iter_mut().zip(costs_ms) {
            *total_ms += times * ms;
        }
    }
    table.row("CPU time in all", totals_ms.map(|ms| format!("{} ms", number(ms))));
    let users_per_core = totals_ms.map(|ms| MS_PER_HOUR / (ms * PEAK_HOUR_SHARE));
    table.row("daily users, with one core of each machine", [users_per_core[0], 3.0 * users_per_core[1]].map(number));
    let [tcp, ws] = ["idle-tcp", "idle-ws"].map(|series| number(idle.get(series, "bytes_per_connection") / 1e3));
    table.row("memory of an idle connection, TCP / WebSocket", [format!("{tcp} / {ws} KB"), String::new()]);
    table
}

pub(super) fn nodes(run: Run<'_>) -> Table {
    let figures = run(NODES_ARGS);
    let get = |cluster: &str, load: &str, key: &str| figures.get(&format!("nodes-{cluster}-{load}"), key);
    let mut table = Table::new("More nodes", &["The whole cluster", "1 node", "3 nodes", "5 nodes, three copies"]);
    let loads = [
        ("app starts a second", "openings"),
        ("deliveries a second in one group", "deliveries"),
        ("stored messages a second", "messages"),
    ];
    for (label, load) in loads {
        let [one, three, five] = ["1", "3", "5-copies-3"].map(|cluster| get(cluster, load, "rate_per_s"));
        table.row(label, [number(one), multiple(three / one), multiple(five / one)]);
    }
    let shares = ["1", "3", "5-copies-3"].map(|cluster| percent(get(cluster, "messages", "largest_message_share")));
    table.row("largest share of these messages on one node", shares);
    for (label, fault) in [("no fault", "baseline"), ("a node is drained", "drain"), ("a node is killed", "kill")] {
        let [three, five] = ["3", "5-copies-3"].map(|cluster| number(get(cluster, fault, "longest_ms") / 1e3));
        table.row(&format!("longest wait for a SENDACK, s: {label}"), [String::new(), three, five]);
    }
    table
}

pub(super) fn workers(run: Run<'_>) -> Table {
    let figures = run("pools goodput");
    let head = ["Pool", "2 workers", "4 workers", "Lost, repeated or reordered messages, and disconnects"];
    let mut table = Table::new("More workers", &head);
    for pool in ["user", "channel", "push"] {
        let get = |path: &str| figures.get(&format!("pools-goodput-{pool}"), path);
        let faults = ["lost", "duplicated", "reordered", "disconnects"].map(|key| get(&format!("messages/{key}")));
        table.row(pool, [multiple(get("multiples/2")), multiple(get("multiples/4")), count(faults.iter().sum())]);
    }
    table
}

pub(super) fn overload(run: Run<'_>) -> Table {
    let figures = run("overload --seconds 15");
    let get = |key| figures.get("overload-3", key);
    let mut table = Table::new("Overload", &["One node with one core", "Result"]);
    table.row("capacity, messages a second", [number(figures.get("overload-capacity", "rate_per_s"))]);
    table.row("offered messages a second", [number(get("offered_per_s"))]);
    table.row("goodput, as a multiple of the capacity", [multiple(get("multiple"))]);
    let latencies = format!("{} / {}", number(get("p50_ms") / 1e3), number(get("p99_ms") / 1e3));
    table.row("time to a successful SENDACK, p50 / p99, s", [latencies]);
    table.row("messages of light users that succeed within 1 s", [percent(get("light_share"))]);
    table.row("time after the overload until no message fails or takes 1 s, s", [number(get("recovery_s"))]);
    table.row("closed connections", [count(get("closed"))]);
    table
}

pub(super) fn wave(run: Run<'_>) -> Table {
    let columns = ["wave --modes retry --limit none", "wave --modes retry"].map(run);
    let get = |key| columns.each_ref().map(|figures| figures.get("wave-tcp-retry", key));
    let head = ["15,000 clients", "No CPU quota", "User worker with 5 % of a core"];
    let mut table = Table::new("A wave of logins", &head);
    table.row("logged in within 60 s", get("logged_in").map(count));
    table.row("time until the last login, s", get("login_s").map(number));
    table.row("time until the last conversation sync, s", get("sync_s").map(number));
    table.row("SENDs of connected users that succeed within 1 s", get("send_share").map(percent));
    table
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::json;

    use super::*;

    #[test]
    fn commands_are_valid_and_tables_survive_their_failure() {
        let run = &mut |args: &'static str| {
            crate::Command::try_parse_from(["xtask", "bench"].into_iter().chain(args.split(' '))).unwrap();
            Figures::default()
        };
        for section in [original, users, nodes, workers, overload, wave] {
            assert!(!section(run).is_complete());
        }
    }

    #[test]
    fn daily_users_follow_from_the_cpu_time() {
        let mut figures = Figures::default();
        for (nodes, us) in [(1, 100), (3, 200)] {
            for series in ["app-mix-N", "app-marks-N", "nodes-N-openings", "nodes-N-deliveries"] {
                figures.add(json!({"bench": series.replace('N', &nodes.to_string()), "server_cpu_us": us}));
            }
        }
        let table = users(&mut |_| figures.clone()).to_string();
        assert!(table.contains("| 31 ms | 62 ms |"), "{table}");
        assert!(table.contains("| 1,160,000 | 1,740,000 |"), "{table}");
    }
}
