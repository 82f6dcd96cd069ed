//! JSON-RPC connections (client.md §14): requests, answers and notifications. A *text* is one complete JSON value in
//! the byte stream.
//!
//! A key in a request is looked up in exact camelCase first, then in any letter case, then in snake_case. If a client's
//! `connect` used snake_case, every object sent to this client has each key twice: in camelCase and in snake_case
//! ([`Dialect::Both`], client.md §14.7). Payloads are never encrypted on JSON-RPC connections.

mod object;
mod params;
mod parse;
mod payload;
mod split;
mod write;

pub mod notices;
pub mod results;

use std::fmt;

use serde_json::value::RawValue;
use wk_types::{JsonDialect, Reason};

pub use parse::{Method, Request, RpcError, parse};
pub use payload::payload_object;
pub use split::{SplitError, Splitter, Text, split};

/// Id of a request: a string or a number. The answer repeats it exactly as it was received.
#[derive(Clone)]
pub struct Id(Box<RawValue>);

impl Id {
    /// The JSON text of the id.
    #[must_use]
    pub fn as_json(&self) -> &str {
        self.0.get()
    }

    /// Creates an id from its JSON text. `None`: the text is not valid JSON.
    #[must_use]
    pub fn from_json(json: &str) -> Option<Self> {
        RawValue::from_string(json.to_owned()).ok().map(Self)
    }

    /// Creates an id from `text`, for clients and tests.
    #[must_use]
    pub fn string(text: &str) -> Self {
        let mut json = Vec::new();
        write::string(&mut json, text);
        let json = String::from_utf8_lossy(&json).into_owned();
        Self(RawValue::from_string(json).unwrap_or_else(|_| RawValue::NULL.to_owned()))
    }
}

impl PartialEq for Id {
    fn eq(&self, other: &Self) -> bool {
        self.as_json() == other.as_json()
    }
}

impl Eq for Id {}

impl fmt::Debug for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Id({})", self.as_json())
    }
}

/// Code of an error answer (client.md §14.6).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorCode {
    /// −32700: the text is not JSON. On TCP the connection is closed. On WebSocket only this message is skipped.
    Parse,
    /// −32600: the text is not an object, or it has a wrong `jsonrpc` version, an invalid id, or no method.
    InvalidRequest,
    /// −32601: the method is unknown.
    MethodNotFound,
    /// −32602: missing or wrong params, bad base64.
    InvalidParams,
    /// −32603: internal error.
    Internal,
    /// A `connect` or a `send` was refused. The error code is the reason code.
    Reason(Reason),
}

impl ErrorCode {
    /// The number.
    #[must_use]
    pub fn code(self) -> i32 {
        match self {
            Self::Parse => -32_700,
            Self::InvalidRequest => -32_600,
            Self::MethodNotFound => -32_601,
            Self::InvalidParams => -32_602,
            Self::Internal => -32_603,
            Self::Reason(reason) => i32::from(reason.0),
        }
    }
}

/// Form of the keys in everything that is sent to a connection (client.md §14.7).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Dialect {
    /// camelCase.
    #[default]
    Camel,
    /// Each key in camelCase and in snake_case.
    Both,
}

impl From<JsonDialect> for Dialect {
    fn from(dialect: JsonDialect) -> Self {
        if dialect.has_snake_case() { Self::Both } else { Self::Camel }
    }
}

#[cfg(test)]
mod tests;
