//! Executes the parts of an import run in order, and saves the position, so that the run continues after a restart.
//!
//! Each part reads one list of the old server, newest entries first, and can be repeated. Conversations are imported before member lists and
//! messages. Otherwise this node could create conversations in which all messages are read.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use parking_lot::Mutex;
use wk_config::Retention;
use wk_proto::api::v1::ImportPhase;
use wk_types::Exit;
use wk_types::hash::hash_payload;

use super::changes::{Marks, Slot};
use super::check::Shown;
use super::lists::Lists;
use super::ours::{Ours, OursError};
use super::prints::Prints;
use super::progress::{Progress, What};
use super::saved::{Folder, Saved};
use super::source::{ListPosition, Source, SourceError};

/// Estimated number of messages per second that this node can store beside its other work.
const MESSAGES_A_SECOND: f64 = 5_000.0;

/// Reason why a run ends early.
#[derive(Debug, thiserror::Error)]
pub(super) enum Ending {
    /// A request to the old server has failed.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// A call to this node has failed.
    #[error(transparent)]
    Ours(#[from] OursError),
    /// The files of the import cannot be written.
    #[error("the folder of the import cannot be written")]
    Folder(#[from] io::Error),
}

impl Ending {
    /// Exit code of `wkctl`.
    pub(super) fn exit(&self) -> Exit {
        match self {
            Self::Source(SourceError::Token) => Exit::Denied,
            Self::Source(SourceError::Silent(_)) | Self::Ours(OursError::Silent(_) | OursError::Worker(_)) => Exit::Unreachable,
            Self::Source(SourceError::Missing(_) | SourceError::Moved(_) | SourceError::Strange(..) | SourceError::Client(_)) => {
                Exit::Usage
            }
            Self::Ours(OursError::Older) => Exit::Temporary,
            Self::Source(_) | Self::Ours(_) | Self::Folder(_) => Exit::Incomplete,
        }
    }

    /// Text for the operator, with the cause and what to do.
    pub(super) fn text(&self) -> String {
        let causes = std::iter::successors(std::error::Error::source(self), |err| err.source());
        let text = causes.fold(self.to_string(), |text, cause| format!("{text}: {cause}"));
        match self {
            Self::Source(SourceError::Token) => format!("{text}: give its `managerToken` with --token or in WK_IMPORT_TOKEN"),
            Self::Source(SourceError::Missing(_) | SourceError::Strange(..)) => {
                format!("{text}; an import reads an original WuKongIM of the releases 2.2")
            }
            _ => format!(
                "{text}; run the same command again to continue. Until then, incomplete channels accept no new messages: `wkctl import --stop` opens them"
            ),
        }
    }
}

/// A part of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    /// Blocks writes to channels that still lack messages. Covers the channels whose leader is the given node of the old cluster.
    Claim(u64),
    Users,
    Devices,
    /// System accounts and users with plugins.
    Accounts,
    Channels,
    /// Member lists of channels that have no row in the channel table, and one-to-one conversations.
    Pairs(u64),
    /// Data that only the logs of the old server have.
    Details,
    Messages(u64),
}

impl Part {
    /// Returns the parts of a run that imports from these nodes.
    fn all(nodes: &[u64]) -> Vec<Self> {
        let each = |part: fn(u64) -> Self| nodes.iter().copied().map(part);
        let people = [Self::Users, Self::Devices, Self::Accounts, Self::Channels];
        each(Self::Claim).chain(people).chain(each(Self::Pairs)).chain([Self::Details]).chain(each(Self::Messages)).collect()
    }

    fn phase(self) -> ImportPhase {
        match self {
            Self::Claim(_) => ImportPhase::Claim,
            Self::Users | Self::Devices | Self::Accounts => ImportPhase::People,
            Self::Channels | Self::Pairs(_) | Self::Details => ImportPhase::Channels,
            Self::Messages(_) => ImportPhase::Messages,
        }
    }
}

pub(super) struct Run {
    pub(super) source: Source,
    pub(super) ours: Ours,
    pub(super) shown: Shown,
    pub(super) prints: Arc<Prints>,
    pub(super) progress: Progress,
    /// Only counts the data, and writes nothing.
    pub(super) dry: bool,
    /// Channels stay closed for writing.
    pub(super) hold: bool,
    /// Maximum number of users, channels and logs that are imported in parallel.
    pub(super) at_once: usize,
    /// Retention limits of this node.
    pub(super) retention: Retention,
    pub(super) folder: Folder,
    /// Held until the last write to the folder has ended.
    pub(super) lock: Arc<File>,
    pub(super) saved: Mutex<Saved>,
    /// Users and channels that this process has already handled.
    pub(super) seen: Mutex<HashSet<u64>>,
    /// Channels and persons whose deny and allow lists have to be requested; `None`: all of them.
    pub(super) listed: Mutex<Option<HashSet<u64>>>,
    /// Member lists that cannot be requested by id. All of them are rebuilt from the old server's logs when the first one is needed.
    pub(super) lists: tokio::sync::Mutex<Option<Option<Lists>>>,
    /// Time that the old server needs to return the conversations of one user.
    pub(super) one_takes: Mutex<Duration>,
}

impl Run {
    /// Imports only the changes since the last run if they are known, else everything. An interrupted run continues where it stopped.
    pub(super) async fn go(&self) -> Result<(), Ending> {
        if self.dry {
            return self.all(&[]).await;
        }
        self.ours.ready().await?;
        let (slots, next) = self.marks().await?;
        let (since, is_new) = {
            let mut saved = self.saved.lock();
            if saved.next == Marks::default() {
                saved.next = next;
            }
            (saved.marks.clone(), (saved.parts, saved.created_at) == (0, 0))
        };
        if is_new && self.take_news(&slots, &since).await? {
            self.progress.begin(ImportPhase::Check, 0);
        } else {
            let listed = self.ever_listed(&slots).await?;
            *self.listed.lock() = listed;
            self.all(&slots).await?;
            *self.listed.lock() = None;
            self.progress.begin(ImportPhase::Check, 0);
            self.catch_up().await?;
        }
        self.open_streams().await?;
        self.check().await?;
        {
            let mut saved = self.saved.lock();
            let next = std::mem::take(&mut saved.next);
            saved.marks = if saved.refused { Marks::default() } else { next };
            saved.whole = true;
            saved.refused = false;
            saved.parts = 0;
            saved.created_at = 0;
            saved.missing = 0;
        }
        self.save().await
    }

