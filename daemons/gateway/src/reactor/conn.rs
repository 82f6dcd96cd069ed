//! State machine of one connection. It takes received bytes and responses from workers, and produces events and output.
//! It uses no socket and no clock.
//!
//! The protocol layers have their own modules: [`super::transport_layers`] (PROXY header, TLS, HTTP upgrade,
//! WebSocket), [`super::binary_frames`] (binary protocol) and [`super::json_rpc`] (JSON-RPC). This module has what they
//! share: the stage, the limits and the responses. Its module `sends` passes SENDs on, parks them, or refuses them.

use std::collections::VecDeque;
use std::net::SocketAddr;

use wk_admission::Admission;
use wk_link::item::{ClientProtocol, Encoder, Receipt};
use wk_types::{Bucket, Reason};
use wk_wire::detect::ProxyMode;
use wk_wire::jsonrpc::{Id, Splitter};
use wk_wire::{Connect, Recvack, Version, ids};

use super::close_request::CloseRequest;
use super::message_ids::MessageIds;
use super::tls::{Tls, TlsConfigs};
use super::ws::{self, Opcode};
use crate::config::Settings;
use crate::limits::{PARKED_BEFORE_LOGIN_BYTES_MAX, UNACKED_RECVS_MAX};
use crate::messages::{CloseReason, ConnLocation, Event, Login, SharedState, Transport};
use crate::metrics::Metrics;
use crate::responses::encode_login_refusal;
use crate::traffic::Traffic;

mod handover;
mod sends;

use sends::ParkedFrames;

/// Stage of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// A PROXY header may come first.
    ProxyHeader,
    /// Waits for the head of a WebSocket upgrade.
    WsUpgrade,
    /// Waits for the first byte of the client protocol, which shows whether it is binary or JSON-RPC.
    DetectProtocol,
    /// Waits for the CONNECT.
    AwaitingConnect,
    /// The hub has the CONNECT. Later frames are parked until the CONNACK.
    AwaitingConnack,
    /// Authenticated.
    Open,
    /// The session has ended, but the socket stays open for a while. Requests are ignored, and nothing is written.
    Kicked,
    /// Ended: input is discarded.
    Ended,
}

/// Whether the hub knows a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HubRegistration {
    /// Unknown to the hub: the client has not sent its CONNECT yet, or the end of the connection was already reported.
    Unregistered,
    /// Unknown to the hub. Its login will be refused, because the gateway has no free file descriptors for clients.
    OverFdLimit,
    /// The hub has the CONNECT, so the end of the connection must be reported to it.
    Registered,
}

/// Context for handling one connection. `out` belongs to the connection; all other fields are borrowed from the
/// reactor.
pub(super) struct ConnContext<'a> {
    /// Output of this connection, ready for its socket.
    pub(super) out: &'a mut Vec<u8>,
    pub(super) events: &'a mut Vec<Event>,
    pub(super) encoder: &'a mut Encoder,
    pub(super) message_ids: &'a mut MessageIds,
    pub(super) admission: &'a mut Admission,
    pub(super) deferred_writes: &'a mut VecDeque<(u64, u32)>,
    pub(super) settings: &'a Settings,
    pub(super) shared: &'a SharedState,
    pub(super) metrics: &'a Metrics,
    /// Scratch buffers: `scratch` for encoding a frame, `ws_payload_buf` for a decoded WebSocket payload.
    pub(super) scratch: &'a mut Vec<u8>,
    pub(super) ws_payload_buf: &'a mut Vec<u8>,
    /// Buffer for TLS records that are being decrypted.
    pub(super) tls_buf: &'a mut Vec<u8>,
    /// Settings of the listeners with TLS.
    pub(super) tls_configs: Option<&'a TlsConfigs>,
    /// Number of TLS handshake steps that the reactor may still do in this round.
    pub(super) tls_handshake_budget: &'a mut u32,
    pub(super) now_ms: u64,
    pub(super) now_us: u64,
    /// The gateway is stopping: no more SENDs are passed to workers.
    pub(super) quiesced: bool,
}

