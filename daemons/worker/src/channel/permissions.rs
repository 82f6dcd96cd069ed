//! Decides whether a message may be sent (its *verdict*). The data for this decision, such as bans and membership, is
//! cached. Missing data is queried from the cluster.

use wk_link::SendRefusal;
use wk_link::record::Message;
use wk_proto::cluster::v1 as pb;
use wk_telemetry::Damaged;
use wk_types::channel::{SYSTEM_UID, addressee, person_peer, strip_cmd_suffix};
use wk_types::permission::{self, ChannelFlags, MissingData, PermissionData, PermissionQuery};
use wk_types::{Bucket, ChannelKey, ChannelType, Reason};

use prost::Message as _;

use super::conversation_setup;
use super::handler::{ChannelWorker, Output};
use super::replays::DedupResult;
use super::state::{Channel, EarlyRefusal, IncomingMessage, SenderPermissions, Verdict};
use crate::limits::{LOOKUP_QUERIES_MAX, SENDERS_PER_CHANNEL_MAX};
use crate::lookups::DedupState;
use crate::types::Now;

/// Number of messages, from the front of the queue, whose permission data is queried in the same lookup.
const PREFETCH_MESSAGES_MAX: usize = 256;

/// Query of a lookup, with the channel that needs the response.
#[derive(Debug, Clone)]
pub struct QueryContext {
    channel_index: usize,
    epoch: u32,
    version: u32,
    kind: Kind,
}

impl QueryContext {
    /// Query whose response stays valid when rows change.
    pub(super) fn new(channel_index: usize, kind: Kind) -> Self {
        Self { channel_index, epoch: 0, version: 0, kind }
    }
}

/// Subject of a query.
#[derive(Debug, Clone)]
pub(super) enum Kind {
    /// Permission data about the channel or a sender.
    Permission(MissingData, Box<str>),
    /// Whether the message with this id is stored. If the flag is true, an earlier attempt with another id counts too.
    Dedup(i64, bool),
    /// Whether a message that is about to be refused is stored. Has the id of the lookup.
    Refusal(u64),
    /// Conversation of a user whose uid is part of the channel id.
    Conversation(Box<str>),
}

impl ChannelWorker {
    /// Verdict for the first message in the queue. `None` if there is no message, or if missing permission data had to
    /// be queried.
    pub(super) fn next_verdict(&mut self, index: usize, now: Now) -> Option<Verdict> {
        if self.rules.datasource_enabled
            && let Some(verdict) = self.datasource_verdict(index, now)
        {
            return verdict;
        }
        self.channels.get_mut(index)?.permissions.expire_ban(now.unix_ms);
        let channel = self.channels.get(index)?;
        let front = channel.incoming.front()?;
        if let Some(early) = front.early_refusal {
            return Some(Verdict::Refuse(early.to_refusal()));
        }
        match front.dedup {
            DedupState::Pending => return None,
            DedupState::Stored(id, seq) => return Some(Verdict::Duplicate(id, seq)),
            DedupState::NotNeeded | DedupState::NotStored => {}
        }
        match self.check_permission(channel, front) {
            Some(Ok(Reason::SUCCESS)) if front.is_expired(now) => Some(Verdict::SYSTEM_ERROR),
            Some(Ok(Reason::SUCCESS)) if self.hooks.is_enabled() => self.hooks_verdict(index),
            Some(Ok(Reason::SUCCESS)) => Some(front.verdict_if_allowed()),
            Some(Ok(reason)) => Some(Verdict::Refuse(SendRefusal::new(reason))),
            // Unreadable message: refuse it, and count a bug of the sending daemon.
            None => {
                self.counts.malformed += 1;
                Some(Verdict::SYSTEM_ERROR)
            }
            Some(Err(_)) if front.is_expired(now) => Some(Verdict::SYSTEM_ERROR),
            Some(Err(_)) => {
                self.prefetch_permissions(index);
                None
            }
        }
    }

