//! Creates the files of a release in one folder: Debian package, archive, container image, Helm chart, licences,
//! checksums. Then it starts a node from the package, the archive and the image.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail, ensure};
use xtask::archive::tar;
use xtask::build::{Profile, bin_dir, build_programs, target_dir};
use xtask::steps::{print_status, run_quiet, spinner};
use xtask::workspace::{VERSION, root};
use xtask::{chart, deb, deny, third_party};

use crate::container::Image;
use crate::install_test;
use crate::pgo::PgoTools;
/// Name of the container image, as in `compose.yaml`.
pub(crate) const IMAGE_NAME: &str = "wukongim-rust";
/// File with the checksums of the other files.
const CHECKSUM_FILE: &str = "SHA256SUMS";
/// End of the archive's file name.
const ARCHIVE_SUFFIX: &str = ".tar.gz";
/// Debian packages that are needed to build a release, in addition to Rust.
const REQUIRED_PACKAGES: [&str; 10] = [
    "g++",
    "make",
    "libclang-dev",
    "dpkg-dev",
    "debootstrap",
    "buildah",
    "runc",
    "iproute2",
    "systemd-container",
    "curl",
];
/// Newest usable C library: Debian 12, which the image uses, has glibc 2.36. Programs that were linked with a newer one
/// do not start there.
const GLIBC_MINOR_MAX: u32 = 36;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Use the development profile, to test this command
    #[arg(long)]
    dev: bool,
    /// Skip profile-guided optimisation. The build takes half the time, but each message needs 15 % more CPU time
    #[arg(long)]
    plain: bool,
    #[command(flatten)]
    advisories: deny::AdvisoryOptions,
    /// Output folder; default: wukongim-VERSION in the target folder
    #[arg(long, short)]
    output: Option<PathBuf>,
}

/// Builds the programs and creates the files.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    check_prerequisites()?;
    deny::check_dependencies()?;
    if !options.dev {
        deny::check_advisories(&options.advisories)?;
    }
    let pgo = if options.plain || options.dev { None } else { Some(PgoTools::find()?) };
    let root = root();
    let profile = if options.dev { Profile::Dev } else { Profile::Dist };
    print_status(&format!("release {VERSION}: the programs are built first, which takes the longest"));
    let target = if let Some(pgo) = pgo {
        pgo.build_programs(&root, profile)?
    } else {
        build_programs(&root, profile, &[])?;
        target_dir(&root)
    };
    let out_dir = options.output.clone().unwrap_or_else(|| target_dir(&root).join(format!("wukongim-{VERSION}")));
    create_artifacts(profile, &target, &out_dir)?;
    install_test::check_release(&out_dir)?;
    print_status(&format!("\nrelease {VERSION} is in {}:", out_dir.display()));
    for name in artifact_names().iter().map(String::as_str).chain([CHECKSUM_FILE]) {
        print_status(&format!("  {:6.1} MB  {name}", fs::metadata(out_dir.join(name))?.len() as f64 / 1e6));
    }
    print_status("Publish them together. docs/start/install.md explains how users verify and install them.");
    Ok(())
}

/// Checks the requirements of this machine before the build, which takes hours.
fn check_prerequisites() -> anyhow::Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "only root can build the container image: run this command as root");
    let output =
        Command::new("dpkg-query").args(["-W", "-f=${db:Status-Status} ${Package}\n"]).args(REQUIRED_PACKAGES).output();
    let dpkg_status = output.context("a release is made on Debian 12: there is no dpkg-query")?.stdout;
    let missing_packages = missing_packages(&String::from_utf8_lossy(&dpkg_status));
    ensure!(
        missing_packages.is_empty(),
        "packages are missing. This installs them:\n  apt-get install -y --no-install-recommends {}",
        missing_packages.join(" ")
    );
    let glibc = Command::new("getconf").arg("GNU_LIBC_VERSION").output().context("run getconf")?.stdout;
    let glibc = String::from_utf8_lossy(&glibc);
    ensure!(
        is_glibc_supported(&glibc),
        "programs that are built here do not run on Debian 12, which has glibc 2.36 (here: {})",
        glibc.trim()
    );
    Ok(())
}

/// Packages that are not installed. `dpkg_status`: state and name of all packages that dpkg knows.
fn missing_packages(dpkg_status: &str) -> Vec<&'static str> {
    REQUIRED_PACKAGES
        .into_iter()
        .filter(|package| !dpkg_status.lines().any(|line| line.strip_prefix("installed ") == Some(package)))
        .collect()
}

/// Whether programs that were linked with this C library, such as `glibc 2.36`, run on Debian 12.
fn is_glibc_supported(glibc: &str) -> bool {
    let minor = glibc.trim().strip_prefix("glibc 2.").and_then(|minor| minor.parse().ok());
    minor.is_some_and(|minor: u32| minor <= GLIBC_MINOR_MAX)
}

