//! Boots a virtual machine with Debian's own kernel, which has all controllers of control groups version 2. The CPU is
//! emulated, although that is slow. KVM is not used, because inside another virtual machine `/dev/kvm` may exist but
//! fail to boot this kernel.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, bail};

use super::{BOOT_TIMEOUT_S, PACKAGE_FILE, SCRIPTS, SYSTEMD_ARGUMENTS};
use crate::deb;
use crate::steps::{run_quiet, spinner};

/// Package that depends on the newest kernel for virtual machines. NVMe and ext4 are built into it, so no initramfs is
/// needed.
const KERNEL_PACKAGE: &str = "linux-image-cloud-amd64";
/// Size of the disk, which is a sparse file. The package, its data and the journal are small.
const DISK_SIZE: &str = "2G";
/// Second serial port, which receives the output of the script.
pub(super) const LOG_DEVICE: &str = "/dev/ttyS1";

/// Reason why this machine cannot run the virtual machine.
pub(super) fn unsupported_reason() -> Option<String> {
    if !cfg!(target_arch = "x86_64") {
        return Some("the machine is of another architecture".into());
    }
    let tools = [
        ("qemu-system-x86_64", "qemu-system-x86"),
        ("mke2fs", "e2fsprogs"),
        ("debugfs", "e2fsprogs"),
        ("apt-get", "apt"),
    ];
    let (_, package) = tools.into_iter().find(|(name, _)| !is_installed(name))?;
    Some(format!("the Debian package {package} is not installed"))
}

fn is_installed(name: &str) -> bool {
    Command::new(name).arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok()
}

/// Boots a disk image. Returns when it has powered off. The output of the script is in `out/log`.
pub(super) fn boot(disk: &Path, work_dir: &Path) -> anyhow::Result<()> {
    let kernel = kernel()?;
    let progress = spinner("booting Debian in a virtual machine, testing both sets of units: some minutes");
    let mut command = Command::new("timeout");
    command.args(["--kill-after=10", BOOT_TIMEOUT_S, "qemu-system-x86_64", "-machine", "q35"]);
    command.args(["-accel", "tcg,thread=multi"]);
    command.args([
        "-cpu",
        "max",
        "-smp",
        "2",
        "-m",
        "2048",
        "-nodefaults",
        "-nic",
        "none",
        "-display",
        "none",
        "-no-reboot",
        "-kernel",
    ]);
    command.arg(kernel).args(["-append", &kernel_cmdline()]);
    command.args(["-device", "nvme,drive=root,serial=root", "-drive"]);
    command.arg(format!("file={},if=none,id=root,format=raw,cache=unsafe", disk.display()));
    command.arg("-serial").arg(format!("file:{}", work_dir.join("out/console").display()));
    command.arg("-serial").arg(format!("file:{}", work_dir.join("out/log").display()));
    let output = command.stdin(Stdio::null()).output().context("run qemu-system-x86_64");
    progress.finish_and_clear();
    let output = output?;
    if !output.status.success() {
        let console = fs::read(work_dir.join("out/console")).unwrap_or_default();
        let text = format!("{}{}", String::from_utf8_lossy(&output.stderr), String::from_utf8_lossy(&console));
        bail!("the virtual machine ended with {}\n{}", output.status, text.trim_end());
    }
    Ok(())
}

/// Arguments for the kernel and systemd. The login on the console is disabled, because it would wait for udev, which is
/// not installed.
fn kernel_cmdline() -> String {
    format!(
        "root=/dev/nvme0n1 rw console=ttyS0 panic=-1 quiet systemd.mask=serial-getty@ttyS0.service {}",
        SYSTEMD_ARGUMENTS.join(" ")
    )
}

/// Creates a disk image with the file tree and the input of the script.
pub(super) fn create_disk(rootfs: &Path, disk: &Path, input: &Path) -> anyhow::Result<()> {
    run_quiet(Command::new("mke2fs").args(["-q", "-t", "ext4", "-m", "0", "-d"]).arg(rootfs).arg(disk).arg(DISK_SIZE))?;
    let mut commands = String::from("mkdir /wk\nmkdir /wk/in\n");
    for name in SCRIPTS.map(|(name, _)| name).into_iter().chain([PACKAGE_FILE]) {
        commands += &format!("write {} /wk/in/{name}\n", input.join(name).display());
    }
    commands += &format!("write {} /etc/systemd/system/wk-boot.service\n", input.join("wk-boot.service").display());
    let file = disk.with_extension("commands");
    fs::write(&file, commands)?;
    run_quiet(Command::new("debugfs").args(["-w", "-f"]).arg(file).arg(disk))
}

/// Debian's kernel. It is unpacked once per machine, and never installed here.
fn kernel() -> anyhow::Result<PathBuf> {
    let cache = deb::cache_dir()?.join("kernel");
    let image = cache.join("vmlinuz");
    let staging = cache.join("new");
    if image.exists() {
        return Ok(image);
    }
    if staging.exists() {
        fs::remove_dir_all(&staging)?;
    }
    fs::create_dir_all(&staging)?;
    let progress = spinner("Debian's kernel, once per machine");
    let depends = Command::new("apt-cache").args(["depends", KERNEL_PACKAGE]).output().context("run apt-cache")?;
    let depends = String::from_utf8_lossy(&depends.stdout).into_owned();
    let package = depends
        .lines()
        .find_map(|line| line.trim().strip_prefix("Depends: "))
        .with_context(|| format!("apt does not know {KERNEL_PACKAGE}"))?;
    run_quiet(Command::new("apt-get").args(["download", package]).current_dir(&staging))?;
    let archive = find_by_prefix(&staging, "linux-image")?;
    run_quiet(Command::new("dpkg-deb").arg("-x").arg(archive).arg(staging.join("tree")))?;
    fs::rename(find_by_prefix(&staging.join("tree/boot"), "vmlinuz")?, &image)?;
    fs::remove_dir_all(&staging)?;
    progress.finish_and_clear();
    Ok(image)
}

/// File in a folder whose name begins with `prefix`.
fn find_by_prefix(dir: &Path, prefix: &str) -> anyhow::Result<PathBuf> {
    let mut files =
        fs::read_dir(dir)?.flatten().filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
    files.next().map(|entry| entry.path()).with_context(|| format!("no {prefix} in {}", dir.display()))
}
