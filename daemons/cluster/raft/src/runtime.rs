//! openraft's tokio runtime, changed so that the timers of all groups fire together.
//!
//! openraft gives the timer of each group a random phase. With 33 groups, an idle node would wake up 660 times a
//! second, and write each heartbeat separately. Here it wakes up 20 times, and the heartbeats share their writes.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::{AsyncRuntime, Instant as _, OptionalSend, TokioInstant, TokioRuntime};

/// Shorter sleeps stay exact. openraft uses them to batch completions of the log.
const EXACT_BELOW: Duration = Duration::from_millis(1);

/// Timers fire at multiples of [`TICK_MS`] after this time. It differs between nodes, so their elections do not begin
/// together.
static ORIGIN: LazyLock<TokioInstant> = LazyLock::new(TokioInstant::now);
/// Shortest period of the timers in this process.
static TICK_MS: AtomicU64 = AtomicU64::new(u64::MAX);

/// Call this before groups with this heartbeat interval are opened.
pub(crate) fn register_heartbeat_interval(interval_ms: u64) {
    // This is how openraft derives the period of a timer.
    TICK_MS.fetch_min((interval_ms * 13 / 64).max(1), Ordering::Relaxed);
}

fn round_up(time: Duration, tick_ms: u64) -> Duration {
    let ms = u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
    Duration::from_millis(ms.next_multiple_of(tick_ms))
}

/// Forwards everything to [`TokioRuntime`], but rounds the deadlines of timers up.
#[derive(Debug)]
pub(crate) struct AlignedRuntime(TokioRuntime);

impl AsyncRuntime for AlignedRuntime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = TokioInstant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = tokio::time::Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn sleep_until(deadline: TokioInstant) -> Self::Sleep {
        let tick_ms = TICK_MS.load(Ordering::Relaxed);
        if tick_ms == u64::MAX || deadline < TokioInstant::now() + EXACT_BELOW {
            return TokioRuntime::sleep_until(deadline);
        }
        TokioRuntime::sleep_until(*ORIGIN + round_up(deadline.saturating_duration_since(*ORIGIN), tick_ms))
    }

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: TokioInstant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadline_is_never_earlier_and_less_than_a_tick_later() {
        let rounded_ms = [0, 1, 49_999, 50_000, 50_001].map(|us| round_up(Duration::from_micros(us), 50).as_millis());
        assert_eq!(rounded_ms, [0, 50, 50, 50, 100]);
    }
}
