//! The two sets of systemd units that can run the installed node: which one runs, and which one the next boot starts.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use crate::installed::{self, BOOTED, FOLDERS, SUPERVISOR, TARGET};
use crate::systemctl::ask;

/// A set of units.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Set {
    /// `wukongim.service`: the supervisor runs the daemons.
    Service,
    /// `wukongim.target`: each daemon is a unit.
    Target,
}

impl Set {
    /// Name of the set for `systemctl`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Service => "wukongim",
            Self::Target => TARGET,
        }
    }

    /// Sets that the next boot starts. `folders`: folders with units.
    pub fn enabled(folders: &[&Path]) -> Vec<Self> {
        let entries = folders.iter().filter_map(|dir| fs::read_dir(dir).ok()).flatten().flatten().map(|entry| entry.path());
        let wants: Vec<_> = entries.filter(|path| path.extension().is_some_and(|kind| kind == "wants")).collect();
        let is_wanted = |unit: &str| wants.iter().any(|dir| dir.join(unit).is_symlink());
        [(Self::Service, SUPERVISOR), (Self::Target, TARGET)].into_iter().filter(|(_, unit)| is_wanted(unit)).map(|(set, _)| set).collect()
    }
}

/// Warning and advice if both sets are enabled, or if a boot would replace the running set by the other one.
pub fn boot_conflict(enabled: &[Set], running: Option<Set>) -> Option<(String, String)> {
    let keep = |set: Set| format!("systemctl disable {}", if set == Set::Service { Set::Target } else { Set::Service }.name());
    match (enabled, running) {
        ([_, _], _) => {
            let text = format!("{SUPERVISOR} and {TARGET} are both enabled, so a boot may start either");
            Some((text, keep(running.unwrap_or(Set::Service))))
        }
        ([next], Some(running)) if *next != running => {
            let text = format!("the node runs as {}, but the next boot starts {}", running.name(), next.name());
            Some((text, format!("{} && systemctl enable {}", keep(running), running.name())))
        }
        _ => None,
    }
}

/// Line for the status of a node that this set runs.
pub(crate) fn warning(running: Option<Set>) -> Option<String> {
    boot_conflict(&Set::enabled(&FOLDERS.map(Path::new)), running).map(|(text, next)| format!("{text}; run `{next}`"))
}

/// Whether this process belongs to `wukongim.service`.
pub(crate) fn is_in_service(pid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|groups| groups.split(['/', '\n']).any(|name| name == SUPERVISOR))
}

/// State of both sets.
#[derive(Debug, Default)]
pub(crate) struct Sets {
    /// Output of `systemctl show` for all units of the node.
    shown: String,
    /// Whether the target has run since the boot, and no supervisor after it.
    target_ran_last: bool,
}

impl Sets {
    /// Asks systemd. Without systemd, no set runs.
    pub(crate) fn query() -> Self {
        if !Path::new(BOOTED).exists() {
            return Self::default();
        }
        let shown = ask("systemctl", &["show", "--property=Id,ActiveState,UnitFileState", SUPERVISOR, TARGET, "wk-*.service"]);
        Self { shown: shown.unwrap_or_default(), target_ran_last: installed::was_native() }
    }

    /// Set that is running, starting or stopping.
    pub(crate) fn running(&self) -> Option<Set> {
        let runs = |is_meant: fn(&str) -> bool| self.any(is_meant, "ActiveState", &["active", "activating", "deactivating", "reloading"]);
        match () {
            () if runs(|unit| unit == TARGET) => Some(Set::Target),
            () if runs(|unit| unit == SUPERVISOR) => Some(Set::Service),
            () => runs(is_daemon).then_some(Set::Target),
        }
    }

    /// Set that commands are for: the one that runs. Otherwise the target if it ran last or is enabled, and otherwise the service.
    pub(crate) fn in_use(&self) -> Set {
        let ran_last = self.target_ran_last || self.any(is_daemon, "ActiveState", &["failed"]);
        let is_target = ran_last || self.any(|unit| unit == TARGET, "UnitFileState", &["enabled"]);
        self.running().unwrap_or(if is_target { Set::Target } else { Set::Service })
    }

    /// Whether a property of one of these units has one of these values.
    fn any(&self, is_meant: fn(&str) -> bool, property: &str, values: &[&str]) -> bool {
        self.shown.split("\n\n").any(|block| {
            let unit: BTreeMap<&str, &str> = block.lines().filter_map(|line| line.split_once('=')).collect();
            unit.get("Id").is_some_and(|id| is_meant(id)) && unit.get(property).is_some_and(|value| values.contains(value))
        })
    }
}

fn is_daemon(unit: &str) -> bool {
    crate::names::of_unit(unit).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sets([service, target, cluster]: [&str; 3], enabled: &str, target_ran_last: bool) -> Sets {
        let units = [(SUPERVISOR, service, "disabled"), (TARGET, target, enabled), ("wk-cluster.service", cluster, "static")];
        let shown = units.map(|(id, active, file)| format!("Id={id}\nActiveState={active}\nUnitFileState={file}\n")).join("\n");
        Sets { shown, target_ran_last }
    }

    #[test]
    fn commands_go_to_the_set_that_runs_or_ran_last() {
        for state in ["active", "activating", "deactivating"] {
            assert_eq!(sets(["inactive", state, "inactive"], "disabled", false).running(), Some(Set::Target), "{state}");
            assert_eq!(sets(["inactive", "inactive", state], "disabled", false).running(), Some(Set::Target), "one daemon: {state}");
            assert_eq!(sets([state, "inactive", "failed"], "enabled", true).in_use(), Set::Service, "the supervisor: {state}");
        }
        for stopped in [
            sets(["inactive", "inactive", "failed"], "disabled", false),
            sets(["inactive"; 3], "enabled", false),
            sets(["failed", "inactive", "inactive"], "disabled", true),
        ] {
            assert_eq!((stopped.running(), stopped.in_use()), (None, Set::Target), "{stopped:?}");
        }
        assert_eq!([sets(["inactive"; 3], "disabled", false).in_use(), Sets::default().in_use()], [Set::Service; 2]);
    }

    #[test]
    fn the_advice_keeps_the_running_set() {
        let advice = |enabled: &[Set], running| boot_conflict(enabled, running).map(|(_, next)| next).unwrap_or_default();
        let both = [Set::Service, Set::Target];
        assert_eq!(advice(&both, None), "systemctl disable wukongim.target");
        assert_eq!(advice(&both, Some(Set::Target)), "systemctl disable wukongim");
        assert_eq!(advice(&[Set::Target], Some(Set::Service)), "systemctl disable wukongim.target && systemctl enable wukongim");
        assert_eq!([advice(&[Set::Target], Some(Set::Target)), advice(&[Set::Target], None), advice(&[], Some(Set::Target))], [""; 3]);
    }
}
