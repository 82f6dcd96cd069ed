//! Boots Debian with systemd as PID 1 in a container (systemd-nspawn) or a virtual machine. There `boot.sh` installs
//! the package, runs the node under a supervisor and as separate units, kills, stops and removes it. Then
//! `boot/reboots.sh` enables each set of units and reboots. `boot/manual.py` follows the manual on three such
//! containers, and `boot/diagnosis.py` its recipes for core dumps and profiles on one.
//! Only the cached file tree and the kernel remain on this machine.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, anyhow, bail};

use crate::build::{Profile, target_dir};
use crate::steps::{print_status, run_quiet, run_verbose, spinner};
use crate::workspace::root;
use crate::{deb, rootfs};

mod vm;

/// The script that runs inside, and its parts.
const SCRIPTS: [(&str, &str); 4] = [
    ("boot.sh", include_str!("boot.sh")),
    ("late_address.sh", include_str!("boot/late_address.sh")),
    ("limits.sh", include_str!("boot/limits.sh")),
    ("reboots.sh", include_str!("boot/reboots.sh")),
];
/// File name of the package.
const PACKAGE_FILE: &str = "wukongim.deb";
/// Maximum number of boots that the script may ask for.
const BOOTS_MAX: usize = 5;
/// Packages in addition to a minimal system.
const EXTRA_PACKAGES: &str = "systemd,systemd-sysv,dbus,procps,iproute2,curl,openssl";
/// Tree for `boot/diagnosis.py`. It must not have systemd-coredump, whose installation sets sysctls of the machine.
const DIAGNOSIS_ROOTFS: rootfs::RootfsSpec = rootfs::RootfsSpec {
    dir: "debian12-diagnosis",
    // gdb needs Boost by a virtual name, which debootstrap does not resolve.
    packages: "systemd,systemd-sysv,dbus,procps,iproute2,curl,openssl,gdb,libboost-regex1.74.0,linux-perf",
    marker_file: "usr/bin/perf",
};
/// Unit that runs the script and then powers off. `LOG` is replaced by the target of its output.
const TEST_UNIT: &str = "[Unit]\nDescription=boot test\nAfter=multi-user.target\n\n[Service]\nType=oneshot\n\
ExecStart=/bin/bash /wk/in/boot.sh\n\
StandardOutput=file:LOG\nStandardError=inherit\nExecStopPost=/bin/systemctl poweroff --no-block\n\
TimeoutStartSec=2000\n";
/// Arguments for systemd. Login prompts are masked, because for five seconds after a boot they hold copies of all
/// sockets of systemd (`Type=idle`), so that ports stay in use after their units have stopped.
const SYSTEMD_ARGUMENTS: [&str; 3] =
    ["systemd.wants=wk-boot.service", "systemd.mask=console-getty.service", "systemd.mask=getty.target"];
/// Timeout for the whole boot. Unit: s.
const BOOT_TIMEOUT_S: &str = "2400";

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Use the release profile
    #[arg(long)]
    release: bool,
    /// Boot a virtual machine instead of a container, which also tests the limits of control groups
    #[arg(long)]
    vm: bool,
    /// Pack the programs that are already in the target folder
    #[arg(long)]
    no_build: bool,
    /// Run only this test
    #[arg(long, conflicts_with = "vm")]
    only: Option<Test>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Test {
    /// Both sets of units, on one host
    Units,
    /// Installation, backup and restore with the commands of the manual, on three hosts
    Manual,
    /// The recipes for coredumpctl and perf, on one host
    Diagnosis,
}

/// Builds the package, boots, and shows the output of the script.
pub fn run(options: &Options) -> anyhow::Result<()> {
    if let Some(reason) = unsupported_reason(options.vm) {
        bail!("the boot test cannot run on this machine: {reason}");
    }
    let work_dir = tempfile::tempdir()?;
    let input = work_dir.path().join("in");
    fs::create_dir_all(&input)?;
    let profile = Profile::from_release_flag(options.release);
    let package = input.join(PACKAGE_FILE);
    if options.no_build {
        deb::pack(profile, &target_dir(&root()), Some(&package))
    } else {
        deb::build(profile, Some(&package))
    }?;
    let rootfs = rootfs::ensure_rootfs(rootfs::RootfsSpec {
        dir: "debian12",
        packages: EXTRA_PACKAGES,
        marker_file: "usr/bin/curl",
    })?;
    let is_selected = |test| options.only.is_none_or(|only| only == test);
    if is_selected(Test::Units) {
        test_units(options, &rootfs, work_dir.path())?;
    }
    if is_selected(Test::Manual) && !options.vm {
        run_script("manual.py", &rootfs, &package)?;
    }
    if is_selected(Test::Diagnosis) && !options.vm {
        run_script("diagnosis.py", &rootfs::ensure_rootfs(DIAGNOSIS_ROOTFS)?, &package)?;
    }
    Ok(())
}

