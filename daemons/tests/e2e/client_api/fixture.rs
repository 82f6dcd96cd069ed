//! A node with signed tokens, the port for clients and a webhook, for the tests of recalls, streams, tokens and read
//! receipts.

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_os::clock::unix_ms;
use wk_testkit::client::{Client, Login};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::webhook_sink::WebhookSink;

/// Id and type of a channel.
pub(super) type Channel<'a> = (&'a str, u8);

pub(super) const TEST_GROUP: Channel<'static> = ("team", 2);

pub(super) struct Fixture {
    pub(super) node: Node,
    pub(super) api: Api,
    /// Gets `msg.notify`, `msg.offline` and `msg.updated`.
    pub(super) sink: WebhookSink,
    /// Address of the port for clients.
    pub(super) client_api_url: String,
}

/// Additions to the configuration. `clients` and `webhook` are entries of a YAML flow mapping, each followed by a
/// comma.
#[derive(Default)]
pub(super) struct ExtraConfig<'a> {
    pub(super) clients: &'a str,
    pub(super) webhook: &'a str,
    pub(super) top_level: &'a str,
}

impl Fixture {
    /// Starts a node on which ann, ben and eve are the members of [`TEST_GROUP`].
    pub(super) async fn start(ExtraConfig { clients, webhook, top_level }: ExtraConfig<'_>) -> anyhow::Result<Self> {
        let sink = WebhookSink::start().await?;
        let extra_yaml = format!(
            "clients: {{{clients} addr: '127.0.0.1:0'}}\n\
             webhook: {{{webhook} httpAddr: '{}', focusEvents: [msg.notify, msg.offline, msg.updated]}}\n{top_level}",
            sink.url()
        );
        let node = Node::start(&NodeOptions { extra_yaml }).await?;
        let api = node.api().await?;
        let client_api_url = format!("http://{}", node.listener_addr("clients").await?);
        api.create_group(TEST_GROUP.0, &["ann", "ben", "eve"]).await?;
        Ok(Self { node, api, sink, client_api_url })
    }

    /// Connects a phone: a client of level master that gets no EVENTs.
    pub(super) async fn connect_phone(&self, uid: &str) -> anyhow::Result<Client> {
        Client::connect(
            self.node.tcp_addr().await?,
            &Login { token: signed_token(uid, &json!({})), version: 4, ..Login::new(uid) },
        )
        .await
    }

    /// The port for clients, as this user.
    pub(super) fn user_api(&self, uid: &str) -> anyhow::Result<Api> {
        Api::for_user(&self.client_api_url, uid, &signed_token(uid, &json!({})))
    }

    /// Starts a stream of bot in [`TEST_GROUP`], and returns the id of its message.
    pub(super) async fn start_stream(&self, client_msg_no: &str) -> anyhow::Result<i64> {
        let message = channel_body(
            TEST_GROUP,
            &json!({"from_uid": "bot", "client_msg_no": client_msg_no, "is_stream": 1,
                "payload": STANDARD.encode(text_payload(""))}),
        );
        self.api.post_ok("/message/send", &message).await?["data"]["message_id"].as_i64().context("an id")
    }

    /// Sends an event of a stream in [`TEST_GROUP`]. Returns the status and the answer.
    pub(super) async fn send_event(
        &self,
        client_msg_no: &str,
        event_kind: &str,
        fields: &Value,
    ) -> anyhow::Result<(u16, Value)> {
        let mut event = channel_body(TEST_GROUP, fields);
        event["event_id"] =
            format!("{event_kind} {}", wk_types::hash::hash_payload(fields.to_string().as_bytes())).into();
        (event["client_msg_no"], event["event_type"]) = (client_msg_no.into(), format!("stream.{event_kind}").into());
        self.api.post("/message/event", &event).await
    }

    /// Appends text to the key `main` of a stream.
    pub(super) async fn send_delta(&self, client_msg_no: &str, delta: &str) -> anyhow::Result<(u16, Value)> {
        self.send_event(client_msg_no, "delta", &json!({"payload": {"kind": "text", "delta": delta}})).await
    }

    /// Waits for a webhook event about the message with this text.
    pub(super) async fn wait_webhook(&self, event: &str, content: &str) -> anyhow::Result<Value> {
        let events =
            self.sink.wait_events(event, |events| events.iter().any(|item| message_text(item) == content)).await?;
        events.into_iter().find(|item| message_text(item) == content).context("the event")
    }
}

/// Signs a token of level master for device class 0, in which `claims` replace the usual ones.
pub(crate) fn signed_token(uid: &str, claims: &Value) -> String {
    let now = unix_ms() / 1000;
    let default_claims = json!({"sub": uid, "flag": 0, "level": 1, "iat": now, "exp": now + 3600});
    wk_testkit::tokens::sign(&merge_fields(default_claims, claims))
}

fn merge_fields(mut object: Value, fields: &Value) -> Value {
    for (name, value) in fields.as_object().into_iter().flatten() {
        object[name] = value.clone();
    }
    object
}

/// A request of ann for this channel.
pub(super) fn channel_body((id, channel_type): Channel<'_>, fields: &Value) -> Value {
    merge_fields(json!({"login_uid": "ann", "channel_id": id, "channel_type": channel_type}), fields)
}

pub(super) fn text_payload(content: &str) -> Vec<u8> {
    json!({"type": 1, "content": content}).to_string().into_bytes()
}

pub(super) fn payload_text(payload: &[u8]) -> String {
    serde_json::from_slice::<Value>(payload).unwrap_or_default()["content"].as_str().unwrap_or_default().to_owned()
}

/// Text of a message in an answer or a webhook.
pub(super) fn message_text(message: &Value) -> String {
    payload_text(&STANDARD.decode(message["payload"].as_str().unwrap_or_default()).unwrap_or_default())
}

/// Sends a text, and returns the id of the message.
pub(super) async fn send_text(
    client: &mut Client,
    (id, channel_type): Channel<'_>,
    content: &str,
) -> anyhow::Result<i64> {
    let client_seq = client.send(id, channel_type, content, &text_payload(content)).await?;
    Ok(client.wait_ack(client_seq).await?.message_id)
}

/// Edits a message on either port. Returns the status, and the code of a refusal.
pub(super) async fn edit_message(
    api: &Api,
    channel: Channel<'_>,
    id: i64,
    version: u32,
    content: &str,
) -> anyhow::Result<(u16, String)> {
    let fields = json!({"message_id": id.to_string(), "expected_version": version,
        "payload": STANDARD.encode(text_payload(content))});
    let (status, response) = api.post("/message/update", &channel_body(channel, &fields)).await?;
    Ok((status, response["code"].as_str().unwrap_or_default().to_owned()))
}

pub(super) async fn delete_message(api: &Api, channel: Channel<'_>, id: i64) -> anyhow::Result<()> {
    api.post_ok("/messages/delete", &channel_body(channel, &json!({"message_idstrs": [id.to_string()]})))
        .await
        .map(drop)
}
