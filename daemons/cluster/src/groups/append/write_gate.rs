//! Decides whether writes are accepted. A background task updates the decision once a second, and every write checks
//! it. The gate also has flags for a nearly full disk and a slow log.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;
use wk_cluster_control::limits::OUTAGE_RECOVERY_DELAY;
use wk_cluster_state::error::RequestRefusal;
use wk_os::clock::millis;
use wk_proto::Reason;
use wk_proto::cluster::v1::Code;

/// Stores whether writes are accepted and, if not, the refusal to return. Its flags tell whether a disk is nearly full,
/// or the log is slow. Cheap to check.
#[derive(Debug)]
pub struct WriteGate {
    refusal: watch::Sender<Option<RequestRefusal>>,
    account_refusal: Mutex<Option<RequestRefusal>>,
    disk_low: AtomicBool,
    spare_bytes: AtomicU64,
    log_slow: AtomicBool,
    sync_ms: AtomicU64,
    outage: Mutex<Outage>,
}

/// Tracks whether this node has been unable to store, in which case another node should become the serving node.
#[derive(Debug, Default)]
struct Outage {
    /// Start of the current period in which nothing could be stored.
    since: Option<Instant>,
    /// Last reason why nothing could be stored, with the time when it last applied.
    last_reason: Option<(Reason, Instant)>,
}

impl Outage {
    /// Records whether this node can store. `failure`: the reason why it cannot, and how long this must last before it
    /// counts.
    fn update(&mut self, now: Instant, failure: Option<(Reason, Duration)>) {
        let Some((failure, grace)) = failure else {
            self.since = None;
            // Keep the reason for a while, because a nearly full disk will probably fill up again soon.
            self.last_reason.take_if(|(_, last_seen)| now.duration_since(*last_seen) >= OUTAGE_RECOVERY_DELAY);
            return;
        };
        let since = *self.since.get_or_insert(now);
        if self.last_reason.is_some() || now.duration_since(since) >= grace {
            self.last_reason = Some((failure, now));
        }
    }
}

impl Default for WriteGate {
    fn default() -> Self {
        Self {
            refusal: watch::channel(None).0,
            account_refusal: Mutex::default(),
            disk_low: AtomicBool::new(false),
            spare_bytes: AtomicU64::new(0),
            log_slow: AtomicBool::new(false),
            sync_ms: AtomicU64::new(0),
            outage: Mutex::default(),
        }
    }
}

impl WriteGate {
    /// Checks whether a write is accepted.
    ///
    /// # Errors
    /// The current refusal.
    pub fn check(&self) -> Result<(), RequestRefusal> {
        self.refusal.borrow().clone().map_or(Ok(()), Err)
    }

    /// Sets the refusal that writers get. `None`: writes are accepted. Returns whether the kind of refusal has changed.
    pub fn set_refusal(&self, refusal: Option<RequestRefusal>) -> bool {
        let previous = self.refusal.borrow().as_ref().map(|refusal| refusal.code);
        let changed = previous != refusal.as_ref().map(|refusal| refusal.code);
        if changed || refusal.is_some() {
            self.refusal.send_replace(refusal);
        }
        changed
    }

    /// Whether writes are refused because a disk is full.
    pub fn is_disk_full(&self) -> bool {
        self.refusal.borrow().as_ref().is_some_and(|refusal| refusal.code == Code::DiskFull)
    }

    /// Checks whether a write is accepted that may use a part of the disk reserve.
    ///
    /// # Errors
    /// The current refusal of such writes.
    pub fn check_account_write(&self) -> Result<(), RequestRefusal> {
        self.account_refusal.lock().clone().map_or(Ok(()), Err)
    }

    pub fn set_account_refusal(&self, refusal: Option<RequestRefusal>) {
        *self.account_refusal.lock() = refusal;
    }

    /// Whether even account writes are refused because a disk is full.
    pub fn is_reserve_used_up(&self) -> bool {
        self.account_refusal.lock().as_ref().is_some_and(|refusal| refusal.code == Code::DiskFull)
    }

    /// Whether a disk is nearly full: less than twice the reserve is free.
    pub fn is_disk_low(&self) -> bool {
        self.disk_low.load(Ordering::Relaxed)
    }

