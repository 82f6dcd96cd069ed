//! Tests rolling restarts with `--surge`. There are never fewer ready instances than configured, and the added slots
//! are always removed.

use super::super::plan::StartEstimates;
use super::*;

fn channel(slot: u16) -> InstanceName {
    InstanceName { daemon: CHANNEL, slot }
}

fn surge(count: u32) -> Flags {
    Flags { surge: count, ..Flags::default() }
}

/// A ready node with this many slots of the channel pool.
fn ready_node(slots: u16) -> Simulation {
    let mut sim = Simulation::new();
    sim.start();
    sim.begin(OpKind::Scale(CHANNEL, slots), &[], Flags::default()).unwrap();
    sim
}

impl Simulation {
    fn roll(&mut self, names: &[&str], count: u32) {
        self.begin(OpKind::Roll, names, surge(count)).unwrap();
    }

    /// Generations of the channel pool, by slot.
    fn generations(&self) -> Vec<u64> {
        self.live.iter().filter(|(n, _)| n.daemon == CHANNEL).map(|(_, g)| *g).collect()
    }

    /// Checks that nothing is left of the added slots.
    fn assert_settled(&self, slots: u16) {
        assert_eq!(
            (self.table.slots(CHANNEL), self.table.owner_count(CHANNEL), self.table.active_slots(CHANNEL)),
            (slots, slots, slots)
        );
        assert_eq!(self.generations().len(), usize::from(slots), "{:?}", self.live);
    }
}

#[test]
fn surge_adds_verifies_replaces_and_removes() {
    let mut sim = ready_node(2);
    sim.roll(&["worker.channel"], 1);
    assert_eq!((sim.generations(), sim.table.owner_count(CHANNEL)), (vec![1, 1, 1], 3), "the added slot owns buckets");
    assert!(sim.table.slot_overrides().get(&CHANNEL).is_none_or(|slots| *slots == 2), "it is not saved as an override");
    sim.advance_ms(1_900);
    assert_eq!(sim.generations(), [1, 1, 1], "the added slot is not verified yet");
    sim.advance_ms(200);
    assert_eq!(sim.generations(), [2, 1, 1]);
    sim.advance_ms(2_000);
    assert_eq!(sim.generations(), [2, 2, 1]);
    sim.advance_ms(2_000);
    assert_eq!((sim.last_result().code(), sim.last_result().message.as_str()), (0, "rolled 2"));
    assert_eq!(sim.generations(), [2, 2]);
    sim.assert_settled(2);
}

#[test]
fn pools_surge_in_turn_with_batch_size_of_surge() {
    let mut sim = ready_node(4);
    sim.roll(&["worker"], 2);
    let pools = |sim: &Simulation| -> Vec<usize> {
        let count_live = |daemon: Daemon| sim.live.keys().filter(|n| n.daemon == daemon).count();
        [Pool::User, Pool::Channel, Pool::Push].map(|p| count_live(Daemon::Worker(p))).to_vec()
    };
    assert_eq!(pools(&sim), [3, 4, 1]);
    sim.advance_ms(4_100);
    assert_eq!(pools(&sim), [1, 6, 1]);
    sim.advance_ms(2_000);
    assert_eq!(sim.generations(), [2, 2, 1, 1, 1, 1]);
    sim.advance_ms(20_000);
    assert_eq!((sim.last_result().code(), sim.last_result().message.as_str()), (0, "rolled 6"));
    assert_eq!(pools(&sim), [1, 4, 1]);
    sim.assert_settled(4);
}

#[test]
fn failed_surge_slot_stops_roll_before_any_replacement() {
    let mut sim = ready_node(2);
    sim.missing_binaries.push(CHANNEL);
    sim.roll(&["worker.channel"], 1);
    assert_eq!(sim.last_result().code(), 8);
    let message = &sim.last_result().message;
    assert!(message.contains("worker.channel@2 failed: cannot execute"), "{message}");
    assert!(message.contains("to continue: wkctl roll worker.channel@0 worker.channel@1 --surge 1"), "{message}");
    assert!(message.ends_with("the added worker.channel@2 is removed"), "{message}");
    assert_eq!(sim.generations(), [1, 1]);
    sim.assert_settled(2);
    sim.missing_binaries.clear();
    sim.roll(&["worker.channel"], 1);
    assert_eq!(sim.live[&channel(2)], 2, "its generation numbers continue");
    sim.advance_ms(10_000);
    assert_eq!((sim.last_result().code(), sim.generations()), (0, vec![2, 2]));
    sim.assert_settled(2);
}

