//! Tests the search in messages on both ports, and the route of the original's search plugin.

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use wk_plugin::{Plugin, Response};
use wk_proto::plugin::v1::ListRequest;
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::plugin::connect_host;
use wk_testkit::wait_until;

use super::fixture::{
    Channel, ExtraConfig, Fixture, TEST_GROUP, channel_body, delete_message, edit_message, message_text, send_text,
};
use crate::backup::create_backup;

const PATH: &str = "/message/search";
const PLUGIN_PATH: &str = "/plugins/wk.plugin.search/usersearch";

/// Sends a payload as a backend. Returns the id of the message.
async fn send(api: &Api, from: &str, channel: Channel<'_>, payload: &Value) -> anyhow::Result<i64> {
    let body = channel_body(channel, &json!({"from_uid": from, "payload": STANDARD.encode(payload.to_string())}));
    api.post_ok("/message/send", &body).await?["data"]["message_id"].as_i64().context("an id")
}

fn text(content: &str) -> Value {
    json!({"type": 1, "content": content})
}

fn messages(page: &Value) -> &[Value] {
    page["messages"].as_array().map_or(&[], Vec::as_slice)
}

/// Follows the cursors to the end. Returns the texts of the hits in alphabetical order.
async fn find(api: &Api, mut request: Value) -> anyhow::Result<Vec<String>> {
    let mut texts = Vec::new();
    loop {
        let page = api.post_ok(PATH, &request).await?;
        texts.extend(messages(&page).iter().map(message_text));
        if page["next_cursor"] == "" {
            texts.sort();
            return Ok(texts);
        }
        request["cursor"] = page["next_cursor"].clone();
    }
}

/// Searches on the port for backends and on the port for clients, which must agree.
async fn find_as(fixture: &Fixture, uid: &str, words: &str) -> anyhow::Result<Vec<String>> {
    let for_backend = find(&fixture.api, json!({"uid": uid, "text": words})).await?;
    let for_client = find(&fixture.user_api(uid)?, json!({"uid": "ann", "text": words})).await?;
    ensure!(for_backend == for_client, "{uid}: {for_backend:?} and {for_client:?}");
    Ok(for_client)
}

/// The conversation of a new personal chat is stored shortly after its first message.
async fn wait_conversations(api: &Api, uid: &str, count: usize) -> anyhow::Result<()> {
    wait_until("the conversations", async || {
        let channels = api.post_ok("/conversation/channels", &json!({"uid": uid})).await?;
        Ok((channels.as_array().map(Vec::len) == Some(count)).then_some(()))
    })
    .await
}

#[tokio::test]
async fn results_follow_edits_deletions_and_streams() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    let api = &fixture.api;
    let mut ann = fixture.connect_phone("ann").await?;
    let edited = send_text(&mut ann, TEST_GROUP, "张小明已添加为好友").await?;
    let recalled = send_text(&mut ann, TEST_GROUP, "Café INV-2024-1187").await?;
    let deleted = send_text(&mut ann, ("ben", 1), "CAFE at noon?").await?;
    wait_conversations(api, "ben", 2).await?;
    ensure!(find_as(&fixture, "ben", "添加 小明").await? == ["张小明已添加为好友"]);
    ensure!(find_as(&fixture, "ben", "cafe").await? == ["CAFE at noon?", "Café INV-2024-1187"]);
    ensure!(find_as(&fixture, "eve", "cafe").await? == ["Café INV-2024-1187"]);
    let page = api.post_ok(PATH, &json!({"uid": "ben", "channel_type": 1})).await?;
    let history = json!({"uid": "ben", "login_uid": "ben", "channel_id": "ann", "channel_type": 1, "limit": 9});
    ensure!(page["messages"] == api.post_ok("/channel/messagesync", &history).await?["messages"], "{page}");

    ensure!(edit_message(api, TEST_GROUP, edited, 0, "发票来了").await?.0 == 200);
    ensure!(
        find_as(&fixture, "ben", "添加").await?.is_empty() && find_as(&fixture, "ben", "发票").await? == ["发票来了"]
    );
    let notice = STANDARD.encode(json!({"type": 1006, "content": "cafe was recalled"}).to_string());
    let recall = json!({"message_id": recalled.to_string(), "expected_version": 0, "payload": notice});
    api.post_ok("/message/update", &channel_body(TEST_GROUP, &recall)).await?;
    ensure!(find_as(&fixture, "ben", "cafe").await? == ["CAFE at noon?"]);
    delete_message(api, ("ben", 1), deleted).await?;
    ensure!(find_as(&fixture, "ben", "cafe").await?.is_empty());

    fixture.start_stream("answer").await?;
    fixture.send_delta("answer", "forty-two").await?;
    ensure!(find_as(&fixture, "ben", "forty").await?.is_empty());
    fixture.send_event("answer", "close", &json!({})).await?;
    wait_until("the end of the stream", async || Ok(find(api, json!({"uid": "ben", "text": "forty"})).await?.pop()))
        .await?;
    let page = api.post_ok(PATH, &json!({"uid": "ben", "text": "forty"})).await?;
    ensure!(page["messages"][0]["end"] == 1, "{page}");

    let (status, refusal) = api.post(PATH, &json!({"uid": "ben", "keyword": "invoice"})).await?;
    ensure!(status == 400 && refusal["code"] == "invalid_request" && refusal.to_string().contains("into text"));
    Ok(())
}

