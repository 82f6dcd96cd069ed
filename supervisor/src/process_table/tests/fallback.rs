//! Tests the fallback to the last good program.

use wk_config::Restart;
use wk_proto::lifecycle::v1::ActivateReply;

use super::*;

const OLD: ProgramId = FIRST_PROGRAM;
/// Works, unless a test makes it crash.
const NEW: ProgramId = ProgramId { inode: 2, ..OLD };
const EXITS: ProgramId = ProgramId { inode: 3, ..OLD };
const HANGS: ProgramId = ProgramId { inode: 4, ..OLD };
const API: InstanceName = InstanceName { daemon: Daemon::Api, slot: 0 };
const GATEWAY: InstanceName = InstanceName { daemon: Daemon::Gateway, slot: 0 };
const ABORT: ProcessExit = ProcessExit::Signal { signal: 6, core: false };
const KILL: ProcessExit = ProcessExit::Signal { signal: 9, core: false };

fn channel(slot: u16) -> InstanceName {
    InstanceName { daemon: CHANNEL, slot }
}

fn ready_node() -> Simulation {
    ready_node_with(|_| {})
}

/// A ready node with three channel workers, and a gateway that can hand over its clients.
fn ready_node_with(change: impl FnOnce(&mut NodeSpec)) -> Simulation {
    let mut spec = NodeSpec::standard(Duration::from_secs(60));
    change(&mut spec);
    let mut sim = Simulation::with_spec(spec);
    sim.exiting_programs.insert(EXITS, 70);
    sim.hanging_programs.push(HANGS);
    sim.reexec_outcome = Some(ReexecOutcome::Done { text: "all stayed".into(), config_fingerprint: 1 });
    sim.start();
    sim.begin(OpKind::Scale(CHANNEL, 3), &[], Flags::default()).unwrap();
    for name in [API, GATEWAY] {
        let reply = ActivateReply { supports_reexec: name == GATEWAY, version: "1.2.3".into(), ..Default::default() };
        sim.send_event(name, ProcessEvent::Activated(reply));
    }
    sim.executed.clear();
    sim
}

impl Simulation {
    fn roll_to(&mut self, daemon: Daemon, program: ProgramId) {
        self.installed.insert(daemon, program);
        self.begin(OpKind::Roll, &[daemon.name()], Flags::default()).unwrap();
    }

    fn crash(&mut self, name: InstanceName, exit: ProcessExit) {
        self.send_event(name, ProcessEvent::Exited(exit));
    }

    /// Crashes an instance three times, each time after it has been ready for a while.
    fn crash_three_times(&mut self, name: InstanceName, exit: ProcessExit) {
        for _ in 0..3 {
            self.advance_ms(20_000);
            self.crash(name, exit);
        }
    }

    fn programs_run_by(&self, name: InstanceName) -> Vec<ProgramId> {
        self.executed.iter().filter(|(other, _)| *other == name).map(|(_, program)| *program).collect()
    }

    fn reason(&self, name: InstanceName) -> String {
        self.table.view(self.now, name).unwrap().reason.text
    }

    fn published_fallbacks(&self) -> Vec<String> {
        self.table.node_table(self.now, 1, |_, _| Default::default()).fallbacks
    }

    #[track_caller]
    fn assert_ready_with(&self, name: InstanceName, program: ProgramId) {
        assert_eq!(self.state(name), State::Ready, "{name}");
        assert_eq!(self.program(name), Some(program), "{name}");
    }
}

#[test]
fn failed_roll_ends_with_8_when_the_previous_program_is_ready() {
    let mut sim = ready_node();
    sim.roll_to(Daemon::Api, EXITS);
    assert_eq!(sim.last_result().code(), 8);
    assert_eq!(
        sim.last_result().message,
        "api@0 failed: exit 70; ready with the previous program: api@0; to try again: wkctl roll api"
    );
    sim.assert_ready_with(API, OLD);
    let reason = "runs its previous program (1.2.3), because the installed one failed a roll: exit 70";
    assert_eq!(sim.reason(API), reason);
    assert_eq!(sim.fallbacks, [(API, reason.to_owned())]);
    assert_eq!(sim.published_fallbacks(), ["api"]);
    assert_eq!(sim.table.node_state(), NodeState::Ready);
}

#[test]
fn hung_program_is_killed_at_its_start_timeout() {
    let mut sim = ready_node();
    sim.roll_to(Daemon::Cluster, HANGS);
    let cluster = slot0(Daemon::Cluster);
    sim.ignore_sigterm.push(cluster);
    sim.advance_ms(60_000);
    assert_eq!(sim.last_result().code(), 8);
    sim.assert_ready_with(cluster, OLD);
}

