//! Output for clients: CONNACK, kicks, SENDACK and RECV from workers, and the answers that the hub creates itself.

use bytes::Bytes;
use wk_link::item::{self, Body as _};
use wk_link::{Kind, Word};
use wk_telemetry::trace::{self, Step, Whose};
use wk_types::{ConnId, MessageId, MessageSeq, Place, Reason};
use wk_wire::{Sendack, decode_recv, encode};

use super::Hub;
use crate::answers::{self, refusal};
use crate::exchange::{At, CloseReason, Command, Sent};
use crate::inflight::Answer;
use crate::session::{Session, State};

/// Returns the sender and channel of a refused message. The manager shows them in its list of refused messages, and they are stored nowhere else.
fn whose(body: &Bytes, reason: Reason) -> Option<Whose> {
    let send = item::Send::decode(body).ok()?;
    Some(Whose {
        uid: send.uid.to_owned(),
        channel_id: send.channel_id.to_owned(),
        channel_type: send.channel_type.0,
        client_msg_no: send.client_msg_no.to_owned(),
        reason: reason.0,
        by: String::new(),
    })
}

impl Hub {
    /// Returns whether answers of the user worker at `from` about this connection are still valid. They are not if its bucket has moved to another
    /// worker.
    fn word(&self, from: Place, conn: ConnId) -> Word {
        let bucket = self.sessions.get(&conn).map(|session| session.bucket);
        bucket.zip(self.uplink.as_ref()).map_or(Word::Good, |(bucket, uplink)| uplink.word(from, bucket))
    }

    pub(super) fn on_connack(&mut self, from: Place, connack: &item::Connack<'_>) {
        let word = self.word(from, connack.conn);
        // Ignore a refusal from a worker that no longer owns the bucket, but keep an accepted login. The CONNECT may already be removed from the
        // link, and then no other worker would answer it.
        if word == Word::Void && !connack.reason.is_success() {
            return;
        }
        self.answer_login(connack);
        // If the bucket is moving or has moved, send the session to its new owner. That worker may have got its snapshot before this session existed,
        // or may have answered the same CONNECT with other keys.
        let session = self.sessions.get(&connack.conn).filter(|session| session.is_authenticated());
        if let Some(session) = session.filter(|_| word != Word::Good) {
            let (bucket, body) = (session.bucket, self.encoder.encode(&session.item()));
            self.tell_user(bucket, Kind::SessionUp, body, 0);
        }
    }

    fn answer_login(&mut self, connack: &item::Connack<'_>) {
        let Some(session) = self.sessions.get_mut(&connack.conn) else { return };
        let State::Waiting { id } = &mut session.state else { return };
        let id = id.take();
        if !connack.reason.is_success() {
            session.state = State::Refused;
            // COMPAT: close without an answer, so that the client retries. The JavaScript SDKs do not retry after a refusal.
            if connack.reason == Reason::SYSTEM_ERROR {
                return self.commands.push(Command::Close(session.at, CloseReason::Refused));
            }
            let frame = refusal(session.json, session.version, id.as_ref(), connack.reason, connack.time_diff_ms, &self.settings);
            self.metrics.connack.add(frame.len());
            return self.commands.push(Command::Connack(session.at, frame.into(), false));
        }
        session.device_level = connack.device_level;
        session.encrypted = connack.encrypted;
        session.aes_key = connack.aes_key;
        session.aes_iv = connack.aes_iv;
        session.proven = connack.proven;
        session.since_ms = wk_rpc::clock::monotonic_ms();
        self.scratch.clear();
        answers::connack(&mut self.scratch, session, id.as_ref(), connack, &self.settings);
        let frame = self.frames.copy(&self.scratch);
        session.state = State::Registering { connack: frame };
        let (bucket, body) = (session.bucket, self.encoder.encode(&session.item()));
        self.metrics.sessions.inc();
        self.tell_push(bucket, Kind::SessionUp, body, connack.conn.0);
    }

    /// Call this when the push worker is known to have the session. Writes the CONNACK if it is still pending, and returns the session.
    pub(super) fn open(&mut self, conn: ConnId) -> Option<&Session> {
        let session = self.sessions.get_mut(&conn).filter(|session| session.is_authenticated())?;
        if let State::Registering { connack } = &mut session.state {
            let connack = std::mem::take(connack);
            session.state = State::Open;
            self.metrics.connack.add(connack.len());
            self.commands.push(Command::Connack(session.at, connack, true));
        }
        Some(session)
    }

