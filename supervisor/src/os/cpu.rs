//! Checks that the processor has the features for which RocksDB was compiled. The cluster daemon cannot run without
//! them.
//!
//! The Rust code needs no feature, so this check runs on every processor of its architecture.

/// The processor lacks features that the programs need.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the processor lacks {}, which these programs need (x86-64-v2)", .0.join(", "))]
pub struct MissingFeatures(Vec<&'static str>);

/// Remedy for [`MissingFeatures`].
pub(crate) const ADVICE: &str =
    "give a virtual machine the processor type `host` or x86-64-v2, or build with `cargo install`";

/// Checks the features that `scripts/rocksdb` has named during the build. A build without that script needs none.
pub(crate) fn check() -> Result<(), MissingFeatures> {
    check_features(option_env!("ROCKSDB_CPU_FEATURES").unwrap_or_default())
}

fn check_features(required: &'static str) -> Result<(), MissingFeatures> {
    let missing: Vec<_> = required.split_whitespace().filter(|name| !has_feature(name)).collect();
    if missing.is_empty() { Ok(()) } else { Err(MissingFeatures(missing)) }
}

/// An unknown feature counts as missing, so a new compiler flag cannot go unchecked.
fn has_feature(name: &str) -> bool {
    #[cfg(target_arch = "x86_64")]
    let features = [
        ("SSE3", is_x86_feature_detected!("sse3")),
        ("SSSE3", is_x86_feature_detected!("ssse3")),
        ("SSE4.1", is_x86_feature_detected!("sse4.1")),
        ("SSE4.2", is_x86_feature_detected!("sse4.2")),
        ("POPCNT", is_x86_feature_detected!("popcnt")),
    ];
    #[cfg(not(target_arch = "x86_64"))]
    let features: [(&str, bool); 0] = [];
    features.contains(&(name, true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn build_without_requirements_runs_anywhere() {
        assert_eq!(check_features(""), Ok(()));
    }

    #[test]
    fn unknown_feature_is_missing() {
        assert_eq!(check_features("WARP"), Err(MissingFeatures(vec!["WARP"])));
    }
}
