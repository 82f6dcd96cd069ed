//! Removes the stored data of endpoints that are no longer configured, and of events that no endpoint wants. To find them, the names of the endpoints
//! are saved in the cluster, in a row of the serving node. The next serving node replaces this row with its own.

use std::collections::{BTreeMap, BTreeSet};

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
use super::{consumer, replay};

/// Events whose notices wait in a spool.
const NOTICES: [&str; 2] = [MSG_OFFLINE, USER_ONLINE_STATUS];

/// Removes the data of endpoints that are gone and of events that are not wanted, and saves the current endpoints. Retries until it succeeds.
pub(super) async fn settle(cluster: ClusterData, followers: Followers, me: Me, endpoints: Vec<Endpoint>) {
    let names = endpoints.iter().map(|endpoint| endpoint.name.clone()).filter(|name| name != DEFAULT_ENDPOINT).collect();
    let unwanted = unwanted(&endpoints);
    let mut backoff = Backoff::default();
    while let Err(err) = forget_others(&cluster, &followers, me, &names, &unwanted).await {
        tracing::debug!(%err, "cannot delete the data of removed endpoints yet");
        tokio::time::sleep(backoff.pause()).await;
    }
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
    let key = |node: NodeId| pb::RowKey { table: pb::Table::System.into(), id: format!("webhooks/{node}"), sub: 0 };
    let answers = cluster.lookup(NodeId::all().map(|node| pb::Query { of: Some(pb::query::Of::Row(key(node))) }).collect()).await?;
    let mut saved = BTreeMap::new();
    for (node, answer) in NodeId::all().zip(answers) {
        if let Some(error) = answer.error {
            return Err(error.into());
        }
        saved.extend(answer.value.map(|value| (node, read(&value))));
    }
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
    let command = |node, change| pb::Command { routing_id: key(node).id, change: Some(change) };
    if saved.remove(&me.node).unwrap_or_default() != *names {
        let value = names.iter().map(String::as_str).collect::<Vec<_>>().join("\n").into_bytes();
        cluster.propose(vec![command(me.node, Change::Put(pb::PutRow { key: Some(key(me.node)), value }))]).await?;
    }
    for node in saved.into_keys() {
        cluster.propose(vec![command(node, Change::Delete(key(node)))]).await?;
    }
    Ok(())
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
}
