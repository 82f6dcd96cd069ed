//! Four nodes keep three replicas of the messages. Reads, webhooks and backups work as if each node had all of them.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::shards::wait_spread;
use wk_testkit::webhook_sink::WebhookSink;

use super::KEY_COUNT;
use crate::backup::create_backup;
use crate::cluster::{POLL, SHARD_COUNT, TOKEN_CONFIG, free_ports, node_options, path_str};
use crate::edits::edit_message;

const NODE_IDS: [u16; 4] = [1001, 1002, 1003, 1004];
/// With three replicas, each node lacks two of them.
pub(super) const SHARDS: u64 = 8;
/// Number of groups, and of person chats, that the read routes are asked about.
const CHAT_COUNT: usize = 12;
/// Time between the messages of the client. It leaves the processors to the nodes.
const SEND_INTERVAL: Duration = Duration::from_millis(20);

/// Requests of the read routes, each with its response.
type Responses = Vec<(String, Value)>;

/// One cluster serves all checks, because its start takes longer than most of them.
#[tokio::test]
async fn three_replicas_keep_reads_webhooks_and_backups_complete() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let sink = WebhookSink::start().await?;
    let full = dir.path().join("full.tar");
    let increment = dir.path().join("increment.tar");
    let webhook = format!("webhook: {{httpAddr: '{}', focusEvents: [msg.notify]}}\n", sink.url());
    let nodes = start_nodes(&vec![webhook; NODE_IDS.len()]).await?;
    let run = async {
        wait_spread(&nodes[0], &NODE_IDS, SHARDS).await?;
        let message_id = populate(&nodes[0].api().await?).await.context("write")?;
        let before = wait_equal_responses(&nodes, &message_id).await?;
        let client = Client::connect(nodes[2].tcp_addr().await?, &Login::new("writer")).await?;
        let mut sender = Sender { client, acked_ids: Vec::new() };

        sender.send_during(limit_replicas(&nodes[0])).await.context("limit the replicas")?;
        check_responses(&nodes, &message_id, &before).await.context("with three replicas")?;

        sender.send_to_all_shards().await?;
        sender.send_during(create_backup(&nodes[1], &full, &[])).await.context("full backup")?;
        sender.send_to_all_shards().await?;
        let backed_up_ids = sender.acked_ids.clone();
        let since = ["--since", path_str(&full)?];
        let result = sender.send_during(create_backup(&nodes[1], &increment, &since)).await.context("increment")?;
        ensure!(result["full"] == false, "{result}");

        sender.send_during(nodes[0].wkctl_ok(&["nodes", "remove", "1004"])).await.context("remove a node")?;
        wait_shards_kept(&nodes[0], &[SHARDS; 3]).await?;
        check_responses(&nodes[..3], &message_id, &before).await.context("after the removal")?;
        for node in &nodes[..3] {
            check_stored(node, &sender.acked_ids).await.context("after the removal")?;
        }
        sink.wait_messages(|messages| {
            let notified: BTreeSet<i64> = messages.iter().filter_map(message_id_of).collect();
            sender.acked_ids.iter().all(|id| notified.contains(id))
        })
        .await
        .context("msg.notify")?;
        anyhow::Ok(backed_up_ids)
    };
    let result = Box::pin(run).await;
    let backed_up_ids = result.with_context(|| nodes.iter().map(Node::log_tail).collect::<String>())?;
    drop(nodes);

    let options = NodeOptions { extra_yaml: format!("cluster:\n  slotGroupCount: {SHARDS}\n") };
    let restored = Node::start_restored(&[&full, &increment], &options).await?;
    check_stored(&restored, &backed_up_ids).await.with_context(|| format!("after the restore: {}", restored.log_tail()))
}

/// Starts one node for each text, which is added to the section `cluster` of its configuration. Their ids begin at
/// 1001.
pub(super) async fn start_nodes(extra_yaml: &[String]) -> anyhow::Result<Vec<Node>> {
    let mut nodes = Vec::new();
    let mut seed = String::new();
    for ((id, port), extra_yaml) in (1001..).zip(free_ports()).zip(extra_yaml) {
        let yaml = node_options(id, port, &format!("  {TOKEN_CONFIG}\n{seed}{extra_yaml}")).extra_yaml;
        let yaml = yaml.replace(&format!("slotGroupCount: {SHARD_COUNT}"), &format!("slotGroupCount: {SHARDS}"));
        nodes.push(Node::start(&NodeOptions { extra_yaml: yaml }).await?);
        if seed.is_empty() {
            seed = format!("  seed: {id}@127.0.0.1:{port}\n");
        }
    }
    Ok(nodes)
}

