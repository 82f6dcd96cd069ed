//! Erases users, one after the other, and keeps a proof of each in a file in `<data>/api/erased`. A request only queues
//! an erasure, which then runs in the background. After a restart, the next process continues at the same bucket.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use wk_os::clock::unix_ms;
use wk_proto::reasons;
use wk_types::features::LEVEL_RETENTION;
use wk_types::limits::SEND_DEADLINE;
use wk_types::{BUCKETS, SYSTEM_UID};

use crate::audit_actions::Action;
use crate::audit_log::{AuditLog, BACKEND_AUTHOR};
use crate::cluster::Services;
use crate::config::Config;
use crate::conversations::ReadPermits;
use crate::dto::ErasureReport;
use crate::erasure_steps::{self, DeletedCounts};
use crate::error::ApiError;
use crate::infra::state_file;
use crate::infra::text::hex;
use crate::limits::REQUEST_DEADLINE;
use crate::node::admin::NodeAdmin;
use crate::node::{Node, NodeError};
use crate::restrictions::check_uid;

/// Delay after a failure, and while the previous process still runs.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Longest time between two searches for pending erasures.
const RESCAN_INTERVAL: Duration = Duration::from_secs(600);
/// A request for an erasure gets its response within this time, even if the work goes on.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
const _: () = assert!(
    RESPONSE_TIMEOUT.as_secs() < REQUEST_DEADLINE.as_secs(),
    "the response timeout must be shorter than the request deadline"
);

/// State and result of one erasure.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ErasureRecord {
    pub uid: String,
    /// Name of the operator who asked for it. Empty: a backend asked.
    #[serde(rename = "by")]
    pub requested_by: String,
    /// Time of the request. Unit: ms since 1970.
    #[serde(rename = "asked_ms")]
    pub(crate) requested_ms: i64,
    /// Time of the end. 0: not finished. Unit: ms since 1970.
    pub(crate) done_ms: i64,
    /// Number of buckets that were searched.
    #[serde(rename = "looked")]
    pub buckets_scanned: u16,
    /// Number of removed items, in all runs.
    #[serde(rename = "gone")]
    pub deleted: DeletedCounts,
    /// A process ended during the work, so its last removals are not counted.
    pub interrupted: bool,
    #[serde(rename = "is_begun")]
    has_started: bool,
    /// Start of the work. Messages written since then are searched once more at the end. Unit: ms since 1970.
    #[serde(rename = "begun_ms")]
    started_ms: i64,
    /// A ban or mute of the user was kept.
    #[serde(rename = "is_barred")]
    pub(crate) is_restricted: bool,
    /// Time of the newest backup when the work ended. 0: none is known. Unit: ms since 1970.
    pub backup_ms: i64,
}

/// The parts of the node that an erasure uses.
#[derive(Clone)]
pub struct ErasureServices {
    pub node: Arc<dyn Node>,
    pub admin: Arc<dyn NodeAdmin>,
    pub config: Arc<Config>,
    pub permits: ReadPermits,
    pub audit_log: AuditLog,
}

impl std::fmt::Debug for ErasureServices {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ErasureServices").finish_non_exhaustive()
    }
}

/// Failed attempts for each user since this process started.
type Failures = BTreeMap<String, u32>;

/// All erasures of this node. Clones share them.
#[derive(Debug, Clone)]
pub struct Erasures(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    dir: PathBuf,
    /// Held while a request looks for a record and creates one.
    enqueue_lock: Mutex<()>,
    wake: Notify,
    /// Notifies waiting requests of each step.
    progress: watch::Sender<()>,
}

impl Erasures {
    /// Opens the erasures in a data folder.
    pub fn open(data_dir: &Path) -> Self {
        let dir = data_dir.join("api").join("erased");
        Self(Arc::new(Inner {
            dir,
            enqueue_lock: Mutex::default(),
            wake: Notify::new(),
            progress: watch::Sender::default(),
        }))
    }

