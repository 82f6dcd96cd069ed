//! Small JSON files that the next process of the api reads. Only the user of the node can read them.

use std::fs;
use std::io;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use wk_os::file::{self, MODE_PRIVATE};
use wk_telemetry::Damaged;

/// Reads the value that the previous process wrote. `None`: there is no file, or it cannot be read.
pub fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let result = match fs::read(path) {
        Ok(bytes) => parse(&bytes),
        Err(err) if err.kind() == io::ErrorKind::NotFound => return None,
        Err(err) => Err(err),
    };
    result
        .inspect_err(
            |err| tracing::warn!(%err, path = %path.display(), "cannot read the state file of an earlier process"),
        )
        .ok()
}

/// Parses the JSON of a state file, and counts damage. Valid JSON of another shape may be from another release.
pub(crate) fn parse<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let result = serde_json::from_slice::<T>(bytes);
    if result.as_ref().is_err_and(|err| !err.is_data()) {
        Damaged::File.increment();
    }
    result.map_err(io::Error::from)
}

/// Replaces the file.
pub fn write<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(Path::new(".")))?;
    file::replace(path, MODE_PRIVATE, serde_json::to_vec(value)?)
}
