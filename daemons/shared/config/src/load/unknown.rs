//! Reports keys and variables that belong to no field. One that is close to a real one is an error, because the node
//! would run without the setting that was meant.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use super::file_problem;
use crate::env::{Env, env_var_name};
use crate::file::Entry;
use crate::key_hints::{KeyHints, is_key_char, printable, variable_path, without_leaf};
use crate::kubernetes::resembles_service_var;
use crate::problem::{Problem, Source};
use crate::secret_file::VAR_SUFFIX;
use crate::typos::Typo;
use crate::unused::{has_unused_keys, is_in_new_section, is_unused};
use crate::v3_variables::is_v3_variable;

/// Adds the problems and warnings of one load.
pub(super) struct Reporter<'a> {
    pub(super) file_name: &'a str,
    /// Keys that were loaded: maps lower case to the documented form.
    pub(super) known_keys: &'a BTreeMap<String, String>,
    /// True: all unknown keys and variables are errors.
    pub(super) strict: bool,
    pub(super) problems: &'a mut Vec<Problem>,
    pub(super) warnings: &'a mut Vec<String>,
}

impl Reporter<'_> {
    /// Reports the unknown keys among `entries`, and all `typos`.
    pub(super) fn report_keys(&mut self, entries: &[&Entry], mut typos: BTreeMap<u64, Typo>) {
        let known_keys = self.known_keys;
        let hints = LazyCell::new(|| KeyHints::new(known_keys));
        for entry in entries {
            let lower = entry.key.to_ascii_lowercase();
            let place = format!("{}:{}", self.file_name, entry.line);
            if let Some(key) = known_keys.get(&lower) {
                if let Some((section, line)) = &entry.empty_section_above
                    && hints.is_missing_indent(entry)
                {
                    self.warnings.push(format!(
                        "{key} ({place}) follows {section} in line {line} but is not in it: indent it if it belongs \
                         there"
                    ));
                }
                continue;
            }
            let is_empty = entry.raw.to_text().is_empty();
            if is_empty && (hints.is_section(&lower) || has_unused_keys(&lower) || is_unused(&lower)) {
                continue;
            }
            if is_unused(&lower) && hints.for_indented_key(&lower, false).is_none() {
                self.warnings.push(format!("no effect: {}", printable(&entry.key)));
                continue;
            }
            self.report_key(entry, &hints, typos.remove(&entry.line), place);
        }
        for (line, Typo { text, .. }) in typos {
            let place = format!("{}:{line}", self.file_name);
            // Without an entry, YAML has read the line as a part of another value, so its key is lost.
            if self.strict || entries.iter().all(|entry| entry.line != line) {
                self.problems.push(file_problem(&place, &text));
            } else {
                self.warnings.push(format!("{text} ({place})"));
            }
        }
    }

    fn report_key(&mut self, entry: &Entry, hints: &KeyHints, typo: Option<Typo>, place: String) {
        let typo = typo.map(|typo| format!("; {}", typo.text)).unwrap_or_default();
        if let Some((key, expected)) = hints.joined_with_value(&entry.key) {
            self.problems.push(Problem::new(key, format!("{expected}{typo}"), Source::File(place)));
            return;
        }
        let mut name = printable(&entry.key);
        // A key without a value may be a part of a value, as in `{secret: abc,def}`.
        if entry.raw.to_text().is_empty() {
            name = without_leaf(&name);
        }
        let hint = hints.for_key(entry).map(|hint| format!(", {hint}"));
        if hint.is_some() || self.strict || is_in_new_section(&entry.key.to_ascii_lowercase()) {
            let allowed = format!("a known key{}{typo}", hint.unwrap_or_default());
            self.problems.push(Problem::new(&name, allowed, Source::File(place)));
        } else {
            self.warnings.push(format!("unknown key: {name} ({place}){typo}"));
        }
    }

    /// Reports the unknown variables. `file_vars`: the variables `WK_<KEY>_FILE` of all secrets.
    pub(super) fn report_variables(&mut self, env: &Env, file_vars: &BTreeSet<String>) {
        let known_keys = self.known_keys;
        let hints = LazyCell::new(|| KeyHints::new(known_keys));
        let file_var = |key: &str| file_vars.get(&(env_var_name(key) + VAR_SUFFIX)).cloned();
        for (var, _) in env.iter().filter(|(var, _)| env.is_key_variable(&var.to_ascii_uppercase())) {
            if file_vars.contains(var) || known_keys.values().any(|key| env_var_name(key) == var) {
                continue;
            }
            // A slip such as `WK_MANAGERTOKEN:abc=` puts the value into the name.
            let word = var.split(|c| !is_key_char(c)).next().unwrap_or_default();
            let name = if word == var { var.to_owned() } else { format!("{word}…") };
            let is_harmless = resembles_service_var(var) || is_unused(&variable_path(var));
            let hint = hints.for_variable(word, file_var).map(|hint| format!(", {hint}"));
            let allowed = if !is_harmless && is_v3_variable(var) {
                format!(
                    "no variable of WuKongIM 3, whose settings this server does not read (`wksupervisor init` writes a \
                     configuration){}",
                    hint.unwrap_or_default()
                )
            } else if !is_harmless && (hint.is_some() || self.strict) {
                format!("a known variable{}", hint.unwrap_or_default())
            } else {
                self.warnings.push(format!("no effect: environment {name}"));
                continue;
            };
            self.problems.push(Problem::new(&name, allowed, Source::Env(name.clone())));
        }
    }
}
