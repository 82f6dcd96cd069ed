//! Reports the processes of this node to the other nodes, whose processes then connect to them.
//!
//! Each message has the whole state and is repeated. So a lost message or an ended process has no lasting effect.

use std::collections::HashMap;
use std::path::PathBuf;

use parking_lot::Mutex;
use tokio::sync::watch;
use wk_lifecycle::Home;
use wk_proto::cluster::v1::MetRequest;
use wk_proto::node::v1::{Instance, Table};
use wk_proto::peer::v1::State;
use wk_types::{Daemon, Incarnation, InstanceName, NodeId};

use crate::node::troubles::of_processes;

/// Processes of this node, with signals for changes here and on other nodes.
#[derive(Debug, Default)]
pub struct Processes {
    ours: Mutex<Ours>,
    /// Signals that the other nodes should get our state at once.
    told: watch::Sender<()>,
    /// Signals that another node has reported a change.
    heard: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct Ours {
    table: Option<Table>,
    /// State that was last written to the file for the other local daemons, see [`crate::home`]. `None`: none yet.
    noted: Option<Noted>,
    /// Gateways on other nodes to which this node delivers.
    gateways: HashMap<u32, Incarnation>,
    /// Last report of each process, by incarnation. It may arrive after the process has ended.
    met: HashMap<Incarnation, MetRequest>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Noted {
    /// This node serves, so no other node delivers to its gateway.
    serves: bool,
    /// How often the clients of this node were declared lost.
    losses: u64,
}

/// Whether a row is a gateway that may have clients.
pub(crate) fn is_gateway(row: &Instance) -> bool {
    row.incarnation != 0 && row.name.parse::<InstanceName>().is_ok_and(|name| name.daemon == Daemon::Gateway)
}

impl Ours {
    /// Incarnation of this node's gateway. A node has only one gateway.
    fn gateway(&self) -> Option<Incarnation> {
        let mut rows = self.table.iter().flat_map(|table| &table.instances);
        rows.find(|row| is_gateway(row) && row.pid != 0).map(|row| row.incarnation)
    }
}

impl Processes {
    /// Sets the table of processes of this node.
    pub fn show(&self, table: Table) {
        let mut ours = self.ours.lock();
        let has = |table: &Table, life: Incarnation| table.instances.iter().any(|row| row.incarnation == life);
        let Ours { table: before, met, .. } = &mut *ours;
        met.retain(|life, _| has(&table, *life) || !before.as_ref().is_some_and(|before| has(before, *life)));
        *before = Some(table);
        drop(ours);
        self.told.send_replace(());
    }

    /// Records the state that was just written to the file for the other local daemons. `us`: this node.
    pub fn go_by(&self, home: &Home, us: NodeId) {
        let noted = Some(Noted { serves: home.node == us.0, losses: home.losses.into() });
        if std::mem::replace(&mut self.ours.lock().noted, noted) != noted {
            self.told.send_replace(());
        }
    }

    /// Records which tables of other nodes a process has applied.
    pub fn meet(&self, mut said: MetRequest) {
        let mut ours = self.ours.lock();
        let before = ours.met.get(&said.incarnation).and_then(|before| before.losses);
        // UNTIL 0.4: a gateway of an earlier release does not report `losses`.
        said.losses = said.losses.or(before).or(ours.noted.map(|noted| noted.losses));
        ours.met.insert(said.incarnation, said);
        drop(ours);
        self.told.send_replace(());
    }

    /// Adds the processes of this node to its state.
    ///
    /// A gateway is listed only if it started after the clients of this node were last declared lost. An older gateway is about to end. Until then it
    /// must get no new messages: its clients will later fetch only messages after their newest one, so they would never get the messages that they
    /// missed.
    pub(super) fn of_us(&self, state: State) -> State {
        let ours = self.ours.lock();
        let (mut table, gateways) = (ours.table.clone(), ours.gateways.clone());
        let state = State { troubles: ours.table.as_ref().map(of_processes).unwrap_or_default(), ..state };
        let (Some(Noted { serves, losses }), Some(known)) = (ours.noted, &mut table) else {
            return State { table, gateways, begins: true, ..state };
        };
        // After a restart of this daemon the gateway has to report `losses` again. Until then it is unknown whether its clients were declared lost.
        let gateway = ours.gateway();
        let word = gateway.and_then(|life| ours.met.get(&life));
        let begins = !serves && gateway.is_some() && word.is_none();
        let counts = begins || serves || word.is_some_and(|said| said.losses == Some(losses));
        known.instances.retain(|row| counts || !is_gateway(row));
        let met = word.filter(|_| counts).map(|said| said.tables.clone()).unwrap_or_default();
        State { table, losses, met, begins, gateways, ..state }
    }

    /// Records the gateways on other nodes to which this node now delivers.
    pub fn deliver_to(&self, gateways: HashMap<u32, Incarnation>) {
        let before = std::mem::replace(&mut self.ours.lock().gateways, gateways.clone());
        if before != gateways {
            self.told.send_replace(());
        }
    }

    #[must_use]
    pub fn gateway(&self) -> Option<Incarnation> {
        self.ours.lock().gateway()
    }

    /// Link socket of a process on this node.
    pub(super) fn socket_of(&self, process: &str) -> Option<PathBuf> {
        let ours = self.ours.lock();
        let row = ours.table.as_ref()?.instances.iter().find(|row| row.name == process && !row.link_socket.is_empty())?;
        Some(PathBuf::from(&row.link_socket))
    }

    /// Signals that another node has reported a change.
    pub(super) fn ring(&self) {
        self.heard.send_replace(());
    }

    /// Signals when the other nodes should get our state at once.
    pub(super) fn told(&self) -> watch::Receiver<()> {
        self.told.subscribe()
    }

    /// Signals when another node has reported a change of its processes.
    #[must_use]
    pub fn heard(&self) -> watch::Receiver<()> {
        self.heard.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const US: NodeId = NodeId(2);

    /// Returns what this node reports about its gateway: how often its clients were declared lost, its incarnation if it is listed, and whether the
    /// report is still provisional.
    fn said(processes: &Processes) -> (u64, Option<u64>, bool) {
        let State { table, losses, begins, .. } = processes.of_us(State::default());
        let named = table.iter().flat_map(|table| &table.instances).find(|row| is_gateway(row));
        (losses, named.map(|row| row.incarnation), begins)
    }

    fn show(processes: &Processes, incarnation: u64) {
        let row = |name: &str, incarnation| Instance { name: name.into(), incarnation, pid: 5, ..Instance::default() };
        processes.show(Table { instances: vec![row("api@0", 5), row("gateway@0", incarnation)], ..Table::default() });
    }

    fn go_by(processes: &Processes, node: u16, losses: u32) {
        processes.go_by(&Home { node, losses, ..Home::default() }, US);
    }

    fn began(processes: &Processes, incarnation: u64, losses: Option<u64>) {
        processes.meet(MetRequest { instance: "gateway@0".into(), incarnation, losses, ..MetRequest::default() });
    }

    #[test]
    fn a_gateway_is_named_while_its_clients_count() {
        let processes = Processes::default();
        show(&processes, 7);
        assert_eq!(said(&processes), (0, Some(7), true), "nothing is known yet");
        go_by(&processes, 1, 3);
        assert_eq!(said(&processes), (3, Some(7), true), "the gateway may be older than this process");
        began(&processes, 7, Some(3));
        assert_eq!(said(&processes), (3, Some(7), false));
        go_by(&processes, 1, 4);
        assert_eq!(said(&processes), (4, None, false), "its clients are given up");
        began(&processes, 8, Some(4));
        show(&processes, 8);
        began(&processes, 7, Some(3));
        assert_eq!(said(&processes), (4, Some(8), false), "a late report of an ended gateway is ignored");
    }

    #[test]
    fn a_gateway_that_waits_while_its_node_hears_of_a_loss_is_named_when_it_begins() {
        let processes = Processes::default();
        go_by(&processes, 1, 0);
        show(&processes, 7);
        began(&processes, 7, Some(0));
        // The node was cut off, so its gateway has ended. The next gateway waits for a serving node. Only then does the log show that the clients
        // were declared lost.
        show(&processes, 8);
        go_by(&processes, 1, 1);
        began(&processes, 8, Some(1));
        assert_eq!(said(&processes), (1, Some(8), false));
    }

    #[test]
    fn the_node_that_serves_hides_nothing_and_an_earlier_gateway_counts_from_its_first_word_on() {
        let processes = Processes::default();
        show(&processes, 7);
        go_by(&processes, US.0, 0);
        assert_eq!(said(&processes), (0, Some(7), false));
        go_by(&processes, 1, 0);
        assert!(said(&processes).2, "now another node serves");
        began(&processes, 7, None);
        assert_eq!(said(&processes), (0, Some(7), false));
        go_by(&processes, 1, 1);
        began(&processes, 7, None);
        assert_eq!(said(&processes).1, None);
    }
}
