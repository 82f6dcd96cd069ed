//! Calls of the channel pool to the cluster.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::timeout;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_rpc::{CallError, ClusterData, TableWatch};
use wk_types::InstanceName;

use super::activate::Activation;
use super::pool::Ask;
use super::stream::complete::{self, Ending, Grown};
use super::stream::store::{self, Stored};
use crate::conversations::cluster::members;
use crate::fault::Bug;
use crate::inbox::Inbox;
use crate::limits::{APPEND_ATTEMPT, CONVERSATIONS_ATTEMPT};

/// Call to the cluster.
#[derive(Debug)]
pub enum Call {
    /// Number of a lookup, and its queries.
    Lookup(usize, Vec<pb::Query>),
    /// Index and epoch of a channel, and the key of its member list.
    Members(usize, u32, pb::ListKey),
    /// Read of the list of system accounts.
    SystemUids,
    /// Number of an append request, its number of channels, and their batches.
    Append(usize, u32, Bytes),
    /// Number of a request, and commands that create conversations for first messages.
    Conversations(usize, Vec<pb::Command>),
    /// Number of an activation, and buckets that this worker has gained.
    Activate(u64, Vec<u16>),
    /// Cursors to save.
    Save(Vec<pb::Cursor>),
    /// Streams to read, each with its index in memory.
    LoadStreams(Vec<(usize, pb::EventsOf)>),
    /// Index of a stream in memory, and the text for its message.
    CompleteMessage(usize, Ending),
    /// Number of a request, and commands that save streams.
    SaveStreams(usize, Vec<pb::Command>),
}

/// Answer to a [`Call`].
#[derive(Debug)]
pub enum Reply {
    /// Number and answers; `None`: the whole lookup failed.
    Lookup(usize, Option<Vec<pb::Answer>>),
    /// Index and epoch of a channel, and its members; `None`: they cannot be read.
    Members(usize, u32, Option<Vec<String>>),
    /// System accounts; `None`: they cannot be read.
    SystemUids(Option<Vec<String>>),
    /// Number of the request, and the reply or an error.
    Append(usize, Result<pb::AppendReply, Code>),
    /// Number of the request, and whether the conversations exist now.
    Conversations(usize, bool),
    /// The cursors, and whether they are saved.
    Saved(Vec<pb::Cursor>, bool),
    /// Indexes of streams, and their stored state; `None`: it cannot be read.
    Streams(Vec<usize>, Option<Vec<Stored>>),
    /// Index of a stream, and the result of [`complete`](complete::complete).
    MessageCompleted(usize, Result<Option<Grown>, Code>),
    /// Number of the request, and the error if the streams are not saved.
    StreamsSaved(usize, Result<(), Code>),
    /// An activation has ended. It reported its steps through the inbox.
    Activated,
}

/// Clients and identity that the calls need.
#[derive(Debug, Clone)]
pub struct Caller {
    pub me: InstanceName,
    /// Client for log, rows and journal.
    pub cluster: ClusterData,
    pub table: TableWatch,
    /// Inbox of the pool.
    pub inbox: Arc<Inbox<Ask>>,
    /// Fixed bug that a test has enabled again.
    pub bug: Option<Bug>,
}

