//! One channel in memory: its messages, and the cached data (bans, lists of members) that permission checks need.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashMap;
use wk_link::item::{Audience, ChannelSend};
use wk_link::record::Message;
use wk_link::{Attempt, Kind, SendRefusal};
use wk_proto::cluster::v1::Code;
use wk_types::hash::{hash_payload, mix};
use wk_types::permission::{ChannelFlags, MissingData};
use wk_types::{Bucket, ChannelKey, ConnId, MessageId, MessageSeq, Reason};
use wk_wire::Flags;

use super::conversation_setup::ConversationState;
use super::datasource::DatasourceState;
use super::delivery_window::DeliveryWindow;
use super::hooks::HookState;
use super::outcome::{Outcome, SendState};
use super::receiver_tag::ReceiverTag;
use super::throttle::{Throttle, ThrottleDecision};
use crate::lookups::DedupState;
use crate::types::{Now, SettleToken};

/// Explicit list of receivers of a message.
pub type Uids = Box<[Box<str>]>;

/// Message that a channel has received.
#[derive(Debug)]
pub struct IncomingMessage {
    /// Item that contained the message.
    pub settle_token: SettleToken,
    /// Connection that gets the response.
    pub conn: ConnId,
    /// Time when the message was accepted. Unit: monotonic ms.
    pub accepted_ms: u64,
    /// Sent through the HTTP API, so no client waits for a SENDACK.
    pub from_api: bool,
    pub(super) outcome: Outcome,
    /// Hash that all attempts of the message share: of channel, sender and `client_msg_no`, or else of the id.
    pub identity: u64,
    /// Whether the message is already stored. Only queried for replays, and for messages that hooks see.
    pub dedup: DedupState,
    pub early_refusal: Option<EarlyRefusal>,
    /// Channel id as the sender wrote it, if it cannot be derived from the internal id.
    pub sender_channel_id: Box<str>,
    /// Receivers that replace the members of the channel. Only for messages that are not stored.
    pub receivers: Option<Uids>,
    /// The encoded message.
    pub message: Bytes,
    pub message_id: MessageId,
    pub flags: u8,
    /// State of the hooks for this message; `None` without hooks.
    pub hook_state: Option<Box<HookState>>,
}

impl IncomingMessage {
    /// Message of an item. `message` has its encoded bytes.
    pub fn new(settle_token: SettleToken, send: &ChannelSend<'_>, message: Bytes, attempt: Attempt) -> Self {
        let is_persistent = !Flags::from_byte(send.message.flags).no_persist();
        let attempt = if is_persistent { attempt } else { Attempt::First };
        let receivers = if is_persistent || send.receivers.is_empty() {
            None
        } else {
            Some(send.receivers.iter().map(Into::into).collect())
        };
        Self {
            settle_token,
            conn: send.conn,
            accepted_ms: send.accepted_ms,
            from_api: send.system_device,
            outcome: Outcome::new(attempt),
            identity: match send.message.client_msg_no {
                "" => send.message.message_id.cast_unsigned(),
                msg_no => [send.channel_id, send.message.from_uid, msg_no]
                    .iter()
                    .fold(send.channel_type.0.into(), |hash, part| mix(hash) ^ hash_payload(part.as_bytes())),
            },
            dedup: if attempt.is_replay() { DedupState::Pending } else { DedupState::NotNeeded },
            early_refusal: None,
            sender_channel_id: send.sender_channel_id.into(),
            receivers,
            message,
            message_id: send.message.message_id,
            flags: send.message.flags,
            hook_state: None,
        }
    }

    /// Decodes the message; `None` if it is unreadable.
    pub fn decode_message(&self) -> Option<Message<'_>> {
        Message::decode(&self.message).ok()
    }

    /// True when the message is not stored.
    pub fn no_persist(&self) -> bool {
        Flags::from_byte(self.flags).no_persist()
    }

    pub fn has_msg_no(&self) -> bool {
        self.decode_message().is_some_and(|message| !message.client_msg_no.is_empty())
    }

    /// Such a message counts in the metrics of that worker.
    pub fn is_refused_by_user_worker(&self) -> bool {
        matches!(self.early_refusal, Some(EarlyRefusal::UserWorker(_)))
    }

    /// Verdict if the cluster fails with this error.
    pub fn verdict_for_error(&self, code: Code) -> Verdict {
        // The api takes every reason except `SYSTEM_ERROR` as a refusal by the rules, not as an error.
        let is_rule = code == Code::Importing && !self.conn.is_none();
        Verdict::Refuse(if is_rule { SendRefusal::new(Reason::NOT_ALLOW_SEND) } else { SendRefusal::for_error(code) })
    }

    /// Verdict if the sender is allowed to write.
    pub fn verdict_if_allowed(&self) -> Verdict {
        if self.no_persist() { Verdict::DistributeOnly } else { Verdict::Store }
    }

    /// True when a client waits for a SENDACK.
    pub fn wants_ack(&self) -> bool {
        !self.from_api && !self.conn.is_none()
    }
}

