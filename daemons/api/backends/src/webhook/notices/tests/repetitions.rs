//! Notices that both a worker and the api have kept, or that are read late.

use super::*;
use crate::limits::UNSPOOLED_BYTES_MAX;

const CLOSED_1: &str = "u-0-0-1-0-0";
const OPENED_1: &str = "u-0-1-1-1-1";
const OPENED_2: &str = "u-0-1-2-1-1";

/// Event of a user who has no other connection.
fn event(conn: u64, online: bool) -> SpoolItem {
    event_of("u", conn, online)
}

fn event_of(uid: &str, conn: u64, online: bool) -> SpoolItem {
    let notice = OnlineNotice {
        conn: ConnId(conn),
        online,
        device_flag: DeviceFlag(0),
        device_conn_count: online.into(),
        total_conn_count: online.into(),
        last_spooled_ms: 0,
        uid,
    };
    (Kind::Online, Encoder::default().encode(&notice))
}

fn start_with_conns(conns: Option<Vec<u64>>) -> Harness {
    let store = Arc::new(MemoryStore { conns: Mutex::new(conns), ..MemoryStore::default() });
    Harness::start(RequestRules::Online, &store, &Arc::default())
}

/// Returns all events that the backend has, when nothing more is going to happen.
async fn final_events(harness: &Harness) -> Vec<String> {
    sleep(Duration::from_secs(120)).await;
    let bodies = harness.backend.bodies.lock();
    bodies.iter().flat_map(|body| body.as_array().unwrap()).map(|event| event.as_str().unwrap().into()).collect()
}

/// The first event waits in an api that is still starting. Its worker stores it after a second, and the next one too.
#[tokio::test(start_paused = true)]
async fn event_that_waited_for_the_start_of_the_api_is_corrected() {
    let harness = start_with_conns(Some(vec![2]));
    harness.submit(Kind::Online, event(1, false).1, 1);
    harness.store.append(vec![event(1, false), event(2, true)]);
    assert_eq!(final_events(&harness).await, [CLOSED_1, OPENED_2, CLOSED_1, OPENED_2]);
    assert_eq!(harness.store.len(), 0);
}

/// The shard of the row had no quorum, or its write had an unknown outcome.
#[tokio::test(start_paused = true)]
async fn row_that_appears_after_newer_events_is_corrected() {
    let harness = start_with_conns(Some(Vec::new()));
    harness.submit(Kind::Online, event(1, true).1, 1);
    harness.submit(Kind::Online, event(1, false).1, 2);
    assert_eq!(final_events(&harness).await, [OPENED_1, CLOSED_1]);
    harness.store.append(vec![event(1, true)]);
    assert_eq!(final_events(&harness).await, [OPENED_1, CLOSED_1, OPENED_1, CLOSED_1]);
}

#[tokio::test(start_paused = true)]
async fn next_process_corrects_a_repetition_that_could_not_be_compared() {
    let harness = start_with_conns(None);
    harness.store.append(vec![event(1, false)]);
    assert_eq!(final_events(&harness).await, [CLOSED_1]);
    harness.task.abort();
    *harness.store.conns.lock() = Some(vec![2]);
    let restarted = Harness::start(RequestRules::Online, &harness.store, &harness.backend);
    assert_eq!(final_events(&restarted).await, [CLOSED_1, CLOSED_1, OPENED_2]);
    assert_eq!(restarted.store.len(), 0);
}

#[tokio::test(start_paused = true)]
async fn worker_that_does_not_answer_delays_no_correction_of_another_one() {
    let harness = start_with_conns(Some(vec![2]));
    harness.store.append(vec![event_of("other", 7, true), event(1, false)]);
    assert_eq!(final_events(&harness).await, ["other-0-1-7-1-1", CLOSED_1, OPENED_2]);
}

#[tokio::test(start_paused = true)]
async fn event_that_is_on_its_way_needs_no_correction() {
    let harness = start_with_conns(Some(vec![2]));
    harness.submit(Kind::Online, event(1, false).1, 1);
    sleep(Duration::from_secs(1)).await;
    harness.submit(Kind::Online, event(2, true).1, 2);
    assert_eq!(final_events(&harness).await, [CLOSED_1, OPENED_2]);
}

#[tokio::test(start_paused = true)]
async fn row_of_a_worker_is_found_within_seconds() {
    let harness = start_with_conns(Some(vec![2]));
    sleep(Duration::from_secs(7)).await;
    harness.store.append(vec![event(2, true)]);
    sleep(Duration::from_secs(6)).await;
    assert_eq!(harness.received_ids(), [2]);
}

#[tokio::test(start_paused = true)]
async fn notices_beyond_the_memory_limit_stay_with_their_worker() {
    let harness = start_with_conns(None);
    harness.store.is_failing.store(true, Ordering::Relaxed);
    let body = Bytes::from([event(1, true).1.to_vec(), vec![0; UNSPOOLED_BYTES_MAX.get() / 2]].concat());
    for id in 1..=3 {
        harness.submit(Kind::Online, body.clone(), id);
    }
    sleep(Duration::from_secs(3)).await;
    assert!(harness.settled.lock().is_empty());
}
