//! Reports to operators that replicas on this node have lost entries (`docs/cluster-internals.md` §13).

use super::replica_sample::ReplicaSample;
use crate::time_format::format_time;

/// How long a loss of messages is shown to operators. Unit: ms.
const LOSS_REPORT_PERIOD_MS: i64 = 7 * 24 * 3_600_000;

/// Number of groups that lack entries, and a text for the operator. The text is empty if nothing is missing.
pub(super) fn report(replicas: &[ReplicaSample], now_ms: i64) -> (u32, String) {
    let incomplete_groups = replicas.iter().filter(|replica| !replica.is_intact && !replica.is_stalled).count();
    (
        u32::try_from(incomplete_groups).unwrap_or(u32::MAX),
        describe(incomplete_groups, replicas.iter().filter_map(|replica| replica.diverged_at_ms).max(), now_ms),
    )
}

fn describe(incomplete_groups: usize, lost_at_ms: Option<i64>, now_ms: i64) -> String {
    let loss_text = lost_at_ms.filter(|at_ms| now_ms.saturating_sub(*at_ms) < LOSS_REPORT_PERIOD_MS).map(|at_ms| {
        format!(
            "messages were lost: at {} this node still had some that the others had lost with their disks",
            format_time(at_ms)
        )
    });
    let incomplete_text = (incomplete_groups > 0).then(|| {
        format!(
            "has lost a part of its stored entries in {incomplete_groups} groups, as with an older disk: it fetches \
             them again, and does not count as a replica until then"
        )
    });
    loss_text.into_iter().chain(incomplete_text).collect::<Vec<_>>().join("; ")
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