    /// Checks permission with the cached data; `None` when the message cannot be read.
    pub(super) fn check_permission(
        &self,
        channel: &Channel,
        incoming: &IncomingMessage,
    ) -> Option<Result<Reason, MissingData>> {
        let message = incoming.decode_message()?;
        let query = PermissionQuery {
            kind: channel.key.kind,
            channel_id: &channel.key.id,
            from_uid: message.from_uid,
            system_device: incoming.from_api,
        };
        Some(permission::check(&query, &self.permission_data(channel, message.from_uid)))
    }

    fn permission_data(&self, channel: &Channel, from_uid: &str) -> PermissionData {
        let is_person = channel.key.kind == ChannelType::PERSON;
        let peer = addressee(channel.key.kind, &channel.key.id, from_uid);
        let cache = &channel.permissions;
        let mut sender = cache.senders.get(from_uid).copied().unwrap_or_default();
        // The lists of a user are changed by that user's worker, which raises the version. Data of an older version is
        // stale.
        if peer.is_some_and(|peer_uid| sender.version != self.row_versions.get(peer_uid)) {
            sender = SenderPermissions::default();
        }
        let mut channel_flags = cache.channel_flags;
        if is_person && cache.flags_version != self.row_versions.get(strip_cmd_suffix(&channel.key.id)) {
            channel_flags = None;
        }
        PermissionData {
            channel_flags,
            system_sender: self.is_system_uid(from_uid),
            system_receiver: peer.map_or(Some(false), |peer_uid| self.is_system_uid(peer_uid)),
            on_denylist: sender.on_denylist,
            blocked_by_addressee: sender.blocked_by_addressee,
            member: sender.member,
            has_allowlist: cache.has_allowlist,
            on_allowlist: sender.on_allowlist,
            person_allowlist_disabled: self.rules.person_allowlist_disabled,
        }
    }

    fn is_system_uid(&self, uid: &str) -> Option<bool> {
        if uid == SYSTEM_UID {
            return Some(true);
        }
        self.system_uids.as_ref().map(|set| set.contains(uid))
    }

    /// Sets the system accounts that were read from the cluster.
    pub fn set_system_uids(&mut self, uids: Vec<String>) {
        let is_first_load = self.system_uids.is_none();
        self.system_uids = Some(uids.into_iter().map(Into::into).collect());
        if is_first_load {
            self.channels.mark_dirty_where(|channel| !channel.incoming.is_empty());
        }
    }

    /// Queries the permission data that is missing for the first messages of a channel.
    pub(super) fn prefetch_permissions(&mut self, index: usize) {
        let Some(channel) = self.channels.get(index) else { return };
        let mut missing: Vec<(Box<str>, MissingData)> = Vec::new();
        for incoming in channel.incoming.iter().take(PREFETCH_MESSAGES_MAX) {
            let Some(Err(missing_data)) = self.check_permission(channel, incoming) else { continue };
            let Some(message) = incoming.decode_message() else { continue };
            match missing.iter_mut().find(|(uid, _)| **uid == *message.from_uid) {
                Some((_, combined)) => *combined = combined.with(missing_data),
                None => missing.push((message.from_uid.into(), missing_data)),
            }
        }
        for (uid, missing_data) in missing {
            self.query_permissions(index, &uid, missing_data);
        }
    }

