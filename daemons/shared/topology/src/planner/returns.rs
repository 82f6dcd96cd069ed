//! Delays the return of a node that was marked as down for being slow.
//!
//! Such a node looks healthy while it has no work, and each failed return stops the others for some seconds. So the
//! delay doubles with each repetition. A restart ends it, because the operator may have removed the cause.

use std::collections::BTreeMap;
use std::time::Duration;

use wk_os::backoff::Backoff;
use wk_types::{Incarnation, NodeId};

use super::{Cause, NodeReport};

/// Time for which a slow node stays down.
pub const RETURN_BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(1_800));
/// Time without shards for a node that has stalled. Its fault may show only while it has some.
const STALL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(60), Duration::from_secs(1_800));

#[derive(Debug, Default)]
pub(super) struct ReturnDelays(BTreeMap<NodeId, History>);

#[derive(Debug, Default)]
struct History {
    phase: Phase,
    /// Number of recent evictions for slowness.
    count: u32,
    delayed_until: Duration,
    no_shards_until: Duration,
}

/// A node that is down has the incarnation that its cluster daemon had at the eviction.
#[derive(Debug, Clone, Copy, Default)]
enum Phase {
    #[default]
    Up,
    Down(Incarnation),
    Delayed(Incarnation),
}

impl ReturnDelays {
    pub(super) fn observe(&mut self, now: Duration, node: &NodeReport, is_down: bool) {
        let history = self.0.entry(node.id).or_default();
        if !is_down {
            history.phase = Phase::Up;
            return;
        }
        if matches!(history.phase, Phase::Up) {
            history.phase = Phase::Down(node.incarnation);
        }
        // A starved node may be silent before it can report the shortage.
        let is_slow = node.cause.is_some_and(Cause::is_slowness) || node.lacks_cpu;
        if is_slow && matches!(history.phase, Phase::Down(incarnation) if incarnation == node.incarnation) {
            let is_forgotten = history.delayed_until + RETURN_BACKOFF.delay_after(u32::MAX) < now;
            history.count = if is_forgotten { 1 } else { history.count.saturating_add(1) };
            history.delayed_until = now + RETURN_BACKOFF.delay_after(history.count);
            history.phase = Phase::Delayed(node.incarnation);
            if node.cause == Some(Cause::Stalled) {
                history.no_shards_until = now + STALL_BACKOFF.delay_after(history.count);
            }
        }
    }

    pub(super) fn has_just_stalled(&self, now: Duration, node: &NodeReport) -> bool {
        node.is_stalled || self.0.get(&node.id).is_some_and(|history| now < history.no_shards_until)
    }

    pub(super) fn is_delayed(&self, now: Duration, node: &NodeReport) -> bool {
        self.0.get(&node.id).is_some_and(|history| {
            matches!(history.phase, Phase::Delayed(incarnation) if incarnation == node.incarnation)
                && now < history.delayed_until
        })
    }
}
