//! Limits of the plugin host.

use std::time::Duration;

use wk_os::backoff::Backoff;
use wk_os::memory::ScaledLimit;

/// Maximum total size of the frames that are queued for one plugin. Further frames are refused. Unit: bytes.
pub(crate) const OUTBOX_BYTES_MAX: ScaledLimit = ScaledLimit::new(32 << 20).at_least(8 << 20);
/// Small frames are combined into one write of at most this size. Unit: bytes.
pub(crate) const WRITE_BYTES_MAX: usize = 64 << 10;
/// Buffer space for each read from a plugin. Unit: bytes.
pub(crate) const READ_BUFFER_BYTES: usize = 16 << 10;
/// If a write to a plugin blocks for this time, the plugin counts as hung.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of calls in flight for one plugin. Further calls are refused. The Go kit would drop calls if it had
/// more than 10,240.
pub(crate) const CALLS_IN_FLIGHT_MAX: usize = 1024;
/// Maximum number of requests of one plugin that are handled at the same time.
pub(crate) const REQUESTS_RUNNING_MAX: usize = 256;
/// Maximum number of requests of one plugin that wait to be handled. Further requests are refused.
pub(crate) const REQUESTS_WAITING_MAX: usize = 1024;

/// A connection is closed if the plugin does not register on it within this time. The Go kit sometimes gets stuck
/// during its start, and starts again when it reconnects.
pub(crate) const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);
/// Within [`FORCED_CLOSE_WINDOW`], at most this many connections of one plugin are closed for not registering. Further
/// ones stay open, so that a plugin that never registers does not reconnect forever.
pub(crate) const FORCED_CLOSES_MAX: usize = 5;
/// See [`FORCED_CLOSES_MAX`].
pub(crate) const FORCED_CLOSE_WINDOW: Duration = Duration::from_secs(60);
/// After this time without data from a plugin, the host sends it a probe.
pub(crate) const IDLE_BEFORE_PROBE: Duration = Duration::from_secs(5);
/// If no data arrives within this time after the probe, the plugin counts as hung.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum length of a `plugin_no`, the id of a plugin. It is used as a folder name and in URLs. With the prefix
/// `plugin:` it is also the key of the plugin's dead letters, and that key is limited to 64 bytes. Unit: bytes.
pub(crate) const PLUGIN_NO_BYTES_MAX: usize = 57;
/// Longest socket path that all plugins can use. Unit: bytes.
pub(crate) const SOCKET_PATH_BYTES_MAX: usize = 100;

/// Time that workers get to receive the last items on their links when the host stops.
pub(crate) const LINK_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Deadline of an HTTP request to a plugin's route.
pub(crate) const ROUTE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time in which a plugin must answer a batch of stored messages.
pub(crate) const PERSIST_TIMEOUT: Duration = Duration::from_secs(15);
/// Longest wait for an unavailable plugin to take a batch of stored messages. After it the attempt fails, and the batch
/// is retried later.
pub(crate) const PERSIST_READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of refusals after which a stored message becomes a dead letter. This applies only if the plugin accepts other
/// messages.
pub(crate) const PERSIST_REFUSALS_MAX: u32 = 5;
/// If a plugin accepts no stored messages at all, they are kept for it for this time.
pub(crate) const PERSIST_RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// Time limit for counting the messages that wait for a plugin. After it, operators see the previous number.
pub(crate) const BACKLOG_COUNT_TIMEOUT: Duration = Duration::from_millis(500);
/// Messages that plugins have accepted are kept this long for a replay, unless `webhook.replayFor` is set.
pub(crate) const REPLAY_RETENTION_DEFAULT: Duration = Duration::from_secs(60 * 60);
/// The node answers searches itself while a message has waited longer than this for the search plugin. Unit: s.
pub(crate) const SEARCH_INDEX_LAG_S_MAX: i64 = 5;
/// Maximum number of messages in a batch.
pub(crate) const PERSIST_MESSAGES_MAX: usize = 100;
/// Maximum size of a batch. A single message may be larger. Unit: bytes.
pub(crate) const PERSIST_BYTES_MAX: usize = 1 << 20;

/// Maximum number of bindings in one reply of the cluster.
pub(crate) const BINDINGS_PAGE_SIZE: u32 = 1000;
/// Maximum number of users in one item for push workers.
pub(crate) const BOUND_USERS_PER_ITEM: usize = 1000;
/// Maximum time that a request waits until all push workers know a changed binding.
pub(crate) const BINDINGS_SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// A message to a user who is bound to a plugin is dropped if the plugin is not available within this time.
pub(crate) const RECEIVE_READY_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the response to `Receive`, for plugins that ask the host to wait for that response (`reply_sync`).
pub(crate) const RECEIVE_REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of `Receive` messages that one plugin has in progress. The Go kit drops a message if 2,000 others are
/// in progress. This limit is lower, to leave room for messages that take longer than expected.
pub(crate) const RECEIVE_IN_PROGRESS_MAX: usize = 1_800;
/// Minimum interval between two messages to the same user. The Go kit handles messages in parallel, so the second one
/// could overtake the first.
pub(crate) const RECEIVE_INTERVAL_MIN: Duration = Duration::from_millis(5);
/// Part of [`RECEIVE_IN_PROGRESS_MAX`] that is reserved for senders with few messages in progress.
pub(crate) const RECEIVE_IN_PROGRESS_RESERVE: usize = 200;
/// A sender with this many messages in progress cannot use that reserve.
pub(crate) const RECEIVE_SENDER_SHARE: usize = 10;
/// Interval at which waiting `Receive` messages are tried again. No event announces the end of a warm-up or of
/// `plugin.receiveTime`.
pub(crate) const RECEIVE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of `Receive` messages that are queued for all plugins. Beyond it, the heaviest sender loses messages.
pub(crate) const RECEIVE_QUEUED_MAX: usize = 10_000;
/// Like [`RECEIVE_QUEUED_MAX`], for their total size. Unit: bytes.
pub(crate) const RECEIVE_QUEUED_BYTES_MAX: ScaledLimit = ScaledLimit::new(32 << 20).at_least(4 << 20);
/// Number of recent `Receive` messages that are remembered, so that duplicates can be ignored.
pub(crate) const RECEIVE_DEDUP_CAPACITY: usize = 20_000;