/// Cause of a refusal that needs neither the permission check nor a hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EarlyRefusal {
    UserWorker(Reason),
    /// The data for the permission check cannot be read.
    LookupFailed(Code),
    /// A later SEND of the connection is ahead of this replay, whose first refusal was lost.
    Overtaken,
}

impl EarlyRefusal {
    pub fn to_refusal(self) -> SendRefusal {
        match self {
            Self::UserWorker(reason) => SendRefusal::new(reason),
            Self::LookupFailed(code) => SendRefusal::for_error(code),
            Self::Overtaken => SendRefusal::SYSTEM_ERROR,
        }
    }
}

/// Refusal that waits for the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PendingRefusal {
    pub refusal: SendRefusal,
    /// From this time on, the log counts as unavailable. Unit: monotonic ms.
    pub deadline_ms: u64,
}

impl PendingRefusal {
    pub fn is_overdue(&self, now: Now) -> bool {
        self.deadline_ms <= now.mono_ms
    }
}

/// Decision about a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Store it, then distribute it.
    Store,
    /// Distribute it without storing it.
    DistributeOnly,
    /// Refuse it, unless it turns out to be stored. A queued message never has this verdict.
    Refuse(SendRefusal),
    /// Append the refusal to the log, which responds with the first outcome that it has.
    ProposeRefusal(PendingRefusal),
    /// It is already stored, under this id and sequence.
    Duplicate(MessageId, MessageSeq),
}

impl Verdict {
    pub const SYSTEM_ERROR: Self = Self::Refuse(SendRefusal::SYSTEM_ERROR);

    pub fn is_allowed(self) -> bool {
        matches!(self, Self::Store | Self::DistributeOnly)
    }

    /// True if the message is part of a batch for the log.
    pub fn is_appended(self) -> bool {
        matches!(self, Self::Store | Self::ProposeRefusal(_))
    }
}

/// Message with its verdict.
#[derive(Debug)]
pub struct DecidedMessage {
    pub incoming: IncomingMessage,
    pub verdict: Verdict,
}

/// Append of a channel that is in flight or waits for a retry.
#[derive(Debug)]
pub struct PendingAppend {
    /// Entries taken from the queue, in order. Those that need no append are answered together with the others.
    pub entries: Vec<DecidedMessage>,
    /// Encoded batch of this channel in the request. Retries send it unchanged.
    pub encoded_batch: Bytes,
    /// Number of messages in the batch.
    pub message_count: usize,
    /// Number of attempts.
    pub attempts: u32,
    /// An attempt had an unknown outcome, so the messages may be stored.
    pub outcome_unknown: bool,
    /// A request with this append is in flight.
    pub in_flight: bool,
    /// Journal index from [`super::cursor::CursorTracker::begin_append`]. The cursor does not pass it until this append
    /// has ended.
    pub cursor_floor: u64,
}

/// Message that waits for its distribution.
#[derive(Debug)]
pub struct OutgoingMessage {
    /// Encoded message. For the kinds [`Kind::EventOut`] and [`Kind::EditNotice`], the item without receivers.
    pub message: Bytes,
    /// Kind of the item that push workers get.
    pub kind: Kind,
    /// Sequence; 0 if not stored.
    pub seq: MessageSeq,
    /// Time when the message was stored. Unit: s since 1970.
    pub timestamp_s: i64,
    pub audience: Audience,
    /// Channel id as the sender wrote it, if it cannot be derived from the internal id.
    pub sender_channel_id: Box<str>,
    /// Receivers that replace the members of the channel.
    pub receivers: Option<Uids>,
    /// Journal index; 0: the cursor does not wait for this message.
    pub journal_index: u64,
    /// [`super::cursor::CursorTracker::generation`] of the cursor that waits for this message.
    pub cursor_generation: u32,
    /// Response to an unstored message, sent once the push workers have the message.
    pub deferred_ack: Option<DeferredAck>,
    /// The message was edited after it was stored. If it is the message of a stream, that stream has ended.
    pub edited: bool,
    /// Item that is settled when the push workers have settled the message.
    pub item_to_settle: Option<SettleToken>,
    /// Unit: monotonic ms.
    pub queued_ms: u64,
}

