//! Tests consumers that fail in many ways but never refuse a message because of its content. They must get every message, in order.

use super::*;

const CHANNELS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// Behaviour of a consumer for some minutes.
#[derive(Debug, Clone, Copy)]
enum Mood {
    Works,
    /// The port is closed.
    Away,
    /// Each connection breaks.
    Breaks,
    /// Every other connection breaks.
    Drops,
    /// One of two servers behind a load balancer refuses everything.
    Half,
    /// Everything is refused, as with a wrong route or during a deployment.
    Refuses,
    /// No answer arrives in time.
    Hangs,
    /// More than two messages at once are refused.
    Narrow,
    /// No answer arrives in time for the first message. All others are accepted.
    HangsOnFirst,
}

const MOODS: [Mood; 8] = [Mood::Works, Mood::Away, Mood::Breaks, Mood::Drops, Mood::Half, Mood::Refuses, Mood::Hangs, Mood::Narrow];

struct Backend {
    mood: Mutex<Mood>,
    requests: AtomicUsize,
    /// This message crashes the consumer each time, and breaks the other requests in flight.
    deadly: Option<u8>,
    taken: Mutex<Vec<u8>>,
    apart: Mutex<Vec<u8>>,
}

impl Backend {
    fn new(deadly: Option<u8>) -> Arc<Self> {
        let mood = Mutex::new(Mood::Works);
        let taken = Mutex::default();
        let apart = Mutex::default();
        Arc::new(Self { mood, requests: AtomicUsize::new(0), deadly, taken, apart })
    }

    /// Messages in order of their first arrival.
    fn heard(&self) -> Vec<u8> {
        let mut seen = BTreeSet::new();
        self.taken.lock().iter().copied().filter(|id| seen.insert(*id)).collect()
    }
}

#[tonic::async_trait]
impl Consumer for Backend {
    fn messages(&self, entry: &pb::JournalEntry) -> Option<Vec<Message>> {
        Sink::default().messages(entry)
    }

    async fn take(&self, batch: &Batch<'_>) -> Result<(), Failure> {
        let fails = |trouble| Err(Failure { trouble, reason: format!("{trouble:?}"), retry_after: None });
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        let ids: Vec<u8> = batch.messages.iter().flat_map(|message| message.body.to_vec()).collect();
        self.apart.lock().extend(ids.iter().filter(|_| batch.apart));
        let mood = *self.mood.lock();
        match mood {
            Mood::Away => return fails(Trouble::Away),
            Mood::Breaks => return fails(Trouble::Unclear),
            Mood::Drops if number.is_multiple_of(2) => return fails(Trouble::Unclear),
            Mood::Refuses => return fails(Trouble::Refused),
            Mood::Half if number.is_multiple_of(2) => return fails(Trouble::Refused),
            Mood::Hangs | Mood::HangsOnFirst if matches!(mood, Mood::Hangs) || ids.contains(&1) => {
                tokio::time::sleep(Duration::from_secs(30)).await;
                return fails(Trouble::TooMuch);
            }
            Mood::Narrow if ids.len() > 2 => return fails(Trouble::TooLarge),
            _ if self.deadly.is_some_and(|id| ids.contains(&id)) => return fails(Trouble::Unclear),
            _ => {}
        }
        self.taken.lock().extend(ids);
        Ok(())
    }
}

struct Field {
    journal: Arc<Memory>,
    backend: Arc<Backend>,
    /// Each message with its channel.
    stored: Vec<(u8, usize)>,
    scope: Scope,
    _following: Following,
}

impl Field {
    async fn start(refusals: u32, deadly: Option<u8>) -> Self {
        let (journal, backend) = (Memory::new(2), Backend::new(deadly));
        let scope = Scope::default();
        let followers = Followers::new(Arc::clone(&journal) as Arc<dyn Journal>, &scope.tasks, &scope.stop);
        let registered = followers.register(NAME).await.unwrap();
        let mut terms = terms(10);
        terms.patience.refusals = refusals;
        let following = registered.start(Arc::clone(&backend) as _, terms, &scope);
        Self { journal, backend, stored: Vec::new(), scope, _following: following }
    }

    fn say(&mut self, channel: usize) {
        let id = u8::try_from(self.stored.len() + 1).unwrap();
        let group = u32::try_from(channel % 2).unwrap();
        self.journal.append_to(CHANNELS[channel], (group, u64::from(id), 2), &[id]);
        self.stored.push((id, channel));
    }

