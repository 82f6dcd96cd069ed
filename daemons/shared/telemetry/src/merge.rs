//! Merges the metrics pages of several processes into one.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};

/// Lines of one family.
#[derive(Default)]
struct Family<'a> {
    help_line: Option<&'a str>,
    type_line: Option<&'a str>,
    samples: Vec<String>,
}

/// Merges Prometheus pages into one valid page. Families are sorted by name, and samples keep the order of the pages.
/// Each element of `pages` has labels to add to all samples, such as `daemon="api",slot="0"`, and the page.
pub fn merge_metrics<'a>(mut pages: impl Iterator<Item = (String, &'a str)>) -> String {
    merge(&mut pages)
}

/// Not generic, so that the profile `dev` optimises it with this crate. Its callers are not optimised.
fn merge(pages: &mut dyn Iterator<Item = (String, &str)>) -> String {
    let mut families: BTreeMap<&str, Family<'_>> = BTreeMap::new();
    for (labels, page) in pages {
        // Samples of a histogram (`x_bucket`) belong to the family that the last TYPE line named.
        let mut current = "";
        for line in page.lines() {
            if let Some(rest) = line.strip_prefix("# HELP ") {
                let name = rest.split(' ').next().unwrap_or_default();
                families.entry(name).or_default().help_line.get_or_insert(line);
            } else if let Some(rest) = line.strip_prefix("# TYPE ") {
                current = rest.split(' ').next().unwrap_or_default();
                families.entry(current).or_default().type_line.get_or_insert(line);
            } else if !line.is_empty() && !line.starts_with('#') {
                let name = line.split(['{', ' ']).next().unwrap_or_default();
                let family = if !current.is_empty() && name.starts_with(current) { current } else { name };
                families.entry(family).or_default().samples.push(add_labels(line, name, &labels));
            }
        }
    }
    let mut out = String::new();
    for family in families.values().filter(|family| !family.samples.is_empty()) {
        for line in
            family.help_line.into_iter().chain(family.type_line).chain(family.samples.iter().map(String::as_str))
        {
            // The error is ignored: writing to a string cannot fail.
            writeln!(out, "{line}").ok();
        }
    }
    out
}

/// Returns the labels that name a process on `/metrics`.
pub fn daemon_labels(daemon: impl Display, slot: impl Display) -> String {
    format!("daemon=\"{daemon}\",slot=\"{slot}\"")
}

/// Returns the sample line with `labels` inserted before its own labels.
fn add_labels(line: &str, name: &str, labels: &str) -> String {
    let rest = line.get(name.len()..).unwrap_or_default();
    match rest.strip_prefix('{') {
        Some(existing) if existing.starts_with('}') => format!("{name}{{{labels}{existing}"),
        Some(existing) => format!("{name}{{{labels},{existing}"),
        None => format!("{name}{{{labels}}}{rest}"),
    }
}
