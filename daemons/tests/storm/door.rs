//! Finds the addresses (*doors*) to which clients connect, on a single node or on one of several nodes.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::Value;
use wk_testkit::http::Api;

/// Time without an answer after which a connection checks whether its node still serves clients.
pub(crate) const DOUBT_AFTER: Duration = Duration::from_secs(1);
/// Interval of these checks.
pub(crate) const ASK_EVERY: Duration = Duration::from_millis(300);

/// Failed checks after which the node counts as down.
pub(crate) const ASKED_MAX: usize = 5;

/// Addresses of both listeners of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Door {
    pub node: usize,
    pub tcp: SocketAddr,
    pub ws: String,
}

/// Addresses of a server with one or several nodes.
#[derive(Debug, Clone)]
pub(crate) enum Doors {
    /// A single node.
    One(Door),
    /// Several nodes. Each is asked for its own address, one after the other.
    Named {
        nodes: Arc<[Api]>,
        history: Api,
        /// All nodes return the address of one gateway, which passes connections to any of them.
        shared: bool,
    },
}

impl Doors {
    /// Returns the address for a connection. Each `turn` asks another node.
    pub(crate) async fn door(&self, turn: usize) -> anyhow::Result<Door> {
        match self {
            Self::One(door) => Ok(door.clone()),
            Self::Named { nodes, .. } => named(nodes, turn % nodes.len()).await,
        }
    }

    /// Whether the node of this address still answers `/route`.
    pub(crate) async fn is_open(&self, door: &Door) -> bool {
        match self {
            Self::One(_) => true,
            Self::Named { nodes, shared: false, .. } => named(nodes, door.node).await.is_ok(),
            // The shared gateway closes connections to nodes that are down.
            Self::Named { .. } => true,
        }
    }

    /// Waits until the node has failed several checks.
    pub(crate) async fn closed(&self, door: &Door) {
        if !matches!(self, Self::Named { shared: false, .. }) {
            return pending().await;
        }
        tokio::time::sleep(DOUBT_AFTER).await;
        let mut asked = 0;
        while asked < ASKED_MAX {
            asked = if self.is_open(door).await { 0 } else { asked + 1 };
            tokio::time::sleep(ASK_EVERY).await;
        }
    }

    /// Returns the API for the history, from which missed messages are read.
    pub(crate) fn history(&self) -> Option<&Api> {
        match self {
            Self::One(_) => None,
            Self::Named { history, .. } => Some(history),
        }
    }
}

/// Asks a node for its address.
async fn named(nodes: &[Api], node: usize) -> anyhow::Result<Door> {
    let (code, text) = nodes[node].get("/route").await?;
    anyhow::ensure!(code == 200, "/route answers {code}: {text}");
    let answer: Value = serde_json::from_str(&text)?;
    let field = |name: &str| answer[name].as_str().with_context(|| format!("no {name} in {text}"));
    Ok(Door { node, tcp: field("tcp_addr")?.parse()?, ws: field("ws_addr")?.to_owned() })
}