    /// Imports changes since the start of this run, which may have been long ago.
    async fn catch_up(&self) -> Result<(), Ending> {
        let began = self.saved.lock().next.clone();
        let (slots, next) = self.marks().await?;
        self.seen.lock().clear();
        *self.lists.lock().await = None;
        if self.take_news(&slots, &began).await? {
            self.saved.lock().next = next;
        }
        Ok(())
    }

    /// Runs all remaining parts.
    async fn all(&self, slots: &[Slot]) -> Result<(), Ending> {
        let parts = Part::all(&self.saved.lock().nodes);
        loop {
            let (done, created_at) = {
                let saved = self.saved.lock();
                (saved.parts, saved.created_at)
            };
            let Some(part) = parts.get(done).copied() else { return Ok(()) };
            if self.progress.state().phase() != part.phase() {
                let all = if matches!(part, Part::Messages(_)) { self.saved.lock().missing } else { 0 };
                self.progress.begin(part.phase(), all);
            }
            let place = if created_at == 0 { ListPosition::default() } else { ListPosition::behind(created_at) };
            match part {
                Part::Claim(node) => self.claim(node, place).await?,
                Part::Users => self.users(place).await?,
                Part::Devices => self.devices(place).await?,
                Part::Accounts => self.accounts().await?,
                Part::Channels => self.channels(place).await?,
                Part::Pairs(_) | Part::Details | Part::Messages(_) if self.dry => {}
                Part::Pairs(node) => self.pairs(node, place).await?,
                Part::Details => {
                    self.history(slots).await?;
                    // From now on channels are opened, so their workers must know the new lists.
                    self.ours.forget().await?;
                }
                Part::Messages(node) => self.messages(node, place).await?,
            }
            {
                let mut saved = self.saved.lock();
                (saved.parts, saved.created_at) = (done + 1, 0);
            }
            self.save().await?;
        }
    }

    /// Saves the position in a list, from which the next process continues.
    pub(super) async fn reached(&self, place: &ListPosition) -> Result<(), Ending> {
        self.saved.lock().created_at = place.created_at;
        self.save().await
    }

    async fn save(&self) -> Result<(), Ending> {
        if self.dry {
            return Ok(());
        }
        let saved = Saved { state: self.progress.state(), ..self.saved.lock().clone() };
        let prints = Arc::clone(&self.prints);
        let folder = self.folder.clone();
        let lock = Arc::clone(&self.lock);
        let written = tokio::task::spawn_blocking(move || {
            let _lock = lock;
            prints.flush().and_then(|()| folder.write(&saved))
        });
        Ok(written.await.map_err(io::Error::other)??)
    }

    /// Estimated duration of the import, for the operator.
    pub(super) fn estimate(&self) -> String {
        let [users, channels, messages] = [What::Users, What::Channels, What::Messages].map(|what| self.progress.all(what));
        let seconds = self.one_takes.lock().as_secs_f64() * (users + channels) as f64 + messages as f64 / MESSAGES_A_SECOND;
        format!("an import takes about {}", if seconds < 90.0 { "a minute".to_owned() } else { format!("{:.0} minutes", seconds / 60.0) })
    }

    /// Whether this process handles the object for the first time.
    pub(super) fn is_new(&self, kind: &str, id: &str) -> bool {
        self.seen.lock().insert(hash_payload(format!("{kind}\n{id}").as_bytes()))
    }
}

/// Runs `work` for all items, at most `at_once` in parallel, until one fails.
pub(super) async fn each<T, F>(items: Vec<T>, at_once: usize, work: impl Fn(T) -> F) -> Result<(), Ending>
where
    F: Future<Output = Result<(), Ending>>,
{
    let at_once = at_once.min(items.len());
    let items = Mutex::new(items.into_iter());
    let next = || items.lock().next();
    let worker = |_| async {
        while let Some(item) = next() {
            work(item).await?;
        }
        Ok(())
    };
    try_join_all((0..at_once).map(worker)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversations_come_before_lists_and_these_before_messages() {
        let parts = Part::all(&[1, 2]);
        assert_eq!(parts.len(), 11);
        assert!(parts.is_sorted_by_key(|part| i32::from(part.phase())));
        assert_eq!((parts.first(), parts.last()), (Some(&Part::Claim(1)), Some(&Part::Messages(2))));
    }

    #[tokio::test]
    async fn all_items_are_done_until_one_fails() {
        let done = Mutex::new(Vec::new());
        let work = |item: u32| {
            done.lock().push(item);
            async move { if item == 7 { Err(Ending::Folder(io::Error::other("full"))) } else { Ok(()) } }
        };
        assert!(each((0..7).collect(), 3, work).await.is_ok() && done.lock().len() == 7);
        assert!(each(vec![7, 8], 1, work).await.is_err() && done.lock().len() == 8);
        assert!(each(Vec::new(), 3, work).await.is_ok());
    }
}
