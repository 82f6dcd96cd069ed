//! Benchmark of `/conversation/sync`: CPU time of the node for one response, depending on how many conversations the
//! user has.

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use xtask::steps::spinner;

use super::Bench;
use super::node::BenchNode;
use super::procfs::total_cpu_ns;
use super::series::{as_f64, round};

/// Numbers of conversations. The response contains the newest 1,000 (`conversation.userMaxCount`).
const CONVERSATION_COUNTS: [usize; 3] = [200, 1_000, 10_000];
/// Number of requests in one measurement.
const REQUESTS: u64 = 50;
/// Messages in one request while the conversations are created.
const BATCH_SIZE: usize = 1_000;

impl Bench {
    pub(super) fn conversations(&self) -> anyhow::Result<()> {
        CONVERSATION_COUNTS.into_iter().try_for_each(|size| self.measure_conversation_sync(size))
    }

    fn measure_conversation_sync(&self, size: usize) -> anyhow::Result<()> {
        let name = format!("conversations-{size}");
        self.run_series(&name, |_| {
            self.with_node(&name, &self.config, |node| {
                let progress = spinner(&format!("{name}: a message in each"));
                for first in (0..size).step_by(BATCH_SIZE) {
                    let users: Vec<String> =
                        (first..size.min(first + BATCH_SIZE)).map(|n| format!("peer{n}")).collect();
                    let message = json!({"from_uid": "reader", "subscribers": users, "payload": "aGVsbG8="});
                    node.post("/message/sendbatch", &message)?;
                }
                let expected = size.min(1_000);
                // The last conversations appear a moment after their messages.
                while sync_conversations(node)? < expected {}
                progress.set_message(format!("{name}: {REQUESTS} answers"));
                let pids = node.pids();
                let before = total_cpu_ns(&node.pids());
                for _ in 0..REQUESTS {
                    ensure!(sync_conversations(node)? == expected, "an answer lacks conversations");
                }
                let cpu_us = as_f64((total_cpu_ns(&pids) - before) / REQUESTS) / 1000.0;
                progress.finish_and_clear();
                Ok(json!({"conversations": size, "cpu_us_per_answer": round(cpu_us),
                    "cpu_us_per_conversation": round(cpu_us / as_f64(size as u64))}))
            })
        })
    }
}

/// Number of conversations in a response, with one message each.
fn sync_conversations(node: &BenchNode) -> anyhow::Result<usize> {
    let response = node.post("/conversation/sync", &json!({"uid": "reader", "msg_count": 1}))?;
    let response: Value = serde_json::from_str(&response)?;
    response.as_array().map(Vec::len).context("conversations are a list")
}
