//! `wksupervisor init`: writes the first configuration of a node, or the files of a new cluster
//! (`docs/start/install.md`).
//!
//! The files have secrets, addresses and limits. A refusal changes nothing, and no secret is printed.

mod cluster_nodes;
mod error;
mod files;
mod installation;
mod next_steps;
mod template;

use std::path::{Path, PathBuf};
use std::{fs, io};

use wk_config::{Config, Env};
use wk_ctl::config_loading::absolute;

use cluster_nodes::ClusterNodes;
pub use error::InitError;
use files::NewFile;
use installation::{Installation, Kind};
use template::{PACKAGE_FILE, Secrets};

#[derive(Debug, Default, clap::Args)]
pub struct Options {
    /// File to write; default: that of the package or container, or else wukongim.yaml in the working folder
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Folder for data and logs; default: that of the package, or else ~/wukongim
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Write a file for each node of a new cluster into the working folder, with shared secrets. Separate the
    /// addresses with commas
    #[arg(long, value_name = "HOST[:PORT]", num_args = 1.., value_delimiter = ',')]
    #[arg(conflicts_with_all = ["config", "data"])]
    nodes: Vec<String>,
    /// Install a file that --nodes has written, instead of a new one
    #[arg(long, value_name = "FILE", conflicts_with = "nodes")]
    from: Option<PathBuf>,
}

/// Writes the files, and returns the text for the user. `program`: this program as the user has typed it. `unit_dirs`:
/// folders that are searched for the unit of the package.
pub fn run(options: &Options, program: &Path, env: &Env, unit_dirs: &[&Path]) -> Result<String, InitError> {
    if !options.nodes.is_empty() {
        let nodes = ClusterNodes::parse(&options.nodes)?;
        write_cluster(&nodes, env)?;
        return Ok(next_steps::for_cluster(&nodes, program));
    }
    let installation = Installation::find(options.config.as_deref(), env, unit_dirs)?;
    let data = options.data.as_deref().map(absolute);
    if data.is_some() && installation.kind == Kind::Package {
        return Err(InitError::DataWithPackage);
    }
    let new_file = installation.claim_file()?;
    let text = match &options.from {
        Some(file) => read_prepared(file, installation.kind, data.as_deref())?,
        None => template::settings(&Secrets::generate()?) + &template::folders(installation.kind, data.as_deref()),
    };
    let text = template::adapt_listeners(text, installation.kind);
    let loaded = installation.load(&text)?;
    ensure_unused(&loaded.config)?;
    files::write_all(&[(new_file, text)])?;
    Ok(next_steps::for_node(&installation, &loaded, program))
}

/// The files do not depend on this machine. `--from` checks each machine, and adds its part.
fn write_cluster(nodes: &ClusterNodes, env: &Env) -> Result<(), InitError> {
    let secrets = Secrets::generate()?;
    let mut new_files = Vec::new();
    for node in nodes.all() {
        let path = env.working_dir().unwrap_or(Path::new(".")).join(cluster_nodes::file_name(node));
        if path.symlink_metadata().is_ok() {
            return Err(InitError::ClusterFileExists(path));
        }
        let text = template::settings(&secrets) + &template::cluster(&secrets, nodes, node);
        new_files.push((NewFile::private(path), text));
    }
    files::write_all(&new_files)
}

/// Reads a file of `--nodes`. If it names no folders, adds those of this machine.
fn read_prepared(file: &Path, kind: Kind, data: Option<&str>) -> Result<String, InitError> {
    let inputs = wk_config::Inputs { strict: true, ..wk_config::Inputs::default() };
    let loaded = wk_config::load_file(Some(file), false, &inputs)?;
    if loaded.config.cluster.token.is_empty() {
        return Err(InitError::NotPrepared(file.to_owned()));
    }
    let text = fs::read_to_string(file).map_err(InitError::io("read", file))?;
    let names_folders = ["rootdir", "datadir"].iter().any(|key| loaded.sources.contains_key(*key));
    if !names_folders {
        return Ok(text + &template::folders(kind, data));
    }
    if data.is_some() {
        return Err(InitError::DataTwice(file.to_owned()));
    }
    if kind == Kind::Package {
        let package = wk_config::load(&wk_config::Inputs { file: Some(("the package", PACKAGE_FILE)), ..inputs })?;
        if node_folders(&loaded.config) != node_folders(&package.config) {
            return Err(InitError::FoldersWithPackage(file.to_owned()));
        }
    }
    Ok(text)
}

fn node_folders(config: &Config) -> [PathBuf; 3] {
    [config.root_path(), config.data_path(), config.logs_path()]
}

/// Refuses a node that runs or has data. New secrets would lock out its backend and its users.
fn ensure_unused(config: &Config) -> Result<(), InitError> {
    let data = config.data_path();
    if let Some(stop_command) = wk_ctl::stop_advice_for(&data) {
        return Err(InitError::Running { data, stop_command });
    }
    for (dir, reported) in [(data.join("cluster"), data), (config.raft_path(), config.raft_path())] {
        if has_entries(&dir).map_err(InitError::io("look for data in", &dir))? {
            return Err(InitError::HasData(reported));
        }
    }
    Ok(())
}

/// A failed start may leave empty folders, and a new file system has `lost+found`. Neither counts.
fn has_entries(dir: &Path) -> io::Result<bool> {
    match fs::read_dir(dir) {
        Ok(entries) => Ok(entries.flatten().any(|entry| entry.file_name() != "lost+found")),
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(err) => Err(err),
    }
}

#[cfg(test)]
mod tests;
