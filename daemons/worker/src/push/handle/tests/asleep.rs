//! Phones whose app is suspended: the connection is open, but acknowledges nothing. A phone *rings* when the backend gets an offline notice for its
//! user.

use super::*;

const ASLEEP_MS: u64 = 10_000;
const PHONE: u64 = 1;
const PAD: u64 = 2;

/// A worker with a simulated clock, which ticks every 100 ms like the real one.
struct Night {
    push: Push,
    out: Sink,
    now_ms: u64,
}

impl Night {
    /// Connects the `devices` of the user `ann`, each with level master.
    fn new(asleep_ms: Option<u64>, devices: &[u64]) -> Self {
        let mut out = Sink { tells_offline: true, ..Sink::default() };
        let mut push = push_with(&[], &mut out);
        push.policy = Policy { interval_ms: 60_000, scan_ms: 30_000, max: 5, asleep_ms };
        for device in devices {
            push.deliver(gateway(0, 1), item(Kind::SessionUp, 0, master_session(conn(0, *device), "ann")), &mut out);
        }
        Self { push, out, now_ms: 1 }
    }

    fn send(&mut self, id: i64) {
        self.send_from(ConnId::NONE, id);
    }

    fn send_from(&mut self, sender: ConnId, id: i64) {
        self.push.deliver(worker(), item(Kind::Deliver, 1, message(id, 0, sender, &["ann"])), &mut self.out);
        self.push.run(at(self.now_ms), &mut self.out);
    }

    fn ack(&mut self, device: u64, id: i64) {
        self.push.deliver(gateway(0, 1), item(Kind::Receipts, 0, ack(conn(0, device), id)), &mut self.out);
    }

    fn close(&mut self, device: u64) {
        self.push.deliver(gateway(0, 1), item(Kind::SessionDown, 0, closed(conn(0, device))), &mut self.out);
    }

    /// Lets time pass, and returns how often the backend was told since the last call.
    fn rings_within(&mut self, ms: u64) -> usize {
        let end = self.now_ms + ms;
        while self.now_ms < end {
            self.now_ms = end.min(self.now_ms + 100);
            self.push.tick(at(self.now_ms), 0, &mut self.out);
        }
        assert!(self.out.offline.iter().all(|(_, uids, _)| uids == &["ann"]));
        std::mem::take(&mut self.out.offline).len()
    }
}

#[test]
fn a_phone_that_sleeps_rings_once_and_its_next_message_at_once() {
    let mut night = Night::new(Some(ASLEEP_MS), &[PHONE]);
    night.rings_within(5_000);
    night.send(1);
    assert_eq!((night.rings_within(ASLEEP_MS - 100), night.rings_within(ASLEEP_SCAN_MS + 200)), (0, 1));
    night.send(2);
    assert_eq!(night.rings_within(0), 1);
    assert_eq!(night.out.sent.len(), 2, "both messages are still sent to the phone");
    assert_eq!(night.rings_within(600_000), 0, "also when messages were repeated and given up");
    // Closing the connection causes no second notice.
    night.send(3);
    night.close(PHONE);
    assert_eq!((night.rings_within(2 * LEFT_FOR_MS), night.push.is_idle()), (1, false));
}

#[test]
fn a_phone_that_answers_does_not_ring() {
    let mut night = Night::new(Some(ASLEEP_MS), &[PHONE]);
    for id in 1..20 {
        night.send(id);
        assert_eq!(night.rings_within(ASLEEP_MS / 2), 0);
        night.ack(PHONE, id);
    }
    // After a late RECVACK, the app no longer counts as suspended.
    night.send(20);
    night.send(21);
    assert_eq!(night.rings_within(2 * ASLEEP_MS), 2);
    night.ack(PHONE, 20);
    night.send(22);
    assert_eq!(night.rings_within(ASLEEP_MS / 2), 0);
    night.ack(PHONE, 21);
    night.ack(PHONE, 22);
    assert_eq!(night.rings_within(2 * ASLEEP_MS), 0);
}

