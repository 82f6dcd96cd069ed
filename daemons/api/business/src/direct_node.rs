//! A [`Node`] for tests, which passes its requests directly to a cluster in the same process. It has no workers.

use std::ops::Deref;

use bytes::Bytes;
use wk_link::item::{Event, Sendack};
use wk_proto::cluster::v1 as pb;
use wk_proto::worker::v1 as worker;
use wk_rpc::client::ReplyResult;
use wk_rpc::{CallError, Op};
use wk_types::{Bucket, MessageId};

use crate::node::pending_events::EventOutcome;
use crate::node::{Node, NodeError};

/// Carries out one request in a cluster.
pub type Respond<C> = fn(&C, Op) -> Result<ReplyResult, pb::Error>;

/// A node with the cluster `C`, to which it dereferences. Tests use the fake cluster of `wk-testkit`, on which this
/// crate must not depend.
#[derive(Debug)]
pub struct DirectNode<C> {
    cluster: C,
    respond: Respond<C>,
}

impl<C> DirectNode<C> {
    pub fn new(cluster: C, respond: Respond<C>) -> Self {
        Self { cluster, respond }
    }
}

impl<C> Deref for DirectNode<C> {
    type Target = C;

    fn deref(&self) -> &C {
        &self.cluster
    }
}

/// Makes a request, and returns the reply of the same kind.
macro_rules! call {
    ($node:expr, $kind:ident($request:expr)) => {
        match ($node.respond)(&$node.cluster, Op::$kind($request)) {
            Ok(ReplyResult::$kind(reply)) => Ok(reply),
            Ok(_) => Err(NodeError::from(CallError::Mismatch)),
            Err(error) => Err(NodeError::from(CallError::from(error))),
        }
    };
}

#[tonic::async_trait]
impl<C: std::fmt::Debug + Send + Sync + 'static> Node for DirectNode<C> {
    async fn lookup(&self, queries: Vec<pb::Query>) -> Result<Vec<pb::QueryResult>, NodeError> {
        Ok(call!(self, Lookup(pb::LookupRequest { queries, partial: false }))?.results)
    }
    async fn read_messages(&self, request: pb::ReadRequest) -> Result<pb::ReadReply, NodeError> {
        call!(self, Read(request))
    }
    async fn conversations(&self, request: pb::ConversationsRequest) -> Result<pb::ConversationsReply, NodeError> {
        call!(self, Conversations(request))
    }
    async fn unread_totals(&self, request: pb::UnreadTotalsRequest) -> Result<pb::UnreadTotalsReply, NodeError> {
        call!(self, UnreadTotals(request))
    }
    async fn sync_conversations(
        &self,
        request: pb::ConversationSyncRequest,
    ) -> Result<pb::ConversationSyncReply, NodeError> {
        call!(self, ConversationSync(request))
    }
    async fn recent_messages(
        &self,
        channels: Vec<pb::HeadQuery>,
        limit: u32,
    ) -> Result<Vec<pb::RecentMessages>, NodeError> {
        Ok(call!(self, Recent(pb::RecentRequest { channels, limit }))?.channels)
    }
    async fn propose(&self, commands: Vec<pb::Command>) -> Result<(), NodeError> {
        call!(self, Propose(pb::ProposeRequest { commands })).map(drop)
    }
    async fn find_messages(&self, _: pb::FindRequest) -> Result<pb::FindReply, NodeError> {
        Err(NodeError::NoMessageId)
    }

    async fn edit(&self, _: pb::EditRequest) -> Result<pb::EditReply, NodeError> {
        Err(NodeError::NoMessageId)
    }
    async fn edited_messages(&self, _: pb::EditedRequest) -> Result<pb::EditedReply, NodeError> {
        Err(NodeError::NoMessageId)
    }
    async fn delete_messages(&self, _: pb::FindRequest) -> Result<u64, NodeError> {
        Err(NodeError::NoMessageId)
    }
    async fn clear_messages(&self, _: pb::ClearRequest) -> Result<u64, NodeError> {
        Err(NodeError::NoMessageId)
    }
    fn announce_deletion(&self, _: &pb::ChannelRef) {}
    fn supports_events(&self) -> bool {
        false
    }
    async fn send_event(&self, _: Event<'_>) -> Result<EventOutcome, NodeError> {
        Err(NodeError::NoMessageId)
    }
    async fn stored_events(&self, _: pb::EventsRequest) -> Result<Vec<pb::Events>, NodeError> {
        Err(NodeError::NoMessageId)
    }
    async fn live_stream_state(&self, _: pb::EventsRequest) -> Vec<pb::Events> {
        Vec::new()
    }
    async fn scan_list(&self, request: pb::ScanRequest) -> Result<pb::ScanReply, NodeError> {
        call!(self, Scan(request))
    }
    async fn count_readers(&self, request: pb::ReadersRequest) -> Result<pb::ReadersReply, NodeError> {
        call!(self, Readers(request))
    }
    async fn set_token(&self, _: worker::SetTokenRequest) -> Result<u32, NodeError> {
        Err(NodeError::NoMessageId)
    }
    async fn sign_out(&self, _: worker::QuitRequest) -> Result<(), NodeError> {
        Err(NodeError::NoMessageId)
    }
    async fn online_conns(&self, _: Vec<String>) -> Result<Vec<worker::OnlineConn>, NodeError> {
        Err(NodeError::NoMessageId)
    }
    async fn change_user(&self, _: &str, commands: Vec<pb::Command>) -> Result<(), NodeError> {
        self.propose(commands).await
    }
    async fn change_channel(&self, _: &str, commands: Vec<pb::Command>) -> Result<(), NodeError> {
        self.propose(commands).await
    }
    async fn reload_system_uids(&self) -> Result<(), NodeError> {
        Ok(())
    }
    async fn next_message_id(&self) -> Result<MessageId, NodeError> {
        Err(NodeError::NoMessageId)
    }
    async fn send(&self, _: Bucket, _: MessageId, _: Bytes) -> Result<Sendack, NodeError> {
        Err(NodeError::NoMessageId)
    }
}

#[cfg(test)]
pub(crate) mod fixtures {
    use wk_testkit::fake_cluster::FakeCluster;
    use wk_types::{ChannelKey, ChannelType};

    use super::DirectNode;

    pub(crate) type TestNode = DirectNode<FakeCluster>;

    /// Creates an empty node. `page_size`: number of channels, conversations or messages in one response, 0: all.
    pub(crate) fn test_node(page_size: usize) -> TestNode {
        DirectNode::new(FakeCluster::with_page_size(page_size), FakeCluster::respond)
    }

    pub(crate) fn group(id: &str) -> ChannelKey {
        ChannelKey::new(id, ChannelType::GROUP)
    }
}
