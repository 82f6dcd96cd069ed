//! Loads the configuration. Priority, from low to high: default, file, environment, flag. All problems are reported,
//! not only the first.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read};
use std::path::Path;

use crate::encoding::Decoded;
use crate::env::{ENV_PREFIX, Env, env_var_name};
use crate::file::{self, Entries, Entry};
use crate::problem::{ConfigError, Problem, Source};
use crate::reload::Reload;
use crate::schema::Config;
use crate::section::{Constraint, KeyVisitor, Section, item_number};
use crate::typos::Typo;
use crate::unused::is_original_only;
use crate::value::{HIDDEN, ITEM_TERMINATOR, RawValue, Value, core_count, format_human};
use crate::{check, encoding, paths, secret_file};
use crate::{plausibility, pool_ranges, removed};

mod unknown;

/// Maximum size of the file. Unit: bytes.
pub(crate) const FILE_BYTES_MAX: usize = 1 << 20;

/// Sources of a configuration.
#[derive(Debug, Clone, Default)]
pub struct Inputs<'a> {
    /// Name of the file (for messages) and its text.
    pub file: Option<(&'a str, &'a str)>,
    /// Environment. Variables `WK_<KEY>` set keys, and `WK_<KEY>_FILE` names a file with a secret.
    pub env: Env,
    /// Keys from the command line, which have the highest priority: (key, value, flag as typed).
    pub flags: &'a [(&'a str, String, &'a str)],
    /// True: all unknown keys and variables are errors, not only those that are close to a real one.
    pub strict: bool,
    /// Keys to treat as not set, in all sources. This allows loading a refused configuration without its invalid keys.
    pub ignored_keys: &'a [String],
}

/// A valid configuration.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LoadedConfig {
    /// Values of all keys.
    pub config: Config,
    /// Warnings of one line each, to be logged once.
    pub warnings: Vec<String>,
    /// Source of each key that was set, by its name in lower case.
    pub sources: BTreeMap<String, Source>,
    /// Keys, in lower case, to which the file gives an empty text or list. They keep their defaults.
    pub empty_keys: BTreeSet<String>,
    /// Overridden values, by key in lower case. Each text names the source with the next lower priority and its value:
    /// `wukongim.yaml:1 says /data`. A secret or URL is `***`.
    pub overridden: BTreeMap<String, String>,
    /// Values of the [removed keys](crate::removed_keys) that were set.
    pub removed_keys: BTreeMap<String, String>,
}

/// Reads the file `path`, if it is given, and loads the configuration. A missing file is a problem unless
/// `ignore_missing` is true.
///
/// # Errors
/// [`ConfigError`] with every problem.
pub fn load_file(path: Option<&Path>, ignore_missing: bool, inputs: &Inputs<'_>) -> Result<LoadedConfig, ConfigError> {
    let Some(path) = path else { return load(inputs) };
    let name = path.display().to_string();
    let bytes = match read_limited(path) {
        Ok(bytes) if bytes.len() <= FILE_BYTES_MAX => bytes,
        Ok(_) => return Err(file_error(&name, "the file is larger than 1 MB")),
        Err(err) if err.kind() == io::ErrorKind::NotFound && ignore_missing => return load(inputs),
        Err(err) => return Err(file_error(&name, &format!("the file cannot be read: {err}"))),
    };
    let file_name = path.file_name().map_or_else(|| name.clone(), |n| n.to_string_lossy().into_owned());
    let text = match encoding::decode(&bytes) {
        Ok(Decoded::Text(text)) => text,
        Ok(Decoded::Lossy(lossy_text)) => {
            let lines = file::undecodable_lines(&lossy_text);
            if !lines.is_empty() {
                let problems = lines.iter().map(|(line, text)| file_problem(&format!("{file_name}:{line}"), text));
                return Err(ConfigError { problems: problems.collect() });
            }
            lossy_text
        }
        Err((line, message)) => return Err(file_error(&format!("{file_name}:{line}"), &message)),
    };
    load(&Inputs { file: Some((&file_name, &text)), ..inputs.clone() })
}

