//! Buckets that are gained, lost and fenced.

use wk_link::sender::LostItem;
use wk_proto::node::v1 as node;

use super::*;
use crate::channel::token::LinkToken;

/// A node table in which a pool has the slots `slots` now, and the slots `next` after a move.
pub(super) fn node_table(pool: &str, slots: &[u32], next: &[u32], draining: bool) -> wk_rpc::Table {
    node_table_with_running(pool, slots, next, draining, &[])
}

/// Like [`node_table`], with processes in some of the slots.
fn node_table_with_running(pool: &str, slots: &[u32], next: &[u32], draining: bool, running: &[u32]) -> wk_rpc::Table {
    let single_slot =
        |daemon: &str| node::PoolSlots { daemon: daemon.into(), slots: vec![0], ..node::PoolSlots::default() };
    let mut pools = vec![single_slot("worker.channel"), single_slot("worker.push")];
    pools.retain(|other| other.daemon != pool);
    pools.push(node::PoolSlots { daemon: pool.into(), slots: slots.to_vec(), next: next.to_vec(), draining });
    let instances = running
        .iter()
        .map(|slot| node::Instance { name: format!("{pool}@{slot}"), ..node::Instance::default() })
        .collect();
    node::Table { epoch: 1, pools, instances, ..node::Table::default() }.into()
}

/// A group whose bucket moves from the worker in slot 0 to slot 1.
fn moving_group() -> String {
    id_for_slot(1)
}

/// A name whose bucket belongs to `slot` in a pool with the slots 0 and 1.
fn id_for_slot(slot: u16) -> String {
    let is_in_slot = |id: &String| wk_types::owner_slot(Bucket::for_key(id), &[0, 1]) == Some(slot);
    (0..).map(|n| format!("g{n}")).find(is_in_slot).expect("half of them are")
}

impl Fixture {
    fn take_activation(&mut self) -> (u64, Vec<u16>) {
        (self.out.last_activation_id, std::mem::take(&mut self.out.activated))
    }

    fn open_buckets(&mut self, (activation_id, buckets): &(u64, Vec<u16>)) -> &mut Self {
        self.worker.on_cursors_loaded(
            *activation_id,
            4,
            &buckets.iter().map(|bucket| (*bucket, 0)).collect::<Vec<_>>(),
        );
        self.worker.open_buckets(*activation_id, buckets);
        self.flush()
    }

    fn fence_appends(&mut self) -> &mut Self {
        for (request_id, ..) in std::mem::take(&mut self.out.appends) {
            self.worker.on_append_reply(request_id, Err(Code::Fenced), self.now, &mut self.out);
        }
        self.flush()
    }

    fn save_cursors(&mut self) {
        let cursors = self.worker.unsaved_cursors(CursorScope::Active);
        self.worker.mark_cursors_saved(&cursors);
    }
}

#[test]
fn fence_closes_and_reactivates_only_its_bucket() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.out.activated.clear();
    fixture.cluster.rows.extend(["member g1 u1", "member g2 u1"].map(str::to_owned));
    fixture.send(1, "g1", GROUP, "u1").flush().respond_lookups().fence_appends();
    let reactivation = fixture.take_activation();
    assert_eq!(reactivation.1, [Bucket::for_key("g1").index()]);
    assert!(!fixture.worker.are_all_buckets_open());
    fixture.send(2, "g1", GROUP, "u1").send(3, "g2", GROUP, "u1").run_until_idle();
    assert_eq!(fixture.out.acks, [success_ack(3, 1)], "other buckets continue");
    fixture.open_buckets(&reactivation).run_until_idle();
    assert_eq!(fixture.out.acks, [success_ack(3, 1), success_ack(1, 1), success_ack(2, 2)], "in order, nothing twice");
    assert_eq!(fixture.cluster.messages.len(), 3);
}

