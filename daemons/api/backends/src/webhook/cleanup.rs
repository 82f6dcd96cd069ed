//! Removes the stored data of endpoints that are no longer configured, and of events that no endpoint wants. To find
//! them, the names of the endpoints are saved in the cluster, in a row of the serving node. The next serving node
//! replaces this row with its own.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::sleep;
use wk_business::config::Endpoint;
use wk_config::events::{DEFAULT_ENDPOINT, MSG_OFFLINE, USER_ONLINE_STATUS};
use wk_journal::ConsumerRegistry;
use wk_journal::spool::Spool;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_rpc::limits::RECONNECT_BACKOFF;
use wk_rpc::{CallError, ClusterDataClient};
use wk_types::NodeId;

use super::notices::ProcessIdentity;
use super::{WebhookContext, consumer_name, replay_consumer_name};

/// Events whose notices wait in a spool.
const NOTICE_EVENTS: [&str; 2] = [MSG_OFFLINE, USER_ONLINE_STATUS];

/// Interval at which the settings of the nodes are compared while they differ.
const SETTINGS_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Saves the current endpoints, and removes the data of endpoints that are gone and of events that are not wanted. The
/// removal waits while another node has other webhook settings, because that node may serve again. Retries until it
/// succeeds.
pub(super) async fn run(WebhookContext { cluster, consumers, identity, config, owners, .. }: WebhookContext) {
    let endpoints = config.endpoints;
    let names =
        endpoints.iter().map(|endpoint| endpoint.name.clone()).filter(|name| name != DEFAULT_ENDPOINT).collect();
    let unwanted = unwanted_spools(&endpoints);
    let mut backoff = RECONNECT_BACKOFF;
    loop {
        let nodes_agree = match &owners {
            Some(owners) => owners.nodes().await.is_ok_and(|reply| reply.nodes.iter().all(has_same_webhook_settings)),
            None => true,
        };
        let result = if nodes_agree {
            purge_removed(&cluster, &consumers, identity, &names, &unwanted).await
        } else {
            register_endpoint_names(&cluster, identity, &names).await
        };
        match result {
            Ok(()) if nodes_agree => return,
            Ok(()) => sleep(SETTINGS_POLL_INTERVAL).await,
            Err(err) => {
                tracing::debug!(%err, "cannot delete the data of removed endpoints yet");
                sleep(backoff.next_delay()).await;
            }
        }
    }
}

/// Whether a node is known to have the webhook settings of the serving node. A node reports its settings together with
/// its processes.
fn has_same_webhook_settings(node: &pb::NodeState) -> bool {
    let is_single_node = node.address.is_empty();
    is_single_node || !node.processes.is_empty() && !node.differing_keys.iter().any(|key| key.starts_with("webhook."))
}

/// Adds endpoints to the saved ones of this node, so that their data are found when they are removed.
async fn register_endpoint_names(
    cluster: &ClusterDataClient,
    identity: ProcessIdentity,
    names: &BTreeSet<String>,
) -> Result<(), CallError> {
    let stored = load_endpoint_names(cluster, &[identity.node]).await?.remove(&identity.node).unwrap_or_default();
    if names.is_subset(&stored) {
        Ok(())
    } else {
        save_endpoint_names(cluster, identity.node, &(&stored | names)).await
    }
}

/// Returns the spools that should be empty, by endpoint and event.
fn unwanted_spools(endpoints: &[Endpoint]) -> Vec<(&str, &'static str)> {
    let mut spools = Vec::new();
    for endpoint in endpoints {
        for event in NOTICE_EVENTS {
            let is_wanted = if event == MSG_OFFLINE { endpoint.wants_offline } else { endpoint.wants_online_status };
            if !is_wanted {
                spools.push((endpoint.name.as_str(), event));
            }
        }
    }
    if !endpoints.iter().any(|endpoint| endpoint.name == DEFAULT_ENDPOINT) {
        spools.extend(NOTICE_EVENTS.map(|event| (DEFAULT_ENDPOINT, event)));
    }
    spools
}

