//! Loads the configuration. Priority, from low to high: default, file, environment, flag. All problems are reported, not only the first.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read};
use std::path::Path;

use crate::env::Env;
use crate::file::{self, Entries};
use crate::problem::{ConfigError, Problem, component_of};
use crate::schema::Config;
use crate::section::{Check, Section, Walk, item_number};
use crate::text::Decoded;
use crate::unused::{is_of_original, is_own_section, is_unused};
use crate::value::{ITEM_END, Raw, Value, written};
use crate::{check, paths, text};
use crate::{meant, misplaced};

/// Maximum size of the file. Unit: bytes.
const FILE_BYTES_MAX: usize = 1 << 20;
/// Prefix of environment variables for keys.
const PREFIX: &str = "WK_";
/// Prefixes of `WK_` variables that are not configuration keys. They are used to launch daemons, for logging, or by tools and tests.
const OTHER_VARS: &[&str] = &[
    "WK_INSTANCE",
    "WK_LISTEN_",
    "WK_LAST_END",
    "WK_RUNTIME",
    "WK_SLOT",
    "WK_LOG",
    "WK_BIN_DIR",
    "WK_FAULT",
    "WK_HANDOVER",
    "WK_REEXEC",
    "WK_CONFIG",
    "WK_NODE",
    "WK_SDK_DIR",
    "WK_STORM_",
    "WK_KEEP",
    "WK_CACHE",
    "WK_CONTAINER",
];

/// Sources of a configuration.
#[derive(Debug, Clone, Default)]
pub struct Inputs<'a> {
    /// Name of the file (for messages) and its text.
    pub file: Option<(&'a str, &'a str)>,
    /// Environment. Variables `WK_<KEY>` set keys.
    pub env: Env,
    /// Keys from the command line, which have the highest priority: (key, value, flag as typed).
    pub flags: &'a [(&'a str, String, &'a str)],
    /// True: unknown keys are errors.
    pub strict: bool,
    /// Keys to treat as not set, in all sources. This allows loading a refused configuration without its invalid keys.
    pub without: &'a [String],
}

/// A valid configuration.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Loaded {
    /// Values of all keys.
    pub config: Config,
    /// Warnings of one line each, to be logged once.
    pub warnings: Vec<String>,
    /// Source of each key that was set, by its name in lower case: `wukongim.yaml:12`, `environment WK_ADDR`, `flag --data`.
    pub sources: BTreeMap<String, String>,
    /// Values that are probably mistakes, such as a time without a unit. A start ignores them with a warning ([`Problem::as_left_out`]). `check` and
    /// `reload` refuse them.
    pub left_out: Vec<Problem>,
    /// Overridden values, by key in lower case. Each text names the source with the next lower priority and its value: `wukongim.yaml:1 says /data`.
    pub overruled: BTreeMap<String, String>,
}

/// Reads the file `path`, if it is given, and loads the configuration. A missing file is a problem unless `ignore_missing` is true.
///
/// # Errors
/// [`ConfigError`] with every problem.
pub fn load_file(path: Option<&Path>, ignore_missing: bool, inputs: &Inputs<'_>) -> Result<Loaded, ConfigError> {
    let Some(path) = path else { return load(inputs) };
    let name = path.display().to_string();
    let bytes = match read(path) {
        Ok(bytes) if bytes.len() <= FILE_BYTES_MAX => bytes,
        Ok(_) => return Err(file_error(&name, "the file is larger than 1 MB")),
        Err(err) if err.kind() == io::ErrorKind::NotFound && ignore_missing => return load(inputs),
        Err(err) => return Err(file_error(&name, &format!("the file cannot be read: {err}"))),
    };
    let short = path.file_name().map_or_else(|| name.clone(), |n| n.to_string_lossy().into_owned());
    let text = match text::decode(&bytes) {
        Ok(Decoded::Text(text)) => text,
        Ok(Decoded::Marked(marked)) => {
            let lines = file::unknown_letters(&marked);
            if !lines.is_empty() {
                let problem = |(line, hidden)| file_problem(&format!("{short}:{line}"), &text::question(&bytes, line, hidden));
                return Err(ConfigError { problems: lines.into_iter().map(problem).collect() });
            }
            marked
        }
        Err((line, what)) => return Err(file_error(&format!("{short}:{line}"), &what)),
    };
    load(&Inputs { file: Some((&short, &text)), ..inputs.clone() })
}

