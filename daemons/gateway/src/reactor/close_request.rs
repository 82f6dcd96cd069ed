//! Request to close a connection.

use crate::messages::CloseReason;

/// Why and how a connection is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CloseRequest {
    pub(super) reason: CloseReason,
    /// True: send the pending output, half-close the socket, and wait for the peer to close. False: close at once.
    pub(super) flush: bool,
}

impl CloseRequest {
    pub(super) const MALFORMED: Self = Self { reason: CloseReason::Malformed, flush: false };
    /// TLS error. The output is flushed, so that the client gets the TLS alert, if there is one.
    pub(super) const TLS: Self = Self { reason: CloseReason::TlsError, flush: true };

    pub(super) const fn after_flush(reason: CloseReason) -> Self {
        Self { reason, flush: true }
    }

    pub(super) const fn immediate(reason: CloseReason) -> Self {
        Self { reason, flush: false }
    }
}
