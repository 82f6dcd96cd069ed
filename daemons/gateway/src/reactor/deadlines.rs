//! Timeouts of a connection: for the login, for an idle client, and for closing.

use super::close_request::CloseRequest;
use super::conn::{Conn, ConnContext, HubRegistration, Stage};
use super::ws::{self, Opcode};
use crate::config::Settings;
use crate::messages::CloseReason;

impl Conn {
    /// True when the client has not sent anything yet.
    pub(super) fn is_silent(&self) -> bool {
        matches!(self.stage, Stage::ProxyHeader | Stage::WsUpgrade | Stage::DetectProtocol)
            && !self.is_ws
            && self.tls.is_none()
            && self.input.is_empty()
            && self.json_splitter.is_none()
    }

    /// Shortens the deadline of a client that has sent nothing yet, because the gateway is stopping. Returns the new
    /// deadline; `None`: the client has sent something.
    pub(super) fn shorten_deadline(&mut self, settings: &Settings) -> Option<u64> {
        if !self.is_silent() {
            return None;
        }
        self.close_deadline_ms = self.accepted_ms + settings.quiesce_silence_timeout_ms;
        Some(self.due_ms(settings))
    }

    /// Next time when [`Conn::on_timer`] has something to do.
    pub(super) fn due_ms(&self, settings: &Settings) -> u64 {
        match self.stage {
            Stage::ProxyHeader | Stage::WsUpgrade | Stage::DetectProtocol | Stage::AwaitingConnect => {
                let timeout_ms = if self.registration == HubRegistration::OverFdLimit {
                    settings.first_bytes_timeout_ms
                } else {
                    settings.handshake_timeout_ms
                };
                let deadline_ms =
                    (self.last_active_ms + settings.first_bytes_timeout_ms).min(self.accepted_ms + timeout_ms);
                if self.close_deadline_ms > 0 && self.is_silent() {
                    deadline_ms.min(self.close_deadline_ms)
                } else {
                    deadline_ms
                }
            }
            Stage::AwaitingConnack => {
                (self.last_active_ms + settings.login_timeout_ms).min(self.accepted_ms + settings.handshake_timeout_ms)
            }
            Stage::Open => (self.last_active_ms + settings.idle_timeout_ms).min(self.next_ping_ms(settings)),
            Stage::Kicked | Stage::Ended => self.close_deadline_ms,
        }
    }

    /// Time when the next WebSocket PING is due. Connections without WebSocket get no PINGs.
    fn next_ping_ms(&self, settings: &Settings) -> u64 {
        if self.is_ws { self.last_active_ms.max(self.last_ping_ms) + settings.ping_after_ms } else { u64::MAX }
    }

    /// Moves all deadlines of the connection back by this time.
    pub(super) fn extend_deadlines(&mut self, by_ms: u64) {
        self.accepted_ms += by_ms;
        self.last_active_ms += by_ms;
        if self.close_deadline_ms > 0 {
            self.close_deadline_ms += by_ms;
        }
    }

    /// True when no input was read for the idle timeout.
    pub(super) fn is_idle(&self, now_ms: u64, settings: &Settings) -> bool {
        self.stage == Stage::Open && self.last_active_ms + settings.idle_timeout_ms <= now_ms
    }

    /// Handles an expired timer. Returns the time for the next timer. `is_reading`: the gateway reads from the socket,
    /// and is not behind.
    pub(super) fn on_timer(&mut self, is_reading: bool, cx: &mut ConnContext<'_>) -> Result<u64, CloseRequest> {
        let deadline_ms = self.due_ms(cx.settings);
        if deadline_ms > cx.now_ms {
            return Ok(deadline_ms);
        }
        match self.stage {
            // The gateway itself has postponed the TLS handshake, so the delay is not the client's fault.
            _ if self.handshake_deferred => {
                self.accepted_ms = cx.now_ms;
                Ok(cx.now_ms + cx.settings.first_bytes_timeout_ms)
            }
            Stage::ProxyHeader | Stage::WsUpgrade | Stage::DetectProtocol if cx.quiesced && self.is_silent() => {
                Err(CloseRequest::immediate(CloseReason::Stopping))
            }
            Stage::ProxyHeader | Stage::WsUpgrade | Stage::DetectProtocol | Stage::AwaitingConnect => {
                Err(CloseRequest::immediate(if self.registration == HubRegistration::OverFdLimit {
                    CloseReason::FdLimit
                } else {
                    CloseReason::HandshakeTimeout
                }))
            }
            Stage::AwaitingConnack => {
                // Extend the deadline while logins are queued, or a needed worker is unavailable. Afterwards the login
                // gets the full timeout again. A binary login also waits for stalled storage, because the SDK for
                // Flutter does not retry.
                let extended_ms = match !self.protocol.is_json() || cx.shared.is_bucket_unavailable(self.bucket) {
                    true => cx.now_ms + cx.settings.first_bytes_timeout_ms,
                    false => cx.shared.last_login_delay_ms() + cx.settings.login_timeout_ms,
                };
                let extended_ms = extended_ms.min(self.accepted_ms + cx.settings.extended_login_timeout_ms);
                if extended_ms > cx.now_ms {
                    Ok(extended_ms)
                } else {
                    Err(self.abort(CloseRequest::immediate(CloseReason::HandshakeTimeout), cx))
                }
            }
            Stage::Open => self.on_idle(is_reading, cx),
            Stage::Kicked => Err(CloseRequest::after_flush(CloseReason::Kicked)),
            Stage::Ended => {
                if self.parked.take().is_some() {
                    cx.metrics.sends_ignored.inc();
                }
                Err(CloseRequest::immediate(CloseReason::PeerClosed))
            }
        }
    }

    /// Handles an idle client: sends a PING if one is due, and ends the connection after the idle timeout.
    fn on_idle(&mut self, is_reading: bool, cx: &mut ConnContext<'_>) -> Result<u64, CloseRequest> {
        if self.next_ping_ms(cx.settings) <= cx.now_ms {
            (self.last_ping_ms, self.awaits_pong) = (cx.now_ms, true);
            cx.metrics.ws_pings.inc();
            ws::write_header(cx.out, Opcode::Ping, 0);
        }
        if !is_reading {
            // The client does not count as idle while the gateway leaves its input unread.
            self.last_active_ms = cx.now_ms;
        } else if self.is_idle(cx.now_ms, cx.settings) {
            return Err(CloseRequest::immediate(CloseReason::IdleTimeout));
        }
        Ok(self.due_ms(cx.settings))
    }
}