/// Reads one byte more than allowed, to detect a file that is too large.
fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Loads and checks the configuration.
///
/// # Errors
/// [`ConfigError`] with every problem.
pub fn load(inputs: &Inputs<'_>) -> Result<Loaded, ConfigError> {
    let mut loader = Loader::default();
    if let Some((name, text)) = inputs.file {
        name.clone_into(&mut loader.file_name);
        let read = file::parse(name, text);
        loader.entries = read.entries;
        loader.problems = read.problems;
        loader.warnings = read.warnings;
        loader.typos = read.typos;
    }
    loader.vars = inputs.env.iter().filter(|(name, _)| name.starts_with(PREFIX)).map(|(k, v)| (k.to_owned(), v.to_owned())).collect();
    loader.without = inputs.without.iter().map(|key| key.to_ascii_lowercase()).collect();
    loader.flags = inputs.flags.iter().map(|(k, v, f)| (k.to_ascii_lowercase(), (v.clone(), (*f).to_owned()))).collect();
    let mut config = Config::default();
    config.walk(&mut loader);
    loader.unknown(inputs.strict);
    loader.rest_of_typos(inputs.strict);
    let moved_in = loader.entries.keys().any(|key| is_of_original(key));
    paths::resolve(&mut config, &inputs.env, &loader.given, moved_in, &mut loader.warnings);
    check::forget_unasked(&mut config, &mut loader.warnings);
    check::check(&config, &loader.given, &mut loader.problems, &mut loader.warnings);
    // Drop all problems of keys that are treated as not set, such as a duplicate, or a default that conflicts with other values.
    loader.problems.retain(|problem| !loader.without.contains(&problem.key.to_ascii_lowercase()));
    if loader.problems.is_empty() {
        let Loader { warnings, given: sources, left_out, overruled, .. } = loader;
        Ok(Loaded { config, warnings, sources, left_out, overruled })
    } else {
        loader.problems.append(&mut loader.left_out);
        Err(ConfigError { problems: loader.problems })
    }
}

fn file_error(place: &str, text: &str) -> ConfigError {
    ConfigError { problems: vec![file_problem(place, text)] }
}

fn file_problem(place: &str, text: &str) -> Problem {
    Problem { component: "config", key: String::new(), value: String::new(), allowed: text.to_owned(), place: place.to_owned() }
}

/// Keys that were set, in lower case, with their source.
pub(crate) type Given = BTreeMap<String, String>;

/// Sets each key from the source with the highest priority.
#[derive(Default)]
struct Loader {
    file_name: String,
    entries: Entries,
    /// Typos by line number. A typo is removed from here once it has been added to a problem or warning about its line.
    typos: BTreeMap<u64, String>,
    /// Environment variables that may be keys: name and value.
    vars: Vec<(String, String)>,
    flags: BTreeMap<String, (String, String)>,
    /// See [`Inputs::without`]; lower case.
    without: BTreeSet<String>,
    prefix: Vec<String>,
    /// All keys of the schema: maps lower case to the documented form.
    known: BTreeMap<String, String>,
    given: Given,
    /// Text of the value with the highest priority so far, for each key.
    said: BTreeMap<String, String>,
    overruled: BTreeMap<String, String>,
    problems: Vec<Problem>,
    /// See [`Loaded::left_out`].
    left_out: Vec<Problem>,
    warnings: Vec<String>,
}

impl Walk for Loader {
    fn field(&mut self, key: &'static str, slot: &mut dyn Value, check: Option<&dyn Check>) {
        let path = join(&self.prefix, key);
        let lower = path.to_ascii_lowercase();
        if self.without.contains(&lower) {
            // Also ignore typos in the line of this key.
            if let Some(entry) = self.entries.get(&lower) {
                self.typos.remove(&entry.line);
            }
            self.known.insert(lower, path);
            return;
        }
        if let Some(entry) = self.entries.get(&lower) {
            let (place, line) = (format!("{}:{}", self.file_name, entry.line), entry.line);
            let before = self.problems.len();
            self.set(&path, &entry.raw.clone(), place, slot, check);
            if let Some(problem) = self.problems.get_mut(before)
                && let Some(typo) = self.typos.remove(&line)
            {
                problem.allowed.push_str(&format!("; {typo}"));
            }
        }
        if let Some((var, text)) = self.vars.iter().find(|(var, _)| names(var, &path)).cloned() {
            let place = format!("environment {var}");
            if text::is_unknown(&text) {
                self.problems.push(problem(&path, &Raw::Text(text), "a value in UTF-8".to_owned(), place));
            } else {
                self.set(&path, &Raw::Text(text), place, slot, check);
            }
        }
        if let Some((text, flag)) = self.flags.get(&lower).cloned() {
            self.set(&path, &Raw::Text(text), format!("flag {flag}"), slot, check);
        }
        self.known.insert(lower, path);
    }