/// Reads one byte more than allowed, to detect a file that is too large.
pub(crate) fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Loads and checks the configuration.
///
/// # Errors
/// [`ConfigError`] with every problem.
pub fn load(inputs: &Inputs<'_>) -> Result<LoadedConfig, ConfigError> {
    let mut loader = Loader { env: inputs.env.clone(), ..Loader::default() };
    let mut null_entries = Vec::new();
    if let Some((name, text)) = inputs.file {
        name.clone_into(&mut loader.file_name);
        let parsed = file::parse(name, text);
        loader.entries = parsed.entries;
        null_entries = parsed.null_entries;
        loader.problems = parsed.problems;
        loader.warnings = parsed.warnings;
        loader.typos = parsed.typos;
    }
    loader.vars = inputs
        .env
        .iter()
        .filter(|(name, _)| name.starts_with(ENV_PREFIX))
        .map(|(k, v)| (k.to_owned(), v.to_owned()))
        .collect();
    loader.ignored_keys = inputs.ignored_keys.iter().map(|key| key.to_ascii_lowercase()).collect();
    loader.flags =
        inputs.flags.iter().map(|(k, v, f)| (k.to_ascii_lowercase(), (v.clone(), (*f).to_owned()))).collect();
    let mut config = Config::default();
    config.walk(&mut loader);
    let removed_keys = removed::read(&mut loader, config.webhook.endpoints.len());
    loader.report_unknown(&null_entries, inputs.strict);
    loader.refuse_lost_values(&null_entries);
    let is_from_original = loader.entries.keys().any(|key| is_original_only(key));
    paths::resolve(&mut config, &inputs.env, &loader.sources, is_from_original, &mut loader.warnings);
    pool_ranges::resolve(&mut config.workers, &mut loader.sources, &mut loader.problems, &mut loader.warnings);
    pool_ranges::set_defaults(&mut config.workers, &loader.sources, core_count());
    check::clear_unused_bad_urls(&mut config, &mut loader.warnings);
    check::check(&config, &loader.sources, &mut loader.problems, &mut loader.warnings);
    // Drop all problems of keys that are treated as not set, such as a duplicate, or a default that conflicts with
    // other values.
    loader.problems.retain(|problem| !loader.ignored_keys.contains(&problem.key.to_ascii_lowercase()));
    if loader.problems.is_empty() {
        let empty_entries = loader.entries.iter().filter(|(_, entry)| entry.raw.to_text().is_empty());
        let empty_keys = empty_entries.map(|(key, _)| key.clone()).collect();
        let Loader { warnings, sources, overridden, .. } = loader;
        Ok(LoadedConfig { config, warnings, sources, empty_keys, overridden, removed_keys })
    } else {
        Err(ConfigError { problems: loader.problems })
    }
}

fn file_error(source: &str, text: &str) -> ConfigError {
    ConfigError { problems: vec![file_problem(source, text)] }
}

fn file_problem(source: &str, text: &str) -> Problem {
    Problem::new("", text, Source::File(source.to_owned()))
}

/// Keys that were set, in lower case, with their source.
pub(crate) type KeySources = BTreeMap<String, Source>;

/// Sets each key from the source with the highest priority.
#[derive(Default)]
struct Loader {
    file_name: String,
    entries: Entries,
    /// Typos by line number. A typo is removed from here once it has been added to a problem or warning about its line.
    typos: BTreeMap<u64, Typo>,
    /// Environment variables that may be keys: name and value.
    vars: Vec<(String, String)>,
    /// The whole environment.
    env: Env,
    /// Variables `WK_<KEY>_FILE` of all secrets in the schema.
    secret_file_vars: BTreeSet<String>,
    flags: BTreeMap<String, (String, String)>,
    /// See [`Inputs::ignored_keys`]; lower case.
    ignored_keys: BTreeSet<String>,
    prefix: Vec<String>,
    /// All keys of the schema: maps lower case to the documented form.
    known_keys: BTreeMap<String, String>,
    sources: KeySources,
    /// Text of the value with the highest priority so far, for each key.
    current_values: BTreeMap<String, String>,
    overridden: BTreeMap<String, String>,
    problems: Vec<Problem>,
    warnings: Vec<String>,
}

