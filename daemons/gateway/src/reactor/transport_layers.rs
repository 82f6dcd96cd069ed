//! Turns the bytes of a socket into the byte stream of the client protocol. Handles the PROXY header, TLS, the HTTP
//! upgrade and WebSocket frames, and detects whether the client uses the binary protocol or JSON-RPC.

use wk_link::item::ClientProtocol;
use wk_wire::detect::{Detect, Options, ProxyMode, detect};
use wk_wire::jsonrpc::{ErrorCode, SplitError, Splitter, results};
use wk_wire::limits::JSON_BYTES_MAX;
use wk_wire::proxy::{self, Proxy};

use super::close_request::CloseRequest;
use super::conn::{Conn, ConnContext, HubRegistration, Stage};
use super::tls::{self, Tls};
use super::ws::{self, Opcode, WsEvent};
use super::ws_upgrade::{self, Upgrade};
use crate::limits::{CONNECT_BYTES_MAX, INPUT_BYTES_MAX, JSON_INPUT_BYTES_MAX, TLS_INPUT_BYTES_MAX};
use crate::messages::CloseReason;

impl Conn {
    /// Handles bytes from the socket.
    pub(super) fn on_bytes(&mut self, bytes: &[u8], cx: &mut ConnContext<'_>) -> Result<(), CloseRequest> {
        match self.stage {
            Stage::Ended => Ok(()),
            Stage::ProxyHeader => {
                self.last_active_ms = cx.now_ms;
                let input = self.take_input_with(bytes);
                match self.parse_proxy_header(&input, cx)? {
                    Some(consumed) => self.on_transport_bytes(input.get(consumed..).unwrap_or_default(), cx),
                    None => self.wait_for_more(input),
                }
            }
            _ => self.on_transport_bytes(bytes, cx),
        }
    }

    fn on_transport_bytes(&mut self, bytes: &[u8], cx: &mut ConnContext<'_>) -> Result<(), CloseRequest> {
        if self.transport.has_tls() { self.on_tls_bytes(bytes, cx) } else { self.on_plaintext(bytes, cx) }
    }

    /// Handles bytes of TLS records. Handshake steps are expensive, so a reactor does only a few in each round and
    /// postpones the rest.
    pub(super) fn on_tls_bytes(&mut self, bytes: &[u8], cx: &mut ConnContext<'_>) -> Result<(), CloseRequest> {
        if bytes.is_empty() && !self.handshake_deferred {
            return Ok(());
        }
        let Some(mut tls) = self.tls.take() else { return self.begin_tls_session(bytes, cx) };
        self.handshake_deferred = !tls.established && *cx.tls_handshake_budget == 0;
        let result = if self.handshake_deferred {
            tls.buffer_input(bytes)
        } else {
            let in_handshake = !tls.established;
            *cx.tls_handshake_budget -= u32::from(in_handshake);
            let mut tls_buf = std::mem::take(cx.tls_buf);
            let result = tls.receive(bytes, &mut tls_buf, |plaintext| self.on_plaintext(plaintext, cx));
            *cx.tls_buf = tls_buf;
            if in_handshake && tls.established {
                cx.metrics.tls_sessions.inc();
            }
            result
        };
        if !tls.established {
            self.last_active_ms = cx.now_ms;
        }
        if tls.established || result.is_err() {
            tls.handshake_guard = None;
        }
        self.tls = Some(tls);
        result
    }

    /// Starts the TLS session when the first record is complete. Until then, the connection can still be handed over to
    /// a new gateway program, which is impossible during a handshake. So no session is started while a reexec is being
    /// prepared.
    fn begin_tls_session(&mut self, bytes: &[u8], cx: &mut ConnContext<'_>) -> Result<(), CloseRequest> {
        let input = self.take_input_with(bytes);
        self.last_active_ms = cx.now_ms;
        let has_record = tls::has_first_record(&input);
        self.handshake_deferred = has_record && *cx.tls_handshake_budget == 0;
        let can_begin = has_record && !self.handshake_deferred;
        let handshake = if can_begin { cx.shared.tls_handshakes.try_begin() } else { None };
        let Some(handshake) = handshake else {
            self.awaits_resume = can_begin;
            return if input.len() > TLS_INPUT_BYTES_MAX { Err(CloseRequest::TLS) } else { self.wait_for_more(input) };
        };
        self.tls = Some(Box::new(Tls::new(cx.tls_configs, self.transport, handshake)?));
        self.on_tls_bytes(&input, cx)
    }

    /// Resumes work that had to wait: held-back SENDs, and a TLS handshake that was delayed by a reexec.
    pub(super) fn resume(&mut self, cx: &mut ConnContext<'_>) -> Result<(), CloseRequest> {
        self.unpark(cx)?;
        let awaits_handshake = self.transport.has_tls()
            && self.tls.is_none()
            && matches!(self.stage, Stage::WsUpgrade | Stage::DetectProtocol);
        if awaits_handshake && !self.input.is_empty() { self.begin_tls_session(&[], cx) } else { Ok(()) }
    }

