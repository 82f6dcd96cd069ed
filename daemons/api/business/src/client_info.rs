//! Information about the client of a request: its address, also behind a proxy, the node to which it is connected, and
//! whether it has authenticated.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::{Extensions, HeaderMap};
use wk_config::Network;
use wk_types::NodeId;

/// Address of the client, for routes that need it. For a request that another node forwarded, it is the client's
/// address as that node sees it.
#[derive(Debug, Clone, Copy)]
pub struct PeerAddr(pub SocketAddr);

/// Node to which the client is connected. Set if that node has forwarded the request.
#[derive(Debug, Clone, Copy)]
pub struct ForwardedBy(pub NodeId);

/// Whether the client of a connection has passed the authentication of its port. Clones share the flag.
#[derive(Debug, Clone, Default)]
pub struct AuthFlag(Arc<AtomicBool>);

impl AuthFlag {
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Marks the client of this request as authenticated. If a port has too many connections, it closes those of
/// unauthenticated clients first.
pub fn mark_authenticated(extensions: &Extensions) {
    if let Some(flag) = extensions.get::<AuthFlag>() {
        flag.0.store(true, Ordering::Relaxed);
    }
}

/// Trusted proxies: those on this machine, and those of `proxyProtocol.trusted`. Forwarding headers from other peers
/// are ignored.
#[derive(Debug, Clone, Default)]
pub struct TrustedProxies(Arc<[Network]>);

impl TrustedProxies {
    /// Parses `proxyProtocol.trusted`. Invalid networks are ignored here, because the gateway refuses to start with
    /// them.
    pub fn parse(trusted: &[String]) -> Self {
        Self(trusted.iter().filter_map(|text| text.parse().ok()).collect())
    }

    /// Returns a header that a proxy has set. Empty: it is missing, or `peer` is not trusted.
    pub fn trusted_header<'a>(&self, peer: IpAddr, headers: &'a HeaderMap, name: &str) -> &'a str {
        if !Network::is_trusted_proxy(&self.0, peer) {
            return "";
        }
        // A proxy may append its line to those that the client has sent.
        headers.get_all(name).iter().next_back().and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    /// Returns the address of the client.
    pub fn client_ip(&self, peer: IpAddr, headers: &HeaderMap) -> IpAddr {
        let last = self.trusted_header(peer, headers, "x-forwarded-for").rsplit(',').next();
        last.and_then(|last| last.trim().parse().ok()).unwrap_or(peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarded_header_is_trusted_only_from_known_proxies() {
        let proxies = TrustedProxies::parse(&["172.18.0.0/16".to_owned()]);
        let lines = ["8.8.8.8", "9.9.9.9, 1.2.3.4"];
        let headers =
            lines.into_iter().map(|line| ("x-forwarded-for".parse().unwrap(), line.parse().unwrap())).collect();
        for (peer, client) in [("127.0.0.1", "1.2.3.4"), ("::ffff:172.18.0.2", "1.2.3.4"), ("10.0.0.1", "10.0.0.1")] {
            assert_eq!(proxies.client_ip(peer.parse().unwrap(), &headers).to_string(), client);
        }
    }
}
