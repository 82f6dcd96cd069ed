//! Tests backlogs, dead letters and replays.

use super::*;

impl Run {
    fn dead(&self) -> Vec<u64> {
        self.journal.dead.lock().iter().map(|letter| letter.key.as_ref().unwrap().number).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_that_is_refused_alone_is_a_dead_letter_and_the_others_arrive() {
    let journal = Memory::new(2);
    let sink = Arc::new(Sink { refuses: Mutex::new([7].into()), ..Sink::default() });
    let run = Run::start(journal, sink, 100).await;
    run.journal.append(0, 1, 2, &(1..=50).collect::<Vec<u8>>());
    run.journal.saved(0, 1).await;
    assert_eq!((run.dead(), run.sink.ids()), (vec![7], (1..=50).filter(|id| *id != 7).collect()));
    let letter = run.journal.dead.lock()[0].clone();
    // 12 tries: three pairs before other messages are tried, then three pairs that each follow an accepted message.
    assert_eq!((letter.attempts, letter.reason.as_str(), letter.key.unwrap().endpoint.as_str()), (12, "no", "e"));
    assert!(matches!(letter.what, Some(pb::dead_letter::What::Message(place)) if place.seq == 1));
    run.end().await;
}

/// No other channel has messages, so newer messages of the same channel are used to test the consumer.
#[tokio::test(start_paused = true)]
async fn refused_messages_at_the_front_do_not_hold_their_channel() {
    let journal = Memory::new(1);
    let sink = Arc::new(Sink { refuses: Mutex::new([1, 2, 3, 4].into()), ..Sink::default() });
    let run = Run::start(journal, sink, 100).await;
    run.journal.append(0, 1, 2, &[1, 2, 3, 4, 5]);
    run.journal.append(0, 2, 2, &[6]);
    run.until(|run| run.sink.ids().len() == 2).await;
    // Each refused message becomes a dead letter only after three more refusals, with other messages accepted in between.
    for id in 7..=20 {
        run.journal.append(0, u64::from(id), 2, &[id]);
        tokio::time::sleep(Duration::from_secs(60)).await;
    }
    run.journal.saved(0, 20).await;
    assert_eq!(run.dead(), [1, 2, 3, 4]);
    let mut taken = run.sink.ids();
    taken.sort_unstable();
    assert_eq!(taken, (5..=20).collect::<Vec<u8>>(), "each once");
    run.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_consumer_that_refuses_everything_loses_nothing() {
    let journal = Memory::new(2);
    let sink = Arc::new(Sink { refuses_all: AtomicBool::new(true), ..Sink::default() });
    let run = Run::start(journal, sink, 100).await;
    run.journal.append(0, 1, 2, &[1, 2, 3]);
    run.journal.append_to("h", (0, 2, 2), &[4]);
    run.journal.append(1, 1, 2, &[5]);
    tokio::time::sleep(HOUR).await;
    let attempts = run.sink.attempts.load(Ordering::Relaxed);
    assert!(attempts < 2_000, "{attempts} in an hour");
    run.sink.refuses_all.store(false, Ordering::Relaxed);
    run.journal.saved(0, 2).await;
    run.journal.saved(1, 1).await;
    assert!(run.dead().is_empty());
    let mut taken = run.sink.ids();
    taken.retain(|id| *id != 5);
    assert_eq!(taken, [1, 2, 3, 4]);
    run.end().await;
}

#[tokio::test(start_paused = true)]
async fn what_waited_for_too_long_is_passed_over_as_one_letter() {
    let journal = Memory::new(1);
    let sink = Arc::new(Sink { failures: AtomicUsize::new(usize::MAX), ..Sink::default() });
    let run = Run::start(journal, sink, 2).await;
    for hour in 1..=10 {
        run.journal.append(0, u64::from(hour) * 10, 2, &[hour, hour + 100]);
        tokio::time::sleep(HOUR).await;
    }
    let lag = run.following.lag().await.unwrap();
    assert_eq!((lag.messages, (run.journal.now_s() - lag.oldest_s) / 3_600), (14, 7), "{lag:?}");
    run.sink.failures.store(0, Ordering::Relaxed);
    run.journal.saved(0, 100).await;
    assert_eq!(run.sink.ids(), (4..=10).flat_map(|hour| [hour, hour + 100]).collect::<Vec<u8>>());
    let dead = run.journal.dead.lock().clone();
    let [pb::DeadLetter { what: Some(pb::dead_letter::What::Passed(passed)), .. }] = dead.as_slice() else { unreachable!("{dead:?}") };
    assert_eq!((passed.messages, passed.upto), (6, 30));
    run.end().await;
}

/// The node was down for longer than `keep_for`. The consumer is available soon after the node starts, so nothing is skipped.
#[tokio::test(start_paused = true)]
async fn old_messages_arrive_when_their_consumer_is_there() {
    let journal = Memory::new(1);
    journal.append(0, 1, 2, &[1]);
    tokio::time::sleep(HOUR * 9).await;
    let run = Run::start(journal, Arc::new(Sink { failures: AtomicUsize::new(3), ..Sink::default() }), 2).await;
    run.journal.saved(0, 1).await;
    assert_eq!((run.sink.ids(), run.dead()), (vec![1], vec![]));
    run.end().await;
}

#[tokio::test(start_paused = true)]
async fn skipping_passes_over_what_waits() {
    let journal = Memory::new(1);
    let run = Run::start(journal, Arc::new(Sink { failures: AtomicUsize::new(usize::MAX), ..Sink::default() }), 2).await;
    for index in 1..=9 {
        run.journal.append(0, index, 2, &[u8::try_from(index).unwrap()]);
    }
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(run.following.skip().await.unwrap().messages, 9);
    run.sink.failures.store(0, Ordering::Relaxed);
    run.journal.append(0, 10, 2, &[10]);
    run.journal.saved(0, 10).await;
    assert_eq!(run.sink.ids(), [10]);
    run.end().await;
}

#[tokio::test(start_paused = true)]
async fn what_was_taken_can_be_had_again_since_a_time() {
    let journal = Memory::new(2);
    let run = Run::start(journal, Arc::default(), 100).await;
    for index in 1..=9 {
        run.journal.append(0, index, 2, &[u8::try_from(index).unwrap()]);
        tokio::time::sleep(Duration::from_secs(100)).await;
    }
    // The replay begins at this message, and ends with the last one that existed.
    let since = (BEGIN_S + 600) * 1_000;
    let (again, from) = run.followers.register_since("again", since).await.unwrap();
    assert_eq!((again.starts(), from), (&[6, 0][..], since));
    let sink = Arc::new(Sink::default());
    let replay = again.start(Arc::clone(&sink) as _, terms(2), &run.scope);
    run.journal.append(0, 10, 2, &[10]);
    run.until(|run| replay.is_done() && !run.journal.saved.lock().keys().any(|(name, _)| name == "again")).await;
    assert_eq!((sink.ids(), replay.taken().0), (vec![7, 8, 9], 3));
    assert!(run.followers.unfinished("again").await.unwrap().is_none());
    // A time before all messages: the replay begins with the first one.
    assert_eq!(run.followers.register_since("again", 5).await.unwrap().1, BEGIN_S * 1_000);
    assert_eq!(run.followers.unfinished("again").await.unwrap().unwrap().starts(), [0, 0]);
    run.end().await;
}

#[tokio::test(start_paused = true)]
async fn the_journal_is_kept_for_a_time() {
    let journal = Memory::new(1);
    let run = Run::start(journal, Arc::default(), 100).await;
    let (followers, stop) = (run.followers.clone(), run.scope.stop.clone());
    run.scope.tasks.spawn(async move { followers.keep("kept", Duration::from_secs(3_600), &stop).await });
    for index in 1..=100 {
        run.journal.append(0, index, 2, &[1]);
        tokio::time::sleep(Duration::from_secs(100)).await;
    }
    let kept = run.journal.saved.lock()[&("kept".to_owned(), 0)];
    assert!((63..=64).contains(&kept), "{kept}");
    run.end().await;
}

#[tokio::test(start_paused = true)]
async fn the_oldest_messages_go_while_a_disk_is_short() {
    let journal = Memory::new(1);
    let run = Run::start(journal, Arc::new(Sink { failures: AtomicUsize::new(usize::MAX), ..Sink::default() }), 10).await;
    for id in 1..=100 {
        run.journal.append(0, u64::from(id), 2, &[id]);
        tokio::time::sleep(Duration::from_secs(60)).await;
    }
    run.journal.disk_short.store(true, Ordering::Relaxed);
    run.until(|run| !run.journal.dead.lock().is_empty()).await;
    run.journal.disk_short.store(false, Ordering::Relaxed);
    let letter = run.journal.dead.lock()[0].clone();
    let Some(pb::dead_letter::What::Passed(passed)) = letter.what else { unreachable!("{letter:?}") };
    assert!(passed.after == 0 && (9..=11).contains(&passed.upto) && letter.reason.contains("disk"), "{passed:?}");
    run.sink.failures.store(0, Ordering::Relaxed);
    run.journal.saved(0, 100).await;
    let first = u8::try_from(passed.upto).unwrap() + 1;
    assert_eq!(run.end().await.1.ids(), (first..=100).collect::<Vec<u8>>());
}

#[tokio::test(start_paused = true)]
async fn a_consumer_that_is_away_for_good_is_asked_now_and_then() {
    let sink = Arc::new(Sink { failures: AtomicUsize::new(usize::MAX), ..Sink::default() });
    let run = Run::start(Memory::new(1), Arc::clone(&sink), 1).await;
    for index in 1..=3_600 {
        run.journal.append(0, index, 2, &[1]);
        tokio::time::sleep(Duration::from_secs(10)).await;
    }
    let attempts = run.sink.attempts.load(Ordering::Relaxed);
    assert!(attempts < 1_300, "{attempts} in ten hours");
    sink.failures.store(0, Ordering::Relaxed);
    run.until(|run| !run.sink.ids().is_empty()).await;
}

/// Most messages after the consumer's cursor have been deleted, as when it is a week behind and retention is one day.
#[tokio::test(start_paused = true)]
async fn a_time_is_found_behind_many_deleted_messages() {
    let journal = Memory::new(1);
    for index in 1..=10_000 {
        journal.append(0, index, 2, &[1]);
    }
    for entry in journal.entries.lock().get_mut(&0).unwrap() {
        (entry.timestamp, entry.records) = (0, Default::default());
    }
    tokio::time::sleep(HOUR).await;
    journal.append(0, 10_001, 2, &[1]);
    let since = |ms| seek::older_than(&*journal, 0, 0, 10_001, ms);
    let now_ms = journal.now_s() * 1_000;
    assert_eq!((since(now_ms).await.unwrap(), since(now_ms + 1_000).await.unwrap()), (0, 10_001));
    let reads = journal.reads.load(Ordering::Relaxed);
    assert!(reads < 300, "{reads}");
}