#[test]
fn fenced_messages_of_lost_bucket_are_refused() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.insert("member g1 u1".into());
    fixture.send(1, "g1", GROUP, "u1").flush().respond_lookups();
    fixture.send(2, "g1", GROUP, "u1").send(3, "g1", GROUP, "api").flush();
    fixture.worker.set_owned(|bucket| bucket != Bucket::for_key("g1"), &mut fixture.out);
    fixture.fence_appends();
    assert_eq!(
        fixture.out.acks.iter().map(|ack| (ack.0, ack.3)).collect::<Vec<_>>(),
        [(1, Reason::SYSTEM_ERROR), (2, Reason::SYSTEM_ERROR)]
    );
    assert_eq!((&*fixture.out.failed, &*fixture.out.settled), (&[3][..], &[][..]), "the backend's message fails too");
}

#[test]
fn lost_bucket_sends_no_appends() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.insert("member g1 u1".into());
    fixture.send(1, "g1", GROUP, "u1").flush();
    fixture.worker.set_owned(|bucket| bucket != Bucket::for_key("g1"), &mut fixture.out);
    fixture.respond_lookups();
    assert_eq!(fixture.out.appends.len(), 0);
}

#[test]
fn queued_messages_resume_when_bucket_is_regained() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.insert("member g1 u1".into());
    // One append is in flight, and the next message has passed the permission check.
    fixture.send(1, "g1", GROUP, "u1").flush().respond_lookups();
    fixture.send(2, "g1", GROUP, "u1").flush();
    fixture.worker.set_owned(|bucket| bucket != Bucket::for_key("g1"), &mut fixture.out);
    fixture.respond_appends();
    assert_eq!((fixture.out.acks.clone(), fixture.out.appends.len()), (vec![success_ack(1, 1)], 0));
    fixture.out.activated.clear();
    fixture.worker.set_owned(|_| true, &mut fixture.out);
    let reactivation = fixture.take_activation();
    fixture.open_buckets(&reactivation).run_until_idle();
    assert_eq!(fixture.out.acks, [success_ack(1, 1), success_ack(2, 2)]);
}

#[test]
fn stale_activation_opens_no_bucket() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.out.activated.clear();
    let bucket = Bucket::for_key("g1");
    fixture.worker.set_owned(|other| other != bucket, &mut fixture.out);
    fixture.worker.set_owned(|_| true, &mut fixture.out);
    let first = fixture.take_activation();
    fixture.worker.set_owned(|other| other != bucket, &mut fixture.out);
    fixture.worker.open_buckets(first.0, &first.1);
    assert!(fixture.worker.are_all_buckets_open(), "every owned bucket is open");
    fixture.worker.set_owned(|_| true, &mut fixture.out);
    let second = fixture.take_activation();
    fixture.worker.open_buckets(first.0, &first.1);
    assert!(!fixture.worker.are_all_buckets_open());
    fixture.open_buckets(&second);
    assert!(fixture.worker.are_all_buckets_open());
}

#[test]
fn bucket_is_released_after_distribution_and_cursor_save() {
    let mut fixture = Fixture::new(Rules::default());
    let group = moving_group();
    fixture.cluster.rows.insert(format!("member {group} u1"));
    let hold_table = node_table("worker.channel", &[0], &[0, 1], false);
    let drain_table = node_table("worker.channel", &[0], &[0, 1], true);
    assert!(fixture.worker.can_move_buckets(&drain_table, 0));
    fixture.send(1, &group, GROUP, "u1").flush();
    assert!(fixture.worker.can_move_buckets(&hold_table, 0), "in this step of the move, only the senders have to act");
    for step in 0..3 {
        assert!(!fixture.worker.can_move_buckets(&drain_table, 0), "step {step}");
        fixture.respond_lookups();
        if step > 0 {
            fixture.respond_appends().respond_members();
        }
    }
    assert_eq!(fixture.out.delivers.len(), 1);
    assert!(!fixture.worker.can_move_buckets(&drain_table, 0));
    fixture.settle_delivers();
    assert!(!fixture.worker.can_move_buckets(&drain_table, 0), "the next owner would distribute it again");
    fixture.save_cursors();
    assert!(fixture.worker.can_move_buckets(&drain_table, 0));
}