/// Deadline for the response to a plugin's request. The Go kit waits five seconds.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
/// Default number of messages in one reply to a plugin.
pub(crate) const PAGE_MESSAGES_DEFAULT: u32 = 100;
/// Maximum number of messages that a plugin can ask for.
pub(crate) const PAGE_MESSAGES_MAX: u32 = 10_000;
/// A reply with messages is cut off at this size. The plugin then asks for the rest. Unit: bytes.
pub(crate) const PAGE_BYTES_MAX: usize = 8 << 20;
/// Largest response of the HTTP API that is passed to a plugin. A frame that is too large would end its connection.
/// Unit: bytes.
pub(crate) const API_RESPONSE_BYTES_MAX: usize = 8 << 20;
/// Maximum number of open streams for each plugin.
pub(crate) const STREAMS_MAX: usize = 256;
/// A stream is ended after this time without new text.
pub(crate) const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The streams of a plugin are ended after this time without a connection.
pub(crate) const STREAM_ORPHAN_TIMEOUT: Duration = Duration::from_secs(10);

/// Deadline of the request to a plugin to stop.
pub(crate) const STOP_REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Deadline of the request to a plugin to change its configuration.
pub(crate) const CONFIGURE_TIMEOUT: Duration = Duration::from_secs(3);
/// Length at which a problem or a refusal of a plugin is cut. Unit: characters.
pub(crate) const REPORTED_CHARS_MAX: usize = 300;

/// A program file counts as complete if it has not changed for this time.
pub(crate) const FILE_STABLE_AFTER: Duration = Duration::from_millis(500);
/// Interval at which the plugin folder is read while a file is being written.
pub(crate) const SCAN_INTERVAL_WRITING: Duration = Duration::from_millis(100);
/// Longest interval at which the plugin folder is read, even if the kernel reports no events.
pub(crate) const SCAN_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// Interval at which the plugin folder is read if the kernel cannot report events.
pub(crate) const SCAN_INTERVAL_NO_INOTIFY: Duration = Duration::from_millis(500);

/// Backoff before a program that has ended is restarted.
pub(crate) const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
/// The restart backoff is reset to its minimum if the program has run for this time.
pub(crate) const HEALTHY_AFTER: Duration = Duration::from_secs(60);
/// A program is in a crash loop if it crashes more often than this within [`CRASH_WINDOW`].
pub(crate) const CRASHES_MAX: usize = 5;
/// See [`CRASHES_MAX`].
pub(crate) const CRASH_WINDOW: Duration = Duration::from_secs(60);
/// Backoff after a crash loop. It ends early if the file is replaced or an operator asks for a restart.
pub(crate) const CRASH_LOOP_BACKOFF: Duration = Duration::from_secs(300);
/// Time that a plugin gets to finish its calls in flight before it is asked to stop.
pub(crate) const CALL_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which the host checks whether the calls in flight have finished.
pub(crate) const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time between SIGTERM and SIGKILL.
pub(crate) const SIGTERM_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of an operator's restart request, including the time to stop the old process.
pub(crate) const RESTART_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval at which the memory of each plugin is measured.
pub(crate) const MEMORY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Nice value of plugins, so that the daemons of the node have priority.
pub(crate) const PLUGIN_NICE_VALUE: i32 = 5;

/// Maximum rate at which the stdout or stderr of a plugin is read. A plugin that prints faster is slowed down. Unit:
/// bytes per second.
pub(crate) const OUTPUT_BYTES_PER_S: usize = 1 << 20;
/// Time limit for reading the remaining output of a process after its end.
pub(crate) const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
/// Length at which output lines are split. Unit: bytes.
pub(crate) const LINE_BYTES_MAX: usize = 4 << 10;
/// Number of recent output lines that operators can see for each plugin.
pub(crate) const OUTPUT_LINES_MAX: usize = 200;
/// Maximum number of output lines of one plugin that are logged in a second.
pub(crate) const LINES_LOGGED_PER_S: u32 = 50;

/// The host answers a `Send` request at least this long before the worker's deadline, so that the response arrives in
/// time.
pub(crate) const HOOK_DEADLINE_MARGIN: Duration = Duration::from_millis(100);

/// Maximum size of a downloaded program. Unit: bytes.
pub(crate) const PROGRAM_BYTES_MAX: usize = 512 << 20;
/// Timeout of a download.
pub(crate) const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for connecting to the server of a download.
pub(crate) const INSTALL_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of redirects of a download.
pub(crate) const INSTALL_REDIRECTS_MAX: usize = 5;

const _: () = assert!(WRITE_BYTES_MAX < OUTBOX_BYTES_MAX.full(), "one write must fit into the outbox");
