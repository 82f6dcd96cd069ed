//! The two modes in which systemd can run the installed node: which one runs, and which one the next boot starts.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use crate::installation::{self, SUPERVISOR_UNIT, SYSTEMD_BOOTED_PATH, TARGET_UNIT, UNIT_DIRS};
use crate::systemctl::capture_output;

/// How systemd runs the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SystemdMode {
    /// `wukongim.service`: the supervisor runs the daemons.
    Supervised,
    /// `wukongim.target`: each daemon is a unit.
    UnitPerDaemon,
}

impl SystemdMode {
    /// Name of the mode's top-level unit, for `systemctl`.
    pub fn unit_name(self) -> &'static str {
        match self {
            Self::Supervised => "wukongim",
            Self::UnitPerDaemon => TARGET_UNIT,
        }
    }

    /// Modes that the next boot starts. `dirs`: folders with units.
    pub fn enabled_at_boot(dirs: &[&Path]) -> Vec<Self> {
        let entries =
            dirs.iter().filter_map(|dir| fs::read_dir(dir).ok()).flatten().flatten().map(|entry| entry.path());
        let wants_dirs: Vec<_> = entries.filter(|path| path.extension().is_some_and(|kind| kind == "wants")).collect();
        let is_wanted = |unit: &str| wants_dirs.iter().any(|dir| dir.join(unit).is_symlink());
        [(Self::Supervised, SUPERVISOR_UNIT), (Self::UnitPerDaemon, TARGET_UNIT)]
            .into_iter()
            .filter(|(_, unit)| is_wanted(unit))
            .map(|(mode, _)| mode)
            .collect()
    }
}

/// Warning and advice if both modes are enabled, or if a boot would replace the running mode by the other one.
pub fn boot_conflict(enabled: &[SystemdMode], running: Option<SystemdMode>) -> Option<(String, String)> {
    match (enabled, running) {
        ([_, _], _) => {
            let text = format!("{SUPERVISOR_UNIT} and {TARGET_UNIT} are both enabled, so a boot may start either");
            Some((text, disable_other(running.unwrap_or(SystemdMode::Supervised))))
        }
        ([boot_mode], Some(running)) if *boot_mode != running => {
            let text =
                format!("the node runs as {}, but the next boot starts {}", running.unit_name(), boot_mode.unit_name());
            Some((text, format!("{} && systemctl enable {}", disable_other(running), running.unit_name())))
        }
        _ => None,
    }
}

/// The command that disables the other mode.
fn disable_other(mode: SystemdMode) -> String {
    format!(
        "systemctl disable {}",
        if mode == SystemdMode::Supervised { SystemdMode::UnitPerDaemon } else { SystemdMode::Supervised }.unit_name()
    )
}

/// Line for the status of a node that runs in this mode.
pub(crate) fn boot_warning(running: Option<SystemdMode>) -> Option<String> {
    boot_conflict(&SystemdMode::enabled_at_boot(&UNIT_DIRS.map(Path::new)), running)
        .map(|(text, advice)| format!("{text}; run `{advice}`"))
}

/// State of the units of both modes.
#[derive(Debug, Default)]
pub(crate) struct UnitStates {
    /// Output of `systemctl show` for all units of the node.
    show_output: String,
    /// Whether the target has run since the boot, and no supervisor after it.
    target_ran_last: bool,
}

impl UnitStates {
    /// Asks systemd. Without systemd, no mode is running.
    pub(crate) fn query() -> Self {
        if !Path::new(SYSTEMD_BOOTED_PATH).exists() {
            return Self::default();
        }
        let show_output = capture_output(
            "systemctl",
            &["show", "--property=Id,ActiveState,UnitFileState", SUPERVISOR_UNIT, TARGET_UNIT, "wk-*.service"],
        );
        Self { show_output: show_output.unwrap_or_default(), target_ran_last: installation::last_ran_as_units() }
    }

    /// Mode that is running, starting or stopping.
    pub(crate) fn running_mode(&self) -> Option<SystemdMode> {
        let is_running = |unit_filter: fn(&str) -> bool| {
            self.any_has_property(unit_filter, "ActiveState", &["active", "activating", "deactivating", "reloading"])
        };
        if is_running(|unit| unit == TARGET_UNIT) {
            Some(SystemdMode::UnitPerDaemon)
        } else if is_running(|unit| unit == SUPERVISOR_UNIT) {
            Some(SystemdMode::Supervised)
        } else if is_running(is_daemon_unit) {
            Some(SystemdMode::UnitPerDaemon)
        } else {
            None
        }
    }

