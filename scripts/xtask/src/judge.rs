//! Compares a node with recorded answers of the original (`daemons/api/tests/judge`).

use std::path::Path;
use std::process::Command;

use crate::build::{Profile, programs};
use crate::e2e::sdks;
use crate::steps::{attempt, loud};
use crate::workspace::root;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Only scenarios whose names match this regular expression
    #[arg(long)]
    only: Option<String>,
    /// Only this profile: plain, auth, crash or stress
    #[arg(long)]
    profile: Option<String>,
    /// Repeat a failed comparison once, and report it as flaky if it then passes
    #[arg(long)]
    retry: bool,
}

/// Builds the programs and runs the comparison. It uses the Python environment that `scripts/sdks` prepares.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let root = root();
    let bin_dir = programs(&root, Profile::Dev, &[])?;
    let python = Path::new(&sdks(&root)?).join("venv/bin/python");
    let mut command = Command::new(python);
    command.args(["-B", "-u"]).arg(root.join("daemons/api/tests/judge/judge.py")).arg(bin_dir);
    for (flag, value) in [("--only", &options.only), ("--profile", &options.profile)] {
        if let Some(value) = value {
            command.args([flag, value]);
        }
    }
    attempt("judge", options.retry, || loud(&mut command))
}
