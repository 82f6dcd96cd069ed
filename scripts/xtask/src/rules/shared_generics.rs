//! Checks that the optimised daemons of the profile `dev` depend on no unoptimised crate.
//!
//! Below level 2, a crate does not compile a generic function that one of its dependencies has already compiled. So an
//! unoptimised dependency would supply even `Vec::len` to the message path.

use std::path::Path;
use std::process::Command;

use crate::rules::ensure_no_problems;
use crate::steps::stdout_of;

const OPTIMISED_DAEMONS: [&str; 3] = ["wk-cluster", "wk-gateway", "wk-worker"];

pub(crate) fn check(root: &Path) -> anyhow::Result<()> {
    let mut command = Command::new("cargo");
    command.current_dir(root).args(["tree", "--locked", "--color", "never", "--prefix", "none"]);
    // No code names the workspace hack, so the compiler does not load its dependencies.
    command.args(["--edges", "normal,no-proc-macro", "--prune", "wk-workspace-hack"]);
    command.args(OPTIMISED_DAEMONS.map(|daemon| format!("--package={daemon}")));
    let manifest = std::fs::read_to_string(root.join("Cargo.toml"))?;
    ensure_no_problems(find_problems(&manifest, &stdout_of(&mut command)?))
}

/// `tree` has a line for each dependency, which begins with its name.
fn find_problems(manifest: &str, tree: &str) -> Vec<String> {
    let mut problems = Vec::new();
    for line in manifest.lines() {
        if let Some((name, _)) = line.split_once(" = { opt-level = 0")
            && tree.lines().any(|dependency| dependency.split(' ').next() == Some(name))
        {
            problems.push(format!("an optimised daemon depends on {name}: remove its `opt-level = 0` from Cargo.toml"));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_only_unoptimised_dependencies() {
        let manifest = "axum = { opt-level = 0 }\nboon = { opt-level = 0 }\ntokio = { opt-level = 1 }\n";
        let problems = find_problems(manifest, "axum v0.8.9\nboon-core v1.0.0\ntokio v1.54.1 (*)\n");
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert!(problems[0].contains("depends on axum"), "{problems:?}");
    }
}