#[test]
fn program_that_ends_twice_before_it_is_ready_is_rejected() {
    let mut sim = ready_node();
    sim.installed.insert(Daemon::Api, EXITS);
    sim.crash(API, KILL);
    sim.advance_ms(1_000);
    assert_eq!(sim.programs_run_by(API), [EXITS, EXITS, OLD]);
    assert!(sim.reason(API).ends_with("ended 2 times before it was ready: exit 70"), "{}", sim.reason(API));
}

#[test]
fn program_that_would_not_be_restarted_is_rejected_at_once() {
    let mut sim = ready_node();
    sim.exiting_programs.insert(EXITS, 64);
    sim.installed.insert(Daemon::Api, EXITS);
    sim.crash(API, KILL);
    assert_eq!(sim.programs_run_by(API), [EXITS, OLD]);
}

#[test]
fn three_early_crashes_return_the_whole_pool() {
    let mut sim = ready_node();
    sim.roll_to(CHANNEL, NEW);
    sim.advance_ms(6_000);
    assert_eq!(sim.last_result().code(), 0);
    for slot in [0, 1, 1] {
        assert_eq!(sim.fallbacks, []);
        sim.advance_ms(5_000);
        sim.crash(channel(slot), ABORT);
    }
    for slot in 0..3 {
        sim.assert_ready_with(channel(slot), OLD);
    }
    assert!(sim.reason(channel(2)).contains("crashed 3 times: signal 6"), "{}", sim.reason(channel(2)));
}

#[test]
fn program_that_stayed_ready_becomes_the_good_one() {
    let mut sim = ready_node();
    sim.roll_to(Daemon::Api, NEW);
    sim.advance_ms(60_000);
    sim.crash_three_times(API, ABORT);
    sim.advance_ms(1_000);
    sim.assert_ready_with(API, NEW);
    sim.roll_to(Daemon::Api, EXITS);
    sim.assert_ready_with(API, NEW);
}

#[test]
fn kills_from_outside_do_not_count() {
    for exit in [KILL, ProcessExit::Code(0)] {
        let mut sim = ready_node();
        sim.roll_to(Daemon::Api, NEW);
        sim.crash_three_times(API, exit);
        sim.advance_ms(1_000);
        sim.assert_ready_with(API, NEW);
    }
}

#[test]
fn restart_of_the_node_falls_back_from_a_hanging_program() {
    let mut sim = ready_node();
    sim.installed.insert(Daemon::Api, HANGS);
    sim.begin(OpKind::Restart, &[], Flags::default()).unwrap();
    sim.ignore_sigterm.push(API);
    sim.advance_ms(120_000);
    assert_eq!(sim.programs_run_by(API), [HANGS, OLD]);
    assert_eq!(sim.table.node_state(), NodeState::Ready);
}

#[test]
fn one_idle_slot_does_not_prove_a_program() {
    let mut sim = ready_node();
    sim.roll_to(CHANNEL, NEW);
    for _ in 0..3 {
        sim.advance_ms(35_000);
        sim.crash(channel(1), ABORT);
    }
    for slot in 0..3 {
        sim.assert_ready_with(channel(slot), OLD);
    }
}

#[test]
fn canary_that_crashes_rarely_is_neither_proven_nor_rejected() {
    let mut sim = ready_node();
    sim.installed.insert(CHANNEL, NEW);
    sim.begin(OpKind::Roll, &[CHANNEL.name()], Flags { canary: 1, ..Flags::default() }).unwrap();
    for _ in 0..3 {
        sim.advance_ms(3_600_000);
        sim.crash(channel(0), ABORT);
    }
    sim.advance_ms(100_000);
    sim.assert_ready_with(channel(0), NEW);
    sim.roll_to(CHANNEL, EXITS);
    sim.assert_ready_with(channel(0), OLD);
}

#[test]
fn working_daemon_keeps_its_new_program_if_the_previous_one_does_not_start() {
    let mut sim = ready_node();
    sim.exiting_programs.insert(OLD, 127);
    sim.installed.extend([(CHANNEL, NEW), (Daemon::PluginHost, EXITS)]);
    sim.begin(OpKind::Roll, &[CHANNEL.name(), Daemon::PluginHost.name()], Flags::default()).unwrap();
    sim.advance_ms(600_000);
    for slot in 0..3 {
        sim.assert_ready_with(channel(slot), NEW);
    }
    assert_eq!(sim.programs_run_by(channel(2)), [NEW], "it has served all the time");
}

