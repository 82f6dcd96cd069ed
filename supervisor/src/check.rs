//! `wksupervisor check`: finds all problems that would keep a node from running, before anything starts. Each finding says how to fix it.
//!
//! The check changes nothing. It binds ports for a moment, without listening. Errors make the exit code 78; warnings do not.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use wk_backup::Note;
use wk_config::{Disk, Env};
use wk_ctl::installed::{self, SUPERVISOR, TARGET, Unit};
use wk_ctl::sets::{self, Set};
use wk_types::{Daemon, Exit};

use crate::config::{Config, Source};
use crate::engine::sys;
use crate::limits::{CLOSE_DEADLINE, FAST_DEADLINE, NOFILE, QUIESCE_DEADLINE};

mod bounds;
mod certificate;
mod elf;
mod finding;
mod ports;
mod read;
mod run_as;
mod unit;
mod uring;

pub use finding::{Finding, Level};
use finding::{error, fine, nearest, warning};
use run_as::{RunAs, Want};

/// An open file limit below this causes a warning.
const FILES_FEW: u64 = 65_536;

/// Runs all checks. `units`: folders that are searched for systemd units. If an installed unit names this configuration, it is checked with
/// the user, limits, sandbox and delegation of that unit, not with those of the caller.
#[must_use]
pub fn run(source: &Source, env: &Env, units: &[&Path]) -> (Vec<Finding>, Option<Config>) {
    let unit = Unit::find(units, SUPERVISOR);
    let (run_as, missing) = RunAs::of(source, unit.as_ref());
    let env = run_as.env(env);
    let (mut found, read) = read::configuration(source, &env, &run_as);
    found.push(match missing {
        Some(text) => error("user", text, "systemd-sysusers makes it (the package runs it), or correct the unit"),
        None => user(&run_as),
    });
    found.extend(source.file.iter().filter_map(|file| readable(&run_as, file)));
    if let Some(config) = read.as_ref().map(|(config, _)| config) {
        found.push(graph(config));
        found.extend(config.spec.daemons.keys().map(|d| binary(&run_as, *d, &config.exe(*d))));
        let runtime = config.runtime_dir.parent().unwrap_or(&config.runtime_dir);
        let folders = [("data folder", config.data_dir.as_path()), ("log folder", &config.logs_dir), ("runtime folder", runtime)];
        found.extend(folders.into_iter().map(|(what, path)| folder(&run_as, what, path)));
        found.extend(foreign(&run_as, &config.runtime_dir));
        found.extend(unprotected(config));
        found.extend(ports::look(config, &run_as));
        found.extend(certificate::look(config, &run_as));
        found.extend(disks(config));
        found.push(deadlines(config, unit.as_ref()));
        found.extend(bounds::look(config, &run_as));
        found.extend(bounds::files(config, &run_as));
    }
    let enabled = Set::enabled(units);
    if let Some((text, next)) = sets::boot_conflict(&enabled, None) {
        found.push(warning("units", text, next));
    }
    if run_as.unit.is_some() && (enabled.contains(&Set::Target) || installed::was_native()) && installed::is_behind() {
        let text = format!("{TARGET} and its sockets were generated from an older configuration");
        found.push(warning("units", text, "systemctl daemon-reload, before the target is started"));
    }
    found.extend(kernel());
    found.extend(uring::look(read.as_ref().map(|(config, _)| config), &run_as));
    found.push(files(&run_as));
    (found, read.filter(|(_, valid)| *valid).map(|(config, _)| config))
}

fn graph(config: &Config) -> Finding {
    match config.spec.check() {
        Ok(()) => fine("graph", format!("{} daemons, no cycle", config.spec.daemons.len())),
        Err(err) => error("graph", err.to_string(), "remove one of these edges"),
    }
}

/// Checks that a daemon's program exists and can run (row 7 of `docs/faults.md`).
fn binary(run_as: &RunAs, daemon: Daemon, path: &Path) -> Finding {
    let shown = path.display();
    let reinstall = "install the daemons beside wksupervisor, or set WK_BIN_DIR";
    let meta = match fs::metadata(path) {
        Ok(meta) => meta,
        Err(err) => return error("binary", format!("{daemon}: {shown}: {err}"), reinstall),
    };
    if !meta.is_file() {
        return error("binary", format!("{daemon}: {shown} is not a file"), reinstall);
    }
    if !run_as.judge.may(path, Want::Execute) {
        return error("binary", format!("{daemon}: {shown} is not executable by {}", run_as.judge.name), format!("chmod 755 {shown}"));
    }
    match elf::examine(path) {
        Ok(()) => fine("binary", format!("{daemon}: {shown}")),
        Err(text) => error("binary", format!("{daemon}: {shown} {text}"), "install the build for this machine"),
    }
}

