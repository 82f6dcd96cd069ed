//! Finds the cluster of a node with an empty data folder. One node creates the cluster, and all others join it.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use wk_config::HostPort;
use wk_os::clock::unix_ms;
use wk_os::file::{self, MODE_DEFAULT};
use wk_proto::peer::v1 as pb;
use wk_telemetry::{Damaged, OkOrReport as _, read_text_or_report};
use wk_types::{NodeId, features};

use crate::config::PeerConfig;
use crate::identity::Identity;
use crate::limits::{JOIN_RETRY_DELAY, RECONCILE_INTERVAL, WAIT_REPORT_INTERVAL};
use crate::links::PeerLinks;

/// File with a random number, used until the data folder has an identity. The cluster recognizes a node by this number
/// when it asks to join again.
const JOIN_NONCE_FILE: &str = "born";

/// A node cannot join its cluster.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The cluster refuses the node for a reason that does not go away by itself.
    #[error("node {node} was refused: {reason}")]
    Refused {
        node: NodeId,
        /// Reason that the cluster gives.
        reason: String,
    },
    /// The only seed is this node itself: `cluster.nodeId` is probably wrong.
    #[error("cluster.seed names only node {node}, which is this one: set cluster.nodeId to an unused id")]
    SeedIsSelf {
        /// This node.
        node: NodeId,
    },
    /// A name in `cluster.initNodes` has only now begun to resolve to this node. A new process uses it.
    #[error("the entry {0} of cluster.initNodes now leads to this node: it restarts with that address")]
    OwnAddressFound(HostPort),
    /// A file operation failed, or the system gave no random numbers.
    #[error("prepare the folder of the node")]
    Io(#[from] std::io::Error),
}

/// Result of [`find_cluster`].
#[derive(Debug)]
pub enum JoinOutcome {
    /// This node is a member of the cluster with this id.
    Joined(String),
    /// There is no cluster, and this node has to create it.
    Create,
    /// This node must ask again with this id.
    Assigned(NodeId),
}

/// Joins a node with an empty folder to its cluster, with the id of `links`. Retries until it is let in or refused,
/// because other nodes may start later. `on_wait` is called with the reason for waiting.
pub async fn find_cluster(
    links: &PeerLinks,
    peers: &PeerConfig,
    dir: &Path,
    slot_groups: u16,
    on_wait: impl Fn(String),
) -> Result<JoinOutcome, JoinError> {
    let node = links.node();
    let nonce = load_or_create_nonce(dir)?;
    let request = || pb::JoinRequest {
        node: node.0.into(),
        join_nonce: nonce,
        features: features::LEVEL_NEWEST,
        unix_ms: unix_ms(),
        slot_groups: slot_groups.into(),
        auto_id: peers.auto_id,
        ..pb::JoinRequest::default()
    };
    let mut last_reasons = String::new();
    let mut next_report_at = Instant::now();
    loop {
        let mut reasons = String::new();
        let mut are_all_empty = true;
        for other in peers.other_nodes(node) {
            let reason = match ask_leader(links, &other.addr.to_string(), request).await {
                Ok(pb::JoinReply { refusal, .. }) if !refusal.is_empty() => {
                    return Err(JoinError::Refused { node, reason: refusal });
                }
                Ok(pb::JoinReply { cluster, .. }) if !cluster.is_empty() => {
                    tracing::info!(cluster, %node, "this node has joined a cluster");
                    return Ok(JoinOutcome::Joined(cluster));
                }
                Ok(pb::JoinReply { assigned_id: id @ 1.., .. }) if peers.auto_id => match NodeId::try_from(id) {
                    Ok(id) => return Ok(JoinOutcome::Assigned(id)),
                    Err(err) => format!("{}: the assigned {err}", other.addr),
                },
                Ok(pb::JoinReply { empty: true, .. }) => {
                    reasons += &format!(" {}: has no cluster yet;", other.addr);
                    continue;
                }
                Ok(_) => format!("{}: is starting", other.addr),
                Err(reason) => reason,
            };
            are_all_empty = false;
            reasons += &format!(" {reason};");
        }
        // A node that does not answer may have the cluster.
        if are_all_empty && peers.is_founder(node) {
            tracing::info!("no node of cluster.initNodes has a cluster: this one creates it");
            return Ok(JoinOutcome::Create);
        }
        if reasons != last_reasons || Instant::now() >= next_report_at {
            if peers.server_addr.is_none()
                && let Some(file) = peers.config_file.clone()
                && let Ok(Some(address)) = spawn_blocking(move || file.cluster.own_addr()).await
            {
                return Err(JoinError::OwnAddressFound(address));
            }
            on_wait(format!("waits for other nodes to let it in:{reasons}"));
            (last_reasons, next_report_at) = (reasons, Instant::now() + WAIT_REPORT_INTERVAL);
        }
        sleep(JOIN_RETRY_DELAY).await;
    }
}

