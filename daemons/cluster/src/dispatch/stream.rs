//! Streams on which the other daemons send requests. They are answered in any order.
//!
//! Each stream has one task. From the moment a request is read, it holds a permit for the response queue of the stream.
//! So if a client does not read its responses, no further requests are read. Appends, proposals and reads answer from
//! callbacks. Only long polls and calls to several groups are futures, and these run in the task of the stream.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;

use futures_util::stream::{FuturesUnordered, Stream, StreamExt, try_unfold};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use wk_proto::cluster::v1 as pb;
use wk_rpc::client::DATA_PREFACE;
use wk_rpc::framing::{MessageReader, write_messages};
use wk_rpc::{RawHandler, Socket};
use wk_types::features::to_wire_level;

use super::data::{Dispatcher, PendingWork};
use crate::limits::{LAST_REPLIES_TIMEOUT, REQUESTS_IN_FLIGHT_MAX};

#[derive(Debug, Clone)]
pub struct DataService {
    dispatcher: Arc<Dispatcher>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl DataService {
    /// Creates the service. Its streams run in `tasks` and end with `stop`.
    pub fn new(dispatcher: Arc<Dispatcher>, tasks: TaskTracker, stop: CancellationToken) -> Self {
        Self { dispatcher, tasks, stop }
    }

    /// Returns the handler of the connections, for the socket on which this process also serves gRPC.
    pub fn into_raw_handler(self) -> RawHandler {
        RawHandler { preface: &DATA_PREFACE, on_conn: Arc::new(move |conn| self.spawn_conn(conn)) }
    }

    fn spawn_conn(&self, conn: UnixStream) {
        let service = self.clone();
        self.tasks.spawn(async move {
            if let Err(err) = service.serve_conn(conn).await {
                tracing::debug!(%err, "data stream ended");
            }
        });
    }

    async fn serve_conn(self, conn: UnixStream) -> io::Result<()> {
        let (read, write) = Socket::new(conn)?.into_split();
        let requests = try_unfold(MessageReader::open(read, DATA_PREFACE).await?, |mut reader| async move {
            io::Result::Ok(reader.message().await?.map(|request| (request, reader)))
        });
        let (response_tx, response_rx) = mpsc::channel(REQUESTS_IN_FLIGHT_MAX);
        let features = to_wire_level(self.dispatcher.shards.feature_level());
        response_tx
            .try_send(pb::Reply { features, enforces_expiry: true, ..pb::Reply::default() })
            .map_err(io::Error::other)?;
        let writer = AbortOnDropHandle::new(tokio::spawn(write_messages(response_rx, write, DATA_PREFACE)));
        serve_stream(self.dispatcher, requests, response_tx, self.stop).await;
        tokio::time::timeout(LAST_REPLIES_TIMEOUT, writer).await??
    }
}

/// Reads one stream to its end.
async fn serve_stream(
    dispatcher: Arc<Dispatcher>,
    requests: impl Stream<Item = io::Result<pb::Request>>,
    response_tx: mpsc::Sender<pb::Reply>,
    stop: CancellationToken,
) {
    let mut requests = pin!(requests);
    let mut pending: FuturesUnordered<PendingWork> = FuturesUnordered::new();
    loop {
        // Cancel-safe: a dropped reservation frees its permit, and a message is received as a whole or not at all.
        let next = async {
            let permit = response_tx.clone().reserve_owned().await.ok()?;
            // A broken stream is handled like a closed one: the client repeats its requests on the next stream.
            let request = requests.next().await?.ok()?;
            Some((permit, request))
        };
        // A request that is there without waiting has queued up behind others.
        let mut next = pin!(next);
        let mut is_backlogged = true;
        let next = poll_fn(|context| {
            let polled = next.as_mut().poll(context);
            is_backlogged &= polled.is_ready();
            polled
        });
        tokio::select! {
            next = next => match next {
                Some((permit, request)) => pending.extend(dispatcher.dispatch(request, permit, is_backlogged)),
                None => break,
            },
            Some(()) = pending.next(), if !pending.is_empty() => {}
            () = stop.cancelled() => break,
        }
    }
}
