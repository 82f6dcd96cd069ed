//! Erases people, one after the other, and keeps a proof of each in a file in `<data>/api/erased`. A request only queues an erasure, which then runs
//! in the background. After a restart, the next process continues at the same bucket.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use wk_types::features::RETENTION;
use wk_types::limits::SEND_DEADLINE;
use wk_types::{BUCKETS, SYSTEM_UID};

use crate::actions::Action;
use crate::bars::check_uid;
use crate::cluster::Sources;
use crate::config::Config;
use crate::conversations::Turns;
use crate::dto::Erased;
use crate::erase::{self, Gone};
use crate::error::ApiError;
use crate::ledger::{BACKEND, Ledger};
use crate::limits::REQUEST_DEADLINE;
use crate::node::monitor::Monitor;
use crate::node::{Node, NodeError};
use crate::saved;
use crate::text::{hex, unix_ms};

/// Pause after a failure, and while the previous process still runs.
const AGAIN: Duration = Duration::from_secs(1);
/// A request for an erasure is answered within this time, even if the work goes on.
const ANSWERED_WITHIN: Duration = Duration::from_secs(20);
const _: () = assert!(ANSWERED_WITHIN.as_secs() < REQUEST_DEADLINE.as_secs(), "it is answered before it is given up");

/// State and result of one erasure.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    pub uid: String,
    /// Name of the operator who asked for it. Empty: a backend asked.
    pub by: String,
    /// Time of the request. Unit: ms since 1970.
    pub(crate) asked_ms: i64,
    /// Time of the end. 0: not finished. Unit: ms since 1970.
    pub(crate) done_ms: i64,
    /// Number of buckets that were searched.
    pub looked: u16,
    /// Number of removed items, in all runs.
    pub gone: Gone,
    /// A process ended during the work, so its last removals are not counted.
    pub interrupted: bool,
    is_begun: bool,
    /// Start of the work. Messages written since then are searched once more at the end. Unit: ms since 1970.
    begun_ms: i64,
    /// A ban or mute of the person was kept.
    pub(crate) is_barred: bool,
    /// Time of the newest backup when the work ended. 0: none is known. Unit: ms since 1970.
    pub backup_ms: i64,
}

/// The parts of the node that an erasure uses.
#[derive(Clone)]
pub struct Tools {
    pub node: Arc<dyn Node>,
    pub monitor: Arc<dyn Monitor>,
    pub config: Arc<Config>,
    pub turns: Turns,
    pub ledger: Ledger,
}

impl std::fmt::Debug for Tools {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tools").finish_non_exhaustive()
    }
}

/// Failed attempts for each person since this process started.
type Failures = BTreeMap<String, u32>;

/// All erasures of this node. Clones share them.
#[derive(Debug, Clone)]
pub struct Erasures(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    folder: PathBuf,
    /// Held while a request looks for a record and creates one.
    asking: Mutex<()>,
    wake: Notify,
    /// Notifies waiting requests of each step.
    steps: watch::Sender<()>,
}

impl Erasures {
    /// Opens the erasures in a data folder.
    pub fn of(data: &std::path::Path) -> Self {
        let folder = data.join("api").join("erased");
        Self(Arc::new(Inner { folder, asking: Mutex::default(), wake: Notify::new(), steps: watch::Sender::default() }))
    }

    fn path(&self, uid: &str) -> PathBuf {
        self.0.folder.join(format!("{}.json", hex(&digest(&SHA256, uid.as_bytes()).as_ref()[..16])))
    }

    /// Returns the record of a person. This function and `ask` access files, so do not call them on an async thread.
    pub fn find(&self, uid: &str) -> Option<Record> {
        saved::read(&self.path(uid)).filter(|record: &Record| record.uid == uid)
    }

    /// Queues the erasure of a person. If the person was already erased, the erasure runs again, removes newer data, and adds to the counts.
    pub fn ask(&self, uid: &str, by: &str) -> io::Result<Record> {
        let _asking = self.0.asking.lock();
        let record = match self.find(uid) {
            Some(record) if record.done_ms == 0 => record,
            known => {
                let (old, now_ms) = (known.unwrap_or_default(), unix_ms());
                let asked_ms = if old.asked_ms == 0 { now_ms } else { old.asked_ms };
                let (uid, by) = (uid.to_owned(), by.to_owned());
                let record = Record { uid, by, asked_ms, gone: old.gone, interrupted: old.interrupted, ..Record::default() };
                saved::write(&self.path(&record.uid), &record)?;
                record
            }
        };
        self.0.wake.notify_one();
        Ok(record)
    }

