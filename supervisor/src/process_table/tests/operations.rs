//! Tests the rows of the fault catalogue (`supervisor/tests/faults.md`) that need only the table's logic.

use super::*;

const USER: Daemon = Daemon::Worker(Pool::User);

fn queued_count(sim: &Simulation) -> usize {
    sim.table.queued_requests().count()
}

fn slot(daemon: Daemon, slot: u16) -> InstanceName {
    InstanceName { daemon, slot }
}

fn roll_flags(max_unavailable: u32, canary: u32) -> Flags {
    Flags { max_unavailable, canary, ..Flags::default() }
}

#[test]
fn fault_62_stop_cancels_and_rolls_back_a_start() {
    let mut sim = Simulation::new();
    sim.never_ready.push(slot0(Daemon::Api));
    sim.begin(OpKind::Start, &["api"], Flags::default()).unwrap();
    sim.begin(OpKind::Stop, &["api"], Flags::default()).unwrap();
    let codes: Vec<u32> = sim.results.iter().map(|e| e.code()).collect();
    assert_eq!(codes, [7, 0], "the start was cancelled, then the stop ended");
    assert!(sim.live.is_empty(), "cluster and gateway were started with it: {:?}", sim.live);
}

#[test]
fn fault_63_start_queues_behind_stop_or_is_refused() {
    let mut sim = Simulation::new();
    sim.start();
    sim.ignore_sigterm.push(slot0(Daemon::Cluster));
    sim.begin(OpKind::Stop, &[], Flags::default()).unwrap();
    let refusal = sim.begin(OpKind::Start, &[], Flags { no_wait: true, ..Flags::default() }).unwrap_err();
    assert_eq!(refusal.code(), 75);
    assert!(refusal.message.contains("(stop) is in progress"), "{refusal}");
    let id = sim.begin(OpKind::Start, &[], Flags::default()).unwrap();
    assert_eq!(
        (queued_count(&sim), sim.begin(OpKind::Start, &[], Flags::default())),
        (1, Ok(id)),
        "an identical start joins it"
    );
    sim.advance_ms(31_000);
    assert_eq!(sim.table.node_state(), NodeState::Ready);
    assert!(sim.results.iter().all(|e| e.code() == 0));
    assert_eq!(queued_count(&sim), 0);
}

#[test]
fn fault_64_restart_skips_waiting_instance() {
    let mut sim = Simulation::new();
    sim.never_ready.push(slot0(Daemon::Gateway));
    sim.begin(OpKind::Start, &[], Flags { no_rollback: true, ..Flags::default() }).unwrap();
    let op = sim.table.ops()[0].id();
    sim.table.cancel(sim.now, op, "a test").unwrap();
    sim.tick();
    sim.begin(OpKind::Restart, &["api"], Flags::default()).unwrap();
    assert!(sim.last_result().message.contains("api@0 was not running yet"), "{}", sim.last_result().message);
    assert_eq!((sim.state(slot0(Daemon::Api)), sim.live[&slot0(Daemon::Api)]), (State::Waiting, 1));
}

#[test]
fn fault_65_stopping_a_dependency_alone_needs_force() {
    let mut sim = Simulation::new();
    sim.start();
    let refusal = sim.begin(OpKind::Stop, &["api"], Flags::default()).unwrap_err();
    assert_eq!(refusal.code(), 64, "{refusal}");
    assert!(refusal.message.contains("--cascade"), "{refusal}");
    assert!(refusal.message.contains("worker.user@0"), "{refusal}");
    sim.begin(OpKind::Stop, &["api"], Flags { force_alone: true, ..Flags::default() }).unwrap();
    assert_eq!((sim.state(slot0(Daemon::Api)), sim.state(slot0(USER))), (State::Down, State::Degraded));
}

