//! Decisions about streams: no I/O, no clocks. Resulting actions go to an [`Out`].

use hashbrown::{Equivalent, HashMap};
use slab::Slab;
use wk_link::Delivery;
use wk_link::item::{Body as _, Event, EventDone, EventOut, MessagesDeleted, Refused};
use wk_proto::cluster::v1 as pb;
use wk_types::{Bucket, ChannelKey, ChannelType, Incarnation};

use super::complete::{Ending, Grown};
use super::save::Saves;
use super::session::{Item, Phase, Session, Stored};
use crate::clock::millis;
use crate::fault::Bug;
use crate::limits::{STREAM_IDLE, STREAM_OVER, STREAM_TEXTS_BYTES_MAX, STREAMS_MAX};
use crate::origin::{Now, Origin, Sender};

/// Carries out decisions.
pub trait Out {
    /// Notes the item that is being handled, so that a crash can be traced to it. Ends with [`Out::rest`].
    fn handling(&mut self, origin: Origin);
    /// Notes that no item is being handled.
    fn rest(&mut self);
    /// Settles an item whose outcome would survive a crash of this process.
    fn settle(&mut self, origin: Origin);
    /// Settles an item that failed through a fault of this process.
    fn fail(&mut self, origin: Origin);
    /// Sends the answer to an event to the api that waits for it.
    fn done(&mut self, api: Sender, x: &EventDone<'_>);
    /// Sends an event to all receivers of the channel, behind the messages that are being distributed.
    fn push(&mut self, channel: &ChannelKey, x: &EventOut<'_>);
    /// Reads the stored state of these streams. The result is passed to [`Streams::loaded`].
    fn load(&mut self, streams: Vec<(usize, pb::EventsOf)>);
    /// Writes the text of an ending stream into its message. [`Streams::completed`] gets the result.
    fn complete(&mut self, stream: usize, ending: Ending);
    /// Sends one save request to the cluster. [`Streams::saved`] gets the result.
    fn save(&mut self, request: usize, commands: Vec<pb::Command>);
    /// Sends a stream message with its complete text to the clients that have not got it yet, and notifies the others of the edit. `named` is the
    /// channel id as the backend wrote it, if it cannot be derived from the internal id. Settles the item when the clients have the message.
    fn grown(&mut self, channel: &ChannelKey, named: &str, x: Grown, origin: Origin);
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
    pub broken: u64,
}

/// Name of a stream.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Name {
    channel: ChannelKey,
    client_msg_no: Box<str>,
}

/// Borrowed name for lookups. The fields have the order of [`Name`], so that both types hash alike.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct NameRef<'a> {
    channel_id: &'a str,
    channel_type: ChannelType,
    client_msg_no: &'a str,
}

impl Equivalent<Name> for NameRef<'_> {
    fn equivalent(&self, name: &Name) -> bool {
        let Name { channel, client_msg_no } = name;
        *self.client_msg_no == **client_msg_no && *self.channel_id == *channel.id && self.channel_type == channel.kind
    }
}

/// Streams of a channel worker.
#[derive(Debug, Default)]
pub struct Streams {
    pub(super) writer: Incarnation,
    pub(super) sessions: Slab<Session>,
    index: HashMap<Name, usize>,
    /// Sessions that the next flush processes.
    pub(super) touched: Vec<usize>,
    pub(super) saves: Saves,
    swept_ms: u64,
    pub(super) counts: Counts,
    bug: Option<Bug>,
}

/// Period of the sweep that drops unused streams. Unit: ms.
const SWEEP_MS: u64 = 5_000;

impl Streams {
    /// `writer`: incarnation of this worker. `bug`: fixed bug that a test has enabled again.
    pub fn new(writer: Incarnation, bug: Option<Bug>) -> Self {
        Self { writer, bug, ..Self::default() }
    }

    /// Totals since the start.
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Number of streams in memory.
    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    /// True when no event of the matching buckets waits or is unsaved.
    pub fn is_idle(&self, of: impl Fn(Bucket) -> bool) -> bool {
        !self.sessions.iter().any(|(_, session)| !session.is_idle() && of(session.bucket()))
    }

    /// Current state of a stream; `None`: the stored state is current.
    pub fn events(&self, channel_id: &str, channel_type: ChannelType, client_msg_no: &str) -> Option<pb::Events> {
        let index = self.index.get(&NameRef { channel_id, channel_type, client_msg_no })?;
        self.sessions.get(*index)?.events()
    }

    /// Handles one [`Event`].
    pub fn deliver(&mut self, api: Sender, d: &Delivery, now: Now, out: &mut impl Out) {
        let origin = Origin::new(api.id, d.position);
        let Ok(event) = Event::decode(&d.body) else {
            self.counts.broken += 1;
            return out.fail(origin);
        };
        self.counts.events += 1;
        let Some(index) = self.session(&event, now) else {
            let refused = Some(Refused::Busy);
            let x = EventDone { api: api.incarnation, number: event.number, refused, seq: 0, status: "", id: event.id, from_uid: "" };
            out.done(api, &x);
            return out.settle(origin);
        };
        if let Some(session) = self.sessions.get_mut(index) {
            session.push(Item { origin, api, replay: d.replay, answered: false, body: d.body.clone() }, now.mono_ms);
        }
        self.touch(index);
    }

