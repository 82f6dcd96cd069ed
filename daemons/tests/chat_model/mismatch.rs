//! A difference between the nodes and the model.

use std::fmt;

/// Context of an error that names the failed comparison. Shrinking keeps it the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Mismatch(pub(crate) &'static str);

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "wrong {}", self.0)
    }
}

pub(crate) fn compare<T: PartialEq + fmt::Debug>(
    comparison: &'static str,
    subject: impl fmt::Debug,
    actual: T,
    expected: T,
) -> anyhow::Result<()> {
    if actual == expected {
        return Ok(());
    }
    Err(anyhow::anyhow!("{subject:?}\n  actual   {actual:?}\n  expected {expected:?}").context(Mismatch(comparison)))
}