fn user(run_as: &RunAs) -> Finding {
    let from = run_as.unit.as_ref().map_or_else(String::new, |unit| format!(", by {}", unit.path.display()));
    match run_as.judge.uid {
        0 => warning("user", format!("would run as root{from}"), "run it as a user of its own (User=wukongim in the unit)"),
        _ => fine("user", format!("{}{from}", run_as.judge.name)),
    }
}

/// Checks that the user of the node can read the file. The caller can read it, otherwise the configuration would not be loaded.
fn readable(run_as: &RunAs, file: &Path) -> Option<Finding> {
    let name = &run_as.judge.name;
    let shown = file.display();
    let next = format!("chgrp {name} {shown} && chmod g+r {shown}, and g+x on its folders");
    (!run_as.judge.may(file, Want::Read)).then(|| error("configuration", format!("{shown} cannot be read by {name}"), next))
}

/// Reports a full disk. A node can start with a full disk, but cannot store anything.
fn disks(config: &Config) -> Option<Finding> {
    let reserve = config.settings.storage.disk_reserve.0;
    let disk = [&config.data_dir, &config.raft_dir].into_iter().filter_map(|folder| Disk::of(folder).ok()).min_by_key(|disk| disk.free)?;
    if disk.is_full(reserve, true) {
        return Some(warning("disk", disk.explain(reserve), format!("df -h {}", disk.folder.display())));
    }
    Some(fine("disk", format!("{} MB free for {}", disk.free >> 20, disk.folder.display())))
}

/// Checks that a folder exists or can be created, and that no other user can replace its content.
fn folder(run_as: &RunAs, what: &'static str, path: &Path) -> Finding {
    let there = nearest(path);
    let shown = path.display();
    let name = &run_as.judge.name;
    if let Some((why, next)) = run_as.closed(path) {
        return error("folder", format!("{what} {shown} {why}"), next);
    }
    if let Some(dir) = run_as.made().iter().find(|dir| path.starts_with(dir) && dir.starts_with(there) && *dir != there) {
        return fine("folder", format!("{what} {shown} (systemd makes {})", dir.display()));
    }
    let Ok(meta) = fs::metadata(there) else { return error("folder", format!("{what} {shown} cannot be looked at"), "check its parents") };
    // systemd changes the owner of the folders that it creates, even if they belong to another user now.
    let given = run_as.made().iter().any(|dir| dir == there);
    if !meta.is_dir() || !(given || run_as.judge.may(there, Want::Fill)) {
        let exists = if there == path { "exists" } else { "cannot be made" };
        let next = format!("mkdir -p {shown} && chown {name} {shown}");
        return error("folder", format!("{what} {shown} {exists}, {} is not writable by {name}", there.display()), next);
    }
    match there.ancestors().find_map(|dir| Some((dir, open_to_others(dir)?))) {
        Some((dir, mode)) => {
            let next = format!("chmod go-w {}", dir.display());
            warning("folder", format!("{what}: others may write to {} ({mode:o})", dir.display()), next)
        }
        None => fine("folder", format!("{what} {shown}")),
    }
}

/// Reports a runtime folder that belongs to another user. The node would refuse to start.
fn foreign(run_as: &RunAs, dir: &Path) -> Option<Finding> {
    let (base, uid) = (dir.parent()?, run_as.judge.uid);
    // systemd gives the folders that it creates to the user of the unit.
    if run_as.made().iter().any(|made| base.starts_with(made)) {
        return None;
    }
    let is_foreign = fs::metadata(dir).is_ok_and(|meta| meta.uid() != uid);
    let foreign = if is_foreign { dir } else { Some(base).filter(|base| !wk_config::is_trusted_base(base, uid))? };
    let text = format!("runtime folder {} belongs to another user than {}", foreign.display(), run_as.judge.name);
    let next = format!("start the node as its owner, or set supervisor.runtimeDir to a folder of {}", run_as.judge.name);
    Some(error("folder", text, next))
}

