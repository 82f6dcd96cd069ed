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
    AlertReceiver { name: "a".into(), url: Secret::new(url), kind, secret, ..AlertReceiver::default() }
}

/// Accepts one request and sends this answer. Returns the request's path, headers and body.
async fn backend(answer: &'static str) -> (SocketAddr, JoinHandle<(String, String, Value)>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let taken = async move |listener: TcpListener| {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        let (mut head, mut line) = (String::new(), String::new());
        while stream.read_line(&mut line).await.unwrap() > 2 {
            head += &std::mem::take(&mut line);
        }
        let length = head.lines().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok()).unwrap();
        let mut body = vec![0; length];
        tokio::io::AsyncReadExt::read_exact(&mut stream, &mut body).await.unwrap();
        stream.write_all(answer.as_bytes()).await.unwrap();
        let path = head.split(' ').nth(1).unwrap().to_owned();
        (path, head.to_lowercase(), serde_json::from_slice(&body).unwrap())
    };
    (listener.local_addr().unwrap(), tokio::spawn(taken(listener)))
}

#[tokio::test]
async fn each_chat_gets_its_form() {
    let text = message().text;
    for (kind, secret, expected) in [
        (AlertKind::Slack, "", json!({ "text": "WuKongIM 节点 1001：磁盘 &lt;full&gt;" })),
        (AlertKind::Feishu, "", json!({ "msg_type": "text", "content": { "text": text } })),
        (AlertKind::DingTalk, "SEC1", json!({ "msgtype": "text", "text": { "content": text } })),
        (AlertKind::WeCom, "", json!({ "msgtype": "text", "text": { "content": text } })),
    ] {
        let (addr, taken) = backend("HTTP/1.1 200 OK\r\ncontent-length: 27\r\n\r\n{\"errcode\":0,\"errmsg\":\"ok\"}").await;
        send(&receiver(kind, format!("http://{addr}/hook?key=x"), secret), &message()).await.unwrap();
        let (path, _, body) = taken.await.unwrap();
        assert!(path.starts_with("/hook?key=x") && path.contains("&sign=") != secret.is_empty(), "{path}");
        assert_eq!(body, expected);
    }
}

/// The expected values come from the Python code in the documentation of both chats.
#[test]
fn chats_are_shown_a_signature() {
    let now_ms = 1_599_360_473_000;
    let feishu = receiver(AlertKind::Feishu, "https://open.feishu.cn/x".into(), "demo");
    let (_, body) = request(AlertKind::Feishu, &feishu, "a", now_ms).unwrap();
    assert_eq!((&body["timestamp"], &body["sign"]), (&json!("1599360473"), &json!("l1N0gAcBjdwBvGm1xMjOF0XSyaLRpR7tuO5dHfhAYc8=")));
    let ding = receiver(AlertKind::DingTalk, "https://oapi.dingtalk.com/robot/send?access_token=x".into(), "this is secret");
    let (url, _) = request(AlertKind::DingTalk, &ding, "a", now_ms).unwrap();
    assert_eq!(url.query(), Some("access_token=x&timestamp=1599360473000&sign=hXZTWifRGHclNuZSKxoXc%2F%2Fsh51SWfVfRIhcdeKs63I%3D"));
}

#[tokio::test]
async fn a_chat_that_refuses_says_why_whatever_its_status() {
    let ding = "HTTP/1.1 200 OK\r\ncontent-length: 41\r\n\r\n{\"errcode\":310000,\"errmsg\":\"no keywords\"} ";
    let slack = "HTTP/1.1 404 Not Found\r\ncontent-length: 10\r\n\r\nno_service";
    for (answer, told) in [(ding, "the chat answered 310000: no keywords"), (slack, "the chat answered 404: no_service")] {
        let (addr, _taken) = backend(answer).await;
        let refused = send(&receiver(AlertKind::DingTalk, format!("http://{addr}/hook?key=hidden"), ""), &message()).await.unwrap_err();
        assert_eq!(refused, told);
    }
    let away = send(&receiver(AlertKind::Slack, "http://127.0.0.1:1/hidden".into(), ""), &message()).await.unwrap_err();
    assert!(away.contains("refused") && !away.contains("hidden"), "{away}");
}

#[tokio::test]
async fn a_webhook_is_signed_as_all_others() {
    let (addr, taken) = backend("HTTP/1.1 204 No Content\r\n\r\n").await;
    send(&receiver(AlertKind::Webhook, format!("http://{addr}/alerts"), SECRET), &message()).await.unwrap();
    let (path, head, body) = taken.await.unwrap();
    assert_eq!((path.as_str(), body), ("/alerts?event=node.alert", json!({ "node": 1001 })));
    assert!(head.contains("webhook-signature: v1,") && head.contains("webhook-id: "), "{head}");
}

