//! Tests the replication of files from a serving node to another node, over a real socket.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tempfile::TempDir;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::service::Routes;
use wk_proto::cluster::v1::{ClusterTable, PoolHomes};
use wk_proto::node::v1 as pb;
use wk_rpc::{NodeTableWatch, ServeOptions, Table};
use wk_testkit::poll::Poller;
use wk_types::Daemon;

use super::ReplicatedFiles;
use super::receiver::FileReceiver;

/// A serving node.
struct FakeServingNode {
    id: u16,
    data: TempDir,
    server: JoinHandle<()>,
}

impl FakeServingNode {
    fn start(id: u16, files: &[(&str, &str)]) -> Self {
        let data = tempfile::tempdir().unwrap();
        for (name, content) in files {
            write_file(data.path(), name, content);
        }
        let server = serve(id, data.path());
        Self { id, data, server }
    }

    fn node_table(&self) -> pb::Table {
        let link_socket = self.data.path().join("link.sock").display().to_string();
        let name = "api@0".into();
        let state = pb::State::Ready.into();
        let api = pb::Instance {
            name,
            generation: 1,
            incarnation: u64::from(self.id) + 7,
            state,
            link_socket,
            ..Default::default()
        };
        pb::Table { epoch: 1, node_id: self.id.into(), instances: vec![api], ..Default::default() }
    }
}

fn serve(id: u16, data: &Path) -> JoinHandle<()> {
    let socket = data.join("link.sock");
    drop(fs::remove_file(&socket));
    let listener = UnixListener::bind(socket).unwrap();
    let routes = Routes::new(replicated_files(id, data).into_service());
    tokio::spawn(async move {
        wk_rpc::serve(listener, routes, ServeOptions::default(), std::future::pending()).await.unwrap()
    })
}

fn replicated_files(node: u16, data: &Path) -> ReplicatedFiles {
    ReplicatedFiles {
        daemon: Daemon::Api,
        dir: data.join("api"),
        node,
        append_only: &["ledger"],
        protected: wk_protected_files::API,
        charts_file: "past",
        delete_extraneous: false,
    }
}

fn write_file(data: &Path, name: &str, content: &str) {
    let path = data.join("api").join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    let temp_path = path.with_extension("new");
    fs::write(&temp_path, content).unwrap();
    fs::rename(temp_path, path).unwrap();
}

/// Creates a node table in which `serving` is the serving node.
fn table(previous: &Table, serving: &FakeServingNode) -> Arc<Table> {
    let local = pb::Table { epoch: 1, node_id: 1002, ..Default::default() };
    let serving = serving.node_table();
    let pools = vec![PoolHomes { daemon: "api".into(), nodes: vec![serving.node_id], ..Default::default() }];
    // Another follower, whose api must not be taken for the source.
    let mut other = pb::Table { node_id: 1000, ..serving.clone() };
    for row in &mut other.instances {
        row.link_socket = "/nonexistent".into();
    }
    let cluster = ClusterTable { epoch: previous.epoch + 1, nodes: vec![other, serving], pools, ..Default::default() };
    Arc::new(Table::merged(local, cluster, previous))
}

fn read_file(data: &Path, name: &str) -> Option<String> {
    fs::read_to_string(data.join("api").join(name)).ok()
}

