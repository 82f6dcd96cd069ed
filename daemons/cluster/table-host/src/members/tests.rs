use super::*;

const NOW: Duration = Duration::from_secs(100);

fn join_report(name: &str, incarnation: u64) -> pb::JoinReport {
    pb::JoinReport {
        instance: name.into(),
        incarnation,
        pid: 7,
        health_socket: format!("h/{name}"),
        ..pb::JoinReport::default()
    }
}

fn new_node() -> LocalMembers {
    let mut members = LocalMembers::new(1, 5, Daemon::ALL.map(|d| (d, 1)));
    members.add_host(NOW, join_report("cluster@0", 1));
    members
}

impl LocalMembers {
    fn report_state(&mut self, id: MemberId, serving: bool, draining: bool) -> bool {
        self.record_report(NOW, id, &pb::JoinReport { serving, draining, ..pb::JoinReport::default() })
    }

    /// Reports that the process of a member was asked to stop.
    fn report_leaving(&mut self, id: MemberId) {
        assert!(self.record_report(
            NOW,
            id,
            &pb::JoinReport { serving: true, leaving: true, ..pb::JoinReport::default() }
        ));
    }

    /// Confirms the epoch for every member except `skipped`.
    fn ack_epoch_except(&mut self, skipped: &str) {
        let epoch = self.epoch();
        for row in self.table().instances.iter().filter(|row| row.name != skipped) {
            self.acknowledge_epoch(NOW, row.name.parse().unwrap(), row.incarnation, epoch);
        }
    }

    /// Slots, next slots and the draining flag of the channel pool.
    fn channel_pool(&self) -> (Vec<u32>, Vec<u32>, bool) {
        let pool = self.table().pools.into_iter().find(|p| p.daemon == "worker.channel").unwrap();
        (pool.slots, pool.next, pool.draining)
    }

    /// Adds another channel worker that is ready.
    fn add_extra_worker(&mut self, slot: u16, incarnation: u64) -> MemberId {
        let id = self.join(NOW, &join_report(&format!("worker.channel@{slot}"), incarnation)).unwrap();
        assert!(self.report_state(id, true, false));
        id
    }
}

const OTHER_INSTANCES: [&str; 6] =
    ["gateway@0", "api@0", "worker.user@0", "worker.channel@0", "worker.push@0", "plugin-host@0"];

fn state_of(members: &LocalMembers, name: &str) -> pb::State {
    members.table().instances.iter().find(|row| row.name == name).map_or(pb::State::Unspecified, pb::Instance::state)
}

/// Creates a node in which all daemons are ready.
fn ready_node() -> (LocalMembers, Vec<MemberId>) {
    let mut members = new_node();
    let mut ids = Vec::new();
    for (index, name) in OTHER_INSTANCES.into_iter().enumerate() {
        let id = members.join(NOW, &join_report(name, 10 + index as u64)).unwrap();
        assert!(members.report_state(id, true, false));
        ids.push(id);
    }
    (members, ids)
}

#[test]
fn activates_in_dependency_order_and_allows_clients_last() {
    let mut members = new_node();
    let ids: Vec<MemberId> =
        OTHER_INSTANCES.iter().map(|name| members.join(NOW, &join_report(name, 9)).unwrap()).collect();
    assert_eq!(state_of(&members, "cluster@0"), pb::State::Ready);
    assert_eq!(state_of(&members, "gateway@0"), pb::State::Starting);
    assert_eq!(state_of(&members, "api@0"), pb::State::Waiting);
    assert!(members.report_state(ids[0], true, false));
    assert_eq!(
        (state_of(&members, "api@0"), state_of(&members, "worker.user@0")),
        (pb::State::Starting, pb::State::Waiting)
    );
    members.report_state(ids[1], true, false);
    assert_eq!(
        (state_of(&members, "worker.channel@0"), state_of(&members, "worker.push@0")),
        (pb::State::Starting, pb::State::Waiting)
    );
    for id in &ids[2..4] {
        members.report_state(*id, true, false);
    }
    assert!(!members.table().admitted, "push is missing");
    members.report_state(ids[4], true, false);
    let table = members.table();
    assert!(table.admitted, "the plugin host does not hold admission back");
    assert_eq!((table.epoch, table.pools.len()), (5, 7), "nothing changed the slots");
}

