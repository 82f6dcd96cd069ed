//! `wkctl nodes`: shows the nodes of the cluster, their shards, how complete each replica is, and why something waits.
//! The cluster daemon answers.

mod copies;
mod remove_address;

use std::io::{self, Write as _};
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use wk_config::Env;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::cluster::v1::{
    DrainRequest, NodeProblem, NodeState, NodesReply, NodesRequest, RemoveRequest, UpgradeRequest,
};
use wk_types::features::LEVEL_DISTRIBUTED;
use wk_types::{Daemon, Exit};

use crate::cli::{NodeRef, NodesCommand, OutputFormat};
use crate::failure::Failure;
use crate::humanize::format_duration;
use crate::report::{plain_table, table_to_string};
use crate::{daemon_client, json};

/// Timeout for one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest wait until another node serves.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(8);
/// Longest wait until the shards of a node have moved.
const MOVE_TIMEOUT: Duration = Duration::from_secs(55);
/// Longest wait for the next replica to leave a node that is being removed.
const REPLICA_MOVE_TIMEOUT: Duration = Duration::from_secs(3_600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Pause before a removal is requested again. It is longer than a poll, because each request may write to the log.
const REMOVE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// A node that was silent for longer counts as unreachable. Unit: ms.
const UNREACHABLE_AFTER_MS: u64 = 2_000;
/// A node that lacks fewer entries than this counts as up to date, because these entries are probably in flight.
const IN_FLIGHT_ENTRIES_MAX: u64 = 100;

/// Carries out a command. Without one, shows the nodes.
pub(crate) async fn run(
    command: Option<&NodesCommand>,
    node_selector: (Option<&Path>, Option<u16>),
    output: OutputFormat,
    env: &Env,
) -> Result<Exit, Failure> {
    let mut client =
        NodesClient::new(daemon_client::dial(Daemon::Cluster, node_selector.0, node_selector.1, env).await?);
    let text = match command {
        None => {
            let reply = call(client.list(NodesRequest {})).await?;
            let names: Vec<String> = reply.nodes.iter().map(|node| node.id.to_string()).collect();
            return json::print(output, &nodes_json(&reply), names.iter().map(String::as_str).collect(), || {
                render_table(&reply)
            });
        }
        Some(NodesCommand::Upgrade) => {
            let reply = call(client.upgrade(UpgradeRequest {})).await?;
            match reply.before == reply.now {
                true => format!("the cluster already uses all available features (level {})", reply.now),
                false => format!(
                    "the cluster uses features {} now, {} before: older programs refuse its data",
                    reply.now, reply.before
                ),
            }
        }
        Some(NodesCommand::Copies { number: None, .. }) => return copies::show(&mut client, output).await,
        Some(NodesCommand::Copies { number: Some(number), yes }) => copies::set(&mut client, *number, *yes).await?,
        Some(NodesCommand::Drain { id }) => drain(&mut client, (*id).into(), output).await?,
        Some(NodesCommand::Resume { id }) => {
            call(client.drain(DrainRequest { node: (*id).into(), drained: false })).await?;
            // The second of two nodes gets no shards.
            let gets_shards =
                call(client.list(NodesRequest {})).await.is_ok_and(|reply| reply.distributed && reply.nodes.len() > 2);
            let shards = if gets_shards { "; its shards return after 30 s" } else { "" };
            format!("node {id} is available for failover again{shards}")
        }
        Some(NodesCommand::Remove { id: NodeRef::Address(address) }) => {
            remove_address::run(&mut client, address, output).await?
        }
        Some(NodesCommand::Remove { id: NodeRef::Id(id) }) => {
            let lost_replicas = remove(&mut client, (*id).into(), output).await?;
            let reply = call(client.list(NodesRequest {})).await.ok();
            let is_rebuilding = lost_replicas && reply.as_ref().is_none_or(|reply| reply.shards_moving > 0);
            removed_message(*id, reply.map_or(0, |reply| reply.nodes.len()), is_rebuilding)
        }
    };
    json::print_success(output, &text)
}

/// Waits for the reply to a call, for at most [`CALL_TIMEOUT`].
async fn call<T>(request: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>) -> Result<T, Failure> {
    let result = timeout(CALL_TIMEOUT, request).await.map_err(|_| no_answer())?;
    result.map(tonic::Response::into_inner).map_err(|status| status_failure(&status))
}

fn no_answer() -> Failure {
    Failure::new(Exit::Unreachable, "the cluster daemon does not answer: look at `wkctl why cluster`")
}

/// Reason why a backup on this node waits: too few nodes are available to confirm the newest messages. `None`: there
/// are enough.
pub(crate) async fn missing_quorum_warning(runtime_dir: Option<&Path>, node: Option<u16>, env: &Env) -> Option<String> {
    let mut client = NodesClient::new(daemon_client::dial(Daemon::Cluster, runtime_dir, node, env).await.ok()?);
    let reply = timeout(CALL_TIMEOUT, client.list(NodesRequest {})).await.ok()?.ok()?.into_inner();
    let unreachable: Vec<String> =
        reply.voters.iter().filter(|id| !is_reachable(&reply, **id)).map(u32::to_string).collect();
    let text =
        format!("waits up to a minute for node {} to confirm the newest messages", unreachable.join(" and node "));
    (reply.no_majority || 2 * unreachable.len() >= reply.voters.len())
        .then_some(text)
        .filter(|_| !unreachable.is_empty())
}

fn is_reachable(reply: &NodesReply, id: u32) -> bool {
    reply
        .nodes
        .iter()
        .any(|node| node.id == id && node.silent_ms.is_some_and(|silent_ms| silent_ms <= UNREACHABLE_AFTER_MS))
}

/// Drains a node, and waits until it neither serves nor has shards that can move. Returns the text for the operator.
async fn drain(client: &mut NodesClient<Channel>, id: u32, output: OutputFormat) -> Result<String, Failure> {
    call(client.drain(DrainRequest { node: id, drained: true })).await?;
    let (started_at, mut progress) = (Instant::now(), MoveProgress::new("shards", id, output));
    loop {
        let reply = call(client.list(NodesRequest {})).await?;
        let count = movable_shards(&reply, id);
        if reply.serving_node != id && count == 0 {
            return Ok(drained_message(&reply, id));
        }
        if reply.serving_node == id && started_at.elapsed() > FAILOVER_TIMEOUT {
            let text = format!("node {id} keeps serving until another node has caught up: see `wkctl nodes`");
            return Err(Failure::new(Exit::Temporary, text));
        }
        if started_at.elapsed() > MOVE_TIMEOUT {
            let text = format!("node {id} is drained, but its shards are still moving: see `wkctl nodes`");
            return Err(Failure::new(Exit::Temporary, text));
        }
        progress.report(count);
        sleep(POLL_INTERVAL).await;
    }
}

/// Removes a node. The cluster daemon first moves its shards and, if the number of copies is limited, its replicas. It
/// answers UNAVAILABLE until they have moved. Returns true if the node was unreachable and could not pass them on.
async fn remove(client: &mut NodesClient<Channel>, id: u32, output: OutputFormat) -> Result<bool, Failure> {
    let (mut shards, mut replicas) =
        (MoveProgress::new("shards", id, output), MoveProgress::new("replicas", id, output));
    let mut reply = call(client.list(NodesRequest {})).await?;
    let mut deadline = Instant::now() + MOVE_TIMEOUT;
    loop {
        let loses_replicas = reply.replication_factor > 0 && !is_reachable(&reply, id);
        let request = RemoveRequest { node: id, address: String::new() };
        let result = timeout(CALL_TIMEOUT, client.remove(request)).await.map_err(|_| no_answer())?;
        let Err(status) = result else { return Ok(loses_replicas) };
        if status.code() != tonic::Code::Unavailable {
            return Err(status_failure(&status));
        }
        reply = call(client.list(NodesRequest {})).await?;
        // The removal may have been stored although its answer was lost.
        let Some(node) = reply.nodes.iter().find(|node| node.id == id) else { return Ok(loses_replicas) };
        if !reply.distributed || movable_shards(&reply, id) < node.home_shards {
            return Err(status_failure(&status));
        }
        let replica_count = replicas_to_move(&reply, node);
        if replica_count != replicas.last_count {
            deadline = Instant::now() + if replica_count > 0 { REPLICA_MOVE_TIMEOUT } else { MOVE_TIMEOUT };
        }
        if Instant::now() > deadline {
            return Err(if replica_count > 0 { slow_move_failure(id, replica_count) } else { status_failure(&status) });
        }
        shards.report(node.home_shards);
        replicas.report(replica_count);
        sleep(REMOVE_RETRY_DELAY).await;
    }
}

/// Number of replicas that a node must pass on before it is removed.
fn replicas_to_move(reply: &NodesReply, node: &NodeState) -> u32 {
    if reply.replication_factor > 0 && is_reachable(reply, node.id) { node.replica_shards } else { 0 }
}

fn slow_move_failure(id: u32, count: u32) -> Failure {
    let text = format!(
        "no replica has left node {id} for an hour, {count} left. The move continues: see `wkctl nodes`, and repeat \
         this command to finish the removal"
    );
    Failure::new(Exit::Temporary, text)
}

/// Prints how many shards or replicas a node still has, whenever that number changes.
struct MoveProgress {
    what: &'static str,
    id: u32,
    output: OutputFormat,
    last_count: u32,
}

impl MoveProgress {
    fn new(what: &'static str, id: u32, output: OutputFormat) -> Self {
        Self { what, id, output, last_count: 0 }
    }

    fn report(&mut self, count: u32) {
        if count > 0 && count != self.last_count && matches!(self.output, OutputFormat::Table) {
            writeln!(io::stderr(), "moving the {} of node {}: {count} left", self.what, self.id).ok();
        }
        self.last_count = count;
    }
}

fn shard_count(reply: &NodesReply, id: u32) -> u32 {
    reply.nodes.iter().find(|node| node.id == id).map_or(0, |node| node.home_shards)
}

/// Number of shards that a drained node has yet to hand over. 0 if no other node can take them.
fn movable_shards(reply: &NodesReply, id: u32) -> u32 {
    let can_take_shards = |node: &NodeState| {
        node.id != id && state_label(node) == "up" && !node.down && !node.drained && node.cannot_store.is_empty()
    };
    if reply.distributed && reply.nodes.iter().any(can_take_shards) { shard_count(reply, id) } else { 0 }
}

fn drained_message(reply: &NodesReply, id: u32) -> String {
    let text = format!(
        "node {} is the serving node; node {id} is drained until `wkctl nodes resume {id}`, and keeps its replicas",
        reply.serving_node
    );
    match shard_count(reply, id) {
        0 => text,
        _ => format!("{text}. It also keeps its shards until another node can take them: see `wkctl nodes`"),
    }
}

/// Text after a node was removed. `remaining`: number of remaining nodes, 0 if not known.
fn removed_message(id: u16, remaining: usize, is_rebuilding: bool) -> String {
    let mut text = format!(
        "node {id} is removed: stop it there. It can rejoin with an empty data folder and another cluster.nodeId"
    );
    if is_rebuilding {
        text += ". Its replicas are being rebuilt from the other nodes: stop no other node until `wkctl nodes` says \
                 that all replicas are in place";
    }
    if remaining == 2 {
        format!("{text}. Two nodes are left: there is no failover if the serving node fails")
    } else {
        text
    }
}

fn status_failure(status: &tonic::Status) -> Failure {
    let exit = match status.code() {
        tonic::Code::FailedPrecondition | tonic::Code::NotFound => Exit::Usage,
        tonic::Code::Unimplemented => {
            return Failure::new(Exit::Usage, "the node runs an older version, which knows no other nodes");
        }
        _ => Exit::Temporary,
    };
    Failure::new(exit, status.message())
}

/// Values for programs.
fn nodes_json(reply: &NodesReply) -> Value {
    // UNTIL 0.5: `known`. A cluster daemon of 0.3 does not count shards.
    let known = |count: u32| (reply.shards > 0).then_some(count);
    let node_json = |node: &NodeState| {
        json!({
            "id": node.id,
            "address": node.address,
            "state": state_label(node),
            "drained": node.drained,
            "serves": node.id == reply.serving_node,
            "homes": known(node.home_shards),
            "copies": known(node.replica_shards),
            "down": node.down,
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
        })
    };
    let nodes: Vec<Value> = reply.nodes.iter().map(node_json).collect();
    let value = json!({
        "node": reply.node,
        "features": reply.features,
        "features_known": reply.features_supported,
        "shards": known(reply.shards),
        "distributed": reply.distributed,
        "votes": reply.voters,
        "taken_out": reply.removed,
        "nodes": nodes,
    });
    json::merge(&json::merge(&value, copies::to_json(reply)), cluster_health_json(reply))
}

/// State of the cluster, for programs.
pub(crate) fn cluster_health_json(reply: &NodesReply) -> Value {
    let problem_json = |problem: &NodeProblem| {
        let kind = problem.kind().as_str_name().trim_start_matches("TROUBLE_KIND_").to_ascii_lowercase();
        json!({ "node": problem.node, "kind": kind, "text": problem.text })
    };
    json!({
        "outlook": reply.summary,
        "may_fail": reply.may_fail,
        "nothing_stored": reply.write_blocker,
        "troubles": reply.problems.iter().map(problem_json).collect::<Vec<_>>(),
    })
}

/// Text about a problem of a node.
pub(crate) fn format_problem(problem: &NodeProblem) -> String {
    format!("node {}: {}", problem.node, problem.text)
}

fn state_label(node: &NodeState) -> &'static str {
    match node.silent_ms {
        None => "never seen",
        Some(silent_ms) if silent_ms > UNREACHABLE_AFTER_MS => "away",
        Some(_) if !node.damaged.is_empty() => "damaged",
        Some(_) if !node.has_all_replicas => "joining",
        Some(_) => "up",
    }
}

