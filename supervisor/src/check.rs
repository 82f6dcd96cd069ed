//! `wksupervisor check`: finds all problems that would keep a node from running, before anything starts. Each finding
//! says how to fix it.
//!
//! The check changes nothing. It binds ports for a moment, without listening. Errors make the exit code 78; warnings do
//! not.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use wk_backup::RestoreMarker;
use wk_config::{DiskSpace, Env};
use wk_ctl::installation::{self, SUPERVISOR_UNIT, TARGET_UNIT, Unit};
use wk_ctl::systemd_mode::{self, SystemdMode};
use wk_types::{Daemon, Exit};

use crate::config::{Config, ConfigSource};
use crate::engine::sys;
use crate::limits::{CLOSE_DEADLINE, FAST_STOP_DEADLINE, NOFILE_SOFT_LIMIT, QUIESCE_DEADLINE};

mod certificate;
mod config_file;
mod elf;
mod finding;
mod io_uring;
mod ports;
mod resource_limits;
mod run_as;
mod stop_timeout;

pub use finding::{Finding, Level};
use finding::{error, existing_ancestor, passed, warning};
use run_as::{Permission, RunAs};

/// An open file limit below this causes a warning.
const OPEN_FILES_WARN_BELOW: u64 = 65_536;

/// Runs all checks. `unit_dirs`: folders that are searched for systemd units. If an installed unit names this
/// configuration, it is checked with the user, limits, sandbox and delegation of that unit, not with those of the
/// caller.
#[must_use]
pub fn run(config_source: &ConfigSource, env: &Env, unit_dirs: &[&Path]) -> (Vec<Finding>, Option<Config>) {
    let unit = Unit::find(unit_dirs, SUPERVISOR_UNIT);
    let (run_as, user_error) = RunAs::resolve(config_source, unit.as_ref());
    let env = run_as.env(env);
    let (mut findings, loaded) = config_file::load_and_check(config_source, &env, &run_as);
    findings.push(match user_error {
        Some(text) => error("user", text, "systemd-sysusers makes it (the package runs it), or correct the unit"),
        None => check_user(&run_as),
    });
    findings.extend(config_source.file.iter().filter_map(|file| check_config_readable(&run_as, file)));
    if let Some(config) = loaded.as_ref().map(|(config, _)| config) {
        findings.push(check_graph(config));
        findings.extend(config.spec.daemons.keys().map(|d| check_binary(&run_as, *d, &config.program_path(*d))));
        let runtime_base = config.runtime_dir.parent().unwrap_or(&config.runtime_dir);
        let folders = [
            ("data folder", config.data_dir.as_path()),
            ("log folder", &config.logs_dir),
            ("runtime folder", runtime_base),
        ];
        let raft_dir = (!config.settings.storage.raft_dir.is_empty()).then_some(("storage.raftDir", &*config.raft_dir));
        findings.extend(
            folders.into_iter().chain(raft_dir).map(|(label, path)| check_folder(&run_as, &config.env, label, path)),
        );
        findings.extend(check_runtime_owner(&run_as, &config.runtime_dir));
        findings.extend(check_security_settings(config));
        findings.extend(ports::check(config, &run_as));
        findings.extend(certificate::check(config, &run_as));
        findings.extend(check_disk_space(config));
        findings.push(check_stop_deadlines(config, unit.as_ref()));
        findings.extend(resource_limits::check_cgroups(config, &run_as));
        findings.extend(resource_limits::check_nofile_limit(config, &run_as));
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
    findings.extend(check_kernel());
    findings.extend(io_uring::check(loaded.as_ref().map(|(config, _)| config), &run_as));
    findings.push(check_open_files(&run_as));
    (findings, loaded.filter(|(_, is_valid)| *is_valid).map(|(config, _)| config))
}

fn check_graph(config: &Config) -> Finding {
    match config.spec.validate() {
        Ok(()) => passed("graph", format!("{} daemons, no cycle", config.spec.daemons.len())),
        Err(err) => error("graph", err.to_string(), "remove one of these edges"),
    }
}

/// Checks that a daemon's program exists and can run (row 7 of `docs/faults.md`).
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
    let name = &run_as.account.name;
    let display_path = file.display();
    let advice = format!("chgrp {name} {display_path} && chmod g+r {display_path}, and g+x on its folders");
    (!run_as.account.can_access(file, Permission::Read))
        .then(|| error("configuration", format!("{display_path} cannot be read by {name}"), advice))
}

