//! Rules of this project that the compiler does not check, one per file.

pub(crate) mod expired_compat;
pub(crate) mod features;
pub(crate) mod frozen_wire_tests;
pub(crate) mod layers;
pub(crate) mod line_width;
pub(crate) mod module_cycles;
pub(crate) mod plain_statements;
pub(crate) mod references;
pub(crate) mod shared_generics;
pub(crate) mod systemd_units;
pub(crate) mod unsafe_code;
pub(crate) mod unused_metrics;
pub(crate) mod url_leaks;

/// Fails if there are problems, and lists one per line.
pub(crate) fn ensure_no_problems(problems: Vec<String>) -> anyhow::Result<()> {
    if problems.is_empty() {
        return Ok(());
    }
    anyhow::bail!("{}", problems.join("\n"))
}
