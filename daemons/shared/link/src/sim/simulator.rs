//! Clock, random numbers, network and faults of a run.

use std::collections::{BTreeMap, BTreeSet};

use wk_types::Daemon;

use super::Protection;
use super::cluster::{ControlGroup, Node};
use super::message_log::MessageLog;
use super::process::{Pid, Process};

/// Unit: µs.
pub(super) type Time = u64;
pub(super) const MS: Time = 1_000;

/// An action that happens later.
pub(super) type Action = Box<dyn FnOnce(&mut Simulator)>;

/// A connection that waits for a response is closed after this time without data.
const CONNECTION_TIMEOUT: Time = 1_500 * MS;
const NODES: u16 = 3;
/// Clients send during this time.
pub(super) const LOAD_DURATION: Time = 5_500 * MS;
/// Time after the load in which everything must finish.
const RECOVERY_DURATION: Time = 20_000 * MS;

/// Random numbers that depend only on the seed.
#[derive(Debug)]
pub(super) struct Rng(u64);

impl Rng {
    pub(super) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let x = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    }

    pub(super) fn in_range(&mut self, range: std::ops::Range<u64>) -> u64 {
        range.start + self.next_u64() % (range.end - range.start)
    }

    /// True with this probability in percent.
    pub(super) fn chance(&mut self, percent: u64) -> bool {
        self.next_u64() % 100 < percent
    }

    pub(super) fn choose<T: Copy>(&mut self, choices: &[T]) -> Option<T> {
        (!choices.is_empty()).then(|| choices[usize::try_from(self.next_u64()).unwrap_or(0) % choices.len()])
    }
}

/// A violated guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Violation {
    /// A write of an earlier owner comes after a takeover.
    TwoOwners(String),
    /// A read on this node has not seen an acknowledged message.
    StaleRead(u16, u64),
    /// An acknowledged message is not in the log, or has reached no receiver.
    Lost(u64),
    /// Messages of one client are in the wrong order.
    Reordered(u64, u64),
    /// Clients of this node have missed a message and do not know it.
    Missed(u16),
    /// A client is logged in but cannot send.
    CannotSend(String),
    /// A move does not end, or a client waits forever.
    Stuck(String),
}

/// One direction between two nodes.
#[derive(Default)]
struct NetworkPath {
    /// Increases when the connection is closed. Messages in flight are then lost.
    generation: u64,
    is_partitioned: bool,
    /// True when the connection was closed during a network cut. It stays closed until the cut ends.
    is_closed: bool,
    /// Arrival time of the last message, because messages cannot overtake each other.
    last_arrival: Time,
    /// Actions that wait for the end of the cut.
    blocked: Vec<Action>,
}

struct ScheduledAction {
    node: u16,
    incarnation: u64,
    action: Action,
}

pub(super) struct Simulator {
    pub(super) now: Time,
    pub(super) rng: Rng,
    pub(super) disabled: Option<Protection>,
    pub(super) nodes: BTreeMap<u16, Node>,
    pub(super) control_group: ControlGroup,
    pub(super) log: MessageLog,
    /// Messages whose senders have received a SENDACK.
    pub(super) acked: BTreeSet<u64>,
    /// Messages that have reached their receivers.
    pub(super) delivered: BTreeSet<u64>,
    has_fault: bool,
    violation: Option<Violation>,
    /// Log of events, to explain a violation.
    event_log: Vec<String>,
    queue: BTreeMap<(Time, u64), ScheduledAction>,
    last_id: u64,
    paths: BTreeMap<(u16, u16), NetworkPath>,
    /// Last arrival time between two processes, because messages cannot overtake each other.
    last_arrivals: BTreeMap<(Pid, Pid), Time>,
}

impl Simulator {
    /// Runs one simulation.
    pub(super) fn run(seed: u64, disabled: Option<Protection>) -> Result<(), String> {
        let mut simulator = Self {
            now: 0,
            disabled,
            nodes: BTreeMap::new(),
            control_group: ControlGroup::default(),
            log: MessageLog::default(),
            acked: BTreeSet::new(),
            delivered: BTreeSet::new(),
            has_fault: false,
            violation: None,
            event_log: Vec::new(),
            queue: BTreeMap::new(),
            last_id: 0,
            paths: BTreeMap::new(),
            last_arrivals: BTreeMap::new(),
            rng: Rng(seed),
        };
        (1..=NODES).for_each(|id| simulator.boot(id));
        simulator.tick();
        let fault_at = simulator.rng.in_range(400..1_500) * MS;
        if simulator.rng.chance(50) {
            let drain_at = fault_at - simulator.rng.in_range(0..300) * MS;
            simulator.schedule(0, drain_at, |sim| sim.drain_node());
        }
        simulator.schedule(0, fault_at, |sim| sim.inject_fault());
        simulator.run_until(LOAD_DURATION);
        while simulator.now < LOAD_DURATION + RECOVERY_DURATION
            && (simulator.find_lost_message().is_some() || simulator.check_converged().is_err())
        {
            simulator.run_until(simulator.now + 100 * MS);
        }
        simulator.check_guarantees().map_err(|violation| format!("{violation:?}\n{}", simulator.event_log.join("\n")))
    }

