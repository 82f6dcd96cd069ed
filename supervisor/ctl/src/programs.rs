//! Finds the installed programs. Paths keep their symbolic links, so they lead to the new release after a link such as
//! `current` is changed.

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
pub enum ProgramLocation {
    /// They are in this folder.
    Dir(PathBuf),
    /// They are beside the file to which this path leads.
    SiblingOf(PathBuf),
}

impl ProgramLocation {
    /// Present path of a program.
    pub fn path(&self, name: &str) -> PathBuf {
        match self {
            Self::Dir(dir) => dir.join(name),
            Self::SiblingOf(program) => {
                let chain = std::iter::successors(Some(program.clone()), |link| link_target(link)).take(LINKS_MAX);
                chain.last().unwrap_or_default().with_file_name(name)
            }
        }
    }
}

fn link_target(link: &Path) -> Option<PathBuf> {
    Some(link.parent()?.join(fs::read_link(link).ok()?))
}

/// Absolute path by which this program was executed. If it was started by its name, this is the path that the search in
/// `PATH` found.
///
/// # Errors
/// The path is relative and the working folder is gone, or `/proc` cannot be read.
pub fn invoked_path() -> io::Result<&'static Path> {
    // Keep the first result, because the working folder may be removed later.
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    if let Some(path) = PATH.get() {
        return Ok(path);
    }
    let executed = Path::new(OsStr::from_bytes(rustix::param::linux_execfn().to_bytes()));
    // A program that was executed through a descriptor has no lasting path.
    let unnamed = executed.as_os_str().is_empty() || executed.starts_with("/dev/fd") || executed.starts_with("/proc");
    let path = if unnamed { std::env::current_exe()? } else { absolute_keeping_links(executed)? };
    Ok(PATH.get_or_init(|| path))
}

/// Makes a path absolute. Prefers the shell's `PWD`, because the kernel has resolved the links in the working folder.
pub(crate) fn absolute_keeping_links(path: &Path) -> io::Result<PathBuf> {
    if path.is_absolute() {
        return std::path::absolute(path);
    }
    let mut base = std::env::current_dir()?;
    let mut rest = path;
    // The result must not lead through the working folder, which may be removed.
    while let Ok(inner) = rest.strip_prefix("..") {
        base.pop();
        rest = inner;
    }
    if !path.components().any(|part| part == Component::ParentDir)
        && let Some(pwd) = Env::from_process().get("PWD")
        && fs::canonicalize(pwd).is_ok_and(|real| real == base)
    {
        base = pwd.into();
    }
    std::path::absolute(base.join(rest))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn resolves_program_symlinks_but_keeps_folder_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        let in_dir = |path: &str| dir.path().join(path);
        fs::create_dir(in_dir("r1")).unwrap();
        symlink("r1", in_dir("current")).unwrap();
        symlink("current/wksupervisor", in_dir("link")).unwrap();
        symlink("loop", in_dir("loop")).unwrap();
        let api_path = |program| ProgramLocation::SiblingOf(in_dir(program)).path("wk-api");
        assert_eq!(
            [api_path("current/wksupervisor"), api_path("link"), api_path("loop")],
            ["current/wk-api", "current/wk-api", "wk-api"].map(in_dir)
        );
    }
}
