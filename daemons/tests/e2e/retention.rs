//! Retention keeps the disk from filling up: much more is written than is kept, and the folder shrinks meanwhile.

use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use wk_os::clock::unix_ms;
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::poll::Poller;

const GROUPS: usize = 8;
const WRITERS: usize = 4;
const PAYLOAD_BYTES: usize = 100_000;

/// Returns bytes that cannot be compressed.
fn random_payload(seed: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    };
    (0..PAYLOAD_BYTES / 8).flat_map(|_| next()).collect()
}

fn dir_size(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir).into_iter().flatten().filter_map(Result::ok);
    files.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum()
}

async fn send_messages(api: &Api, count: usize) -> anyhow::Result<()> {
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let api = api.clone();
        writers.spawn(async move {
            for n in (writer..count).step_by(WRITERS) {
                let payload = STANDARD.encode(random_payload(n as u64));
                let body = json!({"from_uid": "ann", "channel_id": format!("g{}", n % GROUPS), "channel_type": 2,
                    "payload": payload});
                api.post_ok("/message/send", &body).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(result) = writers.join_next().await {
        result??;
    }
    Ok(())
}

/// Writes `written_mb` with a retention limit. Returns the largest and the last size of the folder.
#[expect(clippy::print_stdout, reason = "figures for a run by hand")]
async fn write_with_retention(written_mb: usize, limit_mb: u64) -> anyhow::Result<(u64, u64)> {
    let extra_yaml = format!("mode: test\nretention:\n  totalBytes: {limit_mb}MB\nstorage:\n  flushEvery: 1s\n");
    let node = Node::start_with_env(&NodeOptions { extra_yaml }, &[("WK_FAULT_RETENTION_HOUR_MS", "2000")]).await?;
    let api = node.api().await?;
    for n in 0..GROUPS {
        api.create_group(&format!("g{n}"), &["ann", "ben"]).await?;
    }
    let dir = node.dir().join("data/cluster/data");
    let started_at = Instant::now();
    let peak_bytes = Cell::new(0_u64);
    let freed_bytes = Cell::new(0);
    let writing = async {
        send_messages(&api, written_mb * 1_000_000 / PAYLOAD_BYTES).await?;
        // On a fast machine, everything is written before the limit is checked.
        let deadline = Instant::now() + wk_testkit::TEST_TIMEOUT;
        while freed_bytes.get() <= limit_mb * 500_000 {
            anyhow::ensure!(
                Instant::now() < deadline,
                "the folder did not shrink while clients wrote\n{}",
                node.log_tail()
            );
            send_messages(&api, GROUPS).await?;
        }
        // Messages of the same second are removed together, and a fast machine writes more than the limit in a second.
        // So the messages that must stay get a second of their own.
        let last_write_s = unix_ms() / 1000;
        Poller::DEFAULT.until_true("the next second", async || Ok(unix_ms() / 1000 > last_write_s)).await?;
        send_messages(&api, GROUPS).await
    };
    tokio::pin!(writing);
    loop {
        tokio::select! {
            result = &mut writing => break result?,
            () = tokio::time::sleep(Duration::from_millis(100)) => {
                let current_bytes = dir_size(&dir);
                freed_bytes.set(freed_bytes.get().max(peak_bytes.get().saturating_sub(current_bytes)));
                peak_bytes.set(peak_bytes.get().max(current_bytes));
            }
        }
    }
    let elapsed = started_at.elapsed();
    let peak_bytes = peak_bytes.get();
    // Up to a quarter of the data may be deleted but not freed yet. With a small limit, other rows count too.
    let is_small = async || Ok(dir_size(&dir) <= limit_mb * 2_000_000);
    let result = Poller::DEFAULT.every(Duration::from_millis(100)).until_true("a smaller folder", is_small).await;
    result.map_err(|err| err.context(format!("the folder has {} bytes\n{}", dir_size(&dir), node.log_tail())))?;
    check_conversations(&api).await?;
    println!(
        "{written_mb} MB in {elapsed:?}, at most {} MB on disk, {} MB in the end",
        peak_bytes / 1_000_000,
        dir_size(&dir) / 1_000_000
    );
    Ok((peak_bytes, dir_size(&dir)))
}

/// Checks that every conversation shows its newest messages, and that its unread count equals the number of remaining
/// messages.
async fn check_conversations(api: &Api) -> anyhow::Result<()> {
    let deadline = Instant::now() + wk_testkit::TEST_TIMEOUT;
    let seq = |message: &Value| message["message_seq"].as_u64().unwrap_or(0);
    // Retention may remove more messages between two answers.
    loop {
        let response = api.post_ok("/conversation/sync", &json!({"uid": "ben", "msg_count": 2})).await?;
        let mut mismatches = Vec::new();
        let mut empty_groups = 0;
        for n in 0..GROUPS {
            let id = format!("g{n}");
            let request = json!({"login_uid": "ben", "channel_id": id, "channel_type": 2, "start_message_seq": 1,
                "limit": 1, "pull_mode": 1});
            let oldest = api.post_ok("/channel/messagesync", &request).await?["messages"][0].clone();
            let listed_conversation = response
                .as_array()
                .context("conversations")?
                .iter()
                .find(|conversation| conversation["channel_id"] == id.as_str());
            let newest = listed_conversation.map_or(0, |listed_conversation| seq(&listed_conversation["recents"][0]));
            let unread = listed_conversation
                .map_or(0, |listed_conversation| listed_conversation["unread"].as_u64().unwrap_or(0));
            // The limit removes the oldest messages of all groups, so a group whose writer has finished early may have
            // none left.
            empty_groups += usize::from(oldest.is_null());
            let is_consistent = if oldest.is_null() {
                (newest, unread) == (0, 0)
            } else {
                newest > 0 && unread + seq(&oldest) == newest + 1
            };
            if !is_consistent {
                mismatches.push((id, seq(&oldest), newest, unread));
            }
        }
        anyhow::ensure!(empty_groups < GROUPS, "retention has removed all messages");
        if mismatches.is_empty() {
            return Ok(());
        }
        anyhow::ensure!(Instant::now() < deadline, "conversations show other messages than there are: {mismatches:?}");
    }
}

#[tokio::test]
async fn data_dir_shrinks_while_clients_write() -> anyhow::Result<()> {
    write_with_retention(100, 10).await.map(drop)
}

/// For manual runs with release binaries: `cargo test --test e2e -- --ignored --nocapture gigabyte`.
#[tokio::test]
#[ignore = "takes minutes"]
async fn gigabyte_of_writes_stays_near_100_mb_limit() -> anyhow::Result<()> {
    write_with_retention(1_000, 100).await.map(drop)
}
