//! Access to the rest of the node for routes of operators: client connections and metrics. Business routes use
//! [`crate::node::LiveNode`].

use std::time::Duration;

use wk_proto::api::v1::{NodeReport, ReportRequest};
use wk_proto::cluster::v1 as cluster;
use wk_proto::gateway::v1 as gateway;
use wk_proto::worker::v1 as worker;
use wk_telemetry::{IntCounter, Metrics};
use wk_types::InstanceName;

use crate::locks::LockClient;
use crate::node::owners::{NodeReplies, Owners};
use crate::node::report::Reporter;
use crate::node::{NodeError, diagnostics};

/// Metrics of one process, as a Prometheus page.
pub type ProcessMetrics = (InstanceName, String);

/// Access to the rest of the node. It is a trait so that tests of routes can make it fail.
#[tonic::async_trait]
pub trait NodeAdmin: Send + Sync + 'static {
    /// Client connections, one page from each gateway.
    async fn connections(
        &self,
        request: gateway::ConnectionsRequest,
        deadline: Duration,
    ) -> NodeReplies<gateway::ConnectionsReply>;
    /// Metrics, traces and processes of all nodes.
    async fn reports(&self, request: ReportRequest) -> NodeReplies<NodeReport>;
    /// Reports of user workers about logins, and the workers that do not respond.
    async fn login_reports(&self, request: worker::LoginsRequest) -> (Vec<worker::LoginsReply>, Vec<InstanceName>);
    /// Closes one connection, through the owner of its user.
    async fn kick(&self, request: worker::KickRequest) -> Result<(), NodeError>;
    /// Cached receivers of one channel, or of all channels.
    async fn tags(&self, request: worker::TagsRequest) -> Result<Vec<worker::Tag>, NodeError>;
    /// Drops the cached receivers of a channel.
    async fn drop_tag(&self, channel: cluster::ChannelRef) -> Result<(), NodeError>;
    /// Nodes of the cluster, and the state of the cluster.
    async fn nodes(&self) -> Result<cluster::NodesReply, NodeError>;
    /// Newest events of the cluster. `limit`: 0 for all.
    async fn cluster_events(&self, limit: u32) -> Result<cluster::ClusterEventsReply, NodeError>;
    /// Makes the next step of the removal of the node with this address. UNAVAILABLE: it is not complete yet.
    async fn remove_node(&self, address: String) -> Result<(), tonic::Status>;
    /// Drains or resumes a node.
    async fn drain_node(&self, request: cluster::DrainRequest) -> Result<(), tonic::Status>;
    /// Named locks of the cluster.
    fn locks(&self) -> &dyn LockClient;
    /// The replicated logs of the cluster daemon.
    async fn raft_groups(&self) -> Result<cluster::StatusReply, NodeError>;
    /// Entries of one of these logs.
    async fn raft_log(&self, request: cluster::LogRequest) -> Result<cluster::LogReply, NodeError>;
    /// Metrics of every process of this node that responds.
    async fn metrics(&self) -> Vec<ProcessMetrics>;
}

/// The implementation for a running node.
#[derive(Clone)]
pub struct LiveNodeAdmin {
    /// Control calls to the other daemons.
    pub owners: Owners,
    pub reporter: Reporter,
    /// Name of this process.
    pub local_name: InstanceName,
    /// Metrics of this process.
    pub registry: Metrics,
    /// Counts processes whose metrics are missing.
    pub gather_failures: IntCounter,
}

impl std::fmt::Debug for LiveNodeAdmin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LiveNodeAdmin").field("local_name", &self.local_name).finish_non_exhaustive()
    }
}

#[tonic::async_trait]
impl NodeAdmin for LiveNodeAdmin {
    async fn connections(
        &self,
        request: gateway::ConnectionsRequest,
        deadline: Duration,
    ) -> NodeReplies<gateway::ConnectionsReply> {
        self.owners.connections(&request, deadline).await
    }

    async fn reports(&self, request: ReportRequest) -> NodeReplies<NodeReport> {
        self.owners.reports(&request, &self.reporter).await
    }

    async fn drain_node(&self, request: cluster::DrainRequest) -> Result<(), tonic::Status> {
        self.owners.drain_node(request).await
    }

    async fn login_reports(&self, request: worker::LoginsRequest) -> (Vec<worker::LoginsReply>, Vec<InstanceName>) {
        self.owners.login_reports(request).await
    }

    async fn kick(&self, request: worker::KickRequest) -> Result<(), NodeError> {
        Ok(self.owners.kick(request).await?)
    }

    async fn tags(&self, request: worker::TagsRequest) -> Result<Vec<worker::Tag>, NodeError> {
        Ok(self.owners.tags(request).await?)
    }

    async fn drop_tag(&self, channel: cluster::ChannelRef) -> Result<(), NodeError> {
        Ok(self.owners.drop_tag(channel).await?)
    }

    fn locks(&self) -> &dyn LockClient {
        &self.owners
    }

    async fn nodes(&self) -> Result<cluster::NodesReply, NodeError> {
        Ok(self.owners.nodes().await?)
    }

    async fn cluster_events(&self, limit: u32) -> Result<cluster::ClusterEventsReply, NodeError> {
        Ok(self.owners.cluster_events(limit).await?)
    }

    async fn remove_node(&self, address: String) -> Result<(), tonic::Status> {
        self.owners.remove_node(address).await
    }

    async fn raft_groups(&self) -> Result<cluster::StatusReply, NodeError> {
        Ok(self.owners.raft_groups().await?)
    }

    async fn raft_log(&self, request: cluster::LogRequest) -> Result<cluster::LogReply, NodeError> {
        Ok(self.owners.raft_log(request).await?)
    }

    async fn metrics(&self) -> Vec<ProcessMetrics> {
        let (mut pages, failures) = diagnostics::fetch_metrics(&self.owners.table(), self.local_name).await;
        self.gather_failures.inc_by(failures);
        pages.push((self.local_name, self.registry.gather()));
        pages.sort_by_key(|(instance, _)| *instance);
        pages
    }
}
