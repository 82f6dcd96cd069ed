//! Symbolic links to the files next to the plugin programs. With the original WuKongIM server, a plugin runs in the folder of its program and reads
//! files from there. With this server, each plugin runs in its own data folder. So that folder gets a link to each of these files.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::Path;

use super::folder::ENDING;

/// Creates a link in the plugin's folder `own` for each entry of the folder `programs`, and removes broken links. Programs, hidden files and the
/// folder `data` get no link. A file that already exists in `own` is never replaced.
pub(crate) fn link(programs: &Path, data: &Path, own: &Path) -> io::Result<()> {
    for entry in fs::read_dir(own)? {
        let link = entry?.path();
        let ours = fs::read_link(&link).is_ok_and(|target| target.parent() == Some(programs));
        if ours && !link.exists() {
            fs::remove_file(link)?;
        }
    }
    for entry in fs::read_dir(programs)? {
        let (file, name) = entry.map(|entry| (entry.path(), entry.file_name()))?;
        let text = name.to_string_lossy();
        let link = own.join(&name);
        if text.ends_with(ENDING) || text.starts_with('.') || data.starts_with(&file) || fs::symlink_metadata(&link).is_ok() {
            continue;
        }
        symlink(file, link)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_come_and_go_with_their_files_and_spare_those_of_the_plugin() {
        let dir = tempfile::tempdir().unwrap();
        let (programs, data) = (dir.path().join("plugins"), dir.path().join("plugins/plugindata"));
        let own = data.join("a");
        fs::create_dir_all(&own).unwrap();
        for (file, text) in [("a.wkp", ""), (".draft", ""), ("words.txt", "theirs"), ("both.txt", "theirs")] {
            fs::write(programs.join(file), text).unwrap();
        }
        fs::write(own.join("both.txt"), "own").unwrap();
        for _ in 0..2 {
            link(&programs, &data, &own).unwrap();
            let mut names: Vec<_> = fs::read_dir(&own).unwrap().map(|entry| entry.unwrap().file_name()).collect();
            names.sort();
            assert_eq!(names, ["both.txt", "words.txt"]);
            let read = |name: &str| fs::read_to_string(own.join(name)).unwrap();
            assert_eq!((read("words.txt"), read("both.txt")), ("theirs".to_owned(), "own".to_owned()));
        }
        fs::remove_file(programs.join("words.txt")).unwrap();
        link(&programs, &data, &own).unwrap();
        assert_eq!(fs::read_dir(&own).unwrap().count(), 1);
    }
}
