//! Handles messages that *fail alone*, that is, in a batch of their own. Such a message blocks its channel. It is
//! retried until the consumer accepts it, or until it counts as faulty ([`crate::poison_detector`]). Each retry has its
//! own task, so that a slow one does not delay other channels.

use std::sync::Arc;

use tokio::task::JoinError;
use tokio::time::{Instant, sleep};
use wk_proto::cluster::v1 as pb;

use super::Feed;
use crate::consumer::{Failure, FailureKind};
use crate::dead_letter_builder;
use crate::limits::{
    BLOCKED_CHANNELS_MAX, PROBE_MESSAGES_MAX, RETRIES_IN_FLIGHT_MAX, RETRY_BACKOFF_MIN, RETRY_RESULT_TIMEOUT,
};
use crate::poison_detector::{PoisonDetector, RequestSeqs, RetryDecision};
use crate::queue::Batch;
use crate::subscription::SendResult;

/// A blocked channel, whose oldest message failed alone.
pub(super) struct BlockedChannel {
    pub(super) channel: Arc<pb::ChannelRef>,
    /// Batch key of the message.
    batch_key: u8,
    poison_detector: PoisonDetector,
    /// Time of the next retry.
    resume_at: Instant,
    is_in_flight: bool,
}

/// A retry that has ended.
pub(super) struct RetryResult {
    channel: Arc<pb::ChannelRef>,
    /// See [`crate::queue::Queue::message_key`].
    message_key: Option<(u64, u64)>,
    last_timestamp_s: i64,
    outcome: SendResult,
}

impl Feed {
    /// Returns the index of a blocked channel whose oldest message must be retried now.
    pub(super) fn next_due_retry(&self) -> Option<usize> {
        let now = Instant::now();
        self.retry_times().find(|(_, retry_at)| *retry_at <= now).map(|(index, _)| index)
    }

    /// Blocked channels for which a retry can start, each with the time of this retry.
    pub(super) fn retry_times(&self) -> impl Iterator<Item = (usize, Instant)> {
        let can_start = self.retries.len() < RETRIES_IN_FLIGHT_MAX;
        self.blocked_channels
            .iter()
            .enumerate()
            .filter(move |(_, blocked)| can_start && !blocked.is_in_flight)
            .map(|(index, blocked)| (index, blocked.resume_at))
    }

    /// Handles the failure of a single message. Usually only its channel is blocked.
    /// The whole group waits if too many channels are blocked, or if the consumer has accepted nothing since the
    /// previous such failure.
    pub(super) async fn on_single_failure(&mut self, failure: &Failure, request_seqs: RequestSeqs) {
        let Some((channel, batch_key)) =
            self.queue.first_unblocked().map(|message| (Arc::clone(&message.channel), message.batch_key))
        else {
            return;
        };
        let last_failure_seq = self
            .blocked_channels
            .iter()
            .filter(|blocked| blocked.batch_key == batch_key)
            .map(|blocked| blocked.poison_detector.last_failure_seq())
            .max();
        if self.blocked_channels.len() >= BLOCKED_CHANNELS_MAX
            || last_failure_seq.is_some_and(|seq| request_seqs.last_accepted <= seq)
        {
            return self.back_off_group(failure);
        }
        self.queue.set_blocked(&channel, true);
        self.sizer.record_removed(1);
        let now = Instant::now();
        self.blocked_channels.push(BlockedChannel {
            channel,
            batch_key,
            poison_detector: PoisonDetector::new(self.shared.config.dead_letter_policy.refusals_max, now),
            resume_at: now,
            is_in_flight: false,
        });
        self.retry_or_dead_letter(self.blocked_channels.len() - 1, failure, request_seqs).await;
    }

    /// Sends the oldest message of a blocked channel again, alone.
    pub(super) async fn start_retry(&mut self, index: usize) {
        let Some(blocked) = self.blocked_channels.get(index) else { return };
        let position = self.queue.first_in_channel(&blocked.channel);
        if !self.refresh(position.as_slice()).await {
            return;
        }
        let first = position.and_then(|position| {
            Some((self.queue.message_key(position), self.queue.single_batch(position, true)?.messages.pop()?.clone()))
        });
        let Some((message_key, message)) = first else {
            return self.unblock(index);
        };
        let Some(blocked) = self.blocked_channels.get_mut(index) else {
            return self.unblock(index);
        };
        blocked.is_in_flight = true;
        let shared = Arc::clone(&self.shared);
        let stop = self.stop.clone();
        let channel = Arc::clone(&blocked.channel);
        self.retries.spawn(async move {
            let outcome = shared
                .send_unless_stopped(&Batch { isolated: true, ..Batch::new(std::slice::from_ref(&message)) }, &stop)
                .await?;
            Some(RetryResult { channel, message_key, last_timestamp_s: message.timestamp_s, outcome })
        });
        self.run_unless_interrupted(sleep(RETRY_RESULT_TIMEOUT)).await;
    }

    /// Handles the end of a retry. It has no result if the process stopped first.
    pub(super) async fn on_retry_finished(&mut self, retry_result: Result<Option<RetryResult>, JoinError>) {
        let Ok(Some(RetryResult { channel, message_key, last_timestamp_s, outcome })) = retry_result else { return };
        let Some((index, blocked)) =
            self.blocked_channels.iter_mut().enumerate().find(|(_, blocked)| blocked.channel == channel)
        else {
            return;
        };
        blocked.is_in_flight = false;
        // The message may have been deleted meanwhile, or accepted in a test of the consumer.
        let Some(position) =
            self.queue.first_in_channel(&channel).filter(|position| self.queue.message_key(*position) == message_key)
        else {
            return self.unblock(index);
        };
        let Err((failure, request_seqs)) = outcome else {
            let new_cursor = self.queue.complete(&[position]);
            self.on_accepted(1, last_timestamp_s, new_cursor);
            return self.unblock(index);
        };
        self.record_failure(1, &failure);
        if self.stop.is_cancelled() || self.skip_if_expired(&failure).await {
            return;
        }
        if failure.kind == FailureKind::Unavailable {
            self.back_off_group(&failure)
        } else {
            self.retry_or_dead_letter(index, &failure, request_seqs).await
        }
    }

