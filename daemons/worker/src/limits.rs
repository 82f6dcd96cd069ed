//! Limits, timeouts and periods of the pools.

use std::time::Duration;

use wk_os::backoff::Backoff;
use wk_os::memory::ScaledLimit;
use wk_types::limits::{BATCH_BYTES_MAX, PAYLOAD_BYTES_MAX, SEND_DEADLINE};

/// Maximum number of cached rows of each kind (info, device, visitor) in a user worker.
pub const USER_ROWS_MAX: ScaledLimit = ScaledLimit::new(200_000);
/// Maximum number of CONNECTs and SENDs that wait in a user worker until the gateways have reported their sessions.
/// Further ones are refused with reason 15.
pub const PARKED_ITEMS_MAX: usize = 65_536;
/// Outdated entries allowed in the file of reported connections ([`crate::user::online_file`]). It is rewritten when it
/// has more changes than this number plus twice the open connections.
pub const ONLINE_FILE_STALE_MAX: usize = 4_096;
/// Time that the log gets to answer about a SEND whose deadline has passed. Unit: ms.
pub const LOG_GRACE_MS: u64 = 1_000;
/// Deadline of a repeated SEND that waits for a takeover, or for the append of its earlier attempt. It is refused
/// before the gateway would close its connection, so that clients do not reconnect in a loop. Unit: ms.
pub const RETRY_DEADLINE_MS: u64 = 25_000;
const _: () = assert!(RETRY_DEADLINE_MS < wk_types::limits::SEND_OUTCOME_DEADLINE.as_secs() * 1_000);
/// Proposed refusals in one append of a channel.
pub const BATCH_REFUSALS_MAX: usize = 256;
/// Refusals that a channel keeps until its log can record them. Further ones get no response.
pub const UNRECORDED_REFUSALS_MAX: usize = 128;
/// Refused logins that a user worker remembers.
pub const REFUSED_LOGINS_MAX: usize = 1024;
/// Sessions ended by the server that a user worker remembers. The crash of a gateway ends thousands at once.
pub const LOGOUTS_MAX: usize = 16_384;
/// Queries in one lookup request. More go into the next request.
pub const LOOKUP_QUERIES_MAX: usize = 4096;
/// A lookup request ends when it has this size, because queries can contain payloads. Unit: bytes.
pub const LOOKUP_BYTES_MAX: usize = 1 << 20;
/// Commands in one change of metadata. More go into the next change.
pub const PROPOSE_COMMANDS_MAX: usize = 2048;
/// Delay before pending conversation changes are retried.
pub const PENDING_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval at which a worker asks the cluster for pending conversation changes of its buckets. The cluster adds some
/// when temporary channels expire.
pub const PENDING_POLL_INTERVAL: Duration = Duration::from_secs(3600);
/// Delay after the start of a worker before it looks for missing conversations, because a start has more urgent work.
pub const REBUILD_START_DELAY: Duration = Duration::from_secs(2);
/// Delay before the search for missing conversations is retried.
pub const REBUILD_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Channels in one request of the search for missing conversations.
pub const REBUILD_PAGE_CHANNELS: u32 = 1000;
const _: () = assert!(4 * REBUILD_PAGE_CHANNELS as usize <= LOOKUP_QUERIES_MAX, "a personal chat needs four queries");
/// Minimum time per conversation that the search creates. This limits the search to 5,000 conversations a second.
pub const REBUILD_TIME_PER_ROW: Duration = Duration::from_micros(200);
/// Maximum time that an api call waits until every channel worker is notified that rules of a user have changed.
pub const RULES_NOTIFY_TIMEOUT: Duration = Duration::from_secs(2);

