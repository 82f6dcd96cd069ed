//! Creates the conversations of users whose uids are part of the channel id, as in a chat between two users. These
//! users are on no member list, so this happens with the first message.
//!
//! The queries for these conversations are sent together with the queries for the permission check. The first message
//! is answered when the conversations exist, so that both users find them at once. It is also answered when the first
//! attempt to create them has failed. The distribution of a stored message counts as done only when they exist: the
//! cursor waits, so a crash repeats the work. When they are known to exist, each batch only compares the versions of
//! both users' rows.
//!
//! Conversations are also removed elsewhere, when a user blocks another one or is erased. The user worker then reports
//! changed rows of this user, and the next message queries again.
//!
//! Few requests are in flight, each for many channels. When new channels come faster than the cluster can handle, their
//! responses wait, and the load on the cluster does not grow.

use std::collections::VecDeque;

use slab::Slab;
use wk_proto::cluster::v1 as pb;
use wk_telemetry::report_broken_invariant;
use wk_types::ChannelKey;
use wk_types::channel::strip_cmd_suffix;

use super::append::AppendResult;
use super::handler::{Output, Rules};
use super::permissions::Permissions;
use super::queries::{Queries, Subject, channel_ref};
use super::registry::{ChannelIndex, ChannelRegistry};
use super::state::Channel;
use super::token::InFlightId;
use crate::conversations::cluster::seq_to_u32;
use crate::conversations::rules;
use crate::limits::{CONVERSATION_BATCH_MAX, CONVERSATIONS_IN_FLIGHT};

/// State of the conversations of the users whose uids are part of the channel id.
#[derive(Debug, Default)]
pub(super) enum ConversationState {
    /// Not queried yet.
    #[default]
    Unknown,
    /// They exist, or the id contains no uid. Holds the sum of the users' row versions at the time of the query.
    Ready(u32),
    /// The cluster is being queried, or is creating them.
    Pending(Box<PendingConversations>),
}

/// Conversations that are being queried or created.
#[derive(Debug, Default)]
pub(super) struct PendingConversations {
    /// Sum of the users' row versions before the queries.
    row_version_sum: u32,
    /// Number of outstanding queries.
    pending_queries: usize,
    /// Users without the conversation.
    missing_uids: Vec<Box<str>>,
    /// Stored messages whose distribution waits for the conversations. `None`: an injected bug lets it continue.
    waiting_messages: Vec<Option<InFlightId>>,
    /// Sequence before the first of these messages.
    read_seq: u32,
    /// The conversations are being created, or an attempt has failed and the next tick retries.
    is_creating: bool,
    /// Append whose responses wait for the conversations.
    deferred_append: Option<pb::ChannelAppended>,
    /// An append has waited already, so later ones are answered at once.
    has_deferred_once: bool,
}

/// What has waited for the conversations of a channel, and continues.
#[derive(Debug, Default)]
pub(super) struct Resumed {
    pub messages: Vec<Option<InFlightId>>,
    pub append: Option<pb::ChannelAppended>,
}

/// Requests that create conversations.
#[derive(Debug)]
pub(super) struct Conversations {
    /// `conversation.on`.
    is_on: bool,
    /// Messages create conversations: the configuration and the cluster allow it.
    is_enabled: bool,
    /// Channels that wait for a request, each with the commands that create its conversations.
    queued: VecDeque<(ChannelIndex, Vec<pb::Command>)>,
    /// Channels of each request in flight.
    in_flight: Slab<Vec<ChannelIndex>>,
    /// Channels whose conversations could not be created. The next tick tries again.
    retries: Vec<ChannelIndex>,
}

impl ConversationState {
    pub(super) fn is_ready(&self) -> bool {
        matches!(self, Self::Ready(_))
    }

    pub(super) fn has_deferred_append(&self) -> bool {
        matches!(self, Self::Pending(pending) if pending.deferred_append.is_some())
    }

    fn is_creating(&self) -> bool {
        matches!(self, Self::Pending(pending) if pending.is_creating)
    }

    /// True when a message waits for the conversations, or the cluster is creating them.
    pub(super) fn is_busy(&self) -> bool {
        matches!(self, Self::Pending(pending) if pending.is_creating || !pending.waiting_messages.is_empty()
            || pending.deferred_append.is_some())
    }

