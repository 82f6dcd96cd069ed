//! Background work of the main thread: follows the node table, expires SENDs that no worker has taken, and reports
//! overload and waves of logins.

use std::convert::Infallible;
use std::sync::atomic::Ordering;

use tokio::time::sleep;
use wk_admission::ShedStatus;
use wk_os::clock::{monotonic_ms, until_next_tick};
use wk_proto::reasons;
use wk_rpc::Table;
use wk_types::Bucket;

use super::{Gateway, USER_WORKER};
use crate::downlink::can_serve_logins;
use crate::limits::{LOAD_CHECK_INTERVAL, LOGIN_WAVE_MS_MIN};
use crate::login_admission::BucketOwners;
use crate::tokens::SendToken;

/// Health component that fails while SENDs are refused because of overload.
pub(super) const LOAD_COMPONENT: &str = "wk.gateway.load";
/// Health component that fails while a wave of logins waits.
pub(super) const LOGINS_COMPONENT: &str = "wk.gateway.logins";

impl Gateway {
    pub(super) async fn monitor(&self) -> Infallible {
        let mut table = self.node_table.clone();
        let mut shed_status = ShedStatus::default();
        let mut user_workers = BucketOwners::default();
        let mut queued_since_ms = None;
        self.context.set_problem(LOAD_COMPONENT, None);
        self.context.set_problem(LOGINS_COMPONENT, None);
        self.on_table(&table.get(), &mut user_workers);
        loop {
            // Cancel-safe: both futures only wait.
            tokio::select! {
                table = table.changed() => self.on_table(&table, &mut user_workers),
                () = sleep(until_next_tick(LOAD_CHECK_INTERVAL)) => {
                    self.refuse_unsent();
                    self.report_login_wave(&mut queued_since_ms);
                    if shed_status.update(self.metrics.sends_shed.get(), monotonic_ms()) {
                        self.context.set_problem(LOAD_COMPONENT, shed_status.refused().map(reasons::overloaded));
                    }
                }
            }
        }
    }

    fn on_table(&self, table: &Table, user_workers: &mut BucketOwners) {
        let now_ms = monotonic_ms();
        self.shared.table_changed_ms.store(now_ms, Ordering::Relaxed);
        self.shared.set_unavailable_buckets(now_ms, |bucket| !can_serve_logins(table, bucket));
        let owners: BucketOwners = Bucket::all().map(|bucket| table.owner(USER_WORKER, bucket)).collect();
        if owners != *user_workers {
            self.hubs.set_user_workers(&owners);
            *user_workers = owners;
        }
    }

    /// `queued_since_ms`: the time since which each check has found queued logins.
    fn report_login_wave(&self, queued_since_ms: &mut Option<u64>) {
        let queued = u64::try_from(self.metrics.logins_queued.get()).unwrap_or(0);
        let now_ms = monotonic_ms();
        if queued == 0 {
            if queued_since_ms.take().is_some() {
                self.context.set_problem(LOGINS_COMPONENT, None);
            }
        } else if now_ms >= *queued_since_ms.get_or_insert(now_ms) + LOGIN_WAVE_MS_MIN {
            self.context.set_problem(LOGINS_COMPONENT, Some(reasons::login_wave(queued)));
        }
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