    fn enter(&mut self, section: &str) {
        self.prefix.push(section.to_owned());
    }

    fn leave(&mut self) {
        self.prefix.pop();
    }

    fn items(&mut self, _now: usize) -> usize {
        let list = join(&self.prefix, "");
        let (lower, var) = (list.to_ascii_lowercase(), variable(&list));
        let in_file = self.entries.keys().filter_map(|key| item_number(key.strip_prefix(&lower)?, '.'));
        let in_environment = self.vars.iter().filter_map(|(name, _)| item_number(name.strip_prefix(&var)?, '_'));
        in_file.chain(in_environment).max().unwrap_or(0)
    }
}

impl Loader {
    fn set(&mut self, path: &str, raw: &Raw, place: String, slot: &mut dyn Value, check: Option<&dyn Check>) {
        if let Some(allowed) = meant::instead(path, raw, slot, check) {
            self.left_out.push(problem(path, raw, allowed, place));
            return;
        }
        let allowed = match slot.set(raw) {
            Ok(false) => return,
            Ok(true) => match check.and_then(|c| c.refuse(slot)) {
                None => return self.take(path, if slot.is_secret() { "***".to_owned() } else { slot.show() }, place),
                Some(allowed) => allowed,
            },
            Err(allowed) => allowed,
        };
        self.problems.push(problem(path, raw, allowed, place));
    }

    /// Records the value of a key. It is used unless a later source overrides it.
    fn take(&mut self, path: &str, value: String, place: String) {
        // An invalid value from a lower source no longer matters.
        self.left_out.retain(|problem| problem.key != path);
        let key = path.to_ascii_lowercase();
        let before = self.given.insert(key.clone(), place).zip(self.said.insert(key.clone(), value.clone()));
        if let Some((place, other)) = before.filter(|(_, other)| *other != value) {
            self.overruled.insert(key, format!("{place} says {other}"));
        }
    }

    /// Reports keys of the file and environment variables that belong to no field.
    fn unknown(&mut self, strict: bool) {
        for (lower, entry) in &self.entries {
            if self.without.contains(lower) {
                continue;
            }
            if let Some(shown) = self.known.get(lower) {
                if let Some((section, line)) = entry.below.as_ref().filter(|_| misplaced::stands_below(entry, &self.known)) {
                    let place = format!("{}:{}", self.file_name, entry.line);
                    let text =
                        format!("{shown} ({place}) follows {section} in line {line} but is not in it: indent it if it belongs there");
                    self.warnings.push(text);
                }
                continue;
            }
            if is_unused(lower) {
                self.warnings.push(format!("no effect: {}", entry.key));
                continue;
            }
            let place = format!("{}:{}", self.file_name, entry.line);
            let hint = match self.typos.remove(&entry.line) {
                Some(typo) => format!(": {typo}"),
                None => misplaced::hint(entry, &self.known),
            };
            if strict || is_own_section(lower) {
                let allowed = format!("a known key{hint}");
                let value = entry.raw.show();
                self.problems.push(Problem { component: component_of(&entry.key), key: entry.key.clone(), value, allowed, place });
            } else {
                self.warnings.push(format!("unknown key: {} ({place}){hint}", entry.key));
            }
        }
        for (name, _) in self.vars.iter().filter(|(name, _)| !OTHER_VARS.iter().any(|other| name.starts_with(other))) {
            if !self.known.values().any(|key| names(name, key)) {
                self.warnings.push(format!("no effect: environment {name}"));
            }
        }
    }
}

fn problem(path: &str, raw: &Raw, allowed: String, place: String) -> Problem {
    let value = if is_secret_key(path) { "***".to_owned() } else { raw.show() };
    Problem { component: component_of(path), key: path.to_owned(), value, allowed, place }
}

fn join(prefix: &[String], key: &str) -> String {
    let mut path = prefix.join(".");
    if !path.is_empty() {
        path.push('.');
    }
    path.push_str(key);
    path
}

impl Loader {
    /// Reports the typos that no other message has mentioned. They are in values that were accepted, or in lines that YAML joined to another line.
    fn rest_of_typos(&mut self, strict: bool) {
        for (line, typo) in std::mem::take(&mut self.typos) {
            let place = format!("{}:{line}", self.file_name);
            if strict {
                self.problems.push(file_problem(&place, &typo));
            } else {
                self.warnings.push(format!("{typo} ({place})"));
            }
        }
    }
}

