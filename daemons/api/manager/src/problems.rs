//! Finds the problems of a node or cluster, for the pages, the alerts and `wkctl status`.
//!
//! [`state_cache`] reads the state from the [`Sources`]. The other modules turn it into problems, without I/O.

pub(crate) mod backup;
pub mod issues;
pub mod key;
pub mod node_problems;
pub(crate) mod other_nodes;
pub(crate) mod problem_list;
pub mod root_cause;
mod service;
pub(crate) mod shard_outages;
pub mod state_cache;
mod texts;
pub mod timeline;

use std::sync::Arc;

use wk_business::config::Config;
use wk_business::metrics::ApiMetrics;
use wk_business::node::admin::NodeAdmin;
use wk_business::plugins::PluginHost;
use wk_rpc::NodeTableWatch;

use crate::history::History;
use crate::supervisor_client::SupervisorConnection;

/// Parts of the api from which the state of the node is read.
#[derive(Clone)]
pub struct Sources {
    pub admin: Arc<dyn NodeAdmin>,
    pub config: Arc<Config>,
    pub node_table: NodeTableWatch,
    pub metrics: ApiMetrics,
    pub plugins: PluginHost,
    pub history: History,
    pub supervisor: SupervisorConnection,
}

impl std::fmt::Debug for Sources {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sources").finish_non_exhaustive()
    }
}
