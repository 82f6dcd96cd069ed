//! gRPC services for control calls to the worker that owns a user or channel. Each handler decodes the request, calls
//! the pool, and encodes the reply.

pub mod channel_admin;
pub mod user_admin;

use tonic::Status;
use wk_proto::cluster::v1::{Code, Command, command};
use wk_rpc::status::with_code;
use wk_types::ChannelType;

/// Error of a call to a pool that has ended. The caller finds the next owner in the node table.
pub(crate) fn stopping_error() -> Status {
    with_code(Code::NotReady, "the worker is stopping")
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
        Change::Events(_)
        | Change::RemoveEvents(_)
        | Change::ExpireChannel(_)
        | Change::RecordMemberChange(_)
        | Change::ExpireRow(_) => return None,
        Change::Spool(_) | Change::Unspool(_) | Change::DeadLetter(_) | Change::RemoveDeadLetter(_) => return None,
    };
    let channel = list.channel.as_ref()?;
    Some((channel.id.clone(), channel.r#type.try_into().ok()?))
}

fn row_channel(key: &wk_proto::cluster::v1::RowKey) -> Option<(String, ChannelType)> {
    if key.table() != wk_proto::cluster::v1::Table::ChannelInfo {
        return None;
    }
    Some((key.id.clone(), ChannelType::try_from(key.sub).ok()?))
}
