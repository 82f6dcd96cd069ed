//! Encodes responses to clients, in the protocol version of the connection or as JSON-RPC.

use wk_link::item::{self, ClientProtocol};
use wk_types::{JsonDialect, Reason};
use wk_wire::jsonrpc::{Id, notices, results};
use wk_wire::{Connack, Disconnect, Event, Sendack, Suback, Version, encode};

use crate::config::Settings;
use crate::session::Session;

/// Appends the response to an accepted CONNECT. Appends nothing if the CONNECT was a JSON-RPC notification.
pub fn append_connack(
    out: &mut Vec<u8>,
    session: &Session,
    id: Option<&Id>,
    connack: &item::Connack<'_>,
    settings: &Settings,
) {
    let frame = Connack {
        server_version: session.protocol.version().get(),
        time_diff: connack.time_diff_ms,
        reason: connack.reason,
        server_key: connack.server_key.to_owned(),
        salt: connack.salt.to_owned(),
        node_id: u64::from(settings.node.0),
    };
    match (session.protocol, id) {
        (ClientProtocol::JsonRpc { dialect, .. }, Some(id)) => results::connect(out, id, &frame, dialect.into()),
        (ClientProtocol::JsonRpc { .. }, None) => {}
        (ClientProtocol::Binary { version, .. }, _) => {
            if let Err(err) = encode::connack(out, &frame, version) {
                tracing::error!(%err, "connack was not encoded");
            }
        }
    }
}

/// Encodes the response to a refused CONNECT: a CONNACK in the client's protocol version, or a JSON-RPC error.
pub fn encode_login_refusal(
    protocol: ClientProtocol<Version>,
    id: Option<&Id>,
    reason: Reason,
    time_diff: i64,
    settings: &Settings,
) -> Vec<u8> {
    let mut frame = Vec::new();
    let ClientProtocol::Binary { version, .. } = protocol else {
        results::refused(&mut frame, id, reason);
        return frame;
    };
    let connack = Connack {
        server_version: version.get(),
        time_diff,
        reason,
        server_key: String::new(),
        salt: String::new(),
        node_id: u64::from(settings.node.0),
    };
    // The strings of this frame are empty, so encoding cannot fail.
    if let Err(err) = encode::connack(&mut frame, &connack, version) {
        tracing::error!(%err, "connack of a refused login was not encoded");
    }
    frame
}

/// Appends the response to a SEND. Appends nothing if the SEND was a JSON-RPC notification.
pub fn append_sendack(out: &mut Vec<u8>, protocol: ClientProtocol<Version>, id: Option<&Id>, sendack: &Sendack<'_>) {
    match (protocol, id) {
        // COMPAT: the SDKs that use these dialects take every result for a success.
        (ClientProtocol::JsonRpc { dialect, .. }, Some(_))
            if dialect != JsonDialect::V2 && !sendack.reason.is_success() =>
        {
            results::refused(out, id, sendack.reason)
        }
        (ClientProtocol::JsonRpc { dialect, .. }, Some(id)) => results::send(out, id, sendack, dialect.into()),
        (ClientProtocol::JsonRpc { .. }, None) => {}
        (ClientProtocol::Binary { version, .. }, _) if encode::sendack(out, sendack, version).is_err() => {
            // Encoding fails if the echoed `client_msg_no` is too long (only version 6 echoes it). Omit it: clients can
            // also identify the SEND by `client_seq`.
            let without_msg_no = Sendack { client_msg_no: "", ..*sendack };
            if let Err(err) = encode::sendack(out, &without_msg_no, version) {
                tracing::error!(%err, "sendack was not encoded");
            }
        }
        (ClientProtocol::Binary { .. }, _) => {}
    }
}

/// Appends the response to a SUB. Appends nothing if the SUB was a JSON-RPC notification.
pub fn append_suback(out: &mut Vec<u8>, protocol: ClientProtocol<Version>, id: Option<&Id>, suback: &Suback) {
    match (protocol, id) {
        (ClientProtocol::JsonRpc { dialect, .. }, Some(id)) => results::subscription(out, id, suback, dialect.into()),
        (ClientProtocol::JsonRpc { .. }, None) => {}
        (ClientProtocol::Binary { version, .. }, _) => {
            // The strings came from a client frame, so they fit into a frame.
            if let Err(err) = encode::suback(out, suback, version) {
                tracing::error!(%err, "suback was not encoded");
            }
        }
    }
}

/// Appends the EVENT that tells a client that it will get updates of edited messages.
pub fn append_edits_ready(out: &mut Vec<u8>, protocol: ClientProtocol<Version>) {
    let timestamp = wk_os::clock::unix_ms();
    let event = Event { id: "message_updates", kind: "message_updates.ready", timestamp, data: br#"{"enabled":true}"# };
    match protocol {
        ClientProtocol::JsonRpc { dialect, .. } => notices::event(out, &event, dialect.into()),
        ClientProtocol::Binary { version, .. } => {
            if let Err(err) = encode::event(out, &event, version) {
                tracing::error!(%err, "event was not encoded");
            }
        }
    }
}

/// Appends a DISCONNECT.
pub fn append_disconnect(out: &mut Vec<u8>, session: &Session, reason: Reason, text: &str) {
    let disconnect = Disconnect { reason, text: text.to_owned() };
    match session.protocol {
        ClientProtocol::JsonRpc { dialect, .. } => notices::disconnect(out, &disconnect, dialect.into()),
        ClientProtocol::Binary { version, .. } => {
            if let Err(err) = encode::disconnect(out, &disconnect, version) {
                tracing::error!(%err, "disconnect was not encoded");
            }
        }
    }
}