async fn purge_removed(
    cluster: &ClusterDataClient,
    consumers: &ConsumerRegistry,
    identity: ProcessIdentity,
    names: &BTreeSet<String>,
    unwanted: &[(&str, &str)],
) -> Result<(), CallError> {
    let mut by_node = load_endpoint_names(cluster, &NodeId::all().collect::<Vec<_>>()).await?;
    let stored: BTreeSet<String> = by_node.values().flatten().cloned().collect();
    for name in stored.difference(names) {
        consumers.remove(&consumer_name(name)).await?;
        consumers.remove(&replay_consumer_name(name)).await?;
        for event in NOTICE_EVENTS {
            Spool::new(cluster.clone(), name, event, identity.node, identity.incarnation).clear().await?;
        }
        tracing::info!(endpoint = name, "the endpoint is not configured any more: its waiting events are deleted");
    }
    for (endpoint, event) in unwanted {
        Spool::new(cluster.clone(), endpoint, event, identity.node, identity.incarnation).clear().await?;
    }
    if by_node.remove(&identity.node).unwrap_or_default() != *names {
        save_endpoint_names(cluster, identity.node, names).await?;
    }
    for node in by_node.into_keys() {
        save_endpoint_names(cluster, node, &BTreeSet::new()).await?;
    }
    Ok(())
}

fn row_key(node: NodeId) -> pb::RowKey {
    pb::RowKey { table: pb::Table::System.into(), id: format!("webhooks/{node}"), sub: 0 }
}

/// Reads the saved endpoints of those of these nodes that have a row.
async fn load_endpoint_names(
    cluster: &ClusterDataClient,
    nodes: &[NodeId],
) -> Result<BTreeMap<NodeId, BTreeSet<String>>, CallError> {
    let responses = cluster
        .lookup(nodes.iter().map(|node| pb::Query { kind: Some(pb::query::Kind::Row(row_key(*node))) }).collect())
        .await?;
    let mut by_node = BTreeMap::new();
    for (node, response) in nodes.iter().zip(responses) {
        if let Some(error) = response.error {
            return Err(error.into());
        }
        by_node.extend(response.value.map(|value| (*node, decode_names(&value))));
    }
    Ok(by_node)
}

async fn save_endpoint_names(
    cluster: &ClusterDataClient,
    node: NodeId,
    names: &BTreeSet<String>,
) -> Result<(), CallError> {
    let value = names.iter().map(String::as_str).collect::<Vec<_>>().join("\n").into_bytes();
    let change = if value.is_empty() {
        Change::Delete(row_key(node))
    } else {
        Change::Put(pb::PutRow { key: Some(row_key(node)), value })
    };
    cluster.propose(vec![pb::Command { routing_id: row_key(node).id, change: Some(change) }]).await.map(drop)
}

fn decode_names(value: &[u8]) -> BTreeSet<String> {
    String::from_utf8_lossy(value).lines().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::webhook::tests::endpoint_config;

    #[test]
    fn lists_spools_of_unsubscribed_events() {
        assert_eq!(unwanted_spools(&[]), [("default", MSG_OFFLINE), ("default", USER_ONLINE_STATUS)]);
        let endpoints = [endpoint_config("default"), Endpoint { wants_online_status: false, ..endpoint_config("a") }];
        assert_eq!(unwanted_spools(&endpoints), [("a", USER_ONLINE_STATUS)]);
    }

    #[test]
    fn cleanup_waits_for_nodes_with_different_settings() {
        let node = |processes, differing_key: &str| pb::NodeState {
            address: "10.0.0.2:11110".into(),
            processes: vec![wk_proto::node::v1::Instance::default(); processes],
            differing_keys: vec![differing_key.to_owned()],
            ..pb::NodeState::default()
        };
        assert!(has_same_webhook_settings(&node(1, "tokenAuthOn")));
        assert!(has_same_webhook_settings(&pb::NodeState::default()));
        assert!(!has_same_webhook_settings(&node(1, "webhook.endpoints")));
        assert!(!has_same_webhook_settings(&node(0, "tokenAuthOn")));
    }
}
