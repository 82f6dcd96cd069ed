//! How the node of this machine is installed: where its file is, who owns it, and which variables override it.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::unistd::Group;
use wk_config::{ConfigError, Env, Inputs, LoadedConfig};
use wk_ctl::config_file::ConfigFile;
use wk_ctl::config_loading::ConfigSource;
use wk_ctl::installation::{SUPERVISOR_UNIT, Unit, is_container};

use super::InitError;
use super::files::NewFile;
use super::template::{PACKAGE_FILE, SIGNATURE};

/// Mode of the package's file, which the node reads through its group. Source: `systemd/debian/postinst`.
const MODE_PACKAGE: u32 = 0o640;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The installed systemd unit runs the node.
    Package,
    Container,
    /// The user starts the node with `wkctl`.
    Standalone,
}

#[derive(Debug)]
pub(super) struct Installation {
    pub(super) kind: Kind,
    /// Absolute path of the configuration file.
    pub(super) file: PathBuf,
    /// Group with which the unit runs the node.
    group: Option<String>,
    /// Variables that the node will have.
    env: Env,
}

impl Installation {
    /// `file`: the value of `--config`.
    pub(super) fn find(file: Option<&Path>, env: &Env, unit_dirs: &[&Path]) -> Result<Self, ConfigError> {
        let unit = Unit::find(unit_dirs, SUPERVISOR_UNIT);
        let file = ConfigFile::locate(&ConfigSource::new(file, None, None), env, unit.as_ref())?.path;
        Ok(match unit {
            Some(unit) if unit.runs(&ConfigSource::new(Some(&file), None, None)) => {
                let (mut env, mut env_files) = unit.environment();
                // `check` reports the problems of these files.
                env_files.apply_changes(&mut env);
                Self { kind: Kind::Package, file, group: unit.value("Group").map(str::to_owned), env }
            }
            _ => {
                let kind = if is_container(env) { Kind::Container } else { Kind::Standalone };
                Self { kind, file, group: None, env: env.clone() }
            }
        })
    }

    /// Loads the text of a file as the node would.
    pub(super) fn load(&self, text: &str) -> Result<LoadedConfig, ConfigError> {
        let name = self.file.display().to_string();
        wk_config::load(&Inputs { file: Some((&name, text)), env: self.env.clone(), ..Inputs::default() })
    }

    /// Returns the file to write. An existing one is replaced only if it is empty, or is the package's unchanged file.
    pub(super) fn claim_file(&self) -> Result<NewFile, InitError> {
        let mut new_file = NewFile::private(self.file.clone());
        if self.kind == Kind::Package {
            new_file.mode = MODE_PACKAGE;
        }
        match self.file.symlink_metadata() {
            Ok(_) => {}
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(NewFile { gid: self.gid()?, ..new_file }),
            Err(err) => return Err(InitError::io("read", &self.file)(err)),
        }
        if !self.file.is_file() {
            return Err(InitError::NotAFile(self.file.clone()));
        }
        let content = fs::read(&self.file).map_err(InitError::io("read", &self.file))?;
        if content.starts_with(SIGNATURE.as_bytes()) {
            return Err(InitError::AlreadyWritten(self.file.clone()));
        }
        let is_from_package = self.kind == Kind::Package && content == PACKAGE_FILE.as_bytes();
        if !is_from_package && !content.trim_ascii().is_empty() {
            return Err(InitError::Edited(self.file.clone()));
        }
        // A link stays, and its target is replaced.
        let path = fs::canonicalize(&self.file).map_err(InitError::io("read", &self.file))?;
        let metadata = path.metadata().map_err(InitError::io("read", &path))?;
        Ok(NewFile { path, uid: Some(metadata.uid()), gid: Some(metadata.gid()), replaces: true, ..new_file })
    }

    fn gid(&self) -> Result<Option<u32>, InitError> {
        let Some(name) = &self.group else { return Ok(None) };
        match Group::from_name(name) {
            Ok(Some(group)) => Ok(Some(group.gid.as_raw())),
            _ => Err(InitError::UnknownGroup(name.clone())),
        }
    }
}