impl KeyVisitor for Loader {
    fn field(&mut self, key: &'static str, _: Reload, target: &mut dyn Value, constraint: Option<&dyn Constraint>) {
        let path = join_key(&self.prefix, key);
        let lower = path.to_ascii_lowercase();
        let file_var = env_var_name(&path) + secret_file::VAR_SUFFIX;
        self.secret_file_vars.extend(target.secret_kind().map(|_| file_var.clone()));
        if self.ignored_keys.contains(&lower) {
            // Also ignore typos in the line of this key.
            if let Some(entry) = self.entries.get(&lower) {
                self.typos.remove(&entry.line);
            }
            self.known_keys.insert(lower, path);
            return;
        }
        if let Some(entry) = self.entries.get(&lower) {
            let source = Source::File(format!("{}:{}", self.file_name, entry.line));
            let line = entry.line;
            let problem_count = self.problems.len();
            self.set(&path, &entry.raw.clone(), source, target, constraint);
            if let Some(problem) = self.problems.get_mut(problem_count)
                && let Some(typo) = self.typos.remove(&line)
            {
                problem.allowed.push_str(&format!("; {}", typo.text));
            } else if target.secret_kind().is_some() && self.typos.get(&line).is_some_and(|typo| typo.is_valid_secret) {
                self.typos.remove(&line);
            }
        }
        if let Some((var, text)) = self.vars.iter().find(|(var, _)| is_env_var_for(var, &path)).cloned() {
            let source = Source::Env(var);
            if encoding::has_undecodable(&text) {
                self.problems.push(Problem::new(&path, "a value in UTF-8", source));
            } else {
                self.set(&path, &RawValue::Text(text), source, target, constraint);
            }
        }
        self.set_from_secret_file(&path, file_var, target);
        if let Some((text, flag)) = self.flags.get(&lower).cloned() {
            self.set(&path, &RawValue::Text(text), Source::Flag(flag), target, constraint);
        }
        self.known_keys.insert(lower, path);
    }

    fn enter(&mut self, section: &str) {
        self.prefix.push(section.to_owned());
    }

    fn leave(&mut self) {
        self.prefix.pop();
    }

    fn list_len(&mut self, _len: usize) -> usize {
        let list_prefix = join_key(&self.prefix, "");
        let lower = list_prefix.to_ascii_lowercase();
        let var_prefix = env_var_name(&list_prefix);
        let in_file = self.entries.keys().filter_map(|key| item_number(key.strip_prefix(&lower)?, '.'));
        let in_environment = self.vars.iter().filter_map(|(name, _)| item_number(name.strip_prefix(&var_prefix)?, '_'));
        in_file.chain(in_environment).max().unwrap_or(0)
    }
}

impl Loader {
    fn set(
        &mut self,
        path: &str,
        raw: &RawValue,
        source: Source,
        target: &mut dyn Value,
        constraint: Option<&dyn Constraint>,
    ) {
        if let Some(allowed) = plausibility::mistake_advice(path, raw, target, constraint) {
            self.problems.push(Problem::new(path, allowed, source));
            return;
        }
        // The types read a bare 0 as "not set", like the original. It is a value wherever the range includes it.
        let result = target
            .set(raw)
            .map(|is_set| is_set || raw.is_bare_zero() && constraint.is_some_and(|range| range.set_zero(target)));
        let allowed = match result {
            Ok(false) => return,
            Ok(true) => match constraint.and_then(|c| c.violation(target)) {
                None => return self.record(path, target, source),
                Some(allowed) => allowed,
            },
            Err(allowed) => allowed,
        };
        self.problems.push(Problem::new(path, allowed, source));
    }

