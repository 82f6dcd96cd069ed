//! One stream in memory: its state, and its events that wait, are being saved, or are not saved yet.

mod saving;

use std::collections::VecDeque;

use bytes::Bytes;
use wk_link::item::{Body as _, Event, EventDone, EventOut, Receivers, Refused};
use wk_proto::cluster::v1 as pb;
use wk_proto::events::{MAIN, TIMEOUT_EVENT};
use wk_types::channel::named_id;
use wk_types::limits::SEND_DEADLINE;
use wk_types::{Bucket, ChannelKey, SYSTEM_UID};

use self::saving::Saving;
use super::handle::Out;
use super::push;
use super::state::{DELTA, Next, State};
use crate::clock::millis;
use crate::limits::STREAM_UNSAVED_MAX;
use crate::origin::{Now, Origin, Sender};

/// Event that a stream has received.
#[derive(Debug)]
pub(super) struct Item {
    /// Item that contained the event.
    pub origin: Origin,
    /// Api that waits for the answer.
    pub api: Sender,
    /// An earlier owner of the channel has handled the event, so receivers may have it already.
    pub replay: bool,
    /// The api has the answer.
    pub answered: bool,
    /// Encoded [`Event`].
    pub body: Bytes,
}

/// Stored state of a stream.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Stored {
    /// State after the stored events.
    pub events: pb::Events,
    /// Channel and sender of the stream, found by its client message number.
    pub stream: Option<pb::StreamRow>,
    /// The stream is running in another channel.
    pub elsewhere: bool,
}

/// Whether the stored state is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// Unknown: it must be read.
    Unknown,
    /// It is being read.
    Loading,
    /// Known.
    Ready,
}

/// Effect of an event on the state.
enum Taken {
    /// The state included it already.
    Before,
    /// The state includes it now.
    Now,
    /// The state will include it after the next save.
    Later(Box<Next>),
}

#[derive(Debug)]
pub(super) struct Session {
    pub channel: ChannelKey,
    pub client_msg_no: Box<str>,
    pub phase: Phase,
    state: State,
    /// Channel and sender of the stream. Once this row is stored, the api can find the stream by its client message number.
    stream: pb::StreamRow,
    stream_is_stored: bool,
    elsewhere: bool,
    /// Messages of the channel were deleted since the stored state was read. Events wait until it was read again.
    pub stale: bool,
    /// Receivers have got events of this stream, and do not know that it was deleted.
    is_shown: bool,
    /// Events that wait, in order.
    queue: VecDeque<Item>,
    /// Event that takes effect when it is saved. Later events wait for it.
    committing: Option<(Item, Next)>,
    /// Events in the state that are not saved, in order.
    unsaved: Vec<Item>,
    saving: Option<Saving>,
    /// Time of the last event. Unit: monotonic ms.
    pub used_ms: u64,
    /// Its saves are sent alone, because the cluster has refused one together with others.
    pub alone: bool,
    /// `touched`: the stream is in the list for the next flush. `listed`: it is in the list for the next batch of saves.
    pub touched: bool,
    pub listed: bool,
}

impl Session {
    /// Creates a stream whose stored state is unknown.
    pub(super) fn new(channel: ChannelKey, client_msg_no: &str, now_ms: u64) -> Self {
        Self {
            channel,
            client_msg_no: client_msg_no.into(),
            phase: Phase::Unknown,
            state: State::default(),
            stream: pb::StreamRow::default(),
            stream_is_stored: false,
            elsewhere: false,
            stale: false,
            is_shown: false,
            queue: VecDeque::new(),
            committing: None,
            unsaved: Vec::new(),
            saving: None,
            used_ms: now_ms,
            alone: false,
            touched: false,
            listed: false,
        }
    }

    pub(super) fn bucket(&self) -> Bucket {
        self.channel.bucket()
    }

    /// Name under which the cluster stores it.
    pub(super) fn name(&self) -> pb::EventsOf {
        pb::EventsOf { channel: Some(self.reference()), client_msg_no: self.client_msg_no.to_string() }
    }

