//! Limits the memory of large responses while they are built and sent. Responses for backends share one budget, and
//! responses for clients share another.
//!
//! A response takes memory from the budget as its messages arrive, and returns it when its last byte is sent. When the
//! budget is used up, a response drops its last read, waits, and reads it again. One response at a time may exceed the
//! budget, so that responses never deadlock.
//!
//! A user has at most [`USER_LARGE_RESPONSES_MAX`] responses in the budget, so a user who reads slowly delays only
//! their own further responses.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Weak};

use axum::body::Bytes;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use crate::infra::adaptive_semaphore::{AdaptivePermit, AdaptiveSemaphore};
use crate::infra::thread_pool::move_to_pool;
use crate::limits::{
    CLIENT_READS_MAX, CLIENT_RESPONSE_BUDGET_KIB, CLIENT_SYNC_BYTES_MAX, CONCURRENT_READS_MAX,
    FULL_SYNC_NODE_BYTES_MIN, INLINE_READ_BYTES_MAX, RESPONSE_BUDGET_KIB, RESPONSE_MEMORY_FACTOR,
    SMALL_NODE_SYNC_BYTES_MAX, SYNC_BYTES_MAX, UNBUDGETED_RESPONSE_KIB, USER_LARGE_RESPONSES_MAX,
};

struct Budget {
    kib_permits: Semaphore,
    kib_max: u32,
    /// Permit for the one response that may exceed the budget.
    overdraft: Semaphore,
    /// Limits the reads whose replies are not yet counted in the budget.
    read_permits: Semaphore,
}

static BACKEND_BUDGET: LazyLock<Budget> =
    LazyLock::new(|| Budget::new(RESPONSE_BUDGET_KIB.get(), CONCURRENT_READS_MAX));
/// Budget of the port for clients. Clients that fetch their responses slowly delay only other clients.
static CLIENT_BUDGET: LazyLock<Budget> =
    LazyLock::new(|| Budget::new(CLIENT_RESPONSE_BUDGET_KIB.get(), CLIENT_READS_MAX));

/// Permits of the users who have responses in the budget of clients, or wait for it.
static USER_PERMITS: parking_lot::Mutex<BTreeMap<Box<str>, Weak<Semaphore>>> = parking_lot::Mutex::new(BTreeMap::new());

tokio::task_local! {
    /// Reservation of the request that this task handles.
    static RESERVATION: RefCell<Reservation>;
}

/// Memory that one response has taken from the budget.
struct Reservation {
    budget: &'static Budget,
    /// Reserved, but not used yet.
    unused_kib: u32,
    acquired: Option<SemaphorePermit<'static>>,
    overdraft: Option<SemaphorePermit<'static>>,
    /// Makes the reads of one response wait for memory one after the other. The first read may get enough memory for
    /// all of them.
    wait_lock: Option<Arc<Mutex<()>>>,
    yieldable_permit: Weak<YieldablePermit>,
    /// See [`response_bytes_max`].
    response_bytes_max: usize,
    /// See [`mark_truncated`].
    is_truncated: bool,
    /// User on the port for clients. The response needs one of this user's permits before it takes from the budget.
    user: Option<Box<str>>,
    user_permit: Option<OwnedSemaphorePermit>,
}

/// A permit that a response gives back while it waits for memory, so that smaller responses can go on.
#[derive(Debug)]
pub struct YieldablePermit(parking_lot::Mutex<Option<AdaptivePermit>>);

impl YieldablePermit {
    /// Wraps a permit, and attaches it to the response that this task builds.
    pub fn new(permit: AdaptivePermit) -> Arc<Self> {
        let yieldable = Arc::new(Self(parking_lot::Mutex::new(Some(permit))));
        // Outside of a request nothing waits for memory.
        RESERVATION.try_with(|reservation| reservation.borrow_mut().yieldable_permit = Arc::downgrade(&yieldable)).ok();
        yieldable
    }

    /// Releases the permit. Returns its semaphore, so that a permit can be acquired again.
    fn release(&self) -> Option<AdaptiveSemaphore> {
        self.0.lock().take().map(|permit| permit.semaphore().clone())
    }

    async fn reacquire(&self, semaphore: AdaptiveSemaphore) {
        let permit = semaphore.acquire().await;
        *self.0.lock() = Some(permit);
    }
}

impl Budget {
    fn new(kib_max: usize, reads_max: usize) -> Self {
        Self {
            kib_permits: Semaphore::const_new(kib_max),
            kib_max: u32::try_from(kib_max).unwrap_or(u32::MAX),
            overdraft: Semaphore::const_new(1),
            read_permits: Semaphore::const_new(reads_max),
        }
    }

