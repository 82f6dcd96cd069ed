//! Tests backup and restore. Acknowledged messages must be restored, and no id or sequence may be used twice.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tempfile::TempDir;
use tonic::{Code, Status};
use wk_backup::{CheckResult, Manifest, Note, Reader};
use wk_cluster::backup::Beside;
use wk_cluster::config::Config;
use wk_cluster::node::restored::first_start;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::admin_client::AdminClient;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_rpc::clock::unix_ms;
use wk_store::{Cf, Faults, IoPoint, Options, RaftDb};
use wk_testkit::left::left_by;

use crate::client::{Client, PATIENCE, Text, append, group};
use crate::node::{Node, config};
use crate::release::copy;

const CHANNELS: usize = 5;
const HOUR_MS: i64 = 3_600_000;

fn channel(n: usize) -> String {
    format!("g{n}")
}

/// Configuration that flushes so rarely that no compaction rewrites files.
fn seldom(folder: &Path) -> Config {
    Config { flush_every: Duration::from_secs(3600), ..config(folder, 2) }
}

/// Makes a backup, and returns the whole file.
pub(crate) async fn backup(socket: &Path, request: pb::BackupRequest) -> Result<Vec<u8>, Status> {
    let mut parts = AdminClient::new(wk_rpc::dial(socket).await.expect("a node")).backup(request).await?.into_inner();
    let (mut file, mut total) = (Vec::new(), 0);
    while let Some(part) = parts.message().await? {
        total += part.total;
        file.extend(part.data);
    }
    assert_eq!(file.len() as u64, total, "the first part says the size");
    Ok(file)
}

/// Unpacks a file as `wkctl restore` does.
pub(crate) fn unpack(file: &[u8], folder: &Path) -> Manifest {
    let reader = Reader::new(file).expect("a backup");
    let manifest = reader.manifest().clone();
    let found = reader.read(|file| Some(folder.join(&file.name)), |_| true).expect("room for it");
    assert_eq!(found, CheckResult { damage: Vec::new(), proved: true });
    note(&manifest).write(folder).expect("a note");
    manifest
}

fn note(manifest: &Manifest) -> Note {
    Note { moment_ms: manifest.moment_ms, ids_ms: manifest.ids_ms, cluster: manifest.cluster.clone(), ..Note::default() }
}

/// All ids and sequences that clients have ever received.
#[derive(Default)]
struct Known {
    ids: BTreeSet<i64>,
    seqs: [BTreeSet<u64>; CHANNELS],
}

impl Known {
    async fn send(&mut self, client: &mut Client, messages: usize) {
        for (n, id) in client.alloc(messages).await.into_iter().enumerate() {
            let of = n % CHANNELS;
            let text = Text::new(id, "ann", &format!("no{id}"), b"text");
            let stored = client.append(append(&[(&channel(of), vec![text])])).await.expect("an answer").remove(0);
            assert_eq!(stored.error, None);
            assert!(self.ids.insert(id), "id {id} came twice");
            let newest = self.seqs[of].last().copied().unwrap_or(0);
            assert!(stored.message_seqs[0] > newest, "a client that has {newest} never fetches {}", stored.message_seqs[0]);
            self.seqs[of].insert(stored.message_seqs[0]);
        }
    }
}

/// Reads all messages of all channels.
async fn read_all(client: &mut Client) -> Vec<pb::ReadReply> {
    let mut all = Vec::new();
    for n in 0..CHANNELS {
        let request = pb::ReadRequest { channel: Some(group(&channel(n))), first: 0, last: 0, limit: 10_000, newest: false };
        all.push(client.read(request).await);
    }
    all
}

