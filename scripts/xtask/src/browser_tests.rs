//! Tests the pages of a node in a real browser (`daemons/api/tests/pages`), and checks the types in all their scripts.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Instant;

use anyhow::{Context, ensure};

use crate::build::{Profile, build_programs};
use crate::e2e::prepare_sdks;
use crate::steps::{report_step, run_quiet, run_verbose, run_with_retry};
use crate::workspace::root;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Only files whose names contain this
    #[arg(long)]
    only: Option<String>,
    /// Only tests whose names match this regular expression
    #[arg(long)]
    test: Option<String>,
    /// Repeat a failed file once, and report it as flaky if it then passes
    #[arg(long)]
    retry: bool,
}

/// Arguments for the type checker. It checks the scripts as they are, without a build step. Scripts of a page can use
/// the browser, and tests can also use Node.
const TSC_ARGS: [&str; 12] = [
    "--noEmit",
    "--allowJs",
    "--checkJs",
    "--strict",
    "false",
    "--target",
    "es2022",
    "--lib",
    "es2023,dom,dom.iterable,dom.asynciterable",
    "--skipLibCheck",
    "--module",
    "nodenext",
];

/// Builds the programs, checks the scripts, and runs one file of tests for each core.
pub fn run(options: &Options) -> anyhow::Result<()> {
    let root = root();
    let bin_dir = build_programs(&root, Profile::Dev, &[])?;
    let sdk = PathBuf::from(prepare_sdks(&root)?);
    let manager = root.join("daemons/api/manager/assets");
    let demo = root.join("daemons/api/assets");
    let tests = root.join("daemons/api/tests/pages");
    let node = |program: &str| {
        let mut command = Command::new(sdk.join("node"));
        command.args((!program.is_empty()).then(|| sdk.join(program)));
        command
    };
    for (scripts, types) in [(find_scripts(&manager)?, ""), (find_scripts(&demo)?, ""), (find_scripts(&tests)?, "node")]
    {
        let mut command = node("node_modules/typescript/bin/tsc");
        command
            .args(TSC_ARGS)
            .arg("--typeRoots")
            .arg(sdk.join("node_modules/@types"))
            .args(["--types", types])
            .args(scripts);
        run_verbose(&mut command)?;
    }
    let is_selected = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.ends_with(".test.mjs") && options.only.as_ref().is_none_or(|only| name.contains(only.as_str()))
    };
    let mut files: Vec<PathBuf> = find_scripts(&tests)?.into_iter().filter(is_selected).collect();
    ensure!(!files.is_empty(), "no file of {} has this in its name", tests.display());
    // Start the largest files first, so that no core is idle at the end.
    files.sort_by_cached_key(|file| Reverse(file.metadata().map_or(0, |metadata| metadata.len())));
    run_in_parallel(&files, |name, file| {
        let mut command = node("");
        // Every wait in the tests has its own deadline. This timeout ends tests that hang anyway. Unit: ms.
        command.args(["--test", "--test-reporter=spec", "--test-timeout=1200000"]);
        command.args(options.test.iter().map(|name| format!("--test-name-pattern={name}"))).arg(file);
        command.env("WK_BIN_DIR", &bin_dir).env("WK_SDK_DIR", &sdk);
        run_with_retry(name, options.retry, || run_quiet(&mut command))
    })
}

/// Calls `test` with the name and path of each file, on one thread for each core, and reports the results.
fn run_in_parallel(files: &[PathBuf], test: impl Fn(&str, &Path) -> anyhow::Result<()> + Sync) -> anyhow::Result<()> {
    let next = AtomicUsize::new(0);
    let failed = AtomicUsize::new(0);
    let worker = || {
        while let Some(file) = files.get(next.fetch_add(1, Ordering::Relaxed)) {
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            let started = Instant::now();
            let outcome = test(&name, file);
            report_step(&name, started, &outcome);
            failed.fetch_add(usize::from(outcome.is_err()), Ordering::Relaxed);
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(worker);
        }
    });
    let failed = failed.into_inner();
    ensure!(failed == 0, "{failed} of {} files failed", files.len());
    Ok(())
}

/// Scripts in a folder and its subfolders, sorted by name.
fn find_scripts(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).with_context(|| dir.display().to_string())? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(find_scripts(&path)?);
        } else if path.extension().is_some_and(|kind| kind == "js" || kind == "mjs") {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}
