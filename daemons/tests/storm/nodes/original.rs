//! Three nodes with the settings of the original's compose file. The gateway in front of them works like the nginx of that file: it passes
//! connections to one node after the other, whether it serves or not.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::io::{AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use wk_testkit::node::PORTS;

/// Ports of the gateway for clients: TCP, WebSocket.
const GATEWAY: [u16; 2] = [15_100, 15_200];
/// `proxy_connect_timeout` of that compose file.
const CONNECTS_WITHIN: Duration = Duration::from_secs(4);

/// Returns the environment of node `n`, counted from 1. Only the address of the gateway differs from the compose file, which tells users to change
/// it.
pub(super) fn variables(n: u8, gateway: Ipv4Addr) -> Vec<(String, String)> {
    let [tcp, ws] = GATEWAY;
    let all = [
        ("WK_CLUSTER_NODEID", format!("100{n}")),
        ("WK_STRESS", "true".into()),
        ("WK_MODE", "release".into()),
        ("WK_INTRANET_TCPADDR", format!("{gateway}:{tcp}")),
        ("WK_EXTERNAL_WSADDR", format!("ws://{gateway}:{ws}")),
        ("WK_EXTERNAL_TCPADDR", format!("{gateway}:{tcp}")),
        ("WK_CLUSTER_SERVERADDR", format!("{}:11110", name(n))),
        ("WK_CLUSTER_INITNODES", (1..=3).map(|n| format!("100{n}@{}", name(n))).collect::<Vec<_>>().join(" ")),
        ("WK_CLUSTER_APIURL", format!("http://{}:5001", name(n))),
        ("WK_TRACE_PROMETHEUSAPIURL", "http://prometheus.wk.local:9090".into()),
        ("WK_TRACE_ENDPOINT", "http://jaeger.wk.local:4318".into()),
    ];
    all.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Returns the host name of node `n` in that compose file.
pub(super) fn name(n: u8) -> String {
    format!("node{n}.wk.local")
}

/// Settings of that file that have no effect here. A node must warn about them when it starts.
pub(super) const WITHOUT_EFFECT: [&str; 2] = ["cluster.apiUrl", "environment WK_TRACE_ENDPOINT"];

/// Accepts connections until it is dropped.
#[derive(Debug)]
pub(super) struct Gateway {
    _tasks: JoinSet<()>,
}

impl Gateway {
    pub(super) async fn start(here: Ipv4Addr, nodes: &[Ipv4Addr]) -> io::Result<Self> {
        let (mut tasks, turn) = (JoinSet::new(), Arc::new(AtomicUsize::new(0)));
        for (port, (to, says_from)) in GATEWAY.into_iter().zip(PORTS.into_iter().zip([true, false])) {
            let listener = TcpListener::bind((here, port)).await?;
            let nodes: Arc<[SocketAddr]> = nodes.iter().map(|ip| SocketAddr::from((*ip, to))).collect();
            tasks.spawn(serve(listener, nodes, Arc::clone(&turn), says_from));
        }
        Ok(Self { _tasks: tasks })
    }
}

/// `says_from`: send the client's address to the nodes (`proxy_protocol on`).
async fn serve(listener: TcpListener, nodes: Arc<[SocketAddr]>, turn: Arc<AtomicUsize>, says_from: bool) {
    let mut open = JoinSet::new();
    while let Ok((client, from)) = listener.accept().await {
        let (nodes, turn) = (Arc::clone(&nodes), Arc::clone(&turn));
        open.spawn(async move {
            // An error breaks only this client's connection.
            drop(carry(client, from, &nodes, &turn, says_from).await);
        });
        while open.try_join_next().is_some() {}
    }
}

async fn carry(mut client: TcpStream, from: SocketAddr, nodes: &[SocketAddr], turn: &AtomicUsize, says_from: bool) -> io::Result<()> {
    for _ in nodes {
        let to = nodes[turn.fetch_add(1, Ordering::Relaxed) % nodes.len()];
        let Ok(Ok(mut node)) = tokio::time::timeout(CONNECTS_WITHIN, TcpStream::connect(to)).await else { continue };
        if says_from {
            let line = format!("PROXY TCP4 {} {} {} {}\r\n", from.ip(), to.ip(), from.port(), to.port());
            node.write_all(line.as_bytes()).await?;
        }
        copy_bidirectional(&mut client, &mut node).await?;
        return Ok(());
    }
    Ok(())
}