pub(super) async fn cluster_status(node: &Node) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&node.wkctl_ok(&["nodes", "-o", "json"]).await?)?)
}

async fn limit_replicas(node: &Node) -> anyhow::Result<()> {
    let refused = node.wkctl(&["nodes", "copies", "3"]).await?;
    ensure!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("--yes"), "{refused:?}");
    ensure!(cluster_status(node).await?["copies"].is_null(), "the refused command has set the number");
    node.wkctl_ok(&["nodes", "copies", "3", "--yes"]).await?;
    wait_shards_kept(node, &[SHARDS * 3 / 4; 4]).await?;
    wait_spread(node, &NODE_IDS, SHARDS).await.map(drop)
}

/// Waits until no replica moves, and the members keep the messages of these numbers of shards.
async fn wait_shards_kept(node: &Node, counts: &[u64]) -> anyhow::Result<()> {
    POLL.until_true(&format!("members that keep {counts:?} shards"), async || {
        let status = cluster_status(node).await?;
        let kept = status["nodes"].as_array().context("nodes")?.iter().filter_map(|node| node["copies"].as_u64());
        Ok(status["copies"] == 3 && status["shards_moving"] == 0 && kept.eq(counts.iter().copied()))
    })
    .await
}

/// Writes groups with an edit, a recall and a read receipt each, person chats, and commands. Returns the id of one of
/// the group messages.
async fn populate(api: &Api) -> anyhow::Result<String> {
    let send = async |from: &str, (channel_id, channel_type): (&str, u8), flag: &str| {
        let body = json!({
            "header": {flag: 1}, "from_uid": from, "channel_id": channel_id, "channel_type": channel_type,
            "payload": STANDARD.encode(json!({"type": 1, "content": channel_id}).to_string()),
        });
        anyhow::Ok(api.post_ok("/message/send", &body).await?["data"]["message_id"].to_string())
    };
    let mut ids = Vec::new();
    for n in 0..CHAT_COUNT {
        let id = format!("g{n}");
        let friend = format!("friend{n}");
        let group = (id.as_str(), 2);
        api.create_group(&id, &["ann", "bob", "cat"]).await?;
        let first_id = send("ann", group, "red_dot").await?;
        send("ann", group, "red_dot").await?;
        send("ann", group, "red_dot").await?;
        edit_message(api, "ann", group, &first_id, 0, &json!({"type": 1, "content": "edited"})).await?;
        let recall = json!({"login_uid": "ann", "channel_id": id, "channel_type": 2, "message_seqs": [2]});
        api.post_ok("/messages/delete", &recall).await?;
        send(&friend, ("bob", 1), "red_dot").await?;
        send(&friend, ("bob", 1), "sync_once").await?;
        ids.push(first_id);
    }
    // Conversations and commands become visible shortly after their messages.
    POLL.until_true("all conversations and commands", async || {
        let conversations = api.post_ok("/conversation/sync", &json!({"uid": "bob", "msg_count": 1})).await?;
        let commands = api.post_ok("/message/sync", &json!({"uid": "bob", "limit": 100})).await?;
        let count = |list: &Value| list.as_array().map_or(0, Vec::len);
        Ok(count(&conversations) >= 2 * CHAT_COUNT && count(&commands) >= CHAT_COUNT)
    })
    .await?;
    for n in 0..CHAT_COUNT {
        let body = json!({"uid": "bob", "channel_id": format!("g{n}"), "channel_type": 2});
        api.post_ok("/conversations/clearUnread", &body).await?;
    }
    Ok(ids.swap_remove(CHAT_COUNT / 2))
}

