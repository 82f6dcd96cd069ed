//! Turns the bytes of a socket into the byte stream of the client protocol. Handles the PROXY header, TLS, the HTTP upgrade and WebSocket frames, and
//! detects whether the client uses the binary protocol or JSON-RPC.

use wk_wire::detect::{Detect, Options, ProxyMode, detect};
use wk_wire::jsonrpc::{ErrorCode, SplitError, Splitter, results};
use wk_wire::limits::JSON_BYTES_MAX;
use wk_wire::proxy::{self, Proxy};

use super::conn::{Conn, Cx, End, Stage, Standing};
use super::tls::{self, Tls};
use super::upgrade::{self, Upgrade};
use super::ws::{self, Opcode, Piece};
use crate::exchange::CloseReason;
use crate::limits::{CONNECT_BYTES_MAX, INPUT_BYTES_MAX, JSON_INPUT_BYTES_MAX, TLS_INPUT_BYTES_MAX};

impl Conn {
    /// Handles bytes from the socket.
    pub(super) fn on_bytes(&mut self, bytes: &[u8], cx: &mut Cx<'_>) -> Result<(), End> {
        match self.stage {
            Stage::Ended => Ok(()),
            Stage::Start => {
                self.active_ms = cx.now_ms;
                let input = self.collect(bytes);
                match self.proxy_header(&input, cx)? {
                    Some(taken) => self.behind_proxy(input.get(taken..).unwrap_or_default(), cx),
                    None => self.wait_for_more(input),
                }
            }
            _ => self.behind_proxy(bytes, cx),
        }
    }

    fn behind_proxy(&mut self, bytes: &[u8], cx: &mut Cx<'_>) -> Result<(), End> {
        if self.listener.has_tls() { self.sealed_bytes(bytes, cx) } else { self.clear_bytes(bytes, cx) }
    }

    /// Handles bytes of TLS records. Handshake steps are expensive, so a reactor does only a few in each round and postpones the rest.
    pub(super) fn sealed_bytes(&mut self, bytes: &[u8], cx: &mut Cx<'_>) -> Result<(), End> {
        if bytes.is_empty() && !self.put_off {
            return Ok(());
        }
        let Some(mut tls) = self.tls.take() else { return self.begin_session(bytes, cx) };
        self.put_off = !tls.open && *cx.handshakes == 0;
        let result = if self.put_off {
            tls.hold(bytes)
        } else {
            let begins = !tls.open;
            *cx.handshakes -= u32::from(begins);
            let mut records = std::mem::take(cx.records);
            let result = tls.receive(bytes, &mut records, |clear| self.clear_bytes(clear, cx));
            *cx.records = records;
            if begins && tls.open {
                cx.metrics.tls_sessions.inc();
            }
            result
        };
        if !tls.open {
            self.active_ms = cx.now_ms;
        }
        if tls.open || result.is_err() {
            tls.handshake = None;
        }
        self.tls = Some(tls);
        result
    }

    /// Starts the TLS session when the first record is complete. Until then, the connection can still be handed over to a new gateway program, which
    /// is impossible during a handshake. So no session is started while a handover is being prepared.
    fn begin_session(&mut self, bytes: &[u8], cx: &mut Cx<'_>) -> Result<(), End> {
        let input = self.collect(bytes);
        self.active_ms = cx.now_ms;
        let begins = tls::is_record(&input);
        self.put_off = begins && *cx.handshakes == 0;
        let may_begin = begins && !self.put_off;
        let Some(handshake) = may_begin.then(|| cx.shared.handshakes.begin()).flatten() else {
            self.starved = may_begin;
            return if input.len() > TLS_INPUT_BYTES_MAX { Err(End::TLS) } else { self.wait_for_more(input) };
        };
        self.tls = Some(Box::new(Tls::new(cx.secure, self.listener, handshake)?));
        self.sealed_bytes(&input, cx)
    }

    /// Resumes work that had to wait: held-back SENDs, and a TLS handshake that was delayed by a handover.
    pub(super) fn go_on(&mut self, cx: &mut Cx<'_>) -> Result<(), End> {
        self.unpark(cx)?;
        let waits = self.listener.has_tls() && self.tls.is_none() && matches!(self.stage, Stage::Upgrade | Stage::Detect);
        if waits && !self.input.is_empty() { self.begin_session(&[], cx) } else { Ok(()) }
    }

