//! A node with signed tokens, the port for clients and a webhook, for the tests of recalls, streams, tokens and read receipts.

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac::{HMAC_SHA256, Key};
use serde_json::{Value, json};
use wk_rpc::clock::unix_ms;
use wk_testkit::client::{Client, Login};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, Options};
use wk_testkit::sink::Sink;

pub(crate) const SECRET: &str = "0123456789abcdef0123456789abcdef";

/// Id and type of a channel.
pub(super) type Channel<'a> = (&'a str, u8);

pub(super) const TEAM: Channel<'static> = ("team", 2);

pub(super) struct Lab {
    pub(super) node: Node,
    pub(super) api: Api,
    /// Gets `msg.notify`, `msg.offline` and `msg.updated`.
    pub(super) sink: Sink,
    /// Address of the port for clients.
    pub(super) port: String,
}

/// Additions to the configuration. `clients` and `webhook` are entries of a YAML flow mapping, each followed by a comma.
#[derive(Default)]
pub(super) struct Settings<'a> {
    pub(super) clients: &'a str,
    pub(super) webhook: &'a str,
    pub(super) other: &'a str,
}

impl Lab {
    /// Starts a node on which ann, ben and eve are the members of [`TEAM`].
    pub(super) async fn start(Settings { clients, webhook, other }: Settings<'_>) -> anyhow::Result<Self> {
        let sink = Sink::start().await?;
        let extra = format!(
            "tokenAuthOn: true\nclients: {{{clients} addr: '127.0.0.1:0', secret: {SECRET}}}\n\
             webhook: {{{webhook} httpAddr: '{}', focusEvents: [msg.notify, msg.offline, msg.updated]}}\n{other}",
            sink.url()
        );
        let node = Node::start(&Options { extra }).await?;
        let (api, port) = (node.api().await?, format!("http://{}", node.address("clients").await?));
        api.group(TEAM.0, &["ann", "ben", "eve"]).await?;
        Ok(Self { node, api, sink, port })
    }

    /// Connects a phone: a client of level master that gets no EVENTs.
    pub(super) async fn phone(&self, uid: &str) -> anyhow::Result<Client> {
        Client::connect(self.node.tcp().await?, &Login { token: token(uid, &json!({})), version: 4, ..Login::new(uid) }).await
    }

    /// The port for clients, as this user.
    pub(super) fn user(&self, uid: &str) -> anyhow::Result<Api> {
        Api::of_user(&self.port, uid, &token(uid, &json!({})))
    }

    /// Starts a stream of bot in [`TEAM`], and returns the id of its message.
    pub(super) async fn stream(&self, number: &str) -> anyhow::Result<i64> {
        let message =
            with(TEAM, &json!({"from_uid": "bot", "client_msg_no": number, "is_stream": 1, "payload": STANDARD.encode(text(""))}));
        self.api.must("/message/send", &message).await?["data"]["message_id"].as_i64().context("an id")
    }

    /// Sends an event of a stream in [`TEAM`]. Returns the status and the answer.
    pub(super) async fn event(&self, number: &str, kind: &str, fields: &Value) -> anyhow::Result<(u16, Value)> {
        let mut event = with(TEAM, fields);
        event["event_id"] = format!("{kind} {}", wk_types::hash::hash_payload(fields.to_string().as_bytes())).into();
        (event["client_msg_no"], event["event_type"]) = (number.into(), format!("stream.{kind}").into());
        self.api.post("/message/event", &event).await
    }

    /// Appends text to the key `main` of a stream.
    pub(super) async fn delta(&self, number: &str, delta: &str) -> anyhow::Result<(u16, Value)> {
        self.event(number, "delta", &json!({"payload": {"kind": "text", "delta": delta}})).await
    }

    /// Waits for a webhook event about the message with this text.
    pub(super) async fn hears(&self, event: &str, content: &str) -> anyhow::Result<Value> {
        let all = self.sink.wait_for(event, |all| all.iter().any(|one| text_of(one) == content)).await?;
        all.into_iter().find(|one| text_of(one) == content).context("the event")
    }
}

/// Signs a token of level master for device class 0, in which `claims` replace the usual ones.
pub(crate) fn token(uid: &str, claims: &Value) -> String {
    let now = unix_ms() / 1000;
    let usual = json!({"sub": uid, "flag": 0, "level": 1, "iat": now, "exp": now + 3600});
    wk_token::sign(&Key::new(HMAC_SHA256, SECRET.as_bytes()), &merged(usual, claims))
}

fn merged(mut object: Value, fields: &Value) -> Value {
    for (name, value) in fields.as_object().into_iter().flatten() {
        object[name] = value.clone();
    }
    object
}

/// A request of ann for this channel.
pub(super) fn with((id, kind): Channel<'_>, fields: &Value) -> Value {
    merged(json!({"login_uid": "ann", "channel_id": id, "channel_type": kind}), fields)
}

pub(super) fn text(content: &str) -> Vec<u8> {
    json!({"type": 1, "content": content}).to_string().into_bytes()
}

pub(super) fn content(payload: &[u8]) -> String {
    serde_json::from_slice::<Value>(payload).unwrap_or_default()["content"].as_str().unwrap_or_default().to_owned()
}

/// Text of a message in an answer or a webhook.
pub(super) fn text_of(message: &Value) -> String {
    content(&STANDARD.decode(message["payload"].as_str().unwrap_or_default()).unwrap_or_default())
}

/// Sends a text, and returns the id of the message.
pub(super) async fn say(client: &mut Client, (id, kind): Channel<'_>, content: &str) -> anyhow::Result<i64> {
    let sent = client.send(id, kind, content, &text(content)).await?;
    Ok(client.ack(sent).await?.message_id)
}

/// Edits a message on either port. Returns the status, and the code of a refusal.
pub(super) async fn edit(api: &Api, channel: Channel<'_>, id: i64, version: u32, content: &str) -> anyhow::Result<(u16, String)> {
    let fields = json!({"message_id": id.to_string(), "expected_version": version, "payload": STANDARD.encode(text(content))});
    let (status, answer) = api.post("/message/update", &with(channel, &fields)).await?;
    Ok((status, answer["code"].as_str().unwrap_or_default().to_owned()))
}

pub(super) async fn delete(api: &Api, channel: Channel<'_>, id: i64) -> anyhow::Result<()> {
    api.must("/messages/delete", &with(channel, &json!({"message_idstrs": [id.to_string()]}))).await.map(drop)
}
