//! Memory of a connection after a burst.

use wk_link::shrink_timer::SHRINK_INTERVAL_MS;

use super::*;

#[test]
fn tick_frees_the_queues_of_a_confirmed_burst() {
    let mut out = FakeOutput::default();
    let phone = conn(0, 1);
    let mut push = worker_with_sessions(&[(phone, "u2")], &mut out);
    push.tick(at(0), 0, &mut out);
    for id in 1..=200 {
        push.on_item(channel_worker(), item(Kind::Deliver, 1, message(id, 0, ConnId::NONE, &["u2"])), &mut out);
    }
    push.process_queue(at(0), &mut out);
    let tokens: Vec<u64> = out.sent.iter().map(|sent| sent.2).collect();
    push.on_settled(&tokens, &mut out);
    push.tick(at(100), 0, &mut out);
    for id in 1..=200 {
        push.on_item(gateway(0, 1), item(Kind::Receipts, 0, ack(phone, id)), &mut out);
    }
    push.resend(None, at(100), &mut out);
    push.tick(at(SHRINK_INTERVAL_MS - 1), 0, &mut out);
    assert!(push.sessions.get(phone).unwrap().unacked.capacity() >= 200, "steady traffic reuses the queue");
    push.tick(at(SHRINK_INTERVAL_MS), 0, &mut out);
    assert_eq!(push.sessions.get(phone).unwrap().unacked.capacity(), 0);
    assert_eq!(push.queue.capacity(), 0);
    assert_eq!(push.jobs.capacity(), 0);
    assert_eq!(push.resends.capacity(), 0);
}

#[test]
fn recent_ids_outlast_a_repeated_session_and_end_with_the_connection() {
    let mut out = FakeOutput::default();
    let phone = conn(0, 1);
    let mut push = worker_with_sessions(&[(phone, "u2")], &mut out);
    assert_eq!(push.sessions.recent_ids_count(), 0);
    assert!(push.sessions.mark_sent(push.sessions.index_of(phone).unwrap(), 5));
    push.on_item(gateway(0, 1), item(Kind::SessionUp, 0, session(phone, "u2")), &mut out);
    assert!(!push.sessions.mark_sent(push.sessions.index_of(phone).unwrap(), 5));
    push.sessions.remove(phone);
    assert_eq!(push.sessions.recent_ids_count(), 0);
}
