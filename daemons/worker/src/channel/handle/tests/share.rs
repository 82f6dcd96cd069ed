//! Buckets that are gained, lost and fenced.

use wk_link::sender::Lost;
use wk_proto::node::v1 as node;

use super::*;

/// A node table in which a pool has the slots `slots` now, and the slots `next` after a move.
pub(super) fn table(pool: &str, slots: &[u32], next: &[u32], held: bool) -> wk_rpc::Table {
    table_with(pool, slots, next, held, &[])
}

/// Like [`table`], with processes in some of the slots.
fn table_with(pool: &str, slots: &[u32], next: &[u32], held: bool, running: &[u32]) -> wk_rpc::Table {
    let share = |daemon: &str| node::PoolSlots { daemon: daemon.into(), slots: vec![0], ..node::PoolSlots::default() };
    let mut pools = vec![share("worker.channel"), share("worker.push")];
    pools.retain(|p| p.daemon != pool);
    pools.push(node::PoolSlots { daemon: pool.into(), slots: slots.to_vec(), next: next.to_vec(), held });
    let instances = running.iter().map(|slot| node::Instance { name: format!("{pool}@{slot}"), ..node::Instance::default() }).collect();
    node::Table { epoch: 1, pools, instances, ..node::Table::default() }.into()
}

/// A group whose bucket moves from the worker in slot 0 to slot 1.
fn moving() -> String {
    named(1)
}

/// A name whose bucket belongs to `slot` in a pool with the slots 0 and 1.
fn named(slot: u16) -> String {
    let is_it = |id: &String| wk_types::owner_slot(Bucket::of(id), &[0, 1]) == Some(slot);
    (0..).map(|n| format!("g{n}")).find(is_it).expect("half of them are")
}

impl Bench {
    fn activation(&mut self) -> (u64, Vec<u16>) {
        (self.out.activations, std::mem::take(&mut self.out.activated))
    }

    fn open(&mut self, (activation, buckets): &(u64, Vec<u16>)) -> &mut Self {
        self.channels.started(*activation, 4, &buckets.iter().map(|b| (*b, 0)).collect::<Vec<_>>());
        self.channels.open(*activation, buckets);
        self.flush()
    }

    fn refuse_appends(&mut self) -> &mut Self {
        for (request, ..) in std::mem::take(&mut self.out.appends) {
            self.channels.appended(request, Err(Code::Fenced), self.now, &mut self.out);
        }
        self.flush()
    }

    fn save_cursors(&mut self) {
        let cursors = self.channels.buckets.unsaved_cursors(false);
        self.channels.buckets.cursors_saved(&cursors);
    }
}

#[test]
fn a_fence_closes_one_bucket_which_is_taken_over_again() {
    let mut b = Bench::new(Rules::default());
    b.out.activated.clear();
    b.cluster.facts.extend(["member g1 u1", "member g2 u1"].map(str::to_owned));
    b.send(1, "g1", GROUP, "u1").flush().answer_lookups().refuse_appends();
    let again = b.activation();
    assert_eq!(again.1, [Bucket::of("g1").index()]);
    assert!(!b.channels.buckets.are_open());
    b.send(2, "g1", GROUP, "u1").send(3, "g2", GROUP, "u1").all();
    assert_eq!(b.out.acks, [ok(3, 1)], "other buckets continue");
    b.open(&again).all();
    assert_eq!(b.out.acks, [ok(3, 1), ok(1, 1), ok(2, 2)], "in order, nothing twice");
    assert_eq!(b.cluster.log.len(), 3);
}

#[test]
fn what_is_held_of_a_lost_bucket_is_refused_when_its_owner_is_another() {
    let mut b = Bench::new(Rules::default());
    b.cluster.facts.insert("member g1 u1".into());
    b.send(1, "g1", GROUP, "u1").flush().answer_lookups();
    b.send(2, "g1", GROUP, "u1").send(3, "g1", GROUP, "api").flush();
    b.channels.share(|bucket| bucket != Bucket::of("g1"), &mut b.out);
    b.refuse_appends();
    assert_eq!(b.out.acks.iter().map(|a| (a.0, a.3)).collect::<Vec<_>>(), [(1, Reason::SYSTEM_ERROR), (2, Reason::SYSTEM_ERROR)]);
    assert_eq!((&*b.out.failed, &*b.out.settled), (&[3][..], &[][..]), "the backend's message fails too");
}

