//! Tests a missing or damaged raft log, with the real binary and real files. The node must not start until the operator
//! accepts the loss.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;

use crate::client::{Client, TestMessage, append_request, group_channel};
use crate::node;
use crate::startup::Daemon;

const ACCEPT_ALL_LOSS: &str = "  acceptLogLoss: everything\n";
/// Number of sequences that a small channel skips after a loss.
const GAP: std::ops::Range<u64> = 10_000..20_000;

/// Configuration lines that put the raft log on a separate disk.
fn raft_dir_config(disk: &Path, extra_config: &str) -> String {
    format!("  raftDir: \"{}\"\n{extra_config}", disk.display())
}

/// Appends messages with new ids, one entry each.
async fn send(client: &mut Client, count: usize) {
    for id in client.alloc_ids(count).await {
        let stored = client
            .append(append_request(&[("g", vec![TestMessage::new(id, "ann", "", b"text")])]))
            .await
            .expect("an answer");
        assert!(stored[0].error.is_none(), "{stored:?}");
    }
}

async fn last_seq(client: &mut Client) -> u64 {
    client.lookup(pb::query::Kind::LastSeq(group_channel("g"))).await.number
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a folder");
    for entry in fs::read_dir(from).expect("a folder") {
        let entry = entry.expect("an entry");
        fs::copy(entry.path(), to.join(entry.file_name())).expect("a copy");
    }
}

#[tokio::test]
async fn unmounted_log_disk_refuses_start_until_loss_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let disk = dir.path().join("disk");
    let unmounted = dir.path().join("away");
    // Start several times, so that the state has a higher term than a new log would have.
    for _start in 0..3 {
        let daemon = Daemon::start(dir.path(), &raft_dir_config(&disk, ""));
        let mut client = Client::connect(&daemon.socket).await;
        send(&mut client, 10).await;
        drop(client);
        assert_eq!(daemon.stop().await, 0);
    }
    fs::rename(&disk, &unmounted).unwrap();
    fs::create_dir(&disk).unwrap();
    for _ in 0..2 {
        let (code, stderr) = Daemon::start(dir.path(), &raft_dir_config(&disk, "")).wait_for_exit();
        assert_eq!(code, 78, "{stderr}");
        assert!(stderr.contains(&disk.display().to_string()), "{stderr}");
        assert!(stderr.contains("is its disk mounted?"), "{stderr}");
        assert_eq!(fs::read_dir(&disk).unwrap().count(), 0, "nothing is made on the mount point");
    }
    fs::remove_dir(&disk).unwrap();
    fs::rename(&unmounted, &disk).unwrap();
    let daemon = Daemon::start(dir.path(), &raft_dir_config(&disk, ""));
    let mut client = Client::connect(&daemon.socket).await;
    assert_eq!(last_seq(&mut client).await, 30);
    drop(client);
    assert_eq!(daemon.stop().await, 0);

    // The disk is lost. The operator accepts the loss for one start, and the next start needs no setting.
    fs::remove_dir_all(&disk).unwrap();
    let mut newest = 30;
    for (accept_setting, gap) in [(ACCEPT_ALL_LOSS, GAP), ("", 0..1)] {
        let daemon = Daemon::start(dir.path(), &raft_dir_config(&disk, accept_setting));
        let mut client = Client::connect(&daemon.socket).await;
        let before = last_seq(&mut client).await;
        assert_eq!(before, newest);
        send(&mut client, 10).await;
        newest = last_seq(&mut client).await;
        assert!(gap.contains(&(newest - before - 10)), "from {before} to {newest}");
        daemon.kill();
    }
    let daemon = Daemon::start(dir.path(), &raft_dir_config(&disk, ""));
    assert_eq!(
        last_seq(&mut Client::connect(&daemon.socket).await).await,
        newest,
        "what was acknowledged after the loss survives a kill"
    );
}

