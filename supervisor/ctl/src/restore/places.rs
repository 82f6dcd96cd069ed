//! Determines the target folders of a restore, and checks that they are empty.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use wk_backup::ASIDE;
use wk_config::{Config, Env, Inputs, runtime_bases};
use wk_types::Exit;

use crate::backup::part::wrong;
use crate::failure::Failure;
use crate::installed::{self, CONFIG};
use crate::sets::Sets;

/// File in `rootDir` for the settings of the backup, if the node has its own configuration.
const SETTINGS: &str = "wukongim.restored.yaml";
/// Configuration file of a container, in the home folder.
const OF_CONTAINER: &str = "wukongim/wk.yaml";
/// Folder that every new file system contains.
const OF_THE_DISK: &str = "lost+found";
/// Subfolders that may exist without `cluster`, because a restore moves them into place first, or a failed start left them. Without
/// `cluster`, they do not count as the data of a node.
const EARLY: [&str; 3] = ["api", "plugin-host", "supervisor"];

/// Folders of the node that receives the data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Places {
    pub(super) data: PathBuf,
    /// Folder of the raft log, if it is not in the data folder.
    pub(super) raft: Option<PathBuf>,
    pub(super) plugins: PathBuf,
    pub(super) plugin_data: PathBuf,
    pub(super) root: PathBuf,
    /// Folders in or below which the node may have its sockets.
    pub(super) runtime: Vec<PathBuf>,
    /// Possible runtime folders of a node with this id.
    pub(super) own_runtime: Vec<PathBuf>,
    /// File for the settings of the backup.
    pub(super) settings: PathBuf,
    /// Command that starts this node.
    pub(super) start: String,
    /// Whether the node has no configuration of its own, so that it starts with the settings of the backup.
    pub(super) is_bare: bool,
    /// Security settings that the node already has, from its configuration or from variables.
    pub(super) protections: Vec<String>,
}

impl Places {
    /// Reads the folders from the configuration in `file`. Without `file`, uses the defaults if `data` is given, and otherwise the
    /// configuration of the installed package.
    pub(super) fn of(file: Option<&Path>, data: Option<&Path>, env: &Env) -> Result<Self, Failure> {
        let refused = |err: wk_config::ConfigError| Failure::new(Exit::BadConfig, err.to_string());
        let is_container = env.get("WK_CONTAINER").is_some_and(|value| !value.is_empty()) && file.is_none() && data.is_none();
        if is_container {
            return Self::of_container(env);
        }
        // If this user cannot check whether the file exists, assume that it does.
        let is_installed =
            file.map_or_else(|| data.is_none() && Path::new(CONFIG).try_exists().unwrap_or(true), |file| file == Path::new(CONFIG));
        if is_installed {
            let start = format!("systemctl start {}", Sets::query().in_use().name());
            return Ok(Self::with(&installed::config().map_err(refused)?, env, start));
        }
        let absolute = |path: &Path| std::path::absolute(path).map(|path| path.display().to_string());
        let mut flags = Vec::new();
        let mut start = "wksupervisor run".to_owned();
        if let Some(data) = data {
            let data = absolute(data)?;
            start += &format!(" --data {data}");
            flags = vec![("rootDir", data.clone(), "--data"), ("dataDir", data, "--data")];
        }
        if let Some(file) = file {
            start += &format!(" --config {}", absolute(file)?);
        }
        let inputs = Inputs { env: env.clone(), flags: &flags, ..Inputs::default() };
        let places = Self::with(&wk_config::load_file(file, false, &inputs).map_err(refused)?.config, env, start);
        Ok(Self { is_bare: file.is_none(), ..places })
    }

    /// Folders of a node in a container, which reads one fixed configuration file, if it exists.
    fn of_container(env: &Env) -> Result<Self, Failure> {
        let file = Path::new(env.get("HOME").unwrap_or("/root")).join(OF_CONTAINER);
        let loaded = wk_config::load_file(Some(&file), true, &Inputs { env: env.clone(), ..Inputs::default() });
        let config = loaded.map_err(|err| Failure::new(Exit::BadConfig, err.to_string()))?.config;
        let places = Self::with(&config, env, "docker compose up -d, or as you start this container".to_owned());
        Ok(if file.exists() { places } else { Self { settings: file, is_bare: true, ..places } })
    }

