//! Tests backup and restore. Acknowledged messages must be restored, and no id or sequence may be used twice.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tempfile::TempDir;
use tonic::{Code, Status};
use wk_backup::{CheckResult, Manifest, Reader, RestoreMarker};
use wk_cluster::config::{Config, ExtraFiles};
use wk_cluster::startup::restore::finish_restore;
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::admin_client::AdminClient;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_store::{Cf, FaultInjector, IoPoint, Options, RaftDb};
use wk_testkit::crash_copy::copy_as_if_killed;

use crate::client::{Client, TIMEOUT, TestMessage, append_request, group_channel};
use crate::node::{Node, node_config};
use crate::upgrade::copy_dir;

const CHANNELS: usize = 5;
const HOUR_MS: i64 = 3_600_000;

fn channel(n: usize) -> String {
    format!("g{n}")
}

/// Configuration that flushes so rarely that no compaction rewrites files.
fn rare_flush_config(dir: &Path) -> Config {
    Config { flush_interval: Duration::from_secs(3600), ..node_config(dir, 2) }
}

/// Makes a backup, and returns the whole file.
pub(crate) async fn backup(socket: &Path, request: pb::BackupRequest) -> Result<Vec<u8>, Status> {
    let mut parts = AdminClient::new(wk_rpc::dial(socket).await.expect("a node")).backup(request).await?.into_inner();
    let mut file = Vec::new();
    let mut total = 0;
    while let Some(part) = parts.message().await? {
        total += part.total;
        file.extend(part.data);
    }
    assert_eq!(file.len() as u64, total, "the first part says the size");
    Ok(file)
}

/// Unpacks a file as `wkctl restore` does.
pub(crate) fn unpack(file: &[u8], dir: &Path) -> Manifest {
    let reader = Reader::new(file).expect("a backup");
    let manifest = reader.manifest().clone();
    let found = reader.read(|file| Some(dir.join(&file.name)), |_| true).expect("room for it");
    assert_eq!(found, CheckResult { damage: Vec::new(), verified: true });
    restore_marker(&manifest).write(dir).expect("a note");
    manifest
}

fn restore_marker(manifest: &Manifest) -> RestoreMarker {
    RestoreMarker {
        created_at_ms: manifest.created_at_ms,
        id_time_max_ms: manifest.id_time_max_ms,
        cluster: manifest.cluster.clone(),
        parts: manifest.parts.clone(),
        ..RestoreMarker::default()
    }
}

/// All ids and sequences that clients have ever received.
#[derive(Default)]
struct ClientView {
    ids: BTreeSet<i64>,
    seqs: [BTreeSet<u64>; CHANNELS],
}

impl ClientView {
    async fn send(&mut self, client: &mut Client, messages: usize) {
        for (n, id) in client.alloc_ids(messages).await.into_iter().enumerate() {
            let channel_index = n % CHANNELS;
            let message = TestMessage::new(id, "ann", &format!("no{id}"), b"text");
            let stored = client
                .append(append_request(&[(&channel(channel_index), vec![message])]))
                .await
                .expect("an answer")
                .remove(0);
            assert_eq!(stored.error, None);
            assert!(self.ids.insert(id), "id {id} came twice");
            let newest = self.seqs[channel_index].last().copied().unwrap_or(0);
            assert!(
                stored.message_seqs[0] > newest,
                "a client that has {newest} never fetches {}",
                stored.message_seqs[0]
            );
            self.seqs[channel_index].insert(stored.message_seqs[0]);
        }
    }
}

/// Reads all messages of all channels.
async fn read_all(client: &mut Client) -> Vec<pb::ReadReply> {
    let mut all = Vec::new();
    for n in 0..CHANNELS {
        let request = pb::ReadRequest {
            channel: Some(group_channel(&channel(n))),
            first: 0,
            last: 0,
            limit: 10_000,
            newest: false,
        };
        all.push(client.read(request).await);
    }
    all
}

