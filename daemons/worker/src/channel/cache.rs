//! One channel in memory: its messages, and the cached *facts* (bans, lists of members) that permission checks need.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashMap;
use wk_link::Kind;
use wk_link::item::ChannelSend;
use wk_link::record::Message;
use wk_proto::cluster::v1::Code;
use wk_types::permission::{Info, Needs};
use wk_types::{Bucket, ChannelKey, ConnId, MessageId, MessageSeq, Reason};
use wk_wire::Flags;

use super::hooks::Hooked;
use super::named::Named;
use super::pull::Rows;
use super::tag::Tag;
use crate::lookups::Stored;
use crate::origin::{Now, Origin};

/// Explicit list of receivers of a message.
pub type Uids = Box<[Box<str>]>;

/// Message that a channel has received.
#[derive(Debug)]
pub struct Incoming {
    /// Item that contained the message.
    pub origin: Origin,
    /// Connection that gets the answer.
    pub conn: ConnId,
    /// Time when the message was accepted. Unit: monotonic ms.
    pub accepted_ms: u64,
    /// Sent through the HTTP API, so no client waits for a SENDACK.
    pub api: bool,
    /// The item was sent before and is replayed.
    pub replay: bool,
    /// Whether the message is already stored. Only queried for replays, and for messages that hooks see.
    pub stored: Stored,
    /// The data for the permission check cannot be read, so the message is refused.
    pub failed: bool,
    /// The client was answered already, because the deadline passed while the outcome was unknown.
    pub answered: bool,
    /// Channel id as the sender wrote it, if it cannot be derived from the internal id.
    pub named: Box<str>,
    /// Receivers that replace the members of the channel. Only for messages that are not stored.
    pub receivers: Option<Uids>,
    /// The encoded message.
    pub message: Bytes,
    pub message_id: MessageId,
    pub flags: u8,
    /// State of the hooks for this message; `None` without hooks.
    pub hooked: Option<Box<Hooked>>,
}

impl Incoming {
    /// Message of an item. `message` has its encoded bytes.
    pub fn new(origin: Origin, x: &ChannelSend<'_>, message: Bytes, replay: bool) -> Self {
        let stores = !Flags::from_byte(x.message.flags).no_persist();
        Self {
            origin,
            conn: x.conn,
            accepted_ms: x.accepted_ms,
            api: x.system_device,
            replay,
            stored: if replay && stores { Stored::Asked } else { Stored::New },
            failed: false,
            answered: false,
            named: x.named.into(),
            receivers: (!stores && !x.receivers.is_empty()).then(|| x.receivers.iter().map(Into::into).collect()),
            message,
            message_id: x.message.message_id,
            flags: x.message.flags,
            hooked: None,
        }
    }

    /// Decodes the message; `None` if it is unreadable.
    pub fn message(&self) -> Option<Message<'_>> {
        Message::decode(&self.message).ok()
    }

    /// True when the message is not stored.
    pub fn no_persist(&self) -> bool {
        Flags::from_byte(self.flags).no_persist()
    }

    /// Verdict if the sender is allowed to write.
    pub fn allowed(&self) -> Verdict {
        if self.no_persist() { Verdict::Pass } else { Verdict::Store }
    }

    /// True when a client waits for a SENDACK.
    pub fn wants_ack(&self) -> bool {
        !self.api && !self.conn.is_none()
    }
}

/// Decision about a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Store it, then distribute it.
    Store,
    /// Distribute it without storing it.
    Pass,
    /// Refuse it for this reason.
    Refuse(Reason),
    /// The cluster did not store it, with this error.
    NotStored(Code),
    /// It is already stored, under this id and sequence.
    Known(MessageId, MessageSeq),
}

/// Message with its verdict.
#[derive(Debug)]
pub struct Appending {
    pub incoming: Incoming,
    pub verdict: Verdict,
}

/// Append of a channel that is in flight or waits for a retry.
#[derive(Debug)]
pub struct Append {
    /// Entries taken from the queue, in order. The batch contains those to store; the others are answered together with them.
    pub entries: Vec<Appending>,
    /// Encoded batch of this channel in the request. Retries send it unchanged.
    pub frame: Bytes,
    /// Number of messages in the frame.
    pub messages: usize,
    /// Number of attempts.
    pub attempts: u32,
    /// An attempt had an unknown outcome, so the messages may be stored.
    pub unknown: bool,
    /// A request with this append is in flight.
    pub sent: bool,
    /// Journal index from [`super::cursor::Tracker::begin`]. The cursor does not pass it until this append has ended.
    pub floor: u64,
}

