//! Tests consumers that fail in many ways but never refuse a message because of its content. They must get every
//! message, in order.

use super::*;

const CHANNELS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// Behaviour of a consumer for some minutes.
#[derive(Debug, Clone, Copy)]
enum Behavior {
    Healthy,
    /// The port is closed.
    Unavailable,
    /// Each connection breaks.
    BreaksAll,
    /// Every other connection breaks.
    BreaksHalf,
    /// One of two servers behind a load balancer refuses everything.
    RefusesHalf,
    /// Everything is refused, as with a wrong route or during a deployment.
    RefusesAll,
    /// No answer arrives in time.
    Hangs,
    /// More than two messages at once are refused.
    RefusesLargeBatches,
    /// No answer arrives in time for the first message. All others are accepted.
    HangsOnFirst,
}

const BEHAVIORS: [Behavior; 8] = [
    Behavior::Healthy,
    Behavior::Unavailable,
    Behavior::BreaksAll,
    Behavior::BreaksHalf,
    Behavior::RefusesHalf,
    Behavior::RefusesAll,
    Behavior::Hangs,
    Behavior::RefusesLargeBatches,
];

struct FlakyBackend {
    behavior: Mutex<Behavior>,
    requests: AtomicUsize,
    /// This message crashes the consumer each time, and breaks the other requests in flight.
    poison_id: Option<u8>,
    accepted: Mutex<Vec<u8>>,
    isolated: Mutex<Vec<u8>>,
}

impl FlakyBackend {
    fn new(poison_id: Option<u8>) -> Arc<Self> {
        let behavior = Mutex::new(Behavior::Healthy);
        let accepted = Mutex::default();
        let isolated = Mutex::default();
        Arc::new(Self { behavior, requests: AtomicUsize::new(0), poison_id, accepted, isolated })
    }

    /// Messages in order of their first arrival.
    fn received(&self) -> Vec<u8> {
        let mut seen = BTreeSet::new();
        self.accepted.lock().iter().copied().filter(|id| seen.insert(*id)).collect()
    }
}

#[tonic::async_trait]
impl Consumer for FlakyBackend {
    fn decode_entry(&self, entry: &pb::JournalEntry) -> Option<Vec<Message>> {
        FakeConsumer::default().decode_entry(entry)
    }

    async fn consume(&self, batch: &Batch<'_>) -> Result<(), Failure> {
        let fail = |kind| Err(Failure { kind, reason: format!("{kind:?}"), retry_after: None });
        let request_index = self.requests.fetch_add(1, Ordering::Relaxed);
        let ids: Vec<u8> = batch.messages.iter().flat_map(|message| message.body.to_vec()).collect();
        self.isolated.lock().extend(ids.iter().filter(|_| batch.isolated));
        let behavior = *self.behavior.lock();
        match behavior {
            Behavior::Unavailable => return fail(FailureKind::Unavailable),
            Behavior::BreaksAll => return fail(FailureKind::UnknownOutcome),
            Behavior::BreaksHalf if request_index.is_multiple_of(2) => return fail(FailureKind::UnknownOutcome),
            Behavior::RefusesAll => return fail(FailureKind::Refused),
            Behavior::RefusesHalf if request_index.is_multiple_of(2) => return fail(FailureKind::Refused),
            Behavior::Hangs | Behavior::HangsOnFirst if matches!(behavior, Behavior::Hangs) || ids.contains(&1) => {
                tokio::time::sleep(Duration::from_secs(30)).await;
                return fail(FailureKind::Overloaded);
            }
            Behavior::RefusesLargeBatches if ids.len() > 2 => return fail(FailureKind::TooLarge),
            _ if self.poison_id.is_some_and(|id| ids.contains(&id)) => return fail(FailureKind::UnknownOutcome),
            _ => {}
        }
        self.accepted.lock().extend(ids);
        Ok(())
    }
}

struct Fixture {
    journal: Arc<MemoryJournal>,
    backend: Arc<FlakyBackend>,
    /// Each message with its channel.
    stored: Vec<(u8, usize)>,
    scope: TaskScope,
    _subscription: Subscription,
}

impl Fixture {
    async fn start(refusals_max: u32, poison_id: Option<u8>) -> Self {
        let journal = MemoryJournal::new(2);
        let backend = FlakyBackend::new(poison_id);
        let scope = TaskScope::default();
        let consumers = ConsumerRegistry::new(Arc::clone(&journal) as Arc<dyn Journal>, &scope.tasks, &scope.stop);
        let registration = consumers.register(CONSUMER_NAME).await.unwrap();
        let mut config = consumer_config(10);
        config.dead_letter_policy.refusals_max = refusals_max;
        let subscription = registration.start(Arc::clone(&backend) as _, config, &scope);
        Self { journal, backend, stored: Vec::new(), scope, _subscription: subscription }
    }

    fn append_message(&mut self, channel: usize) {
        let id = u8::try_from(self.stored.len() + 1).unwrap();
        let group = u32::try_from(channel % 2).unwrap();
        self.journal.append_to(CHANNELS[channel], (group, u64::from(id), 2), &[id]);
        self.stored.push((id, channel));
    }

    async fn wait_for_all_but(&self, missing: usize) {
        let have_arrived = async || Ok(self.backend.received().len() + missing >= self.stored.len());
        let result = POLL.until_true("the messages", have_arrived).await;
        assert!(result.is_ok(), "{:?} of {:?}", self.backend.received(), self.stored);
    }

