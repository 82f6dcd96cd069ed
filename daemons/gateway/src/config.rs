//! Settings that the gateway takes from the configuration file.

use std::net::IpAddr;
use std::sync::Arc;

use wk_config::{Network, ParseNetworkError, Reactor};
use wk_link::TokenPolicy;
use wk_os::clock::millis;
use wk_types::visitors::Visitors;
use wk_types::{Incarnation, JsonDialect, NodeId};
use wk_wire::detect::ProxyMode;

use crate::limits;

/// Settings of the reactors. Times are in ms, like the reactors' clock.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Whether io_uring or epoll serves the sockets.
    pub driver: Reactor,
    /// This node. Part of connection ids, and sent in CONNACK.
    pub node: NodeId,
    /// Instance number of this gateway on its node. Part of connection ids.
    pub instance_slot: u16,
    /// Random id of this run of the gateway. The counter in connection ids starts at a value derived from it, so that
    /// ids of an earlier run are not reused.
    pub incarnation: Incarnation,
    /// Whether PROXY headers are accepted.
    pub proxy_mode: ProxyMode,
    /// Peers besides this machine whose PROXY headers and forwarding headers are believed (client.md §2.4). Addresses
    /// from these headers are only displayed. The limit of connections per address uses the address of the socket.
    pub trusted_proxies: Arc<[Network]>,
    /// JSON-RPC is allowed.
    pub json_rpc_enabled: bool,
    /// Dialect of the connections whose URL names none.
    pub json_dialect: JsonDialect,
    /// Which logins need a token. Visitors without one cannot subscribe to data channels.
    pub token_policy: TokenPolicy,
    /// Longest pause between received bytes before the CONNECT is complete. Unit: ms.
    pub first_bytes_timeout_ms: u64,
    /// Longest time between CONNECT and CONNACK. Unit: ms.
    pub login_timeout_ms: u64,
    /// Longest time from accept to CONNACK. Unit: ms.
    pub handshake_timeout_ms: u64,
    /// Longest time from accept to CONNACK with all extensions. Unit: ms.
    pub extended_login_timeout_ms: u64,
    /// Idle limit of an authenticated connection. Unit: ms.
    pub idle_timeout_ms: u64,
    /// A WebSocket client gets a PING after it has sent nothing for this time. Unit: ms.
    pub ping_after_ms: u64,
    /// A connection is closed if output is waiting and the client reads nothing for this time. Unit: ms.
    pub stall_timeout_ms: u64,
    /// Longest time from accept to the first received byte, while the gateway is stopping. Unit: ms.
    pub quiesce_silence_timeout_ms: u64,
    /// Longest time for which input is read and discarded after the gateway has half-closed a connection. Unit: ms.
    pub linger_ms: u64,
    /// Largest frame body. Unit: bytes.
    pub frame_bytes_max: usize,
    /// Maximum number of unanswered SENDs of one connection.
    pub pending_sends_max: u32,
    /// Maximum total size of the unanswered SENDs of one connection. Unit: bytes.
    pub pending_send_bytes_max: u32,
    /// Maximum size of the SENDs that are held back for one connection. At this size the connection is no longer read.
    /// Unit: bytes.
    pub parked_bytes_max: usize,
    /// Maximum buffered input of all connections together. Unit: bytes.
    pub input_total_bytes_max: u64,
    /// SENDs are refused during overload.
    pub sheds_load: bool,
    /// Maximum unsent output of one connection. Unit: bytes.
    pub output_bytes_max: usize,
    /// Maximum unsent output of all connections together. Unit: bytes.
    pub output_total_bytes_max: u64,
    /// Maximum number of connections from one address; 0: no limit.
    pub conns_per_address_max: u32,
    /// If there is not enough locked memory for the io_uring rings, their creation is retried for this time. Unit: ms.
    pub io_uring_retry_timeout_ms: u64,
}

