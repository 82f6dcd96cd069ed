//! Removes the stored data of endpoints that are no longer configured, and of events that no endpoint wants. To find them, the names of the endpoints
//! are saved in the cluster, in a row of the serving node. The next serving node replaces this row with its own.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::sleep;
use wk_business::config::Endpoint;
use wk_config::events::{DEFAULT_ENDPOINT, MSG_OFFLINE, USER_ONLINE_STATUS};
use wk_journal::Followers;
use wk_journal::spool::Spool;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_rpc::backoff::Backoff;
use wk_rpc::{CallError, ClusterData};
use wk_types::NodeId;

use super::notices::Me;
use super::{Parts, consumer, replay};

/// Events whose notices wait in a spool.
const NOTICES: [&str; 2] = [MSG_OFFLINE, USER_ONLINE_STATUS];

/// Interval at which the settings of the nodes are compared while they differ.
const COMPARE_EVERY: Duration = Duration::from_secs(10);

/// Saves the current endpoints, and removes the data of endpoints that are gone and of events that are not wanted. The removal waits while another
/// node has other webhook settings, because that node may serve again. Retries until it succeeds.
pub(super) async fn settle(Parts { cluster, followers, me, config, nodes, .. }: Parts) {
    let endpoints = config.endpoints;
    let names = endpoints.iter().map(|endpoint| endpoint.name.clone()).filter(|name| name != DEFAULT_ENDPOINT).collect();
    let unwanted = unwanted(&endpoints);
    let mut backoff = Backoff::default();
    loop {
        let agree = match &nodes {
            Some(nodes) => nodes.nodes().await.is_ok_and(|reply| reply.nodes.iter().all(has_our_settings)),
            None => true,
        };
        let done =
            if agree { forget_others(&cluster, &followers, me, &names, &unwanted).await } else { add_names(&cluster, me, &names).await };
        match done {
            Ok(()) if agree => return,
            Ok(()) => sleep(COMPARE_EVERY).await,
            Err(err) => {
                tracing::debug!(%err, "cannot delete the data of removed endpoints yet");
                sleep(backoff.pause()).await;
            }
        }
    }
}

/// Whether a node is known to have the webhook settings of the serving node. A node reports its settings together with its processes.
fn has_our_settings(node: &pb::NodeState) -> bool {
    let is_alone = node.address.is_empty();
    is_alone || !node.processes.is_empty() && !node.unlike.iter().any(|key| key.starts_with("webhook."))
}

/// Adds endpoints to the saved ones of this node, so that their data are found when they are removed.
async fn add_names(cluster: &ClusterData, me: Me, names: &BTreeSet<String>) -> Result<(), CallError> {
    let known = load(cluster, &[me.node]).await?.remove(&me.node).unwrap_or_default();
    if names.is_subset(&known) { Ok(()) } else { save(cluster, me.node, &(&known | names)).await }
}

/// Returns the spools that should be empty, by endpoint and event.
fn unwanted(endpoints: &[Endpoint]) -> Vec<(&str, &'static str)> {
    let has_default = endpoints.iter().any(|endpoint| endpoint.name == DEFAULT_ENDPOINT);
    let wants = |endpoint: &Endpoint, event| if event == MSG_OFFLINE { endpoint.offline } else { endpoint.online };
    let events = |endpoint| NOTICES.into_iter().filter(move |event| !wants(endpoint, *event)).map(|event| (endpoint.name.as_str(), event));
    let of_default = NOTICES.into_iter().filter(|_| !has_default).map(|event| (DEFAULT_ENDPOINT, event));
    endpoints.iter().flat_map(events).chain(of_default).collect()
}

async fn forget_others(
    cluster: &ClusterData,
    followers: &Followers,
    me: Me,
    names: &BTreeSet<String>,
    unwanted: &[(&str, &str)],
) -> Result<(), CallError> {
    let mut saved = load(cluster, &NodeId::all().collect::<Vec<_>>()).await?;
    let known: BTreeSet<String> = saved.values().flatten().cloned().collect();
    for name in known.difference(names) {
        followers.remove(&consumer(name)).await?;
        followers.remove(&replay(name)).await?;
        for event in NOTICES {
            Spool::new(cluster.clone(), name, event, me.node, me.incarnation).clear().await?;
        }
        tracing::info!(endpoint = name, "the endpoint is not configured any more: its waiting events are deleted");
    }
    for (endpoint, event) in unwanted {
        Spool::new(cluster.clone(), endpoint, event, me.node, me.incarnation).clear().await?;
    }
    if saved.remove(&me.node).unwrap_or_default() != *names {
        save(cluster, me.node, names).await?;
    }
    for node in saved.into_keys() {
        save(cluster, node, &BTreeSet::new()).await?;
    }
    Ok(())
}

fn key(node: NodeId) -> pb::RowKey {
    pb::RowKey { table: pb::Table::System.into(), id: format!("webhooks/{node}"), sub: 0 }
}

/// Reads the saved endpoints of those of these nodes that have a row.
async fn load(cluster: &ClusterData, nodes: &[NodeId]) -> Result<BTreeMap<NodeId, BTreeSet<String>>, CallError> {
    let answers = cluster.lookup(nodes.iter().map(|node| pb::Query { of: Some(pb::query::Of::Row(key(*node))) }).collect()).await?;
    let mut saved = BTreeMap::new();
    for (node, answer) in nodes.iter().zip(answers) {
        if let Some(error) = answer.error {
            return Err(error.into());
        }
        saved.extend(answer.value.map(|value| (*node, read(&value))));
    }
    Ok(saved)
}

async fn save(cluster: &ClusterData, node: NodeId, names: &BTreeSet<String>) -> Result<(), CallError> {
    let value = names.iter().map(String::as_str).collect::<Vec<_>>().join("\n").into_bytes();
    let change = if value.is_empty() { Change::Delete(key(node)) } else { Change::Put(pb::PutRow { key: Some(key(node)), value }) };
    cluster.propose(vec![pb::Command { routing_id: key(node).id, change: Some(change) }]).await.map(drop)
}

fn read(value: &[u8]) -> BTreeSet<String> {
    String::from_utf8_lossy(value).lines().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::webhook::tests::settings;

    #[test]
    fn what_nobody_wants_is_not_kept() {
        assert_eq!(unwanted(&[]), [("default", MSG_OFFLINE), ("default", USER_ONLINE_STATUS)]);
        let endpoints = [settings("default"), Endpoint { online: false, ..settings("a") }];
        assert_eq!(unwanted(&endpoints), [("a", USER_ONLINE_STATUS)]);
    }

    #[test]
    fn data_are_kept_for_a_node_with_other_or_unknown_settings() {
        let node = |processes, unlike: &str| pb::NodeState {
            address: "10.0.0.2:11110".into(),
            processes: vec![wk_proto::node::v1::Instance::default(); processes],
            unlike: vec![unlike.to_owned()],
            ..pb::NodeState::default()
        };
        assert!(has_our_settings(&node(1, "tokenAuthOn")) && has_our_settings(&pb::NodeState::default()));
        assert!(!has_our_settings(&node(1, "webhook.endpoints")) && !has_our_settings(&node(0, "tokenAuthOn")));
    }
}
