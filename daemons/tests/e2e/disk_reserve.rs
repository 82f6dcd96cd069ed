//! Sign-outs, bans, tokens and read marks may use a part of the disk reserve. A sign-out that is not stored says so.
//! Backups continue on a full disk, unless they make it fuller.

use std::process::Command;

use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use wk_os::disk::DiskSpace;
use wk_testkit::client::{Client, Login};
use wk_testkit::manager::ManagerSession;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::poll::Poller;
use wk_testkit::tokens::STORED_TOKENS_ONLY;

use crate::backup::create_backup;
use crate::cluster::start_three_nodes_with_env;

const POLL: Poller = Poller::DEFAULT.every(std::time::Duration::from_millis(200));

/// A disk in memory. Making it smaller has the effect of another program's file, but needs no memory.
pub(crate) struct ResizableDisk(tempfile::TempDir);

impl ResizableDisk {
    /// `None`: the test is skipped.
    pub(crate) fn mount() -> anyhow::Result<Option<Self>> {
        if !nix::unistd::geteuid().is_root() {
            wk_testkit::skip("a mount needs root");
            return Ok(None);
        }
        let disk = Self(tempfile::tempdir()?);
        disk.run_mount(&["-t", "tmpfs", "-o", "size=8g,mode=755", "disk"])?;
        Ok(Some(disk))
    }

    pub(crate) fn dir(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    pub(crate) fn set_free_mib(&self, mib: u64) -> anyhow::Result<()> {
        let bytes = DiskSpace::for_dir(self.0.path())?.used_bytes + (mib << 20);
        self.run_mount(&["-o", &format!("remount,size={bytes}")])
    }

    pub(crate) fn run_mount(&self, args: &[&str]) -> anyhow::Result<()> {
        ensure!(Command::new("mount").args(args).arg(self.0.path()).status()?.success(), "mount {args:?}");
        Ok(())
    }
}

impl Drop for ResizableDisk {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("--lazy").arg(self.0.path()).status());
    }
}

fn config() -> String {
    format!("{STORED_TOKENS_ONLY}auth: {{users: ['admin:secret:*']}}\n")
}

fn login(uid: &str) -> Login {
    Login { token: "key".into(), device_flag: 1, ..Login::new(uid) }
}

async fn sign_in(node: &Node, uid: &str) -> anyhow::Result<Client> {
    node.api().await?.set_token(uid, "key", 1).await?;
    Client::connect(node.tcp_addr().await?, &login(uid)).await
}

async fn can_log_in(node: &Node, uid: &str) -> anyhow::Result<bool> {
    Ok(Client::try_connect(node.tcp_addr().await?, &login(uid)).await?.connack.reason.is_success())
}

fn message() -> Value {
    json!({"from_uid": "ann", "channel_id": "g", "channel_type": 2, "payload": "aGk="})
}

fn sign_out(uid: &str) -> Value {
    json!({"uid": uid, "device_flag": -1})
}

fn chat(uid: &str) -> Value {
    json!({"uid": uid, "channel_id": "g", "channel_type": 2})
}

/// Waits until each node reports a full disk, with free space in this range.
async fn wait_until_full(nodes: &[Node], free_mb: std::ops::Range<u64>) -> anyhow::Result<()> {
    for node in nodes {
        let api = node.api().await?;
        let check = async || {
            let (status, text) = api.get("/readyz").await?;
            ensure!(status == 200, "a balancer would remove the node: {text}");
            ensure!(text.contains("until 1152 MB are free"), "{text}");
            ensure!(free_mb.clone().any(|mb| text.contains(&format!(" {mb} MB free"))), "{text}");
            Ok(())
        };
        POLL.retry(check).await?;
    }
    Ok(())
}

async fn back_up_elsewhere(node: &Node) -> anyhow::Result<()> {
    let file = node.dir().join("node.tar");
    create_backup(node, &file, &[]).await?;
    node.wkctl_ok(&["restore", "--check", file.to_str().context("a path")?]).await.map(drop)
}

