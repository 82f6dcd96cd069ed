//! Tests restarts of single daemons: alone, with the daemons that require them, and with shorter deadlines.

use super::*;

fn restart(sim: &mut Simulation, names: &[&str], flags: Flags) -> Result<u64, CommandRefusal> {
    sim.stopped.clear();
    sim.activated.clear();
    sim.begin(OpKind::Restart, names, flags)
}

fn generation(sim: &Simulation, name: InstanceName) -> u64 {
    sim.table.view(sim.now, name).unwrap().generation
}

#[test]
fn cascade_stops_dependents_first_and_starts_them_last() {
    let mut sim = Simulation::new();
    sim.start();
    restart(&mut sim, &["worker.channel"], Flags { cascade: true, ..Flags::default() }).unwrap();
    let channel = slot0(CHANNEL);
    let push = slot0(Daemon::Worker(Pool::Push));
    let plugins = slot0(Daemon::PluginHost);
    assert_eq!(sim.stopped, [plugins, push, channel]);
    assert_eq!(sim.activated, [channel, push, plugins]);
    assert_eq!((sim.last_result().code(), sim.table.node_state()), (0, NodeState::Ready));
    assert_eq!(generation(&sim, slot0(Daemon::Cluster)), 1, "other daemons are not restarted");
    // No other daemon is restarted if only one of several slots is named, or without `--cascade`.
    sim.begin(OpKind::Scale(CHANNEL, 2), &[], Flags::default()).unwrap();
    for (name, flags) in
        [("worker.channel@1", Flags { cascade: true, ..Flags::default() }), ("worker.channel", Flags::default())]
    {
        restart(&mut sim, &[name], flags).unwrap();
        assert_eq!(sim.last_result().code(), 0, "{:?}", sim.stopped);
        assert!(sim.stopped.iter().all(|n| n.daemon == CHANNEL), "{:?}", sim.stopped);
    }
    let refused = sim.table.plan(&Request::new(OpKind::Stop, vec!["cluster".into()]), &plan::StartEstimates::default());
    assert_eq!(refused.unwrap_err().code(), 64);
}

#[test]
fn fast_and_now_shorten_the_restart() {
    for (flags, ms) in [(Flags { fast: true, ..Flags::default() }, 1_000), (Flags { now: true, ..Flags::default() }, 0)]
    {
        for cascade in [false, true] {
            let mut sim = Simulation::new();
            sim.start();
            let api = slot0(Daemon::Api);
            sim.ignore_sigterm.push(api);
            restart(&mut sim, &["api"], Flags { cascade, ..flags.clone() }).unwrap();
            sim.advance_ms(ms);
            assert_eq!((generation(&sim, api), sim.last_result().code()), (2, 0), "{flags:?}");
        }
    }
}

#[test]
fn cascade_plan_lists_stops_and_starts() {
    let mut sim = Simulation::new();
    sim.start();
    let params = Flags { names: vec!["worker.push".into()], cascade: true, ..Flags::default() };
    let request = Request::with_params(OpKind::Restart, params);
    let plan = sim.table.plan(&request, &plan::StartEstimates::default()).unwrap();
    let actions: Vec<&str> = plan.steps.iter().map(|s| s.action.as_str()).collect();
    assert_eq!(
        actions,
        [
            "stop plugin-host@0",
            "stop worker.push@0",
            "spawn worker.push@0, plugin-host@0",
            "activate worker.push@0",
            "activate plugin-host@0",
        ]
    );
}
