//! Responses that programs for version 3 of the original read.

use serde_json::{Value, json};
use wk_testkit::node::{Node, NodeOptions};

#[tokio::test]
async fn demo_of_version_3_sends_and_lists() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    let send = async |group: &str| {
        let message = json!({"from_uid": "ben", "channel_id": group, "channel_type": 2, "client_msg_no": "1",
            "payload": "e30="});
        api.post_ok("/message/send", &message).await
    };
    let mut sent = Value::Null;
    for group in ["c", "b", "a"] {
        api.create_group(group, &["ann", "ben"]).await?;
        sent = send(group).await?;
    }
    assert_eq!(sent["message_id"], sent["data"]["message_id"]);
    assert_eq!(sent["message_seq"], 1);
    assert_eq!(sent["reason"], 1);
    assert_eq!(send("a").await?, sent, "a repetition");

    let request = |cursor: &Value| json!({"uid": "ann", "cursor": cursor, "limit": 1});
    let first = api.post_ok("/conversation/list", &request(&json!(""))).await?;
    let chat = &first["conversations"][0];
    let message = &chat["last_message"];
    assert_eq!(chat["unread"], 1);
    assert_eq!(message["message_idstr"], sent["data"]["message_idstr"]);
    assert_eq!(message["server_timestamp_ms"], message["timestamp"].as_i64().unwrap() * 1000);

    api.post_ok("/conversations/delete", &json!({"uid": "ann", "channel_id": "b", "channel_type": 2})).await?;
    let second = api.post_ok("/conversation/list", &request(&first["next_cursor"])).await?;
    assert_eq!(second["conversations"], json!([]));
    assert_eq!(second["done"], false);
    let third = api.post_ok("/conversation/list", &request(&second["next_cursor"])).await?;
    assert_eq!(third["conversations"][0]["channel_id"], "c");
    assert_eq!(third["done"], true);
    assert_eq!(api.post("/conversation/list", &request(&json!("x"))).await?.0, 400);

    api.post_ok("/channel/info", &json!({"channel_id": "banned", "channel_type": 2, "ban": 1})).await?;
    let refused = send("banned").await?;
    assert_eq!(refused["reason"], 19);
    assert_eq!(refused["message_seq"], 0);
    Ok(())
}
