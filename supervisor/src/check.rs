//! `wksupervisor check`: finds all problems that would keep a node from running, before anything starts. Each finding
//! says how to fix it.
//!
//! The check changes nothing. It binds ports for a moment, without listening. Errors make the exit code 78; warnings do
//! not. A start, a reload and a reexec refuse the same mistakes of a configuration, through [`validate`].

use std::fs;
use std::path::Path;

use wk_config::Env;
use wk_ctl::installation::{self, SUPERVISOR_UNIT, TARGET_UNIT, UNIT_DIRS, Unit};
use wk_ctl::systemd_mode::{self, SystemdMode};
use wk_os::error::error_chain;
use wk_types::{Daemon, Pool};

use crate::config::{Config, ConfigSource, LoadError};

mod access;
mod certificate;
mod config_file;
mod deadlines;
mod dirs;
pub(crate) mod elf;
mod finding;
mod io_uring;
mod kernel;
mod ports;
mod report;
mod resource_limits;
mod run_as;
mod secret_files;
mod stop_timeout;

use deadlines::check_stop_deadlines;
use dirs::{check_dirs, check_disk_space, check_runtime_owner};
pub use finding::{Finding, Level};
use finding::{error, passed, warning};
use kernel::{check_kernel, check_open_files, check_processor};
pub use ports::is_port_of_units;
pub use report::render_report;
use run_as::{Account, Permission, RunAs};

/// Runs all checks. `unit_dirs`: folders that are searched for systemd units. If an installed unit names this
/// configuration, it is checked with the user, limits, sandbox and delegation of that unit, not with those of the
/// caller.
#[must_use]
pub fn run(config_source: &ConfigSource, env: &Env, unit_dirs: &[&Path]) -> (Vec<Finding>, Option<Config>) {
    let (run_as, _) = RunAs::resolve(config_source, Unit::find(unit_dirs, SUPERVISOR_UNIT).as_ref());
    let (env, env_files) = run_as.environment(env);
    run_in_node_env(&ConfigSource { env_files, ..config_source.clone() }, &env, unit_dirs)
}

/// Refuses a loaded configuration with which this process cannot run its node. `running`: the settings of the daemons,
/// if there are any. Ports and programs are left to the operation that opens and runs them.
pub(crate) fn validate(config: &Config, running: Option<&wk_config::Config>) -> Result<(), LoadError> {
    let run_as = RunAs { account: Account::caller(), unit: None };
    let mut findings = check_settings(config, running, &run_as);
    findings.extend(io_uring::check(Some(config), &run_as));
    findings.retain(|finding| finding.level == Level::Error);
    if findings.is_empty() {
        return Ok(());
    }
    Err(LoadError::Refused(findings.iter().map(Finding::to_refusal).collect()))
}

/// Reads the configuration again, and validates it.
pub(crate) fn reload(running: &Config) -> Result<Config, LoadError> {
    let config = running.read_again()?;
    validate(&config, Some(&running.settings))?;
    Ok(config)
}

/// Checks the settings against the files and folders that they name.
fn check_settings(config: &Config, running: Option<&wk_config::Config>, run_as: &RunAs) -> Vec<Finding> {
    let mut findings = vec![check_graph(config)];
    findings.extend(access::check_container(config));
    findings.extend(access::check_protections(config, running));
    findings.extend(check_dirs(config, run_as));
    findings.extend(certificate::check_files(config, run_as));
    findings.extend(resource_limits::check_nofile_limit(config, run_as));
    findings
}

/// Checks what a reload of this running configuration would read.
pub(crate) fn run_for_reload(config: &Config, strict: bool) -> Vec<Finding> {
    let source = ConfigSource { strict, ..config.source.clone() };
    let (mut findings, loaded) = run_in_node_env(&source, &config.env, &UNIT_DIRS.map(Path::new));
    if loaded.is_some()
        && findings.iter().all(|finding| finding.level < Level::Error)
        && let Err(err) = reload(config)
    {
        findings.push(error("reload", error_chain(&err), ""));
    }
    findings
}