/// Message that waits for its distribution.
#[derive(Debug)]
pub struct Distributing {
    /// Encoded message. For the kinds [`Kind::EventOut`] and [`Kind::EditNotice`], the item without receivers.
    pub message: Bytes,
    /// Kind of the item that push workers get.
    pub kind: Kind,
    /// Sequence; 0 if not stored.
    pub seq: MessageSeq,
    /// Time when the message was stored. Unit: s since 1970.
    pub timestamp_s: i64,
    /// Connection of the sender, which gets no copy.
    pub sender_conn: ConnId,
    /// Channel id as the sender wrote it, if it cannot be derived from the internal id.
    pub named: Box<str>,
    /// Receivers that replace the members of the channel.
    pub receivers: Option<Uids>,
    /// Journal index; 0: the cursor does not wait for this message.
    pub index: u64,
    /// [`super::cursor::Tracker::life`] of the cursor that waits for this message.
    pub life: u32,
    /// Answer to an unstored message, sent once the push workers have the message.
    pub answer: Option<Answer>,
    /// The message was edited after it was stored. If it is the message of a stream, that stream has ended.
    pub edited: bool,
    /// Item that is settled when the push workers have settled the message.
    pub settles: Option<Origin>,
}

impl Distributing {
    /// Unstored message or event for all members.
    pub fn new(message: Bytes) -> Self {
        Self {
            message,
            kind: Kind::Deliver,
            seq: 0,
            timestamp_s: 0,
            sender_conn: ConnId::NONE,
            named: Box::default(),
            receivers: None,
            index: 0,
            life: 0,
            answer: None,
            edited: false,
            settles: None,
        }
    }
}

/// Answer to an unstored message, due when the push workers have the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Answer {
    /// Item to settle.
    pub origin: Origin,
    pub message_id: MessageId,
}

/// Last change of membership of each user: true if the user joined, false if the user left.
pub type Since = HashMap<Box<str>, bool>;

/// Receivers of a channel.
#[derive(Debug, Default)]
pub enum TagState {
    #[default]
    Unknown,
    /// The members are being read. Holds the [`ChannelFacts::epoch`] at which the read began.
    Loading(u32),
    Ready(Arc<Tag>),
}

/// Cached facts about one sender.
#[derive(Debug, Clone, Copy, Default)]
pub struct SenderFacts {
    /// See [`wk_types::permission::Facts`].
    pub denied: Option<bool>,
    /// On the deny list of the user whom the channel id names.
    pub blocked: Option<bool>,
    /// See [`wk_types::permission::Facts`].
    pub member: Option<bool>,
    /// See [`wk_types::permission::Facts`].
    pub allowed: Option<bool>,
    /// Facts with an outstanding query.
    pub asked: Needs,
    /// Person channels: version of the receiver's rules when the facts were queried.
    pub version: u32,
}

/// Cached facts about a channel.
#[derive(Debug, Default)]
pub struct ChannelFacts {
    /// Stored state.
    pub info: Option<Info>,
    /// End of a temporary ban; 0: the ban has no end. Unit: ms since 1970.
    pub ban_until_ms: i64,
    /// Only for person channels: the row version for the channel id at the time when `info` was queried.
    pub info_version: u32,
    /// The allow list has entries.
    pub allow_any: Option<bool>,
    /// Facts of the channel with an outstanding query.
    pub asked: Needs,
    /// Facts by sender.
    pub senders: HashMap<Box<str>, SenderFacts>,
    /// Incremented with each change of the channel's rows. Answers to older queries are ignored.
    pub epoch: u32,
}

impl ChannelFacts {
    /// Ends a temporary ban that has expired.
    pub fn at(&mut self, now_ms: i64) {
        if self.ban_until_ms != 0 && self.ban_until_ms <= now_ms {
            self.ban_until_ms = 0;
            self.info = self.info.map(|info| Info { ban: false, ..info });
        }
    }
}

