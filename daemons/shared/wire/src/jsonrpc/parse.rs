//! Parses one JSON text into a request, or into the error to return (client.md §14.2, §14.6).

use serde_json::error::Category;
use serde_json::value::RawValue;

use super::object::Object;
use super::params::{self, Wrong};
use super::{Dialect, ErrorCode, Id};
use crate::limits::{JSON_BYTES_MAX, JSON_ID_BYTES_MAX};
use crate::{Connect, Disconnect, Recvack, Send, Sub, SubAction};

/// Method of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Method {
    /// Login.
    Connect(Connect),
    /// Message with a plain payload. If its client message number is empty, the gateway generates one.
    Send(Send),
    /// Acknowledgement of a received message.
    Recvack(Recvack),
    /// Heartbeat.
    Ping,
    /// The client disconnects. Answer if there is an id, then close.
    Disconnect(Disconnect),
    /// Subscribe.
    Subscribe(Sub),
    /// Unsubscribe.
    Unsubscribe(Sub),
    /// Event from the client. The value is its type.
    Event(String),
    /// A notification with an unknown method, which is ignored.
    Unknown,
}

/// A request, or a notification if it has no id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// Id for the answer; `None` for a notification.
    pub id: Option<Id>,
    /// Method and params.
    pub method: Method,
    /// [`Dialect::Both`] if a key was found only in snake_case. The dialect of the `connect` request applies to the
    /// whole connection.
    pub dialect: Dialect,
}

/// The text is not a valid request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct RpcError {
    /// Id for the answer, if it could be read.
    pub id: Option<Id>,
    /// Code.
    pub code: ErrorCode,
    /// Fixed text for the answer.
    pub message: &'static str,
    /// True for a notification, which gets no answer.
    pub notification: bool,
}

/// Parses one text: a whole WebSocket message, or a text from [`super::Splitter`]. White space around it is allowed.
///
/// # Errors
///
/// The error to send to the client. It is not sent if the text was a notification. If the client has not logged in yet,
/// the caller must then close the connection.
pub fn parse(text: &[u8]) -> Result<Request, RpcError> {
    let refuse = |code, message| RpcError { id: None, code, message, notification: false };
    if text.len() > JSON_BYTES_MAX {
        return Err(refuse(ErrorCode::InvalidRequest, "text too long"));
    }
    let text = std::str::from_utf8(text).map_err(|_| refuse(ErrorCode::Parse, "not utf-8"))?;
    let envelope: Object<'_> = serde_json::from_str(text).map_err(|error| match error.classify() {
        Category::Data => refuse_data(text),
        Category::Syntax | Category::Eof | Category::Io => refuse(ErrorCode::Parse, "parse error"),
    })?;
    let id = match envelope.get_exact("id").or_else(|| envelope.get("id")) {
        Some(raw) => Some(id(raw).ok_or_else(|| refuse(ErrorCode::InvalidRequest, "id must be a string or a number"))?),
        None => None,
    };
    let refuse = |code, message| RpcError { id: id.clone(), code, message, notification: false };
    if envelope.get("jsonrpc").is_some_and(|version| version.get() != "\"2.0\"") {
        return Err(refuse(ErrorCode::InvalidRequest, "jsonrpc must be \"2.0\""));
    }
    let method = envelope.get("method").and_then(|raw| serde_json::from_str::<String>(raw.get()).ok());
    let method = method.ok_or_else(|| refuse(ErrorCode::InvalidRequest, "method missing"))?;
    let read = read(&method, &envelope, id.is_some());
    let (method, dialect) =
        read.map_err(|(code, message)| RpcError { notification: id.is_none(), ..refuse(code, message) })?;
    Ok(Request { id, method, dialect })
}

/// Returns the error for a text that is not an object, or has too many members. If the whole text is valid JSON, this
/// is an invalid request. Otherwise, as for `[1`, it is a parse error.
fn refuse_data(text: &str) -> RpcError {
    let whole = serde_json::from_str::<&RawValue>(text).is_ok();
    let (code, message) = if whole {
        (ErrorCode::InvalidRequest, "not an object of a reasonable size")
    } else {
        (ErrorCode::Parse, "parse error")
    };
    RpcError { id: None, code, message, notification: false }
}

/// Reads an id: a string or a number of limited length.
fn id(raw: &RawValue) -> Option<Id> {
    let text = raw.get();
    let legal = text.starts_with(|first: char| first == '"' || first == '-' || first.is_ascii_digit());
    if !legal || text.len() > JSON_ID_BYTES_MAX {
        return None;
    }
    Some(Id(raw.to_owned()))
}

type MethodError = (ErrorCode, &'static str);

fn read(method: &str, envelope: &Object<'_>, has_id: bool) -> Result<(Method, Dialect), MethodError> {
    match method {
        // A `disconnect` may have no params.
        "disconnect" if envelope.get("params").is_none() => Ok((
            Method::Disconnect(Disconnect { reason: wk_types::Reason::UNKNOWN, text: String::new() }),
            Dialect::Camel,
        )),
        "connect" => read_params(envelope, |o| params::connect(o).map(Method::Connect)),
        "send" => read_params(envelope, |o| params::send(o).map(Method::Send)),
        "recvack" => read_params(envelope, |o| params::recvack(o).map(Method::Recvack)),
        "ping" => Ok((Method::Ping, Dialect::Camel)),
        "disconnect" => read_params(envelope, |o| params::disconnect(o).map(Method::Disconnect)),
        "subscribe" => read_params(envelope, |o| params::sub(o, SubAction::SUBSCRIBE).map(Method::Subscribe)),
        "unsubscribe" => read_params(envelope, |o| params::sub(o, SubAction::UNSUBSCRIBE).map(Method::Unsubscribe)),
        "event" => read_params(envelope, |o| params::event(o).map(Method::Event)),
        _ if has_id => Err((ErrorCode::MethodNotFound, "unknown method")),
        _ => Ok((Method::Unknown, Dialect::Camel)),
    }
}

/// Returns the error text for an invalid member. The texts are constants, so that no part of the request is echoed.
fn wrong_text(member: &'static str) -> &'static str {
    match member {
        "uid" => "wrong or missing param: uid",
        "channelId" => "wrong or missing param: channelId",
        "channelType" => "wrong or missing param: channelType",
        "payload" => "wrong or missing param: payload",
        "messageId" => "wrong or missing param: messageId",
        "messageSeq" => "wrong or missing param: messageSeq",
        _ => "wrong param",
    }
}

/// Reads the member `params` with `read`, and detects the dialect of its keys.
fn read_params(
    envelope: &Object<'_>,
    read: impl FnOnce(&Object<'_>) -> Result<Method, Wrong>,
) -> Result<(Method, Dialect), MethodError> {
    let raw = envelope.get("params").ok_or((ErrorCode::InvalidParams, "params missing"))?;
    let params: Object<'_> =
        serde_json::from_str(raw.get()).map_err(|_| (ErrorCode::InvalidParams, "params must be an object"))?;
    let method = read(&params).map_err(|Wrong(member)| (ErrorCode::InvalidParams, wrong_text(member)))?;
    let dialect = if params.used_snake_case() { Dialect::Both } else { Dialect::Camel };
    Ok((method, dialect))
}
