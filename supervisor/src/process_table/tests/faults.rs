//! Tests the rows of the fault catalogue (`supervisor/tests/faults.md`) that need no real processes. Time is simulated.

use super::*;

#[test]
fn wait_reason_names_at_most_three_requirements() {
    let mut sim = Simulation::new();
    sim.never_ready.push(slot0(Daemon::Cluster));
    sim.start();
    let reason = sim.table.view(sim.now, slot0(Daemon::PluginHost)).unwrap().reason;
    assert_eq!(reason, "waits for cluster@0, gateway@0, api@0 and 3 more");
    assert_eq!(sim.table.view(sim.now, slot0(Daemon::PluginHost)).unwrap().waits_for, Some(slot0(Daemon::Cluster)));
}

#[test]
fn unready_daemon_blocks_dependents_until_timeout() {
    let mut sim = Simulation::new();
    sim.never_ready.push(slot0(Daemon::Gateway));
    sim.start();
    assert_eq!(sim.state(slot0(Daemon::Api)), State::Waiting);
    let reason = sim.table.view(sim.now, slot0(Daemon::Api)).unwrap().reason;
    assert_eq!(reason, "waits for gateway@0");
    sim.advance_ms(59_000);
    assert!(sim.results.is_empty());
    sim.advance_ms(20_000);
    assert_eq!(sim.last_result().code(), 6);
    assert_eq!(sim.last_result().message, "gateway@0 failed: not ready before the start timeout");
    assert!(sim.live.is_empty());
    assert!(sim.table.is_down());
}

#[test]
fn fault_10_progress_extends_start_up_to_maximum() {
    let mut sim = Simulation::new();
    let cluster = slot0(Daemon::Cluster);
    sim.never_ready.push(cluster);
    sim.making_progress.push(cluster);
    sim.start();
    sim.advance_ms(300_000);
    assert_eq!(sim.state(cluster), State::Starting, "long after its timeout, it still makes progress");
    assert!(sim.table.view(sim.now, cluster).unwrap().reason.contains("still working"));
    sim.send_event(cluster, ProcessEvent::Serving(true));
    sim.advance_ms(5_000);
    assert_eq!((sim.state(cluster), sim.last_result().code()), (State::Ready, 0));

    let mut sim = Simulation::new();
    sim.never_ready.push(cluster);
    sim.making_progress.push(cluster);
    sim.start();
    sim.advance_ms(700_000);
    assert!(sim.last_result().message.contains("start timeout"), "{:?}", sim.last_result());
}

#[test]
fn external_wait_suspends_the_start_timeout() {
    let mut sim = Simulation::new();
    let cluster = slot0(Daemon::Cluster);
    sim.never_ready.push(cluster);
    sim.start();
    sim.advance_ms(30_000);
    sim.send_event(cluster, ProcessEvent::WaitReason("waits for node 2".into()));
    sim.advance_ms(5 * 3_600_000);
    let view = sim.table.view(sim.now, cluster).unwrap();
    assert_eq!((view.state, view.reason.as_str(), view.waits_externally), (State::Starting, "waits for node 2", true));
    assert!(sim.results.is_empty());
    sim.send_event(cluster, ProcessEvent::WaitReason(String::new()));
    sim.advance_ms(59_000);
    assert!(sim.results.is_empty(), "it has just begun to work");
    sim.advance_ms(20_000);
    assert!(sim.last_result().message.contains("start timeout"), "{:?}", sim.last_result());
}

#[test]
fn reload_restarts_only_instances_still_starting() {
    let mut sim = Simulation::new();
    let cluster = slot0(Daemon::Cluster);
    let api = slot0(Daemon::Api);
    sim.start();
    sim.never_ready.push(cluster);
    sim.begin(OpKind::Stop, &[], Flags::default()).unwrap();
    sim.start();
    sim.send_event(cluster, ProcessEvent::WaitReason("waits for node 2".into()));
    sim.never_ready.clear();
    let generations = sim.last_generations.clone();
    assert_eq!(sim.table.restart_starting(sim.now, &[cluster, api]), [cluster, api]);
    sim.tick();
    assert_eq!(
        (sim.state(cluster), sim.last_generations[&cluster], sim.last_generations[&api]),
        (State::Ready, generations[&cluster] + 1, generations[&api] + 1)
    );
    assert_eq!(
        (sim.last_result().code(), sim.last_generations[&slot0(Daemon::Gateway)]),
        (0, generations[&slot0(Daemon::Gateway)]),
        "the start completes"
    );
    assert_eq!(sim.table.restart_starting(sim.now, &[cluster, api]), [], "ready processes are not restarted");
}

