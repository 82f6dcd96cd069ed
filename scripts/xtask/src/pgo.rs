//! Builds programs with profile-guided optimisation. First, instrumented programs write profiles while a node does its
//! most frequent work. These profiles then guide the compiler.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};

use crate::bench;
use crate::build::{Profile, bin_dir, build, target_dir};
use crate::steps::{print_status, run_quiet};

/// Tool that reads the profiles. Its version has to match the compiler.
const PROFDATA_TOOL: &str = "llvm-profdata";

/// Tools for the optimisation.
#[derive(Debug)]
pub(crate) struct PgoTools {
    /// Target triple of this machine.
    host: String,
    profdata: PathBuf,
}

impl PgoTools {
    /// Finds the tools. Call it before the build, which takes hours, so that a missing tool is reported early.
    pub(crate) fn find() -> anyhow::Result<Self> {
        let rustc_version = capture_stdout(Command::new("rustc").args(["--version", "--verbose"]))?;
        let value = |key: &str| rustc_version.lines().find_map(|line| line.strip_prefix(key)).map(str::trim);
        let host = value("host:").context("rustc names no host")?.to_owned();
        let bundled = Path::new(capture_stdout(Command::new("rustc").args(["--print", "sysroot"]))?.trim())
            .join("lib/rustlib")
            .join(&host)
            .join("bin")
            .join(PROFDATA_TOOL);
        let major = value("LLVM version:").and_then(|version| version.split('.').next()).unwrap_or_default();
        let installed = PathBuf::from(format!("{PROFDATA_TOOL}-{major}"));
        let found = [bundled, installed]
            .into_iter()
            .find(|profdata| capture_stdout(Command::new(profdata).arg("--version")).is_ok());
        let profdata = found.with_context(|| {
            format!(
                "{PROFDATA_TOOL} of LLVM {major} is missing: `rustup component add llvm-tools` installs it, as does \
                 the package llvm-{major}.\n\
                 `--plain` does not need it, but each message then needs 15 % more CPU time"
            )
        })?;
        Ok(Self { host, profdata })
    }

    /// Collects profiles from a running node. Returns the environment variable with which cargo builds the optimised
    /// programs.
    pub(crate) fn collect_profiles(&self, root: &Path, profile: Profile) -> anyhow::Result<(&'static str, String)> {
        let pgo_dir = target_dir(root).join("guided");
        let (raw_profiles, merged_profile) = (pgo_dir.join("notes"), pgo_dir.join("guide"));
        if raw_profiles.exists() {
            fs::remove_dir_all(&raw_profiles)?;
        }
        print_status("building instrumented programs, collecting profiles under load, then building the release:");
        // Set the target explicitly, so that build scripts and macros are not instrumented.
        let flags = format!("-Cprofile-generate={}", raw_profiles.display());
        let env = [
            ("CARGO_TARGET_DIR", pgo_dir.display().to_string()),
            ("CARGO_BUILD_TARGET", self.host.clone()),
            ("RUSTFLAGS", flags),
        ];
        build(root, profile, &["wk-load"], &env)?;
        bench::run_pgo_workload(&bin_dir(&pgo_dir.join(&self.host), profile))?;
        run_quiet(Command::new(&self.profdata).arg("merge").arg("--output").arg(&merged_profile).arg(&raw_profiles))?;
        Ok(("RUSTFLAGS", format!("-Cprofile-use={}", merged_profile.display())))
    }
}

fn capture_stdout(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output().with_context(|| format!("run {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
