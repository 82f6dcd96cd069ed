//! Builds programs with profile-guided optimisation. First, instrumented programs write profiles while a node does its most frequent work.
//! These profiles then guide the compiler.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};

use crate::bench;
use crate::build::{Profile, build, folder, target};
use crate::steps::{quiet, say};

/// Tool that reads the profiles. Its version has to match the compiler.
const READER: &str = "llvm-profdata";

/// Tools for the optimisation.
#[derive(Debug)]
pub(crate) struct Guide {
    /// Target triple of this machine.
    host: String,
    reader: PathBuf,
}

impl Guide {
    /// Finds the tools. Call it before the build, which takes hours, so that a missing tool is reported early.
    pub(crate) fn find() -> anyhow::Result<Self> {
        let compiler = said(Command::new("rustc").args(["--version", "--verbose"]))?;
        let value = |key: &str| compiler.lines().find_map(|line| line.strip_prefix(key)).map(str::trim);
        let host = value("host:").context("rustc names no host")?.to_owned();
        let own = Path::new(said(Command::new("rustc").args(["--print", "sysroot"]))?.trim())
            .join("lib/rustlib")
            .join(&host)
            .join("bin")
            .join(READER);
        let major = value("LLVM version:").and_then(|version| version.split('.').next()).unwrap_or_default();
        let installed = PathBuf::from(format!("{READER}-{major}"));
        let found = [own, installed].into_iter().find(|reader| said(Command::new(reader).arg("--version")).is_ok());
        let reader = found.with_context(|| {
            format!(
                "{READER} of LLVM {major} is missing: `rustup component add llvm-tools` installs it, as does the package llvm-{major}.\n\
                 `--plain` does not need it, but each message then needs 15 % more CPU time"
            )
        })?;
        Ok(Self { host, reader })
    }

    /// Collects profiles from a running node. Returns the environment variable with which cargo builds the optimised programs.
    pub(crate) fn learn(&self, root: &Path, profile: Profile) -> anyhow::Result<(&'static str, String)> {
        let own = target(root).join("guided");
        let (notes, guide) = (own.join("notes"), own.join("guide"));
        if notes.exists() {
            fs::remove_dir_all(&notes)?;
        }
        say("building instrumented programs, collecting profiles under load, then building the release:");
        // Set the target explicitly, so that build scripts and macros are not instrumented.
        let flags = format!("-Cprofile-generate={}", notes.display());
        let variables = [("CARGO_TARGET_DIR", own.display().to_string()), ("CARGO_BUILD_TARGET", self.host.clone()), ("RUSTFLAGS", flags)];
        build(root, profile, &["wk-load"], &variables)?;
        bench::practise(&folder(&own.join(&self.host), profile))?;
        quiet(Command::new(&self.reader).arg("merge").arg("--output").arg(&guide).arg(&notes))?;
        Ok(("RUSTFLAGS", format!("-Cprofile-use={}", guide.display())))
    }
}

fn said(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output().with_context(|| format!("run {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