    async fn scope<F: Future>(&'static self, work: F) -> F::Output {
        let reservation = Reservation {
            budget: self,
            unused_kib: UNBUDGETED_RESPONSE_KIB,
            acquired: None,
            overdraft: None,
            wait_lock: None,
            yieldable_permit: Weak::new(),
            response_bytes_max: backend_bytes_max(),
            is_truncated: false,
            user: None,
            user_permit: None,
        };
        RESERVATION.scope(RefCell::new(reservation), work).await
    }
}

impl Reservation {
    /// Takes memory for a reply. `Err`: the number of KiB that are missing now.
    fn try_reserve(&mut self, bytes: usize) -> Result<(), u32> {
        let kib = to_kib(bytes.saturating_mul(RESPONSE_MEMORY_FACTOR));
        let missing_kib = kib.saturating_sub(self.unused_kib);
        if missing_kib > 0
            && let Some(permits) = self.needed_user_semaphore()
        {
            self.user_permit = Some(permits.try_acquire_owned().map_err(|_| missing_kib)?);
        }
        if missing_kib > 0 && self.overdraft.is_none() {
            let extra = self.budget.kib_permits.try_acquire_many(missing_kib).map_err(|_| missing_kib)?;
            self.add(extra);
        }
        self.unused_kib = self.unused_kib.saturating_sub(kib);
        Ok(())
    }

    /// Returns the user's permits if the response needs one and has none.
    fn needed_user_semaphore(&self) -> Option<Arc<Semaphore>> {
        if self.user_permit.is_some() {
            return None;
        }
        let uid = self.user.as_ref()?;
        let mut users = USER_PERMITS.lock();
        Some(users.get(uid).and_then(Weak::upgrade).unwrap_or_else(|| {
            users.retain(|_, permits| permits.strong_count() > 0);
            let permits = Arc::new(Semaphore::new(USER_LARGE_RESPONSES_MAX));
            users.insert(uid.clone(), Arc::downgrade(&permits));
            permits
        }))
    }

    fn add(&mut self, extra: SemaphorePermit<'static>) {
        self.unused_kib = self.unused_kib.saturating_add(permit_kib(&extra));
        match &mut self.acquired {
            Some(acquired) => acquired.merge(extra),
            None => self.acquired = Some(extra),
        }
    }

    /// Keeps the memory that the finished response needs until it is sent, and returns the rest to the budget.
    fn shrink_to(&mut self, bytes: usize) -> (Option<SemaphorePermit<'static>>, Option<SemaphorePermit<'static>>) {
        let kib_held = |acquired: &Option<SemaphorePermit<'_>>| acquired.as_ref().map_or(0, permit_kib);
        let missing_kib = to_kib(bytes).saturating_sub(kib_held(&self.acquired));
        if missing_kib > 0
            && let Ok(extra) = self.budget.kib_permits.try_acquire_many(missing_kib)
        {
            self.add(extra);
        }
        let mut retained = self.acquired.take();
        let Some(excess_kib) = kib_held(&retained).checked_sub(to_kib(bytes)) else {
            return (retained, self.overdraft.take());
        };
        drop(retained.as_mut().and_then(|retained| retained.split(excess_kib as usize)));
        (retained, None)
    }
}

fn to_kib(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(1024)).unwrap_or(u32::MAX)
}

fn permit_kib(permit: &SemaphorePermit<'_>) -> u32 {
    u32::try_from(permit.num_permits()).unwrap_or(u32::MAX)
}

/// Handles a request. Data that it reads with [`read`] counts towards the budget.
pub async fn scope<F: Future>(work: F) -> F::Output {
    BACKEND_BUDGET.scope(work).await
}

/// Maximum size of the messages in the response that this task builds: [`SYNC_BYTES_MAX`], or less [for a
/// client](use_client_budget).
pub fn response_bytes_max() -> usize {
    RESERVATION.try_with(|reservation| reservation.borrow().response_bytes_max).unwrap_or_else(|_| backend_bytes_max())
}

fn backend_bytes_max() -> usize {
    let is_small_node = wk_os::memory::node_bytes().is_some_and(|bytes| bytes < FULL_SYNC_NODE_BYTES_MIN);
    if is_small_node { SMALL_NODE_SYNC_BYTES_MAX } else { SYNC_BYTES_MAX }
}

/// Records that a limit of the server has cut the response that this task builds. A header tells the caller, because
/// many bodies are arrays, which have no place for a flag.
pub fn mark_truncated() {
    // Outside of a request there is no response.
    RESERVATION.try_with(|reservation| reservation.borrow_mut().is_truncated = true).ok();
}

pub(crate) fn is_truncated() -> bool {
    RESERVATION.try_with(|reservation| reservation.borrow().is_truncated).unwrap_or(false)
}

