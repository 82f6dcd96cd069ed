//! Stores the protected files of the serving node in the raft log, so that neither a failover nor damage loses an
//! acknowledged change.
//!
//! The daemon reads and writes its files through `wk-protected-files`, and calls [`FileLog::commit`] before it answers.
//! A node that begins to serve first makes its files equal to the stored ones. The first commit migrates the existing
//! files, and stores [`COMPLETE_MARKER`] last. That needs feature level 9, or 10 on a single node.
//!
//! Without that marker the files count. Their deliberate changes also count in the term that `.term` names, the last
//! one in which this node served. For backups, the files are also copied to all nodes in the background.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fs, io};

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use wk_os::clock::until_next_tick;
use wk_os::error::error_chain;
use wk_os::file::{self, MODE_PRIVATE};
use wk_protected_files::State;
use wk_proto::FILE_QUEUE_PREFIX;
use wk_proto::cluster::v1 as pb;
use wk_rpc::limits::RECONNECT_BACKOFF;
use wk_rpc::{CallError, ClusterDataClient};
use wk_telemetry::LogRateLimiter;
use wk_types::features::{LEVEL_CHAT_STATE, LEVEL_RECOVERY};

use crate::logged_files::{LoggedFiles, Update};
use crate::reconcile::LogRole;
use crate::{ReplicatedFiles, chunks, repairs};
use wk_lifecycle::Context;

/// File that exists only in the log. Without it, the log lacks files.
const COMPLETE_MARKER: &str = ".complete";
/// Content of the marker from feature level 10 on. COMPAT: below, it is empty. A single node of release 0.5 does not
/// update the rows that it has from an earlier time in a cluster.
const MARKER_AT_LEVEL_10: &[u8] = b"10";
/// Local file with the serving term in which the local files are the newest ones.
const TERM_FILE: &str = ".term";
/// Interval at which changes are stored that nobody waits for.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for a commit. It covers a failover.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest time that a single node lets a caller, or its start, wait for a cluster daemon that does not answer.
const SINGLE_NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Chunks in one proposal. A smaller file is replaced atomically.
const BATCH_CHUNKS: usize = 128;
/// Chunks in one read.
const READ_ROWS: u32 = 1_000;

/// Answer for a caller whose change has ended with a [`CommitError`].
pub const NOT_REPLICATED: &str =
    "the change is in effect, but only on the serving node, so a failover may undo it: see `wkctl nodes`";

static FAILURE_LOG: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(30));