#[test]
fn failover_restart_is_not_a_crash() {
    let mut sim = Simulation::new();
    sim.start();
    sim.advance_ms(3_000);
    let api = slot0(Daemon::Api);
    let has_failure = |actions: &[Action]| {
        actions
            .iter()
            .any(|a| matches!(a, Action::LogInstance { kind: LineKind::Failure, .. } | Action::RecordCrash(..)))
    };
    let generation = sim.live.remove(&api).unwrap();
    let actions = sim.table.step(sim.now, api, generation, ProcessEvent::Exited(ProcessExit::FAILOVER_RESTART));
    assert!(!has_failure(&actions), "{actions:?}");
    sim.run_actions(actions);
    let view = sim.table.view(sim.now, api).unwrap();
    assert_eq!((view.state, view.restarts, view.generation), (State::Ready, 0, generation + 1));
    assert_eq!((view.lease_restarts, view.last_lease_restart), (1, Some(Duration::ZERO)));
}

#[test]
fn failover_restart_delays_a_start_but_never_fails_it() {
    let mut spec = NodeSpec::standard(Duration::from_secs(60));
    let policy = &mut spec.daemons.get_mut(&Daemon::Api).unwrap().policy;
    (policy.max_restarts, policy.escalate_after) = (1, Some(Duration::from_secs(1)));
    let mut sim = Simulation::with_spec(spec);
    let api = slot0(Daemon::Api);
    sim.never_ready.push(api);
    sim.start();
    for _ in 0..10 {
        sim.exit_process(Daemon::Api, ProcessExit::FAILOVER_RESTART);
        assert_eq!(sim.state(api), State::Backoff);
        sim.advance_ms(40_000);
        assert!(sim.live.contains_key(&api), "{:?}", sim.results);
        assert!(sim.results.is_empty(), "{:?}", sim.results);
    }
    assert!(sim.crash_looping.is_empty());
    assert!(sim.escalated.is_empty());
    sim.send_event(api, ProcessEvent::Serving(true));
    sim.advance_ms(3_000);
    assert_eq!((sim.last_result().code(), sim.state(api)), (0, State::Ready));
}

#[test]
fn fault_9_idle_start_gets_no_extension() {
    let mut sim = Simulation::new();
    sim.never_ready.push(slot0(Daemon::Cluster));
    sim.start();
    sim.advance_ms(59_000);
    assert!(sim.results.is_empty());
    sim.advance_ms(10_000);
    assert!(sim.last_result().message.contains("start timeout"), "{:?}", sim.last_result());
}

#[test]
fn fault_9_start_timeout_sends_term_or_abort_by_policy() {
    for (dumps_core, first) in [(false, TerminationStep::Term), (true, TerminationStep::Abort)] {
        let mut spec = NodeSpec::standard(Duration::from_secs(60));
        spec.daemons.get_mut(&Daemon::Api).unwrap().policy.abort_on_timeout = dumps_core;
        let mut sim = Simulation::with_spec(spec);
        let api = slot0(Daemon::Api);
        sim.never_ready.push(api);
        sim.ignore_sigterm.push(api);
        sim.start();
        sim.advance_ms(80_000);
        let sent: Vec<TerminationStep> = sim.signals.iter().filter(|(n, _)| *n == api).map(|(_, sig)| *sig).collect();
        assert_eq!(sent, [first, TerminationStep::Kill]);
        assert_eq!((sim.last_result().code(), sim.table.is_down()), (6, true), "{:?}", sim.last_result());
    }
}