/// State machine of a connection.
#[derive(Debug)]
pub(super) struct Conn {
    pub(super) location: ConnLocation,
    pub(super) stage: Stage,
    pub(super) transport: Transport,
    /// Counts as binary until the first byte shows JSON-RPC. Never encrypted, because only the hub has the keys.
    pub(super) protocol: ClientProtocol<Version>,
    pub(super) registration: HubRegistration,
    /// True while the connection waits for [`crate::reactor::Command::Resume`]. The causes are a lack of message ids,
    /// a full link, or a TLS handshake that is delayed by a reexec to a new gateway program.
    pub(super) awaits_resume: bool,
    pub(super) bucket: Bucket,
    /// Set by the CONNECT.
    pub(super) uid: Box<str>,
    /// Address of the client. If a trusted proxy reports one, it replaces the address of the socket.
    pub(super) peer: SocketAddr,
    /// TLS session, once its first record has arrived. Temporarily `None` while records are being decrypted.
    pub(super) tls: Option<Box<Tls>>,
    /// A step of the TLS handshake was postponed to the next round.
    pub(super) handshake_deferred: bool,
    /// The upgrade to WebSocket is done.
    pub(super) is_ws: bool,
    /// WebSocket decoder, once the upgrade is done. Temporarily `None` while it is in use.
    pub(super) ws_decoder: Option<Box<ws::Decoder>>,
    /// Set for JSON-RPC over TCP.
    pub(super) json_splitter: Option<Box<Splitter>>,
    /// Received bytes of an incomplete header, frame or JSON text.
    pub(super) input: Vec<u8>,
    pub(super) parked: Option<Box<ParkedFrames>>,
    pending_sends: u32,
    pending_send_bytes: u32,
    /// Size of the refusals at the start of the output. If there is no other output, they are not sent yet.
    pub(super) refusal_bytes: u16,
    /// Number of RECVs that are written and not acknowledged, capped at [`UNACKED_RECVS_MAX`]. A RECVACK is passed to
    /// the push worker only if this is above 0.
    unacked_recvs: u16,
    /// Number of unanswered SUBs and UNSUBs.
    pub(super) pending_subs: u16,
    /// Traffic since the login.
    pub(super) traffic: Traffic,
    pub(super) accepted_ms: u64,
    /// Time when the client last sent something. PONGs that answer the gateway's PINGs do not count. Unit: monotonic
    /// ms.
    pub(super) last_active_ms: u64,
    /// Time when the gateway last sent a WebSocket PING; 0: never. Unit: monotonic ms.
    pub(super) last_ping_ms: u64,
    /// The client has not answered the last WebSocket PING yet.
    pub(super) awaits_pong: bool,
    /// Deadline for closing the connection; 0: none. Set for a kick, for a connection that is ending, and for a client
    /// that has sent nothing when the gateway stops. Unit: monotonic ms.
    pub(super) close_deadline_ms: u64,
}

impl Conn {
    pub(super) fn new(
        location: ConnLocation,
        transport: Transport,
        peer: SocketAddr,
        settings: &Settings,
        now_ms: u64,
    ) -> Self {
        let mut conn = Self {
            location,
            stage: Stage::ProxyHeader,
            transport,
            protocol: ClientProtocol::binary(Version::default()).with_dialect(settings.json_dialect),
            registration: HubRegistration::Unregistered,
            awaits_resume: false,
            bucket: Bucket::default(),
            uid: Box::default(),
            peer,
            tls: None,
            handshake_deferred: false,
            is_ws: false,
            ws_decoder: None,
            json_splitter: None,
            input: Vec::new(),
            parked: None,
            pending_sends: 0,
            pending_send_bytes: 0,
            refusal_bytes: 0,
            unacked_recvs: 0,
            pending_subs: 0,
            traffic: Traffic::default(),
            accepted_ms: now_ms,
            last_active_ms: now_ms,
            last_ping_ms: 0,
            awaits_pong: false,
            close_deadline_ms: 0,
        };
        if settings.proxy_mode == ProxyMode::Off {
            conn.skip_proxy();
        }
        conn
    }

    /// Sets the stage that follows a PROXY header.
    pub(super) fn skip_proxy(&mut self) {
        self.stage = if self.transport.is_ws() { Stage::WsUpgrade } else { Stage::DetectProtocol };
    }