/// Reads the data of [`populate`]. The messages of [`Sender`] are in none of the responses.
async fn query_all(node: &Node, message_id: &str) -> anyhow::Result<Responses> {
    let mut gets = vec![
        "/cluster/channels?channel_type=2".to_owned(),
        "/cluster/messages?from_uid=ann".to_owned(),
        format!("/cluster/messages?from_uid=ann&offset_message_id={message_id}&offset_message_seq=1"),
        format!("/cluster/messages?message_id={message_id}"),
    ];
    let mut posts = vec![
        ("/conversation/sync", json!({"uid": "bob", "msg_count": 5})),
        ("/conversation/sync", json!({"uid": "cat", "msg_count": 5, "last_msg_seqs": "g0:2:3|g1:2:1|g2:2:1"})),
        ("/conversations/unread", json!({"uids": ["bob", "cat"]})),
        ("/message/sync", json!({"uid": "bob", "limit": 100})),
        ("/message/search", json!({"uid": "bob", "limit": 30})),
        ("/message/search", json!({"uid": "bob", "text": "EDIT"})),
    ];
    for n in 0..CHAT_COUNT {
        gets.push(format!("/channel/readers?channel_id=g{n}&channel_type=2"));
        let id = format!("g{n}");
        let body = json!({"login_uid": "ann", "channel_id": id, "channel_type": 2, "message_seqs": [1, 3]});
        posts.extend([("/messages", body.clone()), ("/message/readers", body)]);
        for (id, channel_type) in [(id, 2), (format!("friend{n}"), 1)] {
            let body = json!({"login_uid": "bob", "channel_id": id, "channel_type": channel_type, "limit": 10});
            posts.push(("/channel/messagesync", body));
        }
    }
    let api = node.api().await?;
    let mut responses = Responses::new();
    for path in gets {
        let (status, text) = api.get(&path).await?;
        ensure!(status == 200, "{path}: {status} {text}");
        responses.push((path, serde_json::from_str(&text)?));
    }
    for (path, body) in posts {
        responses.push((format!("{path} {body}"), api.post_for_comparison(path, &body).await?));
    }
    Ok(responses)
}

/// Returns the responses as soon as two nodes agree, which shows that the workers have finished their updates.
async fn wait_equal_responses(nodes: &[Node], message_id: &str) -> anyhow::Result<Responses> {
    wk_testkit::wait_until("equal responses of two nodes", async || {
        let responses = query_all(&nodes[0], message_id).await?;
        Ok((responses == query_all(&nodes[1], message_id).await?).then_some(responses))
    })
    .await
}

async fn check_responses(nodes: &[Node], message_id: &str, before: &[(String, Value)]) -> anyhow::Result<()> {
    for (node, id) in nodes.iter().zip(NODE_IDS) {
        for ((request, expected), (_, response)) in before.iter().zip(query_all(node, message_id).await?) {
            ensure!(*expected == response, "node {id}, {request}:\n{response}\ninstead of\n{expected}");
        }
    }
    Ok(())
}

/// A client that writes to [`KEY_COUNT`] users in turn.
struct Sender {
    client: Client,
    acked_ids: Vec<i64>,
}

impl Sender {
    async fn send(&mut self) -> anyhow::Result<()> {
        let n = u64::try_from(self.acked_ids.len())?;
        let client_seq = self.client.send(&format!("peer{}", n % KEY_COUNT), 1, &format!("no{n}"), b"hi").await?;
        let ack = self.client.wait_ack(client_seq).await?;
        ensure!(ack.reason.is_success(), "message {n}: {:?}", ack.reason);
        self.acked_ids.push(ack.message_id);
        Ok(())
    }

    async fn send_to_all_shards(&mut self) -> anyhow::Result<()> {
        for _ in 0..KEY_COUNT {
            self.send().await?;
        }
        Ok(())
    }

    /// Sends until `action` has ended, and returns its result.
    async fn send_during<T>(&mut self, action: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
        let is_done = Cell::new(false);
        let acting = Box::pin(async {
            let result = action.await;
            is_done.set(true);
            result
        });
        let sending = async {
            while !is_done.get() {
                self.send().await?;
                tokio::time::sleep(SEND_INTERVAL).await;
            }
            anyhow::Ok(())
        };
        Ok(tokio::try_join!(acting, sending)?.0)
    }
}

fn message_id_of(message: &Value) -> Option<i64> {
    message["message_id"].as_i64()
}

/// Checks that the histories on this node have these messages of [`Sender`].
async fn check_stored(node: &Node, ids: &[i64]) -> anyhow::Result<()> {
    let api = node.api().await?;
    let mut stored = BTreeSet::<i64>::new();
    for n in 0..KEY_COUNT {
        let history = api.history("writer", &format!("peer{n}"), 1).await?;
        stored.extend(history.iter().filter_map(message_id_of));
    }
    let missing: Vec<i64> = ids.iter().copied().filter(|id| !stored.contains(id)).collect();
    ensure!(missing.is_empty(), "missing of {} messages: {missing:?}", ids.len());
    Ok(())
}
