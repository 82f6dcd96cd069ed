//! Opens new connections while gateway and api are replaced again and again. The supervisor keeps the sockets, so no
//! client is refused.
//!
//! `WK_ROLLS` and `WK_ROLL_RATE` (connections per second) make a manual run longer and harder.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};
use wk_testkit::TEST_TIMEOUT;
use wk_testkit::client::{Client, Login};
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::poll::Poller;

const DEFAULT_ROLLS: u32 = 4;
const DEFAULT_RATE: u32 = 200;
/// Largest number of connections that wait for an answer. At this limit the test opens no more, because failures on an
/// overloaded machine would prove nothing.
const IN_FLIGHT_MAX: usize = 16;

/// Results of the connections to one port.
#[derive(Debug, Default)]
struct PortStats {
    served: u32,
    slowest: Duration,
    failures: Vec<(Instant, String)>,
}

/// Pauses of the test itself that are longer than this are recorded. Connections that fail during them are ignored,
/// because the gateway waits only half a second for the first bytes of a client.
const STALL_THRESHOLD: Duration = Duration::from_millis(250);

type SharedStats = Arc<Mutex<PortStats>>;

#[tokio::test]
async fn no_connection_is_refused_during_gateway_and_api_roll() -> anyhow::Result<()> {
    let rolls = env_u32("WK_ROLLS", DEFAULT_ROLLS);
    let rate = env_u32("WK_ROLL_RATE", DEFAULT_RATE);
    let mut node = Node::start(&NodeOptions::default()).await?;
    let tcp = node.tcp_addr().await?;
    let http = node.listener_addr("api").await?.parse()?;
    let tcp_stats = SharedStats::default();
    let http_stats = SharedStats::default();
    let stop = Arc::new(Notify::new());
    let load = tokio::spawn(open_connections(
        rate,
        Arc::clone(&stop),
        tcp,
        http,
        (Arc::clone(&tcp_stats), Arc::clone(&http_stats)),
    ));
    for _ in 0..rolls {
        for daemon in ["gateway", "api"] {
            node.wkctl_ok(&["restart", daemon]).await?;
            wait_next_served(&tcp_stats).await?;
            wait_next_served(&http_stats).await?;
        }
    }
    stop.notify_one();
    let stalls = load.await?;
    for (port, stats) in [("tcp", tcp_stats), ("api", http_stats)] {
        let mut stats = stats.lock();
        stats.failures.retain(|(started_at, _)| {
            !stalls.iter().any(|(from, to)| *from < *started_at + STALL_THRESHOLD && *started_at < *to)
        });
        println!("{port}: {} served, slowest {:?}, {} failed", stats.served, stats.slowest, stats.failures.len());
        assert_eq!(stats.failures, Vec::new(), "{port}\n{}", node.log_tail());
        assert!(stats.served > rolls, "{port}: nobody came");
    }
    assert_eq!(node.stop().await?, Some(0), "{}", node.log_tail());
    Ok(())
}

fn env_u32(name: &str, default: u32) -> u32 {
    wk_config::Env::from_process().get(name).and_then(|n| n.parse().ok()).unwrap_or(default)
}

/// Waits until a new client is served.
async fn wait_next_served(stats: &SharedStats) -> anyhow::Result<()> {
    let before = stats.lock().served;
    Poller::DEFAULT.until_true("a served connection", async || Ok(stats.lock().served != before)).await
}

/// Connects to both ports in turn, with `rate` connections per second in total, each in its own task. Ends when all are
/// answered. Returns the periods in which this test itself was paused.
async fn open_connections(
    rate: u32,
    stop: Arc<Notify>,
    tcp: SocketAddr,
    http: SocketAddr,
    (tcp_stats, http_stats): (SharedStats, SharedStats),
) -> Vec<(Instant, Instant)> {
    let mut stalls = Vec::new();
    let mut last_tick = Instant::now();
    let mut ticker = interval(Duration::from_secs(1) / rate);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Burst);
    let mut in_flight = JoinSet::new();
    for n in 0_u64.. {
        tokio::select! {
            _ = ticker.tick() => {}
            () = stop.notified() => break,
        }
        let now = Instant::now();
        if now - last_tick > STALL_THRESHOLD {
            stalls.push((last_tick, now));
        }
        last_tick = now;
        while in_flight.try_join_next().is_some() {}
        if in_flight.len() >= IN_FLIGHT_MAX {
            continue;
        }
        let stats = Arc::clone(if n % 2 == 0 { &tcp_stats } else { &http_stats });
        in_flight.spawn(async move {
            let started_at = Instant::now();
            let outcome = if n % 2 == 0 { log_in(tcp, n).await } else { get_health(http).await };
            let mut stats = stats.lock();
            match outcome {
                Ok(()) => stats.served += 1,
                Err(err) => {
                    stats.failures.push((started_at, format!("number {n} after {:?}: {err:#}", started_at.elapsed())))
                }
            }
            stats.slowest = stats.slowest.max(started_at.elapsed());
        });
    }
    in_flight.join_all().await;
    stalls
}

async fn log_in(tcp: SocketAddr, n: u64) -> anyhow::Result<()> {
    Client::connect(tcp, &Login::new(&format!("caller{n}"))).await.map(drop)
}

async fn get_health(http: SocketAddr) -> anyhow::Result<()> {
    let round_trip = async {
        let mut stream = TcpStream::connect(http).await?;
        stream.write_all(b"GET /health HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n").await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        anyhow::ensure!(response.starts_with("HTTP/1.1 200 "), "answer {response:?}");
        Ok(())
    };
    tokio::time::timeout(TEST_TIMEOUT, round_trip).await?
}
