//! Decides which requests can be repeated when it is unknown whether the first attempt was carried out.

use axum::http::Method;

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
}

impl Retry {
    pub(super) fn allows(self, method: &Method) -> bool {
        self != Self::Never || matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS)
    }
}
