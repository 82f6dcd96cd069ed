//! Boots Debian with systemd as PID 1 in a container (systemd-nspawn) or a virtual machine. There `boot.sh` installs the package, runs the
//! node under a supervisor and as separate units, kills, stops and removes it. Only the cached file tree and the kernel remain on this
//! machine.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, bail};

use crate::build::Profile;
use crate::steps::{say, spinner};
use crate::{deb, debian};

mod vm;

/// Script that runs inside.
const SCRIPT: &str = include_str!("boot.sh");
/// Part of the script that tests limits.
const LIMITS: &str = include_str!("boot/limits.sh");
/// Files that the script needs.
const INPUT: [&str; 3] = ["wukongim.deb", "boot.sh", "limits.sh"];
/// Packages in addition to a minimal system.
const PACKAGES: &str = "systemd,systemd-sysv,dbus,procps,libstdc++6";
/// Unit that runs the script and then powers off. `LOG` is replaced by the target of its output.
const UNIT: &str = "[Unit]\nDescription=boot test\nAfter=multi-user.target\n\n[Service]\nType=oneshot\nExecStart=/bin/bash /wk/in/boot.sh\n\
StandardOutput=file:LOG\nStandardError=inherit\nExecStopPost=/bin/systemctl poweroff --no-block\nTimeoutStartSec=2000\n";
/// Timeout for the whole boot. Unit: s.
const PATIENCE_S: &str = "2400";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Use the release profile
    #[arg(long)]
    release: bool,
    /// Boot a virtual machine instead of a container, which also tests the limits of control groups
    #[arg(long)]
    vm: bool,
}

/// Builds the package, boots, and shows the output of the script.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    if let Some(reason) = missing(options.vm) {
        bail!("the boot test cannot run on this machine: {reason}");
    }
    let work = tempfile::tempdir()?;
    let (input, output) = (work.path().join("in"), work.path().join("out"));
    fs::create_dir_all(&output)?;
    fs::create_dir_all(&input)?;
    deb::build(Profile::of(options.release), Some(&input.join("wukongim.deb")))?;
    let tree = debian::tree(debian::Tree { folder: "debian12", packages: PACKAGES, newest: "usr/bin/pgrep" })?;
    fs::write(input.join("boot.sh"), SCRIPT)?;
    fs::write(input.join("limits.sh"), LIMITS)?;
    fs::write(input.join("wk-boot.service"), UNIT.replace("LOG", if options.vm { vm::LOG_DEVICE } else { "/wk/out/log" }))?;
    let began = Instant::now();
    let booted = if options.vm { vm::boot(&tree, work.path()) } else { boot(&tree, work.path()) };
    // A serial console ends lines with CR and LF.
    let log = String::from_utf8_lossy(&fs::read(output.join("log")).unwrap_or_default()).replace('\r', "");
    say(log.trim_end());
    say(&format!("up for {:.0} s", began.elapsed().as_secs_f64()));
    if log.trim_end().ends_with("boot test passed") {
        return Ok(());
    }
    booted?;
    bail!("the boot test failed")
}

/// Reason why this machine cannot boot a container or a virtual machine.
fn missing(vm: bool) -> Option<String> {
    if !nix::unistd::geteuid().is_root() {
        return Some("it needs root".into());
    }
    let tool =
        |name: &str| Command::new(name).arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok_and(|s| s.success());
    let tools = [("debootstrap", "debootstrap"), ("systemd-nspawn", "systemd-container")];
    let lacks = tools.into_iter().take(if vm { 1 } else { 2 }).find(|(name, _)| !tool(name));
    if let Some((_, package)) = lacks {
        return Some(format!("the Debian package {package} is not installed"));
    }
    if vm {
        return vm::missing();
    }
    // The container needs its own namespace with mounts, which machines inside other containers often refuse.
    let isolated = Command::new("unshare")
        .args(["--mount", "--pid", "--fork", "mount", "-t", "tmpfs", "tmpfs", "/mnt"])
        .stderr(Stdio::null())
        .status();
    (!isolated.is_ok_and(|s| s.success())).then(|| "this machine does not allow mounts in a namespace of its own".into())
}

/// Boots the file tree with a temporary layer over it. Returns when it has powered off.
fn boot(tree: &Path, work: &Path) -> anyhow::Result<()> {
    let bind = |kind: &str, from: &str, to: &str| format!("--{kind}={}:{to}", work.join(from).display());
    let bar = spinner("booting Debian, testing both sets of units");
    let mut command = Command::new("timeout");
    command.args(["--kill-after=10", PATIENCE_S, "systemd-nspawn", "--quiet", "--boot", "--private-network", "--volatile=overlay"]);
    command.args(["--register=no", "--keep-unit", &format!("--machine=wkboot{}", std::process::id())]).arg("--directory").arg(tree);
    command.args([bind("bind-ro", "in", "/wk/in"), bind("bind", "out", "/wk/out")]);
    command.arg(bind("bind-ro", "in/wk-boot.service", "/etc/systemd/system/wk-boot.service")).arg("systemd.wants=wk-boot.service");
    let output = command.env("SYSTEMD_NSPAWN_UNIFIED_HIERARCHY", "1").stdin(Stdio::null()).output().context("run systemd-nspawn");
    bar.finish_and_clear();
    let output = output?;
    if !output.status.success() {
        bail!("systemd-nspawn ended with {}\n{}", output.status, String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}
