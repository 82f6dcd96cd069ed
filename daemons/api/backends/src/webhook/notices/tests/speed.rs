//! Queues with a slow store or backend. All times are simulated.

use super::*;
use crate::limits::WAITING_NOTICES_MAX;

fn start_offline(concurrency: usize, batch_size: Option<usize>, backend_ms: u64) -> Harness {
    let rules = RequestRules::Offline {
        compress_above: usize::MAX,
        node: NodeId(1),
        channel_types: ChannelTypeSet::ALL,
        batch_size,
    };
    let backend = Arc::new(FakeBackend { delay_ms: backend_ms.into(), ..FakeBackend::default() });
    let store = Arc::new(MemoryStore { write_delay_ms: 75.into(), read_delay_ms: 1.into(), ..MemoryStore::default() });
    Harness::with_config(queue_config(rules, concurrency), &store, &backend)
}

impl Harness {
    fn submit_to_chat(&self, id: u32, chats: u32) {
        self.submit_offline_to((ChannelType::PERSON, &[&format!("u{}", id % chats)]), id.into(), "");
    }

    /// Submits messages to `chats` receivers in turn.
    async fn offer(&self, ids: std::ops::RangeInclusive<u32>, per_second: u32, chats: u32) {
        let mut due = Instant::now();
        for id in ids {
            self.submit_to_chat(id, chats);
            due += Duration::from_secs(1) / per_second;
            tokio::time::sleep_until(due).await;
        }
    }

    /// Submits one message in 100 notices of 1,000 receivers.
    fn submit_to_large_group(&self) {
        let members: Vec<String> = (0..99_900).map(|number| format!("m{number}")).collect();
        for part in members.chunks(999) {
            // The first uid is also the id of the group.
            let uids: Vec<&str> = ["g"].into_iter().chain(part.iter().map(String::as_str)).collect();
            self.submit_offline_to((ChannelType::GROUP, &uids), 1, "");
        }
    }

    fn pushed(&self) -> usize {
        self.backend.bodies.lock().iter().map(|body| body.as_array().map_or(1, Vec::len)).sum()
    }

    fn lag_cause(&self) -> Option<String> {
        self.endpoint.lag_cause("event").map(|cause| cause.code)
    }
}

