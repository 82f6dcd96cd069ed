//! Bounds that several crates of the api share, and those of the business logic.

use std::time::Duration;

use wk_os::memory::ScaledLimit;

/// Largest request body. Unit: bytes. Large enough for 100,000 members of 64 bytes, or a payload of the largest size in
/// base64.
pub const BODY_BYTES_MAX: usize = 8 << 20;
/// Total memory for large request bodies and for bodies without a `Content-Length`. Above this limit, requests get
/// a 503. Unit: bytes.
pub const BODY_BUDGET_BYTES: ScaledLimit = ScaledLimit::new(256 << 20);
/// Requests in flight. Further ones get a 503. A `/message/send` may take up to [`SEND_DEADLINE`]. Syncs of
/// conversations and commands have a separate limit of the same size.
pub const REQUESTS_MAX: usize = 4096;
/// Maximum number of threads for slow requests, even if the machine has more processors.
pub const REQUEST_THREADS_MAX: usize = 16;
/// Like [`SYNC_BYTES_MAX`], on the port for clients. Unit: bytes.
pub const CLIENT_SYNC_BYTES_MAX: usize = 4 << 20;
/// Like [`RESPONSE_BUDGET_KIB`], for all responses on the port for clients. Unit: KiB.
pub const CLIENT_RESPONSE_BUDGET_KIB: ScaledLimit = ScaledLimit::new(128 << 10).at_least(16 << 10);
/// Maximum number of responses of one user that count towards [`CLIENT_RESPONSE_BUDGET_KIB`], from their first read
/// until they are sent. Further ones wait.
pub const USER_LARGE_RESPONSES_MAX: usize = 2;
/// Like [`CONCURRENT_READS_MAX`], on the port for clients.
pub const CLIENT_READS_MAX: usize = 32;
/// Burst size of the rate limit for each client, see `CLIENT_REQUEST_INTERVAL`.
pub const CLIENT_REQUEST_BURST: u32 = 100;
/// Timeout of a request, including the upload of its body. After the timeout, the response is 400.
pub const REQUEST_DEADLINE: Duration = Duration::from_secs(30);
/// Timeout of a message accepted by `/message/send`. If it is neither stored nor refused by then, the response is an
/// error.
pub const SEND_DEADLINE: Duration = wk_types::limits::SEND_DEADLINE;
/// Timeout of lookups that only diagnose a problem: whether an import has closed a channel, and whether the message of
/// an event exists.
pub const DIAGNOSTIC_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout of a call to the owner of a key, retries included. It is longer in a cluster.
pub const OWNER_CALL_DEADLINE: Duration = Duration::from_secs(5);
/// Timeout of changes and lookups in the cluster, retries included. It is longer with several nodes.
pub const CLUSTER_CALL_DEADLINE: Duration = Duration::from_secs(5);
/// Delay before a retry of a change or lookup, if the cluster does not ask for a longer one.
pub const CLUSTER_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Delay before a retry of a call to an owner if the node table does not change in the meantime.
pub const OWNER_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Users in one query for live connections. With ids of any length, query and response stay far below
/// [`wk_rpc::limits::MESSAGE_BYTES_MAX`].
pub const ONLINE_UIDS_MAX: usize = 5000;
/// Depth of JSON nesting; deeper bodies are refused.
pub const JSON_DEPTH_MAX: usize = 64;
/// Values in one JSON body, including the entries of its lists. An array of byte values counts as one, a text as half a
/// value. A member list of this size can be stored before the request times out.
pub const JSON_VALUES_MAX: usize = 500_000;
/// Larger bodies are parsed on other threads, so that they do not delay other requests. Unit: bytes.
pub const INLINE_BODY_BYTES_MAX: usize = 64 << 10;
/// Members in one change of a list; longer lists are written in several changes.
pub const MEMBERS_PER_CHANGE_MAX: usize = 2000;
/// A request with more members than this may time out. Its retry then skips the members that are already stored.
pub const LONG_LIST_THRESHOLD: usize = 20_000;
/// The retry of a long list skips members that were added within this time, see [`LONG_LIST_THRESHOLD`].
pub const LONG_LIST_RETRY_WINDOW: Duration = Duration::from_secs(300);
/// Maximum size of the uids in one link item that carries a command to online users. Further users go into the next
/// item. Unit: bytes.
pub const COMMAND_RECEIVERS_BYTES: usize = 1 << 20;
/// Messages of `/message/sendbatch` in flight.
pub const SENDBATCH_CONCURRENCY: usize = 64;
/// A `/message/sendbatch` starts no message after this time. The response names the remaining users, and is sent before
/// the request times out.
pub const SENDBATCH_TIME_LIMIT: Duration = Duration::from_secs(20);
/// Time after which the messages of a `/message/sendbatch` that still wait, as for a failover, count as failed.
pub const SENDBATCH_DEADLINE: Duration = Duration::from_secs(28);
const _: () = assert!(
    SENDBATCH_TIME_LIMIT.as_secs() + SEND_DEADLINE.as_secs() < SENDBATCH_DEADLINE.as_secs(),
    "the last messages are settled in time"
);
const _: () =
    assert!(SENDBATCH_DEADLINE.as_secs() < REQUEST_DEADLINE.as_secs(), "the last messages are settled in time");
