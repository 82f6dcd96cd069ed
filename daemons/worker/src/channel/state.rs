//! One channel in memory, and the messages that it has received.

use std::collections::VecDeque;

use bytes::Bytes;
use wk_link::item::ChannelSend;
use wk_link::record::Message;
use wk_link::{Attempt, SendRefusal};
use wk_os::clock::millis;
use wk_proto::cluster::v1::Code;
use wk_telemetry::report_broken_invariant;
use wk_types::hash::{hash_payload, mix};
use wk_types::limits::SEND_DEADLINE;
use wk_types::{Bucket, ChannelKey, ConnId, MessageId, MessageSeq, Reason};
use wk_wire::Flags;

use super::append::AppendState;
use super::conversation_setup::ConversationState;
use super::datasource::DatasourceState;
use super::distribute::DistributionState;
use super::hooks::HookState;
use super::outcome::{Outcome, SendState};
use super::outgoing::OutgoingQueue;
use super::permissions::PermissionCache;
use super::queries::PendingQueries;
use super::receiver_cache::ReceiverCache;
use super::registry::ChannelIndex;
use super::throttle::{Throttle, ThrottleDecision};
use crate::lookups::DedupState;
use crate::types::{Now, SettleToken};

/// Explicit list of receivers of a message.
pub(super) type Uids = Box<[Box<str>]>;

/// Message that a channel has received.
#[derive(Debug)]
pub(super) struct IncomingMessage {
    /// Item that contained the message.
    pub settle_token: SettleToken,
    /// Connection that gets the response.
    pub conn: ConnId,
    /// Time when the message was accepted. Unit: monotonic ms.
    pub accepted_ms: u64,
    /// Sent through the HTTP API, so no client waits for a SENDACK.
    pub from_api: bool,
    pub outcome: Outcome,
    /// Hash that all attempts of the message share: of channel, sender and `client_msg_no`, or else of the id.
    pub identity: u64,
    /// Whether the message is already stored. Only queried for replays, and for messages that hooks see.
    pub dedup: DedupState,
    pub early_refusal: Option<EarlyRefusal>,
    /// Channel id as the sender wrote it, if it cannot be derived from the internal id.
    pub sender_channel_id: Box<str>,
    /// Receivers that replace the members of the channel, or are excluded. Only for messages that are not stored.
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
    pub(super) fn new(settle_token: SettleToken, send: &ChannelSend<'_>, message: Bytes, attempt: Attempt) -> Self {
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

    /// Decodes the message; `None` is reported as a broken invariant.
    pub(super) fn decode_message(&self) -> Option<Message<'_>> {
        let message = Message::decode(&self.message).ok();
        if message.is_none() {
            report_broken_invariant("a message that was accepted can be decoded");
        }
        message
    }

    /// True when the message is not stored.
    pub(super) fn no_persist(&self) -> bool {
        Flags::from_byte(self.flags).no_persist()
    }

    pub(super) fn has_msg_no(&self) -> bool {
        self.decode_message().is_some_and(|message| !message.client_msg_no.is_empty())
    }

    /// Such a message counts in the metrics of that worker.
    pub(super) fn is_refused_by_user_worker(&self) -> bool {
        matches!(self.early_refusal, Some(EarlyRefusal::UserWorker(_)))
    }

    /// Decision if the cluster fails with this error.
    pub(super) fn decision_for_error(&self, code: Code) -> SendDecision {
        // The api takes every reason except `SYSTEM_ERROR` as a refusal by the rules, not as an error.
        let is_rule = code == Code::Importing && !self.conn.is_none();
        SendDecision::Refuse(if is_rule {
            SendRefusal::new(Reason::NOT_ALLOW_SEND)
        } else {
            SendRefusal::for_error(code)
        })
    }

    /// Decision if the sender is allowed to write.
    pub(super) fn decision_if_allowed(&self) -> SendDecision {
        if self.no_persist() { SendDecision::DistributeOnly } else { SendDecision::Store }
    }

