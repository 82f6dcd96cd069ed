//! Benchmark of a reaction, against a message, in a group whose members are all online and have the chat open. Their
//! devices keep a cursor, and fetch what `docs/build/messages.md` tells them to.
//!
//! A chat has at most one notice in 1.5 s. So a run uses many groups with the same members, each once.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login};
use wk_testkit::http::Api;

use super::{CLIENT_PORT_CONFIG, TOKEN, log_in_to_client_port};
use crate::bench::Bench;
use crate::bench::node::BenchNode;
use crate::bench::procfs::total_cpu_ns;
use crate::bench::series::{as_f64, round};

const MEMBERS: usize = 300;
const GROUPS: usize = 25;
/// Time after the last action that is still measured. It includes the work at the end of the 1.5 s.
const TAIL_TIME: Duration = Duration::from_secs(2);
const PAYLOAD: &[u8] = br#"{"type":1,"content":"See you at the station at half past six"}"#;

struct Device {
    client: Client,
    api: Api,
    /// Cursor of the reactions in each group.
    cursors: [u64; GROUPS],
}

struct Members {
    devices: Vec<Device>,
    /// Newest message of each group.
    message_ids: [i64; GROUPS],
    /// Requests to `/channel/reactions` in this run.
    fetch_count: u64,
}

impl Bench {
    pub(in crate::bench) fn reaction_cost(&self) -> anyhow::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        self.with_node("reaction", &format!("{CLIENT_PORT_CONFIG}{}", self.config), |node| {
            let mut members = runtime.block_on(Members::connect(node))?;
            // The first run fills the caches.
            runtime.block_on(members.measure(node, 0))?;
            self.run_series("reaction-cost", |run| runtime.block_on(members.measure(node, run as usize + 1)))
        })
    }
}

impl Members {
    async fn connect(node: &BenchNode) -> anyhow::Result<Self> {
        let uids: Vec<String> = (0..MEMBERS).map(|member| format!("member{member}")).collect();
        for group in 0..GROUPS {
            node.post("/channel", &json!({"channel_id": group_id(group), "channel_type": 2, "subscribers": uids}))?;
        }
        let mut devices = Vec::new();
        for uid in &uids {
            let api = log_in_to_client_port(node, uid)?;
            let login = Login { token: TOKEN.into(), ..Login::new(uid) };
            let client = Client::connect(node.address("tcp")?.parse()?, &login).await?;
            devices.push(Device { client, api, cursors: [0; GROUPS] });
        }
        Ok(Self { devices, message_ids: [0; GROUPS], fetch_count: 0 })
    }

    /// Measures the idle node, then a message in each group, then a reaction to each of these messages.
    async fn measure(&mut self, node: &BenchNode, run: usize) -> anyhow::Result<Value> {
        self.fetch_count = 0;
        let idle = Usage::measure(node, async { Ok(()) }).await?;
        let message_us = Usage::measure(node, self.send_messages(run)).await?.us_per_group(&idle);
        let reaction_us = Usage::measure(node, self.send_reactions(run)).await?.us_per_group(&idle);
        Ok(json!({
            "message_cpu_us": round(message_us),
            "reaction_cpu_us": round(reaction_us),
            "ratio": round(reaction_us / message_us),
            "fetches_per_reaction": round(as_f64(self.fetch_count) / as_f64(GROUPS as u64)),
            "idle_cpu_us_per_s": round(idle.us_per_s()),
        }))
    }

    async fn send_messages(&mut self, run: usize) -> anyhow::Result<()> {
        for group in 0..GROUPS {
            let sender = (run * GROUPS + group) % MEMBERS;
            let client = &mut self.devices[sender].client;
            let client_seq = client.send(&group_id(group), 2, &run.to_string(), PAYLOAD).await?;
            let ack = client.wait_ack(client_seq).await?;
            ensure!(ack.reason.is_success(), "a message was refused: {ack:?}");
            self.message_ids[group] = ack.message_id;
            for (index, device) in self.devices.iter_mut().enumerate() {
                if index != sender {
                    let message = device.client.next_message().await?;
                    ensure!(message.message_id == ack.message_id, "a member got {message:?}");
                }
            }
        }
        Ok(())
    }

    async fn send_reactions(&mut self, run: usize) -> anyhow::Result<()> {
        for group in 0..GROUPS {
            let reaction = json!({"channel_id": group_id(group), "channel_type": 2,
                "message_id": self.message_ids[group].to_string(), "emoji": "👍"});
            self.devices[(run * GROUPS + group + 1) % MEMBERS].api.post_ok("/message/react", &reaction).await?;
            for device in &mut self.devices {
                self.fetch_count += device.apply_notice(group).await?;
            }
        }
        Ok(())
    }
}

impl Device {
    /// Reads the notice of a group, and fetches the changes if it must. Returns the number of requests.
    async fn apply_notice(&mut self, group: usize) -> anyhow::Result<u64> {
        let notice: Value = serde_json::from_slice(&self.client.next_message().await?.payload)?;
        let param = &notice["param"];
        ensure!(notice["cmd"] == "syncMessageReaction", "a member got {notice}");
        ensure!(param["channel_id"] == group_id(group), "a member got {notice}");
        let cursor = &mut self.cursors[group];
        if let Some(rows) = param["reactions"].as_array()
            && param["after_seq"].as_u64().is_some_and(|after_seq| *cursor >= after_seq)
        {
            *cursor = newest_seq(rows).context("the notice has no change")?.max(*cursor);
            return Ok(0);
        }
        let mut request_count = 0;
        loop {
            let request = json!({"channel_id": group_id(group), "channel_type": 2, "seq": *cursor});
            let page = self.api.post_ok("/channel/reactions", &request).await?;
            request_count += 1;
            let Some(seq) = newest_seq(page.as_array().context("reactions are a list")?) else {
                return Ok(request_count);
            };
            *cursor = seq;
        }
    }
}

/// CPU time of the node during a period.
struct Usage {
    cpu_us: f64,
    period: Duration,
}

impl Usage {
    async fn measure(node: &BenchNode, work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<Self> {
        let before_ns = total_cpu_ns(&node.pids());
        let start = Instant::now();
        work.await?;
        tokio::time::sleep(TAIL_TIME).await;
        let cpu_us = as_f64(total_cpu_ns(&node.pids()).saturating_sub(before_ns)) / 1e3;
        Ok(Self { cpu_us, period: start.elapsed() })
    }

    fn us_per_s(&self) -> f64 {
        self.cpu_us / self.period.as_secs_f64()
    }

    /// CPU time for each group, without what the idle node needs.
    fn us_per_group(&self, idle: &Self) -> f64 {
        (self.cpu_us - idle.us_per_s() * self.period.as_secs_f64()) / as_f64(GROUPS as u64)
    }
}

fn group_id(group: usize) -> String {
    format!("group{group}")
}

fn newest_seq(rows: &[Value]) -> Option<u64> {
    rows.iter().filter_map(|row| row["seq"].as_u64()).max()
}