    /// Sets a secret from the file that the variable `file_var` names, if it is set.
    fn set_from_secret_file(&mut self, path: &str, file_var: String, target: &mut dyn Value) {
        let value_of = |var: &str| self.env.get(var).filter(|value| !value.trim().is_empty());
        let Some(kind) = target.secret_kind() else { return };
        let Some(file) = value_of(&file_var) else { return };
        let var = env_var_name(path);
        let secret = match value_of(&var) {
            Some(_) => Err(format!("only one of {var} and {file_var}")),
            None => secret_file::read(&self.env.working_dir().unwrap_or(Path::new("")).join(file), kind),
        };
        let source = Source::Env(file_var);
        match secret {
            Ok(raw) => self.set(path, &raw, source, target, None),
            Err(allowed) => self.problems.push(Problem::new(path, allowed, source)),
        }
    }

    /// Records the value of a key. It is used unless a later source overrides it.
    fn record(&mut self, path: &str, target: &dyn Value, source: Source) {
        let key = path.to_ascii_lowercase();
        let value = target.show();
        let previous =
            self.sources.insert(key.clone(), source).zip(self.current_values.insert(key.clone(), value.clone()));
        if let Some((source, other)) = previous.filter(|(_, other)| *other != value) {
            let shown = if target.secret_kind().is_some() { HIDDEN } else { &other };
            self.overridden.insert(key, format!("{source} says {shown}"));
        }
    }

    /// Refuses a key without a value if the node would be open without it. YAML reads no value in `!abc`, `&abc` and
    /// `#abc`, and a template leaves none for a missing variable.
    fn refuse_lost_values(&mut self, null_entries: &[Entry]) {
        for key in ["managerToken", "hooks.beforeSend.url"] {
            if let Some(entry) = null_entries.iter().find(|entry| entry.key.eq_ignore_ascii_case(key))
                && !self.sources.contains_key(&key.to_ascii_lowercase())
            {
                let source = Source::File(format!("{}:{}", self.file_name, entry.line));
                self.problems.push(Problem::new(key, "a value in quotes, or \"\" for none", source));
            }
        }
    }

    /// Reports keys of the file and environment variables that belong to no field.
    fn report_unknown(&mut self, null_entries: &[Entry], strict: bool) {
        let mut reporter = unknown::Reporter {
            file_name: &self.file_name,
            known_keys: &self.known_keys,
            strict,
            problems: &mut self.problems,
            warnings: &mut self.warnings,
        };
        let entries: Vec<&Entry> = self.entries.values().chain(null_entries).collect();
        reporter.report_keys(&entries, std::mem::take(&mut self.typos));
        reporter.report_variables(&self.env, &self.secret_file_vars);
    }
}

fn join_key(prefix: &[String], key: &str) -> String {
    let mut path = prefix.join(".");
    if !path.is_empty() {
        path.push('.');
    }
    path.push_str(key);
    path
}

/// True when the environment variable belongs to the key: `WK_CLUSTER_NODEID` to `cluster.nodeId`.
fn is_env_var_for(var: &str, key: &str) -> bool {
    var == env_var_name(key)
}

/// Collects (key, text, reload) for every field.
struct Dumper {
    format: fn(&dyn Value) -> String,
    prefix: Vec<String>,
    entries: Vec<(String, String, Reload)>,
}

impl KeyVisitor for Dumper {
    fn field(
        &mut self,
        key: &'static str,
        reload: Reload,
        target: &mut dyn Value,
        _constraint: Option<&dyn Constraint>,
    ) {
        self.entries.push((join_key(&self.prefix, key), (self.format)(target), reload.within(&self.prefix)));
    }

    fn enter(&mut self, section: &str) {
        self.prefix.push(section.to_owned());
    }

    fn leave(&mut self) {
        self.prefix.pop();
    }

    fn list_len(&mut self, len: usize) -> usize {
        len
    }
}

/// Sets each field from a dump.
struct Restorer {
    prefix: Vec<String>,
    values: BTreeMap<String, String>,
    /// Keys whose values were refused.
    refused: Vec<String>,
}

