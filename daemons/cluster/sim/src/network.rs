//! Model of the connections between nodes, and between processes. Messages arrive in order, or their connection ends.

use std::collections::{BTreeMap, VecDeque};

use wk_cluster_peer::limits::PEER_TCP_USER_TIMEOUT;
use wk_rpc::limits::RECONNECT_DELAY_MAX;
use wk_types::NodeId;

use crate::process::Pid;
use crate::scenario::{Fault, Protection};
use crate::simulator::{Event, MS, Simulator, Time, micros};

#[derive(Default)]
pub(crate) struct Network {
    paths: BTreeMap<(NodeId, NodeId), Path>,
    /// Time of the first attempt to open each link that a slow node delays.
    pub(crate) first_dials: BTreeMap<(Pid, Pid), Time>,
    /// Arrival time of the last message between two processes.
    last_arrivals: BTreeMap<(Pid, Pid), Time>,
}

/// One direction between two nodes.
#[derive(Default)]
struct Path {
    /// Increases when the connection is closed.
    generation: u64,
    is_closed: bool,
    broken_since: Option<Time>,
    added_delay: Time,
    in_flight: VecDeque<Event>,
    /// Number of messages in flight that wait until the path works again.
    blocked: usize,
}

impl Network {
    fn path(&mut self, from: NodeId, to: NodeId) -> &mut Path {
        self.paths.entry((from, to)).or_default()
    }

    fn is_broken(&self, one: NodeId, other: NodeId) -> bool {
        let mut paths = [(one, other), (other, one)].into_iter().filter_map(|ends| self.paths.get(&ends));
        paths.any(|path| path.broken_since.is_some())
    }
}

impl Simulator {
    /// Sends a message to another node.
    pub(crate) fn send(&mut self, from: NodeId, to: NodeId, message: Event) {
        let delay = if self.rng.chance(5) { self.rng.in_range(2..30) * MS } else { self.rng.in_range(100..1_500) };
        let path = self.network.path(from, to);
        if !path.is_closed {
            path.in_flight.push_back(message);
            let delay = delay + path.added_delay;
            self.schedule_arrival(from, to, delay);
        }
    }

    /// Lets the oldest message of a path arrive.
    fn schedule_arrival(&mut self, from: NodeId, to: NodeId, delay: Time) {
        let generation = self.network.path(from, to).generation;
        self.schedule(to, delay, move |sim| {
            let path = sim.network.path(from, to);
            if path.generation != generation {
                return;
            }
            if path.broken_since.is_some() {
                path.blocked += 1;
            } else if let Some(message) = path.in_flight.pop_front() {
                message(sim);
            }
        });
    }

    /// Sends a message between two processes on any nodes. The process reads it some time after it has arrived at the
    /// node.
    pub(crate) fn send_to_process(&mut self, from: Pid, to: Pid, message: Event) {
        if from.node == to.node {
            self.deliver_local(from, to, message);
        } else if !self.is_either_down(from.node, to.node) {
            self.send(from.node, to.node, Box::new(move |sim| sim.deliver_local(from, to, message)));
        }
    }

    pub(crate) fn deliver_local(&mut self, from: Pid, to: Pid, message: Event) {
        // The reactor of a gateway sends to itself. Its stalls cause the late responses that login forwarding is for.
        let stall_percent = if self.scenario.disabled == Some(Protection::LoginForwarding) { 20 } else { 1 };
        let stalls = from == to && self.rng.chance(stall_percent);
        let arrival = self.now + if stalls { self.rng.in_range(60..300) * MS } else { self.local_delay() };
        let last = self.network.last_arrivals.entry((from, to)).or_default();
        *last = arrival.max(*last);
        let delay = *last - self.now;
        self.schedule(to.node, delay, message);
    }

    /// Whether the cluster daemons of two nodes could open a connection now.
    pub(crate) fn can_connect(&self, one: NodeId, other: NodeId) -> bool {
        !self.network.is_broken(one, other) && [one, other].iter().all(|id| self.nodes[id].daemon.is_some())
    }

    /// Whether one of two nodes knows that the other one is marked as down.
    fn is_either_down(&self, one: NodeId, other: NodeId) -> bool {
        self.nodes[&one].members.is_down(other) || self.nodes[&other].members.is_down(one)
    }

    /// Whether the processes of one node can connect to those of another.
    pub(crate) fn has_tunnel(&self, from: NodeId, to: NodeId) -> bool {
        self.can_call(from, to) && !self.has_fault(Fault::BrokenTunnels(from, to))
    }

    /// Whether the cluster daemons of two nodes answer each other's requests.
    pub(crate) fn can_call(&self, one: NodeId, other: NodeId) -> bool {
        let is_open = || self.network.paths.get(&(one, other)).is_none_or(|path| !path.is_closed);
        one == other || (is_open() && !self.network.is_broken(one, other) && !self.is_either_down(one, other))
    }

    /// Sets the faults of one direction. A connection survives a short loss of packets.
    pub(crate) fn set_path(&mut self, from: NodeId, to: NodeId, is_broken: bool, added_delay: Time) {
        let now = self.now;
        let path = self.network.path(from, to);
        path.added_delay = added_delay;
        if is_broken == path.broken_since.is_some() {
            return;
        }
        path.broken_since = is_broken.then_some(now);
        for _ in 0..std::mem::take(&mut path.blocked) {
            self.schedule_arrival(from, to, MS);
        }
        self.schedule(None, micros(PEER_TCP_USER_TIMEOUT), move |sim| {
            if sim.network.path(from, to).broken_since == Some(now) {
                sim.disconnect(from, to);
            }
        });
    }

    /// Closes the connection between two nodes. Everything in flight is lost.
    pub(crate) fn disconnect(&mut self, one: NodeId, other: NodeId) {
        if self.network.path(one, other).is_closed {
            return;
        }
        for (from, to) in [(one, other), (other, one)] {
            let path = self.network.path(from, to);
            (path.generation, path.is_closed, path.blocked) = (path.generation + 1, true, 0);
            path.in_flight.clear();
            self.close_streams(from, to);
        }
        self.reconnect(one, other);
    }

    fn reconnect(&mut self, one: NodeId, other: NodeId) {
        let delay = self.rng.in_range(50 * MS..micros(RECONNECT_DELAY_MAX));
        self.schedule(None, delay, move |sim| {
            if !sim.can_connect(one, other) {
                return sim.reconnect(one, other);
            }
            sim.network.path(one, other).is_closed = false;
            sim.network.path(other, one).is_closed = false;
        });
    }
}
