//! Handles messages that *fail alone*, that is, in a batch of their own. Such a message blocks ("holds") its channel.
//! It is retried until the consumer takes it, or until it counts as faulty ([`crate::suspect`]). Each retry has its own task, so that a slow one
//! does not delay other channels.

use std::sync::Arc;

use tokio::task::JoinError;
use tokio::time::{Instant, sleep};
use wk_proto::cluster::v1 as pb;

use super::Feed;
use crate::consumer::{Failure, Trouble};
use crate::following::Outcome;
use crate::letters;
use crate::limits::{HELD_MAX, OTHERS_MAX, RETRIES_MAX, RETRY_MIN, RETRY_WAIT};
use crate::queue::Batch;
use crate::suspect::{Requests, Suspect, Verdict};

/// A blocked channel, whose oldest message failed alone.
pub(super) struct Held {
    pub(super) channel: Arc<pb::ChannelRef>,
    /// Lane of the message.
    lane: u8,
    suspect: Suspect,
    /// Time of the next retry.
    resume_at: Instant,
    is_in_flight: bool,
}

/// A retry that has ended.
pub(super) struct Retry {
    channel: Arc<pb::ChannelRef>,
    /// See [`crate::queue::Queue::identity`].
    message: Option<(u64, u64)>,
    last_s: i64,
    outcome: Outcome,
}

impl Feed {
    /// Returns a held channel whose oldest message must be retried now.
    pub(super) fn due(&self) -> Option<usize> {
        let now = Instant::now();
        self.retry_times().find(|(_, at)| *at <= now).map(|(held, _)| held)
    }

    /// Held channels for which a retry can start, each with the time of this retry.
    pub(super) fn retry_times(&self) -> impl Iterator<Item = (usize, Instant)> {
        let can_start = |held: &Held| !held.is_in_flight && self.retries.len() < RETRIES_MAX;
        self.held.iter().enumerate().filter(move |(_, held)| can_start(held)).map(|(at, held)| (at, held.resume_at))
    }

    /// Handles the failure of a single message. Usually only its channel is blocked.
    /// The whole group waits if too many channels are blocked, or if the consumer has taken nothing since the previous such failure.
    pub(super) async fn failed_alone(&mut self, failure: &Failure, requests: Requests) {
        let Some((channel, lane)) = self.queue.first_free().map(|message| (Arc::clone(&message.channel), message.lane)) else { return };
        let last = self.held.iter().filter(|held| held.lane == lane).map(|held| held.suspect.since()).max();
        if self.held.len() >= HELD_MAX || last.is_some_and(|since| requests.taken <= since) {
            return self.all_wait(failure);
        }
        self.queue.hold(&channel, true);
        self.trial.gone(1);
        let now = Instant::now();
        self.held.push(Held {
            channel,
            lane,
            suspect: Suspect::new(self.parts.terms.patience.refusals, now),
            resume_at: now,
            is_in_flight: false,
        });
        self.judge(self.held.len() - 1, failure, requests).await;
    }

    /// Sends the oldest message of a held channel again, alone.
    pub(super) async fn try_again(&mut self, at: usize) {
        let Some(held) = self.held.get(at) else { return };
        let place = self.queue.first_of(&held.channel);
        if !self.refresh(place.as_slice()).await {
            return;
        }
        let first = place.and_then(|place| Some((self.queue.identity(place), self.queue.single(place, true)?.messages.pop()?.clone())));
        let (Some((identity, message)), Some(held)) = (first, self.held.get_mut(at)) else { return self.let_go(at) };
        held.is_in_flight = true;
        let (parts, stop, channel) = (Arc::clone(&self.parts), self.stop.clone(), Arc::clone(&held.channel));
        self.retries.spawn(async move {
            let outcome = parts.offer(&Batch { apart: true, ..Batch::of(std::slice::from_ref(&message)) }, &stop).await?;
            Some(Retry { channel, message: identity, last_s: message.timestamp_s, outcome })
        });
        self.unless_interrupted(sleep(RETRY_WAIT)).await;
    }

    /// Handles the end of a retry. It has no result if the process stopped first.
    pub(super) async fn retried(&mut self, retry: Result<Option<Retry>, JoinError>) {
        let Ok(Some(Retry { channel, message, last_s, outcome })) = retry else { return };
        let Some((at, held)) = self.held.iter_mut().enumerate().find(|(_, held)| held.channel == channel) else { return };
        held.is_in_flight = false;
        // The message may have been deleted meanwhile, or taken in a test of the consumer.
        let Some(place) = self.queue.first_of(&channel).filter(|place| self.queue.identity(*place) == message) else {
            return self.let_go(at);
        };
        let Err((failure, requests)) = outcome else {
            let upto = self.queue.taken(&[place]);
            self.took(1, last_s, upto);
            return self.let_go(at);
        };
        self.report(1, &failure);
        if self.stop.is_cancelled() || self.is_too_old(&failure).await {
            return;
        }
        if failure.trouble == Trouble::Away { self.all_wait(&failure) } else { self.judge(at, &failure, requests).await }
    }

