//! Deadlines of SENDs, and channels that are busy.

use super::*;
use crate::limits::{CHANNEL_RECEIVERS_IN_FLIGHT_MAX, DELIVERY_WINDOW_GROWTH_MS};

const PAIR: TestChannel<'_> = ("u2@u1", ChannelType::PERSON);

impl Fixture {
    pub(super) fn advance_ms(&mut self, duration_ms: u64) -> &mut Self {
        self.now.mono_ms += duration_ms;
        self.worker.tick(self.now, &mut self.out);
        self.flush()
    }

    pub(super) fn delivered_ids(&self) -> Vec<i64> {
        let mut ids: Vec<i64> = self.out.delivers.iter().map(|deliver| deliver.0).collect();
        ids.dedup();
        ids
    }
}

#[test]
fn send_with_unknown_outcome_gets_its_real_response_and_the_one_behind_it_is_refused() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.send_with(1, PAIR, "u1", 0, false).flush().respond_lookups();
    let (request_id, ..) = fixture.out.appends.remove(0);
    fixture.worker.on_append_reply(request_id, Err(Code::UnknownOutcome), fixture.now, &mut fixture.out);
    fixture.send_with(2, PAIR, "u1", 0, false).flush().advance_ms(6_000);
    assert_eq!((&fixture.out.acks[..], &fixture.out.settled[..]), (&[(2, 2, 0, Reason::SYSTEM_ERROR)][..], &[1][..]));
    fixture.run_until_idle();
    assert_eq!(fixture.out.acks[1..], [success_ack(1, 1)]);
    assert_eq!((fixture.delivered_ids(), fixture.cluster.messages.len()), (vec![1], 1));
}

#[test]
fn expired_replay_is_refused_only_after_a_lookup_in_an_open_bucket() {
    let mut previous = Fixture::new(Rules::default());
    previous.send_with(1, PAIR, "u1", 0, false).run_until_idle();
    let mut fixture = Fixture::with_closed_buckets(Rules::default());
    fixture.send_with(1, PAIR, "u1", 0, true).send_with(2, PAIR, "u1", 0, true).run_until_idle().advance_ms(6_000);
    assert_eq!(fixture.out.acks, []);
    // The append of the previous worker arrives just before the activation.
    fixture.cluster = previous.cluster;
    fixture.worker.on_cursors_loaded(fixture.out.last_activation_id, 4, &[]);
    fixture.worker.open_buckets(fixture.out.last_activation_id, &(0..1024).collect::<Vec<_>>());
    fixture.run_until_idle();
    assert_eq!(fixture.out.acks, [success_ack(1, 1), (2, 2, 0, Reason::SYSTEM_ERROR)]);
    assert_eq!(fixture.cluster.messages.len(), 1);
}

#[test]
fn original_that_arrives_after_its_replay_is_not_refused_during_the_append() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.send_with(1, PAIR, "u1", 0, true).flush().respond_lookups();
    fixture.flush().respond_lookups();
    assert_eq!(fixture.out.appends.len(), 1);
    fixture.send_with(1, PAIR, "u1", 0, false).flush().respond_lookups();
    assert_eq!(fixture.advance_ms(6_000).out.acks, []);
    assert_eq!(fixture.run_until_idle().out.acks[0], success_ack(1, 1));
}

#[test]
fn replay_is_not_refused_when_the_outcome_of_its_original_stays_unknown() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.send_with(1, PAIR, "u1", 0, false).flush().respond_lookups();
    fixture.send_with(1, PAIR, "u1", 0, true).flush().respond_lookups();
    let (request_id, ..) = fixture.out.appends.remove(0);
    fixture.worker.on_append_reply(request_id, Err(Code::UnknownOutcome), fixture.now, &mut fixture.out);
    let (request_id, ..) = fixture.advance_ms(1_000).out.appends.remove(0);
    fixture.worker.set_owned(|_| false, &mut fixture.out);
    fixture.worker.on_append_reply(request_id, Err(Code::Fenced), fixture.now, &mut fixture.out);
    assert_eq!(fixture.advance_ms(6_000).out.acks, []);
}

#[test]
fn late_lookup_does_not_prove_that_an_abandoned_append_has_stored_nothing() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.send_with(1, PAIR, "u1", 0, false).flush().respond_lookups();
    fixture.send_with(1, PAIR, "u1", 0, true).flush();
    for code in [Code::UnknownOutcome, Code::Rejected] {
        let (request_id, ..) = fixture.advance_ms(3_000).out.appends.remove(0);
        fixture.worker.on_append_reply(request_id, Err(code), fixture.now, &mut fixture.out);
    }
    fixture.respond_lookups();
    assert_eq!(fixture.advance_ms(1_000).out.acks, []);
}

#[test]
fn replay_whose_lookup_never_ends_gets_no_response() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.send_with(1, PAIR, "u1", 0, true).flush().advance_ms(29_000);
    assert_eq!(fixture.out.settled, [0; 0]);
    fixture.advance_ms(1_000);
    assert_eq!((&fixture.out.acks[..], &fixture.out.settled[..]), (&[][..], &[1][..]));
}

#[test]
fn burst_in_a_large_group_waits_while_other_channels_are_delivered() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.extend((0..CHANNEL_RECEIVERS_IN_FLIGHT_MAX / 2).map(|n| format!("member g1 u{n}")));
    for id in 1..=9 {
        fixture.send(id, "g1", GROUP, "u1");
    }
    fixture.run_until_idle().send_with(10, PAIR, "u1", 0, false).run_until_idle();
    assert_eq!((fixture.out.acks.len(), fixture.delivered_ids()), (10, vec![1, 2, 10]));
    assert_eq!(fixture.settle_delivers().flush().delivered_ids(), [3, 4]);
    // Receivers that do not acknowledge slow the channel down, but do not stop it.
    assert_eq!(fixture.advance_ms(DELIVERY_WINDOW_GROWTH_MS).delivered_ids(), [3, 4, 5, 6]);
}

#[test]
fn retry_of_a_cancelled_append_does_not_repeat_the_next_one() {
    let mut fixture = Fixture::new(Rules::default());
    let (request_id, ..) = fixture.send_with(1, PAIR, "u1", 0, false).flush().respond_lookups().out.appends.remove(0);
    fixture.worker.on_append_reply(request_id, Err(Code::NoLeader), fixture.now, &mut fixture.out);
    for is_stopped in [true, false] {
        fixture.worker.set_stopped(wk_link::routes::BucketSet::from_fn(|_| is_stopped));
        fixture.flush();
    }
    assert_eq!(fixture.send_with(2, PAIR, "u1", 0, false).flush().advance_ms(1_000).out.appends.len(), 1);
}
