//! Tests backlogs, dead letters and replays.

use super::*;

impl Fixture {
    fn dead_letter_ids(&self) -> Vec<u64> {
        self.journal.dead_letters.lock().iter().map(|dead_letter| dead_letter.key.as_ref().unwrap().number).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn refused_message_is_dead_lettered_and_others_arrive() {
    let journal = MemoryJournal::new(2);
    let consumer = Arc::new(FakeConsumer { refused_ids: Mutex::new([7].into()), ..FakeConsumer::default() });
    let fixture = Fixture::start(journal, consumer, 100).await;
    fixture.journal.append(0, 1, 2, &(1..=50).collect::<Vec<u8>>());
    fixture.journal.wait_saved(0, 1).await;
    assert_eq!(
        (fixture.dead_letter_ids(), fixture.consumer.accepted_ids()),
        (vec![7], (1..=50).filter(|id| *id != 7).collect())
    );
    let dead_letter = fixture.journal.dead_letters.lock()[0].clone();
    // 12 tries: three pairs before other messages are tried, then three pairs that each follow an accepted message.
    assert_eq!(
        (dead_letter.attempts, dead_letter.reason.as_str(), dead_letter.key.unwrap().endpoint.as_str()),
        (12, "no", "e")
    );
    assert!(matches!(dead_letter.content, Some(pb::dead_letter::Content::Message(position)) if position.seq == 1));
    fixture.shutdown().await;
}

/// No other channel has messages, so newer messages of the same channel are used to test the consumer.
#[tokio::test(start_paused = true)]
async fn refused_head_messages_do_not_block_channel_forever() {
    let journal = MemoryJournal::new(1);
    let consumer = Arc::new(FakeConsumer { refused_ids: Mutex::new([1, 2, 3, 4].into()), ..FakeConsumer::default() });
    let fixture = Fixture::start(journal, consumer, 100).await;
    fixture.journal.append(0, 1, 2, &[1, 2, 3, 4, 5]);
    fixture.journal.append(0, 2, 2, &[6]);
    fixture.wait_until(|fixture| fixture.consumer.accepted_ids().len() == 2).await;
    // Each refused message becomes a dead letter only after three more refusals, with other messages accepted in
    // between.
    for id in 7..=20 {
        fixture.journal.append(0, u64::from(id), 2, &[id]);
        tokio::time::sleep(Duration::from_secs(60)).await;
    }
    fixture.journal.wait_saved(0, 20).await;
    assert_eq!(fixture.dead_letter_ids(), [1, 2, 3, 4]);
    let mut accepted = fixture.consumer.accepted_ids();
    accepted.sort_unstable();
    assert_eq!(accepted, (5..=20).collect::<Vec<u8>>(), "each message is accepted once");
    fixture.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn consumer_that_refuses_everything_loses_nothing() {
    let journal = MemoryJournal::new(2);
    let consumer = Arc::new(FakeConsumer { refuses_all: AtomicBool::new(true), ..FakeConsumer::default() });
    let fixture = Fixture::start(journal, consumer, 100).await;
    fixture.journal.append(0, 1, 2, &[1, 2, 3]);
    fixture.journal.append_to("h", (0, 2, 2), &[4]);
    fixture.journal.append(1, 1, 2, &[5]);
    tokio::time::sleep(HOUR).await;
    let attempts = fixture.consumer.attempts.load(Ordering::Relaxed);
    assert!(attempts < 2_000, "{attempts} in an hour");
    fixture.consumer.refuses_all.store(false, Ordering::Relaxed);
    fixture.journal.wait_saved(0, 2).await;
    fixture.journal.wait_saved(1, 1).await;
    assert!(fixture.dead_letter_ids().is_empty());
    let mut accepted = fixture.consumer.accepted_ids();
    accepted.retain(|id| *id != 5);
    assert_eq!(accepted, [1, 2, 3, 4]);
    fixture.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn expired_messages_are_skipped_as_one_dead_letter() {
    let journal = MemoryJournal::new(1);
    let consumer = Arc::new(FakeConsumer { failures_left: AtomicUsize::new(usize::MAX), ..FakeConsumer::default() });
    let fixture = Fixture::start(journal, consumer, 2).await;
    for hour in 1..=10 {
        fixture.journal.append(0, u64::from(hour) * 10, 2, &[hour, hour + 100]);
        tokio::time::sleep(HOUR).await;
    }
    let lag = fixture.subscription.lag().await.unwrap();
    assert_eq!((lag.messages, (fixture.journal.now_s() - lag.oldest_timestamp_s) / 3_600), (14, 7), "{lag:?}");
    fixture.consumer.failures_left.store(0, Ordering::Relaxed);
    fixture.journal.wait_saved(0, 100).await;
    assert_eq!(fixture.consumer.accepted_ids(), (4..=10).flat_map(|hour| [hour, hour + 100]).collect::<Vec<u8>>());
    let dead_letters = fixture.journal.dead_letters.lock().clone();
    let [pb::DeadLetter { content: Some(pb::dead_letter::Content::Skipped(skipped)), .. }] = dead_letters.as_slice()
    else {
        unreachable!("{dead_letters:?}")
    };
    assert_eq!((skipped.messages, skipped.upto), (6, 30));
    fixture.shutdown().await;
}

/// The node was down for longer than `retention`. The consumer is available soon after the node starts, so nothing is
/// skipped.
#[tokio::test(start_paused = true)]
async fn expired_messages_still_reach_an_available_consumer() {
    let journal = MemoryJournal::new(1);
    journal.append(0, 1, 2, &[1]);
    tokio::time::sleep(HOUR * 9).await;
    let fixture = Fixture::start(
        journal,
        Arc::new(FakeConsumer { failures_left: AtomicUsize::new(3), ..FakeConsumer::default() }),
        2,
    )
    .await;
    fixture.journal.wait_saved(0, 1).await;
    assert_eq!((fixture.consumer.accepted_ids(), fixture.dead_letter_ids()), (vec![1], vec![]));
    fixture.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn skip_backlog_drops_waiting_messages() {
    let journal = MemoryJournal::new(1);
    let fixture = Fixture::start(
        journal,
        Arc::new(FakeConsumer { failures_left: AtomicUsize::new(usize::MAX), ..FakeConsumer::default() }),
        2,
    )
    .await;
    for index in 1..=9 {
        fixture.journal.append(0, index, 2, &[u8::try_from(index).unwrap()]);
    }
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(fixture.subscription.skip_backlog().await.unwrap().messages, 9);
    fixture.consumer.failures_left.store(0, Ordering::Relaxed);
    fixture.journal.append(0, 10, 2, &[10]);
    fixture.journal.wait_saved(0, 10).await;
    assert_eq!(fixture.consumer.accepted_ids(), [10]);
    fixture.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn replay_resends_messages_since_a_time() {
    let journal = MemoryJournal::new(2);
    let fixture = Fixture::start(journal, Arc::default(), 100).await;
    for index in 1..=9 {
        fixture.journal.append(0, index, 2, &[u8::try_from(index).unwrap()]);
        tokio::time::sleep(Duration::from_secs(100)).await;
    }
    // The replay begins at this message, and ends with the last one that existed.
    let since_ms = (START_TIME_S + 600) * 1_000;
    let (registration, from_ms) = fixture.consumers.register_since("again", since_ms).await.unwrap();
    assert_eq!((registration.start_indexes(), from_ms), (&[6, 0][..], since_ms));
    let consumer = Arc::new(FakeConsumer::default());
    let replay = registration.start(Arc::clone(&consumer) as _, consumer_config(2), &fixture.scope);
    fixture.journal.append(0, 10, 2, &[10]);
    fixture
        .wait_until(|fixture| {
            replay.is_done() && !fixture.journal.cursors.lock().keys().any(|(name, _)| name == "again")
        })
        .await;
    assert_eq!((consumer.accepted_ids(), replay.accepted_stats().0), (vec![7, 8, 9], 3));
    assert!(fixture.consumers.unfinished_replay("again").await.unwrap().is_none());
    // A time before all messages: the replay begins with the first one.
    assert_eq!(fixture.consumers.register_since("again", 5).await.unwrap().1, START_TIME_S * 1_000);
    assert_eq!(fixture.consumers.unfinished_replay("again").await.unwrap().unwrap().start_indexes(), [0, 0]);
    fixture.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn retention_cursor_trails_by_the_retention_time() {
    let journal = MemoryJournal::new(1);
    let fixture = Fixture::start(journal, Arc::default(), 100).await;
    let consumers = fixture.consumers.clone();
    let stop = fixture.scope.stop.clone();
    fixture.scope.tasks.spawn(async move { consumers.retain_for("kept", Duration::from_secs(3_600), &stop).await });
    for index in 1..=100 {
        fixture.journal.append(0, index, 2, &[1]);
        tokio::time::sleep(Duration::from_secs(100)).await;
    }
    let cursor = fixture.journal.cursors.lock()[&("kept".to_owned(), 0)];
    assert!((63..=64).contains(&cursor), "{cursor}");
    fixture.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn oldest_messages_are_skipped_while_disk_is_low() {
    let journal = MemoryJournal::new(1);
    let fixture = Fixture::start(
        journal,
        Arc::new(FakeConsumer { failures_left: AtomicUsize::new(usize::MAX), ..FakeConsumer::default() }),
        10,
    )
    .await;
    for id in 1..=100 {
        fixture.journal.append(0, u64::from(id), 2, &[id]);
        tokio::time::sleep(Duration::from_secs(60)).await;
    }
    fixture.journal.disk_low.store(true, Ordering::Relaxed);
    fixture.wait_until(|fixture| !fixture.journal.dead_letters.lock().is_empty()).await;
    fixture.journal.disk_low.store(false, Ordering::Relaxed);
    let dead_letter = fixture.journal.dead_letters.lock()[0].clone();
    let Some(pb::dead_letter::Content::Skipped(skipped)) = dead_letter.content else { unreachable!("{dead_letter:?}") };
    assert_eq!(skipped.after, 0, "{skipped:?}");
    assert!((9..=11).contains(&skipped.upto), "{skipped:?}");
    assert!(dead_letter.reason.contains("disk"), "{skipped:?}");
    fixture.consumer.failures_left.store(0, Ordering::Relaxed);
    fixture.journal.wait_saved(0, 100).await;
    let first_id = u8::try_from(skipped.upto).unwrap() + 1;
    assert_eq!(fixture.shutdown().await.1.accepted_ids(), (first_id..=100).collect::<Vec<u8>>());
}

#[tokio::test(start_paused = true)]
async fn unavailable_consumer_is_retried_with_backoff() {
    let consumer = Arc::new(FakeConsumer { failures_left: AtomicUsize::new(usize::MAX), ..FakeConsumer::default() });
    let fixture = Fixture::start(MemoryJournal::new(1), Arc::clone(&consumer), 1).await;
    for index in 1..=3_600 {
        fixture.journal.append(0, index, 2, &[1]);
        tokio::time::sleep(Duration::from_secs(10)).await;
    }
    let attempts = fixture.consumer.attempts.load(Ordering::Relaxed);
    assert!(attempts < 1_300, "{attempts} in ten hours");
    consumer.failures_left.store(0, Ordering::Relaxed);
    fixture.wait_until(|fixture| !fixture.consumer.accepted_ids().is_empty()).await;
}

/// Most messages after the consumer's cursor have been deleted, as when it is a week behind and retention is one day.
#[tokio::test(start_paused = true)]
async fn seek_by_time_is_cheap_across_deleted_messages() {
    let journal = MemoryJournal::new(1);
    for index in 1..=10_000 {
        journal.append(0, index, 2, &[1]);
    }
    for entry in journal.entries.lock().get_mut(&0).unwrap() {
        (entry.timestamp, entry.records) = (0, Default::default());
    }
    tokio::time::sleep(HOUR).await;
    journal.append(0, 10_001, 2, &[1]);
    let seek_to = |ms| seek::last_older_than(&*journal, 0, 0, 10_001, ms);
    let now_ms = journal.now_s() * 1_000;
    assert_eq!((seek_to(now_ms).await.unwrap(), seek_to(now_ms + 1_000).await.unwrap()), (0, 10_001));
    let reads = journal.reads.load(Ordering::Relaxed);
    assert!(reads < 300, "{reads}");
}
