//! `wkctl nodes remove --force`: shows what a forced removal may lose, and carries it out when it is confirmed.

use std::io::{self, Write as _};
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};
use tokio::time::timeout;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::cluster::v1::{ForceRemoveReply, ForceRemoveRequest, NodesReply, NodesRequest, RestartedShard};
use wk_types::Exit;

use super::{call, no_answer, status_failure};
use crate::cli::{NodeRef, OutputFormat};
use crate::daemon_client::DaemonChannel;
use crate::failure::Failure;
use crate::json;
use crate::report::{plain_table, table_to_string};

/// Longer than the time limits of all steps in the cluster daemon together.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) async fn run(
    client: &mut NodesClient<DaemonChannel>,
    nodes: &[NodeRef],
    confirmed: bool,
    output: OutputFormat,
) -> Result<Exit, Failure> {
    let status = call(client.list(NodesRequest {})).await?;
    let mut ids = nodes.iter().map(|node| resolve(&status, node)).collect::<Result<Vec<_>, _>>()?;
    ids.sort_unstable();
    ids.dedup();
    let plan = force_remove(client, &ids, false).await?;
    if !confirmed {
        let command = format!("wkctl nodes remove {} --force --yes", join(&ids, " "));
        let text = format!("nothing was changed. {}\n\nTo go ahead: `{command}`", describe_plan(&ids, &plan));
        return Err(Failure::new(Exit::Usage, text));
    }
    if matches!(output, OutputFormat::Table) {
        let wait = if plan.shards.is_empty() { "" } else { ", and waiting for the leases to end" };
        writeln!(io::stderr(), "{}\n\nremoving{wait}", describe_plan(&ids, &plan)).ok();
    }
    let done = force_remove(client, &ids, true).await?;
    let names: Vec<String> = ids.iter().map(u32::to_string).collect();
    json::print(output, &to_json(&ids, &done), names.iter().map(String::as_str).collect(), || {
        describe_result(&ids, &done)
    })
}

fn resolve(status: &NodesReply, node: &NodeRef) -> Result<u32, Failure> {
    let address = match node {
        NodeRef::Id(id) => return Ok((*id).into()),
        NodeRef::Address(address) => address,
    };
    let mut matching = status.nodes.iter().filter(|node| address.is_same(&node.address));
    match (matching.next(), matching.next()) {
        (Some(node), None) => Ok(node.id),
        _ => Err(Failure::new(Exit::Usage, format!("no single node has the address {address}: use the id"))),
    }
}

async fn force_remove(
    client: &mut NodesClient<DaemonChannel>,
    ids: &[u32],
    confirmed: bool,
) -> Result<ForceRemoveReply, Failure> {
    let response = client.force_remove(ForceRemoveRequest { nodes: ids.to_vec(), confirmed });
    match timeout(REMOVAL_TIMEOUT, response).await.map_err(|_| no_answer())? {
        Ok(response) => Ok(response.into_inner()),
        Err(status) if status.code() == tonic::Code::Unimplemented => {
            Err(Failure::new(Exit::Usage, "the node runs an older version, which has no forced removal: upgrade it"))
        }
        Err(status) => Err(status_failure(&status)),
    }
}

fn join(numbers: &[u32], separator: &str) -> String {
    numbers.iter().map(u32::to_string).collect::<Vec<_>>().join(separator)
}

pub(super) fn node_names(ids: &[u32]) -> String {
    match ids.split_last() {
        Some((last, others)) if !others.is_empty() => format!("nodes {} and {last}", join(others, ", ")),
        _ => format!("node {}", join(ids, "")),
    }
}

fn describe_plan(ids: &[u32], plan: &ForceRemoveReply) -> String {
    let removal = format!("This removes {} for good: the old data can never rejoin.", node_names(ids));
    if !plan.unreachable.is_empty() {
        let away = node_names(&plan.unreachable);
        return format!("{removal} No shard is restarted until you bring back or also remove {away}.");
    }
    if plan.shards.is_empty() {
        return format!("{removal} Every shard keeps its majority, so nothing is lost.");
    }
    let mut table = plain_table(&["SHARD", "CONTINUES ON", "NEWEST MESSAGE THERE", "WRITES AT RISK"], 4);
    for shard in &plan.shards {
        let newest = format_time(shard.newest_message_ms).unwrap_or_else(|| "-".to_owned());
        table.add_row(vec![shard.shard.to_string(), format!("node {}", shard.node), newest, describe_risk(shard)]);
    }
    format!(
        "{removal} These shards have no majority left, and continue from their most complete replica:\n\n{}\n\n\
         Whatever was acknowledged in them and has not reached that replica is lost: messages, edits, recalls, tokens, \
         bans and changes of members. The amount is not known, because nodes that are only cut off keep acknowledging \
         for several seconds. The channels of these shards skip at least 10,000 sequence numbers, and clients read \
         their messages again.",
        table_to_string(&table)
    )
}

/// The period whose writes may be lost. A count alone would be a lower bound that looks like an estimate.
fn describe_risk(shard: &RestartedShard) -> String {
    let start = format_time(shard.last_contact_ms).unwrap_or_else(|| "the nodes were lost".to_owned());
    match shard.missing_entries {
        0 => format!("all since {start}"),
        1 => format!("all since {start}, and 1 earlier log entry"),
        count => format!("all since {start}, and {count} earlier log entries"),
    }
}

/// `None`: the time is not set.
fn format_time(unix_ms: i64) -> Option<String> {
    let since_epoch = Duration::from_millis(u64::try_from(unix_ms).ok().filter(|ms| *ms > 0)?);
    Some(humantime::format_rfc3339_seconds(UNIX_EPOCH + since_epoch).to_string())
}

fn describe_result(ids: &[u32], done: &ForceRemoveReply) -> String {
    let shards: Vec<u32> = done.shards.iter().map(|shard| shard.shard).collect();
    let restarted =
        if shards.is_empty() { String::new() } else { format!("; restarted shards: {}", join(&shards, ", ")) };
    format!("removed {}{restarted}. {}", node_names(ids), super::WAIT_FOR_TOLERANCE)
}

fn to_json(ids: &[u32], done: &ForceRemoveReply) -> Value {
    let shards: Vec<Value> = done.shards.iter().map(shard_json).collect();
    json!({"removed": ids, "restarted_shards": shards, "unreachable": done.unreachable})
}

fn shard_json(restarted: &RestartedShard) -> Value {
    json!({
        "shard": restarted.shard,
        "node": restarted.node,
        "newest_message_ms": restarted.newest_message_ms,
        "missing_entries": restarted.missing_entries,
        "last_contact_ms": (restarted.last_contact_ms > 0).then_some(restarted.last_contact_ms),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn risk_is_a_period_and_never_a_count_of_zero() {
        let risk = |last_contact_ms, missing_entries| {
            describe_risk(&RestartedShard { last_contact_ms, missing_entries, ..RestartedShard::default() })
        };
        assert_eq!(risk(1_800_000_000_999, 0), "all since 2027-01-15T08:00:00Z");
        assert_eq!(risk(1_800_000_000_000, 7), "all since 2027-01-15T08:00:00Z, and 7 earlier log entries");
        assert_eq!(risk(0, 0), "all since the nodes were lost");
    }
}
