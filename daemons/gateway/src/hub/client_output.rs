//! Output for clients: CONNACK, kicks, SENDACK and RECV from workers, and the responses that the hub creates itself.

use bytes::Bytes;
use wk_link::item::{self, Body as _};
use wk_link::{Kind, ResponseValidity, TokenRequirement};
use wk_telemetry::trace::{self, RefusedMessage, Step};
use wk_types::{ConnId, MessageId, MessageSeq, ProcessAddr, Reason};
use wk_wire::{Sendack, decode_recv};

use super::Hub;
use crate::inflight::AckOutcome;
use crate::messages::{CloseReason, ConnLocation, PendingSend};
use crate::reactor::Command;
use crate::responses::{self, encode_login_refusal};
use crate::session::{LoginState, Session};
use crate::tokens::PushToken;

/// Returns the sender and channel of a refused message. The manager shows them in its list of refused messages, and
/// they are stored nowhere else.
fn refusal_details(body: &Bytes, reason: Reason) -> Option<RefusedMessage> {
    let send = item::Send::decode(body).ok()?;
    Some(RefusedMessage {
        uid: send.uid.to_owned(),
        channel_id: send.channel_id.to_owned(),
        channel_type: send.channel_type.0,
        client_msg_no: send.client_msg_no.to_owned(),
        reason: reason.0,
        refused_by: String::new(),
    })
}

impl Hub {
    /// Returns whether responses of the user worker at `from` about this connection are still valid. They are not if
    /// its bucket has moved to another worker.
    fn response_validity(&self, from: ProcessAddr, conn: ConnId) -> ResponseValidity {
        let bucket = self.sessions.get(&conn).map(|session| session.bucket);
        bucket
            .zip(self.uplink.as_ref())
            .map_or(ResponseValidity::Valid, |(bucket, uplink)| uplink.response_validity(from, bucket))
    }

    pub(super) fn on_connack(&mut self, from: ProcessAddr, connack: &item::Connack<'_>) {
        self.logins.on_response(connack.conn);
        let validity = self.response_validity(from, connack.conn);
        // Ignore a refusal from a worker that no longer owns the bucket, but keep an accepted login. The CONNECT may
        // already be removed from the link, and then no other worker would answer it.
        if validity == ResponseValidity::Stale && !connack.reason.is_success() {
            return;
        }
        self.respond_to_login(connack);
        // If the bucket is moving or has moved, send the session to its new owner. That worker may have got its
        // snapshot before this session existed, or may have answered the same CONNECT with other keys.
        if validity != ResponseValidity::Valid
            && let Some(session) = self.sessions.get(&connack.conn)
            && session.is_authenticated()
        {
            let bucket = session.bucket;
            let body = self.encoder.encode(&session.to_item());
            self.send_to_user_worker(bucket, Kind::SessionUp, body);
        }
    }

    fn respond_to_login(&mut self, connack: &item::Connack<'_>) {
        let Some(session) = self.sessions.get_mut(&connack.conn) else { return };
        let LoginState::Authenticating { id } = &mut session.state else { return };
        // The worker has not checked a token that is required: this gateway was given stricter settings after it had
        // sent the CONNECT, or the worker ignores the requirement. The client may have a valid token, so it is not
        // refused, and tries again. The state stays, so that the worker learns of the close.
        if connack.reason.is_success()
            && !connack.has_valid_token
            && self.settings.token_policy.requirement(&session.uid) == TokenRequirement::Always
        {
            return self.commands.push(Command::Close(session.location, CloseReason::Refused));
        }
        let id = id.take();
        if !connack.reason.is_success() {
            session.state = LoginState::Refused;
            // The client should retry. Whether it then needs a CONNACK depends on its transport.
            if connack.reason == Reason::SYSTEM_ERROR {
                return self.commands.push(Command::Close(session.location, CloseReason::Refused));
            }
            let frame = encode_login_refusal(
                session.protocol,
                id.as_ref(),
                connack.reason,
                connack.time_diff_ms,
                &self.settings,
            );
            self.metrics.connack.add(frame.len());
            return self.commands.push(Command::Connack(session.location, frame.into(), false));
        }
        session.device_level = connack.device_level;
        session.protocol = session.protocol.with_encryption(connack.encrypted);
        session.aes_key = connack.aes_key;
        session.aes_iv = connack.aes_iv;
        session.has_valid_token = connack.has_valid_token;
        session.login_ms = wk_os::clock::monotonic_ms();
        self.scratch.clear();
        responses::append_connack(&mut self.scratch, session, id.as_ref(), connack, &self.settings);
        let frame = self.frame_encoder.copy(&self.scratch);
        session.state = LoginState::Registering { connack: frame };
        let bucket = session.bucket;
        let body = self.encoder.encode(&session.to_item());
        self.metrics.sessions.inc();
        self.send_to_push_worker(bucket, Kind::SessionUp, body, Some(PushToken::Session(connack.conn)));
    }

    /// Call this when the push worker is known to have the session. Writes the CONNACK if it is still pending, and
    /// returns the session.
    pub(super) fn open_session(&mut self, conn: ConnId) -> Option<&Session> {
        let session = self.sessions.get_mut(&conn).filter(|session| session.is_authenticated())?;
        if let LoginState::Registering { connack } = &mut session.state {
            let connack = std::mem::take(connack);
            session.state = LoginState::Open;
            self.metrics.connack.add(connack.len());
            self.commands.push(Command::Connack(session.location, connack, true));
        }
        Some(session)
    }

