//! Tests a missing or damaged raft log, with the real binary and real files. The node must not start until the operator accepts the loss.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;

use crate::client::{Client, Text, append, group};
use crate::node;
use crate::start::Daemon;

const EVERYTHING: &str = "  acceptLogLoss: everything\n";

/// Configuration lines that put the raft log on a separate disk.
fn apart(disk: &Path, more: &str) -> String {
    format!("  raftDir: \"{}\"\n{more}", disk.display())
}

/// Appends messages with these ids, one entry each.
async fn send(client: &mut Client, ids: std::ops::Range<i64>) {
    for id in ids {
        let stored = client.append(append(&[("g", vec![Text::new(id, "ann", "", b"text")])])).await.expect("an answer");
        assert!(stored[0].error.is_none(), "{stored:?}");
    }
}

async fn last(client: &mut Client) -> u64 {
    client.lookup(pb::query::Of::LastSeq(group("g"))).await.number
}

fn copy_folder(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a folder");
    for entry in fs::read_dir(from).expect("a folder") {
        let entry = entry.expect("an entry");
        fs::copy(entry.path(), to.join(entry.file_name())).expect("a copy");
    }
}

#[tokio::test]
async fn a_log_that_is_not_mounted_is_waited_for() {
    let folder = tempfile::tempdir().unwrap();
    let (disk, away) = (folder.path().join("disk"), folder.path().join("away"));
    // Start several times, so that the state has a higher term than a new log would have.
    for life in 0..3 {
        let daemon = Daemon::start(folder.path(), &apart(&disk, ""));
        let mut client = Client::connect(&daemon.socket).await;
        send(&mut client, life * 10 + 1..life * 10 + 11).await;
        drop(client);
        assert_eq!(daemon.stop().await, 0);
    }
    fs::rename(&disk, &away).unwrap();
    fs::create_dir(&disk).unwrap();
    for _ in 0..2 {
        let (code, text) = Daemon::start(folder.path(), &apart(&disk, "")).end();
        assert_eq!(code, 78, "{text}");
        assert!(text.contains(&disk.display().to_string()) && text.contains("is its disk mounted?"), "{text}");
        assert_eq!(fs::read_dir(&disk).unwrap().count(), 0, "nothing is made on the mount point");
    }
    fs::remove_dir(&disk).unwrap();
    fs::rename(&away, &disk).unwrap();
    let daemon = Daemon::start(folder.path(), &apart(&disk, ""));
    let mut client = Client::connect(&daemon.socket).await;
    assert_eq!(last(&mut client).await, 30);
    drop(client);
    assert_eq!(daemon.stop().await, 0);

    // The disk is lost. The operator accepts the loss for one start, and the next start needs no setting.
    fs::remove_dir_all(&disk).unwrap();
    for accepted in [EVERYTHING, ""] {
        let daemon = Daemon::start(folder.path(), &apart(&disk, accepted));
        let mut client = Client::connect(&daemon.socket).await;
        let before = last(&mut client).await;
        assert!(before >= 30);
        send(&mut client, 1000 + i64::try_from(before).unwrap()..1010 + i64::try_from(before).unwrap()).await;
        assert_eq!(last(&mut client).await, before + 10);
        daemon.kill();
    }
    let daemon = Daemon::start(folder.path(), &apart(&disk, ""));
    assert_eq!(last(&mut Client::connect(&daemon.socket).await).await, 50, "what was acknowledged after the loss survives a kill");
}

