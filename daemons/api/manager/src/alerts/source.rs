//! Sources of the problems that alerts report.

use wk_business::node::owners::Owners;
use wk_types::NodeId;

use super::found::{Problem, found, without_majority};
use crate::pages::Pages;
use crate::pages::lang::Lang;

/// The part of the cluster that is checked.
pub enum Source {
    /// This is the serving node, and it checks all nodes. Nodes that only keep a copy report nothing, so that each problem is reported once.
    Serving(Box<Pages>),
    /// This node has lost contact with the others, and checks only itself. No other node knows its state.
    Lost(Owners, NodeId),
}

impl std::fmt::Debug for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Source").finish_non_exhaustive()
    }
}

/// Result of one check.
pub(super) struct Look {
    pub(super) found: Vec<Problem>,
    /// The list is complete.
    pub(super) whole: bool,
}

impl Source {
    /// Checks once. `None`: the node is stopping, so processes end on purpose.
    pub(super) async fn look(&self, t: Lang) -> Option<Look> {
        match self {
            Self::Serving(pages) => {
                let seen = pages.seen.watch(pages).await;
                let (status, nodes) = (seen.status.as_deref(), seen.nodes.as_deref());
                if status.is_some_and(|status| status.overall == "stopping") {
                    return None;
                }
                let found = found(t, pages.config.node, status, nodes, &seen.sample);
                // Until the cluster daemon has answered once, the problems of other nodes are unknown.
                Some(Look { found, whole: status.is_some() && nodes.is_some() })
            }
            Self::Lost(owners, us) => {
                let reply = owners.nodes().await.ok();
                let found = reply.iter().filter_map(|reply| without_majority(t, *us, reply)).collect();
                Some(Look { found, whole: reply.is_some() })
            }
        }
    }
}
