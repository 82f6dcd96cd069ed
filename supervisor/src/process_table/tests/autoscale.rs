//! Tests of pools that follow the load. A load is measured in fully busy workers.

use super::*;
use crate::process_table::pool_load::{LoadSample, NodeLoad, PoolLoad};

const SECOND_WORKER: InstanceName = InstanceName { daemon: CHANNEL, slot: 1 };

fn spec_with_max(max: u16) -> NodeSpec {
    NodeSpec { pool_maxima: BTreeMap::from([(CHANNEL, max)]), ..NodeSpec::standard(Duration::from_secs(60)) }
}

impl Simulation {
    /// A running node whose channel pool has the range 1 to `max`.
    fn with_range(max: u16) -> Self {
        let mut sim = Self::with_spec(spec_with_max(max));
        sim.start();
        sim
    }

    pub(super) fn run_load(&mut self, load: f64, seconds: u32) {
        self.run_load_with(load, seconds, |_, _| {});
    }

    /// Spreads the load evenly over the owners, on a large machine. `adjust` can change each sample.
    fn run_load_with(&mut self, load: f64, seconds: u32, adjust: impl Fn(&mut PoolLoad, &mut NodeLoad)) {
        for _ in 0..seconds {
            self.report_versions();
            self.advance_ms(1_000);
            let workers = self.table.owner_count(CHANNEL);
            let busy = (load / f64::from(workers)).min(1.0);
            let mut pool = PoolLoad { workers, busy, busiest: busy, ..PoolLoad::default() };
            let mut node = NodeLoad { idle_cpus: 32.0, free_memory_bytes: 64 << 30, ..NodeLoad::default() };
            adjust(&mut pool, &mut node);
            self.table.on_load_sample(self.now, LoadSample { pools: BTreeMap::from([(CHANNEL, pool)]), node });
            self.tick();
        }
    }

    fn report_versions(&mut self) {
        let lacks_version = |i: &&Instance| i.process.as_ref().is_some_and(|p| p.capabilities.version.is_empty());
        let workers = self.table.instances().filter(|i| i.name.daemon == CHANNEL).filter(lacks_version);
        for name in workers.map(|i| i.name).collect::<Vec<_>>() {
            let reply = ActivateReply { version: "0.7.0".into(), ..ActivateReply::default() };
            self.send_event(name, ProcessEvent::Activated(reply));
        }
    }

    pub(super) fn reset_scale(&mut self) -> Result<u64, CommandRefusal> {
        let request = Request::new(OpKind::Scale(CHANNEL, 0), Vec::new());
        let id = self.table.begin_op(self.now, Request { size_origin: SizeOrigin::Configuration, ..request });
        self.tick();
        id
    }

    fn workers(&self) -> usize {
        self.live.keys().filter(|name| name.daemon == CHANNEL).count()
    }

    fn is_move_automatic(&self) -> bool {
        self.table.node_table(self.now, 1001, |_, _| Default::default()).automatic_move
    }
}

#[test]
fn pool_follows_a_load_that_triples_and_drops() {
    let mut sim = Simulation::with_range(16);
    sim.run_load(0.5, 600);
    assert_eq!(sim.workers(), 1);
    for (load, workers) in [(1.5, 2), (4.5, 8)] {
        sim.run_load(load, 15);
        assert_eq!(sim.workers(), workers);
    }
    sim.run_load(1.6, 600);
    assert_eq!(sim.workers(), 3);
    sim.run_load(0.5, 600);
    assert_eq!(sim.workers(), 1);
    assert!(sim.results.iter().all(|result| result.code() == 0));
    assert!(sim.table.slot_overrides().is_empty());
}

#[test]
fn pool_stays_within_its_range() {
    let mut sim = Simulation::with_range(3);
    sim.table.reconfigure(spec_with_max(3), BTreeMap::from([(CHANNEL, 2)]));
    sim.run_load(20.0, 60);
    assert_eq!(sim.workers(), 3);
    sim.run_load(0.0, 600);
    assert_eq!(sim.workers(), 2);
}

