//! Measures what the events of an endpoint wait for, so that the status can name the cause of a lag. No I/O, no clocks.

use std::time::Duration;

use tokio::time::Instant;
use wk_os::clock::millis;
use wk_proto::{Reason, reasons};

/// Time constant of the moving averages.
const DECAY: Duration = Duration::from_secs(3);
/// A cause is named only if events have waited for at least this share of the recent time.
const WAITING_SHARE_MIN: f64 = 0.8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Bottleneck {
    /// All allowed requests are in flight.
    Concurrency,
    /// The request with earlier events of the same channel, user or shard is in flight.
    Order,
    /// A read from the cluster is in flight, or has failed.
    Storage,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct LagMeter {
    current: Option<Bottleneck>,
    /// Share of the time until `updated_at` for each bottleneck.
    shares: [(Bottleneck, f64); 3],
    updated_at: Instant,
    /// Moving average of the duration of requests.
    request_time: Duration,
    /// Time of the last response, or at which the current bottleneck began.
    last_progress_at: Instant,
}

impl LagMeter {
    pub(super) fn new(now: Instant) -> Self {
        let shares = [Bottleneck::Concurrency, Bottleneck::Order, Bottleneck::Storage].map(|cause| (cause, 0.0));
        Self { current: None, shares, updated_at: now, request_time: Duration::ZERO, last_progress_at: now }
    }

    /// Records what events wait for from now on. `None`: none waits.
    pub(super) fn set(&mut self, bottleneck: Option<Bottleneck>, now: Instant) {
        let decay = (-(now - self.updated_at).div_duration_f64(DECAY)).exp();
        for (cause, share) in &mut self.shares {
            *share = *share * decay + if self.current == Some(*cause) { 1.0 - decay } else { 0.0 };
        }
        self.updated_at = now;
        if std::mem::replace(&mut self.current, bottleneck) != bottleneck {
            self.last_progress_at = now;
        }
    }

    pub(super) fn on_response(&mut self, elapsed: Duration, now: Instant) {
        self.request_time = if self.request_time.is_zero() { elapsed } else { (self.request_time + elapsed) / 2 };
        self.last_progress_at = now;
    }

    /// Describes the main bottleneck. `None`: events have not waited all the time.
    pub(super) fn cause(mut self, concurrency: usize, now: Instant) -> Option<Reason> {
        self.set(self.current, now);
        let (main, _) = self.shares.into_iter().max_by(|(_, left), (_, right)| left.total_cmp(right))?;
        // A request that hangs has no duration yet.
        let request_ms = millis(self.request_time.max(now - self.last_progress_at));
        let waiting_share: f64 = self.shares.iter().map(|(_, share)| share).sum();
        if waiting_share < WAITING_SHARE_MIN {
            return None;
        }
        Some(match main {
            Bottleneck::Concurrency => reasons::lag_concurrency(concurrency as u64, request_ms),
            Bottleneck::Order => reasons::lag_order(request_ms),
            Bottleneck::Storage => reasons::lag_storage(),
        })
    }
}
