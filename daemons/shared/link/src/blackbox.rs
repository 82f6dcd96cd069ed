//! Black box of a receiver: a small file (the *note*) that names the item being handled. After a crash, the next run reads which item caused it.
//!
//! The note survives a crash because it is in the page cache. It lets the sender refuse only the item that killed the receiver, and not others that
//! were in flight. Only replayed items are noted. That is enough, because an item is refused only after the second crash, and by then it is a replay.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use wk_types::{Incarnation, InstanceName};

use crate::ring::Position;

/// Format version of the note. A note with another version is ignored.
const VERSION: u8 = 1;
const NOTE_BYTES: usize = 64;
const NAME_BYTES_MAX: usize = NOTE_BYTES - HEAD_BYTES;
/// Size of the version, state and name length, then incarnation and position. Unit: bytes.
const HEAD_BYTES: usize = 3 + 8 + 8;

/// An item that a receiver was handling.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Handled {
    /// Sender of the item.
    pub sender: String,
    /// Incarnation of the sender.
    pub incarnation: Incarnation,
    /// Position on the link from the sender.
    pub position: Position,
}

/// How the previous run of this receiver ended.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Past {
    /// Unknown: there was no previous run, or it died without a replayed item in progress.
    #[default]
    Unknown,
    /// It drained.
    Drained,
    /// It died while it was handling this item.
    Died(Handled),
}

impl Past {
    /// Returns [`Past::Unknown`] for a death from outside (`WK_LAST_END=killed`), because the item was not the cause.
    #[must_use]
    pub fn or_killed(self, killed: bool) -> Self {
        match self {
            Self::Died(_) if killed => Self::Unknown,
            past => past,
        }
    }

    fn encode(&self) -> [u8; NOTE_BYTES] {
        let mut note = [0; NOTE_BYTES];
        let (state, name, incarnation, position) = match self {
            Self::Unknown => (0, "", 0, 0),
            Self::Drained => (1, "", 0, 0),
            Self::Died(item) => (2, item.sender.as_str(), item.incarnation, item.position),
        };
        let name = name.as_bytes().get(..name.len().min(NAME_BYTES_MAX)).unwrap_or_default();
        let fields = [VERSION, state, u8::try_from(name.len()).unwrap_or(0)].into_iter();
        let fields = fields.chain(incarnation.to_le_bytes()).chain(position.to_le_bytes()).chain(name.iter().copied());
        note.iter_mut().zip(fields).for_each(|(to, from)| *to = from);
        note
    }

    fn decode(note: &[u8]) -> Self {
        let number = |at: usize| note.get(at..at + 8).and_then(|b| b.try_into().ok()).map_or(0, u64::from_le_bytes);
        match note {
            [VERSION, 1, ..] => Self::Drained,
            [VERSION, 2, len, ..] => {
                let name = note.get(HEAD_BYTES..HEAD_BYTES + usize::from(*len)).and_then(|name| std::str::from_utf8(name).ok());
                let item = |sender: &str| Handled { sender: sender.to_owned(), incarnation: number(3), position: number(11) };
                name.map_or(Self::Unknown, |sender| Self::Died(item(sender)))
            }
            _ => Self::Unknown,
        }
    }
}

/// Note file of one instance, kept across its runs. Writes do not block, because they only go to the page cache.
#[derive(Debug, Default)]
pub struct BlackBox {
    file: Option<File>,
}

impl BlackBox {
    /// Opens the note at `path` and returns what the previous run left in it. Creates the file and its folder if needed.
    ///
    /// # Errors
    /// The file cannot be opened or created.
    pub fn open(path: &Path) -> io::Result<(Self, Past)> {
        if let Some(folder) = path.parent() {
            std::fs::create_dir_all(folder)?;
        }
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        let mut note = [0; NOTE_BYTES];
        let read = file.read_at(&mut note, 0)?;
        let past = Past::decode(note.get(..read).unwrap_or_default());
        let this = Self { file: Some(file) };
        if past == Past::Drained {
            this.write(&Past::Unknown);
        }
        // Keep the note of a crash until this run handles an item, because this run may die before it has informed the senders.
        Ok((this, past))
    }

    /// Notes that this run begins to handle a replayed item.
    pub fn handling(&self, sender: InstanceName, incarnation: Incarnation, position: Position) {
        if self.file.is_some() {
            self.write(&Past::Died(Handled { sender: sender.to_string(), incarnation, position }));
        }
    }

    /// Notes that the item is done.
    pub fn handled(&self) {
        self.write(&Past::Unknown);
    }

    /// Notes that this run ends with a drain.
    pub fn drained(&self) {
        self.write(&Past::Drained);
    }

    fn write(&self, note: &Past) {
        if let Some(file) = &self.file
            && let Err(err) = file.write_all_at(&note.encode(), 0)
        {
            // Without the note, the faulty item is found by isolating items, which is slower.
            tracing::debug!(%err, "black box cannot be written");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_was_killed_blames_nothing() {
        let died = Past::Died(Handled { sender: "api@0".into(), incarnation: 1, position: 2 });
        assert_eq!((died.clone().or_killed(true), died.clone().or_killed(false)), (Past::Unknown, died));
        assert_eq!(Past::Drained.or_killed(true), Past::Drained);
    }
    use wk_types::{Daemon, Pool};

    #[test]
    fn the_next_life_knows_what_the_last_one_did() {
        let dir = tempfile::tempdir().expect("temp dir");
        let path = dir.path().join("boxes/worker.user@0");
        let open = || BlackBox::open(&path).expect("a file");
        let name = InstanceName { daemon: Daemon::Worker(Pool::Channel), slot: 12 };
        let (first, past) = open();
        assert_eq!(past, Past::Unknown);
        first.handling(name, u64::MAX, 7);
        let died = Past::Died(Handled { sender: name.to_string(), incarnation: u64::MAX, position: 7 });
        assert_eq!(open().1, died);
        let (third, past) = open();
        assert_eq!(past, died, "the second life died before it handled anything");
        third.handled();
        assert_eq!(open().1, Past::Unknown);
        third.drained();
        assert_eq!(open().1, Past::Drained);
        assert_eq!(open().1, Past::Unknown, "the life after the drain died");
    }

    #[test]
    fn foreign_bytes_say_nothing() {
        for note in [&b""[..], &[9; 64], &[VERSION, 2, 200], &[VERSION, 2, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff]] {
            assert_eq!(Past::decode(note), Past::Unknown);
        }
        assert_eq!(Past::decode(&Past::Drained.encode()), Past::Drained);
    }
}
