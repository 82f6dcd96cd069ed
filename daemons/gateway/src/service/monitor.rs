//! Background work of the main thread: follows the node table, expires SENDs that no worker has taken, and reports
//! overload.

use std::convert::Infallible;
use std::sync::atomic::Ordering;

use tokio::time::sleep;
use wk_admission::ShedStatus;
use wk_os::clock::{monotonic_ms, until_next_tick};
use wk_proto::reasons;
use wk_rpc::Table;

use super::Gateway;
use crate::downlink::can_serve_logins;
use crate::limits::LOAD_CHECK_INTERVAL;
use crate::tokens::SendToken;

/// Health component that fails while SENDs are refused because of overload.
pub(super) const LOAD_COMPONENT: &str = "wk.gateway.load";

impl Gateway {
    pub(super) async fn monitor(&self) -> Infallible {
        let mut table = self.node_table.clone();
        let mut shed_status = ShedStatus::default();
        self.context.set_problem(LOAD_COMPONENT, None);
        self.on_table(&table.get());
        loop {
            // Cancel-safe: both futures only wait.
            tokio::select! {
                table = table.changed() => self.on_table(&table),
                () = sleep(until_next_tick(LOAD_CHECK_INTERVAL)) => {
                    self.refuse_unsent();
                    if shed_status.update(self.metrics.sends_shed.get(), monotonic_ms()) {
                        self.context.set_problem(LOAD_COMPONENT, shed_status.refused().map(reasons::overloaded));
                    }
                }
            }
        }
    }

    fn on_table(&self, table: &Table) {
        let now_ms = monotonic_ms();
        self.shared.table_changed_ms.store(now_ms, Ordering::Relaxed);
        self.shared.set_unavailable_buckets(now_ms, |bucket| !can_serve_logins(table, bucket));
    }

    fn refuse_unsent(&self) {
        let Some(links) = self.links.get() else { return };
        let expired = links.user.take_expired_sends(monotonic_ms());
        if !expired.is_empty() {
            let ids: Vec<_> = expired.iter().map(|(_, raw)| SendToken::from_raw(*raw).0).collect();
            self.hubs.refuse_unsent(&ids);
        }
    }
}
