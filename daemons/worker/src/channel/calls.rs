//! Calls of the channel pool to the cluster.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::timeout;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_rpc::{CallError, ClusterDataClient, NodeTableWatch};
use wk_types::InstanceName;

use super::activation::Activation;
use super::executor::Control;
use super::registry::ChannelIndex;
use super::stream::completion::{self, CompletedMessage, StreamEnd};
use super::stream::handler::StreamId;
use super::stream::store::{self, StoredStream};
use crate::conversations::cluster::{MemberHistory, read_member_history, read_members};
use crate::fault::InjectedBug;
use crate::inbox::Inbox;
use crate::limits::{APPEND_TIMEOUT, CONVERSATIONS_TIMEOUT};

/// Call to the cluster.
#[derive(Debug)]
pub enum Call {
    /// Id of a lookup, and its queries.
    Lookup(usize, Vec<pb::Query>),
    /// Index and epoch of a channel, the key of its member list, and its oldest undelivered message.
    LoadMembers(ChannelIndex, u32, pb::ListKey, Option<pb::Position>),
    /// Read of the list of system accounts.
    LoadSystemUids,
    /// Id of an append request, its number of channels, and their batches.
    Append(usize, u32, Bytes),
    /// Id of a request, and commands that create conversations for first messages.
    CreateConversations(usize, Vec<pb::Command>),
    /// Id of an activation, and buckets that this worker has gained.
    Activate(u64, Vec<u16>),
    /// Cursors to save.
    SaveCursors(Vec<pb::Cursor>),
    /// Streams to read, each with its id.
    LoadStreams(Vec<(StreamId, pb::StreamRef)>),
    /// A stream, and the text for its message.
    CompleteMessage(StreamId, StreamEnd),
    /// Id of a request, and commands that save streams.
    SaveStreams(usize, Vec<pb::Command>),
}

/// Response to a [`Call`].
#[derive(Debug)]
pub enum Reply {
    /// Id and responses; `None`: the whole lookup failed.
    Lookup(usize, Option<Vec<pb::QueryResult>>),
    /// Index and epoch of a channel, and its members; `None`: they cannot be read.
    Members(ChannelIndex, u32, Option<MemberHistory>),
    /// System accounts; `None`: they cannot be read.
    SystemUids(Option<Vec<String>>),
    /// Id of the request, and the reply or an error.
    Append(usize, Result<pb::AppendReply, Code>),
    /// Id of the request, and whether the conversations exist now.
    ConversationsCreated(usize, bool),
    /// The cursors, and whether they are saved.
    CursorsSaved(Vec<pb::Cursor>, bool),
    /// Streams, and their stored state or an error.
    StreamsLoaded(Vec<StreamId>, Result<Vec<StoredStream>, Code>),
    /// A stream, and the result of [`completion::complete_message`].
    MessageCompleted(StreamId, Result<Option<CompletedMessage>, Code>),
    /// Id of the request, and the error if the streams are not saved.
    StreamsSaved(usize, Result<(), Code>),
    /// An activation has ended. It reported its steps through the inbox.
    Activated,
}

/// Clients and identity that the calls need.
#[derive(Debug, Clone)]
pub struct ClusterCaller {
    pub instance: InstanceName,
    /// Client for log, rows and journal.
    pub cluster: ClusterDataClient,
    pub table: NodeTableWatch,
    /// Inbox of the pool.
    pub inbox: Arc<Inbox<Control>>,
    /// Fixed bug that a test has enabled again.
    pub bug: Option<InjectedBug>,
}

