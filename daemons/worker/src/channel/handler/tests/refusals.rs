//! The log is asked before a refusal. The simulation in `daemons/tests/send-sim` covers the races.

use wk_link::routes::BucketSet;

use super::*;

const NO_MEMBER: Ack = (1, 1, 0, Reason::SUBSCRIBER_NOT_EXIST);

impl Fixture {
    /// Sends a message to a group. Each call repeats the same `client_msg_no`.
    fn send_attempt(&mut self, id: i64, attempt: Attempt) -> &mut Self {
        self.link_position += 1;
        let body = self.encode_send(id, ("g1", GROUP), "u1", |send| send.message.client_msg_no = "n1");
        let bucket = Bucket::default();
        let delivery = Delivery { position: self.link_position, kind: Kind::ChannelSend, attempt, bucket, body };
        self.worker.on_item(user_worker_sender(), delivery, self.now, &mut self.out);
        self.flush()
    }
}

#[test]
fn refusal_is_written_only_if_another_copy_can_exist() {
    for (attempt, write_count) in [(Attempt::First, 0), (Attempt::PossibleRetry, 1), (Attempt::Replay, 1)] {
        let mut fixture = Fixture::new(Rules::default());
        assert_eq!(fixture.send_attempt(1, attempt).run_until_idle().out.acks, [NO_MEMBER]);
        assert_eq!(fixture.cluster.journal_index, write_count, "{attempt:?}");
        assert!(fixture.worker.channels.iter().all(|channel| channel.is_idle()));
    }
}

#[test]
fn possible_retry_keeps_its_reason_on_a_full_disk() {
    let mut fixture = Fixture::new(Rules::default());
    let (request_id, ..) =
        fixture.send_attempt(1, Attempt::PossibleRetry).respond_lookups().respond_lookups().out.appends.remove(0);
    fixture.worker.on_append_reply(request_id, Err(Code::DiskFull), fixture.now, &mut fixture.out);
    assert_eq!(fixture.out.acks, [NO_MEMBER]);
}

#[test]
fn possible_retry_is_refused_at_its_deadline_if_the_log_hangs() {
    let mut fixture = Fixture::new(Rules::default());
    assert_eq!(fixture.send_attempt(1, Attempt::PossibleRetry).respond_lookups().advance_ms(4_999).out.acks, []);
    assert_eq!(fixture.advance_ms(1).out.acks, [NO_MEMBER]);
    assert_eq!(fixture.run_until_idle().out.acks, [NO_MEMBER]);
}

#[test]
fn repetition_waits_for_the_append_of_its_first_attempt_but_not_until_the_gateway_closes() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.insert("member g1 u1".into());
    fixture.send_attempt(1, Attempt::First).respond_lookups().send_attempt(2, Attempt::First);
    assert_eq!(fixture.advance_ms(5_000).advance_ms(19_000).out.acks, []);
    assert_eq!(fixture.advance_ms(1_000).out.acks, [(2, 2, 0, Reason::SYSTEM_ERROR)]);
}

#[test]
fn stopped_shard_refuses_a_possible_retry_at_once_and_a_replay_when_it_is_back() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.insert("member g1 u1".into());
    fixture.worker.set_stopped(BucketSet::from_fn(|_| true));
    fixture.send_attempt(1, Attempt::Replay).send_attempt(2, Attempt::PossibleRetry);
    assert_eq!(fixture.out.acks, [(2, 2, 0, Reason::SYSTEM_ERROR)]);
    assert_eq!(fixture.out.settled, [1]);
    fixture.worker.set_stopped(BucketSet::default());
    fixture.send(3, "g1", GROUP, "u1").run_until_idle();
    assert_eq!(fixture.out.acks[1..], [(1, 1, 0, Reason::SYSTEM_ERROR), success_ack(3, 1)]);
}

#[test]
fn refusals_do_not_count_against_the_size_of_a_batch() {
    let mut fixture = Fixture::new(Rules { batch_messages_max: 1, ..Rules::default() });
    fixture.cluster.rows.insert("member g1 u1".into());
    for (id, sender) in [(1, "eve"), (2, "eve"), (3, "u1")] {
        fixture.send_with(id, ("g1", GROUP), sender, 0, true);
    }
    assert_eq!(fixture.run_until_idle().out.acks.len(), 3);
    assert_eq!(fixture.cluster.journal_index, 1);
}

#[test]
fn replay_behind_a_later_send_is_refused() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.insert("member g1 u1".into());
    fixture.send(2, "g1", GROUP, "u1").flush().respond_lookups();
    for id in [1, 4, 3] {
        fixture.send_with(id, ("g1", GROUP), "u1", 0, true);
    }
    let refused = |id| (id, id, 0, Reason::SYSTEM_ERROR);
    assert_eq!(fixture.run_until_idle().out.acks, [success_ack(2, 1), refused(1), success_ack(4, 2), refused(3)]);
}

#[test]
fn each_copy_of_a_replay_gets_the_result_of_its_lookup() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.insert("member g1 u1".into());
    fixture.send(1, "g1", GROUP, "u1").send(2, "g1", GROUP, "u1").run_until_idle().out.acks.clear();
    for id in [1, 1, 2] {
        fixture.send_with(id, ("g1", GROUP), "u1", 0, true);
    }
    assert_eq!(fixture.run_until_idle().out.acks, [success_ack(1, 1), success_ack(1, 1), success_ack(2, 2)]);
}

#[test]
fn api_learns_of_damage_but_of_no_cause_that_implies_an_outcome() {
    for (cause, reported) in [(Code::Damaged, Code::Damaged), (Code::DiskFull, Code::UnknownOutcome)] {
        let mut fixture = Fixture::new(Rules::default());
        fixture.cluster.rows.insert("member g1 api".into());
        fixture.send_with(1, ("g1", GROUP), "api", 0, true).flush().respond_lookups().respond_lookups();
        while let Some((request_id, ..)) = fixture.flush().out.appends.pop() {
            fixture.worker.on_append_reply(request_id, Err(cause), fixture.now, &mut fixture.out);
        }
        assert_eq!(fixture.out.error_codes, [reported]);
    }
}
