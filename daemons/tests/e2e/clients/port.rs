//! Tests the limits of the port for clients, and the headers that browsers need.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;
use wk_testkit::PATIENCE;
use wk_testkit::http::Api;

use super::lab::{Lab, Settings, TEAM, edit, say, token, with};

/// Sends a request over a connection with a small receive buffer. `head`: the request line and the headers.
async fn send(lab: &Lab, head: &str, body: &str) -> anyhow::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(4096)?;
    let mut stream = socket.connect(lab.port.trim_start_matches("http://").parse()?).await?;
    stream.write_all(format!("{head}\r\nHost: chat\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes()).await?;
    Ok(stream)
}

#[tokio::test]
async fn a_user_who_reads_no_answers_delays_nobody_else() -> anyhow::Result<()> {
    let lab = Lab::start(Settings::default()).await?;
    let message = with(TEAM, &json!({"from_uid": "ann", "payload": STANDARD.encode(vec![b'x'; 1_000_000])}));
    for _ in 0..4 {
        lab.api.must("/message/send", &message).await?;
    }
    let request = with(TEAM, &json!({"limit": 9}));
    let login = STANDARD.encode(format!("eve:{}", token("eve", &json!({}))));
    let (head, mut unread) = (format!("POST /channel/messagesync HTTP/1.1\r\nAuthorization: Basic {login}"), Vec::new());
    for _ in 0..40 {
        unread.push(send(&lab, &head, &request.to_string()).await?);
        // Each of eve's answers would keep its part of the budget. They would use it up within the loop, and ben would wait for minutes.
        let (status, page) = lab.user("ben")?.post("/channel/messagesync", &request).await?;
        ensure!(status == 200 && page["messages"][0].is_object(), "{status}");
    }
    Ok(())
}

#[tokio::test]
async fn failed_logins_and_edits_are_limited() -> anyhow::Result<()> {
    let lab = Lab::start(Settings { clients: "editFor: 15m,", other: "limits: {messagesPerSecond: 1}", ..Settings::default() }).await?;
    lab.api.token("kim", "stored", 1).await?;
    let (kim, guesser) = (Api::of_user(&lab.port, "kim", "stored")?, Api::of_user(&lab.port, "kim", "guessed")?);
    let status = async |api: &Api| anyhow::Ok(api.post("/message/syncack", &json!({"last_message_seq": 1})).await?.0);
    ensure!(status(&kim).await? == 200);
    let guessing = async {
        while status(&guesser).await? == 401 {}
        anyhow::Ok(())
    };
    timeout(PATIENCE, guessing).await.context("wrong tokens have no limit")??;
    ensure!((status(&kim).await?, status(&lab.user("ben")?).await?) == (200, 200), "users at the same address");

    let (id, own) = (say(&mut lab.phone("ann").await?, TEAM, "text").await?, lab.user("ann")?);
    let mut version = 0;
    while edit(&own, TEAM, id, version, "edited").await?.0 == 200 && version < 50 {
        version += 1;
    }
    ensure!((5..50).contains(&version), "{version} edits");
    Ok(())
}

#[tokio::test]
async fn browsers_may_add_headers_and_the_idle_time_is_a_setting() -> anyhow::Result<()> {
    let lab = Lab::start(Settings { clients: "idleTimeout: 1s,", ..Settings::default() }).await?;
    let head = "OPTIONS /conversation/sync HTTP/1.1\r\nOrigin: https://app\r\nAccess-Control-Request-Headers: authorization,traceparent";
    let mut answer = String::new();
    // The default is 10 s.
    timeout(Duration::from_secs(9), send(&lab, head, "").await?.read_to_string(&mut answer)).await??;
    ensure!(answer.contains("access-control-allow-headers: authorization,traceparent\r\n"), "{answer}");
    ensure!(answer.contains("access-control-expose-headers: X-WK-Content-Epoch, Retry-After\r\n"), "{answer}");
    Ok(())
}
