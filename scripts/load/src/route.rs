//! Chooses the gateway of a user.

use std::net::SocketAddr;

use anyhow::Context;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::{Options, pick_addr};

#[derive(serde::Deserialize)]
struct Route {
    tcp_addr: SocketAddr,
}

pub(crate) async fn gateway_addr(options: &Options, index: usize, uid: &str) -> anyhow::Result<SocketAddr> {
    if !options.routed {
        return pick_addr(&options.addrs, index).context("--addr is missing");
    }
    let api_addr = pick_addr(&options.api_addrs, index).context("--api is missing")?;
    let mut stream = TcpStream::connect(api_addr).await.with_context(|| format!("connect to {api_addr}"))?;
    // With HTTP/1.0 the body has no chunks, and ends with the connection.
    stream.write_all(format!("GET /route?uid={uid} HTTP/1.0\r\nHost: {api_addr}\r\n\r\n").as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    Ok(serde_json::from_str::<Route>(body).with_context(|| format!("/route has answered {response}"))?.tcp_addr)
}
