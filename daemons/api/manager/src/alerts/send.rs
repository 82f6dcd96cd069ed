//! Sends a message to one receiver: a webhook, a chat or a mail server.

mod mail;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use reqwest::header::CONTENT_TYPE;
use reqwest::{Response, Url};
use ring::hmac::{self, HMAC_SHA256, Key};
use serde_json::{Value, json};
use wk_backends::webhook::sender::{self, Post, SenderError};
use wk_backends::webhook::signature::Signer;
use wk_business::text::unix_ms;
use wk_config::{AlertKind, AlertReceiver, Secret, signing};
use wk_journal::Failure;

use super::message::AlertMessage;
use crate::limits::ALERT_ANSWER_BYTES_MAX;

/// Event name of the webhook. Source: `docs/protocol/webhooks.md` §10.
const EVENT: &str = "node.alert";
/// Maximum length of a quoted answer. Unit: characters.
const SAID_MAX: usize = 200;

/// Sends a message once, on a new connection, because messages are rare. Returns a text that lists the mail addresses that did not get the message.
/// The text is empty if all of them got it.
///
/// # Errors
/// A text that explains why sending failed. It contains neither the receiver's URL nor its secrets.
pub(super) async fn send(to: &AlertReceiver, message: &AlertMessage) -> Result<String, String> {
    match to.takes() {
        AlertKind::Mail => return mail::send(to, message).await,
        AlertKind::Webhook | AlertKind::Auto => webhook(to, message).await,
        kind => chat(kind, to, &message.text).await,
    }
    .map(|()| String::new())
}

fn why(err: SenderError) -> String {
    Failure::from(err).reason
}

async fn webhook(to: &AlertReceiver, message: &AlertMessage) -> Result<(), String> {
    let keys: Vec<Vec<u8>> = to.secret.iter().filter_map(signing::key).collect();
    let sender = sender::to(to.url.expose(), &keys).map_err(why)?;
    let post = Post { event: EVENT, body: message.json.to_string().into(), agent: false, replay: None, apart: false };
    sender.send(&post).await.map_err(why)
}

async fn chat(kind: AlertKind, to: &AlertReceiver, text: &str) -> Result<(), String> {
    let (url, body) = request(kind, to, text, unix_ms())?;
    let client = sender::client(&[url.as_str()], &Signer::default()).map_err(why)?;
    let sent = client.post(url).header(CONTENT_TYPE, "application/json; charset=utf-8").body(body.to_string()).send().await;
    let answer = sent.map_err(|err| why(SenderError::Http(err.without_url())))?;
    let status = answer.status().as_u16();
    judge(status, &read(answer).await)
}

/// Creates the URL and body of a request to a chat.
fn request(kind: AlertKind, to: &AlertReceiver, text: &str, now_ms: i64) -> Result<(Url, Value), String> {
    let mut url: Url = to.url.expose().parse().map_err(|err| format!("alerts.receivers: the url of {}: {err}", to.name))?;
    let secret = to.secret.first().map(Secret::expose);
    let body = match (kind, secret) {
        (AlertKind::Slack, _) => json!({ "text": text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;") }),
        (AlertKind::Feishu, None) => json!({ "msg_type": "text", "content": { "text": text } }),
        (AlertKind::Feishu, Some(secret)) => {
            let at = (now_ms / 1000).to_string();
            json!({ "msg_type": "text", "content": { "text": text }, "sign": sign(&format!("{at}\n{secret}"), ""), "timestamp": at })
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

async fn read(mut answer: Response) -> String {
    let mut bytes = Vec::new();
    while let Ok(Some(chunk)) = answer.chunk().await {
        bytes.extend_from_slice(&chunk);
        if bytes.len() > ALERT_ANSWER_BYTES_MAX {
            break;
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Checks the answer of a chat service. Some services answer 200 even when they refuse, with an error code in the body.
fn judge(status: u16, answer: &str) -> Result<(), String> {
    let body: Value = serde_json::from_str(answer).unwrap_or_default();
    let code = ["errcode", "code"].iter().find_map(|name| body.get(name)?.as_i64()).unwrap_or(0);
    if (200..300).contains(&status) && code == 0 {
        return Ok(());
    }
    let said = ["errmsg", "msg", "message"].iter().find_map(|name| body.get(name)?.as_str()).unwrap_or(answer);
    let said: String = said.chars().take(SAID_MAX).collect();
    Err(format!("the chat answered {}: {said}", if code == 0 { status.into() } else { code }))
}

#[cfg(test)]
mod tests;
