//! Sessions that gateways report.

use wk_link::item::Session;
use wk_wire::Version;
use wk_wire::crypto::SessionKeys;

pub use wk_link::gateways::{GatewayIncarnation, GatewayTracker, SessionFilter};

/// True when a client supports EVENTs, and so gets the text of a stream while it is written.
pub fn supports_events(is_json: bool, version: Version) -> bool {
    is_json || version.has_event()
}

/// Session keys that a gateway reported; `None` if payloads are not encrypted.
pub fn session_keys(session: &Session<'_>) -> Option<SessionKeys> {
    if !session.protocol.is_encrypted() {
        return None;
    }
    SessionKeys::from_bytes([session.aes_key, session.aes_iv].as_flattened())
}
