//! All metric names of this daemon. Decisions count in plain integers; the task of each pool copies them to the
//! counters with each tick.

use wk_telemetry::{CounterVec, IntCounter, IntGauge, Metrics};

use crate::channel::handler::ChannelWorker;
use crate::channel::stream::handler::Streams;
use crate::push::handler::PushWorker;
use crate::user::handler::UserWorker;

/// Raises a counter to `total`.
fn advance_to(counter: &IntCounter, total: u64) {
    counter.inc_by(total.saturating_sub(counter.get()));
}

fn set_gauge(gauge: &IntGauge, value: usize) {
    gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
}

#[derive(Debug, Clone)]
pub struct UserMetrics {
    /// Items received.
    pub items: IntCounter,
    /// Lookup requests.
    pub lookups: IntCounter,
    /// Items refused because they crashed two processes.
    pub poisoned: IntCounter,
    logins: CounterVec,
    kicks: IntCounter,
    refused_sends: IntCounter,
    rate_limited: IntCounter,
    malformed: IntCounter,
    unsettled: IntGauge,
    waiting: IntGauge,
    cached_rows: IntGauge,
    send_packets: IntCounter,
    send_bytes: IntCounter,
    users: IntGauge,
    devices: IntGauge,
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
            refused_sends: registry.counter(
                "wk_worker_user_refused_sends_total",
                "SENDs refused before the worker of their channel saw them.",
            ),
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
        }
    }

    pub(crate) fn update(&self, users: &UserWorker, unsettled: u64) {
        let counts = users.counts();
        advance_to(self.logins.at(0), counts.logins);
        advance_to(self.logins.at(1), counts.refused_logins);
        advance_to(&self.kicks, counts.kicks);
        advance_to(&self.refused_sends, counts.refused_sends);
        advance_to(&self.rate_limited, counts.rate_limited);
        advance_to(&self.malformed, counts.malformed);
        advance_to(&self.send_packets, counts.sends + counts.refused_sends);
        advance_to(&self.send_bytes, counts.send_bytes);
        self.unsettled.set(i64::try_from(unsettled).unwrap_or(i64::MAX));
        set_gauge(&self.waiting, users.waiting_count());
        set_gauge(&self.cached_rows, users.cached_row_count());
        set_gauge(&self.users, users.presence().user_count());
        set_gauge(&self.devices, users.presence().len());
    }
}

#[derive(Debug, Clone)]
pub struct ChannelMetrics {
    /// Items received.
    pub items: IntCounter,
    /// Items refused because they crashed two processes.
    pub poisoned: IntCounter,
    messages: CounterVec,
    appends: IntCounter,
    append_retries: IntCounter,
    delivers: IntCounter,
    tags_built: IntCounter,
    queries: IntCounter,
    replayed: IntCounter,
    hook_requests: IntCounter,
    hook_timeouts: IntCounter,
    malformed: IntCounter,
    unsettled: IntGauge,
    channels: IntGauge,
    delivering: IntGauge,
    undistributed: IntGauge,
    streams: IntGauge,
    stream_events: IntCounter,
    stream_saves: IntCounter,
    stream_conflicts: IntCounter,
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

    pub(crate) fn update(&self, channels: &ChannelWorker, streams: &Streams, unsettled: u64) {
        let stream_counts = streams.counts();
        set_gauge(&self.streams, streams.len());
        advance_to(&self.stream_events, stream_counts.events);
        advance_to(&self.stream_saves, stream_counts.saves);
        advance_to(&self.stream_conflicts, stream_counts.conflicts);
        let counts = channels.counts();
        for (index, total) in
            [counts.received, counts.stored, counts.duplicates, counts.refused, counts.expired].into_iter().enumerate()
        {
            advance_to(self.messages.at(index), total);
        }
        advance_to(&self.appends, counts.appends);
        advance_to(&self.append_retries, counts.append_retries);
        advance_to(&self.delivers, counts.delivers);
        advance_to(&self.tags_built, counts.tags_built);
        advance_to(&self.queries, counts.queries);
        advance_to(&self.replayed, counts.replayed);
        advance_to(&self.hook_requests, counts.hook_requests);
        advance_to(&self.hook_timeouts, counts.hook_timeouts);
        advance_to(&self.malformed, counts.malformed + stream_counts.malformed);
        self.unsettled.set(i64::try_from(unsettled).unwrap_or(i64::MAX));
        let sizes = channels.sizes();
        set_gauge(&self.channels, sizes.channels);
        set_gauge(&self.delivering, sizes.delivering);
        set_gauge(&self.undistributed, sizes.undistributed_bytes);
    }
}

#[derive(Debug, Clone)]
pub struct PushMetrics {
    /// Items received.
    pub items: IntCounter,
    /// Items given up because they crashed two processes.
    pub poisoned: IntCounter,
    delivers: IntCounter,
    resends: IntCounter,
    abandoned: IntCounter,
    unmatched_acks: IntCounter,
    plugin_drops: IntCounter,
    missed: IntCounter,
    skipped: CounterVec,
    receivers: CounterVec,
    malformed: IntCounter,
    unsettled: IntGauge,
    waiting: IntGauge,
    connections: IntGauge,
    unacked: IntGauge,
    events: IntCounter,
    recv_packets: IntCounter,
    recv_bytes: IntCounter,
    recvacks: IntCounter,
    recvack_bytes: IntCounter,
}

/// Size of a RECVACK up to protocol version 5. The metric of the original server counts this size. Unit: bytes.
const RECVACK_BYTES: u64 = 14;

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
        }
    }

    pub(crate) fn update(&self, push_worker: &PushWorker, unsettled: u64, unacked: u64) {
        let counts = push_worker.counts();
        advance_to(&self.delivers, counts.delivers);
        advance_to(&self.resends, counts.resends);
        advance_to(&self.abandoned, counts.abandoned);
        advance_to(&self.unmatched_acks, counts.unmatched_acks);
        advance_to(&self.plugin_drops, counts.plugin_drops);
        advance_to(&self.missed, counts.missed);
        advance_to(self.skipped.at(0), counts.duplicates);
        advance_to(self.skipped.at(1), counts.unsendable);
        for (index, total) in [counts.offline, counts.online_slave, counts.online_master].into_iter().enumerate() {
            advance_to(self.receivers.at(index), total);
        }
        advance_to(&self.malformed, counts.malformed);
        advance_to(&self.events, counts.events);
        advance_to(&self.recv_packets, counts.recvs);
        advance_to(&self.recv_bytes, counts.recv_bytes);
        advance_to(&self.recvacks, counts.recvacks);
        advance_to(&self.recvack_bytes, counts.recvacks * RECVACK_BYTES);
        self.unsettled.set(i64::try_from(unsettled).unwrap_or(i64::MAX));
        set_gauge(&self.waiting, push_worker.waiting_count());
        set_gauge(&self.connections, push_worker.sessions().len());
        self.unacked.set(i64::try_from(unacked).unwrap_or(i64::MAX));
    }
}