    /// Sets whether a disk is nearly full. Returns whether this has changed.
    pub fn set_disk_low(&self, low: bool) -> bool {
        self.disk_low.swap(low, Ordering::Relaxed) != low
    }

    /// Space that can be used before the disk of the state is nearly full.
    pub fn spare_bytes(&self) -> u64 {
        self.spare_bytes.load(Ordering::Relaxed)
    }

    pub fn set_spare_bytes(&self, bytes: u64) {
        self.spare_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Whether the disk of the log hangs or is too slow. Then the local gateway may get no message ids.
    pub fn is_log_slow(&self) -> bool {
        self.log_slow.load(Ordering::Relaxed)
    }

    /// Sets whether the disk of the log is too slow. Returns whether this has changed.
    pub fn set_log_slow(&self, slow: bool) -> bool {
        self.log_slow.swap(slow, Ordering::Relaxed) != slow
    }

    /// Duration of the fastest recent sync of the log. Zero: it is not known yet.
    pub fn sync_time(&self) -> Duration {
        Duration::from_millis(self.sync_ms.load(Ordering::Relaxed))
    }

    pub fn set_sync_time(&self, time: Duration) {
        self.sync_ms.store(millis(time), Ordering::Relaxed);
    }

    /// Sets the reason why this node cannot store, and how long this may last before another node should serve.
    pub fn set_outage(&self, failure: Option<(Reason, Duration)>) {
        self.outage.lock().update(Instant::now(), failure);
    }

    /// Whether another node should serve now, because this one cannot store.
    #[must_use]
    pub fn should_fail_over(&self) -> bool {
        let outage = self.outage.lock();
        outage.since.is_some() && outage.last_reason.is_some()
    }

    /// Reason why this node cannot store, or recently could not. While there is a reason, the node should not be chosen
    /// to serve.
    #[must_use]
    pub fn outage_reason(&self) -> Option<Reason> {
        self.outage.lock().last_reason.as_ref().map(|(reason, _)| reason.clone())
    }

    /// Returns a receiver that is notified when the refusal changes.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Option<RequestRefusal>> {
        self.refusal.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_returns_the_refusal_until_it_is_cleared() {
        let gate = WriteGate::default();
        assert_eq!(gate.check(), Ok(()));
        assert!(gate.set_refusal(Some(RequestRefusal::disk_full("full"))));
        assert!(gate.is_disk_full());
        assert!(!gate.set_refusal(Some(RequestRefusal::disk_full("fuller"))));
        assert_eq!(gate.check(), Err(RequestRefusal::disk_full("fuller")));
        assert!(gate.set_refusal(Some(RequestRefusal::overloaded("behind"))));
        assert!(!gate.is_disk_full());
        assert!(gate.set_refusal(None));
        assert!(!gate.set_refusal(None));
        assert!(gate.set_disk_low(true));
        assert!(!gate.set_disk_low(true));
        assert!(gate.is_disk_low());
        assert_eq!(gate.check(), Ok(()));
    }

    #[test]
    fn outage_starts_after_grace_and_clears_after_recovery() {
        let mut outage = Outage::default();
        let started = Instant::now();
        let mut update = |at_s: u64, reason: Option<(&str, u64)>| {
            outage.update(
                started + Duration::from_secs(at_s),
                reason.map(|(reason, grace_s)| (reason.into(), Duration::from_secs(grace_s))),
            );
            outage.last_reason.as_ref().map(|(reason, _)| reason.to_string())
        };
        assert_eq!(
            [update(0, Some(("behind", 5))), update(4, Some(("behind", 5))), update(5, None)],
            [None, None, None]
        );
        assert_eq!([update(6, Some(("behind", 5))), update(11, Some(("behind", 5)))], [None, Some("behind".into())]);
        assert_eq!(update(12, Some(("full", 0))).as_deref(), Some("full"));
        let almost_recovered_s = OUTAGE_RECOVERY_DELAY.as_secs() - 1;
        assert!(update(12 + almost_recovered_s, None).is_some());
        assert!(update(13 + almost_recovered_s, Some(("full", 0))).is_some());
        assert!(update(13 + 2 * almost_recovered_s, None).is_some());
        assert_eq!(update(14 + 2 * almost_recovered_s, None), None);
        assert_eq!(update(100, Some(("full", 0))).as_deref(), Some("full"), "a full disk is reported at once");
    }
}
