//! Requests of plugins to the node (`docs/reference/plugin-protocol.md` §7).

mod api;
mod cluster;
mod forward;
mod locks;
mod messages;
mod streams;

use bytes::Bytes;
use prost::Message;
use wk_proto::wkplugin as plugin_pb;

use crate::conn::Conn;
use crate::envelope::Status;
use crate::host::Host;

pub(crate) use streams::{Streams, close_abandoned_streams};

/// Error of a request. The author of the plugin reads the text.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RequestError {
    pub(crate) status: Status,
    pub(crate) message: String,
}

impl RequestError {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self { status: Status::ERROR, message: message.into() }
    }
}

/// Answers a request from the plugin `caller`. The plugin waits at most five seconds for the response.
pub(crate) async fn dispatch(
    host: &Host,
    conn: &Conn,
    caller: &str,
    path: &str,
    body: Bytes,
) -> Result<Bytes, RequestError> {
    match path {
        "/message/send" => encode(messages::send(host, decode(body)?).await?),
        "/channel/messages" => encode(messages::channel_messages(host, decode(body)?).await?),
        "/conversation/channels" => encode(messages::conversation_channels(host, decode(body)?).await?),
        "/cluster/config" => encode(cluster::config(host).await?),
        "/cluster/channels/belongNode" => encode(cluster::channel_nodes(host, decode(body)?)?),
        "/plugin/httpForward" => encode(forward::forward_http(host, caller, decode(body)?).await?),
        "/stream/open" => encode(streams::open(host, caller, decode(body)?).await?),
        "/stream/write" => encode(streams::write(host, caller, decode(body)?).await?),
        "/stream/close" => streams::close(host, decode(body)?).await.map(|()| Bytes::new()),
        "/lock/acquire" => encode(locks::acquire(host, decode(body)?).await?),
        "/lock/release" => locks::release(host, decode(body)?).await.map(|()| Bytes::new()),
        "/api" => encode(api::call(host, caller, decode(body)?).await?),
        "/plugin/problem" => {
            host.set_problem(caller, conn, &decode::<plugin_pb::ProblemReq>(body)?.text);
            Ok(Bytes::new())
        }
        "/close" => {
            host.unregister(caller, conn);
            Ok(Bytes::new())
        }
        _ => Err(RequestError { status: Status::NOT_FOUND, message: format!("no such path: {path}") }),
    }
}

fn decode<T: Message + Default>(body: Bytes) -> Result<T, RequestError> {
    T::decode(body).map_err(|err| RequestError::new(err.to_string()))
}

#[expect(clippy::needless_pass_by_value, clippy::unnecessary_wraps, reason = "reads well behind the calls above")]
fn encode(response: impl Message) -> Result<Bytes, RequestError> {
    Ok(response.encode_to_vec().into())
}
