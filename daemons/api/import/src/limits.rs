//! Limits of the import.

use std::time::Duration;

use wk_os::backoff::Backoff;

/// Parallel requests of an import to the old server, unless the operator sets another number.
pub const IMPORT_CONCURRENCY: usize = 8;
/// Largest number of parallel requests that an operator can set.
pub const IMPORT_CONCURRENCY_MAX: usize = 64;
/// Entries in one page of a list. The original keeps an iterator open for each entry until it has answered.
pub const IMPORT_PAGE_SIZE: usize = 1_000;
/// Largest response of the old server, except for messages. All members of a channel come in one response. Unit: bytes.
pub const IMPORT_RESPONSE_BYTES_MAX: usize = 128 << 20;
/// Largest response with messages. After a larger one, the import asks for fewer messages. Unit: bytes.
pub const IMPORT_MESSAGES_BYTES_MAX: usize = 16 << 20;
/// Messages in the first request for a channel. Source: `docs/reference/http.md` §7.
pub const IMPORT_MESSAGES_INITIAL: usize = 500;
/// Largest number of messages in one request. The number starts at [`IMPORT_MESSAGES_INITIAL`] and doubles with each
/// request.
pub const IMPORT_MESSAGES_MAX: usize = 10_000;
/// Maximum number of messages in one request to the cluster. The cluster refuses larger requests.
pub const IMPORT_BATCH_MESSAGES: usize = 256;
/// Bytes of the messages in one request to the cluster, see [`IMPORT_BATCH_MESSAGES`]. Unit: bytes.
pub const IMPORT_BATCH_BYTES: usize = 512 << 10;
/// Changes of rows in one request to the cluster.
pub const IMPORT_BATCH_COMMANDS: usize = 1_000;
/// Timeout of a request to the old server.
pub const IMPORT_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of the first request to the old server, while an operator waits for the response.
pub const IMPORT_PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// An import pauses when the old server, or this node, has not answered for this time.
pub const IMPORT_RETRY_TIMEOUT: Duration = Duration::from_secs(600);
/// Backoff before a request is retried.
pub const IMPORT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// A request is given up after this many attempts if other requests succeed meanwhile.
pub const IMPORT_ATTEMPTS_MAX: u32 = 5;
/// Maximum number of changes that a later run applies one by one. If there are more, the run compares all data.
pub const IMPORT_CHANGES_MAX: usize = 100_000;
/// Maximum number of new messages that a later run finds by scanning message ids. If there are more, all channels are
/// asked for their last messages.
pub const IMPORT_SCAN_MESSAGES_MAX: usize = 10_000;
/// Page size of the scan for new messages. Large pages are slow: the original reads eight times as many messages as it
/// returns, and one page of 1,000 takes five times as long as five pages of 200 together.
pub const IMPORT_SCAN_PAGE_SIZE: usize = 200;
/// Number of users whose unread counts are compared at the end of an import.
pub const IMPORT_VERIFY_SAMPLE_SIZE: usize = 100;