    fn on_plaintext(&mut self, bytes: &[u8], cx: &mut ConnContext<'_>) -> Result<(), CloseRequest> {
        if self.is_ws && self.stage != Stage::Ended {
            return self.on_ws_bytes(bytes, cx);
        }
        self.last_active_ms = cx.now_ms;
        match self.stage {
            Stage::WsUpgrade => {
                let input = self.take_input_with(bytes);
                match self.handle_upgrade(&input, cx)? {
                    Some(consumed) => self.on_ws_bytes(input.get(consumed..).unwrap_or_default(), cx),
                    None => self.wait_for_more(input),
                }
            }
            Stage::Ended => Ok(()),
            _ => self.on_protocol_bytes(bytes, cx),
        }
    }

    /// Takes the buffered input and appends `bytes`. Used for headers that can be parsed only when they are complete.
    fn take_input_with(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut input = std::mem::take(&mut self.input);
        input.extend_from_slice(bytes);
        input
    }

    fn wait_for_more(&mut self, input: Vec<u8>) -> Result<(), CloseRequest> {
        self.input = input;
        Ok(())
    }

    /// Parses an optional PROXY header. Returns its length (0 if there is none), or `None` if more bytes are needed.
    fn parse_proxy_header(&mut self, rest: &[u8], cx: &ConnContext<'_>) -> Result<Option<usize>, CloseRequest> {
        let required = cx.settings.proxy_mode == ProxyMode::Required;
        match proxy::parse(rest) {
            Proxy::NeedMore => Ok(None),
            Proxy::Header { consumed, source } => {
                // The header of another peer is skipped, so that clients behind an unlisted balancer can log in.
                if cx.settings.is_trusted_proxy(self.peer.ip()) {
                    self.peer = source.unwrap_or(self.peer);
                }
                self.skip_proxy();
                Ok(Some(consumed))
            }
            Proxy::Absent if !required => {
                self.skip_proxy();
                Ok(Some(0))
            }
            Proxy::Invalid | Proxy::Absent => Err(CloseRequest::MALFORMED),
        }
    }

    /// Parses and answers the HTTP upgrade request. Returns its length, or `None` if more bytes are needed.
    fn handle_upgrade(&mut self, rest: &[u8], cx: &mut ConnContext<'_>) -> Result<Option<usize>, CloseRequest> {
        match ws_upgrade::parse(rest, cx.settings.is_trusted_proxy(self.peer.ip())) {
            Upgrade::NeedMore => Ok(None),
            Upgrade::Accept { .. } if self.registration == HubRegistration::OverFdLimit => {
                cx.out.extend_from_slice(ws_upgrade::SERVICE_UNAVAILABLE.as_bytes());
                Err(CloseRequest::after_flush(CloseReason::FdLimit))
            }
            Upgrade::Accept { consumed, response, forwarded, dialect } => {
                cx.out.extend_from_slice(&response);
                self.peer = forwarded.unwrap_or(self.peer);
                if let Some(dialect) = dialect {
                    self.protocol = self.protocol.with_dialect(dialect);
                }
                self.ws_decoder = Some(Box::default());
                self.is_ws = true;
                self.stage = Stage::DetectProtocol;
                Ok(Some(consumed))
            }
            Upgrade::Refuse(response) => {
                cx.out.extend_from_slice(response.as_bytes());
                Err(CloseRequest::after_flush(CloseReason::Malformed))
            }
        }
    }

    fn on_ws_bytes(&mut self, bytes: &[u8], cx: &mut ConnContext<'_>) -> Result<(), CloseRequest> {
        let Some(mut decoder) = self.ws_decoder.take() else { return Ok(()) };
        let mut unmasked = std::mem::take(cx.ws_payload_buf);
        let mut input = bytes;
        let result = loop {
            let Ok(event) = decoder.next(&mut input, &mut unmasked) else { break Err(CloseRequest::MALFORMED) };
            match self.on_ws_event(&event, &unmasked, cx) {
                Ok(true) => {}
                Ok(false) => break Ok(()),
                Err(close) => break Err(close),
            }
        };
        self.ws_decoder = Some(decoder);
        *cx.ws_payload_buf = unmasked;
        result
    }

