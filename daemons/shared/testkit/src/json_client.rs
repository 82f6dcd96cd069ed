//! Plain JSON-RPC client over WebSocket. It returns the same events as [`crate::client::Client`].

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::{SinkExt as _, StreamExt as _};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::{self, Message as WsMessage};
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream};
use wk_types::Reason;

use crate::TEST_TIMEOUT;
use crate::client::{Ack, Event, Login, Message};

/// A connection to the gateway.
#[derive(Debug)]
pub struct JsonClient {
    stream: WebSocketStream<MaybeTlsStream<TcpStream>>,
    client_seq: u32,
    pending_events: VecDeque<Event>,
    /// Whether to send `recvack` for each `recv`. Default: true.
    pub auto_ack: bool,
}

impl JsonClient {
    /// Connects to `ws://host:port` and logs in. If the login is refused, the error has the reason.
    ///
    /// # Errors
    /// Socket errors, a closed connection, an error answer.
    pub async fn connect(ws_url: &str, login: &Login) -> anyhow::Result<Self> {
        let mut client = Self::open(ws_url).await?;
        let params = json!({
            "uid": login.uid, "token": login.token, "deviceId": login.device_id, "deviceFlag": login.device_flag,
                "clientTimestamp": 1_700_000_000_000_u64,
        });
        let response = client.call("connect", &params).await?;
        if response["result"]["reasonCode"] != 1 {
            bail!("login of {} refused: {response}", login.uid);
        }
        Ok(client)
    }

    /// Connects without logging in.
    ///
    /// # Errors
    /// Socket errors.
    pub async fn open(ws_url: &str) -> anyhow::Result<Self> {
        let connect = tokio_tungstenite::connect_async_with_config(ws_url, None, true);
        let (stream, _) = tokio::time::timeout(TEST_TIMEOUT, connect).await??;
        Ok(Self { stream, client_seq: 0, pending_events: VecDeque::new(), auto_ack: true })
    }

    /// Sends a request, and returns the next text of the server.
    ///
    /// # Errors
    /// The connection ended, or there was no text within [`TEST_TIMEOUT`].
    pub async fn call(&mut self, method: &str, params: &Value) -> anyhow::Result<Value> {
        self.write_json(&json!({"jsonrpc": "2.0", "id": method, "method": method, "params": params})).await?;
        self.next_text().await.with_context(|| format!("no answer to {method}"))
    }

    /// Returns the next text of the server as it is.
    ///
    /// # Errors
    /// Same as [`Self::call`].
    pub async fn next_text(&mut self) -> anyhow::Result<Value> {
        self.read_json(tokio::time::Instant::now() + TEST_TIMEOUT).await?.context("timeout")?.context("closed")
    }

    /// Sends a message and returns its `client_seq`. `client_msg_no` may be empty.
    ///
    /// # Errors
    /// Socket errors.
    pub async fn send(
        &mut self,
        channel_id: &str,
        channel_type: u8,
        client_msg_no: &str,
        payload: &[u8],
    ) -> anyhow::Result<u32> {
        self.client_seq += 1;
        let params = json!({
            "channelId": channel_id, "channelType": channel_type, "clientMsgNo": client_msg_no,
            "header": {"redDot": true}, "payload": STANDARD.encode(payload),
        });
        self.write_json(
            &json!({"jsonrpc": "2.0", "id": self.client_seq.to_string(), "method": "send", "params": params}),
        )
        .await?;
        Ok(self.client_seq)
    }

    /// Subscribes to a channel or unsubscribes from it. `method`: `subscribe` or `unsubscribe`. Returns the reason code
    /// of the answer. Events before it are kept for later calls.
    ///
    /// # Errors
    /// Socket errors, or no answer in time.
    pub async fn subscribe(&mut self, method: &str, channel_id: &str, channel_type: u8) -> anyhow::Result<u64> {
        let params = json!({"subNo": "", "channelId": channel_id, "channelType": channel_type});
        self.write_json(&json!({"jsonrpc": "2.0", "id": "sub", "method": method, "params": params})).await?;
        let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
        loop {
            let value = self.read_json(deadline).await?.context("no answer")?.context("closed before the answer")?;
            if value["id"] == "sub" {
                return value["result"]["reasonCode"]
                    .as_u64()
                    .with_context(|| format!("not an answer to {method}: {value}"));
            }
            let event = self.handle_frame(&value).await?;
            self.pending_events.push_back(event);
        }
    }

