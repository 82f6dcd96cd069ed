//! One stream in memory: its state, and its events that wait, are being saved, or are not saved yet.

mod pending_save;

use std::collections::VecDeque;

use bytes::Bytes;
use wk_link::item::{Body as _, Event, EventDone, EventOut, EventRefusal, Receivers};
use wk_os::clock::millis;
use wk_proto::cluster::v1 as pb;
use wk_proto::events::{MAIN_EVENT_KEY, TIMEOUT_EVENT_PREFIX};
use wk_telemetry::report_broken_invariant;
use wk_types::channel::external_id;
use wk_types::limits::SEND_DEADLINE;
use wk_types::{Bucket, ChannelKey, SYSTEM_UID};

use self::pending_save::PendingSave;
use super::event_data;
use super::handler::Output;
use super::state::{DELTA_EVENT_TYPE, KeyChange, StreamState};
use crate::limits::STREAM_UNSAVED_MAX;
use crate::types::{Now, SenderInfo, SettleToken};

/// Event that a stream has received.
#[derive(Debug)]
pub(super) struct EventItem {
    /// Item that contained the event.
    pub settle_token: SettleToken,
    /// Api that waits for the response.
    pub api: SenderInfo,
    /// An earlier owner of the channel has handled the event, so receivers may have it already.
    pub replay: bool,
    /// The api has the response.
    pub responded: bool,
    /// Encoded [`Event`].
    pub body: Bytes,
}

/// Stored state of a stream.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StoredStream {
    /// State after the stored events.
    pub events: pb::Events,
    /// Channel and sender of the stream, found by its `client_msg_no`.
    pub stream_row: Option<pb::StreamRow>,
    /// The stream is running in another channel.
    pub in_other_channel: bool,
}

/// Whether the stored state is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LoadState {
    /// Unknown: it must be read.
    NotLoaded,
    /// It is being read.
    Loading,
    /// Known.
    Ready,
}

/// Effect of an event on the state.
enum Effect {
    /// The state included it already.
    AlreadyApplied,
    /// The state includes it now.
    Applied,
    /// The state will include it after the next save.
    AfterSave(Box<KeyChange>),
}

#[derive(Debug)]
pub(super) struct ActiveStream {
    pub channel: ChannelKey,
    pub client_msg_no: Box<str>,
    pub load_state: LoadState,
    state: StreamState,
    /// Channel and sender of the stream. Once this row is stored, the api can find the stream by its `client_msg_no`.
    stream_row: pb::StreamRow,
    is_row_stored: bool,
    in_other_channel: bool,
    /// Messages of the channel were deleted since the stored state was read. Events wait until it was read again.
    pub stale: bool,
    /// Receivers have got events of this stream, and do not know that it was deleted.
    has_pushed_events: bool,
    /// Events that wait, in order.
    queue: VecDeque<EventItem>,
    /// Event that takes effect when it is saved. Later events wait for it.
    awaiting_save: Option<(EventItem, KeyChange)>,
    /// Events in the state that are not saved, in order.
    unsaved: Vec<EventItem>,
    pending_save: Option<PendingSave>,
    /// Time of the last event. Unit: monotonic ms.
    pub last_used_ms: u64,
    /// Its saves are sent alone, because the cluster has refused one together with others.
    pub save_alone: bool,
    /// `dirty`: the stream is in the list for the next flush. `in_next_batch`: it is in the list for the next batch of
    /// saves.
    pub dirty: bool,
    pub in_next_batch: bool,
}

impl ActiveStream {
    /// Creates a stream whose stored state is unknown.
    pub(super) fn new(channel: ChannelKey, client_msg_no: &str, now_ms: u64) -> Self {
        Self {
            channel,
            client_msg_no: client_msg_no.into(),
            load_state: LoadState::NotLoaded,
            state: StreamState::default(),
            stream_row: pb::StreamRow::default(),
            is_row_stored: false,
            in_other_channel: false,
            stale: false,
            has_pushed_events: false,
            queue: VecDeque::new(),
            awaiting_save: None,
            unsaved: Vec::new(),
            pending_save: None,
            last_used_ms: now_ms,
            save_alone: false,
            dirty: false,
            in_next_batch: false,
        }
    }