#[test]
fn roll_for_a_new_configuration_keeps_the_fallback() {
    let mut sim = ready_node();
    sim.roll_to(Daemon::Api, EXITS);
    sim.executed.clear();
    let request = Request { keeps_fallbacks: true, ..Request::new(OpKind::Roll, vec!["api".into()]) };
    sim.table.begin_op(sim.now, request).unwrap();
    sim.tick();
    sim.advance_ms(10_000);
    assert_eq!(sim.last_result().code(), 0);
    assert_eq!(sim.programs_run_by(API), [OLD]);
}

#[test]
fn failed_roll_returns_all_that_it_has_replaced() {
    let mut sim = ready_node();
    sim.installed.extend(Daemon::ALL.map(|daemon| (daemon, NEW)));
    sim.installed.insert(Daemon::PluginHost, EXITS);
    // The first daemons have been ready for longer than `backoff.resetAfter` when the last one fails.
    sim.begin(OpKind::Roll, &[], Flags { min_ready_ms: 30_000, ..Flags::default() }).unwrap();
    sim.advance_ms(300_000);
    assert_eq!(sim.last_result().code(), 8);
    for name in sim.live.keys() {
        sim.assert_ready_with(*name, OLD);
    }
    assert_eq!(sim.programs_run_by(GATEWAY), [NEW, OLD]);
    assert_eq!(sim.live[&GATEWAY], 1, "the gateway returns by a reexec");
    assert!(sim.reason(API).ends_with("plugin-host@0 failed in the same roll"), "{}", sim.reason(API));
}

#[test]
fn serving_instances_return_one_at_a_time() {
    let mut sim = ready_node();
    sim.roll_to(CHANNEL, NEW);
    sim.advance_ms(5_000);
    sim.never_ready.push(channel(2));
    sim.crash(channel(2), ABORT);
    sim.advance_ms(1_000);
    sim.assert_ready_with(channel(0), NEW);
    sim.never_ready = vec![channel(0)];
    sim.send_event(channel(2), ProcessEvent::Serving(true));
    assert_eq!(sim.state(channel(0)), State::Starting);
    sim.assert_ready_with(channel(1), NEW);
    assert!(sim.table.is_busy(), "the roll waits for the return");
    sim.send_event(channel(0), ProcessEvent::Serving(true));
    sim.assert_ready_with(channel(1), OLD);
    assert_eq!(sim.last_result().code(), 8);
}

#[test]
fn failed_roll_with_surge_returns_and_removes_the_added_slot() {
    let mut sim = ready_node();
    sim.installed.insert(CHANNEL, NEW);
    sim.begin(OpKind::Roll, &[CHANNEL.name()], Flags { surge: 1, ..Flags::default() }).unwrap();
    sim.advance_ms(5_000);
    sim.assert_ready_with(channel(0), NEW);
    sim.crash(channel(1), ABORT);
    sim.advance_ms(5_000);
    assert_eq!(sim.last_result().code(), 8);
    assert_eq!(sim.table.owner_count(CHANNEL), 3);
    assert!(!sim.live.contains_key(&channel(3)));
    for slot in 0..3 {
        sim.assert_ready_with(channel(slot), OLD);
    }
    assert_eq!(sim.programs_run_by(channel(2)), [], "it was never touched");
}

#[test]
fn gateway_does_not_start_a_program_that_failed_its_reexec() {
    let mut sim = ready_node();
    sim.reexec_outcome = Some(ReexecOutcome::Failed("no legs".into()));
    sim.roll_to(Daemon::Gateway, EXITS);
    assert_eq!(sim.last_result().code(), 8);
    assert_eq!(sim.live[&GATEWAY], 1);
    sim.crash(GATEWAY, KILL);
    assert_eq!(sim.programs_run_by(GATEWAY), [EXITS, OLD]);
}

#[test]
fn crash_during_a_reexec_fails_the_roll() {
    let mut sim = ready_node();
    sim.reexec_outcome = None;
    sim.roll_to(Daemon::Gateway, HANGS);
    sim.crash(GATEWAY, ABORT);
    assert_eq!(sim.last_result().code(), 8);
    assert_eq!(sim.programs_run_by(GATEWAY), [HANGS, OLD]);
}

#[test]
fn shared_crash_does_not_make_the_programs_alternate() {
    let mut sim = ready_node();
    sim.exiting_programs.insert(OLD, 70);
    sim.roll_to(Daemon::Api, EXITS);
    assert!(sim.last_result().message.contains("not back (see `wkctl why`): api@0"), "{:?}", sim.last_result());
    sim.advance_ms(3_600_000);
    let programs = sim.programs_run_by(API);
    assert!(programs.len() > 100, "{programs:?}");
    assert_eq!(programs.iter().filter(|program| **program == EXITS).count(), 1);
    assert_eq!(sim.fallbacks.len(), 1);
}

