//! Building blocks of requests to the cluster daemon.

use wk_proto::cluster::v1 as pb;
use wk_rpc::CallError;
use wk_rpc::client::{lookup_results, read_all_events};
use wk_rpc::requests::DeleteRequest;
use wk_types::features::LEVEL_CONVERSATIONS;
use wk_types::{ChannelKey, ChannelType};

use super::{Announcement, Node, NodeError};

/// Converts a channel for requests to the cluster and the workers.
pub fn channel_ref(channel: &ChannelKey) -> pb::ChannelRef {
    pb::ChannelRef { id: channel.id.to_string(), r#type: channel.kind.0.into() }
}

/// Converts a reference to a key. An invalid type becomes 0, which no channel has.
pub fn to_channel_key(channel: &pb::ChannelRef) -> ChannelKey {
    ChannelKey::new(channel.id.as_str(), ChannelType(u8::try_from(channel.r#type).unwrap_or(0)))
}

pub(crate) fn conversation_query(uid: &str, channel: &ChannelKey) -> pb::Query {
    let key = pb::ConversationKey { uid: uid.to_owned(), channel: Some(channel_ref(channel)) };
    pb::Query { kind: Some(pb::query::Kind::Conversation(key)) }
}

/// Point reads. The responses are in the order of the queries, and each can be an error.
pub async fn lookup(node: &dyn Node, queries: Vec<pb::Query>) -> Result<Vec<pb::QueryResult>, NodeError> {
    let count = queries.len();
    let reply = node.call(pb::LookupRequest { queries, partial: false }).await?;
    Ok(lookup_results(reply, count)?)
}

/// Looks up all queries. Fails if one of the responses is an error.
pub async fn lookup_all(node: &dyn Node, queries: Vec<pb::Query>) -> Result<Vec<pb::QueryResult>, NodeError> {
    let mut responses = lookup(node, queries).await?;
    match responses.iter_mut().find_map(|response| response.error.take()) {
        Some(error) => Err(CallError::from(error).into()),
        None => Ok(responses),
    }
}

/// Changes data that no worker owns: positions in conversations, sync records of offline commands and their
/// acknowledgement. These changes are idempotent.
pub async fn propose(node: &dyn Node, commands: Vec<pb::Command>) -> Result<(), NodeError> {
    node.call(pb::ProposeRequest { commands }).await.map(drop)
}

/// Stored state of streams, in the order of the request.
pub async fn stored_events(node: &dyn Node, request: pb::EventsRequest) -> Result<Vec<pb::Events>, NodeError> {
    if node.status().feature_level < LEVEL_CONVERSATIONS {
        return Ok(vec![pb::Events::default(); request.streams.len()]);
    }
    read_all_events(request, |page| node.call(page)).await
}

/// Deletes single messages by sequence, id or `client_msg_no`. Returns how many were deleted.
pub async fn delete_messages(node: &dyn Node, request: pb::FindRequest) -> Result<u64, NodeError> {
    let channel = request.channel.clone().unwrap_or_default();
    let outcome = node.call(DeleteRequest(request)).await;
    // A failed request may also have deleted some.
    node.announce(Announcement::Deletion(&channel));
    Ok(outcome?.messages)
}

/// Deletes the oldest messages of a channel. Returns their number.
pub async fn clear_messages(node: &dyn Node, request: pb::ClearRequest) -> Result<u64, NodeError> {
    let channel = request.channel.clone().unwrap_or_default();
    let outcome = node.call(request).await;
    node.announce(Announcement::Deletion(&channel));
    Ok(outcome?.messages)
}