    /// Holds back the responses to an append until the conversations exist. Returns false if they exist, if queries are
    /// outstanding, or if an append has waited already.
    pub(super) fn defer_responses(&mut self, appended: &pb::ChannelAppended) -> bool {
        let Self::Pending(pending) = self else { return false };
        if pending.pending_queries > 0 || pending.has_deferred_once {
            return false;
        }
        let first_new_seq = AppendResult::decode_all(appended).find_map(|result| match result {
            AppendResult::Stored(_, seq) => Some(seq),
            AppendResult::Duplicate(..) | AppendResult::Refused | AppendResult::Importing => None,
        });
        let Some(first_seq) = first_new_seq else { return false };
        pending.read_seq = seq_to_u32(first_seq.saturating_sub(1));
        pending.deferred_append = Some(appended.clone());
        pending.has_deferred_once = true;
        true
    }

    /// Holds back the cursor for a stored message until the conversations exist. Returns false if they exist already.
    pub(super) fn block_cursor(&mut self, seq: u64, message: Option<InFlightId>) -> bool {
        let Self::Pending(pending) = self else { return false };
        let read_seq = seq_to_u32(seq.saturating_sub(1));
        pending.read_seq = if pending.waiting_messages.is_empty() { read_seq } else { pending.read_seq.min(read_seq) };
        pending.waiting_messages.push(message);
        true
    }

    /// Forgets that the conversations exist, because a change of lists may have removed one.
    pub(super) fn invalidate(&mut self) {
        if matches!(self, Self::Ready(_)) {
            *self = Self::Unknown;
        }
    }
}

