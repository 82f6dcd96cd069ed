//! Reports to operators that replicas on this node have lost entries (`docs/cluster.md` §13).

use wk_raft::Group;

use super::restored::time;

/// How long a loss of messages is shown to operators. Unit: ms.
const LOST_SHOWN_MS: i64 = 7 * 24 * 3_600_000;

/// Number of groups that lack entries, and a text for the operator. The text is empty if nothing is missing.
pub(super) fn of(groups: &[Group], now_ms: i64) -> (u32, String) {
    let lacking = groups.iter().filter(|group| !group.is_trusted()).count();
    (u32::try_from(lacking).unwrap_or(u32::MAX), words(lacking, groups.iter().filter_map(Group::lost_ms).max(), now_ms))
}

fn words(lacking: usize, lost_ms: Option<i64>, now_ms: i64) -> String {
    let lost = lost_ms
        .filter(|at| now_ms.saturating_sub(*at) < LOST_SHOWN_MS)
        .map(|at| format!("messages were lost: at {} this node still had some that the others had lost with their disks", time(at)));
    let lacks = (lacking > 0).then(|| {
        format!("lacks a part of what it had stored, in {lacking} groups, as with an older disk: it gets that again, and does not count until then")
    });
    lost.into_iter().chain(lacks).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_is_told_for_a_week() {
        let at = 1_798_000_000_000;
        assert_eq!(words(0, None, at), "");
        assert!(words(3, None, at).contains("in 3 groups"));
        assert!(words(0, Some(at), at + LOST_SHOWN_MS - 1).starts_with("messages were lost: at 2026-12-"));
        assert_eq!(words(0, Some(at), at + LOST_SHOWN_MS), "");
        assert!(words(1, Some(at), at).contains("; lacks"));
    }
}
