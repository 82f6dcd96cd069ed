//! Executes the steps of an import run in order, and saves the position, so that the run continues after a restart.
//!
//! Each step reads one list of the old server, newest entries first, and can be repeated. Conversations are imported
//! before member lists and messages. Otherwise this node could create conversations in which all messages are read.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use parking_lot::Mutex;
use wk_config::Retention;
use wk_os::error::error_chain;
use wk_proto::api::v1::ImportPhase;
use wk_types::Exit;
use wk_types::hash::hash_payload;

use super::checkpoint::{Checkpoint, ImportDir};
use super::fingerprints::Fingerprints;
use super::list_replay::ReplayedLists;
use super::metadata_log::{LogPositions, Slot};
use super::progress::{Category, Progress};
use super::source::{ListPosition, Source, SourceError};
use super::target::{Target, TargetError};
use super::verify::ConversationReader;

/// Estimated number of messages per second that this node can store beside its other work.
const MESSAGES_PER_SECOND: f64 = 5_000.0;

/// Reason why a run ends early.
#[derive(Debug, thiserror::Error)]
pub(super) enum ImportError {
    /// A request to the old server has failed.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// A call to this node has failed.
    #[error(transparent)]
    Target(#[from] TargetError),
    /// The files of the import cannot be written.
    #[error("the folder of the import cannot be written")]
    Io(#[from] io::Error),
}

impl ImportError {
    /// Exit code of `wkctl`.
    pub(super) fn exit_code(&self) -> Exit {
        match self {
            Self::Source(SourceError::Unauthorized) => Exit::Denied,
            Self::Source(SourceError::Unresponsive(_))
            | Self::Target(TargetError::Unresponsive(_) | TargetError::Worker(_)) => Exit::Unreachable,
            Self::Source(
                SourceError::NotFound(_)
                | SourceError::Moved(_)
                | SourceError::UnexpectedFormat(..)
                | SourceError::Client(_),
            ) => Exit::Usage,
            Self::Target(TargetError::UpgradePending) => Exit::Temporary,
            Self::Source(_) | Self::Target(_) | Self::Io(_) => Exit::Incomplete,
        }
    }

    /// Text for the operator, with the cause and what to do.
    pub(super) fn operator_text(&self) -> String {
        let text = error_chain(self);
        match self {
            Self::Source(SourceError::Unauthorized) => {
                format!("{text}: give its `managerToken` with --token or in WK_IMPORT_TOKEN")
            }
            Self::Source(SourceError::NotFound(_) | SourceError::UnexpectedFormat(..)) => {
                format!("{text}; an import reads an original WuKongIM of version 2.2")
            }
            _ => format!(
                "{text}; run the same command again to continue. Until then, incomplete channels accept no new \
                 messages: `wkctl import --stop` opens them"
            ),
        }
    }
}

/// A step of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Blocks writes to channels that still lack messages. Covers the channels whose leader is the given node of the
    /// old cluster.
    CloseIncomplete(u64),
    Users,
    Devices,
    /// System accounts and users with plugins.
    Accounts,
    Channels,
    /// Member lists of channels that have no row in the channel table, and one-to-one conversations.
    ImplicitChannels(u64),
    /// Data that only the metadata logs of the old server have.
    FlagsAndDeletions,
    Messages(u64),
}

impl Step {
    /// Returns the steps of a run that imports from these nodes.
    fn all(nodes: &[u64]) -> Vec<Self> {
        let per_node = |step: fn(u64) -> Self| nodes.iter().copied().map(step);
        let global_steps = [Self::Users, Self::Devices, Self::Accounts, Self::Channels];
        per_node(Self::CloseIncomplete)
            .chain(global_steps)
            .chain(per_node(Self::ImplicitChannels))
            .chain([Self::FlagsAndDeletions])
            .chain(per_node(Self::Messages))
            .collect()
    }

