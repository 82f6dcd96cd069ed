//! Benchmark of the badges of a group's members just after many of its messages have expired. The group keeps its first
//! message, and the members have read nothing.

use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login};
use wk_testkit::poll::Attempt;
use xtask::steps::spinner;

use crate::bench::Bench;
use crate::bench::http::{HttpClient, READY_POLLER};
use crate::bench::node::BenchNode;
use crate::bench::procfs::total_cpu_ns;
use crate::bench::series::{as_f64, median, round};
use crate::bench::startup::sleep;

const MEMBERS: usize = 100;
/// Messages that the sender has in flight.
const BATCH_MESSAGES: usize = 500;
/// Number of requests that each follow one new message. Their median leaves out flushes and compactions.
const REQUESTS: usize = 41;
/// Pause between a message and its request, so that the delivery is not measured.
const DELIVERY_TIME: Duration = Duration::from_millis(40);

impl Bench {
    pub(in crate::bench) fn badges_after_expiry(&self) -> anyhow::Result<()> {
        let config = self.config.clone();
        self.run_series("expired", |_| {
            self.with_node("expired", &config, |node| {
                let none_ms = measure_group(node, 0)?;
                let mut line = json!({"after_0_cpu_ms": round(none_ms)});
                for count in [20_000, 200_000] {
                    let cpu_ms = measure_group(node, count)?;
                    line[format!("after_{count}_cpu_ms")] = json!(round(cpu_ms));
                    line[format!("after_{count}_ratio")] = json!(round(cpu_ms / none_ms));
                }
                Ok(line)
            })
        })
    }
}

/// CPU time of one request for the badges of a new group, in which this many messages have expired. Unit: ms.
fn measure_group(node: &BenchNode, expired_count: usize) -> anyhow::Result<f64> {
    let progress = spinner(&format!("expired: {expired_count} messages"));
    let group = format!("after{expired_count}-");
    node.create_group(&group, MEMBERS + 1)?;
    let uids: Vec<String> = (0..MEMBERS).map(|member| format!("{group}{member}")).collect();
    let sender = format!("{group}{MEMBERS}");
    let message = json!({"from_uid": sender, "channel_id": group, "channel_type": 2, "payload": "aGk=",
        "header": {"red_dot": 1}});
    node.post("/message/send", &message)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(send_expiring(node, &sender, &group, expired_count))?;
    let history = json!({"login_uid": sender, "channel_id": group, "channel_type": 2, "limit": 2});
    READY_POLLER.poll_blocking(|| {
        let page: Value = serde_json::from_str(&node.post("/channel/messagesync", &history)?)?;
        let is_expired = page["messages"].as_array().is_some_and(|messages| messages.len() == 1);
        Ok(Attempt::from_option(is_expired.then_some(()), || format!("the messages have not expired: {page}")))
    })?;

    let pids = node.pids();
    let request = json!({"uids": uids}).to_string();
    let mut http = HttpClient::connect(&node.address("api")?)?;
    let mut costs_ms = Vec::new();
    for unread in (2..).take(REQUESTS) {
        http.post("/message/send", &message)?;
        sleep(DELIVERY_TIME);
        let before_ns = total_cpu_ns(&pids);
        let response = http.post_text("/conversations/unread", &request)?;
        costs_ms.push(as_f64(total_cpu_ns(&pids).saturating_sub(before_ns)) / 1e6);
        let badges: Vec<Value> = serde_json::from_str(&response)?;
        let right_count = badges.iter().filter(|badge| badge["unread"] == unread).count();
        ensure!(right_count == MEMBERS, "each badge must be {unread}: {response}");
    }
    progress.finish_and_clear();
    Ok(median(costs_ms))
}

async fn send_expiring(node: &BenchNode, sender: &str, group: &str, count: usize) -> anyhow::Result<()> {
    let mut client = Client::connect(node.address("tcp")?.parse()?, &Login::new(sender)).await?;
    client.expire_s = 1;
    for first in (0..count).step_by(BATCH_MESSAGES) {
        let mut client_seqs = Vec::new();
        for number in first..count.min(first + BATCH_MESSAGES) {
            client_seqs.push(client.send(group, 2, &number.to_string(), b"soon gone").await?);
        }
        for client_seq in client_seqs {
            let ack = client.wait_ack(client_seq).await?;
            ensure!(ack.reason.is_success(), "a message was refused: {ack:?}");
        }
    }
    Ok(())
}