/// A channel in memory.
#[derive(Debug)]
pub struct Chan {
    pub key: ChannelKey,
    pub bucket: Bucket,
    /// Messages without a verdict, in order.
    pub incoming: VecDeque<Incoming>,
    /// Messages with a verdict that wait to be appended or answered, in order.
    pub appending: VecDeque<Appending>,
    /// Append that is in flight or waits for a retry. A channel has at most one.
    pub append: Option<Append>,
    /// Messages that wait for their distribution, in order.
    pub distributing: VecDeque<Distributing>,
    /// Cached facts.
    pub facts: ChannelFacts,
    /// Conversations of the users whose uids are part of the channel id.
    pub named: Named,
    /// State of the rows that the backend provides.
    pub rows: Rows,
    pub tag: TagState,
    /// Changes of members since `tag` was built, or since the members are being read. The next message applies them to the tag. So a change is
    /// cheap, however large the channel is.
    pub since: Since,
    /// Last use of `tag`. Unit: monotonic ms.
    pub tag_used_ms: u64,
    /// Time when `tag` was built. Unit: monotonic ms.
    pub tag_made_ms: u64,
    /// Number of messages distributed with `tag`.
    pub tag_uses: u64,
    /// Time of the last message. Unit: monotonic ms.
    pub used_ms: u64,
    /// Outstanding queries about this channel. It stays in memory until they are answered.
    pub asks: u32,
    /// The channel is in the list of changed channels.
    pub dirty: bool,
    /// The channel is in the list of channels that may have messages.
    pub busy: bool,
    /// The channel is in the queue for appends.
    pub queued: bool,
    /// Distribution of this channel is paused.
    pub blocked: bool,
}

impl Chan {
    /// A channel without cached facts.
    pub fn new(key: ChannelKey, now_ms: u64) -> Self {
        let bucket = key.bucket();
        Self {
            key,
            bucket,
            incoming: VecDeque::new(),
            appending: VecDeque::new(),
            append: None,
            distributing: VecDeque::new(),
            facts: ChannelFacts::default(),
            named: Named::Unknown,
            rows: Rows::Unknown,
            tag: TagState::Unknown,
            since: Since::default(),
            tag_used_ms: now_ms,
            tag_made_ms: now_ms,
            tag_uses: 0,
            used_ms: now_ms,
            asks: 0,
            dirty: false,
            busy: false,
            queued: false,
            blocked: false,
        }
    }

    /// Sets newly built receivers.
    pub fn put_tag(&mut self, tag: Arc<Tag>, now: Now) {
        self.tag = TagState::Ready(tag);
        self.tag_used_ms = now.mono_ms;
        self.tag_made_ms = now.mono_ms;
        self.tag_uses = 0;
    }

    /// Drops all cached facts and receivers. Called when the channel's rows or lists have changed.
    pub fn forget(&mut self) {
        self.forget_facts();
        self.forget_receivers();
    }

    /// Drops cached facts but keeps the receivers.
    pub fn forget_facts(&mut self) {
        let epoch = self.facts.epoch.wrapping_add(1);
        self.facts = ChannelFacts { epoch, ..ChannelFacts::default() };
        self.named.forget();
    }

    /// Drops the receivers. The next message reads the members again.
    pub fn forget_receivers(&mut self) {
        self.tag = TagState::Unknown;
        self.since = Since::default();
    }

    /// Number of messages that are not yet distributed or answered.
    pub fn messages(&self) -> usize {
        self.incoming.len() + self.appending.len() + self.distributing.len() + self.append.as_ref().map_or(0, |append| append.messages)
    }

    /// True when a message is not yet distributed or answered.
    pub fn has_messages(&self) -> bool {
        !self.incoming.is_empty() || !self.appending.is_empty() || self.append.is_some() || !self.distributing.is_empty()
    }

    /// True when the channel can leave memory without losing anything.
    pub fn is_idle(&self) -> bool {
        self.incoming.is_empty()
            && self.appending.is_empty()
            && self.append.is_none()
            && self.distributing.is_empty()
            && self.asks == 0
            && !self.named.is_busy()
            && !self.dirty
            && !self.queued
            && !self.blocked
            && !matches!(self.tag, TagState::Loading(_))
    }
}
