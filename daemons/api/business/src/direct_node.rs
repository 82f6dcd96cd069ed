//! A [`Node`] for tests, which passes its requests directly to a cluster in the same process. It has no workers.

use std::ops::Deref;

use bytes::Bytes;
use wk_link::item::{Event, Sendack};
use wk_proto::cluster::v1 as pb;
use wk_proto::worker::v1 as worker;
use wk_rpc::client::ReplyResult;
use wk_rpc::{CallError, ClusterClock, Op};
use wk_types::features::LEVEL_RETENTION;
use wk_types::{Bucket, MessageId};

use crate::node::pending_events::EventOutcome;
use crate::node::queries::propose;
use crate::node::{Announcement, Node, NodeError, NodeStatus};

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

#[tonic::async_trait]
impl<C: std::fmt::Debug + Send + Sync + 'static> Node for DirectNode<C> {
    async fn execute(&self, op: Op) -> Result<ReplyResult, NodeError> {
        (self.respond)(&self.cluster, op).map_err(|error| CallError::from(error).into())
    }
    fn status(&self) -> NodeStatus {
        NodeStatus { feature_level: LEVEL_RETENTION, content_epoch: 0, clock: ClusterClock::default() }
    }
    fn announce(&self, _: Announcement<'_>) {}
    fn supports_events(&self) -> bool {
        false
    }
    async fn send_event(&self, _: Event<'_>) -> Result<EventOutcome, NodeError> {
        Err(NodeError::NoMessageId)
    }
    async fn live_stream_state(&self, _: pb::EventsRequest) -> Vec<pb::Events> {
        Vec::new()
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
        propose(self, commands).await
    }
    async fn change_channel(&self, _: &str, commands: Vec<pb::Command>) -> Result<(), NodeError> {
        propose(self, commands).await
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
