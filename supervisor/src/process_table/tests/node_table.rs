//! Tests of the state that is published for other daemons and for the next supervisor.

use super::*;

#[test]
fn hosted_daemons_have_rows_but_no_process() {
    let mut sim = Simulation::with_spec(NodeSpec::standard(Duration::from_secs(60)).with_single_worker_process());
    sim.start();
    let user = slot0(Daemon::Worker(Pool::User));
    let push = slot0(Daemon::Worker(Pool::Push));
    assert!(sim.live.contains_key(&user));
    assert!(!sim.live.contains_key(&push));
    let table = sim.table.node_table(sim.now, 1001, |n, _| (format!("s/{n}"), format!("h/{n}")));
    let [host, hosted] = [user, push].map(|name| table.instances.iter().find(|i| i.name == name.to_string()).unwrap());
    assert_eq!((hosted.incarnation, hosted.pid), (host.incarnation, host.pid));
    assert_eq!((hosted.link_socket.as_str(), hosted.health_socket.as_str()), ("s/worker.push@0", "h/worker.user@0"));
    assert_eq!(table.pools.iter().find(|p| p.daemon == "worker.push").unwrap().slots, [0]);
}

#[test]
fn row_follows_generation_and_goes_after_stop() {
    let mut sim = Simulation::new();
    sim.start();
    let row = |sim: &Simulation| {
        let table = sim.table.node_table(sim.now, 1001, |n, g| (format!("s/{n}.{g}"), format!("h/{n}.{g}")));
        table.instances.into_iter().find(|i| i.name == "worker.user@0")
    };
    assert_eq!(row(&sim).unwrap().link_socket, "s/worker.user@0.1");
    let user = slot0(Daemon::Worker(Pool::User));
    sim.never_ready.push(user);
    sim.send_event(user, ProcessEvent::Exited(ProcessExit::Code(1)));
    let next = row(&sim).unwrap();
    assert_eq!((next.generation, next.link_socket.as_str()), (2, "s/worker.user@0.2"));
    sim.begin(OpKind::Stop, &[], Flags::default()).unwrap();
    assert_eq!(row(&sim), None);
}

#[test]
fn external_kill_is_distinguished_from_crash() {
    let user = slot0(Daemon::Worker(Pool::User));
    let signal = |signal| ProcessExit::Signal { signal, core: false };
    for (exit, killed) in [
        (signal(9), true),
        (ProcessExit::OutOfMemory, true),
        (signal(6), false),
        (signal(11), false),
        (ProcessExit::Code(1), false),
    ] {
        let mut sim = Simulation::new();
        sim.start();
        assert!(!sim.table.was_killed(user), "the first process");
        sim.send_event(user, ProcessEvent::Exited(exit));
        assert_eq!(sim.table.was_killed(user), killed, "{exit}");
    }
}