/// Reports security settings that restored data had, but this configuration lacks. The node would refuse to start.
fn unprotected(config: &Config) -> Option<Finding> {
    let missing = Note::read(&config.data_dir).ok()??.missing(&config.settings.protections());
    let text = format!("the restored data were protected by settings that are missing: {}", missing.join(", "));
    let next = "set them as in wukongim.restored.yaml, or restore with --other-settings";
    (!missing.is_empty()).then(|| error("data", text, next))
}

/// Returns the mode of a folder if other users can replace files in it. Folders of root are accepted, because root chose their mode.
fn open_to_others(dir: &Path) -> Option<u32> {
    let meta = fs::metadata(dir).ok()?;
    let mode = meta.permissions().mode() & 0o7777;
    (mode & 0o022 != 0 && mode & 0o1000 == 0 && meta.uid() != 0).then_some(mode)
}

/// Compares the longest stop with the stop timeout of the systemd unit (row 73 of `docs/faults.md`). A killed process counts as gone,
/// because the supervisor waits only briefly for one that survives SIGKILL.
fn deadlines(config: &Config, unit: Option<&Unit>) -> Finding {
    let (sum, path) = config.spec.longest_stop();
    let quiesce = QUIESCE_DEADLINE + CLOSE_DEADLINE;
    let names: Vec<&str> = path.iter().map(|d| d.name()).collect();
    let (whole, timeout) = (quiesce + sum, config.spec.stop_timeout);
    let chain = format!("quiesce {} s, then {}", quiesce.as_secs(), names.join(" → "));
    // After the stop timeout, the current step (the quiesce or one daemon) and all remaining ones get at most [`FAST_DEADLINE`] each.
    let cut = timeout + FAST_DEADLINE * u32::try_from(path.len() + 1).unwrap_or(u32::MAX);
    let most = whole.min(cut);
    let by = if cut < whole {
        format!("; deadlines of {} s after supervisor.stopTimeout, {} s", FAST_DEADLINE.as_secs(), timeout.as_secs())
    } else {
        String::new()
    };
    let store =
        config.spec.daemons.iter().filter_map(|(d, s)| Some(format!("; {d} is given up to {} s while it flushes", s.hard_stop?.as_secs())));
    let text = format!("a stop takes at most {} s ({chain}{by}){}", most.as_secs(), store.collect::<String>());
    let (place, limit) = unit::stop_timeout(unit);
    let Some(limit) = limit else { return fine("deadlines", format!("{text}; no TimeoutStopSec ({place})")) };
    if most <= limit {
        return fine("deadlines", format!("{text}; TimeoutStopSec is {} s ({place})", limit.as_secs()));
    }
    let text = format!("{text}; TimeoutStopSec is {} s ({place}), a longer stop asks systemd for more time", limit.as_secs());
    warning("deadlines", text, format!("TimeoutStopSec={} in the unit, or a shorter supervisor.stopTimeout", most.as_secs()))
}

/// Checks the open file limit. Every connection needs a descriptor.
fn files(run_as: &RunAs) -> Finding {
    let own = || rustix::process::getrlimit(rustix::process::Resource::Nofile).maximum.unwrap_or(NOFILE);
    let limit = run_as.files_max().unwrap_or_else(own);
    if limit >= FILES_FEW {
        return fine("limits", if limit == u64::MAX { "any number of open files".to_owned() } else { format!("{limit} open files") });
    }
    warning("limits", format!("at most {limit} open files, for all connections"), format!("LimitNOFILE={NOFILE} in the unit, or ulimit -n"))
}

/// Checks optional kernel features, and says what each missing one means (row 79 of `docs/faults.md`).
fn kernel() -> Vec<Finding> {
    let upgrade = "run Linux 5.10 or newer";
    let have = |ok: bool, what: &str, instead: Finding| if ok { fine("kernel", what) } else { instead };
    let pidfd = sys::has_pidfd();
    let info = pidfd && sys::has_pidfd_info();
    vec![
        have(pidfd, "pidfd_open", error("kernel", "no pidfd_open: processes cannot be watched", upgrade)),
        have(
            info,
            "exit status by pidfd (PIDFD_GET_INFO)",
            warning("kernel", "no PIDFD_GET_INFO: how adopted processes end stays unknown", "Linux 6.15 has it; all else works"),
        ),
        have(sys::has_close_range(), "close_range", error("kernel", "no close_range: inherited descriptors would leak", upgrade)),
        have(
            crate::engine::sandbox::available(),
            "landlock",
            warning("kernel", "no Landlock: daemons can write wherever their user can", "Linux 5.13 with lsm=landlock,...; all else works"),
        ),
    ]
}