/// Text that a mail server has received.
type Said = Arc<Mutex<String>>;

/// A mail server that refuses one address, and takes only mails with a Message-ID, as Gmail does.
async fn mail_server() -> (SocketAddr, Said) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (addr, said) = (listener.local_addr().unwrap(), Said::default());
    let heard = Arc::clone(&said);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            // The client may disconnect at any moment.
            talk(BufReader::new(stream), &heard).await.ok();
        }
    });
    (addr, said)
}

async fn talk(mut stream: BufReader<TcpStream>, heard: &Said) -> std::io::Result<()> {
    stream.write_all(b"220 mail\r\n").await?;
    let (mut in_mail, mut has_id) = (false, false);
    loop {
        let mut line = String::new();
        if stream.read_line(&mut line).await? == 0 || line.starts_with("QUIT") {
            return Ok(());
        }
        has_id |= in_mail && line.starts_with("Message-ID: <") && line.trim_end().ends_with("@example.com>");
        let answer = match line.as_str() {
            ".\r\n" if has_id => "250 taken\r\n",
            ".\r\n" => "550 5.7.1 Messages missing a valid Message-ID header are not accepted\r\n",
            _ if in_mail => "",
            "DATA\r\n" => "354 go on\r\n",
            line if line.starts_with("RCPT") && line.contains("nobody") => "550 unknown\r\n",
            _ => "250 mail\r\n",
        };
        in_mail = (in_mail || line == "DATA\r\n") && line != ".\r\n";
        *heard.lock() += &line;
        stream.write_all(answer.as_bytes()).await?;
    }
}

fn mail_to(url: String, to: &[&str]) -> AlertReceiver {
    AlertReceiver { to: to.iter().map(|&to| to.to_owned()).collect(), ..receiver(AlertKind::Auto, url, "") }
}

#[tokio::test]
async fn a_mail_goes_to_all_addresses() {
    let (addr, said) = mail_server().await;
    let missed = send(&mail_to(format!("smtp://{addr}"), &["ops@example.com", "Ann <ann@example.com>"]), &message()).await.unwrap();
    let said = said.lock().clone();
    for part in [
        "MAIL FROM:<ops@example.com>",
        "RCPT TO:<ops@example.com>",
        "RCPT TO:<ann@example.com>",
        "Subject: WuKongIM =?utf-8?b?",
        "Auto-Submitted: auto",
    ] {
        assert!(said.contains(part), "{part} is missing in\n{said}");
    }
    assert!(missed.is_empty() && !said.contains("[127.0.0.1]"), "{missed} {said}");
}

#[tokio::test]
async fn an_address_that_is_gone_keeps_the_mail_from_no_other() {
    let (addr, said) = mail_server().await;
    let to = mail_to(format!("smtp://{addr}"), &["nobody@example.com", "ops@example.com"]);
    let missed = send(&to, &message()).await.unwrap();
    assert!(missed.starts_with("nobody@example.com: ") && missed.contains("550") && !missed.contains("ops@"), "{missed}");
    assert_eq!(said.lock().matches("\r\n.\r\n").count(), 1, "ops@ has it");
    let refused = send(&mail_to(format!("smtp://{addr}"), &["nobody@example.com"]), &message()).await.unwrap_err();
    assert!(refused.contains("550") && refused.contains("unknown"), "{refused}");
}

#[tokio::test]
async fn a_port_that_begins_without_tls_is_told_with_the_address_to_take() {
    let (addr, _) = mail_server().await;
    let refused = send(&mail_to(format!("smtps://ops%40example.com:hunter2@{addr}"), &["ops@example.com"]), &message()).await.unwrap_err();
    assert!(refused.ends_with(&format!("take smtp://user:password@{addr}?tls=required")) && !refused.contains("hunter2"), "{refused}");
}

#[test]
fn the_user_of_the_mail_server_is_the_sender() {
    let mut to = mail_to("smtps://node%40example.com:x@example.com".into(), &["ops@example.com"]);
    let from = |to: &AlertReceiver| {
        let url = to.url.expose().parse().unwrap();
        mail::compose(to, &url, &message()).unwrap().envelope().from().unwrap().to_string()
    };
    assert_eq!(from(&to), "node@example.com");
    to.from = "IM <im@example.com>".into();
    assert_eq!(from(&to), "im@example.com");
}
