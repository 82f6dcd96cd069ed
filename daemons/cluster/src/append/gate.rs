//! Decides whether writes are accepted. A background task updates the decision once a second, and every write checks it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;
use wk_proto::cluster::v1::Code;

use crate::error::Refusal;
use crate::limits::STORES_AGAIN_AFTER;

/// Stores whether writes are accepted and, if not, the refusal to return. Cheap to check.
#[derive(Debug)]
pub struct Gate {
    refusal: watch::Sender<Option<Refusal>>,
    disk_short: AtomicBool,
    log_slow: AtomicBool,
    clocks_differ: AtomicBool,
    outage: Mutex<Outage>,
}

/// Tracks whether this node has been unable to store, in which case another node should become the serving node.
#[derive(Debug, Default)]
struct Outage {
    /// Start of the current period in which nothing could be stored.
    since: Option<Instant>,
    /// Last reason why nothing could be stored, with the time when it last applied.
    last: Option<(String, Instant)>,
}

impl Outage {
    /// Records whether this node can store. `why`: the reason why it cannot, and how long this must last before it counts.
    fn look(&mut self, now: Instant, why: Option<(String, Duration)>) {
        let Some((why, patience)) = why else {
            self.since = None;
            // Keep the reason for a while, because a nearly full disk will probably fill up again soon.
            self.last.take_if(|(_, last)| now.duration_since(*last) >= STORES_AGAIN_AFTER);
            return;
        };
        let since = *self.since.get_or_insert(now);
        if self.last.is_some() || now.duration_since(since) >= patience {
            self.last = Some((why, now));
        }
    }
}

impl Default for Gate {
    fn default() -> Self {
        Self {
            refusal: watch::channel(None).0,
            disk_short: AtomicBool::new(false),
            log_slow: AtomicBool::new(false),
            clocks_differ: AtomicBool::new(false),
            outage: Mutex::default(),
        }
    }
}

impl Gate {
    /// Checks whether a write is accepted.
    ///
    /// # Errors
    /// The current refusal.
    pub fn check(&self) -> Result<(), Refusal> {
        self.refusal.borrow().clone().map_or(Ok(()), Err)
    }

    /// Sets the refusal that writers get. `None`: writes are accepted. Returns whether the kind of refusal has changed.
    pub fn set(&self, refusal: Option<Refusal>) -> bool {
        let code = |refusal: &Option<Refusal>| refusal.as_ref().map(|refusal| refusal.code);
        let before = code(&self.refusal.borrow());
        let changed = before != code(&refusal);
        if changed || refusal.is_some() {
            self.refusal.send_replace(refusal);
        }
        changed
    }

    /// Whether writes are refused because a disk is full.
    pub fn disk_full(&self) -> bool {
        self.refusal.borrow().as_ref().is_some_and(|refusal| refusal.code == Code::DiskFull)
    }

    /// Whether a disk is nearly full: less than twice the reserve is free.
    pub fn disk_is_short(&self) -> bool {
        self.disk_short.load(Ordering::Relaxed)
    }

    /// Sets whether a disk is nearly full. Returns whether this has changed.
    pub fn set_disk_short(&self, short: bool) -> bool {
        self.disk_short.swap(short, Ordering::Relaxed) != short
    }

    /// Whether the disk of the log hangs or is too slow. Then the local gateway may get no message ids.
    pub fn log_is_slow(&self) -> bool {
        self.log_slow.load(Ordering::Relaxed)
    }

    /// Sets whether the disk of the log is too slow. Returns whether this has changed.
    pub fn set_log_slow(&self, slow: bool) -> bool {
        self.log_slow.swap(slow, Ordering::Relaxed) != slow
    }

    /// Whether the clocks of the nodes differ so much that nothing may be removed because of its age.
    pub fn clocks_differ(&self) -> bool {
        self.clocks_differ.load(Ordering::Relaxed)
    }

    pub fn set_clocks_differ(&self, differ: bool) {
        self.clocks_differ.store(differ, Ordering::Relaxed);
    }

    /// Sets the reason why this node cannot store, and how long this may last before another node should serve.
    pub fn set_outage(&self, why: Option<(String, Duration)>) {
        self.outage.lock().look(Instant::now(), why);
    }

    /// Whether another node should serve now, because this one cannot store.
    #[must_use]
    pub fn is_out(&self) -> bool {
        let outage = self.outage.lock();
        outage.since.is_some() && outage.last.is_some()
    }

    /// Reason why this node cannot store, or recently could not. While there is a reason, the node should not be chosen to serve.
    #[must_use]
    pub fn cannot_store(&self) -> Option<String> {
        self.outage.lock().last.as_ref().map(|(why, _)| why.clone())
    }

    /// Returns a receiver that is notified when the refusal changes.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Option<Refusal>> {
        self.refusal.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writers_hear_why_until_it_is_over() {
        let gate = Gate::default();
        assert_eq!(gate.check(), Ok(()));
        assert!(gate.set(Some(Refusal::disk_full("full"))) && gate.disk_full());
        assert!(!gate.set(Some(Refusal::disk_full("fuller"))));
        assert_eq!(gate.check(), Err(Refusal::disk_full("fuller")));
        assert!(gate.set(Some(Refusal::overloaded("behind"))) && !gate.disk_full());
        assert!(gate.set(None) && !gate.set(None));
        assert!(gate.set_disk_short(true) && !gate.set_disk_short(true) && gate.disk_is_short());
        assert_eq!(gate.check(), Ok(()));
    }

    #[test]
    fn a_node_is_to_serve_again_when_it_has_stored_for_a_while() {
        let (mut outage, began) = (Outage::default(), Instant::now());
        let mut look = |at_s: u64, why: Option<(&str, u64)>| {
            outage.look(began + Duration::from_secs(at_s), why.map(|(why, patience_s)| (why.to_owned(), Duration::from_secs(patience_s))));
            outage.last.as_ref().map(|(why, _)| why.clone())
        };
        assert_eq!([look(0, Some(("behind", 5))), look(4, Some(("behind", 5))), look(5, None)], [None, None, None]);
        assert_eq!([look(6, Some(("behind", 5))), look(11, Some(("behind", 5)))], [None, Some("behind".into())]);
        assert_eq!(look(12, Some(("full", 0))).as_deref(), Some("full"));
        let soon = STORES_AGAIN_AFTER.as_secs() - 1;
        assert!(look(12 + soon, None).is_some() && look(13 + soon, Some(("full", 0))).is_some() && look(13 + 2 * soon, None).is_some());
        assert_eq!(look(14 + 2 * soon, None), None);
        assert_eq!(look(100, Some(("full", 0))).as_deref(), Some("full"), "a full disk counts at once");
    }
}
