//! Model of the cluster daemons. They choose the home node, tell the other nodes about it, and drop ("give up") the sessions of unreachable nodes.

use std::collections::BTreeMap;

use wk_proto::cluster::v1 as cluster;
use wk_proto::node::v1 as pb;
use wk_types::{Daemon, Pool};

use super::Protection;
use super::process::{Pid, Process};
use super::world::{Act, Broken, MS, Time, World};

/// A node is lost when it was silent for this time.
const SILENCE: Time = 2_000 * MS;

const WORKERS: [Daemon; 2] = [Daemon::Worker(Pool::User), Daemon::Worker(Pool::Channel)];

/// State that the nodes have agreed on through raft.
#[derive(Debug, Clone, Default)]
pub(super) struct Agreed {
    /// Number of changes.
    entries: u64,
    home: u16,
    /// Increases each time the home node changes.
    turn: u64,
    /// For each node, how often the cluster has given up its clients.
    losses: BTreeMap<u16, u64>,
}

impl Agreed {
    fn losses(&self, node: u16) -> u64 {
        self.losses.get(&node).copied().unwrap_or(0)
    }

    /// Returns the current turn if `node` is the home node.
    fn turn_of(&self, node: u16) -> Option<u64> {
        (self.home == node).then_some(self.turn)
    }
}

/// Status report of a node.
#[derive(Clone)]
struct Said {
    table: pb::Table,
    serves: Option<u64>,
    losses: u64,
}

#[derive(Default)]
pub(super) struct Node {
    /// Increases with each start of the node.
    pub(super) life: u64,
    pub(super) running: bool,
    pub(super) hangs_until: Time,
    agreed: Agreed,
    /// Turn in which the workers of this node have begun.
    serves: Option<u64>,
    /// Value of `Agreed::losses` for this node when its gateway started.
    losses: u64,
    said: BTreeMap<u16, Said>,
    /// Number of log entries that this node has applied. It does not increase before `lags_until`.
    pub(super) copy: usize,
    pub(super) lags_until: Time,
    /// Answers that wait until this number of entries is applied.
    pub(super) answers: Vec<(usize, Act)>,
    pub(super) processes: BTreeMap<Daemon, Process>,
}

/// Model of the raft group that manages the nodes.
pub(super) struct Control {
    agreed: Agreed,
    /// Nodes that are silent, and since when. `None`: the clients of the node have already been given up.
    silent: BTreeMap<u16, Option<Time>>,
}

impl Default for Control {
    fn default() -> Self {
        Self { agreed: Agreed { entries: 1, home: 1, turn: 1, losses: BTreeMap::new() }, silent: BTreeMap::new() }
    }
}

impl Control {
    /// Returns the home node.
    pub(super) fn home(&self) -> u16 {
        self.agreed.home
    }
}

impl World {
    /// Starts a node. Its processes start when it learns which node is the home node.
    pub(super) fn boot(&mut self, id: u16) {
        let life = self.nodes.get(&id).map_or(1, |node| node.life + 1);
        self.nodes.insert(id, Node { life, running: true, ..Node::default() });
        if life == 1 {
            self.learn(id, self.control.agreed.clone());
        }
        self.say_state(id);
        self.at(id, 1, move |w| w.client_turn(id));
    }