#[test]
fn fault_66_scale_during_roll_converges() {
    let mut sim = Simulation::new();
    sim.start();
    sim.begin(OpKind::Scale(CHANNEL, 3), &[], Flags::default()).unwrap();
    sim.begin(OpKind::Roll, &["worker.channel"], roll_flags(1, 0)).unwrap();
    sim.advance_ms(500);
    sim.begin(OpKind::Scale(CHANNEL, 2), &[], Flags::default()).unwrap();
    assert_eq!(sim.last_result().code(), 0, "the scale did not wait for the roll");
    sim.advance_ms(10_000);
    assert_eq!(sim.last_result().code(), 0);
    assert!(
        sim.last_result().message.starts_with("rolled 2; worker.channel@2 was stopped"),
        "{}",
        sim.last_result().message
    );
    let generations: Vec<u64> = (0..2).map(|n| sim.live[&slot(CHANNEL, n)]).collect();
    assert_eq!((generations, sim.live.contains_key(&slot(CHANNEL, 2))), (vec![2, 2], false));
}

#[test]
fn fault_67_roll_stops_at_first_failure() {
    let mut sim = Simulation::new();
    sim.start();
    sim.begin(OpKind::Scale(CHANNEL, 3), &[], Flags::default()).unwrap();
    sim.begin(OpKind::Roll, &["worker.channel"], roll_flags(1, 0)).unwrap();
    sim.advance_ms(2_500);
    assert_eq!(sim.live[&slot(CHANNEL, 1)], 2, "the first is done, the second is being replaced");
    // It became ready, but dies before it was ready for long enough.
    sim.send_event(slot(CHANNEL, 1), ProcessEvent::Exited(ProcessExit::Code(1)));
    sim.tick();
    assert_eq!(sim.last_result().code(), 8);
    let message = &sim.last_result().message;
    assert!(message.contains("worker.channel@1 failed: exit 1"), "{message}");
    assert!(message.contains("wkctl roll worker.channel@1 worker.channel@2"), "{message}");
    assert_eq!(sim.live[&slot(CHANNEL, 2)], 1, "the rest is on the old generation");
}

#[test]
fn fault_67_canary_stops_early_and_prints_next_command() {
    let mut sim = Simulation::new();
    sim.start();
    sim.begin(OpKind::Scale(CHANNEL, 4), &[], Flags::default()).unwrap();
    sim.begin(OpKind::Roll, &["worker.channel"], roll_flags(2, 2)).unwrap();
    assert!(sim.live.values().filter(|g| **g == 2).count() == 2, "two at a time");
    sim.advance_ms(3_000);
    assert_eq!(
        (sim.last_result().code(), sim.last_result().message.as_str()),
        (0, "canary: rolled 2; to continue: wkctl roll worker.channel@2 worker.channel@3")
    );
    assert_eq!(sim.live[&slot(CHANNEL, 3)], 1);
}

#[test]
fn fault_68_same_idempotency_key_joins_operation() {
    let mut sim = Simulation::new();
    sim.never_ready.push(slot0(Daemon::Cluster));
    let keyed_request = |kind, key: &str, names: &[&str]| {
        let names = names.iter().map(|n| (*n).to_owned()).collect();
        Request::with_params(kind, Flags { names, idempotency_key: key.into(), ..Flags::default() })
    };
    let request = |key| keyed_request(OpKind::Start, key, &[]);
    let first = sim.table.begin_op(sim.now, request("a")).unwrap();
    assert_eq!(sim.table.begin_op(sim.now, request("a")), Ok(first));
    assert_eq!(sim.table.begin_op(sim.now, request("")), Ok(first), "an identical start without a key joins it");
    sim.tick();
    let restart = |key| keyed_request(OpKind::Restart, key, &["cluster"]);
    let queued = sim.table.begin_op(sim.now, restart("b")).unwrap();
    assert_ne!(queued, first);
    assert_eq!(sim.table.begin_op(sim.now, restart("b")), Ok(queued), "the key also joins a queued request");
}