#[tokio::test]
async fn a_log_that_ends_before_its_state_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let (disk, old) = (folder.path().join("disk"), folder.path().join("old"));
    let daemon = Daemon::start(folder.path(), &apart(&disk, ""));
    let mut client = Client::connect(&daemon.socket).await;
    send(&mut client, 1..5).await;
    drop(client);
    assert_eq!(daemon.stop().await, 0);
    copy_folder(&disk, &old);
    let daemon = Daemon::start(folder.path(), &apart(&disk, ""));
    let mut client = Client::connect(&daemon.socket).await;
    send(&mut client, 5..50).await;
    drop(client);
    assert_eq!(daemon.stop().await, 0);
    fs::remove_dir_all(&disk).unwrap();
    fs::rename(&old, &disk).unwrap();
    let (code, text) = Daemon::start(folder.path(), &apart(&disk, "")).end();
    assert_eq!(code, 78, "{text}");
    assert!(text.contains("ends before its state") && text.contains(&disk.display().to_string()), "{text}");
    let daemon = Daemon::start(folder.path(), &apart(&disk, EVERYTHING));
    let mut client = Client::connect(&daemon.socket).await;
    assert_eq!(last(&mut client).await, 49);
    send(&mut client, 50..60).await;
    assert_eq!(last(&mut client).await, 59);
}

fn newest(disk: &Path) -> PathBuf {
    let logs = fs::read_dir(disk)
        .expect("a folder")
        .map(|entry| entry.expect("an entry").path())
        .filter(|path| path.extension().is_some_and(|e| e == "log"));
    logs.max().expect("an open database has a log")
}

#[tokio::test]
async fn a_torn_end_is_cut_and_damage_waits_for_the_operator() {
    let folder = tempfile::tempdir().unwrap();
    let disk = folder.path().join("disk");
    let daemon = Daemon::start(folder.path(), &apart(&disk, ""));
    let mut client = Client::connect(&daemon.socket).await;
    send(&mut client, 1..101).await;
    send(&mut client, 101..201).await;
    daemon.kill();
    // Simulate a batch that was only partly written.
    let log = fs::File::options().write(true).open(newest(&disk)).unwrap();
    let end = log.metadata().unwrap().len();
    log.write_all_at(&[1, 2, 3, 4, 100, 0, 1, 5, 5, 5, 0, 0, 0], end).unwrap();
    let daemon = Daemon::start(folder.path(), &apart(&disk, ""));
    let mut client = Client::connect(&daemon.socket).await;
    assert_eq!(last(&mut client).await, 200);
    send(&mut client, 201..301).await;
    daemon.kill();

    let path = newest(&disk);
    let at = fs::metadata(&path).unwrap().len() / 2;
    fs::File::options().write(true).open(&path).unwrap().write_all_at(&[0; 40], at).unwrap();
    let (code, text) = Daemon::start(folder.path(), &apart(&disk, "")).end();
    assert_eq!(code, 78, "{text}");
    let accept = text.split("storage.acceptLogLoss: ").nth(1).and_then(|rest| rest.split('`').next()).expect("a way out");
    let name = path.file_name().unwrap().to_str().unwrap();
    assert!(accept.starts_with(&format!("{name}:")) && text.contains(&disk.display().to_string()), "{text}");
    let daemon = Daemon::start(folder.path(), &apart(&disk, &format!("  acceptLogLoss: {accept}\n")));
    let mut client = Client::connect(&daemon.socket).await;
    let kept = last(&mut client).await;
    assert!((200..300).contains(&kept), "{kept} messages are left");
    send(&mut client, 1001..1011).await;
    assert_eq!(last(&mut client).await, kept + 10);
}

#[tokio::test]
async fn a_full_disk_refuses_at_once_and_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let full = wk_cluster::config::Config { disk_reserve_bytes: u64::MAX, ..node::config(folder.path(), 1) };
    let node = node::Node::open_with(folder.path(), &full).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let error = loop {
        // Retry, because the node first checks its disk up to a second after the start.
        match client.append(append(&[("g", vec![Text::new(1, "ann", "", b"text")])])).await {
            Ok(_) => tokio::task::yield_now().await,
            Err(error) => break error,
        }
    };
    assert_eq!(error.code(), Code::DiskFull);
    assert!(error.detail.contains("disk of") && error.detail.contains("storage.diskReserve"), "{error:?}");
    assert_eq!(client.lookup(pb::query::Of::LastSeq(group("none"))).await.number, 0, "reads go on");
    drop(client);
    node.close().await;
}
