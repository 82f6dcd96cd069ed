//! Sends the requests of a queue over a pool of connections.

use std::cell::RefCell;
use std::time::Duration;

use futures_util::future::try_join_all;
use serde_json::Value;
use tokio::sync::{Mutex, mpsc};
use tokio::time::Instant;

use crate::Options;
use crate::http::ApiClient;
use crate::report::RunCounts;

/// A connection that was idle for longer is opened again, because the server closes it after 10 s.
const IDLE_MAX: Duration = Duration::from_secs(8);

#[derive(Debug)]
pub(super) struct Request {
    path: &'static str,
    body: String,
}

impl Request {
    pub(super) fn new(path: &'static str, body: &Value) -> Self {
        Self { path, body: body.to_string() }
    }
}

pub(super) async fn post_all(options: &Options, connections: usize, all: Vec<Request>) -> anyhow::Result<RunCounts> {
    let (request_tx, request_rx) = mpsc::channel(all.len().max(1));
    all.into_iter().try_for_each(move |request| request_tx.try_send(request))?;
    post_queued(options, connections, request_rx).await
}

/// Returns when the queue is closed and empty. A request whose connection breaks counts as refused.
pub(super) async fn post_queued(
    options: &Options,
    connections: usize,
    queue: mpsc::Receiver<Request>,
) -> anyhow::Result<RunCounts> {
    let queue = &Mutex::new(queue);
    let counts = &RefCell::new(RunCounts::default());
    let run_connection = |index| async move {
        let mut api = ApiClient::connect(options, index).await?;
        loop {
            let idle_since = Instant::now();
            let Some(request) = queue.lock().await.recv().await else { return anyhow::Ok(()) };
            if idle_since.elapsed() > IDLE_MAX {
                api = reconnect(options, index).await?;
            }
            let start = Instant::now();
            let response = api.post(request.path, &request.body).await;
            if response.is_err() {
                api = reconnect(options, index).await?;
            }
            let is_ok = response.unwrap_or(false);
            let mut counts = counts.borrow_mut();
            counts.messages += u64::from(is_ok);
            counts.refused += u64::from(!is_ok);
            counts.latencies_us.push(u32::try_from(start.elapsed().as_micros()).unwrap_or(u32::MAX));
        }
    };
    try_join_all((0..connections).map(run_connection)).await?;
    Ok(counts.take())
}

/// Connects to the same node again, or to the next one if it is down.
async fn reconnect(options: &Options, index: usize) -> anyhow::Result<ApiClient> {
    match ApiClient::connect(options, index).await {
        Ok(api) => Ok(api),
        Err(_) => ApiClient::connect(options, index + 1).await,
    }
}