#[tokio::test]
async fn users_find_only_what_their_history_shows() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    let api = &fixture.api;
    api.post_ok("/channel/subscriber_add", &channel_body(TEST_GROUP, &json!({"subscribers": ["kim"]}))).await?;
    for content in ["secret 1", "secret 2"] {
        send(api, "ann", TEST_GROUP, &text(content)).await?;
    }
    send(api, "ann", ("kim", 1), &text("secret for kim")).await?;
    send(api, "kim", ("ann", 1), &text("secret of kim")).await?;
    wait_conversations(api, "kim", 2).await?;
    wait_conversations(api, "ann", 2).await?;
    ensure!(find_as(&fixture, "kim", "secret").await?.len() == 4);
    let cursor = api.post_ok(PATH, &json!({"uid": "ann", "limit": 1})).await?["next_cursor"].take();

    api.post_ok("/channel/subscriber_remove", &channel_body(TEST_GROUP, &json!({"subscribers": ["ben"]}))).await?;
    api.post_ok("/channel/blacklist_add", &channel_body(TEST_GROUP, &json!({"uids": ["eve"]}))).await?;
    ensure!(api.post_ok("/user/erase", &json!({"uid": "kim"})).await?["done"] == true);
    for uid in ["ben", "eve", "kim", "zoe"] {
        ensure!(find_as(&fixture, uid, "secret").await?.is_empty(), "{uid}");
        for port in [api, &fixture.user_api(uid)?] {
            ensure!(find(port, json!({"uid": uid, "cursor": cursor})).await?.is_empty(), "{uid} with a foreign cursor");
            ensure!(find(port, channel_body(("ann", 1), &json!({"uid": uid}))).await?.is_empty(), "{uid}");
            let (status, refusal) = port.post(PATH, &channel_body(TEST_GROUP, &json!({"uid": uid}))).await?;
            ensure!(status == 403 && refusal["code"] == "not_a_member", "{uid}: {refusal}");
        }
        let page = api.post_ok(PLUGIN_PATH, &channel_body(TEST_GROUP, &json!({"uid": uid}))).await?;
        ensure!(page["total"] == 0 && page["messages"] == json!([]), "{uid}: {page}");
    }
    ensure!(find_as(&fixture, "ann", "secret").await? == ["secret 1", "secret 2", "secret for kim"]);

    send(api, "ann", ("kim", 1), &text("secret for the new kim")).await?;
    wait_conversations(api, "kim", 1).await?;
    ensure!(find_as(&fixture, "kim", "secret").await? == ["secret for the new kim"]);
    fixture.user_api("ann")?.post_ok("/conversations/delete", &channel_body(TEST_GROUP, &json!({}))).await?;
    send(api, "ann", TEST_GROUP, &text("secret 3")).await?;
    for channel_id in ["", TEST_GROUP.0] {
        let request = json!({"uid": "ann", "channel_id": channel_id, "channel_type": 2});
        ensure!(find(api, request).await? == ["secret 3"], "{channel_id:?}");
    }
    let page = api.post_ok(PLUGIN_PATH, &json!({"uid": "ann", "channel_type": 2})).await?;
    ensure!(page["total"] == 3, "this route also searches deleted conversations: {page}");
    ensure!(api.post_ok(PLUGIN_PATH, &json!({"uid": "kim"})).await?["total"] == 1, "but not those of an erased user");
    Ok(())
}

