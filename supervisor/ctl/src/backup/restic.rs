//! Stores backups in a repository of restic, and deletes old ones (`docs/operate/restic.md`). restic takes the
//! repository and all credentials from the environment.

mod check;
mod locks;
mod process;

use std::cmp::Reverse;
use std::convert::Infallible;
use std::time::Duration;

use chrono::DateTime;
use serde::Deserialize;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};
use wk_backup::Manifest;
use wk_proto::cluster::v1::StatusReply;
use wk_types::Exit;

use super::download::Download;
use super::progress::ProgressPrinter;
use crate::cli::OutputFormat;
use crate::failure::Failure;
pub(super) use check::RepositoryCheck;
pub(super) use locks::LockWait;
use process::{Process, timeout_failure};

/// Name of the only file in a snapshot.
const FILE_NAME: &str = "wukongim.tar";
const TAG: &str = "wukongim";
const LIST_SNAPSHOTS: [&str; 4] = ["snapshots", "--json", "--tag", TAG];
/// Longest time in which restic neither reads nor ends. It retries a request for up to 15 minutes.
const STALL_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Longest time for deleting snapshots and their data.
const PRUNE_TIMEOUT: Duration = Duration::from_secs(12 * 3_600);

#[derive(Debug, Default, Deserialize)]
pub(crate) struct Snapshot {
    id: String,
    time: String,
    #[serde(default)]
    hostname: String,
    #[serde(default)]
    tags: Vec<String>,
}

/// Last line of `restic backup --json`.
#[derive(Debug, Deserialize)]
struct Summary {
    snapshot_id: String,
    total_bytes_processed: u64,
}

/// Lists the backups of all nodes.
pub(super) async fn list_snapshots() -> Result<Vec<Snapshot>, Failure> {
    let output = locks::run_when_unlocked(&LIST_SNAPSHOTS, STALL_TIMEOUT).await?;
    serde_json::from_str::<Option<_>>(&output)
        .map(Option::unwrap_or_default)
        .map_err(|err| Failure::new(Exit::Incomplete, format!("cannot read the output of `restic snapshots`: {err}")))
}

/// Returns when a failed upload can be repeated, or returns its failure if the cause was no lock. It polls with a
/// command that needs the same lock, because each upload makes the node export its data.
pub(super) async fn wait_for_upload_lock(lock_wait: &mut LockWait, failure: Failure) -> Result<(), Failure> {
    lock_wait.pause_after(failure).await?;
    lock_wait.run(&LIST_SNAPSHOTS, STALL_TIMEOUT).await.map(drop)
}

/// Stores a backup, and returns the id of its snapshot.
pub(super) async fn upload(download: &mut Download, extra_tag: &str, output: OutputFormat) -> Result<String, Failure> {
    let host = host_name(&download.manifest.cluster, download.manifest.node.into());
    let tags = format!("{TAG},{extra_tag}");
    let args = ["backup", "--json", "--stdin", "--stdin-filename", FILE_NAME, "--tag", &tags, "--host", &host];
    let (mut process, input) = Process::with_input(&args)?;
    // Neither branch is continued after the other has ended.
    let text = tokio::select! {
        text = process.output() => text?,
        Err(failure) = send(download, input, output) => return Err(failure),
    };
    let summary = text.lines().rev().find_map(|line| serde_json::from_str::<Summary>(line).ok());
    summary
        .filter(|summary| summary.total_bytes_processed == download.total_bytes)
        .map(|summary| summary.snapshot_id)
        .ok_or_else(|| Failure::new(Exit::Incomplete, format!("restic has not confirmed the whole backup: {text}")))
}

