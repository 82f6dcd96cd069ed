//! `wkctl nodes remove ADDRESS`: repeats the request until the cluster daemon reports that the removal is complete.

use std::io::{self, Write as _};

use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use wk_config::HostPort;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::cluster::v1::{NodesRequest, RemoveRequest};
use wk_types::Exit;

use super::moves::{MOVE_TIMEOUT, REMOVE_RETRY_DELAY, REPLICA_MOVE_TIMEOUT};
use super::{CALL_TIMEOUT, call, no_answer, status_failure};
use crate::cli::OutputFormat;
use crate::daemon_client::DaemonChannel;
use crate::failure::Failure;

/// Returns the text for the operator.
pub(super) async fn run(
    client: &mut NodesClient<DaemonChannel>,
    address: &HostPort,
    output: OutputFormat,
) -> Result<String, Failure> {
    let before = call(client.list(NodesRequest {})).await?;
    let matching = before.nodes.iter().filter(|node| address.is_same(&node.address));
    let ids: Vec<String> = matching.map(|node| node.id.to_string()).collect();
    if ids.len() > 1 {
        let text = format!("the nodes {} have the address {address}: remove one by its id", ids.join(" and "));
        return Err(Failure::new(Exit::Usage, text));
    }
    let mut last_reason = String::new();
    let mut changed_at = Instant::now();
    loop {
        let request = RemoveRequest { node: 0, address: address.to_string() };
        let result = timeout(CALL_TIMEOUT, client.remove(request)).await.map_err(|_| no_answer())?;
        let Err(status) = result else { break };
        if status.message() != last_reason {
            (last_reason, changed_at) = (status.message().to_owned(), Instant::now());
            if status.code() == Code::Unavailable && matches!(output, OutputFormat::Table) {
                writeln!(io::stderr(), "waiting: {last_reason}").ok();
            }
        }
        let now = call(client.list(NodesRequest {})).await?;
        let is_copying =
            !now.lacks_any_quorum() && (now.shards_moving > 0 || now.nodes.iter().any(|node| !node.has_all_replicas));
        let wait_max = if is_copying { REPLICA_MOVE_TIMEOUT } else { MOVE_TIMEOUT };
        if status.code() != Code::Unavailable || changed_at.elapsed() > wait_max {
            return Err(status_failure(&status));
        }
        sleep(REMOVE_RETRY_DELAY).await;
    }
    Ok(match ids.first() {
        Some(id) => format!("node {id} at {address} is removed: stop it there"),
        None => format!("no node has the address {address}: nothing was removed"),
    })
}