/// Marks this task's request as one of `uid` on the port for clients. Call it before the first read. The response then
/// has a lower size limit, and uses the budget of clients.
pub fn use_client_budget(uid: &str) {
    // Outside of a request there is no response.
    RESERVATION
        .try_with(|reservation| {
            let mut reservation = reservation.borrow_mut();
            (reservation.budget, reservation.response_bytes_max, reservation.user) =
                (&*CLIENT_BUDGET, CLIENT_SYNC_BYTES_MAX, Some(uid.into()));
        })
        .ok();
}

/// Whether this task handles a request on the port for clients.
pub fn is_client_request() -> bool {
    RESERVATION.try_with(|reservation| std::ptr::eq(reservation.borrow().budget, &*CLIENT_BUDGET)).unwrap_or(false)
}

/// Reads a part of a response, and counts its `size` in the budget. If the budget is used up, waits for memory and
/// reads again. Outside of a request, no budget applies.
///
/// # Errors
/// Errors of `read`.
///
/// # Cancel safety
/// Cancelling gives up the response.
pub async fn read<T, E, F>(read: impl Fn() -> F + Send + Sync, size: impl Fn(&T) -> usize + Send + Sync) -> Result<T, E>
where
    F: Future<Output = Result<T, E>> + Send,
    T: Send,
{
    let Ok(budget) = RESERVATION.try_with(|reservation| reservation.borrow().budget) else { return read().await };
    loop {
        let read_permit = budget.read_permits.acquire().await;
        let reply = read().await?;
        if size(&reply) > INLINE_READ_BYTES_MAX {
            move_to_pool().await;
        }
        let Err(missing_kib) = RESERVATION.with(|reservation| reservation.borrow_mut().try_reserve(size(&reply)))
        else {
            return Ok(reply);
        };
        drop((reply, read_permit));
        let wait_lock =
            RESERVATION.with(|reservation| Arc::clone(reservation.borrow_mut().wait_lock.get_or_insert_default()));
        let _guard = wait_lock.lock().await;
        if RESERVATION.with(|reservation| reservation.borrow().overdraft.is_some()) {
            continue;
        }
        let yieldable = RESERVATION.with(|reservation| reservation.borrow().yieldable_permit.upgrade());
        let released = yieldable.and_then(|yieldable| Some((yieldable.release()?, yieldable)));
        // The semaphores are never closed.
        if let Some(permits) = RESERVATION.with(|reservation| reservation.borrow().needed_user_semaphore()) {
            let permit = permits.acquire_owned().await.ok();
            RESERVATION.with(|reservation| reservation.borrow_mut().user_permit = permit);
        }
        // Cancel-safe: the branch that is not chosen gives up its place in the queue.
        tokio::select! {
            biased;
            Ok(extra) = budget.kib_permits.acquire_many(missing_kib.min(budget.kib_max)) =>
                RESERVATION.with(|reservation| reservation.borrow_mut().add(extra)),
            Ok(overdraft) = budget.overdraft.acquire() =>
                RESERVATION.with(|reservation| reservation.borrow_mut().overdraft = Some(overdraft)),
            else => {}
        }
        if let Some((semaphore, yieldable)) = released {
            yieldable.reacquire(semaphore).await;
        }
    }
}

/// Bytes of a finished response. They hold their part of the budget until they are sent.
pub fn into_body(mut body: Vec<u8>) -> Bytes {
    if to_kib(body.len()) <= UNBUDGETED_RESPONSE_KIB {
        return body.into();
    }
    let Ok((acquired, overdraft)) = RESERVATION.try_with(|reservation| reservation.borrow_mut().shrink_to(body.len()))
    else {
        return body.into();
    };
    body.shrink_to_fit();
    Bytes::from_owner(BudgetedBody {
        body,
        _permits: (acquired, overdraft),
        _user_permit: RESERVATION.with(|reservation| reservation.borrow_mut().user_permit.take()),
    })
}

