//! The clock, the queue of events, and the phases of a run.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, Instant};

use wk_types::NodeId;

use crate::availability::Availability;
use crate::groups::Committed;
use crate::message_log::MessageLog;
use crate::network::Network;
use crate::node::Node;
use crate::outcome::{Outcome, Violation};
use crate::process::Process;
use crate::rng::Rng;
use crate::scenario::{Fault, Scenario, SecondIncident};

/// Unit: µs.
pub type Time = u64;
pub const MS: Time = 1_000;
pub const SECOND: Time = 1_000 * MS;

pub(crate) const SHARDS: u16 = 6;
/// Time after the last fault in which everything must finish. A cancelled move may pause for 30 s.
const CONVERGENCE_TIMEOUT: Time = 60 * SECOND;

/// Something that happens later.
pub(crate) type Event = Box<dyn FnOnce(&mut Simulator)>;

struct ScheduledEvent {
    /// Node and its boot count. `None`: the event belongs to no node.
    owner: Option<(NodeId, u64)>,
    event: Event,
}

pub(crate) struct Simulator {
    pub(crate) scenario: Scenario,
    pub(crate) now: Time,
    pub(crate) rng: Rng,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    pub(crate) network: Network,
    pub(crate) active_faults: Vec<Fault>,
    /// The second incident, until its phase begins.
    pub(crate) pending_incident: Option<SecondIncident>,
    pub(crate) committed: Committed,
    pub(crate) log: MessageLog,
    pub(crate) availability: Availability,
    /// Messages whose senders have received a SENDACK.
    pub(crate) acked: BTreeSet<u64>,
    /// Messages that have reached their receivers.
    pub(crate) delivered: BTreeSet<u64>,
    pub(crate) has_load: bool,
    pub(crate) last_burst_at: Time,
    pub(crate) outcome: Outcome,
    /// Time 0. Its value has no effect, because the controllers use only differences of instants.
    origin: Instant,
    queue: BTreeMap<(Time, u64), ScheduledEvent>,
    last_id: u64,
    trace: DefaultHasher,
}

/// Runs one simulation.
pub fn run(scenario: &Scenario) -> Outcome {
    let mut sim = Simulator::new(scenario.clone());
    sim.log_event(format!("{} nodes, {:?}", scenario.nodes, sim.committed.map().replication));
    for id in scenario.node_ids() {
        sim.boot(id);
    }
    let last_change = sim.schedule_faults();
    sim.watch_availability();
    sim.run_until(last_change);
    while sim.now < sim.availability.end() {
        sim.run_until(sim.availability.end());
    }
    sim.has_load = false;
    sim.end_all_faults();
    let deadline = sim.now.max(sim.availability.latest_return()) + CONVERGENCE_TIMEOUT;
    // A fault that has just ended may still get a node evicted.
    sim.run_until(sim.now + 3 * SECOND);
    while sim.now < deadline && sim.check_converged().is_err() {
        sim.run_until(sim.now + 250 * MS);
    }
    if let Err(violation) = sim.check_converged() {
        sim.record_violation(violation);
    }
    Outcome { acked_messages: sim.acked.len(), trace_hash: sim.trace.finish(), ..sim.outcome }
}

pub(crate) fn micros(duration: Duration) -> Time {
    duration.as_micros().try_into().unwrap_or(Time::MAX)
}

impl Simulator {
    fn new(scenario: Scenario) -> Self {
        let mut rng = Rng(scenario.seed);
        let committed = Committed::initial(&scenario, &mut rng);
        Self {
            nodes: scenario.node_ids().into_iter().map(|id| (id, Node::new(id, &committed))).collect(),
            pending_incident: scenario.second_incident.clone(),
            scenario,
            now: 0,
            rng,
            network: Network::default(),
            active_faults: Vec::new(),
            committed,
            log: MessageLog::default(),
            availability: Availability::default(),
            acked: BTreeSet::new(),
            delivered: BTreeSet::new(),
            has_load: true,
            last_burst_at: 0,
            outcome: Outcome::default(),
            origin: Instant::now(),
            queue: BTreeMap::new(),
            last_id: 0,
            trace: DefaultHasher::new(),
        }
    }

    pub(crate) fn instant(&self) -> Instant {
        self.origin + Duration::from_micros(self.now)
    }

    pub(crate) fn node_mut(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).expect("nodes are never removed")
    }

    pub(crate) fn other_nodes(&self, id: NodeId) -> Vec<NodeId> {
        self.nodes.keys().copied().filter(|other| *other != id).collect()
    }

    pub(crate) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(crate) fn log_event(&mut self, message: String) {
        self.outcome.events.push(format!("{:3}.{:03} s  {message}", self.now / SECOND, self.now % SECOND / MS));
    }

    pub(crate) fn record_violation(&mut self, violation: Violation) {
        if self.outcome.violation.is_none() {
            self.log_event(format!("{violation:?}"));
            self.outcome.violation = Some(violation);
        }
    }

    /// Schedules an event, on a node or on none. It is dropped if the node crashes first, and waits while it hangs.
    pub(crate) fn schedule(
        &mut self,
        node: impl Into<Option<NodeId>>,
        delay: Time,
        event: impl FnOnce(&mut Self) + 'static,
    ) {
        let owner = node.into().map(|id| (id, self.nodes[&id].boot_count));
        let key = (self.now + delay, self.next_id());
        self.queue.insert(key, ScheduledEvent { owner, event: Box::new(event) });
    }

    /// Returns the duration of a step inside a node. It is usually short, but sometimes the processors are busy.
    pub(crate) fn local_delay(&mut self) -> Time {
        if self.rng.chance(4) { self.rng.in_range(5..60) * MS } else { self.rng.in_range(20..500) }
    }

    fn run_until(&mut self, end: Time) {
        while self.outcome.violation.is_none()
            && let Some(entry) = self.queue.first_entry().filter(|entry| entry.key().0 <= end)
        {
            let (key, ScheduledEvent { owner, event }) = entry.remove_entry();
            key.hash(&mut self.trace);
            self.now = key.0;
            if let Some((id, boot_count)) = owner {
                let node = self.node_mut(id);
                if !node.is_running || node.boot_count != boot_count {
                    continue;
                }
                if let Some(deferred) = &mut node.deferred_events {
                    deferred.push(event);
                    continue;
                }
            }
            event(self);
        }
        self.now = end;
    }

    /// Checks that all nodes work, that no move is left, and that all messages have arrived.
    fn check_converged(&mut self) -> Result<(), Violation> {
        let members = &self.committed.members;
        let map = self.committed.map();
        let late: Vec<&NodeId> =
            self.nodes.iter().filter(|(_, node)| !node.works_at(members.table_epoch())).map(|(id, _)| id).collect();
        let waiting: usize =
            self.nodes.values().flat_map(|node| node.processes.values()).map(Process::waiting_count).sum();
        if !late.is_empty() || waiting > 0 || map.pools.iter().any(|pool| pool.nodes != map.targets) {
            return Err(Violation::Stuck(format!("late: {late:?}, {waiting} items wait, {map:?}")));
        }
        if let Some(id) = self.acked.iter().find(|id| !self.log.contains(**id) || !self.delivered.contains(id)) {
            return Err(Violation::Lost(*id));
        }
        let mut ids = self.scenario.node_ids().into_iter();
        let missed = ids.find(|id| self.gateway(*id).is_some_and(|gateway| gateway.missed_message));
        missed.map_or(Ok(()), |id| Err(Violation::Missed(id)))
    }
}
