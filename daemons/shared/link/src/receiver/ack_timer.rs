//! Decides when the next ack of a stream is sent.
//!
//! Each ack wakes two processes. So acks that nobody awaits are delayed until a tick that all streams of the process
//! share.
//!
//! An ack is sent at once if the sender's credit is nearly used up, if a request waits for the result of an item (a
//! CONNACK, a `/message/send`), or if eight items are settled. So after a crash of the receiver, up to seven settled
//! items are repeated. A gateway needs no ack for a SEND, because it sees the SENDACK. The timer runs only while an ack
//! is due.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, Sleep};
use wk_os::clock::until_next_tick;

use crate::inbox::AckUrgency;

/// Interval of the shared tick.
const ACK_INTERVAL: Duration = Duration::from_millis(50);
/// An ack that only confirms receipt waits this many further ticks, so that it can include the outcome. The outcome
/// waits for the acks of up to two other links.
const RECEIPT_DELAY_TICKS: u32 = 3;
/// No ack is delayed for this time after a change of the node table. Drains, restarts and the steps of a move begin
/// with such a change, and wait for acks.
const EXPEDITE_PERIOD: Duration = Duration::from_secs(2);

/// Time of the last change of the node table. Clones share it.
#[derive(Clone, Default)]
pub(super) struct LastTableChange(Arc<Mutex<Option<Instant>>>);

impl LastTableChange {
    pub(super) fn record(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    fn is_recent(&self) -> bool {
        self.0.lock().is_some_and(|changed_at| changed_at.elapsed() < EXPEDITE_PERIOD)
    }
}

pub(super) struct AckTimer {
    /// Time at which the next ack must be sent.
    sleep: Pin<Box<Sleep>>,
    /// Urgency for which `sleep` was set.
    urgency: AckUrgency,
    last_table_change: LastTableChange,
}

impl AckTimer {
    pub(super) fn new(last_table_change: LastTableChange) -> Self {
        Self { sleep: Box::pin(tokio::time::sleep(Duration::ZERO)), urgency: AckUrgency::Idle, last_table_change }
    }

    /// True when an ack of this urgency must be sent now. Otherwise [`AckTimer::elapsed`] waits until it is due.
    pub(super) fn is_due(&mut self, urgency: AckUrgency, closing: bool) -> bool {
        let old_urgency = std::mem::replace(&mut self.urgency, urgency);
        let further_ticks = match urgency {
            AckUrgency::Idle => return false,
            AckUrgency::Immediate => return true,
            _ if closing || self.last_table_change.is_recent() => return true,
            AckUrgency::Received => RECEIPT_DELAY_TICKS,
            AckUrgency::Settled => 0,
        };
        if urgency > old_urgency {
            self.sleep.as_mut().reset(Instant::now() + until_next_tick(ACK_INTERVAL) + ACK_INTERVAL * further_ticks);
        }
        self.sleep.is_elapsed()
    }

    pub(super) async fn elapsed(&mut self) {
        self.sleep.as_mut().await;
    }

    pub(super) fn on_ack_sent(&mut self) {
        self.urgency = AckUrgency::Idle;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn outcome_is_due_at_the_next_tick_and_receipt_later() {
        let mut timer = AckTimer::new(LastTableChange::default());
        assert!(!timer.is_due(AckUrgency::Received, false));
        tokio::time::advance(ACK_INTERVAL * 2).await;
        assert!(!timer.is_due(AckUrgency::Received, false));
        assert!(!timer.is_due(AckUrgency::Settled, false));
        assert!(timer.sleep.deadline() <= Instant::now() + ACK_INTERVAL);
        timer.elapsed().await;
        assert!(timer.is_due(AckUrgency::Settled, false));
    }

    #[tokio::test(start_paused = true)]
    async fn table_change_suspends_the_delay() {
        let last_table_change = LastTableChange::default();
        let mut timer = AckTimer::new(last_table_change.clone());
        assert!(!timer.is_due(AckUrgency::Settled, false));
        last_table_change.record();
        assert!(timer.is_due(AckUrgency::Settled, false));
        timer.on_ack_sent();
        tokio::time::advance(EXPEDITE_PERIOD).await;
        assert!(!timer.is_due(AckUrgency::Settled, false));
    }
}
