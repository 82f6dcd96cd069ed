//! Decides when streams are saved. Changed streams are saved together, once a second. An event that needs a save to
//! take effect is saved at once.

use std::collections::VecDeque;

use prost::Message;
use slab::Slab;
use wk_link::item::EventRefusal;
use wk_os::clock::millis;
use wk_proto::cluster::v1::Code;
use wk_telemetry::report_broken_invariant;

use super::active_stream::ActiveStream;
use super::completion::CompletedMessage;
use super::handler::{Output, StreamId, Streams};
use crate::limits::{
    APPEND_BACKOFF, STREAM_COMPLETIONS_IN_FLIGHT, STREAM_SAVE_BYTES_MAX, STREAM_SAVE_EVENTS_MAX, STREAM_SAVE_INTERVAL,
    STREAM_SAVES_IN_FLIGHT, STREAMS_PER_SAVE_MAX,
};
use crate::types::Now;

/// Saves that wait or are in flight.
#[derive(Debug, Default)]
pub(super) struct SaveQueue {
    /// Streams that are saved with the next batch.
    next_batch: Vec<StreamId>,
    /// Streams whose save does not wait for a batch.
    due: VecDeque<StreamId>,
    /// Streams that are ending. The text of each is written into its message before the stream is saved.
    /// `completions_in_flight`: number of these writes in flight.
    to_complete: VecDeque<StreamId>,
    completions_in_flight: usize,
    /// Streams to process again at this time.
    delayed: Vec<(u64, StreamId)>,
    /// Streams of each request in flight.
    in_flight: Slab<Vec<StreamId>>,
    /// Events since the last batch.
    pub events_since_batch: usize,
    /// Time of the last batch.
    last_batch_ms: u64,
    /// No save waits for a batch.
    immediate: bool,
    /// From the next flush on, act as if `immediate` were set, for one `STREAM_SAVE_INTERVAL` period.
    flush_requested: bool,
    flush_until_ms: u64,
}

impl SaveQueue {
    /// Processes a stream again after a delay.
    pub(super) fn delay(&mut self, due_ms: u64, id: StreamId) {
        self.delayed.push((due_ms, id));
    }
}

impl Streams {
    /// Sets whether every change is saved at once. This is switched on while buckets move.
    pub fn set_immediate_saves(&mut self, enabled: bool) {
        self.saves.immediate = enabled;
    }

    /// Saves all changes without waiting for a batch, including changes that are queued behind a save in flight. Used
    /// when this process stops, and when the api that would repeat these events may be gone.
    pub fn save_now(&mut self) {
        self.saves.flush_requested = true;
    }

    /// Queues a stream for the save that it needs.
    pub(super) fn schedule_save(&mut self, id: StreamId) {
        let Some(stream) = self.active_streams.get_mut(&id) else { return };
        match stream.save_can_wait() {
            None => {}
            Some(false) if stream.needs_completion(self.incarnation) => self.saves.to_complete.push_back(id),
            Some(false) => self.saves.due.push_back(id),
            Some(true) if std::mem::replace(&mut stream.in_next_batch, true) => {}
            Some(true) => self.saves.next_batch.push(id),
        }
    }

    /// Writes the texts of ended streams into their messages, at most [`STREAM_COMPLETIONS_IN_FLIGHT`] at a time.
    pub(super) fn start_completions(&mut self, output: &mut impl Output) {
        while self.saves.completions_in_flight < STREAM_COMPLETIONS_IN_FLIGHT
            && let Some(id) = self.saves.to_complete.pop_front()
        {
            if let Some(stream_end) = self.active_streams.get_mut(&id).and_then(ActiveStream::begin_completion) {
                self.saves.completions_in_flight += 1;
                output.complete_message(id, stream_end);
            }
        }
    }

    /// Handles the result of writing the text of a stream into its message. `Ok(None)`: there is no message for which
    /// clients wait.
    pub fn on_completed(
        &mut self,
        id: StreamId,
        reply: Result<Option<CompletedMessage>, Code>,
        now: Now,
        output: &mut impl Output,
    ) {
        self.saves.completions_in_flight -= 1;
        let Some(stream) = self.active_streams.get_mut(&id) else { return };
        match reply {
            Ok(completed) => {
                stream.on_completed(completed);
                self.mark_dirty(id);
            }
            Err(code) if code.is_retryable() => self.schedule_retry(id, false, now),
            Err(code) => self.on_save_refused(id, code, now, output),
        }
    }

