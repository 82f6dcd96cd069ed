//! Finds the addresses to which clients connect, on a single node or on one of several nodes.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::Value;

use crate::http::Api;

/// Time without an answer after which a connection checks whether its node still serves clients.
pub(super) const PROBE_AFTER_SILENCE: Duration = Duration::from_secs(1);
/// Interval of these checks.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_millis(300);

/// Failed checks after which the node counts as down.
pub(super) const PROBE_FAILURES_MAX: usize = 5;

/// Time for the connection and the login behind a balancer.
const BALANCED_LOGIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Addresses of both listeners of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// Index of the node.
    pub node: usize,
    /// Address for the binary protocol.
    pub tcp: SocketAddr,
    /// URL for JSON-RPC.
    pub ws: String,
    /// Certificate of the authority (PEM), if `tcp` is a TLS listener.
    pub ca_pem: Option<String>,
}

impl Endpoint {
    /// A listener for the binary protocol without TLS.
    pub fn tcp(node: usize, tcp: SocketAddr) -> Self {
        Self { node, tcp, ws: String::new(), ca_pem: None }
    }
}

/// Addresses of a server with one or several nodes.
#[derive(Debug, Clone)]
pub enum EndpointResolver {
    /// Nodes with known addresses. The connections are divided among them.
    Fixed(Vec<Endpoint>),
    /// One address in front of several nodes. A connection to a node that is gone may stay open and silent.
    Balanced(Endpoint),
    /// Several nodes. Each is asked for its own address, one after the other.
    Routed {
        /// API of each node.
        nodes: Arc<[Api]>,
        /// API from which clients read the messages that they have missed.
        history_api: Api,
        /// All nodes return the address of one proxy, which passes connections to any of them.
        has_shared_proxy: bool,
    },
}

impl From<SocketAddr> for EndpointResolver {
    fn from(tcp: SocketAddr) -> Self {
        Self::Fixed(vec![Endpoint::tcp(0, tcp)])
    }
}

impl EndpointResolver {
    /// Returns the address for a connection. Each `attempt` asks another node.
    pub(super) async fn resolve(&self, attempt: usize) -> anyhow::Result<Endpoint> {
        match self {
            Self::Fixed(endpoints) => Ok(endpoints[self.node_of(attempt)].clone()),
            Self::Balanced(endpoint) => Ok(endpoint.clone()),
            Self::Routed { nodes, .. } => query_route(nodes, self.node_of(attempt)).await,
        }
    }

    /// Returns the node that is asked in this attempt.
    pub(super) fn node_of(&self, attempt: usize) -> usize {
        match self {
            Self::Fixed(endpoints) => attempt % endpoints.len(),
            Self::Balanced(endpoint) => endpoint.node,
            Self::Routed { nodes, .. } => attempt % nodes.len(),
        }
    }

    /// Whether the node of this address still answers `/route`.
    pub(super) async fn is_reachable(&self, endpoint: &Endpoint) -> bool {
        match self {
            Self::Fixed(_) | Self::Balanced(_) => true,
            Self::Routed { nodes, has_shared_proxy: false, .. } => query_route(nodes, endpoint.node).await.is_ok(),
            // The shared proxy closes connections to nodes that are down.
            Self::Routed { .. } => true,
        }
    }

    /// Waits until a login at this address should be given up.
    pub(super) async fn wait_unreachable(&self, endpoint: &Endpoint) {
        match self {
            Self::Routed { has_shared_proxy: false, .. } => {}
            // The balancer may have chosen a node that is gone. The next attempt can get another one.
            Self::Balanced(_) => return tokio::time::sleep(BALANCED_LOGIN_TIMEOUT).await,
            Self::Routed { .. } | Self::Fixed(_) => return pending().await,
        }
        tokio::time::sleep(PROBE_AFTER_SILENCE).await;
        let mut failures = 0;
        while failures < PROBE_FAILURES_MAX {
            failures = if self.is_reachable(endpoint).await { 0 } else { failures + 1 };
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    /// Whether a client gives up a silent connection, because another node can serve it.
    pub(super) fn has_failover(&self) -> bool {
        !matches!(self, Self::Fixed(_))
    }

    /// Returns the API for the history, from which missed messages are read.
    pub(super) fn history_api(&self) -> Option<&Api> {
        match self {
            Self::Fixed(_) | Self::Balanced(_) => None,
            Self::Routed { history_api, .. } => Some(history_api),
        }
    }
}

/// Asks a node for its address.
async fn query_route(nodes: &[Api], node: usize) -> anyhow::Result<Endpoint> {
    let (code, text) = nodes[node].get("/route").await?;
    anyhow::ensure!(code == 200, "/route answers {code}: {text}");
    let response: Value = serde_json::from_str(&text)?;
    let get_str = |name: &str| response[name].as_str().with_context(|| format!("no {name} in {text}"));
    Ok(Endpoint { node, tcp: get_str("tcp_addr")?.parse()?, ws: get_str("ws_addr")?.to_owned(), ca_pem: None })
}
