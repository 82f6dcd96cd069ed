//! Stores files of the serving node in the raft log, so that no acknowledged change is lost in a failover.
//!
//! The daemon reads and writes its files as on a single node, and calls [`FileLog::commit`] before it answers. A node
//! that begins to serve first makes its files equal to the stored ones. The first commit at feature level 9 migrates
//! the existing files, and stores [`COMPLETE_MARKER`] last.
//!
//! Without that marker the files count. They also count in the term that `.term` names, the last one in which this node
//! served. For backups, the files are also copied to all nodes in the background.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Component, Path};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use wk_base::clock::until_next_tick;
use wk_base::error::error_chain;
use wk_base::file::{self, MODE_PRIVATE};
use wk_proto::FILE_QUEUE_PREFIX;
use wk_proto::cluster::v1 as pb;
use wk_proto::link::v1::FileState;
use wk_rpc::limits::RECONNECT_BACKOFF;
use wk_rpc::{CallError, ClusterDataClient};
use wk_telemetry::LogRateLimiter;
use wk_types::features::LEVEL_RECOVERY;

use super::chunks::{self, CHUNK_BYTES};
use super::{FileStates, Listings, ReplicatedFiles, file_state};
use crate::Context;

/// Empty file that exists only in the log. Without it, the log lacks files.
const COMPLETE_MARKER: &str = ".complete";
/// Local file with the serving term in which the local files are the newest ones.
const TERM_FILE: &str = ".term";
/// Interval at which changes are stored that nobody waits for.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for a commit. It covers a failover.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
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

/// Clones share the state. The default stores nothing, as on a single node.
#[derive(Debug, Clone, Default)]
pub struct FileLog(Option<Arc<Inner>>);

#[derive(Debug)]
struct Inner {
    files: ReplicatedFiles,
    queue: String,
    context: Context,
    cluster: ClusterDataClient,
    /// Held during a commit. `None`: this process has not begun to serve.
    stored: Mutex<Option<Stored>>,
}

/// What the log has.
#[derive(Debug, Default)]
struct Stored {
    serving_term: u64,
    /// The local state of each stored file. If the local file differs, only the size is set.
    states: FileStates,
    is_complete: bool,
    listings: Listings,
}

/// Commands that make the log equal to a local file. `None`: the file was removed.
type Update = (String, Option<FileState>, Vec<pb::Command>);

impl FileLog {
    /// Does nothing until [`Self::recover`] is called.
    pub fn new(files: ReplicatedFiles, context: &Context, cluster: &ClusterDataClient) -> Self {
        let (queue, cluster) = (format!("{FILE_QUEUE_PREFIX}{}", files.daemon), cluster.clone());
        let inner = Inner { files, queue, context: context.clone(), cluster, stored: Mutex::default() };
        Self(context.config().cluster.is_multi_node().then(|| Arc::new(inner)))
    }

    /// Makes the local files equal to the stored ones, and begins to store changes. Call it once, when this node
    /// serves, and before the files are used. It retries until it succeeds.
    pub async fn recover(&self) {
        let Some(inner) = &self.0 else { return };
        let mut backoff = RECONNECT_BACKOFF;
        let stored = loop {
            match inner.load().await {
                Ok(stored) => break stored,
                Err(err) => tracing::warn!(err = error_chain(&err), "the files of the serving node are not loaded yet"),
            }
            sleep(backoff.next_delay()).await;
        };
        *inner.stored.lock().await = Some(stored);
        let (log, stop) = (self.clone(), inner.context.shutdown_token());
        inner.context.tasks().spawn(stop.run_until_cancelled_owned(async move {
            loop {
                // The error is logged.
                drop(log.commit().await);
                sleep(until_next_tick(COMMIT_INTERVAL)).await;
            }
        }));
    }

