//! Checks the repository before a backup counts (`docs/operate/restic.md` §4). restic does not upload data again that
//! its index lists, so one lost or damaged pack spoils every later snapshot.
//!
//! Each backup reads one share of the packs. The tag of its snapshot counts the reads that have passed, and this count
//! selects the next share. So no schedule skips a share, and a damaged one is read again until it is repaired. The read
//! comes before the upload, because storage that forbids deletions cannot change a tag.
//!
//! A check normally takes no lock: it would be exclusive, and block the uploads of other nodes. Without it, a
//! concurrent prune looks like damage. So a failed check is repeated with the lock, and only that result is final.

use std::time::{Duration, Instant};

use wk_types::Exit;

use super::{STALL_TIMEOUT, Snapshot, locks, process};
use crate::backup::progress::warn;
use crate::failure::Failure;

/// The number of passed reads follows this text in the tag of a snapshot.
const TAG_PREFIX: &str = "checks=";
/// Like [`TAG_PREFIX`], after damage was found outside the share. All packs are read until that number grows.
const READ_ALL_TAG_PREFIX: &str = "read-all=";
const ALL_PACKS: &str = "1/1";
/// Longest time for one `restic check`.
const CHECK_TIMEOUT: Duration = Duration::from_secs(12 * 3_600);
/// Longest time for which the retries of an upload use the same read.
const READ_AGE_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Checks that all packs exist, and that the index has all data of the snapshots. It reads no packs with data.
const CHECK_WITHOUT_LOCK: [&str; 2] = ["check", "--no-lock"];

/// Check whose first half, before the upload, is done.
#[derive(Debug, Clone)]
pub(crate) struct RepositoryCheck {
    /// Number of reads that passed before this one.
    earlier_count: u64,
    /// Value of `--read-data-subset`.
    share: String,
    has_passed: bool,
    read_at: Instant,
}

impl RepositoryCheck {
    /// Reads the next of `share_count` shares. A failure does not prevent the upload, because the damage may be only in
    /// other snapshots, and because a repair needs the upload. `unused`: the check before a failed upload.
    pub(crate) async fn begin(earlier: &[Snapshot], share_count: u16, unused: Option<Self>) -> Self {
        let earlier_count = count_passed_reads(earlier);
        let share =
            if must_read_all(earlier) { ALL_PACKS.to_owned() } else { select_share(earlier_count, share_count) };
        if let Some(unused) = unused
            && unused.is_reusable(earlier_count, &share, Instant::now())
        {
            return unused;
        }
        let result = read_without_lock(&share).await;
        if let Err(failure) = &result {
            warn(&format!("the check of the repository has failed, and is repeated after the upload: {failure}"));
        }
        Self { earlier_count, share, has_passed: result.is_ok(), read_at: Instant::now() }
    }

    fn is_reusable(&self, earlier_count: u64, share: &str, now: Instant) -> bool {
        let is_same_read = self.earlier_count == earlier_count && self.share == share;
        self.has_passed && is_same_read && now.duration_since(self.read_at) < READ_AGE_MAX
    }

    /// Tag for the new snapshot.
    pub(crate) fn tag(&self) -> String {
        format!("{TAG_PREFIX}{}", self.passed_count())
    }

    fn passed_count(&self) -> u64 {
        self.earlier_count.saturating_add(u64::from(self.has_passed))
    }

    /// Checks the repository with the new snapshot in it. Only success lets the backup count.
    pub(crate) async fn finish(&self, snapshot_id: &str) -> Result<(), Failure> {
        if self.has_passed && process::run(&CHECK_WITHOUT_LOCK, CHECK_TIMEOUT).await.is_ok() {
            return Ok(());
        }
        let outcome = format!("snapshot {snapshot_id} does not count as a backup, and no older one was deleted");
        read_with_lock(&self.share).await.map_err(|failure| not_counted_failure(&outcome, failure))
    }

