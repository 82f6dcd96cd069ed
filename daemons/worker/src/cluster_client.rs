//! Calls to the cluster for changes of rows and for conversations. A trait, so that tests can simulate a cluster that
//! is slow, loses responses, or crashes.

use std::fmt::Debug;

use wk_proto::cluster::v1 as pb;
use wk_rpc::{CallError, ClusterDataClient};

/// Calls as in [`ClusterDataClient`].
pub trait ClusterClient: Clone + Debug + Send + Sync + 'static {
    /// See [`ClusterDataClient::feature_level`].
    fn feature_level(&self) -> u32;
    /// See [`ClusterDataClient::ready`].
    fn ready(&self) -> impl Future<Output = ()> + Send;
    /// See [`ClusterDataClient::propose`].
    fn propose(&self, commands: Vec<pb::Command>) -> impl Future<Output = Result<u64, CallError>> + Send;
    /// See [`ClusterDataClient::lookup`].
    fn lookup(&self, queries: Vec<pb::Query>) -> impl Future<Output = Result<Vec<pb::QueryResult>, CallError>> + Send;
    /// Reads one page of a list, see [`ClusterDataClient::call`].
    fn scan(&self, request: pb::ScanRequest) -> impl Future<Output = Result<pb::ScanReply, CallError>> + Send;
    /// See [`ClusterDataClient::pending_updates`].
    fn pending_updates(
        &self,
        buckets: Vec<u32>,
    ) -> impl Future<Output = Result<pb::PendingUpdatesReply, CallError>> + Send;
    /// See [`ClusterDataClient::list_channels`].
    fn list_channels(
        &self,
        request: pb::ChannelsRequest,
    ) -> impl Future<Output = Result<pb::ChannelsReply, CallError>> + Send;
}

impl ClusterClient for ClusterDataClient {
    fn feature_level(&self) -> u32 {
        Self::feature_level(self)
    }

    fn ready(&self) -> impl Future<Output = ()> + Send {
        Self::ready(self)
    }

    fn propose(&self, commands: Vec<pb::Command>) -> impl Future<Output = Result<u64, CallError>> + Send {
        Self::propose(self, commands)
    }

    fn lookup(&self, queries: Vec<pb::Query>) -> impl Future<Output = Result<Vec<pb::QueryResult>, CallError>> + Send {
        Self::lookup(self, queries)
    }

    fn scan(&self, request: pb::ScanRequest) -> impl Future<Output = Result<pb::ScanReply, CallError>> + Send {
        self.call(request)
    }

    fn pending_updates(
        &self,
        buckets: Vec<u32>,
    ) -> impl Future<Output = Result<pb::PendingUpdatesReply, CallError>> + Send {
        self.call(pb::PendingUpdatesRequest { buckets })
    }

    fn list_channels(
        &self,
        request: pb::ChannelsRequest,
    ) -> impl Future<Output = Result<pb::ChannelsReply, CallError>> + Send {
        self.call(request)
    }
}