    fn path(&self, uid: &str) -> PathBuf {
        self.0.dir.join(format!("{}.json", hex(&digest(&SHA256, uid.as_bytes()).as_ref()[..16])))
    }

    /// Returns the record of a user. This function and `enqueue` access files, so do not call them on an async thread.
    fn find(&self, uid: &str) -> io::Result<Option<ErasureRecord>> {
        Ok(read_record(&self.path(uid))?.filter(|record| record.uid == uid))
    }

    /// Queues the erasure of a user. If the user was already erased, the erasure runs again, removes newer data, and
    /// adds to the counts.
    pub fn enqueue(&self, uid: &str, requested_by: &str) -> io::Result<ErasureRecord> {
        let _guard = self.0.enqueue_lock.lock();
        let record = match self.find(uid)? {
            Some(record) if record.done_ms == 0 => record,
            existing => {
                let old = existing.unwrap_or_default();
                let now_ms = unix_ms();
                let requested_ms = if old.requested_ms == 0 { now_ms } else { old.requested_ms };
                let uid = uid.to_owned();
                let requested_by = requested_by.to_owned();
                let record = ErasureRecord {
                    uid,
                    requested_by,
                    requested_ms,
                    deleted: old.deleted,
                    interrupted: old.interrupted,
                    ..ErasureRecord::default()
                };
                write_record(&self.path(&record.uid), &record)?;
                record
            }
        };
        self.0.wake.notify_one();
        Ok(record)
    }

    /// `POST /user/erase`: responds when the user is erased, or after [`RESPONSE_TIMEOUT`].
    pub async fn start_and_wait(
        &self,
        node: &dyn Node,
        uid: &str,
        requested_by: &str,
    ) -> Result<ErasureReport, ApiError> {
        self.start(node, uid, requested_by).await?;
        self.wait_for_report(uid, RESPONSE_TIMEOUT).await
    }

    /// Starts the erasure, unless the uid is invalid or the system account.
    pub async fn start(&self, node: &dyn Node, uid: &str, requested_by: &str) -> Result<(), ApiError> {
        check_uid(uid)?;
        if uid == SYSTEM_UID {
            return Err(ApiError::bad_request("系统账号不能清除！ The system account cannot be erased"));
        }
        if node.status().feature_level < LEVEL_RETENTION {
            return Err(ApiError::bad_request(
                "升级后10分钟可用！ This feature is enabled 10 minutes after the upgrade, see docs/operate/upgrade.md",
            ));
        }
        let erasures = self.clone();
        let uid = uid.to_owned();
        let requested_by = requested_by.to_owned();
        let result = spawn_blocking(move || erasures.enqueue(&uid, &requested_by))
            .await
            .map_err(io::Error::other)
            .and_then(|result| result);
        result.map(drop).map_err(|err| {
            tracing::error!(%err, "cannot save an erasure, so it is not started");
            ApiError::bad_request("清除用户失败！ Nothing was erased: the data folder of the api cannot be written")
        })
    }

    /// `GET /user/erase`: returns the counts of removed items when the erasure ends, or after `timeout`. Without an
    /// erasure they are zero.
    pub async fn wait_for_report(&self, uid: &str, timeout: Duration) -> Result<ErasureReport, ApiError> {
        let record = self.wait_until_done(uid, timeout).await.map_err(|err| {
            tracing::warn!(%err, "cannot read the record of an erasure");
            ApiError::Unavailable("the record of this erasure cannot be read: see `wkctl status`")
        })?;
        let Some(record) = record else {
            return Ok(ErasureReport { status: 200, uid: uid.to_owned(), ..ErasureReport::default() });
        };
        Ok(ErasureReport {
            status: 200,
            done: record.done_ms != 0,
            asked: record.requested_ms / 1000,
            // Data written in the same second is erased too.
            finished: record.done_ms / 1000,
            messages: record.deleted.messages,
            channels: record.deleted.channels,
            lists: record.deleted.lists,
            devices: record.deleted.devices,
            conversations: record.deleted.conversations,
            interrupted: record.interrupted,
            barred: record.is_restricted,
            last_backup: record.backup_ms / 1000,
            uid: record.uid,
        })
    }

