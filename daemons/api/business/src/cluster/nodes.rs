//! The members of the cluster, for `/cluster/nodes` and its variants.

use wk_proto::api::v1::{NodeReport, ReportRequest};
use wk_proto::cluster::v1::{NodeState, NodesReply, TroubleKind};
use wk_types::BUCKETS;

use super::{RaftGroups, Services};
use crate::config::Config;
use crate::dto::NodeListEntry;
use crate::error::{ApiError, internal_error};
use crate::infra::memory_budget;
use crate::varz::{START_TIME_METRIC, uptime};

/// `GET /cluster/nodes`. This node is first.
pub async fn list(services: Services<'_>) -> Result<Vec<NodeListEntry>, ApiError> {
    let Services { admin, config, .. } = services;
    let request = ReportRequest { metrics: vec![START_TIME_METRIC.into()], ..ReportRequest::default() };
    let (groups, members, reports) = tokio::join!(RaftGroups::fetch(admin), admin.nodes(), admin.reports(request));
    let group = groups?.config_group();
    let members = members.map_err(|err| internal_error("leader not found", &err))?;
    let mut entries = if members.nodes.len() > 1 {
        members.nodes.iter().map(|node| describe_member(&members, node, reports.get(node.id))).collect()
    } else {
        vec![describe_single_node(config)]
    };
    for entry in &mut entries {
        (entry.term, entry.config_version) = (Some(group.term), Some(group.applied));
        entry.uptime = reports.get(entry.id).map(uptime);
    }
    entries.sort_by_key(|entry| (entry.id != config.node.0, entry.id));
    Ok(entries)
}

/// `GET /cluster/simpleNodes`. It never fails: without the cluster daemon, it lists only this node.
pub async fn simple_list(services: Services<'_>) -> Vec<NodeListEntry> {
    let entries = list(services).await.unwrap_or_else(|_| {
        memory_budget::mark_truncated();
        vec![describe_single_node(services.config)]
    });
    entries.into_iter().map(|entry| NodeListEntry { term: None, uptime: None, config_version: None, ..entry }).collect()
}

/// Whether the answering node has lost contact with a member.
pub fn is_unreachable(members: &NodesReply, id: u32) -> bool {
    members.problems.iter().any(|problem| problem.node == id && problem.kind() == TroubleKind::Away)
}

fn describe_single_node(config: &Config) -> NodeListEntry {
    NodeListEntry {
        id: config.node.0,
        is_leader: 1,
        cluster_addr: config.monitoring.cluster_addr.clone(),
        api_server_addr: config.monitoring.api_url.clone(),
        online: 1,
        allow_vote: 1,
        slot_count: BUCKETS,
        slot_leader_count: BUCKETS,
        status: 3,
        status_format: "已加入",
        ..NodeListEntry::default()
    }
}

fn describe_member(members: &NodesReply, node: &NodeState, report: Option<&NodeReport>) -> NodeListEntry {
    let bucket_count =
        |shards: u32| u16::try_from(shards * u32::from(BUCKETS) / members.shards.max(1)).unwrap_or(BUCKETS);
    let (status, status_format) = if node.has_all_replicas { (3, "已加入") } else { (2, "加入中") };
    NodeListEntry {
        id: u16::try_from(node.id).unwrap_or(0),
        is_leader: (node.id == members.serving_node).into(),
        cluster_addr: node.address.clone(),
        api_server_addr: report.map(|report| report.api_url.clone()).unwrap_or_default(),
        online: (!is_unreachable(members, node.id)).into(),
        allow_vote: members.voters.contains(&node.id).into(),
        slot_count: bucket_count(node.replica_shards),
        slot_leader_count: bucket_count(node.home_shards),
        status,
        status_format,
        ..NodeListEntry::default()
    }
}
