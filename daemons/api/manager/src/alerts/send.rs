//! Sends a message to one receiver: a webhook, a chat or a mail server.

mod mail;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use reqwest::header::CONTENT_TYPE;
use reqwest::{Response, Url};
use ring::hmac::{self, HMAC_SHA256, Key};
use serde_json::{Value, json};
use wk_backends::webhook::sender::{self, SenderError, WebhookRequest};
use wk_backends::webhook::signature::Signer;
use wk_config::{AlertKind, AlertReceiver, Secret, signing};
use wk_journal::Failure;
use wk_os::clock::unix_ms;

use super::message::AlertMessage;
use crate::limits::ALERT_RESPONSE_BYTES_MAX;

/// Event name of the webhook. Source: `docs/reference/webhook-protocol.md` §10.
const EVENT: &str = "node.alert";
/// Maximum length of a quoted answer. Unit: characters.
const QUOTE_CHARS_MAX: usize = 200;

/// Sends a message once, on a new connection, because messages are rare. Returns a text that lists the mail addresses
/// that did not get the message. The text is empty if all of them got it.
///
/// # Errors
/// A text that explains why sending failed. It contains neither the receiver's URL nor its secrets.
pub(super) async fn send(receiver: &AlertReceiver, message: &AlertMessage) -> Result<String, String> {
    match receiver.effective_kind() {
        AlertKind::Mail => return mail::send(receiver, message).await,
        AlertKind::Webhook | AlertKind::Auto => send_webhook(receiver, message).await,
        kind => send_chat(kind, receiver, &message.text).await,
    }
    .map(|()| String::new())
}

fn error_text(err: SenderError) -> String {
    Failure::from(err).reason
}

async fn send_webhook(receiver: &AlertReceiver, message: &AlertMessage) -> Result<(), String> {
    let keys: Vec<Vec<u8>> = receiver.secret.iter().filter_map(signing::decode_key).collect();
    let sender = sender::for_url(receiver.url.expose(), &keys).map_err(error_text)?;
    let webhook_request = WebhookRequest {
        event: EVENT,
        body: message.json.to_string().into(),
        for_agent: false,
        replay_id: None,
        isolated: false,
    };
    sender.send(&webhook_request).await.map_err(error_text)
}

async fn send_chat(kind: AlertKind, receiver: &AlertReceiver, text: &str) -> Result<(), String> {
    let (url, body) = chat_request(kind, receiver, text, unix_ms())?;
    let client = sender::pooled_client(&[url.as_str()], &Signer::default()).map_err(error_text)?;
    let sent =
        client.post(url).header(CONTENT_TYPE, "application/json; charset=utf-8").body(body.to_string()).send().await;
    let response = sent.map_err(|err| error_text(SenderError::Http(err.without_url())))?;
    let status = response.status().as_u16();
    check_response(status, &read_body(response).await)
}

/// Creates the URL and body of a request to a chat.
fn chat_request(kind: AlertKind, receiver: &AlertReceiver, text: &str, now_ms: i64) -> Result<(Url, Value), String> {
    let mut url: Url = receiver
        .url
        .expose()
        .parse()
        .map_err(|err| format!("alerts.receivers: the url of {}: {err}", receiver.name))?;
    let secret = receiver.secret.first().map(Secret::expose);
    let body = match (kind, secret) {
        (AlertKind::Slack, _) => {
            json!({ "text": text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;") })
        }
        (AlertKind::Feishu, None) => json!({ "msg_type": "text", "content": { "text": text } }),
        (AlertKind::Feishu, Some(secret)) => {
            let timestamp = (now_ms / 1000).to_string();
            json!({ "msg_type": "text", "content": { "text": text },
                "sign": sign(&format!("{timestamp}\n{secret}"), ""), "timestamp": timestamp })
        }
        (_, secret) => {
            if let Some(secret) = secret {
                let signature = sign(secret, &format!("{now_ms}\n{secret}"));
                url.query_pairs_mut().append_pair("timestamp", &now_ms.to_string()).append_pair("sign", &signature);
            }
            json!({ "msgtype": "text", "text": { "content": text } })
        }
    };
    Ok((url, body))
}

fn sign(key: &str, text: &str) -> String {
    STANDARD.encode(hmac::sign(&Key::new(HMAC_SHA256, key.as_bytes()), text.as_bytes()))
}

async fn read_body(mut response: Response) -> String {
    let mut bytes = Vec::new();
    while let Ok(Some(chunk)) = response.chunk().await {
        bytes.extend_from_slice(&chunk);
        if bytes.len() > ALERT_RESPONSE_BYTES_MAX {
            break;
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Checks the answer of a chat service. Some services answer 200 even when they refuse, with an error code in the body.
fn check_response(status: u16, response_body: &str) -> Result<(), String> {
    let body: Value = serde_json::from_str(response_body).unwrap_or_default();
    let code = ["errcode", "code"].iter().find_map(|name| body.get(name)?.as_i64()).unwrap_or(0);
    if (200..300).contains(&status) && code == 0 {
        return Ok(());
    }
    let reason = ["errmsg", "msg", "message"].iter().find_map(|name| body.get(name)?.as_str()).unwrap_or(response_body);
    let reason: String = reason.chars().take(QUOTE_CHARS_MAX).collect();
    Err(format!("the chat answered {}: {reason}", if code == 0 { status.into() } else { code }))
}

#[cfg(test)]
mod tests;
