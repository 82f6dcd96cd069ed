//! Finds the programs in the plugin folder, and detects when a changed file is completely written. [`scan`] reads the
//! folder, and [`ChangeDetector`] compares each result with the previous one.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use tokio::time::Instant;
use wk_proto::{Reason, reasons};

use crate::limits::FILE_STABLE_AFTER;

/// File extension of programs.
pub(crate) const PROGRAM_EXTENSION: &str = ".wkp";

/// Metadata of a program file. Replacing a running program always changes the inode, because Linux does not allow
/// writing to its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileMeta {
    pub(crate) inode: u64,
    pub(crate) executable: bool,
    size_bytes: u64,
    /// Time of the last change of the content: seconds since 1970, and ns.
    mtime: (i64, i64),
}

/// A change in the folder. A new or changed file is reported only when it is completely written.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FileChange {
    /// A program is new, or its content or mode has changed.
    Updated(String, FileMeta),
    Removed(String),
}

/// Compares the folder with its previous state.
#[derive(Debug, Default)]
pub(crate) struct ChangeDetector {
    files: BTreeMap<String, TrackedFile>,
}

#[derive(Debug)]
struct TrackedFile {
    meta: FileMeta,
    /// When the file was first seen in this state.
    first_seen_at: Instant,
    reported: bool,
}

impl ChangeDetector {
    /// Compares the files with those of the last call. Returns the changes, and true if a file is still being written.
    /// Such a file is not reported yet, because it must not be started.
    pub(crate) fn diff(
        &mut self,
        found: BTreeMap<String, FileMeta>,
        now: Instant,
        now_ms: i64,
    ) -> (Vec<FileChange>, bool) {
        let removed: Vec<_> = self.files.keys().filter(|name| !found.contains_key(*name)).cloned().collect();
        self.files.retain(|name, _| found.contains_key(name));
        let mut changes: Vec<_> = removed.into_iter().map(FileChange::Removed).collect();
        let mut is_being_written = false;
        for (name, meta) in found {
            let tracked =
                self.files.entry(name.clone()).or_insert(TrackedFile { meta, first_seen_at: now, reported: false });
            if tracked.meta != meta {
                *tracked = TrackedFile { meta, first_seen_at: now, reported: false };
            }
            if tracked.reported {
                continue;
            }
            // A file with an old modification time is complete: it was written elsewhere and then moved here.
            let mtime_ms = meta.mtime.0.saturating_mul(1000) + meta.mtime.1 / 1_000_000;
            let is_old = Duration::from_millis(u64::try_from(now_ms - mtime_ms).unwrap_or(0)) >= FILE_STABLE_AFTER;
            if is_old || now >= tracked.first_seen_at + FILE_STABLE_AFTER {
                tracked.reported = true;
                changes.push(FileChange::Updated(name, meta));
            } else {
                is_being_written = true;
            }
        }
        (changes, is_being_written)
    }
}

/// Returns the programs in a folder. Names that begin with a dot are ignored: installers write to such a name, and
/// rename the file when it is complete.
pub(crate) fn scan(dir: &Path) -> io::Result<BTreeMap<String, FileMeta>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let Ok(name) = entry?.file_name().into_string() else { continue };
        if !name.ends_with(PROGRAM_EXTENSION) || name.starts_with('.') {
            continue;
        }
        // The file may just have been removed, or a link may be broken.
        let Ok(metadata) = fs::metadata(dir.join(&name)) else { continue };
        if metadata.is_file() {
            let mtime = (metadata.mtime(), metadata.mtime_nsec());
            found.insert(
                name,
                FileMeta {
                    inode: metadata.ino(),
                    executable: metadata.mode() & 0o111 != 0,
                    size_bytes: metadata.len(),
                    mtime,
                },
            );
        }
    }
    Ok(found)
}

/// Operating system and processor, as they appear in names of programs: `wk.plugin.search-linux-amd64.wkp`.
pub(crate) fn host_platform() -> (&'static str, &'static str) {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    ("linux", arch)
}

