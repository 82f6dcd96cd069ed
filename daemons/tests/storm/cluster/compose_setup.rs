//! Three nodes with the settings of the original's compose file. The proxy in front of them works like the nginx of
//! that file: it passes connections to one node after the other, whether it serves or not.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::io::{AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use wk_testkit::node::MACHINE_PORTS;

/// Ports of the proxy for clients: TCP, WebSocket.
const PROXY_PORTS: [u16; 2] = [15_100, 15_200];
/// `proxy_connect_timeout` of that compose file.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// Returns the environment of node `n`, counted from 1. It differs from the compose file only where users must change
/// it: the address of the proxy, a cluster token, and no `WK_STRESS`.
pub(super) fn node_env(n: u8, proxy_ip: Ipv4Addr) -> Vec<(String, String)> {
    let [tcp, ws] = PROXY_PORTS;
    let vars = [
        ("WK_CLUSTER_NODEID", format!("100{n}")),
        ("WK_CLUSTER_TOKEN", "sixteen letters.".into()),
        ("WK_MODE", "release".into()),
        ("WK_INTRANET_TCPADDR", format!("{proxy_ip}:{tcp}")),
        ("WK_EXTERNAL_WSADDR", format!("ws://{proxy_ip}:{ws}")),
        ("WK_EXTERNAL_TCPADDR", format!("{proxy_ip}:{tcp}")),
        ("WK_CLUSTER_SERVERADDR", format!("{}:11110", host_name(n))),
        ("WK_CLUSTER_INITNODES", (1..=3).map(|n| format!("100{n}@{}", host_name(n))).collect::<Vec<_>>().join(" ")),
        ("WK_CLUSTER_APIURL", format!("http://{}:5001", host_name(n))),
        ("WK_TRACE_PROMETHEUSAPIURL", "http://prometheus.wk.local:9090".into()),
        ("WK_TRACE_ENDPOINT", "http://jaeger.wk.local:4318".into()),
    ];
    vars.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Returns the host name of node `n` in that compose file.
pub(super) fn host_name(n: u8) -> String {
    format!("node{n}.wk.local")
}

/// Settings of that file that have no effect here. A node must warn about them when it starts.
pub(super) const IGNORED_SETTINGS: [&str; 2] = ["environment WK_CLUSTER_APIURL", "environment WK_TRACE_ENDPOINT"];

/// Accepts connections until it is dropped.
#[derive(Debug)]
pub(super) struct Proxy {
    _tasks: JoinSet<()>,
}

impl Proxy {
    pub(super) async fn start(listen_ip: Ipv4Addr, nodes: &[Ipv4Addr]) -> io::Result<Self> {
        let mut tasks = JoinSet::new();
        let next_node = Arc::new(AtomicUsize::new(0));
        for (port, (node_port, proxy_protocol)) in
            PROXY_PORTS.into_iter().zip(MACHINE_PORTS.into_iter().zip([true, false]))
        {
            let listener = TcpListener::bind((listen_ip, port)).await?;
            let nodes: Arc<[SocketAddr]> = nodes.iter().map(|ip| SocketAddr::from((*ip, node_port))).collect();
            tasks.spawn(serve(listener, nodes, Arc::clone(&next_node), proxy_protocol));
        }
        Ok(Self { _tasks: tasks })
    }
}

/// `proxy_protocol`: send the client's address to the nodes (`proxy_protocol on`).
async fn serve(listener: TcpListener, nodes: Arc<[SocketAddr]>, next_node: Arc<AtomicUsize>, proxy_protocol: bool) {
    let mut connections = JoinSet::new();
    while let Ok((client, client_addr)) = listener.accept().await {
        let nodes = Arc::clone(&nodes);
        let next_node = Arc::clone(&next_node);
        connections.spawn(async move {
            // An error breaks only this client's connection.
            drop(forward(client, client_addr, &nodes, &next_node, proxy_protocol).await);
        });
        while connections.try_join_next().is_some() {}
    }
}

async fn forward(
    mut client: TcpStream,
    client_addr: SocketAddr,
    nodes: &[SocketAddr],
    next_node: &AtomicUsize,
    proxy_protocol: bool,
) -> io::Result<()> {
    for _ in nodes {
        let upstream = nodes[next_node.fetch_add(1, Ordering::Relaxed) % nodes.len()];
        let Ok(Ok(mut node)) = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(upstream)).await else {
            continue;
        };
        if proxy_protocol {
            let line = format!(
                "PROXY TCP4 {} {} {} {}\r\n",
                client_addr.ip(),
                upstream.ip(),
                client_addr.port(),
                upstream.port()
            );
            node.write_all(line.as_bytes()).await?;
        }
        copy_bidirectional(&mut client, &mut node).await?;
        return Ok(());
    }
    Ok(())
}
