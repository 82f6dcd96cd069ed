//! Fakes of the node table, the cluster, a user worker and a channel worker. They have just enough state to answer, and
//! switches that make them fail.

use std::collections::BTreeMap;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use bytes::{BufMut as _, BytesMut};
use futures_util::{Stream, StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use wk_base::clock::unix_ms;
use wk_link::item::{ApiSendack, Body as _, ChannelSend, Encoder, Sendack};
use wk_link::record::{StoredMessage, encode_message, encode_row};
use wk_link::{
    Delivery, Handler, Kind, LinkHooks, LinkServer, LinkSet, LinkSetConfig, Outgoing, Peer, PeerEvent, RetainUntil,
};
use wk_proto::cluster::v1 as cluster;
use wk_proto::cluster::v1::data_server::{Data, DataServer};
use wk_proto::node::v1 as node;
use wk_proto::node::v1::node_table_server::{NodeTable, NodeTableServer};
use wk_proto::worker::v1 as worker;
use wk_proto::worker::v1::channel_admin_server::{ChannelAdmin, ChannelAdminServer};
use wk_proto::worker::v1::user_admin_server::{UserAdmin, UserAdminServer};
use wk_rpc::{NodeTableWatch, RawHandler, ServeOptions, Table, serve};
use wk_types::message_ids::first_id;
use wk_types::{Bucket, Daemon, InstanceName, NodeId, ProcessAddr, Reason};

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// One stored message: (channel id, type, sequence, frame of `StoredMessage`, message id).
type LogEntry = (String, u32, u64, Vec<u8>, i64);

#[derive(Default)]
pub(crate) struct PeerState {
    pub(crate) message_log: Mutex<Vec<LogEntry>>,
    pub(crate) log_appended: Notify,
    /// By consumer and group.
    pub(crate) cursors: Mutex<BTreeMap<(String, u32), u64>>,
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
    pub(crate) state: Arc<PeerState>,
}

impl FakePeers {
    pub(crate) fn start(dir: &Path) -> Self {
        let peers = Self { state: Arc::default() };
        peers.serve_in(dir);
        peers
    }

    /// Serves the sockets of all peers inside `dir`, until the test's runtime ends.
    pub(crate) fn serve_in(&self, dir: &Path) {
        let serve_on = |name: &str, routes: Routes, handlers: Vec<RawHandler>| {
            let listener = UnixListener::bind(dir.join(name)).unwrap();
            tokio::spawn(serve(
                listener,
                routes,
                ServeOptions { identity: None, raw_handlers: handlers },
                std::future::pending(),
            ));
        };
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
            ..Default::default()
        };
        let worker = "worker.channel@0".parse().unwrap();
        *self.state.api_links.lock() = Some(open_api_links(worker, dir));
        let link = LinkServer::new(worker, 3, Arc::new(self.clone()));
        serve_on("node.sock", Routes::new(NodeTableServer::new(FixedTable(table))), Vec::new());
        serve_on("cluster.sock", Routes::new(DataServer::new(self.clone())), Vec::new());
        serve_on("user.sock", Routes::new(UserAdminServer::new(self.clone())), Vec::new());
        serve_on("channel.sock", Routes::new(ChannelAdminServer::new(self.clone())), vec![link.raw_handler()]);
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

    /// Appends one message as the channel worker and the cluster would, once per message id.
    fn store(&self, peer: &Peer, item: &Delivery) {
        let send = ChannelSend::decode(&item.body).unwrap();
        let mut log = self.state.message_log.lock();
        if send.message.flags & 1 == 0 && !log.iter().any(|(.., id)| *id == send.message.message_id) {
            let kind = u32::from(send.channel_type.0);
            let seq = log.iter().filter(|(id, k, ..)| id == send.channel_id && *k == kind).count() as u64 + 1;
            let mut frame = BytesMut::new();
            StoredMessage::encode_from_row(&mut frame, seq, &encode_row(1_700_000_000, &encode_message(&send.message)));
            log.push((send.channel_id.to_owned(), kind, seq, frame.to_vec(), send.message.message_id));
            self.state.log_appended.notify_waiters();
        }
        let id = send.message.message_id;
        let ack = Sendack { message_id: id, stored_id: id, message_seq: 1, reason: Reason::SUCCESS };
        let body = Encoder::default().encode(&ApiSendack { ack, code: cluster::Code::Unspecified });
        let outgoing =
            Outgoing { bucket: Bucket::default(), kind: Kind::Sendack, body, retain_until: RetainUntil::Received };
        let links = self.state.api_links.lock().clone().expect("the links are open");
        let (peer, position) = (peer.clone(), item.position);
        tokio::spawn(async move {
            if links.push_to_acked(ProcessAddr::local(0), outgoing).await.is_ok() {
                peer.settle(position);
            }
        });
    }

    fn fail_if_fenced(&self) -> Result<(), Status> {
        let is_fenced =
            self.state.fenced_calls.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1)).is_ok();
        if is_fenced { Err(wk_rpc::status::with_code(cluster::Code::Fenced, "not the owner any more")) } else { Ok(()) }
    }

    async fn handle(&self, request: cluster::Request) -> cluster::Reply {
        use cluster::reply::Result as OpResult;
        use cluster::request::Op;
        let result = match request.op.unwrap() {
            Op::Lookup(lookup) => OpResult::Lookup(cluster::LookupReply {
                results: lookup.queries.iter().map(|q| self.lookup(q)).collect(),
            }),
            Op::Read(read) => OpResult::Read(self.read(&read)),
            Op::AllocIds(alloc) => {
                // Each incarnation of the api gets its own range (lane) of ids, as in a real node.
                let lane = usize::try_from(alloc.owner % 8).unwrap();
                let [first, end] = [0, 8_000].map(|ms| first_id(unix_ms() + ms, NodeId(1), lane));
                OpResult::AllocIds(cluster::AllocIdsReply { lease: Some(cluster::IdLease { first, end }) })
            }
            Op::Journal(journal) => OpResult::Journal(self.journal(&journal).await),
            Op::SaveCursors(save) => {
                let mut cursors = self.state.cursors.lock();
                for cursor in save.cursors {
                    let key = (cursor.consumer, cursor.group);
                    if cursor.remove {
                        cursors.remove(&key)
                    } else {
                        cursors.insert(key, cursor.index)
                    };
                }
                OpResult::SaveCursors(cluster::SaveCursorsReply::default())
            }
            Op::LoadCursors(load) => {
                let cursor = |((consumer, group), &index): (&(String, u32), &u64)| cluster::Cursor {
                    consumer: consumer.clone(),
                    group: *group,
                    bucket: 0xffff,
                    index,
                    remove: false,
                };
                let cursors = self.state.cursors.lock();
                let cursors =
                    cursors.iter().filter(|((consumer, _), _)| *consumer == load.consumer).map(cursor).collect();
                OpResult::LoadCursors(cluster::LoadCursorsReply {
                    stopped_groups: Vec::new(),
                    cursors,
                    applied: vec![self.state.message_log.lock().len() as u64],
                })
            }
            Op::Spool(_) => OpResult::Spool(cluster::SpoolReply::default()),
            Op::Channels(_) => OpResult::Channels(cluster::ChannelsReply::default()),
            other => unreachable!("{other:?}"),
        };
        cluster::Reply { id: request.id, result: Some(result), ..cluster::Reply::default() }
    }

    fn lookup(&self, query: &cluster::Query) -> cluster::QueryResult {
        let number = match query.kind.as_ref().unwrap() {
            cluster::query::Kind::LastSeq(channel) => self
                .state
                .message_log
                .lock()
                .iter()
                .filter(|(id, kind, ..)| *id == channel.id && *kind == channel.r#type)
                .count() as u64,
            _ => 0,
        };
        cluster::QueryResult { number, ..Default::default() }
    }

    fn read(&self, read: &cluster::ReadRequest) -> cluster::ReadReply {
        let channel = read.channel.clone().unwrap();
        let log = self.state.message_log.lock();
        let all: Vec<_> = log.iter().filter(|(id, kind, ..)| *id == channel.id && *kind == channel.r#type).collect();
        let last_seq = all.len() as u64;
        let in_range: Vec<_> = all
            .into_iter()
            .filter(|(_, _, seq, ..)| *seq >= read.first && (read.last == 0 || *seq <= read.last))
            .collect();
        let limit = usize::try_from(read.limit).unwrap().min(in_range.len());
        let page = if read.newest { &in_range[in_range.len() - limit..] } else { &in_range[..limit] };
        let mut records = BytesMut::new();
        page.iter().for_each(|(_, _, _, frame, _)| records.put_slice(frame));
        cluster::ReadReply { count: u32::try_from(limit).unwrap(), records: records.to_vec().into(), last_seq }
    }

    async fn journal(&self, journal: &cluster::JournalRequest) -> cluster::JournalReply {
        let poll_entries = async {
            loop {
                let log_appended = self.state.log_appended.notified();
                let entries: Vec<_> = {
                    let log = self.state.message_log.lock();
                    let log_entry = |(index, (id, kind, _, frame, _)): (u64, &LogEntry)| cluster::JournalEntry {
                        index,
                        channel: Some(cluster::ChannelRef { id: id.clone(), r#type: *kind }),
                        count: 1,
                        records: frame.clone().into(),
                        ..Default::default()
                    };
                    (1..).zip(log.iter()).filter(|(index, _)| *index > journal.after).map(log_entry).collect()
                };
                if !entries.is_empty() {
                    return entries;
                }
                log_appended.await;
            }
        };
        let wait = std::time::Duration::from_millis(journal.wait_ms);
        let entries = tokio::time::timeout(wait, poll_entries).await.unwrap_or_default();
        let upto = entries.last().map_or(journal.after, |e| e.index);
        cluster::JournalReply { entries, upto, groups: 1 }
    }
}

struct FixedTable(node::Table);

#[tonic::async_trait]
impl NodeTable for FixedTable {
    type WatchStream = ResponseStream<node::Table>;

    async fn watch(&self, _: Request<node::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let table = self.0.clone();
        Ok(Response::new(Box::pin(stream::once(async { Ok(table) }).chain(stream::pending()))))
    }

    type JoinStream = ResponseStream<node::Table>;

    async fn join(&self, _: Request<tonic::Streaming<node::JoinReport>>) -> Result<Response<Self::JoinStream>, Status> {
        Err(Status::unimplemented("fixed members"))
    }

    async fn report_stall(&self, _: Request<node::StallReport>) -> Result<Response<node::StallReply>, Status> {
        Ok(Response::new(node::StallReply {}))
    }

    async fn report_epoch(&self, _: Request<node::EpochReport>) -> Result<Response<node::EpochReply>, Status> {
        Ok(Response::new(node::EpochReply {}))
    }
}

#[tonic::async_trait]
impl Data for FakePeers {
    type OpenStream = ResponseStream<cluster::Reply>;

    async fn open(&self, requests: Request<Streaming<cluster::Request>>) -> Result<Response<Self::OpenStream>, Status> {
        let this = self.clone();
        let replies = requests.into_inner().filter_map(|r| async { r.ok() }).map(move |request| {
            let this = this.clone();
            async move { Ok(this.handle(request).await) }
        });
        Ok(Response::new(Box::pin(replies.buffer_unordered(256))))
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
        let conn = |uid: &String| worker::OnlineConn { uid: uid.clone(), device_flag: 1, device_level: 0, conn: 9 };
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
