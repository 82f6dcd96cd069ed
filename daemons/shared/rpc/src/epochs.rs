//! Tracks which epochs (versions) of the node table this process has acknowledged.
//! A process acknowledges an epoch when it has done everything that this table requires for a move of buckets.
//!
//! A process has several *ackers* (its links, its pools). It reports an epoch when all ackers have acknowledged it. A
//! process without ackers acknowledges every epoch at once.
//!
//! With several nodes, the table is merged from several tables, each with its own epochs. The epoch of this node's
//! table is reported to the supervisor only after the processes on other nodes have acknowledged it too. That makes the
//! supervisor wait for processes that it does not know. The epochs of the other nodes' tables and of
//! the cluster's table are reported to the cluster daemon.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tonic::transport::Channel;
use wk_proto::cluster::v1::AppliedTablesRequest;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::node::v1 as pb;
use wk_proto::node::v1::node_table_client::NodeTableClient;
use wk_types::Incarnation;
use wk_types::features::LEVEL_NEWEST;

use crate::dial::dial;
use crate::limits::CONTROL_DEADLINE;
use crate::table::{InstanceRow, SourceEpochs, Table};

/// Delay before a failed report is repeated.
const REPORT_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Acknowledged epochs of this process.
#[derive(Debug, Default)]
pub(crate) struct EpochTracker {
    state: Mutex<State>,
    wake: Notify,
}

#[derive(Debug, Default)]
struct State {
    epoch_by_acker: BTreeMap<u64, u64>,
    next_acker_id: u64,
    /// Epochs of the source tables, by the epoch of the merged table. Entries older than the last acknowledged epoch
    /// are removed.
    source_epochs: BTreeMap<u64, SourceEpochs>,
    /// Highest epoch that was reported to the supervisor.
    reported_to_supervisor: u64,
    /// Last report to the cluster daemon, and its incarnation at that time.
    reported_to_cluster: (Incarnation, AppliedTablesRequest),
    /// See [`crate::NodeTableWatch::report_working`]. `None`: the process stands by.
    session_losses: Option<u64>,
    /// Number of connections to a supervisor. A report to an earlier supervisor does not count for the current one.
    connect_count: u64,
}

impl State {
    fn acked_epoch(&self) -> Option<u64> {
        self.epoch_by_acker.values().copied().min()
    }

    /// Returns the source epochs of the newest table that all ackers have acknowledged.
    /// If there are no ackers, that is the newest table received.
    fn acked_sources(&mut self, latest_epoch: u64) -> SourceEpochs {
        let acked = self.acked_epoch().unwrap_or(latest_epoch);
        let Some((&epoch, sources)) = self.source_epochs.range(..=acked).next_back() else {
            return SourceEpochs::default();
        };
        let sources = sources.clone();
        self.source_epochs = self.source_epochs.split_off(&epoch);
        sources
    }
}

impl EpochTracker {
    /// Stores the source epochs of a merged table.
    pub(crate) fn record(&self, epoch: u64, sources: SourceEpochs) {
        self.state.lock().source_epochs.insert(epoch, sources);
    }

    pub(crate) fn set_session_losses(&self, session_losses: u64) {
        self.state.lock().session_losses = Some(session_losses);
        self.wake.notify_one();
    }

    pub(crate) fn new_acker(self: &Arc<Self>) -> EpochAcker {
        let mut state = self.state.lock();
        let id = state.next_acker_id;
        state.next_acker_id += 1;
        state.epoch_by_acker.insert(id, 0);
        EpochAcker { id, epochs: Arc::clone(self) }
    }

    pub(crate) fn acked_epoch(&self) -> Option<u64> {
        self.state.lock().acked_epoch()
    }

    /// Handles a new connection to a supervisor, which may not have the earlier reports.
    pub(crate) fn on_reconnect(&self) {
        let mut state = self.state.lock();
        state.reported_to_supervisor = 0;
        state.connect_count += 1;
        drop(state);
        self.wake.notify_one();
    }
}

/// Handle with which a component acknowledges epochs, see [`crate::NodeTableWatch::epoch_acker`]. A dropped acker no
/// longer has to acknowledge anything.
#[derive(Debug)]
pub struct EpochAcker {
    id: u64,
    epochs: Arc<EpochTracker>,
}

impl EpochAcker {
    /// Acknowledges an epoch: this component has done everything that its table requires.
    pub fn ack_epoch(&self, epoch: u64) {
        let mut state = self.epochs.state.lock();
        let before = state.acked_epoch();
        if let Some(acked) = state.epoch_by_acker.get_mut(&self.id) {
            *acked = (*acked).max(epoch);
        }
        let changed = state.acked_epoch() != before;
        drop(state);
        if changed {
            self.epochs.wake.notify_one();
        }
    }
}

impl Drop for EpochAcker {
    fn drop(&mut self) {
        self.epochs.state.lock().epoch_by_acker.remove(&self.id);
        self.epochs.wake.notify_one();
    }
}

/// Reports acknowledged epochs to the supervisor and the cluster daemon.
pub(crate) struct EpochReporter {
    pub(crate) node_sock: PathBuf,
    pub(crate) instance: String,
    pub(crate) incarnation: Incarnation,
    /// Row of the cluster daemon. It is known before the first merged table, which may wait for the report.
    pub(crate) cluster_row: watch::Receiver<Option<InstanceRow>>,
    pub(crate) is_single_node: bool,
    pub(crate) epochs: Arc<EpochTracker>,
    pub(crate) table: watch::Receiver<Arc<Table>>,
}

