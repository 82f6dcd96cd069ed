//! Queries to the cluster. All parts add theirs, and each flush sends them together.

use wk_link::record::Message;
use wk_proto::cluster::v1 as pb;
use wk_telemetry::report_broken_invariant;
use wk_types::{ChannelKey, ChannelType, MessageId};

use super::counters::Counts;
use super::handler::Output;
use super::permissions::{PermissionLookup, Permissions};
use super::refusals::{RefusalId, Refusals};
use super::registry::{ChannelIndex, ChannelRegistry};
use super::state::{Channel, IncomingMessage};
use crate::limits::LOOKUP_QUERIES_MAX;
use crate::lookups::{DedupState, Lookups};

/// What needs the response to a query.
#[derive(Debug)]
pub(super) enum QueryContext {
    /// The query counts among the [`PendingQueries`] of the channel.
    Channel(ChannelIndex, Subject),
    /// Whether a message that is about to be refused is stored. The refusal can time out before the response comes.
    Refusal(RefusalId),
}

/// Subject of a channel's query.
#[derive(Debug)]
pub(super) enum Subject {
    /// Permission data about the channel or a sender.
    Permission(PermissionLookup),
    /// Whether this message is stored. With `by_payload`, an earlier attempt with another id counts too.
    Dedup { message_id: MessageId, by_payload: bool },
    /// Conversation of a user whose uid is part of the channel id.
    Conversation(Box<str>),
}

/// Outstanding queries about a channel, to the cluster or the backend. The channel stays loaded until they have ended.
#[derive(Debug, Default)]
pub(super) struct PendingQueries(usize);

impl PendingQueries {
    pub(super) fn begin(&mut self) {
        self.0 += 1;
    }

    pub(super) fn end(&mut self) {
        match self.0.checked_sub(1) {
            Some(count) => self.0 = count,
            None => report_broken_invariant("a query that ends was counted in its channel"),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.0
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0 == 0
    }
}

#[derive(Debug, Default)]
pub(super) struct Queries {
    lookups: Lookups<QueryContext>,
}

impl Queries {
    /// Adds a query of a channel to the next request, and counts it in `pending`.
    pub(super) fn enqueue(
        &mut self,
        index: ChannelIndex,
        pending: &mut PendingQueries,
        subject: Subject,
        query: pb::Query,
    ) {
        pending.begin();
        self.lookups.enqueue(QueryContext::Channel(index, subject), query);
    }

    /// Queries whether a message that is about to be refused is stored, or an earlier attempt of it.
    pub(super) fn query_refused(&mut self, id: RefusalId, channel: &ChannelKey, incoming: &IncomingMessage) {
        if let Some(message) = incoming.decode_message() {
            self.lookups.enqueue(QueryContext::Refusal(id), stored_query(channel, incoming, &message, true));
        }
    }

    /// Queries whether a message is stored. A replayed message is looked up by its id. A message that hooks may see is
    /// also looked up by sender, `client_msg_no` and payload, to find earlier attempts.
    pub(super) fn query_duplicate(&mut self, channel: &mut Channel, incoming: &IncomingMessage, message: &Message<'_>) {
        let by_payload = incoming.hook_state.is_some() && !message.client_msg_no.is_empty();
        let query = stored_query(&channel.key, incoming, message, by_payload);
        let subject = Subject::Dedup { message_id: incoming.message_id, by_payload };
        self.enqueue(channel.index, &mut channel.pending_queries, subject, query);
    }

    /// Makes the queries of [`Self::query_duplicate`] that had to wait for the opening of the channel's bucket.
    pub(super) fn query_waiting_duplicates(&mut self, channel: &mut Channel) {
        let queue = std::mem::take(&mut channel.incoming);
        for incoming in queue.iter().filter(|incoming| incoming.dedup == DedupState::Pending) {
            if let Some(message) = incoming.decode_message() {
                self.query_duplicate(channel, incoming, &message);
            }
        }
        channel.incoming = queue;
    }

    /// Sends all collected queries, at most [`LOOKUP_QUERIES_MAX`] in each request.
    pub(super) fn send(&mut self, counts: &mut Counts, output: &mut impl Output) {
        while let Some((request_id, queries)) = self.lookups.next_request(LOOKUP_QUERIES_MAX) {
            counts.queries += u64::try_from(queries.len()).unwrap_or(0);
            output.send_lookup(request_id, queries);
        }
    }

    /// Passes the responses of a request to `on_response`, and keeps the queries that the next tick retries. `None`:
    /// the whole request failed.
    pub(super) fn complete(
        &mut self,
        request_id: usize,
        responses: Option<Vec<pb::QueryResult>>,
        mut on_response: impl FnMut(QueryContext, pb::QueryResult),
    ) {
        for ((context, query), response) in self.lookups.complete(request_id, responses).into_iter().flatten() {
            if response.error.as_ref().is_some_and(|error| error.code().is_retryable()) {
                self.lookups.retry_later(context, query);
            } else {
                on_response(context, response);
            }
        }
    }

    /// Retries the failed queries whose responses are still needed.
    pub(super) fn retry_failed(
        &mut self,
        channels: &mut ChannelRegistry,
        permissions: &Permissions,
        refusals: &Refusals,
    ) {
        self.lookups.retain_failed(|context| match context {
            QueryContext::Channel(..) => true,
            QueryContext::Refusal(id) => refusals.is_waiting_for(*id),
        });
        self.lookups.requeue_failed(|context| {
            if let QueryContext::Channel(index, Subject::Permission(lookup)) = context
                && let Some(channel) = channels.get_mut(*index)
            {
                permissions.refresh_version(&channel.key, lookup);
            }
        });
    }

    /// `other_count`: number of [`PendingQueries`] that belong to other parts.
    pub(super) fn check_invariants(&self, channels: &ChannelRegistry, other_count: usize) {
        let mut count = other_count;
        for context in self.lookups.contexts() {
            if let QueryContext::Channel(index, _) = context {
                let channel = channels.assert_loaded(*index, "a query");
                assert!(!channel.pending_queries.is_empty(), "a query is counted in its channel");
                count += 1;
            }
        }
        let counted: usize = channels.iter().map(|channel| channel.pending_queries.len()).sum();
        assert_eq!(counted, count, "the channels count exactly the outstanding queries");
    }
}

/// Query whether a message is stored. With `by_payload`, it also finds earlier attempts.
fn stored_query(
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

pub(super) fn channel_ref(id: &str, channel_type: ChannelType) -> pb::ChannelRef {
    pb::ChannelRef { id: id.to_owned(), r#type: u32::from(channel_type.0) }
}
