//! Decisions about streams: no I/O, no clocks. Resulting actions go to an [`Output`].

use hashbrown::{Equivalent, HashMap};
use wk_link::Delivery;
use wk_link::item::{Body as _, Event, EventDone, EventOut, EventRefusal, MessagesDeleted};
use wk_os::clock::millis;
use wk_proto::cluster::v1 as pb;
use wk_telemetry::{Damaged, OkOrReport as _, report_broken_invariant};
use wk_types::{Bucket, ChannelKey, ChannelType, Incarnation};

use super::active_stream::{ActiveStream, EventItem, LoadState, StoredStream};
use super::completion::{CompletedMessage, StreamEnd};
use super::save_queue::SaveQueue;
use crate::fault::InjectedBug;
use crate::limits::{STREAM_ENDED_TTL, STREAM_IDLE_TTL, STREAM_TEXTS_BYTES_MAX, STREAMS_MAX};
use crate::types::{Now, SenderInfo, SettleToken};

/// Carries out decisions.
pub trait Output {
    /// Records the item that is being handled, so that a crash can be traced to it. Ends with [`Output::end_item`].
    fn begin_item(&mut self, settle_token: SettleToken);
    /// Records that no item is being handled.
    fn end_item(&mut self);
    /// Settles an item whose outcome would survive a crash of this process.
    fn settle(&mut self, settle_token: SettleToken);
    /// Settles an item that failed through a fault of this process.
    fn fail(&mut self, settle_token: SettleToken);
    /// Sends the response to an event to the api that waits for it.
    fn respond(&mut self, api: SenderInfo, response: &EventDone<'_>);
    /// Sends an event to all receivers of the channel, behind the messages that are being distributed.
    fn push_event(&mut self, channel: &ChannelKey, event: &EventOut<'_>);
    /// Reads the stored state of these streams. The result is passed to [`Streams::on_loaded`].
    fn load_streams(&mut self, streams: Vec<(StreamId, pb::StreamRef)>);
    /// Writes the text of an ending stream into its message. [`Streams::on_completed`] gets the result.
    fn complete_message(&mut self, stream_id: StreamId, stream_end: StreamEnd);
    /// Sends one save request to the cluster. [`Streams::on_save_reply`] gets the result.
    fn save_streams(&mut self, request_id: usize, commands: Vec<pb::Command>);
    /// Sends a stream message with its complete text to the clients that have not got it yet, and notifies the others
    /// of the edit. `sender_channel_id` is the channel id as the backend wrote it, if it cannot be derived from the
    /// internal id. Settles the item when the clients have the message.
    fn send_completed(
        &mut self,
        channel: &ChannelKey,
        sender_channel_id: &str,
        completed: CompletedMessage,
        settle_token: SettleToken,
    );
}

/// Counters for metrics.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Counts {
    /// Events received.
    pub events: u64,
    /// Save requests.
    pub saves: u64,
    /// Saves that were refused because another owner had saved the stream.
    pub conflicts: u64,
    /// Unreadable items: a bug of another daemon.
    pub malformed: u64,
}

/// Name of a stream.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct StreamKey {
    channel: ChannelKey,
    client_msg_no: Box<str>,
}

/// Borrowed name for lookups. The fields have the order of [`StreamKey`], so that both types hash alike.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct StreamKeyRef<'a> {
    channel_id: &'a str,
    channel_type: ChannelType,
    client_msg_no: &'a str,
}

impl Equivalent<StreamKey> for StreamKeyRef<'_> {
    fn equivalent(&self, key: &StreamKey) -> bool {
        let StreamKey { channel, client_msg_no } = key;
        *self.client_msg_no == **client_msg_no && *self.channel_id == *channel.id && self.channel_type == channel.kind
    }
}

/// Names a stream while it is in memory. No id is used twice, so afterwards it names no stream.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Hash)]
pub struct StreamId(u64);

/// Streams of a channel worker. A stream that has refused its events is idle, and can leave memory while a retry or a
/// request still has its id. These are then ignored.
#[derive(Debug, Default)]
pub struct Streams {
    pub(super) incarnation: Incarnation,
    pub(super) active_streams: HashMap<StreamId, ActiveStream>,
    ids: HashMap<StreamKey, StreamId>,
    last_id: StreamId,
    /// Streams that the next flush processes.
    pub(super) dirty: Vec<StreamId>,
    pub(super) saves: SaveQueue,
    last_sweep_ms: u64,
    pub(super) counts: Counts,
    bug: Option<InjectedBug>,
}

