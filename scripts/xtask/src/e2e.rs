//! Tests of whole nodes. Builds the programs once, prepares the SDKs, and runs the tests with the paths of both in the
//! environment.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, bail, ensure};

use crate::build::{Profile, build_programs, cargo_for};
use crate::steps::{run_verbose, spinner, stdout_of};
use crate::workspace::root;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Only tests whose names contain this
    filter: Option<String>,
    /// Use the release profile
    #[arg(long)]
    release: bool,
    /// Do not prepare the published SDKs and plugins. Tests that need them fail
    #[arg(long)]
    no_sdks: bool,
    /// Number of test threads. A test that starts several processes takes more than one
    #[arg(long, default_value_t = 1)]
    threads: usize,
}

#[derive(Debug, clap::Args)]
pub struct StormOptions {
    /// Random seed; a failing storm prints the seed that it used
    #[arg(long)]
    seed: Option<u64>,
    /// Rounds of each scenario; default: the scenario's own number
    #[arg(long)]
    rounds: Option<u64>,
    /// Only this scenario
    #[arg(long)]
    scenario: Option<String>,
    /// For scenarios with several nodes: only faults whose names contain this text
    #[arg(long)]
    fault: Option<String>,
    /// For scenarios with several nodes: longest allowed time without any acknowledgement, in ms
    #[arg(long)]
    limit: Option<u64>,
    /// Use the release profile
    #[arg(long)]
    release: bool,
}

/// Runs the tests of whole nodes once.
pub fn run(options: &Options) -> anyhow::Result<()> {
    let root = root();
    let bin_dir = build_programs(&root, Profile::from_release_flag(options.release), &[])?;
    let mut command = nextest_command(&root, "e2e", options.release)?;
    command.env("WK_BIN_DIR", bin_dir);
    if !options.no_sdks {
        command.env("WK_SDK_DIR", prepare_sdks(&root)?);
        command.env("WK_PLUGINS_DIR", prepare_plugins(&root)?);
    }
    command.arg(format!("--test-threads={}", options.threads)).args(&options.filter);
    run_verbose(&mut command)
}

/// Runs the storm tests. `daemons/tests/storm/main.rs` defines the names of the variables.
pub fn storm(options: &StormOptions) -> anyhow::Result<()> {
    let root = root();
    let bin_dir = build_programs(&root, Profile::from_release_flag(options.release), &[])?;
    let mut command = nextest_command(&root, "storm", options.release)?;
    command.env("WK_BIN_DIR", bin_dir).env("WK_PLUGINS_DIR", prepare_plugins(&root)?);
    let numeric_vars =
        [("WK_STORM_SEED", options.seed), ("WK_STORM_ROUNDS", options.rounds), ("WK_STORM_LIMIT_MS", options.limit)];
    command.envs(numeric_vars.into_iter().filter_map(|(name, n)| Some((name, n?.to_string()))));
    command.envs(options.fault.iter().map(|fault| ("WK_STORM_FAULT", fault)));
    // This also runs one storm at a time.
    command.arg("--no-capture");
    if let Some(scenario) = &options.scenario {
        let mut list = test_command(&root, &["test"], "storm", options.release)?;
        let listing = stdout_of(list.args(["--", "--list"]).stderr(Stdio::inherit()))?;
        let names: Vec<&str> = listing.lines().filter_map(|line| line.strip_suffix(": test")).collect();
        ensure!(names.contains(&scenario.as_str()), "there is no scenario {scenario}, only {}", names.join(", "));
        command.args(["--run-ignored", "all", "--filterset", &format!("test(={scenario})")]);
    }
    run_verbose(&mut command)
}

/// Builds the command that runs one test program with nextest, which decides what may run at the same time
/// (`.config/nextest.toml`). Installs nextest if it is missing.
fn nextest_command(root: &Path, name: &str, release: bool) -> anyhow::Result<Command> {
    let script = r#"path=$(scripts/cargo-tool nextest) && eval "$path" && printf %s "$PATH""#;
    let path = stdout_of(Command::new("bash").current_dir(root).args(["-c", script]).stderr(Stdio::inherit()))?;
    let mut command = test_command(root, &["nextest", "run"], name, release)?;
    command.env("PATH", path).args(["--profile", "xtask", "--retries", "0"]);
    Ok(command)
}

/// Builds a cargo command for one test program. It selects the whole workspace, so that dependencies have the same
/// features as with `cargo test --workspace` and are not built again.
fn test_command(root: &Path, subcommand: &[&str], name: &str, release: bool) -> anyhow::Result<Command> {
    let mut command = cargo_for(root, Profile::from_release_flag(release))?;
    command.args(subcommand).args(["--workspace", "--test", name, "--features", "wk-node-tests/e2e"]);
    if release {
        command.arg("--release");
    }
    Ok(command)
}

/// Folder of the prepared SDKs.
pub fn prepare_sdks(root: &Path) -> anyhow::Result<String> {
    run_prepare_script(root, "scripts/sdks", "WK_SDK_DIR")
}

/// Folder of the plugins that are built with the original's kit.
pub fn prepare_plugins(root: &Path) -> anyhow::Result<String> {
    run_prepare_script(root, "scripts/plugins", "WK_PLUGINS_DIR")
}

/// Runs a script that prepares a folder and prints its path in the last line.
fn run_prepare_script(root: &Path, script: &str, variable: &str) -> anyhow::Result<String> {
    let progress = spinner(script);
    let output =
        Command::new(root.join(script)).stderr(Stdio::inherit()).output().with_context(|| format!("run {script}"))?;
    progress.finish_and_clear();
    if !output.status.success() {
        bail!("{script} ended with {}", output.status);
    }
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let prefix = format!("export {variable}=");
    let dir = text
        .lines()
        .rev()
        .find_map(|line| line.strip_prefix(&prefix))
        .with_context(|| format!("{script} names no folder"))?;
    Ok(dir.to_owned())
}
