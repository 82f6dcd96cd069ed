//! Serves the fake cluster on a Unix socket, and injects faults between the requests and their replies.

use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tonic::service::Routes;
use wk_proto::cluster::v1 as pb;
use wk_rpc::client::{DATA_PREFACE, ReplyResult};
use wk_rpc::framing::{MessageReader, write_messages};
use wk_rpc::limits::CALLS_IN_FLIGHT_MAX;
use wk_rpc::{Op, RawHandler, Socket};
use wk_types::features::to_wire_level;

use super::FakeCluster;
use crate::socket_server::SocketServer;

/// Handling of a request that arrives on the socket.
#[derive(Debug)]
pub enum Interception {
    /// Carry out the request, and reply.
    Pass,
    /// Carry out the request, and send no reply.
    LoseReply,
    /// Discard the request.
    LoseRequest,
    /// Send this reply instead of carrying out the request.
    Reply(Box<ReplyResult>),
    /// Send this error instead of carrying out the request.
    Refuse(pb::Error),
}

type Interceptor = Box<dyn Fn(&Op) -> Interception + Send>;

#[derive(Default)]
pub(super) struct ServerSettings {
    /// Feature level, as it is encoded in replies.
    features: u32,
    interceptor: Option<Interceptor>,
}

impl fmt::Debug for ServerSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerSettings").field("features", &self.features).finish_non_exhaustive()
    }
}

impl FakeCluster {
    /// Sets the feature level that replies report. The default is the initial level.
    pub fn set_feature_level(&self, level: u32) {
        self.settings.lock().features = to_wire_level(level);
    }

    /// Lets `interceptor` decide about each later request on the socket.
    pub fn intercept(&self, interceptor: impl Fn(&Op) -> Interception + Send + 'static) {
        self.settings.lock().interceptor = Some(Box::new(interceptor));
    }

    /// Accepts the connections of [`wk_rpc::ClusterDataClient`] on this socket.
    pub fn serve(&self, socket: &Path) -> SocketServer {
        let cluster = self.clone();
        // An error of a connection means that its client is gone.
        let on_conn = Arc::new(move |conn| drop(tokio::spawn(cluster.clone().serve_conn(conn))));
        SocketServer::start(socket, Routes::default(), vec![RawHandler { preface: &DATA_PREFACE, on_conn }])
    }

    async fn serve_conn(self, conn: UnixStream) -> io::Result<()> {
        let (read, write) = Socket::new(conn)?.into_split();
        let reader = MessageReader::<pb::Request>::open(read, DATA_PREFACE).await?;
        let requests =
            stream::unfold(reader, |mut reader| async move { Some((reader.message().await.ok()??, reader)) });
        let (replies, outgoing) = mpsc::channel(CALLS_IN_FLIGHT_MAX);
        // The first reply only reports the feature level.
        replies.try_send(self.empty_reply()).map_err(io::Error::other)?;
        let writer = tokio::spawn(write_messages(outgoing, write, DATA_PREFACE));
        requests.for_each_concurrent(None, |request| self.handle(request, replies.clone())).await;
        drop(replies);
        writer.await?
    }

    fn empty_reply(&self) -> pb::Reply {
        pb::Reply { features: self.settings.lock().features, ..pb::Reply::default() }
    }

    async fn handle(&self, request: pb::Request, replies: mpsc::Sender<pb::Reply>) {
        let Some(op) = request.op else { return };
        let interception = self.settings.lock().interceptor.as_ref().map(|interceptor| interceptor(&op));
        let result = match interception.unwrap_or(Interception::Pass) {
            Interception::Pass => {
                self.wait_for_journal(&op).await;
                self.respond(op)
            }
            Interception::LoseReply => return drop(self.respond(op)),
            Interception::LoseRequest => return,
            Interception::Reply(result) => Ok(*result),
            Interception::Refuse(error) => Err(error),
        };
        let reply = pb::Reply { id: request.id, ..self.empty_reply() };
        let reply = match result {
            Ok(result) => pb::Reply { result: Some(result), ..reply },
            Err(error) => pb::Reply { error: Some(error), ..reply },
        };
        // An error means that the client is gone.
        drop(replies.send(reply).await);
    }

    /// For a long poll of the journal, waits until there are entries or its time is over.
    async fn wait_for_journal(&self, op: &Op) {
        let Op::Journal(request @ pb::JournalRequest { wait_ms: 1.., .. }) = op else { return };
        let has_entries = async {
            loop {
                let appended = self.appended.notified();
                if !self.state.lock().logs.journal(request).entries.is_empty() {
                    return;
                }
                appended.await;
            }
        };
        // After the timeout, the reply has no entries.
        tokio::time::timeout(Duration::from_millis(request.wait_ms), has_entries).await.ok();
    }
}
