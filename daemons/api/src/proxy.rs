//! Forwards requests from a follower to the serving node (`docs/internals/replication.md` §16).
//!
//! [`Proxy`] sends the requests. [`ProxyServer`] receives them on the serving node, through the socket that its api has
//! for other nodes. A connection begins with [`PREFACE`] and the number of a [`Port`]. The serving node answers with
//! the preface when it accepts requests for that port. No request is sent before this answer, so if it is missing, no
//! request was carried out. After it, the connection uses HTTP/1.1, and each request carries the address of its client.
//!
//! Deliberately absent: any validation of the request. The caller's [`Retry`] says whether it may be sent twice.

mod client;
mod headers;
mod replay_body;
mod retry;
mod server;
mod upstream;

pub(crate) use client::BODY_INCOMPLETE;
pub use client::Proxy;
pub(crate) use headers::NODE_ID_HEADER;
pub use retry::Retry;
pub use server::{ClientMsgNo, ProxyServer};

use crate::limits::CLIENT_RESPONSE_TIMEOUT;

use crate::listen::Timeouts;

/// First bytes of a connection, in both directions.
const PREFACE: [u8; 8] = *b"wk-http1";

/// A port whose requests are forwarded. The numbers are sent to the other node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Port {
    /// Business API.
    Http = 0,
    /// Business API with TLS, which the forwarding node decrypts.
    Https = 1,
    /// Pages for operators.
    Manager = 2,
    /// The chat demo.
    Demo = 3,
    /// The port for clients. If it uses TLS, the forwarding node decrypts it.
    Clients = 4,
}

impl Port {
    /// All ports, in the order of their numbers.
    pub const ALL: [Self; 5] = [Self::Http, Self::Https, Self::Manager, Self::Demo, Self::Clients];

    /// Name of the port's listener, if it is passed to the process.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
            Self::Manager => "manager",
            Self::Demo => "demo",
            Self::Clients => "clients",
        }
    }

    /// Whether clients use TLS on this port.
    #[must_use]
    pub const fn has_tls(self, config: &wk_config::Config) -> bool {
        matches!(self, Self::Https) || matches!(self, Self::Clients) && config.clients.tls
    }

    /// Timeouts of its connections.
    #[must_use]
    pub fn timeouts(self, config: &wk_config::Config) -> Timeouts {
        match self {
            Self::Clients => Timeouts { idle: config.clients.idle_timeout, response: Some(CLIENT_RESPONSE_TIMEOUT) },
            _ => Timeouts::default(),
        }
    }
}

#[cfg(test)]
mod tests;