    /// Returns the record of a user when the erasure ends, or after `timeout`.
    async fn wait_until_done(&self, uid: &str, timeout: Duration) -> io::Result<Option<ErasureRecord>> {
        let deadline = Instant::now() + timeout;
        let mut progress = self.0.progress.subscribe();
        loop {
            let erasures = self.clone();
            let owned_uid = uid.to_owned();
            let Some(record) = spawn_blocking(move || erasures.find(&owned_uid)).await?? else { return Ok(None) };
            if record.done_ms != 0 || !matches!(timeout_at(deadline, progress.changed()).await, Ok(Ok(()))) {
                return Ok(Some(record));
            }
        }
    }

    /// Runs the queued erasures. Never returns. Cancel-safe: each step is idempotent.
    pub async fn run(self, services: ErasureServices) {
        let _lock = self.lock_dir().await;
        let mut failures = Failures::new();
        loop {
            let erasures = self.clone();
            let failure_counts = failures.clone();
            match spawn_blocking(move || erasures.next_pending(&failure_counts)).await.ok().flatten() {
                // A pending record may be unreadable until it is repaired.
                None => drop(timeout_at(Instant::now() + RESCAN_INTERVAL, self.0.wake.notified()).await),
                Some(mut record) => {
                    // An erasure that has begun, but has not failed in this process, was interrupted in the previous
                    // process.
                    record.interrupted |= record.has_started && !failures.contains_key(&record.uid);
                    let uid = record.uid.clone();
                    if let Err(err) = Box::pin(self.erase(&services, record)).await {
                        *failures.entry(uid).or_default() += 1;
                        let cause = std::error::Error::source(&err).map(ToString::to_string);
                        tracing::warn!(%err, cause, "an erasure failed and will be retried");
                        sleep(RETRY_DELAY).await;
                    } else {
                        failures.remove(&uid);
                    }
                }
            }
        }
    }

