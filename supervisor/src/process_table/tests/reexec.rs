//! Tests rolling restarts of a daemon that can re-execute itself and keep its clients.

use std::collections::BTreeMap;

use wk_proto::lifecycle::v1::ActivateReply;

use super::*;

/// Creates a ready node whose gateway can hand over its clients. Each reexec ends with `outcome`.
fn ready_node(outcome: Option<ReexecOutcome>) -> Simulation {
    let mut sim = Simulation::new();
    sim.start();
    sim.reexec_outcome = outcome;
    sim.send_event(
        slot0(Daemon::Gateway),
        ProcessEvent::Activated(ActivateReply { supports_reexec: true, ..Default::default() }),
    );
    sim
}

fn success() -> ReexecOutcome {
    ReexecOutcome::Done { text: "7 clients stayed connected".into(), config_fingerprint: 9 }
}

fn generation_and_config(sim: &Simulation) -> (u64, u64) {
    let instance = sim.table.instances().find(|i| i.name.daemon == Daemon::Gateway).unwrap();
    (instance.generation, instance.process.as_ref().unwrap().config_fingerprint.unwrap())
}

#[test]
fn gateway_rolls_by_reexec_without_new_process() {
    let mut sim = ready_node(Some(success()));
    for _ in 0..2 {
        let result_count = sim.results.len();
        sim.begin(OpKind::Roll, &["gateway"], Flags::default()).unwrap();
        sim.advance_ms(1_900);
        assert_eq!(sim.results.len(), result_count, "the new program is not verified yet");
        sim.advance_ms(200);
        assert_eq!((sim.last_result().code(), sim.last_result().message.as_str()), (0, "rolled 1"));
    }
    assert_eq!((generation_and_config(&sim), sim.signals.len()), ((1, 9), 0));
    sim.begin(OpKind::Restart, &["gateway"], Flags::default()).unwrap();
    assert_eq!((sim.last_result().message.as_str(), generation_and_config(&sim)), ("restarted 1", (1, 9)));
}

#[test]
fn silence_is_no_hang_while_many_clients_are_handed_over() {
    let mut sim = ready_node(None);
    let gateway = slot0(Daemon::Gateway);
    sim.send_event(gateway, ProcessEvent::ReexecStarted { pause: std::time::Duration::from_secs(20) });
    sim.advance_ms(19_000);
    for _ in 0..10 {
        sim.send_event(gateway, ProcessEvent::LivenessChecked(ProbeResult::NoResponse));
        sim.send_event(gateway, ProcessEvent::HealthLost);
    }
    assert_eq!(sim.signals.len(), 0);
    sim.advance_ms(1_000);
    sim.send_event(gateway, ProcessEvent::HealthLost);
    assert_ne!(sim.signals.len(), 0);
}

#[test]
fn falls_back_to_restart_if_reexec_is_impossible() {
    let mut sim = ready_node(Some(ReexecOutcome::NeedsRestart("too old".into())));
    sim.begin(OpKind::Roll, &["gateway"], Flags::default()).unwrap();
    sim.advance_ms(2_100);
    assert_eq!((sim.last_result().code(), generation_and_config(&sim).0), (0, 2));
    // With these flags, the operator accepts that clients are disconnected.
    for flags in [Flags { now: true, ..Flags::default() }, Flags { fast: true, ..Flags::default() }] {
        let mut sim = ready_node(Some(success()));
        sim.begin(OpKind::Restart, &["gateway"], flags).unwrap();
        assert_eq!((sim.last_result().code(), generation_and_config(&sim).0), (0, 2));
    }
}

#[test]
fn failed_reexec_ends_roll_and_keeps_old_program() {
    let mut sim = ready_node(Some(ReexecOutcome::Failed("it cannot read".into())));
    sim.begin(OpKind::Roll, &["gateway", "api"], Flags::default()).unwrap();
    assert_eq!((sim.last_result().code(), generation_and_config(&sim)), (8, (1, 1)));
    let message = &sim.last_result().message;
    assert!(message.starts_with("gateway@0 failed: it cannot read; left as they were: api@0"), "{message}");
    assert!(sim.signals.is_empty());
    assert!(sim.table.node_state() == NodeState::Ready);
    // The next reexec has its own result.
    sim.reexec_outcome = Some(success());
    sim.begin(OpKind::Roll, &["gateway"], Flags::default()).unwrap();
    sim.advance_ms(2_100);
    assert_eq!((sim.last_result().code(), generation_and_config(&sim)), (0, (1, 9)));
}