    /// Returns the index of an event's stream. Creates the stream if it is new; `None`: there is no room.
    fn session(&mut self, event: &Event<'_>, now: Now) -> Option<usize> {
        let channel_id = event.channel_id;
        let channel_type = event.channel_type;
        let client_msg_no = event.client_msg_no;
        if let Some(index) = self.index.get(&NameRef { channel_id, channel_type, client_msg_no }) {
            return Some(*index);
        }
        if self.sessions.len() >= STREAMS_MAX {
            self.forget_oldest(STREAMS_MAX / 16);
        }
        if self.sessions.len() >= STREAMS_MAX {
            return None;
        }
        let channel = ChannelKey::new(channel_id, channel_type);
        let index = self.sessions.insert(Session::new(channel.clone(), client_msg_no, now.mono_ms));
        self.index.insert(Name { channel, client_msg_no: client_msg_no.into() }, index);
        Some(index)
    }

    /// Makes the open streams of a channel read their stored state again, because their messages may have been deleted.
    pub fn messages_deleted(&mut self, x: &MessagesDeleted<'_>) {
        for (index, session) in &mut self.sessions {
            if *session.channel.id == *x.channel_id && session.channel.kind == x.channel_type && !session.is_final() {
                session.stale = true;
                if !std::mem::replace(&mut session.touched, true) {
                    self.touched.push(index);
                }
            }
        }
    }

    /// Marks a stream, so that the next flush processes it.
    pub(super) fn touch(&mut self, index: usize) {
        if let Some(session) = self.sessions.get_mut(index)
            && !std::mem::replace(&mut session.touched, true)
        {
            self.touched.push(index);
        }
    }

    /// Processes all streams that changed since the last flush.
    pub fn flush(&mut self, now: Now, out: &mut impl Out) {
        let mut loads = Vec::new();
        while let Some(index) = self.touched.pop() {
            let Some(session) = self.sessions.get_mut(index) else { continue };
            session.touched = false;
            if session.begin_load() {
                loads.push((index, session.name()));
                continue;
            }
            self.saves.fresh += session.run(now, out);
            self.plan_save(index);
        }
        if !loads.is_empty() {
            out.load(loads);
        }
        self.start_endings(out);
        self.start_saves(now, out);
    }

    /// Handles the stored states of some streams; `None`: they cannot be read, and the next tick tries again.
    pub fn loaded(&mut self, streams: Vec<usize>, stored: Option<Vec<Stored>>, now: Now) {
        let Some(stored) = stored.filter(|stored| stored.len() == streams.len()) else {
            for index in streams {
                if let Some(session) = self.sessions.get_mut(index) {
                    session.phase = Phase::Unknown;
                }
                self.saves.delay(now.mono_ms, index);
            }
            return;
        };
        for (index, mut stored) in streams.into_iter().zip(stored) {
            if self.bug == Some(Bug::AbsorbedTwice) {
                stored.events.absorbed.clear();
            }
            if let Some(session) = self.sessions.get_mut(index) {
                session.loaded(stored);
            }
            self.touch(index);
        }
    }

    /// Runs with each tick: retries, and drops unused streams.
    pub fn tick(&mut self, now: Now) {
        self.wake_delayed(now);
        if now.mono_ms < self.swept_ms.saturating_add(SWEEP_MS) {
            return;
        }
        self.swept_ms = now.mono_ms;
        let unused = |session: &Session, limit| now.mono_ms >= session.used_ms.saturating_add(millis(limit));
        self.forget(|session| unused(session, if session.is_over() { STREAM_OVER } else { STREAM_IDLE }));
        let bytes: usize = self.sessions.iter().map(|(_, session)| session.bytes()).sum();
        if bytes > STREAM_TEXTS_BYTES_MAX {
            self.forget_oldest(self.sessions.len() / 2);
        }
    }

    /// Drops streams of buckets that another worker owns now.
    pub fn keep(&mut self, owned: impl Fn(Bucket) -> bool) {
        self.forget(|session| !owned(session.bucket()));
    }

    /// Drops matching streams that are saved and idle.
    fn forget(&mut self, which: impl Fn(&Session) -> bool) {
        let index = &mut self.index;
        self.sessions.retain(|_, session| {
            let keep = session.touched || session.listed || !session.is_idle() || !which(session);
            if !keep {
                let (channel_id, channel_type) = (&*session.channel.id, session.channel.kind);
                index.remove(&NameRef { channel_id, channel_type, client_msg_no: &session.client_msg_no });
            }
            keep
        });
    }

    /// Drops the least recently used streams, up to about `count`.
    fn forget_oldest(&mut self, count: usize) {
        let mut used: Vec<u64> = self.sessions.iter().map(|(_, session)| session.used_ms).collect();
        if used.is_empty() {
            return;
        }
        let (_, limit, _) = used.select_nth_unstable(count.min(self.sessions.len() - 1));
        let limit = *limit;
        self.forget(|session| session.used_ms <= limit);
    }
}
