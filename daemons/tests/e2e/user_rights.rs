//! A user has the same rights in a SEND, on the port for clients, and when a backend asks in the user's name.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::tokens::STORED_TOKENS_ONLY;
use wk_types::Reason;

async fn start_node(extra_yaml: &str) -> anyhow::Result<Node> {
    Node::start(&NodeOptions { extra_yaml: format!("{STORED_TOKENS_ONLY}{extra_yaml}") }).await
}

/// Returns the reason code of a SEND, and checks that `/user/access` predicts it.
async fn send_reason(node: &Node, login: &Login, channel_id: &str, channel_type: u8) -> anyhow::Result<Reason> {
    let query = json!({"login_uid": login.uid, "channel_id": channel_id, "channel_type": channel_type});
    let access = node.api().await?.post_ok("/user/access", &query).await?;
    let mut client = Client::connect(node.tcp_addr().await?, login).await?;
    let client_seq = client.send(channel_id, channel_type, "", b"hi").await?;
    let reason = client.wait_ack(client_seq).await?.reason;
    assert_eq!(access["send_reason"], reason.0, "{query}");
    Ok(reason)
}

#[tokio::test]
async fn banned_user_is_refused_on_both_ports() -> anyhow::Result<()> {
    let node = start_node("clients: {addr: '127.0.0.1:0'}").await?;
    let api = node.api().await?;
    api.set_token("ann", "key", 0).await?;
    api.create_group("team", &["ann"]).await?;
    let payload = STANDARD.encode(r#"{"type":1,"content":"hi"}"#);
    api.post_ok("/message/send", &json!({"channel_id": "team", "channel_type": 2, "payload": payload})).await?;
    let client_api = Api::for_user(format!("http://{}", node.listener_addr("clients").await?), "ann", "key")?;
    let chat = json!({"login_uid": "ann", "channel_id": "team", "channel_type": 2});

    for (change, expected) in [("mute", 200), ("ban", 403), ("unban", 200)] {
        api.post_ok(&format!("/user/{change}"), &json!({"uid": "ann"})).await?;
        for (port, path, body) in [
            (&client_api, "/channel/messagesync", &chat),
            (&api, "/user/messagesync", &chat),
            (&api, "/user/access", &chat),
        ] {
            let (status, response) = port.post(path, body).await?;
            assert_eq!(status, expected, "{path} after {change}: {response}");
            assert_eq!(response["code"] == "banned", expected == 403, "{path} after {change}: {response}");
        }
        assert_eq!(api.history("ann", "team", 2).await?.len(), 1, "the backend's own rights stay");
    }
    Ok(())
}

#[tokio::test]
async fn access_of_a_visitor_matches_the_send() -> anyhow::Result<()> {
    let node = start_node("customerService: {visitorsOn: true}").await?;
    let api = node.api().await?;
    let mut visitor = Login::without_token("v___vstr");
    api.create_group("team", &[&visitor.uid]).await?;
    for (channel_id, channel_type, expected) in [
        ("ann", 1, Reason::NOT_ALLOW_SEND),
        ("bot", 11, Reason::NOT_ALLOW_SEND),
        ("team", 2, Reason::SUCCESS),
        ("v___vstr|shop", 3, Reason::SUCCESS),
        ("v___vstr", 10, Reason::SUCCESS),
    ] {
        assert_eq!(send_reason(&node, &visitor, channel_id, channel_type).await?, expected, "{channel_id}");
    }
    visitor.token = "key".into();
    api.set_token(&visitor.uid, &visitor.token, 0).await?;
    assert_eq!(send_reason(&node, &visitor, "ann", 1).await?, Reason::SUCCESS);
    Ok(())
}

#[tokio::test]
async fn group_stays_closed_after_its_only_writer_is_erased() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    let change_allowlist = async |verb: &str, (id, kind): (&str, u8), uids: &[&str]| {
        let body = json!({"channel_id": id, "channel_type": kind, "uids": uids});
        api.post_ok(&format!("/channel/whitelist_{verb}"), &body).await
    };
    let reason = async |uid: &str| send_reason(&node, &Login::new(uid), "news", 2).await;
    api.set_token("ben", "key", 0).await?;
    for group in ["news", "shared", "open"] {
        api.create_group(group, &["ann", "ben", "eve"]).await?;
    }
    change_allowlist("add", ("news", 2), &["ann"]).await?;
    change_allowlist("add", ("shared", 2), &["ann", "ben"]).await?;
    change_allowlist("add", ("ben", 1), &["ann"]).await?;

    wk_testkit::wait_until("the erasure", async || {
        Ok((api.post_ok("/user/erase", &json!({"uid": "ann"})).await?["done"] == true).then_some(()))
    })
    .await?;
    for (channel, expected) in
        [("news/2", json!(["____system"])), ("shared/2", json!(["ben"])), ("open/2", json!([])), ("ben/1", json!([]))]
    {
        let (_, list) = api.get(&format!("/cluster/channels/{channel}/allowlist")).await?;
        assert_eq!(serde_json::from_str::<Value>(&list)?, expected, "{channel}");
    }
    assert_eq!(reason("ben").await?, Reason::NOT_IN_WHITELIST);
    api.create_group("news", &["ann"]).await?;
    assert_eq!(reason("ann").await?, Reason::NOT_IN_WHITELIST, "a later user with this uid");

    change_allowlist("remove", ("news", 2), &["ann"]).await?;
    assert_eq!(reason("ben").await?, Reason::NOT_IN_WHITELIST, "the backend has cleaned up after the erasure");
    change_allowlist("add", ("news", 2), &["ben"]).await?;
    assert_eq!(reason("ben").await?, Reason::SUCCESS);
    assert_eq!(reason("eve").await?, Reason::NOT_IN_WHITELIST);
    change_allowlist("remove_all", ("news", 2), &[]).await?;
    assert_eq!(reason("eve").await?, Reason::SUCCESS);
    Ok(())
}