    /// Decides whether the backup counts although the deletion of `expired` has failed. A prune reads packs outside the
    /// share, so it may have found damage.
    pub(crate) async fn after_failed_rotation(&self, snapshot_id: &str, expired: &[String]) -> Result<(), Failure> {
        // If the list fails, the read below reports the cause.
        let ids = process::run(&["list", "snapshots", "--no-lock"], STALL_TIMEOUT).await.unwrap_or_default();
        if expired.iter().any(|id| ids.contains(id.as_str())) {
            // The storage forbids deletions, or is locked. That must not cost a whole download with each backup.
            return Ok(());
        }
        warn("deleting old data has failed, so all packs are checked");
        let Err(failure) = read_with_lock(ALL_PACKS).await else { return Ok(()) };
        let tag = format!("{READ_ALL_TAG_PREFIX}{}", self.passed_count());
        if let Err(failure) = locks::run_when_unlocked(&["tag", "--add", &tag, snapshot_id], STALL_TIMEOUT).await {
            warn(&format!("the next backup may count although the repository is damaged: {failure}"));
        }
        Err(not_counted_failure("the new snapshot does not count as a backup", failure))
    }
}

/// Missing packs are looked for first, because restic 0.14 tries to read each of them for almost a minute.
async fn read_without_lock(share: &str) -> Result<(), Failure> {
    process::run(&CHECK_WITHOUT_LOCK, CHECK_TIMEOUT).await?;
    process::run(&["check", "--no-lock", "--read-data-subset", share], CHECK_TIMEOUT).await.map(drop)
}

async fn read_with_lock(share: &str) -> Result<(), Failure> {
    locks::run_when_unlocked(&["check"], CHECK_TIMEOUT).await?;
    locks::run_when_unlocked(&["check", "--read-data-subset", share], CHECK_TIMEOUT).await.map(drop)
}

/// The snapshots of all nodes count, because a share has the packs of all. The highest count is taken rather than the
/// newest, because clocks can be wrong.
fn count_passed_reads(snapshots: &[Snapshot]) -> u64 {
    let tags = snapshots.iter().flat_map(|snapshot| &snapshot.tags);
    tags.filter_map(|tag| tag.strip_prefix(TAG_PREFIX)?.parse().ok()).max().unwrap_or(0)
}

fn must_read_all(snapshots: &[Snapshot]) -> bool {
    let tag = format!("{READ_ALL_TAG_PREFIX}{}", count_passed_reads(snapshots));
    snapshots.iter().any(|snapshot| snapshot.tags.contains(&tag))
}

fn select_share(passed_count: u64, share_count: u16) -> String {
    format!("{}/{share_count}", passed_count % u64::from(share_count) + 1)
}

fn not_counted_failure(outcome: &str, cause: Failure) -> Failure {
    let mut message = format!("{outcome}, because the repository has not passed `restic check`: {cause}");
    if cause.code == Exit::Incomplete.code() {
        message += "\nif restic names missing or damaged packs above, no snapshot that uses them can be restored. To \
            repair the repository (docs/operate/restic.md#a-damaged-repository):\n  \
            1. move the damaged packs out of it; `restic check --read-data` names all of them\n  \
            2. run `restic rebuild-index`, and make a backup, which uploads the lost data again\n  \
            3. `restic forget` the snapshots that `restic dump` still cannot read, and make another backup";
    }
    Failure { message, ..cause }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(tag: &str) -> Snapshot {
        Snapshot { tags: vec!["wukongim".to_owned(), tag.to_owned()], ..Snapshot::default() }
    }

    #[test]
    fn shares_rotate_only_after_a_passed_read() {
        let mut newest = snapshot("from an earlier release");
        let mut shares = Vec::new();
        for has_passed in [true, false, false, true, true, true] {
            let earlier_count = count_passed_reads(&[newest]);
            let read_at = Instant::now();
            let check = RepositoryCheck { earlier_count, share: select_share(earlier_count, 3), has_passed, read_at };
            assert_eq!(check.is_reusable(earlier_count, &check.share, read_at), has_passed);
            assert!(!check.is_reusable(earlier_count, &check.share, read_at + READ_AGE_MAX));
            assert!(!check.is_reusable(earlier_count + 3, &check.share, read_at), "another node has read it");
            newest = snapshot(&check.tag());
            shares.push(check.share);
        }
        assert_eq!(shares, ["1/3", "2/3", "2/3", "2/3", "3/3", "1/3"]);
    }

    #[test]
    fn all_packs_are_read_until_a_read_passes() {
        assert!(must_read_all(&["checks=3", "read-all=3", "checks=3"].map(snapshot)));
        assert!(!must_read_all(&["checks=3", "read-all=3", "checks=4"].map(snapshot)));
    }

    #[test]
    fn highest_count_wins_in_any_order() {
        assert_eq!(count_passed_reads(&["checks=9", "checks=10", "checks=x", "checks=2"].map(snapshot)), 10);
    }
}