#[test]
fn fault_22_unkillable_process_keeps_slot_without_blocking() {
    let mut sim = Simulation::new();
    sim.start();
    let user = slot0(Daemon::Worker(Pool::User));
    sim.ignore_sigterm.push(user);
    sim.unkillable.push(user);
    sim.begin(OpKind::Stop, &[], Flags { now: true, ..Flags::default() }).unwrap();
    sim.advance_ms(30_000);
    assert_eq!(sim.state(user), State::Stuck);
    assert_eq!((sim.last_result().code(), sim.live.len()), (70, 1), "the others are down: {:?}", sim.last_result());
    assert!(sim.last_result().message.contains("worker.user@0"));
    // The instance is wanted again. No second process is started until the kernel has ended the first.
    sim.start();
    assert_eq!((sim.state(user), sim.live.get(&user)), (State::Stuck, Some(&1)));
    sim.send_event(user, ProcessEvent::Exited(ProcessExit::Signal { signal: 9, core: false }));
    sim.advance_ms(5_000);
    assert_eq!(sim.state(user), State::Ready);
}

#[test]
fn fault_23_store_is_not_killed_while_flushing() {
    let mut sim = Simulation::new();
    sim.start();
    let cluster = slot0(Daemon::Cluster);
    sim.ignore_sigterm.push(cluster);
    sim.making_progress.push(cluster);
    sim.begin(OpKind::Stop, &[], Flags::default()).unwrap();
    sim.advance_ms(200_000);
    assert_eq!(sim.state(cluster), State::Draining, "long after its deadline, it still makes progress");
    // A second signal shortens deadlines, but does not interrupt a flush.
    sim.begin(OpKind::Stop, &[], Flags { fast: true, ..Flags::default() }).unwrap();
    sim.advance_ms(20_000);
    assert_eq!(sim.state(cluster), State::Draining);
    // With a slow disk, the process uses no CPU and transfers no data, but one of its threads waits.
    sim.making_progress.clear();
    sim.in_io_wait.push(cluster);
    sim.advance_ms(20_000);
    assert_eq!(sim.state(cluster), State::Draining);
    sim.in_io_wait.clear();
    sim.advance_ms(10_000);
    assert_eq!((sim.state(cluster), sim.last_result().code()), (State::Down, 0), "it made no more progress");
}

#[test]
fn fault_23_store_is_killed_at_hard_limit_or_by_now() {
    for (kill_now, wait_ms) in [(false, 310_000), (true, 1_000)] {
        let mut sim = Simulation::new();
        sim.start();
        let cluster = slot0(Daemon::Cluster);
        sim.ignore_sigterm.push(cluster);
        sim.making_progress.push(cluster);
        sim.begin(OpKind::Stop, &[], Flags::default()).unwrap();
        sim.advance_ms(40_000);
        if kill_now {
            sim.begin(OpKind::Stop, &[], Flags { now: kill_now, ..Flags::default() }).unwrap();
        }
        sim.advance_ms(wait_ms);
        assert_eq!(sim.state(cluster), State::Down, "now: {kill_now}");
    }
}

#[test]
fn fault_73_stop_timeout_switches_to_fast_deadlines() {
    let mut spec = NodeSpec::standard(Duration::from_secs(60));
    spec.stop_timeout = Duration::from_secs(20);
    let long_deadline = Duration::from_secs(300);
    spec.daemons.values_mut().for_each(|s| s.term_deadline = long_deadline);
    let mut sim = Simulation::with_spec(spec);
    sim.start();
    let cluster = slot0(Daemon::Cluster);
    let api = slot0(Daemon::Api);
    let push = slot0(Daemon::Worker(Pool::Push));
    sim.ignore_sigterm.extend([cluster, api, push]);
    sim.making_progress.push(cluster);
    sim.begin(OpKind::Stop, &[], Flags::default()).unwrap();
    sim.advance_ms(19_900);
    assert_eq!(sim.state(push), State::Draining, "its own deadline is far away");
    sim.advance_ms(3_000);
    assert_eq!([sim.state(push), sim.state(api), sim.state(cluster)], [State::Down, State::Down, State::Draining]);
    sim.advance_ms(60_000);
    assert_eq!(sim.state(cluster), State::Draining, "row 23: it flushes");
    sim.making_progress.clear();
    sim.advance_ms(5_000);
    assert_eq!((sim.state(cluster), sim.last_result().code()), (State::Down, 0));
    // This limit does not apply to a stop of single daemons, and the next full stop has its whole time again.
    sim.ignore_sigterm.retain(|n| *n == push);
    sim.start();
    sim.begin(OpKind::Stop, &["worker.push"], Flags { force_alone: true, ..Flags::default() }).unwrap();
    sim.advance_ms(60_000);
    assert_eq!(sim.state(push), State::Draining);
}

