//! Five nodes keep three copies, and two of them are lost, among them the serving node. The shards that keep a quorum
//! work on, and a forced removal restarts the others.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login};
use wk_testkit::node::Node;
use wk_testkit::shards::wait_spread;
use wk_testkit::webhook_sink::WebhookSink;
use wk_types::{Bucket, Reason};

use super::copies::{SHARDS, cluster_status, start_nodes};
use crate::cluster::{MACHINE_LOCK, poll_until};

/// A name that belongs to a shard.
pub(super) fn name_in(shard: u64, prefix: &str) -> String {
    let is_in_shard = |name: &String| u64::from(Bucket::for_key(name).index()) % SHARDS == shard;
    (0..).map(|number| format!("{prefix}{number}")).find(is_in_shard).unwrap_or_default()
}

/// Sends to the group of a shard. Returns whether the message was stored.
pub(super) async fn try_send(node: &Node, shard: u64, client_msg_no: &str) -> anyhow::Result<bool> {
    let message = json!({
        "channel_id": name_in(shard, "g"), "channel_type": 2, "from_uid": "ann", "payload": "aGk=",
        "client_msg_no": format!("{client_msg_no}-{shard}"),
    });
    Ok(node.api().await?.post("/message/send", &message).await.is_ok_and(|response| response.0 == 200))
}

/// Repeats a message in each of these shards until it is stored.
pub(super) async fn send_to(node: &Node, shards: &BTreeSet<u64>, client_msg_no: &str) -> anyhow::Result<()> {
    for shard in shards {
        poll_until(&format!("{client_msg_no} in shard {shard}"), async || try_send(node, *shard, client_msg_no).await)
            .await?;
    }
    Ok(())
}

/// Limits the copies to three, and stores the message `first` in each shard.
pub(super) async fn prepare(nodes: &[Node]) -> anyhow::Result<()> {
    let ids: Vec<u16> = (1001..).take(nodes.len()).collect();
    wait_spread(&nodes[0], &ids, SHARDS).await?;
    nodes[0].wkctl_ok(&["nodes", "copies", "3", "--yes"]).await?;
    wait_replicas_placed(&nodes[0]).await?;
    for shard in 0..SHARDS {
        nodes[0].api().await?.create_group(&name_in(shard, "g"), &["ann"]).await?;
    }
    send_to(&nodes[0], &(0..SHARDS).collect(), "first").await
}

async fn wait_replicas_placed(node: &Node) -> anyhow::Result<()> {
    poll_until("three replicas of each shard", async || {
        let status = cluster_status(node).await?;
        let copies: u64 =
            status["nodes"].as_array().context("nodes")?.iter().filter_map(|node| node["copies"].as_u64()).sum();
        Ok(copies == 3 * SHARDS && status["shards_moving"] == 0 && status["may_fail"] == 1)
    })
    .await
}

struct Survivors<'a> {
    nodes: &'a [Node],
    sink: &'a WebhookSink,
    working: BTreeSet<u64>,
    stopped: BTreeSet<u64>,
}

