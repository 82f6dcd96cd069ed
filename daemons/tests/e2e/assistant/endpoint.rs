//! Mock of a chat API. The test gets each request, and writes the bytes of the response itself.

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use wk_testkit::TEST_TIMEOUT;

pub(super) struct Endpoint(TcpListener);

/// A request that waits for its response. Dropping it closes the connection, which ends the response.
pub(super) struct Call {
    /// Request line and headers.
    pub(super) head: String,
    pub(super) body: Value,
    conn: BufReader<TcpStream>,
}

impl Endpoint {
    pub(super) async fn start() -> anyhow::Result<Self> {
        Ok(Self(TcpListener::bind("127.0.0.1:0").await?))
    }

    pub(super) fn address(&self) -> anyhow::Result<String> {
        Ok(format!("http://{}/v1", self.0.local_addr()?))
    }

    pub(super) async fn next_call(&self) -> anyhow::Result<Call> {
        let read = async {
            let conn = self.0.accept().await?.0;
            conn.set_nodelay(true)?;
            let mut conn = BufReader::new(conn);
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                ensure!(conn.read_line(&mut head).await? > 0, "the request ends in its head: {head}");
            }
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).context("no length")?;
            let mut body = vec![0; length.parse()?];
            conn.read_exact(&mut body).await?;
            Ok(Call { head, body: serde_json::from_slice(&body)?, conn })
        };
        timeout(TEST_TIMEOUT, read).await.context("the endpoint gets no request")?
    }

    /// Returns the next request, which must have these messages, as `role: content`.
    pub(super) async fn expect(&self, messages: &[&str]) -> anyhow::Result<Call> {
        let call = self.next_call().await?;
        ensure!(call.messages() == messages, "the endpoint got {:?}, not {messages:?}", call.messages());
        Ok(call)
    }
}

impl Call {
    pub(super) fn messages(&self) -> Vec<String> {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let messages = self.body["messages"].as_array().into_iter().flatten();
        messages.map(|message| text(&message["role"]) + ": " + &text(&message["content"])).collect()
    }

    pub(super) async fn write(&mut self, bytes: impl AsRef<[u8]>) -> anyhow::Result<()> {
        Ok(timeout(TEST_TIMEOUT, self.conn.write_all(bytes.as_ref())).await??)
    }

    /// Begins a stream of events with this text.
    pub(super) async fn begin(&mut self, text: &str) -> anyhow::Result<()> {
        self.write("HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n".to_owned() + &event(text)).await
    }

    pub(super) async fn answer(mut self, text: &str) -> anyhow::Result<()> {
        self.begin(text).await?;
        self.write("data: [DONE]\n\n").await
    }

    /// Responds with a JSON document. `status` may be followed by lines with headers.
    pub(super) async fn respond(mut self, status: &str, body: &Value) -> anyhow::Result<()> {
        self.write(format!("HTTP/1.1 {status}\r\nContent-Type: application/json\r\n\r\n{body}")).await
    }

    /// Repeats `bytes` until the assistant cancels the request.
    pub(super) async fn flood(mut self, bytes: &str) -> anyhow::Result<()> {
        let flood = async { while self.conn.write_all(bytes.as_bytes()).await.is_ok() {} };
        timeout(TEST_TIMEOUT, flood).await.context("the flood is not stopped")
    }

    pub(super) async fn wait_cancelled(mut self) -> anyhow::Result<()> {
        let read = timeout(TEST_TIMEOUT, self.conn.read(&mut [0])).await.context("the request is not cancelled")?;
        ensure!(!matches!(read, Ok(1..)), "the connection is used again");
        Ok(())
    }
}

pub(super) fn last_event(finish_reason: &str) -> String {
    format!("data: {}\n\n", json!({"choices": [{"delta": {}, "finish_reason": finish_reason}]}))
}

pub(super) fn event(text: &str) -> String {
    format!("data: {}\n\n", json!({"choices": [{"delta": {"content": text}}]}))
}
