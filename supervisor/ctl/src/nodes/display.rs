//! Formats the nodes as a table, and as JSON.

use serde_json::{Value, json};
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1::{NodeProblem, NodeState, NodesReply, ShardOutage};
use wk_types::features::LEVEL_DISTRIBUTED;

use super::{UNREACHABLE_AFTER_MS, replication_factor};
use crate::humanize::format_duration;
use crate::json;
use crate::report::{TableRow, fit_columns};

/// A node that lacks fewer entries than this counts as up to date, because these entries are probably in flight.
const IN_FLIGHT_ENTRIES_MAX: u64 = 100;

/// Values for programs.
pub(super) fn nodes_json(reply: &NodesReply) -> Value {
    let nodes: Vec<Value> = reply.nodes.iter().map(|node| node_json(node, reply)).collect();
    let value = json!({
        "node": reply.node,
        "features": reply.features,
        "features_known": reply.features_supported,
        "shards": reply.shards,
        "distributed": reply.distributed,
        "votes": reply.voters,
        "taken_out": reply.removed,
        "nodes": nodes,
    });
    json::merge(&json::merge(&value, replication_factor::to_json(reply)), cluster_health_json(reply))
}

fn node_json(node: &NodeState, reply: &NodesReply) -> Value {
    json!({
        "id": node.id,
        "address": node.address,
        "zone": Some(&node.zone).filter(|zone| !zone.is_empty()),
        "state": state_label(node),
        "drained": node.drained,
        "serves": node.id == reply.serving_node,
        "homes": node.home_shards,
        "copies": node.replica_shards,
        "down": node.down,
        "needed_for_quorum": node.needed_for_quorum,
        "replacement": node.replacement.as_ref().map(|note| note.code.trim_start_matches("replacement_")),
        "silent_ms": node.silent_ms,
        "clock_ms": node.clock_ms,
        "version": node.version,
        "entries_behind": node.lag_entries,
        "groups_missing": node.groups_missing,
        "groups": node.groups,
        "waits_for": node.waits_for,
        "settings_unlike": node.differing_keys,
        "cannot_store": node.cannot_store,
        "damaged": node.damaged,
        "lacks": node.lost_entries,
        "troubles": node.process_problems,
        "takes_clients": !node.no_clients,
        "lease_expiries": node.lease_expiries.as_ref().map(|expiries| json!({
            "count": expiries.count,
            "last_at_ms": expiries.last_at_ms,
            "last_cause": expiries.last_cause.as_ref().map(|cause| &cause.text),
        })),
    })
}

/// State of the cluster, for programs.
pub(crate) fn cluster_health_json(reply: &NodesReply) -> Value {
    json!({
        "outages": reply.outages.iter().map(outage_json).collect::<Vec<_>>(),
        "outlook": reply.summary,
        "may_fail": reply.may_fail,
        "remedy": reply.remedy.as_ref().map(|remedy| &remedy.text),
        "zone_may_fail": reply.zone_may_fail,
        "nothing_stored": reply.write_blocker,
        "troubles": reply.problems.iter().map(problem_json).collect::<Vec<_>>(),
    })
}

fn problem_json(problem: &NodeProblem) -> Value {
    let kind = problem.kind().as_str_name().trim_start_matches("TROUBLE_KIND_").to_ascii_lowercase();
    json!({ "node": problem.node, "kind": kind, "text": problem.text })
}

fn outage_json(outage: &ShardOutage) -> Value {
    let cause = outage.cause().as_str_name().trim_start_matches("OUTAGE_CAUSE_").to_ascii_lowercase();
    json!({ "shards": outage.shards, "cause": cause, "nodes": outage.nodes, "text": outage.text })
}

/// Text about a problem of a node.
pub(crate) fn format_problem(problem: &NodeProblem) -> String {
    format!("node {}: {}", problem.node, problem.text)
}

/// State of a node in the JSON.
pub(super) fn state_label(node: &NodeState) -> &'static str {
    match node.silent_ms {
        None => "never seen",
        Some(silent_ms) if silent_ms > UNREACHABLE_AFTER_MS => "away",
        Some(_) if !node.damaged.is_empty() => "damaged",
        Some(_) if !node.has_all_replicas => "joining",
        Some(_) => "up",
    }
}

fn role_label(node: &NodeState, reply: &NodesReply) -> &'static str {
    match node.drained {
        _ if node.id == reply.serving_node => "serving",
        true => "drained",
        false => "active",
    }
}

/// How complete the replicas of a node are.
fn replica_status(node: &NodeState) -> String {
    match (node.groups_missing, node.lag_entries) {
        _ if node.silent_ms.is_none_or(|silent_ms| silent_ms > UNREACHABLE_AFTER_MS) => "unknown".to_owned(),
        _ if !node.damaged.is_empty() => "has a damaged file".to_owned(),
        (0, 0) => "in sync".to_owned(),
        (0, behind) if behind < IN_FLIGHT_ENTRIES_MAX && !node.lagging && state_label(node) == "up" => {
            "in sync".to_owned()
        }
        (0, behind) => format!("{behind} entries behind"),
        (missing, _) => format!("has {} of {} groups", node.groups.saturating_sub(missing), node.groups),
    }
}

