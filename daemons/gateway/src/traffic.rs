//! Traffic counters of each connection since its login, for operators.

use std::net::SocketAddr;

use wk_types::ConnId;

/// Counters for one direction of a connection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FlowCounters {
    /// Number of SENDs or RECVs.
    pub msgs: u32,
    /// Number of all binary frames or JSON-RPC messages.
    pub packets: u32,
    /// Bytes of [`FlowCounters::msgs`].
    pub msg_bytes: u64,
    /// Bytes of [`FlowCounters::packets`].
    pub packet_bytes: u64,
}

impl FlowCounters {
    /// Counts a frame of any kind.
    pub fn record_packet(&mut self, len: usize) {
        self.packets = self.packets.saturating_add(1);
        self.packet_bytes += len as u64;
    }

    /// Counts a SEND or RECV, both as a message and as a packet.
    pub fn record_message(&mut self, len: usize) {
        self.msgs = self.msgs.saturating_add(1);
        self.msg_bytes += len as u64;
        self.record_packet(len);
    }
}

/// Traffic in both directions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// From the client.
    pub received: FlowCounters,
    /// To the client.
    pub sent: FlowCounters,
}

const _: () = assert!(size_of::<Traffic>() <= 48, "this size adds to the memory of every idle connection");

impl Traffic {
    /// Counters right after the login. COMPAT: the CONNACK counts as one sent packet of 0 bytes.
    pub const AFTER_LOGIN: Self = Self {
        received: FlowCounters { msgs: 0, packets: 0, msg_bytes: 0, packet_bytes: 0 },
        sent: FlowCounters { msgs: 0, packets: 1, msg_bytes: 0, packet_bytes: 0 },
    };
}

/// State of a connection at one moment, as its reactor sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnStats {
    pub conn: ConnId,
    /// Address of the client, as far as it is known.
    pub peer: SocketAddr,
    /// Traffic since the login.
    pub traffic: Traffic,
    /// Output that waits for the client. Unit: bytes.
    pub pending_bytes: usize,
    /// Time when the client last sent something. Unit: monotonic ms.
    pub last_active_ms: u64,
}

/// One batch of a scan over a reactor's connections. A batch is a fixed range of indexes, so no connection appears in
/// two batches.
#[derive(Debug, Default)]
pub struct StatsBatch {
    /// Connections that are not about to end.
    pub stats: Vec<ConnStats>,
    /// First index of the next batch; `None`: this is the last batch.
    pub next_index: Option<usize>,
}