    fn reference(&self) -> pb::ChannelRef {
        pb::ChannelRef { id: self.channel.id.to_string(), r#type: self.channel.kind.0.into() }
    }

    /// State for readers; `None`: the stored state is current.
    pub(super) fn events(&self) -> Option<pb::Events> {
        (self.phase == Phase::Ready).then(|| self.state.events())
    }

    /// True when the stream can leave memory without losing anything.
    pub(super) fn is_idle(&self) -> bool {
        self.phase != Phase::Loading
            && self.queue.is_empty()
            && self.committing.is_none()
            && self.unsaved.is_empty()
            && self.saving.is_none()
    }

    /// True when no event can change the stream any more.
    pub(super) fn is_over(&self) -> bool {
        self.state.is_over()
    }

    /// See [`pb::Events::is_final`].
    pub(super) fn is_final(&self) -> bool {
        self.state.is_final()
    }

    /// Size of the state. Unit: bytes.
    pub(super) fn bytes(&self) -> usize {
        self.state.bytes()
    }

    /// Starts to read the stored state if it is needed. Returns true then.
    pub(super) fn begin_load(&mut self) -> bool {
        let is_busy = self.phase == Phase::Loading || self.saving.as_ref().is_some_and(|saving| saving.sent);
        let reloads = self.stale && !is_busy;
        if reloads {
            self.stale = false;
            self.reload();
        }
        let loads = self.phase == Phase::Unknown && (reloads || !self.queue.is_empty());
        if loads {
            self.phase = Phase::Loading;
        }
        loads
    }

    /// Returns `None` if there is nothing to save now, `Some(true)` if the save may wait for the next batch, and `Some(false)` if it is due at once.
    pub(super) fn wants_save(&self) -> Option<bool> {
        match (&self.committing, self.unsaved.is_empty()) {
            _ if self.saving.as_ref().is_some_and(|saving| saving.sent) => None,
            (None, true) => None,
            (committing, _) => Some(committing.is_none() && self.stream_is_stored),
        }
    }

    /// Queues an event.
    pub(super) fn push(&mut self, item: Item, now_ms: u64) {
        self.queue.push_back(item);
        self.used_ms = now_ms;
    }

    /// Sets the stored state that was read.
    pub(super) fn loaded(&mut self, stored: Stored) {
        let Stored { events, stream, elsewhere } = stored;
        let own = stream.filter(|stream| stream.channel.as_ref() == Some(&self.reference()));
        self.state = State::of(events);
        self.stream_is_stored = own.is_some();
        self.stream = own.unwrap_or_default();
        self.elsewhere = elsewhere;
        self.phase = Phase::Ready;
    }

    /// Starts again from the stored state, because another owner has saved the stream. Events that the stored state does not include are applied
    /// again.
    pub(super) fn reload(&mut self) {
        self.phase = Phase::Unknown;
        self.saving = None;
        let committing = self.committing.take().map(|(item, _)| item);
        let unsaved = self.unsaved.drain(..).map(|item| Item { replay: true, ..item });
        let again: Vec<Item> = unsaved.chain(committing).collect();
        for item in again.into_iter().rev() {
            self.queue.push_front(item);
        }
    }

    /// Applies waiting events in order, up to one that has to be saved first. Returns the number of new unsaved events.
    pub(super) fn run(&mut self, now: Now, out: &mut impl Out) -> usize {
        let before = self.unsaved.len();
        if self.phase == Phase::Ready && self.stream.deleted {
            self.close_deleted(now, out);
        }
        while self.phase == Phase::Ready && !self.stale && self.committing.is_none() {
            let Some(item) = self.queue.pop_front() else { break };
            out.handling(item.origin);
            self.take(item, now, out);
        }
        out.rest();
        self.unsaved.len() - before
    }

    /// Refuses the events of a stream whose message was deleted, and tells the receivers that it has ended. The state is not kept, because a new
    /// message may take the same client number.
    fn close_deleted(&mut self, now: Now, out: &mut impl Out) {
        self.refuse_all(Refused::Closed, out);
        self.state = State::default();
        if std::mem::take(&mut self.is_shown) {
            let event = Event {
                number: 0,
                digest: 0,
                accepted_ms: now.mono_ms,
                occurred_at_ms: now.unix_ms,
                message_id: self.stream.message_id,
                channel_type: self.channel.kind,
                channel_id: &self.channel.id,
                named: named_id(self.channel.kind, &self.channel.id, "", &self.stream.from_uid),
                from_uid: &self.stream.from_uid,
                client_msg_no: &self.client_msg_no,
                id: "wk.deleted",
                kind: "stream.cancel",
                key: MAIN,
                visibility: "",
                payload: "",
            };
            self.push_event(&event, Some(&pb::EventKey { status: pb::EventStatus::Cancelled.into(), ..pb::EventKey::default() }), out);
        }
    }

    fn take(&mut self, mut item: Item, now: Now, out: &mut impl Out) {
        let body = item.body.clone();
        let Ok(event) = Event::decode(&body) else { return out.fail(item.origin) };
        if !item.replay && now.mono_ms >= event.accepted_ms.saturating_add(millis(SEND_DEADLINE)) {
            // The api has already told the backend that the event failed.
            return out.settle(item.origin);
        }
        let api = item.api.incarnation;
        let is_delta = event.kind.trim().eq_ignore_ascii_case(DELTA);
        let is_known = self.state.knows(api, &event);
        if !is_known && !event.id.starts_with(TIMEOUT_EVENT) {
            self.state.resume();
        }
        self.is_shown = true;
        let taken = if is_known {
            // An earlier owner saved this event, but may not have sent it to the receivers.
            let untold = if item.replay && !is_delta { self.state.again(api, &event) } else { None };
            match untold {
                // The event has ended the message. Save the end again, so that clients also get the complete message.
                Some(next) if self.state.text_after(&next).is_some() => Ok(Taken::Later(Box::new(next))),
                Some(_) => {
                    self.tell_receivers(&event, out);
                    Ok(Taken::Before)
                }
                None => Ok(Taken::Before),
            }
        } else if is_delta {
            self.delta(&item, &event, out).map(|()| Taken::Now)
        } else {
            let next = self.state.next(api, &event, &event.kind.trim().to_lowercase(), now.unix_ms);
            next.map(|next| next.map_or(Taken::Before, |next| Taken::Later(Box::new(next))))
        };
        match taken {
            Err(refused) => return refuse(&item, &event, refused, out),
            Ok(Taken::Later(next)) => {
                self.learn_sender(&event);
                self.committing = Some((item, *next));
                return;
            }
            Ok(Taken::Before) => {
                self.answer(&mut item, &event, out);
                if self.unsaved.is_empty() && self.saving.is_none() {
                    return out.settle(item.origin);
                }
            }
            // The next event may have only the client message number, and no sender. So delay this answer until the row for that number is stored.
            Ok(Taken::Now) if !self.stream_is_stored => {}
            Ok(Taken::Now) => self.answer(&mut item, &event, out),
        }
        self.unsaved.push(item);
    }

    fn delta(&mut self, item: &Item, event: &Event<'_>, out: &mut impl Out) -> Result<(), Refused> {
        if self.elsewhere {
            return Err(Refused::OtherChannel);
        }
        if self.unsaved.len() >= STREAM_UNSAVED_MAX {
            return Err(Refused::Busy);
        }
        self.state.delta(item.api.incarnation, event)?;
        self.learn_sender(event);
        if !item.replay {
            self.tell_receivers(event, out);
        }
        Ok(())
    }

    /// If the stream was not started by `/message/send`, takes its sender from the first event.
    fn learn_sender(&mut self, event: &Event<'_>) {
        if !self.stream_is_stored && self.stream.from_uid.is_empty() {
            event.from_uid.clone_into(&mut self.stream.from_uid);
        }
        if self.stream.message_id == 0 {
            self.stream.message_id = event.message_id;
        }
    }

    fn sender_of<'a>(&'a self, event: &Event<'a>) -> &'a str {
        [event.from_uid, &self.stream.from_uid].into_iter().find(|uid| !uid.is_empty()).unwrap_or(SYSTEM_UID)
    }

    /// Sends an event that has changed the state to the receivers.
    fn tell_receivers(&self, event: &Event<'_>, out: &mut impl Out) {
        self.push_event(event, self.state.key(event.key), out);
    }

    fn push_event(&self, event: &Event<'_>, row: Option<&pb::EventKey>, out: &mut impl Out) {
        let message_id = if event.message_id == 0 { self.stream.message_id } else { event.message_id };
        let data = push::data(event, self.sender_of(event), message_id, row);
        let x = EventOut { occurred_at_ms: event.occurred_at_ms, id: event.id, kind: event.kind, data: &data, receivers: Receivers::NONE };
        out.push(&self.channel, &x);
    }

    fn answer(&self, item: &mut Item, event: &Event<'_>, out: &mut impl Out) {
        if std::mem::replace(&mut item.answered, true) {
            return;
        }
        let row = self.state.key(event.key);
        let is_delta = event.kind.trim().eq_ignore_ascii_case(DELTA);
        let decided = row.map(|row| &*row.event_id).filter(|id| !is_delta && !id.is_empty());
        let x = EventDone {
            api: item.api.incarnation,
            number: event.number,
            refused: None,
            seq: row.map_or(0, |row| row.seq),
            status: row.map_or("", |row| row.status().name()),
            id: decided.unwrap_or(event.id),
            from_uid: self.sender_of(event),
        };
        out.done(item.api, &x);
    }

    /// Refuses all events that are not saved.
    pub(super) fn refuse_all(&mut self, refused: Refused, out: &mut impl Out) {
        self.reload();
        for item in self.queue.drain(..) {
            let body = item.body.clone();
            match Event::decode(&body) {
                Ok(event) => refuse(&item, &event, refused, out),
                Err(_) => out.fail(item.origin),
            }
        }
    }
}

fn refuse(item: &Item, event: &Event<'_>, refused: Refused, out: &mut impl Out) {
    if !item.answered {
        let (api, number) = (item.api.incarnation, event.number);
        out.done(item.api, &EventDone { api, number, refused: Some(refused), seq: 0, status: "", id: event.id, from_uid: "" });
    }
    out.settle(item.origin);
}