async fn fill_and_free(disk: &ResizableDisk, nodes: &[Node]) -> anyhow::Result<()> {
    let last = nodes.last().context("a node")?;
    let api = last.api().await?;
    api.create_group("g", &["ann", "ben", "eve"]).await?;
    api.post_ok("/message/send", &message()).await?;

    disk.set_free_mib(700)?;
    wait_until_full(nodes, 300..1024).await?;
    assert_eq!(api.post("/message/send", &message()).await?.0, 400);
    ensure!(api.create_group("other", &[]).await.is_err(), "other writes use the reserve");
    let mut kicked = Vec::new();
    for (index, node) in nodes.iter().enumerate() {
        let [leaver, spammer] = ["leaver", "spammer"].map(|name| format!("{name}{index}"));
        kicked.extend([sign_in(node, &leaver).await?, sign_in(node, &spammer).await?]);
        node.api().await?.post_ok("/user/device_quit", &sign_out(&leaver)).await?;
        node.api().await?.post_ok("/user/ban", &json!({"uid": spammer})).await?;
        ensure!(!can_log_in(node, &leaver).await?, "the sign-out has no effect");
        ensure!(!can_log_in(node, &spammer).await?, "the ban has no effect");
    }
    api.post_ok("/conversations/clearUnread", &chat("ben")).await?;
    assert_eq!(api.post_ok("/conversation/sync", &json!({"uid": "ben", "msg_count": 1})).await?[0]["unread"], 0);
    kicked.push(sign_in(last, "eve").await?);
    back_up_elsewhere(last).await?;

    disk.set_free_mib(200)?;
    wait_until_full(nodes, 0..256).await?;
    for (path, body) in [
        ("/user/device_quit", sign_out("eve")),
        ("/user/token", json!({"uid": "tom", "token": "key"})),
        ("/user/ban", json!({"uid": "tom"})),
        ("/user/unban", json!({"uid": "spammer0"})),
        ("/channel/info", json!({"channel_id": "g", "channel_type": 2, "ban": 1})),
        ("/conversations/clearUnread", chat("eve")),
        ("/message/syncack", json!({"uid": "eve", "last_message_seq": 1})),
    ] {
        let (status, response) = api.post(path, &body).await?;
        ensure!(status == 503, "{path}: {status} {response}");
        ensure!(response.to_string().contains("disk"), "{path}: {response}");
    }
    for client in &mut kicked {
        client.wait_closed().await?;
    }
    back_up_elsewhere(last).await?;

    disk.set_free_mib(4096)?;
    POLL.retry(async || api.post_ok("/message/send", &message()).await).await?;
    POLL.retry(async || api.post_ok("/user/device_quit", &sign_out("eve")).await).await?;
    ensure!(!can_log_in(last, "eve").await?, "the repeated sign-out has no effect");
    Ok(())
}

#[tokio::test]
async fn account_writes_use_the_reserve_of_one_node() -> anyhow::Result<()> {
    let Some(disk) = ResizableDisk::mount()? else { return Ok(()) };
    let options = NodeOptions { extra_yaml: config() };
    let nodes = [Node::start_with_env(&options, &[("WK_DATADIR", &disk.dir("data"))]).await?];
    fill_and_free(&disk, &nodes).await.with_context(|| nodes[0].log_tail())
}

#[tokio::test]
async fn account_writes_use_the_reserve_when_all_disks_fill() -> anyhow::Result<()> {
    let Some(disk) = ResizableDisk::mount()? else { return Ok(()) };
    let dirs = ["1", "2", "3"].map(|name| disk.dir(name));
    let envs = dirs.each_ref().map(|dir| [("WK_DATADIR", dir.as_str())]);
    let nodes = start_three_nodes_with_env(&config(), envs.each_ref().map(|env| env.as_slice())).await?;
    fill_and_free(&disk, &nodes).await.with_context(|| nodes[0].log_tail())
}

#[tokio::test]
async fn backup_stops_before_it_fills_the_disk_and_a_rescue_goes_further() -> anyhow::Result<()> {
    let Some(disk) = ResizableDisk::mount()? else { return Ok(()) };
    let options = NodeOptions { extra_yaml: "storage: {diskReserve: 64MB}".into() };
    let node = Node::start_with_env(&options, &[("WK_DATADIR", &disk.dir("data"))]).await?;
    let plugin_data = node.dir().join("plugins/plugindata");
    std::fs::create_dir_all(&plugin_data)?;
    std::fs::write(plugin_data.join("large"), vec![7; 24 << 20])?;
    disk.set_free_mib(60)?;

    let same_disk = disk.dir("node.tar");
    let refused = node.wkctl(&["backup", &same_disk]).await?;
    ensure!(!refused.status.success());
    ensure!(String::from_utf8_lossy(&refused.stderr).contains("--rescue` may use more"), "{refused:?}");
    node.wkctl_ok(&["backup", "--rescue", &same_disk]).await?;
    node.wkctl_ok(&["restore", "--check", &same_disk]).await.map(drop)
}

#[tokio::test]
async fn sign_out_kicks_and_fails_while_the_store_hangs() -> anyhow::Result<()> {
    // After a restart, the sign-out would still be stored in time.
    let env = [("WK_SUPERVISOR_DAEMONS_CLUSTER_RESTART", "never")];
    let node = Node::start_with_env(&NodeOptions { extra_yaml: config() }, &env).await?;
    let api = node.api().await?;
    let mut phone = sign_in(&node, "eve").await?;
    node.signal("cluster@0", Signal::SIGSTOP).await?;
    assert_eq!(api.post("/user/device_quit", &sign_out("eve")).await?.0, 503);
    phone.wait_closed().await?;
    let session = ManagerSession::sign_in(&node, "admin", "secret").await?.context("a session")?;
    let audit_log = session.get("/web/ledger.csv").await?;
    ensure!(audit_log.lines().any(|line| line.contains("eve") && line.contains("503")), "{audit_log}");
    Ok(())
}
