//! Waits until the node group of this node knows whether it is a member.

use tokio::time::sleep;
use wk_cluster_peer::limits::WAIT_REPORT_INTERVAL;
use wk_cluster_state::cluster::ClusterState;
use wk_types::NodeId;

use super::OpenError;
use super::storage::find_removal;
use crate::config::Config;

const WAIT_REASON: &str =
    "waits for a snapshot of the data from the serving node: run `wkctl nodes` on that node to see why it is delayed";

/// A member returns at once. A new node waits without a time limit until the leader has sent it the state.
///
/// # Errors
/// The node was removed. Its log may show that only now, or the removal came before the snapshot.
pub(super) async fn wait_for_membership(
    config: &Config,
    cluster_state: &ClusterState,
    on_waiting: &impl Fn(String),
) -> Result<(), OpenError> {
    let mut removal = Box::pin(watch_removal(config));
    loop {
        // Cancel-safe: the second future is kept and polled again, and the others only wait.
        tokio::select! {
            biased;
            () = cluster_state.wait_for_member(config.node) => break,
            node = &mut removal => return Err(OpenError::NodeRemoved { node }),
            () = sleep(WAIT_REPORT_INTERVAL) => on_waiting(WAIT_REASON.to_owned()),
        }
    }
    if cluster_state.members().is_removed(config.node) {
        return Err(OpenError::NodeRemoved { node: config.node });
    }
    Ok(())
}

/// Asks at intervals, because the node may be removed while it waits.
async fn watch_removal(config: &Config) -> NodeId {
    loop {
        if let Some(node) = find_removal(config).await {
            return node;
        }
        sleep(WAIT_REPORT_INTERVAL).await;
    }
}
