//! Retention keeps the disk from filling up: much more is written than is kept, and the folder shrinks meanwhile.

use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use wk_testkit::http::Api;
use wk_testkit::node::{Node, Options};

const GROUPS: usize = 8;
const WRITERS: usize = 4;
const PAYLOAD_BYTES: usize = 100_000;

/// Returns bytes that cannot be compressed.
fn noise(seed: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    };
    (0..PAYLOAD_BYTES / 8).flat_map(|_| next()).collect()
}

fn size(folder: &Path) -> u64 {
    let files = std::fs::read_dir(folder).into_iter().flatten().filter_map(Result::ok);
    files.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum()
}

async fn write(api: &Api, count: usize) -> anyhow::Result<()> {
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let api = api.clone();
        writers.spawn(async move {
            for n in (writer..count).step_by(WRITERS) {
                let payload = STANDARD.encode(noise(n as u64));
                let body = json!({"from_uid": "ann", "channel_id": format!("g{}", n % GROUPS), "channel_type": 2, "payload": payload});
                api.must("/message/send", &body).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(done) = writers.join_next().await {
        done??;
    }
    Ok(())
}

/// Writes `written_mb` with a retention limit. Returns the largest and the last size of the folder.
#[expect(clippy::print_stdout, reason = "figures for a run by hand")]
async fn fill(written_mb: usize, limit_mb: u64) -> anyhow::Result<(u64, u64)> {
    let extra = format!("mode: test\nretention:\n  totalBytes: {limit_mb}MB\nstorage:\n  flushEvery: 1s\n");
    let node = Node::start_with_env(&Options { extra }, &[("WK_FAULT_RETENTION_HOUR_MS", "2000")]).await?;
    let api = node.api().await?;
    for n in 0..GROUPS {
        api.group(&format!("g{n}"), &["ann", "ben"]).await?;
    }
    let folder = node.dir().join("data/cluster/data");
    let began = Instant::now();
    let (largest, shrank) = (Cell::new(0_u64), Cell::new(0));
    let writing = async {
        write(&api, written_mb * 1_000_000 / PAYLOAD_BYTES).await?;
        // On a fast machine, everything is written before the limit is checked.
        let deadline = Instant::now() + wk_testkit::PATIENCE;
        while shrank.get() <= limit_mb * 500_000 {
            anyhow::ensure!(Instant::now() < deadline, "the folder did not shrink while clients wrote\n{}", node.story());
            write(&api, GROUPS).await?;
        }
        anyhow::Ok(())
    };
    tokio::pin!(writing);
    loop {
        tokio::select! {
            done = &mut writing => break done?,
            () = tokio::time::sleep(Duration::from_millis(100)) => {
                let now = size(&folder);
                shrank.set(shrank.get().max(largest.get().saturating_sub(now)));
                largest.set(largest.get().max(now));
            }
        }
    }
    let (took, largest) = (began.elapsed(), largest.get());
    let deadline = Instant::now() + wk_testkit::PATIENCE;
    // Up to a quarter of the data may be deleted but not freed yet. With a small limit, other rows count too.
    while size(&folder) > limit_mb * 2_000_000 {
        anyhow::ensure!(Instant::now() < deadline, "the folder has {} bytes\n{}", size(&folder), node.story());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    shows_what_is_there(&api).await?;
    println!("{written_mb} MB in {took:?}, at most {} MB on disk, {} MB in the end", largest / 1_000_000, size(&folder) / 1_000_000);
    Ok((largest, size(&folder)))
}

/// Checks that every conversation shows its newest messages, and that its unread count equals the number of remaining messages.
async fn shows_what_is_there(api: &Api) -> anyhow::Result<()> {
    let deadline = Instant::now() + wk_testkit::PATIENCE;
    let seq = |message: &Value| message["message_seq"].as_u64().unwrap_or(0);
    // Retention may remove more messages between two answers.
    loop {
        let answer = api.must("/conversation/sync", &json!({"uid": "ben", "msg_count": 2})).await?;
        let (mut different, mut empty) = (Vec::new(), 0);
        for n in 0..GROUPS {
            let id = format!("g{n}");
            let oldest =
                json!({"login_uid": "ben", "channel_id": id, "channel_type": 2, "start_message_seq": 1, "limit": 1, "pull_mode": 1});
            let oldest = api.must("/channel/messagesync", &oldest).await?["messages"][0].clone();
            let shown = answer.as_array().context("conversations")?.iter().find(|conversation| conversation["channel_id"] == id.as_str());
            let newest = shown.map_or(0, |shown| seq(&shown["recents"][0]));
            let unread = shown.map_or(0, |shown| shown["unread"].as_u64().unwrap_or(0));
            // The limit removes the oldest messages of all groups, so a group whose writer has finished early may have none left.
            empty += usize::from(oldest.is_null());
            let agrees = if oldest.is_null() { (newest, unread) == (0, 0) } else { newest > 0 && unread + seq(&oldest) == newest + 1 };
            if !agrees {
                different.push((id, seq(&oldest), newest, unread));
            }
        }
        anyhow::ensure!(empty < GROUPS, "retention has removed all messages");
        if different.is_empty() {
            return Ok(());
        }
        anyhow::ensure!(Instant::now() < deadline, "conversations show other messages than there are: {different:?}");
    }
}

#[tokio::test]
async fn a_folder_shrinks_while_clients_write() -> anyhow::Result<()> {
    fill(100, 10).await.map(drop)
}

/// For manual runs with release binaries: `cargo test --test e2e -- --ignored --nocapture gigabyte`.
#[tokio::test]
#[ignore = "takes minutes"]
async fn a_gigabyte_fits_into_a_tenth() -> anyhow::Result<()> {
    fill(1_000, 100).await.map(drop)
}
