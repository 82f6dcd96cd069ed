//! Waits until the node group of this node knows whether it is a member.

use tokio::time::sleep;
use wk_cluster_peer::limits::WAIT_REPORT_INTERVAL;
use wk_cluster_state::cluster::ClusterState;

use super::{OpenError, wait_for_removal};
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
    loop {
        // Cancel-safe: the question about a removal is asked again in each round, and the other futures only wait.
        tokio::select! {
            biased;
            () = cluster_state.wait_for_member(config.node) => break,
            node = Box::pin(wait_for_removal(config)) => return Err(OpenError::NodeRemoved { node }),
            () = sleep(WAIT_REPORT_INTERVAL) => on_waiting(WAIT_REASON.to_owned()),
        }
    }
    if cluster_state.members().is_removed(config.node) {
        return Err(OpenError::NodeRemoved { node: config.node });
    }
    Ok(())
}
