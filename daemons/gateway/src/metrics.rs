//! Metrics of the gateway. Metrics of the original server keep their names (`app_*`, `system_*`), so that existing
//! dashboards work. New names begin with `wk_gateway_`. The `app_*` metrics for SEND, RECV and RECVACK are exported
//! only by the workers, so that a sum over all daemons does not count these frames twice.

use wk_telemetry::{CounterVec, Histogram, HistogramVec, IntCounter, IntGauge, LATENCY_BUCKETS_S};

use crate::messages::CloseReason;

/// Steps of a reexec to a new gateway program. Clients wait during all of them. `leave`: the old program stops and
/// executes the new one. `read`: the new program reads the state. `serve`: the new program starts to serve clients.
pub const REEXEC_STEPS: [&str; 3] = ["leave", "read", "serve"];

/// Number of packets, and their bytes.
#[derive(Debug, Clone)]
pub struct PacketCounters {
    pub count: IntCounter,
    pub bytes: IntCounter,
}

impl PacketCounters {
    /// Counts a packet of `len` bytes.
    pub fn add(&self, len: usize) {
        self.count.inc();
        self.bytes.inc_by(len as u64);
    }
}

/// Part of a gauge that one thread contributes.
#[derive(Debug)]
pub struct GaugeShare {
    gauge: IntGauge,
    value: i64,
}

impl GaugeShare {
    pub fn new(gauge: &IntGauge) -> Self {
        Self { gauge: gauge.clone(), value: 0 }
    }

    pub fn set(&mut self, value: impl TryInto<i64>) {
        let value = value.try_into().unwrap_or(i64::MAX);
        if value != self.value {
            self.gauge.add(value - self.value);
            self.value = value;
        }
    }
}

