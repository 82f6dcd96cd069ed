//! Building blocks of requests to the cluster daemon.

use wk_proto::cluster::v1 as pb;
use wk_rpc::CallError;
use wk_types::{ChannelKey, ChannelType};

use super::{Node, NodeError};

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

/// Looks up all queries. Fails if one of the responses is an error.
pub async fn lookup_all(node: &dyn Node, queries: Vec<pb::Query>) -> Result<Vec<pb::QueryResult>, NodeError> {
    let mut responses = node.lookup(queries).await?;
    match responses.iter_mut().find_map(|response| response.error.take()) {
        Some(error) => Err(CallError::from(error).into()),
        None => Ok(responses),
    }
}
