//! Looks up the packages in `Cargo.lock` in the RustSec database of known vulnerabilities. Those that are harmless here
//! are listed in `.cargo/audit.toml`, each with its reason.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};

use crate::steps::print_status;
use crate::workspace::root;

/// Address of the database.
const DATABASE_URL: &str = "https://github.com/RustSec/advisory-db";

/// Fails if a package has a known vulnerability. `database`: a local copy of the database, for a machine that cannot
/// download it.
pub(crate) fn check(database: Option<&Path>) -> anyhow::Result<()> {
    let installed = Command::new("cargo").args(["audit", "--version"]).output().context("run cargo")?;
    ensure!(
        installed.status.success(),
        "cargo-audit is needed to check for vulnerabilities:\n  cargo install --locked cargo-audit"
    );
    let mut audit = Command::new("cargo");
    audit.args(["audit", "--file", "Cargo.lock"]).current_dir(root());
    if let Some(database) = database {
        let database = database.canonicalize().with_context(|| format!("there is no {}", database.display()))?;
        audit.args(["--no-fetch", "--stale", "--db"]).arg(database);
    }
    ensure!(
        audit.status()?.success(),
        "a package has a known vulnerability, or the database is unreachable. Update the package (cargo update -p \
         NAME), or list the advisory in .cargo/audit.toml with the reason why it does not concern us. On an offline \
         machine: run `git clone {DATABASE_URL}` on another machine, copy the folder, and add --advisories FOLDER"
    );
    print_status("no package has a known vulnerability");
    Ok(())
}