    /// Queries permission data that has no outstanding query. System accounts are left out: the pool reads them
    /// periodically.
    fn query_permissions(&mut self, index: usize, uid: &str, missing_data: MissingData) {
        let channel_version =
            self.channels.get(index).map_or(0, |channel| self.row_versions.get(strip_cmd_suffix(&channel.key.id)));
        let peer = self.channels.get(index).and_then(|channel| addressee(channel.key.kind, &channel.key.id, uid));
        let peer_version = peer.map_or(0, |peer| self.row_versions.get(peer));
        let Some(channel) = self.channels.get_mut(index) else { return };
        if channel.permissions.senders.len() >= SENDERS_PER_CHANNEL_MAX
            && !channel.permissions.senders.contains_key(uid)
        {
            channel.permissions.senders.retain(|_, sender| !sender.pending.is_empty());
        }
        let epoch = channel.permissions.epoch;
        for missing_item in [
            MissingData::CHANNEL_FLAGS,
            MissingData::HAS_ALLOWLIST,
            MissingData::ON_DENYLIST,
            MissingData::BLOCKED_BY_ADDRESSEE,
            MissingData::MEMBER,
            MissingData::ON_ALLOWLIST,
        ] {
            let is_channel_level = matches!(missing_item, MissingData::CHANNEL_FLAGS | MissingData::HAS_ALLOWLIST);
            if !missing_data.contains(missing_item) {
                continue;
            }
            let pending = if is_channel_level {
                &mut channel.permissions.pending
            } else {
                let sender_data = channel.permissions.senders.entry_ref(uid).or_insert_with(SenderPermissions::default);
                if sender_data.version != peer_version {
                    // The cached permission data and queries belong to older rules.
                    *sender_data = SenderPermissions { version: peer_version, ..SenderPermissions::default() };
                }
                &mut sender_data.pending
            };
            if pending.contains(missing_item) {
                continue;
            }
            let Some(query) = permission_query(&channel.key.id, channel.key.kind, uid, missing_item) else { continue };
            *pending = pending.with(missing_item);
            channel.pending_queries += 1;
            let version = if is_channel_level { channel_version } else { peer_version };
            self.lookups.enqueue(
                QueryContext { channel_index: index, epoch, version, kind: Kind::Permission(missing_item, uid.into()) },
                query,
            );
        }
    }

    /// Queries whether a message is stored. A replayed message is looked up by its id. A message that hooks may see is
    /// also looked up by sender, `client_msg_no` and payload, to find earlier attempts.
    pub(super) fn query_duplicate(&mut self, index: usize, incoming: &IncomingMessage, message: &Message<'_>) {
        let Some(channel) = self.channels.get_mut(index) else { return };
        let by_payload = incoming.hook_state.is_some() && !message.client_msg_no.is_empty();
        channel.pending_queries += 1;
        let query = stored_query(&channel.key, incoming, message, by_payload);
        self.lookups.enqueue(QueryContext::new(index, Kind::Dedup(incoming.message_id, by_payload)), query);
    }

    /// Makes the queries of [`ChannelWorker::query_duplicate`] that had to wait for the opening of a bucket.
    pub(super) fn query_waiting_duplicates(&mut self, is_opened: impl Fn(Bucket) -> bool) {
        for index in self.channels.busy_where(|channel| is_opened(channel.bucket)) {
            let Some(queue) = self.channels.get_mut(index).map(|channel| std::mem::take(&mut channel.incoming)) else {
                continue;
            };
            for incoming in queue.iter().filter(|incoming| incoming.dedup == DedupState::Pending) {
                if let Some(message) = incoming.decode_message() {
                    self.query_duplicate(index, incoming, &message);
                }
            }
            if let Some(channel) = self.channels.get_mut(index) {
                channel.incoming = queue;
            }
        }
    }

    /// Sends all collected queries, at most [`LOOKUP_QUERIES_MAX`] in each request.
    pub(super) fn send_lookups(&mut self, output: &mut impl Output) {
        while let Some((request_id, queries)) = self.lookups.next_request(LOOKUP_QUERIES_MAX) {
            self.counts.queries += u64::try_from(queries.len()).unwrap_or(0);
            output.send_lookup(request_id, queries);
        }
    }

