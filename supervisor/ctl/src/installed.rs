//! Reads what systemd knows about this node: its units with their drop-ins, the file of variables, and the configuration. Changes nothing.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use wk_config::{ConfigError, Env, Inputs};

/// Configuration file of the packaged units.
pub const CONFIG: &str = "/etc/wukongim/wukongim.yaml";
/// File of variables for the packaged units (`EnvironmentFile=`).
pub const VARIABLES: &str = "/etc/default/wukongim";
/// The unit that runs the supervisor.
pub const SUPERVISOR: &str = "wukongim.service";
/// Target that runs each daemon as a unit of its own.
pub const TARGET: &str = "wukongim.target";
/// Folders with units, in order of priority. Source: systemd.unit(5).
pub const FOLDERS: [&str; 6] = [
    "/etc/systemd/system",
    "/run/systemd/system",
    "/run/systemd/generator",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];
/// Exists if systemd is PID 1. Source: sd_booted(3).
pub const BOOTED: &str = "/run/systemd/system";

/// Marker file beside the node's runtime folder. It means that the daemons run as separate systemd units. The units create it
/// (`systemd/wk-quiesce.service`), and a supervisor removes it, so it shows how the node ran last.
pub const NATIVE_MARK: &str = "units";
/// Base of the runtime folder for the packaged units.
pub const RUNTIME_BASE: &str = "/run/wukongim";
/// File in the runtime folder in which a supervisor saves the configuration that it uses.
pub const SAVED_CONFIG: &str = "config";

/// A unit file and its drop-ins.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Unit {
    /// Path of the unit file.
    pub path: PathBuf,
    /// Assignments, in the order in which they take effect.
    keys: Vec<Assignment>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Assignment {
    file: PathBuf,
    section: String,
    key: String,
    value: String,
}

impl Unit {
    /// Finds a unit in the first folder that has it. Drop-ins come after it: first those for all units of its type, then its own, each
    /// group sorted by name. If two have the same name, the one in the folder with the higher priority is used.
    #[must_use]
    pub fn find(folders: &[&Path], name: &str) -> Option<Self> {
        let path = folders.iter().map(|dir| dir.join(name)).find(|path| path.exists())?;
        let kind = name.rsplit('.').next().unwrap_or_default();
        let drop_ins = [format!("{kind}.d"), format!("{name}.d")].into_iter().flat_map(|folder| {
            let mut named = BTreeMap::new();
            for dir in folders.iter().rev() {
                let list = fs::read_dir(dir.join(&folder)).into_iter().flatten().flatten();
                named.extend(list.filter(|f| f.path().extension().is_some_and(|e| e == "conf")).map(|f| (f.file_name(), f.path())));
            }
            named.into_values()
        });
        let files = std::iter::once(path.clone()).chain(drop_ins);
        let keys = files.flat_map(|file| assignments(&fs::read_to_string(&file).unwrap_or_default(), &file)).collect();
        Some(Self { path, keys })
    }

    /// Assignments of these keys with their files, in the order in which they take effect.
    pub fn set<'a>(&'a self, section: &'a str, keys: &'a [&str]) -> impl Iterator<Item = (&'a Path, &'a str)> {
        let of = self.keys.iter().filter(move |k| k.section == section && keys.contains(&k.key.as_str()));
        of.map(|k| (k.file.as_path(), k.value.as_str()))
    }

    /// Effective value of a key in the section `Service`. `None`: not set, or set to nothing.
    pub fn last(&self, key: &str) -> Option<&str> {
        let of = self.keys.iter().rev().find(|k| k.section == "Service" && k.key == key);
        of.map(|k| k.value.as_str()).filter(|value| !value.is_empty())
    }

    /// Words of a list in the section `Service`. Assignments add to the list, and an empty one clears it.
    pub fn list(&self, key: &str) -> Vec<&str> {
        let mut words = Vec::new();
        for assigned in self.keys.iter().filter(|k| k.section == "Service" && k.key == key) {
            if assigned.value.is_empty() {
                words.clear();
            }
            words.extend(assigned.value.split_whitespace());
        }
        words
    }

    /// Value of `--config` in the command line of the unit.
    pub fn config(&self) -> Option<PathBuf> {
        let words = self.list("ExecStart");
        let at = words.iter().position(|w| *w == "--config")?;
        words.get(at + 1).map(PathBuf::from)
    }

    /// Environment variables of the unit: those in readable files, and those in the unit itself.
    pub fn variables(&self) -> Vec<(String, String)> {
        let file = |path: &&str| fs::read_to_string(path.trim_start_matches('-')).ok();
        let own = self.list("Environment").into_iter().filter_map(|pair| pair.trim_matches('"').split_once('='));
        let own: Vec<(String, String)> = own.map(|(k, v)| (k.to_owned(), v.to_owned())).collect();
        // A variable in a file overrides one in the unit. Source: systemd.exec(5).
        own.into_iter().chain(self.list("EnvironmentFile").iter().filter_map(file).flat_map(|text| variables(&text))).collect()
    }
}

/// Whether systemd runs this machine and has the unit of the supervisor.
pub fn is_installed() -> bool {
    Path::new(BOOTED).exists() && FOLDERS.iter().any(|dir| Path::new(dir).join(SUPERVISOR).exists())
}

/// Drop-in of the target that `wksupervisor generator` creates from the configuration.
pub const MADE: &str = "/run/systemd/generator/wukongim.target.d/50-configuration.conf";