impl Conversations {
    pub(super) fn new(rules: &Rules) -> Self {
        Self {
            is_on: rules.conversations_on,
            is_enabled: false,
            queued: VecDeque::new(),
            in_flight: Slab::new(),
            retries: Vec::new(),
        }
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Sets whether the cluster allows messages to create conversations.
    pub(super) fn set_enabled(&mut self, enabled: bool) {
        self.is_enabled = enabled && self.is_on;
    }

    /// Queries the conversations of a channel that has a message to store, once for each version of its users' rows.
    pub(super) fn query(channel: &mut Channel, permissions: &Permissions, queries: &mut Queries) {
        let row_version_sum =
            user_ids(&channel.key).fold(0, |sum: u32, uid| sum.wrapping_add(permissions.user_version(uid)));
        match channel.conversation_state {
            ConversationState::Pending(_) => return,
            ConversationState::Ready(cached_sum) if cached_sum == row_version_sum => return,
            ConversationState::Ready(_) | ConversationState::Unknown => {}
        }
        let uids = rules::participants(channel.key.kind, &channel.key.id);
        if uids.is_empty() {
            channel.conversation_state = ConversationState::Ready(row_version_sum);
            return;
        }
        let channel_ref = channel_ref(strip_cmd_suffix(&channel.key.id), channel.key.kind);
        for uid in &uids {
            let key = pb::ConversationKey { uid: (*uid).to_owned(), channel: Some(channel_ref.clone()) };
            let query = pb::Query { kind: Some(pb::query::Kind::Conversation(key)) };
            queries.enqueue(channel.index, &mut channel.pending_queries, Subject::Conversation((*uid).into()), query);
        }
        channel.conversation_state = ConversationState::Pending(Box::new(PendingConversations {
            row_version_sum,
            pending_queries: uids.len(),
            ..PendingConversations::default()
        }));
    }

    /// Creates missing conversations as soon as a message waits for them. If none are missing, returns what continues.
    pub(super) fn advance(&mut self, channel: &mut Channel) -> Option<Resumed> {
        let ConversationState::Pending(pending) = &mut channel.conversation_state else { return None };
        if pending.pending_queries > 0 || pending.is_creating {
            return None;
        }
        if pending.missing_uids.is_empty() {
            return Some(self.finish(channel, true));
        }
        if !pending.waiting_messages.is_empty() || pending.deferred_append.is_some() {
            pending.is_creating = true;
            let mut commands = Vec::new();
            for uid in &pending.missing_uids {
                commands.push(rules::first_message_command(uid, &channel.key.id, channel.key.kind, pending.read_seq));
            }
            self.queued.push_back((channel.index, commands));
        }
        None
    }

    /// Sends waiting requests while fewer than [`CONVERSATIONS_IN_FLIGHT`] are in flight.
    pub(super) fn send_requests(&mut self, output: &mut impl Output) {
        while self.in_flight.len() < CONVERSATIONS_IN_FLIGHT && !self.queued.is_empty() {
            let count = self.queued.len().min(CONVERSATION_BATCH_MAX);
            let (indexes, commands): (_, Vec<_>) = self.queued.drain(..count).unzip();
            output.create_conversations(self.in_flight.insert(indexes), commands.into_iter().flatten().collect());
        }
    }

    /// Ends a request, and returns the channels for [`Self::finish`]. After a failure, these include the channels that
    /// wait for a later request.
    pub(super) fn finish_request(&mut self, request_id: usize, created: bool) -> Vec<ChannelIndex> {
        let Some(mut indexes) = self.in_flight.try_remove(request_id) else {
            report_broken_invariant("each request for conversations gets one reply");
            return Vec::new();
        };
        if !created {
            indexes.extend(self.queued.drain(..).map(|(index, _)| index));
        }
        indexes
    }

    /// Ends an attempt to create the conversations of a channel. If it has failed, the next tick retries, and only the
    /// responses continue.
    pub(super) fn finish(&mut self, channel: &mut Channel, created: bool) -> Resumed {
        let ConversationState::Pending(pending) = &mut channel.conversation_state else {
            report_broken_invariant("conversations are pending while they are created");
            return Resumed::default();
        };
        let append = pending.deferred_append.take();
        if !created {
            self.retries.push(channel.index);
            return Resumed { messages: Vec::new(), append };
        }
        let messages = std::mem::take(&mut pending.waiting_messages);
        channel.conversation_state = ConversationState::Ready(pending.row_version_sum);
        Resumed { messages, append }
    }

    /// Retries conversations that could not be created.
    pub(super) fn retry(&mut self, channels: &mut ChannelRegistry) {
        for index in std::mem::take(&mut self.retries) {
            let Some(mut channel) = channels.mark_dirty(index) else { continue };
            match &mut channel.conversation_state {
                ConversationState::Pending(pending) => pending.is_creating = false,
                _ => report_broken_invariant("conversations are pending until their retry"),
            }
        }
    }

    pub(super) fn check_invariants(&self, channels: &ChannelRegistry) {
        let queued = self.queued.iter().map(|(index, _)| index);
        let in_flight = self.in_flight.iter().flat_map(|(_, indexes)| indexes);
        let mut count = 0;
        for index in queued.chain(in_flight).chain(&self.retries) {
            let channel = channels.assert_loaded(*index, "a request for conversations");
            assert!(channel.conversation_state.is_creating(), "a channel waits for its request for conversations");
            count += 1;
        }
        let creating = channels.iter().filter(|channel| channel.conversation_state.is_creating());
        assert_eq!(creating.count(), count, "a channel that creates conversations has one request or retry");
    }
}

/// The uids that are part of a channel id.
pub(super) fn user_ids(key: &ChannelKey) -> impl Iterator<Item = &str> {
    rules::has_uids_in_id(key.kind).then(|| strip_cmd_suffix(&key.id).split(['@', '|'])).into_iter().flatten()
}

/// Records whether a user has the conversation. An error counts as yes, so that no message waits forever.
pub(super) fn apply_response(channel: &mut Channel, uid: &str, response: &pb::QueryResult) {
    let required_kinds = i32::from(rules::kinds_for_channel(&channel.key.id));
    let ConversationState::Pending(pending) = &mut channel.conversation_state else {
        return report_broken_invariant("conversations are pending until their queries have ended");
    };
    pending.pending_queries = pending.pending_queries.saturating_sub(1);
    match &response.conversation {
        _ if response.error.is_some() => {}
        Some(row) if row.kinds & required_kinds != 0 || row.membership() == pb::Membership::Denied => {}
        _ => pending.missing_uids.push(uid.into()),
    }
}