    fn clear_bytes(&mut self, bytes: &[u8], cx: &mut Cx<'_>) -> Result<(), End> {
        if self.is_ws && self.stage != Stage::Ended {
            return self.ws_bytes(bytes, cx);
        }
        self.active_ms = cx.now_ms;
        match self.stage {
            Stage::Upgrade => {
                let input = self.collect(bytes);
                match self.upgrade(&input, cx)? {
                    Some(taken) => self.ws_bytes(input.get(taken..).unwrap_or_default(), cx),
                    None => self.wait_for_more(input),
                }
            }
            Stage::Ended => Ok(()),
            _ => self.stream(bytes, cx),
        }
    }

    /// Takes the buffered input and appends `bytes`. Used for headers that can be parsed only when they are complete.
    fn collect(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut input = std::mem::take(&mut self.input);
        input.extend_from_slice(bytes);
        input
    }

    fn wait_for_more(&mut self, input: Vec<u8>) -> Result<(), End> {
        self.input = input;
        Ok(())
    }

    /// Parses an optional PROXY header. Returns its length (0 if there is none), or `None` if more bytes are needed.
    fn proxy_header(&mut self, rest: &[u8], cx: &Cx<'_>) -> Result<Option<usize>, End> {
        let required = cx.settings.proxy == ProxyMode::Required;
        match proxy::parse(rest) {
            Proxy::NeedMore => Ok(None),
            Proxy::Header { consumed, source } if cx.settings.trusts(self.peer.ip()) => {
                self.peer = source.unwrap_or(self.peer);
                self.skip_proxy();
                Ok(Some(consumed))
            }
            Proxy::Absent if !required => {
                self.skip_proxy();
                Ok(Some(0))
            }
            Proxy::Header { .. } | Proxy::Invalid | Proxy::Absent => Err(End::MALFORMED),
        }
    }

    /// Parses and answers the HTTP upgrade request. Returns its length, or `None` if more bytes are needed.
    fn upgrade(&mut self, rest: &[u8], cx: &mut Cx<'_>) -> Result<Option<usize>, End> {
        match upgrade::parse(rest, cx.settings.trusts(self.peer.ip())) {
            Upgrade::NeedMore => Ok(None),
            Upgrade::Accept { .. } if self.standing == Standing::NoRoom => {
                cx.out.extend_from_slice(upgrade::NO_ROOM.as_bytes());
                Err(End::after_flush(CloseReason::Full))
            }
            Upgrade::Accept { consumed, response, forwarded } => {
                cx.out.extend_from_slice(&response);
                self.peer = forwarded.unwrap_or(self.peer);
                self.ws = Some(Box::default());
                self.is_ws = true;
                self.stage = Stage::Detect;
                Ok(Some(consumed))
            }
            Upgrade::Refuse(response) => {
                cx.out.extend_from_slice(response.as_bytes());
                Err(End::after_flush(CloseReason::Malformed))
            }
        }
    }

    fn ws_bytes(&mut self, bytes: &[u8], cx: &mut Cx<'_>) -> Result<(), End> {
        let Some(mut decoder) = self.ws.take() else { return Ok(()) };
        let mut unmasked = std::mem::take(cx.unmasked);
        let mut input = bytes;
        let result = loop {
            let Ok(piece) = decoder.next(&mut input, &mut unmasked) else { break Err(End::MALFORMED) };
            match self.ws_piece(&piece, &unmasked, cx) {
                Ok(true) => {}
                Ok(false) => break Ok(()),
                Err(end) => break Err(end),
            }
        };
        self.ws = Some(decoder);
        *cx.unmasked = unmasked;
        result
    }

