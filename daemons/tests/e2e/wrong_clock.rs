//! Nodes whose system clock is wrong for a while. They need Debian's `libfaketime`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use wk_os::clock::unix_ms;
use wk_testkit::client::{CLIENT_TIMESTAMP, Client, Login};
use wk_testkit::node::{Node, NodeOptions, bin_dir};
use wk_types::Reason;

use crate::client_api::fixture::signed_token;
use crate::cluster::{start_three_nodes_with_env, wait_serving_node};
use crate::expiry::{send, wait_history};
use crate::locks::retry;
use crate::roll_worker::BINARIES;

/// Unit: s.
const AHEAD: i64 = 25 * 3_600;

/// The system clock of the daemons of one node. Their monotonic clock is not affected.
pub(crate) struct FakeClock {
    /// Has the offset of the clock, and a script for each daemon. The supervisor would not pass on `LD_PRELOAD`.
    dir: TempDir,
}

impl FakeClock {
    pub(crate) fn new() -> anyhow::Result<Self> {
        let clock = Self { dir: tempfile::tempdir()? };
        clock.set_offset(0)?;
        for name in BINARIES {
            // The dynamic linker replaces `$LIB` with the library folder of the architecture. Without a cache, the
            // clocks of all daemons jump at the same moment, as on a real machine.
            let script = format!(
                "#!/bin/sh\nexport LD_PRELOAD='/usr/$LIB/faketime/libfaketimeMT.so.1' FAKETIME_DONT_FAKE_MONOTONIC=1\n\
                 export FAKETIME_TIMESTAMP_FILE='{}' FAKETIME_NO_CACHE=1\nexec '{}' \"$@\"\n",
                clock.offset_file().display(),
                bin_dir()?.join(name).display()
            );
            fs::write(clock.dir.path().join(name), script)?;
            fs::set_permissions(clock.dir.path().join(name), Permissions::from_mode(0o755))?;
        }
        Ok(clock)
    }

    fn offset_file(&self) -> PathBuf {
        self.dir.path().join("offset")
    }

    pub(crate) fn env(&self) -> anyhow::Result<[(&str, &str); 1]> {
        Ok([("WK_BIN_DIR", self.dir.path().to_str().context("a path")?)])
    }

    pub(crate) fn set_offset(&self, seconds: i64) -> anyhow::Result<()> {
        // The file is replaced, so that no process reads it while it is empty.
        let next = self.offset_file().with_extension("next");
        fs::write(&next, format!("{seconds:+}\n"))?;
        Ok(fs::rename(next, self.offset_file())?)
    }

    /// Sets the clock of `node`, and waits until the node sees that the clocks of the others differ by as much.
    pub(crate) async fn jump_to(&self, node: &Node, seconds: i64) -> anyhow::Result<()> {
        self.set_offset(seconds)?;
        retry(async || {
            let status: Value = serde_json::from_str(&node.wkctl_ok(&["nodes", "-o", "json"]).await?)?;
            let offsets_ms = status["nodes"].as_array().context("nodes")?.iter().map(|node| &node["clock_ms"]);
            let largest_ms = offsets_ms.filter_map(Value::as_i64).max_by_key(|ms| ms.abs()).context("clocks")?;
            ensure!(
                (largest_ms / 1000 + seconds).abs() < 60,
                "the clock is not set; is libfaketime installed? {status}"
            );
            Ok(())
        })
        .await
    }
}

/// A token that is issued now, and has not expired for a clock that is ahead.
fn issue_token(uid: &str) -> String {
    signed_token(uid, &json!({"exp": unix_ms() / 1000 + 2 * AHEAD}))
}

async fn can_log_in(node: &Node, uid: &str, token: &str) -> anyhow::Result<bool> {
    let login = Login { token: token.to_owned(), ..Login::new(uid) };
    Ok(Client::try_connect(node.tcp_addr().await?, &login).await?.connack.reason == Reason::SUCCESS)
}