fn role_label(node: &NodeState, reply: &NodesReply) -> &'static str {
    let lacks_shards = reply.replication_factor > 0 && node.replica_shards < reply.shards;
    match (node.home_shards, node.drained) {
        _ if node.id == reply.serving_node => "serves",
        (0, true) if lacks_shards => "keeps a partial copy, is not to serve",
        (0, false) if lacks_shards => "keeps a partial copy",
        (0, true) => "keeps a copy, is not to serve",
        (0, false) => "keeps a copy",
        (_, true) => "has shards, is not to serve",
        (_, false) => "has shards",
    }
}

/// How complete the replicas of a node are.
fn replica_status(node: &NodeState) -> String {
    match (node.groups_missing, node.lag_entries) {
        _ if node.silent_ms.is_none() => "unknown".to_owned(),
        _ if !node.damaged.is_empty() => "has a damaged file".to_owned(),
        (0, 0) => "whole".to_owned(),
        (0, behind) if behind < IN_FLIGHT_ENTRIES_MAX && state_label(node) == "up" => "whole".to_owned(),
        (0, behind) => format!("lacks {behind} entries"),
        (missing, _) => format!("has {} of {} groups", node.groups.saturating_sub(missing), node.groups),
    }
}

/// Table of nodes, with advice below it.
fn render_table(reply: &NodesReply) -> String {
    if reply.removed {
        return format!(
            "Node {} was removed: stop it, or let it rejoin with an empty data folder and another cluster.nodeId",
            reply.node
        );
    }
    let mut table = plain_table(&["ID", "ADDRESS", "STATE", "ROLE", "HOMES", "COPIES", "COPY", "CLOCK", "VERSION"], 9);
    // UNTIL 0.5: the dash. A cluster daemon of 0.3 does not count shards.
    let format_count = |count: u32| if reply.shards == 0 { "-".to_owned() } else { count.to_string() };
    for node in &reply.nodes {
        let state = match node.silent_ms.filter(|silent_ms| *silent_ms > UNREACHABLE_AFTER_MS) {
            Some(silent_ms) => format!("away {}", format_duration(silent_ms)),
            None if node.down && node.silent_ms.is_some() => "marked down".to_owned(),
            None => state_label(node).to_owned(),
        };
        let clock = if node.clock_ms.abs() < 1_000 { "ok".to_owned() } else { format!("{:+} s", node.clock_ms / 1000) };
        let address = if node.address.is_empty() { "-".to_owned() } else { node.address.clone() };
        let version = if node.version.is_empty() { "-".to_owned() } else { node.version.clone() };
        table.add_row(vec![
            node.id.to_string(),
            address,
            state,
            role_label(node, reply).to_owned(),
            format_count(node.home_shards),
            format_count(node.replica_shards),
            replica_status(node),
            clock,
            version,
        ]);
    }
    let mut text = table_to_string(&table);
    reply.problems.iter().for_each(|problem| text.push_str(&format!("\n{}", format_problem(problem))));
    for node in &reply.nodes {
        let is_reported = |reason: &&String| {
            reply.problems.iter().any(|problem| problem.node == node.id && problem.text.contains(reason.as_str()))
        };
        for reason in node.waits_for.iter().filter(|reason| !is_reported(reason)) {
            text.push_str(&format!("\nnode {}: {reason}", node.id));
        }
    }
    for node in reply.nodes.iter().filter(|node| !node.differing_keys.is_empty()) {
        text.push_str(&format!(
            "\nnode {}: its settings differ from those of node {}, the serving node, and would apply after a failover: \
             {}. Write the same in both files, then `wkctl reload --apply` where you changed it",
            node.id,
            reply.serving_node,
            node.differing_keys.join(", ")
        ));
    }
    if reply.nodes.len() == 1 {
        text.push_str("\n\nThis node is alone. How others join it: docs/cluster.md");
        return text;
    }
    if reply.replication_factor > 0 || reply.shards_moving > 0 {
        text.push_str(&format!("\n\n{}", copies::describe(reply)));
    }
    if !reply.summary.is_empty() {
        text.push_str(&format!("\n\n{}", reply.summary));
    }
    // UNTIL 0.5: this hint.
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

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u32) -> NodeState {
        let address = format!("10.0.0.{id}:11110");
        NodeState {
            id,
            address,
            has_all_replicas: true,
            silent_ms: Some(40),
            version: "0.4.0".into(),
            groups: 33,
            ..NodeState::default()
        }
    }

    /// A distributed cluster that node 1 serves.
    fn distributed(nodes: Vec<NodeState>) -> NodesReply {
        NodesReply {
            node: 1,
            serving_node: 1,
            features: LEVEL_DISTRIBUTED,
            features_supported: LEVEL_DISTRIBUTED,
            shards: 16,
            distributed: true,
            nodes,
            ..NodesReply::default()
        }
    }

    fn with_shards(id: u32, homes: u32) -> NodeState {
        NodeState { home_shards: homes, replica_shards: 16, ..node(id) }
    }

    #[test]
    fn table_shows_shards_and_nodes_that_are_down() {
        let down = NodeState { down: true, ..with_shards(3, 0) };
        let reply = distributed(vec![with_shards(1, 7), with_shards(2, 9), down]);
        let text = render_table(&reply).split_whitespace().collect::<Vec<_>>().join(" ");
        for expected in ["up serves 7 16 whole", "up has shards 9 16 whole", "marked down keeps a copy 0 16"] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
        assert!(!text.contains("upgrade") && !text.contains("Copies:"), "{text}");
        let value = nodes_json(&reply);
        assert_eq!(value["nodes"][1]["homes"], 9);
        assert_eq!(value["nodes"][1]["copies"], 16);
        assert_eq!(value["nodes"][2]["state"], "up");
        assert_eq!(value["nodes"][2]["down"], true);
    }

    #[test]
    fn table_shows_limited_copies() {
        let nodes = (1..=5).map(|id| NodeState { replica_shards: 10, ..node(id) }).collect();
        let reply = NodesReply { replication_factor: 3, shards_moving: 2, ..distributed(nodes) };
        let text = render_table(&reply);
        assert!(text.contains("keeps a partial copy") && text.contains("2 shards are moving"), "{text}");
        let value = nodes_json(&reply);
        assert_eq!(value["copies"], 3);
        assert_eq!(value["shards_moving"], 2);
    }

    #[test]
    fn removal_waits_only_for_limited_copies_on_a_reachable_node() {
        let count = |copies, silent_ms| {
            let leaving = NodeState { silent_ms, ..with_shards(2, 0) };
            let reply = NodesReply { replication_factor: copies, ..distributed(vec![node(1), leaving]) };
            replicas_to_move(&reply, &reply.nodes[1])
        };
        assert_eq!([count(3, Some(40)), count(0, Some(40)), count(3, Some(9_000))], [16, 0, 0]);
        assert!(removed_message(5, 4, true).contains("stop no other node"));
    }

    #[test]
    fn older_daemon_has_no_shard_counts() {
        let reply = NodesReply { serving_node: 1, features: 7, nodes: vec![node(1), node(2)], ..NodesReply::default() };
        let text = render_table(&reply).split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(text.contains("serves - - whole") && text.contains("distributes the shards"), "{text}");
        assert!(nodes_json(&reply)["nodes"][0]["homes"].is_null());
    }

    #[test]
    fn drain_waits_only_for_shards_that_can_move() {
        let reply = |other: NodeState| distributed(vec![other, NodeState { drained: true, ..with_shards(2, 5) }]);
        assert_eq!(movable_shards(&reply(node(1)), 2), 5);
        for unfit in [
            NodeState { drained: true, ..node(1) },
            NodeState { down: true, ..node(1) },
            NodeState { has_all_replicas: false, ..node(1) },
            NodeState { cannot_store: "the disk is full".into(), ..node(1) },
        ] {
            let reply = reply(unfit);
            assert_eq!(movable_shards(&reply, 2), 0);
            assert!(drained_message(&reply, 2).contains("keeps its shards"));
        }
    }

    #[test]
    fn removing_third_node_warns_about_failover() {
        assert!(
            removed_message(3, 2, false).ends_with("no failover if the serving node fails")
                && !removed_message(4, 3, false).contains("left:")
                && !removed_message(2, 0, false).contains("left:")
        );
    }

    #[test]
    fn table_shows_node_states_and_problems() {
        let unreachable = NodeState {
            silent_ms: Some(75_000),
            clock_ms: -4_200,
            waits_for: vec!["does not answer".into()],
            ..node(2)
        };
        let differing_settings = vec!["tokenAuthOn".into(), "webhook.httpAddr".into()];
        let joining = NodeState {
            has_all_replicas: false,
            groups_missing: 3,
            drained: true,
            differing_keys: differing_settings,
            ..node(3)
        };
        let reply = NodesReply {
            node: 1,
            serving_node: 1,
            features: 5,
            features_supported: 6,
            nodes: vec![node(1), unreachable, joining, NodeState { silent_ms: None, ..node(4) }],
            voters: vec![1, 2, 3],
            problems: vec![NodeProblem {
                node: 2,
                text: "is away: it does not answer".into(),
                ..NodeProblem::default()
            }],
            summary: "Messages are stored, but no other node may fail now.".into(),
            ..NodesReply::default()
        };
        let text = render_table(&reply);
        for expected in [
            "up",
            "serves",
            "whole",
            "ok",
            "away 1m15s",
            "-4 s",
            "joining",
            "is not to serve",
            "has 30 of 33 groups",
            "never seen",
            "unknown",
            "node 2: is away: it does not answer\n",
            "node 3: its settings differ from those of node 1, the serving node, and would apply after a failover: \
             tokenAuthOn, webhook.httpAddr. Write",
            "\n\nMessages are stored, but no other node may fail now.",
            "wkctl nodes upgrade",
        ] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
        let single_node = NodesReply {
            node: 1,
            serving_node: 1,
            features: 4,
            features_supported: 4,
            nodes: vec![node(1)],
            ..NodesReply::default()
        };
        assert!(render_table(&single_node).contains("alone"));
        assert!(render_table(&NodesReply { removed: true, ..single_node }).starts_with("Node 1 was removed"));
        assert_eq!(text.matches("does not answer").count(), 1, "{text}");
        assert_eq!(nodes_json(&reply)["nodes"][1]["state"], "away");
        assert_eq!(nodes_json(&reply)["troubles"][0]["text"], "is away: it does not answer");
        assert_eq!(nodes_json(&reply)["nodes"][2]["settings_unlike"], json!(["tokenAuthOn", "webhook.httpAddr"]));
    }
}
