//! Peers of the api: the fake node table and cluster of the test kit, and fakes of a user worker and a channel worker.
//! The workers have just enough state to answer, and switches that make them fail.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use wk_link::item::{ApiSendack, Body as _, ChannelSend, Encoder, Sendack};
use wk_link::{
    Delivery, Handler, Kind, LinkHooks, LinkServer, LinkSet, LinkSetConfig, Outgoing, Peer, PeerEvent, RetainUntil,
};
use wk_proto::cluster::v1 as cluster;
use wk_proto::node::v1 as node;
use wk_proto::worker::v1 as worker;
use wk_proto::worker::v1::channel_admin_server::{ChannelAdmin, ChannelAdminServer};
use wk_proto::worker::v1::user_admin_server::{UserAdmin, UserAdminServer};
use wk_rpc::{NodeTableWatch, Table};
use wk_testkit::fake_cluster::FakeCluster;
use wk_testkit::fake_table::FakeTable;
use wk_testkit::socket_server::SocketServer;
use wk_types::{Bucket, ChannelKey, Daemon, InstanceName, ProcessAddr, Reason};

#[derive(Default)]
pub(crate) struct PeerState {
    /// Whether the node table of the next process says that the node accepts clients.
    pub(crate) accepts_clients: AtomicBool,
    pub(crate) tokens: Mutex<Vec<worker::SetTokenRequest>>,
    pub(crate) changes: Mutex<Vec<cluster::Command>>,
    /// Number of calls to workers that fail with FENCED before one succeeds.
    pub(crate) fenced_calls: AtomicU32,
    /// While true, the channel worker queues received items without processing them.
    pub(crate) is_paused: AtomicBool,
    queued_items: Mutex<Vec<(Peer, Delivery)>>,
    /// While true, the channel worker reports every item as failed.
    pub(crate) is_failing: AtomicBool,
    /// Links from the channel worker to the api that was started last.
    api_links: Mutex<Option<LinkSet>>,
}

/// Opens the links of a channel worker to the api with its sockets in `dir`.
fn open_api_links(worker: InstanceName, dir: &Path) -> LinkSet {
    let row = node::Instance {
        name: "api@0".into(),
        generation: 1,
        incarnation: 0xaa,
        state: node::State::Ready.into(),
        link_socket: dir.join("api-link.sock").display().to_string(),
        ..Default::default()
    };
    let table = Table::from(node::Table { epoch: 1, node_id: 1001, instances: vec![row], ..Default::default() });
    let table = NodeTableWatch::from_channel(watch::channel(Arc::new(table)).1);
    let hooks = LinkHooks {
        preamble: None,
        on_done: Arc::new(|_| {}),
        on_refused: None,
        on_lost: None,
        quarantine: None,
        on_poison: Arc::new(|item| unreachable!("{item:?}")),
    };
    LinkSet::start(
        LinkSetConfig::new(Daemon::Api, worker, 3),
        table,
        hooks,
        &TaskTracker::new(),
        CancellationToken::new(),
    )
}

/// Cheap to clone; clones share the state.
#[derive(Clone)]
pub(crate) struct FakePeers {
    pub(crate) cluster: FakeCluster,
    pub(crate) state: Arc<PeerState>,
}

impl FakePeers {
    pub(crate) fn start(dir: &Path) -> Self {
        let peers = Self { cluster: FakeCluster::default(), state: Arc::default() };
        peers.serve_in(dir);
        peers
    }

    /// Serves the sockets of all peers inside `dir`, until the test's runtime ends.
    pub(crate) fn serve_in(&self, dir: &Path) {
        let path = |name: &str| dir.join(name).display().to_string();
        let row = |name: &str, incarnation, socket: &str| node::Instance {
            name: name.into(),
            generation: 1,
            incarnation,
            state: node::State::Ready.into(),
            link_socket: path(socket),
            health_socket: String::new(),
            pid: 0,
            crash_loop: false,
        };
        let pool = |daemon: &str| node::PoolSlots { daemon: daemon.into(), slots: vec![0], ..Default::default() };
        let table = node::Table {
            epoch: 1,
            node_id: 1001,
            instances: vec![
                row("cluster@0", 1, "cluster.sock"),
                row("worker.user@0", 2, "user.sock"),
                row("worker.channel@0", 3, "channel.sock"),
            ],
            pools: vec![pool("worker.user"), pool("worker.channel")],
            admitted: self.state.accepts_clients.load(Ordering::SeqCst),
            ..Default::default()
        };
        let worker = "worker.channel@0".parse().unwrap();
        *self.state.api_links.lock() = Some(open_api_links(worker, dir));
        let link = LinkServer::new(worker, 3, Arc::new(self.clone()));
        FakeTable::new(table).serve(&dir.join("node.sock"));
        self.cluster.serve(&dir.join("cluster.sock"));
        SocketServer::start(&dir.join("user.sock"), Routes::new(UserAdminServer::new(self.clone())), Vec::new());
        let channel_routes = Routes::new(ChannelAdminServer::new(self.clone()));
        SocketServer::start(&dir.join("channel.sock"), channel_routes, vec![link.raw_handler()]);
    }

    /// Processes the queued items, and ends the pause.
    pub(crate) fn resume(&self) {
        self.state.is_paused.store(false, Ordering::SeqCst);
        for (peer, item) in std::mem::take(&mut *self.state.queued_items.lock()) {
            self.store(&peer, &item);
        }
    }

    pub(crate) fn queued_count(&self) -> usize {
        self.state.queued_items.lock().len()
    }