/// Reports a full disk. A node can start with a full disk, but cannot store anything.
fn check_disk_space(config: &Config) -> Option<Finding> {
    let reserve = config.settings.storage.disk_reserve.0;
    let disk_space = [&config.data_dir, &config.raft_dir]
        .into_iter()
        .filter_map(|folder| DiskSpace::for_folder(folder).ok())
        .min_by_key(|disk_space| disk_space.free_bytes)?;
    if disk_space.is_full(reserve, true) {
        return Some(warning(
            "disk",
            disk_space.full_message(reserve),
            format!("df -h {}", disk_space.folder.display()),
        ));
    }
    Some(passed("disk", format!("{} MB free for {}", disk_space.free_bytes >> 20, disk_space.folder.display())))
}

/// Checks that a folder exists or can be created, and that no other user can replace its content.
fn check_folder(run_as: &RunAs, env: &Env, label: &'static str, path: &Path) -> Finding {
    let existing = existing_ancestor(path);
    let display_path = path.display();
    let name = &run_as.account.name;
    if let Some((reason, advice)) = run_as.write_restriction(path) {
        return error("folder", format!("{label} {display_path} {reason}"), advice);
    }
    if let Some(dir) =
        run_as.systemd_dirs().iter().find(|dir| path.starts_with(dir) && dir.starts_with(existing) && *dir != existing)
    {
        return passed("folder", format!("{label} {display_path} (systemd makes {})", dir.display()));
    }
    let Ok(meta) = fs::metadata(existing) else {
        return error("folder", format!("{label} {display_path} cannot be inspected"), "check its parents");
    };
    // systemd changes the owner of the folders that it creates, even if they belong to another user now.
    let is_created_by_systemd = run_as.systemd_dirs().iter().any(|dir| dir == existing);
    if !meta.is_dir() || !(is_created_by_systemd || run_as.account.can_access(existing, Permission::CreateFiles)) {
        let state = if existing == path { "exists" } else { "cannot be made" };
        let advice = format!("mkdir -p {display_path} && chown {name} {display_path}");
        return error(
            "folder",
            format!("{label} {display_path} {state}, {} is not writable by {name}", existing.display()),
            advice,
        );
    }
    let mut dirs = existing.ancestors().filter(|dir| !is_shared_only_with_pod(dir, env));
    match dirs.find_map(|dir| Some((dir, mode_if_writable_by_others(dir)?))) {
        Some((dir, mode)) => {
            let advice = format!("chmod go-w {}", dir.display());
            warning("folder", format!("{label}: others may write to {} ({mode:o})", dir.display()), advice)
        }
        None => passed("folder", format!("{label} {display_path}")),
    }
}

/// Reports a runtime folder that belongs to another user. The node would refuse to start.
fn check_runtime_owner(run_as: &RunAs, dir: &Path) -> Option<Finding> {
    let (base, uid) = (dir.parent()?, run_as.account.uid);
    // systemd gives the folders that it creates to the user of the unit.
    if run_as.systemd_dirs().iter().any(|created| base.starts_with(created)) {
        return None;
    }
    let is_foreign = fs::metadata(dir).is_ok_and(|meta| meta.uid() != uid);
    let foreign_dir =
        if is_foreign { dir } else { Some(base).filter(|base| !wk_config::is_trusted_base(base, uid))? };
    let text = format!("runtime folder {} belongs to another user than {}", foreign_dir.display(), run_as.account.name);
    let advice =
        format!("start the node as its owner, or set supervisor.runtimeDir to a folder of {}", run_as.account.name);
    Some(error("folder", text, advice))
}