#[test]
fn fault_75_flapping_dependency_restarts_no_dependents() {
    let mut sim = Simulation::new();
    sim.start();
    for _ in 0..8 {
        sim.never_ready.push(slot0(Daemon::Cluster));
        sim.exit_process(Daemon::Cluster, ProcessExit::Code(1));
        assert_eq!(sim.state(slot0(Daemon::Api)), State::Degraded);
        sim.advance_ms(40_000);
        assert_eq!(sim.state(slot0(Daemon::Api)), State::Degraded);
        sim.never_ready.clear();
        sim.send_event(slot0(Daemon::Cluster), ProcessEvent::Serving(true));
        assert_eq!(sim.state(slot0(Daemon::Api)), State::Ready);
    }
    assert!(sim.live[&slot0(Daemon::Cluster)] > 8);
    assert!(sim.live.iter().all(|(n, generation)| n.daemon == Daemon::Cluster || *generation == 1), "{:?}", sim.live);
    assert_eq!(sim.table.node_state(), NodeState::Ready);
}

#[test]
fn fault_76_failed_dependency_blocks_only_new_processes() {
    let mut sim = Simulation::new();
    sim.start();
    sim.exit_process(Daemon::Api, ProcessExit::Code(78));
    sim.tick();
    let view = sim.table.view(sim.now, slot0(USER)).unwrap();
    assert_eq!(
        (view.state, view.generation, view.reason.as_str()),
        (State::Degraded, 1, "dependency not ready: api@0 is failed")
    );
    assert_eq!(sim.table.node_state(), NodeState::Degraded);
    let row = sim
        .table
        .node_table(sim.now, 1, |_, _| Default::default())
        .instances
        .into_iter()
        .find(|r| r.name == "worker.user@0");
    assert_eq!(row.unwrap().state(), wk_proto::node::v1::State::Ready, "the state that it reports itself");
    sim.send_event(slot0(USER), ProcessEvent::Exited(ProcessExit::Code(1)));
    sim.advance_ms(1_000);
    let view = sim.table.view(sim.now, slot0(USER)).unwrap();
    assert_eq!((view.state, view.reason.as_str()), (State::Blocked, "api@0 failed: exit 78 (configuration refused)"));
    let chain: Vec<String> = sim.table.cause_chain(sim.now, slot0(USER)).iter().map(|v| v.name.to_string()).collect();
    assert_eq!(chain, ["worker.user@0", "api@0"]);
    sim.table.reset(&["api".into()]).unwrap();
    sim.tick();
    assert_eq!(sim.table.node_state(), NodeState::Ready, "one reset brings both back");
}

#[test]
fn node_without_required_daemon_is_degraded() {
    let flags = [Flags { force_alone: true, ..Flags::default() }, Flags { cascade: true, ..Flags::default() }];
    for (daemon, flags) in
        ["gateway", "api", "worker.push"].into_iter().flat_map(|daemon| flags.clone().map(|flags| (daemon, flags)))
    {
        let mut sim = Simulation::new();
        sim.start();
        sim.begin(OpKind::Stop, &[daemon], flags).unwrap();
        sim.tick();
        assert_eq!(sim.table.node_state(), NodeState::Degraded, "{daemon}");
        sim.begin(OpKind::Start, &[], Flags::default()).unwrap();
        sim.tick();
        assert_eq!(sim.table.node_state(), NodeState::Ready, "{daemon}");
    }
    let mut sim = Simulation::new();
    sim.start();
    sim.begin(OpKind::Stop, &["gateway"], Flags { force_alone: true, ..Flags::default() }).unwrap();
    sim.tick();
    assert_eq!(sim.table.view(sim.now, slot0(Daemon::Api)).unwrap().reason, "dependency not ready: gateway@0 is down");
    sim.begin(OpKind::Start, &["gateway"], Flags::default()).unwrap();
    sim.begin(OpKind::Stop, &["plugin-host"], Flags::default()).unwrap();
    sim.tick();
    assert_eq!(sim.table.node_state(), NodeState::Ready, "clients do not need it");
}