#[test]
fn crash_right_after_reexec_fails_the_roll() {
    let mut sim = ready_node(Some(success()));
    sim.begin(OpKind::Roll, &["gateway"], Flags::default()).unwrap();
    sim.advance_ms(1_000);
    sim.exit_process(Daemon::Gateway, ProcessExit::Code(1));
    sim.advance_ms(10_000);
    assert_eq!((sim.last_result().code(), generation_and_config(&sim).0), (8, 2));
}

#[test]
fn process_dying_during_reexec_is_replaced() {
    let mut sim = ready_node(None);
    sim.begin(OpKind::Roll, &["gateway"], Flags::default()).unwrap();
    sim.advance_ms(10_000);
    assert!(!sim.table.ops().is_empty(), "the operation waits for the reexec");
    sim.exit_process(Daemon::Gateway, ProcessExit::Signal { signal: 9, core: false });
    sim.advance_ms(10_000);
    assert_eq!((sim.last_result().code(), generation_and_config(&sim).0), (0, 2));
    // A late result changes nothing.
    sim.send_event(slot0(Daemon::Gateway), ProcessEvent::ReexecFinished(success()));
    assert_eq!(generation_and_config(&sim), (2, 1));
}

#[test]
fn cancelled_reexec_result_does_not_apply_to_next_roll() {
    let mut sim = ready_node(None);
    let first = sim.begin(OpKind::Roll, &["gateway"], Flags::default()).unwrap();
    sim.table.cancel(sim.now, first, "a test").unwrap();
    sim.tick();
    sim.begin(OpKind::Roll, &["gateway"], Flags::default()).unwrap();
    sim.reexec_outcome = Some(ReexecOutcome::Failed("it cannot read".into()));
    sim.send_event(slot0(Daemon::Gateway), ProcessEvent::ReexecFinished(success()));
    sim.advance_ms(2_100);
    assert_eq!((sim.last_result().code(), generation_and_config(&sim)), (8, (1, 9)));
    assert!(sim.signals.is_empty(), "{}", sim.last_result().message);
    assert!(sim.last_result().message.contains("it cannot read"), "{}", sim.last_result().message);
}

#[test]
fn predicts_whether_clients_are_disconnected() {
    let mut sim = ready_node(None);
    let capabilities = ActivateReply {
        supports_reexec: true,
        fixed_settings: vec!["addr=a".into(), "tlsAddr=".into()],
        ..Default::default()
    };
    sim.send_event(slot0(Daemon::Gateway), ProcessEvent::Activated(capabilities));
    let config =
        |addr: &str| BTreeMap::from([("addr".to_owned(), addr.to_owned()), ("tlsAddr".to_owned(), String::new())]);
    let reason = |sim: &Simulation, kind, names: &[&str], flags: Flags, addr: &str| {
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        sim.table
            .disconnect_reason(&Request::with_params(kind, Flags { names, ..flags }), &config(addr))
            .unwrap_or_default()
    };
    let default_flags = Flags::default;
    assert_eq!(reason(&sim, OpKind::Roll, &[], default_flags(), "a"), "");
    assert_eq!(reason(&sim, OpKind::Restart, &["gateway"], default_flags(), "a"), "");
    assert!(reason(&sim, OpKind::Restart, &["gateway"], default_flags(), "b").contains("addresses"));
    assert!(reason(&sim, OpKind::Restart, &["gateway"], Flags { now: true, ..default_flags() }, "a").contains("--now"));
    assert!(reason(&sim, OpKind::Restart, &[], default_flags(), "a").contains("stops"), "the whole node");
    assert_eq!(reason(&sim, OpKind::Restart, &["api"], Flags { now: true, ..default_flags() }, "b"), "");
    sim.send_event(slot0(Daemon::Gateway), ProcessEvent::Activated(ActivateReply::default()));
    assert!(reason(&sim, OpKind::Roll, &[], default_flags(), "a").contains("does not support reexec"));
}