/// Reports security settings that restored data had, but this configuration lacks. The node would refuse to start.
fn check_security_settings(config: &Config) -> Option<Finding> {
    let missing =
        RestoreMarker::read(&config.data_dir).ok()??.missing_security_settings(&config.settings.security_settings());
    let text = format!("the restored data were protected by settings that are missing: {}", missing.join(", "));
    let advice = "set them as in wukongim.restored.yaml, or restore with --other-settings";
    (!missing.is_empty()).then(|| error("data", text, advice))
}

/// Whether `fsGroup` of Kubernetes has made the folder writable for its group. The folder then has the setgid bit and a
/// group of this process, to which only the containers of this pod belong. Kubernetes restores this mode at each mount.
fn is_shared_only_with_pod(dir: &Path, env: &Env) -> bool {
    let is_own_group = |gid: u32| {
        let groups = rustix::process::getgroups().unwrap_or_default();
        groups.into_iter().chain([rustix::process::getegid()]).any(|own| own.as_raw() == gid)
    };
    env.is_kubernetes()
        && fs::metadata(dir).is_ok_and(|meta| meta.mode() & 0o2002 == 0o2000 && is_own_group(meta.gid()))
}

/// Returns the mode of a folder if other users can replace files in it. Folders of root are accepted, because root
/// chose their mode.
fn mode_if_writable_by_others(dir: &Path) -> Option<u32> {
    let meta = fs::metadata(dir).ok()?;
    let mode = meta.permissions().mode() & 0o7777;
    (mode & 0o022 != 0 && mode & 0o1000 == 0 && meta.uid() != 0).then_some(mode)
}

/// Compares the longest stop with the stop timeout of the systemd unit (row 73 of `docs/faults.md`). A killed process
/// counts as gone, because the supervisor waits only briefly for one that survives SIGKILL.
fn check_stop_deadlines(config: &Config, unit: Option<&Unit>) -> Finding {
    let (daemons_total, stop_path) = config.spec.longest_stop();
    let quiesce = QUIESCE_DEADLINE + CLOSE_DEADLINE;
    let names: Vec<&str> = stop_path.iter().map(|d| d.name()).collect();
    let (uncapped, timeout) = (quiesce + daemons_total, config.spec.stop_timeout);
    let chain = format!("quiesce {} s, then {}", quiesce.as_secs(), names.join(" → "));
    // After the stop timeout, the current step (the quiesce or one daemon) and all remaining ones get at most
    // [`FAST_STOP_DEADLINE`] each.
    let capped = timeout + FAST_STOP_DEADLINE * u32::try_from(stop_path.len() + 1).unwrap_or(u32::MAX);
    let worst_case = uncapped.min(capped);
    let cap_note = if capped < uncapped {
        format!(
            "; deadlines of {} s after supervisor.stopTimeout, {} s",
            FAST_STOP_DEADLINE.as_secs(),
            timeout.as_secs()
        )
    } else {
        String::new()
    };
    let flush_notes = config.spec.daemons.iter().filter_map(|(d, s)| {
        Some(format!("; {d} is given up to {} s while it flushes", s.hard_stop_timeout?.as_secs()))
    });
    let text = format!(
        "a stop takes at most {} s ({chain}{cap_note}){}",
        worst_case.as_secs(),
        flush_notes.collect::<String>()
    );
    let (limit_source, limit) = stop_timeout::for_unit(unit);
    let Some(limit) = limit else { return passed("deadlines", format!("{text}; no TimeoutStopSec ({limit_source})")) };
    if worst_case <= limit {
        return passed("deadlines", format!("{text}; TimeoutStopSec is {} s ({limit_source})", limit.as_secs()));
    }
    let text = format!(
        "{text}; TimeoutStopSec is {} s ({limit_source}), a longer stop asks systemd for more time",
        limit.as_secs()
    );
    warning(
        "deadlines",
        text,
        format!("TimeoutStopSec={} in the unit, or a shorter supervisor.stopTimeout", worst_case.as_secs()),
    )
}