    /// True when a client waits for a SENDACK.
    pub(super) fn wants_ack(&self) -> bool {
        !self.from_api && !self.conn.is_none()
    }

    /// Whether this is the replay of a client's SEND, which must not be stored after a later one.
    pub(super) fn needs_order_check(&self) -> bool {
        self.wants_ack() && self.outcome.state() == SendState::Contested
    }

    /// End of [`SEND_DEADLINE`]. It limits how long clients wait; no outcome is safe only because of it. Unit:
    /// monotonic ms.
    pub(super) fn deadline_ms(&self) -> u64 {
        self.accepted_ms.saturating_add(millis(SEND_DEADLINE))
    }

    /// True when a client has waited for its response longer than [`SEND_DEADLINE`].
    pub(super) fn is_expired(&self, now: Now) -> bool {
        self.wants_ack() && now.mono_ms >= self.deadline_ms()
    }
}

/// Cause of a refusal that needs neither the permission check nor a hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EarlyRefusal {
    UserWorker(Reason),
    /// The data for the permission check cannot be read.
    LookupFailed(Code),
    /// A later SEND of the connection is ahead of this replay, whose first refusal was lost.
    Overtaken,
}

impl EarlyRefusal {
    pub(super) fn to_refusal(self) -> SendRefusal {
        match self {
            Self::UserWorker(reason) => SendRefusal::new(reason),
            Self::LookupFailed(code) => SendRefusal::for_error(code),
            Self::Overtaken => SendRefusal::SYSTEM_ERROR,
        }
    }
}

/// Refusal that waits for the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PendingRefusal {
    pub refusal: SendRefusal,
    /// From this time on, the log counts as unavailable. Unit: monotonic ms.
    pub deadline_ms: u64,
}

impl PendingRefusal {
    pub(super) fn is_overdue(&self, now: Now) -> bool {
        self.deadline_ms <= now.mono_ms
    }
}

/// Decision about a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SendDecision {
    /// Store it, then distribute it.
    Store,
    /// Distribute it without storing it.
    DistributeOnly,
    /// Refuse it, unless it turns out to be stored. A queued message never has this decision.
    Refuse(SendRefusal),
    /// Append the refusal to the log, which responds with the first outcome that it has.
    ProposeRefusal(PendingRefusal),
    /// It is already stored, under this id and sequence.
    Duplicate(MessageId, MessageSeq),
}

impl SendDecision {
    pub(super) const SYSTEM_ERROR: Self = Self::Refuse(SendRefusal::SYSTEM_ERROR);

    pub(super) fn is_allowed(self) -> bool {
        matches!(self, Self::Store | Self::DistributeOnly)
    }

    /// True if the message is part of a batch for the log.
    pub(super) fn is_appended(self) -> bool {
        matches!(self, Self::Store | Self::ProposeRefusal(_))
    }
}

/// Message with its decision.
#[derive(Debug)]
pub(super) struct DecidedMessage {
    pub incoming: IncomingMessage,
    pub decision: SendDecision,
}

/// A channel in memory: the queues that pass its messages from stage to stage, and the state that each part keeps about
/// it. The fields of that state are private to the part.
#[derive(Debug)]
pub(super) struct Channel {
    pub index: ChannelIndex,
    pub key: ChannelKey,
    pub bucket: Bucket,
    /// Messages without a decision, in order.
    pub incoming: VecDeque<IncomingMessage>,
    /// `incoming` has replays whose order is not checked yet.
    pub has_new_replays: bool,
    /// Messages with a decision that wait to be appended or answered, in order.
    pub append_queue: VecDeque<DecidedMessage>,
    /// Released messages whose refusals the log could not record. The next message to store retries them.
    pub unrecorded_refusals: Vec<(IncomingMessage, SendRefusal)>,
    pub append: AppendState,
    pub outgoing: OutgoingQueue,
    pub distribution: DistributionState,
    pub throttle: Throttle,
    pub permissions: PermissionCache,
    /// Conversations of the users whose uids are part of the channel id.
    pub conversation_state: ConversationState,
    /// State of the rows that the backend provides.
    pub datasource_state: DatasourceState,
    pub receivers: ReceiverCache,
    pub pending_queries: PendingQueries,
    /// Time of the last message. Unit: monotonic ms.
    pub last_used_ms: u64,
}

