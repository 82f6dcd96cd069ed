//! Logs, metrics and message traces, set up in the same way in every daemon.
//!
//! Logs go to standard error, one line for each event. The program that starts the process decides where they are
//! stored. A [`Metrics`] holds the metrics of the process and returns them as Prometheus text. This crate opens no
//! socket and starts no thread.

#![warn(missing_docs, clippy::missing_errors_doc)]

mod damaged;
mod invariant;
mod log;
mod merge;
mod metrics;
mod panic;
mod process;
mod rate_limit;
pub mod trace;

pub use damaged::{Damaged, OkOrReport, read_text_or_report};
pub use invariant::report_broken_invariant;
pub use log::{FilterError, InitError, LogFormat, LogHandle, init_logging};
pub use merge::{daemon_labels, merge_metrics};
pub use metrics::{
    CounterGrid, CounterVec, GaugeVec, Grid, HistogramGrid, HistogramVec, LATENCY_BUCKETS_S, Label, Metrics,
};
pub use panic::{log_caught_panic, log_fatal_panic};
pub use prometheus::local::LocalHistogram;
pub use prometheus::{Histogram, IntCounter, IntGauge, IntGaugeVec};
pub use rate_limit::LogRateLimiter;
