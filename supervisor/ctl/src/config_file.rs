//! Chooses the configuration file of a node. `init` writes the file that the other commands find.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use wk_config::{ConfigError, Env};

use crate::config_loading::{ConfigSource, file_error};
use crate::discovery::user_name;
use crate::installation::{self, CONFIG_PATH, Unit, is_container};

/// Names the file, like `--config`.
const FILE_VAR: &str = "WK_CONFIG";
/// The file in the working folder.
const LOCAL_FILE: &str = "wukongim.yaml";
/// The file of a container, in the home folder.
pub(crate) const CONTAINER_FILE: &str = "wukongim/wk.yaml";
/// Places where WuKongIM 3 has its file. Relative ones are in the working folder.
const VERSION_3_FILES: [&str; 3] = ["wukongim.toml", "conf/wukongim.toml", "/etc/wukongim/wukongim.toml"];
const VERSION_3_REFUSAL: &str = "this is a file of WuKongIM 3, whose settings this server does not read. Run \
    `wksupervisor init`, and put your settings into the YAML file that it writes";
/// Longest chain of symbolic links. Source: path_resolution(7).
const LINKS_MAX: usize = 40;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigFile {
    /// Absolute.
    pub path: PathBuf,
    pub place: Place,
}

/// Why a file was chosen, in the order of precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// `--config`, or else `WK_CONFIG`.
    Named,
    Package,
    Container,
    WorkingDir,
}

impl ConfigFile {
    /// The file that these options mean, whether it exists or not. With `--data` or `--runtime` they mean another node
    /// than that of the package or container. `unit`: the installed unit of the supervisor.
    ///
    /// # Errors
    /// The named file is TOML, or the one in the working folder belongs to another user.
    pub fn locate(options: &ConfigSource, env: &Env, unit: Option<&Unit>) -> Result<Self, ConfigError> {
        let variable = env.get(FILE_VAR).filter(|path| !path.is_empty()).map(Path::new);
        let (path, place) = if let Some(path) = options.file.as_deref().or(variable) {
            if path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("toml")) {
                return Err(file_error(path, VERSION_3_REFUSAL));
            }
            (path.to_owned(), Place::Named)
        } else if !options.names_folders()
            && let Some(path) = unit.and_then(Unit::config_path)
        {
            (path, Place::Package)
        } else if !options.names_folders() && is_container(env) {
            (Path::new(env.get("HOME").unwrap_or("/root")).join(CONTAINER_FILE), Place::Container)
        } else {
            let path = working_dir(env).join(LOCAL_FILE);
            ensure_trusted(&path)?;
            (path, Place::WorkingDir)
        };
        Ok(Self { path: ConfigSource::new(Some(&path), None, None).file.unwrap_or(path), place })
    }

    /// The file that a node with these options reads. `None`: it has none.
    ///
    /// # Errors
    /// Those of [`Self::locate`], or there is only a file of WuKongIM 3.
    pub fn find(options: &ConfigSource, env: &Env) -> Result<Option<Self>, ConfigError> {
        let file = Self::locate(options, env, installation::supervisor_unit().as_ref())?;
        if matches!(file.place, Place::Named | Place::Package) || file.path.symlink_metadata().is_ok() {
            return Ok(Some(file));
        }
        // If this user cannot check whether a file of the machine exists, assume that it does.
        let may_exist = |path: &Path| !path.symlink_metadata().is_err_and(|err| err.kind() == io::ErrorKind::NotFound);
        if file.place == Place::Container && may_exist(&file.path) {
            return Ok(Some(file));
        }
        if file.place == Place::WorkingDir && !options.names_folders() && may_exist(Path::new(CONFIG_PATH)) {
            return Ok(Some(Self { path: CONFIG_PATH.into(), place: Place::Package }));
        }
        let dir = working_dir(env);
        match VERSION_3_FILES.iter().map(|name| dir.join(name)).find(|path| path.exists()) {
            Some(path) => Err(file_error(&path, VERSION_3_REFUSAL)),
            None => Ok(None),
        }
    }
}

impl ConfigSource {
    /// These options with the file that they mean.
    ///
    /// # Errors
    /// Those of [`ConfigFile::find`].
    pub fn with_found_file(&self, env: &Env) -> Result<Self, ConfigError> {
        Ok(Self { file: ConfigFile::find(self, env)?.map(|file| file.path), ..self.clone() })
    }

    /// These options with the file that they mean, for a start by the caller.
    ///
    /// # Errors
    /// Those of [`ConfigFile::find`], or the file is that of the package, which needs its unit's user and variables.
    pub fn for_start(&self, env: &Env) -> Result<Self, ConfigError> {
        match ConfigFile::find(self, env)? {
            Some(ConfigFile { path, place: Place::Package }) => {
                let text = "this machine has the node of the package, which `systemctl start wukongim` starts. Name \
                            another node with --config or --data";
                Err(file_error(&path, text))
            }
            found => Ok(Self { file: found.map(|file| file.path), ..self.clone() }),
        }
    }

    fn names_folders(&self) -> bool {
        self.data.is_some() || self.runtime.is_some()
    }
}

/// The working folder as the shell has spelled it, so that the file follows a link such as `current`.
fn working_dir(env: &Env) -> &Path {
    let dir = env.working_dir().unwrap_or(Path::new(""));
    let spelled = env.get("PWD").map(Path::new);
    spelled.filter(|path| path.is_absolute() && fs::canonicalize(path).is_ok_and(|real| real == dir)).unwrap_or(dir)
}

/// Refuses a file of another user than the caller and root, and a link of such a user on the way to it. Whoever writes
/// the file chooses the secrets of the node, and the programs that it runs.
fn ensure_trusted(file: &Path) -> Result<(), ConfigError> {
    let caller = rustix::process::geteuid().as_raw();
    let mut path = file.to_owned();
    for _ in 0..=LINKS_MAX {
        // Loading the file reports why it cannot be read.
        let Ok(metadata) = path.symlink_metadata() else { break };
        if ![0, caller].contains(&metadata.uid()) {
            let owner = user_name(metadata.uid());
            let text = format!("{} belongs to user {owner}; if you trust it, name it with --config", path.display());
            return Err(file_error(file, &text));
        }
        let Ok(target) = fs::read_link(&path) else { break };
        path.pop();
        path.push(target);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_precedes_package_container_and_working_folder() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("x.service"), "[Service]\nExecStart=/x run --config=/etc/x.yaml\n").unwrap();
        let unit = Unit::find(&[dir.path()], "x.service");
        let mut env = Env::from_pairs([("HOME", "/h"), ("WK_CONTAINER", "1"), (FILE_VAR, "/variable.yaml")])
            .with_working_dir("/none");
        let locate = |options: &ConfigSource, env: &Env, unit| ConfigFile::locate(options, env, unit).unwrap().path;
        let named = ConfigSource::new(Some(Path::new("/option.yaml")), None, None);
        let with_data = ConfigSource::new(None, Some(Path::new("/data")), None);
        let plain = ConfigSource::default();
        assert_eq!(locate(&named, &env, unit.as_ref()), Path::new("/option.yaml"));
        assert_eq!(locate(&plain, &env, unit.as_ref()), Path::new("/variable.yaml"));
        env.set(FILE_VAR, "");
        assert_eq!(locate(&plain, &env, unit.as_ref()), Path::new("/etc/x.yaml"));
        assert_eq!(locate(&plain, &env, None), Path::new("/h/wukongim/wk.yaml"));
        assert_eq!(locate(&with_data, &env, unit.as_ref()), Path::new("/none/wukongim.yaml"));
    }
}