#[test]
fn crash_keeps_assignment_and_restart_bumps_generation() {
    let (mut members, ids) = ready_node();
    let before = members.table();
    members.mark_exited(NOW, ids[3]);
    assert_eq!(state_of(&members, "worker.channel@0"), pb::State::Exited);
    assert_eq!((members.table().pools, members.epoch()), (before.pools, before.epoch));
    assert!(!members.report_state(ids[3], true, false), "a report of an exited process is refused");
    let next = members.join(NOW, &join_report("worker.channel@0", 99)).unwrap();
    assert_eq!((ids[3].generation, next.generation), (1, 2));
    assert_eq!(state_of(&members, "worker.channel@0"), pb::State::Starting, "activated at once, the node is admitted");
    members.mark_exited(NOW, ids[3]);
    assert_eq!(
        state_of(&members, "worker.channel@0"),
        pb::State::Starting,
        "the end of an earlier process changes nothing"
    );
}

#[test]
fn missing_lists_configured_instances_not_running() {
    let mut members = LocalMembers::new(
        1,
        5,
        Daemon::ALL.map(|d| (d, if d == Daemon::Worker(wk_types::Pool::Channel) { 2 } else { 1 })),
    );
    members.add_host(NOW, join_report("cluster@0", 1));
    for name in OTHER_INSTANCES {
        let id = members.join(NOW, &join_report(name, 9)).unwrap();
        members.report_state(id, true, false);
    }
    assert_eq!(
        (members.missing_instances(), members.accepts_clients()),
        (vec!["worker.channel@1".parse().unwrap()], false)
    );
    let last = members.join(NOW, &join_report("worker.channel@1", 10)).unwrap();
    assert!(members.missing_instances().is_empty());
    members.report_state(last, true, false);
    assert!(members.accepts_clients());
}

#[test]
fn closing_an_old_stream_does_not_exit_a_rejoined_member() {
    let (mut members, ids) = ready_node();
    let rejoined =
        members.join(NOW, &pb::JoinReport { serving: true, ..join_report("api@0", ids[1].incarnation) }).unwrap();
    assert_eq!(rejoined.generation, ids[1].generation);
    members.mark_exited(NOW, ids[1]);
    assert_eq!(state_of(&members, "api@0"), pb::State::Ready);
}

#[test]
fn refuses_duplicate_process_and_invalid_name() {
    let (mut members, _) = ready_node();
    assert!(matches!(
        members.join(NOW, &join_report("gateway@0", 77)),
        Err(JoinRefusal::AlreadyRunning { pid: 7, .. })
    ));
    for name in ["cluster@0", "gateway@1", "worker", "nobody@0"] {
        assert!(matches!(members.join(NOW, &join_report(name, 77)), Err(JoinRefusal::InvalidName(_))), "{name}");
    }
}

/// Confirms each new epoch until nothing changes any more.
fn finish_move(members: &mut LocalMembers) {
    while !members.channel_pool().1.is_empty() {
        members.ack_epoch_except("");
    }
}

#[test]
fn extra_slot_gets_buckets_in_three_steps_once_ready() {
    let (mut members, _) = ready_node();
    let id = members.join(NOW, &join_report("worker.channel@3", 50)).unwrap();
    assert_eq!((members.channel_pool(), members.epoch()), ((vec![0], vec![], false), 5), "not ready yet");
    members.report_state(id, true, false);
    assert_eq!((members.channel_pool(), members.epoch()), ((vec![0], vec![0, 3], false), 6));
    members.ack_epoch_except("gateway@0");
    assert_eq!(members.channel_pool(), (vec![0], vec![0, 3], false));
    members.acknowledge_epoch(NOW, "gateway@0".parse().unwrap(), 99, 6);
    assert_eq!(
        members.channel_pool(),
        (vec![0], vec![0, 3], false),
        "a confirmation from another incarnation is ignored"
    );
    members.ack_epoch_except("");
    assert_eq!((members.channel_pool(), members.epoch()), ((vec![0], vec![0, 3], true), 7));
    members.ack_epoch_except("");
    assert_eq!((members.channel_pool(), members.epoch()), ((vec![0, 3], vec![], false), 8));
}

