//! Typed calls. Each method sends one request and returns its response. Errors and cancel safety are those of
//! [`ClusterDataClient::call`].

use std::time::Duration;

use prost::Message as _;
use tokio::time::Instant;
use wk_proto::cluster::v1 as pb;
use wk_types::features::{LEVEL_RETENTION, level_required};

use super::{CallError, ClusterDataClient, Op, ReplyResult};
use crate::limits::{CONTROL_DEADLINE, ID_LEASE_DEADLINE, LOOKUP_DEADLINE, SEARCH_DEADLINE};

/// Additional time for the response to a long poll.
const LONG_POLL_MARGIN: Duration = Duration::from_secs(2);

/// Maximum number of messages and receivers in one [`pb::CurrentRequest`]. A single message may have more receivers.
const CURRENT_REQUEST_ENTRIES_MAX: usize = 2_000;
/// Maximum number of dead letters in one proposal.
const DEAD_LETTER_BATCH_LEN_MAX: usize = 500;
/// Maximum size of the dead letters in one proposal. A single one may be larger. Unit: bytes.
const DEAD_LETTER_BATCH_BYTES_MAX: usize = 2 << 20;

macro_rules! call {
    ($self:ident, $op:ident($request:expr), $timeout:expr) => {
        match $self.call(Op::$op($request), $timeout).await? {
            ReplyResult::$op(reply) => Ok(reply),
            _ => Err(CallError::Mismatch),
        }
    };
}

/// Calls an operation that changes nothing. If the stream ends before the response, it is retried within the same
/// deadline.
macro_rules! call_with_retry {
    ($self:ident, $op:ident($request:expr), $timeout:expr) => {{
        let request = $request;
        let deadline = Instant::now() + $self.read_deadline($timeout);
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            match $self.call(Op::$op(request.clone()), remaining).await {
                Err(CallError::UnknownOutcome) if Instant::now() < deadline => {}
                Ok(ReplyResult::$op(reply)) => break Ok(reply),
                Ok(_) => break Err(CallError::Mismatch),
                Err(err) => break Err(err),
            }
        }
    }};
}

/// Cancels a text search that has not returned a reply.
struct CancelSearchOnDrop<'a> {
    client: &'a ClusterDataClient,
    id: Option<u64>,
}

impl Drop for CancelSearchOnDrop<'_> {
    fn drop(&mut self) {
        let Some(id) = self.id else { return };
        // `all_channels` takes the request to every node that may run a part of the search.
        let request = pb::TextSearchRequest { id, cancel: true, all_channels: true, ..Default::default() };
        self.client.send_best_effort(Op::TextSearch(request));
    }
}

impl ClusterDataClient {
    /// Appends batches of several channels. The response has one entry for each channel, in order.
    ///
    /// # Errors
    /// [`CallError`]. Errors of single channels are in the reply.
    pub async fn append(&self, request: pb::AppendRequest, timeout: Duration) -> Result<pb::AppendReply, CallError> {
        call!(self, Append(request), timeout)
    }

    /// Reads single values in one batch. The responses have the order of the queries.
    ///
    /// # Errors
    /// [`CallError`], and [`CallError::Mismatch`] when the number of responses differs.
    pub async fn lookup(&self, queries: Vec<pb::Query>) -> Result<Vec<pb::QueryResult>, CallError> {
        self.send_lookup(pb::LookupRequest { queries, partial: false }, self.read_deadline(LOOKUP_DEADLINE)).await
    }

    /// Like [`Self::lookup`], for unrelated queries. A query whose shard has no leader soon gets the error
    /// [`pb::Code::NoLeader`] in its response, so that it does not delay the others.
    ///
    /// # Errors
    /// See [`Self::lookup`].
    pub async fn lookup_partial(&self, queries: Vec<pb::Query>) -> Result<Vec<pb::QueryResult>, CallError> {
        self.send_lookup(pb::LookupRequest { queries, partial: true }, LOOKUP_DEADLINE).await
    }

    async fn send_lookup(
        &self,
        request: pb::LookupRequest,
        timeout: Duration,
    ) -> Result<Vec<pb::QueryResult>, CallError> {
        let count = request.queries.len();
        let reply: Result<pb::LookupReply, CallError> = call!(self, Lookup(request), timeout);
        let responses = reply?.results;
        if responses.len() == count { Ok(responses) } else { Err(CallError::Mismatch) }
    }

