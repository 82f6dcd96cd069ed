//! All metric names of this daemon. Decisions count in plain integers; the task of each pool copies them to the
//! counters with each tick (`counters.rs` of the pool).

use wk_telemetry::{CounterVec, IntCounter, IntGauge, Metrics};

/// Raises a counter to `total`.
pub(crate) fn advance_to(counter: &IntCounter, total: u64) {
    counter.inc_by(total.saturating_sub(counter.get()));
}

pub(crate) fn set_gauge(gauge: &IntGauge, value: usize) {
    gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
}

/// Reasons for the loss of a notice.
const LOSS_REASONS: [&str; 3] = ["full", "expired", "exit"];

/// Notices of one pool that the api has not taken.
#[derive(Debug, Clone)]
pub struct NoticeMetrics {
    pub(crate) waiting: IntGauge,
    pub(crate) lost: CounterVec,
    pub(crate) last_loss: IntGauge,
}

#[derive(Debug, Clone)]
pub struct UserMetrics {
    /// Items received.
    pub items: IntCounter,
    /// Lookup requests.
    pub lookups: IntCounter,
    /// Items refused because they crashed two processes.
    pub poisoned: IntCounter,
    pub(crate) logins: CounterVec,
    pub(crate) kicks: IntCounter,
    pub(crate) refused_sends: IntCounter,
    pub(crate) rate_limited: IntCounter,
    pub(crate) malformed: IntCounter,
    pub(crate) unsettled: IntGauge,
    pub(crate) waiting: IntGauge,
    pub(crate) cached_rows: IntGauge,
    pub(crate) send_packets: IntCounter,
    pub(crate) send_bytes: IntCounter,
    pub(crate) users: IntGauge,
    pub(crate) devices: IntGauge,
    pub(crate) notices: NoticeMetrics,
}

impl UserMetrics {
    pub fn register(registry: &Metrics) -> Self {
        Self {
            items: registry.counter(
                "wk_worker_user_items_total",
                "Items received from gateways: logins, SENDs, ends of connections.",
            ),
            lookups: registry.counter("wk_worker_user_lookups_total", "Requests to the cluster for rows of users."),
            poisoned: registry.counter(
                "wk_worker_user_poisoned_total",
                "Items refused because they crashed two processes. Must stay 0.",
            ),
            logins: registry.counter_vec(
                "wk_worker_user_logins_total",
                "Completed logins, by result.",
                "result",
                &["ok", "refused"],
            ),
            kicks: registry
                .counter("wk_worker_user_kicks_total", "Connections kicked by another login or by a backend."),
            refused_sends: registry
                .counter("wk_worker_user_refused_sends_total", "SENDs that have failed a check of the user worker."),
            rate_limited: registry.counter(
                "wk_worker_user_floods_total",
                "SENDs refused because their user exceeded limits.messagesPerSecond.",
            ),
            malformed: registry.counter("wk_worker_user_broken_total", "Items that could not be read. Must stay 0."),
            unsettled: registry.gauge(
                "wk_worker_user_unsettled_items",
                "Items that were received and whose outcome is not durable yet.",
            ),
            waiting: registry.gauge(
                "wk_worker_user_waiting_items",
                "Items that wait for rows of the cluster or sessions of a gateway.",
            ),
            cached_rows: registry.gauge("wk_worker_user_rows", "Rows of users in memory."),
            send_packets: registry.counter("app_send_packet_count_total", "SENDs of clients, refused ones too."),
            send_bytes: registry.counter("app_send_packet_bytes_total", "Payloads of these SENDs. Unit: bytes."),
            users: registry.gauge("app_online_user_count_total", "Users with a connection."),
            devices: registry.gauge("app_online_device_count_total", "Connections of users."),
            notices: NoticeMetrics {
                waiting: registry.gauge(
                    "wk_worker_user_waiting_notices",
                    "Events user.onlinestatus that wait in the worker until they are stored.",
                ),
                lost: registry.counter_vec(
                    "wk_worker_user_notices_lost_total",
                    "Events user.onlinestatus that were never stored: the queue was full, \
                     they expired, or a worker died.",
                    "reason",
                    &LOSS_REASONS,
                ),
                last_loss: registry.gauge(
                    "wk_worker_user_notices_last_loss_seconds",
                    "Time of the last such loss, since 1970. 0: none.",
                ),
            },
        }
    }
}

