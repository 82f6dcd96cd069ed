//! Runs cargo-deny, with the settings of `.cargo/deny.toml`.

use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, ensure};

use crate::steps::run_quiet;
use crate::workspace::root;

const DATABASE_URL: &str = "https://github.com/RustSec/advisory-db";
/// Name that cargo-deny derives from [`DATABASE_URL`] for its copy.
const DATABASE_NAME: &str = "advisory-db-3157b0e258782691";

#[derive(Debug, clap::Args)]
pub(crate) struct AdvisoryOptions {
    /// Folder with a git clone of the RustSec database, for a machine that cannot download it
    #[arg(long, value_name = "FOLDER")]
    advisories: Option<PathBuf>,
}

/// Fails if a licence is not allowed, or if a crate is used in two versions without a reason.
pub(crate) fn check_dependencies() -> anyhow::Result<()> {
    run_quiet(deny_check().args(["licenses", "bans"]))
}

/// Fails if a package has a known vulnerability.
pub(crate) fn check_advisories(options: &AdvisoryOptions) -> anyhow::Result<()> {
    let mut command = deny_check();
    let databases = tempfile::tempdir()?;
    if let Some(folder) = &options.advisories {
        let folder = folder.canonicalize().with_context(|| format!("there is no {}", folder.display()))?;
        symlink(folder, databases.path().join(DATABASE_NAME))?;
        command.env("ADVISORY_DB_DIR", databases.path()).arg("--disable-fetch");
    }
    ensure!(
        command.arg("advisories").status()?.success(),
        "a package has a known vulnerability, or the database is unreachable or older than 90 days. Update the \
         package (cargo update -p NAME), or list the advisory in .cargo/deny.toml with the reason why it does not \
         concern us. On an offline machine: run `git clone {DATABASE_URL}` on another machine, copy the folder, and \
         add --advisories FOLDER"
    );
    Ok(())
}

/// `cargo deny check`. It installs the tool first, if necessary.
fn deny_check() -> Command {
    let script = r#"path=$(scripts/cargo-tool deny) && eval "$path" && exec cargo deny --locked check "$@""#;
    let mut command = Command::new("bash");
    command.args(["-c", script, "cargo-deny"]).current_dir(root());
    command
}