#[test]
fn fault_11_not_serving_daemon_is_degraded_not_restarted() {
    let mut sim = Simulation::new();
    sim.start();
    sim.send_event(slot0(Daemon::Api), ProcessEvent::Serving(false));
    sim.advance_ms(600_000);
    assert_eq!(sim.state(slot0(Daemon::Api)), State::Degraded);
    assert_eq!(sim.table.view(sim.now, slot0(Daemon::Api)).unwrap().generation, 1);
    sim.send_event(slot0(Daemon::Api), ProcessEvent::Serving(true));
    assert_eq!(sim.state(slot0(Daemon::Api)), State::Ready);
}

#[test]
fn fault_76_degraded_reason_names_missing_requirements() {
    let mut sim = Simulation::new();
    sim.start();
    let api = slot0(Daemon::Api);
    let gateway = slot0(Daemon::Gateway);
    let cluster = slot0(Daemon::Cluster);
    let reason = |sim: &Simulation, name| sim.table.view(sim.now, name).unwrap().reason;
    sim.send_event(api, ProcessEvent::Serving(false));
    assert_eq!(reason(&sim, api), "says it cannot take work");
    assert_eq!(sim.table.cause_chain(sim.now, api).len(), 1, "the chain has no other instance");
    sim.missing_binaries.push(Daemon::Cluster);
    sim.exit_process(Daemon::Cluster, ProcessExit::Code(1));
    sim.send_event(gateway, ProcessEvent::Serving(false));
    sim.advance_ms(100);
    assert_eq!(reason(&sim, gateway), "says it cannot take work: cluster@0 is failed");
    assert_eq!(reason(&sim, api), "says it cannot take work: cluster@0 is failed, gateway@0 is degraded");
    let chain: Vec<InstanceName> = sim.table.cause_chain(sim.now, api).iter().map(|v| v.name).collect();
    assert_eq!(chain, [api, cluster], "the chain leads to the failed daemon, not to a degraded one");
}

#[test]
fn fault_6_oom_adds_one_backoff_step() {
    let mut sim = Simulation::new();
    sim.start();
    let user = slot0(Daemon::Worker(Pool::User));
    sim.exit_process(user.daemon, ProcessExit::OutOfMemory);
    let view = sim.table.view(sim.now, user).unwrap();
    assert_eq!(view.state, State::Backoff, "other first crashes are restarted without a pause");
    assert!(view.reason.contains("out of memory"), "{}", view.reason);
    assert!(sim.table.was_killed(user), "the next process is told that the last one was killed");
    sim.advance_ms(5_000);
    assert_eq!(sim.state(user), State::Ready);
}

#[test]
fn fault_19_daemonizing_before_ready_is_permanent() {
    let user = slot0(Daemon::Worker(Pool::User));
    let mut sim = Simulation::new();
    sim.never_ready.push(user);
    sim.start();
    sim.send_event(user, ProcessEvent::LeftoversKilled);
    sim.exit_process(user.daemon, ProcessExit::Code(0));
    assert!(sim.last_result().message.contains("foreground"), "{:?}", sim.last_result());
    let mut sim = Simulation::new();
    sim.start();
    sim.send_event(user, ProcessEvent::LeftoversKilled);
    sim.exit_process(user.daemon, ProcessExit::Code(0));
    sim.advance_ms(5_000);
    assert_eq!(sim.state(user), State::Ready);
}