    /// Appends one message and answers it, as the channel worker would.
    fn store(&self, peer: &Peer, item: &Delivery) {
        let send = ChannelSend::decode(&item.body).unwrap();
        if send.message.flags & 1 == 0 {
            self.cluster.append(&ChannelKey::new(send.channel_id, send.channel_type), &send.message);
        }
        let id = send.message.message_id;
        let ack = Sendack { message_id: id, stored_id: id, message_seq: 1, reason: Reason::SUCCESS };
        let body = Encoder::default().encode(&ApiSendack { ack, code: cluster::Code::Unspecified });
        let outgoing =
            Outgoing { bucket: Bucket::default(), kind: Kind::Sendack, body, retain_until: RetainUntil::Received };
        let links = self.state.api_links.lock().clone().expect("the links are open");
        let peer = peer.clone();
        let position = item.position;
        tokio::spawn(async move {
            if links.push_to_acked(ProcessAddr::local(0), outgoing).await.is_ok() {
                peer.settle(position);
            }
        });
    }

    fn fail_if_fenced(&self) -> Result<(), Status> {
        let is_fenced =
            self.state.fenced_calls.try_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1)).is_ok();
        if is_fenced { Err(wk_rpc::status::with_code(cluster::Code::Fenced, "not the owner any more")) } else { Ok(()) }
    }
}

impl Handler for FakePeers {
    fn deliver(&self, peer: &Peer, items: Vec<Delivery>) {
        for item in items {
            if self.state.is_failing.load(Ordering::SeqCst) {
                peer.fail(item.position);
            } else if self.state.is_paused.load(Ordering::SeqCst) {
                self.state.queued_items.lock().push((peer.clone(), item));
            } else {
                self.store(peer, &item);
            }
        }
    }

    fn on_peer_event(&self, _: &Peer, _: PeerEvent) {}
}

#[tonic::async_trait]
impl UserAdmin for FakePeers {
    async fn set_token(
        &self,
        request: Request<worker::SetTokenRequest>,
    ) -> Result<Response<worker::SetTokenReply>, Status> {
        self.fail_if_fenced()?;
        self.state.tokens.lock().push(request.into_inner());
        Ok(Response::new(worker::SetTokenReply { status: 200 }))
    }

    async fn quit(&self, _: Request<worker::QuitRequest>) -> Result<Response<worker::QuitReply>, Status> {
        self.fail_if_fenced()?;
        Ok(Response::new(worker::QuitReply {}))
    }

    async fn kick(&self, _: Request<worker::KickRequest>) -> Result<Response<worker::KickReply>, Status> {
        self.fail_if_fenced()?;
        Ok(Response::new(worker::KickReply {}))
    }

    async fn online(&self, request: Request<worker::OnlineRequest>) -> Result<Response<worker::OnlineReply>, Status> {
        self.fail_if_fenced()?;
        let conn = |uid: &String| worker::OnlineConn {
            uid: uid.clone(),
            device_flag: 1,
            device_level: 0,
            conn: 9,
            lacks_events: false,
        };
        Ok(Response::new(worker::OnlineReply { conns: request.get_ref().uids.iter().map(conn).collect() }))
    }

    async fn forget(&self, _: Request<worker::ForgetRequest>) -> Result<Response<worker::ForgetReply>, Status> {
        Ok(Response::new(worker::ForgetReply {}))
    }

    async fn logins(&self, _: Request<worker::LoginsRequest>) -> Result<Response<worker::LoginsReply>, Status> {
        Ok(Response::new(worker::LoginsReply::default()))
    }

    async fn change(&self, request: Request<worker::ChangeRequest>) -> Result<Response<worker::ChangeReply>, Status> {
        self.fail_if_fenced()?;
        self.state.changes.lock().extend(request.into_inner().commands);
        Ok(Response::new(worker::ChangeReply { index: 1 }))
    }
}

#[tonic::async_trait]
impl ChannelAdmin for FakePeers {
    async fn reload_system_uids(
        &self,
        _: Request<worker::ReloadSystemUidsRequest>,
    ) -> Result<Response<worker::ReloadSystemUidsReply>, Status> {
        Ok(Response::new(worker::ReloadSystemUidsReply {}))
    }

    async fn forget(&self, _: Request<worker::ForgetRequest>) -> Result<Response<worker::ForgetReply>, Status> {
        Ok(Response::new(worker::ForgetReply {}))
    }

    async fn tags(&self, _: Request<worker::TagsRequest>) -> Result<Response<worker::TagsReply>, Status> {
        Ok(Response::new(worker::TagsReply::default()))
    }

    async fn drop_tag(&self, _: Request<worker::DropTagRequest>) -> Result<Response<worker::DropTagReply>, Status> {
        Ok(Response::new(worker::DropTagReply {}))
    }

    async fn rebuild_conversations(
        &self,
        _: Request<worker::RebuildConversationsRequest>,
    ) -> Result<Response<worker::RebuildConversationsReply>, Status> {
        Ok(Response::new(worker::RebuildConversationsReply::default()))
    }

    async fn change(&self, request: Request<worker::ChangeRequest>) -> Result<Response<worker::ChangeReply>, Status> {
        self.fail_if_fenced()?;
        self.state.changes.lock().extend(request.into_inner().commands);
        Ok(Response::new(worker::ChangeReply { index: 1 }))
    }

    async fn events(&self, request: Request<cluster::EventsRequest>) -> Result<Response<cluster::EventsReply>, Status> {
        let empty = request.get_ref().streams.iter().map(|_| cluster::Events::default());
        Ok(Response::new(cluster::EventsReply { events: empty.collect() }))
    }
}