    /// Waits until the previous process has ended, because two processes would count the same removals twice.
    async fn lock_dir(&self) -> Option<File> {
        loop {
            let dir = self.0.dir.clone();
            if let Ok(Ok(file)) = spawn_blocking(move || try_lock_dir(&dir)).await {
                return Some(file);
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the erasure that has waited for longest. Erasures with fewer failures come first, so that a failing
    /// erasure does not delay the others.
    fn next_pending(&self, failures: &Failures) -> Option<ErasureRecord> {
        let files = fs::read_dir(&self.0.dir).ok()?.filter_map(|file| Some(file.ok()?.path()));
        let records = files
            .filter(|path| path.extension().is_some_and(|extension| extension == "json"))
            .filter_map(|path| read_record(&path).ok()?);
        records
            .filter(|record| record.done_ms == 0 && !record.uid.is_empty())
            .min_by_key(|record| (failures.get(&record.uid).copied(), record.requested_ms))
    }

    async fn erase(&self, services: &ErasureServices, mut record: ErasureRecord) -> Result<(), NodeError> {
        let context = Services {
            admin: &*services.admin,
            node: &*services.node,
            config: &services.config,
            permits: &services.permits,
        };
        let uid = record.uid.clone();
        record.has_started = true;
        if record.started_ms == 0 {
            record.started_ms = unix_ms();
        }
        self.save(&record).await;
        let was_online = erasure_steps::disconnect(context, &uid).await?;
        let in_flight_deadline = Instant::now() + if was_online { SEND_DEADLINE } else { Duration::ZERO };
        while record.buckets_scanned < BUCKETS {
            let before = record.deleted;
            let outcome =
                Box::pin(erasure_steps::erase_in_bucket(context, &uid, record.buckets_scanned, &mut record.deleted))
                    .await;
            // Removals before a failure are counted too.
            record.buckets_scanned += u16::from(outcome.is_ok());
            if record.deleted != before || record.buckets_scanned.is_multiple_of(64) {
                self.save(&record).await;
            }
            outcome?;
        }
        // By now, messages that the apps sent before they were disconnected are stored, or never will be.
        sleep_until(in_flight_deadline).await;
        let outcome = Box::pin(erasure_steps::finish(context, &uid, record.started_ms, &mut record.deleted)).await;
        if outcome.is_err() {
            self.save(&record).await;
        }
        record.is_restricted = outcome?;
        record.backup_ms =
            context.admin.raft_groups().await.map_or(0, |status| i64::try_from(status.backup_ms).unwrap_or(0));
        record.done_ms = unix_ms();
        self.save(&record).await;
        let DeletedCounts { messages, lists, devices, conversations, .. } = record.deleted;
        let result = reasons::erased(messages, lists, devices, conversations);
        let audit_log = services.audit_log.clone();
        let requested_by = if record.requested_by.is_empty() { BACKEND_AUTHOR.to_owned() } else { record.requested_by };
        drop(
            spawn_blocking(move || audit_log.record(&requested_by, &Action::Erased { user: uid.into() }, result)).await,
        );
        Ok(())
    }

    async fn save(&self, record: &ErasureRecord) {
        let path = self.path(&record.uid);
        let record = record.clone();
        if let Ok(Err(err)) = spawn_blocking(move || write_record(&path, &record)).await {
            tracing::warn!(%err, "cannot save the progress of an erasure: a restart will repeat some work");
        }
        self.0.progress.send_replace(());
    }
}

fn try_lock_dir(dir: &Path) -> io::Result<File> {
    fs::create_dir_all(dir)?;
    let file = File::create(dir.join("lock"))?;
    file.try_lock()?;
    Ok(file)
}

fn read_record(path: &Path) -> io::Result<Option<ErasureRecord>> {
    wk_protected_files::read(path)?.map(|bytes| state_file::parse(&bytes)).transpose()
}

fn write_record(path: &Path, record: &ErasureRecord) -> io::Result<()> {
    wk_protected_files::replace(path, serde_json::to_vec(record)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enqueue_matches_exact_uid_and_is_idempotent() {
        let data_dir = tempfile::tempdir().unwrap();
        let erasures = Erasures::open(data_dir.path());
        let next = || erasures.next_pending(&Failures::new());
        assert_eq!((next(), erasures.find("ann").unwrap()), (None, None));
        let first = erasures.enqueue("ann", "clerk").unwrap();
        assert_eq!((erasures.find("Ann").unwrap(), erasures.find("ann ").unwrap()), (None, None));
        // A repeated request returns the same record.
        assert_eq!(erasures.enqueue("ann", "another").unwrap(), first);
        let deleted = DeletedCounts { messages: 7, ..DeletedCounts::default() };
        write_record(
            &erasures.path("ann"),
            &ErasureRecord { done_ms: 9, buckets_scanned: BUCKETS, deleted, has_started: true, ..first.clone() },
        )
        .unwrap();
        assert_eq!(next(), None);
        let restarted = Erasures::open(data_dir.path()).enqueue("ann", "").unwrap();
        assert_eq!(
            (restarted.deleted, restarted.buckets_scanned, restarted.requested_ms, restarted.done_ms),
            (deleted, 0, first.requested_ms, 0)
        );
        assert_eq!(next(), Some(restarted));
        // An erasure that fails does not delay the others.
        let other = erasures.enqueue("bob", "").unwrap();
        assert_eq!(erasures.next_pending(&Failures::from([("ann".to_owned(), 1)])), Some(other));
    }
}
