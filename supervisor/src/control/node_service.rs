//! Service of `node.sock`. It sends the daemons the node table, which lists the processes of the node and their
//! sockets.

use tokio_stream::StreamExt;
use tokio_stream::wrappers::WatchStream;
use tonic::{Request, Response, Status};
use wk_proto::node::v1 as node;
use wk_proto::node::v1::node_table_server::NodeTable;

use super::state::{BoxStream, ControlState};

#[derive(Debug)]
pub struct NodeService(pub ControlState);

#[tonic::async_trait]
impl NodeTable for NodeService {
    type WatchStream = BoxStream<node::Table>;

    async fn watch(&self, request: Request<node::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        tracing::debug!(instance = request.get_ref().instance, "node table watched");
        // Skip the empty table (epoch 0) that exists before the engine has first run. No daemon may act on it.
        let stream = WatchStream::new(self.0.node_table.clone()).filter(|t| t.epoch > 0).map(|t| Ok((*t).clone()));
        Ok(Response::new(Box::pin(stream)))
    }

    type JoinStream = BoxStream<node::Table>;

    async fn join(&self, _: Request<tonic::Streaming<node::JoinReport>>) -> Result<Response<Self::JoinStream>, Status> {
        Err(Status::unimplemented("the supervisor starts the daemons of this node itself"))
    }

    async fn report_stall(&self, request: Request<node::StallReport>) -> Result<Response<node::StallReply>, Status> {
        let report = request.into_inner();
        let name = report.instance.parse().map_err(|_| Status::invalid_argument("unknown instance"))?;
        tracing::warn!(reporter = report.reporter, %name, stalled_ms = report.stalled_ms,
            "link without progress reported");
        self.0.send_command(move |engine| engine.on_stall_report(name, report.incarnation))?;
        Ok(Response::new(node::StallReply {}))
    }

    async fn report_epoch(&self, request: Request<node::EpochReport>) -> Result<Response<node::EpochReply>, Status> {
        let report = request.into_inner();
        let name = report.instance.parse().map_err(|_| Status::invalid_argument("unknown instance"))?;
        self.0.send_command(move |engine| engine.on_epoch_ack(name, report.incarnation, report.epoch))?;
        Ok(Response::new(node::EpochReply {}))
    }
}