    pub(super) fn log_event(&mut self, message: String) {
        self.event_log.push(format!("{:9.3} ms  {message}", self.now as f64 / MS as f64));
    }

    fn run_until(&mut self, end: Time) {
        while self.violation.is_none()
            && let Some(entry) = self.queue.first_entry()
        {
            let (time, id) = *entry.key();
            if time > end {
                break;
            }
            let scheduled = entry.remove();
            self.now = time;
            if scheduled.node > 0 {
                let Some(node) = self.nodes.get(&scheduled.node) else { continue };
                if !node.running || node.incarnation != scheduled.incarnation {
                    continue;
                }
                if node.hangs_until > time {
                    let resume_at = node.hangs_until;
                    self.queue.insert((resume_at, id), scheduled);
                    continue;
                }
            }
            (scheduled.action)(self);
        }
        self.now = end;
    }

    pub(super) fn record_violation(&mut self, violation: Violation) {
        if self.violation.is_none() {
            self.log_event(format!("{violation:?}"));
            self.violation = Some(violation);
        }
    }

    /// Returns an acknowledged message that has not reached its receivers.
    fn find_lost_message(&self) -> Option<u64> {
        self.acked.iter().copied().find(|id| !self.log.contains(*id) || !self.delivered.contains(id))
    }

    fn check_guarantees(&mut self) -> Result<(), Violation> {
        if let Some(violation) = self.violation.take() {
            return Err(violation);
        }
        if let Some(id) = self.find_lost_message() {
            return Err(Violation::Lost(id));
        }
        assert!(self.acked.len() > 50, "hardly a message got through: {}", self.acked.len());
        self.log.check_order()?;
        if let Some(node) = (1..=NODES).find(|node| self.gateway(*node).is_some_and(|gateway| gateway.missed_message)) {
            return Err(Violation::Missed(node));
        }
        self.check_converged()
    }

    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Schedules an action on a node. It is dropped if the node stops or restarts first. Node 0: the action always
    /// runs.
    pub(super) fn schedule(&mut self, node: u16, delay: Time, action: impl FnOnce(&mut Self) + 'static) {
        let incarnation = self.nodes.get(&node).map_or(0, |node| node.incarnation);
        let key = (self.now + delay, self.next_id());
        self.queue.insert(key, ScheduledAction { node, incarnation, action: Box::new(action) });
    }

    /// Returns the duration of a step inside a node. It is usually short, but sometimes the processors are busy.
    pub(super) fn local_delay(&mut self) -> Time {
        if self.rng.chance(4) { self.rng.in_range(5..60) * MS } else { self.rng.in_range(20..500) }
    }

    /// Sends a message to another node. It is lost if the connection closes.
    pub(super) fn send(&mut self, from: u16, to: u16, action: Action) {
        let delay = if self.rng.chance(5) { self.rng.in_range(2..30) * MS } else { self.rng.in_range(100..1_500) };
        let path = self.paths.entry((from, to)).or_default();
        if path.is_closed {
            return;
        }
        path.last_arrival = path.last_arrival.max(self.now + delay);
        let (delay, generation) = (path.last_arrival - self.now, path.generation);
        self.schedule(to, delay, move |sim| {
            let path = sim.paths.entry((from, to)).or_default();
            match path.generation == generation {
                true if path.is_partitioned => path.blocked.push(action),
                true => action(sim),
                false => {}
            }
        });
    }

    /// Sends a message between two processes on any nodes, after all earlier ones. The process reads it some time after
    /// it has arrived at the node.
    pub(super) fn send_to_process(&mut self, from: Pid, to: Pid, action: Action) {
        if from.node == to.node {
            return self.deliver_local(from, to, action);
        }
        if !self.refuses(from.node, to.node) && !self.refuses(to.node, from.node) {
            self.send(from.node, to.node, Box::new(move |sim| sim.deliver_local(from, to, action)));
        }
    }

    pub(super) fn deliver_local(&mut self, from: Pid, to: Pid, action: Action) {
        // The reactor of a gateway sends to itself. Its stalls cause the late responses that login forwarding is for.
        let stall_percent = if self.disabled == Some(Protection::LoginForwarding) { 20 } else { 1 };
        let stalls = from == to && self.rng.chance(stall_percent);
        let arrival = self.now + if stalls { self.rng.in_range(60..300) * MS } else { self.local_delay() };
        let last = self.last_arrivals.entry((from, to)).or_default();
        *last = arrival.max(*last);
        let delay = *last - self.now;
        self.schedule(to.node, delay, action);
    }

    pub(super) fn is_partitioned(&self, one: u16, other: u16) -> bool {
        [(one, other), (other, one)]
            .iter()
            .any(|direction| self.paths.get(direction).is_some_and(|path| path.is_partitioned))
    }