    /// Decides what the failure of a single message means for that message and for the others.
    async fn judge(&mut self, at: usize, failure: &Failure, requests: Requests) {
        let now = Instant::now();
        let Some(held) = self.held.get_mut(at) else { return };
        let before = held.suspect.since();
        match held.suspect.failed(failure, requests, now) {
            Verdict::AtFault => return self.give_up(at, failure).await,
            Verdict::Again(pause) => held.resume_at = now + pause,
        }
        let is_first_of_two = held.resume_at <= now;
        let tells_itself = requests.taken > before && self.queue.free() > 0;
        if !is_first_of_two && !tells_itself && self.takes_nothing(at).await {
            self.all_wait(failure);
        }
    }

    /// Tests the consumer with other messages. Returns true if unblocked channels had messages and the consumer took none of them.
    async fn takes_nothing(&mut self, at: usize) -> bool {
        let Some(held) = self.held.get(at) else { return false };
        let (lane, round) = (held.lane, self.rounds);
        let others = self.queue.others(lane, OTHERS_MAX, round);
        let has_others = !others.is_empty();
        if self.is_any_taken(others).await {
            return false;
        }
        // As a last resort, try newer messages of blocked channels. This is the only case in which a channel's messages can arrive out of order.
        let behind = self.held.get(at).filter(|held| held.suspect.needs_others(Instant::now()));
        let behind = behind.map_or_else(Vec::new, |held| self.queue.any(lane, self.queue.first_of(&held.channel), round));
        let has_tried = has_others || !behind.is_empty();
        if self.is_any_taken(behind).await {
            return false;
        }
        self.rounds += usize::from(has_tried);
        has_others
    }

    /// Sends these messages one by one, until the consumer takes one.
    async fn is_any_taken(&mut self, places: Vec<usize>) -> bool {
        for place in places {
            if !self.refresh(&[place]).await {
                return false;
            }
            let Some(batch) = self.queue.single(place, false) else { continue };
            let last_s = batch.messages.first().map_or(0, |message| message.timestamp_s);
            match self.parts.offer(&batch, &self.stop).await {
                None => return false,
                Some(Ok(())) => {
                    let upto = self.queue.taken(&[place]);
                    self.took(1, last_s, upto);
                    return true;
                }
                Some(Err((failure, _))) if failure.trouble == Trouble::Away => return false,
                Some(Err(_)) => {}
            }
        }
        false
    }

    /// Pauses the whole group, because the consumer takes nothing. After the pause, the failed messages are retried first.
    fn all_wait(&mut self, failure: &Failure) {
        let resume_at = Instant::now() + self.trial.longer(failure);
        self.resume_at = Some(resume_at);
        for held in &mut self.held {
            held.resume_at = resume_at;
            held.suspect.waits(resume_at);
        }
    }

    /// Turns the message into a dead letter and unblocks its channel.
    async fn give_up(&mut self, at: usize, failure: &Failure) {
        let Some(held) = self.held.get_mut(at) else { return };
        let (attempts, now_ms) = (held.suspect.tries(), self.parts.journal().now_ms());
        let place = self.queue.first_of(&held.channel);
        let Some((place, batch)) = place.and_then(|place| Some((place, self.queue.single(place, true)?))) else { return self.let_go(at) };
        let Some(message) = batch.messages.first() else { return };
        let mut letter = letters::refused(&self.parts.terms.patience, message, failure, attempts, now_ms);
        self.parts.consumer.adapt_letter(message, &mut letter);
        let (channel, seq) = (message.channel.id.clone(), message.seq);
        if let Err(err) = self.parts.journal().put_dead(letter).await {
            tracing::warn!(consumer = &*self.parts.name, %err, "a dead letter was not stored");
            held.resume_at = Instant::now() + RETRY_MIN;
            return;
        }
        let reason = &failure.reason;
        tracing::warn!(consumer = &*self.parts.name, channel, seq, attempts, reason, "a message is a dead letter: others are taken");
        self.parts.consumer.gave_up(1);
        self.pending(-1);
        let upto = self.queue.taken(&[place]);
        self.moved(upto);
        self.let_go(at);
    }

    fn let_go(&mut self, at: usize) {
        let held = self.held.remove(at);
        self.queue.hold(&held.channel, false);
    }
}
