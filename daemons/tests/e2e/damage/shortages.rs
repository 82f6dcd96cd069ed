//! Without space, inodes or descriptors, or on a read-only mount, a node names that cause, and continues by itself.

use std::fs;
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use wk_testkit::poll::Poller;

use super::*;
use crate::disk_reserve::ResizableDisk;

async fn wait_output(node: &Node, command: &[&str], cause: &str) -> anyhow::Result<()> {
    let named = wait_until(cause, async || Ok(wkctl(node, command).await?.1.contains(cause).then_some(())));
    named.await.with_context(|| node.log_tail())
}

async fn wait_recovered(node: &Node, seq: u64) -> anyhow::Result<()> {
    node.wait_state("ready").await?;
    let api = node.api().await?;
    wait_until("a stored message", async || Ok((send(&api, "a", seq).await? == 200).then_some(()))).await?;
    ensure!(count_unreadable(&api).await? == 0);
    let (_, errors) = wkctl(node, &["logs", "--level", "error"]).await?;
    ensure!(!errors.contains("damaged"), "{errors}");
    Ok(())
}

async fn start_on(disk: &ResizableDisk) -> anyhow::Result<Node> {
    let env = [("WK_DATADIR", &*disk.dir("data")), ("WK_STORAGE_FLUSHEVERY", "10m")];
    let node = Node::start_with_env(&NodeOptions::default(), &env).await?;
    fill_groups(&node.api().await?).await?;
    Ok(node)
}

fn use_up_inodes(disk: &ResizableDisk) -> anyhow::Result<()> {
    let stat = nix::sys::statvfs::statvfs(&*disk.dir(""))?;
    disk.run_mount(&["-o", &format!("remount,nr_inodes={}", stat.files() - stat.files_free())])
}

fn release(disk: &ResizableDisk) -> anyhow::Result<()> {
    disk.run_mount(&["-o", "remount,rw,size=8g,nr_inodes=100000"])
}

/// A cause as the node names it, and the function that brings it about.
type Shortage = (&'static str, fn(&ResizableDisk) -> anyhow::Result<()>);

const SPACE: Shortage = ("is full", |disk| disk.set_free_mib(0));
const INODES: Shortage = ("inodes", use_up_inodes);
const READ_ONLY: Shortage = ("read-only", |disk| disk.run_mount(&["-o", "remount,ro"]));

#[tokio::test]
async fn restarted_cluster_daemon_waits_for_its_disk() -> anyhow::Result<()> {
    let Some(disk) = ResizableDisk::mount()? else { return Ok(()) };
    let node = start_on(&disk).await?;
    // The replay of these messages needs more space than the check before a start asks for.
    let large = json!({"from_uid": "ann", "channel_id": "b", "channel_type": 2, "payload": "AAAA".repeat(200_000)});
    for _ in 0..12 {
        node.api().await?.post_ok("/message/send", &large).await?;
    }
    let too_little: Shortage = ("is full", |disk| disk.set_free_mib(3));
    for (seq, (cause, apply)) in (100..).zip([too_little, SPACE, INODES]) {
        // The supervisor is paused too, so that it restarts the daemon only when the disk is full.
        let pid = node.instance("cluster@0").await?.pid;
        ensure!(pid != 0);
        node.signal_all(Signal::SIGSTOP)?;
        kill(Pid::from_raw(pid.try_into()?), Signal::SIGKILL)?;
        wait_until("the end of the daemon", async || Ok((!node.running_pids()?.contains(&pid)).then_some(()))).await?;
        // Otherwise the next process gets the space that RocksDB has allocated in advance.
        for log in read_files(disk.dir("data").as_ref()).into_keys() {
            let file = fs::File::options().write(true).open(log)?;
            file.set_len(file.metadata()?.len())?;
        }
        Poller::DEFAULT.retry(async || apply(&disk)).await?;
        node.signal_all(Signal::SIGCONT)?;
        wait_output(&node, &["status"], cause).await?;
        wait_output(&node, &["nodes"], "this node has not started yet: it waits: the disk of").await?;
        release(&disk)?;
        wait_recovered(&node, seq).await.context(cause)?;
    }
    Ok(())
}

#[tokio::test]
async fn start_of_the_node_waits_for_its_disk() -> anyhow::Result<()> {
    let Some(disk) = ResizableDisk::mount()? else { return Ok(()) };
    let mut node = start_on(&disk).await?;
    for (seq, (cause, apply)) in (100..).zip([SPACE, INODES, READ_ONLY]) {
        node.kill_all().await?;
        // The kernel may still be closing the files of the killed processes.
        Poller::DEFAULT.retry(async || apply(&disk)).await?;
        node.respawn()?;
        wait_until(cause, async || Ok(node.log_tail().contains(cause).then_some(()))).await?;
        release(&disk)?;
        wait_recovered(&node, seq).await.context(cause)?;
    }
    Ok(())
}

#[tokio::test]
async fn running_node_refuses_writes_and_keeps_reading() -> anyhow::Result<()> {
    let Some(disk) = ResizableDisk::mount()? else { return Ok(()) };
    let node = start_on(&disk).await?;
    let api = node.api().await?;
    let pid = node.instance("cluster@0").await?.pid;
    let limit_descriptors = |count: u32| {
        let status = Command::new("prlimit").args([format!("--pid={pid}"), format!("--nofile={count}:")]).status()?;
        ensure!(status.success());
        Ok(())
    };
    for (seq, cause) in (100..).zip(["inodes", "open files"]) {
        match cause {
            "inodes" => Poller::DEFAULT.retry(async || use_up_inodes(&disk)).await?,
            _ => limit_descriptors(3)?,
        }
        // The status needs a new connection to the daemon, and so a descriptor.
        let command: &[&str] = if cause == "inodes" { &["status"] } else { &["logs", "--level", "error"] };
        wait_output(&node, command, cause).await?;
        ensure!(send(&api, "b", seq).await? != 200);
        ensure!(count_unreadable(&api).await? == 0);
        release(&disk)?;
        limit_descriptors(1_024)?;
        wait_recovered(&node, seq).await.context(cause)?;
    }
    ensure!(node.instance("cluster@0").await?.pid == pid, "{}", node.log_tail());
    Ok(())
}