    /// Sends due saves, while fewer than [`STREAM_SAVES_IN_FLIGHT`] requests are in flight.
    pub(super) fn start_saves(&mut self, now: Now, output: &mut impl Output) {
        let saves = &mut self.saves;
        if std::mem::take(&mut saves.flush_requested) {
            saves.flush_until_ms = now.mono_ms.saturating_add(millis(STREAM_SAVE_INTERVAL));
        }
        let is_due = now.mono_ms < saves.flush_until_ms
            || now.mono_ms >= saves.last_batch_ms.saturating_add(millis(STREAM_SAVE_INTERVAL));
        if saves.immediate || is_due || saves.events_since_batch >= STREAM_SAVE_EVENTS_MAX {
            if !saves.next_batch.is_empty() {
                (saves.last_batch_ms, saves.events_since_batch) = (now.mono_ms, 0);
            }
            for id in saves.next_batch.drain(..) {
                match self.active_streams.get_mut(&id) {
                    Some(stream) => stream.in_next_batch = false,
                    None => report_broken_invariant("a stream stays in memory until its batch is saved"),
                }
                saves.due.push_back(id);
            }
        }
        while !self.saves.due.is_empty() && self.saves.in_flight.len() < STREAM_SAVES_IN_FLIGHT {
            let mut ids = Vec::new();
            let mut commands = Vec::new();
            let mut bytes = 0;
            while ids.len() < STREAMS_PER_SAVE_MAX
                && bytes < STREAM_SAVE_BYTES_MAX
                && let Some(id) = self.saves.due.pop_front()
            {
                let Some(stream) = self.active_streams.get_mut(&id) else { continue };
                if stream.save_alone && !ids.is_empty() {
                    self.saves.due.push_front(id);
                    break;
                }
                let Some(save) = stream.begin_save(self.incarnation) else { continue };
                let is_isolated = stream.save_alone;
                ids.push(id);
                bytes += save.iter().map(Message::encoded_len).sum::<usize>();
                commands.extend(save);
                if is_isolated {
                    break;
                }
            }
            if !ids.is_empty() {
                self.counts.saves += 1;
                let request_id = self.saves.in_flight.insert(ids);
                output.save_streams(request_id, commands);
            }
        }
    }

    /// Handles the reply to a save request; `Err`: some of its saves may not be stored.
    pub fn on_save_reply(&mut self, request_id: usize, reply: Result<(), Code>, now: Now, output: &mut impl Output) {
        let Some(ids) = self.saves.in_flight.try_remove(request_id) else {
            return report_broken_invariant("each request to save streams gets one reply");
        };
        let is_batch = ids.len() > 1;
        for id in ids {
            let Some(stream) = self.active_streams.get_mut(&id) else { continue };
            match reply {
                Ok(()) => {
                    stream.save_alone = false;
                    stream.on_saved(output);
                }
                Err(code) if code.is_retryable() => {
                    self.schedule_retry(id, code == Code::UnknownOutcome, now);
                    continue;
                }
                // One bad save makes the cluster refuse all, so each is sent alone. A full disk is different: it
                // refuses all before anything is stored.
                Err(code) if is_batch && code != Code::DiskFull => {
                    stream.save_alone = true;
                    stream.on_save_failed(true);
                }
                Err(code) => {
                    self.on_save_refused(id, code, now, output);
                    continue;
                }
            }
            self.mark_dirty(id);
        }
    }

    /// Plans another attempt of a save. `outcome_unknown`: the failed attempt may have been stored.
    fn schedule_retry(&mut self, id: StreamId, outcome_unknown: bool, now: Now) {
        let Some(stream) = self.active_streams.get_mut(&id) else { return };
        let attempts = stream.on_save_failed(outcome_unknown);
        let backoff_ms = millis(APPEND_BACKOFF.delay_after(attempts));
        self.saves.delay(now.mono_ms.saturating_add(backoff_ms), id);
    }

    /// Handles a save that was refused permanently.
    fn on_save_refused(&mut self, id: StreamId, code: Code, now: Now, output: &mut impl Output) {
        let Some(stream) = self.active_streams.get_mut(&id) else { return };
        stream.save_alone = false;
        match code {
            Code::Fenced => {
                self.counts.conflicts += 1;
                stream.reload();
                self.mark_dirty(id);
            }
            Code::DiskFull => {
                if !stream.may_be_saved() {
                    stream.abandon_save(EventRefusal::DiskFull, output);
                }
                stream.on_save_failed(false);
                self.saves.delay(now.mono_ms.saturating_add(millis(STREAM_SAVE_INTERVAL)), id);
            }
            code => {
                tracing::error!(?code, channel = ?stream.channel,
                    "the cluster refuses to store the state of a stream");
                let refusal = if code == Code::Damaged { EventRefusal::Damaged } else { EventRefusal::Failed };
                stream.refuse_all(refusal, output);
            }
        }
    }

    /// Processes streams whose delay is over.
    pub(super) fn wake_delayed(&mut self, now: Now) {
        let (due, later) = std::mem::take(&mut self.saves.delayed)
            .into_iter()
            .partition::<Vec<_>, _>(|(due_ms, _)| *due_ms <= now.mono_ms);
        self.saves.delayed = later;
        for (_, id) in due {
            self.mark_dirty(id);
        }
    }
}
