//! Decides when streams are saved. Changed streams are saved together, once a second. An event that needs a save to take effect is saved at
//! once.

use std::collections::VecDeque;

use prost::Message;
use slab::Slab;
use wk_link::item::Refused;
use wk_proto::cluster::v1::Code;

use super::complete::Grown;
use super::handle::{Out, Streams};
use super::session::Session;
use crate::clock::millis;
use crate::limits::{
    APPEND_RETRY_MAX_MS, APPEND_RETRY_MIN_MS, STREAM_ENDINGS_IN_FLIGHT, STREAM_SAVE, STREAM_SAVE_BYTES, STREAM_SAVE_EVENTS,
    STREAM_SAVE_STREAMS, STREAM_SAVES_IN_FLIGHT,
};
use crate::origin::Now;

/// Saves that wait or are in flight.
#[derive(Debug, Default)]
pub(super) struct Saves {
    /// Streams that are saved with the next batch.
    changed: Vec<usize>,
    /// Streams whose save does not wait for a batch.
    due: VecDeque<usize>,
    /// Streams that are ending. The text of each is written into its message before the stream is saved. `completing`: number of these writes in
    /// flight.
    ending: VecDeque<usize>,
    completing: usize,
    /// Streams to process again at this time.
    delayed: Vec<(u64, usize)>,
    /// Streams of each request in flight.
    requests: Slab<Vec<usize>>,
    /// Events since the last batch.
    pub fresh: usize,
    /// Time of the last batch.
    last_ms: u64,
    /// No save waits for a batch.
    at_once: bool,
    /// From the next flush on, act as if `at_once` were set, for one `STREAM_SAVE` period.
    now: bool,
    now_until_ms: u64,
}

impl Saves {
    /// Processes a stream again after a pause.
    pub(super) fn delay(&mut self, until_ms: u64, index: usize) {
        self.delayed.push((until_ms, index));
    }
}

impl Streams {
    /// Sets whether every change is saved at once. This is switched on while buckets move.
    pub fn save_at_once(&mut self, on: bool) {
        self.saves.at_once = on;
    }

    /// Saves all changes without waiting for a batch, including changes that are queued behind a save in flight. Used when this process stops, and
    /// when the api that would repeat these events may be gone.
    pub fn save_now(&mut self) {
        self.saves.now = true;
    }

    /// Queues a stream for the save that it needs.
    pub(super) fn plan_save(&mut self, index: usize) {
        let Some(session) = self.sessions.get_mut(index) else { return };
        match session.wants_save() {
            None => {}
            Some(false) if session.ends_message(self.writer) => self.saves.ending.push_back(index),
            Some(false) => self.saves.due.push_back(index),
            Some(true) if std::mem::replace(&mut session.listed, true) => {}
            Some(true) => self.saves.changed.push(index),
        }
    }

    /// Writes the texts of ended streams into their messages, at most [`STREAM_ENDINGS_IN_FLIGHT`] at a time.
    pub(super) fn start_endings(&mut self, out: &mut impl Out) {
        while self.saves.completing < STREAM_ENDINGS_IN_FLIGHT
            && let Some(index) = self.saves.ending.pop_front()
        {
            if let Some(ending) = self.sessions.get_mut(index).and_then(Session::ending) {
                self.saves.completing += 1;
                out.complete(index, ending);
            }
        }
    }

    /// Handles the result of writing the text of a stream into its message. `Ok(None)`: there is no message for which clients wait.
    pub fn completed(&mut self, index: usize, reply: Result<Option<Grown>, Code>, now: Now, out: &mut impl Out) {
        self.saves.completing -= 1;
        let Some(session) = self.sessions.get_mut(index) else { return };
        match reply {
            Ok(grown) => {
                session.completed(grown);
                self.touch(index);
            }
            Err(code) if code.retryable() => self.again(index, false, now),
            Err(code) => self.refused(index, code, now, out),
        }
    }