/// Largest `limit` of `/channel/messagesync`. Source: `docs/reference/semantics.md` §8.
pub const SYNC_LIMIT_MAX: u64 = 10_000;
/// Edited messages in a response of `/channel/messageupdates`: default and maximum. The SDK for browsers refuses more.
pub const UPDATES_LIMIT_DEFAULT: u32 = 100;
/// See [`UPDATES_LIMIT_DEFAULT`].
pub const UPDATES_LIMIT_MAX: u32 = 200;
/// Longest `emoji` of a reaction. The longest emoji of Unicode has 35. Unit: bytes.
pub const EMOJI_BYTES_MAX: usize = 64;
/// Rows of reactions that a history reads for one message.
pub const MESSAGE_REACTIONS_MAX: usize = 100;
/// Rows of reactions that the messages of one read share equally.
pub const PAGE_REACTIONS_MAX: usize = 2_000;
/// Pause after a notice of reactions or of expired messages to a channel. It is longer than a second, so that a burst
/// of one second causes only two notices even if its last writes are slow.
pub const NOTICE_INTERVAL: Duration = Duration::from_millis(1_500);
/// Time for the last notices when the process stops.
pub const NOTICE_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Channels that may be in the pause after a notice of reactions at once. Further ones get no notice.
pub const REACTION_NOTICE_CHANNELS_MAX: usize = 10_000;
/// Changes that a notice of reactions carries. With more, it has none.
pub const REACTION_NOTICE_CHANGES_MAX: u32 = 20;
/// Denied users, and also users who have deleted the message, that a notice with changes can leave out.
pub const REACTION_NOTICE_EXCEPTIONS_MAX: u32 = 1_000;
/// Time for reading the changes and their readers. After it, the notice has no changes.
pub const REACTION_NOTICE_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Channels whose last announced reaction is remembered. In another one, devices with a cursor may fetch once.
pub const REACTION_NOTICE_CURSORS_MAX: usize = 100_000;
/// Channels and users in the cache of deleted chats. A full cache is emptied.
pub const DELETED_CHATS_SIZE_MAX: usize = 200_000;
/// Time after which the conversations of a channel's members are read again.
pub const DELETED_CHATS_TTL: Duration = Duration::from_secs(3_600);
/// Largest channel in that cache. In larger ones, notices of reactions have no changes.
pub const DELETED_CHATS_MEMBERS_MAX: u64 = 100_000;
/// Members whose conversations are read in one request.
pub const DELETED_CHATS_PAGE_MEMBERS: u32 = 1_000;
/// Channels that are loaded into that cache at the same time.
pub const DELETED_CHATS_LOADS_MAX: usize = 8;
/// Sequences in one command about expired messages. The others follow after [`NOTICE_INTERVAL`].
pub const EXPIRY_NOTICE_SEQS_MAX: usize = 10_000;
/// Channels to which such a command is being sent.
pub const EXPIRY_NOTICE_CONCURRENCY: usize = 256;
/// Attempts to send it, one in each [`NOTICE_INTERVAL`]. They outlast a failover.
pub const EXPIRY_NOTICE_ATTEMPTS_MAX: u32 = 40;
/// Expired messages that wait in memory for their command. Further ones wait in the journal.
pub const EXPIRY_BACKLOG_MAX: u32 = 1_000_000;
/// A journal entry counts as this many more messages there, which also limits the number of channels.
pub const EXPIRY_BACKLOG_ENTRY_WEIGHT: u32 = 50;
/// Entries in one read of the journal for expired messages.
pub const EXPIRY_JOURNAL_ENTRIES_MAX: u32 = 500;
/// Timeout of that long poll.
pub const EXPIRY_JOURNAL_POLL_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after a read that has reached the end. Without it, each edit and deletion would cost a read.
pub const EXPIRY_JOURNAL_READ_PAUSE: Duration = Duration::from_millis(100);
/// Shortest time between two saves of a cursor of that reader, and its delay after an error.
pub const EXPIRY_CURSOR_INTERVAL: Duration = Duration::from_secs(1);
/// While nothing expires, that cursor is saved after this many log entries.
pub const EXPIRY_CURSOR_STEP: u64 = 256;
/// Number of messages on a page of a search if the request has no `limit`.
pub const SEARCH_LIMIT_DEFAULT: u32 = 20;
/// Largest `limit` of `/message/search`.
pub const SEARCH_LIMIT_MAX: u32 = 100;
/// Maximum number of `payload_types` in a search.
pub const SEARCH_PAYLOAD_TYPES_MAX: usize = 100;
/// Search time that one user may use within [`SEARCH_BUDGET_WINDOW`].
pub const SEARCH_BUDGET: Duration = Duration::from_secs(10);
/// See [`SEARCH_BUDGET`].
pub const SEARCH_BUDGET_WINDOW: Duration = Duration::from_secs(60);
/// Time that a search waits for the user's previous one. An app that aborts a request may send the next one before the
/// node has noticed the disconnect.
pub const SEARCH_WAIT: Duration = Duration::from_millis(20);
/// Like [`SEARCH_WAIT`], for the route of the search plugin. Its callers neither abort nor retry requests.
pub const PLUGIN_SEARCH_WAIT: Duration = Duration::from_secs(7);
/// Longest delay of a search on that route when its user is over the budget.
pub const PLUGIN_SEARCH_DELAY_MAX: Duration = Duration::from_secs(2);
const _: () = assert!(
    PLUGIN_SEARCH_DELAY_MAX.as_secs() + PLUGIN_SEARCH_TIME_LIMIT.as_secs() < PLUGIN_SEARCH_WAIT.as_secs(),
    "a search can wait for one other search"
);
/// Largest `limit` on the route of the search plugin.
pub const PLUGIN_SEARCH_LIMIT_MAX: usize = 1_000;
/// Time limit of a search on the route of the search plugin.
pub const PLUGIN_SEARCH_TIME_LIMIT: Duration = Duration::from_secs(4);
/// Size of the messages at which a search on the route of the search plugin ends early. Unit: bytes.
pub const PLUGIN_SEARCH_BYTES_MAX: usize = 4 << 20;
/// Largest `request_id` of `/message/update`. Unit: bytes.
pub const REQUEST_ID_BYTES_MAX: usize = 128;
/// Messages in one read from the cluster, so that a reply with ordinary messages stays far below
/// [`wk_rpc::limits::MESSAGE_BYTES_MAX`].
pub const READ_PAGE_MESSAGES: u32 = 500;
/// Maximum size of the messages in one response. When it is reached, a page of `/channel/messagesync` ends and sets
/// `more`, further conversations get one message each, and further commands wait for the next request. Unit: bytes.
pub const SYNC_BYTES_MAX: usize = 64 << 20;
/// Replaces [`SYNC_BYTES_MAX`] on a node with less than [`FULL_SYNC_NODE_BYTES_MIN`]. Unit: bytes.
pub const SMALL_NODE_SYNC_BYTES_MAX: usize = 16 << 20;
/// Least memory of a node that has room to build a response of [`SYNC_BYTES_MAX`]. Unit: bytes.
pub const FULL_SYNC_NODE_BYTES_MIN: u64 = 768 << 20;
/// The cluster daemon ends the newest messages of one channel before they exceed 6 MiB. Up to this size, another
/// message would have fitted. Unit: bytes.
pub const UNCUT_RECENTS_BYTES_MAX: usize = (6 << 20) - 2 * wk_types::limits::PAYLOAD_BYTES_MAX;
/// Memory budget for all responses that are being built or sent. When it is used up, only one response at a time
/// continues, and the others wait. Unit: KiB.
pub const RESPONSE_BUDGET_KIB: ScaledLimit = ScaledLimit::new(256 << 10);
/// Memory of each response that does not count towards [`RESPONSE_BUDGET_KIB`]. Most responses are smaller. Unit: KiB.
pub const UNBUDGETED_RESPONSE_KIB: u32 = 192;
/// Memory that a response needs while it is built, as a multiple of the size of its stored messages. The messages exist
/// in up to three forms: stored records, decoded messages and JSON.
pub const RESPONSE_MEMORY_FACTOR: usize = 3;
/// If one read for a response returns more than this, the response is built on another thread, so that it does not
/// block the sockets. Building a response of this size takes about 0.1 ms. Unit: bytes.
pub const INLINE_READ_BYTES_MAX: usize = 16 << 10;
/// Up to this many conversations are sorted on the thread that serves the sockets. Longer lists are sorted on another
/// thread.
pub const INLINE_CONVERSATIONS_MAX: usize = 100;
/// Maximum number of parallel reads from the cluster for responses. Further reads wait. Each needs up to 6 MiB.
pub const CONCURRENT_READS_MAX: usize = 64;
/// Maximum number of parallel reads of conversations and offline commands. Each user has at most one. Further reads
/// wait.
pub const CONCURRENT_SYNCS_MAX: usize = 64;
/// When the oldest request in the queue of a sync or of the proxy has waited for longer, the newest is served first.
/// It is half of the usual timeout of clients.
pub const FIFO_WAIT_MAX: Duration = Duration::from_secs(5);
/// Even then, one in this many permits goes to the oldest request.
pub const OLDEST_WAITER_INTERVAL: u64 = 8;
/// Maximum number of conversations of one user that operators can list. Older ones are left out, and a metric counts
/// such lists.
pub const CONVERSATIONS_MAX: usize = 200_000;
/// Users whose unread messages are added up at the same time. Further requests wait here, and not in the queue that
/// they share with the lists of chats in the cluster daemon.
pub const CONCURRENT_UNREAD_TOTALS_MAX: usize = 2 * wk_types::limits::UNREAD_TOTALS_MAX;
/// Chats that a user can have muted or pinned. One response lists them all.
pub const CONVERSATION_SETTINGS_MAX: usize = 1_000;
/// Conversations in one response of the cluster.
pub const CONVERSATIONS_PAGE_SIZE: u32 = 10_000;
/// Channels in one query for their last messages.
pub const HEADS_PER_QUERY: usize = 10_000;
/// Channels that one request for conversations may name.
pub const SYNC_CHANNELS_MAX: usize = 10_000;
/// How long the order of a user's conversations is kept for the next page.
pub const ORDER_CACHE_TTL: Duration = Duration::from_secs(30);
/// Maximum number of channels in all cached conversation orders. Above it, the oldest orders are removed, and are
/// computed again when needed.
pub const ORDER_CACHE_CHANNELS_MAX: usize = 500_000;
/// Command logs of one user that are read in parallel.
pub const COMMAND_LOG_CONCURRENCY: usize = 8;
/// Channels with commands in one response with offline commands.
pub const COMMAND_SYNC_CHANNELS_MAX: usize = 1000;
/// Messages that `/messages` may name.
pub const FIND_MESSAGES_MAX: usize = 10_000;
/// Members in one scan of a list.
pub const SCAN_PAGE_MEMBERS: u32 = 5000;
/// Streams that are queried in parallel for a response with messages.
pub const STREAMS_PER_QUERY: usize = 100;
/// A stream without an end counts as open for this time. Older ones were imported, or have no timeout.
pub const OPEN_STREAM_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of further messages that are read for a page, to replace its open streams.
pub const OPEN_STREAM_REFILL_MAX: i64 = 256;
/// Number of messages below an open stream among which the preview of its conversation is searched.
pub const PREVIEW_SEARCH_MESSAGES: i64 = 16;
/// Shortest and longest period of the search for idle streams. Within them, it is a tenth of `channel.streamTimeout`.
pub const IDLE_STREAMS_PERIOD: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Number of streams that this search reads at a time.
pub const IDLE_STREAMS_PAGE_SIZE: u32 = 256;
/// Maximum number of idle streams that are ended in parallel.
pub const IDLE_STREAMS_CONCURRENCY: usize = 32;
/// Bytes of stream texts in one response. Later messages come without their texts. Unit: bytes.
pub const EVENTS_BYTES_MAX: usize = 64 << 20;
/// Default number of events in one response of `/message/eventsync`. Source: `docs/reference/http.md` §7.
pub const EVENTS_LIMIT_DEFAULT: usize = 200;
/// Largest number of events, see [`EVENTS_LIMIT_DEFAULT`].
pub const EVENTS_LIMIT_MAX: usize = 2000;
/// Timeout of a query for streams to the owner of a channel. After it readers get the stored texts.
pub const LIVE_STREAMS_DEADLINE: Duration = Duration::from_secs(1);

