//! Random scenarios with a starved node, with slow disks on all nodes, or with a second fault during a recovery.

use std::time::Duration;

use wk_types::{Daemon, NodeId};

use super::{Fault, Phase, Scenario, SecondIncident, random_incident};
use crate::rng::Rng;
use crate::simulator::{MS, SECOND, Time};

/// Longer than any run.
const NEVER: Time = 3_600 * SECOND;
/// Phases in which the first node is still away.
const FAILOVER_PHASES: [Phase; 5] =
    [Phase::Silence, Phase::Election, Phase::FailoverHold, Phase::FailoverDrain, Phase::FailoverSwitch];
const RETURN_PHASES: [Phase; 4] = [Phase::Return, Phase::MoveBackHold, Phase::MoveBackDrain, Phase::MoveBackSwitch];

impl Scenario {
    /// The seeds take turns: a starved node, slow disks on all nodes, and a second fault during a recovery.
    pub fn random_with_slowness(seed: u64) -> Self {
        let mut rng = Rng(!seed.reverse_bits());
        let mut scenario = Self::new(seed, rng.choose(&[3, 3, 3, 3, 4, 5, 5, 7]).unwrap_or(3));
        if rng.chance(25) {
            scenario.replication_factor = 0;
        }
        let node = if rng.chance(25) { NodeId(1) } else { rng.choose(&scenario.node_ids()).unwrap_or(NodeId(1)) };
        match seed % 3 {
            0 => scenario.with_starved_node(&mut rng, node),
            1 => scenario.with_slow_disks(&mut rng, node),
            _ => scenario.with_second_incident(&mut rng, node),
        }
    }

    fn with_starved_node(self, rng: &mut Rng, node: NodeId) -> Self {
        let start = rng.in_range(0..2 * SECOND);
        if rng.chance(25) {
            // The node keeps its shards and links. Pauses near the raft lease let it commit only in bursts.
            let pause_max = rng.in_range(600 * MS..2 * SECOND);
            return self.with([random_shortage(rng, node, pause_max)], start, None);
        }
        let link_delay = rng.choose(&[3 * SECOND, 8 * SECOND, 20 * SECOND, NEVER, NEVER, NEVER]).unwrap_or(NEVER);
        let pause_max = rng.in_range(400 * MS..700 * MS);
        let faults = match rng.in_range(0..5) {
            0 => vec![Fault::SlowSnapshots(node, link_delay)],
            1 => vec![Fault::SlowSnapshots(node, link_delay), random_shortage(rng, node, pause_max)],
            _ => vec![Fault::SlowHandshakes(node, link_delay), random_shortage(rng, node, pause_max)],
        };
        // New links are needed after a restart of its gateway, or when it returns without shards.
        let (outage, duration) = match rng.in_range(0..4) {
            0 => (Fault::DeadDaemon(node, Daemon::Gateway), rng.in_range(100 * MS..SECOND)),
            1 => (Fault::Hang(node), rng.in_range(4 * SECOND..7 * SECOND)),
            _ => (Fault::Crash(node), rng.in_range(4 * SECOND..7 * SECOND)),
        };
        self.with([outage], start, Some(duration)).with(faults, start + duration - 50 * MS, None)
    }

    fn with_slow_disks(mut self, rng: &mut Rng, node: NodeId) -> Self {
        // A move back would pause its shards after the deadline of the rule. The drain has the same steps.
        self.stable_after = Duration::from_micros(NEVER);
        let mut scenario = self.with([Fault::SlowDisks(rng.in_range(400..701) * MS)], 0, None);
        let start = rng.in_range(SECOND..6 * SECOND);
        match rng.in_range(0..3) {
            0 => scenario.with([Fault::Crash(node)], start, None),
            1 => scenario.with([Fault::Drain(node)], start, None),
            _ => {
                for id in scenario.node_ids() {
                    scenario = scenario.with([Fault::Crash(id)], start, Some(rng.in_range(SECOND..3 * SECOND)));
                }
                scenario
            }
        }
    }

    fn with_second_incident(mut self, rng: &mut Rng, node: NodeId) -> Self {
        // Five nodes keep a majority after both faults.
        if self.nodes < 5 && rng.chance(50) {
            self.nodes = 5;
        }
        self.stable_after = Duration::from_millis(400);
        let ids = self.node_ids();
        let first = match rng.in_range(0..5) {
            0 => vec![Fault::Hang(node)],
            1 => ids.iter().filter(|id| **id != node).map(|id| Fault::BrokenLink(node, *id)).collect(),
            _ => vec![Fault::Crash(node)],
        };
        let phase = rng.choose(&[&FAILOVER_PHASES[..], &RETURN_PHASES].concat()).unwrap_or(Phase::Silence);
        let returns = RETURN_PHASES.contains(&phase) || rng.chance(40);
        let first_duration = returns.then(|| rng.in_range(4 * SECOND..9 * SECOND));
        let faults = if rng.chance(15) {
            vec![Fault::ScarceCpu(rng.choose(&ids).unwrap_or(node), rng.in_range(400 * MS..3 * SECOND))]
        } else {
            random_incident(rng, &ids)
        };
        // The other phases last only for milliseconds.
        let delay = rng.in_range(0..if phase == Phase::Silence { 2 * SECOND } else { 5 * MS });
        let duration = rng.chance(50).then(|| rng.in_range(200 * MS..10 * SECOND));
        self.second_incident = Some(SecondIncident { faults, phase, delay, duration });
        self.with(first, rng.in_range(0..SECOND), first_duration)
    }
}

fn random_shortage(rng: &mut Rng, node: NodeId, pause_max: Time) -> Fault {
    if rng.chance(75) { Fault::Starved(node, pause_max) } else { Fault::ScarceCpu(node, pause_max) }
}
