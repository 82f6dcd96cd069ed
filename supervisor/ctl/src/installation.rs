//! Reads what systemd knows about this node: its units with their drop-ins, the file of variables, and the
//! configuration. Changes nothing.

mod unit_syntax;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use nix::unistd::User;
use wk_config::{ConfigError, Env};

use crate::config_loading::{ConfigSource, EnvFileProblem, EnvFiles, Loaded, file_error, is_unset};
use crate::systemd_mode::{SystemdMode, UnitStates};
use unit_syntax::{Assignment, expand_specifiers, parse_assignments, split_words};

/// Configuration file of the packaged units.
pub const CONFIG_PATH: &str = "/etc/wukongim/wukongim.yaml";
/// File of variables for the packaged units (`EnvironmentFile=`).
pub const ENV_FILE_PATH: &str = "/etc/default/wukongim";
/// The unit that runs the supervisor.
pub const SUPERVISOR_UNIT: &str = "wukongim.service";
/// The unit of the cluster daemon, if each daemon has its own.
pub const CLUSTER_UNIT: &str = "wk-cluster.service";
/// Target that runs each daemon as a unit of its own.
pub const TARGET_UNIT: &str = "wukongim.target";
/// Folders with units, in order of priority. Source: systemd.unit(5).
pub const UNIT_DIRS: [&str; 6] = [
    "/etc/systemd/system",
    "/run/systemd/system",
    "/run/systemd/generator",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];
/// Exists if systemd is PID 1. Source: sd_booted(3).
pub const SYSTEMD_BOOTED_PATH: &str = "/run/systemd/system";

/// Marker file beside the node's runtime folder. It means that the daemons run as separate systemd units. The units
/// create it (`systemd/wk-quiesce.service`), and a supervisor removes it, so it shows how the node ran last.
pub const UNITS_MARKER_FILE: &str = "units";
/// Base of the runtime folder for the packaged units.
pub const RUNTIME_BASE: &str = "/run/wukongim";

/// A unit file and its drop-ins.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Unit {
    /// Path of the unit file.
    pub path: PathBuf,
    /// Assignments, in the order in which they take effect.
    assignments: Vec<Assignment>,
}

impl Unit {
    /// Finds a unit in the first folder that has it. Its drop-ins come after it, sorted by name: its own, those for the
    /// prefixes of its name, and those for its type. Of two with the same name, the more specific one is used, and then
    /// the one in the folder with the higher priority. Source: systemd.unit(5).
    #[must_use]
    pub fn find(dirs: &[&Path], name: &str) -> Option<Self> {
        let path = dirs.iter().map(|dir| dir.join(name)).find(|path| path.exists())?;
        let kind = name.rsplit('.').next().unwrap_or_default();
        let prefixes = name.match_indices('-').map(|(index, _)| format!("{}-.{kind}", name.split_at(index).0));
        let mut drop_ins = BTreeMap::new();
        for subject in [kind.to_owned()].into_iter().chain(prefixes).chain([name.to_owned()]) {
            for dir in dirs.iter().rev() {
                let entries = fs::read_dir(dir.join(format!("{subject}.d"))).into_iter().flatten().flatten();
                let files = entries.filter(|file| file.path().extension().is_some_and(|e| e == "conf"));
                drop_ins.extend(files.map(|file| (file.file_name(), file.path())));
            }
        }
        let files = std::iter::once(path.clone()).chain(drop_ins.into_values());
        let assignments =
            files.flat_map(|file| parse_assignments(&fs::read_to_string(&file).unwrap_or_default(), &file)).collect();
        Some(Self { path, assignments })
    }

    /// Stands in for a unit of the package that is not installed.
    fn packaged() -> Self {
        let path = PathBuf::from(SUPERVISOR_UNIT);
        let text = format!("[Service]\nExecStart=wksupervisor --config {CONFIG_PATH}\nEnvironmentFile={ENV_FILE_PATH}");
        Self { assignments: parse_assignments(&text, &path), path }
    }

