//! Builds the image: buildah runs the second stage of the Dockerfile, and the programs built here replace the first
//! stage.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail};
use serde_json::Value;
use xtask::archive::tar;
use xtask::rootfs::MINIMAL_ROOTFS;
use xtask::steps::run_quiet;
use xtask::{deb, rootfs, third_party};

use super::archive;

/// Name of the base image in the Dockerfile. The minimal Debian tree is used for it.
const BASE_IMAGE: &str = "docker.io/library/debian:bookworm-slim";
/// Removes what debootstrap has left in the tree: downloads, host name and name servers of this machine.
const CLEANUP_SCRIPT: &str = "rm -rf var/cache/apt/* var/lib/apt/lists/* && : >etc/hostname && : >etc/resolv.conf";
/// Name of the image.
const IMAGE_NAME: &str = "wukongim";
/// Label with the version, which the Dockerfile does not know.
const VERSION_LABEL: &str = concat!("org.opencontainers.image.version=", env!("CARGO_PKG_VERSION"));
/// Programs in the image.
pub(super) const PROGRAMS: [&str; 7] =
    ["wksupervisor", "wkctl", "wk-cluster", "wk-gateway", "wk-api", "wk-worker", "wk-plugin-host"];

/// A built image and one root file system, which the containers change. Both are deleted on drop.
#[derive(Debug)]
pub(crate) struct Image {
    store: PathBuf,
    pub(super) rootfs: PathBuf,
    config: Value,
    /// Lock on the store. Another run waits for it.
    _lock: File,
}

impl Image {
    /// Builds the image from the Dockerfile in `source` and the programs in `bin_dir`.
    pub(crate) fn build(source: &Path, bin_dir: &Path) -> anyhow::Result<Self> {
        let image = Self::empty()?;
        let stage = image.store.join("stage");
        let programs = stage.join("out/bin");
        let plugins = stage.join("out/plugins");
        fs::create_dir_all(&programs)?;
        fs::create_dir_all(&plugins)?;
        let copies = PROGRAMS.map(|program| (program, programs.join(program)));
        let strip_options = strip_options(source)?;
        for (program, copy) in copies.into_iter().chain([("wk-assistant", plugins.join("assistant.wkp"))]) {
            run_quiet(Command::new("strip").args(&strip_options).arg("-o").arg(copy).arg(bin_dir.join(program)))?;
        }
        third_party::write(source, &stage.join("out/doc"))?;
        let base = image.buildah(["from", "scratch"])?;
        image.buildah([
            OsStr::new("add"),
            base.as_ref(),
            rootfs::ensure_rootfs(MINIMAL_ROOTFS)?.as_ref(),
            "/".as_ref(),
        ])?;
        let mount_point = image.buildah(["mount", &base])?;
        run_quiet(Command::new("sh").args(["-c", CLEANUP_SCRIPT]).current_dir(mount_point))?;
        image.buildah(["umount", &base])?;
        image.buildah(["commit", "--rm", &base, BASE_IMAGE])?;
        let context = format!("build={}", stage.display());
        let args = [
            "build",
            "--isolation=chroot",
            "--network=host",
            "--pull-never",
            "--format=docker",
            "--tag",
            IMAGE_NAME,
            "--label",
            VERSION_LABEL,
            "--build-context",
            &context,
        ];
        image.buildah(args.map(OsStr::new).into_iter().chain([source.as_os_str()]))?;
        image.open(IMAGE_NAME)
    }

    /// Loads an image from a file, as `docker load` does.
    pub(crate) fn load(file: &Path) -> anyhow::Result<Self> {
        let image = Self::empty()?;
        let output = image.buildah(["pull".to_owned(), format!("docker-archive:{}", file.display())])?;
        image.open(output.lines().next_back().unwrap_or_default())
    }

    /// Writes the image to a file, under a name with a tag.
    pub(crate) fn save(&self, file: &Path, name: &str) -> anyhow::Result<()> {
        let parts = self.store.join("parts");
        let layout = self.store.join("layout");
        self.buildah(["push".to_owned(), IMAGE_NAME.to_owned(), format!("dir:{}", parts.display())])?;
        archive::write_oci_layout(&parts, &layout, name)?;
        tar(&layout, &archive::LAYOUT_ENTRIES, file)
    }

    /// Creates an empty store.
    fn empty() -> anyhow::Result<Self> {
        let lock = deb::lock_cache("image")?;
        let image =
            Self { store: deb::cache_dir()?.join("image"), rootfs: PathBuf::new(), config: Value::Null, _lock: lock };
        // Remove the leftovers of a killed run.
        image.remove();
        Ok(image)
    }

    /// Reads the configuration of an image in the store, and mounts its root file system.
    fn open(mut self, name: &str) -> anyhow::Result<Self> {
        let output = self.buildah(["inspect", "--type=image", name])?;
        let mut output: Value = serde_json::from_str(&output).context("what buildah says about the image")?;
        self.config =
            output.pointer_mut("/Docker/config").map(Value::take).context("the image has no configuration")?;
        let container = self.buildah(["from", "--pull-never", name])?;
        self.rootfs = self.buildah(["mount", &container])?.into();
        Ok(self)
    }

    /// Texts of a list in the configuration of the image.
    pub(super) fn config_list(&self, pointer: &str) -> Vec<String> {
        let values = self.config.pointer(pointer).and_then(Value::as_array).into_iter().flatten();
        values.filter_map(Value::as_str).map(str::to_owned).collect()
    }

    /// A text in the configuration of the image. Empty if it is missing.
    pub(super) fn config_str(&self, key: &str) -> &str {
        self.config.get(key).and_then(Value::as_str).unwrap_or_default()
    }

    /// Runs buildah with its own store. Returns its output.
    fn buildah(&self, args: impl IntoIterator<Item = impl AsRef<OsStr>>) -> anyhow::Result<String> {
        let mut command = Command::new("buildah");
        command.arg("--root").arg(self.store.join("root")).arg("--runroot").arg(self.store.join("run")).args(args);
        let output = command.output().context("run buildah (Debian package buildah)")?;
        if !output.status.success() {
            let text = [output.stdout, output.stderr].concat();
            bail!("{command:?} ended with {}\n{}", output.status, String::from_utf8_lossy(&text).trim_end());
        }
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    fn remove(&self) {
        if self.store.exists() {
            // This fails if nothing is mounted.
            drop(self.buildah(["umount", "--all"]));
            drop(fs::remove_dir_all(&self.store));
        }
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        self.remove();
    }
}

/// Options with which the first stage of the Dockerfile calls `strip`.
fn strip_options(source: &Path) -> anyhow::Result<Vec<String>> {
    let dockerfile = fs::read_to_string(source.join("Dockerfile"))?;
    let (_, arguments) = dockerfile.split_once("&& strip ").context("the Dockerfile does not call strip")?;
    Ok(arguments.split_whitespace().take_while(|word| word.starts_with('-')).map(str::to_owned).collect())
}
