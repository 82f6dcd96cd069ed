//! Input of a run: the cluster and its faults.

mod slow;

use std::time::Duration;

use wk_cluster_control::limits::VOTER_REPLACEMENT_DELAY;
use wk_topology::planner::{Delays, STABLE_AFTER};
use wk_types::{Daemon, NodeId};

use crate::node::DAEMONS;
use crate::rng::Rng;
use crate::simulator::{MS, SECOND, Time, micros};

/// Time at which a healthy cluster has started, and has clients.
pub(crate) const WARM_UP: Time = 2 * SECOND;
/// Longest sync of a disk that counts as healthy.
const HEALTHY_SYNC_TIME_MAX: Time = 150 * MS;

#[derive(Debug, Clone)]
pub struct Scenario {
    /// Determines the first replicas, the load, and all delays.
    pub seed: u64,
    /// The nodes have the ids from 1. Node 1 serves at first.
    pub nodes: u16,
    /// Number of replicas of the messages. 0: one on every node.
    pub replication_factor: u8,
    /// See [`STABLE_AFTER`].
    pub stable_after: Duration,
    /// See [`Delays::replace_after`].
    pub replace_after: Option<Duration>,
    pub faults: Vec<TimedFault>,
    pub second_incident: Option<SecondIncident>,
    pub disabled: Option<Protection>,
    /// False: a node learns only from its log that it is marked as down.
    pub relays_members: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimedFault {
    pub fault: Fault,
    pub start: Time,
    /// `None`: it lasts as long as the availability rule is checked.
    pub duration: Option<Time>,
}

/// Faults that begin when the recovery from an earlier fault first reaches a phase.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecondIncident {
    pub faults: Vec<Fault>,
    pub phase: Phase,
    /// Counted from the start of the phase.
    pub delay: Time,
    /// See [`TimedFault::duration`].
    pub duration: Option<Time>,
}

/// Phase of a recovery. Those of the shard map begin when the first node applies their entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// A fault has begun, and nobody has noticed it yet.
    Silence,
    /// A node campaigns.
    Election,
    /// A node is marked as down.
    FailoverHold,
    FailoverDrain,
    FailoverSwitch,
    /// A node is marked as up.
    Return,
    MoveBackHold,
    MoveBackDrain,
    MoveBackSwitch,
}

/// A fault, or a command of an operator that moves work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The machine loses power, and with it the log entries that are not synced.
    Crash(NodeId),
    /// All processes are frozen. Their connections stay open.
    Hang(NodeId),
    /// All processes run only for moments, with pauses of up to this time.
    ScarceCpu(NodeId, Time),
    /// Like [`Self::ScarceCpu`], but only while the node is up. Without work it seems to have recovered.
    Starved(NodeId, Time),
    /// New links between this node and others open only after attempts have failed for this time. The node reports a
    /// backlog of handshakes. Open links and raft are not affected.
    SlowHandshakes(NodeId, Time),
    /// The gateway needs this time to send its sessions to a worker on another node. No attempt to connect fails.
    SlowSnapshots(NodeId, Time),
    /// The daemon crashes, and cannot start again.
    DeadDaemon(NodeId, Daemon),
    /// The cluster daemon announces a restart, and stops.
    AnnouncedRestart(NodeId),
    /// Each sync takes this time.
    SlowDisk(NodeId, Time),
    /// Each sync takes this time on all nodes, which still count as healthy.
    SlowDisks(Time),
    /// The replicas of a node apply no entries of shards. Nothing but the missing progress shows it.
    StuckApply(NodeId),
    /// Packets from the first node to the second are lost.
    BrokenLink(NodeId, NodeId),
    /// The processes of the first node cannot connect to those of the second. Raft is not affected.
    BrokenTunnels(NodeId, NodeId),
    /// A round trip between two nodes takes this time.
    SlowLink(NodeId, NodeId, Time),
    Drain(NodeId),
    /// The replication factor changes from three to all, or from all to three.
    ChangeReplicationFactor,
}