    /// Assignments of these keys with their files, in the order in which they take effect.
    pub fn assignments_of<'a>(
        &'a self,
        section: &'a str,
        keys: &'a [&str],
    ) -> impl Iterator<Item = (&'a Path, &'a str)> {
        let matching = self.assignments.iter().filter(move |k| k.section == section && keys.contains(&k.key.as_str()));
        matching.map(|k| (k.file.as_path(), k.value.as_str()))
    }

    /// Effective value of a key in the section `Service`. `None`: not set, or set to nothing.
    pub fn value(&self, key: &str) -> Option<&str> {
        let matching = self.assignments.iter().rev().find(|k| k.section == "Service" && k.key == key);
        matching.map(|k| k.value.as_str()).filter(|value| !value.is_empty())
    }

    /// Words of a list in the section `Service`.
    pub fn values(&self, key: &str) -> Vec<String> {
        self.list(key).into_iter().flat_map(split_words).map(|word| self.expand(&word)).collect()
    }

    /// Values of a list in the section `Service`. Assignments add to the list, and an empty one clears it.
    fn list(&self, key: &str) -> Vec<&str> {
        let mut values = Vec::new();
        for assignment in self.assignments.iter().filter(|k| k.section == "Service" && k.key == key) {
            if assignment.value.is_empty() {
                values.clear();
            } else {
                values.push(assignment.value.as_str());
            }
        }
        values
    }

    fn expand(&self, text: &str) -> String {
        expand_specifiers(text, &self.path.file_name().unwrap_or_default().to_string_lossy())
    }

    /// Value of an option in the command line of the unit.
    fn option(&self, name: &str) -> Option<PathBuf> {
        let words = self.values("ExecStart");
        let index = words.iter().position(|word| word.split('=').next() == Some(name))?;
        let joined = words.get(index)?.split_once('=').map(|(_, value)| value);
        joined.or(words.get(index + 1).map(String::as_str)).map(PathBuf::from)
    }

    /// Value of `--config` in the command line of the unit.
    pub fn config_path(&self) -> Option<PathBuf> {
        self.option("--config")
    }

    /// Whether the unit runs the node of this source.
    pub fn runs(&self, source: &ConfigSource) -> bool {
        self.config_path().is_some_and(|path| names_only(source, &path))
    }

    /// Environment in which systemd starts the unit: the working folder and the variables that the unit sets itself,
    /// and the files whose variables override them. Source: systemd.exec(5).
    pub fn environment(&self) -> (Env, EnvFiles) {
        let user = User::from_name(self.value("User").unwrap_or("root")).ok().flatten();
        let home = user.map(|user| user.dir.display().to_string());
        // A folder or file that may be missing is marked with `-`.
        let working_dir = match self.value("WorkingDirectory").map_or("/", |dir| dir.trim_start_matches('-')) {
            "~" => home.clone().unwrap_or_else(|| "/".to_owned()),
            dir => self.expand(dir),
        };
        let words = self.values("Environment");
        let home = home.as_deref().map(|home| ("HOME", home));
        let mut variables: BTreeMap<&str, &str> = home.into_iter().collect();
        variables.extend(words.iter().filter_map(|word| word.split_once('=')));
        let unset = self.values("UnsetEnvironment");
        variables.retain(|name, value| !is_unset(&unset, name, value));
        let patterns = self.list("EnvironmentFile").into_iter().map(|path| self.expand(path.trim_start_matches('-')));
        let files = EnvFiles::unapplied(patterns.flat_map(matching_files).collect(), &unset);
        (Env::from_pairs(variables).with_working_dir(working_dir), files)
    }

    /// The configuration as this unit reads it.
    ///
    /// # Errors
    /// It is invalid, or this user cannot read it or its variables.
    pub fn load(&self) -> Result<Loaded, ConfigError> {
        let (env, env_files) = self.environment();
        let file = self.config_path().unwrap_or_else(|| CONFIG_PATH.into());
        let paths =
            ConfigSource::new(Some(&file), self.option("--data").as_deref(), self.option("--runtime").as_deref());
        let loaded = ConfigSource { env_files, ..paths }.load(&env, &[])?;
        for problem in &loaded.env_file_problems {
            if let EnvFileProblem::Unreadable { path, error, .. } = problem {
                return Err(file_error(path, &format!("the file cannot be read: {error}")));
            }
        }
        Ok(loaded)
    }
}

