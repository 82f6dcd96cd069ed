//! Asks all nodes in parallel, with a deadline, for the views of operators. A node that does not answer is named in the
//! result, and does not fail the request.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{join, join_all};
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::Channel;
use wk_os::clock::monotonic_us;
use wk_proto::api::v1::reports_client::ReportsClient;
use wk_proto::api::v1::{NodeReport, ReportRequest};
use wk_proto::gateway::v1::gateway_admin_client::GatewayAdminClient;
use wk_proto::gateway::v1::{ConnectionsReply, ConnectionsRequest};
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_types::{Daemon, NodeId, ProcessAddr};

use super::Owners;
use crate::limits::MANAGER_PAGE_DEADLINE;
use crate::node::report::Reporter;

/// Number of calls that measure the clock of another node. The fastest one counts.
const CLOCK_PROBES: usize = 3;

/// Result of a request to all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeReplies<T> {
    /// Those of this node are first.
    pub replies: Vec<(NodeId, T)>,
    /// Nodes with a running process that did not answer in time.
    pub unresponsive: BTreeSet<NodeId>,
    /// Other members that were not asked, because they or their process are down.
    pub down: BTreeSet<NodeId>,
}

impl<T> NodeReplies<T> {
    /// Returns the nodes whose data is missing or incomplete, in ascending order.
    pub fn missing(&self) -> Vec<u16> {
        self.unresponsive.union(&self.down).map(|node| node.0).collect()
    }

    pub fn get(&self, node: impl Into<u64>) -> Option<&T> {
        let node = node.into();
        self.replies.iter().find(|(id, _)| u64::from(id.0) == node).map(|(_, reply)| reply)
    }

    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.replies.iter().map(|(_, reply)| reply)
    }

    pub fn into_values(self) -> Vec<T> {
        self.replies.into_iter().map(|(_, reply)| reply).collect()
    }

    /// Keeps only the node that a request names. 0 means all nodes. Returns false if the node is unknown.
    pub fn select(&mut self, node_id: u64) -> bool {
        let is_selected = |node: &NodeId| node_id == 0 || node_id == u64::from(node.0);
        self.replies.retain(|(node, _)| is_selected(node));
        self.unresponsive.retain(is_selected);
        self.down.retain(is_selected);
        node_id == 0 || !self.replies.is_empty() || !self.missing().is_empty()
    }
}

impl Owners {
    /// Sends a request to every gateway.
    pub async fn connections(&self, request: &ConnectionsRequest, deadline: Duration) -> NodeReplies<ConnectionsReply> {
        let call = |_, grpc| async {
            let mut gateway = GatewayAdminClient::new(grpc).max_decoding_message_size(MESSAGE_BYTES_MAX);
            Ok(gateway.connections(request.clone()).await?.into_inner())
        };
        self.ask_all_nodes(Daemon::Gateway, deadline, call).await
    }

    /// Collects the reports of all nodes. The times of their traces are converted to the clock of this node.
    pub async fn reports(&self, request: &ReportRequest, local: &Reporter) -> NodeReplies<NodeReport> {
        let call = |address: ProcessAddr, grpc| async move {
            if address.is_local() {
                return Ok(local.report(request).await);
            }
            let mut api = ReportsClient::new(grpc).max_decoding_message_size(MESSAGE_BYTES_MAX);
            let mut report = api.get(request.clone()).await?.into_inner();
            if trace_times(&mut report).next().is_some() {
                let offset_us = measure_clock_offset(&mut api).await?;
                trace_times(&mut report).for_each(|at_us| *at_us = at_us.saturating_add_signed(offset_us));
            }
            Ok(report)
        };
        let mut reports = self.ask_all_nodes(Daemon::Api, MANAGER_PAGE_DEADLINE, call).await;
        reports.replies.dedup_by_key(|(node, _)| *node);
        let incomplete = reports.replies.iter().filter(|(_, report)| report.incomplete);
        reports.unresponsive.extend(incomplete.map(|(node, _)| *node));
        reports
    }

