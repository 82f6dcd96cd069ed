//! Creates the users of a wave, with their tokens and conversations.

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use xtask::steps::spinner;

use crate::bench::http::{HttpClient, READY_POLLER};

/// Uids are this prefix and a number.
pub(super) const PREFIX: &str = "wave";
pub(super) const TOKEN: &str = "benchmark";
/// Number of groups of each client. Each has one unread message.
const CONVERSATIONS: usize = 3;
const GROUP_MEMBERS: usize = 100;
/// Number of parallel requests. The server stores their changes in batches.
const API_CONNECTIONS: usize = 64;

/// The senders are the users after the clients. They get only tokens.
pub(super) fn create(api: &str, clients: u32, senders: u32) -> anyhow::Result<()> {
    let progress = spinner(&format!("create {clients} users"));
    let uid = |n| format!("{PREFIX}{n}");
    // Only a device of level 1 makes its user count as online.
    let tokens: Vec<Value> =
        (0..clients + senders).map(|n| json!({"uid": uid(n), "token": TOKEN, "device_level": 1})).collect();
    post_all(api, "/user/token", &tokens)?;
    let client_uids: Vec<String> = (0..clients).map(uid).collect();
    let mut groups = Vec::new();
    let mut messages = Vec::new();
    for members in client_uids.chunks(GROUP_MEMBERS) {
        for _ in 0..CONVERSATIONS {
            let id = format!("group{}", groups.len());
            let speaker = format!("{id}-speaker");
            let subscribers: Vec<&String> = members.iter().chain([&speaker]).collect();
            groups.push(json!({"channel_id": id, "channel_type": 2, "subscribers": subscribers}));
            messages.push(json!({"header": {"red_dot": 1}, "from_uid": speaker, "channel_id": id, "channel_type": 2,
                "payload": "eHh4".repeat(36)}));
        }
    }
    post_all(api, "/channel", &groups)?;
    post_all(api, "/message/send", &messages)?;
    // Conversations appear a moment after their messages.
    let last_uid = client_uids.last().context("no clients")?;
    let mut http = HttpClient::connect(api)?;
    READY_POLLER.poll_blocking(|| Ok(check_conversations(&mut http, last_uid).into()))?;
    progress.finish_and_clear();
    Ok(())
}

fn check_conversations(http: &mut HttpClient, uid: &str) -> anyhow::Result<()> {
    let response = http.post("/conversation/sync", &json!({"uid": uid, "msg_count": 1}))?;
    let conversations: Vec<Value> = serde_json::from_str(&response)?;
    ensure!(conversations.len() == CONVERSATIONS, "{uid} has {} conversations", conversations.len());
    Ok(())
}

fn post_all(api: &str, path: &str, bodies: &[Value]) -> anyhow::Result<()> {
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for part in bodies.chunks(bodies.len().div_ceil(API_CONNECTIONS).max(1)) {
            threads.push(scope.spawn(move || {
                let mut http = HttpClient::connect(api)?;
                part.iter().try_for_each(|body| http.post_with_retry(path, body))
            }));
        }
        for thread in threads {
            thread.join().ok().context("a thread of the setup has panicked")??;
        }
        Ok(())
    })
}