impl OutgoingMessage {
    /// Unstored message or event for all members.
    pub fn new(message: Bytes, now: Now) -> Self {
        Self {
            message,
            kind: Kind::Deliver,
            seq: 0,
            timestamp_s: 0,
            audience: Audience::AllExcept(ConnId::NONE),
            sender_channel_id: Box::default(),
            receivers: None,
            journal_index: 0,
            cursor_generation: 0,
            deferred_ack: None,
            edited: false,
            item_to_settle: None,
            queued_ms: now.mono_ms,
        }
    }
}

/// Response to an unstored message, due when the push workers have the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeferredAck {
    /// Item to settle.
    pub settle_token: SettleToken,
    pub message_id: MessageId,
}

/// Last change of membership of each user: true if the user joined, false if the user left.
pub type MemberDelta = HashMap<Box<str>, bool>;

/// A user who has joined or left.
#[derive(Debug, Clone)]
pub struct MemberUpdate {
    /// The update applies to the messages after this sequence.
    pub after_seq: u32,
    pub uid: Box<str>,
    pub is_member: bool,
}

/// Receivers of a channel.
#[derive(Debug, Default)]
pub enum ReceiverTagState {
    #[default]
    Unknown,
    /// The members are being read. Holds the [`PermissionCache::epoch`] at which the read began.
    Loading(u32),
    Ready(Arc<ReceiverTag>),
}

/// Cached permission data about one sender.
#[derive(Debug, Clone, Copy, Default)]
pub struct SenderPermissions {
    /// See [`wk_types::permission::PermissionData`].
    pub on_denylist: Option<bool>,
    /// On the deny list of the user whom the channel id names.
    pub blocked_by_addressee: Option<bool>,
    /// See [`wk_types::permission::PermissionData`].
    pub member: Option<bool>,
    /// See [`wk_types::permission::PermissionData`].
    pub on_allowlist: Option<bool>,
    /// Data with an outstanding query.
    pub pending: MissingData,
    /// Person channels: version of the receiver's rules when the data was queried.
    pub version: u32,
}

/// Cached permission data about a channel.
#[derive(Debug, Default)]
pub struct PermissionCache {
    /// Flags from the channel's row.
    pub channel_flags: Option<ChannelFlags>,
    /// End of a temporary ban; 0: the ban has no end. Unit: ms since 1970.
    pub ban_until_ms: i64,
    /// Only for person channels: the row version for the channel id at the time when the flags were queried.
    pub flags_version: u32,
    /// The allow list has entries.
    pub has_allowlist: Option<bool>,
    /// Data of the channel with an outstanding query.
    pub pending: MissingData,
    /// Permission data by sender.
    pub senders: HashMap<Box<str>, SenderPermissions>,
    /// Incremented with each change of the channel's rows. Responses to older queries are ignored.
    pub epoch: u32,
}

impl PermissionCache {
    /// Ends a temporary ban that has expired.
    pub fn expire_ban(&mut self, now_ms: i64) {
        if self.ban_until_ms != 0 && self.ban_until_ms <= now_ms {
            self.ban_until_ms = 0;
            self.channel_flags = self.channel_flags.map(|flags| ChannelFlags { ban: false, ..flags });
        }
    }
}

/// A channel in memory.
#[derive(Debug)]
pub struct Channel {
    pub key: ChannelKey,
    pub bucket: Bucket,
    /// Messages without a verdict, in order.
    pub incoming: VecDeque<IncomingMessage>,
    /// `incoming` has replays whose order is not checked yet.
    pub has_new_replays: bool,
    /// Messages with a verdict that wait to be appended or answered, in order.
    pub append_queue: VecDeque<DecidedMessage>,
    /// Released messages whose refusals the log could not record. The next message to store retries them.
    pub unrecorded_refusals: Vec<(IncomingMessage, SendRefusal)>,
    /// Append that is in flight or waits for a retry. A channel has at most one.
    pub append: Option<PendingAppend>,
    /// Messages that wait for their distribution, in order.
    pub outgoing: VecDeque<OutgoingMessage>,
    /// Size of the messages in `outgoing`. Unit: bytes.
    pub outgoing_bytes: usize,
    pub delivery_window: DeliveryWindow,
    pub throttle: Throttle,
    pub permissions: PermissionCache,
    /// Conversations of the users whose uids are part of the channel id.
    pub conversation_state: ConversationState,
    /// State of the rows that the backend provides.
    pub datasource_state: DatasourceState,
    pub receiver_tag: ReceiverTagState,
    /// Changes of members that `receiver_tag` lacks, sorted by position. The first message after a change applies it
    /// to the tag. So a change is cheap, however large the channel and its backlog are.
    pub member_updates: VecDeque<MemberUpdate>,
    /// Last use of `receiver_tag`. Unit: monotonic ms.
    pub tag_used_ms: u64,
    /// Time when `receiver_tag` was built. Unit: monotonic ms.
    pub tag_built_ms: u64,
    /// Number of messages distributed with `receiver_tag`.
    pub tag_uses: u64,
    /// Time of the last message. Unit: monotonic ms.
    pub last_used_ms: u64,
    /// Outstanding queries about this channel. It stays in memory until they are answered.
    pub pending_queries: u32,
    /// The channel is in the list of changed channels.
    pub dirty: bool,
    /// The channel is in the list of channels that may have messages.
    pub in_busy_list: bool,
    /// The channel is in the queue for appends.
    pub in_append_queue: bool,
    /// Distribution of this channel is paused.
    pub blocked: bool,
}

