//! State machine of one connection. It takes received bytes and answers from workers, and produces events and output. It uses no socket and no clock.
//!
//! The protocol layers have their own modules: [`super::stream`] (PROXY header, TLS, HTTP upgrade, WebSocket), [`super::frames`] (binary protocol)
//! and [`super::json`] (JSON-RPC). This module has what they share: the stage, the limits and the answers.
//!
//! A frame that cannot be processed yet is *parked*: it is buffered as it was received.
//!
//! INVARIANT: while a SEND is parked, every later SEND of the connection is parked behind it. Other frames may overtake parked SENDs.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use wk_link::item::{self, Encoder, Receipt};
use wk_types::{Bucket, Reason};
use wk_wire::jsonrpc::{Dialect, Id, Splitter};
use wk_wire::{Connect, Recvack, SendRef, Version, ids};

use super::ids::Ids;
use super::tls::{Secure, Tls};
use super::ws::{self, Opcode};
use crate::answers::refusal;
use crate::config::Settings;
use crate::exchange::{At, CloseReason, Event, Login, SendEvent, Sent, Shared, Transport};
use crate::limits::{PARKED_BEFORE_LOGIN_BYTES_MAX, RECVS_OPEN_MAX};
use crate::metrics::Metrics;
use crate::traffic::Traffic;

mod handover;

/// Stage of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// A PROXY header may come first.
    Start,
    /// Waits for the head of a WebSocket upgrade.
    Upgrade,
    /// Waits for the first byte of the client protocol, which shows whether it is binary or JSON-RPC.
    Detect,
    /// Waits for the CONNECT.
    Login,
    /// The hub has the CONNECT. Later frames are parked until the CONNACK.
    Waiting,
    /// Authenticated.
    Open,
    /// Authenticated, but being kicked: SENDs are ignored.
    Kicked,
    /// Ended: input is discarded.
    Ended,
}

/// Whether the hub knows a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    /// Unknown to the hub: the client has not sent its CONNECT yet, or the end of the connection was already reported.
    New,
    /// Unknown to the hub. Its login will be refused, because the gateway has no free file descriptors for clients.
    NoRoom,
    /// The hub has the CONNECT, so the end of the connection must be reported to it.
    Known,
}

/// Why and how a connection is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct End {
    pub(super) reason: CloseReason,
    /// True: send the pending output, half-close the socket, and wait for the peer to close. False: close at once.
    pub(super) flush: bool,
}

impl End {
    pub(super) const MALFORMED: Self = Self { reason: CloseReason::Malformed, flush: false };
    /// TLS error. The output is flushed, so that the client gets the TLS alert, if there is one.
    pub(super) const TLS: Self = Self { reason: CloseReason::Tls, flush: true };

    pub(super) const fn after_flush(reason: CloseReason) -> Self {
        Self { reason, flush: true }
    }

    pub(super) const fn at_once(reason: CloseReason) -> Self {
        Self { reason, flush: false }
    }
}

/// Context for handling one connection. `out` belongs to the connection; all other fields are borrowed from the reactor.
pub(super) struct Cx<'a> {
    /// Output of this connection, ready for its socket.
    pub(super) out: &'a mut Vec<u8>,
    pub(super) events: &'a mut Vec<Event>,
    pub(super) encoder: &'a mut Encoder,
    pub(super) ids: &'a mut Ids,
    pub(super) settings: &'a Settings,
    pub(super) shared: &'a Shared,
    pub(super) metrics: &'a Metrics,
    /// Scratch buffers: `scratch` for encoding a frame, `unmasked` for a decoded WebSocket payload.
    pub(super) scratch: &'a mut Vec<u8>,
    pub(super) unmasked: &'a mut Vec<u8>,
    /// Buffer for TLS records that are being decrypted.
    pub(super) records: &'a mut Vec<u8>,
    /// Settings of the listeners with TLS.
    pub(super) secure: Option<&'a Secure>,
    /// Number of TLS handshake steps that the reactor may still do in this round.
    pub(super) handshakes: &'a mut u32,
    pub(super) now_ms: u64,
    pub(super) now_us: u64,
    /// The gateway is stopping: no more SENDs are passed to workers.
    pub(super) quiesced: bool,
}

/// SENDs that are held back, as they were received.
#[derive(Debug, Default)]
pub(super) struct Parked {
    pub(super) bytes: Vec<u8>,
    /// Offset in `bytes` of the first SEND that is still held back.
    pub(super) at: usize,
}

