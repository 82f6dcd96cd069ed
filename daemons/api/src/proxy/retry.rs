//! Decides which requests can be repeated when it is unknown whether the first attempt was carried out.

use axum::http::Method;
use wk_business::dto::scan::{Node, scan};

/// Whether a follower repeats a request after it has lost the serving node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// The caller is told that the outcome is unknown, unless the method only reads.
    Never,
    /// The route only reads, or has the same result when repeated.
    Idempotent,
    /// The route stores messages. The follower adds a `client_msg_no` to messages without one, so that a repeated
    /// message is stored once.
    WithMsgNo,
    /// Like `Idempotent`, unless the body has `mark_unread`. A repeated mark could undo a later read.
    UnlessMark,
}

impl Retry {
    pub(super) fn allows(self, method: &Method) -> bool {
        self != Self::Never || matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS)
    }
}

/// Whether a body sets `mark_unread`. An incomplete or malformed body does not, because no node carries it out.
pub(super) fn marks_unread(body: &[u8]) -> bool {
    let without_bom = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    let Ok(Node::Object(members)) = scan(without_bom) else { return false };
    members.iter().any(|(name, value)| {
        name.eq_ignore_ascii_case("mark_unread") && !matches!(value, Node::Null | Node::Bool(false))
    })
}
