//! Admission control for the messages of backends.

use std::sync::Arc;

use parking_lot::Mutex;
use wk_admission::{Admission, SenderRate};
use wk_base::clock::monotonic_ms;
use wk_telemetry::IntCounter;
use wk_types::{BUCKETS, Bucket};

use crate::limits::SENDBATCH_CONCURRENCY;

/// Decides which messages are refused during overload. Clones share their state.
#[derive(Debug, Clone)]
pub struct SendAdmission {
    /// `None`: every message is admitted.
    state: Option<Arc<Mutex<State>>>,
    shed_total: IntCounter,
}

#[derive(Debug)]
struct State {
    admission: Admission,
    /// Rates by the bucket of `from_uid`. Senders in the same bucket count as one.
    rates: Vec<SenderRate>,
}

impl SendAdmission {
    pub fn new(is_enabled: bool, shed_total: IntCounter) -> Self {
        let state = || State {
            admission: Admission::new(u32::try_from(SENDBATCH_CONCURRENCY).unwrap_or(u32::MAX)),
            rates: vec![SenderRate::default(); BUCKETS.into()],
        };
        Self { state: is_enabled.then(|| Arc::new(Mutex::new(state()))), shed_total }
    }

    /// Records a change of the node table. The delays of a failover or roll are no overload.
    pub fn on_table_changed(&self) {
        self.state.iter().for_each(|state| state.lock().admission.set_disrupted_at(monotonic_ms()));
    }

    /// Returns whether a message of this user is admitted.
    pub(super) fn admit(&self, from_uid: &str, now_ms: u64) -> bool {
        let Some(state) = &self.state else { return true };
        let State { admission, rates } = &mut *state.lock();
        let rate = rates.get_mut(usize::from(Bucket::for_key(from_uid).index()));
        let is_admitted = rate.is_none_or(|rate| admission.admit(rate, now_ms));
        self.shed_total.inc_by(u64::from(!is_admitted));
        is_admitted
    }

    /// Records the response to an admitted message.
    pub(super) fn on_response(&self, admitted_ms: u64) {
        self.state.iter().for_each(|state| state.lock().admission.on_response(admitted_ms, monotonic_ms()));
    }
}
