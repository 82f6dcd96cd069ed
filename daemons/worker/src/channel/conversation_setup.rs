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
use wk_types::channel::strip_cmd_suffix;
use wk_types::{ChannelKey, ChannelType};

use super::handler::{ChannelWorker, Output};
use super::permissions::{Kind, QueryContext};
use super::state::Channel;
use crate::conversations::cluster::seq_to_u32;
use crate::conversations::rules::{self, ConversationMode};
use crate::limits::{CONVERSATION_BATCH_MAX, CONVERSATIONS_IN_FLIGHT};
use crate::types::Now;

/// State of the conversations of the users whose uids are part of the channel id.
#[derive(Debug, Default)]
pub enum ConversationState {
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
pub struct PendingConversations {
    /// Sum of the users' row versions before the queries.
    row_version_sum: u32,
    /// Number of outstanding queries.
    pending_queries: usize,
    /// Users without the conversation.
    missing_uids: Vec<Box<str>>,
    /// Only friends get this personal chat, and neither user is known to have it. An entry in an allow list creates it.
    lacks_friendship: bool,
    /// Stored messages whose distribution waits for the conversations, as indexes in `Distribution::in_flight`.
    waiting_messages: Vec<usize>,
    /// Sequence before the first of these messages.
    read_seq: u32,
    /// The conversations are being created, or an attempt has failed and the next tick retries.
    is_creating: bool,
    /// Append whose responses wait for the conversations.
    deferred_append: Option<pb::ChannelAppended>,
    /// An append has waited already, so later ones are answered at once.
    has_deferred_once: bool,
}

/// Requests that create conversations.
#[derive(Debug, Default)]
pub struct ConversationRequests {
    /// Channels that wait for a request, each with the commands that create its conversations.
    queued: VecDeque<(usize, Vec<pb::Command>)>,
    /// Channels of each request in flight.
    in_flight: Slab<Vec<usize>>,
}

impl ConversationState {
    /// True when a message waits for the conversations, or the cluster is creating them.
    pub fn is_busy(&self) -> bool {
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
        let first_new =
            appended.message_seqs.iter().zip(&appended.duplicates).find(|(seq, duplicate)| **seq != 0 && !**duplicate);
        let Some((first_seq, _)) = first_new else { return false };
        pending.read_seq = seq_to_u32(first_seq.saturating_sub(1));
        pending.deferred_append = Some(appended.clone());
        pending.has_deferred_once = true;
        true
    }

    /// Holds back the cursor for a stored message until the conversations exist. `slot` is its index in
    /// `Distribution::in_flight`. Returns false if the conversations exist already.
    pub(super) fn block_cursor(&mut self, seq: u64, slot: usize) -> bool {
        let Self::Pending(pending) = self else { return false };
        let read_seq = seq_to_u32(seq.saturating_sub(1));
        pending.read_seq = if pending.waiting_messages.is_empty() { read_seq } else { pending.read_seq.min(read_seq) };
        pending.waiting_messages.push(slot);
        true
    }

    /// Forgets that the conversations exist, because a change of lists may have removed one.
    pub fn invalidate(&mut self) {
        if matches!(self, Self::Ready(_)) {
            *self = Self::Unknown;
        }
    }
}

impl ChannelWorker {
    /// Sets whether messages create conversations. The configuration and the cluster must both allow it.
    pub fn set_creates_conversations(&mut self, enabled: bool) {
        self.creates_conversations = enabled && self.rules.conversation_mode != ConversationMode::Off;
    }

