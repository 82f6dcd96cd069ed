//! Commands of `cargo xtask` that start nodes with the test kit: benchmarks, tests of installations, and the release,
//! which uses both. They are a program of their own, so that the other commands need not compile the test kit.

mod bench;
mod container;
mod install_test;
mod kubernetes;
mod pgo;
mod release;

use std::process::ExitCode;

use clap::Parser;

#[derive(Debug, Parser)]
#[command(name = "xtask-nodes", bin_name = "cargo xtask")]
enum Command {
    /// Makes the files of a release: package, archive, container image, Helm chart, licences, checksums
    Release(release::Options),
    /// Builds the container image and runs it as Docker would
    Container(container::Options),
    /// Tests the Helm chart under load, on a real Kubernetes
    Kubernetes(kubernetes::Options),
    /// Starts a node from source, package, `cargo install` and image, and chats with each
    #[command(name = "places")]
    InstallTest(install_test::Options),
    /// Measures a node (profile `dist`) and prints JSON lines, or a report
    Bench(bench::Options),
}

fn main() -> ExitCode {
    xtask::steps::exit_code(match Command::parse() {
        Command::Release(options) => release::run(&options),
        Command::Container(options) => container::run(&options),
        Command::Kubernetes(options) => kubernetes::run(&options),
        Command::InstallTest(options) => install_test::run(&options),
        Command::Bench(options) => bench::run(&options),
    })
}
