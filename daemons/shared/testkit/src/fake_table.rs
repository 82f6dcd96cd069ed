//! A node table that the test controls, served as the supervisor serves it.

use std::path::Path;

use futures_util::stream::{BoxStream, StreamExt as _};
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use wk_proto::node::v1 as node;
use wk_proto::node::v1::node_table_server::{NodeTable, NodeTableServer};

use crate::socket_server::SocketServer;

/// The table, and the reports that daemons have sent. Clones share them.
#[derive(Debug, Clone)]
pub struct FakeTable {
    /// The current table. Each change is sent to all watchers.
    pub table: watch::Sender<node::Table>,
    /// Reports of links that make no progress.
    pub stalls: watch::Sender<Vec<node::StallReport>>,
    /// Reports of the epochs that daemons have reached.
    pub epochs: watch::Sender<Vec<node::EpochReport>>,
}

impl FakeTable {
    /// Creates a server with this table.
    pub fn new(table: node::Table) -> Self {
        Self { table: watch::Sender::new(table), stalls: watch::Sender::default(), epochs: watch::Sender::default() }
    }

    /// Serves the table on this socket.
    pub fn serve(&self, socket: &Path) -> SocketServer {
        SocketServer::start(socket, Routes::new(NodeTableServer::new(self.clone())), Vec::new())
    }
}

#[tonic::async_trait]
impl NodeTable for FakeTable {
    type WatchStream = BoxStream<'static, Result<node::Table, Status>>;
    type JoinStream = Self::WatchStream;

    async fn watch(&self, _: Request<node::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        Ok(Response::new(WatchStream::new(self.table.subscribe()).map(Ok).boxed()))
    }

    async fn join(&self, _: Request<Streaming<node::JoinReport>>) -> Result<Response<Self::JoinStream>, Status> {
        Err(Status::unimplemented("the test sets the instances"))
    }

    async fn report_epoch(&self, request: Request<node::EpochReport>) -> Result<Response<node::EpochReply>, Status> {
        self.epochs.send_modify(|epochs| epochs.push(request.into_inner()));
        Ok(Response::new(node::EpochReply {}))
    }

    async fn report_stall(&self, request: Request<node::StallReport>) -> Result<Response<node::StallReply>, Status> {
        self.stalls.send_modify(|stalls| stalls.push(request.into_inner()));
        Ok(Response::new(node::StallReply {}))
    }
}