/// Waits until the node's clock is ahead by this many seconds, as the CONNACK shows it.
async fn wait_offset(node: &Node, seconds: i64) -> anyhow::Result<()> {
    retry(async || {
        let login = Login { token: issue_token("probe"), ..Login::new("probe") };
        let time_diff = Client::try_connect(node.tcp_addr().await?, &login).await?.connack.time_diff;
        let difference_ms = CLIENT_TIMESTAMP + time_diff - unix_ms();
        ensure!((difference_ms / 1000 - seconds).abs() < 60, "the clock differs by {difference_ms} ms");
        Ok(())
    })
    .await
}

async fn sign_out(node: &Node, uid: &str) -> anyhow::Result<()> {
    node.api().await?.post_ok("/user/device_quit", &json!({"uid": uid, "device_flag": -1})).await.map(drop)
}

/// Waits until a new token is valid, and checks that the one from before the sign-out is not.
async fn check_new_token_only(node: &Node, uid: &str, old_token: &str) -> anyhow::Result<()> {
    retry(async || {
        ensure!(can_log_in(node, uid, &issue_token(uid)).await?, "{uid} is locked out");
        Ok(())
    })
    .await?;
    ensure!(!can_log_in(node, uid, old_token).await?, "the sign-out of {uid} is undone");
    Ok(())
}

#[tokio::test]
async fn sign_out_with_a_clock_that_is_ahead_locks_nobody_out() -> anyhow::Result<()> {
    let clock = FakeClock::new()?;
    let node = Node::start_with_env(&NodeOptions::default(), &clock.env()?).await?;
    let old_token = issue_token("ann");
    ensure!(can_log_in(&node, "ann", &old_token).await?);
    clock.set_offset(AHEAD)?;
    wait_offset(&node, AHEAD).await?;
    sign_out(&node, "ann").await?;
    ensure!(!can_log_in(&node, "ann", &old_token).await?);
    clock.set_offset(0)?;
    wait_offset(&node, 0).await?;
    check_new_token_only(&node, "ann", &old_token).await
}

#[tokio::test]
async fn sign_out_on_one_node_with_a_wrong_clock_locks_nobody_out() -> anyhow::Result<()> {
    let clock = FakeClock::new()?;
    let nodes = start_three_nodes_with_env("", [&clock.env()?, &[], &[]]).await?;
    let uids: Vec<String> = (0..16).map(|number| format!("user{number}")).collect();
    let old_tokens: Vec<String> = uids.iter().map(|uid| issue_token(uid)).collect();
    clock.jump_to(&nodes[0], AHEAD).await?;
    futures_util::future::try_join_all(uids.iter().map(|uid| sign_out(&nodes[1], uid))).await?;
    wait_serving_node([(&nodes[1], 1002), (&nodes[2], 1003)]).await?;
    clock.jump_to(&nodes[0], 0).await?;
    for (uid, old_token) in uids.iter().zip(&old_tokens) {
        check_new_token_only(&nodes[1], uid, old_token).await?;
    }
    Ok(())
}

#[tokio::test]
async fn clock_that_is_ahead_deletes_no_message() -> anyhow::Result<()> {
    let clock = FakeClock::new()?;
    let extra_yaml = String::new();
    let mut node = Node::start_with_env(&NodeOptions { extra_yaml }, &clock.env()?).await?;
    send(&node.api().await?, "team", "lasting", 3_600).await?;
    // The expiry of a newer message shows that the node has checked the older one.
    let check = async |node: &Node, text, offset_s| {
        wait_offset(node, offset_s).await?;
        send(&node.api().await?, "team", text, 1).await?;
        wait_history(&node.api().await?, "team", &["lasting"]).await.context(text)
    };
    check(&node, "right clock", 0).await?;
    clock.set_offset(AHEAD)?;
    check(&node, "after a jump", AHEAD).await?;
    node.kill_all().await?;
    clock.set_offset(AHEAD + 7_200)?;
    node.restart().await?;
    check(&node, "after a restart", AHEAD + 7_200).await?;
    clock.set_offset(0)?;
    check(&node, "after the correction", 0).await
}
