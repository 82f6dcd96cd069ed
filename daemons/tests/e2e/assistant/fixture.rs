//! A node with the assistant, which is switched on as `docs/build/assistant.md` says.

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login, Message};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions, bin_dir};
use wk_testkit::wait_until;

use super::endpoint::Endpoint;

pub(super) const PLUGIN_NO: &str = "wk.plugin.assistant";
pub(super) const KEY: &str = "sk-s3cret";
pub(super) const SORRY: &str = "Sorry, I cannot answer right now.";
const OPERATORS: &str = "auth: {users: ['root:pwd:*', 'clerk:pwd:[*:r,node:rw,texts:none]']}";

pub(super) struct Fixture {
    pub(super) node: Node,
    pub(super) api: Api,
    pub(super) endpoint: Endpoint,
}

/// A client of protocol 4. It knows no events, so it gets each answer when it has ended.
pub(super) struct Phone(Client);

impl Fixture {
    /// Starts the assistant `bot`, with these further settings.
    pub(super) async fn start(settings: &[&str]) -> anyhow::Result<Self> {
        avoid_midnight().await;
        let node = Node::start(&NodeOptions { extra_yaml: OPERATORS.into() }).await?;
        let plugins_dir = node.dir().join("plugins");
        std::fs::create_dir_all(&plugins_dir)?;
        std::os::unix::fs::symlink(bin_dir()?.join("wk-assistant"), plugins_dir.join("assistant.wkp"))?;
        let fixture = Self { api: node.api().await?, endpoint: Endpoint::start().await?, node };
        fixture.wait_status(&json!({"name": null, "problem": "the setting `name` is not set"})).await?;
        let address = format!("address={}/", fixture.endpoint.address()?);
        let key = format!("key= {KEY} ");
        fixture.configure(&[&[address.as_str(), &key, "model=small", "name=bot"], settings].concat()).await?;
        fixture.wait_status(&json!({"name": "bot", "problem": null})).await?;
        Ok(fixture)
    }

    pub(super) async fn configure(&self, settings: &[&str]) -> anyhow::Result<()> {
        self.node.wkctl_ok(&[&["plugin", "configure", PLUGIN_NO], settings].concat()).await.map(drop)
    }

    /// Waits until the status of the assistant has these fields, and returns it.
    pub(super) async fn wait_status(&self, fields: &Value) -> anyhow::Result<Value> {
        let mut status = Value::Null;
        let result = wait_until("the status", async || {
            let (_, body) = self.api.get(&format!("/plugins/{PLUGIN_NO}/")).await?;
            status = serde_json::from_str(&body).unwrap_or_default();
            let mut fields = fields.as_object().into_iter().flatten();
            Ok(fields.all(|(name, value)| status.get(name) == Some(value)).then_some(()))
        })
        .await;
        result.with_context(|| format!("{status} lacks {fields}\n{}", self.node.log_tail()))?;
        Ok(status)
    }

    pub(super) async fn phone(&self, uid: &str) -> anyhow::Result<Phone> {
        Ok(Phone(Client::connect(self.node.tcp_addr().await?, &Login { version: 4, ..Login::new(uid) }).await?))
    }

    /// Sends a payload like a backend, and returns the id of the message.
    pub(super) async fn send(&self, from_uid: &str, channel: (&str, u8), payload: &Value) -> anyhow::Result<Value> {
        let payload = STANDARD.encode(payload.to_string());
        let body =
            json!({"from_uid": from_uid, "channel_id": channel.0, "channel_type": channel.1, "payload": payload});
        Ok(self.api.post_ok("/message/send", &body).await?["data"]["message_idstr"].take())
    }

    /// Writes a text to the assistant, and returns the id of the message.
    pub(super) async fn ask(&self, uid: &str, question: &str) -> anyhow::Result<Value> {
        self.send(uid, ("bot", 1), &text(question)).await
    }

    /// Replaces the payload of a message between this user and the assistant.
    pub(super) async fn edit(&self, uid: &str, message_id: &Value, payload: &Value) -> anyhow::Result<()> {
        let body = json!({
            "login_uid": uid, "channel_id": "bot", "channel_type": 1, "message_id": message_id,
            "expected_version": "0", "request_id": "edit", "payload": STANDARD.encode(payload.to_string()),
        });
        self.api.post_ok("/message/update", &body).await.map(drop)
    }

    /// Waits until the growing answer to this user has this text.
    pub(super) async fn wait_words(&self, uid: &str, words: &str) -> anyhow::Result<()> {
        let request =
            json!({"login_uid": uid, "channel_id": "bot", "channel_type": 1, "limit": 100, "omit_open_streams": false});
        wait_until(words, async || {
            let response = self.api.post_ok("/channel/messagesync", &request).await?;
            let mut history = response["messages"].as_array().into_iter().flatten();
            Ok(history.any(|message| message["stream_data"] == STANDARD.encode(words)).then_some(()))
        })
        .await
    }
}

impl Phone {
    /// Writes a text to the assistant.
    pub(super) async fn ask(&mut self, question: &str) -> anyhow::Result<()> {
        let client_seq = self.0.send("bot", 1, "", text(question).to_string().as_bytes()).await?;
        let ack = self.0.wait_ack(client_seq).await?;
        ensure!(ack.reason.is_success(), "{ack:?}");
        Ok(())
    }

    /// Returns the next message of the assistant, which must have this text.
    pub(super) async fn expect(&mut self, expected: &str) -> anyhow::Result<Message> {
        loop {
            let message = self.0.next_message().await.with_context(|| format!("waiting for {expected:.80}"))?;
            if message.from_uid == "bot" {
                let payload: Value = serde_json::from_slice(&message.payload)?;
                ensure!(payload == text(expected), "got {:.200}, not {expected:.200}", payload.to_string());
                return Ok(message);
            }
        }
    }
}

pub(super) fn text(content: &str) -> Value {
    json!({"type": 1, "content": content})
}

/// Waits until the day in UTC has at least a minute left, because the counts begin anew at midnight.
async fn avoid_midnight() {
    const DAY_MS: u64 = 24 * 3_600_000;
    let left_ms = DAY_MS - wk_os::clock::unix_ms_u64() % DAY_MS;
    if left_ms < 60_000 {
        tokio::time::sleep(std::time::Duration::from_millis(left_ms)).await;
    }
}
