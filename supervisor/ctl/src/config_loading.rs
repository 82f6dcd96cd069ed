//! Loads the configuration of a node. The start, a reload, `check` and `restore` all call [`ConfigSource::load`], so
//! that they read the same sources.

mod env_files;
mod env_syntax;

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use wk_config::{ConfigError, Env, Inputs, LoadedConfig, Problem, Source};
use wk_types::hash::fnv1a64;

pub(crate) use env_files::is_unset;
pub use env_files::{EnvFileProblem, EnvFiles};

use crate::programs::absolute_keeping_links;

/// Where the configuration comes from.
#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args, Serialize, Deserialize)]
pub struct ConfigSource {
    /// Configuration file; default: WK_CONFIG, or else the file that `wksupervisor init` writes
    #[arg(long = "config", value_name = "FILE")]
    #[serde(rename = "config")]
    pub file: Option<PathBuf>,
    /// Folder for data and logs; overrides rootDir and dataDir
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Base of the runtime folder; overrides supervisor.runtimeDir
    #[arg(long, value_name = "DIR")]
    pub runtime: Option<PathBuf>,
    /// Files of variables, if a systemd unit runs the node
    #[arg(skip)]
    #[serde(skip)]
    pub env_files: EnvFiles,
    /// Treat unknown configuration keys as errors
    #[arg(skip)]
    #[serde(skip)]
    pub strict: bool,
}

/// A valid configuration, and the sources from which it was read.
#[derive(Debug)]
pub struct Loaded {
    pub values: LoadedConfig,
    /// The source, with the present content of its files of variables.
    pub source: ConfigSource,
    /// The environment, with the changes in these files.
    pub env: Env,
    pub env_file_problems: Vec<EnvFileProblem>,
}

impl ConfigSource {
    /// Source of the options `--config`, `--data` and `--runtime`, with absolute paths.
    pub fn new(file: Option<&Path>, data: Option<&Path>, runtime: Option<&Path>) -> Self {
        Self {
            // The file follows a link such as `current`. The folders do not, because the node would lose its data.
            file: file.map(|path| absolute_keeping_links(path).unwrap_or_else(|_| path.to_owned())),
            data: data.map(normalize_dir),
            runtime: runtime.map(normalize_dir),
            ..Self::default()
        }
    }

    /// The paths of this source alone, made absolute.
    #[must_use]
    pub fn absolute_paths(&self) -> Self {
        Self::new(self.file.as_deref(), self.data.as_deref(), self.runtime.as_deref())
    }

    /// Options of `wksupervisor` that select this source.
    pub fn to_args(&self) -> Vec<String> {
        let mut args = Vec::new();
        for (flag, path) in [("--config", &self.file), ("--data", &self.data), ("--runtime", &self.runtime)] {
            if let Some(path) = path {
                args.extend([flag.to_owned(), path.display().to_string()]);
            }
        }
        args
    }

    /// Reads the files of variables and the configuration file. `ignored_keys` count as not set.
    ///
    /// # Errors
    /// All problems of the configuration.
    pub fn load(&self, env: &Env, ignored_keys: &[String]) -> Result<Loaded, ConfigError> {
        let mut env = env.clone();
        let mut source = self.clone();
        let env_file_problems = source.env_files.apply_changes(&mut env);
        let flags = self.dir_flags();
        let inputs = Inputs { file: None, env: env.clone(), flags: &flags, strict: self.strict, ignored_keys };
        let values = wk_config::load_file(self.file.as_deref(), false, &inputs)?;
        Ok(Loaded { values, source, env, env_file_problems })
    }

    /// Keys that `--data` and `--runtime` set.
    fn dir_flags(&self) -> Vec<(&'static str, String, &'static str)> {
        let mut flags = Vec::new();
        if let Some(data) = &self.data {
            flags.push(("rootDir", absolute(data), "--data"));
            flags.push(("dataDir", absolute(data), "--data"));
        }
        if let Some(runtime) = &self.runtime {
            flags.push(("supervisor.runtimeDir", absolute(runtime), "--runtime"));
        }
        flags
    }
}

/// Refusal of a whole file.
pub(crate) fn file_error(path: &Path, text: &str) -> ConfigError {
    let source = Source::File(path.display().to_string());
    let allowed = text.to_owned();
    let problem = Problem { component: "config", key: String::new(), allowed, source };
    ConfigError { problems: vec![problem] }
}

/// A slash at the end, which shell completion adds, must not make another configuration.
fn normalize_dir(path: &Path) -> PathBuf {
    Path::new(&absolute(path)).components().collect::<PathBuf>()
}

/// Makes a path absolute. The path need not exist.
pub fn absolute(path: &Path) -> String {
    std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf()).display().to_string()
}

/// Whether this process can write the base folder, or could create it. Creates nothing.
pub fn is_usable_base(base: &Path) -> bool {
    let existing = base.ancestors().find(|p| p.exists()).unwrap_or(Path::new("/"));
    let is_trusted = wk_config::is_trusted_base(base, rustix::process::geteuid().as_raw());
    is_trusted
        && existing.is_dir()
        && rustix::fs::access(existing, rustix::fs::Access::WRITE_OK | rustix::fs::Access::EXEC_OK).is_ok()
}

/// Short hash that identifies a configuration in the status.
pub fn short_hash(text: &str) -> String {
    format!("{:06x}", fnv1a64(text.as_bytes()) >> 40)
}