    /// Handles the responses to a lookup; `None`: the whole lookup failed, and the next tick retries it.
    pub fn on_lookup_done(&mut self, request_id: usize, responses: Option<Vec<pb::QueryResult>>) {
        let mut dedup_results = Vec::new();
        for ((context, query), response) in self.lookups.complete(request_id, responses).into_iter().flatten() {
            if response.error.as_ref().is_some_and(|error| error.code().is_retryable()) {
                self.lookups.retry_later(context, query);
            } else if let Kind::Refusal(lookup_id) = context.kind {
                self.refusals.on_lookup_result(lookup_id, response);
            } else if let Some(channel) = self.channels.mark_dirty(context.channel_index) {
                apply_response(channel, &context, &response);
                if let Kind::Dedup(id, by_payload) = context.kind {
                    dedup_results.push(DedupResult::new(context.channel_index, id, by_payload, &response));
                }
            }
        }
        dedup_results.sort_by_key(|result| (result.channel_index, result.message_id));
        for results in dedup_results.chunk_by_mut(|a, b| a.channel_index == b.channel_index) {
            if let Some(channel) = results.first().and_then(|first| self.channels.get_mut(first.channel_index)) {
                channel.apply_dedup_results(results);
            }
        }
    }

    /// Retries failed queries.
    pub(super) fn retry_lookups(&mut self) {
        self.lookups
            .retain_failed(|context| !matches!(context.kind, Kind::Refusal(id) if !self.refusals.is_waiting_for(id)));
        self.lookups.requeue_failed(|context| {
            // Use the current version, because the row is read after this moment.
            if let Kind::Permission(missing_item, uid) = &context.kind
                && let Some(channel) = self.channels.get(context.channel_index)
            {
                let is_channel_level = matches!(*missing_item, MissingData::CHANNEL_FLAGS | MissingData::HAS_ALLOWLIST);
                let subject = if is_channel_level {
                    Some(strip_cmd_suffix(&channel.key.id))
                } else {
                    addressee(channel.key.kind, &channel.key.id, uid)
                };
                context.version = subject.map_or(0, |id| self.row_versions.get(id));
            }
        });
    }
}

/// Applies one response. If it is an error, the messages that need the data are refused.
fn apply_response(channel: &mut Channel, context: &QueryContext, answer: &pb::QueryResult) {
    channel.pending_queries = channel.pending_queries.saturating_sub(1);
    match &context.kind {
        Kind::Dedup(..) | Kind::Refusal(_) => {}
        Kind::Conversation(uid) => conversation_setup::apply_response(channel, uid, answer),
        Kind::Permission(missing_item, uid) => {
            // Ignore responses to queries from before a change of rows. The next verdict queries again.
            if channel.permissions.epoch == context.epoch {
                match &answer.error {
                    None => cache_permission(channel, *missing_item, uid, context.version, answer),
                    Some(error) => refuse_waiting(channel, uid, error.code()),
                }
            }
        }
    }
}

fn cache_permission(
    channel: &mut Channel,
    missing_item: MissingData,
    uid: &str,
    version: u32,
    response: &pb::QueryResult,
) {
    match missing_item {
        MissingData::CHANNEL_FLAGS => {
            let row = response.value.as_deref().map(pb::ChannelInfoRow::decode).transpose();
            channel.permissions.pending = channel.permissions.pending.without(missing_item);
            match row {
                Ok(row) => {
                    let row = row.unwrap_or_default();
                    channel.permissions.channel_flags = Some(ChannelFlags { ban: row.ban, disband: row.disband });
                    channel.permissions.ban_until_ms = row.banned.map_or(0, |ban| ban.until_ms);
                    channel.permissions.flags_version = version;
                }
                Err(err) => {
                    Damaged::report_row("channel row", &channel.key.id, err);
                    refuse_waiting(channel, uid, pb::Code::Damaged);
                }
            }
        }
        MissingData::HAS_ALLOWLIST => {
            channel.permissions.pending = channel.permissions.pending.without(missing_item);
            channel.permissions.has_allowlist = Some(response.number > 0);
        }
        _ => {
            let Some(sender_data) = channel.permissions.senders.get_mut(uid).filter(|sender| sender.version == version)
            else {
                return;
            };
            sender_data.pending = sender_data.pending.without(missing_item);
            let value = Some(response.number > 0);
            match missing_item {
                MissingData::ON_DENYLIST => sender_data.on_denylist = value,
                MissingData::BLOCKED_BY_ADDRESSEE => sender_data.blocked_by_addressee = value,
                MissingData::MEMBER => sender_data.member = value,
                _ => sender_data.on_allowlist = value,
            }
        }
    }
}

