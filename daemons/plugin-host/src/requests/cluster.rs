//! Requests about nodes and their channels.

use serde::Deserialize;
use wk_proto::wkplugin as plugin_pb;

use super::RequestError;
use crate::host::Host;

/// Response of `/cluster/info`, which omits fields that are 0 or empty.
#[derive(Deserialize)]
struct ClusterInfo {
    nodes: Vec<Node>,
    slots: Vec<Slot>,
}

#[derive(Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[derive(Default)]
struct Node {
    id: u64,
    cluster_addr: String,
    api_server_addr: String,
    online: bool,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Slot {
    id: u32,
    leader: u64,
    term: u32,
    replicas: Vec<u64>,
}

pub(super) async fn config(host: &Host) -> Result<plugin_pb::ClusterConfig, RequestError> {
    let cluster_info: ClusterInfo = host.node_api().get("/cluster/info").await?;
    let mut config = plugin_pb::ClusterConfig {
        nodes: cluster_info.nodes.into_iter().map(node_to_proto).collect(),
        slots: cluster_info.slots.into_iter().map(slot_to_proto).collect(),
    };
    config.nodes.sort_unstable_by_key(|node| node.id);
    config.slots.sort_unstable_by_key(|slot| slot.id);
    Ok(config)
}

fn node_to_proto(node: Node) -> plugin_pb::Node {
    plugin_pb::Node {
        id: node.id,
        cluster_addr: node.cluster_addr,
        api_server_addr: node.api_server_addr,
        online: node.online,
    }
}

fn slot_to_proto(slot: Slot) -> plugin_pb::Slot {
    plugin_pb::Slot { id: slot.id, leader: slot.leader, term: slot.term, replicas: slot.replicas }
}

/// Returns the node on which each channel is. The response is always this node.
pub(super) fn channel_nodes(
    host: &Host,
    request: plugin_pb::ClusterChannelBelongNodeReq,
) -> Result<plugin_pb::ClusterChannelBelongNodeBatchResp, RequestError> {
    if request.channels.is_empty() {
        return Err(RequestError::new("channels is empty"));
    }
    if request.channels.iter().any(|channel| channel.channel_id.trim().is_empty()) {
        return Err(RequestError::new("channelId is empty"));
    }
    let local = plugin_pb::ClusterChannelBelongNodeResp { node_id: host.node().0.into(), channels: request.channels };
    Ok(plugin_pb::ClusterChannelBelongNodeBatchResp { cluster_channel_belong_node_resps: vec![local] })
}
