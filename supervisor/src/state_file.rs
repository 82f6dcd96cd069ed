//! Reads the JSON files that an earlier supervisor has written.

use std::path::Path;

use serde::de::DeserializeOwned;
use wk_telemetry::{Damaged, read_text_or_report};

/// Reads a file, and reports damage. `None`: it is missing or damaged, or has the format of another release.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let result = serde_json::from_str::<T>(&read_text_or_report(path)?);
    if let Err(err) = &result
        && !err.is_data()
    {
        Damaged::File.report(path.display(), err);
    }
    result.ok()
}
