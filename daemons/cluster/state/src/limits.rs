//! Limits of commands, rows and queries.

use std::time::Duration;

use wk_os::memory::ScaledLimit;
use wk_types::limits::{ID_BYTES_MAX, PAYLOAD_BYTES_MAX, STREAM_BYTES_MAX, STREAM_KEYS_MAX};

/// Maximum length of an internal channel id: two uids, the separator and the command suffix. Unit: bytes.
pub const CHANNEL_ID_BYTES_MAX: usize = 2 * ID_BYTES_MAX + 8;
/// Maximum size of one encoded message: payload, four texts and the fixed fields. Unit: bytes.
pub const MESSAGE_BYTES_MAX: usize = PAYLOAD_BYTES_MAX + 4 * (ID_BYTES_MAX + 2) + 64;
/// Largest sequence number of a channel: the client protocol carries 32 bits. Messages beyond it are refused.
pub const MESSAGE_SEQ_MAX: u64 = u32::MAX as u64;

/// Maximum number of commands in one metadata request. It bounds the time of one apply.
pub const COMMANDS_PER_REQUEST_MAX: usize = 2_048;
/// Maximum number of commands in one metadata request that a program of the first release can apply.
pub const LEGACY_COMMANDS_MAX: usize = 1_024;
/// Maximum number of members in all list changes of one metadata request. The same limit applies separately to the
/// pending conversation changes in the request.
pub const MEMBERS_PER_REQUEST_MAX: usize = 10_000;
/// Maximum number of channels in one response with offline commands.
pub const COMMAND_SYNC_CHANNELS_MAX: usize = 1_000;
/// Number of responses with offline commands that a user may still acknowledge. Older ones are forgotten, and their
/// commands are sent again.
pub const UNACKED_COMMAND_SYNCS_MAX: usize = 4;
/// Maximum size of the value of one metadata row. Unit: bytes.
pub const ROW_BYTES_MAX: usize = 64 << 10;
/// Maximum size of one row with events for a backend: a message of maximum size plus some of its receivers. Unit:
/// bytes.
pub const SPOOL_ROW_BYTES_MAX: usize = 3 << 20;
/// Maximum number of dead letters of an endpoint. Above it, the oldest are removed.
/// INVARIANT: the state machine uses this limit and the next one, so they must be the same on all nodes. A change needs
/// a new command.
pub const DEAD_LETTERS_MAX: u64 = 10_000;
/// Maximum size of all dead letters of an endpoint. Unit: bytes.
pub const DEAD_LETTER_BYTES_MAX: u64 = 256 << 20;
/// Maximum number of event keys and text pieces in one save of a stream. The two keys that end a message are always
/// accepted.
pub const STREAM_SAVE_KEYS_MAX: usize = STREAM_KEYS_MAX + 2;
/// Maximum size of one save of a stream: its texts and the names in it. Unit: bytes.
pub const STREAM_SAVE_BYTES_MAX: usize = STREAM_BYTES_MAX + STREAM_SAVE_KEYS_MAX * 5 * ID_BYTES_MAX;
/// Maximum length of the name of a queue in the spool. Unit: bytes.
pub const SPOOL_NAME_BYTES_MAX: usize = 128;

