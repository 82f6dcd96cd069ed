//! Clients with bad input are disconnected or get an error, and other clients are not affected.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use wk_proto::supervisor::v1::InstanceStatus;
use wk_testkit::TEST_TIMEOUT;
use wk_testkit::client::{Client, Event, Login};
use wk_testkit::node::{Node, NodeOptions};

/// Reads until the server closes the connection, and returns the received bytes.
async fn read_until_closed(stream: &mut TcpStream) -> anyhow::Result<Vec<u8>> {
    let mut received = Vec::new();
    let read = async {
        loop {
            match stream.read_buf(&mut received).await {
                Ok(0) => return,
                Ok(_) => {}
                Err(_) => return,
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, read).await.context("still open")?;
    Ok(received)
}

async fn send_and_expect_close(addr: SocketAddr, bytes: &[u8]) -> anyhow::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(addr).await?;
    // The server may close the connection during the write, which is the expected result.
    drop(stream.write_all(bytes).await);
    read_until_closed(&mut stream).await
}

async fn assert_chat_works(ann: &mut Client, ben: &mut Client) -> anyhow::Result<()> {
    let seq = ann.send("ben", 1, "", b"still here").await?;
    assert!(ann.wait_ack(seq).await?.reason.is_success());
    assert_eq!(ben.next_message().await?.payload, b"still here");
    Ok(())
}

#[tokio::test]
async fn misbehaving_clients_are_closed_and_others_unaffected() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let tcp = node.tcp_addr().await?;
    let ws: SocketAddr = node.ws_url().await?.trim_start_matches("ws://").parse()?;
    let mut ann = Client::connect(tcp, &Login::new("ann")).await?;
    let mut ben = Client::connect(tcp, &Login::new("ben")).await?;
    assert_chat_works(&mut ann, &mut ben).await?;

    let vectors: serde_json::Value =
        serde_json::from_str(include_str!("../../shared/wire/testdata/vectors/v1/wire-vectors.json"))?;
    for (n, vector) in vectors["malformed"].as_array().context("malformed")?.iter().enumerate() {
        let bytes = decode_hex(vector["hex"].as_str().context("hex")?)?;
        let expected = vector["ours"].as_str().unwrap_or_default();
        if vector["state"] == "authenticated" && expected == "close" {
            let version = u8::try_from(vector["proto_version"].as_u64().unwrap_or(5))?;
            let mut client = Client::connect(tcp, &Login { version, ..Login::new(&format!("bad{n}")) }).await?;
            client.write_raw(&bytes).await?;
            client.wait_closed().await.with_context(|| format!("vector {}", vector["id"]))?;
        } else if expected == "close" {
            send_and_expect_close(tcp, &bytes).await.with_context(|| format!("vector {}", vector["id"]))?;
        }
    }

    let noise: Vec<u8> =
        (0..1_u64 << 20).map(|i| u8::try_from(i.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56).unwrap_or(0)).collect();
    send_and_expect_close(tcp, &noise).await.context("a megabyte of noise")?;
    let oversized_header = [0x30, 0x81, 0x80, 0x80, 0x01, 0x00];
    let mut client = Client::connect(tcp, &Login::new("big")).await?;
    client.write_raw(&oversized_header).await?;
    client.wait_closed().await.context("a frame over the limit")?;
    let response = send_and_expect_close(ws, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.context("no upgrade")?;
    assert!(response.starts_with(b"HTTP/1.1 4"), "{:?}", String::from_utf8_lossy(&response));

    // Half frames with pauses: a SEND that arrives byte by byte is still one message.
    send_byte_by_byte(tcp, &mut ben).await?;
    assert_chat_works(&mut ann, &mut ben).await
}

async fn send_byte_by_byte(tcp: SocketAddr, ben: &mut Client) -> anyhow::Result<()> {
    let mut slow = Client::connect(tcp, &Login::new("slow")).await?;
    slow.ping().await?;
    assert_eq!(slow.next_event().await?, Event::Pong);
    let frame = slow.encode_next_send("ben", 1, "", b"in pieces")?;
    for byte in frame {
        slow.write_raw(&[byte]).await?;
        tokio::task::yield_now().await;
    }
    assert_eq!(ben.next_message().await?.payload, b"in pieces");
    Ok(())
}

#[tokio::test]
async fn silent_connections_are_closed_and_memory_released() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let tcp = node.tcp_addr().await?;
    let mut ann = Client::connect(tcp, &Login::new("ann")).await?;
    let mut ben = Client::connect(tcp, &Login::new("ben")).await?;
    assert_chat_works(&mut ann, &mut ben).await?;
    let before = node.instance("gateway@0").await?.memory_bytes;
    let mut silent = Vec::new();
    // Each group of connections uses its own source address, because all programs on this machine share the ports of
    // 127.0.0.1.
    for host in 1..=2 {
        for _ in 0..5_000 {
            let socket = TcpSocket::new_v4()?;
            socket.bind(SocketAddr::from(([127, 0, 7, host], 0)))?;
            silent.push(socket.connect(tcp).await?);
        }
    }
    assert_chat_works(&mut ann, &mut ben).await?;
    for mut stream in silent {
        read_until_closed(&mut stream).await?;
    }
    assert_chat_works(&mut ann, &mut ben).await?;
    let is_memory_released = |i: &InstanceStatus| i.name == "gateway@0" && i.memory_bytes < before + (32 << 20);
    node.wait_status(&format!("as small as before ({before} bytes)"), |s| s.instances.iter().any(is_memory_released))
        .await?;
    assert!(ann.next_event_within(Duration::from_millis(1)).await?.is_none());
    Ok(())
}

fn decode_hex(text: &str) -> anyhow::Result<Vec<u8>> {
    (0..text.len())
        .step_by(2)
        .map(|i| Ok(u8::from_str_radix(text.get(i..i + 2).context("even length")?, 16)?))
        .collect()
}
