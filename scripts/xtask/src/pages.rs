//! Tests the pages of a node in a real browser (`daemons/api/tests/pages`), and checks the types in all their scripts.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};

use crate::build::{Profile, programs};
use crate::e2e::sdks;
use crate::steps::loud;
use crate::workspace::root;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Only files whose names contain this
    #[arg(long)]
    only: Option<String>,
    /// Only tests whose names match this regular expression
    #[arg(long)]
    test: Option<String>,
}

/// Arguments for the type checker. It checks the scripts as they are, without a build step. Scripts of a page can use the browser, and
/// tests can also use Node.
const TYPES: [&str; 12] = [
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

/// Builds the programs, checks the scripts, and runs the tests one after another.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let root = root();
    let (bin_dir, sdk) = (programs(&root, Profile::Dev, &[])?, PathBuf::from(sdks(&root)?));
    let manager = root.join("daemons/api/manager/assets");
    let demo = root.join("daemons/api/assets");
    let tests = root.join("daemons/api/tests/pages");
    let node = |program: &str| {
        let mut command = Command::new(sdk.join("node"));
        command.args((!program.is_empty()).then(|| sdk.join(program)));
        command
    };
    for (scripts, types) in [(scripts(&manager)?, ""), (scripts(&demo)?, ""), (scripts(&tests)?, "node")] {
        let mut command = node("node_modules/typescript/bin/tsc");
        command.args(TYPES).arg("--typeRoots").arg(sdk.join("node_modules/@types")).args(["--types", types]).args(scripts);
        loud(&mut command)?;
    }
    let wanted = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.ends_with(".test.mjs") && options.only.as_ref().is_none_or(|only| name.contains(only.as_str()))
    };
    let files: Vec<PathBuf> = scripts(&tests)?.into_iter().filter(wanted).collect();
    ensure!(!files.is_empty(), "no file of {} has this in its name", tests.display());
    let mut command = node("");
    // Every wait in the tests has its own deadline. This timeout ends tests that hang anyway. Unit: ms.
    command.args(["--test", "--test-concurrency=1", "--test-reporter=spec", "--test-timeout=1800000"]);
    command.args(options.test.iter().map(|name| format!("--test-name-pattern={name}"))).args(files);
    loud(command.env("WK_BIN_DIR", bin_dir).env("WK_SDK_DIR", &sdk))
}

/// Scripts in a folder and its subfolders, sorted by name.
fn scripts(folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).with_context(|| folder.display().to_string())? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(scripts(&path)?);
        } else if path.extension().is_some_and(|kind| kind == "js" || kind == "mjs") {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}