#[tokio::test]
async fn cursor_survives_a_restart_and_a_restore() -> anyhow::Result<()> {
    let options = NodeOptions { extra_yaml: "conversation: {userMaxCount: 3}".into() };
    let node = Node::start(&options).await?;
    let dir = tempfile::tempdir()?;
    let api = node.api().await?;
    let backup = dir.path().join("backup.tar");
    let mut expected = Vec::new();
    for group in ["oldest", "a", "b", "c"] {
        api.create_group(group, &["ann"]).await?;
        for n in 0..5 {
            send(&api, "ann", (group, 2), &text(&format!("{group}{n}"))).await?;
            expected.extend((group != "oldest").then(|| format!("{group}{n}")));
        }
    }
    ensure!(find(&api, json!({"uid": "ann", "limit": 4})).await? == expected, "only the newest chats are searched");
    ensure!(find(&api, channel_body(("oldest", 2), &json!({"uid": "ann"}))).await?.len() == 5);

    for path in [PATH, PLUGIN_PATH] {
        let page = api.post_ok(path, &json!({"uid": "ann", "text": "oldest"})).await?;
        ensure!(page["incomplete"] == true && page["incomplete_reasons"] == json!(["too_many_chats"]), "{page}");
    }

    let first = api.post_ok(PATH, &json!({"uid": "ann", "limit": 7})).await?;
    ensure!(first["searched_until"] == first["messages"][6]["timestamp"], "{first}");
    expected.retain(|text| !messages(&first).iter().any(|message| message_text(message) == *text));
    let rest = json!({"uid": "ann", "cursor": first["next_cursor"]});
    create_backup(&node, &backup, &[]).await?;
    node.kill_and_wait_ready("cluster@0").await?;
    node.kill_and_wait_ready("api@0").await?;
    ensure!(find(&api, rest.clone()).await? == expected);
    drop(node);
    ensure!(find(&Node::start_restored(&[&backup], &options).await?.api().await?, rest).await? == expected);
    Ok(())
}

#[tokio::test]
async fn node_answers_the_request_of_tangsengdaodao() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    let api = &fixture.api;
    send(api, "ben", ("ann", 1), &json!({"type": 8, "name": "发票<1>.pdf", "size": 7})).await?;
    send(api, "ben", ("ann", 1), &text("nothing")).await?;
    let id = send(api, "ann", ("ben", 1), &text("<img src=x>这张发票")).await?;
    wait_conversations(api, "ann", 2).await?;
    // Its library writes every field, and `null` for an empty list.
    let request = |page: u32, limit: u32| {
        json!({"uid": "ann", "payload": {"content": "发票", "name": "发票"}, "payload_types": null, "from_uid": "",
            "channel_id": "", "channel_type": 0, "topic": "", "limit": limit, "page": page, "start_time": 0,
            "end_time": 0, "highlights": ["payload.content", "payload.name"]})
    };
    let page = api.post_ok(PLUGIN_PATH, &request(0, 0)).await?;
    ensure!(page["total"] == 2 && page["limit"] == 20 && page["page"] == 1 && page["cost"].is_u64(), "{page}");
    let [newest, file] = messages(&page) else { anyhow::bail!("{page}") };
    ensure!(
        newest["message_id"] == id && newest["message_idstr"] == json!(id.to_string()) && newest["message_seq"] == 3
    );
    ensure!(newest["channel_id"] == "ben" && file["channel_id"] == "ben" && file["from_uid"] == "ben", "{page}");
    ensure!(message_text(newest) == "&lt;img src=x&gt;这张<mark>发票</mark>", "{newest}");
    ensure!(file["payload_json"] == json!({"type": 8, "name": "<mark>发票</mark>&lt;1&gt;.pdf", "size": 7}), "{file}");

    for (number, total, expected) in [(1, 2, vec![newest]), (2, 3, vec![file]), (3, 2, vec![])] {
        let page = api.post_ok(PLUGIN_PATH, &request(number, 1)).await?;
        ensure!(
            page["total"] == total && messages(&page).iter().eq(expected) && page["incomplete"].is_null(),
            "{page}"
        );
    }
    let files = api.post_ok(PLUGIN_PATH, &json!({"uid": "ann", "payload": {"name": ""}, "payload_types": [8]})).await?;
    ensure!(files["total"] == 1 && files["messages"][0]["payload_json"]["name"] == "发票<1>.pdf", "{files}");

    // Each of these is 1 MB with its marks.
    for _ in 0..5 {
        send(api, "ben", TEST_GROUP, &text(&"a ".repeat(30_000))).await?;
    }
    fixture.node.signal("plugin-host@0", Signal::SIGKILL).await?;
    let large = json!({"uid": "ann", "payload": {"Content": "a"}, "highlights": ["payload.content"]});
    let page = api.post_ok(PLUGIN_PATH, &large).await?;
    ensure!(page["incomplete"] == true && messages(&page).len() == 3, "{}", page["total"]);
    Ok(())
}

