//! Decides whether an unknown key or variable was meant to be a real one, and says which.

use std::collections::BTreeMap;
use std::iter::successors;

use strsim::damerau_levenshtein;

use crate::env::{ENV_PREFIX, env_var_name};
use crate::file::Entry;
use crate::schema::Config;

/// Maximum number of keys that a message suggests.
const SUGGESTIONS_MAX: usize = 3;
/// A name with at least this many letters is unlikely to belong to another program, unlike `addr` or `password`.
const DISTINCT_LETTERS_MIN: usize = 9;
/// Lists whose items are sections.
const LIST_KEYS: [&str; 2] = ["webhook.endpoints", "alerts.receivers"];

/// Keys of the schema, also those of an item in each list. It maps lower case to the documented form.
pub(crate) struct KeyHints(BTreeMap<String, String>);

impl KeyHints {
    /// `loaded_keys` has the keys of all items that the configuration has.
    pub(crate) fn new(loaded_keys: &BTreeMap<String, String>) -> Self {
        Self(Config::all_keys().map(|key| (key.to_ascii_lowercase(), key)).chain(loaded_keys.clone()).collect())
    }

    /// True for the name of a section, in lower case.
    pub(crate) fn is_section(&self, name: &str) -> bool {
        self.0.keys().any(|key| key.strip_prefix(name).is_some_and(|rest| rest.starts_with('.')))
    }

    /// True when the key is directly below an empty section that has a key with this name.
    pub(crate) fn is_missing_indent(&self, entry: &Entry) -> bool {
        entry.empty_section_above.as_ref().is_some_and(|(section, _)| {
            self.0.contains_key(&format!("{section}.{}", leaf(&entry.key)).to_ascii_lowercase())
        })
    }

    /// If a slip has joined a real key and its value into one name, returns that key and what it expects.
    pub(crate) fn joined_with_value(&self, name: &str) -> Option<(&str, &'static str)> {
        let lower = name.to_ascii_lowercase();
        self.0.iter().find_map(|(key, documented)| {
            let expected = match lower.strip_prefix(key)?.chars().next()? {
                '.' if self.is_section(key) => "a value, or the keys min and max",
                '.' => "a value and no keys; put a value with a colon in quotes",
                c if is_key_char(c) => return None,
                _ => "a colon and a space after the key",
            };
            Some((documented.as_str(), expected))
        })
    }

    /// Returns advice about an unknown key. `None`: it is far from all real ones.
    pub(crate) fn for_key(&self, entry: &Entry) -> Option<String> {
        let lower = entry.key.to_ascii_lowercase();
        let mut suffixes = LIST_KEYS.iter().filter_map(|list| lower.strip_prefix(list));
        if suffixes.any(|rest| !rest.trim_start_matches('.').starts_with(|c: char| c.is_ascii_digit())) {
            return Some("it is a list: each item begins with `- name: …`".to_owned());
        }
        if !lower.chars().all(is_key_char) {
            return Some("which is one word, followed by a colon and a space".to_owned());
        }
        if let Some((section, line)) = &entry.empty_section_above
            && self.is_missing_indent(entry)
        {
            return Some(format!("it belongs to {section} in line {line}: indent it"));
        }
        if self.is_section(&lower) {
            return Some("it is a section: write its keys below it, indented, each as `key: value`".to_owned());
        }
        let is_in_real_section = lower.rsplit_once('.').is_none_or(|(section, _)| self.is_section(section));
        // One wrong letter, as in `webhooks.httpAddr`, is more likely than a wrong indent.
        if self.nearest(&lower, 1).is_none()
            && let Some(advice) = self.for_indented_key(&lower, is_in_real_section)
        {
            return Some(advice);
        }
        match self.similar(&lower, is_in_real_section).as_slice() {
            [] => None,
            keys if keys.len() > SUGGESTIONS_MAX => Some("it belongs to another section".to_owned()),
            keys => Some(format!("did you mean {}?", keys.join(" or "))),
        }
    }

    /// Returns advice if the name, in lower case, ends with a whole key, as in `external.webhook.httpAddr`.
    pub(crate) fn for_indented_key(&self, name: &str, is_in_real_section: bool) -> Option<String> {
        let mut candidates = tails(name).skip(1).filter(|tail| is_in_real_section || is_distinct(tail));
        let key = candidates.find_map(|tail| self.0.get(tail))?;
        Some(format!("{} must not be indented: {key}", key.split('.').next().unwrap_or(key)))
    }

