//! All metric names of this daemon. Decisions count in plain integers; the task of each pool copies them to the counters with each tick.

use wk_telemetry::{CounterVec, IntCounter, IntGauge, Metrics};

use crate::channel::handle::Channels;
use crate::channel::stream::handle::Streams;
use crate::push::handle::Push;
use crate::user::handle::Users;

/// Raises a counter to `total`.
fn raise(counter: &IntCounter, total: u64) {
    counter.inc_by(total.saturating_sub(counter.get()));
}

fn gauge(gauge: &IntGauge, value: usize) {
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
    floods: IntCounter,
    broken: IntCounter,
    unsettled: IntGauge,
    waiting: IntGauge,
    rows: IntGauge,
    send_packets: IntCounter,
    send_bytes: IntCounter,
    users: IntGauge,
    devices: IntGauge,
}

impl UserMetrics {
    pub fn register(m: &Metrics) -> Self {
        Self {
            items: m.counter("wk_worker_user_items_total", "Items received from gateways: logins, SENDs, ends of connections."),
            lookups: m.counter("wk_worker_user_lookups_total", "Requests to the cluster for rows of users."),
            poisoned: m.counter("wk_worker_user_poisoned_total", "Items refused because they crashed two processes. Must stay 0."),
            logins: m.counter_vec("wk_worker_user_logins_total", "Logins answered, by result.", "result", &["ok", "refused"]),
            kicks: m.counter("wk_worker_user_kicks_total", "Connections kicked by another login or by a backend."),
            refused_sends: m.counter("wk_worker_user_refused_sends_total", "SENDs refused before the worker of their channel saw them."),
            floods: m.counter("wk_worker_user_floods_total", "SENDs refused because their user exceeded limits.messagesPerSecond."),
            broken: m.counter("wk_worker_user_broken_total", "Items that could not be read. Must stay 0."),
            unsettled: m.gauge("wk_worker_user_unsettled_items", "Items that were received and whose outcome is not durable yet."),
            waiting: m.gauge("wk_worker_user_waiting_items", "Items that wait for rows of the cluster or sessions of a gateway."),
            rows: m.gauge("wk_worker_user_rows", "Rows of users in memory."),
            send_packets: m.counter("app_send_packet_count_total", "SENDs of clients, refused ones too."),
            send_bytes: m.counter("app_send_packet_bytes_total", "Payloads of these SENDs. Unit: bytes."),
            users: m.gauge("app_online_user_count_total", "Users with a connection."),
            devices: m.gauge("app_online_device_count_total", "Connections of users."),
        }
    }