#[derive(Debug, Clone)]
pub struct ChannelMetrics {
    /// Items received.
    pub items: IntCounter,
    /// Items refused because they crashed two processes.
    pub poisoned: IntCounter,
    pub(crate) messages: CounterVec,
    pub(crate) appends: IntCounter,
    pub(crate) append_retries: IntCounter,
    pub(crate) delivers: IntCounter,
    pub(crate) tags_built: IntCounter,
    pub(crate) queries: IntCounter,
    pub(crate) replayed: IntCounter,
    pub(crate) hook_requests: IntCounter,
    pub(crate) hook_timeouts: IntCounter,
    pub(crate) malformed: IntCounter,
    pub(crate) unsettled: IntGauge,
    pub(crate) channels: IntGauge,
    pub(crate) delivering: IntGauge,
    pub(crate) undistributed: IntGauge,
    pub(crate) backlog_age: IntGauge,
    pub(crate) throttled: IntCounter,
    pub(crate) streams: IntGauge,
    pub(crate) stream_events: IntCounter,
    pub(crate) stream_saves: IntCounter,
    pub(crate) stream_conflicts: IntCounter,
}

impl ChannelMetrics {
    pub fn register(registry: &Metrics) -> Self {
        let results = ["received", "stored", "duplicate", "refused", "late"];
        Self {
            items: registry
                .counter("wk_worker_channel_items_total", "Items received: messages, events of streams, responses."),
            poisoned: registry.counter(
                "wk_worker_channel_poisoned_total",
                "Items refused because they crashed two processes. Must stay 0.",
            ),
            messages: registry.counter_vec(
                "wk_worker_channel_messages_total",
                "Messages, by outcome.",
                "result",
                &results,
            ),
            appends: registry.counter("wk_worker_channel_appends_total", "Requests to the cluster to store messages."),
            append_retries: registry.counter(
                "wk_worker_channel_append_retries_total",
                "Batches sent to the cluster again after a failed append.",
            ),
            delivers: registry.counter(
                "wk_worker_channel_delivers_total",
                "Messages sent to push workers, each with up to 1,000 receivers.",
            ),
            tags_built: registry.counter("wk_worker_channel_tags_total", "Lists of receivers that were made."),
            queries: registry.counter("wk_worker_channel_queries_total", "Queries to the cluster for rows and lists."),
            replayed: registry.counter(
                "wk_worker_channel_replayed_total",
                "Messages distributed from the log after a start or a move.",
            ),
            hook_requests: registry.counter(
                "wk_worker_channel_questions_total",
                "Messages that were passed to a hook or to plugins for a check.",
            ),
            hook_timeouts: registry.counter(
                "wk_worker_channel_unanswered_questions_total",
                "Messages whose check by api or plugin host timed out.",
            ),
            malformed: registry.counter("wk_worker_channel_broken_total", "Items that could not be read. Must stay 0."),
            unsettled: registry.gauge(
                "wk_worker_channel_unsettled_items",
                "Items that were received and whose outcome is not durable yet.",
            ),
            channels: registry.gauge("wk_worker_channel_channels", "Channels in memory."),
            delivering: registry
                .gauge("wk_worker_channel_distributing", "Messages that push workers have and have not delivered yet."),
            undistributed: registry
                .gauge("wk_worker_channel_undistributed_bytes", "Bytes of messages that wait for distribution."),
            backlog_age: registry.gauge(
                "wk_worker_channel_backlog_age_seconds",
                "Time for which the oldest accepted message has waited for its delivery.",
            ),
            throttled: registry.counter(
                "wk_worker_channel_throttled_total",
                "Messages refused because the delivery in their channel was far behind.",
            ),
            streams: registry
                .gauge("wk_worker_channel_streams", "Messages in memory whose text still grows by events."),
            stream_events: registry.counter("wk_worker_channel_stream_events_total", "Events of streams received."),
            stream_saves: registry
                .counter("wk_worker_channel_stream_saves_total", "Requests to the cluster that saved streams."),
            stream_conflicts: registry.counter(
                "wk_worker_channel_stream_conflicts_total",
                "Saves of streams refused: another owner had saved first.",
            ),
        }
    }
}

