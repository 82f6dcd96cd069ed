//! A client that speaks JSON-RPC over TCP (docs/reference/client.md §14).

use std::io::{BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A node answers every SEND within 5 s, so after this silence it is gone.
const READ_TIMEOUT: Duration = Duration::from_secs(8);

/// A connection that is logged in.
#[derive(Debug)]
pub(super) struct Client {
    stream: BufReader<TcpStream>,
}

impl Client {
    pub(super) fn connect(address: SocketAddr, uid: &str, token: &str) -> anyhow::Result<Self> {
        let stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).context("connect")?;
        stream.set_read_timeout(Some(READ_TIMEOUT))?;
        stream.set_nodelay(true)?;
        let mut client = Self { stream: BufReader::new(stream) };
        let result = client.call("connect", &json!({"uid": uid, "token": token, "deviceFlag": 0})).context("log in")?;
        ensure!(result["reasonCode"] == 1, "the login is refused: {result}");
        Ok(client)
    }

    /// Sends a request and returns its result. Messages that arrive meanwhile are acknowledged.
    pub(super) fn call(&mut self, method: &str, params: &Value) -> anyhow::Result<Value> {
        self.write(&json!({"id": 1, "method": method, "params": params}))?;
        loop {
            let next = serde_json::Deserializer::from_reader(&mut self.stream).into_iter::<Value>().next();
            let frame = next.context("the node has closed the connection")??;
            match (frame["method"].as_str(), frame.get("result")) {
                (Some("recv"), _) => {
                    let (id, seq) = (&frame["params"]["messageId"], &frame["params"]["messageSeq"]);
                    self.write(&json!({"method": "recvack", "params": {"messageId": id, "messageSeq": seq}}))?;
                }
                (None, Some(result)) => return Ok(result.clone()),
                _ => bail!("the node has sent {frame}"),
            }
        }
    }

    fn write(&mut self, frame: &Value) -> anyhow::Result<()> {
        Ok(self.stream.get_mut().write_all(frame.to_string().as_bytes())?)
    }
}