    /// Returns the next event, or `None` if there was none within `timeout`.
    ///
    /// # Errors
    /// A text that is not JSON-RPC, or an error answer.
    ///
    /// # Cancel safety
    /// Not cancel-safe: a `recvack` may be half written.
    pub async fn next_event_within(&mut self, timeout: Duration) -> anyhow::Result<Option<Event>> {
        if let Some(event) = self.pending_events.pop_front() {
            return Ok(Some(event));
        }
        let deadline = tokio::time::Instant::now() + timeout;
        match self.read_json(deadline).await? {
            None => Ok(None),
            Some(None) => Ok(Some(Event::Closed)),
            Some(Some(value)) => self.handle_frame(&value).await.map(Some),
        }
    }

    /// Skips all frames up to the first that contains `text`.
    ///
    /// # Errors
    /// The connection ended, or there was no such frame within [`TEST_TIMEOUT`].
    pub async fn skip_to_text(&mut self, text: &str) -> anyhow::Result<()> {
        let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
        while let Some(Some(frame)) = self.read_json(deadline).await? {
            if frame.to_string().contains(text) {
                return Ok(());
            }
        }
        bail!("no frame has {text:?}")
    }

    async fn handle_frame(&mut self, value: &Value) -> anyhow::Result<Event> {
        let params = &value["params"];
        match value["method"].as_str() {
            Some("recv") => {
                let message = parse_message(params)?;
                if self.auto_ack {
                    let recvack = json!({"messageId": params["messageId"], "messageSeq": params["messageSeq"],
                        "header": params["header"]});
                    // If the server has closed the connection, the next read reports it.
                    drop(self.write_json(&json!({"jsonrpc": "2.0", "method": "recvack", "params": recvack})).await);
                }
                Ok(Event::Message(message))
            }
            Some("disconnect") => {
                let code = params["reasonCode"].as_u64().and_then(|c| u8::try_from(c).ok()).unwrap_or(0);
                Ok(Event::Disconnect(code, params["reason"].as_str().unwrap_or_default().to_owned()))
            }
            None if value["result"]["messageId"].is_string() => {
                let result = &value["result"];
                Ok(Event::Ack(Ack {
                    message_id: result["messageId"].as_str().unwrap_or_default().parse()?,
                    message_seq: result["messageSeq"].as_u64().unwrap_or(0),
                    client_seq: value["id"].as_str().context("an answer without id")?.parse()?,
                    reason: Reason(u8::try_from(result["reasonCode"].as_u64().unwrap_or(0))?),
                }))
            }
            None if value["result"].is_object() => Ok(Event::Pong),
            _ => bail!("unexpected text {value}"),
        }
    }

    async fn write_json(&mut self, value: &Value) -> anyhow::Result<()> {
        Ok(self.stream.send(WsMessage::text(value.to_string())).await?)
    }

    /// Reads the next value. `None`: there was none until the deadline. `Some(None)`: the connection is closed.
    async fn read_json(&mut self, deadline: tokio::time::Instant) -> anyhow::Result<Option<Option<Value>>> {
        loop {
            match tokio::time::timeout_at(deadline, self.stream.next()).await {
                Err(_) => return Ok(None),
                Ok(
                    None
                    | Some(
                        Ok(WsMessage::Close(_))
                        | Err(
                            tungstenite::Error::ConnectionClosed
                            | tungstenite::Error::Protocol(_)
                            | tungstenite::Error::Io(_),
                        ),
                    ),
                ) => {
                    return Ok(Some(None));
                }
                Ok(Some(Err(err))) => return Err(err.into()),
                Ok(Some(Ok(WsMessage::Text(text)))) => {
                    return Ok(Some(Some(serde_json::from_str(&text).context("a text that is no JSON")?)));
                }
                Ok(Some(Ok(_))) => {}
            }
        }
    }
}

fn parse_message(params: &Value) -> anyhow::Result<Message> {
    let text = |key: &str| params[key].as_str().unwrap_or_default().to_owned();
    let header = &params["header"];
    let flag = |key: &str, bit: u8| if header[key].as_bool().unwrap_or(false) { bit } else { 0 };
    Ok(Message {
        message_id: text("messageId").parse().context("messageId")?,
        message_seq: params["messageSeq"].as_u64().context("messageSeq")?,
        from_uid: text("fromUid"),
        channel_id: text("channelId"),
        channel_type: u8::try_from(params["channelType"].as_u64().context("channelType")?)?,
        client_msg_no: text("clientMsgNo"),
        flags: flag("noPersist", 1) | flag("redDot", 2) | flag("syncOnce", 4),
        payload: STANDARD.decode(text("payload")).context("payload")?,
    })
}