/// Refuses the waiting messages of a sender, because permission data cannot be read. The next message queries again.
fn refuse_waiting(channel: &mut Channel, uid: &str, code: pb::Code) {
    channel.permissions.pending = MissingData::NONE;
    channel.permissions.senders.remove(uid);
    for incoming in &mut channel.incoming {
        if incoming.decode_message().is_some_and(|message| message.from_uid == uid) {
            incoming.early_refusal.get_or_insert(EarlyRefusal::LookupFailed(code));
        }
    }
}

/// Query whether a message is stored. With `by_payload`, it also finds earlier attempts.
pub(super) fn stored_query(
    channel: &ChannelKey,
    incoming: &IncomingMessage,
    message: &Message<'_>,
    by_payload: bool,
) -> pb::Query {
    let key = pb::StoredKey {
        channel: Some(channel_ref(&channel.id, channel.kind)),
        message_id: incoming.message_id,
        from_uid: message.from_uid.to_owned(),
        client_msg_no: message.client_msg_no.to_owned(),
        payload: by_payload.then(|| message.payload.to_vec()),
        check_order: incoming.needs_order_check(),
    };
    pb::Query { kind: Some(pb::query::Kind::Stored(key)) }
}

fn channel_ref(id: &str, channel_type: ChannelType) -> pb::ChannelRef {
    pb::ChannelRef { id: id.to_owned(), r#type: u32::from(channel_type.0) }
}

/// The query for one kind of permission data; `None` when a person channel has no peer.
fn permission_query(
    channel_id: &str,
    channel_type: ChannelType,
    uid: &str,
    missing_item: MissingData,
) -> Option<pb::Query> {
    use pb::query::Kind;
    let list = |list| list_key(list, channel_id, channel_type, uid);
    let contains = |list| Kind::Contains(pb::MemberKey { list: Some(list), member: uid.to_owned() });
    let subject = match missing_item {
        // The info row is stored under the internal id, including the command suffix.
        MissingData::CHANNEL_FLAGS => Kind::Row(pb::RowKey {
            table: pb::Table::ChannelInfo.into(),
            id: channel_id.to_owned(),
            sub: u32::from(channel_type.0),
        }),
        MissingData::HAS_ALLOWLIST => Kind::Count(list(pb::List::Allow)?),
        MissingData::ON_DENYLIST => contains(list(pb::List::Deny)?),
        MissingData::BLOCKED_BY_ADDRESSEE => {
            let channel = Some(channel_ref(addressee(channel_type, channel_id, uid)?, ChannelType::PERSON));
            contains(pb::ListKey { list: pb::List::Deny.into(), channel })
        }
        MissingData::MEMBER => contains(list(pb::List::Subscribers)?),
        _ => contains(list(pb::List::Allow)?),
    };
    Some(pb::Query { kind: Some(subject) })
}

/// Key of the list that applies to the sender `uid`. Lists are stored under the channel id without the command suffix.
/// For a person channel, they are stored under the receiver's uid.
fn list_key(list: pb::List, channel_id: &str, channel_type: ChannelType, uid: &str) -> Option<pb::ListKey> {
    let list_owner =
        if channel_type == ChannelType::PERSON { person_peer(channel_id, uid)? } else { strip_cmd_suffix(channel_id) };
    Some(pb::ListKey { list: list.into(), channel: Some(channel_ref(list_owner, channel_type)) })
}