#[test]
fn fault_1_exit_0_is_a_crash_unless_policy_allows_it() {
    let user = slot0(Daemon::Worker(Pool::User));
    let mut sim = Simulation::new();
    sim.start();
    sim.exit_process(user.daemon, ProcessExit::Code(0));
    sim.advance_ms(100);
    assert_eq!((sim.state(user), sim.table.view(sim.now, user).unwrap().restarts), (State::Ready, 1));
    let mut spec = NodeSpec::standard(Duration::from_secs(60));
    spec.daemons.get_mut(&user.daemon).unwrap().policy.restart = wk_config::Restart::OnFailure;
    let mut sim = Simulation::with_spec(spec);
    sim.start();
    sim.exit_process(user.daemon, ProcessExit::Code(0));
    sim.advance_ms(60_000);
    let view = sim.table.view(sim.now, user).unwrap();
    assert_eq!((view.state, view.restarts), (State::Exited, 0), "it is not restarted, and no crash is counted");
    assert!(view.reason.starts_with("exit 0"), "{}", view.reason);
    // The instance can be started again. If it exits with 0 during a start, that start does not fail.
    sim.begin(OpKind::Start, &["worker.user"], Flags::default()).unwrap();
    assert_eq!(sim.state(user), State::Ready);
    sim.never_ready.push(user);
    sim.begin(OpKind::Stop, &["worker.user"], Flags { force_alone: true, ..Flags::default() }).unwrap();
    let count = sim.results.len();
    sim.begin(OpKind::Start, &["worker.user"], Flags::default()).unwrap();
    sim.exit_process(user.daemon, ProcessExit::Code(0));
    sim.advance_ms(5_000);
    assert_eq!((sim.results.len(), sim.last_result().code()), (count + 1, 0), "{:?}", sim.last_result());
    assert!(
        sim.last_result().message.contains("exited with 0 and not restarted by policy: worker.user@0"),
        "{:?}",
        sim.last_result()
    );
}

#[test]
fn fault_16_port_in_use_is_retried() {
    let user = slot0(Daemon::Worker(Pool::User));
    let mut sim = Simulation::new();
    sim.start();
    sim.exit_process(user.daemon, ProcessExit::Code(75));
    sim.exit_process(user.daemon, ProcessExit::Code(75));
    let view = sim.table.view(sim.now, user).unwrap();
    assert!(view.state != State::Failed, "{view:?}");
    assert!(!view.reason.contains("not restarted"), "{view:?}");
    sim.advance_ms(5_000);
    assert_eq!(sim.state(user), State::Ready);
}

#[test]
fn own_signal_is_not_reported_as_foreign() {
    let plugins = slot0(Daemon::PluginHost);
    let term = ProcessExit::Signal { signal: 15, core: false };
    let mut sim = Simulation::new();
    sim.start();
    let last = |sim: &Simulation| sim.table.view(sim.now, plugins).unwrap().last_exit.unwrap().text();
    sim.send_event(plugins, ProcessEvent::Exited(term));
    assert_eq!(last(&sim), "signal 15 (TERM, not from the supervisor)");
    sim.ignore_sigterm.push(plugins);
    sim.begin(OpKind::Stop, &["plugin-host"], Flags::default()).unwrap();
    sim.send_event(plugins, ProcessEvent::Exited(term));
    assert_eq!(last(&sim), "signal 15 (TERM)");
    let reason = sim.table.view(sim.now, plugins).unwrap().reason;
    assert_eq!(reason, "stopped, last signal 15 (TERM)");
    assert_eq!(
        sim.last_result().stops.iter().map(|s| s.outcome.as_str()).collect::<Vec<_>>(),
        ["gone"],
        "an exit by SIGTERM after the first health response is not clean"
    );
}

#[test]
fn fault_12_hang_gets_sigabrt_before_sigkill() {
    let user = slot0(Daemon::Worker(Pool::User));
    let abort = ProcessExit::Signal { signal: 6, core: true };
    for (probe_result, blameless) in [(ProbeResult::NoResponse, false), (ProbeResult::Stopped, true)] {
        let mut sim = Simulation::new();
        sim.start();
        sim.send_event(user, ProcessEvent::Probed(probe_result));
        assert_eq!(sim.state(user), State::Stopping);
        sim.send_event(user, ProcessEvent::Exited(abort));
        let reason = sim.table.view(sim.now, user).unwrap().reason;
        assert!(reason.contains("no answer to a probe, ended by signal 6 (ABRT), core dumped"), "{reason}");
        assert_eq!(sim.table.was_killed(user), blameless, "{probe_result:?}");
        // This process does not react to SIGABRT either.
        sim.advance_ms(60_000);
        sim.send_event(user, ProcessEvent::Probed(probe_result));
        sim.advance_ms(900);
        assert_eq!((sim.state(user), sim.live.contains_key(&user)), (State::Stopping, true));
        sim.advance_ms(200);
        assert_eq!(sim.live.get(&user), None, "it had one second to dump core");
        assert_eq!(sim.table.was_killed(user), blameless, "{probe_result:?}");
        sim.advance_ms(5_000);
        assert_eq!(sim.state(user), State::Ready);
    }
}