    /// Sends due saves, while fewer than [`STREAM_SAVES_IN_FLIGHT`] requests are in flight.
    pub(super) fn start_saves(&mut self, now: Now, out: &mut impl Out) {
        let saves = &mut self.saves;
        if std::mem::take(&mut saves.now) {
            saves.now_until_ms = now.mono_ms.saturating_add(millis(STREAM_SAVE));
        }
        let is_due = now.mono_ms < saves.now_until_ms || now.mono_ms >= saves.last_ms.saturating_add(millis(STREAM_SAVE));
        if saves.at_once || is_due || saves.fresh >= STREAM_SAVE_EVENTS {
            if !saves.changed.is_empty() {
                (saves.last_ms, saves.fresh) = (now.mono_ms, 0);
            }
            for index in saves.changed.drain(..) {
                if let Some(session) = self.sessions.get_mut(index) {
                    session.listed = false;
                }
                saves.due.push_back(index);
            }
        }
        while !self.saves.due.is_empty() && self.saves.requests.len() < STREAM_SAVES_IN_FLIGHT {
            let mut streams = Vec::new();
            let mut commands = Vec::new();
            let mut bytes = 0;
            while streams.len() < STREAM_SAVE_STREAMS
                && bytes < STREAM_SAVE_BYTES
                && let Some(index) = self.saves.due.pop_front()
            {
                let Some(session) = self.sessions.get_mut(index) else { continue };
                if session.alone && !streams.is_empty() {
                    self.saves.due.push_front(index);
                    break;
                }
                let Some(save) = session.save(self.writer) else { continue };
                let alone = session.alone;
                streams.push(index);
                bytes += save.iter().map(Message::encoded_len).sum::<usize>();
                commands.extend(save);
                if alone {
                    break;
                }
            }
            if !streams.is_empty() {
                self.counts.saves += 1;
                let request = self.saves.requests.insert(streams);
                out.save(request, commands);
            }
        }
    }

    /// Handles the reply to a save request; `Err`: some of its saves may not be stored.
    pub fn saved(&mut self, request: usize, reply: Result<(), Code>, now: Now, out: &mut impl Out) {
        let Some(streams) = self.saves.requests.try_remove(request) else { return };
        let together = streams.len() > 1;
        for index in streams {
            let Some(session) = self.sessions.get_mut(index) else { continue };
            match reply {
                Ok(()) => {
                    session.alone = false;
                    session.saved(out);
                }
                Err(code) if code.retryable() => {
                    self.again(index, code == Code::UnknownOutcome, now);
                    continue;
                }
                // One bad save makes the cluster refuse all, so each is sent alone. A full disk is different: it refuses all before anything is
                // stored.
                Err(code) if together && code != Code::DiskFull => {
                    session.alone = true;
                    session.not_saved(true);
                }
                Err(code) => {
                    self.refused(index, code, now, out);
                    continue;
                }
            }
            self.touch(index);
        }
    }

    /// Plans another attempt of a save. `unknown`: the failed attempt may have been stored.
    fn again(&mut self, index: usize, unknown: bool, now: Now) {
        let Some(session) = self.sessions.get_mut(index) else { return };
        let attempts = session.not_saved(unknown);
        let pause = (APPEND_RETRY_MIN_MS << attempts.saturating_sub(1).min(8)).min(APPEND_RETRY_MAX_MS);
        self.saves.delay(now.mono_ms.saturating_add(pause), index);
    }

    /// Handles a save that was refused permanently.
    fn refused(&mut self, index: usize, code: Code, now: Now, out: &mut impl Out) {
        let Some(session) = self.sessions.get_mut(index) else { return };
        session.alone = false;
        match code {
            Code::Fenced => {
                self.counts.conflicts += 1;
                session.reload();
                self.touch(index);
            }
            Code::DiskFull => {
                if !session.may_be_saved() {
                    session.give_up_save(Refused::DiskFull, out);
                }
                session.not_saved(false);
                self.saves.delay(now.mono_ms.saturating_add(millis(STREAM_SAVE)), index);
            }
            code => {
                tracing::error!(?code, channel = ?session.channel, "the cluster refuses to store the state of a stream");
                session.refuse_all(Refused::Failed, out);
            }
        }
    }

    /// Processes streams whose pause is over.
    pub(super) fn wake_delayed(&mut self, now: Now) {
        let (due, later) = std::mem::take(&mut self.saves.delayed).into_iter().partition::<Vec<_>, _>(|(at, _)| *at <= now.mono_ms);
        self.saves.delayed = later;
        for (_, index) in due {
            self.touch(index);
        }
    }
}