    /// Mode that commands are for: the one that runs. Otherwise the target if it ran last or is enabled, and otherwise
    /// the service.
    pub(crate) fn effective_mode(&self) -> SystemdMode {
        let ran_last = self.target_ran_last || self.any_has_property(is_daemon_unit, "ActiveState", &["failed"]);
        let is_target = ran_last || self.any_has_property(|unit| unit == TARGET_UNIT, "UnitFileState", &["enabled"]);
        self.running_mode().unwrap_or(if is_target { SystemdMode::UnitPerDaemon } else { SystemdMode::Supervised })
    }

    /// Whether a property of one of these units has one of these values.
    fn any_has_property(&self, unit_filter: fn(&str) -> bool, property: &str, values: &[&str]) -> bool {
        self.show_output.split("\n\n").any(|block| {
            let unit: BTreeMap<&str, &str> = block.lines().filter_map(|line| line.split_once('=')).collect();
            unit.get("Id").is_some_and(|id| unit_filter(id))
                && unit.get(property).is_some_and(|value| values.contains(value))
        })
    }
}

fn is_daemon_unit(unit: &str) -> bool {
    crate::names::instance_of_unit(unit).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn states([service, target, cluster]: [&str; 3], enabled: &str, target_ran_last: bool) -> UnitStates {
        let units = [
            (SUPERVISOR_UNIT, service, "disabled"),
            (TARGET_UNIT, target, enabled),
            ("wk-cluster.service", cluster, "static"),
        ];
        let show_output =
            units.map(|(id, active, file)| format!("Id={id}\nActiveState={active}\nUnitFileState={file}\n")).join("\n");
        UnitStates { show_output, target_ran_last }
    }

    #[test]
    fn effective_mode_prefers_running_then_last_used() {
        for state in ["active", "activating", "deactivating"] {
            assert_eq!(
                states(["inactive", state, "inactive"], "disabled", false).running_mode(),
                Some(SystemdMode::UnitPerDaemon),
                "{state}"
            );
            assert_eq!(
                states(["inactive", "inactive", state], "disabled", false).running_mode(),
                Some(SystemdMode::UnitPerDaemon),
                "one daemon: {state}"
            );
            assert_eq!(
                states([state, "inactive", "failed"], "enabled", true).effective_mode(),
                SystemdMode::Supervised,
                "the supervisor: {state}"
            );
        }
        for stopped in [
            states(["inactive", "inactive", "failed"], "disabled", false),
            states(["inactive"; 3], "enabled", false),
            states(["failed", "inactive", "inactive"], "disabled", true),
        ] {
            assert_eq!(
                (stopped.running_mode(), stopped.effective_mode()),
                (None, SystemdMode::UnitPerDaemon),
                "{stopped:?}"
            );
        }
        assert_eq!(
            [states(["inactive"; 3], "disabled", false).effective_mode(), UnitStates::default().effective_mode()],
            [SystemdMode::Supervised; 2]
        );
    }

    #[test]
    fn boot_conflict_advice_keeps_running_mode() {
        let advice = |enabled: &[SystemdMode], running| {
            boot_conflict(enabled, running).map(|(_, command)| command).unwrap_or_default()
        };
        let both = [SystemdMode::Supervised, SystemdMode::UnitPerDaemon];
        assert_eq!(advice(&both, None), "systemctl disable wukongim.target");
        assert_eq!(advice(&both, Some(SystemdMode::UnitPerDaemon)), "systemctl disable wukongim");
        assert_eq!(
            advice(&[SystemdMode::UnitPerDaemon], Some(SystemdMode::Supervised)),
            "systemctl disable wukongim.target && systemctl enable wukongim"
        );
        assert_eq!(
            [
                advice(&[SystemdMode::UnitPerDaemon], Some(SystemdMode::UnitPerDaemon)),
                advice(&[SystemdMode::UnitPerDaemon], None),
                advice(&[], Some(SystemdMode::UnitPerDaemon))
            ],
            [""; 3]
        );
    }
}
