//! Tests each step of moving buckets (partitions of a pool's work) between slots.

use super::*;

const USER: Daemon = Daemon::Worker(Pool::User);

impl Simulation {
    /// Reads a pool from the node table: its number of slots now, its number after the move, and whether new work is
    /// held back.
    fn pool_state(&self, daemon: Daemon) -> (usize, usize, bool) {
        let table = self.table.node_table(self.now, 1001, |n, _| (format!("s/{n}"), format!("h/{n}")));
        let pool = table.pools.iter().find(|p| p.daemon == daemon.name()).unwrap();
        (pool.slots.len(), pool.next.len(), pool.draining)
    }

    fn scale(&mut self, daemon: Daemon, slots: u16) {
        self.begin(OpKind::Scale(daemon, slots), &[], Flags::default()).unwrap();
    }
}

#[test]
fn buckets_move_stepwise_once_all_are_ready() {
    let mut sim = Simulation::new();
    sim.start();
    sim.never_ready.push(InstanceName { daemon: CHANNEL, slot: 1 });
    sim.scale(CHANNEL, 2);
    assert_eq!((sim.pool_state(CHANNEL), sim.table.epoch()), ((1, 0, false), 1), "the new one is not ready");
    sim.never_ready.clear();
    sim.never_ack = vec![slot0(USER)];
    sim.send_event(InstanceName { daemon: CHANNEL, slot: 1 }, ProcessEvent::Serving(true));
    assert_eq!((sim.pool_state(CHANNEL), sim.table.epoch()), ((1, 2, false), 2));
    sim.table.ack_epoch(slot0(USER), 99, 2);
    sim.tick();
    assert_eq!(sim.pool_state(CHANNEL), (1, 2, false), "another process acknowledged it");
    sim.table.ack_epoch(slot0(USER), 1, 2);
    sim.tick();
    assert_eq!((sim.pool_state(CHANNEL), sim.table.epoch()), ((1, 2, true), 3));
    sim.never_ack.clear();
    sim.tick();
    sim.ack_epochs();
    assert_eq!((sim.pool_state(CHANNEL), sim.table.epoch()), ((2, 0, false), 4));
    assert_eq!((sim.last_result().code(), sim.last_result().message.as_str()), (0, "worker.channel has 2 workers"));
}

#[test]
fn owner_keeps_running_until_buckets_have_moved() {
    let mut sim = Simulation::new();
    sim.start();
    sim.scale(USER, 2);
    sim.never_ack = vec![slot0(Daemon::Gateway)];
    sim.scale(USER, 1);
    let second = InstanceName { daemon: USER, slot: 1 };
    assert_eq!(sim.pool_state(USER), (2, 1, false));
    // It dies during the move, and comes back with the same role.
    sim.send_event(second, ProcessEvent::Exited(ProcessExit::Signal { signal: 9, core: false }));
    assert_eq!((sim.state(second), sim.pool_state(USER)), (State::Ready, (2, 1, false)));
    sim.never_ack.clear();
    sim.ack_epochs();
    assert_eq!((sim.pool_state(USER), sim.live.contains_key(&second)), ((1, 0, false), false));
}

#[test]
fn timed_out_move_is_cancelled_and_retried() {
    let mut sim = Simulation::new();
    sim.start();
    sim.never_ack = vec![slot0(Daemon::Api)];
    sim.scale(USER, 4);
    assert_eq!(sim.pool_state(USER), (1, 4, false));
    sim.advance_ms(2_100);
    assert_eq!((sim.pool_state(USER), sim.table.epoch()), ((1, 0, false), 3), "work that was held back continues");
    sim.advance_ms(5_000);
    assert_eq!(sim.table.epoch(), 3, "no retry until all have acknowledged the cancellation");
    sim.never_ack.clear();
    sim.ack_epochs();
    sim.advance_ms(600);
    assert_eq!(sim.pool_state(USER), (4, 0, false));
    assert_eq!(sim.last_result().code(), 0);
}

#[test]
fn scale_gives_way_to_a_failover_and_then_completes() {
    let mut sim = Simulation::new();
    sim.start();
    sim.never_ack = vec![slot0(Daemon::Api)];
    sim.scale(USER, 2);
    sim.table.set_failing_over(true);
    sim.tick();
    assert_eq!(sim.pool_state(USER), (1, 0, false));
    sim.never_ack.clear();
    sim.ack_epochs();
    sim.advance_ms(5_000);
    assert_eq!(
        sim.table.blockers(sim.now, &sim.table.ops()[0]),
        ["buckets of worker.user move to 2 workers: waits for a failover in the cluster"]
    );
    sim.table.set_failing_over(false);
    sim.tick();
    sim.ack_epochs();
    assert_eq!(sim.pool_state(USER), (2, 0, false));
    assert_eq!(sim.last_result().code(), 0);
}

