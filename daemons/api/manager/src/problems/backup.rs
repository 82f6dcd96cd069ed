//! Age of the last backup, and whether that needs an operator. Does no I/O.

use super::issues::Issue;
use super::state_cache::HealthSample;
use crate::lang::{Lang, texts};
use crate::names::path;
use crate::problems::key::ProblemKey;

/// A backup older than this is reported. The value allows for one missed daily backup. Unit: ms.
const BACKUP_AGE_MS_MAX: u64 = 2 * 86_400_000;

texts! {
    no_backup = "There is no backup yet", "尚无备份";
    last_backup_age(time) = "The last backup was made {time} ago", "上次备份于 {time}前";
    backup_text = "If the disk fails, everything that is not in a backup is lost.", "磁盘损坏会丢失未备份的一切。";
    see_backup = "Create a backup", "如何备份";
}

/// Returns an issue for the operator if the last backup is old, or if a production node has no backup. Test nodes do
/// not need one.
pub(crate) fn backup_issue(t: Lang, sample: &HealthSample) -> Option<Issue> {
    if !sample.has_had_clients {
        return None;
    }
    let backup_ms = sample.backup_ms?;
    let age_ms = u64::try_from(sample.now_ms).unwrap_or(0).saturating_sub(backup_ms);
    let is_overdue = if backup_ms == 0 { sample.is_production } else { age_ms > BACKUP_AGE_MS_MAX };
    if !is_overdue {
        return None;
    }
    Some(Issue {
        key: ProblemKey::Backup,
        node: 0,
        is_urgent: false,
        title: describe_last_backup(t, backup_ms, sample.now_ms),
        text: t.backup_text().into(),
        href: path(&["cluster"]),
        link_text: t.see_backup(),
    })
}

/// Returns the line about the last backup for the bottom of the page. `None` if its time is unknown, or if
/// [`backup_issue`] already reports it.
pub(crate) fn backup_note(t: Lang, sample: &HealthSample) -> Option<String> {
    if backup_issue(t, sample).is_some() {
        return None;
    }
    Some(describe_last_backup(t, sample.backup_ms?, sample.now_ms))
}

/// Describes the age of the last backup. `backup_ms`: its time; 0: there is none. Unit: ms since 1970.
pub(crate) fn describe_last_backup(t: Lang, backup_ms: u64, now_ms: i64) -> String {
    let age_ms = u64::try_from(now_ms).unwrap_or(0).saturating_sub(backup_ms);
    if backup_ms == 0 { t.no_backup().into() } else { t.last_backup_age(t.duration(age_ms)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: i64 = 86_400_000;

    #[test]
    fn missing_or_old_backup_is_an_issue() {
        let describe = |backup_day: Option<i64>, is_production| {
            let backup_ms = backup_day.map(|day| (day * DAY_MS).unsigned_abs());
            let sample = HealthSample {
                now_ms: 10 * DAY_MS,
                has_had_clients: true,
                backup_ms,
                is_production,
                ..HealthSample::default()
            };
            (backup_issue(Lang::English, &sample).map(|issue| issue.title), backup_note(Lang::English, &sample))
        };
        let none = "There is no backup yet".to_owned();
        let old = "The last backup was made 3 d ago".to_owned();
        assert_eq!(describe(Some(0), true), (Some(none.clone()), None));
        assert_eq!(describe(Some(7), false), (Some(old), None));
        assert_eq!(describe(Some(0), false), (None, Some(none)), "on a test node this is only a note");
        assert!(describe(Some(9), true).1.is_some_and(|note| note.contains("24 h")));
        assert_eq!(describe(None, true), (None, None), "the cluster daemon does not answer");
    }
}
