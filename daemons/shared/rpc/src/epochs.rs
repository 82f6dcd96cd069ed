//! Tracks which epochs (versions) of the node table this process has acknowledged.
//! A process acknowledges an epoch when it has done everything that this table requires for a move of buckets.
//!
//! A process has several *parts* (its links, its pools). It reports an epoch when all parts have acknowledged it. A process without parts
//! acknowledges every epoch at once.
//!
//! With several nodes, the table is merged from several tables, each with its own epochs. The epoch of this node's table is reported to the
//! supervisor only after the processes on other nodes have acknowledged it too. That makes the supervisor wait for processes that it does not know.
//! The epochs of the other nodes' tables are reported to the cluster daemon.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use wk_proto::cluster::v1::MetRequest;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::node::v1 as pb;
use wk_proto::node::v1::node_table_client::NodeTableClient;
use wk_types::{Incarnation, NodeId};

use crate::client::CLUSTER;
use crate::dial::dial;
use crate::limits::CONTROL_DEADLINE;
use crate::table::{Met, Table};

/// Pause before a failed report is repeated.
const REPORT_PAUSE: Duration = Duration::from_millis(20);

/// Acknowledged epochs of this process.
#[derive(Debug, Default)]
pub(crate) struct Epochs {
    state: Mutex<State>,
    wake: Notify,
}

#[derive(Debug, Default)]
struct State {
    parts: BTreeMap<u64, u64>,
    next: u64,
    /// Epochs of the source tables, by the epoch of the merged table. Entries older than the last acknowledged epoch are removed.
    made_of: BTreeMap<u64, Met>,
    /// Highest epoch that was reported to the supervisor.
    reported: u64,
    /// Epochs that were reported to the cluster daemon, and its incarnation at that time.
    told: (Incarnation, BTreeMap<NodeId, u64>),
    /// Number of connections to a supervisor. A report to an earlier supervisor does not count for the current one.
    servers: u64,
}

impl State {
    fn acked(&self) -> Option<u64> {
        self.parts.values().copied().min()
    }

    /// Returns the source epochs of the newest table that all parts have acknowledged.
    /// If there are no parts, that is `heard`, the newest table received.
    fn met(&mut self, heard: u64) -> Met {
        let acked = self.acked().unwrap_or(heard);
        let Some((&from, met)) = self.made_of.range(..=acked).next_back() else { return Met::default() };
        let met = met.clone();
        self.made_of = self.made_of.split_off(&from);
        met
    }
}

impl Epochs {
    /// Stores the source epochs of a merged table.
    pub(crate) fn made_of(&self, epoch: u64, met: Met) {
        self.state.lock().made_of.insert(epoch, met);
    }

    pub(crate) fn part(self: &Arc<Self>) -> Part {
        let mut state = self.state.lock();
        let id = state.next;
        state.next += 1;
        state.parts.insert(id, 0);
        Part { id, epochs: Arc::clone(self) }
    }

    pub(crate) fn acked(&self) -> Option<u64> {
        self.state.lock().acked()
    }

    /// Handles a new connection to a supervisor, which may not have the earlier reports.
    pub(crate) fn forget(&self) {
        let mut state = self.state.lock();
        state.reported = 0;
        state.servers += 1;
        drop(state);
        self.wake.notify_one();
    }
}

/// Part of a process, see [`crate::TableWatch::part`]. A dropped part no longer has to acknowledge anything.
#[derive(Debug)]
pub struct Part {
    id: u64,
    epochs: Arc<Epochs>,
}

impl Part {
    /// Acknowledges an epoch: this part has done everything that its table requires.
    pub fn ack_epoch(&self, epoch: u64) {
        let mut state = self.epochs.state.lock();
        let before = state.acked();
        if let Some(acked) = state.parts.get_mut(&self.id) {
            *acked = (*acked).max(epoch);
        }
        let changed = state.acked() != before;
        drop(state);
        if changed {
            self.epochs.wake.notify_one();
        }
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        self.epochs.state.lock().parts.remove(&self.id);
        self.epochs.wake.notify_one();
    }
}

/// Reports acknowledged epochs to the supervisor and the cluster daemon.
pub(crate) struct Reporter {
    pub(crate) node_sock: PathBuf,
    pub(crate) instance: String,
    pub(crate) incarnation: Incarnation,
    pub(crate) began_in: u64,
    pub(crate) epochs: Arc<Epochs>,
    pub(crate) table: watch::Receiver<Arc<Table>>,
}