    /// Returns when all changes so far are on a quorum, or at once below feature level 9.
    ///
    /// # Errors
    /// [`CommitError`]. It is logged.
    ///
    /// # Cancel safety
    /// The next commit repeats what a cancelled one has not finished.
    pub async fn commit(&self) -> Result<(), CommitError> {
        let Some(inner) = &self.0 else { return Ok(()) };
        let result = timeout(COMMIT_TIMEOUT, inner.store_changes()).await.unwrap_or(Err(CommitError::Timeout));
        if let Err(err) = &result
            && let Some(suppressed) = FAILURE_LOG.check()
        {
            tracing::warn!(
                err = error_chain(err),
                suppressed,
                "changes are on this node only: a failover would lose them"
            );
        }
        result
    }
}

impl Inner {
    fn serving_term(&self) -> Option<u64> {
        // A node without a lease is alone.
        let Some(lease) = self.context.current_lease() else { return Some(0) };
        lease.is_held_by(self.files.node).then_some(lease.serving_term)
    }

    /// The client knows the feature level only from replies, so an idle daemon has to ask.
    async fn is_enabled(&self) -> Result<bool, CallError> {
        if self.cluster.feature_level() < LEVEL_RECOVERY {
            self.cluster.lookup(Vec::new()).await?;
        }
        Ok(self.cluster.feature_level() >= LEVEL_RECOVERY)
    }

    fn is_logged(&self, name: &str) -> bool {
        let is_inside = Path::new(name).components().all(|part| matches!(part, Component::Normal(_)));
        is_inside && self.files.logged.iter().any(|prefix| name.starts_with(prefix))
    }

    fn list(&self, listings: &mut Listings) -> io::Result<FileStates> {
        let mut states = self.files.list(listings)?;
        states.retain(|name, _| self.is_logged(name));
        Ok(states)
    }

    async fn load(self: &Arc<Self>) -> Result<Stored, CommitError> {
        self.cluster.ready().await;
        let serving_term = self.serving_term().ok_or(CommitError::NotServing)?;
        let (mut contents, mut after) = (BTreeMap::new(), None);
        while self.is_enabled().await? {
            let request = pb::SpoolRequest { queue: self.queue.clone(), limit: READ_ROWS, after, all_nodes: false };
            let page = self.cluster.read_spool(request).await?;
            page.rows.iter().for_each(|row| chunks::assemble(&mut contents, row));
            after = page.rows.last().and_then(|row| row.key.clone());
            if !page.more {
                break;
            }
        }
        let this = Arc::clone(self);
        Ok(blocking(move || this.adopt(contents, serving_term)).await?)
    }

    /// Compares the local files with the stored `contents`. If another node has served meanwhile, replaces them.
    fn adopt(&self, mut contents: BTreeMap<String, Vec<u8>>, serving_term: u64) -> io::Result<Stored> {
        let (folder, is_complete) = (&self.files.folder, contents.contains_key(COMPLETE_MARKER));
        contents.retain(|name, _| self.is_logged(name));
        create_folder(folder)?;
        let mut stored = Stored { serving_term, is_complete, ..Stored::default() };
        let has_served = fs::read_to_string(folder.join(TERM_FILE)).is_ok_and(|term| term == serving_term.to_string());
        let replaces_files = is_complete && !has_served;
        let local = self.list(&mut Listings::new())?;
        for name in local.keys().filter(|name| replaces_files && !contents.contains_key(*name)) {
            file::remove(&folder.join(name))?;
        }
        for (name, content) in contents {
            let path = folder.join(&name);
            let state = match local.get(&name).filter(|_| fs::read(&path).is_ok_and(|local| local == content)) {
                Some(state) => *state,
                None if replaces_files => {
                    create_folder(path.parent().unwrap_or(folder))?;
                    file::replace(&path, MODE_PRIVATE, &content)?;
                    file_state(self.files.node, &fs::metadata(&path)?)
                }
                None => FileState { bytes: content.len() as u64, ..FileState::default() },
            };
            stored.states.insert(name, state);
        }
        if !has_served {
            file::replace(&folder.join(TERM_FILE), MODE_PRIVATE, serving_term.to_string())?;
        }
        Ok(stored)
    }