#[test]
fn fault_77_pool_restarts_are_rate_limited() {
    let mut sim = Simulation::new();
    sim.start();
    sim.begin(OpKind::Scale(CHANNEL, 16), &[], Flags::default()).unwrap();
    let all: Vec<InstanceName> = (0..16).map(|n| slot(CHANNEL, n)).collect();
    let crash_all =
        |sim: &mut Simulation| all.iter().for_each(|n| sim.send_event(*n, ProcessEvent::Exited(ProcessExit::Code(1))));
    crash_all(&mut sim);
    assert!(all.iter().all(|n| sim.live.get(n) == Some(&2)), "the first restart has no delay");
    crash_all(&mut sim);
    sim.advance_ms(9_000);
    let third_generation = all.iter().filter(|n| sim.live.get(n) == Some(&3)).count();
    assert_eq!(
        third_generation,
        crate::limits::RESTARTS_PER_WINDOW_MAX,
        "later restarts are limited for the whole node"
    );
    sim.advance_ms(12_000);
    assert!(all.iter().all(|n| sim.live.get(n) == Some(&3)));
}

#[test]
fn fault_77_pool_crash_loop_is_reported_once() {
    let mut sim = Simulation::new();
    sim.start();
    sim.begin(OpKind::Scale(CHANNEL, 3), &[], Flags::default()).unwrap();
    for _ in 0..8 {
        for name in (0..3).map(|n| slot(CHANNEL, n)) {
            sim.send_event(name, ProcessEvent::Exited(ProcessExit::Code(1)));
        }
        sim.advance_ms(4_000);
    }
    let flagged = sim.table.views(sim.now).iter().filter(|v| v.crash_loop).count();
    assert_eq!((flagged, sim.crash_looping.len()), (3, 1), "{:?}", sim.crash_looping);
    // Crashes of another daemon are reported separately.
    for _ in 0..8 {
        sim.exit_process(Daemon::Api, ProcessExit::Code(1));
        sim.advance_ms(4_000);
    }
    assert_eq!(sim.crash_looping.len(), 2);
}

#[test]
fn fault_78_rollback_continues_past_unkillable_process() {
    let mut sim = Simulation::new();
    sim.missing_binaries.push(Daemon::Worker(Pool::Push));
    sim.ignore_sigterm.push(slot0(Daemon::Gateway));
    sim.unkillable.push(slot0(Daemon::Gateway));
    sim.begin(OpKind::Start, &[], Flags::default()).unwrap();
    sim.advance_ms(120_000);
    assert_eq!(sim.last_result().code(), 6);
    assert!(sim.last_result().message.ends_with("not killable: gateway@0"), "{}", sim.last_result().message);
    assert_eq!(sim.state(slot0(Daemon::Gateway)), State::Stuck);
    assert_eq!(
        sim.live.keys().copied().collect::<Vec<_>>(),
        [slot0(Daemon::Gateway)],
        "the other daemons were stopped"
    );
}

#[test]
fn held_instance_is_untouched_until_unhold() {
    let mut sim = Simulation::new();
    sim.start();
    sim.table.hold(&["worker.user".into()]).unwrap();
    for _ in 0..5 {
        sim.send_event(slot0(USER), ProcessEvent::LivenessChecked(ProbeResult::NoResponse));
    }
    assert_eq!(sim.state(slot0(USER)), State::Suspect, "a debugger makes every process look hung");
    sim.begin(OpKind::Roll, &["worker.user"], roll_flags(1, 0)).unwrap();
    assert!(sim.last_result().message.contains("worker.user@0 is held"), "{}", sim.last_result().message);
    assert_eq!(
        sim.begin(OpKind::Stop, &["worker.user"], Flags { force_alone: true, ..Flags::default() }).unwrap_err().code(),
        64
    );
    let refused = sim.begin(OpKind::Restart, &["worker.user"], Flags::default()).unwrap_err();
    assert_eq!(refused.code(), 64, "{refused}");
    assert!(refused.message.contains("nothing was restarted, worker.user@0 is held"), "{refused}");
    sim.send_event(slot0(USER), ProcessEvent::Exited(ProcessExit::Code(1)));
    sim.advance_ms(60_000);
    assert!(!sim.live.contains_key(&slot0(USER)));
    assert_eq!(
        sim.table.view(sim.now, slot0(USER)).unwrap().reason,
        "held by an operator; exit 1; `wkctl unhold` starts it"
    );
    sim.table.unhold(&["worker.user".into()]).unwrap();
    sim.tick();
    assert_eq!(sim.live.get(&slot0(USER)), Some(&2));
}