    fn with(config: &Config, env: &Env, start: String) -> Self {
        // Resolve symbolic links, so that a link to another disk is not replaced.
        let real = |path: PathBuf| fs::canonicalize(&path).unwrap_or(path);
        let (data, raft) = (config.data_path(), config.raft_path());
        let runtime = runtime_bases(config, env, rustix::process::geteuid().as_raw());
        Self {
            raft: (raft != data.join("raft")).then(|| real(raft)),
            data: real(data),
            plugins: config.plugins_path(),
            plugin_data: config.plugin_data_path(),
            root: config.root_path(),
            own_runtime: runtime.iter().map(|base| base.join(config.cluster.node_id.to_string())).collect(),
            runtime,
            settings: config.root_path().join(SETTINGS),
            start,
            is_bare: false,
            protections: config.protections(),
        }
    }

    /// Command that starts this node. `settings`: file with the settings of the backup.
    pub(super) fn start(&self, settings: Option<&Path>) -> String {
        // In a container the node reads this file by default.
        let named = settings.filter(|file| self.is_bare && !file.ends_with(OF_CONTAINER));
        named.map_or_else(|| self.start.clone(), |file| format!("{} --config {}", self.start, file.display()))
    }

    /// Configuration keys that name the folders of this node.
    pub(super) fn folders(&self) -> Vec<(&'static str, &Path)> {
        let usual = self.root.join("plugins");
        let moved = [("plugin.dir", &self.plugins, usual), ("plugin.sandboxDir", &self.plugin_data, self.plugins.join("plugindata"))];
        let moved = moved.into_iter().filter(|(_, folder, usual)| *folder != usual).map(|(key, folder, _)| (key, folder.as_path()));
        let log = self.raft.as_deref().map(|raft| ("storage.raftDir", raft));
        [("rootDir", self.root.as_path()), ("dataDir", &self.data)].into_iter().chain(log).chain(moved).collect()
    }

    /// Refuses folders that are not empty. Removes the leftovers of a killed restore.
    pub(super) fn look(&self) -> Result<(), Failure> {
        let left = names(&self.data)?;
        let is_locked_only = |name: &String| names(&self.data.join(name)).is_ok_and(|names| names.iter().all(|name| name == "lock"));
        let unfinished = |name: &String| EARLY.contains(&name.as_str()) || name == ASIDE || is_locked_only(name);
        if left.iter().any(|name| name == ASIDE) && left.iter().all(unfinished) {
            for name in &left {
                fs::remove_dir_all(self.data.join(name)).map_err(|err| wrong(&self.data, &err))?;
            }
        }
        [Some(&self.data), self.raft.as_ref()].into_iter().flatten().try_for_each(|folder| empty(folder))
    }
}

/// Names in a folder. Empty if the folder does not exist.
fn names(folder: &Path) -> Result<Vec<String>, Failure> {
    match fs::read_dir(folder) {
        Err(err) if err.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(err) => Err(wrong(folder, &err)),
        Ok(entries) => {
            let all = entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
            Ok(all.filter(|name| name != OF_THE_DISK).collect())
        }
    }
}

/// Whether the folder is empty, except for the leftovers of a killed restore.
pub(super) fn is_vacant(folder: &Path) -> Result<bool, Failure> {
    Ok(names(folder)?.iter().all(|name| name == ASIDE))
}

/// Returns the first of `path`, `path-2`, `path-3` and so on that does not exist.
pub(super) fn free(path: &Path) -> PathBuf {
    let (stem, kind) = (path.file_stem().unwrap_or_default().to_string_lossy(), path.extension().map(|kind| kind.to_string_lossy()));
    let numbered = |n: u32| path.with_file_name(kind.as_ref().map_or_else(|| format!("{stem}-{n}"), |kind| format!("{stem}-{n}.{kind}")));
    let mut all = std::iter::once(path.to_owned()).chain((2..).map(numbered));
    all.find(|path| fs::symlink_metadata(path).is_err()).unwrap_or_default()
}

fn empty(folder: &Path) -> Result<(), Failure> {
    if is_vacant(folder)? {
        return Ok(());
    }
    let device = |path: &Path| fs::metadata(path).map(|about| about.dev()).ok();
    let shown = folder.display();
    let next = if folder.parent().is_some_and(|above| device(above) != device(folder)) {
        "it is a disk of its own: move away what is in it, or mount an empty one".to_owned()
    } else {
        format!("mv {shown} {}", free(&folder.with_extension("old")).display())
    };
    Err(Failure::new(
        Exit::Usage,
        format!("{shown} is not empty, and a restore replaces nothing. This moves away what is there:\n  {next}"),
    ))
}
