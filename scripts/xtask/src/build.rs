//! Builds the programs of a node.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context as _;

use crate::steps::{cargo, run_verbose, stdout_of};

/// Packages that contain the programs of a release. `scripts/up` builds the same.
pub(crate) const NODE_PACKAGES: [&str; 7] =
    ["wk-supervisor", "wk-cluster", "wk-gateway", "wk-api", "wk-worker", "wk-plugin-host", "wk-assistant"];

/// Profiles of the root `Cargo.toml` with which programs are built.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    /// Quick to build, with assertions. For tests and `scripts/up`.
    Dev,
    /// Profile that `cargo install` uses.
    Release,
    /// Profile of published and measured programs. Each program is optimised as a whole.
    Dist,
}

impl Profile {
    /// Profile for the option `--release` of an xtask command.
    pub fn from_release_flag(release: bool) -> Self {
        if release { Self::Release } else { Self::Dev }
    }

    /// Name of the profile for cargo.
    pub fn name(self) -> &'static str {
        match self {
            Self::Dev => "dev",
            Self::Release => "release",
            Self::Dist => "dist",
        }
    }

    /// Folder of the profile in the target folder.
    fn dir_name(self) -> &'static str {
        if self == Self::Dev { "debug" } else { self.name() }
    }
}

/// Builds all programs of a node and `extra_packages`, and returns their folder. It uses one cargo call,
/// so that features are resolved only once.
pub fn build_programs(root: &Path, profile: Profile, extra_packages: &[&str]) -> anyhow::Result<PathBuf> {
    build(root, profile, extra_packages, &[])?;
    Ok(bin_dir(&target_dir(root), profile))
}

/// Builds the programs with these environment variables for cargo.
pub fn build(root: &Path, profile: Profile, extra_packages: &[&str], env: &[(&str, String)]) -> anyhow::Result<()> {
    let mut command = cargo_for(root, profile)?;
    command.envs(env.iter().map(|(name, value)| (name, value)));
    command.args(["build", "--bins", "--profile", profile.name()]);
    command.args(NODE_PACKAGES.iter().chain(extra_packages).flat_map(|package| ["--package", package]));
    if profile == Profile::Dev {
        // The tests enable this feature. With it, they share this build.
        command.args(["--package", "wk-business", "--features", "wk-business/test-util"]);
    }
    run_verbose(&mut command)
}

/// Creates a `cargo` command that compiles with this profile. It gets the variables that `scripts/rocksdb` prints,
/// unless the caller has set `ROCKSDB_LIB_DIR` to a library that is suitable.
pub(crate) fn cargo_for(root: &Path, profile: Profile) -> anyhow::Result<Command> {
    let mut command = cargo(root);
    if is_env_set("ROCKSDB_LIB_DIR") && (profile == Profile::Dev || !is_env_set("ROCKSDB_QUICK")) {
        return Ok(command);
    }
    let mut script = Command::new(root.join("scripts/rocksdb"));
    if profile == Profile::Dev {
        script.arg("--quick");
    }
    script.stderr(Stdio::inherit());
    for line in stdout_of(&mut script)?.lines() {
        let assignment = line.strip_prefix("export ").and_then(|rest| rest.split_once('='));
        let (name, value) = assignment.with_context(|| format!("scripts/rocksdb printed {line:?}"))?;
        command.env(name, value.trim_matches('\''));
    }
    Ok(command)
}

#[expect(clippy::disallowed_methods, reason = "variables of the build, not of a daemon")]
fn is_env_set(name: &str) -> bool {
    std::env::var_os(name).is_some_and(|value| !value.is_empty())
}

/// Folder in which the programs of a profile are.
pub fn bin_dir(target_dir: &Path, profile: Profile) -> PathBuf {
    target_dir.join(profile.dir_name())
}

/// Target folder of this cargo call.
pub fn target_dir(root: &Path) -> PathBuf {
    #[expect(clippy::disallowed_methods, reason = "the variable is cargo's")]
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from)
}
