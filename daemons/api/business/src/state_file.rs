//! Small JSON files that the next process of the api reads. Only the user of the node can read them.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Reads the value that the previous process wrote. `None`: there is no file, or it cannot be read.
pub fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let result = match fs::read(path) {
        Ok(bytes) => serde_json::from_slice(&bytes).map_err(io::Error::from),
        Err(err) if err.kind() == io::ErrorKind::NotFound => return None,
        Err(err) => Err(err),
    };
    result
        .inspect_err(|err| tracing::warn!(%err, path = %path.display(), "a file of an earlier process cannot be read"))
        .ok()
}

/// Replaces the file.
pub fn write<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    let folder = path.parent().unwrap_or(Path::new("."));
    fs::create_dir_all(folder)?;
    let temp_path = path.with_extension("new");
    let mut file = OpenOptions::new().create(true).write(true).truncate(true).mode(0o600).open(&temp_path)?;
    file.write_all(&serde_json::to_vec(value)?)?;
    file.sync_all()?;
    fs::rename(temp_path, path)?;
    File::open(folder)?.sync_all()
}