impl Channel {
    /// A channel without cached permission data.
    pub(super) fn new(index: ChannelIndex, key: ChannelKey, now_ms: u64) -> Self {
        let bucket = key.bucket();
        Self {
            index,
            key,
            bucket,
            incoming: VecDeque::new(),
            has_new_replays: false,
            append_queue: VecDeque::new(),
            unrecorded_refusals: Vec::new(),
            append: AppendState::default(),
            outgoing: OutgoingQueue::default(),
            distribution: DistributionState::default(),
            throttle: Throttle::Off,
            permissions: PermissionCache::default(),
            conversation_state: ConversationState::Unknown,
            datasource_state: DatasourceState::default(),
            receivers: ReceiverCache::default(),
            pending_queries: PendingQueries::default(),
            last_used_ms: now_ms,
        }
    }

    /// Drops all cached permission data and receivers. Called when the channel's rows or lists have changed.
    pub(super) fn invalidate(&mut self) {
        self.invalidate_permissions();
        self.receivers.invalidate();
    }

    /// Drops cached permission data but keeps the receivers.
    pub(super) fn invalidate_permissions(&mut self) {
        self.permissions.invalidate();
        self.conversation_state.invalidate();
    }

    /// Messages that are being appended, or wait for their append.
    pub(super) fn storing(&self) -> impl Iterator<Item = &IncomingMessage> {
        let decided = self.append.entries().iter().chain(&self.append_queue);
        decided.filter(|entry| entry.decision == SendDecision::Store).map(|entry| &entry.incoming)
    }

    pub(super) fn is_storing(&self, identity: u64) -> bool {
        self.storing().any(|message| message.identity == identity)
    }

    /// Call this before a message is queued to be stored. Otherwise a late copy of an earlier one could follow it.
    pub(super) fn propose_unrecorded_refusals(&mut self, now: Now) {
        let deadline_ms = now.mono_ms + millis(SEND_DEADLINE);
        for (incoming, refusal) in std::mem::take(&mut self.unrecorded_refusals) {
            let decision = SendDecision::ProposeRefusal(PendingRefusal { refusal, deadline_ms });
            self.append_queue.push_back(DecidedMessage { incoming, decision });
        }
    }

    /// True when a message that waits for a decision or for its first append has reached its deadline.
    pub(super) fn has_overdue_message(&self, now: Now) -> bool {
        let mut queued = self.append_queue.iter().map(|queued| &queued.incoming).chain(self.incoming.front());
        queued.any(|message| now.mono_ms >= message.deadline_ms())
    }

    /// Applies the throttle to the first incoming message.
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
    pub(super) fn message_count(&self) -> usize {
        self.incoming.len() + self.append_queue.len() + self.outgoing.len() + self.append.message_count()
    }

    /// True when a message is not yet distributed or answered.
    pub(super) fn has_messages(&self) -> bool {
        !self.incoming.is_empty()
            || !self.append_queue.is_empty()
            || self.append.is_pending()
            || !self.outgoing.is_empty()
    }

    /// Frees the memory that a burst has left.
    pub(super) fn shrink(&mut self) {
        self.incoming.shrink_to(2 * self.incoming.len());
        self.append_queue.shrink_to(2 * self.append_queue.len());
        self.outgoing.shrink();
    }

    /// True when the channel can leave memory without losing anything.
    pub(super) fn is_idle(&self) -> bool {
        !self.has_messages()
            && !self.append.is_ready()
            && self.distribution.is_idle()
            && self.pending_queries.is_empty()
            && !self.conversation_state.is_busy()
            && !self.receivers.is_loading()
    }
}