#[test]
fn operations_on_different_daemons_run_in_parallel() {
    let mut sim = Simulation::new();
    sim.start();
    sim.ignore_sigterm.push(slot0(USER));
    sim.begin(OpKind::Restart, &["worker.user"], Flags::default()).unwrap();
    sim.begin(OpKind::Restart, &["gateway"], Flags::default()).unwrap();
    assert_eq!(sim.live.get(&slot0(Daemon::Gateway)), Some(&2), "operations on different daemons run in parallel");
    sim.begin(OpKind::Restart, &["worker.user"], Flags::default()).unwrap();
    assert_eq!(queued_count(&sim), 1, "an operation on the same daemon is queued");
    sim.advance_ms(11_000);
    sim.ignore_sigterm.clear();
    sim.advance_ms(11_000);
    assert_eq!((queued_count(&sim), sim.live.get(&slot0(USER))), (0, Some(&3)));
}

#[test]
fn changed_pool_size_replaces_scale_override() {
    let mut sim = Simulation::new();
    sim.start();
    let configured = |n: u16| BTreeMap::from([(CHANNEL, n)]);
    let spec = sim.table.spec().clone();
    sim.begin(OpKind::Scale(CHANNEL, 3), &[], Flags::default()).unwrap();
    sim.table.reconfigure(spec.clone(), BTreeMap::new());
    assert_eq!(sim.table.slot_overrides(), configured(3));
    sim.table.reconfigure(spec, configured(2));
    sim.tick();
    assert_eq!((sim.table.slots(CHANNEL), sim.table.slot_overrides().len()), (2, 0));
    assert!(!sim.live.contains_key(&slot(CHANNEL, 2)), "row 74: what is no longer in the file is drained");
}

#[test]
fn plans_list_steps_reasons_and_refusals() {
    let mut sim = Simulation::new();
    let ms = Duration::from_millis;
    let plan = |sim: &Simulation, kind, names: &[&str], starts: &[crate::process_table::timing::StartTiming]| {
        let names = names.iter().map(|n| (*n).to_owned()).collect();
        sim.table.plan(
            &Request::with_params(kind, Flags { names, ..roll_flags(1, 0) }),
            &plan::StartEstimates::from_history(starts),
        )
    };
    let first = plan(&sim, OpKind::Start, &[], &[]).unwrap();
    assert!(first.total_us.is_none(), "{first:?}");
    assert!(first.summary.contains("no start was timed yet"), "{first:?}");
    sim.start();
    let instance_timing = |daemon, init, handshake| crate::process_table::timing::InstanceTiming {
        name: slot0(daemon),
        wait: Duration::ZERO,
        exec: ms(1),
        init: ms(init),
        handshake: ms(handshake),
        ready_at: ms(init + handshake),
        critical: false,
    };
    let rows =
        Daemon::ALL.into_iter().map(|d| instance_timing(d, 99, if d == Daemon::Cluster { 400 } else { 10 })).collect();
    let starts = [crate::process_table::timing::StartTiming { rows, total: ms(540), overhead: None }];
    sim.begin(OpKind::Stop, &[], Flags::default()).unwrap();
    let start = plan(&sim, OpKind::Start, &[], &starts).unwrap();
    // The cluster takes 100 ms to come up and 400 ms for its handshake. Then gateway, api, channel and push take 10 ms
    // each.
    assert_eq!(
        (start.total_us, start.summary.as_str()),
        (Some(540_000), "critical path: cluster → gateway → api → worker.channel → worker.push")
    );
    assert!(
        start
            .steps
            .iter()
            .any(|s| s.action == "activate gateway@0" && s.at_us == Some(500_000) && s.because == "cluster ready"),
        "{start:?}"
    );
    assert_eq!(start.steps.last().map(|s| s.action.as_str()), Some("admit clients"));
    sim.start();
    let stop = plan(&sim, OpKind::Stop, &[], &starts).unwrap();
    assert!(stop.steps[0].action.starts_with("quiesce"), "{stop:?}");
    assert_eq!(stop.steps.last().unwrap().action, "stop cluster@0", "{stop:?}");
    assert_eq!(plan(&sim, OpKind::Stop, &["api"], &starts).unwrap_err().code(), 64);
    let scale_up = plan(&sim, OpKind::Scale(CHANNEL, 3), &[], &starts).unwrap();
    assert_eq!(scale_up.steps[0].action, "spawn and activate worker.channel@1, worker.channel@2");
    assert!(scale_up.steps[1].action.starts_with("distribute the buckets"), "when they are ready: {scale_up:?}");
    assert_eq!(scale_up.steps[1].at_us, Some(110_000), "when they are ready: {scale_up:?}");
    sim.begin(OpKind::Scale(CHANNEL, 3), &[], Flags::default()).unwrap();
    let scale_down = plan(&sim, OpKind::Scale(CHANNEL, 1), &[], &starts).unwrap();
    assert!(scale_down.steps[0].action.starts_with("distribute the buckets"), "{scale_down:?}");
    assert_eq!(scale_down.steps[1].action, "drain worker.channel@1, worker.channel@2");
    sim.begin(OpKind::Scale(CHANNEL, 1), &[], Flags::default()).unwrap();
    let roll = plan(&sim, OpKind::Roll, &["worker"], &starts).unwrap();
    assert_eq!((roll.steps.len(), roll.total_us), (3, Some(3 * 2_110_000)));
}