impl Survivors<'_> {
    async fn send_and_wait_for_webhooks(&self, shards: &BTreeSet<u64>, client_msg_no: &str) -> anyhow::Result<()> {
        send_to(&self.nodes[0], shards, client_msg_no).await?;
        let has = |messages: &[Value], shard| {
            messages.iter().any(|message| message["client_msg_no"] == format!("{client_msg_no}-{shard}"))
        };
        let notified = self.sink.wait_messages(|messages| shards.iter().all(|shard| has(messages, shard))).await;
        notified.map(drop).with_context(|| format!("msg.notify of {client_msg_no}"))
    }

    /// Waits until the users of these shards are offline, who were connected to the lost nodes.
    async fn wait_offline(&self, shards: &BTreeSet<u64>) -> anyhow::Result<()> {
        let uids: Vec<String> = shards.iter().flat_map(|shard| ["a", "b"].map(|node| name_in(*shard, node))).collect();
        let is_offline = |events: &[Value], uid: &String| {
            let mut texts = events.iter().filter_map(Value::as_str);
            texts.any(|text| text.starts_with(&format!("{uid}-0-0-")) && text.ends_with("-0-0"))
        };
        let events =
            self.sink.wait_events("user.onlinestatus", |events| uids.iter().all(|uid| is_offline(events, uid)));
        events.await.map(drop).with_context(|| format!("offline events: {:?}", self.sink.events("user.onlinestatus")))
    }

    async fn check_shards_fail_alone(&self) -> anyhow::Result<()> {
        self.send_and_wait_for_webhooks(&self.working, "after-loss").await?;
        self.wait_offline(&self.working).await?;
        let shard = *self.working.first().context("no shard works")?;
        for node in self.nodes {
            node.kill_and_wait_ready("worker.channel@0").await?;
            poll_until("a ready node", async || Ok(node.api().await?.get("/readyz").await?.0 == 200)).await?;
        }
        self.send_and_wait_for_webhooks(&self.working, "after-restart").await?;
        let metrics = self.nodes[0].api().await?.get("/metrics").await?.1;
        ensure!(
            metrics.contains(&format!("wk_cluster_shards{{state=\"stopped\"}} {}\n", self.stopped.len())),
            "{metrics}"
        );

        let mut client = Client::connect(self.nodes[0].tcp_addr().await?, &Login::new(&name_in(shard, "c"))).await?;
        for shard in &self.stopped {
            ensure!(!try_send(&self.nodes[0], *shard, "refused").await?);
            let client_seq = client.send(&name_in(*shard, "g"), 2, "refused", b"hi").await?;
            ensure!(client.wait_ack(client_seq).await?.reason == Reason::SYSTEM_ERROR);
        }
        Ok(())
    }
}

#[tokio::test]
async fn shards_fail_alone_and_a_forced_removal_restarts_them() -> anyhow::Result<()> {
    let _machine_lock = MACHINE_LOCK.lock().await;
    let sink = WebhookSink::start().await?;
    let webhook = format!("webhook: {{httpAddr: '{}', focusEvents: [msg.notify, user.onlinestatus]}}\n", sink.url());
    let mut nodes = start_nodes(&vec![webhook; 5]).await?;
    let run = async {
        prepare(&nodes).await?;
        let (lost, remaining) = nodes.split_at_mut(2);
        let mut clients = Vec::new();
        for (node, prefix) in lost.iter().zip(["a", "b"]) {
            for shard in 0..SHARDS {
                clients.push(Client::connect(node.tcp_addr().await?, &Login::new(&name_in(shard, prefix))).await?);
            }
        }
        sink.wait_events("user.onlinestatus", |events| events.len() >= clients.len()).await?;
        // Each shard applies its entries in order, so the rows of these connections are then stored too.
        for shard in 0..SHARDS {
            remaining[0].api().await?.set_token(&name_in(shard, "t"), "t", 0).await?;
        }
        for node in &mut *lost {
            node.kill_all().await?;
        }

        let mut stopped = BTreeSet::new();
        poll_until("a status that names only shards without a quorum", async || {
            let status = cluster_status(&remaining[0]).await?;
            let [outage] = status["outages"].as_array().context("outages")?.as_slice() else { return Ok(false) };
            stopped = outage["shards"].as_array().context("shards")?.iter().filter_map(Value::as_u64).collect();
            let is_down = |index: usize| status["nodes"][index]["down"] == true;
            Ok(outage["cause"] == "no_quorum" && is_down(0) && is_down(1))
        })
        .await?;
        let working = (0..SHARDS).filter(|shard| !stopped.contains(shard)).collect();
        let survivors = Survivors { nodes: remaining, sink: &sink, working, stopped };
        survivors.check_shards_fail_alone().await?;
        anyhow::Ok(())
    };
    let result = Box::pin(run).await;
    result.with_context(|| nodes.iter().skip(2).map(Node::log_tail).collect::<String>())
}
