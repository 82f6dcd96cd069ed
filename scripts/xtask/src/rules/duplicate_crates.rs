//! Finds crates that are in the programs in two versions. A release may only contain known duplicates that cannot be
//! avoided.

use std::collections::{BTreeMap, BTreeSet};

use crate::workspace::Metadata;

/// Known duplicates, with the reason.
const KNOWN_DUPLICATES: &[(&str, &str)] = &[
    ("base64", "0.22 of tonic, 0.23 of hyper-util"),
    ("block-buffer", "sha2 0.10 of openraft, md-5 0.11"),
    ("cpufeatures", "sha2 0.10 of openraft, aes 0.9"),
    ("crypto-common", "sha2 0.10 of openraft, md-5 0.11"),
    ("digest", "sha2 0.10 of openraft, md-5 0.11"),
    ("getrandom", "0.2 of ring, 0.3 of ahash and tempfile, 0.4"),
    ("hashbrown", "of several map crates"),
    ("nom", "7 of a parser that rcgen names and does not use, 8 of lettre"),
    ("synstructure", "0.13 of a parser that rcgen names and does not use: it is never built"),
    ("syn", "derive crates of both generations, build only"),
];

pub(crate) fn problems(metadata: &Metadata) -> Vec<String> {
    let linked = metadata.linked_packages();
    let mut versions: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for package in metadata.packages.iter().filter(|pkg| linked.contains(pkg.id.as_str())) {
        versions.entry(&package.name).or_default().insert(&package.version);
    }
    let is_known = |name: &str| KNOWN_DUPLICATES.iter().any(|(known_name, _)| *known_name == name);
    let is_duplicated = |name: &str| versions.get(name).is_some_and(|found| found.len() > 1);
    let unexpected = versions.iter().filter(|(name, found)| found.len() > 1 && !is_known(name));
    let mut problems: Vec<String> = unexpected
        .map(|(name, found)| format!("{name}: {}", found.iter().copied().collect::<Vec<_>>().join(", ")))
        .collect();
    problems.extend(
        KNOWN_DUPLICATES
            .iter()
            .filter(|(known_name, _)| !is_duplicated(known_name))
            .map(|(known_name, _)| format!("{known_name} is no longer a duplicate: take it off the list")),
    );
    problems
}