#[tokio::test]
async fn follower_replicates_files_across_failover() {
    let log_text = "{line}\n".repeat(100_000);
    let first = FakeServingNode::start(
        1001,
        &[
            ("operators", r#"["ann"]"#),
            ("erased/1f.json", "{}"),
            ("ledger", &log_text),
            ("erased/lock", ""),
            ("gone", "x"),
        ],
    );
    let follower_dir = tempfile::tempdir().unwrap();
    for name in ["operators", "erased/2a.json"] {
        write_file(follower_dir.path(), name, "[0]");
    }
    let (table_tx, table_rx) = watch::channel(table(&Table::default(), &first));
    let follower = replicated_files(1002, follower_dir.path()).follow(NodeTableWatch::from_channel(table_rx)).unwrap();
    let has = |name: &'static str, expected: &str| read_file(follower_dir.path(), name).as_deref() == Some(expected);
    Poller::DEFAULT
        .assert("all files", async || {
            has("operators", r#"["ann"]"#)
                && has("erased/1f.json", "{}")
                && has("ledger", &log_text)
                && has("gone", "x")
        })
        .await;
    assert!(has("erased/2a.json", "[0]"), "a file that exists only on this node is kept");
    assert_eq!(read_file(follower_dir.path(), "erased/lock"), None);
    let mode =
        |name: &str| fs::metadata(follower_dir.path().join("api").join(name)).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode("operators"), mode("ledger")), (0o600, 0o600));

    let audit_log = follower_dir.path().join("api/ledger");
    let old_handle = OpenOptions::new().read(true).open(&audit_log).unwrap();
    OpenOptions::new()
        .append(true)
        .open(first.data.path().join("api/ledger"))
        .unwrap()
        .write_all(b"another\n")
        .unwrap();
    write_file(first.data.path(), "operators", r#"["ann and ben"]"#);
    write_file(first.data.path(), "erased/3b.json", "{}");
    fs::remove_file(first.data.path().join("api/gone")).unwrap();
    let appended_text = format!("{log_text}another\n");
    Poller::DEFAULT
        .assert("changes", async || {
            has("operators", r#"["ann and ben"]"#) && has("erased/3b.json", "{}") && has("ledger", &appended_text)
        })
        .await;
    Poller::DEFAULT.assert("an end", async || read_file(follower_dir.path(), "gone").is_none()).await;
    assert_eq!(old_handle.metadata().unwrap().len(), appended_text.len() as u64, "only the end was sent");

    // Another node, with different files, becomes the serving node.
    first.server.abort();
    let second = FakeServingNode::start(1003, &[("operators", r#"["eve"]"#)]);
    let next = table(&table_tx.borrow().clone(), &second);
    table_tx.send_replace(next);
    Poller::DEFAULT.assert("files of the next one", async || has("operators", r#"["eve"]"#)).await;
    follower.stop().await;
    write_file(second.data.path(), "operators", "late");
    assert!(has("operators", r#"["eve"]"#), "nothing is written when this node serves");
    second.server.abort();
}

#[tokio::test]
async fn truncated_audit_log_is_not_replicated_although_its_checksum_matches() {
    let first = FakeServingNode::start(1001, &[]);
    let path = first.data.path().join("api/ledger");
    wk_protected_files::replace(&path, "{1}\n").unwrap();
    let mut audit_log = OpenOptions::new().append(true).open(&path).unwrap();
    audit_log.write_all(b"{2}\n{3}\n").unwrap();
    let follower_dir = tempfile::tempdir().unwrap();
    let (_table_tx, table_rx) = watch::channel(table(&Table::default(), &first));
    let follower = replicated_files(1002, follower_dir.path()).follow(NodeTableWatch::from_channel(table_rx)).unwrap();
    let replica = |name| read_file(follower_dir.path(), name).unwrap_or_default();
    Poller::DEFAULT.assert("the audit log", async || replica("ledger") == "{1}\n{2}\n{3}\n").await;

    audit_log.set_len(6).unwrap();
    write_file(first.data.path(), "marker", "larger files are sent later");
    Poller::DEFAULT.assert("the next round", async || !replica("marker").is_empty()).await;
    assert_eq!(replica("ledger"), "{1}\n{2}\n{3}\n");

    wk_protected_files::replace(&path, "{4}\n").unwrap();
    Poller::DEFAULT.assert("a deliberate replacement", async || replica("ledger") == "{4}\n").await;
    follower.stop().await;
    first.server.abort();
}

#[tokio::test]
async fn delete_extraneous_removes_local_only_files() {
    let first = FakeServingNode::start(1001, &[("a.json", r#"["set"]"#)]);
    let follower_dir = tempfile::tempdir().unwrap();
    for name in ["a.json", "removed.json"] {
        write_file(follower_dir.path(), name, "old");
    }
    let (_table_tx, table_rx) = watch::channel(table(&Table::default(), &first));
    let replica = ReplicatedFiles { delete_extraneous: true, ..replicated_files(1002, follower_dir.path()) };
    let follower = replica.follow(NodeTableWatch::from_channel(table_rx)).unwrap();
    Poller::DEFAULT
        .assert("the same files", async || {
            read_file(follower_dir.path(), "a.json").as_deref() == Some(r#"["set"]"#)
                && read_file(follower_dir.path(), "removed.json").is_none()
        })
        .await;
    follower.stop().await;
    first.server.abort();
}

#[test]
fn rejects_names_outside_the_folder() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["", "/etc/x", "../x", "erased/../../x"] {
        let state = Some(wk_proto::link::v1::FileState { bytes: 1, ..Default::default() });
        let part = wk_proto::link::v1::FilePart { name: name.into(), state, offset: 0, data: "x".into() };
        assert!(FileReceiver::new(replicated_files(1002, dir.path())).apply(part).is_err(), "{name}");
    }
    assert_eq!(
        fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path()).collect::<Vec<PathBuf>>(),
        Vec::<PathBuf>::new()
    );
}