    fn phase(self) -> ImportPhase {
        match self {
            Self::CloseIncomplete(_) => ImportPhase::Claim,
            Self::Users | Self::Devices | Self::Accounts => ImportPhase::People,
            Self::Channels | Self::ImplicitChannels(_) | Self::FlagsAndDeletions => ImportPhase::Channels,
            Self::Messages(_) => ImportPhase::Messages,
        }
    }
}

pub(super) struct ImportRun {
    pub(super) source: Source,
    pub(super) target: Target,
    pub(super) conversation_reader: ConversationReader,
    pub(super) fingerprints: Arc<Fingerprints>,
    pub(super) progress: Progress,
    /// Only counts the data, and writes nothing.
    pub(super) is_dry_run: bool,
    /// Channels stay closed for writing.
    pub(super) keep_closed: bool,
    /// Maximum number of users and channels that are imported in parallel.
    pub(super) concurrency: usize,
    /// Retention limits of this node.
    pub(super) retention: Retention,
    pub(super) dir: ImportDir,
    /// Held until the last write to the folder has ended.
    pub(super) dir_lock: Arc<File>,
    pub(super) checkpoint: Mutex<Checkpoint>,
    /// Users and channels that this process has already handled.
    pub(super) visited: Mutex<HashSet<u64>>,
    /// Channels and users whose deny and allow lists have to be requested; `None`: all of them.
    pub(super) access_list_channels: Mutex<Option<HashSet<u64>>>,
    /// Member lists that cannot be requested by id. All of them are rebuilt from the old server's logs when the first
    /// one is needed.
    pub(super) replayed_lists: tokio::sync::Mutex<Option<Option<ReplayedLists>>>,
    /// Time that the old server needs to return the conversations of one user.
    pub(super) time_per_user: Mutex<Duration>,
}

impl ImportRun {
    /// Imports only the changes since the last run if they are known, else everything. An interrupted run continues
    /// where it stopped.
    pub(super) async fn execute(&self) -> Result<(), ImportError> {
        if self.is_dry_run {
            return self.run_steps(&[]).await;
        }
        self.target.wait_ready().await?;
        let (slots, positions) = self.fetch_log_positions().await?;
        let (since, is_fresh_run) = {
            let mut checkpoint = self.checkpoint.lock();
            if checkpoint.start_positions == LogPositions::default() {
                checkpoint.start_positions = positions;
            }
            (checkpoint.synced_positions.clone(), (checkpoint.steps_done, checkpoint.cursor_created_at) == (0, 0))
        };
        if is_fresh_run && self.import_incremental(&slots, &since).await? {
            self.progress.begin_phase(ImportPhase::Check, 0);
        } else {
            let channel_hashes = self.channels_with_access_lists(&slots).await?;
            *self.access_list_channels.lock() = channel_hashes;
            self.run_steps(&slots).await?;
            *self.access_list_channels.lock() = None;
            self.progress.begin_phase(ImportPhase::Check, 0);
            self.catch_up().await?;
        }
        self.refresh_open_streams().await?;
        self.verify_and_finish().await?;
        {
            let mut checkpoint = self.checkpoint.lock();
            let positions = std::mem::take(&mut checkpoint.start_positions);
            checkpoint.synced_positions = if checkpoint.had_refusal { LogPositions::default() } else { positions };
            checkpoint.has_completed_run = true;
            checkpoint.had_refusal = false;
            checkpoint.steps_done = 0;
            checkpoint.cursor_created_at = 0;
            checkpoint.missing_messages = 0;
        }
        self.save().await?;
        self.warn_about_missing_tokens();
        Ok(())
    }

    /// Imports changes since the start of this run, which may have been long ago.
    async fn catch_up(&self) -> Result<(), ImportError> {
        let since = self.checkpoint.lock().start_positions.clone();
        let (slots, positions) = self.fetch_log_positions().await?;
        self.visited.lock().clear();
        *self.replayed_lists.lock().await = None;
        if self.import_incremental(&slots, &since).await? {
            self.checkpoint.lock().start_positions = positions;
        }
        Ok(())
    }

