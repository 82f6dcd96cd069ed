//! Phones whose app is suspended: the connection is open, but acknowledges nothing.

use super::*;
use crate::limits::BURST_WINDOW_MS;

const SUSPEND_AFTER_MS: u64 = 10_000;
const PHONE: u64 = 1;
const TABLET: u64 = 2;

/// A worker with a simulated clock, which ticks every 100 ms like the real one.
struct Fixture {
    push: PushWorker,
    out: FakeOutput,
    now_ms: u64,
}

impl Fixture {
    /// Connects the `devices` of the user `ann`, each with level master.
    fn new(suspend_after_ms: Option<u64>, devices: &[u64]) -> Self {
        let mut out = FakeOutput { wants_offline_notices: true, ..FakeOutput::default() };
        let mut push = worker_with_sessions(&[], &mut out);
        push.policy = RetryPolicy { interval_ms: 60_000, scan_interval_ms: 30_000, resends_max: 5, suspend_after_ms };
        for device in devices {
            push.on_item(gateway(0, 1), item(Kind::SessionUp, 0, master_session(conn(0, *device), "ann")), &mut out);
        }
        Self { push, out, now_ms: 1 }
    }

    fn send(&mut self, id: i64) {
        self.send_from(ConnId::NONE, id);
    }

    fn send_from(&mut self, sender: impl Into<Audience>, id: i64) {
        self.push.on_item(channel_worker(), item(Kind::Deliver, 1, message(id, 0, sender, &["ann"])), &mut self.out);
        self.push.process_queue(at(self.now_ms), &mut self.out);
    }

    fn ack(&mut self, device: u64, id: i64) {
        self.push.on_item(gateway(0, 1), item(Kind::Receipts, 0, ack(conn(0, device), id)), &mut self.out);
    }

    fn close(&mut self, device: u64) {
        self.push.on_item(gateway(0, 1), item(Kind::SessionDown, 0, closed(conn(0, device))), &mut self.out);
    }

    /// Lets time pass, and returns the number of offline notices since the last call.
    fn notices_within(&mut self, duration_ms: u64) -> usize {
        let end_ms = self.now_ms + duration_ms;
        while self.now_ms < end_ms {
            self.now_ms = end_ms.min(self.now_ms + 100);
            self.push.tick(at(self.now_ms), 0, &mut self.out);
        }
        assert!(self.out.offline.iter().all(|(_, uids, _)| uids == &["ann"]));
        std::mem::take(&mut self.out.offline).len()
    }
}

#[test]
fn suspended_app_is_reported_once_then_immediately() {
    let mut fixture = Fixture::new(Some(SUSPEND_AFTER_MS), &[PHONE]);
    fixture.notices_within(5_000);
    fixture.send(1);
    assert_eq!(
        (fixture.notices_within(SUSPEND_AFTER_MS - 100), fixture.notices_within(SUSPEND_SCAN_INTERVAL_MS + 200)),
        (0, 1)
    );
    fixture.send(2);
    assert_eq!(fixture.notices_within(0), 1);
    assert_eq!(fixture.out.sent.len(), 2, "both messages are still sent to the phone");
    assert_eq!(fixture.notices_within(600_000), 0, "also when messages were repeated and given up");
    // Closing the connection causes no second notice.
    fixture.send(3);
    fixture.close(PHONE);
    assert_eq!((fixture.notices_within(2 * RECONNECT_GRACE_MS), fixture.push.is_idle()), (1, false));
}

#[test]
fn acking_app_is_not_reported() {
    let mut fixture = Fixture::new(Some(SUSPEND_AFTER_MS), &[PHONE]);
    for id in 1..20 {
        fixture.send(id);
        assert_eq!(fixture.notices_within(SUSPEND_AFTER_MS / 2), 0);
        fixture.ack(PHONE, id);
    }
    // After a late RECVACK, the app no longer counts as suspended.
    fixture.send(20);
    fixture.send(21);
    assert_eq!(fixture.notices_within(2 * SUSPEND_AFTER_MS), 2);
    fixture.ack(PHONE, 20);
    fixture.send(22);
    assert_eq!(fixture.notices_within(SUSPEND_AFTER_MS / 2), 0);
    fixture.ack(PHONE, 21);
    fixture.ack(PHONE, 22);
    assert_eq!(fixture.notices_within(2 * SUSPEND_AFTER_MS), 0);
}

/// The SDK for Flutter drops a RECVACK while it writes the previous one.
#[test]
fn app_that_acks_a_part_of_a_burst_is_not_suspended() {
    let mut fixture = Fixture::new(Some(SUSPEND_AFTER_MS), &[PHONE]);
    for id in 1..=10 {
        fixture.send(id);
        fixture.notices_within(10);
    }
    fixture.ack(PHONE, 2);
    assert_eq!(fixture.notices_within(2 * SUSPEND_AFTER_MS), 0);
    fixture.send(11);
    assert_eq!(fixture.notices_within(2 * SUSPEND_AFTER_MS), 1);
}

