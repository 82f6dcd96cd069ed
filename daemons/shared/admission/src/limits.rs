//! Thresholds and periods. Times are in ms.

/// Fewer messages in flight are never overload. It is eight times what one connection may have by default.
pub(crate) const OVERLOAD_IN_FLIGHT_MIN: u32 = 512;
/// Shortest period over which responses are counted while no load is shed.
pub(crate) const SAMPLE_MS: u64 = 100;
/// No overload is detected for this time after a process or node has changed its state. The backlog of a failover or a
/// roll drains by itself.
pub(crate) const DISRUPTION_GRACE_MS: u64 = 3_000;
/// Responses that wait longer than this in queues are late.
pub(crate) const QUEUE_DELAY_MS: f64 = 50.0;
/// While responses are late, the backlog is compared with its peak in the previous period of this length.
pub(crate) const PERIOD_MS: u64 = 3_000;
/// The throughput is measured for at least this time before it decides about overload.
pub(crate) const OBSERVATION_MS_MIN: u64 = 300;
/// A backlog that has grown by this factor is overload.
pub(crate) const GROWTH_RATIO: f64 = 1.5;
/// A backlog that grows slowly, or that has reached another limit, is overload if responses wait this long in queues
/// for a whole period, without getting faster.
pub(crate) const STANDING_DELAY_MS: f64 = 1_500.0;
/// A backlog that the node can answer in less than this time is never overload.
pub(crate) const BACKLOG_DELAY_MIN_MS: f64 = 700.0;

/// Delay in queues at which the window aims. Light senders wait in the same queues, and also in their sockets, so
/// with twice this delay some wait for more than a second. A shorter one makes smaller batches, and costs throughput.
pub(crate) const TARGET_DELAY_MS: f64 = 250.0;
/// Shortest period between two adjustments of the window.
pub(crate) const ADJUST_INTERVAL_MS: u64 = 500;
/// Smallest window. Unit: messages.
pub(crate) const WINDOW_MIN: f64 = 64.0;
/// The window is lifted when it has refused nothing for this time.
pub(crate) const WINDOW_IDLE_MS: u64 = 5_000;
/// With at most this many messages in flight there are no queues, so their delay is that of disks and network.
pub(crate) const UNLOADED_IN_FLIGHT_MAX: u32 = 128;
/// Upper bound for that delay. It keeps the target well below the deadline of a message.
pub(crate) const BASE_DELAY_MAX_MS: f64 = 1_000.0;

/// Time constant with which the messages of a sender are forgotten.
pub(crate) const RATE_DECAY_MS: f64 = 2_000.0;
/// The score of a sender is dropped after this time without a message.
pub(crate) const SENDER_IDLE_MS: u64 = 10_000;
/// A sender with at most this score is a light sender. One message a second gives 2.5, or more if its arrivals are
/// uneven.
pub(crate) const LIGHT_SCORE_MAX: f64 = 3.5;
/// Share of the throughput that light senders get even when the window is full.
pub(crate) const LIGHT_SHARE: f64 = 0.5;

/// Overload is shown to operators until no message was refused for this time.
pub(crate) const STATUS_HOLD_MS: u64 = 10_000;