/// Sends the backup to restic, and then gives it time to end.
async fn send(download: &mut Download, mut input: UnixStream, output: OutputFormat) -> Result<Infallible, Failure> {
    let mut progress = ProgressPrinter::new(output, false, download.total_bytes);
    loop {
        let Some(data) = download.next().await? else {
            input.shutdown().await?;
            break;
        };
        match timeout(STALL_TIMEOUT, input.write_all(&data)).await {
            Ok(Ok(())) => progress.update(download.done_bytes),
            // restic is ending, and says why.
            Ok(Err(_)) => break,
            Err(_) => return Err(timeout_failure(STALL_TIMEOUT)),
        }
    }
    sleep(STALL_TIMEOUT).await;
    Err(timeout_failure(STALL_TIMEOUT))
}

/// Deletes these snapshots, and all data that no other needs.
pub(super) async fn forget(ids: &[String]) -> Result<(), Failure> {
    if ids.is_empty() {
        return Ok(());
    }
    let args: Vec<&str> = ["forget", "--prune"].into_iter().chain(ids.iter().map(String::as_str)).collect();
    locks::run_when_unlocked(&args, PRUNE_TIMEOUT).await.map(drop).map_err(|failure| {
        let text = format!(
            "deleting older backups failed: {failure}\nif restic names a damaged pack above, the new backup may use it \
             too: run `restic check --read-data`"
        );
        Failure::new(Exit::Incomplete, text)
    })
}

/// Selects the earlier snapshots of a node to delete, so that `keep_count` are left with the new one. restic's
/// `--keep-last` could delete the new one, if the clock was ahead before.
pub(super) fn select_expired(mut earlier: Vec<Snapshot>, new: &Manifest, keep_count: u32) -> Vec<String> {
    let host = host_name(&new.cluster, new.node.into());
    earlier.retain(|snapshot| snapshot.hostname == host);
    earlier.sort_by_key(|snapshot| Reverse(DateTime::parse_from_rfc3339(&snapshot.time).ok()));
    let retained = usize::try_from(keep_count.saturating_sub(1)).unwrap_or(usize::MAX);
    earlier.into_iter().skip(retained).map(|snapshot| snapshot.id).collect()
}

/// Times of the snapshots of the node with this status. Unit: ms since 1970.
pub(super) fn node_times_ms(snapshots: &[Snapshot], status: &StatusReply) -> Vec<u64> {
    let host = host_name(&status.cluster, status.node_id);
    let own = snapshots.iter().filter(|snapshot| snapshot.hostname == host);
    own.filter_map(|snapshot| DateTime::parse_from_rfc3339(&snapshot.time).ok()?.timestamp_millis().try_into().ok())
        .collect()
}

/// Host of a snapshot, by which restic groups them. The real host name changes with each container, and is the same in
/// the pods of different clusters.
fn host_name(cluster: &str, node: u32) -> String {
    format!("{cluster}-{node}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn earlier() -> Vec<Snapshot> {
        let earlier = [
            ("newer", "c-1", "02:00:00Z"),
            ("older", "c-1", "09:00:00.5+08:00"),
            ("other node", "c-2", "00:00:00Z"),
            ("other cluster", "d-1", "00:00:00Z"),
        ];
        let snapshots = earlier.map(|(id, host, time)| Snapshot {
            id: id.to_owned(),
            time: format!("2026-01-01T{time}"),
            hostname: host.to_owned(),
            tags: Vec::new(),
        });
        snapshots.into()
    }

    #[test]
    fn only_the_snapshots_of_this_node_postpone_its_backup() {
        let status = StatusReply { cluster: "c".to_owned(), node_id: 1, ..StatusReply::default() };
        assert_eq!(node_times_ms(&earlier(), &status), [1_767_232_800_000, 1_767_229_200_500]);
    }

    #[test]
    fn only_the_oldest_snapshots_of_this_node_expire() {
        let expired = |keep_count| {
            let new = Manifest { cluster: "c".to_owned(), node: 1, ..Manifest::default() };
            select_expired(earlier(), &new, keep_count)
        };
        assert_eq!(expired(1), ["newer", "older"]);
        assert_eq!(expired(2), ["older"]);
        assert!(expired(3).is_empty());
    }
}
