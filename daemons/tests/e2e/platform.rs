//! Runs a node on the oldest kernel and the oldest processor that the manual names.

mod kernel;
#[cfg(target_arch = "x86_64")]
mod processor;