#[tokio::test]
async fn what_was_acknowledged_comes_back_and_nothing_is_given_out_twice() {
    let old = tempfile::tempdir().unwrap();
    let node = Node::open_with(old.path(), &config(old.path(), 4)).await.unwrap();
    let (mut client, mut known) = (Client::connect(&node.socket).await, Known::default());
    known.send(&mut client, 100).await;
    let before = read_all(&mut client).await;
    // Messages arrive during the backup, so some of them are included.
    let (file, ()) = tokio::join!(backup(&node.socket, pb::BackupRequest::default()), known.send(&mut client, 200));
    known.send(&mut client, 50).await;
    node.close().await;
    let file = file.unwrap();

    // Restore the same file twice: as if one hour later, and as if two hours later.
    for hours in 1..=2 {
        let folder = tempfile::tempdir().unwrap();
        let (manifest, config) = (unpack(&file, folder.path()), config(folder.path(), 4));
        first_start(&config, &Options::default(), unix_ms() + hours * HOUR_MS).unwrap();
        let node = Node::open_with(folder.path(), &config).await.unwrap();
        let mut client = Client::connect(&node.socket).await;
        let restored = read_all(&mut client).await;
        for (restored, before) in restored.iter().zip(&before) {
            assert!(restored.last_seq >= before.last_seq && restored.records.starts_with(&before.records));
        }
        let delivered = |shard| pb::JournalRequest { group: shard, limit: 1000, ..Default::default() };
        assert!(client.journal(delivered(0)).await.entries.iter().all(|entry| entry.delivered));
        known.send(&mut client, 60).await;
        let new = client.journal(delivered(u32::from(wk_types::Bucket::of("g0").index()) % 4)).await.entries;
        assert!(new.first().is_some_and(|entry| entry.delivered) && new.last().is_some_and(|entry| !entry.delivered));
        let now = read_all(&mut client).await;
        assert!(now.iter().zip(&restored).all(|(now, then)| now.last_seq > then.last_seq + 10_000));
        // Pages must be full after the gap in the sequences, and across it.
        let page = |first, limit, newest| pb::ReadRequest { channel: Some(group("g0")), first, last: 0, limit, newest };
        for page in
            [page(1, 5, true), page(1, 20, true), page(restored[0].last_seq - 4, 10, false), page(restored[0].last_seq + 1, 10, false)]
        {
            assert_eq!(client.read(page.clone()).await.count, page.limit, "{page:?}");
        }
        node.close().await;
        let identity = std::fs::read_to_string(config.folder.join("identity")).unwrap();
        assert!(!identity.contains(&manifest.cluster), "the old node would be taken for a member");
    }
}

/// Copies the whole folder before each write. Each copy is what a kill at that moment would leave.
#[derive(Debug)]
struct Kills {
    folder: PathBuf,
    left: Mutex<Vec<TempDir>>,
}

impl Faults for Kills {
    fn check(&self, point: IoPoint) -> io::Result<()> {
        if point != IoPoint::Read {
            self.left.lock().push(left_by(&self.folder)?);
        }
        Ok(())
    }
}

#[tokio::test]
async fn a_first_start_may_be_killed_anywhere() {
    let old = tempfile::tempdir().unwrap();
    let node = Node::open_with(old.path(), &seldom(old.path())).await.unwrap();
    let (mut client, mut known) = (Client::connect(&node.socket).await, Known::default());
    known.send(&mut client, 30).await;
    let before = read_all(&mut client).await;
    let file = backup(&node.socket, pb::BackupRequest::default()).await.unwrap();
    node.close().await;

    let folder = tempfile::tempdir().unwrap();
    unpack(&file, folder.path());
    let kills = Arc::new(Kills { folder: folder.path().to_owned(), left: Mutex::default() });
    first_start(&config(folder.path(), 2), &Options::default().with_faults(kills.clone()), unix_ms()).unwrap();
    let mut left = std::mem::take(&mut *kills.left.lock());
    assert!(left.len() >= 4, "a write and a flush of the state, and two writes of the log: {}", left.len());
    left.push(folder);
    for folder in left {
        let node = Node::open_with(folder.path(), &config(folder.path(), 2)).await.unwrap();
        let mut client = Client::connect(&node.socket).await;
        assert_eq!(read_all(&mut client).await, before);
        Known { seqs: known.seqs.clone(), ..Known::default() }.send(&mut client, 10).await;
        node.close().await;
        assert!(!folder.path().join(Note::PLACE).exists() && !folder.path().join("raft/restored").exists());
    }
}

