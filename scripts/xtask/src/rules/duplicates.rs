//! Finds crates that are in the programs in two versions. A release may only contain known duplicates that cannot be avoided.

use std::collections::{BTreeMap, BTreeSet};

use crate::workspace::Metadata;

/// Known duplicates, with the reason.
const KNOWN: &[(&str, &str)] = &[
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
    let linked = metadata.linked();
    let mut versions: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for package in metadata.packages.iter().filter(|p| linked.contains(p.id.as_str())) {
        versions.entry(&package.name).or_default().insert(&package.version);
    }
    let known = |name: &str| KNOWN.iter().any(|(k, _)| *k == name);
    let doubled = |name: &str| versions.get(name).is_some_and(|v| v.len() > 1);
    let new = versions.iter().filter(|(name, v)| v.len() > 1 && !known(name));
    let mut problems: Vec<String> = new.map(|(name, v)| format!("{name}: {}", v.iter().copied().collect::<Vec<_>>().join(", "))).collect();
    problems.extend(KNOWN.iter().filter(|(k, _)| !doubled(k)).map(|(k, _)| format!("{k} is no longer a duplicate: take it off the list")));
    problems
}