#[test]
fn short_spikes_add_no_worker() {
    let mut sim = Simulation::with_range(8);
    for _ in 0..50 {
        sim.run_load(5.0, 3);
        sim.run_load(0.2, 5);
    }
    assert_eq!(sim.automatic_scales, []);
}

#[test]
fn noisy_load_does_not_flap() {
    for mean in [0.5, 0.6, 0.8, 0.9, 1.2, 1.7, 3.0] {
        let mut sim = Simulation::with_range(8);
        let mut random = 1_u32;
        let mut has_shrunk = false;
        for _ in 0..1_800 {
            random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            let before = sim.workers();
            sim.run_load(mean * (0.6 + 0.8 * f64::from(random) / f64::from(u32::MAX)), 1);
            has_shrunk |= sim.workers() < before;
            assert!(!has_shrunk || sim.workers() <= before, "{mean}: {:?}", sim.automatic_scales);
        }
    }
}

#[test]
fn cold_caches_after_a_shrink_do_not_undo_it() {
    let mut sim = Simulation::with_range(2);
    sim.run_load(1.5, 15);
    for _ in 0..600 {
        if sim.workers() == 2 {
            sim.run_load(0.5, 1);
        }
    }
    sim.run_load(1.0, 8);
    sim.run_load(0.5, 60);
    assert_eq!(sim.automatic_scales, [2, 1].map(|size| OpKind::Scale(CHANNEL, size)));
}

#[test]
fn periodic_load_stops_causing_scales() {
    for (period, burst) in [(60, 5), (300, 30), (600, 60)] {
        let mut sim = Simulation::with_range(2);
        for _ in 0..8 {
            sim.run_load(1.5, burst);
            sim.run_load(0.1, period - burst);
        }
        assert!(sim.automatic_scales.len() <= 5, "{period}: {:?}", sim.automatic_scales);
        assert_eq!(sim.workers(), 2);
    }
}

#[test]
fn worker_is_added_only_if_it_can_help() {
    let shortages: [fn(&mut PoolLoad, &mut NodeLoad); 4] = [
        |pool, node| {
            *pool = PoolLoad { cpu_wait: 0.4, is_throttled: true, quota: Some(0.8), ..*pool };
            node.idle_cpus = 0.1;
        },
        |_, node| node.idle_cpus = 0.1,
        |_, node| node.free_memory_bytes = 100 << 20,
        |pool, _| pool.worker_memory_bytes = 40 << 30,
    ];
    for shortage in shortages {
        let mut sim = Simulation::with_range(8);
        sim.run_load_with(5.0, 30, shortage);
        assert_eq!(sim.automatic_scales, []);
    }
}

#[test]
fn growth_is_limited_by_the_idle_cpus() {
    let mut sim = Simulation::with_range(8);
    sim.run_load_with(20.0, 60, |pool, node| node.idle_cpus = 3.0 - f64::from(pool.workers));
    assert_eq!(sim.workers(), 3);
}

#[test]
fn hot_channel_gets_one_more_worker_and_keeps_it() {
    let mut sim = Simulation::with_range(8);
    sim.run_load_with(1.0, 900, |pool, _| pool.busiest = 1.0);
    assert_eq!(sim.automatic_scales, [OpKind::Scale(CHANNEL, 2)]);
}

#[test]
fn pool_with_quotas_grows_with_little_idle_cpu_and_keeps_what_it_needs() {
    let quota_of_a_tenth = |pool: &mut PoolLoad, node: &mut NodeLoad| {
        node.idle_cpus = 0.05;
        pool.quota = Some(0.1);
        if pool.busy > 0.1 {
            *pool = PoolLoad { busy: 1.0, busiest: 1.0, cpu_wait: 0.9, is_throttled: true, ..*pool };
        }
    };
    let mut sim = Simulation::with_range(8);
    // This load gains nothing from batches. Only a shrink can show that, and one is enough.
    sim.run_load_with(0.15, 4_000, quota_of_a_tenth);
    assert_eq!(sim.automatic_scales, [2, 1, 2].map(|size| OpKind::Scale(CHANNEL, size)));
    sim.run_load_with(0.05, 600, quota_of_a_tenth);
    assert_eq!(sim.workers(), 1);
}

