//! Benchmark of a reexec of the gateway: how long clients wait for responses, and how many are
//! disconnected.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use serde::Serialize;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, LocalSet};
use wk_wire::encode;

use crate::Options;
use crate::client::Client;
use crate::idle::connect_all;
use crate::report::percentile;

/// Time after a reexec in which each waiting client gets its response.
const RESPONSE_GRACE: Duration = Duration::from_millis(500);

/// Statistics of the waits. There is one sample for each reexec and each client that sends PINGs: its longest wait.
#[derive(Debug, Serialize)]
struct StallReport {
    bench: &'static str,
    connections: usize,
    #[serde(rename = "asking")]
    pingers: usize,
    #[serde(rename = "exchanges")]
    reexecs: usize,
    p50_ms: f64,
    p99_ms: f64,
    longest_ms: f64,
    /// Connections that the server closed.
    #[serde(rename = "ended")]
    closed: usize,
}

/// Prints the number of connections. A line on standard input means that a reexec is over, and is answered with a line.
/// At the end of the input, prints the report.
pub(crate) async fn run(options: &Options) -> anyhow::Result<()> {
    let clients = connect_all(options).await?;
    let (line_tx, mut lines) = mpsc::channel(1);
    std::thread::spawn(move || {
        std::io::stdin().lines().map_while(Result::ok).all(|_| line_tx.blocking_send(()).is_ok())
    });
    let connections = clients.len();
    let pingers = options.senders;
    let mut tasks = JoinSet::new();
    let mut stalls = Vec::new();
    let mut reexecs = 0;
    let max_stalls: Vec<Rc<Cell<Duration>>> = (0..pingers).map(|_| Rc::default()).collect();
    let work = async {
        for (index, client) in clients.into_iter().enumerate() {
            match max_stalls.get(index) {
                Some(max_stall) => {
                    tasks.spawn_local(ping_loop(client, Duration::from_millis(options.pause), Rc::clone(max_stall)))
                }
                None => tasks.spawn_local(wait_for_close(client)),
            };
        }
        crate::print_line(&connections.to_string());
        while lines.recv().await.is_some() {
            tokio::time::sleep(RESPONSE_GRACE).await;
            let stalls_us =
                max_stalls.iter().map(|max_stall| u32::try_from(max_stall.take().as_micros()).unwrap_or(u32::MAX));
            stalls.extend(stalls_us);
            reexecs += 1;
            crate::print_line("noted");
        }
        let mut closed = 0;
        while tasks.try_join_next().is_some() {
            closed += 1;
        }
        closed
    };
    let closed = LocalSet::new().run_until(work).await;
    stalls.sort_unstable();
    let [p50_ms, p99_ms, longest_ms] = [50, 99, 100].map(|percent| percentile(&stalls, percent));
    crate::print_line(&serde_json::to_string(&StallReport {
        bench: "exchange",
        connections,
        pingers,
        reexecs,
        p50_ms,
        p99_ms,
        longest_ms,
        closed,
    })?);
    Ok(())
}

/// Sends PINGs, each one `pause` after the response to the last.
async fn ping_loop(mut client: Client, pause: Duration, max_stall: Rc<Cell<Duration>>) -> anyhow::Result<()> {
    loop {
        let start = Instant::now();
        encode::ping(&mut client.write_buf);
        client.flush().await?;
        client.read_frames(|_, _| Ok(())).await?;
        max_stall.set(max_stall.get().max(start.elapsed()));
        tokio::time::sleep(pause).await;
    }
}

/// Ends when the server closes the connection.
async fn wait_for_close(mut client: Client) -> anyhow::Result<()> {
    loop {
        client.read_frames(|_, _| Ok(())).await?;
    }
}
