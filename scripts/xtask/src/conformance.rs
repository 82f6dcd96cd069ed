//! Compares a node with recorded responses of the original (`daemons/api/tests/judge`).

use std::path::Path;
use std::process::Command;

use crate::build::{Profile, build_programs};
use crate::e2e::prepare_sdks;
use crate::steps::{run_verbose, run_with_retry};
use crate::workspace::root;

#[derive(Debug, clap::Args)]
pub struct Options {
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
pub fn run(options: &Options) -> anyhow::Result<()> {
    let root = root();
    let bin_dir = build_programs(&root, Profile::Dev, &[])?;
    let python = Path::new(&prepare_sdks(&root)?).join("venv/bin/python");
    let mut command = Command::new(python);
    command.args(["-B", "-u"]).arg(root.join("daemons/api/tests/judge/judge.py")).arg(bin_dir);
    for (flag, value) in [("--only", &options.only), ("--profile", &options.profile)] {
        if let Some(value) = value {
            command.args([flag, value]);
        }
    }
    run_with_retry("judge", options.retry, || run_verbose(&mut command))
}