    pub(super) fn on_kick(&mut self, from: Place, kick: &item::Kick<'_>) {
        if self.word(from, kick.conn) == Word::Void {
            return;
        }
        let Some(session) = self.sessions.get(&kick.conn) else { return self.metrics.output_orphans.inc() };
        self.scratch.clear();
        if let Some(reason) = kick.disconnect {
            answers::disconnect(&mut self.scratch, session, reason, kick.text);
        }
        let frame = self.frames.copy(&self.scratch);
        self.commands.push(Command::Kick(session.at, frame, kick.close_after_ms));
    }

    pub(super) fn on_sendack(&mut self, ack: &item::Sendack) {
        match self.in_flight.answer(ack.message_id) {
            Answer::First(sent, ticket) => {
                if let (Some(ticket), Some(uplink)) = (ticket, &self.uplink) {
                    uplink.settle_user(ticket);
                }
                trace::answer(Step::Answered, ack.message_id, ack.reason);
                if !ack.reason.is_success() {
                    trace::refused(ack.message_id, || whose(&sent.body, ack.reason));
                }
                self.write_sendack(sent, ack.stored_id, ack.message_seq, ack.reason);
            }
            Answer::Late(ticket) => {
                self.metrics.answers_late.inc();
                if let (Some(ticket), Some(uplink)) = (ticket, &self.uplink) {
                    uplink.settle_user(ticket);
                }
            }
            Answer::Unknown => self.metrics.answers_late.inc(),
        }
    }

    pub(super) fn on_recv_out(&mut self, recv: &item::RecvOut<'_>, body: &Bytes) {
        let Some(session) = self.open(recv.conn) else { return self.metrics.output_orphans.inc() };
        let at = session.at;
        self.write(at, body.slice_ref(recv.frame));
    }

    /// Writes a frame to each of the connections. The payload of a RECV is encrypted for each connection that has keys. A frame also shows that the
    /// push worker has the session, so a pending CONNACK is written first.
    pub(super) fn on_frame(&mut self, frame: &Bytes, conns: &[ConnId]) {
        // The frame is parsed only once, because all of these connections use the same protocol version.
        let mut parsed = None;
        for conn in conns {
            let Some(session) = self.open(*conn) else {
                self.metrics.output_orphans.inc();
                continue;
            };
            let at = session.at;
            let version = session.version;
            let keys = session.keys();
            let recv = keys.as_ref().and_then(|_| *parsed.get_or_insert_with(|| decode_recv(frame, version)));
            let (Some(keys), Some(recv)) = (keys, recv) else {
                self.write(at, frame.clone());
                continue;
            };
            self.scratch.clear();
            if let Err(err) = encode::recv_sealed(&mut self.scratch, &recv, version, &keys) {
                self.metrics.item_errors.inc();
                tracing::error!(%err, "recv was not encoded");
                continue;
            }
            let sealed = self.frames.copy(&self.scratch);
            self.write(at, sealed);
        }
    }

    /// Writes a RECV or EVENT. The output limits are checked later, by the reactor.
    fn write(&mut self, at: At, frame: Bytes) {
        self.metrics.recv.add(frame.len());
        self.commands.push(Command::Write(at, frame));
    }

    /// Answers a SEND with reason 15 (system error), without waiting for its worker.
    pub(super) fn answer_self(&mut self, id: MessageId) {
        if let Some(overdue) = self.in_flight.overdue(id) {
            trace::answer(Step::Answered, id, Reason::SYSTEM_ERROR);
            self.write_sendack(overdue, id, 0, Reason::SYSTEM_ERROR);
        }
    }

    /// Writes the answer to a SEND.
    pub(super) fn write_sendack(&mut self, sent: Sent, message_id: MessageId, message_seq: MessageSeq, reason: Reason) {
        let Sent { at, client_seq, flags, id, cost, accepted_us, body } = sent;
        let Some(session) = self.sessions.get(&at.conn) else { return };
        let number = || item::Send::decode(&body).map_or("", |send| send.client_msg_no);
        let client_msg_no = if session.version.has_wide_seq() { number() } else { "" };
        let sendack = Sendack { flags, message_id, client_seq, message_seq, reason, client_msg_no };
        self.scratch.clear();
        answers::sendack(&mut self.scratch, session, id.as_deref(), &sendack);
        self.metrics.sendack.add(self.scratch.len());
        let frame = self.frames.copy(&self.scratch);
        self.commands.push(Command::Sendack(at, frame, cost, accepted_us));
    }

    pub(super) fn close(&mut self, conn: ConnId, reason: CloseReason) {
        if let Some(session) = self.sessions.get(&conn) {
            self.commands.push(Command::Close(session.at, reason));
        }
    }
}
