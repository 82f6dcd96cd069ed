//! Age of the last backup, and whether that needs an operator. Does no I/O.

use super::needs::Need;
use super::seen::Sample;
use crate::pages::cluster::last_backup;
use crate::pages::lang::{Lang, texts};
use crate::pages::path;

/// A backup older than this is reported. The value allows for one missed daily backup. Unit: ms.
const OLD_MS: u64 = 2 * 86_400_000;

texts! {
    backup_text = "If the disk fails, everything that is not in a backup is lost.", "磁盘损坏会丢失未备份的一切。";
    see_backup = "Make one", "如何备份";
}

/// Returns a task for the operator if the last backup is old, or if a production node has no backup. Test nodes do not need one.
pub(super) fn needed(t: Lang, sample: &Sample) -> Option<Need> {
    let made_ms = sample.backup_ms.filter(|_| sample.used)?;
    let age_ms = u64::try_from(sample.now_ms).unwrap_or(0).saturating_sub(made_ms);
    let is_wanted = if made_ms == 0 { sample.in_service } else { age_ms > OLD_MS };
    is_wanted.then(|| Need {
        key: "backup".into(),
        node: 0,
        now: false,
        title: last_backup(t, made_ms, sample.now_ms),
        text: t.backup_text().into(),
        href: path(&["cluster"]),
        link: t.see_backup(),
    })
}

/// Returns the line about the last backup for the bottom of the page. `None` if its time is unknown, or if [`needed`] already reports it.
pub(super) fn line(t: Lang, sample: &Sample) -> Option<String> {
    let made_ms = sample.backup_ms.filter(|_| needed(t, sample).is_none())?;
    Some(last_backup(t, made_ms, sample.now_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: i64 = 86_400_000;

    #[test]
    fn data_without_a_backup_need_one() {
        let said = |made_day: Option<i64>, in_service| {
            let backup_ms = made_day.map(|day| (day * DAY_MS).unsigned_abs());
            let sample = Sample { now_ms: 10 * DAY_MS, used: true, backup_ms, in_service, ..Sample::default() };
            (needed(Lang::English, &sample).map(|need| need.title), line(Lang::English, &sample))
        };
        let (none, old) = ("There is no backup yet".to_owned(), "The last backup was made 3 d ago".to_owned());
        assert_eq!(said(Some(0), true), (Some(none.clone()), None));
        assert_eq!(said(Some(7), false), (Some(old), None));
        assert_eq!(said(Some(0), false), (None, Some(none)), "on a test node this is only a note");
        assert!(said(Some(9), true).1.is_some_and(|line| line.contains("24 h")));
        assert_eq!(said(None, true), (None, None), "the cluster daemon is away");
    }
}
