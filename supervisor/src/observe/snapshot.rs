//! Copy of the table's state for callers. The engine creates it, and other threads read it.

use std::sync::Arc;
use std::time::Instant;

use wk_proto::supervisor::v1 as pb;
use wk_types::InstanceName;

use crate::observe::load_meter::LoadReport;
use crate::process_table::timing::StartTiming;
use crate::process_table::{InstanceView, NodeState};

/// Data from which the control thread answers queries.
#[derive(Debug, Clone)]
pub struct Snapshot {
    pub taken_at: Instant,
    /// State of the whole node.
    pub node_state: NodeState,
    pub instances: Vec<InstanceView>,
    /// Status of the node, with all operations that run, wait or ended recently. Without the instances.
    pub node_status: pb::Snapshot,
    /// `demo.kill`: whether the demo pages may kill workers.
    pub allow_kill: bool,
    /// Instances that run with an old configuration.
    pub stale_instances: Vec<InstanceName>,
    /// Timing of the last starts, latest first.
    pub start_history: Arc<Vec<StartTiming>>,
    pub load: Arc<LoadReport>,
}

impl Snapshot {
    /// Snapshot before anything is known.
    pub(crate) fn empty() -> Self {
        Self {
            taken_at: Instant::now(),
            node_state: NodeState::Down,
            instances: Vec::new(),
            node_status: pb::Snapshot::default(),
            allow_kill: false,
            stale_instances: Vec::new(),
            start_history: Arc::default(),
            load: Arc::default(),
        }
    }
}
