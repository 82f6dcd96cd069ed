//! Checks control groups, and whether the configured limits can be enforced.

use std::path::Path;

use wk_config::DaemonPolicy;

use super::finding::{Finding, error, fine, warning};
use super::run_as::RunAs;
use crate::config::{Config, may_open};
use crate::engine::cgroup::{Cgroups, Choice, words};

/// Mount points of control groups version 2. A system that also has version 1 uses `unified`. Source: the systemd file hierarchy.
const MOUNTS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];

/// Reports a configured limit of open files that exceeds the hard limit of the node's user. The daemon would not start.
pub(super) fn files(config: &Config, run_as: &RunAs) -> Option<Finding> {
    let refused = config.refused_files(|files| match run_as.files_max() {
        Some(most) if run_as.judge.uid != 0 => files <= most,
        _ => may_open(files),
    });
    refused.map(|refused| error("limits", refused.to_string(), "correct it there, then check again"))
}

/// Reports how processes are grouped, and each limit that cannot be enforced (row 79 of `docs/faults.md`).
pub(super) fn look(config: &Config, run_as: &RunAs) -> Vec<Finding> {
    let tree = match &run_as.unit {
        Some(_) if config.cgroup == Choice::Auto => of_unit(run_as),
        _ => Cgroups::possible(&config.cgroup).map(|(dir, controllers)| (format!("cgroup {}", dir.display()), controllers)),
    };
    let (way, controllers) = match tree {
        Ok((text, controllers)) => (fine("cgroup", text), controllers),
        Err(why) => (
            warning(
                "cgroup",
                format!("process groups and orphans instead, no limits per daemon ({why})"),
                "Delegate=yes in the unit, or supervisor.cgroup = a writable cgroup folder",
            ),
            Vec::new(),
        ),
    };
    let limits = config.spec.daemons.iter().flat_map(|(daemon, spec)| missing(&spec.policy, &controllers).map(move |m| (*daemon, m)));
    let next = "boot with cgroup v2 only (systemd.unified_cgroup_hierarchy=1), delegate the controller, or remove the key";
    let unheld = limits.map(|(daemon, (key, controller))| {
        warning("cgroup", format!("supervisor.daemons.{daemon}.{key} will have no effect: no controller {controller}"), next)
    });
    let unheld: Vec<Finding> = unheld.collect();
    std::iter::once(way).chain(unheld).collect()
}

/// Configured limits whose controller is missing.
fn missing(limits: &DaemonPolicy, controllers: &[String]) -> impl Iterator<Item = (&'static str, &'static str)> + use<> {
    let set = [
        ("memoryMax", "memory", limits.memory_max.is_some()),
        ("pidsMax", "pids", limits.pids_max.is_some()),
        ("cpuWeight", "cpu", limits.cpu_weight.is_some()),
    ];
    let there = set.map(|(_, controller, _)| controllers.iter().any(|c| c == controller));
    set.into_iter().zip(there).filter(|((_, _, set), there)| *set && !there).map(|((key, controller, _), _)| (key, controller))
}

/// Controllers that the unit delegates and the machine has.
fn of_unit(run_as: &RunAs) -> Result<(String, Vec<String>), String> {
    let delegated = run_as.delegated().ok_or("the unit has no Delegate=")?;
    let root = MOUNTS.map(Path::new).into_iter().find(|dir| dir.join("cgroup.controllers").exists());
    let here = words(&root.ok_or("no control groups of version 2 on this machine")?.join("cgroup.controllers"));
    let both: Vec<String> = delegated.into_iter().filter(|c| here.contains(c)).collect();
    let list = if both.is_empty() { "none".to_owned() } else { both.join(", ") };
    Ok((format!("delegated by the unit, controllers: {list}"), both))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_without_its_controller_is_named() {
        let limits = DaemonPolicy { memory_max: Some(wk_config::ByteSize(1)), cpu_weight: Some(10), ..DaemonPolicy::default() };
        let named = |controllers: &[&str]| {
            let controllers: Vec<String> = controllers.iter().map(|c| (*c).to_owned()).collect();
            missing(&limits, &controllers).collect::<Vec<_>>()
        };
        assert_eq!(named(&[]), [("memoryMax", "memory"), ("cpuWeight", "cpu")]);
        assert_eq!(named(&["cpu", "pids"]), [("memoryMax", "memory")]);
        assert!(named(&["cpu", "memory"]).is_empty());
    }
}
