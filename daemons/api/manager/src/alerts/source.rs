//! Sources of the problems that alerts report.

use wk_business::node::owners::Owners;
use wk_rpc::table::startup_wait_reason;
use wk_types::NodeId;

use super::problems::{Problem, collect_problems, no_status, quorum_loss};
use crate::lang::Lang;
use crate::problems::state_cache::StateCache;

/// The part of the cluster that is checked.
pub enum ProblemSource {
    /// This is the serving node, and it checks all nodes. Followers report nothing, so that each problem is reported
    /// once.
    Serving(StateCache),
    /// Any node checks whether it has lost contact with the others, because no other node knows its state then.
    Isolated(Owners, NodeId),
}

impl std::fmt::Debug for ProblemSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProblemSource").finish_non_exhaustive()
    }
}

/// Result of one check.
pub(super) struct CheckResult {
    pub(super) problems: Vec<Problem>,
    /// The list is complete.
    pub(super) is_complete: bool,
}

impl ProblemSource {
    /// Checks once. `None`: the node is stopping, so processes end on purpose.
    pub(super) async fn check(&self, t: Lang) -> Option<CheckResult> {
        match self {
            Self::Serving(state_cache) => {
                let state = state_cache.refresh().await;
                let status = state.status.as_deref();
                let nodes = state.nodes.as_deref();
                if status.is_some_and(|status| status.overall == "stopping") {
                    return None;
                }
                let problems = collect_problems(t, state_cache.node(), status, nodes, &state.sample);
                // Until the cluster daemon has answered once, the problems of other nodes are unknown.
                Some(CheckResult { problems, is_complete: status.is_some() && nodes.is_some() })
            }
            Self::Isolated(owners, local_node) => Some(match owners.nodes().await {
                Ok(reply) => {
                    CheckResult { problems: Vec::from_iter(quorum_loss(t, *local_node, &reply)), is_complete: true }
                }
                Err(_) => {
                    let wait_reason = startup_wait_reason(&owners.table()).await;
                    CheckResult { problems: vec![no_status(t, *local_node, wait_reason)], is_complete: false }
                }
            }),
        }
    }
}