/// The files that match a pattern. Without any, the pattern itself, because such a file may appear later.
fn matching_files(pattern: String) -> Vec<PathBuf> {
    let options = glob::MatchOptions { require_literal_leading_dot: true, ..glob::MatchOptions::new() };
    let files: Vec<PathBuf> = glob::glob_with(&pattern, options).into_iter().flatten().flatten().collect();
    if files.is_empty() { vec![pattern.into()] } else { files }
}

/// Whether the source is this configuration file, without options for folders.
fn names_only(source: &ConfigSource, file: &Path) -> bool {
    source.data.is_none() && source.runtime.is_none() && source.file.as_deref().map(canonical) == Some(canonical(file))
}

fn canonical(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf())
}

pub(crate) fn supervisor_unit() -> Option<Unit> {
    Unit::find(&UNIT_DIRS.map(Path::new), SUPERVISOR_UNIT)
}

/// The installed unit with this name, or else the settings that all units of the package have.
pub fn unit(name: &str) -> Unit {
    Unit::find(&UNIT_DIRS.map(Path::new), name).unwrap_or_else(Unit::packaged)
}

/// Files of variables that systemd has read for this supervisor. Empty if the installed unit has not started it.
pub fn env_files_of_this_process(source: &ConfigSource, env: &Env) -> EnvFiles {
    if env.get("NOTIFY_SOCKET").is_none() {
        return EnvFiles::default();
    }
    let unit = unit(SUPERVISOR_UNIT);
    if unit.runs(source) || is_in_supervisor_unit(std::process::id()) {
        unit.environment().1.into_applied()
    } else {
        EnvFiles::default()
    }
}

/// Whether this process belongs to `wukongim.service`.
pub(crate) fn is_in_supervisor_unit(pid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/cgroup"))
        .is_ok_and(|cgroups| cgroups.split(['/', '\n']).any(|name| name == SUPERVISOR_UNIT))
}

/// Whether systemd runs this machine and has the unit of the supervisor.
pub fn is_installed() -> bool {
    Path::new(SYSTEMD_BOOTED_PATH).exists() && UNIT_DIRS.iter().any(|dir| Path::new(dir).join(SUPERVISOR_UNIT).exists())
}

/// Whether this process runs in the container of a node.
pub fn is_container(env: &Env) -> bool {
    env.get("WK_CONTAINER").is_some_and(|value| !value.is_empty())
}

/// Drop-in of the target that `wksupervisor generator` creates from the configuration.
pub const GENERATED_DROP_IN: &str = "/run/systemd/generator/wukongim.target.d/50-configuration.conf";

/// Whether the units are based on an older configuration than the one on disk. `systemctl daemon-reload` updates them.
/// systemd itself notices this only while the target is loaded. False if this user cannot read the configuration.
pub fn are_units_stale() -> bool {
    let (_, env_files) = unit(CLUSTER_UNIT).environment();
    let sources: Vec<&Path> = env_files.paths().chain([Path::new(CONFIG_PATH)]).collect();
    is_older_than(Path::new(GENERATED_DROP_IN), &sources)
}

fn is_older_than(generated: &Path, sources: &[&Path]) -> bool {
    modified_at(generated)
        .is_some_and(|generated| sources.iter().filter_map(|path| modified_at(path)).any(|changed| changed > generated))
}

fn modified_at(path: &Path) -> Option<std::time::SystemTime> {
    fs::metadata(path).and_then(|m| m.modified()).ok()
}

/// Whether the node last ran as separate units, since the machine was booted.
pub fn last_ran_as_units() -> bool {
    Path::new(RUNTIME_BASE).join(UNITS_MARKER_FILE).exists()
}

/// Records that the node runs under a supervisor from now on. `base`: folder that contains its runtime folder.
pub fn clear_units_marker(base: &Path) {
    match fs::remove_file(base.join(UNITS_MARKER_FILE)) {
        Err(err) if err.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(%err, "marker file of the systemd units not removed")
        }
        _ => {}
    }
}

/// The configuration as the unit that opens the data reads it.
///
/// # Errors
/// It is invalid, or this user cannot read it or its variables.
pub fn load_config() -> Result<wk_config::Config, ConfigError> {
    load().map(|loaded| loaded.values.config)
}

