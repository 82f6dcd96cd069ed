//! Record of how this user has started a node (`docs/operate/tasks.md`). The supervisor writes it, so that `wkctl` can
//! find that node and start it again.

mod dir;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use wk_config::{Config, Env, Source};
use wk_types::hash::fnv1a64;

pub use dir::RecordDir;

use crate::config_loading::ConfigSource;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartRecord {
    pub(crate) paths: ConfigSource,
    /// Base of the relative paths in the configuration.
    pub(crate) working_dir: Option<PathBuf>,
    pub(crate) data_dir: PathBuf,
    pub(crate) runtime_dir: PathBuf,
    /// `None` in a record of 0.6.
    #[serde(default)]
    logs_dir: Option<PathBuf>,
    /// Environment variables that set a key.
    variables: BTreeMap<String, Variable>,
    /// Hash of the keys that the file sets. `None`: it sets none.
    file_hash: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Variable {
    Value(String),
    /// A value that may be secret is not stored. Its hash only detects a change.
    Hash(u64),
}

/// A way in which a start differs from the last one.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Difference {
    /// The same file has other settings. That is the usual way to configure a node.
    FileEdited,
    /// Any other difference, which may be an accident.
    Unexpected(String),
}

impl StartRecord {
    /// `sources`: the source of each key of `config` that was set.
    pub fn new(
        source: &ConfigSource,
        env: &Env,
        config: &Config,
        sources: &BTreeMap<String, Source>,
        runtime_dir: &Path,
    ) -> Self {
        let source_of = |key: &str| sources.get(&key.to_ascii_lowercase());
        let variables = config.entries().into_iter().filter_map(|(key, masked)| match source_of(&key)? {
            Source::Env(name) => Some((name.clone(), Variable::new(name, env.get(name)?, &masked))),
            _ => None,
        });
        let from_file = config.to_map().into_iter().filter(|(key, _)| matches!(source_of(key), Some(Source::File(_))));
        let file_lines: Vec<String> = from_file.map(|(key, value)| format!("{key}={value}")).collect();
        Self {
            paths: source.absolute_paths(),
            working_dir: env.working_dir().map(Into::into),
            data_dir: config.data_path(),
            runtime_dir: runtime_dir.into(),
            logs_dir: Some(config.logs_path()),
            variables: variables.collect(),
            file_hash: if file_lines.is_empty() { None } else { Some(fnv1a64(file_lines.join("\n").as_bytes())) },
        }
    }

    /// Environment in which this start is repeated. The variables of the caller override the stored ones.
    pub(crate) fn env(&self, caller_env: &Env) -> Env {
        let env = Env::from_pairs(self.stored_variables().chain(caller_env.iter()));
        match self.working_dir.as_deref().filter(|dir| dir.is_dir()).or(caller_env.working_dir()) {
            Some(dir) => env.with_working_dir(dir),
            None => env,
        }
    }

    pub(crate) fn logs_dir(&self, caller_env: &Env) -> Option<PathBuf> {
        if let Some(dir) = &self.logs_dir {
            return Some(dir.clone());
        }
        Some(self.paths.load(&self.env(caller_env), &[]).ok()?.values.config.logs_path())
    }

    /// The start as a shell command. Secrets are replaced by dots.
    pub(crate) fn command_line(&self, program: &str) -> String {
        let mut words = Vec::new();
        for (name, variable) in &self.variables {
            words.push(match variable {
                Variable::Value(value) => format!("{name}={}", shell_quote(value)),
                Variable::Hash(_) => format!("{name}=..."),
            });
        }
        words.push(program.to_owned());
        words.extend(self.paths.to_args().iter().map(|arg| shell_quote(arg)));
        words.join(" ")
    }

    /// Variables whose values are stored.
    pub(crate) fn stored_variables(&self) -> impl Iterator<Item = (&str, &str)> {
        self.variables.iter().filter_map(|(name, variable)| match variable {
            Variable::Value(value) => Some((name.as_str(), value.as_str())),
            Variable::Hash(_) => None,
        })
    }

