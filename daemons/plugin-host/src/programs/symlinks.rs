//! Symbolic links to the files next to the plugin programs. With the original WuKongIM server, a plugin runs in the
//! folder of its program and reads files from there. With this server, each plugin runs in its own data folder. So that
//! folder gets a link to each of these files.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::Path;

use super::scanner::PROGRAM_EXTENSION;

/// Creates a link in the plugin's folder `plugin_dir` for each entry of the folder `programs_dir`, and removes broken
/// links. Programs, hidden files and the folder `data_root` get no link. A file that already exists in `plugin_dir` is
/// never replaced.
pub(crate) fn sync_links(programs_dir: &Path, data_root: &Path, plugin_dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(plugin_dir)? {
        let link_path = entry?.path();
        let is_our_link = fs::read_link(&link_path).is_ok_and(|target| target.parent() == Some(programs_dir));
        if is_our_link && !link_path.exists() {
            fs::remove_file(link_path)?;
        }
    }
    for entry in fs::read_dir(programs_dir)? {
        let (file, name) = entry.map(|entry| (entry.path(), entry.file_name()))?;
        let name_text = name.to_string_lossy();
        let link_path = plugin_dir.join(&name);
        if name_text.ends_with(PROGRAM_EXTENSION)
            || name_text.starts_with('.')
            || data_root.starts_with(&file)
            || fs::symlink_metadata(&link_path).is_ok()
        {
            continue;
        }
        symlink(file, link_path)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_track_files_and_never_replace_plugin_files() {
        let dir = tempfile::tempdir().unwrap();
        let programs_dir = dir.path().join("plugins");
        let data_root = dir.path().join("plugins/plugindata");
        let plugin_dir = data_root.join("a");
        fs::create_dir_all(&plugin_dir).unwrap();
        for (file, text) in [("a.wkp", ""), (".draft", ""), ("words.txt", "theirs"), ("both.txt", "theirs")] {
            fs::write(programs_dir.join(file), text).unwrap();
        }
        fs::write(plugin_dir.join("both.txt"), "own").unwrap();
        for _ in 0..2 {
            sync_links(&programs_dir, &data_root, &plugin_dir).unwrap();
            let mut names: Vec<_> =
                fs::read_dir(&plugin_dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
            names.sort();
            assert_eq!(names, ["both.txt", "words.txt"]);
            let read = |name: &str| fs::read_to_string(plugin_dir.join(name)).unwrap();
            assert_eq!((read("words.txt"), read("both.txt")), ("theirs".to_owned(), "own".to_owned()));
        }
        fs::remove_file(programs_dir.join("words.txt")).unwrap();
        sync_links(&programs_dir, &data_root, &plugin_dir).unwrap();
        assert_eq!(fs::read_dir(&plugin_dir).unwrap().count(), 1);
    }
}