pub(crate) fn load() -> Result<Loaded, ConfigError> {
    let name = match UnitStates::query().effective_mode() {
        SystemdMode::Supervised => SUPERVISOR_UNIT,
        SystemdMode::UnitPerDaemon => CLUSTER_UNIT,
    };
    unit(name).load()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(path: PathBuf, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    #[test]
    fn drop_ins_apply_in_name_order_and_etc_wins() {
        let dir = tempfile::tempdir().unwrap();
        let etc_dir = dir.path().join("etc");
        let usr_dir = dir.path().join("usr");
        write(
            usr_dir.join("x.service"),
            "# LimitNOFILE=1\n[Service]\nUser=im\nLimitNOFILE=10\nDelegate=cpu memory\nReadWritePaths=/a\n\
             ExecStart=/bin/x run \\\n  --config /etc/x.yaml\n",
        );
        write(usr_dir.join("x.service.d/10.conf"), "[Service]\nLimitNOFILE=20\nReadWritePaths=/b /c\n");
        write(usr_dir.join("x.service.d/20.conf"), "[Service]\nLimitNOFILE=30\n");
        write(etc_dir.join("x.service.d/20.conf"), "[Service]\nDelegate=\n");
        write(etc_dir.join("x.service.d/30.conf.off"), "[Service]\nUser=root\n");
        let unit = Unit::find(&[&etc_dir, &usr_dir], "x.service").unwrap();
        assert_eq!(
            (unit.value("User"), unit.value("LimitNOFILE"), unit.value("Delegate")),
            (Some("im"), Some("20"), None)
        );
        assert_eq!(unit.values("ReadWritePaths"), ["/a", "/b", "/c"]);
        assert_eq!(unit.config_path(), Some("/etc/x.yaml".into()));
        assert_eq!(unit.path, usr_dir.join("x.service"));
        assert_eq!(Unit::find(&[&etc_dir], "x.service"), None, "drop-ins without a unit file are ignored");
    }

    #[test]
    fn configuration_has_the_variables_of_all_drop_ins() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let root = dir.display();
        write(dir.join("a b.yaml"), "rootDir: /file\n");
        write(
            dir.join("wk-x.service"),
            &format!("[Service]\nExecStart=/x --config '{root}/a b.yaml'\nEnvironmentFile=-{root}/missing\n"),
        );
        write(dir.join("wk-x.service.d/10.conf"), "[Service]\nEnvironment=WK_ROOTDIR=/early WK_DATADIR=/early\n");
        write(dir.join("service.d/20.conf"), "[Service]\nEnvironment=WK_MODE='release' \"WK_ROOTDIR=%S/my chat\"\n");
        write(
            dir.join("wk-.service.d/30.conf"),
            &format!("[Service]\nEnvironmentFile={root}/more files/*.env\nUnsetEnvironment=WK_CONNIDLETIME\n"),
        );
        write(dir.join("more files/1.env"), "WK_DATADIR=/late\nWK_CONNIDLETIME=77s\n");
        let config = Unit::find(&[dir], "wk-x.service").unwrap().load().unwrap().values.config;
        assert_eq!(config.root_path(), Path::new("/var/lib/my chat"));
        assert_eq!(config.data_path(), Path::new("/late"));
        assert_eq!(config.to_map()["mode"], "release");
        assert_eq!(config.conn_idle_time, wk_config::Config::default().conn_idle_time);
    }

    #[test]
    fn file_older_than_its_sources_is_stale() {
        let dir = tempfile::tempdir().unwrap();
        let [generated, config, missing] = ["made", "config", "none"].map(|name| dir.path().join(name));
        let set_mtime = |path: &Path, seconds: u64| {
            let file = fs::File::create(path).unwrap();
            file.set_modified(std::time::UNIX_EPOCH + std::time::Duration::from_secs(seconds)).unwrap();
        };
        set_mtime(&config, 10);
        assert!(!is_older_than(&generated, &[&config]), "the generator has never run");
        set_mtime(&generated, 11);
        assert!(!is_older_than(&generated, &[&config, &missing]));
        set_mtime(&generated, 9);
        assert!(is_older_than(&generated, &[&missing, &config]));
    }
}