    /// Returns messages of one channel by sequence number. If the cluster process dies, the request is retried within
    /// the deadline.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn read_messages(&self, request: pb::ReadRequest) -> Result<pb::ReadReply, CallError> {
        call_with_retry!(self, Read(request), LOOKUP_DEADLINE)
    }

    /// Changes metadata, with at most 2,048 commands. Commands for one shard are applied together and in order. Returns
    /// the log index of the first command's entry. A cluster at the feature level of the first release accepts at most
    /// 1,024 commands, all for one routing id.
    ///
    /// # Errors
    /// [`CallError`]. The commands of some shards may have been applied. All of them can be repeated.
    pub async fn propose(&self, commands: Vec<pb::Command>) -> Result<u64, CallError> {
        let reply: Result<pb::ProposeReply, CallError> =
            call!(self, Propose(pb::ProposeRequest { commands }), CONTROL_DEADLINE);
        Ok(reply?.index)
    }

    /// Requests or renews a lease for message ids.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn alloc_ids(&self, request: pb::AllocIdsRequest) -> Result<pb::AllocIdsReply, CallError> {
        call!(self, AllocIds(request), ID_LEASE_DEADLINE)
    }

    /// Returns journal entries of a group. If there are none, waits for up to `request.wait_ms`.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn read_journal(&self, request: pb::JournalRequest) -> Result<pb::JournalReply, CallError> {
        let timeout = Duration::from_millis(request.wait_ms) + LONG_POLL_MARGIN;
        call!(self, Journal(request), timeout)
    }

    /// Returns members of a list in key order. Retried like [`Self::read_messages`].
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn scan_list(&self, request: pb::ScanRequest) -> Result<pb::ScanReply, CallError> {
        call_with_retry!(self, Scan(request), LOOKUP_DEADLINE)
    }

    /// Counts the members who have read messages of a channel. A cluster daemon of an earlier release refuses it with
    /// [`pb::Code::Rejected`].
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn count_readers(&self, request: pb::ReadersRequest) -> Result<pb::ReadersReply, CallError> {
        call_with_retry!(self, Readers(request), CONTROL_DEADLINE)
    }

    /// Returns the heads of up to 4,096 channels in the order of the request. A head is the state of a channel, and of
    /// one user in it.
    ///
    /// # Errors
    /// [`CallError`], also when only one channel could not be read.
    pub async fn channel_heads(&self, channels: Vec<pb::HeadQuery>) -> Result<Vec<pb::Head>, CallError> {
        let queries = channels.into_iter().map(|head| pb::Query { kind: Some(pb::query::Kind::Head(head)) }).collect();
        let responses = self.lookup(queries).await?;
        let mut heads = Vec::with_capacity(responses.len());
        for response in responses {
            if let Some(error) = response.error {
                return Err(error.into());
            }
            heads.push(response.head.ok_or(CallError::Mismatch)?);
        }
        Ok(heads)
    }

    /// Returns the state of many channels, each with its newest messages. A reply that is full ends early. The caller
    /// must then ask again for the remaining channels.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn recent_messages(
        &self,
        channels: Vec<pb::HeadQuery>,
        limit: u32,
    ) -> Result<Vec<pb::RecentMessages>, CallError> {
        let reply: Result<pb::RecentReply, CallError> =
            call_with_retry!(self, Recent(pb::RecentRequest { channels, limit }), CONTROL_DEADLINE);
        Ok(reply?.channels)
    }

    /// Returns a page of the conversations of a user, in key order.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn list_conversations(
        &self,
        request: pb::ConversationsRequest,
    ) -> Result<pb::ConversationsReply, CallError> {
        call_with_retry!(self, Conversations(request), CONTROL_DEADLINE)
    }

    /// Counts the unread messages of users.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn unread_totals(&self, request: pb::UnreadTotalsRequest) -> Result<pb::UnreadTotalsReply, CallError> {
        call_with_retry!(self, UnreadTotals(request), CONTROL_DEADLINE)
    }

    /// Compares the conversations of a user with their channels. A cluster daemon of an earlier release refuses it with
    /// [`pb::Code::Rejected`].
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn sync_conversations(
        &self,
        request: pb::ConversationSyncRequest,
    ) -> Result<pb::ConversationSyncReply, CallError> {
        call_with_retry!(self, ConversationSync(request), CONTROL_DEADLINE)
    }

    /// Returns the unfinished work of the channels in some buckets, oldest first for each channel.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn pending_updates(&self, buckets: Vec<u32>) -> Result<pb::PendingUpdatesReply, CallError> {
        call_with_retry!(self, PendingUpdates(pb::PendingUpdatesRequest { buckets }), CONTROL_DEADLINE)
    }

    /// Returns the channels of a bucket that have messages, subscribers or a row of their own.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn list_channels(&self, request: pb::ChannelsRequest) -> Result<pb::ChannelsReply, CallError> {
        call_with_retry!(self, Channels(request), CONTROL_DEADLINE)
    }

    /// Returns rows of a table in one bucket.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn list_rows(&self, request: pb::RowsRequest) -> Result<pb::RowsReply, CallError> {
        call_with_retry!(self, Rows(request), CONTROL_DEADLINE)
    }

    /// Returns the newest rows of a table, or channels with messages. A cluster daemon of an earlier release refuses it
    /// with [`pb::Code::Rejected`].
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn newest_rows(&self, request: pb::NewestRequest) -> Result<pb::NewestReply, CallError> {
        call_with_retry!(self, Newest(request), SEARCH_DEADLINE)
    }

    /// Returns messages of one channel by sequence number, id or `client_msg_no`.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn find_messages(&self, request: pb::FindRequest) -> Result<pb::FindReply, CallError> {
        call_with_retry!(self, Find(request), CONTROL_DEADLINE)
    }

    /// Removes messages of one channel by sequence number, id or `client_msg_no`. Returns their number. Features:
    /// [`wk_types::features::LEVEL_RETENTION`].
    ///
    /// # Errors
    /// [`CallError`]. Some messages may have been removed. The request can be repeated.
    pub async fn delete_messages(&self, request: pb::FindRequest) -> Result<u64, CallError> {
        let reply: Result<pb::RemovedReply, CallError> = call!(self, Delete(request), CONTROL_DEADLINE);
        Ok(reply?.messages)
    }

    /// Removes the oldest messages of a channel. Returns their number. Features:
    /// [`wk_types::features::LEVEL_RETENTION`].
    ///
    /// # Errors
    /// [`CallError`]. The request can be repeated.
    pub async fn clear_messages(&self, request: pb::ClearRequest) -> Result<u64, CallError> {
        let reply: Result<pb::RemovedReply, CallError> = call!(self, Clear(request), CONTROL_DEADLINE);
        Ok(reply?.messages)
    }

    /// Imports messages of another server into the log of a channel, or prepares the channel for the import. See the
    /// request in `proto/wk/cluster/v1/messages.proto`. Features: [`wk_types::features::LEVEL_IMPORT`].
    ///
    /// # Errors
    /// [`CallError`]. The request can be repeated. `NotReady` for 10 minutes after an upgrade, `TooLarge` for a message
    /// that the log cannot store.
    pub async fn import_messages(&self, request: pb::ImportRequest) -> Result<pb::ImportReply, CallError> {
        call!(self, Import(request), CONTROL_DEADLINE)
    }

    /// Replaces the payload of a message. See the request in `proto/wk/cluster/v1/messages.proto`. Features:
    /// [`wk_types::features::LEVEL_EDITS`].
    ///
    /// # Errors
    /// [`CallError`]. The request can be repeated. `NotReady` for 10 minutes after an upgrade, `TooLarge` for a payload
    /// that the log cannot store.
    pub async fn edit_message(&self, request: pb::EditRequest) -> Result<pb::EditReply, CallError> {
        call!(self, Edit(request), CONTROL_DEADLINE)
    }

    /// Returns messages of a channel that were edited after a time, in the order of their last edits. Features:
    /// [`wk_types::features::LEVEL_EDITS`].
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn edited_messages(&self, request: pb::EditedRequest) -> Result<pb::EditedReply, CallError> {
        call_with_retry!(self, Edited(request), CONTROL_DEADLINE)
    }

    /// Sets or clears a reaction. Features: [`wk_types::features::LEVEL_CHAT_STATE`], also for the next three calls.
    ///
    /// # Errors
    /// [`CallError`]. The request can be repeated.
    pub async fn react(&self, request: pb::ReactRequest) -> Result<pb::ReactReply, CallError> {
        call!(self, React(request), CONTROL_DEADLINE)
    }

    /// Removes all reactions of a user in a channel.
    ///
    /// # Errors
    /// [`CallError`]. The request can be repeated.
    pub async fn erase_reactions(&self, request: pb::EraseReactionsRequest) -> Result<pb::RemovedReply, CallError> {
        call!(self, EraseReactions(request), CONTROL_DEADLINE)
    }

    /// Returns the reactions of a channel that were changed after a position.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn reaction_changes(
        &self,
        request: pb::ReactionChangesRequest,
    ) -> Result<pb::ReactionChangesReply, CallError> {
        call_with_retry!(self, ReactionChanges(request), CONTROL_DEADLINE)
    }

    /// Returns the reactions to a range of messages.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn message_reactions(
        &self,
        request: pb::MessageReactionsRequest,
    ) -> Result<pb::MessageReactionsReply, CallError> {
        call_with_retry!(self, MessageReactions(request), CONTROL_DEADLINE)
    }

    /// Returns the disk space that the messages of a channel use, and the limits of the channel.
    ///
    /// # Errors
    /// [`CallError`]. A cluster daemon without support for the request refuses it.
    pub async fn channel_disk_usage(&self, channel: pb::ChannelRef) -> Result<pb::ChannelUsageReply, CallError> {
        call_with_retry!(self, ChannelUsage(pb::ChannelUsageRequest { channel: Some(channel) }), CONTROL_DEADLINE)
    }

    /// Returns messages of all channels that match a filter, newest first.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn search_messages(&self, request: pb::SearchRequest) -> Result<pb::SearchReply, CallError> {
        call_with_retry!(self, Search(request), SEARCH_DEADLINE)
    }

    /// Returns messages whose texts match a filter, newest first. It is not retried, so that an overloaded cluster
    /// daemon gets no additional searches.
    ///
    /// # Errors
    /// [`CallError`]. A cluster daemon without support for the request refuses it.
    ///
    /// # Cancel safety
    /// Cancelling also ends the search in the cluster, if the request has an `id`.
    pub async fn search_text(&self, request: pb::TextSearchRequest) -> Result<pb::TextSearchReply, CallError> {
        let mut guard = CancelSearchOnDrop { client: self, id: Some(request.id) };
        let reply = call!(self, TextSearch(request), SEARCH_DEADLINE);
        guard.id = None;
        reply
    }

    /// Returns the oldest events that wait for a backend.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn read_spool(&self, request: pb::SpoolRequest) -> Result<pb::SpoolReply, CallError> {
        call_with_retry!(self, Spool(request), CONTROL_DEADLINE)
    }

    /// Stores dead letters. Each replaces one with the same key, so the call can be repeated. If an endpoint has more
    /// than 10,000 dead letters, the oldest are removed.
    ///
    /// # Errors
    /// [`CallError`]. Some dead letters may have been stored. `NotReady` for 10 minutes after an upgrade.
    pub async fn put_dead_letters(&self, dead_letters: Vec<pb::DeadLetter>) -> Result<(), CallError> {
        self.check_dead_letter_support()?;
        let mut commands = Vec::new();
        let mut bytes = 0;
        for dead_letter in dead_letters {
            let size = dead_letter.encoded_len();
            if !commands.is_empty()
                && (commands.len() == DEAD_LETTER_BATCH_LEN_MAX || bytes + size > DEAD_LETTER_BATCH_BYTES_MAX)
            {
                self.propose(std::mem::take(&mut commands)).await?;
                bytes = 0;
            }
            bytes += size;
            let routing_id = dead_letter.key.as_ref().map(|key| key.endpoint.clone()).unwrap_or_default();
            commands.push(pb::Command { routing_id, change: Some(pb::command::Change::DeadLetter(dead_letter)) });
        }
        if commands.is_empty() { Ok(()) } else { self.propose(commands).await.map(drop) }
    }

    /// Returns dead letters of an endpoint after `after`, oldest first, at most 1,000, and the total number. With
    /// `limit` 0 it returns only the number.
    ///
    /// # Errors
    /// [`CallError`]. `NotReady` for 10 minutes after an upgrade.
    pub async fn list_dead_letters(
        &self,
        endpoint: &str,
        after: Option<pb::DeadLetterKey>,
        limit: u32,
    ) -> Result<pb::DeadLettersReply, CallError> {
        self.check_dead_letter_support()?;
        call_with_retry!(
            self,
            DeadLetters(pb::DeadLettersRequest { endpoint: endpoint.to_owned(), after, limit }),
            CONTROL_DEADLINE
        )
    }

    /// Removes dead letters.
    ///
    /// # Errors
    /// [`CallError`]. The call can be repeated. `NotReady` for 10 minutes after an upgrade.
    pub async fn remove_dead_letters(&self, keys: &[pb::DeadLetterKey]) -> Result<(), CallError> {
        self.check_dead_letter_support()?;
        for keys in keys.chunks(DEAD_LETTER_BATCH_LEN_MAX) {
            self.propose(keys.iter().map(remove_dead_letter_command).collect()).await?;
        }
        Ok(())
    }

    fn check_dead_letter_support(&self) -> Result<(), CallError> {
        if self.feature_level() >= LEVEL_RETENTION {
            return Ok(());
        }
        let detail = level_required("dead letters", LEVEL_RETENTION);
        Err(CallError::Refused { code: pb::Code::NotReady, detail, retry_after: Duration::ZERO })
    }

    /// Returns the results of stream events, in the order of `streams`.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn stream_events(&self, streams: Vec<pb::StreamRef>) -> Result<Vec<pb::Events>, CallError> {
        self.stream_events_with_limits(pb::EventsRequest { streams, ..pb::EventsRequest::default() }).await
    }

    /// Like [`Self::stream_events`], with only the values that the request wants.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn stream_events_with_limits(
        &self,
        mut request: pb::EventsRequest,
    ) -> Result<Vec<pb::Events>, CallError> {
        let mut all = Vec::with_capacity(request.streams.len());
        while !request.streams.is_empty() {
            let reply: Result<pb::EventsReply, CallError> =
                call_with_retry!(self, Events(request.clone()), CONTROL_DEADLINE);
            let mut events = reply?.events;
            if events.is_empty() || events.len() > request.streams.len() {
                return Err(CallError::Mismatch);
            }
            request.streams.drain(..events.len());
            events.iter_mut().for_each(|events| request.apply_limits(events));
            all.extend(events);
        }
        Ok(all)
    }

    /// Compares copies of messages with the stored ones. The responses have the order of the copies.
    ///
    /// # Errors
    /// [`CallError`]. The copies must not be sent then; try again later.
    pub async fn current_versions(&self, copies: &[pb::MessageCopy]) -> Result<Vec<pb::CurrentMessage>, CallError> {
        let mut all = Vec::with_capacity(copies.len());
        while let Some(rest) = copies.get(all.len()..).filter(|rest| !rest.is_empty()) {
            let request = next_current_request(rest);
            let requested = request.messages.len();
            let reply: Result<pb::CurrentReply, CallError> = call_with_retry!(self, Current(request), CONTROL_DEADLINE);
            let messages = reply?.messages;
            if !(1..=requested).contains(&messages.len()) {
                return Err(CallError::Mismatch);
            }
            all.extend(messages);
        }
        Ok(all)
    }

    /// Saves the cursors of consumers.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn save_cursors(&self, cursors: Vec<pb::Cursor>) -> Result<(), CallError> {
        let request = pb::SaveCursorsRequest { cursors, owner: None };
        let reply: Result<pb::SaveCursorsReply, CallError> = call!(self, SaveCursors(request), CONTROL_DEADLINE);
        reply.map(drop)
    }

    /// Saves cursors as the new owner of their buckets. After this call, writes of earlier owners to these buckets are
    /// refused. Returns the applied index of each group; all existing entries are at or below it.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn take_over_buckets(&self, cursors: Vec<pb::Cursor>, owner: pb::Owner) -> Result<Vec<u64>, CallError> {
        let request = pb::SaveCursorsRequest { cursors, owner: Some(owner) };
        let reply: Result<pb::SaveCursorsReply, CallError> = call!(self, SaveCursors(request), CONTROL_DEADLINE);
        Ok(reply?.applied)
    }

    /// Returns the saved cursors of a consumer, and the applied index of each channel group. It covers the groups of
    /// `buckets`, or all if that is empty, except [`pb::LoadCursorsReply::stopped_groups`].
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn load_cursors(&self, consumer: &str, buckets: &[u16]) -> Result<pb::LoadCursorsReply, CallError> {
        let buckets = buckets.iter().copied().map(u32::from).collect();
        let request = pb::LoadCursorsRequest { consumer: consumer.to_owned(), buckets, partial: true };
        call!(self, LoadCursors(request), self.read_deadline(CONTROL_DEADLINE))
    }
}

/// A request for as many of the first messages as fit into it, and for at least one.
fn next_current_request(copies: &[pb::MessageCopy]) -> pb::CurrentRequest {
    let mut messages = Vec::new();
    let mut entry_count = 0;
    for copy in copies {
        entry_count += 1 + copy.receivers.len();
        if !messages.is_empty() && entry_count > CURRENT_REQUEST_ENTRIES_MAX {
            break;
        }
        messages.push(copy.clone());
    }
    pb::CurrentRequest { messages }
}

fn remove_dead_letter_command(key: &pb::DeadLetterKey) -> pb::Command {
    let change = Some(pb::command::Change::RemoveDeadLetter(key.clone()));
    pb::Command { routing_id: key.endpoint.clone(), change }
}