    pub(super) fn on_kick(&mut self, from: ProcessAddr, kick: &item::Kick<'_>) {
        if self.response_validity(from, kick.conn) == ResponseValidity::Stale {
            return;
        }
        let Some(session) = self.sessions.get(&kick.conn) else { return self.metrics.output_orphans.inc() };
        self.scratch.clear();
        if let Some(reason) = kick.disconnect_reason {
            responses::append_disconnect(&mut self.scratch, session, reason, kick.text);
        }
        let frame = self.frame_encoder.copy(&self.scratch);
        self.commands.push(Command::Kick(session.location, frame, kick.close_after_ms));
    }

    pub(super) fn on_sendack(&mut self, ack: &item::Sendack) {
        let (outcome, ticket) = self.in_flight.on_sendack(ack);
        if let Some(ticket) = ticket
            && let Some(uplink) = &self.uplink
        {
            uplink.settle_user_item(ticket);
        }
        match outcome {
            AckOutcome::Respond(pending) => self.respond_to_send(pending, ack),
            AckOutcome::Held => {}
            AckOutcome::Late => self.metrics.late_sendacks.inc(),
        }
        self.write_held_sendacks(self.now_ms);
    }

    /// Writes the responses that no longer wait for an earlier one.
    pub(super) fn write_held_sendacks(&mut self, now_ms: u64) {
        while let Some((pending, ack)) = self.in_flight.release_held(now_ms) {
            self.respond_to_send(pending, &ack);
        }
    }

    fn respond_to_send(&mut self, pending: PendingSend, ack: &item::Sendack) {
        trace::record_response(Step::Responded, ack.message_id, ack.reason);
        if !ack.reason.is_success() {
            trace::record_refusal(ack.message_id, || refusal_details(&pending.body, ack.reason));
        }
        self.write_sendack(pending, ack.stored_id, ack.message_seq, ack.reason);
    }

    /// Writes a frame to each of the connections. The payload of a RECV is encrypted for each connection that has keys.
    /// A frame also shows that the push worker has the session, so a pending CONNACK is written first.
    pub(super) fn on_frame(&mut self, frame: &Bytes, conns: &[ConnId]) {
        // The frame is parsed only once, because all of these connections use the same protocol version.
        let mut parsed = None;
        for conn in conns {
            let Some(session) = self.open_session(*conn) else {
                self.metrics.output_orphans.inc();
                continue;
            };
            let location = session.location;
            let version = session.protocol.version();
            if let Some(keys) = session.keys() {
                let (recv, _) = parsed.get_or_insert_with(|| (decode_recv(frame, version), version));
                if recv.is_some() {
                    self.sealed_receivers.push((location, keys));
                    continue;
                }
            }
            self.write_recv(location, frame.clone());
        }
        let Some((Some(recv), version)) = parsed else { return };
        let sealed = self.sealer.seal(&recv, version, &self.sealed_receivers, |location, frame| {
            self.metrics.recv.add(frame.len());
            self.commands.push(Command::WriteRecv(*location, self.frame_encoder.copy(frame)));
        });
        self.sealed_receivers.clear();
        if let Err(err) = sealed {
            self.metrics.item_errors.inc();
            tracing::error!(%err, "recv was not encoded");
        }
    }

    /// Writes a RECV or EVENT. The output limits are checked later, by the reactor.
    fn write_recv(&mut self, location: ConnLocation, frame: Bytes) {
        self.metrics.recv.add(frame.len());
        self.commands.push(Command::WriteRecv(location, frame));
    }

    /// Responds to a SEND with reason 15 (system error), without waiting for its worker.
    pub(super) fn fail_send(&mut self, id: MessageId) {
        if let Some(overdue) = self.in_flight.mark_responded(id) {
            trace::record_response(Step::Responded, id, Reason::SYSTEM_ERROR);
            self.write_sendack(overdue, id, 0, Reason::SYSTEM_ERROR);
            self.write_held_sendacks(self.now_ms);
        }
    }

    /// Refuses a SEND that was taken back from its link. Does nothing if it belongs to another hub.
    pub fn refuse_unsent(&mut self, id: MessageId) {
        self.in_flight.mark_settled(id);
        self.fail_send(id);
    }

    /// Writes the response to a SEND.
    pub(super) fn write_sendack(
        &mut self,
        pending: PendingSend,
        message_id: MessageId,
        message_seq: MessageSeq,
        reason: Reason,
    ) {
        let PendingSend { location, client_seq, flags, id, size_bytes, accepted_us, body } = pending;
        let Some(session) = self.sessions.get_mut(&location.conn) else {
            // Admission control counts the SEND as in flight until this command.
            return self.commands.push(Command::Sendack(location, Bytes::new(), size_bytes, accepted_us));
        };
        session.last_sendack_ms = Some(self.now_ms);
        let client_msg_no = if session.protocol.version().has_wide_seq() {
            item::Send::decode(&body).map_or("", |send| send.client_msg_no)
        } else {
            ""
        };
        let sendack = Sendack { flags, message_id, client_seq, message_seq, reason, client_msg_no };
        self.scratch.clear();
        responses::append_sendack(&mut self.scratch, session.protocol, id.as_deref(), &sendack);
        self.metrics.sendack.add(self.scratch.len());
        if reason != Reason::SUCCESS {
            self.metrics.sends_refused.inc();
        }
        let frame = self.frame_encoder.copy(&self.scratch);
        self.commands.push(Command::Sendack(location, frame, size_bytes, accepted_us));
    }

    pub(super) fn close(&mut self, conn: ConnId, reason: CloseReason) {
        if let Some(session) = self.sessions.get(&conn) {
            self.commands.push(Command::Close(session.location, reason));
        }
    }
}
