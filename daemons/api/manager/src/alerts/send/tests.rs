//! Tests sending alerts to receivers that listen on this machine.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use super::*;

const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";

fn message() -> AlertMessage {
    let text = "WuKongIM 节点 1001：磁盘 <full>".to_owned();
    AlertMessage { title: text.clone(), text, json: json!({ "node": 1001 }) }
}

fn receiver(kind: AlertKind, url: String, secret: &str) -> AlertReceiver {
    let secret = [secret].iter().filter(|secret| !secret.is_empty()).map(|secret| Secret::new(*secret)).collect();
    AlertReceiver { name: "a".into(), url: url.into(), kind, secret, ..AlertReceiver::default() }
}

/// Accepts one request and sends this answer. Returns the request's path, headers and body.
async fn fake_http_server(response: &'static str) -> (SocketAddr, JoinHandle<(String, String, Value)>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let serve_once = async move |listener: TcpListener| {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        let mut head = String::new();
        let mut line = String::new();
        while stream.read_line(&mut line).await.unwrap() > 2 {
            head += &std::mem::take(&mut line);
        }
        let length =
            head.lines().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok()).unwrap();
        let mut body = vec![0; length];
        tokio::io::AsyncReadExt::read_exact(&mut stream, &mut body).await.unwrap();
        stream.write_all(response.as_bytes()).await.unwrap();
        let path = head.split(' ').nth(1).unwrap().to_owned();
        (path, head.to_lowercase(), serde_json::from_slice(&body).unwrap())
    };
    (listener.local_addr().unwrap(), tokio::spawn(serve_once(listener)))
}

#[tokio::test]
async fn each_chat_kind_gets_its_body_format() {
    let text = message().text;
    for (kind, secret, expected) in [
        (AlertKind::Slack, "", json!({ "text": "WuKongIM 节点 1001：磁盘 &lt;full&gt;" })),
        (AlertKind::Feishu, "", json!({ "msg_type": "text", "content": { "text": text } })),
        (AlertKind::DingTalk, "SEC1", json!({ "msgtype": "text", "text": { "content": text } })),
        (AlertKind::WeCom, "", json!({ "msgtype": "text", "text": { "content": text } })),
    ] {
        let (addr, server) =
            fake_http_server("HTTP/1.1 200 OK\r\ncontent-length: 27\r\n\r\n{\"errcode\":0,\"errmsg\":\"ok\"}").await;
        send(&receiver(kind, format!("http://{addr}/hook?key=x"), secret), &message()).await.unwrap();
        let (path, _, body) = server.await.unwrap();
        assert!(path.starts_with("/hook?key=x"), "{path}");
        assert!(path.contains("&sign=") != secret.is_empty(), "{path}");
        assert_eq!(body, expected);
    }
}

/// The expected values come from the Python code in the documentation of both chats.
#[test]
fn chat_signatures_match_reference_values() {
    let now_ms = 1_599_360_473_000;
    let feishu = receiver(AlertKind::Feishu, "https://open.feishu.cn/x".into(), "demo");
    let (_, body) = chat_request(AlertKind::Feishu, &feishu, "a", now_ms).unwrap();
    assert_eq!(
        (&body["timestamp"], &body["sign"]),
        (&json!("1599360473"), &json!("l1N0gAcBjdwBvGm1xMjOF0XSyaLRpR7tuO5dHfhAYc8="))
    );
    let dingtalk =
        receiver(AlertKind::DingTalk, "https://oapi.dingtalk.com/robot/send?access_token=x".into(), "this is secret");
    let (url, _) = chat_request(AlertKind::DingTalk, &dingtalk, "a", now_ms).unwrap();
    assert_eq!(
        url.query(),
        Some("access_token=x&timestamp=1599360473000&sign=hXZTWifRGHclNuZSKxoXc%2F%2Fsh51SWfVfRIhcdeKs63I%3D")
    );
}

#[tokio::test]
async fn chat_error_is_reported_for_any_http_status() {
    let dingtalk = "HTTP/1.1 200 OK\r\ncontent-length: 41\r\n\r\n{\"errcode\":310000,\"errmsg\":\"no keywords\"} ";
    let slack = "HTTP/1.1 404 Not Found\r\ncontent-length: 10\r\n\r\nno_service";
    for (response, expected) in
        [(dingtalk, "the chat answered 310000: no keywords"), (slack, "the chat answered 404: no_service")]
    {
        let (addr, _server) = fake_http_server(response).await;
        let err = send(&receiver(AlertKind::DingTalk, format!("http://{addr}/hook?key=hidden"), ""), &message())
            .await
            .unwrap_err();
        assert_eq!(err, expected);
    }
    let connect_error =
        send(&receiver(AlertKind::Slack, "http://127.0.0.1:1/hidden".into(), ""), &message()).await.unwrap_err();
    assert!(connect_error.contains("refused"), "{connect_error}");
    assert!(!connect_error.contains("hidden"), "{connect_error}");
}

