//! Opens new connections while gateway and api are replaced again and again. The supervisor keeps the sockets, so no client is refused.
//!
//! `WK_ROLLS` and `WK_ROLL_RATE` (connections per second) make a manual run longer and harder.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};
use wk_testkit::PATIENCE;
use wk_testkit::client::{Client, Login};
use wk_testkit::node::{Node, Options};

use crate::nodes::MACHINE;

const ROLLS: u32 = 4;
const RATE: u32 = 200;
/// Largest number of connections that wait for an answer. At this limit the test opens no more, because failures on an overloaded machine would prove
/// nothing.
const TOGETHER: usize = 16;

/// Results of the connections to one port.
#[derive(Debug, Default)]
struct Tally {
    served: u32,
    slowest: Duration,
    failed: Vec<(Instant, String)>,
}

/// Pauses of the test itself that are longer than this are recorded. Connections that fail during them are ignored, because the gateway waits only
/// half a second for the first bytes of a client.
const STALL: Duration = Duration::from_millis(250);

type Shared = Arc<Mutex<Tally>>;

#[tokio::test]
async fn no_connection_is_refused_while_gateway_and_api_are_replaced() -> anyhow::Result<()> {
    let _machine = MACHINE.lock().await;
    let (rolls, rate) = (number("WK_ROLLS", ROLLS), number("WK_ROLL_RATE", RATE));
    let mut node = Node::start(&Options::default()).await?;
    let (tcp, http) = (node.tcp().await?, node.address("api").await?.parse()?);
    let (clients, callers) = (Shared::default(), Shared::default());
    let stop = Arc::new(Notify::new());
    let load = tokio::spawn(arrive(rate, Arc::clone(&stop), tcp, http, (Arc::clone(&clients), Arc::clone(&callers))));
    for _ in 0..rolls {
        for daemon in ["gateway", "api"] {
            node.must_wkctl(&["restart", daemon]).await?;
            served_again(&clients).await?;
            served_again(&callers).await?;
        }
    }
    stop.notify_one();
    let stalls = load.await?;
    for (port, tally) in [("tcp", clients), ("api", callers)] {
        let mut tally = tally.lock();
        tally.failed.retain(|(began, _)| !stalls.iter().any(|(from, to)| *from < *began + STALL && *began < *to));
        println!("{port}: {} served, slowest {:?}, {} failed", tally.served, tally.slowest, tally.failed.len());
        assert_eq!(tally.failed, Vec::new(), "{port}\n{}", node.story());
        assert!(tally.served > rolls, "{port}: nobody came");
    }
    assert_eq!(node.stop().await?, Some(0), "{}", node.story());
    Ok(())
}

fn number(name: &str, default: u32) -> u32 {
    wk_config::Env::process().get(name).and_then(|n| n.parse().ok()).unwrap_or(default)
}

/// Waits until a new client is served.
async fn served_again(tally: &Shared) -> anyhow::Result<()> {
    let before = tally.lock().served;
    let mut look = interval(Duration::from_millis(10));
    let served = async {
        while tally.lock().served == before {
            look.tick().await;
        }
    };
    tokio::time::timeout(PATIENCE, served).await.context("nobody is served any more")
}

/// Connects to both ports in turn, with `rate` connections per second in total, each in its own task. Ends when all are answered. Returns the periods
/// in which this test itself was paused.
async fn arrive(
    rate: u32,
    stop: Arc<Notify>,
    tcp: SocketAddr,
    http: SocketAddr,
    (clients, callers): (Shared, Shared),
) -> Vec<(Instant, Instant)> {
    let (mut stalls, mut last) = (Vec::new(), Instant::now());
    let mut clock = interval(Duration::from_secs(1) / rate);
    clock.set_missed_tick_behavior(MissedTickBehavior::Burst);
    let mut open = JoinSet::new();
    for n in 0_u64.. {
        tokio::select! {
            _ = clock.tick() => {}
            () = stop.notified() => break,
        }
        let now = Instant::now();
        if now - last > STALL {
            stalls.push((last, now));
        }
        last = now;
        while open.try_join_next().is_some() {}
        if open.len() >= TOGETHER {
            continue;
        }
        let tally = Arc::clone(if n % 2 == 0 { &clients } else { &callers });
        open.spawn(async move {
            let began = Instant::now();
            let outcome = if n % 2 == 0 { log_in(tcp, n).await } else { ask(http).await };
            let mut tally = tally.lock();
            match outcome {
                Ok(()) => tally.served += 1,
                Err(err) => tally.failed.push((began, format!("number {n} after {:?}: {err:#}", began.elapsed()))),
            }
            tally.slowest = tally.slowest.max(began.elapsed());
        });
    }
    open.join_all().await;
    stalls
}

async fn log_in(tcp: SocketAddr, n: u64) -> anyhow::Result<()> {
    Client::connect(tcp, &Login::new(&format!("caller{n}"))).await.map(drop)
}

async fn ask(http: SocketAddr) -> anyhow::Result<()> {
    let exchange = async {
        let mut stream = TcpStream::connect(http).await?;
        stream.write_all(b"GET /health HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n").await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        anyhow::ensure!(answer.starts_with("HTTP/1.1 200 "), "answer {answer:?}");
        Ok(())
    };
    tokio::time::timeout(PATIENCE, exchange).await?
}