/// Time to wait for a plugin host that is being replaced.
pub const PLUGIN_HOST_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a call to the plugin host. It may have to download a program, or to wait until a plugin ends.
pub const PLUGIN_CALL_DEADLINE: Duration = Duration::from_secs(25);

/// Connections in a response of `/connz` when no number is asked for. Source: `docs/reference/http.md` §9.
pub const CONNECTIONS_PAGE_SIZE: u32 = 20;
/// Largest number of connections that a request may ask for.
pub const CONNECTIONS_PAGE_SIZE_MAX: u32 = 1_000;
/// Largest offset of a page of connections. Each gateway is asked for all connections up to the end of the page.
pub const CONNECTIONS_OFFSET_MAX: u32 = 10_000;

/// Tags in one response. Source: `docs/reference/http.md` §9.
pub const TAGS_MAX: u32 = 1_000;
/// Entries of one page of a list under `/cluster`. Source: `docs/reference/http.md` §11.
pub const LIST_PAGE_SIZE_MAX: usize = 1_000;
/// Maximum number of entries that are scanned for one page. If more are needed, the request fails.
pub const LIST_SCANNED_ROWS_MAX: usize = 5_000_000;
/// Buckets that one list reads in parallel.
pub const LIST_BUCKET_CONCURRENCY: u16 = 8;
/// Rows, or channels, in one response of the cluster.
pub const ROWS_PAGE_SIZE: u32 = 10_000;
/// Queries in one lookup. The cluster takes up to 4,096.
pub const QUERIES_PER_LOOKUP: usize = 4_000;
/// Rows in one read of a user's devices.
pub const DEVICES_PAGE_SIZE: u32 = 8;
/// Users whose details are read in parallel.
pub const USER_DETAILS_CONCURRENCY: usize = 16;
/// Largest offset of a page of conversations.
pub const CONVERSATIONS_OFFSET_MAX: usize = 10_000;
/// Default number of members in one response about who has read a message.
pub const READERS_PAGE_SIZE: u32 = 100;
/// Largest number of members in such a response, see [`READERS_PAGE_SIZE`].
pub const READERS_PAGE_SIZE_MAX: u32 = 1_000;
/// Messages whose readers are counted in one request. The cluster refuses more.
pub const READER_COUNT_MESSAGES_MAX: usize = 100;
/// Time limit of one message search.
pub const SEARCH_TIME_LIMIT: Duration = Duration::from_secs(5);

