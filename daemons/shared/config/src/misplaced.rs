//! Finds the right place of a key that is in the wrong section or misspelled.

use std::collections::BTreeMap;

use crate::file::Entry;

/// Maximum number of sections that a message lists for a key.
const SECTIONS_MAX: usize = 3;

/// Lists whose items are sections.
const LISTS: [&str; 2] = ["webhook.endpoints", "alerts.receivers"];

/// Returns advice about an unknown key, to append to a message; empty if no key is similar. `known` maps keys in lower case to their documented form.
pub(crate) fn hint(entry: &Entry, known: &BTreeMap<String, String>) -> String {
    let lower = entry.key.to_ascii_lowercase();
    let mut rests = LISTS.iter().filter_map(|list| lower.strip_prefix(list));
    if rests.any(|rest| !rest.trim_start_matches('.').starts_with(|c: char| c.is_ascii_digit())) {
        return ", it is a list: each item begins with `- name: …`".to_owned();
    }
    if let Some((section, line)) = entry.below.as_ref().filter(|_| stands_below(entry, known)) {
        return format!(", it belongs to {section} in line {line}: indent it");
    }
    if known.keys().any(|key| within(key, &lower)) {
        return ", it is a section: write its keys below it, indented, each as `key: value`".to_owned();
    }
    if let Some(key) = known.iter().find_map(|(key, shown)| within(&lower, key).then_some(shown)) {
        return format!(", {key} takes a value and no keys");
    }
    let near = known.iter().map(|(k, shown)| (strsim::damerau_levenshtein(k, &lower), shown)).min();
    let near = |most: usize| near.filter(|(distance, _)| *distance <= most && distance * 2 < lower.len()).map(|(_, shown)| shown.clone());
    // Look for a section that was indented by mistake, as in `external.webhook.httpAddr`.
    // Skip this if only one letter is wrong, as in `webhooks.httpAddr`.
    let mut rest = if near(1).is_none() { lower.as_str() } else { "" };
    while let Some((_, below)) = rest.split_once('.') {
        rest = below;
        if let Some(shown) = known.get(rest) {
            let first = shown.split('.').next().unwrap_or(shown);
            return format!(", {first} must not be indented: {shown}");
        }
    }
    let last = lower.rsplit('.').next().unwrap_or(&lower);
    let sections: Vec<&str> =
        known.iter().filter(|(key, _)| within(key, "") && key.ends_with(&format!(".{last}"))).map(|(_, shown)| shown.as_str()).collect();
    let named = (1..=SECTIONS_MAX).contains(&sections.len()).then(|| sections.join(" or "));
    match near(1).or(named).or_else(|| near(3)) {
        Some(meant) => format!(", did you mean {meant}?"),
        None if sections.is_empty() => String::new(),
        None => ", it belongs to a section".to_owned(),
    }
}

/// True when the key is directly below an empty section that has a key with this name.
pub(crate) fn stands_below(entry: &Entry, known: &BTreeMap<String, String>) -> bool {
    let last = entry.key.rsplit('.').next().unwrap_or(&entry.key);
    entry.below.as_ref().is_some_and(|(section, _)| known.contains_key(&format!("{section}.{last}").to_ascii_lowercase()))
}

fn within(key: &str, section: &str) -> bool {
    section.is_empty() || key.strip_prefix(section).is_some_and(|rest| rest.starts_with('.'))
}
