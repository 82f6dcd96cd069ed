//! Builds, checks and tests the project. `cargo xtask --help` lists the commands.
//!
//! This program uses no crate of the workspace, so it builds in seconds. Commands that need the test kit are passed on
//! to `xtask-nodes`.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::{Args, Parser, Subcommand};
use xtask::workspace::root;
use xtask::{affected, boot, browser_tests, chart, check, conformance, deb, deny, e2e, failure_summary, steps};

#[derive(Debug, Parser)]
#[command(name = "cargo xtask", about = "Build, check and test driver")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Checks format, lints, documentation, layers, unsafe code, licences, duplicates and metrics
    Check(check::Options),
    /// Checks all dependencies for known vulnerabilities
    Advisories(deny::AdvisoryOptions),
    /// Formats, applies what clippy can fix, and writes the generated reference pages
    Fix,
    /// Whole-system tests with the real binaries (development profile) and the published SDKs
    E2e(e2e::Options),
    /// Compares a node with the recorded answers of the original
    #[command(name = "judge")]
    Conformance(conformance::Options),
    /// Tests the web pages of a node in Chromium
    Pages(browser_tests::Options),
    /// Kills and stops processes under load, and checks that no guarantee is violated
    Storm(e2e::StormOptions),
    /// Tests the Debian package with both sets of systemd units, in a container or a virtual machine
    Boot(boot::Options),
    /// Builds the Debian package (profile `dist`)
    Deb(deb::Options),
    /// Makes the files of a release: package, archive, container image, Helm chart, licences, checksums
    Release(NodesArgs),
    /// Builds the container image and runs it as Docker would
    Container(NodesArgs),
    /// Checks the Helm chart without Kubernetes: lints it, and checks the settings of each pod
    Chart(chart::Options),
    /// Tests the Helm chart under load, on a real Kubernetes
    Kubernetes(NodesArgs),
    /// Starts a node from source, package, `cargo install` and image, and chats with each
    #[command(name = "places")]
    InstallTest(NodesArgs),
    /// Measures a node (profile `dist`) and prints JSON lines
    Bench(NodesArgs),
    /// Lists the packages whose tests the changes since a commit can affect
    Affected(affected::Options),
    /// Prints a short summary of the failures in the output of tests
    Failures(failure_summary::Options),
}

/// Arguments that `xtask-nodes` reads, including `--help`.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
struct NodesArgs {
    /// `--help` lists them
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    options: Vec<OsString>,
}

fn main() -> ExitCode {
    let outcome = match Cli::parse().command {
        Command::Check(options) => check::check(&options),
        Command::Advisories(options) => deny::check_advisories(&options),
        Command::Fix => check::fix(),
        Command::E2e(options) => e2e::run(&options),
        Command::Conformance(options) => conformance::run(&options),
        Command::Pages(options) => browser_tests::run(&options),
        Command::Storm(options) => e2e::storm(&options),
        Command::Boot(options) => boot::run(&options),
        Command::Deb(options) => deb::run(&options),
        Command::Chart(options) => chart::run(&options),
        Command::Affected(options) => affected::run(&options),
        Command::Failures(options) => failure_summary::run(&options),
        Command::Release(_)
        | Command::Container(_)
        | Command::Kubernetes(_)
        | Command::InstallTest(_)
        | Command::Bench(_) => exec_xtask_nodes(),
    };
    steps::exit_code(outcome)
}

/// Builds `xtask-nodes`, and replaces this process with it.
fn exec_xtask_nodes() -> anyhow::Result<()> {
    let mut cargo = steps::cargo(&std::env::current_dir()?);
    cargo.args(["run", "--package", "xtask-nodes", "--manifest-path"]).arg(root().join("Cargo.toml"));
    Err(cargo.arg("--").args(std::env::args_os().skip(1)).exec()).context("run cargo")
}