/// Splits the file name of a program into the plugin's name, and the operating system and processor.
fn split_platform(name: &str) -> (&str, Option<(&str, &str)>) {
    let stem = name.strip_suffix(PROGRAM_EXTENSION).unwrap_or(name);
    let split = stem.rsplit_once('-').and_then(|(rest, arch)| rest.rsplit_once('-').map(|(stem, os)| (stem, os, arch)));
    match split {
        Some((stem, os, arch))
            if matches!(os, "linux" | "darwin" | "windows") && matches!(arch, "amd64" | "arm64" | "386" | "arm") =>
        {
            (stem, Some((os, arch)))
        }
        _ => (stem, None),
    }
}

/// Returns the probable `plugin_no` of a program, from its file name: `wk.plugin.search`.
pub(crate) fn guess_plugin_no(file_name: &str) -> &str {
    split_platform(file_name).0
}

/// Returns an error text if the file name shows that the program is built for another operating system or processor.
pub(crate) fn platform_mismatch(file_name: &str) -> Option<Reason> {
    let (os, arch) = split_platform(file_name).1.filter(|platform| *platform != host_platform())?;
    let (our_os, our_arch) = host_platform();
    Some(reasons::plugin_wrong_platform(format!("{os}-{arch}"), format!("{our_os}-{our_arch}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file_meta(size_bytes: u64, mtime_ms: i64) -> FileMeta {
        FileMeta { inode: 1, executable: true, size_bytes, mtime: (mtime_ms / 1000, mtime_ms % 1000 * 1_000_000) }
    }

    fn single_file(meta: FileMeta) -> BTreeMap<String, FileMeta> {
        [("a.wkp".to_owned(), meta)].into()
    }

    #[tokio::test(start_paused = true)]
    async fn slow_copy_is_reported_once_when_complete() {
        let mut detector = ChangeDetector::default();
        let mut now_ms = 100_000;
        for bytes in 0..50 {
            let (changes, is_being_written) =
                detector.diff(single_file(file_meta(bytes, now_ms)), Instant::now(), now_ms);
            assert!(changes.is_empty());
            assert!(is_being_written);
            tokio::time::advance(FILE_STABLE_AFTER / 2).await;
            now_ms += 250;
        }
        let last = file_meta(50, now_ms);
        assert_eq!(detector.diff(single_file(last), Instant::now(), now_ms), (vec![], true));
        tokio::time::advance(FILE_STABLE_AFTER).await;
        assert_eq!(
            detector.diff(single_file(last), Instant::now(), now_ms),
            (vec![FileChange::Updated("a.wkp".into(), last)], false)
        );
        assert_eq!(detector.diff(single_file(last), Instant::now(), now_ms), (vec![], false));
        assert_eq!(detector.diff(BTreeMap::new(), Instant::now(), now_ms).0, [FileChange::Removed("a.wkp".into())]);
    }

    #[test]
    fn moved_file_and_mode_change_are_reported_at_once() {
        let mut detector = ChangeDetector::default();
        let now = Instant::now();
        let not_executable = FileMeta { executable: false, ..file_meta(5, 90_000) };
        assert_eq!(
            detector.diff(single_file(not_executable), now, 100_000).0,
            [FileChange::Updated("a.wkp".into(), not_executable)]
        );
        assert_eq!(
            detector.diff(single_file(file_meta(5, 90_000)), now, 100_000).0,
            [FileChange::Updated("a.wkp".into(), file_meta(5, 90_000))]
        );
    }

    #[test]
    fn scan_finds_only_program_files() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["a.wkp", ".b.wkp", "c.wkp.tmp", "D.WKP", "e"] {
            fs::write(dir.path().join(name), "x").unwrap();
        }
        fs::create_dir(dir.path().join("f.wkp")).unwrap();
        std::os::unix::fs::symlink("nowhere", dir.path().join("g.wkp")).unwrap();
        let found = scan(dir.path()).unwrap();
        assert_eq!(found.keys().collect::<Vec<_>>(), ["a.wkp"]);
        assert!(!found["a.wkp"].executable);
    }

    #[test]
    fn parses_platform_from_file_name() {
        let (os, arch) = host_platform();
        let native = format!("wk.plugin.search-{os}-{arch}.wkp");
        assert_eq!((guess_plugin_no(&native), platform_mismatch(&native)), ("wk.plugin.search", None));
        assert_eq!(
            (guess_plugin_no("my-own-plugin.wkp"), platform_mismatch("my-own-plugin.wkp")),
            ("my-own-plugin", None)
        );
        assert!(platform_mismatch("wk.plugin.search-darwin-arm64.wkp").unwrap().contains("darwin-arm64"));
    }
}
