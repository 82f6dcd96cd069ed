//! Runs cargo-deny, with the settings of `.cargo/deny.toml`.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};

use crate::steps::{print_status, run_quiet, stdout_of};
use crate::workspace::root;

const DATABASE_URL: &str = "https://github.com/RustSec/advisory-db";
/// Name that cargo-deny derives from [`DATABASE_URL`] for its copy.
const DATABASE_NAME: &str = "advisory-db-3157b0e258782691";
const SECONDS_PER_DAY: u64 = 24 * 60 * 60;

#[derive(Debug, clap::Args)]
pub struct AdvisoryOptions {
    /// Folder with a git clone of the RustSec database, for a machine that cannot download it
    #[arg(long, value_name = "FOLDER")]
    advisories: Option<PathBuf>,
    /// Refuse that clone if its last commit is older
    #[arg(long, value_name = "DAYS", default_value_t = 90, requires = "advisories")]
    advisories_max_age: u64,
}

/// Fails if a licence is not allowed, or if a crate is used in two versions without a reason.
pub fn check_dependencies() -> anyhow::Result<()> {
    run_quiet(deny_check().args(["licenses", "bans"]))
}

/// Fails if a package has a known vulnerability.
pub fn check_advisories(options: &AdvisoryOptions) -> anyhow::Result<()> {
    let mut command = deny_check();
    let databases = tempfile::tempdir()?;
    if let Some(dir) = &options.advisories {
        let dir = dir.canonicalize().with_context(|| format!("there is no {}", dir.display()))?;
        #[expect(clippy::disallowed_methods, reason = "this is the edge that reads the clock")]
        let now = SystemTime::now();
        check_database_age(&dir, options.advisories_max_age, now)?;
        symlink(dir, databases.path().join(DATABASE_NAME))?;
        command.env("ADVISORY_DB_DIR", databases.path()).arg("--disable-fetch");
    }
    ensure!(
        command.arg("advisories").status()?.success(),
        "a package has a known vulnerability, or the database is unreachable or was not fetched for 90 days. Update \
         the package (cargo update -p NAME), or list the advisory in .cargo/deny.toml with the reason why it does not \
         concern us. On an offline machine: run `git clone {DATABASE_URL}` on another machine, copy the folder, and \
         add --advisories FOLDER"
    );
    Ok(())
}

/// Fails if the last commit of a clone is too old. cargo-deny checks only when the clone was fetched, so it accepts a
/// new clone of an outdated mirror.
fn check_database_age(dir: &Path, age_days_max: u64, now: SystemTime) -> anyhow::Result<()> {
    let mut git = Command::new("git");
    git.arg("--git-dir").arg(dir.join(".git")).args(["log", "-1", "--no-show-signature", "--format=%ct"]);
    let output = stdout_of(&mut git).with_context(|| format!("read the last commit in {}", dir.display()))?;
    let commit_time = SystemTime::UNIX_EPOCH + Duration::from_secs(output.trim().parse()?);
    let age_days = now.duration_since(commit_time).unwrap_or_default().as_secs() / SECONDS_PER_DAY;
    let finding = format!("the advisory database in {} is {age_days} days old", dir.display());
    ensure!(
        age_days <= age_days_max,
        "{finding}, and the limit is {age_days_max}. Update it with `git pull`. For a build that is not published, \
         raise the limit with --advisories-max-age DAYS"
    );
    print_status(&finding);
    Ok(())
}

/// `cargo deny check`. It installs the tool first, if necessary.
fn deny_check() -> Command {
    let script = r#"path=$(scripts/cargo-tool deny) && eval "$path" && exec cargo deny --locked check "$@""#;
    let mut command = Command::new("bash");
    command.args(["-c", script, "cargo-deny"]).current_dir(root());
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_age_is_that_of_its_last_commit() {
        let dir = tempfile::tempdir().unwrap();
        let commit_time = SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000);
        let check_after =
            |days| check_database_age(dir.path(), 90, commit_time + Duration::from_secs(days * SECONDS_PER_DAY));
        assert!(check_after(0).unwrap_err().to_string().starts_with("read the last commit"));
        for args in ["init", "-c user.name=test -c user.email=test@example.com commit --allow-empty --message=test"] {
            let env = [("GIT_COMMITTER_DATE", "1700000000 +0000"), ("GIT_CONFIG_GLOBAL", "/dev/null")];
            run_quiet(Command::new("git").current_dir(dir.path()).envs(env).args(args.split(' '))).unwrap();
        }
        check_after(90).unwrap();
        let error = check_after(91).unwrap_err().to_string();
        assert!(error.contains("is 91 days old, and the limit is 90"), "{error}");
    }
}
