//! Finds the programs in the plugin folder, and detects when a changed file is completely written. [`scan`] reads the folder, and [`Folder`] compares
//! each result with the previous one.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use tokio::time::Instant;

use crate::limits::SETTLED_AFTER;

/// File extension of programs.
pub(crate) const ENDING: &str = ".wkp";

/// Metadata of a program file. Replacing a running program always changes the inode, because Linux does not allow writing to its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    pub(crate) inode: u64,
    pub(crate) executable: bool,
    bytes: u64,
    /// Time of the last change of the content: seconds since 1970, and ns.
    written: (i64, i64),
}

/// A change in the folder. A new or changed file is reported only when it is completely written.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// A program is new, or its content or mode has changed.
    Put(String, Stamp),
    Gone(String),
}

/// Compares the folder with its previous state.
#[derive(Debug, Default)]
pub(crate) struct Folder {
    files: BTreeMap<String, File>,
}

#[derive(Debug)]
struct File {
    stamp: Stamp,
    /// When the file was first seen in this state.
    since: Instant,
    told: bool,
}

impl Folder {
    /// Compares the files with those of the last call. Returns the changes, and true if a file is still being written. Such a file is not reported
    /// yet, because it must not be started.
    pub(crate) fn look(&mut self, found: BTreeMap<String, Stamp>, now: Instant, now_ms: i64) -> (Vec<Change>, bool) {
        let gone: Vec<_> = self.files.keys().filter(|name| !found.contains_key(*name)).cloned().collect();
        self.files.retain(|name, _| found.contains_key(name));
        let mut changes: Vec<_> = gone.into_iter().map(Change::Gone).collect();
        let mut moves = false;
        for (name, stamp) in found {
            let file = self.files.entry(name.clone()).or_insert(File { stamp, since: now, told: false });
            if file.stamp != stamp {
                *file = File { stamp, since: now, told: false };
            }
            if file.told {
                continue;
            }
            // A file with an old modification time is complete: it was written elsewhere and then moved here.
            let written_ms = stamp.written.0.saturating_mul(1000) + stamp.written.1 / 1_000_000;
            let old = Duration::from_millis(u64::try_from(now_ms - written_ms).unwrap_or(0)) >= SETTLED_AFTER;
            if old || now >= file.since + SETTLED_AFTER {
                file.told = true;
                changes.push(Change::Put(name, stamp));
            } else {
                moves = true;
            }
        }
        (changes, moves)
    }
}

/// Returns the programs in a folder. Names that begin with a dot are ignored: installers write to such a name, and rename the file when it is
/// complete.
pub(crate) fn scan(folder: &Path) -> io::Result<BTreeMap<String, Stamp>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(folder)? {
        let Ok(name) = entry?.file_name().into_string() else { continue };
        if !name.ends_with(ENDING) || name.starts_with('.') {
            continue;
        }
        // The file may just have been removed, or a link may be broken.
        let Ok(data) = fs::metadata(folder.join(&name)) else { continue };
        if data.is_file() {
            let written = (data.mtime(), data.mtime_nsec());
            found.insert(name, Stamp { inode: data.ino(), executable: data.mode() & 0o111 != 0, bytes: data.len(), written });
        }
    }
    Ok(found)
}

/// Operating system and processor, as they appear in names of programs: `wk.plugin.search-linux-amd64.wkp`.
pub(crate) fn machine() -> (&'static str, &'static str) {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    ("linux", arch)
}

/// Splits the file name of a program into the plugin's name, and the operating system and processor.
fn parts(name: &str) -> (&str, Option<(&str, &str)>) {
    let stem = name.strip_suffix(ENDING).unwrap_or(name);
    let named = stem.rsplit_once('-').and_then(|(rest, arch)| rest.rsplit_once('-').map(|(stem, os)| (stem, os, arch)));
    match named {
        Some((stem, os, arch)) if matches!(os, "linux" | "darwin" | "windows") && matches!(arch, "amd64" | "arm64" | "386" | "arm") => {
            (stem, Some((os, arch)))
        }
        _ => (stem, None),
    }
}

/// Returns the probable `plugin_no` of a program, from its file name: `wk.plugin.search`.
pub(crate) fn stem(name: &str) -> &str {
    parts(name).0
}

/// Returns an error text if the file name shows that the program is built for another operating system or processor.
pub(crate) fn misfit(name: &str) -> Option<String> {
    let (os, arch) = parts(name).1.filter(|made_for| *made_for != machine())?;
    let (our_os, our_arch) = machine();
    Some(format!("it is made for {os}-{arch}, and this machine is {our_os}-{our_arch}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp(bytes: u64, written_ms: i64) -> Stamp {
        Stamp { inode: 1, executable: true, bytes, written: (written_ms / 1000, written_ms % 1000 * 1_000_000) }
    }

    fn one(stamp: Stamp) -> BTreeMap<String, Stamp> {
        [("a.wkp".to_owned(), stamp)].into()
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_copy_is_told_once_and_complete() {
        let (mut folder, mut now_ms) = (Folder::default(), 100_000);
        for bytes in 0..50 {
            let (changes, moves) = folder.look(one(stamp(bytes, now_ms)), Instant::now(), now_ms);
            assert!(changes.is_empty() && moves);
            tokio::time::advance(SETTLED_AFTER / 2).await;
            now_ms += 250;
        }
        let last = stamp(50, now_ms);
        assert_eq!(folder.look(one(last), Instant::now(), now_ms), (vec![], true));
        tokio::time::advance(SETTLED_AFTER).await;
        assert_eq!(folder.look(one(last), Instant::now(), now_ms), (vec![Change::Put("a.wkp".into(), last)], false));
        assert_eq!(folder.look(one(last), Instant::now(), now_ms), (vec![], false));
        assert_eq!(folder.look(BTreeMap::new(), Instant::now(), now_ms).0, [Change::Gone("a.wkp".into())]);
    }

    #[test]
    fn what_was_moved_here_begins_at_once_and_so_does_a_change_of_its_mode() {
        let (mut folder, now) = (Folder::default(), Instant::now());
        let locked = Stamp { executable: false, ..stamp(5, 90_000) };
        assert_eq!(folder.look(one(locked), now, 100_000).0, [Change::Put("a.wkp".into(), locked)]);
        assert_eq!(folder.look(one(stamp(5, 90_000)), now, 100_000).0, [Change::Put("a.wkp".into(), stamp(5, 90_000))]);
    }

    #[test]
    fn only_programs_are_found() {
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
    fn names_say_for_which_machine_a_program_is() {
        let (os, arch) = machine();
        let ours = format!("wk.plugin.search-{os}-{arch}.wkp");
        assert_eq!((stem(&ours), misfit(&ours)), ("wk.plugin.search", None));
        assert_eq!((stem("my-own-plugin.wkp"), misfit("my-own-plugin.wkp")), ("my-own-plugin", None));
        assert!(misfit("wk.plugin.search-darwin-arm64.wkp").unwrap().contains("darwin-arm64"));
    }
}
