//! Finds the cluster of a node with an empty data folder. One node creates the cluster, and all others join it.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use wk_base::clock::unix_ms;
use wk_base::file::{self, MODE_DEFAULT};
use wk_proto::peer::v1 as pb;
use wk_telemetry::{Damaged, OkOrReport as _, read_text_or_report};
use wk_types::{NodeId, features};

use super::PeerLinks;
use crate::config::Config;
use crate::limits::{JOIN_RETRY_DELAY, WAIT_REPORT_INTERVAL};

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
    /// A file operation failed, or the system gave no random numbers.
    #[error("prepare the folder of the node")]
    Io(#[from] std::io::Error),
}

/// Answers of all other nodes in one round of join requests.
#[derive(Debug, Default)]
struct JoinRound {
    /// Number of nodes that have no cluster yet.
    nodes_without_cluster: usize,
    /// Each address that was asked, with the reason why it has not let this node in.
    wait_reasons: String,
}

/// Joins a node with an empty folder to its cluster. Returns the id of the cluster. `None`: there is no cluster, and
/// this node has to create it. Retries until it is let in or refused, because other nodes may start later. `on_wait` is
/// called with the reason for waiting.
pub async fn find_cluster(
    links: &PeerLinks,
    config: &Config,
    on_wait: impl Fn(String),
) -> Result<Option<String>, JoinError> {
    let peer_config = &config.peers;
    let node = config.node;
    let nonce = load_or_create_nonce(&config.folder)?;
    // Only `cluster.initNodes` decides which node creates the cluster: the node with the lowest id, after all others
    // have answered that they have no cluster.
    let is_founder = peer_config.seeds.is_empty() && peer_config.init_nodes.iter().all(|other| other.id >= node.0);
    let (mut last_reasons, mut next_report_at) = (String::new(), Instant::now());
    loop {
        let mut round = JoinRound::default();
        for other in peer_config.other_nodes(node) {
            if let Some(cluster) = request_join(links, config, nonce, &other.addr.to_string(), &mut round).await? {
                tracing::info!(cluster, "this node has joined a cluster");
                return Ok(Some(cluster));
            }
        }
        if is_founder && round.nodes_without_cluster == peer_config.other_nodes(node).count() {
            tracing::info!("no node of cluster.initNodes has a cluster: this one creates it");
            return Ok(None);
        }
        if round.wait_reasons != last_reasons || Instant::now() >= next_report_at {
            on_wait(format!("waits for other nodes to let it in:{}", round.wait_reasons));
            (last_reasons, next_report_at) = (round.wait_reasons, Instant::now() + WAIT_REPORT_INTERVAL);
        }
        sleep(JOIN_RETRY_DELAY).await;
    }
}

/// Asks one node, and then the leader that this node names.
async fn request_join(
    links: &PeerLinks,
    config: &Config,
    nonce: u64,
    address: &str,
    round: &mut JoinRound,
) -> Result<Option<String>, JoinError> {
    let mut address = address.to_owned();
    for _ in 0..2 {
        let request = pb::JoinRequest {
            node: config.node.0.into(),
            born: nonce,
            features: features::LEVEL_NEWEST,
            unix_ms: unix_ms(),
            slot_groups: config.slot_groups.into(),
            ..pb::JoinRequest::default()
        };
        let reply = match links.request_join(&address, request).await {
            Ok(reply) => reply,
            Err(err) => return Ok(record_wait_reason(round, &address, &err.to_string())),
        };
        match reply {
            pb::JoinReply { refusal, .. } if !refusal.is_empty() => {
                return Err(JoinError::Refused { node: config.node, reason: refusal });
            }
            pb::JoinReply { cluster, .. } if !cluster.is_empty() => return Ok(Some(cluster)),
            pb::JoinReply { empty: true, .. } => {
                round.nodes_without_cluster += 1;
                return Ok(record_wait_reason(round, &address, "has no cluster yet"));
            }
            pb::JoinReply { ask: redirect, .. } if !redirect.is_empty() => address = redirect,
            _ => return Ok(record_wait_reason(round, &address, "is starting")),
        }
    }
    Ok(record_wait_reason(round, &address, "does not lead the cluster now"))
}

fn record_wait_reason(round: &mut JoinRound, address: &str, reason: &str) -> Option<String> {
    round.wait_reasons.push_str(&format!(" {address}: {reason};"));
    None
}

/// Reads the random number of the data folder, or creates it.
fn load_or_create_nonce(folder: &Path) -> Result<u64, JoinError> {
    let path = folder.join(JOIN_NONCE_FILE);
    if let Some(text) = read_text_or_report(&path)
        && let Some(nonce) = text.trim().parse::<u64>().ok_or_report(Damaged::File, path.display())
    {
        return Ok(nonce);
    }
    fs::create_dir_all(folder)?;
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
        let folder = tempfile::tempdir().unwrap();
        let first = load_or_create_nonce(&folder.path().join("cluster")).unwrap();
        assert_eq!(load_or_create_nonce(&folder.path().join("cluster")).unwrap(), first);
        assert!(first > 0 && load_or_create_nonce(folder.path()).unwrap() != first);
    }
}