    /// Calls the processes of a daemon on all nodes.
    async fn ask_all_nodes<T, F>(
        &self,
        daemon: Daemon,
        deadline: Duration,
        call: impl Fn(ProcessAddr, Channel) -> F,
    ) -> NodeReplies<T>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let table = self.table.get();
        let calls = table.rows_on_all_nodes(daemon).filter(|(_, row)| row.is_dialable()).map(|(address, row)| {
            let node = if address.is_local() { table.node_id } else { address.node() };
            let call = Box::pin(call(address, self.grpc_channel_at(address, row)));
            let reply = timeout(deadline, self.while_listed(daemon, address, row.incarnation, call));
            async move { (node, reply.await) }
        });
        let (results, down) = join(join_all(calls), self.other_members(deadline)).await;
        let mut all = NodeReplies { replies: Vec::new(), unresponsive: BTreeSet::new(), down };
        for (node, result) in results {
            all.down.remove(&node);
            match result {
                Ok(Some(Ok(reply))) => all.replies.push((node, reply)),
                Ok(None) => all.down.extend([node]),
                Ok(Some(Err(_))) | Err(_) => all.unresponsive.extend([node]),
            }
        }
        all
    }

    /// Returns the other members, also those that are down and so not in the node table. If the cluster daemon does
    /// not answer, they are those of its last answer.
    async fn other_members(&self, deadline: Duration) -> BTreeSet<NodeId> {
        if let Ok(Ok(reply)) = timeout(deadline.min(MANAGER_PAGE_DEADLINE), self.nodes()).await {
            let others = reply.nodes.iter().filter(|node| node.id != reply.node);
            *self.other_members.lock() = others.filter_map(|node| node.id.try_into().ok().map(NodeId)).collect();
        }
        self.other_members.lock().clone()
    }
}

fn trace_times(report: &mut NodeReport) -> impl Iterator<Item = &mut u64> {
    let traces = report.processes.iter_mut().flat_map(|process| &mut process.trace);
    traces.flat_map(|trace| &mut trace.entries).map(|entry| &mut entry.at_us)
}

/// Returns how far the monotonic clock of this node is ahead of another node's. As in NTP, that node is assumed to read
/// its clock in the middle of a call, so the error is at most half a round trip. Unit: µs.
async fn measure_clock_offset(api: &mut ReportsClient<Channel>) -> Result<i64, Status> {
    let mut fastest = (u64::MAX, 0);
    for _ in 0..CLOCK_PROBES {
        let sent_us = monotonic_us();
        let remote_us = api.get(ReportRequest::default()).await?.into_inner().monotonic_us;
        let received_us = monotonic_us();
        fastest = fastest.min((received_us - sent_us, sent_us.midpoint(received_us).wrapping_sub(remote_us)));
    }
    Ok(fastest.1.cast_signed())
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use tonic::service::Routes;
    use tonic::{Request, Response};
    use wk_proto::api::v1::reports_server::{Reports, ReportsServer};
    use wk_rpc::{ServeOptions, dial_lazy, serve};

    use super::*;

    const DAY_US: i64 = 86_400_000_000;

    struct BootedOneDayEarlier;

    #[tonic::async_trait]
    impl Reports for BootedOneDayEarlier {
        async fn get(&self, _: Request<ReportRequest>) -> Result<Response<NodeReport>, Status> {
            Ok(Response::new(NodeReport { monotonic_us: monotonic_us() + DAY_US.unsigned_abs(), ..Default::default() }))
        }
    }

    #[tokio::test]
    async fn clock_offset_is_exact_within_half_a_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("api.sock");
        let routes = Routes::new(ReportsServer::new(BootedOneDayEarlier));
        tokio::spawn(serve(
            UnixListener::bind(&path).unwrap(),
            routes,
            ServeOptions::default(),
            std::future::pending(),
        ));
        let started_us = monotonic_us();
        let offset_us = measure_clock_offset(&mut ReportsClient::new(dial_lazy(&path))).await.unwrap();
        assert!(offset_us.abs_diff(-DAY_US) <= (monotonic_us() - started_us) / 2, "{offset_us}");
    }
}
