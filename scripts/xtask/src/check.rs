//! Commands `check` and `fix`.

use std::path::Path;

use crate::rules::{
    duplicates, features, layers, length, licences, metrics, references, released_tests, requests, units, unsafe_code, until,
};
use crate::steps::{Steps, cargo, loud, quiet, say};
use crate::workspace::{Metadata, files, root, sources};

/// A group of checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Group {
    /// Format, layers, unsafe code, licences, features, metrics, references
    Rules,
    /// The systemd unit files; needs systemd-analyze
    UnitFiles,
    Clippy,
    Rustdoc,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Only these groups of checks
    groups: Vec<Group>,
    /// Only the checks that need no compiler
    #[arg(long, conflicts_with = "groups")]
    quick: bool,
}

/// Runs the checks. The end lists those that failed.
pub(crate) fn check(options: &Options) -> anyhow::Result<()> {
    let root = root();
    let groups: &[Group] = if options.quick { &[Group::Rules, Group::UnitFiles] } else { &options.groups };
    let wanted = |group| groups.is_empty() || groups.contains(&group);
    let mut steps = Steps::default();
    if wanted(Group::Rules) {
        rules(&root, &mut steps)?;
    }
    if wanted(Group::UnitFiles) {
        steps.run("systemd units", || units::check(&root));
    }
    if wanted(Group::Clippy) {
        let args = ["clippy", "--workspace", "--all-targets", "--features", "wk-node-tests/e2e", "--quiet", "--", "-D", "warnings"];
        steps.run("clippy", || quiet(cargo(&root)?.args(args)));
    }
    if wanted(Group::Rustdoc) {
        let args = ["doc", "--workspace", "--no-deps", "--document-private-items", "--quiet"];
        steps.run("documentation", || quiet(cargo(&root)?.args(args).env("RUSTDOCFLAGS", "-D warnings")));
    }
    steps.end()
}

fn rules(root: &Path, steps: &mut Steps) -> anyhow::Result<()> {
    let metadata = Metadata::load(root)?;
    let sources = sources(root)?;
    steps.run("format", || quiet(cargo(root)?.args(["fmt", "--all", "--", "--check", "-l"])));
    steps.run("layers", || layers::check(&metadata));
    steps.run("unsafe code", || unsafe_code::check(&sources));
    steps.run("licences", || licences::check(&metadata));
    steps.run("features", || features::check(&files(root, features::KINDS)?));
    steps.run("metrics", || metrics::check(&sources));
    steps.run("page of metrics", || crate::metrics::check(root, &sources));
    steps.run("references", || references::check(root, &files(root, references::KINDS)?));
    steps.run("code for older releases", || until::check(env!("CARGO_PKG_VERSION"), &files(root, until::KINDS)?));
    steps.run("released tests of wk-wire", || released_tests::check(&sources));
    steps.run("addresses in errors", || requests::check(&sources));
    for warning in duplicates::problems(&metadata).into_iter().chain(length::warnings(&sources)) {
        say(&format!("  warn  {warning}"));
    }
    Ok(())
}

/// Fixes everything that tools can fix.
pub(crate) fn fix() -> anyhow::Result<()> {
    let root = root();
    loud(cargo(&root)?.args(["clippy", "--workspace", "--all-targets", "--fix", "--allow-dirty", "--allow-staged"]))?;
    loud(cargo(&root)?.args(["fmt", "--all"]))?;
    crate::metrics::write(&root, &sources(&root)?)
}