    pub(crate) fn differences_from(&self, last: &Self) -> Vec<Difference> {
        let mut texts = Vec::new();
        if self.data_dir != last.data_dir {
            texts.push(format!(
                "the data folder is {} instead of {}",
                self.data_dir.display(),
                last.data_dir.display()
            ));
        }
        let names: BTreeSet<&String> = self.variables.keys().chain(last.variables.keys()).collect();
        for name in names {
            match (last.variables.get(name), self.variables.get(name)) {
                (old, new) if old == new => {}
                (None, _) => texts.push(format!("{name} is set now")),
                (_, None) => texts.push(format!("{name} is no longer set")),
                _ => texts.push(format!("{name} has another value")),
            }
        }
        texts.into_iter().map(Difference::Unexpected).chain(self.file_difference(last)).collect()
    }

    fn file_difference(&self, last: &Self) -> Option<Difference> {
        let text = match (&last.paths.file, &self.paths.file) {
            (Some(old), None) => format!("{} is no longer read", old.display()),
            (None, Some(new)) => format!("{} is read now", new.display()),
            (Some(old), Some(new)) if old != new => format!("{} is read instead of {}", new.display(), old.display()),
            _ if self.file_hash == last.file_hash => return None,
            _ if self.file_hash.is_some() => return Some(Difference::FileEdited),
            _ => "the configuration file has lost all its keys".to_owned(),
        };
        Some(Difference::Unexpected(text))
    }
}

fn shell_quote(word: &str) -> String {
    shlex::try_quote(word).unwrap_or_default().into_owned()
}

impl Variable {
    /// `masked`: the value of its key as operators see it.
    fn new(name: &str, value: &str, masked: &str) -> Self {
        let is_secret = masked == "***" && !name.ends_with("_FILE");
        // A URL can have credentials before the host, in the path or in the query.
        let may_have_credentials = value.split_once("://").is_some_and(|(_, rest)| rest.contains(['@', '/', '?']));
        if is_secret || may_have_credentials {
            Self::Hash(fnv1a64(value.as_bytes()))
        } else {
            Self::Value(value.into())
        }
    }
}

impl Difference {
    pub(crate) fn text(&self) -> &str {
        match self {
            Self::FileEdited => "the configuration file has changed",
            Self::Unexpected(text) => text,
        }
    }
}

#[cfg(test)]
mod tests {
    use wk_config::Inputs;

    use super::*;

    pub(super) fn record(file: &str, variables: &[(&str, &str)]) -> StartRecord {
        let env = Env::from_pairs(variables.iter().copied().chain([("HOME", "/home/im")]));
        let loaded = wk_config::load(&Inputs { file: Some(("w.yaml", file)), env: env.clone(), ..Inputs::default() });
        let loaded = loaded.unwrap();
        let source = ConfigSource::new(Some(Path::new("/w.yaml")), None, None);
        StartRecord::new(&source, &env, &loaded.config, &loaded.sources, Path::new("/run/wukongim/1001"))
    }

    #[test]
    fn secrets_are_not_stored() {
        let variables = [
            ("WK_MANAGERTOKEN", "hunter2-hunter2"),
            ("WK_WEBHOOK_HTTPADDR", "http://backend/hunter2"),
            ("WK_PLUGIN_ENV", "KEY=hunter2"),
            ("WK_ADDR", "tcp://0.0.0.0:5101"),
        ];
        let record = record("jwt: {secret: hunter2-hunter2}", &variables);
        assert_eq!(record.variables.len(), variables.len());
        assert!(!serde_json::to_string(&record).unwrap().contains("hunter2"), "{record:?}");
        assert_eq!(record.stored_variables().collect::<Vec<_>>(), [("WK_ADDR", "tcp://0.0.0.0:5101")]);
    }

    #[test]
    fn only_an_edited_file_is_an_expected_difference() {
        let last = record("tokenAuthOn: true", &[]);
        let unexpected = |text: &str| [Difference::Unexpected(text.into())];
        assert_eq!(record("# comment\ntokenAuthOn: true", &[("WK_LOG", "debug")]).differences_from(&last), []);
        assert_eq!(record("tokenAuthOn: false", &[]).differences_from(&last), [Difference::FileEdited]);
        assert_eq!(record("", &[]).differences_from(&last), unexpected("the configuration file has lost all its keys"));
        let with_variable = record("tokenAuthOn: true", &[("WK_WORKERS_PUSH", "2")]);
        assert_eq!(with_variable.differences_from(&last), unexpected("WK_WORKERS_PUSH is set now"));
    }
}