#[tokio::test(start_paused = true)]
async fn pushes_catch_up_after_a_hang_although_commits_are_slow() {
    for write_delay_ms in [75, 30_000] {
        let harness = start_offline(100, None, 2_000);
        harness.store.write_delay_ms.store(write_delay_ms, Ordering::Relaxed);
        harness.offer(1..=32, 16, 16).await;
        harness.backend.delay_ms.store(5, Ordering::Relaxed);
        harness.offer(33..=64, 16, 16).await;
        assert_eq!(harness.pushed(), 64);
        assert_eq!(harness.settled.lock().len(), 64);
        sleep(Duration::from_secs(200)).await;
        assert_eq!(harness.pushed(), 64);
        assert_eq!(harness.store.len(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn concurrency_or_batches_keep_up_with_a_backend_that_takes_half_a_second() {
    for (concurrency, batch_size, per_second) in [(250, None, 400), (100, Some(100), 2_000)] {
        let harness = start_offline(concurrency, batch_size, 500);
        harness.offer(1..=3 * per_second, per_second, 3_000).await;
        sleep(Duration::from_millis(650)).await;
        assert_eq!(harness.pushed(), 3 * per_second as usize);
        assert!(batch_size.is_none() || harness.backend.bodies.lock().len() < 100);
    }
}

#[tokio::test(start_paused = true)]
async fn late_notices_are_refreshed_by_pages() {
    for (chats, backend_ms) in [(1_000, 500), (1_000, 1), (1, 1)] {
        let harness = start_offline(100, None, backend_ms);
        (1..=1_000).for_each(|id| harness.submit_to_chat(id, chats));
        harness.wait_until(|harness| harness.pushed() == 1_000).await;
        let calls = harness.store.refresh_calls.load(Ordering::Relaxed);
        assert!(calls <= 50, "{calls} calls for {chats} chats");
    }
}

/// The lookups of the group take longer than their results stay valid.
#[tokio::test(start_paused = true)]
async fn chats_take_turns_with_the_lookups_of_a_large_group() {
    let harness = start_offline(100, None, 1);
    harness.store.read_delay_ms.store(20, Ordering::Relaxed);
    harness.submit_to_large_group();
    for id in 2..=6 {
        sleep(Duration::from_millis(150)).await;
        harness.submit_to_chat(id, 1_000);
        sleep(Duration::from_millis(50)).await;
        assert_eq!(harness.pushed(), id as usize - 1);
    }
    harness.wait_until(|harness| harness.pushed() == 6).await;
    assert_eq!(harness.backend.bodies.lock()[5]["to_uids"].as_array().map(Vec::len), Some(99_901));
    assert_eq!(harness.store.refresh_receivers_max.load(Ordering::Relaxed), 1_000);
    assert_eq!(harness.store.refresh_calls.load(Ordering::Relaxed), 105);
}

#[tokio::test(start_paused = true)]
async fn deletion_during_the_lookups_of_a_large_group_stops_the_whole_push() {
    let harness = start_offline(100, None, 1);
    harness.store.read_delay_ms.store(20, Ordering::Relaxed);
    harness.submit_to_large_group();
    sleep(Duration::from_secs(1)).await;
    harness.store.deleted_ms.store(wk_os::clock::unix_ms_u64(), Ordering::Relaxed);
    harness.wait_until(|harness| harness.store.len() == 0).await;
    assert_eq!(harness.pushed(), 0);
}

#[tokio::test(start_paused = true)]
async fn deletion_invalidates_a_refreshed_page() {
    let harness = start_offline(100, None, 100);
    (1..=10).for_each(|id| harness.submit_offline(id, ""));
    sleep(Duration::from_millis(50)).await;
    harness.store.deleted_ms.store(wk_os::clock::unix_ms_u64(), Ordering::Relaxed);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(harness.pushed(), 1);
    assert_eq!(harness.settled.lock().len(), 10);
}

#[tokio::test(start_paused = true)]
async fn lag_has_its_true_cause() {
    for (chats, backend_ms, read_delay_ms, cause) in [
        (100, 5, 1, None),
        (100, 500, 1, Some("lag_concurrency")),
        (2, 500, 1, Some("lag_order")),
        (100, 5, 1_000, Some("lag_storage")),
    ] {
        let harness = start_offline(10, None, backend_ms);
        harness.store.read_delay_ms.store(read_delay_ms, Ordering::Relaxed);
        harness.offer(1..=320, 40, chats).await;
        assert_eq!(harness.lag_cause().as_deref(), cause);
        sleep(Duration::from_secs(100)).await;
        assert_eq!(harness.lag_cause(), None);
    }
}

/// Reads overlap with writes and deletions in different ways.
#[tokio::test(start_paused = true)]
async fn backlog_beyond_the_memory_limit_arrives_once_and_in_order() {
    let count = WAITING_NOTICES_MAX as u64 + 1_000;
    for (write_delay_ms, read_delay_ms) in [(1, 170), (130, 1), (70, 110)] {
        let harness = Harness::start(RequestRules::Online, &Arc::default(), &Arc::default());
        harness.store.write_delay_ms.store(write_delay_ms, Ordering::Relaxed);
        harness.store.read_delay_ms.store(read_delay_ms, Ordering::Relaxed);
        harness.backend.delay_ms.store(12_000, Ordering::Relaxed);
        for id in 1..=count {
            harness.submit_online(id, 0);
            if id == 1 || id > WAITING_NOTICES_MAX as u64 {
                sleep(Duration::from_millis(if id == 1 { 1_000 } else { 20 })).await;
                harness.backend.delay_ms.store(100, Ordering::Relaxed);
            }
        }
        sleep(Duration::from_secs(2)).await;
        assert!(harness.received_ids() == ids_upto(count));
        assert_eq!(harness.settled.lock().len() as u64, count);
        harness.wait_until(|harness| harness.store.len() == 0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn online_status_is_settled_after_the_rows_of_earlier_ones_are_deleted() {
    let harness = Harness::start(RequestRules::Online, &Arc::default(), &Arc::default());
    harness.store.write_delay_ms.store(100, Ordering::Relaxed);
    harness.backend.delay_ms.store(1_000, Ordering::Relaxed);
    harness.submit_online(1, 0);
    harness.wait_until(|harness| harness.received_ids() == [1]).await;
    harness.backend.delay_ms.store(0, Ordering::Relaxed);
    harness.submit_online(2, 0);
    harness.wait_until(|harness| harness.received_ids() == [1, 2]).await;
    assert_eq!(harness.store.len(), 1);
    harness.wait_until(|harness| harness.settled.lock().len() == 2).await;
    assert_eq!(harness.store.len(), 0);
}
