//! Tests rolling restarts of a daemon that can exchange its program and keep its clients.

use std::collections::BTreeMap;

use wk_proto::lifecycle::v1::ActivateReply;

use super::*;

/// Creates a ready node whose gateway can hand over its clients. Each exchange ends with `outcome`.
fn ready(outcome: Option<Exchanged>) -> World {
    let mut world = World::new();
    world.start();
    world.exchanged = outcome;
    world.fact(at(Daemon::Gateway), Fact::Means(ActivateReply { hands_over: true, ..Default::default() }));
    world
}

fn done() -> Exchanged {
    Exchanged::Done { text: "7 clients stayed connected".into(), reads: 9 }
}

fn gateway(world: &World) -> (u64, u64) {
    let instance = world.table.instances().find(|i| i.name.daemon == Daemon::Gateway).unwrap();
    (instance.generation, instance.run.as_ref().unwrap().reads.unwrap())
}

#[test]
fn a_gateway_is_rolled_without_a_new_process() {
    let mut world = ready(Some(done()));
    for _ in 0..2 {
        let ended = world.ended.len();
        world.begin(Kind::Roll, &["gateway"], Flags::default()).unwrap();
        world.pass(1_900);
        assert_eq!(world.ended.len(), ended, "it is not proved yet");
        world.pass(200);
        assert_eq!((world.last().code(), world.last().message.as_str()), (0, "rolled 1"));
    }
    assert_eq!((gateway(&world), world.signals.len()), ((1, 9), 0));
    world.begin(Kind::Restart, &["gateway"], Flags::default()).unwrap();
    assert_eq!((world.last().message.as_str(), gateway(&world)), ("restarted 1", (1, 9)));
}

#[test]
fn a_new_process_serves_where_the_program_cannot_take_over() {
    let mut world = ready(Some(Exchanged::Restart("too old".into())));
    world.begin(Kind::Roll, &["gateway"], Flags::default()).unwrap();
    world.pass(2_100);
    assert_eq!((world.last().code(), gateway(&world).0), (0, 2));
    // With these flags, the operator accepts that clients are disconnected.
    for flags in [Flags { now: true, ..Flags::default() }, Flags { fast: true, ..Flags::default() }] {
        let mut world = ready(Some(done()));
        world.begin(Kind::Restart, &["gateway"], flags).unwrap();
        assert_eq!((world.last().code(), gateway(&world).0), (0, 2));
    }
}

#[test]
fn a_bad_program_ends_the_roll_and_the_one_before_goes_on() {
    let mut world = ready(Some(Exchanged::Failed("it cannot read".into())));
    world.begin(Kind::Roll, &["gateway", "api"], Flags::default()).unwrap();
    assert_eq!((world.last().code(), gateway(&world)), (8, (1, 1)));
    let message = &world.last().message;
    assert!(message.starts_with("gateway@0 failed: it cannot read; left as they were: api@0"), "{message}");
    assert!(world.signals.is_empty() && world.table.overall() == Overall::Ready);
    // The next exchange has its own result.
    world.exchanged = Some(done());
    world.begin(Kind::Roll, &["gateway"], Flags::default()).unwrap();
    world.pass(2_100);
    assert_eq!((world.last().code(), gateway(&world)), (0, (1, 9)));
}

#[test]
fn a_program_that_dies_right_after_it_took_over_ends_the_roll() {
    let mut world = ready(Some(done()));
    world.begin(Kind::Roll, &["gateway"], Flags::default()).unwrap();
    world.pass(1_000);
    world.die(Daemon::Gateway, Exit::Code(1));
    world.pass(10_000);
    assert_eq!((world.last().code(), gateway(&world).0), (8, 2));
}

#[test]
fn a_process_that_dies_meanwhile_is_replaced() {
    let mut world = ready(None);
    world.begin(Kind::Roll, &["gateway"], Flags::default()).unwrap();
    world.pass(10_000);
    assert!(!world.table.ops().is_empty(), "it is waited for");
    world.die(Daemon::Gateway, Exit::Signal { signal: 9, core: false });
    world.pass(10_000);
    assert_eq!((world.last().code(), gateway(&world).0), (0, 2));
    // A late result changes nothing.
    world.fact(at(Daemon::Gateway), Fact::Exchanged(done()));
    assert_eq!(gateway(&world), (2, 1));
}

#[test]
fn what_comes_of_a_cancelled_roll_says_nothing_of_the_next_one() {
    let mut world = ready(None);
    let first = world.begin(Kind::Roll, &["gateway"], Flags::default()).unwrap();
    world.table.cancel(world.now, first, "a test").unwrap();
    world.turn();
    world.begin(Kind::Roll, &["gateway"], Flags::default()).unwrap();
    world.exchanged = Some(Exchanged::Failed("it cannot read".into()));
    world.fact(at(Daemon::Gateway), Fact::Exchanged(done()));
    world.pass(2_100);
    assert_eq!((world.last().code(), gateway(&world)), (8, (1, 9)));
    assert!(world.signals.is_empty() && world.last().message.contains("it cannot read"), "{}", world.last().message);
}

#[test]
fn it_is_said_beforehand_whether_clients_stay() {
    let mut world = ready(None);
    let means = ActivateReply { hands_over: true, lasting: vec!["addr=a".into(), "tlsAddr=".into()], ..Default::default() };
    world.fact(at(Daemon::Gateway), Fact::Means(means));
    let config = |addr: &str| BTreeMap::from([("addr".to_owned(), addr.to_owned()), ("tlsAddr".to_owned(), String::new())]);
    let why = |world: &World, kind, names: &[&str], flags: Flags, addr: &str| {
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        world.table.disconnects(&Request { kind, asked: Flags { names, ..flags } }, &config(addr)).unwrap_or_default()
    };
    let patient = Flags::default;
    assert_eq!(why(&world, Kind::Roll, &[], patient(), "a"), "");
    assert_eq!(why(&world, Kind::Restart, &["gateway"], patient(), "a"), "");
    assert!(why(&world, Kind::Restart, &["gateway"], patient(), "b").contains("addresses"));
    assert!(why(&world, Kind::Restart, &["gateway"], Flags { now: true, ..patient() }, "a").contains("--now"));
    assert!(why(&world, Kind::Restart, &[], patient(), "a").contains("stops"), "the whole node");
    assert_eq!(why(&world, Kind::Restart, &["api"], Flags { now: true, ..patient() }, "b"), "");
    world.fact(at(Daemon::Gateway), Fact::Means(ActivateReply::default()));
    assert!(why(&world, Kind::Roll, &[], patient(), "a").contains("cannot hand them over"));
}