    /// Decides what the failure of a single message means for that message and for the others.
    async fn retry_or_dead_letter(&mut self, index: usize, failure: &Failure, request_seqs: RequestSeqs) {
        let now = Instant::now();
        let Some(blocked) = self.blocked_channels.get_mut(index) else { return };
        let last_failure_seq = blocked.poison_detector.last_failure_seq();
        match blocked.poison_detector.record_failure(failure, request_seqs, now) {
            RetryDecision::DeadLetter => return self.dead_letter_message(index, failure).await,
            RetryDecision::RetryAfter(delay) => blocked.resume_at = now + delay,
        }
        let is_first_try = blocked.resume_at <= now;
        let others_succeed = request_seqs.last_accepted > last_failure_seq && self.queue.unblocked_count() > 0;
        if !is_first_try && !others_succeed && self.probe_finds_outage(index).await {
            self.back_off_group(failure);
        }
    }

    /// Tests the consumer with other messages. Returns true if unblocked channels had messages and the consumer
    /// accepted none of them.
    async fn probe_finds_outage(&mut self, index: usize) -> bool {
        let Some(blocked) = self.blocked_channels.get(index) else { return false };
        let batch_key = blocked.batch_key;
        let round = self.probe_rounds;
        let probes = self.queue.probe_candidates(batch_key, PROBE_MESSAGES_MAX, round);
        let has_probes = !probes.is_empty();
        if self.send_probes(probes).await {
            return false;
        }
        // As a last resort, try newer messages of blocked channels. This is the only case in which a channel's messages
        // can arrive out of order.
        let newer =
            self.blocked_channels.get(index).filter(|blocked| blocked.poison_detector.should_probe(Instant::now()));
        let newer = newer.map_or_else(Vec::new, |blocked| {
            self.queue.fallback_probes(batch_key, self.queue.first_in_channel(&blocked.channel), round)
        });
        let has_tried = has_probes || !newer.is_empty();
        if self.send_probes(newer).await {
            return false;
        }
        self.probe_rounds += usize::from(has_tried);
        has_probes
    }

    /// Sends these messages one by one, until the consumer accepts one.
    async fn send_probes(&mut self, positions: Vec<usize>) -> bool {
        for position in positions {
            if !self.refresh(&[position]).await {
                return false;
            }
            let Some(batch) = self.queue.single_batch(position, false) else { continue };
            let last_timestamp_s = batch.messages.first().map_or(0, |message| message.timestamp_s);
            match self.shared.send_unless_stopped(&batch, &self.stop).await {
                None => return false,
                Some(Ok(())) => {
                    let new_cursor = self.queue.complete(&[position]);
                    self.on_accepted(1, last_timestamp_s, new_cursor);
                    return true;
                }
                Some(Err((failure, _))) if failure.kind == FailureKind::Unavailable => return false,
                Some(Err(_)) => {}
            }
        }
        false
    }

    /// Pauses the whole group, because the consumer accepts nothing. After the pause, the failed messages are retried
    /// first.
    fn back_off_group(&mut self, failure: &Failure) {
        let resume_at = Instant::now() + self.sizer.next_backoff(failure);
        self.resume_at = Some(resume_at);
        for blocked in &mut self.blocked_channels {
            blocked.resume_at = resume_at;
            blocked.poison_detector.record_outage(resume_at);
        }
    }

    /// Turns the message into a dead letter and unblocks its channel.
    async fn dead_letter_message(&mut self, index: usize, failure: &Failure) {
        let Some(blocked) = self.blocked_channels.get_mut(index) else { return };
        let attempts = blocked.poison_detector.tries();
        let now_ms = self.shared.journal().now_ms();
        let position = self.queue.first_in_channel(&blocked.channel);
        let Some((position, batch)) =
            position.and_then(|position| Some((position, self.queue.single_batch(position, true)?)))
        else {
            return self.unblock(index);
        };
        let Some(message) = batch.messages.first() else { return };
        let mut dead_letter = dead_letter_builder::for_refused(
            &self.shared.config.dead_letter_policy,
            message,
            failure,
            attempts,
            now_ms,
        );
        self.shared.consumer.adapt_dead_letter(message, &mut dead_letter);
        let channel = message.channel.id.clone();
        let seq = message.seq;
        if let Err(err) = self.shared.journal().put_dead_letter(dead_letter).await {
            tracing::warn!(consumer = &*self.shared.name, %err, "a dead letter was not stored");
            blocked.resume_at = Instant::now() + RETRY_BACKOFF_MIN;
            return;
        }
        let reason = &failure.reason;
        tracing::warn!(
            consumer = &*self.shared.name,
            channel,
            seq,
            attempts,
            reason,
            "a message became a dead letter, because the others are accepted"
        );
        self.shared.consumer.on_dead_lettered(1);
        self.adjust_pending(-1);
        let new_cursor = self.queue.complete(&[position]);
        self.advance_cursor(new_cursor);
        self.unblock(index);
    }

    fn unblock(&mut self, index: usize) {
        let blocked = self.blocked_channels.remove(index);
        self.queue.set_blocked(&blocked.channel, false);
    }
}