struct BudgetedBody {
    body: Vec<u8>,
    _permits: (Option<SemaphorePermit<'static>>, Option<SemaphorePermit<'static>>),
    _user_permit: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for BudgetedBody {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::task::{JoinSet, yield_now};

    use super::*;
    use crate::infra::thread_pool::ThreadPool;

    /// Bytes that are counted until they are dropped.
    struct TrackedBytes(Arc<AtomicUsize>, usize);

    impl TrackedBytes {
        fn new(live_bytes: &Arc<AtomicUsize>, bytes: usize) -> Self {
            live_bytes.fetch_add(bytes, Ordering::Relaxed);
            Self(Arc::clone(live_bytes), bytes)
        }
    }

    impl Drop for TrackedBytes {
        fn drop(&mut self) {
            self.0.fetch_sub(self.1, Ordering::Relaxed);
        }
    }

    /// Each response alone is larger than the budget. All of them must finish. Their total memory must stay below the
    /// sum of the budget, one whole response, and the replies that are not yet counted.
    #[tokio::test]
    async fn large_responses_stay_within_budget_and_all_finish() {
        const PART: usize = 1 << 20;
        let budget: &'static Budget = Box::leak(Box::new(Budget::new(16 << 10, CONCURRENT_READS_MAX)));
        let live_bytes = Arc::new(AtomicUsize::new(0));
        let peak_bytes = Arc::new(AtomicUsize::new(0));
        let mut tasks = JoinSet::new();
        for _ in 0..200 {
            let live_bytes = Arc::clone(&live_bytes);
            let peak_bytes = Arc::clone(&peak_bytes);
            tasks.spawn(budget.scope(async move {
                let mut parts = Vec::new();
                for _ in 0..20 {
                    let part = || async {
                        yield_now().await;
                        Ok::<_, Infallible>(TrackedBytes::new(&live_bytes, PART))
                    };
                    parts.push(read(part, |part: &TrackedBytes| part.1).await.unwrap());
                    peak_bytes.fetch_max(live_bytes.load(Ordering::Relaxed), Ordering::Relaxed);
                }
            }));
        }
        tasks.join_all().await;
        let bound = (16 << 20) / RESPONSE_MEMORY_FACTOR + 20 * PART + CONCURRENT_READS_MAX * PART;
        assert!(peak_bytes.load(Ordering::Relaxed) <= bound, "{peak_bytes:?}");
        assert_eq!(budget.kib_permits.available_permits(), 16 << 10);
    }

    #[tokio::test]
    async fn large_response_is_built_on_a_pool_thread() {
        let thread_pool = ThreadPool::start(1).unwrap();
        let caller_thread = std::thread::current().id();
        let build = |bytes: usize| async move {
            read(|| async { Ok::<_, Infallible>(()) }, move |_: &()| bytes).await.unwrap();
            std::thread::current().id()
        };
        assert_eq!(thread_pool.run_inline_first(scope(build(INLINE_READ_BYTES_MAX))).await.unwrap(), caller_thread);
        assert_ne!(thread_pool.run_inline_first(scope(build(INLINE_READ_BYTES_MAX + 1))).await.unwrap(), caller_thread);
    }

    #[tokio::test]
    async fn response_waiting_for_memory_releases_its_permit() {
        let budget: &'static Budget = Box::leak(Box::new(Budget::new(1 << 10, CONCURRENT_READS_MAX)));
        let semaphore = AdaptiveSemaphore::new(1);
        let acquired =
            (budget.kib_permits.acquire_many(budget.kib_max).await.unwrap(), budget.overdraft.acquire().await.unwrap());
        let permit = semaphore.acquire().await;
        let large = tokio::spawn(budget.scope(async move {
            let _permit = YieldablePermit::new(permit);
            read(|| async { Ok::<_, Infallible>(()) }, |_: &()| 1 << 20).await
        }));
        drop(semaphore.acquire().await);
        assert!(!large.is_finished());
        drop(acquired);
        large.await.unwrap().unwrap();
        assert!(semaphore.try_acquire().is_some());
    }

    #[tokio::test]
    async fn client_responses_use_the_client_budget() {
        let free = || CLIENT_BUDGET.kib_permits.available_permits();
        let initial = free();
        let body = scope(async {
            use_client_budget("ann");
            assert_eq!(response_bytes_max(), CLIENT_SYNC_BYTES_MAX);
            read(|| async { Ok::<_, Infallible>(()) }, |_: &()| 2 << 20).await.unwrap();
            into_body(vec![0; 2 << 20])
        });
        let body = body.await;
        assert_eq!(free(), initial - (2 << 10), "it is not sent yet");
        drop(body);
        assert_eq!(free(), initial);
    }

    #[tokio::test]
    async fn finished_response_holds_memory_until_dropped() {
        let budget: &'static Budget = Box::leak(Box::new(Budget::new(16 << 10, CONCURRENT_READS_MAX)));
        let build = |kib: usize| async move {
            read(|| async { Ok::<_, Infallible>(()) }, |_: &()| kib << 10).await.unwrap();
            into_body(vec![0; kib << 10])
        };
        let small = budget.scope(build(10)).await;
        assert_eq!(budget.kib_permits.available_permits(), 16 << 10, "a small response needs no permits");
        let large = budget.scope(build(2 << 10)).await;
        assert_eq!(budget.kib_permits.available_permits(), 14 << 10);
        let overdraft = budget.scope(build(15 << 10)).await;
        assert_eq!(budget.overdraft.available_permits(), 0);
        drop((small, large, overdraft));
        assert_eq!((budget.kib_permits.available_permits(), budget.overdraft.available_permits()), (16 << 10, 1));
    }
}
