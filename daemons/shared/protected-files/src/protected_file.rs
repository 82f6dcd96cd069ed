//! Reads and writes a file together with its checksum.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use wk_os::error::is_media_error;
use wk_os::file::{self, AtomicFile, MODE_PRIVATE};

use crate::checksum::{self, Checksum};
use crate::format::Format;

/// Result of comparing a file with its checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// The last deliberate write has left the file like this, or has removed it.
    Verified,
    /// There is no checksum. The file is absent, or has a valid format.
    Unverified,
    /// With the cause, for the operator.
    Damaged(&'static str),
}

/// A protected file as it is on the disk.
#[derive(Debug, Clone)]
pub struct Inspection {
    /// `None`: the file is absent or unreadable.
    pub content: Option<Vec<u8>>,
    /// `None`: the checksum is absent or unreadable.
    pub checksum: Option<Checksum>,
    /// Whether the two agree.
    pub state: State,
}

impl Inspection {
    /// Compares a content with a checksum.
    pub fn new(format: Format, content: Option<Vec<u8>>, checksum: Option<Checksum>) -> Self {
        let state = match (&content, checksum) {
            (None, Some(Checksum::Removed)) => State::Verified,
            (None, Some(_)) => State::Damaged("it is missing"),
            (Some(content), Some(checksum)) if matches_checksum(format, content, checksum) => State::Verified,
            (Some(_), Some(_)) => State::Damaged("its checksum does not match"),
            (Some(content), None) if !format.accepts(content) => State::Damaged("its format is invalid"),
            (_, None) => State::Unverified,
        };
        Self { content, checksum, state }
    }

    fn read(path: &Path) -> io::Result<Self> {
        let checksum = read_checksum(path)?;
        let content = match fs::read(path) {
            Ok(content) => Some(content),
            Err(err) if err.kind() == io::ErrorKind::NotFound => None,
            Err(err) if is_media_error(&err) => {
                return Ok(Self { content: None, checksum, state: State::Damaged("the disk cannot read it") });
            }
            Err(err) => return Err(io::Error::new(err.kind(), format!("{}: {err}", path.display()))),
        };
        Ok(Self::new(Format::for_file(path), content, checksum))
    }

    /// Returns the content. `None`: there is no file.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`]: the file is damaged.
    pub fn into_content(self) -> io::Result<Option<Vec<u8>>> {
        match self.state {
            State::Damaged(cause) => {
                Err(io::Error::new(io::ErrorKind::InvalidData, format!("the file is damaged: {cause}")))
            }
            State::Verified | State::Unverified => Ok(self.content),
        }
    }
}

fn matches_checksum(format: Format, content: &[u8], checksum: Checksum) -> bool {
    match format {
        // After a rotation, the next line begins a new file.
        Format::AuditLog => checksum == Checksum::Removed || checksum.matches_prefix(content),
        _ => checksum == Checksum::for_content(content),
    }
}

fn read_checksum(path: &Path) -> io::Result<Option<Checksum>> {
    match fs::read(checksum::path_for(path)) {
        Ok(line) => Ok(Checksum::parse(&line)),
        Err(err) if err.kind() == io::ErrorKind::NotFound || is_media_error(&err) => Ok(None),
        Err(err) => Err(io::Error::new(err.kind(), format!("checksum of {}: {err}", path.display()))),
    }
}

/// Reads and checks a file. Only a mismatch takes the lock, because a write may be in progress.
///
/// # Errors
/// The file cannot be read, for another reason than damage.
pub fn inspect(path: &Path) -> io::Result<Inspection> {
    match Inspection::read(path)? {
        Inspection { state: State::Damaged(_), .. } => Lock::acquire(path)?.inspect(),
        inspection => Ok(inspection),
    }
}

/// Returns the content of a file. `None`: there is no file.
///
/// # Errors
/// The file cannot be read, or is damaged ([`io::ErrorKind::InvalidData`]).
pub fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    inspect(path)?.into_content()
}

/// Takes the lock for one [`Lock::replace`].
///
/// # Errors
/// Any I/O error.
pub fn replace(path: &Path, content: impl AsRef<[u8]>) -> io::Result<()> {
    Lock::acquire(path)?.replace(content.as_ref())
}

/// Checks a file, and lets its checksum cover the lines that were appended. Appends do not do that, because it takes
/// three syncs.
///
/// # Errors
/// Any I/O error.
pub fn extend_checksum(path: &Path) -> io::Result<State> {
    let Inspection { content, checksum, state } = inspect(path)?;
    let content = content.unwrap_or_default();
    let covered_bytes = if let Some(Checksum::Content { bytes, .. }) = checksum { bytes } else { 0 };
    if state == State::Verified && content.len() > covered_bytes {
        let lock = Lock::acquire(path)?;
        if read_checksum(path)? == checksum {
            lock.accept(&content)?;
        }
    }
    Ok(state)
}

