//! Declares each request of `data.proto` once: its reply, metric, retry, timeout and route.
//!
//! [`crate::ClusterDataClient::call`] sends any of them, and the cluster daemon routes and counts them by this table.

mod declare;
mod expiry_wait;
mod policy;
mod route;

use std::time::Duration;

use wk_proto::DatabaseQuery;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;

use crate::limits::{CONTROL_DEADLINE, ID_LEASE_DEADLINE, LONG_POLL_MARGIN, LOOKUP_DEADLINE, SEARCH_DEADLINE};
use Class::{Bookkeeping, List, Read, Write};
use Retry::{ByCaller, ByClient, Never};
use Timeout::{Fixed, OrFailover};
use declare::{declare_queries, declare_requests, requests};

pub use declare::ClusterRequest;
pub use expiry_wait::ExpiryWait;
pub use policy::{Class, Policy, Retry, Timeout};
pub use route::{ReadSet, Route, Sharding, sorted};

/// Removes the messages that the search finds.
#[derive(Debug, Clone, PartialEq)]
pub struct DeleteRequest(pub pb::FindRequest);

impl From<DeleteRequest> for pb::FindRequest {
    fn from(request: DeleteRequest) -> Self {
        request.0
    }
}

requests! {
    // The expressions below can use these names, for the request and for its `Sharding`.
    |request, shards|

    // Reads that need only the database. Each implements `DatabaseQuery`, and runs on the threads for slow reads.
    queries {
        /// Returns a page of the conversations of a user, in key order.
        Conversations(pb::ConversationsRequest) -> pb::ConversationsReply {
            class: Read, metric: "conversations", retry: ByClient, timeout: OrFailover(CONTROL_DEADLINE),
            route: Route::metadata(vec![shards.of_id(&request.uid)]),
        }
        /// Returns the unfinished work of the channels in some buckets, oldest first for each channel.
        PendingUpdates(pb::PendingUpdatesRequest) -> pb::PendingUpdatesReply {
            class: Read, metric: "owed", retry: ByClient, timeout: OrFailover(CONTROL_DEADLINE),
            route: Route::metadata(shards.of_indexes(&request.buckets)),
        }
        /// Returns the state of many channels, each with its newest messages. A full reply ends early, after at least
        /// one channel. The caller must then ask again for the others.
        Recent(pb::RecentRequest) -> pb::RecentReply {
            class: Read, metric: "recent", retry: ByClient, timeout: OrFailover(CONTROL_DEADLINE),
            route: Route::messages(sorted(request.channels.iter().map(|head| shards.of_channel(&head.channel)))),
        }
        /// Returns rows of a table in one bucket. With `last_bucket`, rows of many buckets, sorted by id.
        Rows(pb::RowsRequest) -> pb::RowsReply {
            class: Read, metric: "rows", retry: ByClient, timeout: OrFailover(CONTROL_DEADLINE),
            route: Route::metadata(shards.all()),
        }
        /// Returns dead letters of an endpoint, oldest first, and their total number.
        DeadLetters(pb::DeadLettersRequest) -> pb::DeadLettersReply {
            class: Read, metric: "dead", retry: ByClient, timeout: OrFailover(CONTROL_DEADLINE),
            route: Route::metadata(shards.all()),
        }
        /// Returns the reactions of a channel that were changed after a position.
        ReactionChanges(pb::ReactionChangesRequest) -> pb::ReactionChangesReply {
            class: Read, metric: "reactions", retry: ByClient, timeout: OrFailover(CONTROL_DEADLINE),
            route: Route::messages(vec![shards.of_channel(&request.channel)]),
        }
        /// Returns the reactions to a range of messages.
        MessageReactions(pb::MessageReactionsRequest) -> pb::MessageReactionsReply {
            class: Read, metric: "reactions", retry: ByClient, timeout: OrFailover(CONTROL_DEADLINE),
            route: Route::messages(vec![shards.of_channel(&request.channel)]),
        }
    }

    // Requests that need more than the database. Each has an arm in `Dispatcher::execute` of the cluster daemon.
    others {
        /// Appends batches of several channels. The reply has one entry for each channel, in order.
        Append(pb::AppendRequest) -> pb::AppendReply {
            class: Write, metric: "append", retry: ByCaller, timeout: Fixed(CONTROL_DEADLINE),
            route: Route::Local,
        }
        /// Changes metadata, with at most 2,048 commands. Commands for one shard are applied together and in order.
        /// After an error, those of some shards may have been applied. A cluster at the feature level of the first
        /// release accepts at most 1,024 commands, all for one routing id.
        Propose(pb::ProposeRequest) -> pb::ProposeReply {
            class: Write, metric: "propose", retry: ByCaller, timeout: Fixed(CONTROL_DEADLINE),
            route: Route::Split,
        }
        /// Removes the oldest messages of a channel.
        Clear(pb::ClearRequest) -> pb::RemovedReply {
            class: Write, metric: "clear", retry: ByCaller, timeout: Fixed(CONTROL_DEADLINE),
            route: Route::ChannelLeader(shards.of_channel(&request.channel)),
        }
        /// Removes messages of one channel by sequence number, id or `client_msg_no`. After an error, some may have
        /// been removed.
        Delete(DeleteRequest) -> pb::RemovedReply {
            class: Write, metric: "delete", retry: ByCaller, timeout: Fixed(CONTROL_DEADLINE),
            route: Route::ChannelLeader(shards.of_channel(&request.channel)),
        }
        /// Imports messages of another server into the log of a channel, or prepares the channel for the import.
        /// `NotReady` for 10 minutes after an upgrade, `TooLarge` for a message that the log cannot store.
        Import(pb::ImportRequest) -> pb::ImportReply {
            class: Write, metric: "import", retry: ByCaller, timeout: Fixed(CONTROL_DEADLINE),
            route: Route::ChannelLeader(shards.of_channel(&request.channel)),
        }
        /// Replaces the payload of a message. It has the same errors as an import.
        Edit(pb::EditRequest) -> pb::EditReply {
            class: Write, metric: "edit", retry: ByCaller, timeout: Fixed(CONTROL_DEADLINE),
            route: Route::ChannelLeader(shards.of_channel(&request.channel)),
        }
        /// Sets or clears a reaction.
        React(pb::ReactRequest) -> pb::ReactReply {
            class: Write, metric: "react", retry: ByCaller, timeout: Fixed(CONTROL_DEADLINE),
            route: Route::ChannelLeader(shards.of_channel(&request.channel)),
        }
        /// Removes all reactions of a user in a channel.
        EraseReactions(pb::EraseReactionsRequest) -> pb::RemovedReply {
            class: Write, metric: "react", retry: ByCaller, timeout: Fixed(CONTROL_DEADLINE),
            route: Route::ChannelLeader(shards.of_channel(&request.channel)),
        }
        /// Requests or renews a lease for message ids.
        AllocIds(pb::AllocIdsRequest) -> pb::AllocIdsReply {
            class: Bookkeeping, metric: "alloc_ids", retry: ByCaller, timeout: Fixed(ID_LEASE_DEADLINE),
            route: Route::Local,
        }
        /// Saves the cursors of consumers. With an owner, it also takes over their buckets.
        SaveCursors(pb::SaveCursorsRequest) -> pb::SaveCursorsReply {
            class: Bookkeeping, metric: "save_cursors", retry: ByCaller, timeout: Fixed(CONTROL_DEADLINE),
            route: match request.owner {
                Some(_) => Route::Claim(sorted(request.cursors.iter().map(|cursor| shards.of_index(cursor.group)))),
                None => Route::Split,
            },
        }
        /// Returns journal entries of a group. If there are none, waits for up to `wait_ms`.
        Journal(pb::JournalRequest) -> pb::JournalReply {
            class: Read, metric: "journal", retry: ByCaller,
            timeout: Fixed(Duration::from_millis(request.wait_ms) + LONG_POLL_MARGIN),
            route: Route::Journal(shards.of_index(request.group)),
        }
        /// Reads single values in one batch. With `partial`, a query whose shard has no leader fails soon, so that it
        /// does not delay the others.
        Lookup(pb::LookupRequest) -> pb::LookupReply {
            class: Read, metric: "lookup", retry: ByCaller,
            timeout: if request.partial { Fixed(LOOKUP_DEADLINE) } else { OrFailover(LOOKUP_DEADLINE) },
            route: route::lookup(request, shards),
        }
        /// Returns messages of one channel by sequence number.
        Read(pb::ReadRequest) -> pb::ReadReply {
            class: Read, metric: "read", retry: ByClient, timeout: OrFailover(LOOKUP_DEADLINE),
            route: Route::messages(vec![shards.of_channel(&request.channel)]),
        }
        /// Returns members of a list, in key order.
        Scan(pb::ScanRequest) -> pb::ScanReply {
            class: Read, metric: "scan", retry: ByClient, timeout: OrFailover(LOOKUP_DEADLINE),
            route: Route::metadata(vec![shards.of_list(request.list.as_ref())]),
        }
        /// Returns messages of one channel by sequence number, id or `client_msg_no`.
        Find(pb::FindRequest) -> pb::FindReply {
            class: Read, metric: "find", retry: ByClient, timeout: OrFailover(CONTROL_DEADLINE),
            route: Route::both(vec![shards.of_channel(&request.channel)]),
        }
        /// Returns messages of a channel that were edited after a time, in the order of their last edits.
        Edited(pb::EditedRequest) -> pb::EditedReply {
            class: Read, metric: "edited", retry: ByClient, timeout: OrFailover(CONTROL_DEADLINE),
            route: Route::messages(vec![shards.of_channel(&request.channel)]),
        }
        /// Returns the stored state of streams. A full reply ends early.
        Events(pb::EventsRequest) -> pb::EventsReply {
            class: Read, metric: "events", retry: ByClient, timeout: OrFailover(CONTROL_DEADLINE),
            route: Route::metadata(sorted(request.streams.iter().map(|stream| shards.of_channel(&stream.channel)))),
        }
        /// Returns the disk space that the messages of a channel use, and the limits of the channel.
        ChannelUsage(pb::ChannelUsageRequest) -> pb::ChannelUsageReply {
            class: Read, metric: "extent", retry: ByClient, timeout: OrFailover(CONTROL_DEADLINE),
            route: Route::both(vec![shards.of_channel(&request.channel)]),
        }
        /// Counts the members who have read messages of a channel.
        Readers(pb::ReadersRequest) -> pb::ReadersReply {
            class: Read, metric: "readers", retry: ByClient, timeout: OrFailover(CONTROL_DEADLINE),
            route: Route::Read(ReadSet::with_all_metadata(shards.count, vec![shards.of_channel(&request.channel)])),
        }
        /// Compares copies of messages with the stored ones. A full reply ends early.
        Current(pb::CurrentRequest) -> pb::CurrentReply {
            class: Read, metric: "current", retry: ByClient, timeout: OrFailover(CONTROL_DEADLINE),
            route: route::current(request, shards),
        }
        /// Compares the conversations of a user with their channels. The route is the most that it can read; its
        /// barrier usually covers less metadata.
        ConversationSync(pb::ConversationSyncRequest) -> pb::ConversationSyncReply {
            class: Read, metric: "news", retry: ByClient, timeout: OrFailover(CONTROL_DEADLINE),
            route: Route::Read(ReadSet::with_all_metadata(shards.count, shards.all())),
        }
        /// The part of a conversation sync that a cluster daemon sends to the nodes with the channels.
        Changed(pb::ChangedRequest) -> pb::ChangedReply {
            class: Read, metric: "news", retry: ByClient, timeout: OrFailover(CONTROL_DEADLINE),
            route: Route::messages(sorted(request.keys.iter().map(|key| shards.of_channel_key(key)))),
        }
        /// Counts the unread messages of users.
        UnreadTotals(pb::UnreadTotalsRequest) -> pb::UnreadTotalsReply {
            class: List, metric: "unread_totals", retry: ByClient, timeout: OrFailover(CONTROL_DEADLINE),
            route: Route::Read(ReadSet::with_all_metadata(shards.count, shards.all())),
        }
        /// Returns the saved cursors of a consumer, and the applied index of each channel group.
        LoadCursors(pb::LoadCursorsRequest) -> pb::LoadCursorsReply {
            class: List, metric: "load_cursors", retry: ByCaller, timeout: OrFailover(CONTROL_DEADLINE),
            route: route::load_cursors(request, shards),
        }
        /// Returns the oldest events that wait for a backend.
        Spool(pb::SpoolRequest) -> pb::SpoolReply {
            class: List, metric: "spool", retry: ByClient, timeout: OrFailover(CONTROL_DEADLINE),
            route: Route::metadata(if request.all_nodes { shards.all() } else { vec![shards.of_id(&request.queue)] }),
        }
        /// Returns the channels that have messages, subscribers or a row of their own, selected like rows.
        Channels(pb::ChannelsRequest) -> pb::ChannelsReply {
            class: List, metric: "channels", retry: ByClient, timeout: OrFailover(CONTROL_DEADLINE),
            route: route::channels(request, shards),
        }
        /// Returns the newest rows of a table, or channels with messages.
        Newest(pb::NewestRequest) -> pb::NewestReply {
            class: List, metric: "newest", retry: ByClient, timeout: OrFailover(SEARCH_DEADLINE),
            route: match request.table() {
                pb::Table::Unspecified => Route::messages(shards.all()),
                _ => Route::metadata(shards.all()),
            },
        }
        /// Returns messages of all channels that match a filter, newest first.
        Search(pb::SearchRequest) -> pb::SearchReply {
            class: List, metric: "search", retry: ByClient, timeout: OrFailover(SEARCH_DEADLINE),
            route: route::search(request, shards),
        }
        /// Returns messages whose texts match a filter, newest first. It is not retried, so that an overloaded cluster
        /// daemon gets no additional searches. Cancelling the call also ends the search, if the request has an `id`.
        TextSearch(pb::TextSearchRequest) -> pb::TextSearchReply {
            class: List, metric: "text_search", retry: Never, timeout: Fixed(SEARCH_DEADLINE),
            route: route::text_search(request, shards),
        }
    }
}