/// Mechanism that preserves a guarantee when shards move or a node fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protection {
    /// The next owner of a user is informed of a login that the previous owner has answered.
    LoginForwarding,
    /// A gateway restarts when the cluster has dropped its sessions, because its clients have missed messages.
    GatewayRestart,
    /// A gateway takes clients only when the processes of all nodes that are up know it.
    ClientAdmission,
    /// Gateways send their sessions to the next owners.
    SessionTransfer,
    /// Items that were taken back from a failed owner reach the next owner before newer ones.
    ReplayOrder,
    /// A node refuses the log traffic of a node that is down.
    LogFence,
    /// A read waits until the local replica has applied as much as the leader.
    Barrier,
}

impl Scenario {
    /// A cluster with three replicas and no faults.
    pub fn new(seed: u64, nodes: u16) -> Self {
        Self {
            seed,
            nodes,
            replication_factor: 3,
            stable_after: STABLE_AFTER,
            replace_after: None,
            faults: Vec::new(),
            second_incident: None,
            disabled: None,
            relays_members: true,
        }
    }

    /// Adds faults that begin `delay` after the start of the cluster.
    #[must_use]
    pub fn with(mut self, faults: impl IntoIterator<Item = Fault>, delay: Time, duration: Option<Time>) -> Self {
        self.faults.extend(faults.into_iter().map(|fault| TimedFault { fault, start: WARM_UP + delay, duration }));
        self
    }

    /// A random cluster with up to four incidents, which may overlap.
    pub fn random(seed: u64) -> Self {
        let mut rng = Rng(!seed);
        let mut scenario = Self::new(seed, rng.choose(&[3, 3, 3, 4, 5, 5, 5, 5, 6, 7, 8, 9]).unwrap_or(3));
        if rng.chance(25) {
            scenario.replication_factor = 0;
        }
        // A node that returns then gets shards at once, so that these moves meet the next faults.
        if rng.chance(60) {
            scenario.stable_after = Duration::from_millis(400);
        }
        let mut delay = 0;
        for _ in 0..rng.in_range(1..5) {
            delay += if rng.chance(30) { rng.in_range(0..300 * MS) } else { rng.in_range(0..6 * SECOND) };
            let duration = match rng.in_range(0..10) {
                0..6 => None,
                6..9 => Some(rng.in_range(2 * SECOND..12 * SECOND)),
                _ => Some(rng.in_range(50 * MS..2 * SECOND)),
            };
            let faults = random_incident(&mut rng, &scenario.node_ids());
            scenario = scenario.with(faults, delay, duration);
        }
        scenario
    }

    /// [`Self::random`] with one more incident, in which tunnels fail.
    pub fn random_with_tunnel_faults(seed: u64) -> Self {
        let scenario = Self::random(seed);
        let mut rng = Rng(seed.reverse_bits());
        let ids = scenario.node_ids();
        let node = rng.choose(&ids).unwrap_or(NodeId(1));
        let faults = random_links(&mut rng, &ids, node).into_iter().map(|(from, to)| Fault::BrokenTunnels(from, to));
        let duration = rng.chance(30).then(|| rng.in_range(SECOND..20 * SECOND));
        scenario.with(faults, rng.in_range(0..10 * SECOND), duration)
    }

    /// [`Self::random`] after the crash of a node, whose vote and replicas move during the other incidents. The node
    /// may return meanwhile.
    pub fn random_with_replacement(seed: u64) -> Self {
        let mut scenario = Self::random(seed);
        let mut rng = Rng(seed.reverse_bits());
        let lead_time = micros(VOTER_REPLACEMENT_DELAY) + rng.in_range(0..3 * SECOND);
        scenario.faults.iter_mut().for_each(|fault| fault.start += lead_time);
        // With three or five nodes, all of them vote.
        scenario.nodes += u16::from([3, 5].contains(&scenario.nodes));
        scenario.replace_after = Some(Duration::from_micros(lead_time - rng.in_range(0..3 * SECOND)));
        let node = rng.choose(&scenario.node_ids()).unwrap_or(NodeId(1));
        let duration = rng.chance(50).then(|| lead_time + rng.in_range(0..8 * SECOND));
        scenario.with([Fault::Crash(node)], 0, duration)
    }

    pub(crate) fn all_faults(&self) -> impl Iterator<Item = Fault> {
        let second_faults = self.second_incident.iter().flat_map(|incident| &incident.faults);
        self.faults.iter().map(|timed| timed.fault).chain(second_faults.copied())
    }

