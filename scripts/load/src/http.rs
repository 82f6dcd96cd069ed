//! POST requests over a connection that stays open, as a backend sends them.

use std::net::SocketAddr;

use anyhow::{Context, ensure};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::{Options, pick_addr};

#[derive(Debug)]
pub(crate) struct ApiClient {
    addr: SocketAddr,
    stream: BufReader<TcpStream>,
}

impl ApiClient {
    /// `index` selects one of the addresses in `--api`.
    pub(crate) async fn connect(options: &Options, index: usize) -> anyhow::Result<Self> {
        let addr = pick_addr(&options.api_addrs, index).context("--api is missing")?;
        let stream = TcpStream::connect(addr).await.with_context(|| format!("connect to {addr}"))?;
        stream.set_nodelay(true)?;
        Ok(Self { addr, stream: BufReader::new(stream) })
    }

    /// Returns whether the status is 200.
    pub(crate) async fn post(&mut self, path: &str, body: &str) -> anyhow::Result<bool> {
        self.stream.get_mut().write_all(format_post(self.addr, path, body).as_bytes()).await?;
        read_response(&mut self.stream).await
    }
}

fn format_post(host: SocketAddr, path: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "POST {path} HTTP/1.1\r\nHost: {host}\r\nContent-Type: application/json\r\n\
         Content-Length: {length}\r\n\r\n{body}"
    )
}

/// Reads one response and discards its body. Returns whether the status is 200.
async fn read_response<R: AsyncBufRead + Unpin>(reader: &mut R) -> anyhow::Result<bool> {
    let status = read_line(reader).await?;
    let mut length = 0_usize;
    let mut is_chunked = false;
    loop {
        let line = read_line(reader).await?.to_ascii_lowercase();
        match line.split_once(':') {
            None => break,
            Some(("content-length", bytes)) => length = bytes.trim().parse()?,
            Some(("transfer-encoding", _)) => is_chunked = true,
            Some(_) => {}
        }
    }
    while is_chunked {
        let bytes = usize::from_str_radix(&read_line(reader).await?, 16).context("read the size of a chunk")?;
        skip(reader, bytes + "\r\n".len()).await?;
        is_chunked = bytes > 0;
    }
    skip(reader, length).await?;
    Ok(status.starts_with("HTTP/1.1 200"))
}

async fn read_line<R: AsyncBufRead + Unpin>(reader: &mut R) -> anyhow::Result<String> {
    let mut line = String::new();
    let bytes = reader.read_line(&mut line).await?;
    ensure!(bytes > 0, "the API has closed the connection");
    Ok(line.trim_end().to_owned())
}

async fn skip<R: AsyncBufRead + Unpin>(reader: &mut R, bytes: usize) -> anyhow::Result<()> {
    let mut discarded = vec![0_u8; bytes];
    reader.read_exact(&mut discarded).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reads_content_length_and_chunked_responses() {
        let with_length = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n[]";
        let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n[1\r\n1\r\n]\r\n0\r\n\r\n";
        let refused = "HTTP/1.1 503 Service Unavailable\r\nContent-Length: 3\r\n\r\nwhy";
        let responses = [with_length, chunked, refused].concat();
        let mut reader = responses.as_bytes();
        for expected in [true, true, false] {
            assert_eq!(read_response(&mut reader).await.unwrap(), expected);
        }
        assert!(read_response(&mut reader).await.is_err());
    }
}