/// Asks the configured nodes whether the cluster has removed this node, until one of them knows.
pub async fn was_removed(links: &PeerLinks, peers: &PeerConfig, identity: &Identity) -> bool {
    let request = || pb::JoinRequest {
        former_id: identity.node.0.into(),
        former_cluster: identity.cluster_id.clone(),
        ..pb::JoinRequest::default()
    };
    while peers.other_nodes(identity.node).next().is_some() {
        for other in peers.other_nodes(identity.node) {
            let reply = ask_leader(links, &other.addr.to_string(), request).await.unwrap_or_default();
            // An older release refuses the question.
            if reply.removed || !reply.cluster.is_empty() || !reply.refusal.is_empty() {
                return reply.removed;
            }
        }
        sleep(RECONCILE_INTERVAL).await;
    }
    false
}

/// Asks one node, and then the leader that this node names. The error is an address with the reason for waiting.
pub async fn ask_leader(
    links: &PeerLinks,
    address: &str,
    request: impl Fn() -> pb::JoinRequest,
) -> Result<pb::JoinReply, String> {
    let reply = links.request_join(address, request()).await.map_err(|err| format!("{address}: {err}"))?;
    if reply.redirect.is_empty() {
        return Ok(reply);
    }
    match links.request_join(&reply.redirect, request()).await {
        // A leader that has lost its disk does not show that there is no cluster: the first node has one.
        Ok(second) if second.redirect.is_empty() && !second.empty => Ok(second),
        Ok(_) => Err(format!("{}: does not lead the cluster now", reply.redirect)),
        Err(err) => Err(format!("{}: {err}", reply.redirect)),
    }
}

/// Reads the random number of the data folder, or creates it.
fn load_or_create_nonce(dir: &Path) -> Result<u64, JoinError> {
    let path = dir.join(JOIN_NONCE_FILE);
    if let Some(text) = read_text_or_report(&path)
        && let Some(nonce) = text.trim().parse::<u64>().ok_or_report(Damaged::File, path.display())
    {
        return Ok(nonce);
    }
    fs::create_dir_all(dir)?;
    let mut random = [0; 8];
    getrandom::fill(&mut random).map_err(std::io::Error::other)?;
    let nonce = u64::from_le_bytes(random).max(1);
    file::replace(&path, MODE_DEFAULT, nonce.to_string())?;
    Ok(nonce)
}

const _: () = assert!(
    JOIN_RETRY_DELAY.as_millis() < Duration::from_secs(1).as_millis(),
    "nodes that start together find each other soon"
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_nonce_is_stable_per_folder() {
        let dir = tempfile::tempdir().unwrap();
        let first = load_or_create_nonce(&dir.path().join("cluster")).unwrap();
        assert_eq!(load_or_create_nonce(&dir.path().join("cluster")).unwrap(), first);
        assert!(first > 0);
        assert!(load_or_create_nonce(dir.path()).unwrap() != first);
    }
}
