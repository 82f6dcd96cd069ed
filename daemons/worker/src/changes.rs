//! Changes of rows and lists. Only the worker that owns a user or channel proposes them to the cluster.

pub mod members;
pub mod tracker;

use std::time::Duration;

use tokio::time::Instant;
use tonic::Status;
use wk_proto::cluster::v1::{Code, Command};
use wk_rpc::status::with_code;
use wk_rpc::{CallError, NodeTableWatch};
use wk_types::{Bucket, InstanceName};

use crate::cluster_client::ClusterClient;

/// Delay between attempts of a change.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Refuses a key that another worker owns.
pub(crate) fn check_owner(table: &NodeTableWatch, instance: InstanceName, bucket: Bucket) -> Result<(), Status> {
    match table.get().owner(instance.daemon, bucket) {
        Some(owner) if owner == instance.process_addr() => Ok(()),
        Some(owner) => Err(with_code(Code::Fenced, format!("{}@{owner} owns this key", instance.daemon))),
        None => Err(with_code(Code::NotReady, "no node table yet")),
    }
}

/// Proposes a change, and retries it until it succeeds or `deadline` has passed. An attempt with an
/// unknown outcome is repeated unchanged, because every command is idempotent.
pub(crate) async fn propose_with_retry(
    cluster: &impl ClusterClient,
    commands: Vec<Command>,
    deadline: Instant,
) -> Result<u64, Status> {
    loop {
        match cluster.propose(commands.clone()).await {
            Ok(index) => return Ok(index),
            Err(err) if err.is_retryable() && Instant::now() + RETRY_DELAY < deadline => {
                tokio::time::sleep(err.retry_after().max(RETRY_DELAY)).await
            }
            Err(err) => return Err(to_status(&err)),
        }
    }
}

pub(crate) fn to_status(err: &CallError) -> Status {
    with_code(err.code(), err.to_string())
}

/// Returns the routing id of a change. All its commands must have the same one.
pub(crate) fn routing_id(commands: &[Command]) -> Result<&str, Status> {
    let first = commands.first().ok_or_else(|| with_code(Code::Rejected, "no commands"))?;
    let all_same = commands.iter().all(|command| command.routing_id == first.routing_id);
    if all_same { Ok(&first.routing_id) } else { Err(with_code(Code::Rejected, "commands of several routing ids")) }
}
