//! Applies the deadline of SENDs. It limits how long clients wait; no outcome is safe only because of it.

use wk_base::clock::millis;
use wk_types::limits::SEND_DEADLINE;

use super::handler::{ChannelWorker, Output};
use super::state::{Channel, DecidedMessage, IncomingMessage, Verdict};
use crate::limits::LOG_GRACE_MS;
use crate::types::Now;

impl IncomingMessage {
    /// True when a client has waited for its response longer than [`SEND_DEADLINE`].
    pub(super) fn is_expired(&self, now: Now) -> bool {
        self.wants_ack() && now.mono_ms >= self.deadline_ms()
    }

    /// Settles the item of a message whose response has to wait. Otherwise its senders could not remove later items
    /// from their outboxes, and would soon stop sending. Returns false if it was settled before.
    pub(super) fn release(&mut self, output: &mut impl Output) -> bool {
        let is_unsettled = self.outcome.release();
        if is_unsettled {
            output.settle(self.settle_token);
        }
        is_unsettled
    }

    fn deadline_ms(&self) -> u64 {
        self.accepted_ms.saturating_add(millis(SEND_DEADLINE))
    }
}

impl ChannelWorker {
    /// Refuses the expired messages that wait for a verdict or for their first append.
    pub(super) fn expire_queued(&mut self, now: Now, output: &mut impl Output) {
        for index in self.channels.busy_where(|channel| has_old_message(channel, now)) {
            self.expire_channel(index, now, output);
        }
    }

    fn expire_channel(&mut self, index: usize, now: Now, output: &mut impl Output) {
        let Some(channel) = self.channels.mark_dirty(index) else { return };
        let (expired, waiting) = channel.incoming.drain(..).partition(|message| message.is_expired(now));
        channel.incoming = waiting;
        let expired = expired.into_iter().map(|incoming| DecidedMessage { incoming, verdict: Verdict::SYSTEM_ERROR });
        self.counts.expired += expired.len() as u64;
        for mut decided in std::mem::take(&mut channel.append_queue).into_iter().chain(expired) {
            if decided.verdict.is_allowed() && decided.incoming.is_expired(now) {
                decided.verdict = Verdict::SYSTEM_ERROR;
                self.counts.expired += 1;
            }
            match decided.verdict {
                Verdict::Duplicate(..) => self.apply_verdict(index, decided, now, output),
                _ => self.enqueue_decided(index, decided, now, output),
            }
        }
    }

    /// Applies the deadline to the messages of a channel's append. Returns true if the append was cancelled, which is
    /// possible only if none of its messages was stored. Its messages are then in the queue again.
    pub(super) fn expire_append(&mut self, index: usize, now: Now, output: &mut impl Output) -> bool {
        let Some(append) = self.channels.get_mut(index).and_then(|channel| channel.append.as_mut()) else {
            return false;
        };
        let mut is_cancelled = false;
        for DecidedMessage { incoming, verdict } in &mut append.entries {
            match *verdict {
                Verdict::ProposeRefusal(pending) if pending.is_overdue(now) => {
                    incoming.refuse_without_log(pending.refusal, &mut self.counts, output);
                }
                Verdict::Store if incoming.is_expired(now) => {
                    // A released message can only be refused by the log. So a request that is about to fail gets time.
                    let is_stalled = append.in_flight && now.mono_ms >= incoming.deadline_ms() + LOG_GRACE_MS;
                    if append.outcome_unknown || is_stalled {
                        self.counts.expired += u64::from(incoming.release(output));
                    } else {
                        is_cancelled = !append.in_flight;
                    }
                }
                _ => {}
            }
        }
        if is_cancelled {
            self.cancel_append(index);
            self.expire_channel(index, now, output);
        }
        is_cancelled
    }
}

/// True when a message that waits for a verdict or for its first append has reached its deadline.
fn has_old_message(channel: &Channel, now: Now) -> bool {
    let mut queued = channel.append_queue.iter().map(|queued| &queued.incoming).chain(channel.incoming.front());
    queued.any(|message| now.mono_ms >= message.deadline_ms())
}