#[test]
fn a_phone_does_not_ring_while_another_device_has_the_message() {
    let mut night = Night::new(Some(ASLEEP_MS), &[PHONE, PAD]);
    for id in 1..5 {
        night.send(id);
        night.ack(PAD, id);
        assert_eq!(night.rings_within(2 * ASLEEP_MS), 0);
    }
    // Both apps are suspended.
    night.send(5);
    assert_eq!(night.rings_within(2 * ASLEEP_MS), 1);
    night.close(PAD);
    night.close(PHONE);
    assert_eq!(night.rings_within(2 * LEFT_FOR_MS), 0);
}

/// The phone supports EVENTs, so it gets the message at the start of the stream.
#[test]
fn a_phone_that_sleeps_rings_for_a_streamed_answer_once_and_when_it_is_whole() {
    let mut night = Night::new(Some(ASLEEP_MS), &[PHONE]);
    night.rings_within(5_000);
    night.send_from(Deliver::GROWS, 1);
    assert_eq!(night.rings_within(ASLEEP_MS / 2), 0);
    night.send_from(Deliver::GROWN, 1);
    assert_eq!((night.rings_within(2 * ASLEEP_MS), night.out.sent.len()), (1, 1));
    // The app is suspended before the next streamed message is complete.
    night.ack(PHONE, 1);
    night.send_from(Deliver::GROWS, 2);
    assert_eq!(night.rings_within(2 * ASLEEP_MS), 0);
    night.send_from(Deliver::GROWN, 2);
    assert_eq!(night.rings_within(2 * ASLEEP_MS), 1);
}

#[test]
fn a_pause_of_the_worker_is_not_the_sleep_of_its_phones() {
    let mut night = Night::new(Some(ASLEEP_MS), &[PHONE]);
    night.rings_within(5_000);
    night.send(1);
    night.now_ms += 2 * ASLEEP_MS;
    assert_eq!(night.rings_within(100), 0);
    night.ack(PHONE, 1);
    assert_eq!(night.rings_within(2 * ASLEEP_MS), 0);
}

#[test]
fn without_the_setting_a_phone_rings_when_its_connection_ends() {
    let mut night = Night::new(None, &[PHONE]);
    night.send(1);
    assert_eq!(night.rings_within(180_000), 0);
    night.close(PHONE);
    assert_eq!(night.rings_within(2 * LEFT_FOR_MS), 1);
}

/// A link to another node is full while the app is being suspended.
#[test]
fn a_late_message_rings_a_phone_that_sleeps_by_then() {
    let mut night = Night::new(Some(ASLEEP_MS), &[PHONE]);
    let far = Place::new(NodeId(2), 0);
    let sender = Sender { id: PeerId(50), daemon: Daemon::Gateway, place: far, incarnation: 1 };
    let there = ConnId::new(NodeId(2), 0, 1);
    night.close(PHONE);
    night.push.gateways.set_live(BTreeMap::from([(Place::here(0), 1), (far, 1)]));
    for (kind, body) in
        [(Kind::SnapshotBegin, Bytes::new()), (Kind::SessionUp, master_session(there, "ann")), (Kind::SnapshotEnd, Bytes::new())]
    {
        night.push.deliver(sender, item(kind, 0, body), &mut night.out);
    }
    night.rings_within(5_000);
    night.send(1);
    night.out.full = vec![far];
    night.send(2);
    assert_eq!(night.rings_within(2 * ASLEEP_MS), 1);
    night.out.full.clear();
    night.push.run(at(night.now_ms), &mut night.out);
    assert_eq!((night.rings_within(2 * LEFT_FOR_MS), night.out.sent.len()), (1, 2));
}

#[test]
fn a_worker_that_gives_a_user_away_reports_what_is_unacknowledged() {
    for (asleep_ms, rings) in [(Some(ASLEEP_MS), 1), (None, 0)] {
        let mut night = Night::new(asleep_ms, &[PHONE]);
        night.send(1);
        night.send(2);
        night.ack(PHONE, 1);
        night.push.keep(|_| false);
        assert_eq!(night.rings_within(100), rings);
    }
}
