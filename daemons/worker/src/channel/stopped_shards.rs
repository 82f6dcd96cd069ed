//! Refuses the messages that need a shard without a quorum. If they waited, their senders could not remove later items
//! from their outboxes either, and would soon stop sending to all shards.
//!
//! Workers and readers of the journal open shard by shard, and the planner does not move a stopped shard.

use wk_link::routes::BucketSet;
use wk_proto::cluster::v1::Code;
use wk_types::{Bucket, Reason};

use super::append::respond_with_code;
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

    /// Refuses the messages of a channel if they need a stopped shard. Returns whether they do.
    pub(super) fn refuse_if_stopped(&mut self, index: usize, now: Now, output: &mut impl Output) -> bool {
        let Some(channel) = self.channels.get(index).filter(|_| self.buckets.has_stopped()) else { return false };
        let is_stopped = self.buckets.is_stopped(channel.bucket);
        if !is_stopped && !self.lacks_rows_of_stopped_users(channel) {
            return false;
        }
        if is_stopped {
            self.abandon_append(index, output);
        }
        let Some(channel) = self.channels.get_mut(index) else { return true };
        // A replayed message may have been stored by the previous owner.
        channel.append_queue.extend(channel.incoming.drain(..).map(|incoming| {
            let code = if incoming.replay { Code::UnknownOutcome } else { Code::NoLeader };
            DecidedMessage { incoming, verdict: Verdict::StoreFailed(code) }
        }));
        if is_stopped {
            for mut decided in std::mem::take(&mut channel.append_queue) {
                if matches!(decided.verdict, Verdict::Store | Verdict::DistributeOnly) {
                    decided.verdict = Verdict::StoreFailed(Code::NoLeader);
                }
                // An earlier copy of a replay may be in the append.
                decided.incoming.may_be_stored |= decided.incoming.replay && !decided.incoming.no_persist();
                self.apply_verdict(index, decided, now, output);
            }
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
        for DecidedMessage { incoming, .. } in &mut append.entries {
            if incoming.wants_ack() {
                incoming.release(output);
            } else {
                respond_with_code(
                    incoming,
                    Reason::SYSTEM_ERROR,
                    Code::UnknownOutcome,
                    (incoming.message_id, 0),
                    output,
                );
                incoming.responded = true;
            }
        }
    }

    /// Whether the next message of a chat needs conversations or lists that are in the stopped shard of a user.
    fn lacks_rows_of_stopped_users(&self, channel: &Channel) -> bool {
        let lacks_conversations =
            self.creates_conversations && !matches!(channel.conversation_state, ConversationState::Ready(_));
        let lacks_lists = || {
            channel.incoming.front().is_some_and(|front| matches!(self.check_permission(channel, front), Some(Err(_))))
        };
        user_ids(&channel.key).any(|uid| self.buckets.is_stopped(Bucket::for_key(uid)))
            && (lacks_conversations || lacks_lists())
    }
}
