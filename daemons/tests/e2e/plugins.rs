//! Tests plugins with a node and its clients. The plugins are built with the unchanged plugin kit of the original
//! server.

use anyhow::ensure;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use wk_proto::plugin::v1::{ConfigureRequest, Status};
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::plugin::{self, PluginProcess};
use wk_testkit::poll::Poller;
use wk_testkit::sdk::{Sdk, SdkUser};
use wk_testkit::tokens::token_for;

/// No warm-up, because these plugins need none.
fn no_warmup_options() -> NodeOptions {
    NodeOptions { extra_yaml: "plugin:\n  warmup: 0s\n".into() }
}

#[tokio::test]
async fn plugin_serves_routes_and_calls_host_api() -> anyhow::Result<()> {
    let node = Node::start(&no_warmup_options()).await?;
    let pages_plugin = PluginProcess::start(&node, "pages").await?;
    let api = node.api().await?;
    let mut host = plugin::connect_host(&node).await?;
    api.create_group("g", &["ann", "ben"]).await?;
    let request = |method: &str, path: &str, query: &[(&str, &str)], body: &str| wk_proto::plugin::v1::RouteRequest {
        no: pages_plugin.plugin_no().into(),
        method: method.into(),
        path: path.into(),
        headers: vec![wk_proto::plugin::v1::Pair { name: "content-type".into(), value: "application/json".into() }],
        query: query
            .iter()
            .map(|(name, value)| wk_proto::plugin::v1::Pair { name: (*name).into(), value: (*value).into() })
            .collect(),
        body: body.to_owned().into(),
    };
    let page = host.route(request("GET", "/", &[], "")).await?.into_inner();
    ensure!(page.status == 200 && page.body.starts_with(b"<h1>"), "{page:?}");
    let greet_response =
        host.route(request("POST", "/greet", &[("word", "你好")], r#"{"name":"ann"}"#)).await?.into_inner();
    let response: Value = serde_json::from_slice(&greet_response.body)?;
    ensure!(
        greet_response.status == 201 && response == json!({"text": "你好 ann", "type": "application/json"}),
        "{greet_response:?}"
    );
    ensure!(host.route(request("GET", "/nowhere", &[], "")).await?.into_inner().status == 404);
    ensure!(host.route(request("PUT", "/", &[], "")).await?.into_inner().status == 405);

    let query_response =
        host.route(request("GET", "/ask", &[("channel_id", "g"), ("uid", "ann")], "")).await?.into_inner();
    let response: Value = serde_json::from_slice(&query_response.body)?;
    let stored = &response["messages"][0];
    ensure!(
        stored["messageId"] == response["sent"] && stored["from"] == "plugin" && stored["messageSeq"] == 1,
        "{response}"
    );
    ensure!(response["conversations"][0]["channelId"] == "g", "{response}");
    ensure!(
        response["owner"] == 1001
            && response["node"] == 1001
            && response["nodes"][0]["id"] == 1001
            && response["slots"] == 1024,
        "{response}"
    );
    ensure!(response["page"] == "<h1>Pages of a plugin</h1>", "{response}");
    ensure!(response["refused"].as_str().is_some_and(|text| text.starts_with("status: 2")), "{response}");
    ensure!(api.history("ann", "g", 2).await?.len() == 1);
    Ok(())
}

/// Group for probe messages, which show whether a plugin is active yet. A plugin becomes active shortly after its
/// start.
const PROBE_GROUP: &str = "trial";
/// Output file of the plugin `archive`, in the folder of its node.
const ARCHIVE_PATH: &str = "plugins/plugindata/wk.plugin.archive/archive";

/// Returns the lines that the archive has written, without duplicates and probe messages.
async fn wait_archived(node: &Node, count: usize) -> anyhow::Result<Vec<String>> {
    let file = node.dir().join(ARCHIVE_PATH);
    let read = async || {
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        let mut lines: Vec<String> =
            text.lines().filter(|line| !line.starts_with(PROBE_GROUP)).map(str::to_owned).collect();
        lines.sort();
        lines.dedup();
        anyhow::ensure!(lines.len() >= count, "{} of {count} messages are archived", lines.len());
        Ok(lines)
    };
    Poller::DEFAULT.retry(read).await.map_err(|err| err.context(node.log_tail()))
}

/// Sends to the group `g` until there is a decision. A slow node answers "try again".
async fn send_until_decided(user: &mut SdkUser, text: &str) -> anyhow::Result<Value> {
    loop {
        let reason = user.send("g", 2, text).await?["reason"].take();
        if reason != 15 {
            return Ok(reason);
        }
    }
}

#[tokio::test]
async fn filter_plugin_rewrites_and_refuses_messages() -> anyhow::Result<()> {
    let node = Node::start(&no_warmup_options()).await?;
    let mut filter = PluginProcess::start(&node, "filter").await?;
    let api = node.api().await?;
    let ws_url = node.ws_url().await?;
    api.create_group("g", &["ann", "ben"]).await?;
    let mut ann = SdkUser::start(Sdk::Js, "ann").await?;
    let mut ben = SdkUser::start(Sdk::Js, "ben").await?;
    for (user, uid) in [(&mut ann, "ann"), (&mut ben, "ben")] {
        api.set_token(uid, &token_for(uid, 1), 1).await?;
        ensure!(user.login(&ws_url, uid, &token_for(uid, 1), 1).await?["status"] == 1);
    }
    api.create_group(PROBE_GROUP, &["ann"]).await?;
    wk_testkit::wait_until("the filter", async || {
        Ok((ann.send(PROBE_GROUP, 2, "darn").await?["reason"] == 11).then_some(()))
    })
    .await?;
    ensure!(send_until_decided(&mut ann, "teh end").await? == 1);
    ben.wait_message("the end").await?;
    ensure!(send_until_decided(&mut ann, "darn").await? == 11);
    // A restarted worker accepts no message until it knows about the filter plugin.
    for _ in 0..2 {
        let (killed, reason) =
            tokio::join!(node.kill_and_wait_ready("worker.channel@0"), send_until_decided(&mut ann, "darn"));
        killed?;
        let reason = reason?;
        ensure!(reason == 11, "{reason}");
    }
    // Messages from before the restart are decided before this message. So none of them is still pending when the
    // configuration changes.
    ensure!(send_until_decided(&mut ann, "darn").await? == 11);
    // The configuration changes while the plugin runs.
    let config = json!({"forbidden": "end"}).to_string();
    plugin::connect_host(&node)
        .await?
        .configure(ConfigureRequest { no: filter.plugin_no().into(), config, texts_forbidden: false })
        .await?;
    ensure!(send_until_decided(&mut ann, "the end").await? == 11);
    ensure!(send_until_decided(&mut ann, "darn").await? == 1);
    // A plugin that hangs delays a sender until the timeout. One that has ended causes no delay.
    filter.freeze()?;
    ensure!(ann.send("g", 2, "into the void").await?["reason"] == 15);
    filter.signal(Signal::SIGKILL)?;
    filter.wait_exit().await?;
    plugin::wait_plugin(&node, filter.plugin_no(), |row| row.status() == Status::Offline).await?;
    ensure!(send_until_decided(&mut ann, "the end").await? == 1);
    let history = api.history("ben", "g", 2).await?;
    let stored: Vec<_> =
        history.iter().map(|message| (message["message_seq"].as_u64(), message["payload"].as_str())).collect();
    ensure!(stored.len() == 3, "{stored:?}\n{}", node.log_tail());
    Ok(())
}

#[tokio::test]
async fn assistant_plugin_replies_and_streams() -> anyhow::Result<()> {
    let node = Node::start(&no_warmup_options()).await?;
    let _assistant = PluginProcess::start(&node, "bot").await?;
    let api = node.api().await?;
    let ws_url = node.ws_url().await?;
    api.post_ok("/user/update_plugin_no", &json!({"uid": "bot", "plugin_no": "wk.plugin.bot"})).await?;
    api.set_token("ann", &token_for("ann", 1), 1).await?;
    let mut ann = SdkUser::start(Sdk::Js, "ann").await?;
    ensure!(ann.login(&ws_url, "ann", &token_for("ann", 1), 1).await?["status"] == 1);
    ann.send("bot", 1, "hi").await?;
    ann.wait_message("echo: hi").await?;
    api.create_group("g", &["ann", "bot", "ben"]).await?;
    ann.send("g", 2, "all").await?;
    ann.wait_message("echo: all").await?;
    ann.send("bot", 1, "tell one two three").await?;
    let finished_stream = async || Ok(api.history("ann", "bot", 1).await?.pop().filter(|message| message["end"] == 1));
    let streamed =
        Poller::DEFAULT.until("a stream", finished_stream).await.map_err(|err| err.context(node.log_tail()))?;
    let stream = base64::Engine::decode(
        &base64::engine::general_purpose::STANDARD,
        streamed["stream_data"].as_str().unwrap_or_default(),
    )?;
    ensure!(stream == b"one two three" && streamed["from_uid"] == "bot", "{streamed}");
    Ok(())
}

#[tokio::test]
async fn archive_plugin_gets_every_message_despite_kills() -> anyhow::Result<()> {
    // The plugin opens its file first, and no message may be sent before that.
    let node = Node::start(&NodeOptions::default()).await?;
    let mut archive = PluginProcess::start(&node, "archive").await?;
    let api = node.api().await?;
    api.create_group("g", &["ann", "ben"]).await?;
    let send = async |from: &str, channel: &str, channel_type: u8, text: &str| {
        let payload = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, text);
        let body = json!({"from_uid": from, "channel_id": channel, "channel_type": channel_type, "payload": payload});
        api.post_ok("/message/send", &body).await.map(drop)
    };
    let file = node.dir().join(ARCHIVE_PATH);
    wk_testkit::wait_until("the archive", async || {
        send("ann", PROBE_GROUP, 2, "there?").await?;
        Ok(std::fs::metadata(&file).is_ok_and(|file| file.len() > 0).then_some(()))
    })
    .await?;
    send("ann", "g", 2, "one").await?;
    send("ann", "ben", 1, "two").await?;
    ensure!(
        wait_archived(&node, 2).await? == ["ann@ben 1 ann two", "g 1 ann one"]
            || wait_archived(&node, 2).await? == ["ben@ann 1 ann two", "g 1 ann one"]
    );
    // Messages wait in the journal while the plugin or its host is down.
    archive.signal(Signal::SIGKILL)?;
    archive.wait_exit().await?;
    send("ann", "g", 2, "three").await?;
    node.kill_and_wait_ready("plugin-host@0").await?;
    send("ann", "g", 2, "four").await?;
    let _archive = PluginProcess::start(&node, "archive").await?;
    send("ann", "g", 2, "five").await?;
    let lines = wait_archived(&node, 5).await?;
    ensure!(lines.ends_with(&["g 2 ann three", "g 3 ann four", "g 4 ann five"].map(str::to_owned)), "{lines:?}");
    // The plugin keeps running when the host dies, and continues with the next one.
    node.kill_and_wait_ready("plugin-host@0").await?;
    send("ann", "g", 2, "six").await?;
    ensure!(wait_archived(&node, 6).await?.contains(&"g 5 ann six".to_owned()));
    Ok(())
}
