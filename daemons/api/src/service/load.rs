//! Connects the admission control of messages with the node table and with the status of this daemon.

use tokio::time::sleep;
use wk_admission::ShedStatus;
use wk_business::node::send_admission::SendAdmission;
use wk_lifecycle::Context;
use wk_os::clock::{monotonic_ms, until_next_tick};
use wk_proto::reasons;
use wk_telemetry::IntCounter;

use super::LOAD_COMPONENT;
use crate::limits::LOAD_CHECK_INTERVAL;

/// Never returns.
pub(super) async fn watch_load(context: Context, admission: SendAdmission, shed_total: IntCounter) {
    let mut table = context.node_table();
    let mut status = ShedStatus::default();
    context.set_problem(LOAD_COMPONENT, None);
    loop {
        // Cancel-safe: both futures only wait.
        tokio::select! {
            _ = table.changed() => admission.on_table_changed(),
            () = sleep(until_next_tick(LOAD_CHECK_INTERVAL)) => {
                if status.update(shed_total.get(), monotonic_ms()) {
                    context.set_problem(LOAD_COMPONENT, status.refused().map(reasons::overloaded));
                }
            }
        }
    }
}