/// Returns the report as text, with the worst findings last, and the exit code.
#[must_use]
pub fn report(found: &[Finding]) -> (String, Exit) {
    let mut sorted: Vec<&Finding> = found.iter().collect();
    sorted.sort_by_key(|f| f.level);
    let mut text = String::new();
    for f in sorted {
        let mark = match f.level {
            Level::Fine => "ok     ",
            Level::Warning => "warning",
            Level::Error => "ERROR  ",
        };
        text.push_str(&format!("{mark}  {:<13}  {}\n", f.about, f.text));
        if !f.next.is_empty() {
            text.push_str(&format!("{:>25}→ {}\n", "", f.next));
        }
    }
    let count = |level: Level| found.iter().filter(|f| f.level == level).count();
    let (errors, warnings) = (count(Level::Error), count(Level::Warning));
    text.push_str(&format!("\n{errors} errors, {warnings} warnings\n"));
    (text, if errors > 0 { Exit::BadConfig } else { Exit::Done })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find<'a>(found: &'a [Finding], about: &str, word: &str) -> &'a Finding {
        found.iter().find(|f| f.about == about && f.text.contains(word)).unwrap_or_else(|| panic!("{about} {word} in {found:#?}"))
    }

    /// Wrong binaries, a used port and an unusable folder are all reported at once, each with its next step.
    #[test]
    fn finds_all_problems_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let (bin, file) = (dir.path().join("bin"), dir.path().join("wukongim.yaml"));
        fs::create_dir(&bin).unwrap();
        fs::write(bin.join("wk-gateway"), "text").unwrap();
        fs::write(bin.join("wk-api"), "text").unwrap();
        fs::set_permissions(bin.join("wk-api"), fs::Permissions::from_mode(0o755)).unwrap();
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let root = dir.path().display();
        fs::write(dir.path().join("file"), "").unwrap();
        let text = format!(
            "rootDir: {root}\ndataDir: {root}/file/data\naddr: tcp://{}\nwsAddr: ws://127.0.0.1:0\nhttpAddr: 127.0.0.1:0\nmanager:\n  addr: 127.0.0.1:0\n",
            taken.local_addr().unwrap()
        );
        fs::write(&file, text).unwrap();
        let env = Env::from_pairs([("WK_BIN_DIR", bin.to_str().unwrap())]);
        let source = Source { file: Some(file), runtime: Some(dir.path().join("r")), ..Source::default() };
        fs::write(dir.path().join("wukongim.service"), "[Service]\nTimeoutStopSec=90\n").unwrap();
        let (found, config) = run(&source, &env, &[dir.path()]);
        assert!(config.is_some());
        assert_eq!(find(&found, "binary", "cluster").level, Level::Error);
        assert!(find(&found, "binary", "gateway").text.contains("not executable"));
        assert!(find(&found, "binary", "api").text.contains("not a program"));
        assert!(find(&found, "ports", "held by pid").next.contains("addr"));
        assert_eq!(find(&found, "folder", "data folder").level, Level::Error);
        assert!(found.iter().filter(|f| f.level > Level::Fine).all(|f| !f.next.is_empty()));
        let (text, code) = report(&found);
        assert_eq!(code, Exit::BadConfig);
        assert!(text.contains("ERROR    ports"), "{text}");
    }

    #[test]
    fn row_51_a_parent_that_others_may_write_to_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let (open, below) = (dir.path().join("open"), dir.path().join("open/below"));
        fs::create_dir_all(&below).unwrap();
        let run_as = RunAs { judge: run_as::Judge::caller(), unit: None };
        let look = || folder(&run_as, "runtime folder", &below.join("run"));
        let mode = |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        mode(&open, 0o755);
        mode(&below, 0o755);
        assert_eq!(look().level, Level::Fine);
        mode(&open, 0o775);
        if run_as.judge.uid == 0 {
            std::os::unix::fs::chown(&open, Some(4711), None).unwrap();
        }
        let found = look();
        assert_eq!((found.level, found.next), (Level::Warning, format!("chmod go-w {}", open.display())), "{}", found.text);
        mode(&open, 0o1775);
        assert_eq!(look().level, Level::Fine, "as /tmp is");
    }

    #[test]
    fn row_73_a_stop_that_may_outlast_the_unit_is_said_with_its_numbers() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("wukongim.yaml");
        let found = |yaml: &str, unit: &str, drop_in: &str| {
            fs::write(&file, yaml).unwrap();
            fs::write(dir.path().join("wukongim.service"), unit).unwrap();
            fs::create_dir_all(dir.path().join("wukongim.service.d")).unwrap();
            fs::write(dir.path().join("wukongim.service.d/stop.conf"), drop_in).unwrap();
            let data = Some(dir.path().to_path_buf());
            let source = Source { file: Some(file.clone()), data, runtime: Some(dir.path().join("r")), ..Source::default() };
            let (found, _) = run(&source, &Env::default(), &[dir.path()]);
            find(&found, "deadlines", "a stop takes").clone()
        };
        let shipped = found("", include_str!("../../systemd/wukongim.service"), "");
        assert_eq!(shipped.level, Level::Fine, "{shipped:?}");
        assert!(shipped.text.contains("at most 82 s") && shipped.text.contains("gateway → cluster"), "{shipped:?}");
        assert!(shipped.text.contains("cluster is given up to 300 s") && shipped.text.contains("TimeoutStopSec is 90 s"), "{shipped:?}");
        let short = found("", include_str!("../../systemd/wukongim.service"), "[Service]\nTimeoutStopSec=1min\n");
        assert_eq!(short.level, Level::Warning, "{short:?}");
        assert!(short.text.contains("60 s") && short.text.contains("stop.conf") && short.next.contains("TimeoutStopSec=82"), "{short:?}");
        let long = found("supervisor:\n  stopTimeout: 200s\n", "[Service]\nTimeoutStopSec=90\n", "");
        assert!(long.level == Level::Warning && long.text.contains("at most 133 s") && !long.text.contains("stopTimeout"), "{long:?}");
    }

    /// The check does not create missing folders, and uses the settings of the unit, not those of the caller.
    #[test]
    fn an_installed_configuration_is_judged_as_its_unit_runs_it() {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let (file, base) = (dir.path().join("wukongim.yaml"), dir.path().join("run/im"));
        let root = dir.path().display();
        let daemons = "supervisor:\n  daemons:\n    api: {memoryMax: 1GB, pidsMax: 9}\n";
        let listeners = "addr: tcp://127.0.0.1:0\nwsAddr: ws://127.0.0.1:0\nhttpAddr: 127.0.0.1:0\nmanager: {on: false}\n";
        fs::write(&file, format!("rootDir: {root}/data\n{listeners}{daemons}  runtimeDir: {}\n", base.display())).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        let unit = "[Service]\nUser=nobody\nLimitNOFILE=4096\nProtectSystem=strict\nStateDirectory=im\n";
        fs::write(dir.path().join(SUPERVISOR), format!("{unit}ExecStart={root}/wksupervisor run --config {}\n", file.display())).unwrap();
        let source = Source { file: Some(file.clone()), ..Source::default() };
        let (found, config) = run(&source, &Env::default(), &[dir.path()]);
        assert!(config.is_some(), "{found:#?}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "nothing was made");
        assert!(find(&found, "user", "nobody").text.contains(SUPERVISOR));
        assert_eq!(find(&found, "configuration", "cannot be read by nobody").level, Level::Error);
        assert!(find(&found, "folder", "data folder").next.contains("ReadWritePaths="));
        assert_eq!(find(&found, "limits", "at most 4096").level, Level::Warning);
        assert!(find(&found, "cgroup", "the unit has no Delegate=").next.contains("Delegate=yes"));
        for key in ["memoryMax", "pidsMax"] {
            assert!(find(&found, "cgroup", &format!("supervisor.daemons.api.{key}")).level == Level::Warning);
        }
        assert!(find(&found, "binary", "gateway").text.contains(&format!("{root}/wk-gateway")), "beside the unit's program");
        fs::create_dir(dir.path().join(format!("{SUPERVISOR}.d"))).unwrap();
        fs::write(dir.path().join(format!("{SUPERVISOR}.d/a.conf")), "[Service]\nUser=no-such-user-here\n").unwrap();
        let (found, _) = run(&source, &Env::default(), &[dir.path()]);
        assert_eq!(find(&found, "user", "no-such-user-here").level, Level::Error);
        find(&found, "binary", "gateway");
    }

    #[test]
    fn row_79_the_kernel_is_probed_and_what_is_missing_is_named() {
        let found = kernel();
        assert!(["pidfd_open", "PIDFD_GET_INFO", "close_range"].iter().all(|w| found.iter().any(|f| f.text.contains(w))));
        assert_eq!(find(&found, "kernel", "pidfd_open").level, Level::Fine, "the tests themselves need it");
    }

    #[test]
    fn what_the_start_refuses_is_an_error_here() {
        let dir = tempfile::tempdir().unwrap();
        let (base, file) = (dir.path().join("run"), dir.path().join("wukongim.yaml"));
        fs::create_dir_all(base.join("1001")).unwrap();
        let mut run_as = RunAs { judge: run_as::Judge::caller(), unit: None };
        assert_eq!(foreign(&run_as, &base.join("1001")), None);
        run_as.judge.uid += 1;
        let found = foreign(&run_as, &base.join("1001")).unwrap();
        assert!(found.level == Level::Error && found.next.contains("supervisor.runtimeDir"), "{found:?}");

        fs::create_dir_all(dir.path().join("data/cluster")).unwrap();
        let note = Note { moment_ms: 1, ids_ms: 1, cluster: "c".into(), salvage: false, protections: vec!["tokenAuthOn: true".into()] };
        note.write(&dir.path().join("data")).unwrap();
        let source = Source { file: Some(file.clone()), runtime: Some(base), ..Source::default() };
        let found = |more: &str| {
            fs::write(&file, format!("rootDir: {}\n{more}", dir.path().display())).unwrap();
            run(&source, &Env::default(), &[]).0.into_iter().find(|found| found.about == "data")
        };
        let lacks = found("").unwrap();
        assert!(lacks.level == Level::Error && lacks.text.ends_with("missing: tokenAuthOn: true"), "{lacks:?}");
        assert_eq!(found("tokenAuthOn: true\n"), None);
    }

    #[test]
    fn the_port_of_the_demo_is_listed_and_keeps_no_node_from_running() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("wukongim.yaml");
        let data = Some(dir.path().to_path_buf());
        let source = Source { file: Some(file.clone()), data, runtime: Some(dir.path().join("r")), ..Source::default() };
        let demo = |addr: &str| {
            fs::write(&file, format!("demo: {{on: true, addr: '{addr}'}}\n")).unwrap();
            find(&run(&source, &Env::default(), &[]).0, "ports", "demo").clone()
        };
        assert_eq!(demo("127.0.0.1:0").level, Level::Fine);
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let found = demo(&taken.local_addr().unwrap().to_string());
        assert!(found.level == Level::Warning && found.next.contains("demo.addr"), "{found:?}");
    }

    /// Invalid keys do not hide other problems. A port is only checked if its key is valid.
    #[test]
    fn every_problem_of_the_file_is_listed_and_the_rest_is_looked_at() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("wukongim.yaml");
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let (root, port) = (dir.path().display(), taken.local_addr().unwrap());
        let wrong =
            "raft:\n  heartbeat: 1h\nworkers:\n  user: 99\nsupervisor:\n  adminGroup: no-such-group-here\nwsAddr: nowhere\nodd: 1\n";
        fs::write(&file, format!("rootDir: {root}\naddr: tcp://{port}\n{wrong}")).unwrap();
        let env = Env::from_pairs([("WK_BIN_DIR", dir.path().to_str().unwrap())]);
        let source = Source { file: Some(file.clone()), runtime: Some(dir.path().join("r")), ..Source::default() };
        let (found, config) = run(&source, &env, &[]);
        assert!(config.is_none());
        for word in ["raft.heartbeat", "workers.user", "wsAddr", "no-such-group-here", "unknown key: odd"] {
            find(&found, "configuration", word);
        }
        assert!(find(&found, "ports", "held by pid").next.contains("addr"));
        assert!(!found.iter().any(|f| f.about == "ports" && (f.text.contains("wsAddr") || f.text.starts_with("ws "))), "{found:#?}");
        assert_eq!(find(&found, "binary", "cluster").level, Level::Error);
        fs::write(&file, "addr: [").unwrap();
        find(&run(&source, &env, &[]).0, "configuration", "were not looked at");
    }
}
