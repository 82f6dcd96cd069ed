//! Limits the memory of large answers while they are built and sent. Answers for backends share one budget, and answers for clients share another.
//!
//! An answer takes memory from the budget as its messages arrive, and returns it when its last byte is sent. When the budget is used up, an answer
//! drops its last read, waits, and reads it again. One answer at a time may exceed the budget, so that answers never deadlock.
//!
//! A user has at most [`USER_LARGE_ANSWERS_MAX`] answers in the budget, so a user who reads slowly delays only their own further answers.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use axum::body::Bytes;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use crate::limits::{
    ANSWER_BYTES_HERE, ANSWER_FACTOR, ANSWER_KIB_FREE, ANSWERS_KIB_MAX, CLIENT_ANSWERS_KIB_MAX, CLIENT_READS_MAX, CLIENT_SYNC_BYTES_MAX,
    READS_MAX, SYNC_BYTES_MAX, USER_LARGE_ANSWERS_MAX,
};
use crate::threads::leave;

struct Budget {
    kib: Semaphore,
    kib_max: u32,
    /// Permit for the one answer that may exceed the budget.
    beyond: Semaphore,
    /// Limits the reads whose replies are not yet counted in the budget.
    reads: Semaphore,
}

static BUDGET: Budget = Budget::new(ANSWERS_KIB_MAX, READS_MAX);
/// Budget of the port for clients. Clients that fetch their answers slowly delay only other clients.
static CLIENTS: Budget = Budget::new(CLIENT_ANSWERS_KIB_MAX, CLIENT_READS_MAX);

/// Permits of the users who have answers in the budget of clients, or wait for it.
static USERS: parking_lot::Mutex<BTreeMap<Box<str>, Weak<Semaphore>>> = parking_lot::Mutex::new(BTreeMap::new());

tokio::task_local! {
    /// Budget share of the request that this task answers.
    static ROOM: RefCell<Room>;
}

/// Budget share of one answer.
struct Room {
    budget: &'static Budget,
    /// Part of the share that is not used yet. Unit: KiB.
    left: u32,
    taken: Option<SemaphorePermit<'static>>,
    beyond: Option<SemaphorePermit<'static>>,
    /// Makes the reads of one answer wait for memory one after the other. The first read may get enough memory for all of them.
    waiting: Option<Arc<Mutex<()>>>,
    turn: Weak<Turn>,
    /// See [`bytes_max`].
    bytes_max: usize,
    /// User on the port for clients. The answer needs one of this user's permits before it takes from the budget.
    user: Option<Box<str>>,
    user_permit: Option<OwnedSemaphorePermit>,
}

/// A permit that an answer gives back while it waits for memory, so that smaller answers can go on.
#[derive(Debug)]
pub struct Turn(parking_lot::Mutex<Option<OwnedSemaphorePermit>>);

impl Turn {
    /// Wraps a permit, and attaches it to the answer that this task builds.
    pub fn new(permit: OwnedSemaphorePermit) -> Arc<Self> {
        let turn = Arc::new(Self(parking_lot::Mutex::new(Some(permit))));
        // Outside of a request nothing waits for memory.
        ROOM.try_with(|room| room.borrow_mut().turn = Arc::downgrade(&turn)).ok();
        turn
    }

    /// Releases the permit. Returns its semaphore, so that a permit can be acquired again.
    fn pause(&self) -> Option<Arc<Semaphore>> {
        self.0.lock().take().map(|permit| Arc::clone(permit.semaphore()))
    }

    async fn resume(&self, turns: Arc<Semaphore>) {
        let permit = turns.acquire_owned().await.ok();
        *self.0.lock() = permit;
    }
}

impl Budget {
    const fn new(kib_max: u32, reads_max: usize) -> Self {
        Self {
            kib: Semaphore::const_new(kib_max as usize),
            kib_max,
            beyond: Semaphore::const_new(1),
            reads: Semaphore::const_new(reads_max),
        }
    }