impl ClusterCaller {
    /// Starts a call with this owner identity. The cluster refuses older owners of a bucket.
    pub(super) fn start(&self, call: Call, owner: pb::Owner) -> BoxFuture<'static, Reply> {
        let cluster = self.cluster.clone();
        match call {
            Call::Lookup(request_id, queries) => Box::pin(async move {
                let responses = cluster.lookup_partial(queries).await;
                Reply::Lookup(
                    request_id,
                    responses.inspect_err(|err| tracing::debug!(%err, "lookup failed and will be retried")).ok(),
                )
            }),
            Call::LoadMembers(channel_index, epoch, list, changes_after) => Box::pin(async move {
                let history = read_member_history(&cluster, list, changes_after).await;
                Reply::Members(channel_index, epoch, members_or_retry(history))
            }),
            Call::LoadSystemUids => Box::pin(async move {
                let channel = pb::ChannelRef { id: String::new(), r#type: 0 };
                let list = pb::ListKey { list: pb::List::SystemUids.into(), channel: Some(channel) };
                let uids = read_members(&cluster, list).await;
                Reply::SystemUids(uids.inspect_err(|err| tracing::debug!(%err, "system accounts cannot be read")).ok())
            }),
            Call::Append(request_id, channel_count, batches) => {
                let append = pb::AppendRequest { channels: channel_count, batches, owner: Some(owner) };
                Box::pin(async move {
                    let reply = cluster.append(append, APPEND_TIMEOUT).await;
                    Reply::Append(
                        request_id,
                        reply.inspect_err(|err| tracing::debug!(%err, "append failed")).map_err(|err| error_code(&err)),
                    )
                })
            }
            Call::CreateConversations(request_id, conversation_commands) => Box::pin(async move {
                let created = timeout(CONVERSATIONS_TIMEOUT, propose_all(&cluster, conversation_commands))
                    .await
                    .unwrap_or(Err(CallError::UnknownOutcome));
                if let Err(err) = &created {
                    tracing::debug!(%err, "conversations could not be created");
                }
                Reply::ConversationsCreated(request_id, created.is_ok())
            }),
            Call::Activate(activation_id, buckets) => {
                let inbox = Arc::clone(&self.inbox);
                let table = self.table.clone();
                let activation = Activation {
                    id: activation_id,
                    cluster,
                    inbox,
                    table,
                    instance: self.instance,
                    owner,
                    bug: self.bug,
                };
                Box::pin(async move {
                    activation.run(buckets).await;
                    Reply::Activated
                })
            }
            Call::SaveCursors(cursors) => Box::pin(async move {
                let saved = cluster.save_cursors(cursors.clone()).await;
                if let Err(err) = &saved {
                    tracing::debug!(%err, "cursors are not saved, the next save tries again");
                }
                Reply::CursorsSaved(cursors, saved.is_ok())
            }),
            Call::LoadStreams(streams) => Box::pin(async move {
                let (ids, streams) = streams.into_iter().unzip();
                let stored = store::load_streams(&cluster, streams).await;
                Reply::StreamsLoaded(
                    ids,
                    stored.inspect_err(|err| tracing::debug!(%err, "cannot read streams")).map_err(|err| err.code()),
                )
            }),
            Call::CompleteMessage(stream_id, stream_end) => Box::pin(async move {
                let completed = completion::complete_message(&cluster, &stream_end).await;
                let completed = completed.inspect_err(
                    |err| tracing::debug!(%err, "cannot write the final text of a stream into its message"),
                );
                Reply::MessageCompleted(stream_id, completed.map_err(|err| error_code(&err)))
            }),
            Call::SaveStreams(request_id, commands) => Box::pin(async move {
                let saved =
                    cluster.propose(commands).await.inspect_err(|err| tracing::debug!(%err, "streams are not saved"));
                Reply::StreamsSaved(request_id, saved.map(drop).map_err(|err| error_code(&err)))
            }),
        }
    }
}

/// Proposes changes that do not depend on each other. Skips those that the cluster refuses permanently.
async fn propose_all(cluster: &ClusterDataClient, commands: Vec<pb::Command>) -> Result<(), CallError> {
    let mut batches = vec![commands];
    while let Some(mut batch) = batches.pop() {
        match cluster.propose(batch.clone()).await {
            // One bad change makes the cluster refuse the whole batch, so halve it.
            Err(err) if is_permanent_error(&err) && batch.len() > 1 => {
                let second_half = batch.split_off(batch.len() / 2);
                batches.extend([second_half, batch]);
            }
            Err(err) if !is_permanent_error(&err) => return Err(err),
            _ => {}
        }
    }
    Ok(())
}

/// True for an error that a retry cannot fix. No message or cursor waits for such a change.
fn is_permanent_error(err: &CallError) -> bool {
    matches!(err.code(), Code::Rejected | Code::TooLarge)
}

/// Members of a channel; `None` if they cannot be read now. If the cluster refuses the channel id as invalid, the
/// channel has no members.
fn members_or_retry(members: Result<MemberHistory, CallError>) -> Option<MemberHistory> {
    match members {
        Err(err) if is_permanent_error(&err) => Some(MemberHistory::default()),
        members => members.inspect_err(|err| tracing::debug!(%err, "members cannot be read")).ok(),
    }
}

/// Error code of a failed append. An unreadable reply counts as an unknown outcome: the messages may be stored.
fn error_code(err: &CallError) -> Code {
    match err {
        CallError::Mismatch => Code::UnknownOutcome,
        other => other.code(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_transient_member_errors_are_retried() {
        let refused = |code| CallError::from(pb::Error { code: i32::from(code), ..pb::Error::default() });
        // The backend may send to `____cmd`, a command channel without a base channel.
        assert_eq!(members_or_retry(Err(refused(Code::Rejected))), Some(MemberHistory::default()));
        assert_eq!(members_or_retry(Err(refused(Code::NotReady))), None);
        assert_eq!(members_or_retry(Err(CallError::NotSent)), None);
    }
}
