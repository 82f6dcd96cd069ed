use std::os::unix::net::UnixListener;
use std::path::Path;

use tokio::sync::watch;
use tonic::Request;
use tonic::service::Routes;
use wk_proto::node::v1 as node;
use wk_proto::worker::v1::user_admin_server::{UserAdmin, UserAdminServer};
use wk_rpc::status::with_code;
use wk_rpc::{ServeOptions, Table, serve};

use super::*;

type TableSender = watch::Sender<Arc<Table>>;

/// Two user workers in `dir`, of which only those in `slots` own users.
fn table(dir: &Path, epoch: u64, slots: &[u32]) -> Arc<Table> {
    let row = |slot: u64| node::Instance {
        name: format!("worker.user@{slot}"),
        generation: 1,
        incarnation: slot + 1,
        state: node::State::Ready.into(),
        link_socket: dir.join(format!("{slot}.sock")).display().to_string(),
        ..node::Instance::default()
    };
    let pool = node::PoolSlots { daemon: "worker.user".into(), slots: slots.to_vec(), ..node::PoolSlots::default() };
    Arc::new(node::Table { epoch, instances: vec![row(0), row(1)], pools: vec![pool], ..node::Table::default() }.into())
}

/// A user worker that refuses users that another worker owns, as the real one does.
struct FakeUserWorker {
    name: InstanceName,
    table_tx: Arc<TableSender>,
    /// Table that takes effect during the first request, so that users move to other workers.
    next_table: Mutex<Option<Arc<Table>>>,
}

#[tonic::async_trait]
impl UserAdmin for FakeUserWorker {
    async fn online(&self, request: Request<pb::OnlineRequest>) -> Result<Response<pb::OnlineReply>, Status> {
        if let Some(table) = self.next_table.lock().take() {
            self.table_tx.send_replace(table);
        }
        let table = self.table_tx.borrow().clone();
        let uids = request.into_inner().uids;
        if uids.iter().any(|uid| table.owner(self.name.daemon, Bucket::for_key(uid)) != Some(self.name.process_addr()))
        {
            return Err(with_code(Code::Fenced, "another worker owns this key"));
        }
        let conn = |uid| pb::OnlineConn { uid, conn: u64::from(self.name.slot), ..pb::OnlineConn::default() };
        Ok(Response::new(pb::OnlineReply { conns: uids.into_iter().map(conn).collect() }))
    }

    async fn set_token(&self, _: Request<pb::SetTokenRequest>) -> Result<Response<pb::SetTokenReply>, Status> {
        Err(Status::unimplemented("not asked here"))
    }

    async fn quit(&self, _: Request<pb::QuitRequest>) -> Result<Response<pb::QuitReply>, Status> {
        Err(Status::unimplemented("not asked here"))
    }

    async fn kick(&self, _: Request<pb::KickRequest>) -> Result<Response<pb::KickReply>, Status> {
        Err(Status::unimplemented("not asked here"))
    }

    async fn logins(&self, _: Request<pb::LoginsRequest>) -> Result<Response<pb::LoginsReply>, Status> {
        Err(Status::unimplemented("not asked here"))
    }

    async fn forget(&self, _: Request<pb::ForgetRequest>) -> Result<Response<pb::ForgetReply>, Status> {
        Err(Status::unimplemented("not asked here"))
    }

    async fn change(&self, _: Request<pb::ChangeRequest>) -> Result<Response<pb::ChangeReply>, Status> {
        Err(Status::unimplemented("not asked here"))
    }
}

#[tokio::test]
async fn large_online_query_is_split_into_chunks() {
    let dir = tempfile::tempdir().expect("a folder");
    let table_tx = Arc::new(TableSender::new(table(dir.path(), 1, &[0])));
    let name = InstanceName { daemon: Daemon::Worker(Pool::User), slot: 0 };
    let worker = FakeUserWorker { name, table_tx: Arc::clone(&table_tx), next_table: Mutex::default() };
    let listener = UnixListener::bind(dir.path().join("0.sock")).expect("a socket");
    // The server has tonic's default limit of 4 MiB for a request.
    tokio::spawn(serve(
        listener,
        Routes::new(UserAdminServer::new(worker)),
        ServeOptions::default(),
        std::future::pending(),
    ));
    let retries = IntCounter::new("retries", "of the test").expect("a counter");
    let owners = Owners::new(NodeTableWatch::from_channel(table_tx.subscribe()), retries);
    let uids: Vec<String> = (0..100_000).map(|n| format!("{n:0>64}")).collect();
    let conns = owners.online_conns(uids.clone()).await.expect("the owner answers");
    assert!(conns.into_iter().map(|conn| conn.uid).eq(uids), "each user once, in order");
}

#[tokio::test]
async fn online_query_retries_moved_users_at_new_owners() {
    let dir = tempfile::tempdir().expect("a folder");
    let table_tx = Arc::new(TableSender::new(table(dir.path(), 1, &[0])));
    for slot in [0, 1] {
        let name = InstanceName { daemon: Daemon::Worker(Pool::User), slot };
        let next_table = Mutex::new((slot == 0).then(|| table(dir.path(), 2, &[0, 1])));
        let worker = FakeUserWorker { name, table_tx: Arc::clone(&table_tx), next_table };
        let listener = UnixListener::bind(dir.path().join(format!("{slot}.sock"))).expect("a socket");
        let routes = Routes::new(UserAdminServer::new(worker));
        tokio::spawn(serve(listener, routes, ServeOptions::default(), std::future::pending()));
    }
    let retries = IntCounter::new("retries", "of the test").expect("a counter");
    let owners = Owners::new(NodeTableWatch::from_channel(table_tx.subscribe()), retries.clone());
    let uids: Vec<String> = (0..100).map(|n| format!("u{n}")).collect();
    let conns = owners.online_conns(uids.clone()).await.expect("every owner answers");
    let mut found: Vec<_> = conns.iter().map(|conn| (conn.uid.clone(), conn.conn)).collect();
    let mut expected: Vec<_> = uids
        .iter()
        .map(|uid| (uid.clone(), u64::from(wk_types::owner_slot(Bucket::for_key(uid), &[0, 1]).expect("two slots"))))
        .collect();
    found.sort_unstable();
    expected.sort_unstable();
    assert_eq!(found, expected, "each user once, from its owner");
    assert_eq!(retries.get(), 1, "one more round, not one for each pause until the deadline");
    let logins = owners.login_reports(pb::LoginsRequest::default()).await;
    let unresponsive = [0, 1].map(|slot| InstanceName { daemon: Daemon::Worker(Pool::User), slot });
    assert_eq!(logins, (vec![], unresponsive.to_vec()), "workers without an answer are named");
}

#[tokio::test(start_paused = true)]
async fn calls_do_not_wait_for_a_node_that_has_left() {
    let dir = tempfile::tempdir().expect("a folder");
    let local = table(dir.path(), 1, &[0]);
    let table_tx = TableSender::new(Arc::clone(&local));
    let retries = IntCounter::new("retries", "of the test").expect("a counter");
    let owners = Owners::new(NodeTableWatch::from_channel(table_tx.subscribe()), retries);
    let row = local.instances().next().expect("a worker");
    let hanging = std::future::pending::<Result<Response<()>, Status>>;
    let remote = ProcessAddr::new(wk_types::NodeId(2), 0);
    assert!(matches!(owners.await_if_listed(remote, row, hanging()).await, Ok(None)));
    assert!(owners.await_if_listed(row.name.process_addr(), row, hanging()).await.is_err());
}