    /// Kills a node without a warning, and restarts it later.
    pub(super) fn kill(&mut self, id: u16, back: Time) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.running = false;
        self.others(id).into_iter().for_each(|other| self.disconnect(id, other));
        self.at(0, back, move |w| w.boot(id));
    }

    /// Sends the status report of a node every 250 ms.
    fn say_state(&mut self, id: u16) {
        self.tell_state(id);
        self.at(id, 250 * MS, move |w| w.say_state(id));
    }

    fn tell_state(&mut self, id: u16) {
        let Some(node) = self.nodes.get(&id) else { return };
        let said = Said { table: node.table(id), serves: node.serves, losses: node.losses };
        let agreed = node.agreed.clone();
        let copy = node.copy;
        for other in self.others(id) {
            let (said, agreed) = (said.clone(), agreed.clone());
            let hear = move |w: &mut Self| {
                if let Some(node) = w.nodes.get_mut(&other) {
                    node.said.insert(id, said);
                }
                w.learn(other, agreed);
                w.publish(other);
                w.has_copy(other, copy);
            };
            self.send(id, other, Box::new(hear));
        }
    }

    /// One step of the raft group: gives up the clients of lost nodes, and replaces the home node if it is lost.
    pub(super) fn tick(&mut self) {
        let home = self.control.home();
        let works = |id: &u16| self.nodes.get(id).is_some_and(|node| node.running && node.hangs_until <= self.now);
        let is_heard = |id: &u16| works(id) && if *id == home { self.has_majority(home) } else { !works(&home) || !self.is_cut(*id, home) };
        let (heard, silent): (Vec<u16>, Vec<u16>) = self.nodes.keys().copied().partition(is_heard);
        self.control.silent.retain(|id, _| !heard.contains(id));
        let next = heard.iter().copied().find(|id| self.has_majority(*id));
        for id in silent {
            let since = self.control.silent.entry(id).or_insert(Some(self.now));
            if since.is_none_or(|since| since + SILENCE > self.now) || (id == home && next.is_none()) {
                continue;
            }
            *since = None;
            self.give_up(id);
            if let Some(next) = next.filter(|_| id == home) {
                self.serve(next);
            }
        }
        self.at(0, 20 * MS, |w| w.tick());
    }

    fn give_up(&mut self, id: u16) {
        *self.control.agreed.losses.entry(id).or_default() += 1;
        self.changed(format!("the others continue without the clients of node {id}"));
    }

    /// Makes `next` the home node.
    pub(super) fn serve(&mut self, next: u16) {
        (self.control.agreed.home, self.control.agreed.turn) = (next, self.control.agreed.turn + 1);
        self.changed(format!("node {next} serves"));
        self.rush();
    }

    fn changed(&mut self, what: String) {
        self.note(what);
        self.control.agreed.entries += 1;
        let (home, agreed) = (self.control.home(), self.control.agreed.clone());
        for id in self.others(home) {
            let agreed = agreed.clone();
            self.send(home, id, Box::new(move |w| w.learn(id, agreed)));
        }
        self.at(home, 100, move |w| w.learn(home, agreed));
    }

    /// Applies the agreed state at a node. Its workers run only if it is the home node, and its gateway restarts if its clients were given up.
    fn learn(&mut self, id: u16, agreed: Agreed) {
        let keeps_clients = self.without == Some(Protection::GivenUp);
        let life = self.number();
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.agreed.entries < agreed.entries) else { return };
        let begin = |node: &mut Node, daemon| drop(node.processes.insert(daemon, Process::new(Pid { node: id, daemon, life })));
        if !node.processes.contains_key(&Daemon::Gateway) || (node.losses != agreed.losses(id) && !keeps_clients) {
            begin(node, Daemon::Gateway);
        }
        node.losses = agreed.losses(id);
        if node.serves != agreed.turn_of(id) {
            node.serves = agreed.turn_of(id);
            WORKERS.iter().for_each(|daemon| drop(node.processes.remove(daemon)));
            if node.serves.is_some() {
                WORKERS.into_iter().for_each(|daemon| begin(node, daemon));
            }
        }
        node.agreed = agreed;
        self.publish(id);
        self.tell_state(id);
    }

    /// Publishes a table to the processes of a node. On the home node it lists every node whose clients were not given up.
    /// On other nodes it lists the home node.
    fn publish(&mut self, id: u16) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let Agreed { home, turn, .. } = node.agreed;
        let counts = |other: u16, said: &Said| match home == id {
            true => said.losses == node.agreed.losses(other),
            false => other == home && said.serves == Some(turn),
        };
        let homes = WORKERS.map(|daemon| cluster::Homes { daemon: daemon.to_string(), nodes: vec![home.into()] });
        let table = cluster::ClusterTable {
            epoch: turn + 1,
            pools: homes.into(),
            nodes: node.said.iter().filter(|(other, said)| counts(**other, said)).map(|(_, said)| said.table.clone()).collect(),
            met: u64::MAX,
        };
        let own = node.table(id);
        let pids: Vec<Pid> =
            node.processes.values_mut().filter_map(|process| process.publish(own.clone(), table.clone()).then_some(process.pid)).collect();
        for pid in pids {
            let takes = self.local();
            self.at(id, takes, move |w| w.take_table(pid));
        }
    }

    /// True when a node can reach more than half of all nodes, including itself.
    pub(super) fn has_majority(&self, id: u16) -> bool {
        let works = |id: &u16| self.nodes.get(id).is_some_and(|node| node.running && node.hangs_until <= self.now);
        works(&id) && self.others(id).iter().filter(|other| works(other) && !self.is_cut(id, **other)).count() + 1 > self.nodes.len() / 2
    }

    pub(super) fn others(&self, id: u16) -> Vec<u16> {
        self.nodes.keys().copied().filter(|other| *other != id).collect()
    }

    /// Checks that all nodes agree, and that no client waits.
    pub(super) fn check_end(&self) -> Result<(), Broken> {
        let entries = self.control.agreed.entries;
        let late: Vec<u16> = self.nodes.iter().filter(|(_, node)| node.agreed.entries < entries).map(|(id, _)| *id).collect();
        let waiting: usize = self.nodes.values().flat_map(|node| node.processes.values()).map(Process::waiting).sum();
        if late.is_empty() && waiting == 0 { Ok(()) } else { Err(Broken::Stuck(format!("late: {late:?}, {waiting} items wait"))) }
    }
}

impl Node {
    /// Returns the table of this node, as its supervisor publishes it.
    fn table(&self, id: u16) -> pb::Table {
        let row = |process: &Process| pb::Instance {
            name: format!("{}@0", process.pid.daemon),
            generation: 1,
            incarnation: process.pid.life,
            state: pb::State::Ready.into(),
            link_socket: "link".to_owned(),
            ..pb::Instance::default()
        };
        let pool = |daemon: Daemon| pb::PoolSlots { daemon: daemon.to_string(), slots: vec![0], ..pb::PoolSlots::default() };
        pb::Table {
            epoch: 1,
            node_id: id.into(),
            admitted: true,
            instances: self.processes.values().map(row).collect(),
            pools: WORKERS.map(pool).into(),
            ..pb::Table::default()
        }
    }
}