    pub(super) fn bucket(&self) -> Bucket {
        self.channel.bucket()
    }

    /// Name under which the cluster stores it.
    pub(super) fn storage_key(&self) -> pb::StreamRef {
        pb::StreamRef { channel: Some(self.channel_ref()), client_msg_no: self.client_msg_no.to_string() }
    }

    fn channel_ref(&self) -> pb::ChannelRef {
        pb::ChannelRef { id: self.channel.id.to_string(), r#type: self.channel.kind.0.into() }
    }

    /// State for readers; `None`: the stored state is current.
    pub(super) fn current_state(&self) -> Option<pb::Events> {
        match self.load_state {
            LoadState::Ready => Some(self.state.to_events()),
            LoadState::NotLoaded | LoadState::Loading => None,
        }
    }

    /// True when the stream can leave memory without losing anything.
    pub(super) fn is_idle(&self) -> bool {
        self.load_state != LoadState::Loading
            && self.queue.is_empty()
            && self.awaiting_save.is_none()
            && self.unsaved.is_empty()
            && self.pending_save.is_none()
    }

    /// True when no event can change the stream any more.
    pub(super) fn has_ended(&self) -> bool {
        self.state.has_ended()
    }

    /// See [`pb::Events::is_ended_by_backend`].
    pub(super) fn is_ended_by_backend(&self) -> bool {
        self.state.is_ended_by_backend()
    }

    /// Size of the state. Unit: bytes.
    pub(super) fn size_bytes(&self) -> usize {
        self.state.size_bytes()
    }

    /// Starts to read the stored state if it is needed. Returns true then.
    pub(super) fn begin_load(&mut self) -> bool {
        let is_busy =
            self.load_state == LoadState::Loading || self.pending_save.as_ref().is_some_and(|save| save.in_flight);
        let should_reload = self.stale && !is_busy;
        if should_reload {
            self.stale = false;
            self.reload();
        }
        let should_load = self.load_state == LoadState::NotLoaded && (should_reload || !self.queue.is_empty());
        if should_load {
            self.load_state = LoadState::Loading;
        }
        should_load
    }

    /// Returns `None` if there is nothing to save now, `Some(true)` if the save may wait for the next batch, and
    /// `Some(false)` if it is due at once.
    pub(super) fn save_can_wait(&self) -> Option<bool> {
        match (&self.awaiting_save, self.unsaved.is_empty()) {
            _ if self.pending_save.as_ref().is_some_and(|save| save.in_flight) => None,
            (None, true) => None,
            (awaiting_save, _) => Some(awaiting_save.is_none() && self.is_row_stored),
        }
    }

    /// Queues an event.
    pub(super) fn push(&mut self, item: EventItem, now_ms: u64) {
        self.queue.push_back(item);
        self.last_used_ms = now_ms;
    }

    /// Sets the stored state that was read.
    pub(super) fn on_loaded(&mut self, stored: StoredStream) {
        let StoredStream { events, stream_row: row, in_other_channel } = stored;
        let own_row = row.filter(|row| row.channel.as_ref() == Some(&self.channel_ref()));
        self.state = StreamState::from_stored(events);
        self.is_row_stored = own_row.is_some();
        self.stream_row = own_row.unwrap_or_default();
        self.in_other_channel = in_other_channel;
        self.load_state = LoadState::Ready;
    }

    /// Starts again from the stored state, because another owner has saved the stream. Events that the stored state
    /// does not include are applied again.
    pub(super) fn reload(&mut self) {
        self.load_state = LoadState::NotLoaded;
        self.pending_save = None;
        let awaiting_save = self.awaiting_save.take().map(|(item, _)| item);
        let unsaved = self.unsaved.drain(..).map(|item| EventItem { replay: true, ..item });
        let to_reapply: Vec<EventItem> = unsaved.chain(awaiting_save).collect();
        for item in to_reapply.into_iter().rev() {
            self.queue.push_front(item);
        }
    }

    /// Applies waiting events in order, up to one that has to be saved first. Returns the number of new unsaved events.
    pub(super) fn apply_queued(&mut self, now: Now, output: &mut impl Output) -> usize {
        let unsaved_before = self.unsaved.len();
        if self.load_state == LoadState::Ready && self.stream_row.deleted {
            self.close_deleted(now, output);
        }
        while self.load_state == LoadState::Ready && !self.stale && self.awaiting_save.is_none() {
            let Some(item) = self.queue.pop_front() else { break };
            output.begin_item(item.settle_token);
            self.apply_event(item, now, output);
        }
        output.end_item();
        self.unsaved.len() - unsaved_before
    }

    /// Refuses the events of a stream whose message was deleted, and tells the receivers that it has ended. The state
    /// is not kept, because a new message may take the same `client_msg_no`.
    fn close_deleted(&mut self, now: Now, output: &mut impl Output) {
        self.refuse_all(EventRefusal::KeyClosed, output);
        self.state = StreamState::default();
        if std::mem::take(&mut self.has_pushed_events) {
            let event = Event {
                event_number: 0,
                request_hash: 0,
                accepted_ms: now.mono_ms,
                occurred_at_ms: now.unix_ms,
                message_id: self.stream_row.message_id,
                channel_type: self.channel.kind,
                channel_id: &self.channel.id,
                sender_channel_id: external_id(self.channel.kind, &self.channel.id, "", &self.stream_row.from_uid),
                from_uid: &self.stream_row.from_uid,
                client_msg_no: &self.client_msg_no,
                id: "wk.deleted",
                kind: "stream.cancel",
                key: MAIN_EVENT_KEY,
                visibility: "",
                payload: "",
            };
            self.push_event(
                &event,
                Some(&pb::EventKey { status: pb::EventStatus::Cancelled.into(), ..pb::EventKey::default() }),
                output,
            );
        }
    }

    fn apply_event(&mut self, mut item: EventItem, now: Now, output: &mut impl Output) {
        let body = item.body.clone();
        let Some(event) = decode_event(&body) else { return output.fail(item.settle_token) };
        if !item.replay && now.mono_ms >= event.accepted_ms.saturating_add(millis(SEND_DEADLINE)) {
            // The api has already told the backend that the event failed.
            return output.settle(item.settle_token);
        }
        let api_incarnation = item.api.incarnation;
        let is_delta = event.kind.trim().eq_ignore_ascii_case(DELTA_EVENT_TYPE);
        let is_duplicate = self.state.is_applied(api_incarnation, &event);
        if !is_duplicate && !event.id.starts_with(TIMEOUT_EVENT_PREFIX) {
            self.state.resume();
        }
        self.has_pushed_events = true;
        let effect = if is_duplicate {
            // An earlier owner saved this event, but may not have sent it to the receivers.
            let unpushed =
                if item.replay && !is_delta { self.state.replayed_change(api_incarnation, &event) } else { None };
            match unpushed {
                // The event has ended the message. Save the end again, so that clients also get the complete message.
                Some(change) if self.state.final_text(&change).is_some() => Ok(Effect::AfterSave(Box::new(change))),
                Some(_) => {
                    self.notify_receivers(&event, output);
                    Ok(Effect::AlreadyApplied)
                }
                None => Ok(Effect::AlreadyApplied),
            }
        } else if is_delta {
            self.apply_delta(&item, &event, output).map(|()| Effect::Applied)
        } else {
            let change =
                self.state.prepare_change(api_incarnation, &event, &event.kind.trim().to_lowercase(), now.unix_ms);
            change.map(|change| change.map_or(Effect::AlreadyApplied, |change| Effect::AfterSave(Box::new(change))))
        };
        match effect {
            Err(refusal) => return refuse(&item, &event, refusal, output),
            Ok(Effect::AfterSave(change)) => {
                self.adopt_sender(&event);
                self.awaiting_save = Some((item, *change));
                return;
            }
            Ok(Effect::AlreadyApplied) => {
                self.respond(&mut item, &event, output);
                if self.unsaved.is_empty() && self.pending_save.is_none() {
                    return output.settle(item.settle_token);
                }
            }
            // The next event may have only the `client_msg_no`, and no sender. So delay this response until the row for
            // that number is stored.
            Ok(Effect::Applied) if !self.is_row_stored => {}
            Ok(Effect::Applied) => self.respond(&mut item, &event, output),
        }
        self.unsaved.push(item);
    }

    fn apply_delta(
        &mut self,
        item: &EventItem,
        event: &Event<'_>,
        output: &mut impl Output,
    ) -> Result<(), EventRefusal> {
        if self.in_other_channel {
            return Err(EventRefusal::OtherChannel);
        }
        if self.unsaved.len() >= STREAM_UNSAVED_MAX {
            return Err(EventRefusal::Busy);
        }
        self.state.apply_delta(item.api.incarnation, event)?;
        self.adopt_sender(event);
        if !item.replay {
            self.notify_receivers(event, output);
        }
        Ok(())
    }

    /// If the stream was not started by `/message/send`, takes its sender from the first event.
    fn adopt_sender(&mut self, event: &Event<'_>) {
        if !self.is_row_stored && self.stream_row.from_uid.is_empty() {
            event.from_uid.clone_into(&mut self.stream_row.from_uid);
        }
        if self.stream_row.message_id == 0 {
            self.stream_row.message_id = event.message_id;
        }
    }

    fn sender_of<'a>(&'a self, event: &Event<'a>) -> &'a str {
        [event.from_uid, &self.stream_row.from_uid].into_iter().find(|uid| !uid.is_empty()).unwrap_or(SYSTEM_UID)
    }

    /// Sends an event that has changed the state to the receivers.
    fn notify_receivers(&self, event: &Event<'_>, output: &mut impl Output) {
        self.push_event(event, self.state.key_row(event.key), output);
    }

    fn push_event(&self, event: &Event<'_>, row: Option<&pb::EventKey>, output: &mut impl Output) {
        let message_id = if event.message_id == 0 { self.stream_row.message_id } else { event.message_id };
        let data = event_data::encode(event, self.sender_of(event), message_id, row);
        let outgoing = EventOut {
            occurred_at_ms: event.occurred_at_ms,
            id: event.id,
            kind: event.kind,
            data: &data,
            receivers: Receivers::NONE,
        };
        output.push_event(&self.channel, &outgoing);
    }

    fn respond(&self, item: &mut EventItem, event: &Event<'_>, output: &mut impl Output) {
        if std::mem::replace(&mut item.responded, true) {
            return;
        }
        let row = self.state.key_row(event.key);
        let is_delta = event.kind.trim().eq_ignore_ascii_case(DELTA_EVENT_TYPE);
        let stored_id = row.map(|row| &*row.event_id).filter(|id| !is_delta && !id.is_empty());
        let response = EventDone {
            api_incarnation: item.api.incarnation,
            event_number: event.event_number,
            refusal: None,
            seq: row.map_or(0, |row| row.seq),
            status: row.map_or("", |row| row.status().name()),
            id: stored_id.unwrap_or(event.id),
            from_uid: self.sender_of(event),
        };
        output.respond(item.api, &response);
    }

    /// Refuses all events that are not saved.
    pub(super) fn refuse_all(&mut self, refusal: EventRefusal, output: &mut impl Output) {
        self.reload();
        for item in self.queue.drain(..) {
            let body = item.body.clone();
            match decode_event(&body) {
                Some(event) => refuse(&item, &event, refusal, output),
                None => output.fail(item.settle_token),
            }
        }
    }
}

/// Decodes the body of an [`EventItem`]; `None` is reported as a broken invariant.
fn decode_event(body: &[u8]) -> Option<Event<'_>> {
    let event = Event::decode(body).ok();
    if event.is_none() {
        report_broken_invariant("an event that was accepted can be decoded");
    }
    event
}

fn refuse(item: &EventItem, event: &Event<'_>, refusal: EventRefusal, output: &mut impl Output) {
    if !item.responded {
        let api_incarnation = item.api.incarnation;
        let event_number = event.event_number;
        output.respond(
            item.api,
            &EventDone {
                api_incarnation,
                event_number,
                refusal: Some(refusal),
                seq: 0,
                status: "",
                id: event.id,
                from_uid: "",
            },
        );
    }
    output.settle(item.settle_token);
}