    async fn until_all_but(&self, missing: usize) {
        let wait = async {
            while self.backend.heard().len() + missing < self.stored.len() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let all = timeout(HOUR, wait).await;
        all.unwrap_or_else(|_| unreachable!("{:?} of {:?}", self.backend.heard(), self.stored));
    }

    /// True when the messages of each channel arrived in order.
    fn is_in_order(&self) -> bool {
        let heard = self.backend.heard();
        (0..CHANNELS.len()).all(|channel| {
            let of = |id: &&u8| self.stored.contains(&(**id, channel));
            heard.iter().filter(of).is_sorted()
        })
    }

    async fn end(self) {
        self.scope.stop.cancel();
        self.scope.tasks.close();
        timeout(Duration::from_secs(60), self.scope.tasks.wait()).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_backend_that_never_refused_a_message_itself_gets_every_message() {
    for seed in 0..60_u64 {
        // Pseudo-random numbers, the same in each run.
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        let mut random = |below: usize| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            usize::try_from(state % u64::try_from(below).unwrap()).unwrap()
        };
        let mut field = Field::start(1 + u32::try_from(random(5)).unwrap(), None).await;
        for _ in 0..12 {
            let mood = MOODS[random(MOODS.len())];
            *field.backend.mood.lock() = mood;
            for _ in 0..random(20) {
                field.say(random(CHANNELS.len()));
                tokio::time::sleep(Duration::from_millis(u64::try_from(random(20_000)).unwrap())).await;
            }
        }
        *field.backend.mood.lock() = Mood::Works;
        field.until_all_but(0).await;
        let dead = field.journal.dead.lock().clone();
        assert!(dead.is_empty() && field.is_in_order(), "seed {seed}: {dead:?} {:?} {:?}", field.backend.heard(), field.stored);
        field.end().await;
    }
}

/// The message is retried alone for an hour. Meanwhile it blocks only its channel.
#[tokio::test(start_paused = true)]
async fn a_message_that_ends_its_reader_holds_up_its_channel_for_an_hour() {
    let mut field = Field::start(3, Some(1)).await;
    field.say(0);
    field.say(0);
    for _ in 0..50 {
        field.say(2);
        tokio::time::sleep(Duration::from_secs(60)).await;
    }
    assert_eq!((field.backend.heard().len(), field.journal.dead.lock().len()), (50, 0));
    for _ in 0..30 {
        field.say(2);
        tokio::time::sleep(Duration::from_secs(60)).await;
    }
    field.until_all_but(1).await;
    let dead = field.journal.dead.lock().clone();
    assert_eq!(dead.iter().map(|letter| letter.key.as_ref().unwrap().number).collect::<Vec<_>>(), [1]);
    let apart = field.backend.apart.lock().clone();
    assert!(apart.len() < 60 && apart.iter().all(|id| *id == 1), "over connections of its own, now and then: {apart:?}");
    field.end().await;
}

#[tokio::test(start_paused = true)]
async fn with_no_refusals_allowed_none_is_ever_put_aside() {
    let journal = Memory::new(2);
    let sink = Arc::new(Sink { refuses: Mutex::new([1].into()), ..Sink::default() });
    let scope = Scope::default();
    let followers = Followers::new(Arc::clone(&journal) as Arc<dyn Journal>, &scope.tasks, &scope.stop);
    let registered = followers.register(NAME).await.unwrap();
    let mut terms = terms(10);
    terms.patience.refusals = 0;
    let _following = registered.start(Arc::clone(&sink) as _, terms, &scope);
    for id in 1..=200 {
        journal.append_to(if id % 2 == 1 { "a" } else { "b" }, (0, u64::from(id), 2), &[id]);
        tokio::time::sleep(Duration::from_secs(60)).await;
    }
    let even: Vec<u8> = (1..=200).filter(|id| id % 2 == 0).collect();
    assert_eq!((sink.ids(), journal.dead.lock().len(), journal.position(0)), (even, 0, Some(0)));
    sink.refuses.lock().clear();
    journal.saved(0, 200).await;
    assert!(sink.ids().iter().filter(|id| *id % 2 == 1).copied().eq((1..=200).filter(|id| id % 2 == 1)), "in order: {:?}", sink.ids());
    scope.stop.cancel();
    scope.tasks.close();
    scope.tasks.wait().await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_retry_delays_only_its_own_channel() {
    let mut field = Field::start(3, None).await;
    *field.backend.mood.lock() = Mood::HangsOnFirst;
    field.say(0);
    // The first request times out.
    tokio::time::sleep(Duration::from_secs(31)).await;
    field.say(0);
    for _ in 0..100 {
        let began = Instant::now();
        // This channel is in the same group.
        field.say(2);
        field.until_all_but(2).await;
        assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());
        tokio::time::sleep(Duration::from_secs(3)).await;
    }
    assert!(field.backend.apart.lock().len() > 4 && !field.backend.heard().contains(&2), "the blocked channel keeps its order");
    *field.backend.mood.lock() = Mood::Works;
    field.until_all_but(0).await;
    assert!(field.is_in_order());
    field.end().await;
}