#[test]
fn distribution_pauses_while_receivers_move() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.insert("member g1 u1".into());
    fixture.send(1, "g1", GROUP, "u1").run_until_idle();
    assert_eq!(fixture.out.delivers.len(), 1);
    let hold_table = node_table("worker.push", &[0], &[0, 1], false);
    fixture.worker.on_table(&hold_table, ProcessAddr::local(0), &mut fixture.out);
    fixture.send(2, "g1", GROUP, "u1").run_until_idle();
    assert_eq!(
        (fixture.out.delivers.len(), fixture.out.acks.len()),
        (1, 2),
        "the message is still stored and answered"
    );
    assert!(!fixture.worker.can_move_buckets(&hold_table, 1));
    fixture.settle_delivers();
    assert!(!fixture.worker.can_move_buckets(&hold_table, 1), "a push worker has not settled a Deliver");
    assert!(fixture.worker.can_move_buckets(&hold_table, 0));
    fixture.worker.on_table(&node_table("worker.push", &[0, 1], &[], false), ProcessAddr::local(0), &mut fixture.out);
    fixture.worker.unblock_all(fixture.now, &mut fixture.out);
    fixture.run_until_idle();
    assert_eq!(fixture.out.delivers.iter().map(|deliver| deliver.0).collect::<Vec<_>>(), [2]);
}

/// A message for users of two push workers. The second worker is permanently gone, and its receivers are moving.
fn fixture_with_lost_deliver(drain_table: &wk_rpc::Table) -> Fixture {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.extend([0, 1].map(|slot| format!("member g {}", id_for_slot(slot))));
    fixture.worker.on_table(&node_table("worker.push", &[0, 1], &[], false), ProcessAddr::local(0), &mut fixture.out);
    fixture.send(1, "g", GROUP, &id_for_slot(0)).run_until_idle();
    assert_eq!(fixture.out.delivers.len(), 2);
    fixture.worker.on_table(drain_table, ProcessAddr::local(0), &mut fixture.out);
    for ((receiver, body), (.., message)) in
        std::mem::take(&mut fixture.out.deliver_bodies).into_iter().zip(std::mem::take(&mut fixture.out.delivers))
    {
        if receiver == ProcessAddr::local(1) {
            fixture.worker.on_deliver_lost(
                message,
                LostItem {
                    receiver,
                    kind: Kind::Deliver,
                    bucket: Bucket::for_key("g"),
                    body,
                    token: LinkToken::Deliver(message).to_raw(),
                },
            );
        } else {
            fixture.worker.on_deliver_settled(message, &mut fixture.out);
        }
    }
    fixture
}

#[test]
fn lost_deliver_is_resent_to_same_slot_after_cancelled_move() {
    let mut fixture = fixture_with_lost_deliver(&node_table("worker.push", &[0, 1], &[0], true));
    for (running, sent) in [(&[0][..], 0), (&[0, 1][..], 1)] {
        fixture.worker.on_table(
            &node_table_with_running("worker.push", &[0, 1], &[], false, running),
            ProcessAddr::local(0),
            &mut fixture.out,
        );
        fixture.worker.unblock_all(fixture.now, &mut fixture.out);
        assert_eq!(fixture.out.delivers.len(), sent);
    }
    assert_eq!(fixture.out.deliver_bodies[0].0, ProcessAddr::local(1));
    fixture.settle_delivers();
    assert_eq!(fixture.worker.in_flight(), 0);
}