    pub(crate) fn update(&self, users: &Users, unsettled: u64) {
        let c = users.counts();
        raise(self.logins.at(0), c.logins);
        raise(self.logins.at(1), c.refused_logins);
        raise(&self.kicks, c.kicks);
        raise(&self.refused_sends, c.refused_sends);
        raise(&self.floods, c.floods);
        raise(&self.broken, c.broken);
        raise(&self.send_packets, c.sends + c.refused_sends);
        raise(&self.send_bytes, c.send_bytes);
        self.unsettled.set(i64::try_from(unsettled).unwrap_or(i64::MAX));
        gauge(&self.waiting, users.waiting());
        gauge(&self.rows, users.rows_len());
        gauge(&self.users, users.presence().users());
        gauge(&self.devices, users.presence().len());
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
    tags: IntCounter,
    queries: IntCounter,
    replayed: IntCounter,
    questions: IntCounter,
    unanswered: IntCounter,
    broken: IntCounter,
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
    pub fn register(m: &Metrics) -> Self {
        let results = ["received", "stored", "duplicate", "refused", "late"];
        Self {
            items: m.counter("wk_worker_channel_items_total", "Items received: messages, events of streams, answers."),
            poisoned: m.counter("wk_worker_channel_poisoned_total", "Items refused because they crashed two processes. Must stay 0."),
            messages: m.counter_vec("wk_worker_channel_messages_total", "Messages, by outcome.", "result", &results),
            appends: m.counter("wk_worker_channel_appends_total", "Requests to the cluster to store messages."),
            append_retries: m.counter("wk_worker_channel_append_retries_total", "Batches sent to the cluster again after a failed append."),
            delivers: m.counter("wk_worker_channel_delivers_total", "Messages sent to push workers, each with up to 1,000 receivers."),
            tags: m.counter("wk_worker_channel_tags_total", "Lists of receivers that were made."),
            queries: m.counter("wk_worker_channel_queries_total", "Queries to the cluster for rows and lists."),
            replayed: m.counter("wk_worker_channel_replayed_total", "Messages distributed from the log after a start or a move."),
            questions: m.counter("wk_worker_channel_questions_total", "Messages about which a hook or plugins were asked."),
            unanswered: m
                .counter("wk_worker_channel_unanswered_questions_total", "Messages about which api or plugin host did not answer in time."),
            broken: m.counter("wk_worker_channel_broken_total", "Items that could not be read. Must stay 0."),
            unsettled: m.gauge("wk_worker_channel_unsettled_items", "Items that were received and whose outcome is not durable yet."),
            channels: m.gauge("wk_worker_channel_channels", "Channels in memory."),
            delivering: m.gauge("wk_worker_channel_distributing", "Messages that push workers have and have not delivered yet."),
            undistributed: m.gauge("wk_worker_channel_undistributed_bytes", "Bytes of messages that wait for distribution."),
            streams: m.gauge("wk_worker_channel_streams", "Messages in memory whose text still grows by events."),
            stream_events: m.counter("wk_worker_channel_stream_events_total", "Events of streams received."),
            stream_saves: m.counter("wk_worker_channel_stream_saves_total", "Requests to the cluster that saved streams."),
            stream_conflicts: m
                .counter("wk_worker_channel_stream_conflicts_total", "Saves of streams refused: another owner had saved first."),
        }
    }

    pub(crate) fn update(&self, channels: &Channels, streams: &Streams, unsettled: u64) {
        let of_streams = streams.counts();
        gauge(&self.streams, streams.len());
        raise(&self.stream_events, of_streams.events);
        raise(&self.stream_saves, of_streams.saves);
        raise(&self.stream_conflicts, of_streams.conflicts);
        let c = channels.counts();
        for (place, total) in [c.received, c.stored, c.duplicates, c.refused, c.late].into_iter().enumerate() {
            raise(self.messages.at(place), total);
        }
        raise(&self.appends, c.appends);
        raise(&self.append_retries, c.append_retries);
        raise(&self.delivers, c.delivers);
        raise(&self.tags, c.tags);
        raise(&self.queries, c.queries);
        raise(&self.replayed, c.replayed);
        raise(&self.questions, c.questions);
        raise(&self.unanswered, c.unanswered);
        raise(&self.broken, c.broken + of_streams.broken);
        self.unsettled.set(i64::try_from(unsettled).unwrap_or(i64::MAX));
        let sizes = channels.sizes();
        gauge(&self.channels, sizes.channels);
        gauge(&self.delivering, sizes.delivering);
        gauge(&self.undistributed, sizes.undistributed_bytes);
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
    given_up: IntCounter,
    misnamed: IntCounter,
    untold: IntCounter,
    missed: IntCounter,
    skipped: CounterVec,
    receivers: CounterVec,
    broken: IntCounter,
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
    pub fn register(m: &Metrics) -> Self {
        Self {
            items: m.counter("wk_worker_push_items_total", "Items received: messages with their receivers, receipts, sessions."),
            poisoned: m.counter("wk_worker_push_poisoned_total", "Frames dropped because they crashed two gateways. Must stay 0."),
            delivers: m.counter("wk_worker_push_delivers_total", "Messages received, each with up to 1,000 receivers."),
            resends: m.counter("wk_worker_push_resends_total", "RECVs sent again because no RECVACK came."),
            given_up: m.counter("wk_worker_push_given_up_total", "RECVs given up because no RECVACK ever came."),
            misnamed: m.counter(
                "wk_worker_push_misnamed_recvacks_total",
                "RECVACKs that matched no unacknowledged message: the client changes ids, or acknowledges twice.",
            ),
            untold: m.counter("wk_worker_push_untold_total", "Messages that the plugins of their receivers did not get."),
            missed: m.counter(
                "wk_worker_push_missed_total",
                "Messages without a RECVACK when a user's last master device disconnected or was suspended.",
            ),
            skipped: m.counter_vec("wk_worker_push_skipped_total", "RECVs not sent.", "reason", &["duplicate", "unsendable"]),
            receivers: m.counter_vec(
                "wk_worker_push_receivers_total",
                "Receivers by how they were connected.",
                "standing",
                &["offline", "online_slave", "online_master"],
            ),
            broken: m.counter("wk_worker_push_broken_total", "Items that could not be read. Must stay 0."),
            unsettled: m.gauge("wk_worker_push_unsettled_items", "Items that were received and whose outcome is not durable yet."),
            waiting: m.gauge("wk_worker_push_waiting_delivers", "Messages that wait for sessions of a gateway, or for room."),
            connections: m.gauge("wk_worker_push_connections", "Connections of the users that this worker owns."),
            unacked: m.gauge("wk_worker_push_unacked_frames", "RECVs that wait for a RECVACK."),
            events: m.counter("wk_worker_push_events_total", "EVENT frames sent, such as pieces of streamed text."),
            recv_packets: m.counter("app_recv_packet_count_total", "RECVs sent: messages to clients."),
            recv_bytes: m.counter("app_recv_packet_bytes_total", "Bytes of RECVs sent. Unit: bytes."),
            recvacks: m.counter("app_recvack_packet_count_total", "RECVACKs of clients."),
            recvack_bytes: m.counter("app_recvack_packet_bytes_total", "Bytes of RECVACKs. Unit: bytes."),
        }
    }

    pub(crate) fn update(&self, push: &Push, unsettled: u64, unacked: u64) {
        let c = push.counts();
        raise(&self.delivers, c.delivers);
        raise(&self.resends, c.resends);
        raise(&self.given_up, c.given_up);
        raise(&self.misnamed, c.misnamed);
        raise(&self.untold, c.untold);
        raise(&self.missed, c.missed);
        raise(self.skipped.at(0), c.duplicates);
        raise(self.skipped.at(1), c.unsendable);
        for (place, total) in [c.offline, c.online_slave, c.online_master].into_iter().enumerate() {
            raise(self.receivers.at(place), total);
        }
        raise(&self.broken, c.broken);
        raise(&self.events, c.events);
        raise(&self.recv_packets, c.recvs);
        raise(&self.recv_bytes, c.recv_bytes);
        raise(&self.recvacks, c.recvacks);
        raise(&self.recvack_bytes, c.recvacks * RECVACK_BYTES);
        self.unsettled.set(i64::try_from(unsettled).unwrap_or(i64::MAX));
        gauge(&self.waiting, push.waiting());
        gauge(&self.connections, push.sessions().len());
        self.unacked.set(i64::try_from(unacked).unwrap_or(i64::MAX));
    }
}
