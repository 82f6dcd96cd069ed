//! Finds the cluster of a node with an empty data folder. One node creates the cluster, and all others join it.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use wk_proto::peer::v1 as pb;
use wk_rpc::clock::unix_ms;
use wk_types::{NodeId, features};

use super::Links;
use crate::config::Config;
use crate::files::replace;
use crate::limits::{FORM_AGAIN, OTHERS_EVERY};

/// File with a random number, used until the data folder has an identity. The cluster recognizes a node by this number when it asks to join again.
const BORN_FILE: &str = "born";

/// A node cannot join its cluster.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The cluster refuses the node for a reason that does not go away by itself.
    #[error("node {node} is not let in: {why}")]
    Refused {
        node: NodeId,
        /// Reason that the cluster gives.
        why: String,
    },
    /// The only seed is this node itself: `cluster.nodeId` is probably wrong.
    #[error("cluster.seed names only node {node}, which is this one: set cluster.nodeId to a number of its own")]
    Itself {
        /// This node.
        node: NodeId,
    },
    /// A file operation failed, or the system gave no random numbers.
    #[error("prepare the folder of the node")]
    Io(#[from] std::io::Error),
}

/// Answers of all other nodes in one round of join requests.
#[derive(Debug, Default)]
struct Round {
    /// Number of nodes that have no cluster yet.
    empty: usize,
    /// Each address that was asked, with the reason why it has not let this node in.
    whom: String,
}

/// Joins a node with an empty folder to its cluster. Returns the id of the cluster. `None`: there is no cluster, and this node has to create it.
/// Retries until it is let in or refused, because other nodes may start later. `waits` is called with the reason for waiting.
pub async fn find(links: &Links, config: &Config, waits: impl Fn(String)) -> Result<Option<String>, JoinError> {
    let peers = &config.peers;
    let node = config.node;
    let born = born(&config.folder)?;
    // Only `cluster.initNodes` decides which node creates the cluster: the node with the lowest id, after all others have answered that they have no
    // cluster.
    let first = peers.seeds.is_empty() && peers.list.iter().all(|other| other.id >= node.0);
    let (mut told, mut again) = (String::new(), Instant::now());
    loop {
        let mut round = Round::default();
        for other in peers.others(node) {
            if let Some(cluster) = ask(links, config, born, &other.addr.to_string(), &mut round).await? {
                tracing::info!(cluster, "this node was let into a cluster");
                return Ok(Some(cluster));
            }
        }
        if first && round.empty == peers.others(node).count() {
            tracing::info!("no node of cluster.initNodes has a cluster: this one makes it");
            return Ok(None);
        }
        if round.whom != told || Instant::now() >= again {
            waits(format!("waits for other nodes to let it in:{}", round.whom));
            (told, again) = (round.whom, Instant::now() + OTHERS_EVERY);
        }
        sleep(FORM_AGAIN).await;
    }
}

/// Asks one node, and then the leader that this node names.
async fn ask(links: &Links, config: &Config, born: u64, address: &str, round: &mut Round) -> Result<Option<String>, JoinError> {
    let mut address = address.to_owned();
    for _ in 0..2 {
        let request = pb::JoinRequest {
            node: config.node.0.into(),
            born,
            features: features::NEWEST,
            unix_ms: unix_ms(),
            slot_groups: config.slot_groups.into(),
            ..pb::JoinRequest::default()
        };
        let reply = match links.ask_to_join(&address, request).await {
            Ok(reply) => reply,
            Err(err) => return Ok(waits(round, &address, &err.to_string())),
        };
        match reply {
            pb::JoinReply { refusal, .. } if !refusal.is_empty() => return Err(JoinError::Refused { node: config.node, why: refusal }),
            pb::JoinReply { cluster, .. } if !cluster.is_empty() => return Ok(Some(cluster)),
            pb::JoinReply { empty: true, .. } => {
                round.empty += 1;
                return Ok(waits(round, &address, "has no cluster yet"));
            }
            pb::JoinReply { ask, .. } if !ask.is_empty() => address = ask,
            _ => return Ok(waits(round, &address, "is starting")),
        }
    }
    Ok(waits(round, &address, "does not lead the cluster now"))
}

fn waits(round: &mut Round, address: &str, why: &str) -> Option<String> {
    round.whom.push_str(&format!(" {address}: {why};"));
    None
}

/// Reads the random number of the data folder, or creates it.
fn born(folder: &Path) -> Result<u64, JoinError> {
    let path = folder.join(BORN_FILE);
    if let Some(born) = fs::read_to_string(&path).ok().and_then(|text| text.trim().parse().ok()) {
        return Ok(born);
    }
    fs::create_dir_all(folder)?;
    let mut random = [0; 8];
    getrandom::fill(&mut random).map_err(std::io::Error::other)?;
    let born = u64::from_le_bytes(random).max(1);
    replace(&path, &born.to_string())?;
    Ok(born)
}

const _: () = assert!(FORM_AGAIN.as_millis() < Duration::from_secs(1).as_millis(), "nodes that start together find each other soon");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_keeps_its_number() {
        let folder = tempfile::tempdir().unwrap();
        let first = born(&folder.path().join("cluster")).unwrap();
        assert_eq!(born(&folder.path().join("cluster")).unwrap(), first);
        assert!(first > 0 && born(folder.path()).unwrap() != first);
    }
}
