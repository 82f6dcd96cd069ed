//! A client that ignores its DISCONNECT gets nothing more, and takes nothing away from the user's next device.

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_testkit::client::{Client, Event, Login};
use wk_testkit::http::Api;
use wk_testkit::json_client::JsonClient;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::webhook_sink::WebhookSink;
use wk_testkit::{TEST_TIMEOUT, wait_until};

#[derive(Debug, Clone, Copy)]
enum SignOut {
    NewToken,
    DeviceQuit,
    Ban,
}

struct Fixture {
    node: Node,
    api: Api,
    sink: WebhookSink,
}

impl Fixture {
    async fn start() -> anyhow::Result<Self> {
        let sink = WebhookSink::start().await?;
        let node = Node::start(&NodeOptions { extra_yaml: format!("webhook: {{httpAddr: '{}'}}", sink.url()) }).await?;
        let api = node.api().await?;
        Ok(Self { node, api, sink })
    }

    /// Sets a token of level master, and returns the login that uses it.
    async fn new_phone(&self, uid: &str, token: &str) -> anyhow::Result<Login> {
        let body = json!({"uid": uid, "token": token, "device_flag": 0, "device_level": 1});
        self.api.post_ok("/user/token", &body).await?;
        Ok(Login { token: token.into(), ..Login::new(uid) })
    }

    async fn sign_out(&self, uid: &str, way: SignOut) -> anyhow::Result<()> {
        match way {
            SignOut::NewToken => self.new_phone(uid, "new").await.map(drop),
            SignOut::DeviceQuit => {
                self.api.post_ok("/user/device_quit", &json!({"uid": uid, "device_flag": -1})).await.map(drop)
            }
            SignOut::Ban => {
                self.api.post_ok("/user/ban", &json!({"uid": uid})).await?;
                self.api.post_ok("/user/unban", &json!({"uid": uid})).await.map(drop)
            }
        }
    }

    /// Checks that the user is offline, and sends a command and a message.
    async fn write_to(&self, uid: &str) -> anyhow::Result<()> {
        let online = self.api.post_ok("/user/onlinestatus", &json!([uid])).await?;
        ensure!(online.as_array().is_none_or(Vec::is_empty), "{online}");
        for (client_msg_no, header) in [("command", json!({"sync_once": 1})), ("message", json!({"red_dot": 1}))] {
            let message = json!({
                "from_uid": "ann", "channel_id": uid, "channel_type": 1, "client_msg_no": client_msg_no,
                "header": header, "payload": STANDARD.encode(r#"{"type":1,"content":"hi"}"#),
            });
            self.api.post_ok("/message/send", &message).await?;
        }
        Ok(())
    }

    /// Checks that the backend is told of the message, and that the command waits for the next device.
    async fn check_nothing_is_used_up(&self, uid: &str) -> anyhow::Result<()> {
        let is_push = |event: &Value| event["client_msg_no"] == "message" && event["to_uids"] == json!([uid]);
        self.sink.wait_events("msg.offline", |events| events.iter().any(is_push)).await?;
        wait_until("the command", async || {
            let commands = self.api.post_ok("/message/sync", &json!({"uid": uid})).await?;
            Ok((commands[0]["client_msg_no"] == "command").then_some(()))
        })
        .await
    }
}

#[tokio::test]
async fn nothing_follows_the_disconnect() -> anyhow::Result<()> {
    let fixture = Fixture::start().await?;
    for way in [SignOut::NewToken, SignOut::DeviceQuit, SignOut::Ban] {
        let uid = format!("ben-{way:?}");
        let login = fixture.new_phone(&uid, "old").await?;
        let mut phone = JsonClient::connect(&fixture.node.ws_url().await?, &login).await?;
        fixture.sign_out(&uid, way).await?;
        let event = phone.next_event_within(TEST_TIMEOUT).await?;
        ensure!(matches!(event, Some(Event::Disconnect(12, _))), "{way:?}: {event:?}");

        fixture.write_to(&uid).await.with_context(|| format!("{way:?}"))?;
        let event = phone.next_event_within(TEST_TIMEOUT).await?;
        ensure!(event == Some(Event::Closed), "{way:?}: {event:?}");
        fixture.check_nothing_is_used_up(&uid).await.with_context(|| format!("{way:?}"))?;
    }
    Ok(())
}

#[tokio::test]
async fn sign_out_of_all_devices_ends_a_signed_token_of_any_class() -> anyhow::Result<()> {
    let fixture = Fixture::start().await?;
    let login = Login::with_flag("ben", 7);
    let mut watch = Client::connect(fixture.node.tcp_addr().await?, &login).await?;
    fixture.sign_out("ben", SignOut::DeviceQuit).await?;
    let event = watch.next_event().await?;
    ensure!(matches!(event, Event::Disconnect(12, _)), "{event:?}");
    Ok(())
}

#[tokio::test]
async fn kicked_connection_stays_muted_across_a_reexec_and_a_worker_restart() -> anyhow::Result<()> {
    let fixture = Fixture::start().await?;
    let login = fixture.new_phone("ben", "old").await?;
    let mut phone = Client::connect(fixture.node.tcp_addr().await?, &login).await?;
    fixture.sign_out("ben", SignOut::NewToken).await?;
    let event = phone.next_event().await?;
    ensure!(matches!(event, Event::Disconnect(12, _)), "{event:?}");
    phone.ping().await?;
    phone.send("cat", 1, "late", b"hi").await?;

    fixture.node.wkctl_ok(&["roll", "gateway"]).await?;
    fixture.node.kill_and_wait_ready("worker.push@0").await?;
    fixture.write_to("ben").await?;
    assert_eq!(phone.wait_closed().await?, []);
    fixture.check_nothing_is_used_up("ben").await?;
    ensure!(fixture.api.history("cat", "ben", 1).await?.is_empty(), "the SEND after the DISCONNECT was stored");
    Ok(())
}
