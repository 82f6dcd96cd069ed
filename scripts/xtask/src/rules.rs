//! Rules of this project that the compiler does not check, one per file.

pub(crate) mod duplicates;
pub(crate) mod features;
pub(crate) mod layers;
pub(crate) mod length;
pub(crate) mod licences;
pub(crate) mod metrics;
pub(crate) mod references;
pub(crate) mod released_tests;
pub(crate) mod requests;
pub(crate) mod units;
pub(crate) mod unsafe_code;
pub(crate) mod until;

/// Fails if there are problems, and lists one per line.
pub(crate) fn verdict(problems: Vec<String>) -> anyhow::Result<()> {
    if problems.is_empty() {
        return Ok(());
    }
    anyhow::bail!("{}", problems.join("\n"))
}
