//! Benchmark of `/conversations/unread` in its worst case: every chat is unread, and no two users share a channel.
//! Also measures `/conversations/settings/list` for the same users.

mod expired;

use anyhow::ensure;
use serde_json::{Value, json};
use xtask::steps::spinner;

use super::Bench;
use super::http::HttpClient;
use super::procfs::total_cpu_ns;
use super::series::{as_f64, round};
use super::settle::wait_until_idle;

const USERS: usize = 100;
const CHATS: usize = 200;
/// Number of requests that each follow one new message for every user.
const REQUESTS: usize = 20;

impl Bench {
    pub(super) fn badges(&self) -> anyhow::Result<()> {
        let uids: Vec<String> = (0..USERS).map(|user| format!("user{user}")).collect();
        self.run_series("badges", |_| {
            self.with_node("badges", &self.config, |node| {
                let progress = spinner("badges: a message in each chat");
                let send = |peer: usize| {
                    let message = json!({"from_uid": format!("peer{peer}"), "subscribers": uids, "payload": "aGk=",
                        "header": {"red_dot": 1}});
                    node.post("/message/sendbatch", &message).map(drop)
                };
                let pids = node.pids();
                let measure_ms = |expected: usize| {
                    wait_until_idle(node)?;
                    let before = total_cpu_ns(&pids);
                    let response = node.post("/conversations/unread", &json!({"uids": uids}))?;
                    let cpu_ns = total_cpu_ns(&pids) - before;
                    let totals: Vec<Value> = serde_json::from_str(&response)?;
                    ensure!(totals.iter().filter(|total| total["unread"] == expected).count() == USERS, "{response}");
                    Ok(as_f64(cpu_ns) / 1e6)
                };
                (0..CHATS).try_for_each(send)?;
                let first_ms = measure_ms(CHATS)?;
                (0..CHATS).try_for_each(send)?;
                let all_changed_ms = measure_ms(2 * CHATS)?;
                let mut one_changed_ms = 0.0;
                for peer in 0..REQUESTS {
                    send(peer)?;
                    one_changed_ms += measure_ms(2 * CHATS + peer + 1)? / as_f64(REQUESTS as u64);
                }
                let mut http = HttpClient::connect(&node.address("api")?)?;
                let before = total_cpu_ns(&pids);
                for uid in &uids {
                    http.post("/conversations/settings/list", &json!({"uid": uid}))?;
                }
                let list_us = as_f64(total_cpu_ns(&pids) - before) / as_f64(USERS as u64) / 1e3;
                progress.finish_and_clear();
                Ok(json!({
                    "first_cpu_ms": round(first_ms),
                    "all_changed_cpu_ms": round(all_changed_ms),
                    "one_changed_cpu_ms": round(one_changed_ms),
                    "settings_list_us": round(list_us),
                }))
            })
        })
    }
}