    /// False while the connection has too much unprocessed input. The reactor then stops reading from it.
    /// `input_total_bytes` is the buffered input of all connections.
    pub(super) fn wants_read(&self, settings: &Settings, input_total_bytes: u64) -> bool {
        match self.stage {
            Stage::AwaitingConnack => self.parked_bytes() + self.input.len() < PARKED_BEFORE_LOGIN_BYTES_MAX,
            Stage::Ended => true,
            _ if input_total_bytes > settings.input_total_bytes_max / 2 => self.parked.is_none(),
            _ => self.parked_bytes() < settings.parked_bytes_max,
        }
    }

    /// Memory for received bytes that are not processed yet. Unit: bytes.
    pub(super) fn buffered_input_bytes(&self) -> usize {
        self.input.capacity() + self.parked.as_ref().map_or(0, |parked| parked.bytes.capacity())
    }

    pub(super) fn parked_bytes(&self) -> usize {
        self.parked.as_ref().map_or(0, |p| p.bytes.len() - p.offset)
    }

    /// Handles a parsed CONNECT.
    pub(super) fn on_connect(
        &mut self,
        connect: Connect,
        id: Option<Id>,
        len: usize,
        cx: &mut ConnContext<'_>,
    ) -> Result<(), CloseRequest> {
        cx.metrics.connect.add(len);
        self.protocol = self.protocol.with_version(Version::negotiate(connect.version));
        let refusal = if self.registration == HubRegistration::OverFdLimit {
            Some((Reason::SYSTEM_ERROR, CloseReason::FdLimit))
        } else {
            ids::check_connect(&connect).err().map(|reason| (reason, CloseReason::Refused))
        };
        if let Some((reason, close_reason)) = refusal {
            let time_diff = wk_os::clock::unix_ms().saturating_sub(connect.client_timestamp);
            self.refuse_login(id.as_ref(), reason, time_diff, cx);
            return Err(CloseRequest::after_flush(close_reason));
        }
        self.uid = connect.uid.as_str().into();
        self.bucket = Bucket::for_key(&self.uid);
        self.stage = Stage::AwaitingConnack;
        self.registration = HubRegistration::Registered;
        cx.events.push(Event::Login(Box::new(Login {
            location: self.location,
            connect,
            protocol: self.protocol,
            id,
            peer: self.peer.to_string(),
            accepted_ms: self.accepted_ms,
            bucket: self.bucket,
        })));
        Ok(())
    }

    /// Prepares a close that is not the client's fault. A pending binary login on TCP gets reason 15 first, because
    /// the SDK for Flutter does not notice a closed socket. Other logins get no response, because the SDKs for
    /// JavaScript retry after a close, but not after a refusal.
    pub(super) fn abort(&mut self, request: CloseRequest, cx: &mut ConnContext<'_>) -> CloseRequest {
        if self.stage != Stage::AwaitingConnack || self.is_ws || self.protocol.is_json() {
            return request;
        }
        self.refuse_login(None, Reason::SYSTEM_ERROR, 0, cx);
        CloseRequest::after_flush(request.reason)
    }

    /// Writes a CONNACK that refuses the login.
    fn refuse_login(&mut self, id: Option<&Id>, reason: Reason, time_diff: i64, cx: &mut ConnContext<'_>) {
        let frame = encode_login_refusal(self.protocol, id, reason, time_diff, cx.settings);
        cx.metrics.connack.add(frame.len());
        self.write_frame(&frame, cx);
    }

    /// Marks the connection as logged in after its CONNACK was written, and handles the frames that were parked during
    /// the login.
    pub(super) fn complete_login(&mut self, cx: &mut ConnContext<'_>) -> Result<(), CloseRequest> {
        self.stage = Stage::Open;
        self.traffic = Traffic::AFTER_LOGIN;
        match self.parked.take() {
            Some(parked) if self.protocol.is_json() => {
                self.handle_parked_json(parked.bytes.get(parked.offset..).unwrap_or_default(), cx)
            }
            Some(parked) => {
                self.handle_binary_frames(parked.bytes.get(parked.offset..).unwrap_or_default(), cx).map(drop)
            }
            None => Ok(()),
        }
    }

