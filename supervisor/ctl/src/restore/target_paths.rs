//! Determines the target folders of a restore, and checks that they are empty.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use wk_backup::RESTORE_TEMP_DIR;
use wk_config::{Env, LoadedConfig, ProtectionSettings, runtime_bases};
use wk_types::Exit;

use crate::backup::partial_file::io_failure;
use crate::config_file::{CONTAINER_FILE, ConfigFile, Place};
use crate::config_loading::{ConfigSource, absolute};
use crate::failure::Failure;
use crate::installation::{self, SUPERVISOR_UNIT};
use crate::systemd_mode::UnitStates;

/// File in `rootDir` for the settings of the backup, if the node has its own configuration.
const RESTORED_SETTINGS_FILE: &str = "wukongim.restored.yaml";
/// Folder that every new file system contains.
const LOST_AND_FOUND: &str = "lost+found";
/// Subfolders that may exist without `cluster`, because a restore moves them into place first, or a failed start left
/// them. Without `cluster`, they do not count as the data of a node.
const LEFTOVER_SUBDIRS: [&str; 3] = ["api", "plugin-host", "supervisor"];

/// Folders of the node that receives the data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TargetPaths {
    pub(super) data: PathBuf,
    /// Folder of the raft log, if it is not in the data folder.
    pub(super) raft: Option<PathBuf>,
    pub(super) plugins: PathBuf,
    pub(super) plugin_data: PathBuf,
    pub(super) root: PathBuf,
    /// Folders in or below which the node may have its sockets.
    pub(super) runtime_bases: Vec<PathBuf>,
    /// Possible runtime folders of a node with this id.
    pub(super) node_runtime_dirs: Vec<PathBuf>,
    /// File for the settings of the backup.
    pub(super) settings_file: PathBuf,
    /// Command that starts this node.
    pub(super) start_command: String,
    /// Whether the node has no configuration of its own, so that it starts with the settings of the backup.
    pub(super) has_no_config: bool,
    /// Protections that the node already has, from its configuration or from variables.
    pub(super) protection_settings: ProtectionSettings,
    /// `cluster.slotGroupCount`.
    pub(super) shard_count: u64,
    /// Whether the configuration names other nodes, or lets them join.
    pub(super) is_multi_node: bool,
}

impl TargetPaths {
    /// Reads the folders from the configuration that a start with these options would have.
    pub(super) fn resolve(config_file: Option<&Path>, data: Option<&Path>, env: &Env) -> Result<Self, Failure> {
        let options = ConfigSource::new(config_file, data, None);
        let found = ConfigFile::find(&options, env)?;
        let place = found.as_ref().map(|file| file.place);
        let source = ConfigSource { file: found.map(|file| file.path), ..options.clone() };
        if place == Some(Place::Package) || installation::unit(SUPERVISOR_UNIT).runs(&source) {
            let start_command = format!("systemctl start {}", UnitStates::query().effective_mode().unit_name());
            return Ok(Self::from_config(&installation::load()?.values, env, start_command));
        }
        let mut start_command = "wksupervisor run".to_owned();
        if let Some(data) = data {
            start_command += &format!(" --data {}", absolute(data));
        }
        if let Some(file) = &source.file {
            start_command += &format!(" --config {}", file.display());
        }
        let mut paths = Self::from_config(&source.load(env, &[])?.values, env, start_command);
        paths.has_no_config = source.file.is_none();
        if let Ok(ConfigFile { path, place: Place::Container }) = ConfigFile::locate(&options, env, None) {
            paths.start_command = "docker compose up -d, or as you start this container".to_owned();
            if paths.has_no_config {
                paths.settings_file = path;
            }
        }
        Ok(paths)
    }

    fn from_config(loaded: &LoadedConfig, env: &Env, start_command: String) -> Self {
        let config = &loaded.config;
        // Resolve symbolic links, so that a link to another disk is not replaced.
        let canonical = |path: PathBuf| fs::canonicalize(&path).unwrap_or(path);
        let data = config.data_path();
        let raft = config.raft_path();
        let bases = runtime_bases(config, env, rustix::process::geteuid().as_raw());
        Self {
            raft: if raft == data.join("raft") { None } else { Some(canonical(raft)) },
            data: canonical(data),
            plugins: config.plugins_path(),
            plugin_data: config.plugin_data_path(),
            root: config.root_path(),
            node_runtime_dirs: bases.iter().map(|base| base.join(config.cluster.node_id.to_string())).collect(),
            runtime_bases: bases,
            settings_file: config.root_path().join(RESTORED_SETTINGS_FILE),
            start_command,
            has_no_config: false,
            protection_settings: loaded.protection_settings(),
            shard_count: config.cluster.slot_group_count.into(),
            is_multi_node: config.cluster.is_multi_node(),
        }
    }

