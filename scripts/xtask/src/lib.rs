//! Commands of `cargo xtask`, and the parts that `xtask-nodes` shares with them.
//!
//! `check` only reads, and `fix` writes. Commands that take long show what they are doing. The project's own rules are
//! in `rules`, one per file.

pub mod affected;
pub mod archive;
pub mod boot;
pub mod browser_tests;
pub mod build;
pub mod chart;
pub mod check;
pub mod conformance;
pub mod deb;
pub mod deny;
pub mod e2e;
pub mod failure_summary;
mod metrics_doc;
pub mod rootfs;
mod rules;
pub mod steps;
pub mod third_party;
pub mod workspace;
