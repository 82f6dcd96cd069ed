//! Tells operators which files were repaired lately. The names are in a file, because somebody who deletes a file on
//! purpose often restarts the daemon next. Blocking.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use wk_os::file::{self, MODE_PRIVATE};
use wk_protected_files::Format;
use wk_proto::{Reason, reasons};

/// Local file with one name in each line. Its modification time is that of the last repair.
const REPAIRED_FILE: &str = ".repaired";
/// Time for which the status shows a repair. The text of [`reasons::files_repaired`] names it.
const NOTE_DURATION: Duration = Duration::from_secs(3600);
/// Maximum number of names in the status. The log has all.
const NAMES_SHOWN_MAX: usize = 5;

/// Adds files in `dir` to those that were repaired lately.
pub(crate) fn record(dir: &Path, names: &[String]) -> io::Result<()> {
    let mut all = read_recent(dir).unwrap_or_default();
    all.extend(names.iter().cloned());
    file::replace(&dir.join(REPAIRED_FILE), MODE_PRIVATE, Vec::from_iter(all).join("\n"))
}

/// Note for the status. `None`: no file in `dir` was repaired lately.
pub(crate) fn note(dir: &Path) -> Option<Reason> {
    let names = read_recent(dir)?;
    let shown: Vec<&str> = names.iter().take(NAMES_SHOWN_MAX).map(String::as_str).collect();
    let mut list = Reason::from(shown.join(", "));
    if names.len() > shown.len() {
        list = reasons::and_others(list);
    }
    let note = reasons::files_repaired(dir.display(), list);
    let has_signing_key = names.iter().any(|name| Format::for_file(name) == Format::Secret);
    Some(if has_signing_key { reasons::both(note, reasons::sessions_survive()) } else { note })
}

fn read_recent(dir: &Path) -> Option<BTreeSet<String>> {
    let path = dir.join(REPAIRED_FILE);
    let age = fs::metadata(&path).ok()?.modified().ok()?.elapsed().unwrap_or_default();
    if age >= NOTE_DURATION {
        return None;
    }
    Some(fs::read_to_string(path).ok()?.lines().map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn note_collects_repairs_and_expires() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path();
        assert_eq!(note(dir), None);
        record(dir, &["operators".into()]).unwrap();
        assert!(!note(dir).unwrap().text.contains("sessions"));
        record(dir, &["jwt.secret".into()]).unwrap();
        let text = note(dir).unwrap().text;
        assert!(text.contains("jwt.secret, operators"), "{text}");
        assert!(text.contains("set a new jwt.secret"), "{text}");

        let file = fs::File::open(dir.join(REPAIRED_FILE)).unwrap();
        file.set_modified(file.metadata().unwrap().modified().unwrap() - NOTE_DURATION).unwrap();
        assert_eq!(note(dir), None);
    }
}