/// Counters in [`crate::row_versions`]. A uid uses the counter `hash(uid) & (ROW_VERSION_COUNTERS - 1)`.
pub const ROW_VERSION_COUNTERS: usize = 4096;
const _: () = assert!(ROW_VERSION_COUNTERS.is_power_of_two(), "versions are chosen by a mask");
/// Senders whose permission data is cached per channel. Above it, their cached data is dropped.
pub const SENDERS_PER_CHANNEL_MAX: usize = 4096;
/// In a channel with more members than this, the notice of an edit leaves out the message id.
pub const EDIT_NOTICE_ID_MEMBERS_MAX: usize = 1_000;
/// Hook requests in flight for the messages of one channel.
pub const HOOK_REQUESTS_MAX: usize = 64;
/// Time that the worker waits for the api beyond the timeout of a hook, because the api may have to start again. Unit:
/// ms.
pub const HOOK_GRACE_MS: u64 = 1_000;
/// Time limit for a response of the plugin host. After it, the message is refused. Unit: ms.
pub const PLUGIN_TIMEOUT_MS: u64 = 3_000;
/// Time that a move of buckets waits for hooks and for rows of the backend. It is shorter than the 2 s after which a
/// move is cancelled, and longer than the default timeout of a hook. Unit: ms.
pub const MOVE_HOOK_TIMEOUT_MS: u64 = 1_200;
/// Shortest timeout of a hook during a move, even if the request was sent late because the hook before it did not
/// respond. Unit: ms.
pub const MOVE_HOOK_TIMEOUT_MIN_MS: u64 = 300;
/// Time that a new worker waits for the plugin host. The host reports as soon as it has reached the worker: after some
/// ms, later on a busy machine. A host of the first release never reports. Unit: ms.
pub const PLUGIN_HOST_TIMEOUT_MS: u64 = 2_000;
/// Time that messages in a cluster wait for a plugin to register at the next plugin host, if the previous host had one
/// that checks messages. Unit: ms.
pub const PLUGIN_FAILOVER_TIMEOUT_MS: u64 = 5_000;
/// Plugin hosts whose last report a channel worker remembers.
pub const PLUGIN_HOST_REPORTS_MAX: usize = 64;
/// Time after a step of a move in which a user worker reports the end of unknown connections in the moving buckets.
/// The gateways send these ends as soon as the buckets have their new owner. Unit: ms.
pub const INHERITED_CLOSES_MS: u64 = 10_000;
/// A sign-out that lies in the future is judged only by a state of the clocks that is this recent. Unit: ms.
pub const CLOCK_STATE_AGE_MS_MAX: u64 = 100;
/// Buckets whose online connections are read from the cluster at the same time.
pub const ONLINE_READS_IN_FLIGHT: usize = 32;
/// Online connections in one such read.
pub const ONLINE_ROWS_PER_READ: u32 = 1_000;
/// Delay before a failed read or write of online connections is repeated. Unit: ms.
pub const ONLINE_RETRY_DELAY_MS: u64 = 500;
/// A message from a backend may overtake messages that wait for a hook, if it is among this many messages at the front
/// of the channel's queue.
pub const OVERTAKE_DEPTH_MAX: usize = 1_024;
/// Time after which stored rows of the backend are requested again. Source: `webhook-protocol.md` §6. Unit: ms.
pub const DATASOURCE_REFRESH_MS: u64 = 600_000;
/// Time until the next request if the backend does not know the channel. It may be about to create the channel. Unit:
/// ms.
pub const DATASOURCE_NOT_FOUND_TTL_MS: u64 = 10_000;
/// Time until the next request after a failure. Until then, messages of a channel without rows are refused. Unit: ms.
pub const DATASOURCE_RETRY_DELAY_MS: u64 = 1_000;
/// Time limit for the api to fetch rows of the backend. After it, the request counts as failed. Unit: ms.
pub const DATASOURCE_TIMEOUT_MS: u64 = 4_000;
/// Append requests in flight between a channel worker and the cluster. While one is being written, the next one gathers
/// messages.
pub const APPENDS_IN_FLIGHT: usize = 2;
/// Message bytes in one append request; one channel batch alone may be larger. Unit: bytes.
pub const APPEND_BYTES_MAX: usize = 4 << 20;
/// Messages in one append request.
pub const APPEND_MESSAGES_MAX: usize = 8192;
/// Backoff before an append with an unknown outcome is retried.
pub const APPEND_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
/// Delay before a request is repeated because this node does not lead its group yet. It does not grow, because the
/// refusal is cheap and messages are waiting.
pub const LEADER_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Interval at which a worker checks whether it can open the buckets of a shard that had no quorum.
pub const STOPPED_SHARD_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Interval at which a worker reads a damaged page of a journal again. A read error of a disk can be transient.
pub const DAMAGED_JOURNAL_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time limit for one attempt of an append. After it, the outcome counts as unknown.
pub const APPEND_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that the response to a first message between two users waits for their conversations. After it, the
/// conversations follow later.
pub const CONVERSATIONS_TIMEOUT: Duration = Duration::from_secs(1);
/// Requests in flight that create conversations for first messages. When many channels are new at once, more requests
/// would slow each other down until all time out and are repeated.
pub const CONVERSATIONS_IN_FLIGHT: usize = 4;
/// Channels in one request that creates conversations for first messages.
pub const CONVERSATION_BATCH_MAX: usize = 256;
/// Uids in one Deliver.
pub const RECEIVERS_PER_DELIVER: usize = 1000;
/// Uids in all receiver tags of a process. Above it, a tag is dropped after a few seconds without use.
pub const RECEIVER_TAG_UIDS_MAX: ScaledLimit = ScaledLimit::new(4_000_000);
/// Bytes of uids in one response about tags.
pub const TAGS_RESPONSE_BYTES_MAX: usize = 2 << 20;
/// Members read with one scan of a list.
pub const SCAN_PAGE_MEMBERS: u32 = 10_000;
/// Receivers of one channel's messages that push workers have not settled. Above it, further messages of this channel
/// wait. A message of another channel waits behind at most this many receivers and one more message.
pub const CHANNEL_RECEIVERS_IN_FLIGHT_MAX: u64 = 50_000;
/// If a channel stays above [`CHANNEL_RECEIVERS_IN_FLIGHT_MAX`] for this time, these receivers no longer count. The
/// cause is then a slow node or backend, which must not stop the delivery to other receivers. Unit: ms.
pub const DELIVERY_WINDOW_GROWTH_MS: u64 = 1_000;
/// Recalled items that a channel worker sends again before it lets other tasks run.
pub const RESENT_ITEMS_PER_ROUND: usize = 256;
/// Items that a push worker returns for one Recall. It delivers older ones itself. A link is congested long before.
pub const RETURNED_ITEMS_MAX: usize = 100_000;
const _: () = assert!(RETURNED_ITEMS_MAX <= wk_link::inbox::FAILED_MAX, "a forgotten refusal would lose a message");
/// The status names an older backlog of deliveries, and a channel that causes it is throttled. Unit: ms.
pub const BACKLOG_AGE_MAX_MS: u64 = 10_000;
/// Interval at which the age of the backlog is measured. Unit: ms.
pub const BACKLOG_CHECK_INTERVAL_MS: u64 = 1_000;
/// Messages that may wait in a throttled channel. Above it the oldest are refused, because waiting messages fill the
/// links and the admission window, which all channels share.
pub const THROTTLED_MESSAGES_MAX: usize = 256;
/// A message is refused when it has waited this long in a throttled channel. Unit: ms.
pub const THROTTLE_WAIT_MS_MAX: u64 = 3_000;
const _: () = assert!((THROTTLE_WAIT_MS_MAX as u128) < SEND_DEADLINE.as_millis(), "the sender learns the outcome");
/// Bytes of messages that wait for distribution. Above it, no new appends start. A channel stops appending earlier,
/// when it has more of these bytes than are still free. Unit: bytes.
pub const UNDISTRIBUTED_BYTES_MAX: ScaledLimit = ScaledLimit::new(64 << 20);
/// Journal entries read with one request while a bucket is opened.
pub const JOURNAL_PAGE_ENTRIES: u32 = 256;
/// Journals read at the same time while buckets are opened.
pub const JOURNAL_READS_IN_FLIGHT: usize = 16;
/// Longest interval at which cursors are saved.
pub const CURSOR_SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// Shortest interval at which cursors are saved. Under load, the duplicates of a whole second would keep clients busy
/// for longer than the outage after a crash.
pub const BUSY_CURSOR_SAVE_INTERVAL: Duration = Duration::from_millis(250);
/// The shortest interval applies once a crash would repeat this many deliveries.
pub const BUSY_RECEIVERS_MIN: u64 = 5_000;
/// Interval at which the cursors of idle buckets are advanced too.
pub const IDLE_CURSOR_SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// Journal entries by which the cursor of an idle bucket may lag behind its group. Beyond this, the cursor is advanced,
/// so that the journal can be trimmed.
pub const CURSOR_LAG_MAX: u64 = 1000;
/// Interval at which the list of system accounts is read again.
pub const SYSTEM_UIDS_TTL: Duration = Duration::from_secs(10);