#[tokio::test]
async fn restore_keeps_acked_messages_and_never_reuses_ids_or_seqs() {
    let source_dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(source_dir.path(), &node_config(source_dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let mut view = ClientView::default();
    view.send(&mut client, 100).await;
    let before = read_all(&mut client).await;
    // Messages arrive during the backup, so some of them are included.
    let (file, ()) = tokio::join!(backup(&node.socket, pb::BackupRequest::default()), view.send(&mut client, 200));
    view.send(&mut client, 50).await;
    node.close().await;
    let file = file.unwrap();

    // Restore the same file twice: as if one hour later, and as if two hours later.
    for hours in 1..=2 {
        let dir = tempfile::tempdir().unwrap();
        let manifest = unpack(&file, dir.path());
        let config = node_config(dir.path(), 4);
        finish_restore(&config, &Options::default(), unix_ms() + hours * HOUR_MS).unwrap();
        let node = Node::open_with(dir.path(), &config).await.unwrap();
        let mut client = Client::connect(&node.socket).await;
        let restored = read_all(&mut client).await;
        for (restored, before) in restored.iter().zip(&before) {
            assert!(restored.last_seq >= before.last_seq);
            assert!(restored.records.starts_with(&before.records));
        }
        let journal_request = |shard| pb::JournalRequest { group: shard, limit: 1000, ..Default::default() };
        assert!(client.journal(journal_request(0)).await.entries.iter().all(|entry| entry.delivered));
        view.send(&mut client, 60).await;
        let entries =
            client.journal(journal_request(u32::from(wk_types::Bucket::for_key("g0").index()) % 4)).await.entries;
        assert!(entries.first().is_some_and(|entry| entry.delivered));
        assert!(entries.last().is_some_and(|entry| !entry.delivered));
        let current = read_all(&mut client).await;
        assert!(current.iter().zip(&restored).all(|(current, earlier)| current.last_seq > earlier.last_seq + 10_000));
        // Pages must be full after the gap in the sequences, and across it.
        let page = |first, limit, newest| pb::ReadRequest {
            channel: Some(group_channel("g0")),
            first,
            last: 0,
            limit,
            newest,
        };
        for page in [
            page(1, 5, true),
            page(1, 20, true),
            page(restored[0].last_seq - 4, 10, false),
            page(restored[0].last_seq + 1, 10, false),
        ] {
            assert_eq!(client.read(page.clone()).await.count, page.limit, "{page:?}");
        }
        node.close().await;
        let identity = std::fs::read_to_string(config.dir.join("identity")).unwrap();
        assert!(!identity.contains(&manifest.cluster), "the old node would be taken for a member");
    }
}

/// Copies the whole folder before each write. Each copy is what a kill at that moment would leave.
#[derive(Debug)]
struct CrashImages {
    dir: PathBuf,
    images: Mutex<Vec<TempDir>>,
}

impl FaultInjector for CrashImages {
    fn check(&self, point: IoPoint) -> io::Result<()> {
        if point != IoPoint::Read {
            self.images.lock().push(copy_as_if_killed(&self.dir)?);
        }
        Ok(())
    }
}

#[tokio::test]
async fn first_start_after_restore_survives_kill_at_any_write() {
    let source_dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(source_dir.path(), &rare_flush_config(source_dir.path())).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let mut view = ClientView::default();
    view.send(&mut client, 30).await;
    let before = read_all(&mut client).await;
    let file = backup(&node.socket, pb::BackupRequest::default()).await.unwrap();
    node.close().await;

    let dir = tempfile::tempdir().unwrap();
    unpack(&file, dir.path());
    let crash_images = Arc::new(CrashImages { dir: dir.path().to_owned(), images: Mutex::default() });
    finish_restore(&node_config(dir.path(), 2), &Options::default().with_faults(crash_images.clone()), unix_ms())
        .unwrap();
    let mut images = std::mem::take(&mut *crash_images.images.lock());
    assert!(images.len() >= 4, "a write and a flush of the state, and two writes of the log: {}", images.len());
    images.push(dir);
    for dir in images {
        let node = Node::open_with(dir.path(), &node_config(dir.path(), 2)).await.unwrap();
        let mut client = Client::connect(&node.socket).await;
        assert_eq!(read_all(&mut client).await, before);
        ClientView { seqs: view.seqs.clone(), ..ClientView::default() }.send(&mut client, 10).await;
        node.close().await;
        assert!(!dir.path().join(RestoreMarker::PATH).exists());
        assert!(!dir.path().join("raft/restored").exists());
    }
}

#[tokio::test]
async fn restore_refuses_slow_clock_weaker_auth_and_foreign_log() {
    let source_dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(source_dir.path(), &node_config(source_dir.path(), 1)).await.unwrap();
    let file = backup(&node.socket, pb::BackupRequest::default()).await.unwrap();
    node.close().await;
    let dir = tempfile::tempdir().unwrap();
    let manifest = unpack(&file, dir.path());
    let config = node_config(dir.path(), 1);
    RestoreMarker { created_at_ms: 1_900_000_000_000, ..restore_marker(&manifest) }.write(dir.path()).unwrap();
    let open_error = async || Node::open_with(dir.path(), &config).await.err().expect("an error").to_string();
    let clock_error = open_error().await;
    assert!(clock_error.contains("2030-03-17T17:46:40Z"), "{clock_error}");
    assert!(clock_error.contains("set the clock"), "{clock_error}");
    restore_marker(&manifest).write(dir.path()).unwrap();
    copy_dir(&source_dir.path().join("raft"), &config.raft_dir);
    for _ in 0..2 {
        let log_error = open_error().await;
        assert!(log_error.contains("storage.raftDir"), "{log_error}");
        assert!(log_error.contains(&config.raft_dir.display().to_string()), "{log_error}");
    }
    RaftDb::open_read_only(&config.raft_dir, &Options::default()).expect("the other log must stay");
    std::fs::remove_dir_all(&config.raft_dir).unwrap();
    Node::open_with(dir.path(), &config).await.unwrap().close().await;
}

#[tokio::test]
async fn refuses_to_create_empty_node_next_to_restored_data() {
    let source_dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(source_dir.path(), &node_config(source_dir.path(), 1)).await.unwrap();
    let file = backup(&node.socket, pb::BackupRequest::default()).await.unwrap();
    node.close().await;
    // Simulate `wkctl restore --data DIR`, followed by a start with `rootDir: DIR`.
    let root_dir = tempfile::tempdir().unwrap();
    unpack(&file, root_dir.path());
    let data = root_dir.path().join("data");
    let backup_files = ExtraFiles { root_dir: root_dir.path().to_owned(), ..node_config(&data, 1).backup_files };
    let wrong_config = Config { backup_files, ..node_config(&data, 1) };
    for _ in 0..2 {
        let open_error = Node::open_with(&data, &wrong_config).await.err().expect("an error").to_string();
        assert!(open_error.contains(&format!("dataDir: {}`", root_dir.path().display())), "{open_error}");
        Node::open_with(root_dir.path(), &node_config(root_dir.path(), 1)).await.unwrap().close().await;
    }
}

#[tokio::test]
async fn salvage_repairs_backup_without_manifest() {
    let source_dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(source_dir.path(), &node_config(source_dir.path(), 2)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let mut view = ClientView::default();
    view.send(&mut client, 30).await;
    let before = read_all(&mut client).await;
    let file = backup(&node.socket, pb::BackupRequest::default()).await.unwrap();
    node.close().await;
    let dir = tempfile::tempdir().unwrap();
    let manifest = unpack(&file, dir.path());
    for file in manifest.files.iter().filter(|file| file.name.contains("MANIFEST") || file.name.ends_with("CURRENT")) {
        std::fs::remove_file(dir.path().join(&file.name)).unwrap();
    }
    RestoreMarker { salvage: true, ..restore_marker(&manifest) }.write(dir.path()).unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 2)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    assert_eq!(read_all(&mut client).await, before);
    view.send(&mut client, 10).await;
    node.close().await;
}

fn spool_command(queue: &str, time_ms: i64) -> pb::Command {
    let key = pb::SpoolKey { queue: queue.into(), time_ms: time_ms.cast_unsigned(), number: 1 };
    let row = pb::SpoolRow { key: Some(key), value: b"event".to_vec() };
    pb::Command { routing_id: queue.into(), change: Some(pb::command::Change::Spool(row)) }
}

#[tokio::test]
async fn restore_redelivers_only_to_lagging_consumers() {
    let source_dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(source_dir.path(), &node_config(source_dir.path(), 1)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let cursor =
        |consumer: &str| pb::Cursor { consumer: consumer.into(), group: 0, bucket: 0xffff, index: 1, remove: false };
    let request = pb::SaveCursorsRequest { cursors: vec![cursor("webhook"), cursor("plugin")], owner: None };
    ClientView::default().send(&mut client, 20).await;
    client.call(Op::SaveCursors(request)).await.unwrap();
    let queue = "default/msg.offline/1001";
    client.call(Op::Propose(pb::ProposeRequest { commands: vec![spool_command(queue, unix_ms())] })).await.unwrap();
    let file = backup(&node.socket, pb::BackupRequest::default()).await.unwrap();
    node.close().await;

    for (minutes, is_pending) in [(0, false), (10, true)] {
        let dir = tempfile::tempdir().unwrap();
        let manifest = unpack(&file, dir.path());
        let config = node_config(dir.path(), 1);
        // Pretend that the backup was made this many minutes later.
        let created_at_ms = manifest.created_at_ms + minutes * 60_000;
        RestoreMarker { created_at_ms, ..restore_marker(&manifest) }.write(dir.path()).unwrap();
        finish_restore(&config, &Options::default(), unix_ms() + HOUR_MS).unwrap();
        let node = Node::open_with(dir.path(), &config).await.unwrap();
        let mut client = Client::connect(&node.socket).await;
        for consumer in ["webhook", "plugin"] {
            let loaded = match client
                .call(Op::LoadCursors(pb::LoadCursorsRequest { consumer: consumer.into(), ..Default::default() }))
                .await
            {
                Ok(ReplyResult::LoadCursors(loaded)) => loaded,
                other => unreachable!("{other:?}"),
            };
            let after = loaded.cursors[0].index;
            let entries =
                client.journal(pb::JournalRequest { group: 0, after, limit: 1000, ..Default::default() }).await.entries;
            assert_eq!((after == 1, entries.is_empty()), (is_pending, !is_pending), "{consumer}");
        }
        let spool = match client
            .call(Op::Spool(pb::SpoolRequest { queue: queue.into(), limit: 9, ..Default::default() }))
            .await
        {
            Ok(ReplyResult::Spool(spool)) => spool,
            other => unreachable!("{other:?}"),
        };
        assert_eq!((spool.rows.len(), spool.bytes), if is_pending { (1, 5) } else { (0, 0) });
        node.close().await;
    }
}

#[tokio::test]
async fn incremental_backups_restore_with_the_full_backup() {
    let source_dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(source_dir.path(), &rare_flush_config(source_dir.path())).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let mut view = ClientView::default();
    view.send(&mut client, 30).await;
    let full = backup(&node.socket, pb::BackupRequest::default()).await.unwrap();
    let full_backup_dir = tempfile::tempdir().unwrap();
    let manifest = unpack(&full, full_backup_dir.path());
    let known_files =
        manifest.files.iter().map(|file| file.name.clone()).filter(|name| name.ends_with(".sst")).collect();
    let request = pb::BackupRequest {
        base_tables: known_files,
        base_cluster: manifest.cluster.clone(),
        base_time_ms: manifest.created_at_ms,
        ..Default::default()
    };
    let other = pb::BackupRequest { base_cluster: "another".into(), ..request.clone() };
    assert_eq!(backup(&node.socket, other).await.unwrap_err().code(), Code::FailedPrecondition);
    let mut increments = Vec::new();
    for day in 1..=6 {
        view.send(&mut client, 10 * day).await;
        if day == 4 {
            // The compaction rewrites the files, so later increments can reuse few files of the full backup.
            Cf::ALL.into_iter().for_each(|cf| node.engine().db().compact(cf, &[], &[u8::MAX; 32]));
        }
        let expected = read_all(&mut client).await;
        increments.push((expected, backup(&node.socket, request.clone()).await.unwrap()));
    }

    let mut admin = AdminClient::new(wk_rpc::dial(&node.socket).await.unwrap());
    let confirmation =
        pb::BackupStoredRequest { time_ms: manifest.created_at_ms, bytes: full.len() as u64, full: true };
    admin.backup_kept(confirmation).await.unwrap();
    let status = admin.status(pb::StatusRequest {}).await.unwrap().into_inner();
    assert_eq!(status.cluster, manifest.cluster);
    assert_eq!((status.backup_ms, status.backup_bytes), (manifest.created_at_ms, full.len() as u64));
    node.close().await;

    let mut reused_files = Vec::new();
    for (expected, increment) in increments {
        let dir = tempfile::tempdir().unwrap();
        let base = unpack(&increment, dir.path()).base.expect("an increment");
        assert_eq!(base.created_at_ms, manifest.created_at_ms);
        for file in &base.files {
            std::fs::copy(full_backup_dir.path().join(&file.name), dir.path().join(&file.name)).unwrap();
        }
        let node = Node::open_with(dir.path(), &node_config(dir.path(), 2)).await.unwrap();
        assert_eq!(read_all(&mut Client::connect(&node.socket).await).await, expected);
        node.close().await;
        reused_files.push(base.files.len());
    }
    assert!(reused_files[0] > reused_files[5], "files of the full backup were rewritten: {reused_files:?}");
}

#[tokio::test]
async fn backups_are_exclusive_and_clean_up_when_aborted() {
    let dir = tempfile::tempdir().unwrap();
    let config: Config = node_config(dir.path(), 1);
    let node = Node::open_with(dir.path(), &config).await.unwrap();
    let backup_dir = config.dir.join("backup");
    // At this speed, the backup does not finish during the test.
    let slow = pb::BackupRequest { bytes_per_s: 1, ..Default::default() };
    std::fs::create_dir(dir.path().join("plugin-host")).unwrap();
    std::fs::write(dir.path().join("plugin-host/large"), vec![7; 1 << 20]).unwrap();
    let mut admin = AdminClient::new(wk_rpc::dial(&node.socket).await.unwrap());
    let mut parts = admin.backup(slow.clone()).await.unwrap().into_inner();
    assert!(parts.message().await.unwrap().is_some_and(|part| part.total > 1 << 20));
    assert!(backup_dir.exists());
    assert_eq!(backup(&node.socket, pb::BackupRequest::default()).await.unwrap_err().code(), Code::ResourceExhausted);
    drop(parts);
    let started = Instant::now();
    while backup(&node.socket, pb::BackupRequest::default()).await.is_err() {
        assert!(started.elapsed() < TIMEOUT, "the caller of the first one is gone");
        tokio::task::yield_now().await;
    }
    // A stop does not wait for a running backup.
    let mut parts = admin.backup(slow).await.unwrap().into_inner();
    assert!(parts.message().await.unwrap().is_some());
    tokio::time::timeout(TIMEOUT, node.close()).await.unwrap();
    assert!(!backup_dir.exists());

    let full_disk_config = Config { disk_reserve_bytes: u64::MAX, ..config };
    let node = Node::open_with(dir.path(), &full_disk_config).await.unwrap();
    backup(&node.socket, pb::BackupRequest::default()).await.expect("a full disk allows a backup");
    node.close().await;
}