/// Reports that must be sent now.
#[derive(Debug, Default)]
struct DueReports {
    /// Epoch for the supervisor.
    to_supervisor: Option<u64>,
    /// Report for the cluster daemon, with its row.
    to_cluster: Option<(InstanceRow, AppliedTablesRequest)>,
}

impl EpochReporter {
    /// Sends reports until the sender of the table is dropped.
    pub(crate) async fn run(mut self) {
        let mut cluster_channel = None;
        loop {
            let table = Arc::clone(&self.table.borrow_and_update());
            let cluster_row = self.cluster_row.borrow_and_update().clone();
            let cluster_row = if self.is_single_node { None } else { cluster_row };
            let (due, connect_count) = self.due_reports(&table, cluster_row);
            if due.to_supervisor.is_none() && due.to_cluster.is_none() {
                tokio::select! {
                    () = self.epochs.wake.notified() => {}
                    Ok(()) = self.cluster_row.changed() => {}
                    changed = self.table.changed() => if changed.is_err() {
                        return;
                    },
                }
                continue;
            }
            if let Err(err) =
                tokio::time::timeout(CONTROL_DEADLINE, self.report(due, connect_count, &mut cluster_channel))
                    .await
                    .unwrap_or(Err("deadline passed".into()))
            {
                tracing::debug!(err, "epoch was not reported");
                tokio::time::sleep(REPORT_RETRY_DELAY).await;
            }
        }
    }

    fn due_reports(&self, table: &Table, cluster_row: Option<InstanceRow>) -> (DueReports, u64) {
        let mut state = self.epochs.state.lock();
        let sources = state.acked_sources(table.epoch);
        let to_supervisor =
            Some(sources.local.min(table.remote_acked_epoch())).filter(|epoch| *epoch > state.reported_to_supervisor);
        let report = AppliedTablesRequest {
            instance: self.instance.clone(),
            incarnation: self.incarnation,
            tables: sources.remote.iter().map(|(node_id, epoch)| (u32::from(node_id.0), *epoch)).collect(),
            session_losses: state.session_losses,
            epoch: sources.cluster,
            features: LEVEL_NEWEST,
        };
        let (incarnation, previous) = &state.reported_to_cluster;
        let to_cluster =
            cluster_row.filter(|row| row.incarnation != *incarnation || report != *previous).map(|row| (row, report));
        (DueReports { to_supervisor, to_cluster }, state.connect_count)
    }

    /// `cluster_channel`: channel of the last successful report, with the incarnation of the cluster daemon. It is
    /// reused, because messages wait for the reports during a move between nodes.
    async fn report(
        &self,
        due_reports: DueReports,
        connect_count: u64,
        cluster_channel: &mut Option<(Incarnation, Channel)>,
    ) -> Result<(), String> {
        if let Some(epoch) = due_reports.to_supervisor {
            let report = pb::EpochReport { instance: self.instance.clone(), incarnation: self.incarnation, epoch };
            let channel = dial(self.node_sock.clone()).await.map_err(|e| e.to_string())?;
            NodeTableClient::new(channel).report_epoch(report).await.map_err(|e| e.to_string())?;
            let mut state = self.epochs.state.lock();
            if state.connect_count == connect_count {
                state.reported_to_supervisor = state.reported_to_supervisor.max(epoch);
            }
        }
        if let Some((row, report)) = due_reports.to_cluster {
            let channel = match cluster_channel.take() {
                Some((incarnation, channel)) if incarnation == row.incarnation => channel,
                _ => dial(row.link_socket).await.map_err(|e| e.to_string())?,
            };
            NodesClient::new(channel.clone()).met(report.clone()).await.map_err(|e| e.to_string())?;
            *cluster_channel = Some((row.incarnation, channel));
            self.epochs.state.lock().reported_to_cluster = (row.incarnation, report);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use wk_types::NodeId;

    use super::*;

    #[test]
    fn acked_epoch_is_the_minimum_of_live_ackers() {
        let epochs: Arc<EpochTracker> = Arc::default();
        assert_eq!(epochs.acked_epoch(), None);
        let a = epochs.new_acker();
        let b = epochs.new_acker();
        a.ack_epoch(5);
        assert_eq!(epochs.acked_epoch(), Some(0));
        b.ack_epoch(4);
        b.ack_epoch(3);
        assert_eq!(epochs.acked_epoch(), Some(4), "the acked epoch never decreases");
        drop(b);
        assert_eq!(epochs.acked_epoch(), Some(5));
    }

    #[test]
    fn acked_epoch_maps_to_source_epochs() {
        let epochs: Arc<EpochTracker> = Arc::default();
        let acker = epochs.new_acker();
        let source_epochs =
            |local, other| SourceEpochs { local, cluster: 1, remote: BTreeMap::from([(NodeId(2), other)]) };
        epochs.record(5, source_epochs(4, 7));
        epochs.record(6, source_epochs(4, 8));
        epochs.record(9, source_epochs(5, 8));
        let sources = || epochs.state.lock().acked_sources(9);
        assert_eq!(sources(), SourceEpochs::default(), "nothing yet");
        acker.ack_epoch(8);
        assert_eq!(sources(), source_epochs(4, 8));
        acker.ack_epoch(9);
        assert_eq!((sources(), epochs.state.lock().source_epochs.len()), (source_epochs(5, 8), 1));
        drop(acker);
        assert_eq!(sources(), source_epochs(5, 8), "the epochs stay after the last acker is dropped");
    }
}
