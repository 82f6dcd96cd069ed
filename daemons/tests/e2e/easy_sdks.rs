//! The dialects of JSON-RPC, as the Easy SDKs for Android and iOS use them (`docs/reference/client.md` §14.7).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_testkit::json_client::JsonClient;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::tokens::token_for;

/// Logs in. The spelling of `device_key` shows whether the client uses snake_case.
async fn log_in(node: &Node, uid: &str, query: &str, device_key: &str) -> anyhow::Result<JsonClient> {
    let mut client = JsonClient::open(&format!("{}/{query}", node.ws_url().await?)).await?;
    let response = client.call("connect", &json!({"uid": uid, "token": token_for(uid, 0), device_key: "d"})).await?;
    assert_eq!(response["result"]["reasonCode"], 1);
    Ok(client)
}

async fn send(client: &mut JsonClient, group: &str, payload: &str) -> anyhow::Result<Value> {
    client.call("send", &json!({"channelId": group, "channelType": 2, "payload": payload})).await
}

#[tokio::test]
async fn each_connection_keeps_its_dialect_through_a_roll() -> anyhow::Result<()> {
    for (extra_yaml, v2_query, v3_query) in
        [("", "", "?dialect=v3"), ("gateway: {jsonRpcDialect: v3}", "?dialect=v2", "")]
    {
        let node = Node::start(&NodeOptions { extra_yaml: extra_yaml.into() }).await?;
        node.api().await?.create_group("team", &["android", "ios", "web"]).await?;
        let mut android = log_in(&node, "android", v2_query, "device_id").await?;
        let mut ios = log_in(&node, "ios", v3_query, "deviceId").await?;
        let mut web = log_in(&node, "web", v2_query, "deviceId").await?;
        node.wkctl_ok(&["roll", "gateway"]).await?;
        node.kill_and_wait_ready("worker.push@0").await?;

        let object = r#"{"type": 1, "content": "你好"}"#;
        for (seq, text, expected) in [(1, object, serde_json::from_str(object)?), (2, "[1]", json!("WzFd"))] {
            assert_eq!(send(&mut android, "team", text).await?["result"]["message_seq"], seq);
            assert_eq!(ios.next_text().await?["params"]["payload"], expected);
            assert_eq!(web.next_text().await?["params"]["payload"], STANDARD.encode(text));
        }
        assert_eq!(send(&mut android, "team", "{broken").await?["error"]["code"], -32602);

        let refusal = json!({"code": 3, "message": "ReasonSubscriberNotExist"});
        assert_eq!(send(&mut android, "other", object).await?["error"], refusal);
        assert_eq!(send(&mut ios, "other", object).await?["error"], refusal);
        assert_eq!(send(&mut web, "other", object).await?["result"]["reasonCode"], 3);

        assert_eq!(send(&mut ios, "team", object).await?["result"]["messageSeq"], 3);
        assert_eq!(android.next_text().await?["params"]["payload"], STANDARD.encode(object));
    }
    Ok(())
}
