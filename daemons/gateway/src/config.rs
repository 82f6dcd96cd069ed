//! Settings that the gateway takes from the configuration file.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use wk_config::{BadNetwork, Network, Reactor};
use wk_types::visitors::Visitors;
use wk_types::{Incarnation, NodeId};
use wk_wire::detect::ProxyMode;

use crate::limits;

/// Settings of the reactors. Times are in ms, like the reactors' clock.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Whether io_uring or epoll serves the sockets.
    pub reactor: Reactor,
    /// This node. Part of connection ids, and sent in CONNACK.
    pub node: NodeId,
    /// Instance number of this gateway on its node. Part of connection ids.
    pub slot: u16,
    /// Random id of this run of the gateway. The counter in connection ids starts at a value derived from it, so that ids of an earlier run are not
    /// reused.
    pub incarnation: Incarnation,
    /// Whether PROXY headers are accepted.
    pub proxy: ProxyMode,
    /// Peers that may send PROXY headers and `X-Forwarded-For`. If empty, all peers may, as in the original server (client.md §2.4). Addresses from
    /// these headers are only displayed. The limit of connections per address uses the address of the socket.
    pub trusted: Arc<[Network]>,
    /// JSON-RPC is allowed.
    pub json: bool,
    /// Users who can log in without a token. If they do, they cannot subscribe to data channels.
    pub visitors: Visitors,
    /// Longest pause between received bytes before the CONNECT is complete. Unit: ms.
    pub first_bytes_ms: u64,
    /// Longest time between CONNECT and CONNACK. Unit: ms.
    pub login_ms: u64,
    /// Longest time from accept to CONNACK. Unit: ms.
    pub handshake_ms: u64,
    /// Longest time from accept to CONNACK while no worker is available for the user. Unit: ms.
    pub away_ms: u64,
    /// Idle limit of an authenticated connection. Unit: ms.
    pub idle_ms: u64,
    /// A WebSocket client gets a PING after it has sent nothing for this time. Unit: ms.
    pub ping_after_ms: u64,
    /// A connection is closed if output is waiting and the client reads nothing for this time. Unit: ms.
    pub stall_ms: u64,
    /// Longest time from accept to the first received byte, while the gateway is stopping. Unit: ms.
    pub silent_ms: u64,
    /// Longest time for which input is read and discarded after the gateway has half-closed a connection. Unit: ms.
    pub linger_ms: u64,
    /// Largest frame body. Unit: bytes.
    pub frame_bytes_max: usize,
    /// Maximum number of unanswered SENDs of one connection.
    pub sends_open_max: u32,
    /// Maximum total size of the unanswered SENDs of one connection. Unit: bytes.
    pub sends_open_bytes_max: u32,
    /// Maximum size of the SENDs that are held back for one connection. At this size the connection is no longer read. Unit: bytes.
    pub parked_bytes_max: usize,
    /// Maximum unsent output of one connection. Unit: bytes.
    pub output_bytes_max: usize,
    /// Maximum unsent output of all connections together. Unit: bytes.
    pub output_total_bytes_max: u64,
    /// Maximum number of connections from one address; 0: no limit.
    pub per_address_max: u32,
    /// If there is not enough locked memory for the io_uring rings, their creation is retried for this time. Unit: ms.
    pub rings_within_ms: u64,
}

impl Settings {
    /// Reads the settings from the resolved configuration.
    ///
    /// # Errors
    /// An entry of `proxyProtocol.trusted` is neither an address nor a network.
    pub fn from_config(config: &wk_config::Config, slot: u16, incarnation: Incarnation) -> Result<Self, BadNetwork> {
        let limits = &config.limits;
        let trusted = config.proxy_protocol.trusted.iter().map(|text| text.parse()).collect::<Result<_, _>>()?;
        Ok(Self {
            reactor: config.gateway.reactor,
            node: NodeId(config.cluster.node_id),
            slot,
            incarnation,
            proxy: match config.proxy_protocol.mode {
                wk_config::ProxyMode::Auto => ProxyMode::Auto,
                wk_config::ProxyMode::Off => ProxyMode::Off,
                wk_config::ProxyMode::Required => ProxyMode::Required,
            },
            trusted,
            json: !config.disable_json_rpc,
            visitors: config.visitors(),
            handshake_ms: ms(limits.handshake_timeout),
            idle_ms: ms(config.conn_idle_time),
            ping_after_ms: ms(config.gateway.ping_after),
            frame_bytes_max: limits.frame_bytes.as_usize(),
            sends_open_max: limits.frames_unsettled,
            sends_open_bytes_max: u32::try_from(limits.bytes_unsettled.0).unwrap_or(u32::MAX),
            parked_bytes_max: limits.parse_ahead_bytes.as_usize(),
            output_bytes_max: limits.outbound_bytes.as_usize(),
            output_total_bytes_max: limits.outbound_total_bytes.0,
            per_address_max: limits.connections_per_address,
            ..Self::default()
        })
    }

    /// True when PROXY headers and forwarding headers of this peer are trusted.
    pub fn trusts(&self, peer: IpAddr) -> bool {
        self.trusted.is_empty() || self.trusted.iter().any(|network| network.contains(peer))
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            reactor: Reactor::Auto,
            node: NodeId(1),
            slot: 0,
            incarnation: 1,
            proxy: ProxyMode::Auto,
            trusted: Arc::from([]),
            json: true,
            visitors: Visitors::default(),
            first_bytes_ms: ms(limits::FIRST_BYTES_TIMEOUT),
            login_ms: ms(limits::LOGIN_TIMEOUT),
            handshake_ms: ms(limits::HANDSHAKE_TIMEOUT),
            away_ms: ms(limits::HANDSHAKE_AWAY_TIMEOUT),
            idle_ms: 180_000,
            ping_after_ms: ms(limits::PING_AFTER),
            stall_ms: ms(limits::OUTPUT_STALL_TIMEOUT),
            silent_ms: ms(limits::QUIESCE_SILENT_TIMEOUT),
            linger_ms: ms(limits::LINGER_TIMEOUT),
            frame_bytes_max: wk_types::limits::FRAME_BODY_BYTES_MAX,
            sends_open_max: limits::SENDS_OPEN_MAX,
            sends_open_bytes_max: limits::SENDS_OPEN_BYTES_MAX,
            parked_bytes_max: limits::PARKED_BYTES_MAX,
            output_bytes_max: limits::OUTPUT_BYTES_MAX,
            output_total_bytes_max: limits::OUTPUT_TOTAL_BYTES_MAX,
            per_address_max: 0,
            rings_within_ms: 0,
        }
    }
}

pub(crate) fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_equal_the_defaults_of_the_file() {
        let ours = Settings::default();
        let file = Settings::from_config(&wk_config::Config::default(), 0, 1).unwrap();
        assert_eq!((ours.sends_open_max, ours.sends_open_bytes_max), (file.sends_open_max, file.sends_open_bytes_max));
        assert_eq!((ours.handshake_ms, ours.idle_ms), (file.handshake_ms, file.idle_ms));
        assert_eq!((ours.reactor, ours.ping_after_ms), (file.reactor, file.ping_after_ms));
        assert_eq!((ours.parked_bytes_max, ours.output_bytes_max), (file.parked_bytes_max, file.output_bytes_max));
        assert_eq!(ours.output_total_bytes_max, file.output_total_bytes_max);
        assert_eq!(ours.frame_bytes_max, file.frame_bytes_max);
    }
}