#[test]
fn failure_mid_roll_keeps_surge_slot_until_buckets_return() {
    let mut sim = ready_node(2);
    sim.roll(&["worker.channel"], 1);
    sim.advance_ms(2_100);
    sim.missing_binaries.push(CHANNEL);
    sim.send_event(channel(0), ProcessEvent::Exited(ProcessExit::Code(3)));
    assert_eq!(sim.last_result().code(), 8);
    let message = &sim.last_result().message;
    assert!(message.contains("wkctl roll worker.channel@0 worker.channel@1 --surge 1"), "{message}");
    assert!(message.ends_with(
        "the added worker.channel@2 is removed after its work has moved back, which needs all of worker.channel ready"
    ));
    assert_eq!((sim.state(channel(0)), sim.state(channel(2))), (State::Failed, State::Ready));
    sim.missing_binaries.clear();
    sim.begin(OpKind::Start, &["worker.channel"], Flags::default()).unwrap();
    sim.assert_settled(2);
}

#[test]
fn unready_instances_are_replaced_first() {
    let mut sim = ready_node(2);
    sim.send_event(channel(1), ProcessEvent::Exited(ProcessExit::Code(78)));
    assert_eq!(sim.state(channel(1)), State::Failed);
    sim.roll(&["worker.channel"], 1);
    assert_eq!(
        (sim.state(channel(1)), sim.live[&channel(0)]),
        (State::Ready, 1),
        "a failed one is replaced before slots are added"
    );
    sim.advance_ms(2_100);
    assert!(sim.live.contains_key(&channel(2)));
    sim.advance_ms(5_000);
    assert_eq!((sim.last_result().code(), sim.generations()), (0, vec![2, 2]));
    sim.assert_settled(2);
}

#[test]
fn scale_during_surge_converges() {
    for slots in [1, 4] {
        let mut sim = ready_node(2);
        sim.roll(&["worker.channel"], 1);
        sim.advance_ms(2_100);
        sim.begin(OpKind::Scale(CHANNEL, slots), &[], Flags::default()).unwrap();
        sim.advance_ms(20_000);
        assert_eq!((sim.results.len(), sim.last_result().code()), (4, 0), "{:?}", sim.results);
        sim.assert_settled(slots);
        assert_eq!(sim.live[&channel(0)], 2, "{slots}");
    }
}

#[test]
fn surge_slots_are_removed_however_the_roll_ends() {
    for scenario in 0..3 {
        let mut sim = ready_node(2);
        sim.roll(&["worker.channel"], 1);
        sim.advance_ms(2_100);
        match scenario {
            0 => drop(sim.table.cancel(sim.now, sim.table.ops()[0].id(), "a test").unwrap()),
            1 => drop(sim.begin(OpKind::Stop, &[], Flags::default()).unwrap()),
            _ => drop(
                sim.begin(OpKind::Stop, &["worker.user"], Flags { force_alone: true, ..Flags::default() }).unwrap(),
            ),
        }
        sim.tick();
        sim.advance_ms(10_000);
        match scenario {
            0 => assert_eq!(sim.results.iter().rev().map(|e| e.code()).next(), Some(7)),
            1 => {
                assert!(sim.table.is_down());
                assert!(sim.live.is_empty());
            }
            _ => assert_eq!(sim.last_result().message, "rolled 2", "a stop of another pool does not affect it"),
        }
        if scenario != 1 {
            sim.assert_settled(2);
        }
    }
}

