//! `wkctl nodes copies`: shows or sets the number of nodes that keep the messages of each shard.

use serde_json::{Value, json};
use tokio::time::timeout;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::cluster::v1::{NodesReply, NodesRequest, SetCopiesRequest};
use wk_types::Exit;

use super::forced_removal::node_names;
use super::{CALL_TIMEOUT, call, no_answer, status_failure};
use crate::cli::{OutputFormat, ReplicationFactor};
use crate::daemon_client::DaemonChannel;
use crate::failure::Failure;
use crate::json;

pub(super) async fn show(client: &mut NodesClient<DaemonChannel>, output: OutputFormat) -> Result<Exit, Failure> {
    let reply = call(client.list(NodesRequest {})).await?;
    let name = if reply.replication_factor == 0 { "all".to_owned() } else { reply.replication_factor.to_string() };
    json::print(output, &to_json(&reply), vec![name.as_str()], || match &reply.remedy {
        Some(remedy) => format!("{}\n{remedy}", describe(&reply)),
        None => describe(&reply),
    })
}

/// Changes the setting, without waiting for the replicas to move. Returns the text for the operator.
pub(super) async fn set(
    client: &mut NodesClient<DaemonChannel>,
    number: ReplicationFactor,
    confirmed: bool,
) -> Result<String, Failure> {
    let replication_factor = match number {
        ReplicationFactor::Three => 3,
        ReplicationFactor::Five => 5,
        ReplicationFactor::All => 0,
    };
    let result = timeout(CALL_TIMEOUT, client.set_copies(SetCopiesRequest { replication_factor, confirmed })).await;
    let may_fail = match result.map_err(|_| no_answer())? {
        Ok(response) => response.into_inner().may_fail,
        Err(status) if status.code() == tonic::Code::Unimplemented => {
            return Err(Failure::new(Exit::Usage, "the node runs an older version, which keeps all data on all nodes"));
        }
        Err(status) => return Err(status_failure(&status)),
    };
    // The setting is stored, so a failure of this call is not a failure of the command.
    let reply = call(client.list(NodesRequest {})).await.ok();
    Ok(changed_message(replication_factor, may_fail, reply.as_ref()))
}

pub(super) fn to_json(reply: &NodesReply) -> Value {
    json!({ "copies": (reply.replication_factor > 0).then_some(reply.replication_factor), "shards_moving": reply.shards_moving })
}

/// From five nodes on, a cluster stores more messages only if it keeps fewer replicas.
pub(super) fn should_limit(reply: &NodesReply) -> bool {
    reply.replication_factor == 0 && reply.nodes.len() >= 5
}

/// Describes the setting, and whether replicas are moving or unavailable.
pub(super) fn describe(reply: &NodesReply) -> String {
    let mut setting = describe_setting(reply.replication_factor, Some(reply.nodes.len()));
    let unusable = reply.nodes_with_unusable_replicas();
    if !unusable.is_empty() {
        setting = format!("{setting} Do not rely on the replicas on {} now.", node_names(&unusable));
    }
    match reply.shards_moving {
        0 if should_limit(reply) => format!(
            "{setting}\nWith `wkctl nodes copies 3`, the cluster stores more messages, but survives the loss of \
             only one node at a time."
        ),
        0 if reply.replication_factor == 0 || !unusable.is_empty() => setting,
        0 => format!("{setting} All replicas are in place."),
        1 => format!("{setting} The replicas of 1 shard are moving."),
        count => format!("{setting} The replicas of {count} shards are moving."),
    }
}

fn describe_setting(replication_factor: u32, node_count: Option<usize>) -> String {
    match replication_factor {
        0 => "Copies: all. Every node keeps all messages.".to_owned(),
        _ if node_count.is_some_and(|count| count <= replication_factor as usize) => {
            format!(
                "Copies: {replication_factor}. Every node keeps all messages until the cluster has more than \
                 {replication_factor} nodes."
            )
        }
        _ => {
            format!("Copies: {replication_factor}. The messages of each shard are kept on {replication_factor} nodes.")
        }
    }
}