/// Changes are on this node only. They are stored later, unless another node begins to serve first.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error texts describe the variants")]
pub enum CommitError {
    #[error("access the files")]
    Io(#[from] io::Error),
    #[error("store the files in the cluster")]
    Cluster(#[from] CallError),
    #[error("the cluster has not stored the files in time")]
    Timeout,
    #[error("another node serves now")]
    NotServing,
}

/// Clones share the state. The default stores nothing.
#[derive(Debug, Clone, Default)]
pub struct FileLog(Option<Arc<Inner>>);

#[derive(Debug)]
struct Inner {
    files: ReplicatedFiles,
    queue: String,
    context: Context,
    /// Health component that shows repairs.
    component: &'static str,
    cluster: ClusterDataClient,
    /// Not set: this process has not begun to serve.
    serving_term: OnceLock<u64>,
    /// Held during a commit. `None`: the log has to be read.
    stored: Mutex<Option<Stored>>,
}

/// What the log has.
#[derive(Debug)]
struct Stored {
    /// Feature level at which it was read.
    level: u32,
    marker: Option<Vec<u8>>,
    files: LoggedFiles,
}

impl FileLog {
    /// Does nothing until [`Self::recover`] is called. Repairs are shown in the status of `component`.
    pub fn new(
        files: ReplicatedFiles,
        context: &Context,
        component: &'static str,
        cluster: &ClusterDataClient,
    ) -> Self {
        Self(Some(Arc::new(Inner {
            queue: format!("{FILE_QUEUE_PREFIX}{}", files.daemon),
            files,
            context: context.clone(),
            component,
            cluster: cluster.clone(),
            serving_term: OnceLock::new(),
            stored: Mutex::default(),
        })))
    }

    /// Replaces outdated and damaged files with the stored ones, and begins to store changes. Call it once, when this
    /// node serves, and before the files are used. In a cluster, it retries until it succeeds.
    ///
    /// `generated`: the files that get a new content if they are missing. It must not replace a stored one.
    pub async fn recover(&self, generated: Vec<&'static str>) {
        let Some(inner) = &self.0 else { return };
        if inner.is_multi_node() {
            inner.load_with_retries().await;
        } else {
            inner.recover_single_node(generated).await;
        }
        let stop = inner.context.shutdown_token();
        inner.context.tasks().spawn(stop.run_until_cancelled_owned(Arc::clone(inner).maintain()));
    }

    /// Returns when all changes so far are on a quorum, or at once below feature level 9. A single node never fails,
    /// because its files are its quorum.
    ///
    /// # Errors
    /// [`CommitError`]. It is logged.
    ///
    /// # Cancel safety
    /// The next commit repeats what a cancelled one has not finished.
    pub async fn commit(&self) -> Result<(), CommitError> {
        match &self.0 {
            Some(inner) if inner.is_multi_node() => inner.commit(COMMIT_TIMEOUT).await,
            Some(inner) => inner.commit(SINGLE_NODE_TIMEOUT).await.or(Ok(())),
            None => Ok(()),
        }
    }

    /// Like [`Self::commit`], after a line of the audit log. A single node stores it within a second instead.
    pub async fn commit_audit_log(&self) {
        if self.0.as_ref().is_some_and(|inner| inner.is_multi_node()) {
            // The error is logged, and fails no request.
            drop(self.commit().await);
        }
    }
}

impl Inner {
    fn is_multi_node(&self) -> bool {
        self.context.config().cluster.is_multi_node()
    }

    fn is_enabled(&self, level: u32) -> bool {
        level >= if self.is_multi_node() { LEVEL_RECOVERY } else { LEVEL_CHAT_STATE }
    }

    fn current_term(&self) -> Result<u64, CommitError> {
        // A node without a lease is alone.
        let Some(lease) = self.context.current_lease() else { return Ok(0) };
        if lease.is_held_by(self.files.node) { Ok(lease.serving_term) } else { Err(CommitError::NotServing) }
    }

    /// Returns the term in which this process has begun to serve, if it still lasts.
    fn check_term(&self) -> Result<u64, CommitError> {
        let term = self.current_term()?;
        if self.serving_term.get() == Some(&term) { Ok(term) } else { Err(CommitError::NotServing) }
    }

    /// The client knows the feature level only from replies, so an idle daemon has to ask.
    async fn feature_level(&self) -> Result<u32, CallError> {
        if !self.is_enabled(self.cluster.feature_level()) {
            self.cluster.lookup(Vec::new()).await?;
        }
        Ok(self.cluster.feature_level())
    }

    async fn load_with_retries(self: &Arc<Self>) {
        let mut backoff = RECONNECT_BACKOFF;
        loop {
            self.cluster.ready().await;
            let attempt = async {
                let term = self.current_term()?;
                let stored = self.load(term).await?;
                *self.stored.lock().await = Some(stored);
                self.serving_term.get_or_init(|| term);
                Ok::<_, CommitError>(())
            };
            let Err(err) = attempt.await else { return };
            tracing::warn!(err = error_chain(&err), "the files of the serving node are not loaded yet");
            sleep(backoff.next_delay()).await;
        }
    }

    /// A single node must also start while its log cannot be read. So it waits only if its files may need a repair,
    /// and only for a limited time.
    async fn recover_single_node(self: &Arc<Self>, generated: Vec<&'static str>) {
        let files = self.files.clone();
        let deadline = async {
            self.context.wait_activated().await;
            if timeout(SINGLE_NODE_TIMEOUT, self.cluster.ready()).await.is_ok() {
                sleep(SINGLE_NODE_TIMEOUT).await;
            }
        };
        if !blocking(move || is_intact(&files, &generated)).await.unwrap_or(false) {
            // Cancel-safe: the next commit reads the log again.
            tokio::select! {
                () = self.load_with_retries() => {}
                () = deadline => {}
            }
        }
        self.serving_term.get_or_init(|| 0);
    }

    /// Stores the changes that nobody waits for, and looks for damage that leaves the size and time of a file alone.
    async fn maintain(self: Arc<Self>) {
        let mut next_scrub = Instant::now();
        loop {
            self.cluster.ready().await;
            // The error is logged.
            drop(self.commit(COMMIT_TIMEOUT).await);
            let started = Instant::now();
            if started >= next_scrub {
                let this = Arc::clone(&self);
                // The cluster daemon reads the same files, and reports the error.
                let damaged = blocking(move || this.scrub()).await.ok();
                next_scrub = started + wk_protected_files::check_interval(started.elapsed());
                let is_outdated =
                    |stored: &mut Stored| damaged.is_some_and(|names| !stored.files.is_known_damage(&names));
                if self.stored.lock().await.take_if(is_outdated).is_some() {
                    continue;
                }
            }
            sleep(until_next_tick(COMMIT_INTERVAL)).await;
        }
    }

    /// Returns the names of the damaged files, and ends an old note about repairs. Blocking.
    fn scrub(&self) -> io::Result<Vec<String>> {
        self.show_repairs();
        self.files.scrub()
    }

    /// Blocking.
    fn show_repairs(&self) {
        self.context.set_component_status(self.component, true, repairs::note(&self.files.dir));
    }

    async fn commit(self: &Arc<Self>, limit: Duration) -> Result<(), CommitError> {
        let result = timeout(limit, self.store_changes()).await.unwrap_or(Err(CommitError::Timeout));
        if let Err(err) = &result
            && let Some(suppressed) = FAILURE_LOG.check()
        {
            tracing::warn!(
                err = error_chain(err),
                suppressed,
                "changes are only in local files: a failover or damage would lose them"
            );
        }
        result
    }

    /// Reads the log, and reconciles the local files with it.
    async fn load(self: &Arc<Self>, term: u64) -> Result<Stored, CommitError> {
        let level = self.feature_level().await?;
        let mut contents = BTreeMap::new();
        let mut after = None;
        let mut has_more = self.is_enabled(level);
        while has_more {
            let request = pb::SpoolRequest { queue: self.queue.clone(), limit: READ_ROWS, after, all_nodes: false };
            let page = self.cluster.call(request).await?;
            page.rows.iter().for_each(|row| chunks::assemble(&mut contents, row));
            after = page.rows.last().and_then(|row| row.key.clone());
            has_more = page.more;
        }
        let this = Arc::clone(self);
        Ok(blocking(move || this.reconcile(contents, level, term)).await?)
    }

    fn reconcile(&self, mut contents: BTreeMap<String, Vec<u8>>, level: u32, term: u64) -> io::Result<Stored> {
        let marker = contents.remove(COMPLETE_MARKER);
        let term_file = self.files.dir.join(TERM_FILE);
        let is_term_recorded = fs::read_to_string(&term_file).is_ok_and(|recorded| recorded == term.to_string());
        let role = if !marker.as_ref().is_some_and(|marker| self.is_multi_node() || marker == MARKER_AT_LEVEL_10) {
            LogRole::Incomplete
        } else if term == 0 || is_term_recorded || self.serving_term.get().is_some() {
            LogRole::Replica
        } else {
            LogRole::Authority
        };
        let files = LoggedFiles::reconcile(self.files.clone(), self.queue.clone(), &contents, role)?;
        if !files.repaired().is_empty() {
            if let Err(err) = repairs::record(&self.files.dir, files.repaired()) {
                tracing::warn!(%err, "the status cannot show the repair");
            }
            self.show_repairs();
        }
        if !is_term_recorded {
            let _lock = wk_protected_files::Lock::acquire(&term_file)?;
            file::replace(&term_file, MODE_PRIVATE, term.to_string())?;
        }
        Ok(Stored { level, marker, files })
    }

    async fn store_changes(self: &Arc<Self>) -> Result<(), CommitError> {
        let level = self.feature_level().await?;
        let mut guard = self.stored.lock().await;
        let mut backoff = RECONNECT_BACKOFF;
        let (stored, updates) = loop {
            let mut stored = match guard.take().filter(|stored| stored.level >= level) {
                Some(stored) => stored,
                None => self.load(self.check_term()?).await?,
            };
            if let (Some(updates), stored) = blocking(move || Ok((stored.files.find_updates()?, stored))).await? {
                break (guard.insert(stored), updates);
            }
            sleep(backoff.next_delay()).await;
        };
        if !self.is_enabled(stored.level) {
            updates.into_iter().for_each(|update| stored.files.confirm(update));
            return Ok(());
        }
        self.store_updates(&mut stored.files, updates).await?;
        let marker = if stored.level >= LEVEL_CHAT_STATE { MARKER_AT_LEVEL_10 } else { &[] };
        if stored.marker.as_deref() != Some(marker) {
            self.propose(&chunks::put(&self.queue, COMPLETE_MARKER, 0, marker)).await?;
            stored.marker = Some(marker.to_vec());
        }
        Ok(())
    }

    async fn store_updates(&self, files: &mut LoggedFiles, updates: Vec<Update>) -> Result<(), CommitError> {
        let mut updates = updates.into_iter().peekable();
        while updates.peek().is_some() {
            let mut batch = Vec::new();
            let mut commands = Vec::new();
            while let Some(mut update) =
                updates.next_if(|next| commands.is_empty() || commands.len() + next.commands.len() <= BATCH_CHUNKS)
            {
                commands.append(&mut update.commands);
                batch.push(update);
            }
            self.propose(&commands).await?;
            batch.into_iter().for_each(|update| files.confirm(update));
        }
        Ok(())
    }

    /// The next serving node reads the log at its start, so a change counts only if this node still serves after it.
    async fn propose(&self, commands: &[pb::Command]) -> Result<(), CommitError> {
        for batch in commands.chunks(BATCH_CHUNKS) {
            self.check_term()?;
            self.cluster.propose(batch.to_vec()).await?;
        }
        self.check_term().map(drop)
    }
}

/// Whether nothing suggests that the log has better files. Blocking.
fn is_intact(files: &ReplicatedFiles, generated: &[&str]) -> io::Result<bool> {
    for name in generated {
        if wk_protected_files::inspect(&files.dir.join(name))?.state != State::Verified {
            return Ok(false);
        }
    }
    Ok(files.dir.join(TERM_FILE).exists() && files.protected.find_damage(&files.dir)?.is_empty())
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}