/// Runs all checks with the variables that the node has.
fn run_in_node_env(config_source: &ConfigSource, env: &Env, unit_dirs: &[&Path]) -> (Vec<Finding>, Option<Config>) {
    let unit = Unit::find(unit_dirs, SUPERVISOR_UNIT);
    let (run_as, user_error) = RunAs::resolve(config_source, unit.as_ref());
    let (mut findings, loaded) = config_file::load_and_check(config_source, env, &run_as);
    findings.push(match user_error {
        Some(text) => error("user", text, "create it with systemd-sysusers (as the package does), or correct the unit"),
        None => check_user(&run_as),
    });
    findings.extend(config_source.file.iter().filter_map(|file| check_config_readable(&run_as, file)));
    if let Some(config) = loaded.as_ref().map(|(config, _)| config) {
        findings.extend(secret_files::check(config, &run_as));
        findings.extend(check_settings(config, None, &run_as));
        findings.extend(config.spec.daemons.keys().map(|d| check_binary(&run_as, *d, &config.program_path(*d))));
        findings.extend(check_runtime_owner(&run_as, &config.runtime_dir));
        findings.extend(ports::check(config, &run_as));
        findings.extend(certificate::check_for_clients(config));
        findings.extend(check_disk_space(config));
        findings.push(check_stop_deadlines(config, unit.as_ref()));
        findings.extend(resource_limits::check_cgroups(config, &run_as));
    }
    let enabled_modes = SystemdMode::enabled_at_boot(unit_dirs);
    if let Some((text, advice)) = systemd_mode::boot_conflict(&enabled_modes, None) {
        findings.push(warning("units", text, advice));
    }
    if run_as.unit.is_some()
        && (enabled_modes.contains(&SystemdMode::UnitPerDaemon) || installation::last_ran_as_units())
        && installation::are_units_stale()
    {
        let text = format!("{TARGET_UNIT} and its sockets were generated from an older configuration");
        findings.push(warning("units", text, "systemctl daemon-reload, before the target is started"));
    }
    if let Some((config, _)) = &loaded
        && (enabled_modes.contains(&SystemdMode::UnitPerDaemon) || installation::last_ran_as_units())
    {
        findings.extend(check_ranges_with_units(config));
    }
    if let Some((config, _)) = &loaded {
        findings.extend(check_ranges_with_one_process(config));
    }
    findings.push(check_processor());
    findings.extend(check_kernel());
    findings.extend(io_uring::check(loaded.as_ref().map(|(config, _)| config), &run_as));
    let shards = loaded.as_ref().map_or(0, |(config, _)| config.settings.cluster.slot_group_count);
    findings.extend(run_as.usable_memory().map(|bytes| resource_limits::check_memory(bytes, shards)));
    findings.push(check_open_files(&run_as));
    (findings, loaded.filter(|(_, is_valid)| *is_valid).map(|(config, _)| config))
}

/// Only the supervisor scales pools by itself.
fn check_ranges_with_units(config: &Config) -> Option<Finding> {
    let pools = Pool::ALL.into_iter().filter(|pool| has_written_range(config, *pool));
    let pools: Vec<&str> = pools.map(|pool| Daemon::Worker(pool).name()).collect();
    if pools.is_empty() || config.settings.workers.one_process {
        return None;
    }
    let text = format!("with {TARGET_UNIT}, a pool with a range runs its minimum: {}", pools.join(", "));
    Some(warning("workers", text, format!("write numbers instead, or use {SUPERVISOR_UNIT}")))
}

fn check_ranges_with_one_process(config: &Config) -> Option<Finding> {
    if !config.settings.workers.one_process || !has_written_range(config, Pool::User) {
        return None;
    }
    let text = "with workers.oneProcess, a pool with a range runs its minimum: worker.user";
    Some(warning("workers", text, "write a number instead, or turn workers.oneProcess off"))
}

/// The default range needs no warning, because nobody has asked for it.
fn has_written_range(config: &Config, pool: Pool) -> bool {
    let key = format!("workers.{}.max", pool.name());
    config.settings.workers.max(pool).is_some() && !config.source_of(&key).is_empty()
}

fn check_graph(config: &Config) -> Finding {
    match config.spec.validate() {
        Ok(()) => passed("graph", format!("{} daemons, no cycle", config.spec.daemons.len())),
        Err(err) => error("graph", err.to_string(), "remove one of these edges"),
    }
}

/// Checks that a daemon's program exists and can run (row 7 of `supervisor/tests/faults.md`).
fn check_binary(run_as: &RunAs, daemon: Daemon, path: &Path) -> Finding {
    let display_path = path.display();
    let reinstall = "install the daemons beside wksupervisor, or set WK_BIN_DIR";
    let meta = match fs::metadata(path) {
        Ok(meta) => meta,
        Err(err) => return error("binary", format!("{daemon}: {display_path}: {err}"), reinstall),
    };
    if !meta.is_file() {
        return error("binary", format!("{daemon}: {display_path} is not a file"), reinstall);
    }
    if !run_as.account.can_access(path, Permission::Execute) {
        return error(
            "binary",
            format!("{daemon}: {display_path} is not executable by {}", run_as.account.name),
            format!("chmod 755 {display_path}"),
        );
    }
    match elf::check_executable(path) {
        Ok(()) => passed("binary", format!("{daemon}: {display_path}")),
        Err(text) => error("binary", format!("{daemon}: {display_path} {text}"), "install the build for this machine"),
    }
}

fn check_user(run_as: &RunAs) -> Finding {
    let unit_note = run_as.unit.as_ref().map_or_else(String::new, |unit| format!(", by {}", unit.path.display()));
    match run_as.account.uid {
        0 => warning(
            "user",
            format!("would run as root{unit_note}"),
            "run it as a user of its own (User=wukongim in the unit)",
        ),
        _ => passed("user", format!("{}{unit_note}", run_as.account.name)),
    }
}

/// Checks that the user of the node can read the file. The caller can read it, otherwise the configuration would not be
/// loaded.
fn check_config_readable(run_as: &RunAs, file: &Path) -> Option<Finding> {
    if !file.exists() || run_as.account.can_access(file, Permission::Read) {
        return None;
    }
    let name = &run_as.account.name;
    let display_path = file.display();
    let advice = format!("chgrp {name} {display_path} && chmod g+r {display_path}, and g+x on its folders");
    Some(error("configuration", format!("{display_path} cannot be read by {name}"), advice))
}

#[cfg(test)]
mod tests;