#[tokio::test]
async fn installed_search_plugin_keeps_its_route() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions { extra_yaml: "plugin: {warmup: 0s}".into() }).await?;
    let api = node.api().await?;
    let request = json!({"uid": "ann"});
    ensure!(api.post_ok(PLUGIN_PATH, &request).await?["total"] == 0);
    let socket = connect_host(&node).await?.list(ListRequest::default()).await?.into_inner().socket;
    let plugin = Plugin::new("wk.plugin.search").place(socket, node.dir().join("search")).route(
        "POST",
        "/usersearch",
        |_, _| async { Ok(Response::new("application/json", r#"{"total":7}"#)) },
    );
    let plugin_responds = wait_until("the response of the plugin", async || {
        Ok((api.post(PLUGIN_PATH, &request).await?.1["total"] == 7).then_some(()))
    });
    tokio::select! {
        ended = plugin.run() => anyhow::bail!("the plugin has ended: {ended:?}"),
        responded = plugin_responds => responded,
    }
}

#[tokio::test]
async fn user_has_one_search_in_flight() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    let request = json!({"uid": "ann"});
    node.signal("cluster@0", Signal::SIGSTOP).await?;
    // One of the two waits for the cluster daemon, and is dropped.
    let (status, refusal) = tokio::select! {
        response = api.post(PATH, &request) => response?,
        response = api.post(PATH, &request) => response?,
    };
    ensure!(status == 503 && refusal.to_string().contains("in flight"), "{refusal}");
    // The supervisor replaces the hung daemon.
    wait_until("the next search", async || Ok((api.post(PATH, &request).await?.0 == 200).then_some(()))).await
}

#[tokio::test]
async fn newer_text_replaces_a_search_on_the_plugin_route() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    let requests = ["in", "inv"].map(|text| json!({"uid": "ann", "payload": {"content": text}}));
    node.signal("cluster@0", Signal::SIGSTOP).await?;
    // The later one waits for the cluster daemon, and is dropped.
    let page = tokio::select! {
        page = api.post_ok(PLUGIN_PATH, &requests[0]) => page?,
        page = api.post_ok(PLUGIN_PATH, &requests[1]) => page?,
    };
    ensure!(page["incomplete"] == true && page["incomplete_reasons"] == json!(["replaced"]), "{page}");
    ensure!(page["messages"] == json!([]), "{page}");
    Ok(())
}

#[tokio::test]
async fn pasted_texts_locations_and_forwarded_chats_are_found() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    let api = &fixture.api;
    let sentence = "one two three four five six seven eight nine";
    let long = "字".repeat(400);
    let location = json!({"type": 6, "title": "Harbour Café", "address": "12 Quay Road"});
    for payload in
        [text(sentence), text(&long), location, json!({"type": 11, "msgs": [{"payload": text("locker 58")}]})]
    {
        send(api, "ann", TEST_GROUP, &payload).await?;
    }
    let plugin_search =
        async |text: &str| api.post_ok(PLUGIN_PATH, &json!({"uid": "ben", "payload": {"content": text}})).await;
    let chinese = "字".repeat(88);
    for (query, first_match) in [(sentence, "one"), (&chinese, "字"), ("harbour quay", "Harbour"), ("locker", "locker")]
    {
        let page = api.post_ok(PATH, &json!({"uid": "ben", "text": query, "include_excerpts": 1})).await?;
        let part = &page["excerpts"][0][0][0];
        ensure!(part["is_match"] == true && part["text"].as_str().is_some_and(|text| text.starts_with(first_match)));
        ensure!(page["incomplete"].is_null() && plugin_search(query).await?["total"] == 1, "{page}");
    }
    send(api, "ann", TEST_GROUP, &text(&"a".repeat(70_000))).await?;
    let page = plugin_search(&long).await?;
    ensure!(page["total"] == 1 && page["incomplete_reasons"] == json!(["message_too_large", "text_too_long"]));
    Ok(())
}