/// Checks the open file limit. Every connection needs a descriptor.
fn check_open_files(run_as: &RunAs) -> Finding {
    let caller_limit =
        || rustix::process::getrlimit(rustix::process::Resource::Nofile).maximum.unwrap_or(NOFILE_SOFT_LIMIT);
    let limit = run_as.nofile_limit().unwrap_or_else(caller_limit);
    if limit >= OPEN_FILES_WARN_BELOW {
        return passed(
            "limits",
            if limit == u64::MAX { "any number of open files".to_owned() } else { format!("{limit} open files") },
        );
    }
    warning(
        "limits",
        format!("at most {limit} open files, for all connections"),
        format!("LimitNOFILE={NOFILE_SOFT_LIMIT} in the unit, or ulimit -n"),
    )
}

/// Checks optional kernel features, and says what each missing one means (row 79 of `docs/faults.md`).
fn check_kernel() -> Vec<Finding> {
    let upgrade = "run Linux 5.10 or newer";
    let require = |ok: bool, label: &str, if_missing: Finding| if ok { passed("kernel", label) } else { if_missing };
    let has_pidfd = sys::has_pidfd();
    let has_pidfd_info = has_pidfd && sys::has_pidfd_info();
    vec![
        require(has_pidfd, "pidfd_open", error("kernel", "no pidfd_open: processes cannot be watched", upgrade)),
        require(
            has_pidfd_info,
            "exit status by pidfd (PIDFD_GET_INFO)",
            warning(
                "kernel",
                "no PIDFD_GET_INFO: how adopted processes end stays unknown",
                "Linux 6.15 has it; all else works",
            ),
        ),
        require(
            sys::has_close_range(),
            "close_range",
            error("kernel", "no close_range: inherited descriptors would leak", upgrade),
        ),
        require(
            crate::engine::sandbox::is_available(),
            "landlock",
            warning(
                "kernel",
                "no Landlock: daemons can write wherever their user can",
                "Linux 5.13 with lsm=landlock,...; all else works",
            ),
        ),
    ]
}