#[test]
fn leaving_worker_drains_after_its_buckets_move() {
    let (mut members, _) = ready_node();
    let id = members.add_extra_worker(3, 50);
    finish_move(&mut members);
    members.report_leaving(id);
    assert_eq!(
        (members.channel_pool(), state_of(&members, "worker.channel@3")),
        ((vec![0, 3], vec![0], false), pb::State::Ready)
    );
    members.ack_epoch_except("");
    assert_eq!(
        (members.channel_pool(), state_of(&members, "worker.channel@3")),
        ((vec![0, 3], vec![0], true), pb::State::Ready)
    );
    members.ack_epoch_except("");
    assert_eq!(
        (members.channel_pool(), state_of(&members, "worker.channel@3")),
        ((vec![0], vec![], false), pb::State::Draining)
    );
    // The daemon may not know yet that it should drain.
    members.report_state(id, true, false);
    assert_eq!(state_of(&members, "worker.channel@3"), pb::State::Draining);
    members.report_state(id, false, true);
    members.mark_exited(NOW, id);
    assert_eq!(state_of(&members, "worker.channel@3"), pb::State::Unspecified, "no row is left");
}

#[test]
fn leaving_worker_drains_at_once_if_buckets_cannot_move() {
    let (mut members, ids) = ready_node();
    members.report_leaving(ids[3]);
    assert_eq!(state_of(&members, "worker.channel@0"), pb::State::Draining, "a configured slot keeps its buckets");
    members.mark_exited(NOW, ids[3]);
    let extra = members.join(NOW, &join_report("worker.channel@1", 50)).unwrap();
    members.report_state(extra, true, false);
    members.report_leaving(extra);
    assert_eq!(state_of(&members, "worker.channel@1"), pb::State::Draining, "it owned no buckets yet");

    let (mut members, ids) = ready_node();
    let extra = members.add_extra_worker(1, 50);
    finish_move(&mut members);
    members.mark_exited(NOW, ids[3]);
    members.report_leaving(extra);
    assert_eq!(
        (members.channel_pool().1, state_of(&members, "worker.channel@1")),
        (vec![], pb::State::Draining),
        "the other owner is not there"
    );
    members.mark_exited(NOW, extra);
    assert_eq!((members.channel_pool().1, state_of(&members, "worker.channel@1")), (vec![], pb::State::Unspecified));
    let restarted = members.join(NOW, &join_report("worker.channel@0", 60)).unwrap();
    members.report_state(restarted, true, false);
    assert_eq!(members.channel_pool(), (vec![0, 1], vec![0], false), "its exit counts as the release of its buckets");
    finish_move(&mut members);
    assert_eq!(members.channel_pool().0, [0]);
}

#[test]
fn crashed_extra_slot_keeps_buckets_until_restart_timeout() {
    let (mut members, _) = ready_node();
    let id = members.add_extra_worker(3, 50);
    finish_move(&mut members);
    let epoch = members.epoch();
    members.mark_exited(NOW, id);
    assert_eq!((members.channel_pool().0, members.epoch()), (vec![0, 3], epoch));
    assert_eq!(members.next_deadline(), Some(NOW + RESTART_TIMEOUT));
    let restarted = members.add_extra_worker(3, 51);
    assert_eq!((restarted.generation, members.epoch()), (2, epoch));
    members.mark_exited(NOW, restarted);
    members.tick(NOW + RESTART_TIMEOUT);
    assert_eq!(members.channel_pool(), (vec![0, 3], vec![0], false), "systemd did not restart it");
    assert_eq!(
        state_of(&members, "worker.channel@3"),
        pb::State::Unspecified,
        "a row would mean that the worker will return"
    );
    finish_move(&mut members);
    assert_eq!(members.channel_pool().0, [0]);
}

#[test]
fn move_gives_way_to_a_failover_and_then_completes() {
    let (mut members, _) = ready_node();
    members.add_extra_worker(1, 50);
    members.set_failing_over(true);
    members.tick(NOW);
    members.ack_epoch_except("");
    assert_eq!(members.channel_pool(), (vec![0], vec![], false));
    assert!(members.has_bucket_move());
    members.set_failing_over(false);
    members.tick(NOW);
    finish_move(&mut members);
    assert_eq!(members.channel_pool().0, [0, 1]);
}