/// Period of the sweep that drops unused streams. Unit: ms.
const SWEEP_INTERVAL_MS: u64 = 5_000;

impl Streams {
    /// `incarnation`: that of this worker. `bug`: fixed bug that a test has enabled again.
    pub fn new(incarnation: Incarnation, bug: Option<InjectedBug>) -> Self {
        Self { incarnation, bug, ..Self::default() }
    }

    /// Totals since the start.
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Number of streams in memory.
    pub fn len(&self) -> usize {
        self.active_streams.len()
    }

    pub fn is_empty(&self) -> bool {
        self.active_streams.is_empty()
    }

    /// True when no event of the matching buckets waits or is unsaved.
    pub fn is_idle(&self, is_match: impl Fn(Bucket) -> bool) -> bool {
        !self.active_streams.values().any(|stream| !stream.is_idle() && is_match(stream.bucket()))
    }

    /// Current state of a stream; `None`: the stored state is current.
    pub fn current_state(
        &self,
        channel_id: &str,
        channel_type: ChannelType,
        client_msg_no: &str,
    ) -> Option<pb::Events> {
        let id = self.ids.get(&StreamKeyRef { channel_id, channel_type, client_msg_no })?;
        self.active_streams.get(id)?.current_state()
    }

    /// Handles one [`Event`].
    pub fn on_item(&mut self, api: SenderInfo, delivery: &Delivery, now: Now, output: &mut impl Output) {
        let settle_token = SettleToken::new(api.id, delivery.position);
        let Some(event) = Event::decode(&delivery.body).ok_or_report(Damaged::LinkItem, "event") else {
            self.counts.malformed += 1;
            return output.fail(settle_token);
        };
        self.counts.events += 1;
        let Some((id, stream)) = self.get_or_insert(&event, now) else {
            let refusal = Some(EventRefusal::Busy);
            let response = EventDone {
                api_incarnation: api.incarnation,
                event_number: event.event_number,
                refusal,
                seq: 0,
                status: "",
                id: event.id,
                from_uid: "",
            };
            output.respond(api, &response);
            return output.settle(settle_token);
        };
        let replay = delivery.attempt.is_replay();
        let item = EventItem { settle_token, api, replay, responded: false, body: delivery.body.clone() };
        stream.push(item, now.mono_ms);
        self.mark_dirty(id);
    }

    /// Returns the stream of an event. Creates it if it is new; `None`: the limit is reached.
    fn get_or_insert(&mut self, event: &Event<'_>, now: Now) -> Option<(StreamId, &mut ActiveStream)> {
        let Event { channel_id, channel_type, client_msg_no, .. } = *event;
        let id = match self.ids.get(&StreamKeyRef { channel_id, channel_type, client_msg_no }) {
            Some(id) => *id,
            None => self.insert(ChannelKey::new(channel_id, channel_type), client_msg_no, now)?,
        };
        Some((id, self.active_streams.get_mut(&id)?))
    }

    fn insert(&mut self, channel: ChannelKey, client_msg_no: &str, now: Now) -> Option<StreamId> {
        if self.active_streams.len() >= STREAMS_MAX {
            self.evict_oldest(STREAMS_MAX / 16);
        }
        if self.active_streams.len() >= STREAMS_MAX {
            return None;
        }
        self.last_id.0 += 1;
        let id = self.last_id;
        self.active_streams.insert(id, ActiveStream::new(channel.clone(), client_msg_no, now.mono_ms));
        self.ids.insert(StreamKey { channel, client_msg_no: client_msg_no.into() }, id);
        Some(id)
    }

    /// Makes the open streams of a channel read their stored state again, because their messages may have been deleted.
    pub fn on_messages_deleted(&mut self, deleted: &MessagesDeleted<'_>) {
        for (id, stream) in &mut self.active_streams {
            if *stream.channel.id == *deleted.channel_id
                && stream.channel.kind == deleted.channel_type
                && !stream.is_ended_by_backend()
            {
                stream.stale = true;
                if !std::mem::replace(&mut stream.dirty, true) {
                    self.dirty.push(*id);
                }
            }
        }
    }