macro_rules! metrics {
    ($(#[$doc:meta])* counters { $($counter:ident = $cname:literal, $chelp:literal;)* }
     gauges { $($gauge:ident = $gname:literal, $ghelp:literal;)* }
     packets { $($packets:ident = $pcount:literal, $pbytes:literal, $phelp:literal;)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone)]
        pub struct Metrics {
            $(#[doc = $chelp] pub $counter: IntCounter,)*
            $(#[doc = $ghelp] pub $gauge: IntGauge,)*
            $(#[doc = $phelp] pub $packets: PacketCounters,)*
            /// Connections that ended, by reason: see [`CloseReason`].
            pub closed: CounterVec,
            /// Time from accepting a SEND until its SENDACK is queued for the client. Time in which the SEND was held
            /// back is not included. Each reactor collects its values locally and adds them once per round. Unit: s.
            pub sendack_seconds: Histogram,
            /// Duration of each step of the reexec that started this program: see [`REEXEC_STEPS`]. Unit: s.
            pub reexec_seconds: HistogramVec,
        }

        impl Metrics {
            pub fn new(registry: &wk_telemetry::Metrics) -> Self {
                Self {
                    $($counter: registry.counter($cname, $chelp),)*
                    $($gauge: registry.gauge($gname, $ghelp),)*
                    $($packets: PacketCounters { count: registry.counter($pcount, $phelp),
                        bytes: registry.counter($pbytes, $phelp) },)*
                    closed: registry.counter_vec(
                        "wk_gateway_conns_closed_total",
                        "Connections that ended, by reason.",
                        "reason",
                        &CloseReason::NAMES,
                    ),
                    sendack_seconds: registry.histogram(
                        "wk_gateway_sendack_seconds",
                        "Time from accepting a SEND until its SENDACK is queued, without the time it was held back. \
                         Unit: s.",
                        LATENCY_BUCKETS_S,
                    ),
                    reexec_seconds: registry.histogram_vec(
                        "wk_gateway_reexec_seconds",
                        "Time that clients waited for each step of the reexec that started this program. Unit: s.",
                        LATENCY_BUCKETS_S,
                        ("step", &REEXEC_STEPS),
                    ),
                }
            }
        }
    };
}

metrics! {
    /// Counters of one gateway. Cheap to clone.
    counters {
        bytes_in = "system_extranet_incoming_bytes_total", "Bytes received from clients.";
        bytes_out = "system_extranet_outgoing_bytes_total", "Bytes sent to clients.";
        accepted = "wk_gateway_conns_accepted_total", "Connections accepted.";
        tls_sessions = "wk_gateway_tls_sessions_total", "TLS handshakes that succeeded.";
        accept_errors = "wk_gateway_accept_errors_total", "Accepts that failed.";
        rounds = "wk_gateway_reactor_rounds_total", "Iterations of the event loops of the reactors.";
        socket_sends = "wk_gateway_socket_sends_total", "Writes to sockets: one for each connection and round.";
        buffers_exhausted = "wk_gateway_receive_buffers_dry_total",
            "Reads that waited because all buffers of a reactor were in use.";
        reads_paused = "wk_gateway_reads_paused_total",
            "Times that reading from a client was paused because of its buffered input.";
        sends_blocked = "wk_gateway_sends_starved_total",
            "SENDs held back because a link was full or no message ids were left.";
        sends_ignored = "wk_gateway_sends_ignored_total", "SENDs of connections that are being kicked.";
        recvacks_ignored = "wk_gateway_recvacks_ignored_total",
            "RECVACKs of connections without an unacknowledged RECV: dropped.";
        ws_pings = "wk_gateway_ws_pings_total", "PINGs sent on silent WebSockets.";
        sends_expired = "wk_gateway_sends_late_total",
            "SENDs that no worker answered in time: refused by the gateway, or their connection was closed.";
        sends_shed = "wk_gateway_sends_shed_total", "SENDs refused because the node was overloaded.";
        sends_refused = "wk_gateway_sends_refused_total", "SENDs whose SENDACK has any reason other than success.";
        late_sendacks = "wk_gateway_answers_late_total",
            "SENDACKs that came after the gateway had answered, or twice: dropped.";
        output_orphans = "wk_gateway_output_orphans_total",
            "Responses and messages of workers for connections that are gone: dropped.";
        poisoned = "wk_gateway_items_poisoned_total",
            "Items that crashed two workers: refused and written to quarantine.";
        item_errors = "wk_gateway_item_errors_total",
            "Responses and messages of workers that could not be read: dropped.";
        id_renewals = "wk_gateway_id_blocks_total", "Renewals of the lease for message ids.";
        id_renewal_errors = "wk_gateway_id_errors_total", "Renewals that failed and were repeated.";
    }
    gauges {
        conns = "app_conn_count_total", "Open client connections of this gateway.";
        sessions = "wk_gateway_sessions", "Connections that are logged in.";
        logins_queued = "wk_gateway_logins_queued", "Clients that wait for a TLS handshake or for a user worker.";
        in_flight = "wk_gateway_sends_in_flight", "SENDs that a worker has and that are not answered yet.";
        ids_available = "wk_gateway_ids", "Message ids that can still be made before the lease is renewed.";
        output_bytes = "wk_gateway_output_bytes",
            "Output that waits for all connections. Bound: limits.outboundTotalBytes.";
        event_batch_len = "wk_gateway_events", "Number of events in the last batch that a reactor passed to its hub.";
        sends_held = "wk_gateway_held", "1 while SENDs are held back because a link to a worker is full.";
    }
    packets {
        connect = "app_conn_packet_count_total", "app_conn_packet_bytes_total",
            "CONNECTs, which are logins of clients, and their bytes.";
        connack = "app_connack_packet_count_total", "app_connack_packet_bytes_total",
            "CONNACKs, the responses to logins, and their bytes.";
        send = "wk_gateway_send_packets_total", "wk_gateway_send_bytes_total",
            "SENDs passed to workers, and their bytes.";
        sendack = "app_sendack_packet_count_total", "app_sendack_packet_bytes_total",
            "SENDACKs, the responses to messages, and their bytes.";
        recv = "wk_gateway_recv_packets_total", "wk_gateway_recv_bytes_total",
            "RECVs received from push workers, and their bytes.";
        recvack = "wk_gateway_recvack_packets_total", "wk_gateway_recvack_bytes_total",
            "RECVACKs passed to push workers, and their bytes.";
        ping = "app_ping_count_total", "app_ping_bytes_total", "PINGs of clients, and their bytes.";
        pong = "app_pong_count_total", "app_pong_bytes_total", "PONGs sent to clients, and their bytes.";
    }
}