fn node_row(node: &NodeState, reply: &NodesReply) -> TableRow {
    let state = match node.silent_ms.filter(|silent_ms| *silent_ms > UNREACHABLE_AFTER_MS) {
        Some(silent_ms) => format!("unreachable {}", format_duration(silent_ms)),
        None if node.down && node.silent_ms.is_some() => "marked down".to_owned(),
        None => state_label(node).to_owned(),
    };
    TableRow::from([
        ("ID", node.id.to_string()),
        ("ADDRESS", or_dash(&node.address)),
        ("STATE", state),
        ("ROLE", role_label(node, reply).to_owned()),
        ("SHARDS", node.home_shards.to_string()),
        ("REPLICAS", node.replica_shards.to_string()),
        ("SYNC", replica_status(node)),
        ("CLOCK", if node.clock_ms.abs() < 1_000 { "ok".to_owned() } else { format!("{:+} s", node.clock_ms / 1000) }),
        ("VERSION", or_dash(&node.version)),
        ("ZONE", or_dash(&node.zone)),
    ])
}

fn or_dash(text: &str) -> String {
    if text.is_empty() { "-" } else { text }.to_owned()
}

/// One line for each node. A narrow terminal loses minor columns, but only those that are equal for all nodes.
fn render_rows(reply: &NodesReply, width: Option<usize>) -> String {
    let mut columns = vec!["ID", "ADDRESS", "STATE", "ROLE", "SHARDS", "REPLICAS", "SYNC", "CLOCK", "VERSION"];
    columns.extend(reply.zone_may_fail.map(|_| "ZONE"));
    let rows: Vec<TableRow> = reply.nodes.iter().map(|node| node_row(node, reply)).collect();
    let is_uniform = |column: &&str| rows.iter().zip(rows.iter().skip(1)).all(|(a, b)| a.get(column) == b.get(column));
    let optional: Vec<&str> = ["CLOCK", "REPLICAS", "VERSION"].into_iter().filter(is_uniform).collect();
    fit_columns(&rows, &columns, &optional, columns.len(), width.unwrap_or(usize::MAX)).0.join("\n")
}

/// Table of nodes, with advice below it. `width`: columns of the terminal.
pub(super) fn render_table(reply: &NodesReply, width: Option<usize>) -> String {
    if reply.removed {
        return format!(
            "Node {} was removed: stop it, or let it rejoin with an empty data folder and another cluster.nodeId",
            reply.node
        );
    }
    let mut text = render_rows(reply, width);
    reply.problems.iter().for_each(|problem| text.push_str(&format!("\n{}", format_problem(problem))));
    for node in &reply.nodes {
        for reason in node.waits_for.iter().filter(|reason| !is_reported(reply, node, reason)) {
            text.push_str(&format!("\nnode {}: {reason}", node.id));
        }
        for note in node.notes(unix_ms(), format_duration) {
            text.push_str(&format!("\nnode {}: {}", node.id, note.text));
        }
    }
    for node in reply.nodes.iter().filter(|node| !node.differing_keys.is_empty()) {
        text.push_str(&format!(
            "\nnode {}: its settings differ from those of node {}, the serving node, and would apply after a failover: \
             {}. Use the same values in both files, then run `wkctl reload --apply` on the node that you changed",
            node.id,
            reply.serving_node,
            node.differing_keys.join(", ")
        ));
    }
    if reply.nodes.len() == 1 {
        text.push_str("\n\nThis node is alone. To add nodes, see docs/operate/cluster.md");
        return text;
    }
    if reply.replication_factor > 0 || reply.shards_moving > 0 || replication_factor::should_limit(reply) {
        text.push_str(&format!("\n\n{}", replication_factor::describe(reply)));
    }
    if !reply.summary.is_empty() {
        text.push_str(&format!("\n\n{}", reply.summary));
    }
    if let Some(remedy) = &reply.remedy {
        text.push_str(&format!("\n{remedy}"));
    }
    if reply.zone_may_fail.is_some() {
        text.push_str(&format!("\n{}", reply.zone_summary));
    }
    // COMPAT: a cluster of release 0.3 stays below this level until somebody runs the command.
    if reply.features < LEVEL_DISTRIBUTED {
        text.push_str(
            "\n\nThe serving node does all the work. When all nodes run release 0.4 or newer, `wkctl nodes upgrade` \
             distributes the shards over them.",
        );
    }
    if reply.features < reply.features_supported {
        text.push_str(
            "\n\nAll nodes support newer features: `wkctl nodes upgrade` enables them. The older release cannot be \
             used after that.",
        );
    }
    text
}

fn is_reported(reply: &NodesReply, node: &NodeState, reason: &str) -> bool {
    reply.problems.iter().any(|problem| problem.node == node.id && problem.text.contains(reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_that_lacks_few_but_old_entries_is_not_in_sync() {
        let node = NodeState { silent_ms: Some(0), has_all_replicas: true, lag_entries: 3, ..NodeState::default() };
        assert_eq!(replica_status(&node), "in sync");
        assert_eq!(replica_status(&NodeState { lagging: true, ..node }), "3 entries behind");
    }
}