#[test]
fn pool_shrinks_although_small_batches_use_up_its_quotas() {
    let uses_whole_quota = |pool: &mut PoolLoad, _: &mut NodeLoad| {
        *pool = PoolLoad { cpu_wait: pool.busy - 0.05, is_throttled: true, quota: Some(0.05), ..*pool };
    };
    let mut sim = Simulation::with_range(8);
    sim.run_load_with(1.2, 30, uses_whole_quota);
    assert_eq!(sim.workers(), 2);
    sim.run_load_with(0.6, 600, uses_whole_quota);
    assert_eq!(sim.workers(), 1);
}

#[test]
fn pool_shrinks_after_its_quota_is_lifted() {
    let mut sim = Simulation::with_range(2);
    sim.run_load_with(2.0, 15, |pool, _| {
        *pool = PoolLoad { cpu_wait: 0.9, is_throttled: true, quota: Some(0.1), ..*pool };
    });
    assert_eq!(sim.workers(), 2);
    sim.run_load(0.3, 600);
    assert_eq!(sim.workers(), 1);
}

#[test]
fn uneven_pool_grows_and_does_not_return_to_the_saturated_size() {
    let mut sim = Simulation::with_range(8);
    sim.run_load(2.6, 30);
    assert_eq!(sim.workers(), 4);
    // One channel causes 0.4 of the load.
    sim.run_load_with(2.6, 1_800, |pool, _| pool.busiest = 2.2 / f64::from(pool.workers) + 0.4);
    assert_eq!(sim.automatic_scales, [2, 4, 8, 7].map(|size| OpKind::Scale(CHANNEL, size)));
}

#[test]
fn command_notices_the_failure_of_a_worker_that_an_automatic_scale_has_added() {
    let mut sim = Simulation::with_range(2);
    sim.never_ready.push(SECOND_WORKER);
    sim.run_load(2.0, 5);
    sim.begin(OpKind::Scale(CHANNEL, 2), &[], Flags::default()).unwrap();
    sim.advance_ms(600_000);
    let message = &sim.last_result().message;
    assert!(message.starts_with("worker.channel@1 failed"), "{message}");
}

#[test]
fn next_supervisor_drops_an_override_if_the_range_has_become_a_number() {
    let mut sim = Simulation::with_range(8);
    sim.begin(OpKind::Scale(CHANNEL, 5), &[], Flags::default()).unwrap();
    let mut table =
        ProcessTable::new(NodeSpec::standard(Duration::from_secs(60)), BTreeMap::from([(CHANNEL, 1)]), 1, 7);
    table.restore(sim.table.desired_state(), &BTreeMap::from([(CHANNEL.name().to_owned(), 1)]));
    assert_eq!(table.slots(CHANNEL), 1);
}

#[test]
fn no_scale_begins_during_a_roll() {
    let mut sim = Simulation::with_range(2);
    sim.begin(OpKind::Roll, &["api"], Flags { min_ready_ms: 20_000, ..Flags::default() }).unwrap();
    sim.run_load(2.0, 15);
    assert_eq!(sim.workers(), 1);
    sim.run_load(2.0, 10);
    assert_eq!(sim.workers(), 2);
}

#[test]
fn no_scale_begins_while_the_cluster_changes() {
    let mut sim = Simulation::with_range(2);
    for _ in 0..10 {
        sim.table.on_cluster_change(sim.now);
        sim.run_load(2.0, 3);
    }
    assert_eq!(sim.workers(), 1);
    sim.run_load(2.0, 3);
    assert_eq!(sim.workers(), 2);
}