impl Caller {
    /// Starts a call with this owner identity. The cluster refuses older owners of a bucket.
    pub(super) fn make(&self, call: Call, owner: pb::Owner) -> BoxFuture<'static, Reply> {
        let cluster = self.cluster.clone();
        match call {
            Call::Lookup(load, queries) => Box::pin(async move {
                let answers = cluster.lookup(queries).await;
                Reply::Lookup(load, answers.inspect_err(|err| tracing::debug!(%err, "lookup failed and will be retried")).ok())
            }),
            Call::Members(chan, epoch, list) => Box::pin(async move { Reply::Members(chan, epoch, known(members(&cluster, list).await)) }),
            Call::SystemUids => Box::pin(async move {
                let channel = pb::ChannelRef { id: String::new(), r#type: 0 };
                let list = pb::ListKey { list: pb::List::SystemUids.into(), channel: Some(channel) };
                let uids = members(&cluster, list).await;
                Reply::SystemUids(uids.inspect_err(|err| tracing::debug!(%err, "system accounts cannot be read")).ok())
            }),
            Call::Append(request, channels, batches) => {
                let append = pb::AppendRequest { channels, batches, owner: Some(owner) };
                Box::pin(async move {
                    let reply = cluster.append(append, APPEND_ATTEMPT).await;
                    Reply::Append(request, reply.inspect_err(|err| tracing::debug!(%err, "append failed")).map_err(|err| code(&err)))
                })
            }
            Call::Conversations(request, changes) => Box::pin(async move {
                let made = timeout(CONVERSATIONS_ATTEMPT, make_all(&cluster, changes)).await.unwrap_or(Err(CallError::UnknownOutcome));
                if let Err(err) = &made {
                    tracing::debug!(%err, "conversations could not be created");
                }
                Reply::Conversations(request, made.is_ok())
            }),
            Call::Activate(number, buckets) => {
                let (inbox, table) = (Arc::clone(&self.inbox), self.table.clone());
                let activation = Activation { number, cluster, inbox, table, me: self.me, owner, bug: self.bug };
                Box::pin(async move {
                    activation.run(buckets).await;
                    Reply::Activated
                })
            }
            Call::Save(cursors) => Box::pin(async move {
                let saved = cluster.save_cursors(cursors.clone()).await;
                if let Err(err) = &saved {
                    tracing::debug!(%err, "cursors are not saved, the next save tries again");
                }
                Reply::Saved(cursors, saved.is_ok())
            }),
            Call::LoadStreams(streams) => Box::pin(async move {
                let (places, streams) = streams.into_iter().unzip();
                let stored = store::load(&cluster, streams).await;
                Reply::Streams(places, stored.inspect_err(|err| tracing::debug!(%err, "streams cannot be read, it is tried again")).ok())
            }),
            Call::CompleteMessage(stream, ending) => Box::pin(async move {
                let completed = complete::complete(&cluster, &ending).await;
                let completed = completed.inspect_err(|err| tracing::debug!(%err, "message of a stream has no text yet"));
                Reply::MessageCompleted(stream, completed.map_err(|err| code(&err)))
            }),
            Call::SaveStreams(request, commands) => Box::pin(async move {
                let saved = cluster.propose(commands).await.inspect_err(|err| tracing::debug!(%err, "streams are not saved"));
                Reply::StreamsSaved(request, saved.map(drop).map_err(|err| code(&err)))
            }),
        }
    }
}

/// Proposes changes that do not depend on each other. Skips those that the cluster refuses permanently.
async fn make_all(cluster: &ClusterData, changes: Vec<pb::Command>) -> Result<(), CallError> {
    let mut parts = vec![changes];
    while let Some(mut part) = parts.pop() {
        match cluster.propose(part.clone()).await {
            // One bad change makes the cluster refuse the whole batch, so halve it.
            Err(err) if is_refused(&err) && part.len() > 1 => {
                let half = part.split_off(part.len() / 2);
                parts.extend([half, part]);
            }
            Err(err) if !is_refused(&err) => return Err(err),
            _ => {}
        }
    }
    Ok(())
}

/// True for an error that a retry cannot fix. No message or cursor waits for such a change.
fn is_refused(err: &CallError) -> bool {
    matches!(err.code(), Code::Rejected | Code::TooLarge)
}

/// Members of a channel; `None` if they cannot be read now. If the cluster refuses the channel id as invalid, the channel has no members.
fn known(members: Result<Vec<String>, CallError>) -> Option<Vec<String>> {
    match members {
        Err(err) if is_refused(&err) => Some(Vec::new()),
        members => members.inspect_err(|err| tracing::debug!(%err, "members cannot be read")).ok(),
    }
}

/// Error code of a failed append. An unreadable reply counts as an unknown outcome: the messages may be stored.
fn code(err: &CallError) -> Code {
    match err {
        CallError::Mismatch => Code::UnknownOutcome,
        other => other.code(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_wait_only_for_members_that_can_be_read_later() {
        let refused = |code| CallError::from(pb::Error { code: i32::from(code), ..pb::Error::default() });
        // The backend may send to `____cmd`, a command log without a channel.
        assert_eq!(known(Err(refused(Code::Rejected))), Some(Vec::new()));
        assert_eq!(known(Err(refused(Code::NotReady))), None);
        assert_eq!(known(Err(CallError::NotSent)), None);
    }
}