    /// Command that starts this node. `settings_file`: file with the settings of the backup.
    pub(super) fn start_command(&self, settings_file: Option<&Path>) -> String {
        // In a container the node reads this file by default.
        let config_arg = settings_file.filter(|file| self.has_no_config && !file.ends_with(CONTAINER_FILE));
        config_arg.map_or_else(
            || self.start_command.clone(),
            |file| format!("{} --config {}", self.start_command, file.display()),
        )
    }

    /// Configuration keys that name the folders of this node.
    pub(super) fn config_overrides(&self) -> Vec<(&'static str, &Path)> {
        let default = self.root.join("plugins");
        let non_default = [
            ("plugin.dir", &self.plugins, default),
            ("plugin.sandboxDir", &self.plugin_data, self.plugins.join("plugindata")),
        ];
        let non_default = non_default
            .into_iter()
            .filter(|(_, dir, default)| *dir != default)
            .map(|(key, dir, _)| (key, dir.as_path()));
        let raft_dir = self.raft.as_deref().map(|raft| ("storage.raftDir", raft));
        [("rootDir", self.root.as_path()), ("dataDir", &self.data)]
            .into_iter()
            .chain(raft_dir)
            .chain(non_default)
            .collect()
    }

    /// Refuses folders that are not empty. Removes the leftovers of a killed restore.
    pub(super) fn ensure_empty(&self) -> Result<(), Failure> {
        let entries = list_names(&self.data)?;
        let is_leftover = |name: &String| {
            LEFTOVER_SUBDIRS.contains(&name.as_str())
                || name == RESTORE_TEMP_DIR
                || has_only_lock(&self.data.join(name))
        };
        if entries.iter().any(|name| name == RESTORE_TEMP_DIR) && entries.iter().all(is_leftover) {
            for name in &entries {
                fs::remove_dir_all(self.data.join(name)).map_err(|err| io_failure(&self.data, &err))?;
            }
        }
        [Some(&self.data), self.raft.as_ref()].into_iter().flatten().try_for_each(|dir| ensure_dir_empty(dir))
    }
}

fn has_only_lock(dir: &Path) -> bool {
    list_names(dir).is_ok_and(|names| names.iter().all(|name| name == "lock"))
}

/// Names in a folder. Empty if the folder does not exist.
fn list_names(dir: &Path) -> Result<Vec<String>, Failure> {
    match fs::read_dir(dir) {
        Err(err) if err.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(err) => Err(io_failure(dir, &err)),
        Ok(entries) => {
            let names = entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
            Ok(names.filter(|name| name != LOST_AND_FOUND).collect())
        }
    }
}

/// Whether the folder is empty, except for the leftovers of a killed restore.
pub(super) fn is_empty_dir(dir: &Path) -> Result<bool, Failure> {
    Ok(list_names(dir)?.iter().all(|name| name == RESTORE_TEMP_DIR))
}

/// Returns the first of `path`, `path-2`, `path-3` and so on that does not exist.
pub(super) fn unused_path(path: &Path) -> PathBuf {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    let extension = path.extension().map(|extension| extension.to_string_lossy());
    let numbered = |n: u32| {
        path.with_file_name(
            extension.as_ref().map_or_else(|| format!("{stem}-{n}"), |extension| format!("{stem}-{n}.{extension}")),
        )
    };
    let mut candidates = std::iter::once(path.to_owned()).chain((2..).map(numbered));
    candidates.find(|path| fs::symlink_metadata(path).is_err()).unwrap_or_default()
}

fn ensure_dir_empty(dir: &Path) -> Result<(), Failure> {
    if is_empty_dir(dir)? {
        return Ok(());
    }
    let display_path = dir.display();
    let advice = if dir.parent().is_some_and(|parent| device_of(parent) != device_of(dir)) {
        "it is a mount point: move its contents away, or mount an empty disk".to_owned()
    } else {
        format!("mv {display_path} {}", unused_path(&dir.with_extension("old")).display())
    };
    Err(Failure::new(
        Exit::Usage,
        format!(
            "{display_path} is not empty, and a restore replaces nothing. This moves away what is there:\n  {advice}"
        ),
    ))
}

fn device_of(path: &Path) -> Option<u64> {
    fs::metadata(path).map(|metadata| metadata.dev()).ok()
}
