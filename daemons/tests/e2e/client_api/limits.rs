//! Tests the limits of the port for clients, and the headers that browsers need.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;
use wk_testkit::TEST_TIMEOUT;
use wk_testkit::http::Api;

use super::fixture::{ExtraConfig, Fixture, TEST_GROUP, channel_body, edit_message, send_text, signed_token};

/// Sends a request over a connection with a small receive buffer. `head`: the request line and the headers.
async fn send_raw_request(fixture: &Fixture, head: &str, body: &str) -> anyhow::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(4096)?;
    let mut stream = socket.connect(fixture.client_api_url.trim_start_matches("http://").parse()?).await?;
    stream
        .write_all(format!("{head}\r\nHost: chat\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes())
        .await?;
    Ok(stream)
}

#[tokio::test]
async fn unread_responses_do_not_block_other_users() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    let message =
        channel_body(TEST_GROUP, &json!({"from_uid": "ann", "payload": STANDARD.encode(vec![b'x'; 1_000_000])}));
    for _ in 0..4 {
        fixture.api.post_ok("/message/send", &message).await?;
    }
    let request = channel_body(TEST_GROUP, &json!({"limit": 9}));
    let credentials = STANDARD.encode(format!("eve:{}", signed_token("eve", &json!({}))));
    let head = format!("POST /channel/messagesync HTTP/1.1\r\nAuthorization: Basic {credentials}");
    let mut stalled_streams = Vec::new();
    for _ in 0..40 {
        stalled_streams.push(send_raw_request(&fixture, &head, &request.to_string()).await?);
        // Each of eve's answers would keep its part of the budget. They would use it up within the loop, and ben would
        // wait for minutes.
        let (status, page) = fixture.user_api("ben")?.post("/channel/messagesync", &request).await?;
        ensure!(status == 200 && page["messages"][0].is_object(), "{status}");
    }
    Ok(())
}

#[tokio::test]
async fn failed_logins_and_edits_are_rate_limited() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig {
        clients: "editFor: 15m,",
        top_level: "limits: {messagesPerSecond: 1}",
        ..ExtraConfig::default()
    })
    .await?;
    fixture.api.set_token("kim", "stored", 1).await?;
    let kim = Api::for_user(&fixture.client_api_url, "kim", "stored")?;
    let wrong_token_api = Api::for_user(&fixture.client_api_url, "kim", "guessed")?;
    let request_status =
        async |api: &Api| anyhow::Ok(api.post("/message/syncack", &json!({"last_message_seq": 1})).await?.0);
    ensure!(request_status(&kim).await? == 200);
    let guessing = async {
        while request_status(&wrong_token_api).await? == 401 {}
        anyhow::Ok(())
    };
    timeout(TEST_TIMEOUT, guessing).await.context("wrong tokens have no limit")??;
    ensure!(
        (request_status(&kim).await?, request_status(&fixture.user_api("ben")?).await?) == (200, 200),
        "users at the same address"
    );

    let id = send_text(&mut fixture.connect_phone("ann").await?, TEST_GROUP, "text").await?;
    let user_api = fixture.user_api("ann")?;
    let mut version = 0;
    while edit_message(&user_api, TEST_GROUP, id, version, "edited").await?.0 == 200 && version < 50 {
        version += 1;
    }
    ensure!((5..50).contains(&version), "{version} edits");
    Ok(())
}

#[tokio::test]
async fn cors_headers_are_allowed_and_idle_timeout_applies() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig { clients: "idleTimeout: 1s,", ..ExtraConfig::default() }).await?;
    let head = "OPTIONS /conversation/sync HTTP/1.1\r\nOrigin: https://app\r\n\
        Access-Control-Request-Headers: authorization,traceparent";
    let mut response = String::new();
    // The default is 10 s.
    timeout(Duration::from_secs(9), send_raw_request(&fixture, head, "").await?.read_to_string(&mut response))
        .await??;
    ensure!(response.contains("access-control-allow-headers: authorization,traceparent\r\n"), "{response}");
    let exposed = "access-control-expose-headers: X-WK-Content-Epoch, X-WK-Truncated, Retry-After\r\n";
    ensure!(response.contains(exposed), "{response}");
    Ok(())
}
