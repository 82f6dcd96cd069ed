//! Crash record of a receiver: a small file that names the item being handled. After a crash, the next run
//! reads which item caused it.
//!
//! The record survives a crash because it is in the page cache. It lets the sender refuse only the item that killed the
//! receiver, and not others that were in flight. Only replayed items are recorded. That is enough, because an item is
//! refused only after the second crash, and by then it is a replay.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use wk_types::{Incarnation, InstanceName};

use crate::outbox::Position;

/// Format version of the record. A record with another version is ignored.
const VERSION: u8 = 1;
const RECORD_BYTES: usize = 64;
const NAME_BYTES_MAX: usize = RECORD_BYTES - HEADER_BYTES;
/// Size of the version, state and name length, then incarnation and position. Unit: bytes.
const HEADER_BYTES: usize = 3 + 8 + 8;

/// An item that a receiver was handling.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ItemInProgress {
    /// Sender of the item.
    pub sender: String,
    /// Incarnation of the sender.
    pub incarnation: Incarnation,
    /// Position on the link from the sender.
    pub position: Position,
}

/// How the previous run of this receiver ended.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum PreviousExit {
    /// Unknown: there was no previous run, or it died without a replayed item in progress.
    #[default]
    Unknown,
    /// It drained.
    Drained,
    /// It died while it was handling this item.
    Crashed(ItemInProgress),
}

impl PreviousExit {
    /// Returns [`PreviousExit::Unknown`] for a death from outside (`WK_LAST_END=killed`), because the item was not the
    /// cause.
    #[must_use]
    pub fn unless_killed(self, killed: bool) -> Self {
        match self {
            Self::Crashed(_) if killed => Self::Unknown,
            previous_exit => previous_exit,
        }
    }

    fn encode(&self) -> [u8; RECORD_BYTES] {
        let mut record = [0; RECORD_BYTES];
        let (state, name, incarnation, position) = match self {
            Self::Unknown => (0, "", 0, 0),
            Self::Drained => (1, "", 0, 0),
            Self::Crashed(item) => (2, item.sender.as_str(), item.incarnation, item.position),
        };
        let name = name.as_bytes().get(..name.len().min(NAME_BYTES_MAX)).unwrap_or_default();
        let fields = [VERSION, state, u8::try_from(name.len()).unwrap_or(0)].into_iter();
        let fields = fields.chain(incarnation.to_le_bytes()).chain(position.to_le_bytes()).chain(name.iter().copied());
        record.iter_mut().zip(fields).for_each(|(to, from)| *to = from);
        record
    }

    fn decode(record: &[u8]) -> Self {
        let read_u64 = |offset: usize| {
            record.get(offset..offset + 8).and_then(|b| b.try_into().ok()).map_or(0, u64::from_le_bytes)
        };
        match record {
            [VERSION, 1, ..] => Self::Drained,
            [VERSION, 2, len, ..] => {
                let name = record
                    .get(HEADER_BYTES..HEADER_BYTES + usize::from(*len))
                    .and_then(|name| std::str::from_utf8(name).ok());
                let Some(sender) = name else { return Self::Unknown };
                Self::Crashed(ItemInProgress {
                    sender: sender.to_owned(),
                    incarnation: read_u64(3),
                    position: read_u64(11),
                })
            }
            _ => Self::Unknown,
        }
    }
}

/// Crash record file of one instance, kept across its runs. Writes do not block, because they only go to the page
/// cache.
#[derive(Debug, Default)]
pub struct CrashRecord {
    file: Option<File>,
}

impl CrashRecord {
    /// Opens the file at `path` and returns what the previous run left in it. Creates the file and its folder if
    /// needed.
    ///
    /// # Errors
    /// The file cannot be opened or created.
    pub fn open(path: &Path) -> io::Result<(Self, PreviousExit)> {
        if let Some(dir) = path.parent() {
            std::fs::create_dir_all(dir)?;
        }
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        let mut record = [0; RECORD_BYTES];
        let read_bytes = file.read_at(&mut record, 0)?;
        let previous_exit = PreviousExit::decode(record.get(..read_bytes).unwrap_or_default());
        let this = Self { file: Some(file) };
        if previous_exit == PreviousExit::Drained {
            this.write(&PreviousExit::Unknown);
        }
        // Keep the record of a crash until this run handles an item, because this run may die before it has informed
        // the senders.
        Ok((this, previous_exit))
    }

    /// Records that this run begins to handle a replayed item.
    pub fn begin_item(&self, sender: InstanceName, incarnation: Incarnation, position: Position) {
        if self.file.is_some() {
            self.write(&PreviousExit::Crashed(ItemInProgress { sender: sender.to_string(), incarnation, position }));
        }
    }

    /// Records that the item is done.
    pub fn end_item(&self) {
        self.write(&PreviousExit::Unknown);
    }

    /// Records that this run ends with a drain.
    pub fn mark_drained(&self) {
        self.write(&PreviousExit::Drained);
    }

    fn write(&self, record: &PreviousExit) {
        if let Some(file) = &self.file
            && let Err(err) = file.write_all_at(&record.encode(), 0)
        {
            // Without the record, the faulty item is found by isolating items, which is slower.
            tracing::debug!(%err, "crash record cannot be written");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn external_kill_blames_no_item() {
        let crashed = PreviousExit::Crashed(ItemInProgress { sender: "api@0".into(), incarnation: 1, position: 2 });
        assert_eq!(
            (crashed.clone().unless_killed(true), crashed.clone().unless_killed(false)),
            (PreviousExit::Unknown, crashed)
        );
        assert_eq!(PreviousExit::Drained.unless_killed(true), PreviousExit::Drained);
    }
    use wk_types::{Daemon, Pool};

    #[test]
    fn next_incarnation_reads_the_previous_exit() {
        let dir = tempfile::tempdir().expect("temp dir");
        let path = dir.path().join("boxes/worker.user@0");
        let open = || CrashRecord::open(&path).expect("a file");
        let name = InstanceName { daemon: Daemon::Worker(Pool::Channel), slot: 12 };
        let (first, previous_exit) = open();
        assert_eq!(previous_exit, PreviousExit::Unknown);
        first.begin_item(name, u64::MAX, 7);
        let crashed =
            PreviousExit::Crashed(ItemInProgress { sender: name.to_string(), incarnation: u64::MAX, position: 7 });
        assert_eq!(open().1, crashed);
        let (third, previous_exit) = open();
        assert_eq!(previous_exit, crashed, "the second run crashed before it handled an item");
        third.end_item();
        assert_eq!(open().1, PreviousExit::Unknown);
        third.mark_drained();
        assert_eq!(open().1, PreviousExit::Drained);
        assert_eq!(open().1, PreviousExit::Unknown, "the run after the drain crashed");
    }

    #[test]
    fn invalid_record_decodes_as_unknown() {
        for record in [
            &b""[..],
            &[9; 64],
            &[VERSION, 2, 200],
            &[VERSION, 2, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff],
        ] {
            assert_eq!(PreviousExit::decode(record), PreviousExit::Unknown);
        }
        assert_eq!(PreviousExit::decode(&PreviousExit::Drained.encode()), PreviousExit::Drained);
    }
}
