//! Finds the installed programs. Paths keep their symbolic links, so they lead to the new release after a link such as `current` is changed.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::OnceLock;
use std::{fs, io};

use wk_config::Env;

/// Maximum number of symbolic links that are followed. Source: `MAXSYMLINKS` of Linux.
const LINKS_MAX: usize = 40;

/// Location of the daemons' programs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Programs {
    /// They are in this folder.
    Folder(PathBuf),
    /// They are beside the file to which this path leads.
    Beside(PathBuf),
}

impl Programs {
    /// Present path of a program.
    pub fn path(&self, name: &str) -> PathBuf {
        match self {
            Self::Folder(folder) => folder.join(name),
            Self::Beside(program) => {
                let target = |link: &PathBuf| Some(link.parent()?.join(fs::read_link(link).ok()?));
                let chain = std::iter::successors(Some(program.clone()), target).take(LINKS_MAX);
                chain.last().unwrap_or_default().with_file_name(name)
            }
        }
    }
}

/// Absolute path by which this program was executed. If it was started by its name, this is the path that the search in `PATH` found.
///
/// # Errors
/// The path is relative and the working folder is gone, or `/proc` cannot be read.
pub fn own_path() -> io::Result<&'static Path> {
    // Keep the first result, because the working folder may be removed later.
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    if let Some(path) = PATH.get() {
        return Ok(path);
    }
    let executed = Path::new(OsStr::from_bytes(rustix::param::linux_execfn().to_bytes()));
    // A program that was executed through a descriptor has no lasting path.
    let unnamed = executed.as_os_str().is_empty() || executed.starts_with("/dev/fd") || executed.starts_with("/proc");
    let path = if unnamed { std::env::current_exe()? } else { absolute(executed)? };
    Ok(PATH.get_or_init(|| path))
}

/// Makes a path absolute. Prefers the shell's `PWD`, because the kernel has resolved the links in the working folder.
fn absolute(path: &Path) -> io::Result<PathBuf> {
    let is_here = |pwd: &PathBuf| fs::canonicalize(pwd).is_ok_and(|real| std::env::current_dir().is_ok_and(|here| here == real));
    let stays_inside = !path.components().any(|part| part == Component::ParentDir);
    let pwd = Env::process().get("PWD").map(PathBuf::from).filter(|pwd| stays_inside && is_here(pwd));
    std::path::absolute(pwd.unwrap_or_default().join(path))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn follows_links_to_the_program_and_keeps_links_to_folders() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        fs::create_dir(at("r1")).unwrap();
        symlink("r1", at("current")).unwrap();
        symlink("current/wksupervisor", at("link")).unwrap();
        symlink("loop", at("loop")).unwrap();
        let api = |program| Programs::Beside(at(program)).path("wk-api");
        assert_eq!([api("current/wksupervisor"), api("link"), api("loop")], ["current/wk-api", "current/wk-api", "wk-api"].map(at));
    }
}