    /// `POST /user/erase`: answers when the person is erased, or after [`ANSWERED_WITHIN`].
    pub async fn request(&self, node: &dyn Node, uid: &str, by: &str) -> Result<Erased, ApiError> {
        self.begin(node, uid, by).await?;
        Ok(self.proof(uid, ANSWERED_WITHIN).await)
    }

    /// Starts the erasure, if the uid is that of a person.
    pub async fn begin(&self, node: &dyn Node, uid: &str, by: &str) -> Result<(), ApiError> {
        check_uid(uid)?;
        if uid == SYSTEM_UID {
            return Err(ApiError::text("系统账号不能清除！ The system account is no person"));
        }
        if node.features() < RETENTION {
            return Err(ApiError::text("升级后10分钟可用！ This comes 10 minutes after the upgrade, see docs/storage.md"));
        }
        let all = self.clone();
        let uid = uid.to_owned();
        let by = by.to_owned();
        let asked = spawn_blocking(move || all.ask(&uid, &by)).await.map_err(io::Error::other).and_then(|asked| asked);
        asked.map(drop).map_err(|err| {
            tracing::error!(%err, "cannot save an erasure, so it is not started");
            ApiError::text("清除用户失败！ Nothing was erased: the data folder of the api cannot be written")
        })
    }

    /// `GET /user/erase`: returns the counts of removed items when the erasure ends, or after `most`. Without an erasure they are zero.
    pub async fn proof(&self, uid: &str, most: Duration) -> Erased {
        let Some(record) = self.wait(uid, most).await else {
            return Erased { status: 200, uid: uid.to_owned(), ..Erased::default() };
        };
        Erased {
            status: 200,
            done: record.done_ms != 0,
            asked: record.asked_ms / 1000,
            // Data written in the same second is erased too.
            finished: record.done_ms / 1000,
            messages: record.gone.messages,
            channels: record.gone.channels,
            lists: record.gone.lists,
            devices: record.gone.devices,
            conversations: record.gone.conversations,
            interrupted: record.interrupted,
            barred: record.is_barred,
            last_backup: record.backup_ms / 1000,
            uid: record.uid,
        }
    }

    /// Returns the record of a person when the erasure ends, or after `most`.
    pub async fn wait(&self, uid: &str, most: Duration) -> Option<Record> {
        let (until, mut steps) = (Instant::now() + most, self.0.steps.subscribe());
        loop {
            let (all, name) = (self.clone(), uid.to_owned());
            let record = spawn_blocking(move || all.find(&name)).await.ok()??;
            if record.done_ms != 0 || !matches!(timeout_at(until, steps.changed()).await, Ok(Ok(()))) {
                return Some(record);
            }
        }
    }

    /// Runs the queued erasures. Never returns. Cancel-safe: each step is idempotent.
    pub async fn run(self, tools: Tools) {
        let _turn = self.turn().await;
        let mut failures = Failures::new();
        loop {
            let (all, failed) = (self.clone(), failures.clone());
            match spawn_blocking(move || all.next(&failed)).await.ok().flatten() {
                None => self.0.wake.notified().await,
                Some(mut record) => {
                    // An erasure that has begun, but has not failed in this process, was interrupted in the previous process.
                    record.interrupted |= record.is_begun && !failures.contains_key(&record.uid);
                    let uid = record.uid.clone();
                    if let Err(err) = Box::pin(self.erase(&tools, record)).await {
                        *failures.entry(uid).or_default() += 1;
                        let cause = std::error::Error::source(&err).map(ToString::to_string);
                        tracing::warn!(%err, cause, "an erasure failed and will be retried");
                        sleep(AGAIN).await;
                    } else {
                        failures.remove(&uid);
                    }
                }
            }
        }
    }

    /// Waits until the previous process has ended, because two processes would count the same removals twice.
    async fn turn(&self) -> Option<File> {
        loop {
            let folder = self.0.folder.clone();
            let lock = move || {
                fs::create_dir_all(&folder)?;
                let file = File::create(folder.join("lock"))?;
                file.try_lock()?;
                io::Result::Ok(file)
            };
            if let Ok(Ok(file)) = spawn_blocking(lock).await {
                return Some(file);
            }
            sleep(AGAIN).await;
        }
    }