#[tokio::test]
async fn a_clock_that_is_behind_and_a_log_of_other_data_are_refused() {
    let old = tempfile::tempdir().unwrap();
    let node = Node::open_with(old.path(), &config(old.path(), 1)).await.unwrap();
    let file = backup(&node.socket, pb::BackupRequest::default()).await.unwrap();
    node.close().await;
    let folder = tempfile::tempdir().unwrap();
    let (manifest, config) = (unpack(&file, folder.path()), config(folder.path(), 1));
    Note { moment_ms: 1_900_000_000_000, ..note(&manifest) }.write(folder.path()).unwrap();
    let refused = async || Node::open_with(folder.path(), &config).await.err().expect("an error").to_string();
    let clock = refused().await;
    assert!(clock.contains("2030-03-17T17:46:40Z") && clock.contains("set the clock"), "{clock}");
    let protections = vec!["tokenAuthOn: true".to_owned(), "managerToken".to_owned()];
    Note { protections: protections.clone(), ..note(&manifest) }.write(folder.path()).unwrap();
    let open = refused().await;
    assert!(open.contains("lacks: tokenAuthOn: true, managerToken") && folder.path().join(Note::PLACE).exists(), "{open}");
    let beside = Beside { protections, ..config.beside.clone() };
    first_start(&Config { beside, ..config.clone() }, &Options::new(1 << 20), unix_ms()).expect("a node that has them");
    std::fs::remove_dir_all(&config.raft_folder).unwrap();
    note(&manifest).write(folder.path()).unwrap();
    copy(&old.path().join("raft"), &config.raft_folder);
    for _ in 0..2 {
        let log = refused().await;
        assert!(log.contains("storage.raftDir") && log.contains(&config.raft_folder.display().to_string()), "{log}");
    }
    assert!(RaftDb::exists(&config.raft_folder), "the other log must stay");
    std::fs::remove_dir_all(&config.raft_folder).unwrap();
    Node::open_with(folder.path(), &config).await.unwrap().close().await;
}

#[tokio::test]
async fn no_empty_node_is_made_beside_restored_data() {
    let old = tempfile::tempdir().unwrap();
    let node = Node::open_with(old.path(), &config(old.path(), 1)).await.unwrap();
    let file = backup(&node.socket, pb::BackupRequest::default()).await.unwrap();
    node.close().await;
    // Simulate `wkctl restore --data DIR`, followed by a start with `rootDir: DIR`.
    let root = tempfile::tempdir().unwrap();
    unpack(&file, root.path());
    let data = root.path().join("data");
    let beside = Beside { root: root.path().to_owned(), ..config(&data, 1).beside };
    let wrong = Config { beside, ..config(&data, 1) };
    for _ in 0..2 {
        let refused = Node::open_with(&data, &wrong).await.err().expect("an error").to_string();
        assert!(refused.contains(&format!("dataDir: {}`", root.path().display())), "{refused}");
        Node::open_with(root.path(), &config(root.path(), 1)).await.unwrap().close().await;
    }
}