    async fn scope<F: Future>(&'static self, work: F) -> F::Output {
        let room = Room {
            budget: self,
            left: ANSWER_KIB_FREE,
            taken: None,
            beyond: None,
            waiting: None,
            turn: Weak::new(),
            bytes_max: SYNC_BYTES_MAX,
            user: None,
            user_permit: None,
        };
        ROOM.scope(RefCell::new(room), work).await
    }
}

impl Room {
    /// Takes memory for a reply. `Err`: the number of KiB that are missing now.
    fn take(&mut self, bytes: usize) -> Result<(), u32> {
        let kib = kib(bytes.saturating_mul(ANSWER_FACTOR));
        let missing = kib.saturating_sub(self.left);
        if let Some(permits) = (missing > 0).then(|| self.missing_permit()).flatten() {
            self.user_permit = Some(permits.try_acquire_owned().map_err(|_| missing)?);
        }
        if missing > 0 && self.beyond.is_none() {
            let more = self.budget.kib.try_acquire_many(missing).map_err(|_| missing)?;
            self.add(more);
        }
        self.left = self.left.saturating_sub(kib);
        Ok(())
    }

    /// Returns the user's permits if the answer needs one and has none.
    fn missing_permit(&self) -> Option<Arc<Semaphore>> {
        let uid = self.user.as_ref().filter(|_| self.user_permit.is_none())?;
        let mut users = USERS.lock();
        Some(users.get(uid).and_then(Weak::upgrade).unwrap_or_else(|| {
            users.retain(|_, permits| permits.strong_count() > 0);
            let permits = Arc::new(Semaphore::new(USER_LARGE_ANSWERS_MAX));
            users.insert(uid.clone(), Arc::downgrade(&permits));
            permits
        }))
    }

    fn add(&mut self, more: SemaphorePermit<'static>) {
        self.left = self.left.saturating_add(kib_of(&more));
        match &mut self.taken {
            Some(taken) => taken.merge(more),
            None => self.taken = Some(more),
        }
    }

    /// Keeps the memory that the finished answer needs until it is sent, and returns the rest to the budget.
    fn keep(&mut self, bytes: usize) -> (Option<SemaphorePermit<'static>>, Option<SemaphorePermit<'static>>) {
        let has = |taken: &Option<SemaphorePermit<'_>>| taken.as_ref().map_or(0, kib_of);
        let missing = kib(bytes).saturating_sub(has(&self.taken));
        if missing > 0
            && let Ok(more) = self.budget.kib.try_acquire_many(missing)
        {
            self.add(more);
        }
        let mut kept = self.taken.take();
        let Some(rest) = has(&kept).checked_sub(kib(bytes)) else { return (kept, self.beyond.take()) };
        drop(kept.as_mut().and_then(|kept| kept.split(rest as usize)));
        (kept, None)
    }
}

fn kib(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(1024)).unwrap_or(u32::MAX)
}

fn kib_of(room: &SemaphorePermit<'_>) -> u32 {
    u32::try_from(room.num_permits()).unwrap_or(u32::MAX)
}

/// Answers a request. Data that it reads with [`read`] counts towards the budget.
pub async fn scope<F: Future>(work: F) -> F::Output {
    BUDGET.scope(work).await
}

/// Maximum size of the messages in the answer that this task builds: [`SYNC_BYTES_MAX`], or less [for a client](for_client).
pub fn bytes_max() -> usize {
    ROOM.try_with(|room| room.borrow().bytes_max).unwrap_or(SYNC_BYTES_MAX)
}

/// Marks this task's request as one of `uid` on the port for clients. Call it before the first read. The answer then has a lower size limit, and uses
/// the budget of clients.
pub fn for_client(uid: &str) {
    // Outside of a request there is no answer.
    ROOM.try_with(|room| {
        let mut room = room.borrow_mut();
        (room.budget, room.bytes_max, room.user) = (&CLIENTS, CLIENT_SYNC_BYTES_MAX, Some(uid.into()));
    })
    .ok();
}

/// Whether this task answers a request on the port for clients.
pub fn is_for_client() -> bool {
    ROOM.try_with(|room| std::ptr::eq(room.borrow().budget, &CLIENTS)).unwrap_or(false)
}