    /// Handles one result of the WebSocket decoder. Returns false when the input is used up or the connection has ended.
    fn ws_piece(&mut self, piece: &Piece, payload: &[u8], cx: &mut Cx<'_>) -> Result<bool, End> {
        // A PONG that answers the gateway's PING does not count as activity. Other PONGs do, because some clients send them as a keep-alive.
        let answers = *piece == Piece::Pong && payload.is_empty() && std::mem::take(&mut self.ping_open);
        if *piece != Piece::NeedMore && !answers {
            self.active_ms = cx.now_ms;
        }
        match piece {
            Piece::NeedMore => return Ok(false),
            Piece::Data => self.stream(payload, cx)?,
            Piece::MessageEnd if self.json => self.json_message(cx)?,
            Piece::MessageEnd | Piece::Pong => {}
            Piece::Ping => {
                ws::put_head(cx.out, Opcode::Pong, payload.len());
                cx.out.extend_from_slice(payload);
            }
            Piece::Close => return Err(End::after_flush(CloseReason::ClientClosed)),
        }
        Ok(self.stage != Stage::Ended)
    }

    /// Handles bytes of the client protocol's stream.
    fn stream(&mut self, bytes: &[u8], cx: &mut Cx<'_>) -> Result<(), End> {
        if self.json && self.is_ws {
            // Only buffer the bytes. JSON texts are parsed when their WebSocket message is complete.
            self.input.extend_from_slice(bytes);
        } else if self.input.is_empty() {
            let used = self.parse(bytes, cx)?;
            self.input.extend_from_slice(bytes.get(used..).unwrap_or_default());
        } else {
            let mut input = std::mem::take(&mut self.input);
            input.extend_from_slice(bytes);
            let used = self.parse(&input, cx)?;
            if used < input.len() {
                input.drain(..used);
                self.input = input;
            }
        }
        let max = match self.stage {
            Stage::Detect | Stage::Login => CONNECT_BYTES_MAX,
            _ if self.json => JSON_INPUT_BYTES_MAX,
            _ => INPUT_BYTES_MAX,
        };
        match self.input.len() {
            len if len <= max => Ok(()),
            _ if self.json => Err(self.broken_stream(SplitError::OverLimit(max), cx)),
            _ => Err(End::MALFORMED),
        }
    }

    /// Handles all complete frames or JSON texts at the front of `bytes`. Returns the number of bytes used.
    fn parse(&mut self, bytes: &[u8], cx: &mut Cx<'_>) -> Result<usize, End> {
        let mut skipped = 0;
        if self.stage == Stage::Detect {
            match detect(bytes, Options { proxy: ProxyMode::Off, json: cx.settings.json }) {
                Detect::NeedMore => return Ok(0),
                Detect::Binary => {}
                Detect::Json { skip } => {
                    skipped = skip;
                    self.json = true;
                    if !self.is_ws {
                        self.splitter = Some(Box::new(Splitter::new(JSON_BYTES_MAX)));
                    }
                }
                Detect::Proxy { .. } | Detect::Close => return Err(End::MALFORMED),
            }
            self.stage = Stage::Login;
        }
        let rest = bytes.get(skipped..).unwrap_or_default();
        let used = match (self.json, self.is_ws) {
            (false, _) => self.binary_frames(rest, cx)?,
            (true, false) => self.json_stream(rest, cx)?,
            (true, true) => 0,
        };
        Ok(skipped + used)
    }

    /// Handles a complete WebSocket message with JSON-RPC texts. At the first incomplete or invalid text, it sends an error and skips the rest.
    fn json_message(&mut self, cx: &mut Cx<'_>) -> Result<(), End> {
        let input = std::mem::take(&mut self.input);
        let mut splitter = Splitter::new(JSON_BYTES_MAX);
        let mut rest = input.as_slice();
        loop {
            match splitter.next(rest) {
                Ok(Some(text)) => {
                    self.json_text(rest.get(text.start..text.end).unwrap_or_default(), cx)?;
                    rest = rest.get(text.end..).unwrap_or_default();
                }
                Ok(None) if splitter.drain_space() == rest.len() => return Ok(()),
                Ok(None) | Err(_) => break,
            }
        }
        if self.stage == Stage::Waiting {
            // The CONNECT is still waiting for its answer, and no other output may come before that answer (client.md §14.5).
            return Err(End::MALFORMED);
        }
        self.put_with(cx, |out| results::error(out, None, ErrorCode::Parse, "parse error"));
        if self.stage == Stage::Login { Err(End::after_flush(CloseReason::Malformed)) } else { Ok(()) }
    }
}
