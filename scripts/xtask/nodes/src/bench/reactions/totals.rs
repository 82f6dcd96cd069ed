//! Benchmark of an app that opens a chat, and shows the totals of a message with very many reactions.

use std::collections::BTreeMap;
use std::thread;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use wk_testkit::http::Api;
use xtask::steps::spinner;

use super::{CLIENT_PORT_CONFIG, log_in_to_client_port};
use crate::bench::Bench;
use crate::bench::http::HttpClient;
use crate::bench::node::BenchNode;
use crate::bench::procfs::total_cpu_ns;
use crate::bench::series::{as_f64, round};
use crate::bench::settle::wait_until_idle;

const REACTIONS: usize = 5_000;
/// Each has the same share of the reactions.
const EMOJI: [&str; 4] = ["👍", "🎉", "😂", "🙏"];
/// Reactions in flight while the group is filled.
const CONNECTIONS: usize = 50;
const PAGE_MESSAGES: usize = 30;
/// Each reads once in a run, because the client port limits the rate of a user.
const READERS: usize = 200;
/// Groups with the same members and messages. The newest message of the first one has the reactions.
const GROUP: &str = "fan";
const PLAIN_GROUP: &str = "plain";

/// What an app has loaded to show the newest message of a chat.
#[derive(Debug, Default)]
struct View {
    totals: BTreeMap<String, u64>,
    request_count: u64,
    bytes: u64,
}

impl Bench {
    pub(in crate::bench) fn reaction_totals(&self) -> anyhow::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        self.with_node("totals", &format!("{CLIENT_PORT_CONFIG}{}", self.config), |node| {
            let progress = spinner(&format!("totals: {REACTIONS} reactions"));
            create_chat(node, PLAIN_GROUP)?;
            let message_id = create_chat(node, GROUP)?;
            let uids: Vec<String> = (0..REACTIONS).map(uid).collect();
            react(node, &uids, &message_id)?;
            let readers = uids.iter().take(READERS).map(|uid| log_in_to_client_port(node, uid));
            let readers: Vec<Api> = readers.collect::<anyhow::Result<_>>()?;
            let expected = EMOJI.map(|emoji| (emoji.to_owned(), (REACTIONS / EMOJI.len()) as u64)).into();
            // The first requests open the connections.
            runtime.block_on(measure(node, &readers, PLAIN_GROUP, &BTreeMap::new()))?;
            progress.finish_and_clear();
            self.run_series("reaction-totals", |_| {
                wait_until_idle(node)?;
                Ok(json!({
                    "without_reactions": runtime.block_on(measure(node, &readers, PLAIN_GROUP, &BTreeMap::new()))?,
                    "with_reactions": runtime.block_on(measure(node, &readers, GROUP, &expected))?,
                }))
            })
        })
    }
}

fn uid(member: usize) -> String {
    format!("member{member}")
}

/// Creates a group with a page of messages, and returns the id of the newest.
fn create_chat(node: &BenchNode, group: &str) -> anyhow::Result<Value> {
    let uids: Vec<String> = (0..REACTIONS).map(uid).collect();
    node.post("/channel", &json!({"channel_id": group, "channel_type": 2, "subscribers": uids}))?;
    let message = json!({"from_uid": uid(0), "channel_id": group, "channel_type": 2, "payload": "aGk="});
    let mut response = String::new();
    for _ in 0..PAGE_MESSAGES {
        response = node.post("/message/send", &message)?;
    }
    Ok(serde_json::from_str::<Value>(&response)?["message_id"].take())
}

fn react(node: &BenchNode, uids: &[String], message_id: &Value) -> anyhow::Result<()> {
    let address = node.address("api")?;
    let send_share = |share: &[String]| {
        let mut http = HttpClient::connect(&address)?;
        for (uid, emoji) in share.iter().zip(EMOJI.iter().cycle()) {
            let reaction = json!({"login_uid": uid, "channel_id": GROUP, "channel_type": 2,
                "message_id": message_id, "emoji": emoji});
            http.post("/message/react", &reaction)?;
        }
        Ok(())
    };
    thread::scope(|scope| {
        let shares = uids.chunks(REACTIONS / CONNECTIONS);
        let senders: Vec<_> = shares.map(|share| scope.spawn(move || send_share(share))).collect();
        senders.into_iter().try_for_each(|sender| sender.join().ok().context("a sender has panicked")?)
    })
}

/// Lets one reader after the other open the chat. Returns the means.
async fn measure(
    node: &BenchNode,
    readers: &[Api],
    group: &str,
    expected: &BTreeMap<String, u64>,
) -> anyhow::Result<Value> {
    let mut request_count = 0;
    let mut bytes = 0;
    let before_ns = total_cpu_ns(&node.pids());
    let start = Instant::now();
    for reader in readers {
        let view = View::open(reader, group).await?;
        ensure!(view.totals == *expected, "wrong totals in {group}: {view:?}");
        request_count += view.request_count;
        bytes += view.bytes;
    }
    let elapsed = start.elapsed();
    let cpu_ns = total_cpu_ns(&node.pids()).saturating_sub(before_ns);
    let mean = |sum: f64| round(sum / as_f64(readers.len() as u64));
    Ok(json!({
        "requests": mean(as_f64(request_count)),
        "bytes": mean(as_f64(bytes)),
        "ms": mean(elapsed.as_secs_f64() * 1e3),
        "cpu_us": mean(as_f64(cpu_ns) / 1e3),
    }))
}

impl View {
    /// Reads a page of the history. If it has reactions without totals, counts all of them.
    async fn open(api: &Api, group: &str) -> anyhow::Result<Self> {
        let mut view = Self::default();
        let request = json!({"channel_id": group, "channel_type": 2, "limit": PAGE_MESSAGES});
        let history = view.fetch(api, "/channel/messagesync", &request).await?;
        let message = history["messages"].as_array().and_then(|messages| messages.last()).context("no message")?;
        if let Some(totals) = message["reaction_totals"].as_array() {
            for total in totals {
                view.add(total, total["count"].as_u64().context("no count")?)?;
            }
        } else if message["reactions"].as_array().is_some_and(|rows| !rows.is_empty()) {
            view.count_reactions(api, group).await?;
        }
        Ok(view)
    }

    async fn count_reactions(&mut self, api: &Api, group: &str) -> anyhow::Result<()> {
        let mut request = json!({"channel_id": group, "channel_type": 2, "seq": 0, "limit": 200});
        loop {
            let page = self.fetch(api, "/channel/reactions", &request).await?;
            let rows = page.as_array().context("reactions are a list")?;
            let Some(newest) = rows.last() else { return Ok(()) };
            request["seq"] = newest["seq"].clone();
            for row in rows {
                self.add(row, 1)?;
            }
        }
    }

    fn add(&mut self, item: &Value, count: u64) -> anyhow::Result<()> {
        *self.totals.entry(item["emoji"].as_str().context("no emoji")?.to_owned()).or_default() += count;
        Ok(())
    }

    async fn fetch(&mut self, api: &Api, path: &str, request: &Value) -> anyhow::Result<Value> {
        let response = api.post_ok(path, request).await?;
        self.request_count += 1;
        self.bytes += response.to_string().len() as u64;
        Ok(response)
    }
}