/// Reports that must be sent now.
#[derive(Debug, Default)]
struct Due {
    /// Epoch for the supervisor.
    node: Option<u64>,
    /// Epochs for the cluster daemon, with its incarnation and socket.
    others: Option<(Incarnation, PathBuf, BTreeMap<NodeId, u64>)>,
}

impl Reporter {
    /// Sends reports until the sender of the table is dropped.
    pub(crate) async fn run(mut self) {
        loop {
            let table = Arc::clone(&self.table.borrow_and_update());
            let (due, servers) = self.due(&table);
            if due.node.is_none() && due.others.is_none() {
                tokio::select! {
                    () = self.epochs.wake.notified() => {}
                    changed = self.table.changed() => if changed.is_err() {
                        return;
                    },
                }
                continue;
            }
            if let Err(err) =
                tokio::time::timeout(CONTROL_DEADLINE, self.report(due, servers)).await.unwrap_or(Err("deadline passed".into()))
            {
                tracing::debug!(err, "epoch was not reported");
                tokio::time::sleep(REPORT_PAUSE).await;
            }
        }
    }

    fn due(&self, table: &Table) -> (Due, u64) {
        let mut state = self.epochs.state.lock();
        let met = state.met(table.epoch);
        let node = Some(met.node.min(table.met_elsewhere())).filter(|node| *node > state.reported);
        let cluster = table.instance(CLUSTER).filter(|row| row.dialable() && met.cluster > 0);
        let others = cluster.filter(|row| state.told != (row.incarnation, met.others.clone()));
        let others = others.map(|row| (row.incarnation, row.link_socket.clone(), met.others));
        (Due { node, others }, state.servers)
    }

    async fn report(&self, due: Due, servers: u64) -> Result<(), String> {
        if let Some(epoch) = due.node {
            let report = pb::EpochReport { instance: self.instance.clone(), incarnation: self.incarnation, epoch };
            let channel = dial(self.node_sock.clone()).await.map_err(|e| e.to_string())?;
            NodeTableClient::new(channel).report_epoch(report).await.map_err(|e| e.to_string())?;
            let mut state = self.epochs.state.lock();
            if state.servers == servers {
                state.reported = state.reported.max(epoch);
            }
        }
        if let Some((life, socket, met)) = due.others {
            let tables = met.iter().map(|(node, epoch)| (u32::from(node.0), *epoch)).collect();
            let (instance, losses) = (self.instance.clone(), Some(self.began_in));
            let request = MetRequest { instance, incarnation: self.incarnation, tables, losses };
            let channel = dial(socket).await.map_err(|e| e.to_string())?;
            NodesClient::new(channel).met(request).await.map_err(|e| e.to_string())?;
            self.epochs.state.lock().told = (life, met);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slowest_part_counts_and_one_that_left_does_not() {
        let epochs: Arc<Epochs> = Arc::default();
        assert_eq!(epochs.acked(), None);
        let (a, b) = (epochs.part(), epochs.part());
        a.ack_epoch(5);
        assert_eq!(epochs.acked(), Some(0));
        b.ack_epoch(4);
        b.ack_epoch(3);
        assert_eq!(epochs.acked(), Some(4), "never back");
        drop(b);
        assert_eq!(epochs.acked(), Some(5));
    }

    #[test]
    fn what_was_met_is_said_in_the_epochs_of_each_table() {
        let epochs: Arc<Epochs> = Arc::default();
        let part = epochs.part();
        let of = |node, other| Met { node, cluster: 1, others: BTreeMap::from([(NodeId(2), other)]) };
        epochs.made_of(5, of(4, 7));
        epochs.made_of(6, of(4, 8));
        epochs.made_of(9, of(5, 8));
        let met = || epochs.state.lock().met(9);
        assert_eq!(met(), Met::default(), "nothing yet");
        part.ack_epoch(8);
        assert_eq!(met(), of(4, 8));
        part.ack_epoch(9);
        assert_eq!((met(), epochs.state.lock().made_of.len()), (of(5, 8), 1));
        drop(part);
        assert_eq!(met(), of(5, 8), "a process without parts");
    }
}
