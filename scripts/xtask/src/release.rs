//! Creates the files of a release in one folder: Debian package, archive, container image, licences, checksums. `cargo xtask places`
//! installs from them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail, ensure};

use crate::build::{Profile, build, folder, target};
use crate::container::Image;
use crate::guided::Guide;
use crate::rules::{duplicates, verdict};
use crate::steps::{quiet, say, spinner};
use crate::workspace::{Metadata, root};
use crate::{advisories, deb, third_party};

/// Version of the release.
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Name of the container image, as in `compose.yaml`.
const IMAGE: &str = "wukongim-rust";
/// File with the checksums of the other files.
const SUMS: &str = "SHA256SUMS";
/// End of the archive's file name.
const ARCHIVE: &str = ".tar.gz";
/// Debian packages that are needed to build a release, in addition to Rust.
const NEEDED: [&str; 6] = ["g++", "make", "libclang-dev", "dpkg-dev", "debootstrap", "buildah"];
/// Newest usable C library: Debian 12, which the image uses, has glibc 2.36. Programs that were linked with a newer one do not start there.
const GLIBC_MINOR: u32 = 36;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Use the development profile, to test this command
    #[arg(long)]
    dev: bool,
    /// Skip profile-guided optimisation. The build takes half the time, but each message needs 15 % more CPU time
    #[arg(long)]
    plain: bool,
    /// Folder with a copy of the RustSec database, for a machine that cannot download it
    #[arg(long, value_name = "FOLDER")]
    advisories: Option<PathBuf>,
    /// Output folder; default: wukongim-VERSION in the target folder
    #[arg(long, short)]
    output: Option<PathBuf>,
}

/// Builds the programs and creates the files.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    ready()?;
    verdict(duplicates::problems(&Metadata::load(&root())?))?;
    if !options.dev {
        advisories::check(options.advisories.as_deref())?;
    }
    let guide = if options.plain || options.dev { None } else { Some(Guide::find()?) };
    let (root, profile) = (root(), if options.dev { Profile::Dev } else { Profile::Dist });
    let target = target(&root);
    say(&format!("release {VERSION}: the programs are built first, which takes the longest"));
    let guided = guide.map(|guide| guide.learn(&root, profile)).transpose()?;
    build(&root, profile, &[], guided.as_slice())?;
    let to = options.output.clone().unwrap_or_else(|| target.join(format!("wukongim-{VERSION}")));
    make(profile, &target, &to)?;
    say(&format!("\nrelease {VERSION} is in {}:", to.display()));
    for name in names().iter().map(String::as_str).chain([SUMS]) {
        say(&format!("  {:6.1} MB  {name}", fs::metadata(to.join(name))?.len() as f64 / 1e6));
    }
    say("Publish them together. docs/install.md explains how users verify and install them.");
    Ok(())
}

/// Checks the requirements of this machine before the build, which takes hours.
fn ready() -> anyhow::Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "only root can build the container image: run this command as root");
    let output = Command::new("dpkg-query").args(["-W", "-f=${db:Status-Status} ${Package}\n"]).args(NEEDED).output();
    let known = output.context("a release is made on Debian 12: there is no dpkg-query")?.stdout;
    let missing = missing(&String::from_utf8_lossy(&known));
    ensure!(
        missing.is_empty(),
        "packages are missing. This installs them:\n  apt-get install -y --no-install-recommends {}",
        missing.join(" ")
    );
    let library = Command::new("getconf").arg("GNU_LIBC_VERSION").output().context("run getconf")?.stdout;
    let library = String::from_utf8_lossy(&library);
    ensure!(runs_there(&library), "programs that are built here do not run on Debian 12, which has glibc 2.36 (here: {})", library.trim());
    Ok(())
}

/// Packages that are not installed. `known`: state and name of all packages that dpkg knows.
fn missing(known: &str) -> Vec<&'static str> {
    NEEDED.into_iter().filter(|package| !known.lines().any(|line| line.strip_prefix("installed ") == Some(package))).collect()
}

/// Whether programs that were linked with this C library, such as `glibc 2.36`, run on Debian 12.
fn runs_there(library: &str) -> bool {
    let minor = library.trim().strip_prefix("glibc 2.").and_then(|minor| minor.parse().ok());
    minor.is_some_and(|minor: u32| minor <= GLIBC_MINOR)
}