#[test]
fn no_scale_begins_while_a_worker_is_held_or_a_daemon_is_down() {
    let mut sim = Simulation::with_range(2);
    sim.table.hold(&["worker.channel".into()]).unwrap();
    sim.run_load(2.0, 10);
    sim.table.unhold(&["worker.channel".into()]).unwrap();
    sim.send_event(slot0(Daemon::Cluster), ProcessEvent::Serving(false));
    sim.run_load(2.0, 10);
    assert_eq!(sim.automatic_scales, []);
}

#[test]
fn command_wins_until_it_is_reset() {
    let mut sim = Simulation::with_range(4);
    sim.begin(OpKind::Scale(CHANNEL, 1), &[], Flags::default()).unwrap();
    sim.run_load(9.0, 30);
    assert_eq!(sim.table.slot_overrides(), BTreeMap::from([(CHANNEL, 1)]));
    sim.begin(OpKind::Scale(CHANNEL, 6), &[], Flags::default()).unwrap();
    sim.reset_scale().unwrap();
    assert_eq!(sim.workers(), 4);
    assert!(sim.table.slot_overrides().is_empty());
    sim.run_load(0.1, 200);
    assert_eq!(sim.workers(), 1);
}

#[test]
fn starting_worker_does_not_degrade_the_node() {
    let mut sim = Simulation::with_range(2);
    sim.never_ready.push(SECOND_WORKER);
    sim.run_load(2.0, 5);
    assert_eq!(sim.state(SECOND_WORKER), State::Starting);
    assert_eq!(sim.table.node_state(), NodeState::Ready);
    assert!(!sim.table.is_busy());
}

#[test]
fn growth_that_does_not_succeed_is_undone_and_retried_ever_later() {
    let mut sim = Simulation::with_range(2);
    sim.never_ready.push(SECOND_WORKER);
    sim.run_load(2.0, 40);
    assert_eq!(sim.workers(), 1);
    sim.run_load(2.0, 560);
    assert!((3..=6).contains(&sim.automatic_scales.len()), "{:?}", sim.automatic_scales);
}

#[test]
fn automatic_move_is_marked_and_gives_way_to_a_command() {
    let mut sim = Simulation::with_range(2);
    sim.never_ack.push(slot0(Daemon::Gateway));
    sim.run_load(2.0, 4);
    assert!(sim.is_move_automatic());
    sim.never_ack.clear();
    sim.begin(OpKind::Restart, &["worker.channel"], Flags { no_wait: true, ..Flags::default() }).unwrap();
    sim.advance_ms(10_000);
    assert_eq!(sim.last_result().code(), 0);
    assert_eq!(sim.workers(), 1);
    sim.never_ack.push(slot0(Daemon::Gateway));
    sim.begin(OpKind::Scale(CHANNEL, 2), &[], Flags::default()).unwrap();
    assert!(!sim.is_move_automatic());
}

#[test]
fn restart_of_a_pool_ignores_a_worker_that_is_being_removed() {
    let mut sim = Simulation::with_range(2);
    sim.run_load(2.0, 5);
    sim.ignore_sigterm.push(SECOND_WORKER);
    sim.run_load(0.0, 182);
    assert_eq!(sim.state(SECOND_WORKER), State::Draining);
    sim.begin(OpKind::Restart, &["worker.channel"], Flags { no_wait: true, ..Flags::default() }).unwrap();
    sim.advance_ms(10_000);
    assert_eq!(sim.last_result().code(), 0);
}

#[test]
fn next_supervisor_keeps_the_size_only_within_its_range() {
    let mut sim = Simulation::with_range(4);
    sim.run_load(9.0, 15);
    let configured = BTreeMap::from([(CHANNEL, 1)]);
    let fixed = NodeSpec::standard(Duration::from_secs(60));
    for (spec, slots) in [(spec_with_max(4), 4), (spec_with_max(2), 2), (fixed, 1)] {
        let mut table = ProcessTable::new(spec, configured.clone(), 1, 7);
        table.restore(sim.table.desired_state(), &BTreeMap::from([(CHANNEL.name().to_owned(), 1)]));
        assert_eq!(table.slots(CHANNEL), slots);
        assert!(!table.slot_overrides().contains_key(&CHANNEL));
    }
}
