//! Creates reproducible archives.

use std::path::Path;
use std::process::Command;

use crate::steps::run_quiet;

/// Packs files of a folder. The name of the archive determines the compression.
pub fn tar(from: &Path, files: &[&str], archive: &Path) -> anyhow::Result<()> {
    let mut command = Command::new("tar");
    command.args(["--create", "--auto-compress", "--sort=name", "--owner=0", "--group=0", "--numeric-owner"]);
    run_quiet(command.arg("--file").arg(archive).arg("--directory").arg(from).args(files))
}
