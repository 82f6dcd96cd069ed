//! Refuses the messages that need a shard without a quorum, or with a damaged journal. If they waited, their senders
//! could not remove later items from their outboxes either, and would soon stop sending to all shards.
//!
//! Workers and readers of the journal open shard by shard, and the planner does not move a stopped shard.

use std::collections::VecDeque;
use std::mem::take;

use wk_link::SendRefusal;
use wk_link::routes::BucketSet;
use wk_proto::cluster::v1::Code;
use wk_types::Bucket;

use super::conversation_setup::{ConversationState, user_ids};
use super::handler::{ChannelWorker, Output};
use super::state::{Channel, DecidedMessage, Verdict};
use crate::types::Now;

impl ChannelWorker {
    /// Sets the buckets of shards without a quorum.
    pub fn set_stopped(&mut self, stopped: BucketSet) {
        if self.buckets.set_stopped(stopped) {
            self.resume_channels();
        }
    }

    /// Refuses the messages of these buckets until their activation opens them.
    pub fn on_journal_damaged(&mut self, activation_id: u64, buckets: &[u16]) {
        self.buckets.mark_damaged(activation_id, buckets);
        self.resume_channels();
    }

    /// Refuses the messages of a channel if they need a stopped or damaged shard. Returns whether they do.
    pub(super) fn refuse_if_stopped(&mut self, index: usize, now: Now, output: &mut impl Output) -> bool {
        let Some(channel) = self.channels.get(index) else { return false };
        let is_unavailable = self.buckets.refuses_messages(channel.bucket);
        let is_refused = is_unavailable || (self.buckets.has_stopped() && self.lacks_rows_of_stopped_users(channel));
        if !is_refused {
            return false;
        }
        let code = if self.buckets.is_damaged(channel.bucket) { Code::Damaged } else { Code::NoLeader };
        if is_unavailable {
            self.abandon_append(index, output);
        }
        let Some(channel) = self.channels.get_mut(index) else { return true };
        let refusal = Verdict::Refuse(SendRefusal::for_error(code));
        let undecided =
            take(&mut channel.incoming).into_iter().map(|incoming| DecidedMessage { incoming, verdict: refusal });
        let queued = if is_unavailable { take(&mut channel.append_queue) } else { VecDeque::new() };
        for mut decided in queued.into_iter().chain(undecided) {
            if decided.verdict.is_allowed() {
                decided.verdict = refusal;
            }
            self.enqueue_decided(index, decided, now, output);
        }
        self.advance_queue(index, now, output);
        true
    }

    /// Cancels the append of a channel. One that may have been stored is kept, because its messages must be distributed
    /// if it was. Its clients wait for the outcome, and the api is told that it is unknown.
    fn abandon_append(&mut self, index: usize, output: &mut impl Output) {
        let Some(append) = self.channels.get_mut(index).and_then(|channel| channel.append.as_mut()) else { return };
        if !append.in_flight && !append.outcome_unknown {
            return self.cancel_append(index);
        }
        for DecidedMessage { incoming, verdict } in &mut append.entries {
            match *verdict {
                Verdict::ProposeRefusal(pending) => {
                    incoming.refuse_without_log(pending.refusal, &mut self.counts, output)
                }
                _ if !incoming.wants_ack() => {
                    incoming.send_refusal(SendRefusal::for_error(Code::UnknownOutcome), &mut self.counts, output);
                }
                _ if append.outcome_unknown => _ = incoming.release(output),
                _ => {}
            }
        }
    }

    /// Whether the next message of a chat needs conversations or lists that are in the stopped shard of a user.
    fn lacks_rows_of_stopped_users(&self, channel: &Channel) -> bool {
        if !user_ids(&channel.key).any(|uid| self.buckets.is_stopped(Bucket::for_key(uid))) {
            return false;
        }
        if self.creates_conversations && !matches!(channel.conversation_state, ConversationState::Ready(_)) {
            return true;
        }
        channel.incoming.front().is_some_and(|front| matches!(self.check_permission(channel, front), Some(Err(_))))
    }
}