    /// Runs all remaining steps.
    async fn run_steps(&self, slots: &[Slot]) -> Result<(), ImportError> {
        let steps = Step::all(&self.checkpoint.lock().nodes);
        loop {
            let (steps_done, cursor_created_at) = {
                let checkpoint = self.checkpoint.lock();
                (checkpoint.steps_done, checkpoint.cursor_created_at)
            };
            let Some(step) = steps.get(steps_done).copied() else { return Ok(()) };
            if self.progress.state().phase() != step.phase() {
                let total = if matches!(step, Step::Messages(_)) { self.checkpoint.lock().missing_messages } else { 0 };
                self.progress.begin_phase(step.phase(), total);
            }
            let position =
                if cursor_created_at == 0 { ListPosition::default() } else { ListPosition::after(cursor_created_at) };
            match step {
                Step::CloseIncomplete(node) => self.close_incomplete_channels(node, position).await?,
                Step::Users => self.import_users(position).await?,
                Step::Devices => self.import_devices(position).await?,
                Step::Accounts => self.import_accounts().await?,
                Step::Channels => self.import_channels(position).await?,
                Step::ImplicitChannels(_) | Step::FlagsAndDeletions | Step::Messages(_) if self.is_dry_run => {}
                Step::ImplicitChannels(node) => self.import_implicit_channels(node, position).await?,
                Step::FlagsAndDeletions => {
                    self.import_flags_and_deletions(slots).await?;
                    // From now on channels are opened, so their workers must know the new lists.
                    self.target.invalidate_caches().await?;
                }
                Step::Messages(node) => self.import_messages(node, position).await?,
            }
            {
                let mut checkpoint = self.checkpoint.lock();
                (checkpoint.steps_done, checkpoint.cursor_created_at) = (steps_done + 1, 0);
            }
            self.save().await?;
        }
    }

    /// Saves the position in a list, from which the next process continues.
    pub(super) async fn save_position(&self, position: &ListPosition) -> Result<(), ImportError> {
        self.checkpoint.lock().cursor_created_at = position.created_at;
        self.save().await
    }

    async fn save(&self) -> Result<(), ImportError> {
        if self.is_dry_run {
            return Ok(());
        }
        let checkpoint = Checkpoint { state: self.progress.state(), ..self.checkpoint.lock().clone() };
        let fingerprints = Arc::clone(&self.fingerprints);
        let dir = self.dir.clone();
        let lock = Arc::clone(&self.dir_lock);
        let task = tokio::task::spawn_blocking(move || {
            let _lock = lock;
            fingerprints.flush().and_then(|()| dir.write(&checkpoint))
        });
        Ok(task.await.map_err(io::Error::other)??)
    }

    /// Estimated duration of the import, for the operator.
    pub(super) fn estimate_duration(&self) -> String {
        let [users, channels, messages] = [Category::Users, Category::Channels, Category::Messages]
            .map(|category| self.progress.found_count(category));
        let seconds =
            self.time_per_user.lock().as_secs_f64() * (users + channels) as f64 + messages as f64 / MESSAGES_PER_SECOND;
        format!(
            "an import takes about {}",
            if seconds < 90.0 { "a minute".to_owned() } else { format!("{:.0} minutes", seconds / 60.0) }
        )
    }

    /// Whether this process handles the object for the first time.
    pub(super) fn mark_visited(&self, kind: &str, id: &str) -> bool {
        self.visited.lock().insert(hash_payload(format!("{kind}\n{id}").as_bytes()))
    }
}

/// Runs `work` for all items, at most `concurrency` in parallel, until one fails.
pub(super) async fn try_for_each<T, F>(
    items: Vec<T>,
    concurrency: usize,
    work: impl Fn(T) -> F,
) -> Result<(), ImportError>
where
    F: Future<Output = Result<(), ImportError>>,
{
    let concurrency = concurrency.min(items.len());
    let items = Mutex::new(items.into_iter());
    let next_item = || items.lock().next();
    let worker = |_| async {
        while let Some(item) = next_item() {
            work(item).await?;
        }
        Ok(())
    };
    try_join_all((0..concurrency).map(worker)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_ordered_by_phase() {
        let steps = Step::all(&[1, 2]);
        assert_eq!(steps.len(), 11);
        assert!(steps.is_sorted_by_key(|step| i32::from(step.phase())));
        assert_eq!((steps.first(), steps.last()), (Some(&Step::CloseIncomplete(1)), Some(&Step::Messages(2))));
    }

    #[tokio::test]
    async fn try_for_each_stops_at_the_first_error() {
        let done = Mutex::new(Vec::new());
        let work = |item: u32| {
            done.lock().push(item);
            async move { if item == 7 { Err(ImportError::Io(io::Error::other("full"))) } else { Ok(()) } }
        };
        assert!(try_for_each((0..7).collect(), 3, work).await.is_ok());
        assert_eq!(done.lock().len(), 7);
        assert!(try_for_each(vec![7, 8], 1, work).await.is_err());
        assert_eq!(done.lock().len(), 8);
        assert!(try_for_each(Vec::new(), 3, work).await.is_ok());
    }
}