#[test]
fn installed_program_stays_if_the_previous_one_cannot_run() {
    let mut sim = ready_node();
    sim.exiting_programs.insert(OLD, 78);
    sim.roll_to(Daemon::Api, EXITS);
    sim.advance_ms(3_600_000);
    assert_eq!(sim.programs_run_by(API).iter().filter(|program| **program == OLD).count(), 1);
    assert_eq!(sim.program(API), Some(EXITS));
    assert_eq!(sim.published_fallbacks(), [""; 0]);
}

#[test]
fn commands_and_a_new_file_try_the_installed_program_again() {
    let mut sim = ready_node();
    sim.roll_to(Daemon::Api, EXITS);
    sim.executed.clear();
    sim.crash(API, KILL);
    assert_eq!(sim.programs_run_by(API), [OLD], "a crash is no reason");
    for names in [&["api"][..], &[]] {
        sim.executed.clear();
        sim.begin(OpKind::Restart, names, Flags::default()).unwrap();
        sim.advance_ms(5_000);
        assert_eq!(sim.programs_run_by(API)[0], EXITS);
        sim.assert_ready_with(API, OLD);
    }
    sim.executed.clear();
    assert_eq!(sim.table.reset(&["api".into()]).unwrap(), [API]);
    assert_eq!(sim.published_fallbacks(), ["api"], "the previous program still runs");
    sim.crash(API, KILL);
    sim.advance_ms(5_000);
    assert_eq!(sim.programs_run_by(API), [EXITS, EXITS, OLD]);
    sim.installed.insert(Daemon::Api, NEW);
    sim.crash(API, KILL);
    sim.advance_ms(5_000);
    sim.assert_ready_with(API, NEW);
    assert_eq!(sim.reason(API), "");
    assert_eq!(sim.published_fallbacks(), [""; 0]);
}

#[test]
fn key_and_restart_never_prevent_the_fallback() {
    let switched_off = ready_node_with(|spec| spec.fallback = false);
    let never = ready_node_with(|spec| spec.daemons.get_mut(&Daemon::Api).unwrap().policy.restart = Restart::Never);
    for mut sim in [switched_off, never] {
        sim.roll_to(Daemon::Api, EXITS);
        sim.advance_ms(100_000);
        assert_eq!(sim.last_result().message, "api@0 failed: exit 70; nothing was left to do after it");
        assert!(!sim.programs_run_by(API).contains(&OLD));
    }
}

#[test]
fn held_instance_returns_only_after_unhold() {
    let mut sim = ready_node();
    sim.roll_to(CHANNEL, NEW);
    sim.advance_ms(5_000);
    let held = ["worker.channel@0".to_owned()];
    sim.table.hold(&held).unwrap();
    sim.crash(channel(2), ABORT);
    sim.advance_ms(100_000);
    assert_eq!(sim.last_result().code(), 8);
    sim.assert_ready_with(channel(0), NEW);
    sim.assert_ready_with(channel(1), OLD);
    sim.table.unhold(&held).unwrap();
    sim.tick();
    sim.assert_ready_with(channel(0), OLD);
}

#[test]
fn no_fallback_to_a_program_that_is_lost_or_from_before_a_raise() {
    let losses: [fn(&mut ProcessTable); 2] = [|table| table.set_feature_level(11), |table| table.forget_program(OLD)];
    for lose in losses {
        let mut sim = ready_node();
        sim.table.set_feature_level(10);
        sim.roll_to(Daemon::Api, NEW);
        lose(&mut sim.table);
        sim.crash_three_times(API, ABORT);
        sim.advance_ms(1_000);
        sim.assert_ready_with(API, NEW);
    }
}

#[test]
fn raise_before_the_installation_keeps_the_fallback() {
    let mut sim = ready_node();
    sim.table.set_feature_level(10);
    sim.table.set_feature_level(11);
    sim.roll_to(Daemon::Api, EXITS);
    sim.assert_ready_with(API, OLD);
}

#[test]
fn stopped_node_has_no_previous_programs() {
    let mut sim = ready_node();
    sim.roll_to(Daemon::Api, EXITS);
    sim.begin(OpKind::Stop, &[], Flags::default()).unwrap();
    sim.start();
    sim.advance_ms(10_000);
    assert_eq!(sim.last_result().code(), 6);
}
