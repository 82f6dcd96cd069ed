//! Reports to operators that replicas on this node have lost entries (`docs/internals/replication.md` §13).

use wk_proto::{Reason, reasons};

use super::replica_sample::ReplicaSample;
use crate::time_format::format_time;

/// How long a loss of messages is shown to operators. Unit: ms.
const LOSS_REPORT_PERIOD_MS: i64 = 7 * 24 * 3_600_000;

/// Number of groups that lack entries, and a text for the operator. The text is empty if nothing is missing.
pub(super) fn report(replicas: &[ReplicaSample], now_ms: i64) -> (u32, Reason) {
    let incomplete_groups = replicas.iter().filter(|replica| !replica.is_intact && !replica.is_stalled).count();
    (
        u32::try_from(incomplete_groups).unwrap_or(u32::MAX),
        describe(incomplete_groups, replicas.iter().filter_map(|replica| replica.diverged_at_ms).max(), now_ms),
    )
}

fn describe(incomplete_groups: usize, lost_at_ms: Option<i64>, now_ms: i64) -> Reason {
    let recent_loss_ms = lost_at_ms.filter(|at_ms| now_ms.saturating_sub(*at_ms) < LOSS_REPORT_PERIOD_MS);
    let loss = recent_loss_ms.map(|at_ms| reasons::messages_lost(format_time(at_ms)));
    if incomplete_groups == 0 {
        return loss.unwrap_or_default();
    }
    let incomplete = reasons::entries_lost(incomplete_groups);
    match loss {
        Some(loss) => reasons::both(loss, incomplete),
        None => incomplete,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_is_reported_for_one_week() {
        let at_ms = 1_798_000_000_000;
        assert_eq!(describe(0, None, at_ms), "");
        assert!(describe(3, None, at_ms).contains("in 3 groups"));
        assert!(
            describe(0, Some(at_ms), at_ms + LOSS_REPORT_PERIOD_MS - 1).starts_with("messages were lost: at 2026-12-")
        );
        assert_eq!(describe(0, Some(at_ms), at_ms + LOSS_REPORT_PERIOD_MS), "");
        assert!(describe(1, Some(at_ms), at_ms).contains("; has lost"));
    }
}
