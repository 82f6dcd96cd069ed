//! Builds programs with profile-guided optimisation. First, instrumented programs write profiles while a node does its
//! most frequent work. These profiles then guide the compiler.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use xtask::build::{Profile, bin_dir, build, target_dir};
use xtask::steps::{print_status, run_quiet, stdout_of};

use crate::bench;

/// Tool that reads the profiles. Its version has to match the compiler.
const PROFDATA_TOOL: &str = "llvm-profdata";
/// Daemons on which the workload spends its time.
const PROFILED_DAEMONS: [&str; 4] = ["wk-cluster", "wk-gateway", "wk-worker", "wk-api"];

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
        let rustc_version = stdout_of(Command::new("rustc").args(["--version", "--verbose"]))?;
        let value = |key: &str| rustc_version.lines().find_map(|line| line.strip_prefix(key)).map(str::trim);
        let host = value("host:").context("rustc names no host")?.to_owned();
        let bundled = Path::new(stdout_of(Command::new("rustc").args(["--print", "sysroot"]))?.trim())
            .join("lib/rustlib")
            .join(&host)
            .join("bin")
            .join(PROFDATA_TOOL);
        let major = value("LLVM version:").and_then(|version| version.split('.').next()).unwrap_or_default();
        let installed = PathBuf::from(format!("{PROFDATA_TOOL}-{major}"));
        let found = [bundled, installed]
            .into_iter()
            .find(|profdata| stdout_of(Command::new(profdata).arg("--version")).is_ok());
        let profdata = found.with_context(|| {
            format!(
                "{PROFDATA_TOOL} of LLVM {major} is missing: `rustup component add llvm-tools` installs it, as does \
                 the package llvm-{major}.\n\
                 `--plain` does not need it, but each message then needs 15 % more CPU time"
            )
        })?;
        Ok(Self { host, profdata })
    }

    /// Builds instrumented programs, runs them under load, and builds the optimised programs. Returns their target
    /// folder.
    pub(crate) fn build_programs(&self, root: &Path, profile: Profile) -> anyhow::Result<PathBuf> {
        let pgo_dir = target_dir(root).join("guided");
        let raw_profiles = pgo_dir.join("notes");
        let merged_profile = pgo_dir.join("guide");
        if raw_profiles.exists() {
            fs::remove_dir_all(&raw_profiles)?;
        }
        // INVARIANT: the two builds differ only in RUSTFLAGS. A profile names functions by their symbols, which depend
        // on the features and on whether a target is set. The target keeps RUSTFLAGS from build scripts and macros.
        let build_with = |flags: String| {
            let env = [
                ("CARGO_TARGET_DIR", pgo_dir.display().to_string()),
                ("CARGO_BUILD_TARGET", self.host.clone()),
                ("RUSTFLAGS", flags),
            ];
            build(root, profile, &["wk-load"], &env)
        };
        let target = pgo_dir.join(&self.host);
        let programs = bin_dir(&target, profile);
        print_status("building instrumented programs, collecting profiles under load, then building the release:");
        build_with(format!("-Cprofile-generate={}", raw_profiles.display()))?;
        bench::run_pgo_workload(&programs)?;
        run_quiet(Command::new(&self.profdata).arg("merge").arg("--output").arg(&merged_profile).arg(&raw_profiles))?;
        build_with(format!("-Cprofile-use={}", merged_profile.display()))?;
        self.check_profile_matches(&merged_profile, &programs)?;
        Ok(target)
    }

    /// Fails if the profile does not apply to a daemon. The compiler ignores such a profile without a warning.
    fn check_profile_matches(&self, merged_profile: &Path, programs: &Path) -> anyhow::Result<()> {
        let executed = stdout_of(Command::new(&self.profdata).args(["show", "--covered"]).arg(merged_profile))?;
        for daemon in PROFILED_DAEMONS {
            let symbols = stdout_of(Command::new("nm").arg("--format=just-symbols").arg(programs.join(daemon)))?;
            let count = count_profiled_functions(daemon, &symbols, &executed);
            ensure!(
                count > 0,
                "the profile names no function of {daemon}: it wrote no profile, or its symbols differ between the \
                 two builds. `--plain` builds without a profile"
            );
            print_status(&format!("the profile names {count} functions of {daemon}"));
        }
        Ok(())
    }
}

/// Counts the symbols of a daemon's own crate that the profile has. Other crates prove nothing, because other programs
/// execute them too. Both lists have one name on each line; a private function is `MODULE;SYMBOL` in `executed`.
fn count_profiled_functions(daemon: &str, symbols: &str, executed: &str) -> usize {
    // A mangled name has the length of each part before it.
    let mangled_crate = format!("{}{}", daemon.len(), daemon.replace('-', "_"));
    let executed: HashSet<&str> = executed.lines().filter_map(|line| line.rsplit(';').next()).collect();
    symbols.lines().filter(|symbol| symbol.contains(&mangled_crate) && executed.contains(symbol)).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_own_symbols_with_the_same_hash_count_as_profiled() {
        let executed = "main\n_ZN5bytes3put17h01E\n_ZN6wk_api3run17h02E\nwk_api.1f-cgu.0;_ZN6wk_api4stop17h03E\n";
        let same_build = "main\n_ZN6wk_api3run17h02E\n_ZN6wk_api4stop17h03E\n_ZN6wk_api4cold17h04E\n";
        let other_build = "main\n_ZN5bytes3put17h01E\n_ZN6wk_api3run17hffE\n";
        assert_eq!(count_profiled_functions("wk-api", same_build, executed), 2);
        assert_eq!(count_profiled_functions("wk-api", other_build, executed), 0);
    }
}