/// State machine of a connection.
#[derive(Debug)]
pub(super) struct Conn {
    pub(super) at: At,
    pub(super) stage: Stage,
    pub(super) listener: Transport,
    pub(super) json: bool,
    pub(super) standing: Standing,
    /// True while the connection waits for [`crate::exchange::Command::Resume`]. The causes are a lack of message ids, a full link, or a TLS
    /// handshake that is delayed by a handover to a new gateway program.
    pub(super) starved: bool,
    pub(super) version: Version,
    pub(super) dialect: Dialect,
    pub(super) bucket: Bucket,
    /// Set by the CONNECT.
    pub(super) uid: Box<str>,
    /// Address of the client. If a trusted proxy reports one, it replaces the address of the socket.
    pub(super) peer: SocketAddr,
    /// TLS session, once its first record has arrived. Temporarily `None` while records are being decrypted.
    pub(super) tls: Option<Box<Tls>>,
    /// A step of the TLS handshake was postponed to the next round.
    pub(super) put_off: bool,
    /// The upgrade to WebSocket is done.
    pub(super) is_ws: bool,
    /// WebSocket decoder, once the upgrade is done. Temporarily `None` while it is in use.
    pub(super) ws: Option<Box<ws::Decoder>>,
    /// Set for JSON-RPC over TCP.
    pub(super) splitter: Option<Box<Splitter>>,
    /// Received bytes of an incomplete header, frame or JSON text.
    pub(super) input: Vec<u8>,
    pub(super) parked: Option<Box<Parked>>,
    sends_open: u32,
    sends_open_bytes: u32,
    /// Number of RECVs that are written and not acknowledged, capped at [`RECVS_OPEN_MAX`]. A RECVACK is passed to the push worker only if this is
    /// above 0.
    recvs_open: u16,
    /// Number of unanswered SUBs and UNSUBs.
    pub(super) subs_open: u16,
    /// Traffic since the login.
    pub(super) traffic: Traffic,
    pub(super) accepted_ms: u64,
    /// Time when the client last sent something. PONGs that answer the gateway's PINGs do not count. Unit: monotonic ms.
    pub(super) active_ms: u64,
    /// Time when the gateway last sent a WebSocket PING; 0: never. Unit: monotonic ms.
    pub(super) pinged_ms: u64,
    /// The client has not answered the last WebSocket PING yet.
    pub(super) ping_open: bool,
    /// Deadline for closing the connection; 0: none. Set for a kick, for a connection that is ending, and for a client that has sent nothing when the
    /// gateway stops. Unit: monotonic ms.
    pub(super) close_ms: u64,
}

impl Conn {
    pub(super) fn new(at: At, listener: Transport, peer: SocketAddr, settings: &Settings, now_ms: u64) -> Self {
        use wk_wire::detect::ProxyMode;
        let proxy = match settings.proxy {
            ProxyMode::Off => false,
            ProxyMode::Auto => settings.trusts(peer.ip()),
            // The connection is closed at its first bytes if it has no PROXY header, or if its peer is not trusted.
            ProxyMode::Required => true,
        };
        let mut conn = Self {
            at,
            stage: Stage::Start,
            listener,
            json: false,
            standing: Standing::New,
            starved: false,
            version: Version::default(),
            dialect: Dialect::Camel,
            bucket: Bucket::default(),
            uid: Box::default(),
            peer,
            tls: None,
            put_off: false,
            is_ws: false,
            ws: None,
            splitter: None,
            input: Vec::new(),
            parked: None,
            sends_open: 0,
            sends_open_bytes: 0,
            recvs_open: 0,
            subs_open: 0,
            traffic: Traffic::default(),
            accepted_ms: now_ms,
            active_ms: now_ms,
            pinged_ms: 0,
            ping_open: false,
            close_ms: 0,
        };
        if !proxy {
            conn.skip_proxy();
        }
        conn
    }

    /// Sets the stage that follows a PROXY header.
    pub(super) fn skip_proxy(&mut self) {
        self.stage = if self.listener.is_ws() { Stage::Upgrade } else { Stage::Detect };
    }

    /// False while the connection has too much unprocessed input. The reactor then stops reading from it.
    pub(super) fn wants_read(&self, settings: &Settings) -> bool {
        match self.stage {
            Stage::Waiting => self.parked_bytes() + self.input.len() < PARKED_BEFORE_LOGIN_BYTES_MAX,
            Stage::Ended => true,
            _ => self.parked_bytes() < settings.parked_bytes_max,
        }
    }

    /// Memory for received bytes that are not processed yet. Unit: bytes.
    pub(super) fn held_input(&self) -> usize {
        self.input.capacity() + self.parked.as_ref().map_or(0, |parked| parked.bytes.capacity())
    }

    pub(super) fn parked_bytes(&self) -> usize {
        self.parked.as_ref().map_or(0, |p| p.bytes.len() - p.at)
    }

