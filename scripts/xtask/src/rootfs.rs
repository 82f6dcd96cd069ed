//! Creates Debian file trees with debootstrap, once per machine.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::deb;
use crate::steps::{run_quiet, spinner};

/// Oldest release of Debian that is supported.
const SUITE: &str = "bookworm";

/// Description of a file tree.
#[derive(Debug, Clone, Copy)]
pub struct RootfsSpec {
    /// Name of its folder in the cache.
    pub(crate) dir: &'static str,
    /// Packages in addition to a minimal system, separated by commas.
    pub(crate) packages: &'static str,
    /// A file that exists only if the tree was made with the present list of packages.
    pub(crate) marker_file: &'static str,
}

/// A minimal system without additional packages.
pub const MINIMAL_ROOTFS: RootfsSpec = RootfsSpec { dir: "debian12-slim", packages: "", marker_file: "usr/bin/apt" };

/// Path of the tree. If it is missing, it is created from the mirror that apt uses.
pub fn ensure_rootfs(RootfsSpec { dir, packages, marker_file }: RootfsSpec) -> anyhow::Result<PathBuf> {
    let _lock = deb::lock_cache(dir)?;
    let cache = deb::cache_dir()?;
    let rootfs = cache.join(dir);
    if rootfs.join(marker_file).exists() {
        return Ok(rootfs);
    }
    let staging = cache.join(format!("{dir}.new"));
    let progress = spinner("debootstrap, once per machine");
    // Retry, because debootstrap gives up at the first interrupted download.
    let mut result = bootstrap(&rootfs, &staging, packages);
    for _ in 0..2 {
        if result.is_err() {
            result = bootstrap(&rootfs, &staging, packages);
        }
    }
    progress.finish_and_clear();
    result?;
    fs::set_permissions(&staging, fs::Permissions::from_mode(0o755))?;
    fs::rename(&staging, &rootfs)?;
    Ok(rootfs)
}

fn bootstrap(rootfs: &Path, staging: &Path, packages: &str) -> anyhow::Result<()> {
    for old in [rootfs, staging] {
        if old.exists() {
            fs::remove_dir_all(old)?;
        }
    }
    let mut command = Command::new("debootstrap");
    command.arg("--variant=minbase");
    if !packages.is_empty() {
        command.arg(format!("--include={packages}"));
    }
    run_quiet(command.arg(SUITE).arg(staging).arg(mirror()))
}

/// First Debian mirror in the configuration of apt.
fn mirror() -> String {
    let lists = fs::read_dir("/etc/apt/sources.list.d").into_iter().flatten().flatten().map(|entry| entry.path());
    let text: String = std::iter::once(PathBuf::from("/etc/apt/sources.list"))
        .chain(lists)
        .filter_map(|path| fs::read_to_string(path).ok())
        .collect();
    let found = text
        .split_whitespace()
        .find(|word| word.starts_with("http") && word.trim_end_matches('/').ends_with("/debian"));
    found.unwrap_or("http://deb.debian.org/debian").to_owned()
}
