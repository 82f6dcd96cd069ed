//! Checks the shipped systemd units: whether the systemd of this machine accepts them, and whether they are as
//! restricted as documented.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail};

use crate::steps::{print_status, run_quiet};

/// Highest exposure of a unit, times ten (`systemd-analyze security`). Source: `docs/internals/systemd.md` §3.
const EXPOSURE_MAX: [(&str, u32); 11] = [
    ("wukongim.service", 17),
    ("wk-cluster.service", 14),
    ("wk-gateway.service", 12),
    ("wk-api.service", 14),
    ("wk-worker-user@.service", 12),
    ("wk-worker-channel@.service", 12),
    ("wk-worker-push@.service", 12),
    ("wk-plugin-host.service", 14),
    ("wk-quiesce.service", 5),
    ("wukongim-backup.service", 5),
    ("wukongim-restic.service", 14),
];

/// Verifies all units and measures the exposure of the services. If `systemd-analyze` is missing, it reports that this
/// check was skipped.
pub(crate) fn check(root: &Path) -> anyhow::Result<()> {
    if Command::new("systemd-analyze").arg("--version").output().is_err() {
        print_status("  skip  units: systemd-analyze is not installed (Debian package systemd)");
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let units = copy_units(&root.join("systemd"), dir.path())?;
    let services: Vec<&Path> = units
        .iter()
        .map(PathBuf::as_path)
        .filter(|unit| unit.extension().is_some_and(|extension| extension == "service"))
        .collect();
    if services.len() != EXPOSURE_MAX.len() {
        bail!("{} services are shipped, {} have a bound here", services.len(), EXPOSURE_MAX.len());
    }
    // A template is verified through one of its instances.
    let names = units.iter().filter_map(|unit| Some(unit.file_name()?.to_str()?.replace("@.", "@0.")));
    let output =
        systemd_analyze(dir.path()).args(["verify", "--man=no", "--recursive-errors=one"]).args(names).output()?;
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    // Ignore messages about other units of this machine.
    let our_messages: Vec<&str> =
        text.lines().filter(|line| line.contains("wk-") || line.contains("wukongim")).collect();
    if !output.status.success() || !our_messages.is_empty() {
        bail!("systemd-analyze verify:\n{text}");
    }
    for (name, threshold) in EXPOSURE_MAX {
        let threshold = format!("--threshold={threshold}");
        run_quiet(
            systemd_analyze(dir.path())
                .args(["security", "--offline=yes", "--no-pager", &threshold])
                .arg(dir.path().join(name)),
        )?;
    }
    Ok(())
}

fn systemd_analyze(dir: &Path) -> Command {
    let mut command = Command::new("systemd-analyze");
    // The colon at the end keeps the search path of this machine, because our units refer to units of the system,
    // such as `network-online.target`.
    command.current_dir(dir).env("SYSTEMD_UNIT_PATH", format!("{}:", dir.display()));
    command
}

/// Copies of the units in which the programs are replaced by existing ones, because `verify` checks that they exist.
fn copy_units(from: &Path, to: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut copied = Vec::new();
    for entry in fs::read_dir(from)? {
        let path = entry?.path();
        let is_unit = path.extension().is_some_and(|extension| {
            extension == "service"
                || extension == "socket"
                || extension == "target"
                || extension == "slice"
                || extension == "timer"
        });
        if !is_unit {
            continue;
        }
        let text = fs::read_to_string(&path)?;
        let text: Vec<String> = text.lines().map(stub_program).collect();
        let copy = to.join(path.file_name().context("a file has a name")?);
        fs::write(&copy, text.join("\n") + "\n")?;
        copied.push(copy);
    }
    copied.sort();
    Ok(copied)
}

fn stub_program(line: &str) -> String {
    let Some((key, command)) = line.split_once("=/usr/bin/w") else { return line.to_owned() };
    let arguments = command.split_once(' ').map_or("", |(_, args)| args);
    format!("{key}=/bin/true {arguments}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stubs_program_and_keeps_arguments() {
        assert_eq!(stub_program("ExecStart=/usr/bin/wk-api --config x"), "ExecStart=/bin/true --config x");
        assert_eq!(stub_program("ExecReload=/bin/kill -HUP $MAINPID"), "ExecReload=/bin/kill -HUP $MAINPID");
    }
}
