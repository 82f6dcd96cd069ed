//! UNTIL 0.6: tests the client with a cluster daemon of 0.4, which serves only gRPC.

use futures_util::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::data_server::{Data, DataServer};
use wk_rpc::{ClusterDataClient, table};
use wk_testkit::fake_cluster::FakeCluster;
use wk_testkit::fake_table::FakeTable;
use wk_testkit::socket_server::SocketServer;

use crate::sample_table;

struct GrpcCluster(FakeCluster);

#[tonic::async_trait]
impl Data for GrpcCluster {
    type OpenStream = BoxStream<'static, Result<pb::Reply, Status>>;

    async fn open(&self, requests: Request<Streaming<pb::Request>>) -> Result<Response<Self::OpenStream>, Status> {
        let cluster = self.0.clone();
        let replies = requests.into_inner().map_ok(move |request| {
            let result = cluster.respond(request.op.unwrap()).ok();
            pb::Reply { id: request.id, result, ..pb::Reply::default() }
        });
        Ok(Response::new(replies.boxed()))
    }
}

#[tokio::test]
async fn client_falls_back_to_grpc() {
    let dir = tempfile::tempdir().unwrap();
    let node = dir.path().join("node.sock");
    let link = dir.path().join("c.sock");
    SocketServer::start(&link, Routes::new(DataServer::new(GrpcCluster(FakeCluster::default()))), Vec::new());
    FakeTable::new(sample_table(1, &link)).serve(&node);
    let cluster = ClusterDataClient::connect(table::watch(&node, "test", 1));
    assert_eq!(cluster.propose(Vec::new()).await.unwrap(), 1);
}
