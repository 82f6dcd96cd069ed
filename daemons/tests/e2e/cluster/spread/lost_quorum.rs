//! Five nodes keep three replicas, and two of them are lost, among them the serving node. The shards that keep a quorum
//! work on, and a forced removal restarts the others.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login};
use wk_testkit::node::Node;
use wk_testkit::shards::wait_spread;
use wk_testkit::webhook_sink::WebhookSink;
use wk_types::{Bucket, Reason};

use super::replication_factor::{SHARDS, cluster_status, start_nodes};
use crate::cluster::POLL;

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
        POLL.until_true(&format!("{client_msg_no} in shard {shard}"), async || {
            try_send(node, *shard, client_msg_no).await
        })
        .await?;
    }
    Ok(())
}

/// Sets the replication factor to three, and stores the message `first` in each shard.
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
    POLL.until_true("three replicas of each shard", async || {
        let status = cluster_status(node).await?;
        let replica_count: u64 =
            status["nodes"].as_array().context("nodes")?.iter().filter_map(|node| node["copies"].as_u64()).sum();
        Ok(replica_count == 3 * SHARDS && status["shards_moving"] == 0 && status["may_fail"] == 1)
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
            POLL.until_true("a ready node", async || Ok(node.api().await?.get("/readyz").await?.0 == 200)).await?;
        }
        self.send_and_wait_for_webhooks(&self.working, "after-restart").await?;
        let stopped_count = super::counter(&self.nodes[0], "wk_cluster_shards", "state=\"stopped\"").await?;
        ensure!(stopped_count == u64::try_from(self.stopped.len())?, "the metric has {stopped_count} stopped shards");

        let mut client = Client::connect(self.nodes[0].tcp_addr().await?, &Login::new(&name_in(shard, "c"))).await?;
        for shard in &self.stopped {
            ensure!(!try_send(&self.nodes[0], *shard, "refused").await?);
            let client_seq = client.send(&name_in(*shard, "g"), 2, "refused", b"hi").await?;
            ensure!(client.wait_ack(client_seq).await?.reason == Reason::SYSTEM_ERROR);
        }
        Ok(())
    }

    async fn check_refusals(&self) -> anyhow::Result<()> {
        for (args, advice) in [
            ("1001", "`wkctl nodes remove 1001 1002 --force`"),
            ("1001 1002 1004 --force --yes", "node 1004 is not lost"),
            ("1001 1002 --force", "`wkctl nodes remove 1001 1002 --force --yes`"),
            ("1001 1002 --force", "all since 2"),
        ] {
            let args: Vec<&str> = ["nodes", "remove"].into_iter().chain(args.split(' ')).collect();
            let output = self.nodes[0].wkctl(&args).await?;
            ensure!(
                output.status.code() == Some(64) && String::from_utf8_lossy(&output.stderr).contains(advice),
                "{output:?}"
            );
        }
        ensure!(cluster_status(&self.nodes[0]).await?["nodes"].as_array().is_some_and(|nodes| nodes.len() == 5));
        let output = self.nodes[0].wkctl_ok(&["nodes", "copies"]).await?;
        ensure!(output.contains("Do not rely on the replicas on nodes 1001 and 1002"), "{output}");
        ensure!(!output.contains("in place"), "{output}");
        Ok(())
    }

    /// The nodes are removed one at a time. The shards wait for the second, which might come back with more entries.
    async fn check_forced_removal(&self) -> anyhow::Result<()> {
        let remove = async |id| {
            let text = self.nodes[1].wkctl_ok(&["nodes", "remove", id, "--force", "--yes", "-o", "json"]).await?;
            let shards =
                serde_json::from_str::<Value>(&text)?["restarted_shards"].as_array().cloned().context("shards")?;
            anyhow::Ok(shards.iter().filter_map(|shard| shard["shard"].as_u64()).collect::<BTreeSet<_>>())
        };
        let old_epoch = self.nodes[0].api().await?.content_epoch().await?;
        ensure!(remove("1001").await?.is_empty() && remove("1002").await? == self.stopped);
        ensure!(remove("1002").await?.is_empty(), "the command can be repeated");
        self.send_and_wait_for_webhooks(&(0..SHARDS).collect(), "after-recovery").await?;
        self.wait_offline(&self.stopped).await?;
        wait_replicas_placed(&self.nodes[0]).await?;
        for (node, shard) in self.nodes.iter().flat_map(|node| (0..SHARDS).map(move |shard| (node, shard))) {
            let history = node.api().await?.history("ann", &name_in(shard, "g"), 2).await?;
            let seqs: Vec<u64> = history.iter().filter_map(|message| message["message_seq"].as_u64()).collect();
            let has_gap = matches!(seqs[..], [1, next] if next > 10_001);
            ensure!(
                if self.stopped.contains(&shard) { has_gap } else { seqs == [1, 2, 3, 4] },
                "shard {shard}: {seqs:?}"
            );
        }
        POLL.until_true("a new content epoch", async || {
            Ok(self.nodes[0].api().await?.content_epoch().await? != old_epoch)
        })
        .await
    }
}

#[tokio::test]
async fn shards_fail_alone_and_a_forced_removal_restarts_them() -> anyhow::Result<()> {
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
        POLL.until_true("a status that names only shards without a quorum", async || {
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
        survivors.check_refusals().await?;
        survivors.check_forced_removal().await?;

        for node in &mut *lost {
            node.respawn()?;
        }
        POLL.until_true("the refusal of a lost node", async || {
            let output = lost[0].wkctl(&["nodes"]).await?;
            Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).contains("1001 is no member any more"))
        })
        .await?;
        survivors.send_and_wait_for_webhooks(&(0..SHARDS).collect(), "after-return").await?;
        ensure!(cluster_status(&remaining[0]).await?["nodes"].as_array().is_some_and(|nodes| nodes.len() == 3));
        anyhow::Ok(())
    };
    let result = Box::pin(run).await;
    result.with_context(|| nodes.iter().skip(2).map(Node::log_tail).collect::<String>())
}