#[test]
fn nothing_is_appended_of_a_bucket_that_is_not_ours_any_more() {
    let mut b = Bench::new(Rules::default());
    b.cluster.facts.insert("member g1 u1".into());
    b.send(1, "g1", GROUP, "u1").flush();
    b.channels.share(|bucket| bucket != Bucket::of("g1"), &mut b.out);
    b.answer_lookups();
    assert_eq!(b.out.appends.len(), 0);
}

#[test]
fn what_was_decided_before_a_bucket_was_lost_moves_when_it_is_back() {
    let mut b = Bench::new(Rules::default());
    b.cluster.facts.insert("member g1 u1".into());
    // One append is in flight, and the next message has passed the permission check.
    b.send(1, "g1", GROUP, "u1").flush().answer_lookups();
    b.send(2, "g1", GROUP, "u1").flush();
    b.channels.share(|bucket| bucket != Bucket::of("g1"), &mut b.out);
    b.answer_appends();
    assert_eq!((b.out.acks.clone(), b.out.appends.len()), (vec![ok(1, 1)], 0));
    b.out.activated.clear();
    b.channels.share(|_| true, &mut b.out);
    let back = b.activation();
    b.open(&back).all();
    assert_eq!(b.out.acks, [ok(1, 1), ok(2, 2)]);
}

#[test]
fn an_activation_of_earlier_opens_nothing() {
    let mut b = Bench::new(Rules::default());
    b.out.activated.clear();
    let bucket = Bucket::of("g1");
    b.channels.share(|x| x != bucket, &mut b.out);
    b.channels.share(|_| true, &mut b.out);
    let first = b.activation();
    b.channels.share(|x| x != bucket, &mut b.out);
    b.channels.open(first.0, &first.1);
    assert!(b.channels.buckets.are_open(), "every owned bucket is open");
    b.channels.share(|_| true, &mut b.out);
    let second = b.activation();
    b.channels.open(first.0, &first.1);
    assert!(!b.channels.buckets.are_open());
    b.open(&second);
    assert!(b.channels.buckets.are_open());
}

#[test]
fn an_owner_lets_go_when_all_is_distributed_and_its_cursor_stored() {
    let mut b = Bench::new(Rules::default());
    let group = moving();
    b.cluster.facts.insert(format!("member {group} u1"));
    let hold = table("worker.channel", &[0], &[0, 1], false);
    let drain = table("worker.channel", &[0], &[0, 1], true);
    assert!(b.channels.has_let_go(&drain, 0));
    b.send(1, &group, GROUP, "u1").flush();
    assert!(b.channels.has_let_go(&hold, 0), "in this step of the move, only the senders have to act");
    for step in 0..3 {
        assert!(!b.channels.has_let_go(&drain, 0), "step {step}");
        b.answer_lookups();
        if step > 0 {
            b.answer_appends().answer_members();
        }
    }
    assert_eq!(b.out.delivers.len(), 1);
    assert!(!b.channels.has_let_go(&drain, 0));
    b.settle_delivers();
    assert!(!b.channels.has_let_go(&drain, 0), "the next owner would distribute it again");
    b.save_cursors();
    assert!(b.channels.has_let_go(&drain, 0));
}

#[test]
fn distribution_stands_still_while_receivers_move() {
    let mut b = Bench::new(Rules::default());
    b.cluster.facts.insert("member g1 u1".into());
    b.send(1, "g1", GROUP, "u1").all();
    assert_eq!(b.out.delivers.len(), 1);
    let hold = table("worker.push", &[0], &[0, 1], false);
    b.channels.table(&hold, Place::here(0), &mut b.out);
    b.send(2, "g1", GROUP, "u1").all();
    assert_eq!((b.out.delivers.len(), b.out.acks.len()), (1, 2), "the message is still stored and answered");
    assert!(!b.channels.has_let_go(&hold, 1));
    b.settle_delivers();
    assert!(!b.channels.has_let_go(&hold, 1), "a push worker has not settled a Deliver");
    assert!(b.channels.has_let_go(&hold, 0));
    b.channels.table(&table("worker.push", &[0, 1], &[], false), Place::here(0), &mut b.out);
    b.channels.unblock_all(b.now, &mut b.out);
    b.all();
    assert_eq!(b.out.delivers.iter().map(|d| d.0).collect::<Vec<_>>(), [2]);
}