#[test]
fn move_times_out_retries_and_survives_exit_of_leaver() {
    let (mut members, _) = ready_node();
    let id = members.add_extra_worker(1, 50);
    let deadline = NOW + wk_topology::assignment::MOVE_TIMEOUT;
    assert_eq!(members.next_deadline(), Some(deadline));
    members.tick(deadline);
    assert_eq!((members.channel_pool(), members.epoch()), ((vec![0], vec![], false), 7));
    members.ack_epoch_except("");
    assert_eq!(members.next_deadline(), Some(deadline + wk_topology::assignment::MOVE_RETRY_DELAY));
    members.tick(deadline + wk_topology::assignment::MOVE_RETRY_DELAY);
    finish_move(&mut members);
    assert_eq!(members.channel_pool().0, [0, 1]);
    members.report_leaving(id);
    assert_eq!(members.channel_pool().1, [0]);
    members.mark_exited(NOW, id);
    assert_eq!(
        (members.channel_pool(), state_of(&members, "worker.channel@1")),
        ((vec![0, 1], vec![0], false), pb::State::Unspecified)
    );
    finish_move(&mut members);
    assert_eq!(members.channel_pool().0, [0]);
}

#[test]
fn restarted_host_cancels_move_and_retries_after_rejoin() {
    let (mut old, _) = ready_node();
    old.add_extra_worker(1, 50);
    assert_eq!(old.channel_pool().1, [0, 1]);
    let table = old.table();
    let mut members = LocalMembers::new(1, 9, Daemon::ALL.map(|d| (d, 1)));
    members.restore(Duration::ZERO, table.clone(), |row| row.name != "cluster@0");
    members.add_host(Duration::ZERO, join_report("cluster@0", 2));
    assert_eq!((members.channel_pool(), members.epoch()), ((vec![0], vec![], false), 9));
    for row in table.instances.iter().filter(|row| row.name != "cluster@0") {
        let report =
            pb::JoinReport { serving: true, generation: row.generation, ..join_report(&row.name, row.incarnation) };
        members.join(Duration::ZERO, &report).unwrap();
    }
    assert_eq!(
        members.channel_pool().1,
        [] as [u32; 0],
        "no new move before all daemons know that the old one was cancelled"
    );
    members.ack_epoch_except("");
    assert_eq!((members.channel_pool(), members.epoch()), ((vec![0], vec![0, 1], false), 10));
    finish_move(&mut members);
    assert_eq!(members.channel_pool().0, [0, 1]);
}

#[test]
fn restarted_host_restores_the_members() {
    let (mut old, _) = ready_node();
    let extra = old.join(NOW, &join_report("worker.channel@1", 50)).unwrap();
    old.report_state(extra, true, false);
    let mut members = LocalMembers::new(1, 8, Daemon::ALL.map(|d| (d, 1)));
    assert_eq!(members.restore(Duration::ZERO, old.table(), |row| row.name != "api@0"), 6);
    members.add_host(NOW, join_report("cluster@0", 2));
    assert!(members.table().admitted, "clients stay admitted");
    assert_eq!(state_of(&members, "gateway@0"), pb::State::Suspect);
    let restarted = members
        .join(Duration::ZERO, &pb::JoinReport { generation: 1, serving: true, ..join_report("gateway@0", 10) })
        .unwrap();
    assert_eq!((restarted.generation, state_of(&members, "gateway@0")), (1, pb::State::Ready));
    members.tick(REJOIN_TIMEOUT);
    assert_eq!(state_of(&members, "worker.user@0"), pb::State::Exited, "it did not come back");
    assert!(!members.table().pools.iter().any(|p| p.daemon == "worker.channel" && p.slots.contains(&1)));
    assert!(!members.is_last_running(|_| true));
    assert!(members.is_last_running(|_| false), "all have ended, but this was not reported yet");
    let newer = members.join(REJOIN_TIMEOUT, &join_report("worker.user@0", 200)).unwrap();
    assert_eq!(newer.generation, 2, "the generation continues from the earlier host");
}

#[test]
fn probes_only_current_incarnation_one_at_a_time() {
    let (mut members, ids) = ready_node();
    let name = ids[2].name;
    assert!(members.begin_probe(name, 1).is_none());
    assert_eq!(members.begin_probe(name, ids[2].incarnation).map(|(pid, _)| pid), Some(7));
    assert!(members.begin_probe(name, ids[2].incarnation).is_none());
    members.end_probe(name, ids[2].incarnation);
    assert!(members.begin_probe(name, ids[2].incarnation).is_some());
}
