//! Limits of this crate.

use std::time::Duration;

/// Maximum number of journal entries in one read of a group.
pub const READ_ENTRIES_MAX: u32 = 256;
/// Maximum number of journal entries in one read without their messages.
pub const METADATA_ENTRIES_MAX: u32 = 1_000;
/// Timeout of a long poll for new journal entries.
pub const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of a long poll when all wanted entries are already stored.
pub const REPLAY_POLL_TIMEOUT: Duration = Duration::from_millis(100);
/// Longest pause before the next read, while a feed that has caught up waits for its batch interval.
pub const READ_PAUSE_MAX: Duration = Duration::from_millis(500);
/// Like [`READ_PAUSE_MAX`], if the previous batch was full before its interval had passed.
pub const BUSY_READ_PAUSE: Duration = Duration::from_millis(10);
/// A smaller reply was not cut off by a size limit. Unit: bytes.
pub const SHORT_READ_BYTES_MAX: usize = 64 << 10;
/// Delay after a failed read of the journal.
pub const READ_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Interval at which moved cursors are saved.
pub const CURSOR_SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// Backoff after the first refusal of a single message. It doubles with each refusal.
pub const REFUSAL_BACKOFF_MIN: Duration = Duration::from_millis(200);
/// A message that keeps failing for this long while others succeed becomes a dead letter, even if the consumer never
/// explicitly refused it.
pub const POISON_FAILURE_TIME_MAX: Duration = Duration::from_secs(3_600);
/// Maximum backoff between the retries of a message that fails without a refusal. It is long, because the message may
/// crash the consumer each time.
pub const POISON_BACKOFF_MAX: Duration = Duration::from_secs(300);
/// If a message is refused this many times in a row and no other channel has messages, newer messages of the same
/// channel are sent to test whether the consumer works at all.
pub const REFUSALS_BEFORE_PROBE: u32 = 5;
/// Maximum number of blocked channels in a group. A further failure blocks the whole group.
pub const BLOCKED_CHANNELS_MAX: usize = 64;
/// Maximum number of blocked channels of a group whose retries are in flight together. The limit leaves connections for
/// other channels.
pub const RETRIES_IN_FLIGHT_MAX: usize = 4;
/// Time that other channels wait for the result of a retry. So the two tries of an attempt usually follow each other
/// directly, as [`crate::poison_detector`] expects.
pub const RETRY_RESULT_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum size of the messages in blocked channels of a group. Above it the whole group stops reading. Unit: bytes.
pub const BLOCKED_BYTES_MAX: usize = 4 << 20;
/// First backoff while a consumer is unavailable.
pub const RETRY_BACKOFF_MIN: Duration = Duration::from_secs(1);
/// Maximum backoff while a consumer is unavailable, unless the consumer asks for a longer one. The backoff doubles up
/// to this value.
pub const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Longest delay that a consumer may ask for.
pub const RETRY_AFTER_MAX: Duration = Duration::from_secs(600);
/// The batch size does not grow after a batch that took the consumer this long or longer.
pub const SLOW_BATCH_THRESHOLD: Duration = Duration::from_secs(15);
/// Time that a batch in flight gets at shutdown. Then the batch is abandoned, and the next run of the process sends it
/// again.
pub const STOP_GRACE: Duration = Duration::from_secs(2);
/// Number of messages of other channels that are tried when one message fails and nothing else was accepted meanwhile.
pub const PROBE_MESSAGES_MAX: usize = 2;
/// Old messages are skipped only after the consumer has failed for its `retention` divided by this number.
/// This gives a consumer time to start after an outage of both the consumer and this node.
pub const SKIP_GRACE_DIVISOR: u32 = 1_000;
/// Interval at which the oldest tenth of the waiting messages is skipped while a disk is short of space.
pub const LOW_DISK_SKIP_INTERVAL: Duration = Duration::from_secs(60);
/// Messages and notices are skipped for lack of disk space only when they have waited for this long. A shorter queue is
/// not a backlog.
pub const BACKLOG_AGE_MIN: Duration = Duration::from_secs(60);
/// Maximum time for counting the messages after a cursor for one reply.
pub const COUNT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which expired messages are removed from the range that is kept for replays.
pub const RETENTION_INTERVAL: Duration = Duration::from_secs(60);

const _: () = assert!(REFUSAL_BACKOFF_MIN.as_millis() < RETRY_BACKOFF_MIN.as_millis(), "pauses grow");
const _: () = assert!(RETRY_BACKOFF_MIN.as_millis() < RETRY_BACKOFF_MAX.as_millis(), "pauses grow");
/// Page size when an operator retries or removes dead letters.
pub const DEAD_LETTER_PAGE_SIZE: u32 = 200;
/// Time limit of one call that retries dead letters. After it, no further letter is sent.
pub const DEAD_LETTER_RETRY_TIMEOUT: Duration = Duration::from_secs(2);