/// Streams in memory. Above it, the least recently used ones are dropped if they are saved. If none can be dropped, new
/// streams are refused.
pub const STREAMS_MAX: usize = 50_000;
/// Bytes of stream texts in memory. Above it, the less recently used half of the streams is dropped, except unsaved
/// ones. Unit: bytes.
pub const STREAM_TEXTS_BYTES_MAX: ScaledLimit = ScaledLimit::new(256 << 20);
/// Time without events after which a stream is dropped from memory. The stream itself stays open.
pub const STREAM_IDLE_TTL: Duration = Duration::from_secs(600);
/// Time without events after which an ended stream leaves memory. Clients often read a stream shortly after its end.
pub const STREAM_ENDED_TTL: Duration = Duration::from_secs(10);
/// Api processes whose last event a stream remembers. Events of earlier processes are not repeated any more.
pub const STREAM_SENDERS_MAX: usize = 8;
/// Interval at which changed streams are saved.
pub const STREAM_SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of events after which changed streams are saved before the period ends.
pub const STREAM_SAVE_EVENTS_MAX: usize = 4096;
/// Events of one stream that may wait for their save. More are refused, as can happen while a disk is full.
pub const STREAM_UNSAVED_MAX: usize = 4 * STREAM_SAVE_EVENTS_MAX;
/// Streams in one save request.
pub const STREAMS_PER_SAVE_MAX: usize = 512;
/// Size above which a save request takes no more streams. One stream alone may be larger. Unit: bytes.
pub const STREAM_SAVE_BYTES_MAX: usize = 1 << 20;
/// Save requests in flight between a channel worker and the cluster.
pub const STREAM_SAVES_IN_FLIGHT: usize = 2;
/// Number of ended streams whose texts are written into their messages at the same time. Further ones wait, but do not
/// delay other streams.
pub const STREAM_COMPLETIONS_IN_FLIGHT: usize = 32;