/// Timeout of a request for the metrics of one daemon.
pub const METRICS_FETCH_DEADLINE: Duration = Duration::from_secs(2);
/// Clock skew of backends that is tolerated. A time that is at most this far in the future counts as now.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);
/// `Retry-After` of a 503. Unit: s.
pub const RETRY_AFTER_S: u64 = 1;

/// Messages are kept this long for a backend that does not accept them. Source: `webhook-protocol.md` §8.
pub const WEBHOOK_RETENTION_MAX: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// Age of the oldest messages that can be sent again when an endpoint is added. Source: `webhook-protocol.md` §9.
pub const WEBHOOK_REPLAY_WINDOW: Duration = Duration::from_secs(60 * 60);
/// Attempts to sign in within [`SIGN_INS_WINDOW`] from one address, or from one customer's IPv6 network. A success
/// resets the count.
pub const SIGN_INS_PER_ADDRESS_MAX: usize = 5;
/// Total attempts to sign in within [`SIGN_INS_WINDOW`] from all addresses without an earlier successful sign-in. Each
/// costs about 20 ms of CPU time.
pub const SIGN_INS_PER_NODE_MAX: usize = 250;
/// See [`SIGN_INS_PER_ADDRESS_MAX`].
pub const SIGN_INS_WINDOW: Duration = Duration::from_secs(60);
/// Number of addresses with a successful sign-in that are remembered. The latest ones are kept.
pub const KNOWN_ADDRESSES_MAX: usize = 1000;
/// Time that a browser is remembered after a sign-in.
pub const KNOWN_BROWSER_TTL: Duration = Duration::from_secs(365 * 86_400);
/// At most one refused sign-in is written to the audit log in this interval, so that attackers cannot fill it. The log
/// has all of them.
pub const SIGN_IN_AUDIT_INTERVAL: Duration = Duration::from_secs(60);
/// Lifetime of an operator's session.
pub const SESSION_TTL: Duration = Duration::from_secs(12 * 3600);
/// Time that a page waits for other processes of the node. After it the page is shown without their data.
pub const MANAGER_PAGE_DEADLINE: Duration = Duration::from_secs(2);
/// Time that a page waits for the supervisor to plan or begin a roll. It tries the programs first, for up to 4 s.
pub const MANAGER_ROLL_DEADLINE: Duration = Duration::from_secs(6);
/// Time that a node waits for its processes when it writes a report.
pub const REPORT_DEADLINE: Duration = Duration::from_millis(1500);
const _: () = assert!(
    REPORT_DEADLINE.as_millis() < MANAGER_PAGE_DEADLINE.as_millis(),
    "a report arrives in time even if a process hangs"
);
/// Maximum number of events of another node that are read and kept. Older ones are left out.
pub const REPORT_EVENTS_MAX: usize = 2048;
/// Size at which the audit log begins a new file. One old file is kept. Unit: bytes.
pub const AUDIT_LOG_BYTES_MAX: u64 = 16 << 20;

const _: () =
    assert!(BODY_BYTES_MAX >= wk_types::limits::PAYLOAD_BYTES_MAX / 3 * 4 + 4096, "the largest payload fits in base64");
const _: () = assert!(
    ONLINE_UIDS_MAX * (wk_types::limits::ID_BYTES_MAX + 32) * 4 < wk_rpc::limits::MESSAGE_BYTES_MAX,
    "one reply must fit four connections for each user"
);
/// An incremental sync also returns the changes of this time before its `version`. It covers the difference between the
/// clocks of the nodes, and the time between the timestamp of a change and its commit.
pub const SYNC_CLOCK_TOLERANCE: Duration = Duration::from_secs(5);
/// A sync with an older `version` returns all conversations. It is the time for which the cluster daemon keeps the
/// conversation of a removed member.
pub const SYNC_VERSION_AGE_MAX: Duration = Duration::from_secs(30 * 86_400);
/// A sync without pages reads no further message at this multiple of [`SYNC_BYTES_MAX`], or of its replacements.
pub const SYNC_CUT_BYTES_FACTOR: usize = 8;
