//! Locations of the files that a backup contains besides the database.

use std::path::PathBuf;

/// Locations of the files outside of the database that belong to a backup. Missing files are left out.
#[derive(Debug, Clone, Default)]
pub struct ExtraFiles {
    /// Data folder. It contains the manager's password and secret, and the settings of plugins.
    pub data_dir: PathBuf,
    /// `rootDir`, which by default contains the data folder.
    pub root_dir: PathBuf,
    /// Folder with the programs of plugins.
    pub plugins_dir: PathBuf,
    /// Folder with the data of plugins.
    pub plugin_data_dir: PathBuf,
    pub config_file: Option<PathBuf>,
    /// Protections of the data, which a restored node needs too.
    pub protections: Vec<String>,
}

impl ExtraFiles {
    /// Takes the paths from a configuration. `config_file` stays empty, because the configuration does not contain its
    /// own path.
    pub fn from_config(config: &wk_config::Config) -> Self {
        Self {
            data_dir: config.data_path(),
            root_dir: config.root_path(),
            plugins_dir: config.plugins_path(),
            plugin_data_dir: config.plugin_data_path(),
            config_file: None,
            protections: config.protections(),
        }
    }
}