#[tokio::test]
async fn what_is_left_of_a_damaged_state_is_repaired() {
    let old = tempfile::tempdir().unwrap();
    let node = Node::open_with(old.path(), &config(old.path(), 2)).await.unwrap();
    let (mut client, mut known) = (Client::connect(&node.socket).await, Known::default());
    known.send(&mut client, 30).await;
    let before = read_all(&mut client).await;
    let file = backup(&node.socket, pb::BackupRequest::default()).await.unwrap();
    node.close().await;
    let folder = tempfile::tempdir().unwrap();
    let manifest = unpack(&file, folder.path());
    for file in manifest.files.iter().filter(|file| file.name.contains("MANIFEST") || file.name.ends_with("CURRENT")) {
        std::fs::remove_file(folder.path().join(&file.name)).unwrap();
    }
    Note { salvage: true, ..note(&manifest) }.write(folder.path()).unwrap();
    let node = Node::open_with(folder.path(), &config(folder.path(), 2)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    assert_eq!(read_all(&mut client).await, before);
    known.send(&mut client, 10).await;
    node.close().await;
}

fn spooled(line: &str, time_ms: i64) -> pb::Command {
    let key = pb::SpoolKey { line: line.into(), time_ms: time_ms.cast_unsigned(), number: 1 };
    let row = pb::SpoolRow { key: Some(key), value: b"event".to_vec() };
    pb::Command { routing_id: line.into(), change: Some(pb::command::Change::Spool(row)) }
}

#[tokio::test]
async fn only_backends_that_were_behind_get_what_was_there_before() {
    let old = tempfile::tempdir().unwrap();
    let node = Node::open_with(old.path(), &config(old.path(), 1)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let cursor = |consumer: &str| pb::Cursor { consumer: consumer.into(), group: 0, bucket: 0xffff, index: 1, remove: false };
    let request = pb::SaveCursorsRequest { cursors: vec![cursor("webhook"), cursor("plugin")], owner: None };
    Known::default().send(&mut client, 20).await;
    client.call(Op::SaveCursors(request)).await.unwrap();
    let line = "default/msg.offline/1001";
    client.call(Op::Propose(pb::ProposeRequest { commands: vec![spooled(line, unix_ms())] })).await.unwrap();
    let file = backup(&node.socket, pb::BackupRequest::default()).await.unwrap();
    node.close().await;

    for (minutes, waits) in [(0, false), (10, true)] {
        let folder = tempfile::tempdir().unwrap();
        let (manifest, config) = (unpack(&file, folder.path()), config(folder.path(), 1));
        // Pretend that the backup was made this many minutes later.
        let moment_ms = manifest.moment_ms + minutes * 60_000;
        Note { moment_ms, ..note(&manifest) }.write(folder.path()).unwrap();
        first_start(&config, &Options::default(), unix_ms() + HOUR_MS).unwrap();
        let node = Node::open_with(folder.path(), &config).await.unwrap();
        let mut client = Client::connect(&node.socket).await;
        for consumer in ["webhook", "plugin"] {
            let loaded = match client.call(Op::LoadCursors(pb::LoadCursorsRequest { consumer: consumer.into() })).await {
                Ok(ReplyResult::LoadCursors(loaded)) => loaded,
                other => unreachable!("{other:?}"),
            };
            let after = loaded.cursors[0].index;
            let entries = client.journal(pb::JournalRequest { group: 0, after, limit: 1000, ..Default::default() }).await.entries;
            assert_eq!((after == 1, entries.is_empty()), (waits, !waits), "{consumer}");
        }
        let spool = match client.call(Op::Spool(pb::SpoolRequest { line: line.into(), limit: 9, ..Default::default() })).await {
            Ok(ReplyResult::Spool(spool)) => spool,
            other => unreachable!("{other:?}"),
        };
        assert_eq!((spool.rows.len(), spool.bytes), if waits { (1, 5) } else { (0, 0) });
        node.close().await;
    }
}

#[tokio::test]
async fn each_day_of_a_week_comes_back_from_its_increment_and_the_full_backup() {
    let old = tempfile::tempdir().unwrap();
    let node = Node::open_with(old.path(), &seldom(old.path())).await.unwrap();
    let (mut client, mut known) = (Client::connect(&node.socket).await, Known::default());
    known.send(&mut client, 30).await;
    let full = backup(&node.socket, pb::BackupRequest::default()).await.unwrap();
    let first = tempfile::tempdir().unwrap();
    let manifest = unpack(&full, first.path());
    let have = manifest.files.iter().map(|file| file.name.clone()).filter(|name| name.ends_with(".sst")).collect();
    let request = pb::BackupRequest { have, have_cluster: manifest.cluster.clone(), since_ms: manifest.moment_ms, ..Default::default() };
    let other = pb::BackupRequest { have_cluster: "another".into(), ..request.clone() };
    assert_eq!(backup(&node.socket, other).await.unwrap_err().code(), Code::FailedPrecondition);
    let mut days = Vec::new();
    for day in 1..=6 {
        known.send(&mut client, 10 * day).await;
        if day == 4 {
            // The compaction rewrites the files, so later increments can reuse few files of the full backup.
            Cf::ALL.into_iter().for_each(|cf| node.engine().db().compact(cf, &[], &[u8::MAX; 32]));
        }
        let there = read_all(&mut client).await;
        days.push((there, backup(&node.socket, request.clone()).await.unwrap()));
    }

    let mut admin = AdminClient::new(wk_rpc::dial(&node.socket).await.unwrap());
    let kept = pb::BackupKeptRequest { moment_ms: manifest.moment_ms, bytes: full.len() as u64, full: true };
    admin.backup_kept(kept).await.unwrap();
    let status = admin.status(pb::StatusRequest {}).await.unwrap().into_inner();
    assert_eq!((status.backup_ms, status.backup_bytes), (manifest.moment_ms, full.len() as u64));
    node.close().await;

    let mut of_full = Vec::new();
    for (there, increment) in days {
        let folder = tempfile::tempdir().unwrap();
        let since = unpack(&increment, folder.path()).since.expect("an increment");
        assert_eq!(since.moment_ms, manifest.moment_ms);
        for file in &since.files {
            std::fs::copy(first.path().join(&file.name), folder.path().join(&file.name)).unwrap();
        }
        let node = Node::open_with(folder.path(), &config(folder.path(), 2)).await.unwrap();
        assert_eq!(read_all(&mut Client::connect(&node.socket).await).await, there);
        node.close().await;
        of_full.push(since.files.len());
    }
    assert!(of_full[0] > of_full[5], "files of the full backup were rewritten: {of_full:?}");
}

#[tokio::test]
async fn one_backup_at_a_time_and_nothing_is_left_of_one_that_ends() {
    let folder = tempfile::tempdir().unwrap();
    let config: Config = config(folder.path(), 1);
    let node = Node::open_with(folder.path(), &config).await.unwrap();
    let place = config.folder.join("backup");
    // At this speed, the backup does not finish during the test.
    let slow = pb::BackupRequest { bytes_per_s: 1, ..Default::default() };
    std::fs::create_dir(folder.path().join("plugin-host")).unwrap();
    std::fs::write(folder.path().join("plugin-host/large"), vec![7; 1 << 20]).unwrap();
    let mut admin = AdminClient::new(wk_rpc::dial(&node.socket).await.unwrap());
    let mut parts = admin.backup(slow.clone()).await.unwrap().into_inner();
    assert!(parts.message().await.unwrap().is_some_and(|part| part.total > 1 << 20) && place.exists());
    assert_eq!(backup(&node.socket, pb::BackupRequest::default()).await.unwrap_err().code(), Code::ResourceExhausted);
    drop(parts);
    let began = Instant::now();
    while backup(&node.socket, pb::BackupRequest::default()).await.is_err() {
        assert!(began.elapsed() < PATIENCE, "the caller of the first one is gone");
        tokio::task::yield_now().await;
    }
    // A stop does not wait for a running backup.
    let mut parts = admin.backup(slow).await.unwrap().into_inner();
    assert!(parts.message().await.unwrap().is_some());
    tokio::time::timeout(PATIENCE, node.close()).await.unwrap();
    assert!(!place.exists());

    let full = Config { disk_reserve_bytes: u64::MAX, ..config };
    let node = Node::open_with(folder.path(), &full).await.unwrap();
    let short = backup(&node.socket, pb::BackupRequest::default()).await.unwrap_err();
    assert!(short.code() == Code::Aborted && short.message().contains("storage.diskReserve"), "{short:?}");
    node.close().await;
}