    /// Handles a parsed CONNECT.
    pub(super) fn login(&mut self, connect: Connect, id: Option<Id>, dialect: Dialect, len: usize, cx: &mut Cx<'_>) -> Result<(), End> {
        cx.metrics.connect.add(len);
        self.version = Version::negotiate(connect.version);
        self.dialect = dialect;
        let refused = if self.standing == Standing::NoRoom { Some((Reason::SYSTEM_ERROR, CloseReason::Full)) } else { None };
        if let Some((reason, why)) = refused.or_else(|| Some((ids::check_connect(&connect).err()?, CloseReason::Refused))) {
            self.refuse(&connect, id.as_ref(), reason, cx);
            return Err(End::after_flush(why));
        }
        self.uid = connect.uid.as_str().into();
        self.bucket = Bucket::of(&self.uid);
        self.stage = Stage::Waiting;
        self.standing = Standing::Known;
        cx.events.push(Event::Login(Box::new(Login {
            at: self.at,
            connect,
            version: self.version,
            json: self.json,
            dialect,
            id,
            peer: self.peer.to_string(),
            accepted_ms: self.accepted_ms,
            bucket: self.bucket,
        })));
        Ok(())
    }

    /// Writes a CONNACK that refuses the login.
    fn refuse(&mut self, connect: &Connect, id: Option<&Id>, reason: Reason, cx: &mut Cx<'_>) {
        let time_diff = wk_rpc::clock::unix_ms().saturating_sub(connect.client_timestamp);
        let frame = refusal(self.json, self.version, id, reason, time_diff, cx.settings);
        cx.metrics.connack.add(frame.len());
        self.put(&frame, cx);
    }

    /// Marks the connection as logged in after its CONNACK was written, and handles the frames that were parked during the login.
    pub(super) fn open(&mut self, cx: &mut Cx<'_>) -> Result<(), End> {
        self.stage = Stage::Open;
        self.traffic = Traffic::AFTER_LOGIN;
        match self.parked.take() {
            Some(parked) if self.json => self.json_texts(parked.bytes.get(parked.at..).unwrap_or_default(), cx),
            Some(parked) => self.binary_frames(parked.bytes.get(parked.at..).unwrap_or_default(), cx).map(drop),
            None => Ok(()),
        }
    }

    /// Removes an answered SEND from the counts of unanswered SENDs, then passes on parked SENDs.
    pub(super) fn release(&mut self, cost: u32, cx: &mut Cx<'_>) -> Result<(), End> {
        debug_assert!(self.sends_open > 0, "an answer belongs to an open send");
        self.sends_open = self.sends_open.saturating_sub(1);
        self.sends_open_bytes = self.sends_open_bytes.saturating_sub(cost);
        self.unpark(cx)
    }

    /// Passes on parked SENDs, as far as the limits allow.
    pub(super) fn unpark(&mut self, cx: &mut Cx<'_>) -> Result<(), End> {
        self.starved = false;
        let Some(mut parked) = self.parked.take_if(|_| matches!(self.stage, Stage::Open | Stage::Ended)) else { return Ok(()) };
        while let Some(rest) = parked.bytes.get(parked.at..).filter(|rest| !rest.is_empty()) {
            let taken = if self.json { self.unpark_text(rest, cx)? } else { self.unpark_frame(rest, cx)? };
            if taken == 0 {
                break;
            }
            parked.at += taken;
        }
        if parked.at < parked.bytes.len() {
            if parked.at > parked.bytes.len() / 2 {
                parked.bytes.drain(..parked.at);
                parked.at = 0;
            }
            self.parked = Some(parked);
        }
        Ok(())
    }

    /// Parks a binary frame or a JSON text.
    pub(super) fn park(&mut self, raw: &[u8]) {
        self.parked.get_or_insert_default().bytes.extend_from_slice(raw);
    }

    /// True when a SEND of `cost` bytes may be passed to a worker now. The limits for unanswered SENDs do not apply to an ended connection: it gets
    /// no more answers, so its counts would never decrease.
    pub(super) fn may_send(&mut self, cost: usize, cx: &Cx<'_>) -> bool {
        let room = self.sends_open < cx.settings.sends_open_max;
        let bytes = cost.saturating_add(self.sends_open_bytes as usize) <= cx.settings.sends_open_bytes_max as usize;
        if self.stage != Stage::Ended && !(room && (bytes || self.sends_open == 0)) {
            return false;
        }
        let held = cx.quiesced || cx.shared.hold.load(Ordering::Relaxed) || cx.ids.is_empty();
        if held && !self.starved {
            self.starved = true;
            cx.metrics.sends_starved.inc();
        }
        !held
    }

