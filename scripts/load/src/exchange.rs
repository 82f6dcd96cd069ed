//! Benchmark of an *exchange*, in which the gateway's program is replaced: how long clients wait for answers, and how many are
//! disconnected.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use serde::Serialize;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, LocalSet};
use wk_wire::encode;

use crate::Load;
use crate::client::Client;
use crate::idle::connect;
use crate::report::percentile;

/// Time after an exchange in which each waiting client gets its answer.
const ANSWERED_WITHIN: Duration = Duration::from_millis(500);

/// Statistics of the waits. There is one sample for each exchange and each client that sends PINGs: its longest wait.
#[derive(Debug, Serialize)]
struct Waits {
    bench: &'static str,
    connections: usize,
    asking: usize,
    exchanges: usize,
    p50_ms: f64,
    p99_ms: f64,
    longest_ms: f64,
    /// Connections that the server closed.
    ended: usize,
}

/// Prints the number of connections. A line on standard input means that an exchange is over, and is answered with a line. At the end of the input,
/// prints the report.
pub(crate) async fn run(load: &Load) -> anyhow::Result<()> {
    let (clients, refused) = connect(load).await?;
    if let Some(err) = refused {
        return Err(err);
    }
    let (tell, mut lines) = mpsc::channel(1);
    std::thread::spawn(move || std::io::stdin().lines().map_while(Result::ok).all(|_| tell.blocking_send(()).is_ok()));
    let (connections, asking) = (clients.len(), load.senders);
    let mut tasks = JoinSet::new();
    let mut waits = Vec::new();
    let mut exchanges = 0;
    let longest: Vec<Rc<Cell<Duration>>> = (0..asking).map(|_| Rc::default()).collect();
    let work = async {
        for (number, client) in clients.into_iter().enumerate() {
            match longest.get(number) {
                Some(longest) => tasks.spawn_local(ask(client, Duration::from_millis(load.pause), Rc::clone(longest))),
                None => tasks.spawn_local(listen(client)),
            };
        }
        crate::say(&connections.to_string());
        while lines.recv().await.is_some() {
            tokio::time::sleep(ANSWERED_WITHIN).await;
            let waited = longest.iter().map(|longest| u32::try_from(longest.take().as_micros()).unwrap_or(u32::MAX));
            waits.extend(waited);
            exchanges += 1;
            crate::say("noted");
        }
        let mut ended = 0;
        while tasks.try_join_next().is_some() {
            ended += 1;
        }
        ended
    };
    let ended = LocalSet::new().run_until(work).await;
    waits.sort_unstable();
    let [p50_ms, p99_ms, longest_ms] = [50, 99, 100].map(|percent| percentile(&waits, percent));
    crate::say(&serde_json::to_string(&Waits { bench: "exchange", connections, asking, exchanges, p50_ms, p99_ms, longest_ms, ended })?);
    Ok(())
}

/// Sends PINGs, each one `pause` after the answer to the last.
async fn ask(mut client: Client, pause: Duration, longest: Rc<Cell<Duration>>) -> anyhow::Result<()> {
    loop {
        let began = Instant::now();
        encode::ping(&mut client.outbox);
        client.flush().await?;
        client.read(|_, _| Ok(())).await?;
        longest.set(longest.get().max(began.elapsed()));
        tokio::time::sleep(pause).await;
    }
}

/// Ends when the server closes the connection.
async fn listen(mut client: Client) -> anyhow::Result<()> {
    loop {
        client.read(|_, _| Ok(())).await?;
    }
}
