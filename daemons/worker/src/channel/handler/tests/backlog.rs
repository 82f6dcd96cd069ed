//! Channels that accept messages faster than they can deliver them.

use super::*;
use crate::limits::{BACKLOG_AGE_MAX_MS, CHANNEL_RECEIVERS_IN_FLIGHT_MAX, THROTTLE_WAIT_MS_MAX};

/// Returns a worker with the group `g1`, in which one message fills the delivery window.
fn with_large_group(rules: Rules) -> Fixture {
    let mut fixture = Fixture::new(rules);
    fixture.cluster.rows.extend((0..CHANNEL_RECEIVERS_IN_FLIGHT_MAX).map(|n| format!("member g1 u{n}")));
    fixture
}

impl Fixture {
    /// Sends `count` messages to `g1`, and delivers one.
    fn run_second(&mut self, count: usize) {
        for _ in 0..count {
            self.send(self.link_position.cast_signed() + 1, "g1", GROUP, "u1");
        }
        self.run_until_idle().settle_delivers().advance_ms(1_000).run_until_idle();
        self.out.deliver_bodies.clear();
    }

    fn backlog_age_ms(&self) -> u64 {
        self.worker.oldest_undelivered(self.now).map_or(0, |(_, age_ms)| age_ms)
    }

    fn count_acks(&self, reason: Reason) -> usize {
        self.out.acks.iter().filter(|ack| ack.3 == reason).count()
    }
}

#[test]
fn burst_is_accepted_and_then_only_its_channel_is_slowed() {
    let mut fixture = with_large_group(Rules::default());
    fixture.run_second(1_000);
    assert_eq!(fixture.count_acks(Reason::SUCCESS), 1_000);
    fixture.advance_ms(BACKLOG_AGE_MAX_MS).out.acks.clear();
    let (channel, age_ms) = fixture.worker.oldest_undelivered(fixture.now).unwrap();
    assert_eq!((&*channel.id, age_ms), ("g1", BACKLOG_AGE_MAX_MS + 1_000));

    fixture.send(2_001, "g1", GROUP, "u1").send(2_002, "g1", GROUP, "api");
    fixture.send(2_003, "u2@u1", ChannelType::PERSON, "u1").run_until_idle();
    assert_eq!(std::mem::take(&mut fixture.out.acks), [success_ack(2_003, 1)]);
    fixture.advance_ms(THROTTLE_WAIT_MS_MAX).run_until_idle();
    assert_eq!(fixture.out.acks, [(2_001, 2_001, 0, Reason::SYSTEM_ERROR)]);
    assert_eq!(fixture.out.error_codes, [Code::Overloaded]);
    assert_eq!(fixture.cluster.messages.len(), 1_001);
}

#[test]
fn steady_flood_has_a_bounded_backlog_and_leaves_no_throttle_behind() {
    let mut fixture = with_large_group(Rules::default());
    (0..70).for_each(|_| fixture.run_second(2));
    assert!(fixture.backlog_age_ms() <= BACKLOG_AGE_MAX_MS, "{}", fixture.backlog_age_ms());
    (0..15).for_each(|_| fixture.run_second(0));
    assert_eq!(fixture.backlog_age_ms(), 0);
    let stored = fixture.cluster.messages.len();
    assert!(stored >= 70, "the channel has used all of its capacity: {stored}");
    assert_eq!((fixture.count_acks(Reason::SUCCESS), fixture.count_acks(Reason::SYSTEM_ERROR)), (stored, 140 - stored));
    fixture.run_second(500);
    assert_eq!(fixture.count_acks(Reason::SUCCESS), stored + 500);
}

#[test]
fn nothing_is_throttled_without_load_shedding() {
    let mut fixture = with_large_group(Rules { sheds_load: false, ..Rules::default() });
    fixture.run_second(10);
    fixture.advance_ms(BACKLOG_AGE_MAX_MS).run_second(10);
    assert_eq!(fixture.count_acks(Reason::SUCCESS), 20);
}
