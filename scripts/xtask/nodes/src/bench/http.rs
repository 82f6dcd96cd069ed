//! HTTP requests over one connection, as a backend sends them.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::Value;
use wk_testkit::poll::Poller;

/// Longest wait until a new server accepts requests, and shows their effects.
pub(super) const READY_TIMEOUT: Duration = Duration::from_secs(180);
pub(super) const READY_POLLER: Poller = Poller::new(READY_TIMEOUT).every(Duration::from_millis(100));
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// A connection to a server.
#[derive(Debug)]
pub(super) struct HttpClient {
    address: String,
    stream: BufReader<TcpStream>,
}

impl HttpClient {
    pub(super) fn connect(address: &str) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address).with_context(|| format!("connect to {address}"))?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        stream.set_nodelay(true)?;
        Ok(Self { address: address.to_owned(), stream: BufReader::new(stream) })
    }

    /// Repeats a request until it succeeds: just after its start, the original has no leader for some groups.
    pub(super) fn post_with_retry(&mut self, path: &str, body: &Value) -> anyhow::Result<()> {
        let post = || {
            let result = self.post(path, body).map(drop).with_context(|| self.address.clone());
            if result.is_err() {
                *self = Self::connect(&self.address)?;
            }
            Ok(result.into())
        };
        READY_POLLER.poll_blocking(post)
    }

    /// Sends a request that must be answered with 200. Returns the response body.
    pub(super) fn post(&mut self, path: &str, body: &Value) -> anyhow::Result<String> {
        self.post_text(path, &body.to_string())
    }

    /// Like [`Self::post`], with a body that is already encoded.
    pub(super) fn post_text(&mut self, path: &str, body: &str) -> anyhow::Result<String> {
        let address = &self.address;
        let head = format!(
            "POST {path} HTTP/1.1\r\nHost: {address}\r\nContent-Type: application/json\r\nContent-Length: {}",
            body.len()
        );
        self.stream.get_mut().write_all(format!("{head}\r\n\r\n{body}").as_bytes())?;
        let status = self.read_line()?;
        let mut length = 0;
        let mut is_chunked = false;
        loop {
            let line = self.read_line()?.to_ascii_lowercase();
            match line.split_once(':') {
                None => break,
                Some(("content-length", bytes)) => length = bytes.trim().parse()?,
                Some(("transfer-encoding", _)) => is_chunked = true,
                Some(_) => {}
            }
        }
        let mut response = Vec::new();
        while is_chunked {
            let bytes = u64::from_str_radix(&self.read_line()?, 16).context("read the size of a chunk")?;
            self.read_bytes(bytes, &mut response)?;
            self.read_line()?;
            is_chunked = bytes > 0;
        }
        self.read_bytes(length, &mut response)?;
        let response = String::from_utf8(response)?;
        ensure!(status.starts_with("HTTP/1.1 200"), "POST {path}: {status} {response}");
        Ok(response)
    }

    fn read_line(&mut self) -> anyhow::Result<String> {
        let mut line = String::new();
        ensure!(self.stream.read_line(&mut line)? > 0, "the server has closed the connection");
        Ok(line.trim_end().to_owned())
    }

    fn read_bytes(&mut self, bytes: u64, out: &mut Vec<u8>) -> anyhow::Result<()> {
        self.stream.by_ref().take(bytes).read_to_end(out)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn reads_content_length_and_chunked_responses() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut http_client = HttpClient::connect(&listener.local_addr().unwrap().to_string()).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        let with_length = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n[]";
        let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n[1\r\n1\r\n]\r\n0\r\n\r\n";
        let refused = "HTTP/1.1 400 Bad Request\r\nContent-Length: 3\r\n\r\nwhy";
        server.write_all([with_length, chunked, refused].concat().as_bytes()).unwrap();
        let mut post = || http_client.post("/", &Value::Null).map_err(|err| err.to_string());
        assert_eq!((post(), post()), (Ok("[]".into()), Ok("[1]".into())));
        assert_eq!(post(), Err("POST /: HTTP/1.1 400 Bad Request why".into()));
    }
}