    /// Writes a RECV, and allows one more RECVACK.
    pub(super) fn write_recv(&mut self, frame: &[u8], cx: &mut ConnContext<'_>) {
        if self.stage == Stage::Kicked {
            return;
        }
        self.unacked_recvs = (self.unacked_recvs + 1).min(UNACKED_RECVS_MAX);
        self.traffic.sent.record_message(frame.len());
        append_frame(cx.out, self.is_ws, self.protocol, frame);
    }

    /// Handles a RECVACK. If the client sends more RECVACKs than it has got RECVs, the extra ones are ignored
    /// (client.md §8.7).
    pub(super) fn on_recvack(&mut self, ack: &Recvack, len: usize, cx: &mut ConnContext<'_>) {
        let Some(remaining) = self.unacked_recvs.checked_sub(1) else { return cx.metrics.recvacks_ignored.inc() };
        self.unacked_recvs = remaining;
        cx.metrics.recvack.add(len);
        let receipt = Receipt { conn: self.location.conn, message_id: ack.message_id, message_seq: ack.message_seq };
        cx.events.push(Event::Recvack(self.bucket, receipt));
    }

    /// Writes one binary frame or JSON text. On a WebSocket, each one is sent as a separate message.
    pub(super) fn write_frame(&mut self, frame: &[u8], cx: &mut ConnContext<'_>) {
        if self.stage == Stage::Kicked {
            return;
        }
        if !frame.is_empty() {
            self.traffic.sent.record_packet(frame.len());
        }
        append_frame(cx.out, self.is_ws, self.protocol, frame);
    }

    /// Writes the frame that `write` encodes into the scratch buffer. Otherwise the same as [`Conn::write_frame`].
    pub(super) fn write_frame_with(&mut self, cx: &mut ConnContext<'_>, write: impl FnOnce(&mut Vec<u8>)) {
        if self.stage == Stage::Kicked {
            return;
        }
        cx.scratch.clear();
        write(cx.scratch);
        if !cx.scratch.is_empty() {
            self.traffic.sent.record_packet(cx.scratch.len());
        }
        append_frame(cx.out, self.is_ws, self.protocol, cx.scratch);
    }

    /// True when the hub knows the connection, so that its end must be reported.
    pub(super) fn is_registered(&self) -> bool {
        self.registration == HubRegistration::Registered
    }

    /// True until the hub gets the CONNECT, unless the connection has ended.
    pub(super) fn is_before_connect(&self) -> bool {
        matches!(self.stage, Stage::ProxyHeader | Stage::WsUpgrade | Stage::DetectProtocol | Stage::AwaitingConnect)
    }

    /// Marks the connection as ended, and frees its input buffers. Parked SENDs of a logged-in client are kept, and are
    /// still passed to the workers.
    pub(super) fn mark_ended(&mut self, close_deadline_ms: u64) {
        if self.stage != Stage::Open {
            self.parked = None;
        }
        self.stage = Stage::Ended;
        self.close_deadline_ms = close_deadline_ms;
        self.input = Vec::new();
        self.json_splitter = None;
        self.handshake_deferred = false;
    }

    /// Writes `frame` as the last frame, and marks the connection as kicked, to be closed at `close_deadline_ms`. Only
    /// the first kick has an effect.
    pub(super) fn kick(&mut self, frame: &[u8], close_deadline_ms: u64, cx: &mut ConnContext<'_>) {
        if self.stage == Stage::Kicked {
            return;
        }
        self.write_frame(frame, cx);
        self.stage = Stage::Kicked;
        self.close_deadline_ms = close_deadline_ms;
        if self.parked.take().is_some() {
            cx.metrics.sends_ignored.inc();
        }
    }
}

/// Appends a frame to `out`. If `is_ws` is true, a WebSocket header is written before it.
pub(super) fn append_frame(out: &mut Vec<u8>, is_ws: bool, protocol: ClientProtocol<Version>, frame: &[u8]) {
    if frame.is_empty() {
        return;
    }
    if is_ws {
        ws::write_header(out, if protocol.is_json() { Opcode::Text } else { Opcode::Binary }, frame.len());
    }
    out.extend_from_slice(frame);
}

#[cfg(test)]
mod tests;
