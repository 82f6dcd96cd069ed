//! Checks that each external crate has the same features in every program and in the tests. Otherwise it is compiled
//! several times, and so is every crate that depends on it.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use crate::build::NODE_PACKAGES;
use crate::rules::ensure_no_problems;
use crate::steps::stdout_of;

pub(crate) fn check(root: &Path) -> anyhow::Result<()> {
    let mut problems = Vec::new();
    // In the complete tree, the features of a build dependency can hide those of the same crate in a program.
    for edges in ["normal,build", "normal,no-proc-macro"] {
        let in_tests = external_crates(root, &["--workspace", "--edges", &format!("{edges},dev")])?;
        // `cargo install` leaves out the assistant, which is a plugin.
        let programs = NODE_PACKAGES.into_iter().filter(|package| *package != "wk-assistant");
        for package in programs.chain(["xtask-nodes"]) {
            for line in external_crates(root, &["--package", package, "--edges", edges])?.difference(&in_tests) {
                problems.push(format!("{package} has only {line}: enable the other features in wk-workspace-hack"));
            }
        }
    }
    ensure_no_problems(problems)
}

/// Name, version and features of each external crate that cargo builds for this selection.
fn external_crates(root: &Path, selection: &[&str]) -> anyhow::Result<BTreeSet<String>> {
    // Without a target, the tree merges a build dependency with the same crate as a normal dependency.
    let target = format!("--target={}-unknown-linux-gnu", std::env::consts::ARCH);
    let args = ["tree", "--locked", &target, "--color", "never", "--prefix", "none", "--format", "{p} [{f}]"];
    let tree = stdout_of(Command::new("cargo").current_dir(root).args(args).args(selection))?;
    let external = tree.lines().filter(|line| !line.starts_with("wk-"));
    Ok(external.map(|line| line.trim_end_matches(" (*)").to_owned()).collect())
}
