//! Finds the right place of a key that is in the wrong section or misspelled.

use std::collections::BTreeMap;

use crate::file::Entry;

/// Maximum number of sections that a message lists for a key.
const SECTIONS_MAX: usize = 3;

/// Lists whose items are sections.
const LIST_KEYS: [&str; 2] = ["webhook.endpoints", "alerts.receivers"];

/// Returns advice about an unknown key, to append to a message; empty if no key is similar. `known_keys` maps keys in
/// lower case to their documented form.
pub(crate) fn unknown_key_hint(entry: &Entry, known_keys: &BTreeMap<String, String>) -> String {
    let lower = entry.key.to_ascii_lowercase();
    let mut suffixes = LIST_KEYS.iter().filter_map(|list| lower.strip_prefix(list));
    if suffixes.any(|rest| !rest.trim_start_matches('.').starts_with(|c: char| c.is_ascii_digit())) {
        return ", it is a list: each item begins with `- name: …`".to_owned();
    }
    if let Some((section, line)) = &entry.empty_section_above
        && is_missing_indent(entry, known_keys)
    {
        return format!(", it belongs to {section} in line {line}: indent it");
    }
    if known_keys.keys().any(|key| is_in_section(key, &lower)) {
        return ", it is a section: write its keys below it, indented, each as `key: value`".to_owned();
    }
    if let Some((parent, key)) = known_keys.iter().find(|(key, _)| is_in_section(&lower, key)) {
        if known_keys.contains_key(&format!("{parent}.max")) {
            return format!(", {key} takes a value, or the keys min and max");
        }
        return format!(", {key} takes a value and no keys");
    }
    let nearest =
        known_keys.iter().map(|(k, documented_key)| (strsim::damerau_levenshtein(k, &lower), documented_key)).min();
    let nearest_within = |distance_max: usize| {
        nearest
            .filter(|(distance, _)| *distance <= distance_max && distance * 2 < lower.len())
            .map(|(_, documented_key)| documented_key.clone())
    };
    // Look for a section that was indented by mistake, as in `external.webhook.httpAddr`.
    // Skip this if only one letter is wrong, as in `webhooks.httpAddr`.
    let mut rest = if nearest_within(1).is_none() { lower.as_str() } else { "" };
    while let Some((_, tail)) = rest.split_once('.') {
        rest = tail;
        if let Some(documented_key) = known_keys.get(rest) {
            let section_name = documented_key.split('.').next().unwrap_or(documented_key);
            return format!(", {section_name} must not be indented: {documented_key}");
        }
    }
    let leaf = lower.rsplit('.').next().unwrap_or(&lower);
    let same_name_keys: Vec<&str> = known_keys
        .iter()
        .filter(|(key, _)| is_in_section(key, "") && key.ends_with(&format!(".{leaf}")))
        .map(|(_, documented_key)| documented_key.as_str())
        .collect();
    let candidates = match same_name_keys.len() {
        1..=SECTIONS_MAX => Some(same_name_keys.join(" or ")),
        _ => None,
    };
    match nearest_within(1).or(candidates).or_else(|| nearest_within(3)) {
        Some(suggestion) => format!(", did you mean {suggestion}?"),
        None if same_name_keys.is_empty() => String::new(),
        None => ", it belongs to a section".to_owned(),
    }
}

/// True when the key is directly below an empty section that has a key with this name.
pub(crate) fn is_missing_indent(entry: &Entry, known_keys: &BTreeMap<String, String>) -> bool {
    let leaf = entry.key.rsplit('.').next().unwrap_or(&entry.key);
    entry
        .empty_section_above
        .as_ref()
        .is_some_and(|(section, _)| known_keys.contains_key(&format!("{section}.{leaf}").to_ascii_lowercase()))
}

fn is_in_section(key: &str, section: &str) -> bool {
    section.is_empty() || key.strip_prefix(section).is_some_and(|rest| rest.starts_with('.'))
}
