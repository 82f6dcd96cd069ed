//! Opens the backups that a command names, and checks whether they belong together.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::Path;

use wk_backup::{Manifest, ReadError, Reader};
use wk_types::Exit;

use super::at;
use crate::backup::part::wrong;
use crate::failure::Failure;

/// A backup whose manifest has been read.
pub(super) struct Input {
    pub(super) name: String,
    pub(super) reader: Reader<Box<dyn Read + Send>>,
}

impl fmt::Debug for Input {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Input").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Input {
    fn open(path: &Path) -> Result<Self, Failure> {
        let name = path.display().to_string();
        let input: Box<dyn Read + Send> = if name != "-" {
            Box::new(File::open(path).map_err(|err| wrong(path, &err))?)
        } else if io::stdin().is_terminal() {
            return Err(Failure::new(Exit::Usage, "standard input is a terminal: wkctl restore - < FILE"));
        } else {
            Box::new(io::stdin())
        };
        let reader = Reader::new(input).map_err(|err| refused(&name, &err))?;
        Ok(Self { name, reader })
    }
}

/// A full backup, an incremental backup (*increment*), or both.
#[derive(Debug)]
pub(super) struct Inputs {
    first: Input,
    increment: Option<Input>,
}

impl Inputs {
    /// Opens the backups, in any order. An increment alone can be checked, but not restored.
    pub(super) fn open(file: &Path, increment: Option<&Path>) -> Result<Self, Failure> {
        let (first, second) = (Input::open(file)?, increment.map(Input::open).transpose()?);
        let is_new = |input: &Input| input.reader.manifest().since.is_some();
        let (first, increment) = match second {
            Some(second) if is_new(&first) && !is_new(&second) => (second, Some(first)),
            second => (first, second),
        };
        if let Some(increment) = &increment {
            belongs(first.reader.manifest(), increment.reader.manifest())
                .map_err(|text| Failure::new(Exit::Usage, format!("{} and {}: {text}", first.name, increment.name)))?;
        }
        Ok(Self { first, increment })
    }

    /// Manifest with the newest state of the node.
    pub(super) fn newest(&self) -> &Manifest {
        self.increment.as_ref().unwrap_or(&self.first).reader.manifest()
    }

    /// Size of the data in both. Unit: bytes.
    pub(super) fn bytes(&self) -> u64 {
        let of = |input: &Input| input.reader.manifest().files.iter().map(|file| file.bytes).sum::<u64>();
        of(&self.first) + self.increment.as_ref().map_or(0, of)
    }

    /// Refuses an increment without its full backup.
    pub(super) fn can_be_restored(&self) -> Result<(), Failure> {
        match &self.first.reader.manifest().since {
            Some(since) => {
                let (name, then) = (&self.first.name, at(since.moment_ms));
                let text = format!("{name} is an increment to the full backup of {then}: wkctl restore THAT {name}");
                Err(Failure::new(Exit::Usage, text))
            }
            None => Ok(()),
        }
    }

    /// The backups in order, the full one first.
    pub(super) fn in_turn(self) -> impl Iterator<Item = Input> {
        std::iter::once(self.first).chain(self.increment)
    }
}

/// Checks that an increment belongs to this full backup.
pub(crate) fn belongs(full: &Manifest, increment: &Manifest) -> Result<(), String> {
    let Some(since) = &increment.since else { return Err("both are full backups: restore one of them".to_owned()) };
    if full.since.is_some() {
        return Err(format!("neither is a full backup; the one of {} is needed", at(since.moment_ms)));
    }
    let there: BTreeMap<&str, u64> = full.files.iter().map(|file| (file.name.as_str(), file.bytes)).collect();
    let all = since.files.iter().all(|file| there.get(file.name.as_str()) == Some(&file.bytes));
    if (&full.cluster, full.moment_ms) != (&increment.cluster, since.moment_ms) || !all {
        return Err(format!("these do not belong together; the full backup of {} is needed", at(since.moment_ms)));
    }
    Ok(())
}

/// Error for a backup that cannot be read.
pub(super) fn refused(name: &str, err: &ReadError) -> Failure {
    let exit = match err {
        ReadError::Packed(unpack) => {
            let file = if name == "-" { "FILE" } else { name };
            return Failure::new(Exit::Usage, format!("{name}: {err}: {unpack} {file} | wkctl restore -"));
        }
        ReadError::Strange | ReadError::Format { .. } => Exit::Usage,
        ReadError::List | ReadError::Refused(_) => Exit::Incomplete,
        ReadError::Read { source, .. } => return Failure { message: format!("{name}: {err}: {source}"), ..wrong(Path::new(name), source) },
        ReadError::Write { path, source } => return wrong(path, source),
        ReadError::Ended => return crate::backup::ends::interrupted(),
    };
    Failure::new(exit, format!("{name}: {err}"))
}