#[test]
fn operator_kill_uses_given_delay_without_backoff() {
    let mut sim = Simulation::new();
    sim.start();
    let killed = ProcessExit::Signal { signal: 9, core: false };
    for _ in 0..7 {
        sim.table.record_kill(slot0(CHANNEL), Duration::from_secs(5));
        sim.exit_process(CHANNEL, killed);
        sim.advance_ms(4_900);
        assert_eq!(sim.state(slot0(CHANNEL)), State::Backoff);
        sim.advance_ms(200);
        assert_eq!(sim.state(slot0(CHANNEL)), State::Ready);
    }
    // An announced kill applies to one process only. The next crash counts as usual, as the first one.
    sim.table.record_kill(slot0(CHANNEL), Duration::from_secs(5));
    sim.begin(OpKind::Restart, &["worker.channel"], Flags { cascade: true, ..Flags::default() }).unwrap();
    sim.exit_process(CHANNEL, killed);
    sim.advance_ms(100);
    assert_eq!(sim.state(slot0(CHANNEL)), State::Ready);
    assert_eq!(sim.table.view(sim.now, slot0(CHANNEL)).unwrap().restarts, 8);

    // A kill is refused if the instance would not be restarted.
    let names = BTreeSet::from([slot0(CHANNEL)]);
    assert!(sim.table.check_restartable(&names).is_ok());
    sim.table.hold(&["worker.channel".into()]).unwrap();
    assert!(sim.table.check_restartable(&names).unwrap_err().message.contains("held"));
    sim.table.unhold(&[]).unwrap();
    sim.ignore_sigterm.push(slot0(CHANNEL));
    sim.begin(OpKind::Stop, &["worker.channel"], Flags { cascade: true, ..Flags::default() }).unwrap();
    assert!(sim.table.check_restartable(&names).unwrap_err().message.contains("operation"));
}

#[test]
fn exit_text_names_the_signal_sender() {
    let api = slot0(Daemon::Api);
    let kill = ProcessExit::Signal { signal: 9, core: false };
    let cases = [
        (&[9, 10][..], kill, "signal 9 (KILL) sent by ann"),
        (&[6], ProcessExit::Signal { signal: 6, core: true }, "signal 6 (ABRT) sent by ann, core dumped"),
        (&[15], ProcessExit::Code(0), "exit 0 after signal 15 (TERM) sent by ann"),
        (&[19, 18], kill, "signal 9 (KILL, not from the supervisor, perhaps out of memory)"),
        (&[10], ProcessExit::Code(1), "exit 1"),
    ];
    for (signals, exit, text) in cases {
        let mut sim = Simulation::new();
        sim.start();
        signals.iter().for_each(|signal| {
            sim.table.record_signal(api, cause::SentSignal { signal: *signal, sender: "ann".into() })
        });
        sim.exit_process(Daemon::Api, exit);
        assert_eq!(sim.table.view(sim.now, api).unwrap().last_exit.unwrap().text(), text);
        let crash = sim.transitions.iter().find(|event| event.to == "backoff").unwrap();
        assert!(crash.text.starts_with(&format!("{text}; next try")), "{crash:?}");
        sim.advance_ms(1000);
        sim.exit_process(Daemon::Api, kill);
        assert!(
            sim.table.view(sim.now, api).unwrap().reason.contains("not from the supervisor"),
            "the sender of a signal is not carried over to the next process"
        );
    }
}

#[test]
fn kill_after_hang_is_not_reported_as_oom() {
    let mut sim = Simulation::new();
    sim.start();
    sim.send_event(slot0(Daemon::Api), ProcessEvent::HealthLost);
    sim.advance_ms(60_000);
    assert_eq!(sim.table.view(sim.now, slot0(Daemon::Api)).unwrap().last_exit.unwrap().text(), "signal 9 (KILL)");
}