impl KeyVisitor for Restorer {
    fn field(&mut self, key: &'static str, _: Reload, target: &mut dyn Value, _constraint: Option<&dyn Constraint>) {
        let path = join_key(&self.prefix, key);
        // A key that the writer did not know keeps its default.
        if let Some(text) = self.values.remove(&path)
            && target.set(&RawValue::Text(text)).is_err()
        {
            self.refused.push(path);
        }
    }

    fn enter(&mut self, section: &str) {
        self.prefix.push(section.to_owned());
    }

    fn leave(&mut self) {
        self.prefix.pop();
    }

    fn list_len(&mut self, _len: usize) -> usize {
        let list_prefix = join_key(&self.prefix, "");
        self.values.keys().filter_map(|key| item_number(key.strip_prefix(&list_prefix)?, '.')).max().unwrap_or(0)
    }
}

/// The configuration from another process cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum JsonError {
    /// The text is not the JSON of [`Config::to_json`].
    #[error("configuration is not valid JSON")]
    Json(#[from] serde_json::Error),
    /// This build refuses a value, because supervisor and daemon have different versions.
    #[error("configuration of another version: key {0}")]
    Key(String),
}

impl Config {
    /// Returns (key, value) of every field in the order of the schema, with secrets as `***` and URLs as their
    /// scheme, host and port. This is the effective configuration for operators.
    #[must_use]
    pub fn entries(&self) -> Vec<(String, String)> {
        let entries = self.dump(|value| {
            let text = value.redacted().unwrap_or_else(|| format_human(value));
            text.trim_end_matches(ITEM_TERMINATOR).replace(ITEM_TERMINATOR, " ")
        });
        entries.into_iter().map(|(key, text, _)| (key, text)).collect()
    }

    /// Returns the whole configuration as JSON, including secrets, for the sealed descriptor `config`.
    ///
    /// # Panics
    /// Never: a map of strings is valid JSON.
    pub fn to_json(&self) -> String {
        serde_json::to_string(&self.to_map()).expect("a map of strings is always valid JSON")
    }

    /// Returns all keys with their values, including secrets. [`Config::to_json`] writes them.
    pub fn to_map(&self) -> BTreeMap<String, String> {
        self.dump(|value| value.show()).into_iter().map(|(k, v, ..)| (k, v)).collect()
    }

    /// Returns the keys of [`Config::to_map`], each with its readers and the effect of a reload.
    pub fn reloads(&self) -> BTreeMap<String, Reload> {
        self.dump(|_| String::new()).into_iter().map(|(key, .., reload)| (key, reload)).collect()
    }

    /// Reads the output of [`Config::to_json`], also from another version, because programs are upgraded one by one.
    /// Missing keys get their defaults, and unknown keys are ignored.
    ///
    /// # Errors
    /// [`JsonError`] for other text, or for a value that this version refuses.
    pub fn from_json(text: &str) -> Result<Self, JsonError> {
        let (config, mut refused) = Self::from_json_lenient(text)?;
        refused.pop().map_or(Ok(config), |key| Err(JsonError::Key(key)))
    }

    /// Like [`Config::from_json`], but a value that this version refuses is replaced by the default. Also returns the
    /// keys of these values.
    ///
    /// # Errors
    /// [`JsonError`] for other text.
    pub fn from_json_lenient(text: &str) -> Result<(Self, Vec<String>), JsonError> {
        let mut restorer = Restorer { prefix: Vec::new(), values: serde_json::from_str(text)?, refused: Vec::new() };
        let mut config = Self::default();
        // UNTIL 0.9: a supervisor of 0.7 passes an empty text if the key is not set, and then admits visitors.
        config.customer_service.visitors_on =
            restorer.values.get("customerService.visitorsOn").is_some_and(String::is_empty);
        config.walk(&mut restorer);
        Ok((config, restorer.refused))
    }

    fn dump(&self, format: fn(&dyn Value) -> String) -> Vec<(String, String, Reload)> {
        let mut dumper = Dumper { format, prefix: Vec::new(), entries: Vec::new() };
        self.clone().walk(&mut dumper);
        dumper.entries
    }
}

#[cfg(test)]
mod mistake_tests;
#[cfg(test)]
mod tests;
