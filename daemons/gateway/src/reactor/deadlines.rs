//! Timeouts of a connection: for the login, for an idle client, and for closing.

use super::conn::{Conn, Cx, End, Stage, Standing};
use super::ws::{self, Opcode};
use crate::config::Settings;
use crate::exchange::CloseReason;

impl Conn {
    /// True when the client has not sent anything yet.
    pub(super) fn is_silent(&self) -> bool {
        matches!(self.stage, Stage::Start | Stage::Upgrade | Stage::Detect)
            && !self.is_ws
            && self.tls.is_none()
            && self.input.is_empty()
            && self.splitter.is_none()
    }

    /// Shortens the deadline of a client that has sent nothing yet, because the gateway is stopping. Returns the new deadline; `None`: the client has
    /// sent something.
    pub(super) fn hurry(&mut self, settings: &Settings) -> Option<u64> {
        self.is_silent().then(|| {
            self.close_ms = self.accepted_ms + settings.silent_ms;
            self.due_ms(settings)
        })
    }

    /// Next time when [`Conn::on_timer`] has something to do.
    pub(super) fn due_ms(&self, settings: &Settings) -> u64 {
        match self.stage {
            Stage::Start | Stage::Upgrade | Stage::Detect | Stage::Login => {
                let most = if self.standing == Standing::NoRoom { settings.first_bytes_ms } else { settings.handshake_ms };
                let due = (self.active_ms + settings.first_bytes_ms).min(self.accepted_ms + most);
                if self.close_ms > 0 && self.is_silent() { due.min(self.close_ms) } else { due }
            }
            Stage::Waiting => (self.active_ms + settings.login_ms).min(self.accepted_ms + settings.handshake_ms),
            Stage::Open => (self.active_ms + settings.idle_ms).min(self.ping_ms(settings)),
            Stage::Kicked | Stage::Ended => self.close_ms,
        }
    }

    /// Time when the next WebSocket PING is due. Connections without WebSocket get no PINGs.
    fn ping_ms(&self, settings: &Settings) -> u64 {
        if self.is_ws { self.active_ms.max(self.pinged_ms) + settings.ping_after_ms } else { u64::MAX }
    }

    /// Moves all deadlines of the connection back by this time.
    pub(super) fn postpone(&mut self, by_ms: u64) {
        self.accepted_ms += by_ms;
        self.active_ms += by_ms;
        if self.close_ms > 0 {
            self.close_ms += by_ms;
        }
    }

    /// True when no input was read for the idle timeout.
    pub(super) fn is_idle(&self, now_ms: u64, settings: &Settings) -> bool {
        self.stage == Stage::Open && self.active_ms + settings.idle_ms <= now_ms
    }

    /// Handles an expired timer. Returns the time for the next timer. `reading`: the gateway reads from the socket, and is not behind.
    pub(super) fn on_timer(&mut self, reading: bool, cx: &mut Cx<'_>) -> Result<u64, End> {
        let due = self.due_ms(cx.settings);
        if due > cx.now_ms {
            return Ok(due);
        }
        match self.stage {
            // The gateway itself has postponed the TLS handshake, so the delay is not the client's fault.
            _ if self.put_off => Ok(cx.now_ms + cx.settings.first_bytes_ms),
            Stage::Start | Stage::Upgrade | Stage::Detect if cx.quiesced && self.is_silent() => Err(End::at_once(CloseReason::Stopping)),
            Stage::Start | Stage::Upgrade | Stage::Detect | Stage::Login => {
                Err(End::at_once(if self.standing == Standing::NoRoom { CloseReason::Full } else { CloseReason::Handshake }))
            }
            Stage::Waiting => {
                // Extend the deadline while a needed worker is unavailable. After the worker returns, the login gets the full timeout again.
                let until = match cx.shared.is_away(self.bucket) {
                    true => cx.now_ms + cx.settings.first_bytes_ms,
                    false => cx.shared.returned_ms() + cx.settings.login_ms,
                };
                let until = until.min(self.accepted_ms + cx.settings.away_ms);
                if until > cx.now_ms { Ok(until) } else { Err(End::at_once(CloseReason::Handshake)) }
            }
            Stage::Open => self.on_silence(reading, cx),
            Stage::Kicked => Err(End::after_flush(CloseReason::Kicked)),
            Stage::Ended => {
                if self.parked.take().is_some() {
                    cx.metrics.sends_ignored.inc();
                }
                Err(End::at_once(CloseReason::Peer))
            }
        }
    }

    /// Handles an idle client: sends a PING if one is due, and ends the connection after the idle timeout.
    fn on_silence(&mut self, reading: bool, cx: &mut Cx<'_>) -> Result<u64, End> {
        if self.ping_ms(cx.settings) <= cx.now_ms {
            (self.pinged_ms, self.ping_open) = (cx.now_ms, true);
            cx.metrics.ws_pings.inc();
            ws::put_head(cx.out, Opcode::Ping, 0);
        }
        if !reading {
            // The client does not count as idle while the gateway leaves its input unread.
            self.active_ms = cx.now_ms;
        } else if self.is_idle(cx.now_ms, cx.settings) {
            return Err(End::at_once(CloseReason::Idle));
        }
        Ok(self.due_ms(cx.settings))
    }
}