/// Exclusive access to a file, also against other processes. It locks the whole folder, so hold only one at a time.
#[derive(Debug)]
pub struct Lock<'a> {
    path: &'a Path,
    _dir: File,
}

#[expect(clippy::missing_errors_doc, reason = "each method fails with any I/O error")]
impl<'a> Lock<'a> {
    /// Waits for the lock. Creates the folder if it is missing.
    pub fn acquire(path: &'a Path) -> io::Result<Self> {
        let parent = path.parent().unwrap_or(path);
        if !parent.is_dir() {
            DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
            file::sync_parents(parent)?;
        }
        let dir = File::open(parent)?;
        dir.lock()?;
        Ok(Self { path, _dir: dir })
    }

    /// Reads and checks the file.
    pub fn inspect(&self) -> io::Result<Inspection> {
        Inspection::read(self.path)
    }

    /// Replaces or creates the file, and syncs it. Only its owner can read it.
    pub fn replace(&self, content: &[u8]) -> io::Result<()> {
        // The checksum gets its disk space first, so that a full disk changes neither file.
        let checksum = AtomicFile::create(&checksum::path_for(self.path), MODE_PRIVATE)?;
        checksum.as_file().write_all(Checksum::for_content(content).to_string().as_bytes())?;
        file::replace(self.path, MODE_PRIVATE, content)?;
        checksum.commit()
    }

    /// Declares that `content`, which was read from the file, is correct.
    pub fn accept(&self, content: &[u8]) -> io::Result<()> {
        // After a power failure, the checksum must not cover lines that were lost.
        File::open(self.path)?.sync_data()?;
        write_checksum(self.path, Checksum::for_content(content))
    }

    /// Removes the file, and records that this is deliberate.
    pub fn remove(&self) -> io::Result<()> {
        write_checksum(self.path, Checksum::Removed)?;
        file::remove(self.path)
    }

    /// Gives the file another name in its folder. Does nothing if there is no file, and refuses a damaged one.
    pub fn rename(&self, target: &Path) -> io::Result<()> {
        let Some(content) = self.inspect()?.into_content()? else { return Ok(()) };
        File::open(self.path)?.sync_data()?;
        fs::rename(self.path, target)?;
        write_checksum(target, Checksum::for_content(&content))?;
        write_checksum(self.path, Checksum::Removed)
    }

    /// Removes the checksum, so that the file is [`State::Unverified`].
    pub fn remove_checksum(&self) -> io::Result<()> {
        file::remove(&checksum::path_for(self.path))
    }
}

fn write_checksum(path: &Path, checksum: Checksum) -> io::Result<()> {
    file::replace(&checksum::path_for(path), MODE_PRIVATE, checksum.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::API;

    #[test]
    fn only_deliberate_changes_are_readable() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("erased/a.json");
        replace(&path, "[1]").unwrap();
        assert_eq!(read(&path).unwrap().unwrap(), b"[1]");
        fs::write(&path, "[3]").unwrap();
        assert_eq!(read(&path).unwrap_err().kind(), io::ErrorKind::InvalidData);
        fs::remove_file(&path).unwrap();
        assert_eq!(API.find_damage(dir.path()).unwrap()[0].path, path);
        Lock::acquire(&path).unwrap().remove().unwrap();
        assert_eq!(read(&path).unwrap(), None);
    }

    #[test]
    fn zeros_are_damage_without_a_checksum_too() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["operators", "password", "jwt.secret", "ledger", "past"] {
            fs::write(dir.path().join(name), [0; 100]).unwrap();
        }
        assert_eq!(API.find_damage(dir.path()).unwrap().len(), 4);
    }

    #[test]
    fn audit_log_may_grow_and_rotate_but_not_shrink() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ledger");
        let rotate = || Lock::acquire(&path).unwrap().rename(&dir.path().join("ledger.1"));
        replace(&path, "{}\n").unwrap();
        rotate().unwrap();
        for content in ["{1}\n", "{1}\n{2}\n"] {
            fs::write(&path, content).unwrap();
            assert_eq!(extend_checksum(&path).unwrap(), State::Verified);
        }
        fs::write(&path, "{1}\n").unwrap();
        assert_eq!(rotate().unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert_eq!(read(&dir.path().join("ledger.1")).unwrap().unwrap(), b"{}\n");
    }
}