#[test]
fn channel_move_that_cannot_drain_says_what_helps() {
    let mut sim = Simulation::new();
    sim.start();
    sim.never_ack = vec![slot0(CHANNEL)];
    sim.scale(CHANNEL, 2);
    sim.table.ack_epoch(slot0(CHANNEL), 1, 2);
    sim.tick();
    let actions = sim.table.tick(sim.now + wk_topology::assignment::MOVE_TIMEOUT);
    let is_advice =
        |action: &Action| matches!(action, Action::OpText { text, .. } if text.contains("worker.push first"));
    assert!(actions.iter().any(is_advice), "{actions:?}");
}

#[test]
fn one_pool_moves_at_a_time_and_latest_scale_wins() {
    let mut sim = Simulation::new();
    sim.start();
    sim.never_ack = vec![slot0(Daemon::Gateway)];
    sim.scale(USER, 2);
    sim.scale(CHANNEL, 3);
    sim.scale(USER, 3);
    let moving = [USER, CHANNEL].map(|pool| sim.pool_state(pool));
    assert_eq!(moving.iter().filter(|(_, next, _)| *next > 0).count(), 1, "{moving:?}");
    sim.never_ack.clear();
    sim.ack_epochs();
    assert_eq!([USER, CHANNEL].map(|pool| sim.pool_state(pool)), [(3, 0, false), (3, 0, false)]);
    sim.begin(OpKind::Stop, &[], Flags::default()).unwrap();
    assert!(sim.table.is_down());
}

#[test]
fn stop_cancels_a_move() {
    let mut sim = Simulation::new();
    sim.start();
    sim.never_ack = vec![slot0(Daemon::Gateway)];
    sim.scale(USER, 2);
    sim.begin(OpKind::Stop, &[], Flags::default()).unwrap();
    assert!(sim.table.is_down());
    assert_eq!(sim.pool_state(USER).1, 0);
}

#[test]
fn next_supervisor_restarts_a_move() {
    let mut sim = Simulation::new();
    sim.start();
    sim.never_ack = vec![slot0(Daemon::Gateway)];
    sim.scale(USER, 2);
    let desired = sim.table.desired_state();
    let mut next = ProcessTable::new(NodeSpec::standard(Duration::from_secs(60)), BTreeMap::new(), desired.epoch, 7);
    next.restore(desired.clone(), &BTreeMap::new());
    assert_eq!((next.owner_count(USER), next.slots(USER), next.epoch()), (1, 2, desired.epoch + 1));
}

#[test]
fn pools_in_one_process_move_sequentially() {
    let mut sim = Simulation::with_spec(NodeSpec::standard(Duration::from_secs(60)).with_single_worker_process());
    sim.start();
    sim.scale(USER, 2);
    let all = [Pool::User, Pool::Channel, Pool::Push].map(|p| sim.pool_state(Daemon::Worker(p)));
    assert_eq!((all, sim.table.epoch()), ([(2, 0, false); 3], 10));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Checks these rules under random crashes, delays and scales. Every slot that owns buckets has an instance. Only
    /// one pool moves at a time. Epochs only grow. In the end, the wanted number of slots owns the buckets.
    #[test]
    fn ownership_converges_to_wanted_slots(steps in prop::collection::vec((0u8..6, 0u16..4, 1u16..5), 1..60)) {
        let mut sim = Simulation::new();
        sim.start();
        let pools = [USER, CHANNEL, Daemon::Worker(Pool::Push)];
        let mut epoch = sim.table.epoch();
        for (action, slot, size) in steps {
            let pool = pools[usize::from(size) % 3];
            match action {
                0 => sim.scale(pool, size),
                1 => sim.send_event(InstanceName { daemon: pool, slot },
                    ProcessEvent::Exited(ProcessExit::Signal { signal: 9, core: false })),
                2 => sim.never_ack.push(InstanceName { daemon: pool, slot }),
                3 => sim.never_ack.clear(),
                4 => sim.ack_epochs(),
                _ => sim.advance_ms(700 * u64::from(size)),
            }
            prop_assert!(sim.table.epoch() >= epoch);
            epoch = sim.table.epoch();
            let states: Vec<_> = pools.iter().map(|p| (*p, sim.pool_state(*p))).collect();
            prop_assert!(states.iter().filter(|(_, (_, next, _))| *next > 0).count() <= 1);
            for (pool, (slots, next, migrating)) in states {
                prop_assert!(!migrating || next > 0);
                let needed = slots.max(next);
                let mut owners = (0..u16::try_from(needed).unwrap()).map(|slot| InstanceName { daemon: pool, slot });
                let all_exist = owners.all(|name| sim.table.view(sim.now, name).is_some_and(|v| v.wanted));
                prop_assert!(all_exist, "an owner without an instance");
            }
        }
        sim.never_ack.clear();
        sim.ack_epochs();
        sim.advance_ms(600_000);
        for pool in pools {
            prop_assert_eq!((sim.pool_state(pool).0, sim.pool_state(pool).1), (usize::from(sim.table.slots(pool)), 0));
        }
    }
}