    /// Marks a stream, so that the next flush processes it.
    pub(super) fn mark_dirty(&mut self, id: StreamId) {
        if let Some(stream) = self.active_streams.get_mut(&id)
            && !std::mem::replace(&mut stream.dirty, true)
        {
            self.dirty.push(id);
        }
    }

    /// Processes all streams that changed since the last flush.
    pub fn flush(&mut self, now: Now, output: &mut impl Output) {
        let mut loads = Vec::new();
        while let Some(id) = self.dirty.pop() {
            let Some(stream) = self.active_streams.get_mut(&id) else {
                report_broken_invariant("a changed stream stays in memory until the flush");
                continue;
            };
            stream.dirty = false;
            if stream.begin_load() {
                loads.push((id, stream.storage_key()));
                continue;
            }
            self.saves.events_since_batch += stream.apply_queued(now, output);
            self.schedule_save(id);
        }
        if !loads.is_empty() {
            output.load_streams(loads);
        }
        self.start_completions(output);
        self.start_saves(now, output);
    }

    /// Handles the stored states of some streams; `None`: they cannot be read, and the next tick tries again.
    pub fn on_loaded(&mut self, ids: Vec<StreamId>, stored: Option<Vec<StoredStream>>, now: Now) {
        let Some(stored) = stored.filter(|stored| stored.len() == ids.len()) else {
            for id in ids {
                if let Some(stream) = self.active_streams.get_mut(&id) {
                    stream.load_state = LoadState::NotLoaded;
                }
                self.saves.delay(now.mono_ms, id);
            }
            return;
        };
        for (id, mut stored) in ids.into_iter().zip(stored) {
            if self.bug == Some(InjectedBug::EventsAppliedTwice) {
                stored.events.last_applied.clear();
            }
            if let Some(stream) = self.active_streams.get_mut(&id) {
                stream.on_loaded(stored);
            }
            self.mark_dirty(id);
        }
    }

    /// Refuses the events of streams that were read together with a damaged one. A retry would fail in the same way.
    pub fn on_load_damaged(&mut self, ids: Vec<StreamId>, output: &mut impl Output) {
        for id in ids {
            if let Some(stream) = self.active_streams.get_mut(&id) {
                stream.refuse_all(EventRefusal::Damaged, output);
            }
        }
    }

    /// Runs with each tick: retries, and drops unused streams.
    pub fn tick(&mut self, now: Now) {
        self.wake_delayed(now);
        if now.mono_ms < self.last_sweep_ms.saturating_add(SWEEP_INTERVAL_MS) {
            return;
        }
        self.last_sweep_ms = now.mono_ms;
        let is_unused = |stream: &ActiveStream, ttl| now.mono_ms >= stream.last_used_ms.saturating_add(millis(ttl));
        self.evict(|stream| is_unused(stream, if stream.has_ended() { STREAM_ENDED_TTL } else { STREAM_IDLE_TTL }));
        let bytes: usize = self.active_streams.values().map(ActiveStream::size_bytes).sum();
        if bytes > STREAM_TEXTS_BYTES_MAX.get() {
            self.evict_oldest(self.active_streams.len() / 2);
        }
    }

    /// Drops streams of buckets that another worker owns now.
    pub fn retain_owned(&mut self, is_owned: impl Fn(Bucket) -> bool) {
        self.evict(|stream| !is_owned(stream.bucket()));
    }

    /// Drops matching streams that are saved and idle.
    fn evict(&mut self, predicate: impl Fn(&ActiveStream) -> bool) {
        let ids = &mut self.ids;
        self.active_streams.retain(|_, stream| {
            let keep = stream.dirty || stream.in_next_batch || !stream.is_idle() || !predicate(stream);
            if !keep {
                let channel_id = &*stream.channel.id;
                let channel_type = stream.channel.kind;
                ids.remove(&StreamKeyRef { channel_id, channel_type, client_msg_no: &stream.client_msg_no });
            }
            keep
        });
    }

    /// Drops the least recently used streams, up to about `count`.
    fn evict_oldest(&mut self, count: usize) {
        let mut use_times: Vec<u64> = self.active_streams.values().map(|stream| stream.last_used_ms).collect();
        if use_times.is_empty() {
            return;
        }
        let (_, cutoff_ms, _) = use_times.select_nth_unstable(count.min(self.active_streams.len() - 1));
        let cutoff_ms = *cutoff_ms;
        self.evict(|stream| stream.last_used_ms <= cutoff_ms);
    }
}