/// Maximum number of queries in one lookup.
pub const QUERIES_PER_LOOKUP_MAX: usize = 4_096;
/// Number of last sequence numbers and unread counts that are kept in memory. Each takes 20 bytes.
pub const ACTIVITY_CACHE_ENTRIES: usize = 1 << 20;
/// Maximum number of messages in one request that counts readers.
pub const READ_COUNT_MESSAGES_MAX: usize = 100;
/// Shortest and longest time for which the read positions of a channel's members are cached. So many requests for one
/// large group cost little.
pub const READ_POSITIONS_TTL_RANGE: (Duration, Duration) = (Duration::from_secs(3), Duration::from_secs(30));
/// Positions are cached this many times as long as it took to read them, within [`READ_POSITIONS_TTL_RANGE`]. So one
/// channel uses at most 1% of a core.
pub const READ_POSITIONS_TTL_FACTOR: u32 = 100;
/// Smallest number of members whose read positions are cached. Smaller channels are read for each request.
pub const READ_POSITIONS_MEMBERS_MIN: usize = 32;
/// Maximum number of channels whose read positions are cached. Above it, the smallest are dropped.
pub const READ_POSITIONS_CHANNELS_MAX: usize = 64;
/// Maximum number of members whose read positions are cached, in all channels. Each takes 24 bytes. Above it, the
/// oldest channels are dropped.
pub const READ_POSITIONS_MEMBERS_MAX: usize = 1_000_000;
/// Maximum number of rows in one read or scan.
pub const ROWS_PER_READ_MAX: u32 = 10_000;
/// Maximum number of deletions, and of runs of messages without the red dot, that are subtracted from an unread count
/// of a channel whose counts are not complete yet, the newest ones first. Also bounds a search for a mention.
pub const UNREAD_INDEX_ROWS_MAX: usize = 20_000;
/// Maximum number of reactions that one request adds up in a channel whose counts are not complete yet. Messages
/// that would need more get no totals.
pub const UNCOUNTED_REACTIONS_MAX: usize = 100_000;
/// Number of rows that the backfill of counts reads for one log entry.
pub const COUNT_BACKFILL_ROWS: usize = 2_000;
/// Pause between two checks whether a group that this node leads needs that backfill.
pub const COUNT_BACKFILL_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A search for a mention that meets this many deleted rows continues only where the channel has messages.
pub const DELETED_MENTIONS_MAX: u64 = 256;
/// Maximum number of ranges of commands that a conversation skips. Above it, the commands between the two oldest ranges
/// are dropped.
/// INVARIANT: the state machine uses this limit and the next one, so they must be the same on all nodes.
pub const SKIPPED_COMMAND_RANGES_MAX: usize = 32;
/// An acknowledgement adds no range above this number, so that the rest is left for absences. Its command is then sent
/// again.
pub const ACKED_COMMAND_RANGES_MAX: usize = 8;
/// Maximum size of the member changes in one reply. Older ones are left out, so they also apply to earlier messages
/// that are not delivered yet. Unit: bytes.
pub const MEMBER_CHANGES_BYTES_MAX: usize = 2 << 20;
/// Maximum number of expired rows that one sweep removes from a table of one bucket. A later sweep continues.
pub const EXPIRED_ROWS_MAX: usize = 10_000;
/// Maximum number of messages that a search by sender and `client_msg_no` reads, if it does not know the payload. These
/// messages have the same `client_msg_no`, but different payloads. An append knows the payload, so it has no such
/// limit.
pub const SAME_MSG_NO_ROWS_MAX: usize = 64;
/// Maximum number of messages that are compared to find one by its id, or by the `client_msg_no` of an unknown sender.
pub const LOOKUP_ROWS_MAX: usize = 100_000;
/// Maximum number of messages that a search by id or `client_msg_no` compares on a slow-reader thread, which takes a
/// few ms. Longer searches move to the search thread.
pub const QUICK_LOOKUP_ROWS_MAX: usize = 2_000;
const _: () = assert!(QUICK_LOOKUP_ROWS_MAX < LOOKUP_ROWS_MAX, "longer searches use the search thread");
/// Maximum number of messages that one search returns.
pub const SEARCH_LIMIT_MAX: u32 = 1_000;
/// Maximum number of messages, and of channels, that one search reads.
pub const SEARCH_ROWS_MAX: usize = 10_000;
/// Time limit of one search.
pub const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of the messages in the response to a text search, and of those that it buffers. Unit: bytes.
pub const TEXT_SEARCH_REPLY_BYTES_MAX: usize = 4 << 20;
/// A text search skips messages with a larger payload. Unit: bytes.
pub const SEARCHED_PAYLOAD_BYTES_MAX: usize = 64 << 10;
const _: () = assert!(2 * SEARCHED_PAYLOAD_BYTES_MAX < TEXT_SEARCH_REPLY_BYTES_MAX, "a page can hold any hit");
/// Time limit for one page of a list sorted by id. The caller waits for 2 s. Channels that were not reached in time
/// come on the next page.
pub const LIST_PAGE_TIMEOUT: Duration = Duration::from_secs(1);
/// Memory for the cached ids and times of lists sorted by age. Enough for 1.5 million entries with usual ids. Unit:
/// bytes.
pub const AGE_CACHE_BYTES_MAX: ScaledLimit = ScaledLimit::new(64 << 20);
/// Maximum number of channels with the same id prefix that are sorted by their newest message. Reading them costs no
/// more than a page sorted by id.
pub const ACTIVITY_SORT_CHANNELS_MAX: usize = 50_000;
/// Maximum number of messages of a channel whose sizes are added up. The size of a longer channel is estimated from the
/// files.
pub const EXACT_SIZE_ROWS_MAX: u64 = 1_000;
/// Maximum number of journal entries in one response.
pub const JOURNAL_ENTRIES_MAX: u32 = 1_000;
/// Maximum number of journal rows with new messages that one read of changes skips.
pub const JOURNAL_SKIPPED_ROWS_MAX: u32 = 50_000;
/// Size at which a response with records ends early. The caller then requests the rest. Below the largest gRPC message.
/// Unit: bytes.
pub const RESPONSE_BYTES_MAX: usize = 6 << 20;
/// Maximum number of cursors of one channel group. Further ones are refused.
pub const CURSORS_PER_GROUP_MAX: usize = 8_192;
/// Maximum length of a consumer's name. Unit: bytes.
pub const CONSUMER_NAME_BYTES_MAX: usize = 64;
/// Minimum number of journal entries that are removed at once, because each removal writes one range tombstone.
pub const JOURNAL_TRUNCATE_STEP: u64 = 256;
/// Number of journal entries between two summaries of the journal. A start reads at most about this many journal rows.
pub const JOURNAL_SUMMARY_STEP: u64 = 1_024;

/// Approximate size of an index row of a message. Unit: bytes.
pub const INDEX_ROW_BYTES: u64 = 40;
/// A range of buckets is rewritten when this many of its bytes were removed. Neighbouring buckets are joined into
/// ranges of at least this size. Unit: bytes.
pub const RECLAIM_THRESHOLD_BYTES: u64 = 64 << 20;
/// A range is also rewritten when at least this many bytes were removed, and they make up at least a quarter of the
/// range. Smaller amounts are left to normal compactions. Unit: bytes.
pub const RECLAIM_BYTES_MIN: u64 = 1 << 20;
/// Maximum size of the data that are rewritten in one step. A shutdown waits for the end of the step. Unit: bytes.
pub const RECLAIM_STEP_BYTES: u64 = 256 << 20;
/// Rate limit for rewriting files after removals, so that writes and log syncs come first. Unit: bytes per second.
pub const RECLAIM_BYTES_PER_S: u64 = 64 << 20;