#[tokio::test]
async fn webhook_alert_is_signed() {
    let (addr, server) = fake_http_server("HTTP/1.1 204 No Content\r\n\r\n").await;
    send(&receiver(AlertKind::Webhook, format!("http://{addr}/alerts"), SECRET), &message()).await.unwrap();
    let (path, head, body) = server.await.unwrap();
    assert_eq!((path.as_str(), body), ("/alerts?event=node.alert", json!({ "node": 1001 })));
    assert!(head.contains("webhook-signature: v1,"), "{head}");
    assert!(head.contains("webhook-id: "), "{head}");
}

/// Text that a mail server has received.
type Transcript = Arc<Mutex<String>>;

/// A mail server that refuses one address, and takes only mails with a Message-ID, as Gmail does.
async fn fake_mail_server() -> (SocketAddr, Transcript) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let transcript = Transcript::default();
    let shared = Arc::clone(&transcript);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            // The client may disconnect at any moment.
            serve_smtp(BufReader::new(stream), &shared).await.ok();
        }
    });
    (addr, transcript)
}

async fn serve_smtp(mut stream: BufReader<TcpStream>, transcript: &Transcript) -> std::io::Result<()> {
    stream.write_all(b"220 mail\r\n").await?;
    let mut in_data = false;
    let mut has_id = false;
    loop {
        let mut line = String::new();
        if stream.read_line(&mut line).await? == 0 || line.starts_with("QUIT") {
            return Ok(());
        }
        has_id |= in_data && line.starts_with("Message-ID: <") && line.trim_end().ends_with("@example.com>");
        let response = match line.as_str() {
            ".\r\n" if has_id => "250 taken\r\n",
            ".\r\n" => "550 5.7.1 Messages missing a valid Message-ID header are not accepted\r\n",
            _ if in_data => "",
            "DATA\r\n" => "354 go on\r\n",
            line if line.starts_with("RCPT") && line.contains("nobody") => "550 unknown\r\n",
            _ => "250 mail\r\n",
        };
        in_data = (in_data || line == "DATA\r\n") && line != ".\r\n";
        *transcript.lock() += &line;
        stream.write_all(response.as_bytes()).await?;
    }
}

fn mail_receiver(url: String, addresses: &[&str]) -> AlertReceiver {
    AlertReceiver {
        to: addresses.iter().map(|&address| address.to_owned()).collect(),
        ..receiver(AlertKind::Auto, url, "")
    }
}

#[tokio::test]
async fn mail_is_sent_to_all_addresses() {
    let (addr, transcript) = fake_mail_server().await;
    let undelivered =
        send(&mail_receiver(format!("smtp://{addr}"), &["ops@example.com", "Ann <ann@example.com>"]), &message())
            .await
            .unwrap();
    let transcript = transcript.lock().clone();
    for part in [
        "MAIL FROM:<ops@example.com>",
        "RCPT TO:<ops@example.com>",
        "RCPT TO:<ann@example.com>",
        "Subject: WuKongIM =?utf-8?b?",
        "Auto-Submitted: auto",
    ] {
        assert!(transcript.contains(part), "{part} is missing in\n{transcript}");
    }
    assert!(undelivered.is_empty(), "{undelivered} {transcript}");
    assert!(!transcript.contains("[127.0.0.1]"), "{undelivered} {transcript}");
}

#[tokio::test]
async fn rejected_address_does_not_block_the_others() {
    let (addr, transcript) = fake_mail_server().await;
    let receiver = mail_receiver(format!("smtp://{addr}"), &["nobody@example.com", "ops@example.com"]);
    let undelivered = send(&receiver, &message()).await.unwrap();
    assert!(undelivered.starts_with("nobody@example.com: "), "{undelivered}");
    assert!(undelivered.contains("550"), "{undelivered}");
    assert!(!undelivered.contains("ops@"), "{undelivered}");
    assert_eq!(transcript.lock().matches("\r\n.\r\n").count(), 1, "the mail is delivered once, to ops@");
    let err = send(&mail_receiver(format!("smtp://{addr}"), &["nobody@example.com"]), &message()).await.unwrap_err();
    assert!(err.contains("550"), "{err}");
    assert!(err.contains("unknown"), "{err}");
}

#[tokio::test]
async fn tls_mismatch_error_suggests_the_right_url() {
    let (addr, _) = fake_mail_server().await;
    let err =
        send(&mail_receiver(format!("smtps://ops%40example.com:hunter2@{addr}"), &["ops@example.com"]), &message())
            .await
            .unwrap_err();
    assert!(err.ends_with(&format!("take smtp://user:password@{addr}?tls=required")), "{err}");
    assert!(!err.contains("hunter2"), "{err}");
}

#[test]
fn smtp_user_is_the_default_sender() {
    let mut receiver = mail_receiver("smtps://node%40example.com:x@example.com".into(), &["ops@example.com"]);
    let sender_address = |receiver: &AlertReceiver| {
        let url = receiver.url.expose().parse().unwrap();
        mail::compose(receiver, &url, &message()).unwrap().envelope().from().unwrap().to_string()
    };
    assert_eq!(sender_address(&receiver), "node@example.com");
    receiver.from = "IM <im@example.com>".into();
    assert_eq!(sender_address(&receiver), "im@example.com");
}