/// Text after a change. `reply`: the state after it, if known.
fn changed_message(replication_factor: u32, may_fail: u32, reply: Option<&NodesReply>) -> String {
    let setting = describe_setting(replication_factor, reply.map(|reply| reply.nodes.len()));
    let mut tolerance = match may_fail {
        0 => "the cluster has no fault tolerance".to_owned(),
        1 => "the cluster can survive the loss of 1 node".to_owned(),
        count => format!("the cluster can survive the loss of {count} nodes"),
    };
    if reply.is_some_and(|reply| may_fail > 0 && !reply.nodes_with_unusable_replicas().is_empty()) {
        tolerance.push_str(", but only when all nodes are healthy again");
    }
    if reply.is_some_and(|reply| reply.shards_moving == 0) {
        format!("{setting}\nNo replica has to move, and {tolerance}.")
    } else {
        format!(
            "{setting}\nThe replicas move in the background, and `wkctl nodes` shows the progress. Afterwards \
             {tolerance}."
        )
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use wk_proto::cluster::v1::{NodeProblem, NodeState, TroubleKind};

    use super::*;
    use crate::cli::Cli;

    fn five_nodes(replication_factor: u32, shards_moving: u32) -> NodesReply {
        NodesReply {
            replication_factor,
            shards_moving,
            nodes: (1..=5).map(|id| NodeState { id, has_all_replicas: true, ..NodeState::default() }).collect(),
            ..NodesReply::default()
        }
    }

    #[test]
    fn only_three_values_are_accepted() {
        let parse = |value: &str| Cli::try_parse_from(["wkctl", "nodes", "copies", value, "--yes"]);
        for value in ["3", "5", "all", "ALL"] {
            assert!(parse(value).is_ok(), "{value}");
        }
        for value in ["0", "4", "-1", "three"] {
            let text = parse(value).unwrap_err().to_string();
            assert!(text.contains("3, 5, all"), "{text}");
        }
    }

    #[test]
    fn description_has_setting_and_progress() {
        let mut unlimited = five_nodes(0, 0);
        assert!(describe(&unlimited).contains("With `wkctl nodes copies 3`"));
        unlimited.nodes.pop();
        assert_eq!(describe(&unlimited), "Copies: all. Every node keeps all messages.");
        assert!(describe(&five_nodes(3, 0)).ends_with("kept on 3 nodes. All replicas are in place."));
        assert!(describe(&five_nodes(0, 4)).ends_with("The replicas of 4 shards are moving."));
        assert!(describe(&five_nodes(5, 0)).contains("until the cluster has more than 5 nodes"));
        assert_eq!(to_json(&five_nodes(0, 4)), json!({ "copies": null, "shards_moving": 4 }));
        assert_eq!(to_json(&five_nodes(3, 0))["copies"], 3);
    }

    #[test]
    fn replicas_on_a_faulty_node_are_not_in_place() {
        for kind in [TroubleKind::Away, TroubleKind::Lacks, TroubleKind::CannotStore, TroubleKind::Damaged] {
            let problem = NodeProblem { node: 4, kind: kind.into(), ..NodeProblem::default() };
            let reply = NodesReply { problems: vec![problem], ..five_nodes(3, 0) };
            assert!(describe(&reply).ends_with("on 3 nodes. Do not rely on the replicas on node 4 now."), "{kind:?}");
            assert!(changed_message(3, 1, Some(&reply)).ends_with("but only when all nodes are healthy again."));
        }
        let mut reply = five_nodes(3, 0);
        reply.nodes[1].has_all_replicas = false;
        reply.nodes[2].down = true;
        reply.nodes[4].down = true;
        assert!(describe(&reply).ends_with("Do not rely on the replicas on nodes 2, 3 and 5 now."));
    }

    #[test]
    fn replicas_are_in_place_when_a_dead_node_is_replaced() {
        let mut reply = five_nodes(3, 0);
        reply.nodes[3].down = true;
        reply.nodes[3].replacement = Some(wk_proto::reasons::replacement_done().into());
        assert!(describe(&reply).ends_with("All replicas are in place."));
    }

    #[test]
    fn change_says_what_moves_and_how_many_nodes_may_fail() {
        assert!(
            changed_message(3, 1, Some(&five_nodes(3, 16)))
                .ends_with("Afterwards the cluster can survive the loss of 1 node.")
        );
        assert!(
            changed_message(5, 2, Some(&five_nodes(5, 0)))
                .ends_with("move, and the cluster can survive the loss of 2 nodes.")
        );
        assert!(changed_message(3, 1, None).contains("in the background"));
    }
}
