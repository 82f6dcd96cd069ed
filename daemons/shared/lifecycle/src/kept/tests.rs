//! Tests the replication of files from a home node to another node, over a real socket.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tempfile::TempDir;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Duration, Instant, sleep};
use tonic::service::Routes;
use wk_proto::cluster::v1::ClusterTable;
use wk_proto::node::v1 as pb;
use wk_rpc::{ServeOptions, Table, TableWatch};
use wk_types::Daemon;

use super::Kept;
use super::taken::Taken;

const PATIENCE: Duration = Duration::from_secs(60);

/// A home node.
struct Home {
    id: u16,
    data: TempDir,
    life: JoinHandle<()>,
}

impl Home {
    fn start(id: u16, files: &[(&str, &str)]) -> Self {
        let data = tempfile::tempdir().unwrap();
        for (name, text) in files {
            put(data.path(), name, text);
        }
        let life = serve(id, data.path());
        Self { id, data, life }
    }

    fn row(&self) -> pb::Table {
        let link_socket = self.data.path().join("link.sock").display().to_string();
        let (name, state) = ("api@0".into(), pb::State::Ready.into());
        let api = pb::Instance { name, generation: 1, incarnation: u64::from(self.id) + 7, state, link_socket, ..Default::default() };
        pb::Table { epoch: 1, node_id: self.id.into(), instances: vec![api], ..Default::default() }
    }
}

fn serve(id: u16, data: &Path) -> JoinHandle<()> {
    let socket = data.join("link.sock");
    drop(fs::remove_file(&socket));
    let listener = UnixListener::bind(socket).unwrap();
    let routes = Routes::new(kept(id, data).into_service());
    tokio::spawn(async move { wk_rpc::serve(listener, routes, ServeOptions::default(), std::future::pending()).await.unwrap() })
}

fn kept(node: u16, data: &Path) -> Kept {
    Kept { daemon: Daemon::Api, folder: data.join("api"), node, growing: &["ledger"], charts: "past", exactly: false }
}

fn put(data: &Path, name: &str, text: &str) {
    let path = data.join("api").join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    let new = path.with_extension("new");
    fs::write(&new, text).unwrap();
    fs::rename(new, path).unwrap();
}

/// Creates a node table in which `home` is the home node.
fn table(before: &Table, home: &Home) -> Arc<Table> {
    let own = pb::Table { epoch: 1, node_id: 1002, ..Default::default() };
    let cluster = ClusterTable { epoch: before.epoch + 1, nodes: vec![home.row()], ..Default::default() };
    Arc::new(Table::merged(own, cluster, before))
}

async fn until(what: &str, is: impl Fn() -> bool) {
    let began = Instant::now();
    while !is() {
        assert!(began.elapsed() < PATIENCE, "{what}");
        sleep(Duration::from_millis(10)).await;
    }
}

fn text(data: &Path, name: &str) -> Option<String> {
    fs::read_to_string(data.join("api").join(name)).ok()
}

#[tokio::test]
async fn the_next_node_has_what_the_first_one_kept() {
    let long = "a line\n".repeat(100_000);
    let first = Home::start(1001, &[("operators", "ann"), ("erased/1f.json", "{}"), ("ledger", &long), ("erased/lock", ""), ("gone", "x")]);
    let own = tempfile::tempdir().unwrap();
    for name in ["operators", "erased/2a.json"] {
        put(own.path(), name, "mine");
    }
    let (tables, watched) = watch::channel(table(&Table::default(), &first));
    let following = kept(1002, own.path()).follow(TableWatch::from_channel(watched)).unwrap();
    let has = |name: &'static str, wanted: &str| text(own.path(), name).as_deref() == Some(wanted);
    until("all files", || has("operators", "ann") && has("erased/1f.json", "{}") && has("ledger", &long) && has("gone", "x")).await;
    assert!(has("erased/2a.json", "mine"), "what this node alone has stays");
    assert_eq!(text(own.path(), "erased/lock"), None);
    let mode = |name: &str| fs::metadata(own.path().join("api").join(name)).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode("operators"), mode("ledger")), (0o600, 0o600));

    let ledger = own.path().join("api/ledger");
    let kept = OpenOptions::new().read(true).open(&ledger).unwrap();
    OpenOptions::new().append(true).open(first.data.path().join("api/ledger")).unwrap().write_all(b"another\n").unwrap();
    put(first.data.path(), "operators", "ann and ben");
    put(first.data.path(), "erased/3b.json", "{}");
    fs::remove_file(first.data.path().join("api/gone")).unwrap();
    let longer = format!("{long}another\n");
    until("changes", || has("operators", "ann and ben") && has("erased/3b.json", "{}") && has("ledger", &longer)).await;
    until("an end", || text(own.path(), "gone").is_none()).await;
    assert_eq!(kept.metadata().unwrap().len(), longer.len() as u64, "only the end was sent");

    // Another node, with different files, becomes the home node.
    first.life.abort();
    let second = Home::start(1003, &[("operators", "eve")]);
    let next = table(&tables.borrow().clone(), &second);
    tables.send_replace(next);
    until("files of the next one", || has("operators", "eve")).await;
    following.end().await;
    put(second.data.path(), "operators", "late");
    assert!(has("operators", "eve"), "nothing is written when this node serves");
    second.life.abort();
}

#[tokio::test]
async fn what_was_removed_meanwhile_does_not_come_back() {
    let first = Home::start(1001, &[("a.json", "set")]);
    let own = tempfile::tempdir().unwrap();
    for name in ["a.json", "removed.json"] {
        put(own.path(), name, "old");
    }
    let (_tables, watched) = watch::channel(table(&Table::default(), &first));
    let copy = Kept { exactly: true, ..kept(1002, own.path()) };
    let following = copy.follow(TableWatch::from_channel(watched)).unwrap();
    until("the same files", || text(own.path(), "a.json").as_deref() == Some("set") && text(own.path(), "removed.json").is_none()).await;
    following.end().await;
    first.life.abort();
}

#[test]
fn no_name_leads_out_of_the_folder() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["", "/etc/x", "../x", "erased/../../x"] {
        let state = Some(wk_proto::link::v1::FileState { bytes: 1, ..Default::default() });
        let part = wk_proto::link::v1::FilePart { name: name.into(), state, at: 0, data: "x".into() };
        assert!(Taken::of(kept(1002, dir.path())).take(part).is_err(), "{name}");
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path()).collect::<Vec<PathBuf>>(), Vec::<PathBuf>::new());
}