/// Message ids remembered per connection, to drop repeated deliveries.
pub const RECENT_IDS_MAX: usize = 32;
/// Unconfirmed commands remembered per connection, to match RECVACKs with them. The next sync repeats older ones.
pub const SENT_COMMANDS_MAX: usize = 1_024;
/// Time for which confirmations of commands are batched before they are written. Unit: ms.
pub const COMMAND_ACK_BATCH_MS: u64 = 1_000;
/// Maximum number of ranges of confirmed commands in a batch, usually one for each user and command channel. Above it,
/// a confirmation is not recorded, and the user gets the command again.
pub const COMMAND_ACKS_MAX: usize = 65_536;
/// After encoding this many bytes of RECVs, the push pool yields, so that other tasks such as health checks can run.
/// Unit: bytes.
pub const YIELD_AFTER_BYTES: u64 = 1 << 18;
/// Maximum output that one item causes in a gateway: the size of the frame times the number of connections. A larger
/// item is split, so that the gateway can do other work in between. Unit: bytes.
pub const FAN_OUT_ITEM_BYTES_MAX: usize = 1 << 18;
/// Bytes of items that wait for one gateway of this node. Above it, a push worker sends it no more messages. The limit
/// is low, because each item can be for a thousand clients. It must reach them long before the resend timeout, and
/// before they count as offline. Unit: bytes.
pub const GATEWAY_QUEUE_BYTES_MAX: usize = 4 << 20;
/// Bytes of messages that are buffered for gateways of other nodes whose links are full. Below this limit, delivery to
/// other clients continues. Unit: bytes.
pub const BACKLOG_BYTES_MAX: ScaledLimit = ScaledLimit::new(64 << 20);
/// Frames per connection that wait for their RECVACK. Above it, a new frame replaces the oldest one.
pub const RETRY_FRAMES_MAX: usize = 256;
/// Maximum number of messages that one request compares with the stored ones before they are resent.
pub const RESEND_MESSAGES_MAX: usize = 128;
/// Bytes of the frames per connection that wait for their RECVACK. Unit: bytes.
pub const RETRY_BYTES_MAX: usize = 512 << 10;
/// Time for a user to reconnect after the user's last connection of level master has ended. After it, the backend is
/// notified of messages without a RECVACK. Unit: ms.
pub const RECONNECT_GRACE_MS: u64 = 5_000;
/// A RECVACK shows that the app was running for the frames that were sent up to this time after its own. Unit: ms.
pub const BURST_WINDOW_MS: u64 = 1_000;
/// Longest period of the search for suspended apps. With a short `webhook.offlineAfter`, the period is a fifth of that
/// time. Unit: ms.
pub const SUSPEND_SCAN_INTERVAL_MS: u64 = 2_000;
/// Bytes of messages that are kept while their users may reconnect ([`RECONNECT_GRACE_MS`]). Above it, the backend is
/// notified of them at once. Unit: bytes.
pub const MISSED_BYTES_MAX: ScaledLimit = ScaledLimit::new(64 << 20);