    /// Handles one result of the WebSocket decoder. Returns false when the input is used up or the connection has
    /// ended.
    fn on_ws_event(&mut self, event: &WsEvent, payload: &[u8], cx: &mut ConnContext<'_>) -> Result<bool, CloseRequest> {
        // A PONG that answers the gateway's PING does not count as activity. Other PONGs do, because some clients send
        // them as a keep-alive.
        let is_ping_reply = *event == WsEvent::Pong && payload.is_empty() && std::mem::take(&mut self.awaits_pong);
        if *event != WsEvent::NeedMore && !is_ping_reply {
            self.last_active_ms = cx.now_ms;
        }
        match event {
            WsEvent::NeedMore => return Ok(false),
            WsEvent::Data => self.on_protocol_bytes(payload, cx)?,
            WsEvent::MessageEnd if self.protocol.is_json() => self.on_json_message(cx)?,
            WsEvent::MessageEnd | WsEvent::Pong => {}
            WsEvent::Ping if self.stage == Stage::Kicked => {}
            WsEvent::Ping => {
                ws::write_header(cx.out, Opcode::Pong, payload.len());
                cx.out.extend_from_slice(payload);
            }
            WsEvent::Close => return Err(CloseRequest::after_flush(CloseReason::ClientClosed)),
        }
        Ok(self.stage != Stage::Ended)
    }

    /// Handles bytes of the client protocol's stream.
    fn on_protocol_bytes(&mut self, bytes: &[u8], cx: &mut ConnContext<'_>) -> Result<(), CloseRequest> {
        if self.protocol.is_json() && self.is_ws {
            // Only buffer the bytes. JSON texts are parsed when their WebSocket message is complete.
            self.input.extend_from_slice(bytes);
        } else if self.input.is_empty() {
            let consumed = self.handle_protocol_frames(bytes, cx)?;
            self.input.extend_from_slice(bytes.get(consumed..).unwrap_or_default());
        } else {
            let mut input = std::mem::take(&mut self.input);
            input.extend_from_slice(bytes);
            let consumed = self.handle_protocol_frames(&input, cx)?;
            if consumed < input.len() {
                input.drain(..consumed);
                self.input = input;
            }
        }
        let max = match self.stage {
            Stage::DetectProtocol | Stage::AwaitingConnect => CONNECT_BYTES_MAX,
            _ if self.protocol.is_json() => JSON_INPUT_BYTES_MAX,
            _ => INPUT_BYTES_MAX,
        };
        match self.input.len() {
            len if len <= max => Ok(()),
            _ if self.protocol.is_json() => Err(self.fail_json_stream(SplitError::OverLimit(max), cx)),
            _ => Err(CloseRequest::MALFORMED),
        }
    }

    /// Handles all complete frames or JSON texts at the front of `bytes`. Returns the number of bytes used.
    fn handle_protocol_frames(&mut self, bytes: &[u8], cx: &mut ConnContext<'_>) -> Result<usize, CloseRequest> {
        let mut skipped = 0;
        if self.stage == Stage::DetectProtocol {
            match detect(bytes, Options { proxy: ProxyMode::Off, json: cx.settings.json_rpc_enabled }) {
                Detect::NeedMore => return Ok(0),
                Detect::Binary => {}
                Detect::Json { skip } => {
                    skipped = skip;
                    self.protocol = self.protocol.to_json_rpc();
                    if !self.is_ws {
                        self.json_splitter = Some(Box::new(Splitter::new(JSON_BYTES_MAX)));
                    }
                }
                Detect::Proxy { .. } | Detect::Close => return Err(CloseRequest::MALFORMED),
            }
            self.stage = Stage::AwaitingConnect;
        }
        let rest = bytes.get(skipped..).unwrap_or_default();
        let consumed = match self.protocol {
            ClientProtocol::Binary { .. } => self.handle_binary_frames(rest, cx)?,
            ClientProtocol::JsonRpc { .. } if self.is_ws => 0,
            ClientProtocol::JsonRpc { .. } => self.handle_json_stream(rest, cx)?,
        };
        Ok(skipped + consumed)
    }

    /// Handles a complete WebSocket message with JSON-RPC texts. At the first incomplete or invalid text, it sends an
    /// error and skips the rest.
    fn on_json_message(&mut self, cx: &mut ConnContext<'_>) -> Result<(), CloseRequest> {
        let input = std::mem::take(&mut self.input);
        let mut splitter = Splitter::new(JSON_BYTES_MAX);
        let mut rest = input.as_slice();
        loop {
            match splitter.next(rest) {
                Ok(Some(text)) => {
                    self.handle_json_text(rest.get(text.start..text.end).unwrap_or_default(), cx)?;
                    rest = rest.get(text.end..).unwrap_or_default();
                }
                Ok(None) if splitter.drain_space() == rest.len() => return Ok(()),
                Ok(None) | Err(_) => break,
            }
        }
        if self.stage == Stage::AwaitingConnack {
            // The CONNECT is still waiting for its response, and no other output may come before that response
            // (client.md §14.5).
            return Err(CloseRequest::MALFORMED);
        }
        self.write_frame_with(cx, |out| results::error(out, None, ErrorCode::Parse, "parse error"));
        if self.stage == Stage::AwaitingConnect {
            Err(CloseRequest::after_flush(CloseReason::Malformed))
        } else {
            Ok(())
        }
    }
}