    /// True when the messages of each channel arrived in order.
    fn is_in_order(&self) -> bool {
        let received = self.backend.received();
        (0..CHANNELS.len()).all(|channel| {
            let is_in_channel = |id: &&u8| self.stored.contains(&(**id, channel));
            received.iter().filter(is_in_channel).is_sorted()
        })
    }

    async fn shutdown(self) {
        self.scope.stop.cancel();
        self.scope.tasks.close();
        timeout(Duration::from_secs(60), self.scope.tasks.wait()).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn outages_never_lose_or_reorder_messages() {
    for seed in 0..60_u64 {
        // Pseudo-random numbers, the same in each run.
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        let mut random = |bound: usize| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            usize::try_from(state % u64::try_from(bound).unwrap()).unwrap()
        };
        let mut fixture = Fixture::start(1 + u32::try_from(random(5)).unwrap(), None).await;
        for _ in 0..12 {
            let behavior = BEHAVIORS[random(BEHAVIORS.len())];
            *fixture.backend.behavior.lock() = behavior;
            for _ in 0..random(20) {
                fixture.append_message(random(CHANNELS.len()));
                tokio::time::sleep(Duration::from_millis(u64::try_from(random(20_000)).unwrap())).await;
            }
        }
        *fixture.backend.behavior.lock() = Behavior::Healthy;
        fixture.wait_for_all_but(0).await;
        let dead_letters = fixture.journal.dead_letters.lock().clone();
        assert!(
            dead_letters.is_empty(),
            "seed {seed}: {dead_letters:?} {:?} {:?}",
            fixture.backend.received(),
            fixture.stored
        );
        assert!(
            fixture.is_in_order(),
            "seed {seed}: {dead_letters:?} {:?} {:?}",
            fixture.backend.received(),
            fixture.stored
        );
        fixture.shutdown().await;
    }
}

/// The message is retried alone for an hour. Meanwhile it blocks only its channel.
#[tokio::test(start_paused = true)]
async fn poison_message_blocks_its_channel_for_an_hour() {
    let mut fixture = Fixture::start(3, Some(1)).await;
    fixture.append_message(0);
    fixture.append_message(0);
    for _ in 0..50 {
        fixture.append_message(2);
        tokio::time::sleep(Duration::from_secs(60)).await;
    }
    assert_eq!((fixture.backend.received().len(), fixture.journal.dead_letters.lock().len()), (50, 0));
    for _ in 0..30 {
        fixture.append_message(2);
        tokio::time::sleep(Duration::from_secs(60)).await;
    }
    fixture.wait_for_all_but(1).await;
    let dead_letters = fixture.journal.dead_letters.lock().clone();
    assert_eq!(
        dead_letters.iter().map(|dead_letter| dead_letter.key.as_ref().unwrap().number).collect::<Vec<_>>(),
        [1]
    );
    let isolated = fixture.backend.isolated.lock().clone();
    assert!(isolated.len() < 60, "over connections of its own, now and then: {isolated:?}");
    assert!(isolated.iter().all(|id| *id == 1), "over connections of its own, now and then: {isolated:?}");
    fixture.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn zero_refusals_max_disables_dead_letters() {
    let journal = MemoryJournal::new(2);
    let consumer = Arc::new(FakeConsumer { refused_ids: Mutex::new([1].into()), ..FakeConsumer::default() });
    let scope = TaskScope::default();
    let consumers = ConsumerRegistry::new(Arc::clone(&journal) as Arc<dyn Journal>, &scope.tasks, &scope.stop);
    let registration = consumers.register(CONSUMER_NAME).await.unwrap();
    let mut config = consumer_config(10);
    config.dead_letter_policy.refusals_max = 0;
    let _subscription = registration.start(Arc::clone(&consumer) as _, config, &scope);
    for id in 1..=200 {
        journal.append_to(if id % 2 == 1 { "a" } else { "b" }, (0, u64::from(id), 2), &[id]);
        tokio::time::sleep(Duration::from_secs(60)).await;
    }
    let even: Vec<u8> = (1..=200).filter(|id| id % 2 == 0).collect();
    assert_eq!((consumer.accepted_ids(), journal.dead_letters.lock().len(), journal.cursor(0)), (even, 0, Some(0)));
    consumer.refused_ids.lock().clear();
    journal.wait_saved(0, 200).await;
    assert!(
        consumer.accepted_ids().iter().filter(|id| *id % 2 == 1).copied().eq((1..=200).filter(|id| id % 2 == 1)),
        "in order: {:?}",
        consumer.accepted_ids()
    );
    scope.stop.cancel();
    scope.tasks.close();
    scope.tasks.wait().await;
}

#[tokio::test(start_paused = true)]
async fn slow_retry_delays_only_its_own_channel() {
    let mut fixture = Fixture::start(3, None).await;
    *fixture.backend.behavior.lock() = Behavior::HangsOnFirst;
    fixture.append_message(0);
    // The first request times out.
    tokio::time::sleep(Duration::from_secs(31)).await;
    fixture.append_message(0);
    for _ in 0..100 {
        let started_at = Instant::now();
        // This channel is in the same group.
        fixture.append_message(2);
        fixture.wait_for_all_but(2).await;
        assert!(started_at.elapsed() < Duration::from_secs(2), "{:?}", started_at.elapsed());
        tokio::time::sleep(Duration::from_secs(3)).await;
    }
    assert!(fixture.backend.isolated.lock().len() > 4, "the blocked channel keeps its order");
    assert!(!fixture.backend.received().contains(&2), "the blocked channel keeps its order");
    *fixture.backend.behavior.lock() = Behavior::Healthy;
    fixture.wait_for_all_but(0).await;
    assert!(fixture.is_in_order());
    fixture.shutdown().await;
}