/// True when the environment variable belongs to the key: `WK_CLUSTER_NODEID` to `cluster.nodeId`.
fn names(var: &str, key: &str) -> bool {
    var == variable(key)
}

/// Returns the environment variable of a key, or the prefix of the variables for a section.
fn variable(key: &str) -> String {
    let upper = |c: char| if matches!(c, '.' | '-') { '_' } else { c.to_ascii_uppercase() };
    PREFIX.chars().chain(key.chars().map(upper)).collect()
}

/// True for keys whose values are hidden, even if they are invalid.
pub(crate) fn is_secret_key(path: &str) -> bool {
    let lower = path.to_ascii_lowercase();
    let is_receiver = lower.starts_with("alerts.receivers") && lower.ends_with("url");
    is_receiver
        || ["token", "secret", "auth.users", "password", "plugin.env"].iter().any(|part| lower.contains(part)) && lower != "tokenauthon"
}

/// Collects (key, text, is secret) for every field.
struct Dump {
    text: fn(&dyn Value) -> String,
    prefix: Vec<String>,
    entries: Vec<(String, String, bool)>,
}

impl Walk for Dump {
    fn field(&mut self, key: &'static str, slot: &mut dyn Value, _check: Option<&dyn Check>) {
        self.entries.push((join(&self.prefix, key), (self.text)(slot), slot.is_secret()));
    }

    fn enter(&mut self, section: &str) {
        self.prefix.push(section.to_owned());
    }

    fn leave(&mut self) {
        self.prefix.pop();
    }

    fn items(&mut self, now: usize) -> usize {
        now
    }
}

/// Sets each field from a dump.
struct Restore {
    prefix: Vec<String>,
    texts: BTreeMap<String, String>,
    /// Keys whose values were refused.
    refused: Vec<String>,
}

impl Walk for Restore {
    fn field(&mut self, key: &'static str, slot: &mut dyn Value, _check: Option<&dyn Check>) {
        let path = join(&self.prefix, key);
        // A key that the writer did not know keeps its default.
        if let Some(text) = self.texts.remove(&path)
            && slot.set(&Raw::Text(text)).is_err()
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

    fn items(&mut self, _now: usize) -> usize {
        let list = join(&self.prefix, "");
        self.texts.keys().filter_map(|key| item_number(key.strip_prefix(&list)?, '.')).max().unwrap_or(0)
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
    /// Returns (key, value) of every field in the order of the schema, with secrets as `***`. This is the effective configuration for operators.
    #[must_use]
    pub fn entries(&self) -> Vec<(String, String)> {
        let hide = |(k, v, secret): (_, String, _)| {
            (k, if secret { "***".to_owned() } else { v.trim_end_matches(ITEM_END).replace(ITEM_END, " ") })
        };
        self.dump(written).into_iter().map(hide).collect()
    }

    /// Returns the whole configuration as JSON, including secrets, for the sealed descriptor `config`.
    ///
    /// # Panics
    /// Never: a map of strings is valid JSON.
    pub fn to_json(&self) -> String {
        serde_json::to_string(&self.texts()).expect("a map of strings is always valid JSON")
    }

    /// Returns all keys with their values, including secrets. [`Config::to_json`] writes them.
    pub fn texts(&self) -> BTreeMap<String, String> {
        self.dump(|value| value.show()).into_iter().map(|(k, v, _)| (k, v)).collect()
    }

    /// Reads the output of [`Config::to_json`], also from another version, because programs are upgraded one by one. Missing keys get their defaults,
    /// and unknown keys are ignored.
    ///
    /// # Errors
    /// [`JsonError`] for other text, or for a value that this version refuses.
    pub fn from_json(text: &str) -> Result<Self, JsonError> {
        let (config, mut refused) = Self::known_of_json(text)?;
        refused.pop().map_or(Ok(config), |key| Err(JsonError::Key(key)))
    }

    /// Like [`Config::from_json`], but a value that this version refuses is replaced by the default. Also returns the keys of these values.
    ///
    /// # Errors
    /// [`JsonError`] for other text.
    pub fn known_of_json(text: &str) -> Result<(Self, Vec<String>), JsonError> {
        let mut restore = Restore { prefix: Vec::new(), texts: serde_json::from_str(text)?, refused: Vec::new() };
        let mut config = Self::default();
        config.walk(&mut restore);
        Ok((config, restore.refused))
    }

    fn dump(&self, text: fn(&dyn Value) -> String) -> Vec<(String, String, bool)> {
        let mut dump = Dump { text, prefix: Vec::new(), entries: Vec::new() };
        self.clone().walk(&mut dump);
        dump.entries
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod typed;
