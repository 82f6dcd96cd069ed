//! Builds the Debian package with programs, manual pages and completions. `cargo deb` packs it, and is installed from
//! crates.io once per machine.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, bail, ensure};

use crate::build::{Profile, bin_dir, build_programs, target_dir};
use crate::steps::{cargo, print_status, run_quiet, run_verbose, stdout_of};
use crate::third_party;
use crate::workspace::root;

/// Fixed version of cargo-deb, so that every machine builds the same package.
const CARGO_DEB_VERSION: &str = "3.8.0";
/// Shells whose completions are packed, as in the names of the files (`supervisor/Cargo.toml`).
const SHELLS: [&str; 3] = ["bash", "zsh", "fish"];

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Use the development profile, for tests of the package
    #[arg(long)]
    dev: bool,
    /// Output path of the package; default: target/debian
    #[arg(long, short)]
    output: Option<PathBuf>,
}

/// Builds the package and prints its path.
pub fn run(options: &Options) -> anyhow::Result<()> {
    let package = build(if options.dev { Profile::Dev } else { Profile::Dist }, options.output.as_deref())?;
    Ok(writeln!(std::io::stdout(), "{}", package.display())?)
}

/// Builds the programs and packs them. Returns the path of the package.
pub fn build(profile: Profile, output: Option<&Path>) -> anyhow::Result<PathBuf> {
    let root = root();
    build_programs(&root, profile, &[])?;
    pack(profile, &target_dir(&root), output)
}

/// Packs programs from a target folder. They keep their symbols, for backtraces. Packages that are not published are
/// compressed quickly. Returns the path of the package.
pub fn pack(profile: Profile, target: &Path, output: Option<&Path>) -> anyhow::Result<PathBuf> {
    let root = root();
    let bin_dir = bin_dir(target, profile);
    // Parallel runs must wait, because they would write manual pages and licences to the same folder.
    let _lock = lock_cache("package")?;
    write_man_and_completions(&bin_dir)?;
    third_party::write(&root, &bin_dir.join("deb/licences"))?;
    let cargo_deb_dir = ensure_cargo_deb(&root)?;
    let mut command = cargo(&root);
    command.env("CARGO_TARGET_DIR", target);
    command.arg("deb").args(["--package", "wk-supervisor", "--no-build", "--no-strip", "--profile", profile.name()]);
    if profile != Profile::Dist {
        command.arg("--fast");
    }
    command.args(output.iter().flat_map(|path| [Path::new("--output"), path]));
    // `cargo deb` is found through PATH.
    #[expect(clippy::disallowed_methods, reason = "the path of the shell, for a tool")]
    let path = std::env::var("PATH").unwrap_or_default();
    command.env("PATH", format!("{}:{path}", cargo_deb_dir.display()));
    // dpkg-shlibdeps must find Debian's libgcc. It fails on that of a newer GCC, which belongs to no package.
    command.env("LD_LIBRARY_PATH", format!("/lib/{}-linux-gnu", std::env::consts::ARCH));
    let package = PathBuf::from(stdout_of(command.stderr(Stdio::inherit()))?.trim_end());
    check_depends_on_libc(&package)?;
    Ok(package)
}

/// cargo-deb only warns if dpkg-shlibdeps fails. apt would then install the package where its programs cannot start.
fn check_depends_on_libc(package: &Path) -> anyhow::Result<()> {
    let depends = stdout_of(Command::new("dpkg-deb").arg("--field").arg(package).arg("Depends"))?;
    ensure!(
        depends.contains("libc6 (>="),
        "{} does not depend on a version of libc6; see the warnings of dpkg-shlibdeps above",
        package.display()
    );
    Ok(())
}

/// Writes manual pages and completions, which the programs generate from their definitions.
fn write_man_and_completions(bin_dir: &Path) -> anyhow::Result<()> {
    let dir = bin_dir.join("deb");
    let man = dir.join("man");
    if man.exists() {
        fs::remove_dir_all(&man)?;
    }
    fs::create_dir_all(&man)?;
    for program in ["wkctl", "wksupervisor"] {
        run_quiet(Command::new(bin_dir.join(program)).arg("man").arg(&man))?;
    }
    for (program, shell) in
        ["wkctl", "wksupervisor"].into_iter().flat_map(|program| SHELLS.map(|shell| (program, shell)))
    {
        let output = Command::new(bin_dir.join(program))
            .args(["completion", shell])
            .output()
            .with_context(|| format!("run {program}"))?;
        if !output.status.success() {
            bail!("{program} completion {shell} ended with {}", output.status);
        }
        fs::write(dir.join(format!("{program}.{shell}")), output.stdout)?;
    }
    Ok(())
}

/// Folder with cargo-deb, outside this source tree. Installs it if it is missing.
fn ensure_cargo_deb(root: &Path) -> anyhow::Result<PathBuf> {
    let _lock = lock_cache("cargo-deb")?;
    let dir = cache_dir()?.join("cargo-deb").join(CARGO_DEB_VERSION);
    let bin = dir.join("bin");
    if !bin.join("cargo-deb").exists() {
        print_status(&format!("installing cargo-deb {CARGO_DEB_VERSION} into {}, once per machine", dir.display()));
        // Build in a separate folder, not in the target folder of this tree.
        let build = dir.join("build");
        run_verbose(
            Command::new("cargo")
                .current_dir(root)
                .args(["install", "cargo-deb", "--locked", "--version", CARGO_DEB_VERSION, "--root"])
                .arg(&dir)
                // A higher optimisation level would take longer to build, and cargo-deb would not pack faster.
                .env("CARGO_PROFILE_RELEASE_OPT_LEVEL", "1")
                .env("CARGO_TARGET_DIR", &build),
        )?;
        fs::remove_dir_all(build)?;
    }
    Ok(bin)
}

/// Takes the lock for `name`, so that parallel runs do not create it at the same time. The lock is held while the file
/// is open.
pub fn lock_cache(name: &str) -> anyhow::Result<File> {
    let dir = cache_dir()?;
    fs::create_dir_all(&dir)?;
    let file = File::create(dir.join(format!("{name}.lock")))?;
    file.lock()?;
    Ok(file)
}

/// Cache folder of this machine.
pub fn cache_dir() -> anyhow::Result<PathBuf> {
    #[expect(clippy::disallowed_methods, reason = "variables of the shell, for tools")]
    let dir =
        std::env::var("WK_CACHE").or_else(|_| std::env::var("HOME").map(|home| format!("{home}/.cache/wukongim")));
    Ok(PathBuf::from(dir.context("no HOME")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If this file differs from that of the installed release, dpkg asks everybody who has edited theirs whether to
    /// replace it, and replaces an unedited one without asking. A new key could then change how a node runs.
    #[test]
    fn configuration_file_is_that_of_earlier_releases() {
        let checksum = stdout_of(Command::new("md5sum").arg(root().join("systemd/debian/wukongim.yaml"))).unwrap();
        assert!(checksum.starts_with("72e9f9bcb3311f458de267f15a1326df "), "{checksum}");
    }
}