#[derive(Debug, Clone)]
pub struct PushMetrics {
    /// Items received.
    pub items: IntCounter,
    /// Items given up because they crashed two processes.
    pub poisoned: IntCounter,
    pub(crate) delivers: IntCounter,
    pub(crate) resends: IntCounter,
    pub(crate) abandoned: IntCounter,
    pub(crate) unmatched_acks: IntCounter,
    pub(crate) plugin_drops: IntCounter,
    pub(crate) missed: IntCounter,
    pub(crate) skipped: CounterVec,
    pub(crate) receivers: CounterVec,
    pub(crate) malformed: IntCounter,
    pub(crate) unsettled: IntGauge,
    pub(crate) waiting: IntGauge,
    pub(crate) connections: IntGauge,
    pub(crate) unacked: IntGauge,
    pub(crate) events: IntCounter,
    pub(crate) recv_packets: IntCounter,
    pub(crate) recv_bytes: IntCounter,
    pub(crate) recvacks: IntCounter,
    pub(crate) recvack_bytes: IntCounter,
    pub(crate) notices: NoticeMetrics,
}

impl PushMetrics {
    pub fn register(registry: &Metrics) -> Self {
        Self {
            items: registry.counter(
                "wk_worker_push_items_total",
                "Items received: messages with their receivers, receipts, sessions.",
            ),
            poisoned: registry.counter(
                "wk_worker_push_poisoned_total",
                "Frames dropped because they crashed two gateways. Must stay 0.",
            ),
            delivers: registry
                .counter("wk_worker_push_delivers_total", "Messages received, each with up to 1,000 receivers."),
            resends: registry.counter("wk_worker_push_resends_total", "RECVs sent again because no RECVACK came."),
            abandoned: registry.counter("wk_worker_push_given_up_total", "RECVs dropped because no RECVACK ever came."),
            unmatched_acks: registry.counter(
                "wk_worker_push_misnamed_recvacks_total",
                "RECVACKs that matched no unacknowledged message: the client changes ids, or acknowledges twice.",
            ),
            plugin_drops: registry
                .counter("wk_worker_push_untold_total", "Messages that the plugins of their receivers did not get."),
            missed: registry.counter(
                "wk_worker_push_missed_total",
                "Messages without a RECVACK when a user's last master device disconnected or was suspended.",
            ),
            skipped: registry.counter_vec(
                "wk_worker_push_skipped_total",
                "RECVs not sent.",
                "reason",
                &["duplicate", "unsendable"],
            ),
            receivers: registry.counter_vec(
                "wk_worker_push_receivers_total",
                "Receivers by how they were connected.",
                "standing",
                &["offline", "online_slave", "online_master"],
            ),
            malformed: registry.counter("wk_worker_push_broken_total", "Items that could not be read. Must stay 0."),
            unsettled: registry.gauge(
                "wk_worker_push_unsettled_items",
                "Items that were received and whose outcome is not durable yet.",
            ),
            waiting: registry.gauge(
                "wk_worker_push_waiting_delivers",
                "Messages that wait for sessions of a gateway, or for capacity.",
            ),
            connections: registry
                .gauge("wk_worker_push_connections", "Connections of the users that this worker owns."),
            unacked: registry.gauge("wk_worker_push_unacked_frames", "RECVs that wait for a RECVACK."),
            events: registry
                .counter("wk_worker_push_events_total", "EVENT frames sent, such as pieces of streamed text."),
            recv_packets: registry.counter("app_recv_packet_count_total", "RECVs sent: messages to clients."),
            recv_bytes: registry.counter("app_recv_packet_bytes_total", "Bytes of RECVs sent. Unit: bytes."),
            recvacks: registry.counter("app_recvack_packet_count_total", "RECVACKs of clients."),
            recvack_bytes: registry.counter("app_recvack_packet_bytes_total", "Bytes of RECVACKs. Unit: bytes."),
            notices: NoticeMetrics {
                waiting: registry.gauge(
                    "wk_worker_push_waiting_notices",
                    "Events msg.offline that wait in the worker until they are stored.",
                ),
                lost: registry.counter_vec(
                    "wk_worker_push_notices_lost_total",
                    "Events msg.offline that were never stored: the queue was full, \
                     they expired, or a worker died.",
                    "reason",
                    &LOSS_REASONS,
                ),
                last_loss: registry.gauge(
                    "wk_worker_push_notices_last_loss_seconds",
                    "Time of the last such loss, since 1970. 0: none.",
                ),
            },
        }
    }
}
