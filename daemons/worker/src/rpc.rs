//! gRPC services for control calls to the worker that owns a user or channel. Each handler decodes the request, calls
//! the pool, and encodes the reply.

pub mod change_tracker;
pub mod channel_admin;
pub mod user_admin;

use std::time::Duration;

use tokio::time::Instant;
use tonic::Status;
use wk_proto::cluster::v1::{Code, Command, command};
use wk_rpc::status::with_code;
use wk_rpc::{CallError, NodeTableWatch};
use wk_types::{Bucket, ChannelType, InstanceName};

use crate::conversations::cluster::ClusterClient;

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

/// Error of a call to a pool that has ended. The caller finds the next owner in the node table.
pub(crate) fn stopping_error() -> Status {
    with_code(Code::NotReady, "the worker is stopping")
}

/// Returns the routing id of a change. All its commands must have the same one.
pub(crate) fn routing_id(commands: &[Command]) -> Result<&str, Status> {
    let first = commands.first().ok_or_else(|| with_code(Code::Rejected, "no commands"))?;
    let all_same = commands.iter().all(|command| command.routing_id == first.routing_id);
    if all_same { Ok(&first.routing_id) } else { Err(with_code(Code::Rejected, "commands of several routing ids")) }
}

/// Channel whose rows or lists a command changes. The cluster daemon rejects a command with an invalid type.
pub(crate) fn affected_channel(command: &Command) -> Option<(String, ChannelType)> {
    use command::Change;
    let list = match command.change.as_ref()? {
        Change::Put(put) => return row_channel(put.key.as_ref()?),
        Change::Delete(key) => return row_channel(key),
        Change::Add(change) | Change::Remove(change) => change.list.as_ref()?,
        Change::Clear(list) => list,
        // These are not cached.
        Change::Conversation(_)
        | Change::AddPendingUpdate(_)
        | Change::ClearPendingUpdates(_)
        | Change::RecordCommandSync(_)
        | Change::AckCommandSync(_) => return None,
        Change::Events(_) | Change::RemoveEvents(_) | Change::ExpireChannel(_) => return None,
        Change::Spool(_) | Change::Unspool(_) | Change::DeadLetter(_) | Change::RemoveDeadLetter(_) => return None,
    };
    let channel = list.channel.as_ref()?;
    Some((channel.id.clone(), channel.r#type.try_into().ok()?))
}

fn row_channel(key: &wk_proto::cluster::v1::RowKey) -> Option<(String, ChannelType)> {
    let is_info = key.table() == wk_proto::cluster::v1::Table::ChannelInfo;
    ChannelType::try_from(key.sub).ok().filter(|_| is_info).map(|channel_type| (key.id.clone(), channel_type))
}