/// Returns the report as text, with the worst findings last, and the exit code.
#[must_use]
pub fn render_report(findings: &[Finding]) -> (String, Exit) {
    let mut sorted: Vec<&Finding> = findings.iter().collect();
    sorted.sort_by_key(|finding| finding.level);
    let mut text = String::new();
    for finding in sorted {
        let label = match finding.level {
            Level::Ok => "ok     ",
            Level::Warning => "warning",
            Level::Error => "ERROR  ",
        };
        text.push_str(&format!("{label}  {:<13}  {}\n", finding.subject, finding.text));
        if !finding.advice.is_empty() {
            text.push_str(&format!("{:>25}→ {}\n", "", finding.advice));
        }
    }
    let count = |level: Level| findings.iter().filter(|finding| finding.level == level).count();
    let (errors, warnings) = (count(Level::Error), count(Level::Warning));
    text.push_str(&format!("\n{errors} errors, {warnings} warnings\n"));
    (text, if errors > 0 { Exit::BadConfig } else { Exit::Success })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expect_finding<'a>(findings: &'a [Finding], subject: &str, word: &str) -> &'a Finding {
        findings
            .iter()
            .find(|finding| finding.subject == subject && finding.text.contains(word))
            .unwrap_or_else(|| panic!("{subject} {word} in {findings:#?}"))
    }

    /// Wrong binaries, a used port and an unusable folder are all reported at once, each with its next step.
    #[test]
    fn reports_all_problems_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let (bin, file) = (dir.path().join("bin"), dir.path().join("wukongim.yaml"));
        fs::create_dir(&bin).unwrap();
        fs::write(bin.join("wk-gateway"), "text").unwrap();
        fs::write(bin.join("wk-api"), "text").unwrap();
        fs::set_permissions(bin.join("wk-api"), fs::Permissions::from_mode(0o755)).unwrap();
        let occupied = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let root = dir.path().display();
        fs::write(dir.path().join("file"), "").unwrap();
        let text = format!(
            "rootDir: {root}\ndataDir: {root}/file/data\naddr: tcp://{}\nwsAddr: ws://127.0.0.1:0\n\
             httpAddr: 127.0.0.1:0\nmanager:\n  addr: 127.0.0.1:0\n",
            occupied.local_addr().unwrap()
        );
        fs::write(&file, text).unwrap();
        let env = Env::from_pairs([("WK_BIN_DIR", bin.to_str().unwrap())]);
        let config_source =
            ConfigSource { file: Some(file), runtime: Some(dir.path().join("r")), ..ConfigSource::default() };
        fs::write(dir.path().join("wukongim.service"), "[Service]\nTimeoutStopSec=90\n").unwrap();
        let (findings, config) = run(&config_source, &env, &[dir.path()]);
        assert!(config.is_some());
        assert_eq!(expect_finding(&findings, "binary", "cluster").level, Level::Error);
        assert!(expect_finding(&findings, "binary", "gateway").text.contains("not executable"));
        assert!(expect_finding(&findings, "binary", "api").text.contains("not a program"));
        assert!(expect_finding(&findings, "ports", "held by pid").advice.contains("addr"));
        assert_eq!(expect_finding(&findings, "folder", "data folder").level, Level::Error);
        assert!(findings.iter().filter(|finding| finding.level > Level::Ok).all(|finding| !finding.advice.is_empty()));
        let (text, code) = render_report(&findings);
        assert_eq!(code, Exit::BadConfig);
        assert!(text.contains("ERROR    ports"), "{text}");
    }

    #[test]
    fn fault_51_warns_about_parent_writable_by_others() {
        let dir = tempfile::tempdir().unwrap();
        let (parent, child) = (dir.path().join("open"), dir.path().join("open/below"));
        fs::create_dir_all(&child).unwrap();
        let run_as = RunAs { account: run_as::Account::caller(), unit: None };
        let check = || check_folder(&run_as, &Env::default(), "runtime folder", &child.join("run"));
        let set_mode = |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        set_mode(&parent, 0o755);
        set_mode(&child, 0o755);
        assert_eq!(check().level, Level::Ok);
        set_mode(&parent, 0o775);
        if run_as.account.uid == 0 {
            std::os::unix::fs::chown(&parent, Some(4711), None).unwrap();
        }
        let found = check();
        assert_eq!(
            (found.level, found.advice),
            (Level::Warning, format!("chmod go-w {}", parent.display())),
            "{}",
            found.text
        );
        set_mode(&parent, 0o1775);
        assert_eq!(check().level, Level::Ok, "as /tmp is");
    }

    #[test]
    fn folder_of_fs_group_is_accepted_only_in_a_pod() {
        let dir = tempfile::tempdir().unwrap();
        let run_as = RunAs { account: run_as::Account::caller(), unit: None };
        if run_as.account.uid == 0 {
            std::os::unix::fs::chown(dir.path(), Some(4711), None).unwrap();
        }
        let level = |mode, env: &Env| {
            fs::set_permissions(dir.path(), fs::Permissions::from_mode(mode)).unwrap();
            check_folder(&run_as, env, "data folder", dir.path()).level
        };
        let pod = Env::from_pairs([("KUBERNETES_SERVICE_HOST", "10.96.0.1")]);
        assert_eq!(level(0o2770, &pod), Level::Ok);
        assert_eq!([level(0o2770, &Env::default()), level(0o770, &pod), level(0o2777, &pod)], [Level::Warning; 3]);
    }

    #[test]
    fn fault_73_warns_if_stop_may_exceed_unit_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("wukongim.yaml");
        let check_with = |yaml: &str, unit: &str, drop_in: &str| {
            fs::write(&file, yaml).unwrap();
            fs::write(dir.path().join("wukongim.service"), unit).unwrap();
            fs::create_dir_all(dir.path().join("wukongim.service.d")).unwrap();
            fs::write(dir.path().join("wukongim.service.d/stop.conf"), drop_in).unwrap();
            let data = Some(dir.path().to_path_buf());
            let config_source = ConfigSource {
                file: Some(file.clone()),
                data,
                runtime: Some(dir.path().join("r")),
                ..ConfigSource::default()
            };
            let (findings, _) = run(&config_source, &Env::default(), &[dir.path()]);
            expect_finding(&findings, "deadlines", "a stop takes").clone()
        };
        let shipped = check_with("", include_str!("../../systemd/wukongim.service"), "");
        assert_eq!(shipped.level, Level::Ok, "{shipped:?}");
        assert!(shipped.text.contains("at most 82 s") && shipped.text.contains("gateway → cluster"), "{shipped:?}");
        assert!(
            shipped.text.contains("cluster is given up to 300 s") && shipped.text.contains("TimeoutStopSec is 90 s"),
            "{shipped:?}"
        );
        let short = check_with("", include_str!("../../systemd/wukongim.service"), "[Service]\nTimeoutStopSec=1min\n");
        assert_eq!(short.level, Level::Warning, "{short:?}");
        assert!(
            short.text.contains("60 s")
                && short.text.contains("stop.conf")
                && short.advice.contains("TimeoutStopSec=82"),
            "{short:?}"
        );
        let long = check_with("supervisor:\n  stopTimeout: 200s\n", "[Service]\nTimeoutStopSec=90\n", "");
        assert!(
            long.level == Level::Warning && long.text.contains("at most 133 s") && !long.text.contains("stopTimeout"),
            "{long:?}"
        );
    }

    /// The check does not create missing folders, and uses the settings of the unit, not those of the caller.
    #[test]
    fn installed_config_is_checked_with_unit_settings() {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let (file, base) = (dir.path().join("wukongim.yaml"), dir.path().join("run/im"));
        let root = dir.path().display();
        let daemons = "supervisor:\n  daemons:\n    api: {memoryMax: 1GB, pidsMax: 9}\n";
        let listeners =
            "addr: tcp://127.0.0.1:0\nwsAddr: ws://127.0.0.1:0\nhttpAddr: 127.0.0.1:0\nmanager: {on: false}\n";
        fs::write(&file, format!("rootDir: {root}/data\n{listeners}{daemons}  runtimeDir: {}\n", base.display()))
            .unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        let unit = "[Service]\nUser=nobody\nLimitNOFILE=4096\nProtectSystem=strict\nStateDirectory=im\n";
        fs::write(
            dir.path().join(SUPERVISOR_UNIT),
            format!("{unit}ExecStart={root}/wksupervisor run --config {}\n", file.display()),
        )
        .unwrap();
        let config_source = ConfigSource { file: Some(file.clone()), ..ConfigSource::default() };
        let (findings, config) = run(&config_source, &Env::default(), &[dir.path()]);
        assert!(config.is_some(), "{findings:#?}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "nothing was made");
        assert!(expect_finding(&findings, "user", "nobody").text.contains(SUPERVISOR_UNIT));
        assert_eq!(expect_finding(&findings, "configuration", "cannot be read by nobody").level, Level::Error);
        assert!(expect_finding(&findings, "folder", "data folder").advice.contains("ReadWritePaths="));
        assert_eq!(expect_finding(&findings, "limits", "at most 4096").level, Level::Warning);
        assert!(expect_finding(&findings, "cgroup", "the unit has no Delegate=").advice.contains("Delegate=yes"));
        for key in ["memoryMax", "pidsMax"] {
            assert!(
                expect_finding(&findings, "cgroup", &format!("supervisor.daemons.api.{key}")).level == Level::Warning
            );
        }
        assert!(
            expect_finding(&findings, "binary", "gateway").text.contains(&format!("{root}/wk-gateway")),
            "beside the unit's program"
        );
        fs::create_dir(dir.path().join(format!("{SUPERVISOR_UNIT}.d"))).unwrap();
        fs::write(dir.path().join(format!("{SUPERVISOR_UNIT}.d/a.conf")), "[Service]\nUser=no-such-user-here\n")
            .unwrap();
        let (findings, _) = run(&config_source, &Env::default(), &[dir.path()]);
        assert_eq!(expect_finding(&findings, "user", "no-such-user-here").level, Level::Error);
        expect_finding(&findings, "binary", "gateway");
    }

    #[test]
    fn fault_79_probes_kernel_features() {
        let findings = check_kernel();
        assert!(
            ["pidfd_open", "PIDFD_GET_INFO", "close_range"]
                .iter()
                .all(|w| findings.iter().any(|finding| finding.text.contains(w)))
        );
        assert_eq!(expect_finding(&findings, "kernel", "pidfd_open").level, Level::Ok, "the tests themselves need it");
    }

    #[test]
    fn foreign_runtime_dir_and_missing_security_setting_are_errors() {
        let dir = tempfile::tempdir().unwrap();
        let (base, file) = (dir.path().join("run"), dir.path().join("wukongim.yaml"));
        fs::create_dir_all(base.join("1001")).unwrap();
        let mut run_as = RunAs { account: run_as::Account::caller(), unit: None };
        assert_eq!(check_runtime_owner(&run_as, &base.join("1001")), None);
        run_as.account.uid += 1;
        let found = check_runtime_owner(&run_as, &base.join("1001")).unwrap();
        assert!(found.level == Level::Error && found.advice.contains("supervisor.runtimeDir"), "{found:?}");

        fs::create_dir_all(dir.path().join("data/cluster")).unwrap();
        let marker = RestoreMarker {
            created_at_ms: 1,
            id_time_max_ms: 1,
            cluster: "c".into(),
            security_settings: vec!["tokenAuthOn: true".into()],
            ..RestoreMarker::default()
        };
        marker.write(&dir.path().join("data")).unwrap();
        let config_source = ConfigSource { file: Some(file.clone()), runtime: Some(base), ..ConfigSource::default() };
        let data_finding = |extra: &str| {
            fs::write(&file, format!("rootDir: {}\n{extra}", dir.path().display())).unwrap();
            run(&config_source, &Env::default(), &[]).0.into_iter().find(|finding| finding.subject == "data")
        };
        let finding = data_finding("").unwrap();
        assert!(finding.level == Level::Error && finding.text.ends_with("missing: tokenAuthOn: true"), "{finding:?}");
        assert_eq!(data_finding("tokenAuthOn: true\n"), None);
    }

    #[test]
    fn demo_port_in_use_is_only_a_warning() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("wukongim.yaml");
        let data = Some(dir.path().to_path_buf());
        let config_source = ConfigSource {
            file: Some(file.clone()),
            data,
            runtime: Some(dir.path().join("r")),
            ..ConfigSource::default()
        };
        let demo = |addr: &str| {
            fs::write(&file, format!("demo: {{on: true, addr: '{addr}'}}\n")).unwrap();
            expect_finding(&run(&config_source, &Env::default(), &[]).0, "ports", "demo").clone()
        };
        assert_eq!(demo("127.0.0.1:0").level, Level::Ok);
        let occupied = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let found = demo(&occupied.local_addr().unwrap().to_string());
        assert!(found.level == Level::Warning && found.advice.contains("demo.addr"), "{found:?}");
    }

    /// Invalid keys do not hide other problems. A port is only checked if its key is valid.
    #[test]
    fn invalid_keys_do_not_hide_other_findings() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("wukongim.yaml");
        let occupied = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let (root, port) = (dir.path().display(), occupied.local_addr().unwrap());
        let invalid_keys = "raft:\n  heartbeat: 1h\nworkers:\n  user: 99\n\
            supervisor:\n  adminGroup: no-such-group-here\nwsAddr: nowhere\nodd: 1\n";
        fs::write(&file, format!("rootDir: {root}\naddr: tcp://{port}\n{invalid_keys}")).unwrap();
        let env = Env::from_pairs([("WK_BIN_DIR", dir.path().to_str().unwrap())]);
        let config_source =
            ConfigSource { file: Some(file.clone()), runtime: Some(dir.path().join("r")), ..ConfigSource::default() };
        let (findings, config) = run(&config_source, &env, &[]);
        assert!(config.is_none());
        for word in ["raft.heartbeat", "workers.user", "wsAddr", "no-such-group-here", "unknown key: odd"] {
            expect_finding(&findings, "configuration", word);
        }
        assert!(expect_finding(&findings, "ports", "held by pid").advice.contains("addr"));
        assert!(
            !findings.iter().any(|finding| finding.subject == "ports"
                && (finding.text.contains("wsAddr") || finding.text.starts_with("ws "))),
            "{findings:#?}"
        );
        assert_eq!(expect_finding(&findings, "binary", "cluster").level, Level::Error);
        fs::write(&file, "addr: [").unwrap();
        expect_finding(&run(&config_source, &env, &[]).0, "configuration", "were not checked");
    }
}
