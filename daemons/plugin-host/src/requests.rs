//! Requests of plugins to the node (`docs/protocol/plugins.md` §8).

mod cluster;
mod forward;
mod messages;
mod streams;

use bytes::Bytes;
use prost::Message;

use crate::conn::Conn;
use crate::envelope::Status;
use crate::host::Host;

pub(crate) use streams::{Streams, keep_ending};

/// Error of a request. The author of the plugin reads the text.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub(crate) status: Status,
    pub(crate) text: String,
}

impl Refusal {
    pub(crate) fn error(text: impl Into<String>) -> Self {
        Self { status: Status::ERROR, text: text.into() }
    }
}

/// Answers a request from the plugin `caller`. The plugin waits at most five seconds for the answer.
pub(crate) async fn answer(host: &Host, conn: &Conn, caller: &str, path: &str, body: Bytes) -> Result<Bytes, Refusal> {
    match path {
        "/message/send" => encoded(messages::send(host, read(body)?).await?),
        "/channel/messages" => encoded(messages::stored(host, read(body)?).await?),
        "/conversation/channels" => encoded(messages::conversations(host, read(body)?).await?),
        "/cluster/config" => encoded(cluster::config(host).await?),
        "/cluster/channels/belongNode" => encoded(cluster::belongs(host, read(body)?)?),
        "/plugin/httpForward" => encoded(forward::http(host, caller, read(body)?).await?),
        "/stream/open" => encoded(streams::open(host, caller, read(body)?).await?),
        "/stream/write" => encoded(streams::write(host, caller, read(body)?).await?),
        "/stream/close" => streams::close(host, read(body)?).await.map(|()| Bytes::new()),
        "/close" => {
            host.leave(caller, conn);
            Ok(Bytes::new())
        }
        _ => Err(Refusal { status: Status::NOT_FOUND, text: format!("no such path: {path}") }),
    }
}

fn read<T: Message + Default>(body: Bytes) -> Result<T, Refusal> {
    T::decode(body).map_err(|err| Refusal::error(err.to_string()))
}

#[expect(clippy::needless_pass_by_value, clippy::unnecessary_wraps, reason = "reads well behind the calls above")]
fn encoded(answer: impl Message) -> Result<Bytes, Refusal> {
    Ok(answer.encode_to_vec().into())
}