#[tokio::test]
async fn a_log_that_ends_before_its_state_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let disk = dir.path().join("disk");
    let old = dir.path().join("old");
    let daemon = Daemon::start(dir.path(), &raft_dir_config(&disk, ""));
    let mut client = Client::connect(&daemon.socket).await;
    send(&mut client, 4).await;
    drop(client);
    assert_eq!(daemon.stop().await, 0);
    copy_dir(&disk, &old);
    let daemon = Daemon::start(dir.path(), &raft_dir_config(&disk, ""));
    let mut client = Client::connect(&daemon.socket).await;
    send(&mut client, 45).await;
    drop(client);
    assert_eq!(daemon.stop().await, 0);
    fs::remove_dir_all(&disk).unwrap();
    fs::rename(&old, &disk).unwrap();
    let (code, stderr) = Daemon::start(dir.path(), &raft_dir_config(&disk, "")).wait_for_exit();
    assert_eq!(code, 78, "{stderr}");
    assert!(stderr.contains("ends before its state"), "{stderr}");
    assert!(stderr.contains(&disk.display().to_string()), "{stderr}");
    let daemon = Daemon::start(dir.path(), &raft_dir_config(&disk, ACCEPT_ALL_LOSS));
    let mut client = Client::connect(&daemon.socket).await;
    assert_eq!(last_seq(&mut client).await, 49);
    send(&mut client, 10).await;
    assert!(GAP.contains(&(last_seq(&mut client).await - 59)));
}

fn newest_wal(disk: &Path) -> PathBuf {
    let logs = fs::read_dir(disk)
        .expect("a folder")
        .map(|entry| entry.expect("an entry").path())
        .filter(|path| path.extension().is_some_and(|e| e == "log"));
    logs.max().expect("an open database has a log")
}

#[tokio::test]
async fn torn_tail_is_truncated_and_damage_needs_acceptance() {
    let dir = tempfile::tempdir().unwrap();
    let disk = dir.path().join("disk");
    let daemon = Daemon::start(dir.path(), &raft_dir_config(&disk, ""));
    let mut client = Client::connect(&daemon.socket).await;
    send(&mut client, 100).await;
    send(&mut client, 100).await;
    daemon.kill();
    // Simulate a batch that was only partly written.
    let log = fs::File::options().write(true).open(newest_wal(&disk)).unwrap();
    let end = log.metadata().unwrap().len();
    log.write_all_at(&[1, 2, 3, 4, 100, 0, 1, 5, 5, 5, 0, 0, 0], end).unwrap();
    let daemon = Daemon::start(dir.path(), &raft_dir_config(&disk, ""));
    let mut client = Client::connect(&daemon.socket).await;
    assert_eq!(last_seq(&mut client).await, 200);
    send(&mut client, 100).await;
    daemon.kill();

    let path = newest_wal(&disk);
    let offset = fs::metadata(&path).unwrap().len() / 2;
    fs::File::options().write(true).open(&path).unwrap().write_all_at(&[0; 40], offset).unwrap();
    let (code, stderr) = Daemon::start(dir.path(), &raft_dir_config(&disk, "")).wait_for_exit();
    assert_eq!(code, 78, "{stderr}");
    let accept_token =
        stderr.split("storage.acceptLogLoss: ").nth(1).and_then(|rest| rest.split('`').next()).expect("a way out");
    let name = path.file_name().unwrap().to_str().unwrap();
    assert!(accept_token.starts_with(&format!("{name}:")), "{stderr}");
    assert!(stderr.contains(&disk.display().to_string()), "{stderr}");
    let daemon = Daemon::start(dir.path(), &raft_dir_config(&disk, &format!("  acceptLogLoss: {accept_token}\n")));
    let mut client = Client::connect(&daemon.socket).await;
    let survivors = last_seq(&mut client).await;
    assert!((200..300).contains(&survivors), "{survivors} messages are left");
    send(&mut client, 10).await;
    assert!(GAP.contains(&(last_seq(&mut client).await - survivors - 10)));
}

#[tokio::test]
async fn full_disk_refuses_appends_and_names_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let full_disk_config =
        wk_cluster::config::Config { disk_reserve_bytes: u64::MAX, ..node::node_config(dir.path(), 1) };
    let node = node::Node::open_with(dir.path(), &full_disk_config).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let error = loop {
        // Retry, because the node first checks its disk up to a second after the start.
        match client.append(append_request(&[("g", vec![TestMessage::new(1, "ann", "", b"text")])])).await {
            Ok(_) => tokio::task::yield_now().await,
            Err(error) => break error,
        }
    };
    assert_eq!(error.code(), Code::DiskFull);
    assert!(error.detail.contains("disk of"), "{error:?}");
    assert!(error.detail.contains("storage.diskReserve"), "{error:?}");
    assert_eq!(client.lookup(pb::query::Kind::LastSeq(group_channel("none"))).await.number, 0, "reads go on");
    drop(client);
    node.close().await;
}
