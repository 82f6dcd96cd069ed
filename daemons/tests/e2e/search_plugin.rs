//! Tests who answers the route of the original's search plugin, and what such a plugin reads.

use anyhow::ensure;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_plugin::{Host, Plugin, Request, Response};
use wk_proto::plugin::v1::{ListRequest, Status};
use wk_proto::search_plugin::{PATH, PLUGIN_NO};
use wk_proto::wkplugin::{ChannelMessageBatchReq, ChannelMessageBatchResp, ChannelMessageReq};
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::original::FakeOriginal;
use wk_testkit::plugin::{connect_host, wait_plugin};
use wk_testkit::wait_until;

pub(crate) const NO_WARMUP: &str = "plugin: {warmup: 0s}\n";

/// Runs `test` while a plugin with the number of the search plugin is connected.
pub(crate) async fn with_plugin(node: &Node, test: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let socket = wait_until("the plugin host", async || {
        let Ok(mut host) = connect_host(node).await else { return Ok(None) };
        Ok(host.list(ListRequest::default()).await.ok().map(|reply| reply.into_inner().socket))
    });
    let plugin = Plugin::new(PLUGIN_NO)
        .place(socket.await?, node.dir().join("search"))
        .persist_after(|_, _| async { Ok(()) })
        .route("POST", PATH, |_, _| async { Ok(Response::json(&json!({"from": "plugin"}))) })
        .route("POST", "/read", read_chat);
    let test = Box::pin(async {
        wait_plugin(node, PLUGIN_NO, |plugin| plugin.status() == Status::Running).await?;
        test.await
    });
    tokio::select! {
        ended = plugin.run() => anyhow::bail!("the plugin has ended: {ended:?}"),
        result = test => result,
    }
}

/// Responds with the payloads of the personal chat whose id is the body.
async fn read_chat(host: Host, request: Request) -> wk_plugin::Result<Response> {
    let query =
        ChannelMessageReq { channel_id: serde_json::from_slice(&request.body)?, channel_type: 1, ..Default::default() };
    let reply: ChannelMessageBatchResp =
        host.call("/channel/messages", &ChannelMessageBatchReq { channel_message_reqs: vec![query] }).await?;
    let messages = reply.channel_message_resps.iter().flat_map(|page| &page.messages);
    Ok(Response::json(&messages.map(|message| String::from_utf8_lossy(&message.payload)).collect()))
}

async fn search(node: &Node) -> anyhow::Result<Value> {
    node.api().await?.post_ok(&format!("/plugins/{PLUGIN_NO}{PATH}"), &json!({"uid": "ben"})).await
}

pub(crate) async fn wait_plugin_answers(node: &Node) -> anyhow::Result<()> {
    wait_until("the plugin's answer", async || Ok((search(node).await?["from"] == "plugin").then_some(()))).await
}

/// Checks that the node answers, and tells the operator this reason.
pub(crate) async fn expect_fallback(node: &Node, reason: &str) -> anyhow::Result<()> {
    wait_plugin(node, PLUGIN_NO, |plugin| plugin.last_error.contains(reason)).await?;
    ensure!(search(node).await?["total"].is_u64());
    Ok(())
}

async fn send(node: &Node, (from, to): (&str, &str), payload: &str, sync_once: u8) -> anyhow::Result<()> {
    let message = json!({"from_uid": from, "channel_id": to, "channel_type": 1, "header": {"sync_once": sync_once},
        "payload": STANDARD.encode(payload)});
    node.api().await?.post_ok("/message/send", &message).await.map(drop)
}

#[tokio::test]
async fn plugin_keeps_its_route_while_it_runs_with_all_messages() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions { extra_yaml: NO_WARMUP.into() }).await?;
    let first_run = async {
        // Nothing waits, so nothing is lost.
        node.wkctl_ok(&["plugin", "skip", PLUGIN_NO]).await?;
        send(&node, ("ann", "ben"), "invoice", 0).await?;
        wait_plugin_answers(&node).await
    };
    Box::pin(with_plugin(&node, first_run)).await?;
    node.kill_and_wait_ready("plugin-host@0").await?;
    ensure!(search(&node).await?["total"] == 1, "the plugin is not connected");
    let second_run = async {
        wait_plugin_answers(&node).await?;
        node.wkctl_ok(&["import", &FakeOriginal::start("").await?.url()]).await?;
        expect_fallback(&node, "imported messages").await?;
        node.wkctl_ok(&["plugin", "stop", PLUGIN_NO]).await?;
        ensure!(search(&node).await?["total"] == 1, "the plugin is stopped");
        Ok(())
    };
    Box::pin(with_plugin(&node, second_run)).await
}

#[tokio::test]
async fn late_plugin_reads_commands_apart_from_the_chat() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions { extra_yaml: NO_WARMUP.into() }).await?;
    send(&node, ("ann", "ben"), "invoice", 0).await?;
    send(&node, ("ann", "ben"), "recall", 1).await?;
    let test = async {
        for (id, expected) in [("ann@ben", "invoice"), ("ben@ann", "invoice"), ("ann@ben____cmd", "recall")] {
            let payloads = node.api().await?.post_ok(&format!("/plugins/{PLUGIN_NO}/read"), &json!(id)).await?;
            ensure!(payloads == json!([expected]), "{id}: {payloads}");
        }
        expect_fallback(&node, "before its installation").await
    };
    Box::pin(with_plugin(&node, test)).await
}

#[tokio::test]
async fn chats_without_an_entry_in_an_allow_list_are_listed_and_searched() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions { extra_yaml: "whitelistOffOfPerson: false".into() }).await?;
    let api = node.api().await?;
    api.post_ok("/user/systemuids_add", &json!({"uids": ["news", "fileHelper"]})).await?;
    for pair in [("news", "ben"), ("ben", "fileHelper"), ("", "ben"), ("stranger", "ben")] {
        send(&node, pair, "hello", 0).await?;
    }
    let list = api.post_ok("/conversation/sync", &json!({"uid": "ben", "msg_count": 1})).await?;
    ensure!(channel_ids(&list) == ["fileHelper", "news", "stranger"], "{list}");
    // Lists leave out the chat with the system, but the user may read it.
    let hits = search(&node).await?;
    ensure!(channel_ids(&hits["messages"]) == ["____system", "fileHelper", "news", "stranger"], "{hits}");
    Ok(())
}

fn channel_ids(rows: &Value) -> Vec<&str> {
    let mut ids: Vec<_> = rows.as_array().into_iter().flatten().filter_map(|row| row["channel_id"].as_str()).collect();
    ids.sort_unstable();
    ids
}