/// `docs/internals/supervisor.md` §2: a rollback stops what the start has started, and keeps what ran before.
#[test]
fn rollback_on_running_node_stops_only_new_instances() {
    let mut sim = Simulation::new();
    sim.start();
    let api = slot0(Daemon::Api);
    let plugins = slot0(Daemon::PluginHost);
    sim.begin(OpKind::Stop, &["plugin-host", "worker.push"], Flags { force_alone: true, ..Flags::default() }).unwrap();
    sim.send_event(api, ProcessEvent::Serving(false));
    sim.missing_binaries.push(Daemon::Worker(Pool::Push));
    let before = sim.live.clone();
    sim.start();
    assert_eq!((sim.last_result().code(), sim.table.accepts_clients()), (6, true), "{:?}", sim.last_result());
    assert_eq!(sim.live, before, "{:?}", sim.stopped);
    assert_eq!([sim.state(api), sim.state(plugins)], [State::Degraded, State::Down]);
    assert_eq!(sim.last_result().stops.iter().map(|s| s.name.clone()).collect::<Vec<_>>(), [plugins.to_string()]);
    // A start retries an instance that had failed. If it fails again, the rollback does not mark it as stopped.
    sim.missing_binaries.push(Daemon::Api);
    sim.send_event(api, ProcessEvent::Exited(ProcessExit::Code(1)));
    sim.advance_ms(1_000);
    sim.start();
    assert_eq!((sim.last_result().code(), sim.state(api), sim.table.is_wanted(api)), (6, State::Failed, true));
    assert!(sim.table.accepts_clients());
}

#[test]
fn start_times_out_on_not_serving_daemon() {
    for (keep_going, code) in [(false, 6), (true, 5)] {
        let mut sim = Simulation::new();
        sim.start();
        sim.send_event(slot0(Daemon::Api), ProcessEvent::Serving(false));
        let count = sim.results.len();
        sim.begin(OpKind::Start, &["api"], Flags { keep_going, ..Flags::default() }).unwrap();
        sim.advance_ms(30_000);
        sim.send_event(slot0(Daemon::Api), ProcessEvent::Serving(true));
        sim.advance_ms(3_000);
        assert_eq!((sim.results.len(), sim.last_result().code()), (count + 1, 0), "it came back");
        sim.send_event(slot0(Daemon::Api), ProcessEvent::Serving(false));
        sim.begin(OpKind::Start, &["api"], Flags { keep_going, ..Flags::default() }).unwrap();
        sim.advance_ms(61_000);
        assert_eq!(
            (sim.results.len(), sim.last_result().code(), sim.state(slot0(Daemon::Api))),
            (count + 2, code, State::Degraded)
        );
        assert!(
            sim.last_result().message.contains("api@0 failed: it says it cannot take work"),
            "{:?}",
            sim.last_result()
        );
    }
}