    /// Passes on a SEND. The caller has checked [`Conn::may_send`].
    pub(super) fn send(&mut self, send: &SendRef<'_>, id: Option<Id>, cost: usize, cx: &mut Cx<'_>) {
        let Some(message_id) = cx.ids.take() else { return };
        let body: Bytes = cx.encoder.encode(&item::Send {
            conn: self.at.conn,
            message_id,
            accepted_ms: cx.now_ms,
            flags: send.flags.get(),
            setting: send.setting.get(),
            client_seq: send.client_seq,
            expire: send.expire,
            channel_type: send.channel_type,
            uid: &self.uid,
            channel_id: send.channel_id,
            client_msg_no: send.client_msg_no,
            stream_no: send.stream_no,
            topic: send.topic,
            msg_key: send.msg_key,
            payload: send.payload,
        });
        cx.metrics.send.add(cost);
        self.traffic.received.message(cost);
        let cost = u32::try_from(cost).unwrap_or(u32::MAX);
        self.sends_open += 1;
        self.sends_open_bytes = self.sends_open_bytes.saturating_add(cost);
        let sent =
            Sent { at: self.at, client_seq: send.client_seq, flags: send.flags, id: id.map(Box::new), cost, accepted_us: cx.now_us, body };
        cx.events.push(Event::Send(SendEvent { bucket: self.bucket, message_id, accepted_ms: cx.now_ms, sent }));
    }

    /// Writes a RECV, and allows one more RECVACK.
    pub(super) fn recv(&mut self, frame: &[u8], cx: &mut Cx<'_>) {
        self.recvs_open = (self.recvs_open + 1).min(RECVS_OPEN_MAX);
        self.traffic.sent.message(frame.len());
        put_framed(cx.out, self.is_ws, self.json, frame);
    }

    /// Handles a RECVACK. If the client sends more RECVACKs than it has got RECVs, the extra ones are ignored (client.md §8.7).
    pub(super) fn recvack(&mut self, ack: &Recvack, len: usize, cx: &mut Cx<'_>) {
        let Some(left) = self.recvs_open.checked_sub(1) else { return cx.metrics.recvacks_ignored.inc() };
        self.recvs_open = left;
        cx.metrics.recvack.add(len);
        let receipt = Receipt { conn: self.at.conn, message_id: ack.message_id, message_seq: ack.message_seq };
        cx.events.push(Event::Recvack(self.bucket, receipt));
    }

    /// Writes one binary frame or JSON text. On a WebSocket, each one is sent as a separate message.
    pub(super) fn put(&mut self, frame: &[u8], cx: &mut Cx<'_>) {
        if !frame.is_empty() {
            self.traffic.sent.packet(frame.len());
        }
        put_framed(cx.out, self.is_ws, self.json, frame);
    }

    /// Writes the frame that `write` encodes into the scratch buffer. Otherwise the same as [`Conn::put`].
    pub(super) fn put_with(&mut self, cx: &mut Cx<'_>, write: impl FnOnce(&mut Vec<u8>)) {
        cx.scratch.clear();
        write(cx.scratch);
        self.traffic.sent.packet(cx.scratch.len());
        put_framed(cx.out, self.is_ws, self.json, cx.scratch);
    }

    /// True when the hub knows the connection, so that its end must be reported.
    pub(super) fn is_known(&self) -> bool {
        self.standing == Standing::Known
    }

    /// Marks the connection as ended, and frees its input buffers. Parked SENDs of a logged-in client are kept, and are still passed to the workers.
    pub(super) fn end(&mut self, close_ms: u64) {
        self.parked.take_if(|_| self.stage != Stage::Open);
        self.stage = Stage::Ended;
        self.close_ms = close_ms;
        self.input = Vec::new();
        self.splitter = None;
        self.put_off = false;
    }

    /// Marks the connection as kicked, to be closed at `close_ms`. After several kicks, the earliest time applies.
    pub(super) fn kick(&mut self, close_ms: u64, metrics: &Metrics) {
        self.close_ms = if self.stage == Stage::Kicked { close_ms.min(self.close_ms) } else { close_ms };
        self.stage = Stage::Kicked;
        if self.parked.take().is_some() {
            metrics.sends_ignored.inc();
        }
    }
}

/// Appends a frame to `out`. If `ws` is true, a WebSocket header is written before it.
pub(super) fn put_framed(out: &mut Vec<u8>, ws: bool, json: bool, frame: &[u8]) {
    if frame.is_empty() {
        return;
    }
    if ws {
        ws::put_head(out, if json { Opcode::Text } else { Opcode::Binary }, frame.len());
    }
    out.extend_from_slice(frame);
}

#[cfg(test)]
mod tests;