/// Packs programs from a target folder into the files of a release. Other files in `to` are kept.
pub(crate) fn make(profile: Profile, target: &Path, to: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(to)?;
    // The path must be absolute, because tools run in other folders.
    let to = to.canonicalize()?;
    let names = names();
    let [package, archive, image, licences] = names.each_ref().map(|name| to.join(name));
    deb::pack(profile, target, Some(&package))?;
    step("archive", || unpack(&package, &archive, &licences))?;
    step("container image, by its Dockerfile", || {
        Image::build(&root(), &folder(target, profile))?.save(&image, &format!("{IMAGE}:{VERSION}"))
    })?;
    sum(&to, &names)
}

/// File names of package, archive, container image and licences, for the architecture of this machine.
pub(crate) fn names() -> [String; 4] {
    let machine = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let beside = format!("wukongim-{VERSION}-{machine}");
    [format!("wukongim_{VERSION}_{machine}.deb"), format!("{beside}{ARCHIVE}"), format!("{beside}-image.tar"), third_party::FILE.into()]
}

fn step(name: &str, step: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let bar = spinner(name);
    let done = step();
    bar.finish_and_clear();
    done.context(name.to_owned())
}

/// Creates an archive with the files of the package, for systems without dpkg. Also copies the licences out of it.
fn unpack(package: &Path, archive: &Path, licences: &Path) -> anyhow::Result<()> {
    let work = tempfile::tempdir()?;
    let name = archive.file_name().and_then(|name| name.to_str()?.strip_suffix(ARCHIVE)).context("the archive has a name")?;
    let tree = work.path().join(name);
    quiet(Command::new("dpkg-deb").arg("--extract").arg(package).arg(&tree))?;
    fs::copy(tree.join("usr/share/doc/wukongim").join(third_party::FILE), licences)?;
    tar(work.path(), &[name], archive)
}

/// Packs files of a folder. The name of the archive determines the compression.
pub(crate) fn tar(from: &Path, files: &[&str], archive: &Path) -> anyhow::Result<()> {
    let mut command = Command::new("tar");
    command.args(["--create", "--auto-compress", "--sort=name", "--owner=0", "--group=0", "--numeric-owner"]);
    quiet(command.arg("--file").arg(archive).arg("--directory").arg(from).args(files))
}

/// Writes the checksums of files in a folder, for `sha256sum --check`.
fn sum(folder: &Path, names: &[String]) -> anyhow::Result<()> {
    let sums: Vec<String> =
        names.iter().map(|name| anyhow::Ok(format!("{}  {name}\n", sha256(&folder.join(name))?))).collect::<Result<_, _>>()?;
    Ok(fs::write(folder.join(SUMS), sums.concat())?)
}

/// SHA-256 checksum of a file, in hexadecimal digits.
pub(crate) fn sha256(file: &Path) -> anyhow::Result<String> {
    let output = Command::new("sha256sum").arg("--").arg(file).output().context("run sha256sum")?;
    match String::from_utf8_lossy(&output.stdout).split_once(' ') {
        Some((sum, _)) if output.status.success() => Ok(sum.to_owned()),
        _ => bail!("{}", String::from_utf8_lossy(&output.stderr).trim()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksums_are_those_that_users_check() {
        let dir = tempfile::tempdir().unwrap();
        let names = ["a b.deb", "c"].map(str::to_owned);
        names.iter().for_each(|name| fs::write(dir.path().join(name), name).unwrap());
        sum(dir.path(), &names).unwrap();
        let check = || Command::new("sha256sum").args(["--check", "--strict", SUMS]).current_dir(dir.path()).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&check().stdout), "a b.deb: OK\nc: OK\n");
        fs::write(dir.path().join("c"), "d").unwrap();
        assert!(!check().status.success());
        assert!(sum(dir.path(), &["none".to_owned()]).unwrap_err().to_string().contains("none"));
    }

    #[test]
    fn what_a_machine_lacks_is_named() {
        let all = NEEDED.map(|package| format!("installed {package}\n")).concat();
        assert_eq!(missing(&all), [""; 0]);
        assert_eq!(missing(&all.replace("installed make", "config-files make").replace("installed buildah\n", "")), ["make", "buildah"]);
        assert!(runs_there("glibc 2.36\n") && runs_there("glibc 2.31") && !runs_there("glibc 2.41\n") && !runs_there(""));
    }
}