impl Channel {
    /// A channel without cached permission data.
    pub fn new(key: ChannelKey, now_ms: u64) -> Self {
        let bucket = key.bucket();
        Self {
            key,
            bucket,
            incoming: VecDeque::new(),
            has_new_replays: false,
            append_queue: VecDeque::new(),
            unrecorded_refusals: Vec::new(),
            append: None,
            outgoing: VecDeque::new(),
            outgoing_bytes: 0,
            delivery_window: DeliveryWindow::default(),
            throttle: Throttle::Off,
            permissions: PermissionCache::default(),
            conversation_state: ConversationState::Unknown,
            datasource_state: DatasourceState::Unknown,
            receiver_tag: ReceiverTagState::Unknown,
            member_updates: VecDeque::new(),
            tag_used_ms: now_ms,
            tag_built_ms: now_ms,
            tag_uses: 0,
            last_used_ms: now_ms,
            pending_queries: 0,
            dirty: false,
            in_busy_list: false,
            in_append_queue: false,
            blocked: false,
        }
    }

    /// Sets newly built receivers.
    pub fn set_receiver_tag(&mut self, tag: Arc<ReceiverTag>, now: Now) {
        self.receiver_tag = ReceiverTagState::Ready(tag);
        self.tag_used_ms = now.mono_ms;
        self.tag_built_ms = now.mono_ms;
        self.tag_uses = 0;
    }

    /// Drops all cached permission data and receivers. Called when the channel's rows or lists have changed.
    pub fn invalidate(&mut self) {
        self.invalidate_permissions();
        self.invalidate_receivers();
    }

    /// Drops cached permission data but keeps the receivers.
    pub fn invalidate_permissions(&mut self) {
        let epoch = self.permissions.epoch.wrapping_add(1);
        self.permissions = PermissionCache { epoch, ..PermissionCache::default() };
        self.conversation_state.invalidate();
    }

    /// Drops the receivers. The next message reads the members again.
    pub fn invalidate_receivers(&mut self) {
        self.receiver_tag = ReceiverTagState::Unknown;
        self.member_updates = VecDeque::new();
    }

    /// Messages that are being appended, or wait for their append.
    pub(super) fn storing(&self) -> impl Iterator<Item = &IncomingMessage> {
        let decided = self.append.iter().flat_map(|append| &append.entries).chain(&self.append_queue);
        decided.filter(|entry| entry.verdict == Verdict::Store).map(|entry| &entry.incoming)
    }

    pub(super) fn is_storing(&self, identity: u64) -> bool {
        self.storing().any(|message| message.identity == identity)
    }

    /// Decides whether the first incoming message may get a verdict.
    pub(super) fn throttle_decision(&self, now: Now) -> ThrottleDecision {
        match self.incoming.front() {
            // A replay has passed the throttle before.
            Some(front) if front.outcome.state() != SendState::Contested => {
                self.throttle.decide(now.mono_ms.saturating_sub(front.accepted_ms), self.incoming.len())
            }
            _ => ThrottleDecision::Pass,
        }
    }

    /// Number of messages that are not yet distributed or answered.
    pub fn message_count(&self) -> usize {
        self.incoming.len()
            + self.append_queue.len()
            + self.outgoing.len()
            + self.append.as_ref().map_or(0, |append| append.message_count)
    }

    /// True when a message is not yet distributed or answered.
    pub fn has_messages(&self) -> bool {
        !self.incoming.is_empty() || !self.append_queue.is_empty() || self.append.is_some() || !self.outgoing.is_empty()
    }

    /// True when the channel can leave memory without losing anything.
    pub fn is_idle(&self) -> bool {
        self.incoming.is_empty()
            && self.append_queue.is_empty()
            && self.append.is_none()
            && self.outgoing.is_empty()
            && self.delivery_window.is_empty()
            && self.pending_queries == 0
            && !self.conversation_state.is_busy()
            && !self.dirty
            && !self.in_append_queue
            && !self.blocked
            && !matches!(self.receiver_tag, ReceiverTagState::Loading(_))
    }
}