fn run_script(name: &str, rootfs: &Path, package: &Path) -> anyhow::Result<()> {
    let script = root().join("scripts/xtask/src/boot").join(name);
    run_verbose(Command::new("python3").arg("-B").arg(script).args([rootfs, package]))
}

/// Boots one host until `boot.sh` has passed or failed.
fn test_units(options: &Options, rootfs: &Path, work_dir: &Path) -> anyhow::Result<()> {
    let input = work_dir.join("in");
    let output = work_dir.join("out");
    fs::create_dir_all(&output)?;
    SCRIPTS.iter().try_for_each(|(name, text)| fs::write(input.join(name), text))?;
    fs::write(
        input.join("wk-boot.service"),
        TEST_UNIT.replace("LOG", if options.vm { vm::LOG_DEVICE } else { "/wk/out/log" }),
    )?;
    // The disk is a copy of the file tree, so that it keeps its changes from one boot to the next.
    let disk = work_dir.join("disk");
    if options.vm {
        vm::create_disk(rootfs, &disk, &input)
    } else {
        run_quiet(Command::new("cp").arg("-a").arg(rootfs).arg(&disk))
    }?;
    for _ in 0..BOOTS_MAX {
        fs::write(output.join("log"), "")?;
        let start = Instant::now();
        let booted = if options.vm { vm::boot(&disk, work_dir) } else { boot_container(&disk, work_dir) };
        // A serial console ends lines with CR and LF.
        let log = String::from_utf8_lossy(&fs::read(output.join("log"))?).replace('\r', "");
        print_status(log.trim_end());
        print_status(&format!("up for {:.0} s", start.elapsed().as_secs_f64()));
        match log.trim_end().lines().last() {
            Some("boot test passed") => return Ok(()),
            Some("boot again") => booted?,
            _ => return booted.and(Err(anyhow!("the boot test failed"))),
        }
    }
    bail!("the boot test did not end within {BOOTS_MAX} boots")
}

/// Reason why this machine cannot boot a container or a virtual machine.
fn unsupported_reason(vm: bool) -> Option<String> {
    if !nix::unistd::geteuid().is_root() {
        return Some("it needs root".into());
    }
    let tools = [("debootstrap", "debootstrap"), ("systemd-nspawn", "systemd-container")];
    let missing_tool = tools.into_iter().take(if vm { 1 } else { 2 }).find(|(name, _)| !is_installed(name));
    if let Some((_, package)) = missing_tool {
        return Some(format!("the Debian package {package} is not installed"));
    }
    if vm {
        return vm::unsupported_reason();
    }
    // The container needs its own namespace with mounts, which machines inside other containers often refuse.
    let unshare = Command::new("unshare")
        .args(["--mount", "--pid", "--fork", "mount", "-t", "tmpfs", "tmpfs", "/mnt"])
        .stderr(Stdio::null())
        .status();
    if unshare.is_ok_and(|status| status.success()) {
        return None;
    }
    Some("this machine does not allow mounts in a namespace of its own".into())
}

fn is_installed(name: &str) -> bool {
    Command::new(name)
        .arg("--version")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|status| status.success())
}

/// Boots the file tree. Returns when it has powered off.
fn boot_container(rootfs: &Path, work_dir: &Path) -> anyhow::Result<()> {
    let bind = |kind: &str, from: &str, to: &str| format!("--{kind}={}:{to}", work_dir.join(from).display());
    let progress = spinner("booting Debian, testing both sets of units");
    let mut command = Command::new("timeout");
    command.args([
        "--kill-after=10",
        BOOT_TIMEOUT_S,
        "systemd-nspawn",
        "--quiet",
        "--boot",
        "--private-network",
        "--link-journal=no",
    ]);
    command
        .args(["--register=no", "--keep-unit", &format!("--machine=wkboot{}", std::process::id())])
        .arg("--directory")
        .arg(rootfs);
    command.args([bind("bind-ro", "in", "/wk/in"), bind("bind", "out", "/wk/out")]);
    command.arg(bind("bind-ro", "in/wk-boot.service", "/etc/systemd/system/wk-boot.service")).args(SYSTEMD_ARGUMENTS);
    let output = command
        .env("SYSTEMD_NSPAWN_UNIFIED_HIERARCHY", "1")
        .stdin(Stdio::null())
        .output()
        .context("run systemd-nspawn");
    progress.finish_and_clear();
    let output = output?;
    if !output.status.success() {
        bail!("systemd-nspawn ended with {}\n{}", output.status, String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}
