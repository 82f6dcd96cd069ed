//! Builds, checks and tests the project. `cargo xtask --help` lists the commands.
//!
//! `check` only reads, and `fix` writes. Commands that take long show what they are doing. The project's own rules are
//! in `rules`, one per file.

mod bench;
mod boot;
mod browser_tests;
mod build;
mod chart;
mod check;
mod conformance;
mod container;
mod deb;
mod deny;
mod e2e;
mod failure_summary;
mod install_test;
mod kubernetes;
mod line_count;
mod metrics_doc;
mod pgo;
mod release;
mod rootfs;
mod rules;
mod steps;
mod third_party;
mod workspace;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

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
    Release(release::Options),
    /// Builds the container image and runs it as Docker would
    Container(container::Options),
    /// Checks the Helm chart without Kubernetes: lints it, and checks the settings of each pod
    Chart(chart::Options),
    /// Tests the Helm chart under load, on a real Kubernetes
    Kubernetes(kubernetes::Options),
    /// Starts a node from source, package, `cargo install` and image, and chats with each
    #[command(name = "places")]
    InstallTest(install_test::Options),
    /// Measures a node (profile `dist`) and prints JSON lines
    Bench(bench::Options),
    /// Counts code lines, tests and files of each crate of a commit
    Lines(line_count::Options),
    /// Prints a short summary of the failures in the output of tests
    Failures(failure_summary::Options),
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
        Command::Release(options) => release::run(&options),
        Command::Container(options) => container::run(&options),
        Command::Chart(options) => chart::run(&options),
        Command::Kubernetes(options) => kubernetes::run(&options),
        Command::InstallTest(options) => install_test::run(&options),
        Command::Bench(options) => bench::run(&options),
        Command::Lines(options) => line_count::run(&options),
        Command::Failures(options) => failure_summary::run(&options),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(err) => {
            steps::print_status(&format!("error: {err:#}"));
            ExitCode::FAILURE
        }
    }
}
