//! Benchmark of `/conversations/unread` in its worst case: every chat is unread, and no two users share a channel.

use anyhow::ensure;
use serde_json::{Value, json};
use xtask::steps::spinner;

use super::Bench;
use super::procfs::total_cpu_ns;
use super::report::{as_f64, round};

const USERS: usize = 100;
const CHATS: usize = 200;
/// Number of requests after the first one. Each follows a new message for every user.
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
                    let before = total_cpu_ns(&pids);
                    let response = node.post("/conversations/unread", &json!({"uids": uids}))?;
                    let cpu_ns = total_cpu_ns(&pids) - before;
                    let totals: Vec<Value> = serde_json::from_str(&response)?;
                    ensure!(totals.iter().filter(|total| total["unread"] == expected).count() == USERS, "{response}");
                    Ok(as_f64(cpu_ns) / 1e6)
                };
                (0..CHATS).try_for_each(send)?;
                let first_ms = measure_ms(CHATS)?;
                let mut later_ms = 0.0;
                for peer in 0..REQUESTS {
                    send(peer)?;
                    later_ms += measure_ms(CHATS + peer + 1)? / as_f64(REQUESTS as u64);
                }
                progress.finish_and_clear();
                Ok(json!({"first_cpu_ms": round(first_ms), "later_cpu_ms": round(later_ms)}))
            })
        })
    }
}
