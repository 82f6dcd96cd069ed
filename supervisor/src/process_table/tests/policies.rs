//! Tests policies of single daemons, such as a restart after being unready for too long, or an end together with the
//! supervisor.

use super::*;
use wk_config::Orphans;

const API: Daemon = Daemon::Api;

fn with_policy(change: impl FnOnce(&mut wk_config::DaemonPolicy)) -> NodeSpec {
    let mut spec = NodeSpec::standard(Duration::from_secs(60));
    change(&mut spec.daemons.get_mut(&API).unwrap().policy);
    spec
}

fn unready_api_node() -> Simulation {
    let mut sim = Simulation::with_spec(with_policy(|d| d.unready_restart = Some(Duration::from_secs(30))));
    sim.start();
    sim.send_event(slot0(API), ProcessEvent::Serving(false));
    sim
}

fn generation(sim: &Simulation) -> u64 {
    sim.table.view(sim.now, slot0(API)).unwrap().generation
}

#[test]
fn fault_11_unready_restart_policy_restarts_daemon() {
    let mut sim = unready_api_node();
    sim.advance_ms(20_000);
    sim.send_event(slot0(API), ProcessEvent::Serving(true));
    sim.send_event(slot0(API), ProcessEvent::Serving(false));
    sim.advance_ms(29_000);
    assert_eq!((sim.state(slot0(API)), generation(&sim)), (State::Degraded, 1), "its timer starts again");
    sim.advance_ms(2_000);
    let view = sim.table.view(sim.now, slot0(API)).unwrap();
    assert_eq!((view.state, view.generation, view.restarts), (State::Ready, 2, 1));
}

#[test]
fn fault_11_missing_requirement_suspends_unready_restart() {
    let mut sim = unready_api_node();
    sim.missing_binaries.push(Daemon::Cluster);
    sim.exit_process(Daemon::Cluster, ProcessExit::Code(1));
    sim.advance_ms(100_000);
    assert_eq!((sim.state(slot0(API)), generation(&sim)), (State::Degraded, 1));
    sim.missing_binaries.clear();
    sim.begin(OpKind::Start, &["cluster"], Flags::default()).unwrap();
    sim.advance_ms(29_000);
    assert_eq!(generation(&sim), 1);
    sim.advance_ms(2_000);
    assert_eq!(generation(&sim), 2);
}

#[test]
fn fault_11_hold_prevents_unready_restart() {
    let mut sim = unready_api_node();
    sim.table.hold(&["api".to_owned()]).unwrap();
    sim.advance_ms(100_000);
    assert_eq!((sim.state(slot0(API)), generation(&sim)), (State::Degraded, 1));
}

/// Simulates the next supervisor, which uses `spec`. It finds all instances alive, except the api if `alive` is false.
fn successor(first: &Simulation, spec: NodeSpec, alive: bool) -> Simulation {
    let mut next = Simulation::with_spec(spec);
    next.now = first.now;
    next.table.restore(first.table.desired_state(), &BTreeMap::new());
    next.live = first.live.clone();
    for instance in first.table.instances() {
        let live = alive || instance.name != slot0(API);
        next.table.adopt(next.now, instance.clone(), live, false);
    }
    for instance in first.table.instances().filter(|i| i.name != slot0(API)) {
        next.send_event(instance.name, ProcessEvent::Serving(true));
    }
    next
}

#[test]
fn fault_41_exit_with_supervisor_is_not_a_crash() {
    let kill_policy = || with_policy(|d| d.orphans = Orphans::Kill);
    let mut first = Simulation::with_spec(kill_policy());
    first.start();
    // The kernel has already sent SIGTERM. A second one would cut the drain short.
    let mut sim = successor(&first, kill_policy(), true);
    sim.tick();
    assert_eq!((sim.state(slot0(API)), generation(&sim)), (State::Draining, 1));
    sim.exit_process(API, ProcessExit::Code(0));
    sim.advance_ms(100);
    let view = sim.table.view(sim.now, slot0(API)).unwrap();
    assert_eq!((view.state, view.generation, view.restarts), (State::Ready, 2, 0));

    let mut sim = successor(&first, kill_policy(), true);
    sim.advance_ms(10_000);
    sim.advance_ms(100);
    assert_eq!((sim.state(slot0(API)), generation(&sim)), (State::Ready, 2), "killed at its deadline");

    let mut sim = successor(&first, kill_policy(), false);
    sim.exit_process(API, ProcessExit::Unknown);
    sim.advance_ms(100);
    let view = sim.table.view(sim.now, slot0(API)).unwrap();
    assert_eq!((view.state, view.generation, view.restarts), (State::Ready, 2, 0), "it ended while no supervisor ran");
}

#[test]
fn fault_41_orphan_policy_change_covers_running_daemons() {
    let adopt_policy = || with_policy(|_| {});
    let kill_policy = || with_policy(|d| d.orphans = Orphans::Kill);
    let mut first = Simulation::with_spec(adopt_policy());
    first.start();
    let mut sim = successor(&first, kill_policy(), true);
    sim.tick();
    assert_eq!(sim.stopped, [slot0(API)], "the supervisor sends SIGTERM");
    sim.advance_ms(100);
    assert_eq!(generation(&sim), 2);
    let mut first = Simulation::with_spec(kill_policy());
    first.start();
    let mut sim = successor(&first, adopt_policy(), true);
    sim.tick();
    assert_eq!(sim.state(slot0(API)), State::Draining, "the kernel sent SIGTERM under the old policy");
}