    async fn store_changes(self: &Arc<Self>) -> Result<(), CommitError> {
        if !self.is_enabled().await? {
            return Ok(());
        }
        let mut guard = self.stored.lock().await;
        let stored = guard.as_mut().ok_or(CommitError::NotServing)?;
        let (this, mut listings, known) =
            (Arc::clone(self), std::mem::take(&mut stored.listings), stored.states.clone());
        let (updates, listings) = blocking(move || Ok((this.find_updates(&known, &mut listings)?, listings))).await?;
        stored.listings = listings;
        let mut updates = updates.into_iter().peekable();
        while updates.peek().is_some() {
            let (mut states, mut commands) = (Vec::new(), Vec::new());
            while let Some((name, state, own)) =
                updates.next_if(|(.., own)| commands.is_empty() || commands.len() + own.len() <= BATCH_CHUNKS)
            {
                states.push((name, state));
                commands.extend(own);
            }
            self.propose(&commands, stored.serving_term).await?;
            for (name, state) in states {
                match state {
                    Some(state) => stored.states.insert(name, state),
                    None => stored.states.remove(&name),
                };
            }
        }
        if !stored.is_complete {
            self.propose(&chunks::put(&self.queue, COMPLETE_MARKER, 0, &[]), stored.serving_term).await?;
            stored.is_complete = true;
        }
        Ok(())
    }

    /// The next serving node reads the log only once, so a change counts only if this node still serves after it.
    async fn propose(&self, commands: &[pb::Command], serving_term: u64) -> Result<(), CommitError> {
        let check_term = || (self.serving_term() == Some(serving_term)).then_some(()).ok_or(CommitError::NotServing);
        for batch in commands.chunks(BATCH_CHUNKS) {
            check_term()?;
            self.cluster.propose(batch.to_vec()).await?;
        }
        check_term()
    }

    /// Changes of the local files, the smallest first, so that passwords and permissions do not wait for large files.
    fn find_updates(&self, known: &FileStates, listings: &mut Listings) -> io::Result<Vec<Update>> {
        let (current, mut updates) = (self.list(listings)?, Vec::new());
        for (name, old) in known.iter().filter(|(name, _)| !current.contains_key(*name)) {
            updates.push((name.clone(), None, chunks::remove(&self.queue, name, 0..chunks::count(old.bytes))));
        }
        for name in current.iter().filter(|(name, state)| known.get(*name) != Some(state)).map(|(name, _)| name) {
            match self.read_update(name, known.get(name)) {
                // The next commit finds that the file is gone.
                Err(err) if err.kind() == io::ErrorKind::NotFound => {}
                update => updates.push(update?),
            }
        }
        updates.sort_by_key(|(.., commands)| commands.len());
        Ok(updates)
    }

    fn read_update(&self, name: &str, old: Option<&FileState>) -> io::Result<Update> {
        let mut file = File::open(self.files.folder.join(name))?;
        let state = file_state(self.files.node, &file.metadata()?);
        let has_grown =
            |old: &&FileState| (old.node, old.inode) == (state.node, state.inode) && old.bytes <= state.bytes;
        let unchanged = old.filter(has_grown).filter(|_| self.files.append_only.contains(&name));
        let first = unchanged.map_or(0, |old| chunks::count(old.bytes) - 1);
        let (offset, mut tail) = (file.seek(SeekFrom::Start((first * CHUNK_BYTES) as u64))?, Vec::new());
        file.take(state.bytes - offset).read_to_end(&mut tail)?;
        let mut commands = chunks::put(&self.queue, name, first, &tail);
        let surplus = chunks::count(state.bytes)..old.map_or(0, |old| chunks::count(old.bytes));
        commands.extend(chunks::remove(&self.queue, name, surplus));
        Ok((name.to_owned(), Some(state), commands))
    }
}

fn create_folder(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}
