//! Limits of webhooks, hooks and the data source.

use std::time::Duration;

use wk_os::memory::ScaledLimit;

/// When an endpoint has answered this many different requests in a row with 410, it gets no more events until an
/// operator has tested it. A single bad event cannot trigger this, because fewer requests are needed to halve its batch
/// until it is alone.
pub const WEBHOOK_410_THRESHOLD: usize = 20;

/// Interval at which the list of system accounts is read from the datasource. Source: `webhook-protocol.md` §6.
pub const DATASOURCE_SYNC_INTERVAL: Duration = Duration::from_secs(600);
/// Delay before a retry after a failure of the datasource.
pub const DATASOURCE_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Largest response of the datasource. Unit: bytes.
pub const DATASOURCE_RESPONSE_BYTES_MAX: usize = 8 << 20;

/// Channels whose rows are read from the datasource in parallel.
pub const PULL_CONCURRENCY: usize = 32;
/// Like [`PULL_CONCURRENCY`], for readers on the port for clients.
pub const ON_READ_PULL_CONCURRENCY: usize = 16;
/// Maximum number of channels for which the time of the last such request is kept. Above it, all are forgotten.
pub const ON_READ_CHANNELS_MAX: usize = 100_000;
/// Maximum number of channels that wait to be read. Further requests are dropped, and the workers repeat them.
pub const PULL_QUEUE_CAPACITY: usize = 65_536;
/// Timeout of all queries to the datasource about one channel, and of the changes that follow. A message waits for
/// them.
pub const PULL_TIMEOUT: Duration = Duration::from_secs(3);

/// Dial timeout of a webhook. Source: `docs/reference/webhook-protocol.md` §1.
pub const WEBHOOK_DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a call to a backend over gRPC. Source: `docs/reference/webhook-protocol.md` §1.
pub const WEBHOOK_GRPC_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of a webhook request, including its upload and the work of the backend.
pub const WEBHOOK_TOTAL_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest pause within the body of a response. Some backends never finish the body.
pub const WEBHOOK_BODY_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Redirects that one request follows.
pub const WEBHOOK_REDIRECTS_MAX: usize = 10;
/// Idle connections kept for a backend without the setting `concurrency`.
pub const WEBHOOK_IDLE_PER_HOST: usize = 100;
/// Idle timeout of connections to backends. Source: `docs/reference/webhook-protocol.md` §1.
pub const WEBHOOK_IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum number of notices (`msg.offline` or `user.onlinestatus` events) in one queue that are being retried after
/// they failed in a request of their own. At this limit, all other notices of the queue wait.
pub const WEBHOOK_ISOLATED_NOTICES_MAX: usize = 1_000;
/// Notices are kept this long for a backend that does not accept them. Source: `docs/reference/webhook-protocol.md` §4.
pub const SPOOL_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum bytes of stored notices for one endpoint and event type. Above this limit the oldest are dropped. Source:
/// `docs/reference/webhook-protocol.md` §4.
pub const SPOOL_BYTES_MAX: u64 = 1 << 30;
/// Notices in the queue between the links and the webhook tasks.
pub const NOTICE_QUEUE_CAPACITY: usize = 65_536;
/// Maximum bytes of notices in memory while the cluster cannot store them. Above it, the oldest are left to their
/// workers.
pub const UNSPOOLED_BYTES_MAX: ScaledLimit = ScaledLimit::new(32 << 20).at_least(4 << 20);
/// Users whose last `user.onlinestatus` event waits for its comparison with their connections. At this limit, further
/// events wait in the spool.
pub const UNVERIFIED_USERS_MAX: ScaledLimit = ScaledLimit::new(100_000).at_least(20_000);
/// Rows per read from the spool, the cluster's storage for notices that have to wait.
pub const SPOOL_PAGE_ROWS: u32 = 16;
/// Number of notices that wait in memory for their requests. Further ones wait only in the spool.
pub const WAITING_NOTICES_MAX: usize = 10_000;
/// Like [`WAITING_NOTICES_MAX`], for their size. Unit: bytes.
pub const WAITING_BYTES_MAX: ScaledLimit = ScaledLimit::new(32 << 20).at_least(4 << 20);
/// Number of recent requests to each webhook endpoint that are kept for operators.
pub const DELIVERY_HISTORY_MAX: usize = 50;
/// Maximum number of messages in one request to the `beforeSend` hook. Source: `docs/reference/webhook-protocol.md` §7.
pub const HOOK_BATCH_MESSAGES_MAX: usize = 64;
/// Requests to the hook in flight. At this limit, further messages are batched for the next requests.
pub const HOOK_CONCURRENCY: usize = 16;
/// Messages that wait for a request to the hook. Further ones are treated as if the hook did not answer.
pub const HOOK_QUEUE_CAPACITY: usize = 65_536;
/// Largest response of the hook. Unit: bytes.
pub const HOOK_RESPONSE_BYTES_MAX: usize = 8 << 20;
/// Delay before a retry when the hook cannot be reached.
pub const HOOK_RETRY_DELAY: Duration = Duration::from_millis(50);
/// A request to the hook times out this much earlier than the worker that waits for it, so that the result still
/// reaches the worker.
pub const HOOK_DEADLINE_MARGIN: Duration = Duration::from_millis(100);
/// Time for requests in flight to end when the process stops.
pub const HOOK_STOP_GRACE: Duration = Duration::from_secs(1);
/// Maximum size of a webhook body, unless a single message is larger. It leaves room below the 4 MiB that gRPC servers
/// accept by default for a whole request. Unit: bytes.
pub const WEBHOOK_BODY_BYTES_MAX: usize = 7 << 19;

const _: () = assert!(
    WEBHOOK_BODY_READ_TIMEOUT.as_millis() < WEBHOOK_TOTAL_TIMEOUT.as_millis(),
    "the body read timeout must be shorter than the total timeout"
);