    pub(crate) fn planner_delays(&self) -> Delays {
        Delays { stable_after: self.stable_after, replace_after: self.replace_after }
    }

    pub(crate) fn node_ids(&self) -> Vec<NodeId> {
        (1..=self.nodes).map(NodeId).collect()
    }
}

impl Fault {
    /// The node that is not healthy while this fault lasts.
    pub(crate) fn unhealthy_node(self) -> Option<NodeId> {
        match self {
            Self::Crash(id)
            | Self::Hang(id)
            | Self::ScarceCpu(id, _)
            | Self::Starved(id, _)
            | Self::SlowHandshakes(id, _)
            | Self::SlowSnapshots(id, _)
            | Self::DeadDaemon(id, _)
            | Self::AnnouncedRestart(id)
            | Self::StuckApply(id) => Some(id),
            Self::SlowDisk(id, sync_time) => (sync_time > HEALTHY_SYNC_TIME_MAX).then_some(id),
            Self::BrokenLink(..)
            | Self::BrokenTunnels(..)
            | Self::SlowLink(..)
            | Self::Drain(_)
            | Self::SlowDisks(_)
            | Self::ChangeReplicationFactor => None,
        }
    }

    /// The node that this fault makes slow in a way that shows only while it is up.
    pub(crate) fn slow_node(self) -> Option<NodeId> {
        match self {
            Self::Starved(id, _) | Self::SlowHandshakes(id, _) | Self::SlowSnapshots(id, _) => Some(id),
            _ => None,
        }
    }

    pub(crate) fn is_link_fault(self) -> bool {
        matches!(self, Self::BrokenLink(..) | Self::BrokenTunnels(..) | Self::SlowLink(..))
    }
}

/// Faults that begin and end together.
fn random_incident(rng: &mut Rng, ids: &[NodeId]) -> Vec<Fault> {
    let serving_node = NodeId(1);
    let node = rng.choose(ids).filter(|_| rng.chance(65)).unwrap_or(serving_node);
    let delay = rng.choose(&[30, 80, 150, 300, 1_000, 2_000, 6_000]).unwrap_or(0) * MS;
    match rng.in_range(0..20) {
        0..3 => vec![Fault::Crash(node)],
        3 => vec![Fault::Hang(node)],
        4..7 => rng.choose(&DAEMONS).map(|daemon| Fault::DeadDaemon(node, daemon)).into_iter().collect(),
        7 => vec![Fault::DeadDaemon(node, Daemon::Cluster)],
        8 => vec![Fault::AnnouncedRestart(node)],
        9 | 10 if delay == 30 * MS => vec![Fault::StuckApply(node)],
        9 | 10 => vec![Fault::SlowDisk(node, delay)],
        11 => vec![Fault::Drain(node)],
        12 => vec![if rng.chance(50) { Fault::ChangeReplicationFactor } else { Fault::Drain(node) }],
        13 | 14 => {
            random_links(rng, ids, node).into_iter().map(|(from, to)| Fault::SlowLink(from, to, delay)).collect()
        }
        _ => {
            let links = random_links(rng, ids, node);
            let reverse: Vec<_> = links.iter().filter(|_| rng.chance(60)).map(|(from, to)| (*to, *from)).collect();
            links.into_iter().chain(reverse).map(|(from, to)| Fault::BrokenLink(from, to)).collect()
        }
    }
}

/// Some or all links of `node`, those between two sides, or any links. Each has a random direction.
fn random_links(rng: &mut Rng, ids: &[NodeId], node: NodeId) -> Vec<(NodeId, NodeId)> {
    let shape = rng.in_range(0..6);
    let percent = rng.in_range(10..45);
    let side: Vec<NodeId> = ids.iter().copied().filter(|_| rng.chance(40)).collect();
    let mut links = Vec::new();
    for (one, other) in ids.iter().flat_map(|one| ids.iter().filter(move |id| one < *id).map(move |id| (*one, *id))) {
        let is_affected = match shape {
            0 | 1 => [one, other].contains(&node) && rng.chance(50),
            2 => [one, other].contains(&node),
            3 => side.contains(&one) != side.contains(&other),
            _ => rng.chance(percent),
        };
        links.extend(is_affected.then(|| if rng.chance(50) { (one, other) } else { (other, one) }));
    }
    links
}