#[test]
fn start_parallelism_spawns_only_unblocked_daemons() {
    let spawned = |start_parallelism| {
        let mut sim = Simulation::with_spec(NodeSpec {
            start_parallelism: NonZeroU16::new(start_parallelism),
            ..NodeSpec::standard(Duration::from_secs(60))
        });
        sim.never_ready = vec![slot0(Daemon::Cluster), slot0(Daemon::Gateway)];
        sim.start();
        let first = sim.live.len();
        sim.send_event(slot0(Daemon::Cluster), ProcessEvent::Serving(true));
        let second: Vec<Daemon> = sim.live.keys().map(|n| n.daemon).collect();
        sim.send_event(slot0(Daemon::Gateway), ProcessEvent::Serving(true));
        assert_eq!(sim.table.node_state(), NodeState::Ready, "{start_parallelism}");
        (first, second)
    };
    assert_eq!(spawned(0).0, 7, "all at once");
    for start_parallelism in [1, 5] {
        assert_eq!(
            spawned(start_parallelism),
            (1, vec![Daemon::Cluster, Daemon::Gateway]),
            "a daemon is spawned only when its requirements are ready"
        );
    }
}

/// Crashes the api whenever it runs, for this many seconds.
fn crash_for(sim: &mut Simulation, seconds: u64) {
    for _ in 0..seconds * 2 {
        sim.exit_process(API, ProcessExit::Code(1));
        sim.advance_ms(500);
    }
}

#[test]
fn fault_15_crash_loop_is_reported_once_and_ends_when_stable() {
    let mut sim = Simulation::new();
    sim.start();
    crash_for(&mut sim, 400);
    let view = sim.table.view(sim.now, slot0(API)).unwrap();
    assert!(view.crash_loop, "the crash loop lasts although the delay is 30 s: {:?}", sim.crash_looping);
    assert!(
        sim.crash_looping == [slot0(API)],
        "the crash loop lasts although the delay is 30 s: {:?}",
        sim.crash_looping
    );
    sim.advance_ms(40_000);
    assert_eq!(sim.state(slot0(API)), State::Ready);
    assert!(sim.table.view(sim.now, slot0(API)).unwrap().crash_loop, "it was not stable yet");
    sim.advance_ms(60_000);
    assert!(!sim.table.view(sim.now, slot0(API)).unwrap().crash_loop);
    crash_for(&mut sim, 10);
    assert_eq!(
        (sim.crash_looping.len(), sim.escalated.len()),
        (2, 0),
        "a second crash loop is reported, and does not stop the node"
    );
}

#[test]
fn crash_loop_escalates_by_policy() {
    let mut sim = Simulation::with_spec(with_policy(|d| d.escalate_after = Some(Duration::from_secs(100))));
    sim.start();
    crash_for(&mut sim, 90);
    assert_eq!(sim.escalated, []);
    crash_for(&mut sim, 30);
    assert_eq!(sim.escalated, [slot0(API)]);
    crash_for(&mut sim, 100);
    assert_eq!(sim.escalated.len(), 1, "once");
    // A crash loop does not end the node if the instance recovers or is held.
    let mut sim = Simulation::with_spec(with_policy(|d| d.escalate_after = Some(Duration::from_secs(100))));
    sim.start();
    crash_for(&mut sim, 10);
    sim.advance_ms(400_000);
    crash_for(&mut sim, 10);
    sim.table.hold(&["api".to_owned()]).unwrap();
    sim.advance_ms(400_000);
    assert_eq!((sim.crash_looping.len(), sim.escalated.len()), (2, 0));
}

#[test]
fn max_restarts_counts_consecutive_crashes() {
    let mut sim = Simulation::with_spec(with_policy(|d| d.max_restarts = 2));
    sim.start();
    let crash = |sim: &mut Simulation| {
        sim.exit_process(API, ProcessExit::Code(1));
        sim.advance_ms(2_000);
        sim.state(slot0(API))
    };
    for _ in 0..3 {
        assert_eq!([crash(&mut sim), crash(&mut sim)], [State::Ready; 2]);
        // After the daemon has run stably, earlier crashes no longer count.
        sim.advance_ms(70_000);
    }
    assert_eq!([crash(&mut sim), crash(&mut sim), crash(&mut sim)], [State::Ready, State::Ready, State::Failed]);
    sim.advance_ms(600_000);
    assert_eq!(sim.state(slot0(API)), State::Failed, "given up");
    for kind in [OpKind::Restart, OpKind::Start] {
        sim.begin(kind, &["api"], Flags::default()).unwrap();
        sim.advance_ms(3_000);
        assert_eq!(
            [crash(&mut sim), crash(&mut sim), crash(&mut sim)],
            [State::Ready, State::Ready, State::Failed],
            "{kind:?}"
        );
    }
    assert!(sim.table.view(sim.now, slot0(API)).unwrap().restarts > 10, "the view counts all restarts");
}

#[test]
fn restart_never_needs_manual_restart() {
    for exit in [ProcessExit::Code(1), ProcessExit::Signal { signal: 9, core: false }] {
        let mut sim = Simulation::with_spec(with_policy(|d| d.restart = wk_config::Restart::Never));
        sim.start();
        sim.exit_process(API, exit);
        sim.advance_ms(600_000);
        assert_eq!((sim.state(slot0(API)), generation(&sim)), (State::Failed, 1), "{exit}");
        // A requested restart does not count as a restart after a crash.
        sim.begin(OpKind::Restart, &["api"], Flags::default()).unwrap();
        sim.advance_ms(3_000);
        assert_eq!((sim.state(slot0(API)), generation(&sim), sim.last_result().code()), (State::Ready, 2, 0), "{exit}");
        sim.begin(OpKind::Restart, &["api"], Flags::default()).unwrap();
        sim.advance_ms(3_000);
        assert_eq!((sim.state(slot0(API)), generation(&sim)), (State::Ready, 3), "{exit}");
    }
}