/// Time for the api to settle a notice for the backend. After it, the worker stores the notice itself. Unit: ms.
pub const NOTICE_SETTLE_TIMEOUT_MS: u64 = 1_000;
/// Time that an item waits until its notice is stored. After it, the item is settled, and only the worker's memory has
/// the notice. Unit: ms.
pub const NOTICE_HOLD_MS: u64 = 5_000;
/// A notice that could not be stored for this time is lost. Unit: ms.
pub const NOTICE_WAIT_MS_MAX: u64 = 300_000;
/// Bytes of the notices that wait to be stored. Above it, the user or channel with the most bytes loses its oldest
/// notices. Unit: bytes.
pub const NOTICE_QUEUE_BYTES_MAX: ScaledLimit = ScaledLimit::new(64 << 20).at_least(16 << 20);
/// A smaller notice counts with this size, which also limits their number. Unit: bytes.
pub const NOTICE_BYTES_MIN: usize = 256;
/// A write to the spool takes no more notices when it has this size. Unit: bytes.
pub const NOTICE_BATCH_BYTES: usize = 512 << 10;
/// Delay before a failed write to the spool is repeated.
pub const NOTICE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Interval at which a worker looks for notices that another worker of its pool has left.
pub const NOTICE_FILE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Saved notices are dropped after this time. The api keeps the rows of its spool equally long.
pub const NOTICE_FILE_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Reports of connections whose tokens are not returned yet. Further ones wait. The smallest queue holds that many.
pub const ONLINE_REPORTS_PENDING_MAX: usize = 65_536;

/// Period of the coarse clock of every pool, for deadlines, retries and expiry. It never delays a message that can be
/// processed.
pub const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// Longest time that a stopping pool waits for work in progress.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(8);
/// Time that a stopping worker gives senders to read the outcome of their last items. They normally need far less.
pub const LINK_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

const _: () =
    assert!(APPEND_BYTES_MAX >= PAYLOAD_BYTES_MAX, "a request holds at least one message of the largest size");
const _: () = assert!(RETRY_BYTES_MAX >= BATCH_BYTES_MAX, "retry memory of a connection is not smaller than a batch");
const _: () = assert!(
    APPEND_TIMEOUT.as_millis() < SEND_DEADLINE.as_millis(),
    "a second attempt fits into the deadline of a send"
);