    /// Returns the erasure that has waited for longest. Erasures with fewer failures come first, so that a failing erasure does not delay the others.
    fn next(&self, failures: &Failures) -> Option<Record> {
        let files = fs::read_dir(&self.0.folder).ok()?.filter_map(|file| Some(file.ok()?.path()));
        let records =
            files.filter(|path| path.extension().is_some_and(|end| end == "json")).filter_map(|path| saved::read::<Record>(&path));
        records
            .filter(|record| record.done_ms == 0 && !record.uid.is_empty())
            .min_by_key(|record| (failures.get(&record.uid).copied(), record.asked_ms))
    }

    async fn erase(&self, tools: &Tools, mut record: Record) -> Result<(), NodeError> {
        let from = Sources { monitor: &*tools.monitor, node: &*tools.node, config: &tools.config, turns: &tools.turns };
        let uid = record.uid.clone();
        record.is_begun = true;
        if record.begun_ms == 0 {
            record.begun_ms = unix_ms();
        }
        self.save(&record).await;
        let was_online = erase::disconnect(from, &uid).await?;
        let settled = Instant::now() + if was_online { SEND_DEADLINE } else { Duration::ZERO };
        while record.looked < BUCKETS {
            let before = record.gone;
            let outcome = Box::pin(erase::in_bucket(from, &uid, record.looked, &mut record.gone)).await;
            // Removals before a failure are counted too.
            record.looked += u16::from(outcome.is_ok());
            if record.gone != before || record.looked.is_multiple_of(64) {
                self.save(&record).await;
            }
            outcome?;
        }
        // By now, messages that the apps sent before they were disconnected are stored, or never will be.
        sleep_until(settled).await;
        let is_barred = Box::pin(erase::end(from, &uid, record.begun_ms, &mut record.gone)).await;
        if is_barred.is_err() {
            self.save(&record).await;
        }
        record.is_barred = is_barred?;
        record.backup_ms = from.monitor.groups().await.map_or(0, |status| i64::try_from(status.backup_ms).unwrap_or(0));
        record.done_ms = unix_ms();
        self.save(&record).await;
        let Gone { messages, lists, devices, conversations, .. } = record.gone;
        let result = format!("messages: {messages}, lists: {lists}, devices: {devices}, conversations: {conversations}");
        let (ledger, by) = (tools.ledger.clone(), if record.by.is_empty() { BACKEND.to_owned() } else { record.by });
        drop(spawn_blocking(move || ledger.note(&by, &Action::Erased { user: uid.into() }, &result)).await);
        Ok(())
    }

    async fn save(&self, record: &Record) {
        let (path, record) = (self.path(&record.uid), record.clone());
        if let Ok(Err(err)) = spawn_blocking(move || saved::write(&path, &record)).await {
            tracing::warn!(%err, "cannot save the progress of an erasure: a restart will repeat some work");
        }
        self.0.steps.send_replace(());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_person_is_asked_for_by_the_exact_name_and_counted_once() {
        let data = tempfile::tempdir().unwrap();
        let all = Erasures::of(data.path());
        let next = || all.next(&Failures::new());
        assert_eq!((next(), all.find("ann")), (None, None));
        let first = all.ask("ann", "clerk").unwrap();
        assert_eq!((all.find("Ann"), all.find("ann ")), (None, None));
        // A repeated request returns the same record.
        assert_eq!(all.ask("ann", "another").unwrap(), first);
        let gone = Gone { messages: 7, ..Gone::default() };
        saved::write(&all.path("ann"), &Record { done_ms: 9, looked: BUCKETS, gone, is_begun: true, ..first.clone() }).unwrap();
        assert_eq!(next(), None);
        let again = Erasures::of(data.path()).ask("ann", "").unwrap();
        assert_eq!((again.gone, again.looked, again.asked_ms, again.done_ms), (gone, 0, first.asked_ms, 0));
        assert_eq!(next(), Some(again));
        // An erasure that fails does not delay the others.
        let other = all.ask("bob", "").unwrap();
        assert_eq!(all.next(&Failures::from([("ann".to_owned(), 1)])), Some(other));
    }
}