    /// Queries the conversations of a channel that has a message to store, once for each version of its users' rows.
    pub(super) fn query_conversations(&mut self, index: usize) {
        let Some(channel) = self.channels.get_mut(index) else { return };
        // Until the system accounts are loaded, anybody may be one. An extra conversation is better than a hidden chat.
        let is_system_account = |uid: &str| self.system_uids.as_ref().is_none_or(|uids| uids.contains(uid));
        let skips_allowlist = self.rules.person_allowlist_disabled
            || self.rules.conversation_mode == ConversationMode::Exact
            || rules::has_system_account(&channel.key.id, is_system_account);
        // The sum also changes when a user becomes a system account.
        let row_version_sum = user_ids(&channel.key)
            .fold(u32::from(skips_allowlist), |sum, uid| sum.wrapping_add(self.row_versions.get(uid)));
        match channel.conversation_state {
            ConversationState::Pending(_) => return,
            ConversationState::Ready(cached_sum) if cached_sum == row_version_sum => return,
            ConversationState::Ready(_) | ConversationState::Unknown => {}
        }
        let uids = rules::participants(channel.key.kind, &channel.key.id, self.rules.conversation_mode);
        if uids.is_empty() {
            channel.conversation_state = ConversationState::Ready(row_version_sum);
            return;
        }
        let channel_ref =
            pb::ChannelRef { id: strip_cmd_suffix(&channel.key.id).to_owned(), r#type: u32::from(channel.key.kind.0) };
        for uid in &uids {
            let key = pb::ConversationKey { uid: (*uid).to_owned(), channel: Some(channel_ref.clone()) };
            let query = pb::Query { kind: Some(pb::query::Kind::Conversation(key)) };
            self.lookups.enqueue(QueryContext::new(index, Kind::Conversation((*uid).into())), query);
        }
        channel.pending_queries += u32::try_from(uids.len()).unwrap_or(0);
        channel.conversation_state = ConversationState::Pending(Box::new(PendingConversations {
            row_version_sum,
            pending_queries: uids.len(),
            lacks_friendship: !skips_allowlist && channel.key.kind == ChannelType::PERSON && !channel.key.is_cmd(),
            ..PendingConversations::default()
        }));
    }

    /// Creates missing conversations as soon as a message waits for them. If none are missing, lets the messages
    /// continue.
    pub(super) fn queue_conversation_request(&mut self, index: usize, now: Now, output: &mut impl Output) {
        let Some(channel) = self.channels.get_mut(index) else { return };
        let ConversationState::Pending(pending) = &mut channel.conversation_state else { return };
        if pending.pending_queries > 0 || pending.is_creating {
            return;
        }
        if pending.missing_uids.is_empty() {
            self.finish_conversation_setup(index, true, now, output);
        } else if !pending.waiting_messages.is_empty() || pending.deferred_append.is_some() {
            pending.is_creating = true;
            let key = &channel.key;
            let mut commands = Vec::new();
            for uid in &pending.missing_uids {
                commands.push(rules::first_message_command(uid, &key.id, key.kind, pending.read_seq));
            }
            self.conversation_requests.queued.push_back((index, commands));
        }
    }

    /// Sends waiting requests while fewer than [`CONVERSATIONS_IN_FLIGHT`] are in flight.
    pub(super) fn send_conversation_requests(&mut self, output: &mut impl Output) {
        let ConversationRequests { queued, in_flight } = &mut self.conversation_requests;
        while in_flight.len() < CONVERSATIONS_IN_FLIGHT && !queued.is_empty() {
            let (indexes, commands): (_, Vec<_>) = queued.drain(..queued.len().min(CONVERSATION_BATCH_MAX)).unzip();
            output.create_conversations(in_flight.insert(indexes), commands.into_iter().flatten().collect());
        }
    }

    /// Handles the result of a request. If `created` is false, the next tick retries, and the responses of all waiting
    /// channels are sent although their conversations do not exist yet.
    pub fn on_conversations_created(&mut self, request_id: usize, created: bool, now: Now, output: &mut impl Output) {
        for index in self.conversation_requests.in_flight.try_remove(request_id).unwrap_or_default() {
            self.finish_conversation_setup(index, created, now, output);
        }
        if !created {
            for (index, _) in std::mem::take(&mut self.conversation_requests.queued) {
                self.finish_conversation_setup(index, false, now, output);
            }
        }
    }

    fn finish_conversation_setup(&mut self, index: usize, created: bool, now: Now, output: &mut impl Output) {
        let Some(channel) = self.channels.get_mut(index) else { return };
        let ConversationState::Pending(pending) = &mut channel.conversation_state else { return };
        let appended = pending.deferred_append.take();
        if created {
            let waiting_messages = std::mem::take(&mut pending.waiting_messages);
            channel.conversation_state = ConversationState::Ready(pending.row_version_sum);
            for slot in waiting_messages {
                self.on_deliver_settled(slot, output);
            }
        } else {
            self.conversation_retries.push(index);
        }
        if let Some(appended) = appended {
            self.on_stored(index, &appended, now, output);
            self.channels.mark_dirty(index);
        }
    }

    /// Retries conversations that could not be created.
    pub(super) fn retry_conversations(&mut self) {
        for index in std::mem::take(&mut self.conversation_retries) {
            if let Some(ConversationState::Pending(pending)) =
                self.channels.mark_dirty(index).map(|channel| &mut channel.conversation_state)
            {
                pending.is_creating = false;
            }
        }
    }
}

/// The uids that are part of a channel id.
pub(super) fn user_ids(key: &ChannelKey) -> impl Iterator<Item = &str> {
    let has_uids = matches!(
        key.kind,
        ChannelType::PERSON | ChannelType::AGENT | ChannelType::CUSTOMER_SERVICE | ChannelType::VISITORS
    );
    has_uids.then(|| strip_cmd_suffix(&key.id).split(['@', '|'])).into_iter().flatten()
}

/// Records whether a user has the conversation. An error counts as yes, so that no message waits forever.
pub(super) fn apply_response(channel: &mut Channel, uid: &str, response: &pb::QueryResult) {
    let required_kinds = i32::from(rules::kinds_for_channel(&channel.key.id));
    let ConversationState::Pending(pending) = &mut channel.conversation_state else { return };
    pending.pending_queries = pending.pending_queries.saturating_sub(1);
    match &response.conversation {
        _ if response.error.is_some() => {}
        // COMPAT: up to 0.5, an entry in an allow list created the chat for only one of the two users.
        Some(row) if row.kinds & required_kinds != 0 || row.membership() == pb::Membership::Denied => {
            pending.lacks_friendship = false;
        }
        _ => pending.missing_uids.push(uid.into()),
    }
    if pending.pending_queries == 0 && pending.lacks_friendship {
        pending.missing_uids.clear();
    }
}