#[test]
fn lost_deliver_reaches_new_owners_before_newer_messages() {
    let drain_table = node_table("worker.push", &[0, 1], &[0], true);
    let mut fixture = fixture_with_lost_deliver(&drain_table);
    fixture.send(2, "g", GROUP, &id_for_slot(0)).run_until_idle();
    fixture.worker.unblock_all(fixture.now, &mut fixture.out);
    assert!(fixture.out.delivers.is_empty(), "the Deliver waits for the move, not the reverse");
    assert!(fixture.worker.can_move_buckets(&drain_table, 0), "the Deliver waits for the move, not the reverse");
    fixture.worker.on_table(&node_table("worker.push", &[0], &[], false), ProcessAddr::local(0), &mut fixture.out);
    fixture.worker.unblock_all(fixture.now, &mut fixture.out);
    fixture.run_until_idle();
    let sent: Vec<_> = fixture.out.delivers.iter().map(|(id, _, uids, ..)| (*id, uids.len())).collect();
    assert_eq!(sent, [(1, 1), (2, 2)], "no other bucket is taken over again");
    fixture.settle_delivers();
    assert_eq!(fixture.worker.in_flight(), 0);
}

#[test]
fn automatic_move_leaves_a_hook_its_time() {
    let moving_id = id_for_slot(1);
    for pool in ["worker.channel", "worker.user"] {
        let before_send =
            Some(BeforeSendConfig { channel_types: Vec::new(), timeout_ms: 4_000, allow_on_timeout: true });
        let mut fixture = Fixture::new(Rules { before_send, ..Rules::default() });
        fixture.cluster.rows.insert(format!("member {moving_id} {moving_id}"));
        fixture.send(1, &moving_id, GROUP, &moving_id);
        fixture.run_until_idle();
        let pools = vec![node::PoolSlots { daemon: pool.into(), slots: vec![0], next: vec![0, 1], draining: false }];
        let table = node::Table { epoch: 1, pools, automatic_move: true, ..node::Table::default() };
        fixture.worker.track_move(&table.into(), fixture.now);
        fixture.now.mono_ms += 3_900;
        fixture.worker.tick(fixture.now, &mut fixture.out);
        assert_eq!(fixture.run_until_idle().out.acks, [], "{pool}");
    }
}

#[test]
fn bucket_move_shortens_hook_timeout() {
    let moving_id = id_for_slot(1);
    let staying_id = id_for_slot(0);
    for (pool, [first, second]) in [
        ("worker.channel", [(&moving_id, &staying_id), (&staying_id, &moving_id)]),
        ("worker.user", [(&staying_id, &moving_id), (&moving_id, &staying_id)]),
    ] {
        let before_send =
            Some(BeforeSendConfig { channel_types: Vec::new(), timeout_ms: 4_000, allow_on_timeout: true });
        let mut fixture = Fixture::new(Rules { before_send, ..Rules::default() });
        let steps = [
            node_table(pool, &[0], &[0, 1], false),
            node_table(pool, &[0], &[], false),
            node_table(pool, &[0], &[0, 1], false),
        ];
        for (id, (group, uid)) in [(1, first), (2, second)] {
            fixture.cluster.rows.insert(format!("member {group} {uid}"));
            fixture.send(id, group, GROUP, uid);
        }
        fixture.run_until_idle();
        // The first attempt of the move is cancelled, and nothing moves any more.
        for (step, (ms, acks)) in steps.iter().zip([(1_100, 0), (1_000, 0), (1_200, 1)]) {
            fixture.worker.track_move(step, fixture.now);
            fixture.now.mono_ms += ms;
            fixture.worker.tick(fixture.now, &mut fixture.out);
            assert_eq!(fixture.run_until_idle().out.acks.len(), acks, "{pool}");
        }
        assert_eq!(fixture.out.acks, [success_ack(1, 1)], "{pool}: the other message does not block the move");
        fixture.now.mono_ms += 700;
        fixture.worker.tick(fixture.now, &mut fixture.out);
        assert_eq!(fixture.run_until_idle().out.acks, [success_ack(1, 1), success_ack(2, 1)], "{pool}");
    }
}