#[test]
fn next_supervisor_removes_surge_slot() {
    let mut sim = ready_node(2);
    sim.roll(&["worker.channel"], 1);
    sim.advance_ms(2_100);
    let desired = sim.table.desired_state();
    let mut next = ProcessTable::new(NodeSpec::standard(Duration::from_secs(60)), BTreeMap::new(), desired.epoch, 7);
    next.restore(desired, &BTreeMap::new());
    assert_eq!((next.slots(CHANNEL), next.active_slots(CHANNEL), next.owner_count(CHANNEL)), (2, 2, 3));
    assert_eq!(next.slot_overrides().get(&CHANNEL), Some(&2), "the added slot is not saved");
    let live: Vec<Instance> = sim.table.instances().cloned().collect();
    for instance in live {
        next.adopt(sim.now, instance, true, false);
    }
    sim.table = next;
    for name in sim.live.keys().copied().collect::<Vec<_>>() {
        sim.send_event(name, ProcessEvent::Serving(true));
    }
    sim.advance_ms(5_000);
    sim.assert_settled(2);
}

#[test]
fn invalid_surge_is_refused_with_reason() {
    let mut sim = ready_node(2);
    let mut assert_refused = |names: &[&str], flags: Flags, part: &str| {
        let refusal = sim.begin(OpKind::Roll, names, flags).unwrap_err();
        assert_eq!(refusal.code(), 64, "{refusal}");
        assert!(refusal.message.contains(part), "{refusal}");
    };
    for (name, part) in
        [("cluster", "its data"), ("gateway", "its ports"), ("api", "its ports"), ("plugin-host", "each plugin")]
    {
        assert_refused(&[name], surge(1), part);
    }
    assert_refused(&[], surge(1), "cluster cannot run twice");
    assert_refused(&["worker"], surge(63), "64 at most");
    assert_refused(&["worker"], Flags { max_unavailable: 2, ..surge(1) }, "--max-unavailable 2 is more than --surge 1");
    sim.table.hold(&["worker.channel@1".into()]).unwrap();
    let refusal = sim.begin(OpKind::Roll, &["worker.channel@0"], surge(1)).unwrap_err();
    assert!(refusal.message.contains("`wkctl unhold worker.channel@1` first"), "{refusal}");
}

#[test]
fn plan_lists_surge_steps() {
    let sim = ready_node(2);
    let request = Request::with_params(OpKind::Roll, Flags { names: vec!["worker.channel".into()], ..surge(1) });
    let plan = sim.table.plan(&request, &StartEstimates::default()).unwrap();
    let steps: Vec<(&str, &str)> = plan.steps.iter().map(|s| (s.action.as_str(), s.because.as_str())).collect();
    let expected = [
        ("add worker.channel@2", "first"),
        ("replace worker.channel@0", "worker.channel@2 ready for 2s; buckets have moved to it"),
        ("replace worker.channel@1", "worker.channel@0 ready for 2s"),
        ("drain worker.channel@2", "worker.channel@1 ready for 2s; its buckets move back first"),
    ];
    assert_eq!(steps, expected);
    assert_eq!(
        plan.summary,
        "the configured number stays ready; stops at the first one that fails; the rest stays as it is"
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Under random crashes, scales and cancels, a roll with added slots never leaves fewer ready instances than
    /// configured. The table asserts this before each replacement. The roll also ends, and all added slots are removed.
    #[test]
    fn capacity_is_kept_and_surge_slots_are_removed(slots in 1u16..4, count in 1u32..3,
        steps in prop::collection::vec((0u8..7, 0u16..5, 1u16..4), 1..40)) {
        let mut sim = ready_node(slots);
        for (action, slot, size) in steps {
            match action {
                0 => sim.send_event(channel(slot),
                    ProcessEvent::Exited(ProcessExit::Signal { signal: 9, core: false })),
                1 => drop(sim.begin(OpKind::Scale(CHANNEL, size), &[], Flags::default())),
                2 => {
                    drop(sim.table.cancel(sim.now, sim.table.ops().first().map_or(0, Op::id), "a test"));
                    sim.tick();
                }
                3 => drop(sim.begin(OpKind::Roll, &["worker.channel"], surge(count))),
                4 => sim.never_ack.push(channel(slot)),
                5 => sim.never_ack.clear(),
                _ => sim.advance_ms(500 * u64::from(size)),
            }
        }
        sim.never_ack.clear();
        sim.ack_epochs();
        sim.advance_ms(1_000_000);
        prop_assert_eq!(pending_op_count(&sim), 0);
        sim.assert_settled(sim.table.slots(CHANNEL));
        prop_assert_eq!(sim.table.node_state(), NodeState::Ready);
    }
}