/// Reads a part of an answer, and counts its `size` in the budget. If the budget is used up, waits for memory and reads again. Outside of a request,
/// no budget applies.
///
/// # Errors
/// Errors of `read`.
///
/// # Cancel safety
/// Cancelling gives up the answer.
pub async fn read<T, E, F>(read: impl Fn() -> F + Send + Sync, size: impl Fn(&T) -> usize + Send + Sync) -> Result<T, E>
where
    F: Future<Output = Result<T, E>> + Send,
    T: Send,
{
    let Ok(budget) = ROOM.try_with(|room| room.borrow().budget) else { return read().await };
    loop {
        let turn = budget.reads.acquire().await;
        let reply = read().await?;
        if size(&reply) > ANSWER_BYTES_HERE {
            leave().await;
        }
        let Err(missing) = ROOM.with(|room| room.borrow_mut().take(size(&reply))) else { return Ok(reply) };
        drop((reply, turn));
        let waiting = ROOM.with(|room| Arc::clone(room.borrow_mut().waiting.get_or_insert_default()));
        let _first = waiting.lock().await;
        if ROOM.with(|room| room.borrow().beyond.is_some()) {
            continue;
        }
        let turn = ROOM.with(|room| room.borrow().turn.upgrade());
        let paused = turn.and_then(|turn| Some((turn.pause()?, turn)));
        // The semaphores are never closed.
        if let Some(permits) = ROOM.with(|room| room.borrow().missing_permit()) {
            let permit = permits.acquire_owned().await.ok();
            ROOM.with(|room| room.borrow_mut().user_permit = permit);
        }
        // Cancel-safe: the branch that is not chosen gives up its place in the queue.
        tokio::select! {
            biased;
            Ok(more) = budget.kib.acquire_many(missing.min(budget.kib_max)) => ROOM.with(|room| room.borrow_mut().add(more)),
            Ok(beyond) = budget.beyond.acquire() => ROOM.with(|room| room.borrow_mut().beyond = Some(beyond)),
            else => {}
        }
        if let Some((turns, turn)) = paused {
            turn.resume(turns).await;
        }
    }
}

/// Bytes of a finished answer. They hold their part of the budget until they are sent.
pub fn sealed(mut answer: Vec<u8>) -> Bytes {
    if kib(answer.len()) <= ANSWER_KIB_FREE {
        return answer.into();
    }
    let Ok((taken, beyond)) = ROOM.try_with(|room| room.borrow_mut().keep(answer.len())) else { return answer.into() };
    answer.shrink_to_fit();
    Bytes::from_owner(Sealed { answer, _room: (taken, beyond), _user: ROOM.with(|room| room.borrow_mut().user_permit.take()) })
}