    /// Returns advice about an unknown variable. `None`: it is far from all real ones. `file_var` returns the
    /// variable that names a file for a key, if it has one.
    pub(crate) fn for_variable(&self, var: &str, file_var: impl Fn(&str) -> Option<String>) -> Option<String> {
        let name = variable_path(var);
        // This variable names the file, and is no key.
        if name.starts_with("conf") || damerau_levenshtein(&name, "config") <= 1 {
            return Some("did you mean WK_CONFIG?".to_owned());
        }
        let stem = name.rsplit_once('.').filter(|(_, last)| damerau_levenshtein(last, "file") <= 1);
        let mut keys = self.similar(&name, false);
        if keys.is_empty() {
            keys = self.similar(stem?.0, false);
        }
        let names_file = stem.is_some() || name.ends_with("file");
        let variable = |key: &&str| match file_var(key) {
            Some(file_var) if names_file => file_var,
            _ => env_var_name(key),
        };
        let variables: Vec<String> = keys.iter().take(SUGGESTIONS_MAX).map(variable).collect();
        if variables.is_empty() { None } else { Some(format!("did you mean {}?", variables.join(" or "))) }
    }

    /// Returns the keys that a name may stand for. The likeliest kind of mistake that explains it decides.
    fn similar(&self, name: &str, is_in_real_section: bool) -> Vec<&str> {
        if let Some(key) = self.nearest(name, 1) {
            return vec![key];
        }
        // The right name in the wrong section.
        for tail in tails(name).filter(|tail| is_in_real_section || is_distinct(tail)).map(letters) {
            let keys: Vec<&str> = self.keys().filter(|key| tails(key).any(|other| letters(other) == tail)).collect();
            if !keys.is_empty() {
                return keys;
            }
        }
        let whole = letters(name);
        let with_suffix = || self.keys().filter(|key| is_distinct(key) && whole.starts_with(&letters(key))).last();
        let in_other_section = || tails(name).filter(|tail| is_distinct(tail)).find_map(|tail| self.nearest(tail, 2));
        self.nearest(name, 3).or_else(with_suffix).or_else(in_other_section).into_iter().collect()
    }

    /// Returns the key that needs the fewest edits, not counting letter case and separators. A short key allows fewer
    /// edits than `edits_max`.
    fn nearest(&self, name: &str, edits_max: usize) -> Option<&str> {
        let name = letters(name);
        let with_edits = self.keys().filter_map(|key| {
            let allowed = edits_max.min(leaf(key).len() / 5 + 1);
            let key_letters = letters(key);
            if key_letters.len().abs_diff(name.len()) > allowed {
                return None;
            }
            let edits = damerau_levenshtein(&key_letters, &name);
            (edits <= allowed).then_some((edits, key))
        });
        with_edits.min().map(|(_, key)| key)
    }

    fn keys(&self) -> impl Iterator<Item = &str> {
        self.0.values().map(String::as_str)
    }
}

/// True for a character of the name of a key or variable.
pub(crate) fn is_key_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_')
}

/// Returns a key for a message. A part that is not a word is left out, because a slip has probably put a value there.
pub(crate) fn printable(key: &str) -> String {
    match key.split_once(|c| !is_key_char(c)) {
        Some((start, _)) => without_leaf(start),
        None => key.to_owned(),
    }
}

/// Replaces the last part of a key by an ellipsis.
pub(crate) fn without_leaf(key: &str) -> String {
    format!("{}…", key.strip_suffix(leaf(key)).unwrap_or_default())
}

/// Returns the name of a variable in the form of a key in lower case: `cluster.nodeid` for `WK_CLUSTER_NODEID`.
pub(crate) fn variable_path(var: &str) -> String {
    var.get(ENV_PREFIX.len()..).unwrap_or_default().to_ascii_lowercase().replace('_', ".")
}

fn leaf(key: &str) -> &str {
    key.rsplit('.').next().unwrap_or(key)
}

/// Returns `a.b.c`, `b.c` and `c`.
fn tails(key: &str) -> impl Iterator<Item = &str> {
    successors(Some(key), |rest| Some(rest.split_once('.')?.1))
}

/// Returns the letters and digits of a name, in lower case.
fn letters(name: &str) -> String {
    name.chars().filter(char::is_ascii_alphanumeric).map(|c| c.to_ascii_lowercase()).collect()
}

fn is_distinct(name: &str) -> bool {
    letters(name).len() >= DISTINCT_LETTERS_MIN
}
