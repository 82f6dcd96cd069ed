//! Reads what systemd knows about this node: its units with their drop-ins, the file of variables, and the
//! configuration. Changes nothing.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use wk_config::{ConfigError, Env, Problem, Source};

use crate::config_loading::{ConfigSource, EnvFileProblem, EnvFiles, Loaded};

/// Configuration file of the packaged units.
pub const CONFIG_PATH: &str = "/etc/wukongim/wukongim.yaml";
/// File of variables for the packaged units (`EnvironmentFile=`).
pub const ENV_FILE_PATH: &str = "/etc/default/wukongim";
/// The unit that runs the supervisor.
pub const SUPERVISOR_UNIT: &str = "wukongim.service";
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

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Assignment {
    file: PathBuf,
    section: String,
    key: String,
    value: String,
}

impl Unit {
    /// Finds a unit in the first folder that has it. Drop-ins come after it: first those for all units of its type,
    /// then its own, each group sorted by name. If two have the same name, the one in the folder with the higher
    /// priority is used.
    #[must_use]
    pub fn find(dirs: &[&Path], name: &str) -> Option<Self> {
        let path = dirs.iter().map(|dir| dir.join(name)).find(|path| path.exists())?;
        let kind = name.rsplit('.').next().unwrap_or_default();
        let drop_ins = [format!("{kind}.d"), format!("{name}.d")].into_iter().flat_map(|subdir| {
            let mut by_name = BTreeMap::new();
            for dir in dirs.iter().rev() {
                let entries = fs::read_dir(dir.join(&subdir)).into_iter().flatten().flatten();
                by_name.extend(
                    entries
                        .filter(|f| f.path().extension().is_some_and(|e| e == "conf"))
                        .map(|f| (f.file_name(), f.path())),
                );
            }
            by_name.into_values()
        });
        let files = std::iter::once(path.clone()).chain(drop_ins);
        let assignments =
            files.flat_map(|file| parse_assignments(&fs::read_to_string(&file).unwrap_or_default(), &file)).collect();
        Some(Self { path, assignments })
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

    /// Words of a list in the section `Service`. Assignments add to the list, and an empty one clears it.
    pub fn values(&self, key: &str) -> Vec<&str> {
        let mut words = Vec::new();
        for assignment in self.assignments.iter().filter(|k| k.section == "Service" && k.key == key) {
            if assignment.value.is_empty() {
                words.clear();
            }
            words.extend(assignment.value.split_whitespace());
        }
        words
    }

    /// Value of `--config` in the command line of the unit.
    pub fn config_path(&self) -> Option<PathBuf> {
        let words = self.values("ExecStart");
        let index = words.iter().position(|w| *w == "--config")?;
        words.get(index + 1).map(PathBuf::from)
    }

    /// Whether the unit runs the node of this source.
    pub fn runs(&self, source: &ConfigSource) -> bool {
        self.config_path().is_some_and(|path| names_only(source, &path))
    }

    /// Variables that the unit sets itself. Those in its files override them. Source: systemd.exec(5).
    pub fn inline_variables(&self) -> Vec<(String, String)> {
        let pairs = self.values("Environment").into_iter().filter_map(|pair| pair.trim_matches('"').split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    pub fn env_files(&self) -> Vec<PathBuf> {
        self.values("EnvironmentFile").iter().map(|path| path.trim_start_matches('-').into()).collect()
    }
}

/// Whether the source is this configuration file, without options for folders.
fn names_only(source: &ConfigSource, file: &Path) -> bool {
    source.data.is_none() && source.runtime.is_none() && source.file.as_deref().map(canonical) == Some(canonical(file))
}

fn canonical(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf())
}

fn supervisor_unit() -> Option<Unit> {
    Unit::find(&UNIT_DIRS.map(Path::new), SUPERVISOR_UNIT)
}

/// Files of variables that systemd has read for this supervisor. Empty if the installed unit has not started it.
pub fn env_files_of_this_process(source: &ConfigSource, env: &Env) -> Vec<PathBuf> {
    if env.get("NOTIFY_SOCKET").is_none() {
        return Vec::new();
    }
    match supervisor_unit() {
        Some(unit) if unit.runs(source) || is_in_supervisor_unit(std::process::id()) => unit.env_files(),
        None if names_only(source, Path::new(CONFIG_PATH)) => vec![ENV_FILE_PATH.into()],
        _ => Vec::new(),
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
    is_older_than(Path::new(GENERATED_DROP_IN), &[Path::new(CONFIG_PATH), Path::new(ENV_FILE_PATH)])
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

/// The configuration as the packaged units read it.
///
/// # Errors
/// It is invalid, or this user cannot read it or its variables.
pub fn load_config() -> Result<wk_config::Config, ConfigError> {
    load().map(|loaded| loaded.values.config)
}

pub(crate) fn load() -> Result<Loaded, ConfigError> {
    let env_files = EnvFiles::unapplied(vec![ENV_FILE_PATH.into()]);
    let source = ConfigSource { file: Some(CONFIG_PATH.into()), env_files, ..ConfigSource::default() };
    let loaded = source.load(&Env::default().with_working_dir("/"), &[])?;
    for problem in &loaded.env_file_problems {
        if let EnvFileProblem::Unreadable { path, error, .. } = problem {
            let allowed = format!("the file cannot be read: {error}");
            let source = Source::File(path.display().to_string());
            let problem = Problem { component: "config", key: String::new(), value: String::new(), allowed, source };
            return Err(ConfigError { problems: vec![problem] });
        }
    }
    Ok(loaded)
}

/// Parses lines `Key=value` with their sections. A line that ends in `\` continues in the next one.
fn parse_assignments(text: &str, file: &Path) -> Vec<Assignment> {
    let mut section = String::new();
    let mut found = Vec::new();
    for line in text.replace("\\\n", " ").lines().map(str::trim).filter(|l| !l.starts_with(['#', ';'])) {
        if let Some(name) = line.strip_prefix('[') {
            section = name.trim_end_matches(']').to_owned();
        } else if let Some((key, value)) = line.split_once('=') {
            let key = key.trim().to_owned();
            let value = value.trim().to_owned();
            found.push(Assignment { file: file.to_path_buf(), section: section.clone(), key, value });
        }
    }
    found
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