struct Sealed {
    answer: Vec<u8>,
    _room: (Option<SemaphorePermit<'static>>, Option<SemaphorePermit<'static>>),
    _user: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Sealed {
    fn as_ref(&self) -> &[u8] {
        &self.answer
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::task::{JoinSet, yield_now};

    use super::*;
    use crate::threads::Threads;

    /// Bytes that are counted until they are dropped.
    struct Counted(Arc<AtomicUsize>, usize);

    impl Counted {
        fn new(alive: &Arc<AtomicUsize>, bytes: usize) -> Self {
            alive.fetch_add(bytes, Ordering::Relaxed);
            Self(Arc::clone(alive), bytes)
        }
    }

    impl Drop for Counted {
        fn drop(&mut self) {
            self.0.fetch_sub(self.1, Ordering::Relaxed);
        }
    }

    /// Each answer alone is larger than the budget. All of them must finish. Their total memory must stay below the sum of the budget, one whole
    /// answer, and the replies that are not yet counted.
    #[tokio::test]
    async fn large_answers_share_one_budget_and_all_of_them_end() {
        const PART: usize = 1 << 20;
        let budget: &'static Budget = Box::leak(Box::new(Budget::new(16 << 10, READS_MAX)));
        let (alive, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let mut answers = JoinSet::new();
        for _ in 0..200 {
            let (alive, most) = (Arc::clone(&alive), Arc::clone(&most));
            answers.spawn(budget.scope(async move {
                let mut parts = Vec::new();
                for _ in 0..20 {
                    let part = || async {
                        yield_now().await;
                        Ok::<_, Infallible>(Counted::new(&alive, PART))
                    };
                    parts.push(read(part, |part: &Counted| part.1).await.unwrap());
                    most.fetch_max(alive.load(Ordering::Relaxed), Ordering::Relaxed);
                }
            }));
        }
        answers.join_all().await;
        let bound = (16 << 20) / ANSWER_FACTOR + 20 * PART + READS_MAX * PART;
        assert!(most.load(Ordering::Relaxed) <= bound, "{most:?}");
        assert_eq!(budget.kib.available_permits(), 16 << 10);
    }

    #[tokio::test]
    async fn a_large_answer_is_made_on_another_thread() {
        let (threads, here) = (Threads::start(1).unwrap(), std::thread::current().id());
        let make = |bytes: usize| async move {
            read(|| async { Ok::<_, Infallible>(()) }, move |_: &()| bytes).await.unwrap();
            std::thread::current().id()
        };
        assert_eq!(threads.begin_here(scope(make(ANSWER_BYTES_HERE))).await.unwrap(), here);
        assert_ne!(threads.begin_here(scope(make(ANSWER_BYTES_HERE + 1))).await.unwrap(), here);
    }

    #[tokio::test]
    async fn an_answer_that_waits_for_room_holds_up_no_small_one() {
        let budget: &'static Budget = Box::leak(Box::new(Budget::new(1 << 10, READS_MAX)));
        let turns = Arc::new(Semaphore::new(1));
        let turn = || Arc::clone(&turns).acquire_owned();
        let taken = (budget.kib.acquire_many(budget.kib_max).await.unwrap(), budget.beyond.acquire().await.unwrap());
        let permit = turn().await.unwrap();
        let large = tokio::spawn(budget.scope(async move {
            let _turn = Turn::new(permit);
            read(|| async { Ok::<_, Infallible>(()) }, |_: &()| 1 << 20).await
        }));
        drop(turn().await.unwrap());
        assert!(!large.is_finished());
        drop(taken);
        large.await.unwrap().unwrap();
        assert_eq!(turns.available_permits(), 1);
    }

    #[tokio::test]
    async fn answers_for_clients_take_nothing_from_backends() {
        let free = || CLIENTS.kib.available_permits();
        let all = free();
        let answer = scope(async {
            for_client("ann");
            assert_eq!(bytes_max(), CLIENT_SYNC_BYTES_MAX);
            read(|| async { Ok::<_, Infallible>(()) }, |_: &()| 2 << 20).await.unwrap();
            sealed(vec![0; 2 << 20])
        });
        let answer = answer.await;
        assert_eq!(free(), all - (2 << 10), "it is not sent yet");
        drop(answer);
        assert_eq!(free(), all);
    }

    #[tokio::test]
    async fn a_finished_answer_holds_its_room_until_it_has_left() {
        let budget: &'static Budget = Box::leak(Box::new(Budget::new(16 << 10, READS_MAX)));
        let make = |kib: usize| async move {
            read(|| async { Ok::<_, Infallible>(()) }, |_: &()| kib << 10).await.unwrap();
            sealed(vec![0; kib << 10])
        };
        let small = budget.scope(make(10)).await;
        assert_eq!(budget.kib.available_permits(), 16 << 10, "a small one needs none");
        let large = budget.scope(make(2 << 10)).await;
        assert_eq!(budget.kib.available_permits(), 14 << 10);
        let beyond = budget.scope(make(15 << 10)).await;
        assert_eq!(budget.beyond.available_permits(), 0);
        drop((small, large, beyond));
        assert_eq!((budget.kib.available_permits(), budget.beyond.available_permits()), (16 << 10, 1));
    }
}