/// A message for users of two push workers. The second worker is permanently gone, and its receivers are moving.
fn left_behind(drain: &wk_rpc::Table) -> Bench {
    let mut b = Bench::new(Rules::default());
    b.cluster.facts.extend([0, 1].map(|slot| format!("member g {}", named(slot))));
    b.channels.table(&table("worker.push", &[0, 1], &[], false), Place::here(0), &mut b.out);
    b.send(1, "g", GROUP, &named(0)).all();
    assert_eq!(b.out.delivers.len(), 2);
    b.channels.table(drain, Place::here(0), &mut b.out);
    for ((from, body), (.., token)) in std::mem::take(&mut b.out.bodies).into_iter().zip(std::mem::take(&mut b.out.delivers)) {
        if from == Place::here(1) {
            b.channels.deliver_back(Lost { from, kind: Kind::Deliver, bucket: Bucket::of("g"), body, token });
        } else {
            b.channels.deliver_done(Channels::delivers_of(token).expect("a Deliver"), &mut b.out);
        }
    }
    b
}

#[test]
fn what_a_push_worker_leaves_behind_goes_to_its_next_life_when_the_move_is_called_off() {
    let mut b = left_behind(&table("worker.push", &[0, 1], &[0], true));
    for (running, sent) in [(&[0][..], 0), (&[0, 1][..], 1)] {
        b.channels.table(&table_with("worker.push", &[0, 1], &[], false, running), Place::here(0), &mut b.out);
        b.channels.unblock_all(b.now, &mut b.out);
        assert_eq!(b.out.delivers.len(), sent);
    }
    assert_eq!(b.out.bodies[0].0, Place::here(1));
    b.settle_delivers();
    assert_eq!(b.channels.under_way(), 0);
}

#[test]
fn what_a_push_worker_leaves_behind_goes_to_the_next_owners_before_anything_newer() {
    let drain = table("worker.push", &[0, 1], &[0], true);
    let mut b = left_behind(&drain);
    b.send(2, "g", GROUP, &named(0)).all();
    b.channels.unblock_all(b.now, &mut b.out);
    assert!(b.out.delivers.is_empty() && b.channels.has_let_go(&drain, 0), "the Deliver waits for the move, not the reverse");
    b.channels.table(&table("worker.push", &[0], &[], false), Place::here(0), &mut b.out);
    b.channels.unblock_all(b.now, &mut b.out);
    b.all();
    let sent: Vec<_> = b.out.delivers.iter().map(|(id, _, uids, ..)| (*id, uids.len())).collect();
    assert_eq!(sent, [(1, 1), (2, 2)], "no other bucket is taken over again");
    b.settle_delivers();
    assert_eq!(b.channels.under_way(), 0);
}

#[test]
fn buckets_do_not_wait_for_a_silent_hook_before_they_move() {
    let (moves, rests) = (named(1), named(0));
    for (pool, [first, second]) in
        [("worker.channel", [(&moves, &rests), (&rests, &moves)]), ("worker.user", [(&rests, &moves), (&moves, &rests)])]
    {
        let before_send = Some(BeforeSend { channel_types: Vec::new(), within_ms: 4_000, or_allow: true });
        let mut b = Bench::new(Rules { before_send, ..Rules::default() });
        let steps = [table(pool, &[0], &[0, 1], false), table(pool, &[0], &[], false), table(pool, &[0], &[0, 1], false)];
        for (id, (group, uid)) in [(1, first), (2, second)] {
            b.cluster.facts.insert(format!("member {group} {uid}"));
            b.send(id, group, GROUP, uid);
        }
        b.all();
        // The first attempt of the move is cancelled, and nothing moves any more.
        for (step, (ms, acks)) in steps.iter().zip([(1_100, 0), (1_000, 0), (1_200, 1)]) {
            b.channels.note_move(step, b.now);
            b.now.mono_ms += ms;
            b.channels.tick(b.now, &mut b.out);
            assert_eq!(b.all().out.acks.len(), acks, "{pool}");
        }
        assert_eq!(b.out.acks, [ok(1, 1)], "{pool}: the other message does not block the move");
        b.now.mono_ms += 700;
        b.channels.tick(b.now, &mut b.out);
        assert_eq!(b.all().out.acks, [ok(1, 1), ok(2, 1)], "{pool}");
    }
}
