//! Checks memory and control groups, and whether the configured limits can be enforced.

use std::path::Path;

use wk_config::DaemonPolicy;
use wk_os::memory::{FULL_LIMITS_BYTES, NODE_BYTES_MIN};

use super::finding::{Finding, error, passed, warning};
use super::run_as::RunAs;
use crate::config::{Config, can_open_files};
use crate::os::cgroup::{CgroupMode, Cgroups, read_words};

/// Mount points of control groups version 2. A system that also has version 1 uses `unified`. Source: the systemd file
/// hierarchy.
const CGROUP2_MOUNTS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];

/// Memory of the raft groups of one shard. Source: `docs/reference/performance.md`, "Many shards". Unit: bytes.
const SHARD_BYTES: u64 = 512 << 10;

/// Reports a configured limit of open files that exceeds the hard limit of the node's user. The daemon would not start.
pub(super) fn check_nofile_limit(config: &Config, run_as: &RunAs) -> Option<Finding> {
    let is_allowed = |files| match run_as.nofile_limit() {
        Some(hard_limit) if run_as.account.uid != 0 => files <= hard_limit,
        _ => can_open_files(files),
    };
    let mut limits = config.spec.daemons.iter().filter_map(|(daemon, spec)| Some((daemon, spec.policy.files_max?)));
    let (daemon, files) = limits.find(|(_, files)| !is_allowed(*files))?;
    let text = format!("supervisor.daemons.{daemon}.filesMax = {files} is above the hard limit of open files");
    Some(error("limits", text, "raise that (LimitNOFILE= of the unit, ulimit -Hn) or lower the key"))
}

/// Reports the memory that the node may use, and the minimum.
pub(super) fn check_memory(usable_bytes: u64, shards: u32) -> Finding {
    // `NODE_BYTES_MIN` includes the default number of shards.
    let extra_shards = shards.saturating_sub(wk_config::Cluster::default().slot_group_count);
    let min_bytes = NODE_BYTES_MIN + u64::from(extra_shards) * SHARD_BYTES;
    let [usable_mib, min_mib, full_mib] = [usable_bytes, min_bytes, FULL_LIMITS_BYTES].map(|bytes| bytes >> 20);
    let with_shards = if extra_shards > 0 { format!(" with {shards} shards") } else { String::new() };
    let text = format!("{usable_mib} MiB; a node{with_shards} needs at least {min_mib} MiB");
    if usable_bytes < min_bytes {
        warning("memory", text, "raise the limit of the container or unit, or the kernel may kill daemons under load")
    } else if usable_bytes < FULL_LIMITS_BYTES {
        passed("memory", format!("{text}. Below {full_mib} MiB, buffers and caches shrink in proportion"))
    } else {
        passed("memory", text)
    }
}

/// Reports how processes are grouped, and each limit that cannot be enforced (row 79 of `supervisor/tests/faults.md`).
pub(super) fn check_cgroups(config: &Config, run_as: &RunAs) -> Vec<Finding> {
    let probe_result = match &run_as.unit {
        Some(_) if config.cgroup == CgroupMode::Auto => unit_controllers(run_as),
        _ => {
            Cgroups::probe(&config.cgroup).map(|(dir, controllers)| (format!("cgroup {}", dir.display()), controllers))
        }
    };
    let (support_finding, controllers) = match probe_result {
        Ok((text, controllers)) => (passed("cgroup", text), controllers),
        Err(reason) => (
            warning(
                "cgroup",
                format!("process groups and orphans instead, no limits per daemon ({reason})"),
                "Delegate=yes in the unit, or supervisor.cgroup = a writable cgroup folder",
            ),
            Vec::new(),
        ),
    };
    let unenforceable = config
        .spec
        .daemons
        .iter()
        .flat_map(|(daemon, spec)| unenforceable_limits(&spec.policy, &controllers).map(move |m| (*daemon, m)));
    let advice =
        "boot with cgroup v2 only (systemd.unified_cgroup_hierarchy=1), delegate the controller, or remove the key";
    let warnings = unenforceable.map(|(daemon, (key, controller))| {
        warning(
            "cgroup",
            format!("supervisor.daemons.{daemon}.{key} will have no effect: no controller {controller}"),
            advice,
        )
    });
    let warnings: Vec<Finding> = warnings.collect();
    std::iter::once(support_finding).chain(warnings).collect()
}

/// Configured limits whose controller is missing.
fn unenforceable_limits(
    policy: &DaemonPolicy,
    controllers: &[String],
) -> impl Iterator<Item = (&'static str, &'static str)> + use<> {
    let configured = [
        ("memoryMax", "memory", policy.memory_max.is_some()),
        ("pidsMax", "pids", policy.pids_max.is_some()),
        ("cpuWeight", "cpu", policy.cpu_weight.is_some()),
    ];
    let available = configured.map(|(_, controller, _)| controllers.iter().any(|c| c == controller));
    configured
        .into_iter()
        .zip(available)
        .filter(|((_, _, configured), available)| *configured && !available)
        .map(|((key, controller, _), _)| (key, controller))
}

/// Controllers that the unit delegates and the machine has.
fn unit_controllers(run_as: &RunAs) -> Result<(String, Vec<String>), String> {
    let delegated = run_as.delegated_controllers().ok_or("the unit has no Delegate=")?;
    let root = CGROUP2_MOUNTS.map(Path::new).into_iter().find(|dir| dir.join("cgroup.controllers").exists());
    let available =
        read_words(&root.ok_or("no control groups of version 2 on this machine")?.join("cgroup.controllers"));
    let usable: Vec<String> = delegated.into_iter().filter(|c| available.contains(c)).collect();
    let list = if usable.is_empty() { "none".to_owned() } else { usable.join(", ") };
    Ok((format!("delegated by the unit, controllers: {list}"), usable))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_minimum_memory_and_warns_below_it() {
        let [small, enough] = [256 << 20, 512 << 20].map(|bytes| check_memory(bytes, 16));
        assert_eq!(
            (small.level, &*small.text),
            (crate::check::Level::Warning, "256 MiB; a node needs at least 512 MiB")
        );
        assert!(enough.advice.is_empty(), "{enough:?}");
        assert!(enough.text.contains("shrink"), "{enough:?}");
    }

    #[test]
    fn minimum_memory_grows_with_the_shards() {
        let found = check_memory(768 << 20, 1024);
        assert_eq!(found.level, crate::check::Level::Warning);
        assert_eq!(found.text, "768 MiB; a node with 1024 shards needs at least 1016 MiB");
    }

    #[test]
    fn reports_limit_without_its_controller() {
        let policy =
            DaemonPolicy { memory_max: Some(wk_config::ByteSize(1)), cpu_weight: Some(10), ..DaemonPolicy::default() };
        let missing_for = |controllers: &[&str]| {
            let controllers: Vec<String> = controllers.iter().map(|c| (*c).to_owned()).collect();
            unenforceable_limits(&policy, &controllers).collect::<Vec<_>>()
        };
        assert_eq!(missing_for(&[]), [("memoryMax", "memory"), ("cpuWeight", "cpu")]);
        assert_eq!(missing_for(&["cpu", "pids"]), [("memoryMax", "memory")]);
        assert!(missing_for(&["cpu", "memory"]).is_empty());
    }
}
