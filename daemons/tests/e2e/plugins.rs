//! Tests plugins with a node and its clients. The plugins are built with the unchanged plugin kit of the original server.

use std::time::Duration;

use anyhow::ensure;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use wk_proto::plugin::v1::{ConfigureRequest, Status};
use wk_testkit::PATIENCE;
use wk_testkit::node::{Node, Options};
use wk_testkit::plugin::{self, Plugin};
use wk_testkit::sdk::{Sdk, User};

/// No warm-up, because these plugins need none.
fn options() -> Options {
    Options { extra: "plugin:\n  warmup: 0s\n".into() }
}

#[tokio::test]
async fn a_plugin_has_pages_and_asks_the_node() -> anyhow::Result<()> {
    let node = Node::start(&options()).await?;
    let pages = Plugin::start(&node, "pages").await?;
    let (api, mut host) = (node.api().await?, plugin::host(&node).await?);
    api.group("g", &["ann", "ben"]).await?;
    let request = |method: &str, path: &str, query: &[(&str, &str)], body: &str| wk_proto::plugin::v1::RouteRequest {
        no: pages.no().into(),
        method: method.into(),
        path: path.into(),
        headers: vec![wk_proto::plugin::v1::Pair { name: "content-type".into(), value: "application/json".into() }],
        query: query.iter().map(|(name, value)| wk_proto::plugin::v1::Pair { name: (*name).into(), value: (*value).into() }).collect(),
        body: body.to_owned().into(),
    };
    let page = host.route(request("GET", "/", &[], "")).await?.into_inner();
    ensure!(page.status == 200 && page.body.starts_with(b"<h1>"), "{page:?}");
    let greeted = host.route(request("POST", "/greet", &[("word", "你好")], r#"{"name":"ann"}"#)).await?.into_inner();
    let answer: Value = serde_json::from_slice(&greeted.body)?;
    ensure!(greeted.status == 201 && answer == json!({"text": "你好 ann", "type": "application/json"}), "{greeted:?}");
    ensure!(host.route(request("GET", "/nowhere", &[], "")).await?.into_inner().status == 404);
    ensure!(host.route(request("PUT", "/", &[], "")).await?.into_inner().status == 405);

    let asked = host.route(request("GET", "/ask", &[("channel_id", "g"), ("uid", "ann")], "")).await?.into_inner();
    let answer: Value = serde_json::from_slice(&asked.body)?;
    let stored = &answer["messages"][0];
    ensure!(stored["messageId"] == answer["sent"] && stored["from"] == "plugin" && stored["messageSeq"] == 1, "{answer}");
    ensure!(answer["conversations"][0]["channelId"] == "g", "{answer}");
    ensure!(answer["owner"] == 1001 && answer["node"] == 1001 && answer["nodes"][0]["id"] == 1001 && answer["slots"] == 1024, "{answer}");
    ensure!(answer["page"] == "<h1>Pages of a plugin</h1>", "{answer}");
    ensure!(answer["refused"].as_str().is_some_and(|text| text.starts_with("status: 2")), "{answer}");
    ensure!(api.history("ann", "g", 2).await?.len() == 1);
    Ok(())
}

/// Group for probe messages, which show whether a plugin is active yet. A plugin becomes active shortly after its start.
const TRIAL: &str = "trial";
/// Output file of the plugin `archive`, in the folder of its node.
const ARCHIVE: &str = "plugins/plugindata/wk.plugin.archive/archive";

/// Returns the lines that the archive has written, without duplicates and trial messages.
async fn archived(node: &Node, count: usize) -> anyhow::Result<Vec<String>> {
    let file = node.dir().join(ARCHIVE);
    let read = async {
        loop {
            let text = std::fs::read_to_string(&file).unwrap_or_default();
            let mut lines: Vec<String> = text.lines().filter(|line| !line.starts_with(TRIAL)).map(str::to_owned).collect();
            lines.sort();
            lines.dedup();
            if lines.len() >= count {
                return lines;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(PATIENCE, read).await.map_err(|_| {
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        anyhow::anyhow!("{} of {count} messages are archived:\n{}", text.lines().count(), node.story())
    })
}

/// Sends to the group `g` until there is a decision. A slow node answers "try again".
async fn outcome(user: &mut User, text: &str) -> anyhow::Result<Value> {
    loop {
        let reason = user.send("g", 2, text).await?["reason"].take();
        if reason != 15 {
            return Ok(reason);
        }
    }
}

#[tokio::test]
async fn a_filter_corrects_and_refuses_what_clients_send() -> anyhow::Result<()> {
    let node = Node::start(&options()).await?;
    let mut filter = Plugin::start(&node, "filter").await?;
    let (api, addr) = (node.api().await?, node.ws().await?);
    api.group("g", &["ann", "ben"]).await?;
    let (mut ann, mut ben) = (User::start(Sdk::Js, "ann").await?, User::start(Sdk::Js, "ben").await?);
    for (user, uid) in [(&mut ann, "ann"), (&mut ben, "ben")] {
        api.token(uid, "t", 1).await?;
        ensure!(user.login(&addr, uid, "t", 1).await?["status"] == 1);
    }
    api.group(TRIAL, &["ann"]).await?;
    wk_testkit::until("the filter", async || Ok((ann.send(TRIAL, 2, "darn").await?["reason"] == 11).then_some(()))).await?;
    ensure!(outcome(&mut ann, "teh end").await? == 1);
    ben.message("the end").await?;
    ensure!(outcome(&mut ann, "darn").await? == 11);
    // A restarted worker accepts no message until it knows about the filter plugin.
    for _ in 0..2 {
        let (died, reason) = tokio::join!(node.kill_and_wait("worker.channel@0"), outcome(&mut ann, "darn"));
        died?;
        let reason = reason?;
        ensure!(reason == 11, "{reason}");
    }
    // Messages from before the restart are decided before this message. So none of them is still pending when the configuration changes.
    ensure!(outcome(&mut ann, "darn").await? == 11);
    // The configuration changes while the plugin runs.
    let config = json!({"forbidden": "end"}).to_string();
    plugin::host(&node).await?.configure(ConfigureRequest { no: filter.no().into(), config }).await?;
    ensure!(outcome(&mut ann, "the end").await? == 11);
    ensure!(outcome(&mut ann, "darn").await? == 1);
    // A plugin that hangs delays a sender until the timeout. One that has ended causes no delay.
    filter.hang()?;
    ensure!(ann.send("g", 2, "into the void").await?["reason"] == 15);
    filter.signal(Signal::SIGKILL)?;
    filter.end().await?;
    plugin::wait(&node, filter.no(), |row| row.status() == Status::Offline).await?;
    ensure!(outcome(&mut ann, "the end").await? == 1);
    let history = api.history("ben", "g", 2).await?;
    let stored: Vec<_> = history.iter().map(|message| (message["message_seq"].as_u64(), message["payload"].as_str())).collect();
    ensure!(stored.len() == 3, "{stored:?}\n{}", node.story());
    Ok(())
}

#[tokio::test]
async fn an_assistant_answers_for_its_users_also_word_by_word() -> anyhow::Result<()> {
    let node = Node::start(&options()).await?;
    let _assistant = Plugin::start(&node, "assistant").await?;
    let (api, addr) = (node.api().await?, node.ws().await?);
    api.must("/user/update_plugin_no", &json!({"uid": "bot", "plugin_no": "wk.plugin.assistant"})).await?;
    api.token("ann", "t", 1).await?;
    let mut ann = User::start(Sdk::Js, "ann").await?;
    ensure!(ann.login(&addr, "ann", "t", 1).await?["status"] == 1);
    ann.send("bot", 1, "hi").await?;
    ann.message("echo: hi").await?;
    api.group("g", &["ann", "bot", "ben"]).await?;
    ann.send("g", 2, "all").await?;
    ann.message("echo: all").await?;
    ann.send("bot", 1, "tell one two three").await?;
    let whole = async {
        loop {
            let history = api.history("ann", "bot", 1).await?;
            if let Some(told) = history.last().filter(|message| message["end"] == 1) {
                return anyhow::Ok(told.clone());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let told = tokio::time::timeout(PATIENCE, whole).await.map_err(|_| anyhow::anyhow!("no stream:\n{}", node.story()))??;
    let stream = base64::Engine::decode(&base64::engine::general_purpose::STANDARD, told["stream_data"].as_str().unwrap_or_default())?;
    ensure!(stream == b"one two three" && told["from_uid"] == "bot", "{told}");
    Ok(())
}

#[tokio::test]
async fn every_stored_message_reaches_the_archive_whatever_dies() -> anyhow::Result<()> {
    // The plugin opens its file first, and no message may be sent before that.
    let node = Node::start(&Options::default()).await?;
    let mut archive = Plugin::start(&node, "archive").await?;
    let api = node.api().await?;
    api.group("g", &["ann", "ben"]).await?;
    let send = async |from: &str, channel: &str, kind: u8, text: &str| {
        let payload = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, text);
        let body = json!({"from_uid": from, "channel_id": channel, "channel_type": kind, "payload": payload});
        api.must("/message/send", &body).await.map(drop)
    };
    let file = node.dir().join(ARCHIVE);
    wk_testkit::until("the archive", async || {
        send("ann", TRIAL, 2, "there?").await?;
        Ok(std::fs::metadata(&file).is_ok_and(|file| file.len() > 0).then_some(()))
    })
    .await?;
    send("ann", "g", 2, "one").await?;
    send("ann", "ben", 1, "two").await?;
    ensure!(
        archived(&node, 2).await? == ["ann@ben 1 ann two", "g 1 ann one"]
            || archived(&node, 2).await? == ["ben@ann 1 ann two", "g 1 ann one"]
    );
    // Messages wait in the journal while the plugin or its host is down.
    archive.signal(Signal::SIGKILL)?;
    archive.end().await?;
    send("ann", "g", 2, "three").await?;
    node.kill_and_wait("plugin-host@0").await?;
    send("ann", "g", 2, "four").await?;
    let _archive = Plugin::start(&node, "archive").await?;
    send("ann", "g", 2, "five").await?;
    let lines = archived(&node, 5).await?;
    ensure!(lines.ends_with(&["g 2 ann three", "g 3 ann four", "g 4 ann five"].map(str::to_owned)), "{lines:?}");
    // The plugin keeps running when the host dies, and continues with the next one.
    node.kill_and_wait("plugin-host@0").await?;
    send("ann", "g", 2, "six").await?;
    ensure!(archived(&node, 6).await?.contains(&"g 5 ann six".to_owned()));
    Ok(())
}