/// Packs programs from a target folder into the files of a release. Other files in `out_dir` are kept.
pub(crate) fn create_artifacts(profile: Profile, target: &Path, out_dir: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(out_dir)?;
    // The path must be absolute, because tools run in other folders.
    let out_dir = out_dir.canonicalize()?;
    let names = artifact_names();
    let [package, archive, image, chart, licences] = names.each_ref().map(|name| out_dir.join(name));
    deb::pack(profile, target, Some(&package))?;
    step("archive", || repack_as_archive(&package, &archive, &licences))?;
    step("container image, by its Dockerfile", || {
        Image::build(&root(), &bin_dir(target, profile))?.save(&image, &format!("{IMAGE_NAME}:{VERSION}"))
    })?;
    step("Helm chart", || chart::pack(&chart))?;
    write_checksums(&out_dir, &names)
}

/// File names of package, archive, container image, chart and licences, for the architecture of this machine.
pub(crate) fn artifact_names() -> [String; 5] {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let stem = format!("wukongim-{VERSION}-{arch}");
    [
        format!("wukongim_{VERSION}_{arch}.deb"),
        format!("{stem}{ARCHIVE_SUFFIX}"),
        format!("{stem}-image.tar"),
        chart::PACKAGE_NAME.into(),
        third_party::LICENSE_FILE.into(),
    ]
}

fn step(name: &str, step: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let progress = spinner(name);
    let result = step();
    progress.finish_and_clear();
    result.context(name.to_owned())
}

/// Creates an archive with the files of the package, for systems without dpkg. Also copies the licences out of it.
fn repack_as_archive(package: &Path, archive: &Path, licences: &Path) -> anyhow::Result<()> {
    let work_dir = tempfile::tempdir()?;
    let name = archive
        .file_name()
        .and_then(|name| name.to_str()?.strip_suffix(ARCHIVE_SUFFIX))
        .context("the archive has a name")?;
    let tree = work_dir.path().join(name);
    run_quiet(Command::new("dpkg-deb").arg("--extract").arg(package).arg(&tree))?;
    fs::copy(tree.join("usr/share/doc/wukongim").join(third_party::LICENSE_FILE), licences)?;
    tar(work_dir.path(), &[name], archive)
}

/// Writes the checksums of files in a folder, for `sha256sum --check`.
fn write_checksums(dir: &Path, names: &[String]) -> anyhow::Result<()> {
    let sums: Vec<String> = names
        .iter()
        .map(|name| anyhow::Ok(format!("{}  {name}\n", sha256(&dir.join(name))?)))
        .collect::<Result<_, _>>()?;
    Ok(fs::write(dir.join(CHECKSUM_FILE), sums.concat())?)
}

/// SHA-256 checksum of a file, in hexadecimal digits.
pub(crate) fn sha256(file: &Path) -> anyhow::Result<String> {
    let output = Command::new("sha256sum").arg("--").arg(file).output().context("run sha256sum")?;
    match String::from_utf8_lossy(&output.stdout).split_once(' ') {
        Some((checksum, _)) if output.status.success() => Ok(checksum.to_owned()),
        _ => bail!("{}", String::from_utf8_lossy(&output.stderr).trim()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_file_passes_sha256sum_check() {
        let dir = tempfile::tempdir().unwrap();
        let names = ["a b.deb", "c"].map(str::to_owned);
        names.iter().for_each(|name| fs::write(dir.path().join(name), name).unwrap());
        write_checksums(dir.path(), &names).unwrap();
        let check = || {
            Command::new("sha256sum")
                .args(["--check", "--strict", CHECKSUM_FILE])
                .current_dir(dir.path())
                .output()
                .unwrap()
        };
        assert_eq!(String::from_utf8_lossy(&check().stdout), "a b.deb: OK\nc: OK\n");
        fs::write(dir.path().join("c"), "d").unwrap();
        assert!(!check().status.success());
        assert!(write_checksums(dir.path(), &["none".to_owned()]).unwrap_err().to_string().contains("none"));
    }

    #[test]
    fn detects_missing_packages_and_newer_glibc() {
        let all = REQUIRED_PACKAGES.map(|package| format!("installed {package}\n")).concat();
        assert_eq!(missing_packages(&all), [""; 0]);
        assert_eq!(
            missing_packages(&all.replace("installed make", "config-files make").replace("installed buildah\n", "")),
            ["make", "buildah"]
        );
        assert!(is_glibc_supported("glibc 2.36\n"));
        assert!(is_glibc_supported("glibc 2.31"));
        assert!(!is_glibc_supported("glibc 2.41\n"));
        assert!(!is_glibc_supported(""));
    }
}