#[test]
fn recvack_does_not_cover_later_frames() {
    let mut fixture = Fixture::new(Some(SUSPEND_AFTER_MS), &[PHONE]);
    fixture.send(1);
    fixture.send(2);
    fixture.notices_within(10);
    fixture.ack(PHONE, 1);
    fixture.send(3);
    assert_eq!(fixture.notices_within(2 * SUSPEND_AFTER_MS), 1, "it was sent after the RECVACK");
    fixture.ack(PHONE, 3);
    fixture.send(4);
    fixture.notices_within(BURST_WINDOW_MS + 1);
    fixture.send(5);
    fixture.ack(PHONE, 4);
    assert_eq!(fixture.notices_within(2 * SUSPEND_AFTER_MS), 1, "it was not in the burst");
}

#[test]
fn no_notice_while_another_device_acks() {
    let mut fixture = Fixture::new(Some(SUSPEND_AFTER_MS), &[PHONE, TABLET]);
    for id in 1..5 {
        fixture.send(id);
        fixture.ack(TABLET, id);
        assert_eq!(fixture.notices_within(2 * SUSPEND_AFTER_MS), 0);
    }
    // Both apps are suspended.
    fixture.send(5);
    assert_eq!(fixture.notices_within(2 * SUSPEND_AFTER_MS), 1);
    fixture.close(TABLET);
    fixture.close(PHONE);
    assert_eq!(fixture.notices_within(2 * RECONNECT_GRACE_MS), 0);
}

/// The phone supports EVENTs, so it gets the message at the start of the stream.
#[test]
fn streamed_message_is_reported_once_when_complete() {
    let mut fixture = Fixture::new(Some(SUSPEND_AFTER_MS), &[PHONE]);
    fixture.notices_within(5_000);
    fixture.send_from(Audience::StreamStart, 1);
    assert_eq!(fixture.notices_within(SUSPEND_AFTER_MS / 2), 0);
    fixture.send_from(Audience::StreamEnd, 1);
    assert_eq!((fixture.notices_within(2 * SUSPEND_AFTER_MS), fixture.out.sent.len()), (1, 1));
    // The app is suspended before the next streamed message is complete.
    fixture.ack(PHONE, 1);
    fixture.send_from(Audience::StreamStart, 2);
    assert_eq!(fixture.notices_within(2 * SUSPEND_AFTER_MS), 0);
    fixture.send_from(Audience::StreamEnd, 2);
    assert_eq!(fixture.notices_within(2 * SUSPEND_AFTER_MS), 1);
}

#[test]
fn worker_pause_is_not_mistaken_for_suspension() {
    let mut fixture = Fixture::new(Some(SUSPEND_AFTER_MS), &[PHONE]);
    fixture.notices_within(5_000);
    fixture.send(1);
    fixture.now_ms += 2 * SUSPEND_AFTER_MS;
    assert_eq!(fixture.notices_within(100), 0);
    fixture.ack(PHONE, 1);
    assert_eq!(fixture.notices_within(2 * SUSPEND_AFTER_MS), 0);
}

#[test]
fn without_offline_after_notice_waits_for_close() {
    let mut fixture = Fixture::new(None, &[PHONE]);
    fixture.send(1);
    assert_eq!(fixture.notices_within(180_000), 0);
    fixture.close(PHONE);
    assert_eq!(fixture.notices_within(2 * RECONNECT_GRACE_MS), 1);
}

/// A link to another node is full while the app is being suspended.
#[test]
fn deferred_message_is_reported_if_app_is_suspended() {
    let mut fixture = Fixture::new(Some(SUSPEND_AFTER_MS), &[PHONE]);
    let remote = ProcessAddr::new(NodeId(2), 0);
    let sender = SenderInfo { id: PeerId(50), daemon: Daemon::Gateway, addr: remote, incarnation: 1 };
    let remote_conn = ConnId::new(NodeId(2), 0, 1);
    fixture.close(PHONE);
    fixture.push.gateways.set_live(BTreeMap::from([(ProcessAddr::local(0), 1), (remote, 1)]));
    for (kind, body) in [
        (Kind::SnapshotBegin, Bytes::new()),
        (Kind::SessionUp, master_session(remote_conn, "ann")),
        (Kind::SnapshotEnd, Bytes::new()),
    ] {
        fixture.push.on_item(sender, item(kind, 0, body), &mut fixture.out);
    }
    fixture.notices_within(5_000);
    fixture.send(1);
    fixture.out.full_gateways = vec![remote];
    fixture.send(2);
    assert_eq!(fixture.notices_within(2 * SUSPEND_AFTER_MS), 1);
    fixture.out.full_gateways.clear();
    fixture.push.process_queue(at(fixture.now_ms), &mut fixture.out);
    assert_eq!((fixture.notices_within(2 * RECONNECT_GRACE_MS), fixture.out.sent.len()), (1, 2));
}

#[test]
fn releasing_a_user_reports_unacked_messages() {
    for (suspend_after_ms, notices) in [(Some(SUSPEND_AFTER_MS), 1), (None, 0)] {
        let mut fixture = Fixture::new(suspend_after_ms, &[PHONE]);
        fixture.send(1);
        fixture.send(2);
        fixture.ack(PHONE, 1);
        fixture.push.retain_owned(|_| false);
        assert_eq!(fixture.notices_within(100), notices);
    }
}
