//! Detects a split: nodes in `cluster.initNodes` or `cluster.seed` that belong to another cluster.

use std::collections::BTreeMap;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::time::sleep;
use wk_cluster_peer::limits::{CLUSTER_PROBE_INTERVAL, FOREIGN_PEER_TTL};
use wk_cluster_peer::{PeerCluster, PeerConfig, PeerLinks};

/// Addresses at which another cluster has answered, each with the time of its last answer.
#[derive(Debug, Default)]
pub(crate) struct ForeignPeers(BTreeMap<String, Instant>);

impl ForeignPeers {
    /// Records a round of probes. A missing answer changes nothing, because that node may still have clients.
    pub(crate) fn record(&mut self, now: Instant, answers: BTreeMap<String, PeerCluster>) {
        for (address, cluster) in answers {
            match cluster {
                PeerCluster::Foreign => self.0.insert(address, now),
                PeerCluster::Same | PeerCluster::Empty => self.0.remove(&address),
                PeerCluster::Unknown => continue,
            };
        }
    }

    fn expire(&mut self, now: Instant) {
        self.0.retain(|_, answered_at| now.duration_since(*answered_at) < FOREIGN_PEER_TTL);
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.0.keys().cloned().collect()
    }
}

/// Keeps `found` up to date. Never returns.
pub(super) async fn watch(links: &PeerLinks, peers: &PeerConfig, found: &Mutex<ForeignPeers>) {
    let mut logged = Vec::new();
    loop {
        let answers = links.probe_clusters(peers).await;
        let addresses = {
            let mut found = found.lock();
            found.record(Instant::now(), answers);
            found.expire(Instant::now());
            found.addresses()
        };
        match addresses.as_slice() {
            unchanged if unchanged == logged => {}
            [] => tracing::info!("no configured node answers for another cluster any more"),
            _ => tracing::error!(?addresses, "configured nodes belong to another cluster: see `wkctl nodes`"),
        }
        logged = addresses;
        sleep(CLUSTER_PROBE_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn emptied_peer_is_cleared_at_once_and_a_silent_one_later() {
        let answers = |a, b| BTreeMap::from([("a:1".to_owned(), a), ("b:1".to_owned(), b)]);
        let start = Instant::now();
        let mut found = ForeignPeers::default();
        found.record(start, answers(PeerCluster::Foreign, PeerCluster::Foreign));
        found.record(start + CLUSTER_PROBE_INTERVAL, answers(PeerCluster::Empty, PeerCluster::Unknown));
        found.expire(start + CLUSTER_PROBE_INTERVAL);
        assert_eq!(found.addresses(), ["b:1"]);
        found.expire(start + FOREIGN_PEER_TTL);
        assert!(found.addresses().is_empty());
    }
}
