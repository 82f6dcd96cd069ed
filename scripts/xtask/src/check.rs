//! Commands `check` and `fix`.

use std::path::Path;
use std::process::Command;

use crate::build::{Profile, cargo_for};
use crate::rules::{
    expired_compat, features, frozen_wire_tests, layers, line_width, module_cycles, plain_statements, references,
    shared_generics, systemd_units, unsafe_code, unused_metrics, url_leaks,
};
use crate::steps::{Steps, cargo, run_quiet, run_verbose};
use crate::workspace::{Metadata, read_files, read_rust_sources, root};

/// A group of checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum CheckGroup {
    /// Format, layers, unsafe code, features, metrics, references
    Rules,
    /// The systemd unit files; needs systemd-analyze
    UnitFiles,
    /// Licences and duplicates of the dependencies; installs cargo-deny
    Dependencies,
    Clippy,
    Rustdoc,
}

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Only these groups of checks
    groups: Vec<CheckGroup>,
    /// Only the checks that need no compiler
    #[arg(long, conflicts_with = "groups")]
    quick: bool,
}

/// Runs the checks. The end lists those that failed.
pub fn check(options: &Options) -> anyhow::Result<()> {
    let root = root();
    let groups: &[CheckGroup] =
        if options.quick { &[CheckGroup::Rules, CheckGroup::UnitFiles] } else { &options.groups };
    let is_selected = |check_group| groups.is_empty() || groups.contains(&check_group);
    let mut steps = Steps::default();
    if is_selected(CheckGroup::Rules) {
        check_rules(&root, &mut steps)?;
    }
    if is_selected(CheckGroup::UnitFiles) {
        steps.run("systemd units", || systemd_units::check(&root));
    }
    if is_selected(CheckGroup::Dependencies) {
        steps.run("licences and duplicates", crate::deny::check_dependencies);
    }
    if is_selected(CheckGroup::Clippy) {
        steps.run("clippy", || run_quiet(cargo_with_clippy(&root, "check")?.arg("--all-targets")));
    }
    if is_selected(CheckGroup::Rustdoc) {
        steps.run("documentation", || {
            let mut command = cargo_with_clippy(&root, "doc")?;
            command.env("RUSTDOC", root.join(".cargo/rustdoc-check")).env("RUSTDOCFLAGS", "-D warnings");
            run_quiet(command.args(["--no-deps", "--document-private-items"]))
        });
    }
    steps.finish()
}

/// Creates a cargo command for the whole workspace. Its subcommands share their results.
fn cargo_with_clippy(root: &Path, subcommand: &str) -> anyhow::Result<Command> {
    let mut command = cargo_for(root, Profile::Dev)?;
    command.env("RUSTC_WORKSPACE_WRAPPER", root.join(".cargo/clippy-wrapper"));
    command.args([subcommand, "--workspace", "--features", "wk-node-tests/e2e,wk-business/test-util", "--quiet"]);
    Ok(command)
}

fn check_rules(root: &Path, steps: &mut Steps) -> anyhow::Result<()> {
    let metadata = Metadata::load(root)?;
    let sources = read_rust_sources(root)?;
    steps.run("format", || run_quiet(cargo(root).args(["fmt", "--all", "--", "--check", "-l"])));
    steps.run("line width", || line_width::check(&sources));
    steps.run("plain statements", || plain_statements::check(&sources, frozen_wire_tests::WIRE_TESTS_DIR));
    steps.run("layers", || layers::check(&metadata));
    steps.run("import cycles", || module_cycles::check(&sources));
    steps.run("unsafe code", || unsafe_code::check(&sources));
    steps.run("features", || features::check(root));
    steps.run("optimised dependencies", || shared_generics::check(root));
    steps.run("metrics", || unused_metrics::check(&sources));
    steps.run("page of metrics", || crate::metrics_doc::check(root, &sources));
    steps.run("references", || references::check(root, &read_files(root, references::EXTENSIONS)?));
    steps.run("code for older releases", || {
        expired_compat::check(env!("CARGO_PKG_VERSION"), &read_files(root, expired_compat::EXTENSIONS)?)
    });
    steps.run("released tests of wk-wire", || frozen_wire_tests::check(&sources));
    steps.run("addresses in errors", || url_leaks::check(&sources));
    Ok(())
}

/// Fixes everything that tools can fix.
pub fn fix() -> anyhow::Result<()> {
    let root = root();
    run_verbose(cargo_for(&root, Profile::Dev)?.args([
        "clippy",
        "--workspace",
        "--all-targets",
        "--fix",
        "--allow-dirty",
        "--allow-staged",
    ]))?;
    run_verbose(cargo(&root).args(["fmt", "--all"]))?;
    crate::metrics_doc::write(&root, &read_rust_sources(&root)?)?;
    // Tests write the pages of the configuration and of the command lines, because they see the definitions.
    let tests = ["test", "-p", "wk-config", "-p", "wk-supervisor", "--lib", "--bins", "reference_page"];
    run_verbose(cargo_for(&root, Profile::Dev)?.args(tests).env("UPDATE_DOCS", "1"))
}