/// Whether the units are based on an older configuration than the one on disk. `systemctl daemon-reload` updates them. systemd itself
/// notices this only while the target is loaded. False if this user cannot read the configuration.
pub fn is_behind() -> bool {
    older(Path::new(MADE), &[Path::new(CONFIG), Path::new(VARIABLES)])
}

fn older(made: &Path, than: &[&Path]) -> bool {
    let time = |path: &Path| fs::metadata(path).and_then(|m| m.modified()).ok();
    time(made).is_some_and(|made| than.iter().filter_map(|path| time(path)).any(|changed| changed > made))
}

/// Whether the node last ran as separate units, since the machine was booted.
pub fn was_native() -> bool {
    Path::new(RUNTIME_BASE).join(NATIVE_MARK).exists()
}

/// Records that the node runs under a supervisor from now on. `base`: folder that contains its runtime folder.
pub fn supervised(base: &Path) {
    match fs::remove_file(base.join(NATIVE_MARK)) {
        Err(err) if err.kind() != io::ErrorKind::NotFound => tracing::warn!(%err, "mark of the native set not removed"),
        _ => {}
    }
}

/// The configuration as the packaged units read it.
///
/// # Errors
/// It is invalid, or this user cannot read it.
pub fn config() -> Result<wk_config::Config, ConfigError> {
    let vars = fs::read_to_string(VARIABLES).map(|text| variables(&text)).unwrap_or_default();
    let inputs = Inputs { env: Env::from_pairs(vars).in_folder("/"), ..Inputs::default() };
    wk_config::load_file(Some(Path::new(CONFIG)), false, &inputs).map(|loaded| loaded.config)
}

/// Parses lines `Key=value` with their sections. A line that ends in `\` continues in the next one.
fn assignments(text: &str, file: &Path) -> Vec<Assignment> {
    let mut section = String::new();
    let mut found = Vec::new();
    for line in text.replace("\\\n", " ").lines().map(str::trim).filter(|l| !l.starts_with(['#', ';'])) {
        if let Some(name) = line.strip_prefix('[') {
            section = name.trim_end_matches(']').to_owned();
        } else if let Some((key, value)) = line.split_once('=') {
            let (key, value) = (key.trim().to_owned(), value.trim().to_owned());
            found.push(Assignment { file: file.to_path_buf(), section: section.clone(), key, value });
        }
    }
    found
}

/// Parses lines `NAME=value` of a file of variables, and removes quotes. Source: systemd.exec(5), `EnvironmentFile=`.
fn variables(text: &str) -> Vec<(String, String)> {
    let bare = |value: &str| {
        let quoted = ['"', '\''].into_iter().find_map(|q| value.strip_prefix(q)?.strip_suffix(q));
        quoted.unwrap_or(value).to_owned()
    };
    assignments(text, Path::new("")).into_iter().map(|a| (a.key, bare(&a.value))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(path: PathBuf, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    #[test]
    fn drop_ins_hold_in_the_order_of_their_names_and_the_administrator_is_the_strongest() {
        let dir = tempfile::tempdir().unwrap();
        let (admin, shipped) = (dir.path().join("etc"), dir.path().join("usr"));
        write(
            shipped.join("x.service"),
            "# LimitNOFILE=1\n[Service]\nUser=im\nLimitNOFILE=10\nDelegate=cpu memory\nReadWritePaths=/a\nExecStart=/bin/x run \\\n  --config /etc/x.yaml\n",
        );
        write(shipped.join("x.service.d/10.conf"), "[Service]\nLimitNOFILE=20\nReadWritePaths=/b /c\n");
        write(shipped.join("x.service.d/20.conf"), "[Service]\nLimitNOFILE=30\n");
        write(admin.join("x.service.d/20.conf"), "[Service]\nDelegate=\n");
        write(admin.join("x.service.d/30.conf.off"), "[Service]\nUser=root\n");
        let unit = Unit::find(&[&admin, &shipped], "x.service").unwrap();
        assert_eq!((unit.last("User"), unit.last("LimitNOFILE"), unit.last("Delegate")), (Some("im"), Some("20"), None));
        assert_eq!(unit.list("ReadWritePaths"), ["/a", "/b", "/c"]);
        assert_eq!(unit.config(), Some("/etc/x.yaml".into()));
        assert_eq!(unit.path, shipped.join("x.service"));
        assert_eq!(Unit::find(&[&admin], "x.service"), None, "drop-ins alone are no unit");
    }

    #[test]
    fn what_was_made_before_a_change_is_behind() {
        let dir = tempfile::tempdir().unwrap();
        let [made, config, none] = ["made", "config", "none"].map(|name| dir.path().join(name));
        let at = |path: &Path, seconds: u64| {
            let file = fs::File::create(path).unwrap();
            file.set_modified(std::time::UNIX_EPOCH + std::time::Duration::from_secs(seconds)).unwrap();
        };
        at(&config, 10);
        assert!(!older(&made, &[&config]), "the generator has never run");
        at(&made, 11);
        assert!(!older(&made, &[&config, &none]));
        at(&made, 9);
        assert!(older(&made, &[&none, &config]));
    }

    #[test]
    fn variables_lose_their_quotes() {
        let text = "# a comment\nWK_WORKERS_CHANNEL=2\n; another\nWK_MODE=\"release\"\nTZ='UTC'\nnothing\n";
        let pairs = variables(text);
        let pairs: Vec<(&str, &str)> = pairs.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        assert_eq!(pairs, [("WK_WORKERS_CHANNEL", "2"), ("WK_MODE", "release"), ("TZ", "UTC")]);
    }
}