impl Settings {
    /// Reads the settings from the resolved configuration.
    ///
    /// # Errors
    /// An entry of `proxyProtocol.trusted` is neither an address nor a network.
    pub fn from_config(
        config: &wk_config::Config,
        instance_slot: u16,
        incarnation: Incarnation,
    ) -> Result<Self, ParseNetworkError> {
        let limits = &config.limits;
        let trusted_proxies =
            config.proxy_protocol.trusted.iter().map(|text| text.parse()).collect::<Result<_, _>>()?;
        Ok(Self {
            driver: config.gateway.reactor,
            node: NodeId(config.cluster.node_id.id),
            instance_slot,
            incarnation,
            proxy_mode: match config.proxy_protocol.mode {
                wk_config::ProxyMode::Auto => ProxyMode::Auto,
                wk_config::ProxyMode::Off => ProxyMode::Off,
                wk_config::ProxyMode::Required => ProxyMode::Required,
            },
            trusted_proxies,
            json_rpc_enabled: !config.disable_json_rpc,
            json_dialect: match config.gateway.json_rpc_dialect {
                wk_config::JsonRpcDialect::V2 => JsonDialect::V2,
                wk_config::JsonRpcDialect::V3 => JsonDialect::V3,
            },
            token_policy: TokenPolicy {
                token_auth_on: config.token_auth_on,
                visitors_on: config.customer_service.visitors_on,
                visitors: Visitors::with_suffix(&config.customer_service.visitors_suffix),
            },
            handshake_timeout_ms: millis(limits.handshake_timeout),
            idle_timeout_ms: millis(config.conn_idle_time),
            ping_after_ms: millis(config.gateway.ping_after),
            frame_bytes_max: limits.frame_bytes.as_usize(),
            pending_sends_max: limits.frames_unsettled,
            pending_send_bytes_max: u32::try_from(limits.bytes_unsettled.0).unwrap_or(u32::MAX),
            parked_bytes_max: limits.parse_ahead_bytes.as_usize(),
            output_bytes_max: limits.outbound_bytes.as_usize(),
            output_total_bytes_max: config.outbound_total_bytes() as u64,
            sheds_load: limits.shed_load,
            conns_per_address_max: limits.connections_per_address,
            ..Self::default()
        })
    }

    /// True when PROXY headers and forwarding headers of this peer are trusted.
    pub fn is_trusted_proxy(&self, peer: IpAddr) -> bool {
        Network::is_trusted_proxy(&self.trusted_proxies, peer)
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            driver: Reactor::Auto,
            node: NodeId(1),
            instance_slot: 0,
            incarnation: 1,
            proxy_mode: ProxyMode::Auto,
            trusted_proxies: Arc::from([]),
            json_rpc_enabled: true,
            json_dialect: JsonDialect::V2,
            token_policy: TokenPolicy::default(),
            first_bytes_timeout_ms: millis(limits::FIRST_BYTES_TIMEOUT),
            login_timeout_ms: millis(limits::LOGIN_TIMEOUT),
            handshake_timeout_ms: millis(limits::HANDSHAKE_TIMEOUT),
            extended_login_timeout_ms: millis(limits::EXTENDED_LOGIN_TIMEOUT),
            idle_timeout_ms: 180_000,
            ping_after_ms: millis(limits::WS_PING_AFTER),
            stall_timeout_ms: millis(limits::OUTPUT_STALL_TIMEOUT),
            quiesce_silence_timeout_ms: millis(limits::QUIESCE_SILENCE_TIMEOUT),
            linger_ms: millis(limits::LINGER_TIMEOUT),
            frame_bytes_max: wk_types::limits::FRAME_BODY_BYTES_MAX,
            pending_sends_max: limits::PENDING_SENDS_MAX,
            pending_send_bytes_max: limits::PENDING_SEND_BYTES_MAX,
            parked_bytes_max: limits::PARKED_BYTES_MAX,
            output_bytes_max: limits::OUTPUT_BYTES_MAX,
            output_total_bytes_max: limits::OUTPUT_TOTAL_BYTES_MAX.get() as u64,
            input_total_bytes_max: limits::INPUT_TOTAL_BYTES_MAX.get() as u64,
            sheds_load: true,
            conns_per_address_max: 0,
            io_uring_retry_timeout_ms: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use wk_testkit::reload::assert_readers_declared;
    use wk_types::Daemon;

    use super::*;

    #[test]
    fn default_settings_match_default_config() {
        let defaults = Settings::default();
        let from_config = Settings::from_config(&wk_config::Config::default(), 0, 1).unwrap();
        assert_eq!(
            (defaults.pending_sends_max, defaults.pending_send_bytes_max),
            (from_config.pending_sends_max, from_config.pending_send_bytes_max)
        );
        assert_eq!(
            (defaults.handshake_timeout_ms, defaults.idle_timeout_ms),
            (from_config.handshake_timeout_ms, from_config.idle_timeout_ms)
        );
        assert_eq!((defaults.driver, defaults.ping_after_ms), (from_config.driver, from_config.ping_after_ms));
        assert_eq!(
            (defaults.parked_bytes_max, defaults.output_bytes_max),
            (from_config.parked_bytes_max, from_config.output_bytes_max)
        );
        assert_eq!(defaults.output_total_bytes_max, from_config.output_total_bytes_max);
        assert_eq!(defaults.frame_bytes_max, from_config.frame_bytes_max);
    }

    #[test]
    fn reload_reaches_every_key_that_is_read() {
        assert_readers_declared(Daemon::Gateway, |file| {
            let listeners = (file.addr, file.ws_addr, file.wss_addr, file.tls_addr, file.tls_files());
            format!(
                "{:?}",
                (Settings::from_config(file, 0, 1).unwrap(), listeners, file.sub_reactors(2, None), &file.links)
            )
        });
    }
}