    /// Closes the connection between two nodes. Everything in flight is lost.
    pub(super) fn disconnect(&mut self, one: u16, other: u16) {
        let is_partitioned = self.is_partitioned(one, other);
        for direction in [(one, other), (other, one)] {
            let path = self.paths.entry(direction).or_default();
            path.generation += 1;
            path.is_closed = is_partitioned;
            path.blocked.clear();
        }
        for (node, peer_node) in [(one, other), (other, one)] {
            self.close_streams(node, peer_node);
        }
    }

    /// Cuts a node off from `others` for a while. With `both_directions` = false, only its outgoing direction is cut.
    fn partition(&mut self, node: u16, others: &[u16], both_directions: bool, duration: Time) {
        let directions: Vec<(u16, u16)> = others
            .iter()
            .flat_map(|other| [Some((node, *other)), both_directions.then_some((*other, node))])
            .flatten()
            .collect();
        for direction in &directions {
            self.paths.entry(*direction).or_default().is_partitioned = true;
        }
        let (peers, others) = (others.to_vec(), others.to_vec());
        self.schedule(0, CONNECTION_TIMEOUT.min(duration), move |sim| {
            if duration >= CONNECTION_TIMEOUT {
                peers.iter().for_each(|other| sim.disconnect(node, *other));
            }
        });
        self.schedule(0, duration, move |sim| {
            others.iter().for_each(|other| {
                [(node, *other), (*other, node)]
                    .iter()
                    .for_each(|direction| sim.paths.entry(*direction).or_default().is_closed = false)
            });
            for direction in directions {
                let path = sim.paths.entry(direction).or_default();
                (path.is_partitioned, path.is_closed) = (false, false);
                for action in std::mem::take(&mut path.blocked) {
                    sim.schedule(direction.1, 100, action);
                }
            }
        });
    }

    /// Injects a fault at one node, once in a run. The other nodes keep a majority.
    pub(super) fn inject_fault(&mut self) {
        if std::mem::replace(&mut self.has_fault, true) {
            return;
        }
        let (leader, other) = (self.control_group.leader, self.rng.choose(&[2, 3]).unwrap_or(2));
        let node = if self.rng.chance(40) { leader } else { other };
        let (long_duration, short_duration) = (self.rng.in_range(2_500..4_000) * MS, self.rng.in_range(50..1_900) * MS);
        let (others, both_directions) = (self.other_nodes(node), self.rng.chance(50));
        let kind = match self.disabled {
            Some(Protection::ReplayOrder | Protection::ClientAdmission) => 0,
            Some(Protection::GatewayRestart | Protection::LogFence) => 9,
            _ => self.rng.next_u64() % 10,
        };
        self.delay_replicas();
        self.log_event(format!("node {node} is in trouble of kind {kind}, for {long_duration} µs if it is long"));
        match kind {
            0..3 => self.kill(node, long_duration),
            3 => self.hang(node, long_duration),
            4 => self.hang(node, short_duration),
            5 => self.partition(node, &others, both_directions, short_duration),
            6 => self.partition(node, &others, both_directions, long_duration),
            7 => self.partition(2, &[3], both_directions, long_duration + 1_000 * MS),
            // The node does not learn that it is down, and still reaches the third node.
            _ => self.partition(other, &[leader], both_directions, long_duration),
        }
    }

    /// Moves the shards away from a node for a while.
    fn drain_node(&mut self) {
        let (id, until) = (self.rng.choose(&self.other_nodes(0)), self.now + self.rng.in_range(300..3_000) * MS);
        if let Some(node) = id.and_then(|id| self.nodes.get_mut(&id)) {
            node.drained_until = until;
        }
    }

    /// Makes the log replicas of some nodes lag, possibly until after they have become homes, and delays their maps.
    fn delay_replicas(&mut self) {
        for node in self.nodes.values_mut() {
            let until = self.now + self.rng.in_range(1_500..4_500) * MS;
            if self.rng.chance(20) {
                node.lags_until = until;
            }
            if self.rng.chance(40) {
                node.map_lag = self.rng.in_range(50..300) * MS;
            }
        }
    }

    fn hang(&mut self, node: u16, duration: Time) {
        let until = self.now + duration;
        if let Some(node) = self.nodes.get_mut(&node) {
            node.hangs_until = until;
        }
    }

    pub(super) fn process(&mut self, pid: Pid) -> Option<&mut Process> {
        let node = self.nodes.get_mut(&pid.node).filter(|node| node.running)?;
        node.processes.get_mut(&pid.daemon).filter(|process| process.pid == pid)
    }

    pub(super) fn pids(&self, daemon: Daemon) -> Vec<Pid> {
        self.nodes
            .values()
            .filter(|node| node.running)
            .filter_map(|node| Some(node.processes.get(&daemon)?.pid))
            .collect()
    }
}
