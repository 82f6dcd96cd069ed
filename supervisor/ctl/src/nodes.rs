//! `wkctl nodes`: shows the nodes of the cluster, their shards, how complete each replica is, and why something waits.
//! The cluster daemon answers.

use std::time::Duration;

use tokio::time::timeout;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::cluster::v1::{DrainRequest, NodesReply, NodesRequest, UpgradeRequest};
use wk_types::{Daemon, Exit};

use crate::cli::{NodeRef, NodesCommand, OutputFormat};
use crate::daemon_client::DaemonChannel;
use crate::discovery::NodeSelector;
use crate::failure::Failure;
use crate::status::paint_for_stdout;
use crate::{daemon_client, interrupt, json, prompt, screen};

mod confirmation;
mod display;
mod events;
mod forced_removal;
mod moves;
pub(crate) mod quorum_warning;
mod remove_address;
mod replication_factor;

pub(crate) use display::{cluster_health_json, format_problem};
use display::{nodes_json, render_table};
use moves::{drain, remove, removed_message};

/// Timeout for one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A node that was silent for longer counts as unreachable. Unit: ms.
const UNREACHABLE_AFTER_MS: u64 = 2_000;
/// End of the message about a removal after which replicas are rebuilt.
const WAIT_FOR_TOLERANCE: &str = "Stop no other node until `wkctl nodes` says \"One node may fail\"";

/// Carries out a command. Without one, shows the nodes.
pub(crate) async fn run(
    command: Option<&NodesCommand>,
    selector: NodeSelector<'_>,
    output: OutputFormat,
) -> Result<Exit, Failure> {
    let mut client = NodesClient::new(daemon_client::dial(Daemon::Cluster, selector).await?);
    let text = match command {
        None | Some(NodesCommand::List) => {
            let reply = call(client.list(NodesRequest {})).await?;
            let names: Vec<String> = reply.nodes.iter().map(|node| node.id.to_string()).collect();
            return json::print(output, &nodes_json(&reply), names.iter().map(String::as_str).collect(), || {
                render_table(&reply, screen::width())
            });
        }
        Some(NodesCommand::Events { since }) => {
            return events::show(&mut client, *since, output, paint_for_stdout(selector.env)).await;
        }
        Some(NodesCommand::Upgrade) => {
            let reply = call(client.upgrade(UpgradeRequest {})).await?;
            match reply.before == reply.now {
                true => format!("the cluster already uses all available features (level {})", reply.now),
                false => format!(
                    "the cluster uses feature level {} now, {} before: older releases cannot read its data",
                    reply.now, reply.before
                ),
            }
        }
        Some(NodesCommand::Copies { number: None, .. }) => return replication_factor::show(&mut client, output).await,
        Some(NodesCommand::Copies { number: Some(number), yes }) => {
            replication_factor::set(&mut client, *number, *yes).await?
        }
        Some(NodesCommand::Drain { id }) => {
            quorum_warning::before_drain(&mut client, (*id).into(), output).await;
            let note = || format!("the drain continues; `wkctl nodes resume {id}` undoes it");
            interrupt::with_note(drain(&mut client, (*id).into(), output), output, note).await?
        }
        Some(NodesCommand::Resume { id }) => {
            call(client.drain(DrainRequest { node: (*id).into(), drained: false })).await?;
            // The second of two nodes gets no shards.
            let gets_shards =
                call(client.list(NodesRequest {})).await.is_ok_and(|reply| reply.distributed && reply.nodes.len() > 2);
            let shards = if gets_shards { "; its shards return after 30 s" } else { "" };
            format!("node {id} is available for failover again{shards}")
        }
        Some(NodesCommand::Remove { nodes, force: true, yes }) => {
            return forced_removal::run(&mut client, nodes, *yes, output).await;
        }
        Some(NodesCommand::Remove { nodes, yes, .. }) => {
            let [node] = nodes.as_slice() else {
                return Err(Failure::new(Exit::Usage, "without --force, remove one node at a time"));
            };
            if !yes
                && output == OutputFormat::Table
                && prompt::is_interactive()
                && let Some(question) = confirmation::removal_question(&call(client.list(NodesRequest {})).await?, node)
            {
                prompt::confirm(&question)?;
            }
            let note = || "the node may be left drained: repeat this, or run `wkctl nodes resume`".to_owned();
            interrupt::with_note(remove_one(&mut client, node, output), output, note).await?
        }
    };
    json::print_success(output, &text)
}

/// Removes a node. Returns the text for the operator.
async fn remove_one(
    client: &mut NodesClient<DaemonChannel>,
    node: &NodeRef,
    output: OutputFormat,
) -> Result<String, Failure> {
    match node {
        NodeRef::Address(address) => remove_address::run(client, address, output).await,
        NodeRef::Id(id) => {
            let lost_replicas = remove(client, (*id).into(), output).await?;
            let reply = call(client.list(NodesRequest {})).await.ok();
            let is_rebuilding = lost_replicas && reply.as_ref().is_none_or(|reply| reply.shards_moving > 0);
            Ok(removed_message(*id, reply.map_or(0, |reply| reply.nodes.len()), is_rebuilding))
        }
    }
}

/// Waits for the reply to a call, for at most [`CALL_TIMEOUT`].
async fn call<T>(request: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>) -> Result<T, Failure> {
    let result = timeout(CALL_TIMEOUT, request).await.map_err(|_| no_answer())?;
    result.map(tonic::Response::into_inner).map_err(|status| status_failure(&status))
}

pub(crate) fn no_answer() -> Failure {
    Failure::new(Exit::Unreachable, "the cluster daemon does not answer: look at `wkctl why cluster`")
}

/// Reason why a backup on this node waits: too few nodes are available to confirm the newest messages. `None`: there
/// are enough.
pub(crate) async fn missing_quorum_warning(node: NodeSelector<'_>) -> Option<String> {
    let mut client = NodesClient::new(daemon_client::dial(Daemon::Cluster, node).await.ok()?);
    let reply = timeout(CALL_TIMEOUT, client.list(NodesRequest {})).await.ok()?.ok()?.into_inner();
    let unreachable: Vec<String> =
        reply.voters.iter().filter(|id| !is_reachable(&reply, **id)).map(u32::to_string).collect();
    let lacks_quorum = reply.lacks_any_quorum() || 2 * unreachable.len() >= reply.voters.len();
    if !lacks_quorum || unreachable.is_empty() {
        return None;
    }
    Some(format!("waits up to a minute for node {} to confirm the newest messages", unreachable.join(" and node ")))
}

fn is_reachable(reply: &NodesReply, id: u32) -> bool {
    reply
        .nodes
        .iter()
        .any(|node| node.id == id && node.silent_ms.is_some_and(|silent_ms| silent_ms <= UNREACHABLE_AFTER_MS))
}

pub(crate) fn status_failure(status: &tonic::Status) -> Failure {
    let exit = match status.code() {
        tonic::Code::FailedPrecondition | tonic::Code::NotFound => Exit::Usage,
        tonic::Code::PermissionDenied => Exit::Denied,
        tonic::Code::Unimplemented => {
            return Failure::new(Exit::Usage, "the node runs an older version, which does not have this command");
        }
        _ => Exit::Temporary,
    };
    Failure::new(exit, status.message())
}

#[cfg(test)]
mod tests;
