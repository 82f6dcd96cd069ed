//! Handles the JSON-RPC messages of a client (client.md §14). A *text* is one complete JSON value.

use wk_types::JsonDialect;
use wk_wire::jsonrpc::{self, Dialect, ErrorCode, Id, Method, Request, SplitError, results};
use wk_wire::limits::JSON_BYTES_MAX;
use wk_wire::{Send, crypto};

use super::close_request::CloseRequest;
use super::conn::{Conn, ConnContext, Stage};
use crate::messages::CloseReason;

impl Conn {
    /// Handles all complete texts at the front of `bytes`. Returns the number of bytes used.
    pub(super) fn handle_json_stream(&mut self, bytes: &[u8], cx: &mut ConnContext<'_>) -> Result<usize, CloseRequest> {
        let mut consumed = 0;
        loop {
            let rest = bytes.get(consumed..).unwrap_or_default();
            let Some(splitter) = &mut self.json_splitter else { return Ok(bytes.len()) };
            match splitter.next(rest) {
                Ok(Some(text)) => {
                    self.handle_json_text(rest.get(text.start..text.end).unwrap_or_default(), cx)?;
                    consumed += text.end;
                }
                Ok(None) => return Ok(consumed + splitter.drain_space()),
                Err(error) => return Err(self.fail_json_stream(error, cx)),
            }
        }
    }

    /// Handles the texts that were held back during the login. `bytes` contains only complete texts.
    pub(super) fn handle_parked_json(&mut self, bytes: &[u8], cx: &mut ConnContext<'_>) -> Result<(), CloseRequest> {
        let mut rest = bytes;
        while let Ok(Some(text)) = jsonrpc::split(rest, JSON_BYTES_MAX) {
            self.handle_json_text(rest.get(text.start..text.end).unwrap_or_default(), cx)?;
            rest = rest.get(text.end..).unwrap_or_default();
        }
        Ok(())
    }

    /// Ends a connection whose input cannot be split into texts. The client gets an error response, unless its CONNECT
    /// is still waiting for a response: no other output may come before that response (client.md §14.5).
    pub(super) fn fail_json_stream(&mut self, error: SplitError, cx: &mut ConnContext<'_>) -> CloseRequest {
        if self.stage == Stage::AwaitingConnack {
            return CloseRequest::MALFORMED;
        }
        let (code, message) = match error {
            SplitError::Start(_) => (ErrorCode::Parse, "parse error"),
            SplitError::OverLimit(_) => (ErrorCode::InvalidRequest, "text too long"),
        };
        self.write_frame_with(cx, |out| results::error(out, None, code, message));
        CloseRequest::after_flush(CloseReason::Malformed)
    }

    /// Handles one text.
    pub(super) fn handle_json_text(&mut self, text: &[u8], cx: &mut ConnContext<'_>) -> Result<(), CloseRequest> {
        if self.stage == Stage::AwaitingConnack {
            self.park(text);
            return Ok(());
        }
        match jsonrpc::parse(text) {
            Ok(request) => self.handle_request(request, text, cx),
            Err(error) => {
                self.write_frame_with(cx, |out| {
                    results::rpc_error(out, &error);
                });
                let out_of_sync = error.code == ErrorCode::Parse && !self.is_ws;
                if out_of_sync || self.stage == Stage::AwaitingConnect {
                    Err(CloseRequest::after_flush(CloseReason::Malformed))
                } else {
                    Ok(())
                }
            }
        }
    }

    fn handle_request(&mut self, request: Request, text: &[u8], cx: &mut ConnContext<'_>) -> Result<(), CloseRequest> {
        let Request { id, method, dialect } = request;
        if !matches!(method, Method::Send(_)) {
            self.traffic.received.record_packet(text.len());
        }
        match method {
            Method::Connect(connect) if self.stage == Stage::AwaitingConnect => {
                let is_v3 = self.protocol.dialect() == JsonDialect::V3;
                self.protocol = self.protocol.with_dialect(JsonDialect::new(dialect == Dialect::Both, is_v3));
                self.on_connect(connect, id, text.len(), cx)
            }
            _ if self.stage == Stage::AwaitingConnect => {
                self.write_frame_with(cx, |out| {
                    results::error(out, id.as_ref(), ErrorCode::InvalidRequest, "connect first")
                });
                Err(CloseRequest::after_flush(CloseReason::Malformed))
            }
            Method::Connect(_) => {
                self.respond(id, cx, |out, id| {
                    results::error(out, Some(id), ErrorCode::InvalidRequest, "connected already")
                });
                Ok(())
            }
            Method::Unknown => Ok(()),
            Method::Disconnect(_) => {
                self.respond(id, cx, results::empty);
                Err(CloseRequest::after_flush(CloseReason::ClientClosed))
            }
            Method::Send(_) if self.stage == Stage::Kicked => {
                cx.metrics.sends_ignored.inc();
                Ok(())
            }
            _ if self.stage == Stage::Kicked => Ok(()),
            Method::Send(send) => {
                if self.parked.is_some() || !self.can_send(text.len(), cx) {
                    self.park(text);
                } else {
                    self.forward_json_send(send, id, text.len(), cx);
                }
                Ok(())
            }
            Method::Recvack(ack) => {
                self.on_recvack(&ack, text.len(), cx);
                self.respond(id, cx, results::empty);
                Ok(())
            }
            Method::Ping => {
                cx.metrics.ping.add(text.len());
                cx.metrics.pong.add(1);
                self.respond(id, cx, results::pong);
                Ok(())
            }
            Method::Subscribe(sub) | Method::Unsubscribe(sub) => {
                self.on_sub(sub, id, cx);
                Ok(())
            }
            Method::Event(kind) => {
                self.respond(id, cx, results::empty);
                self.on_client_event(&kind, cx);
                Ok(())
            }
        }
    }

    /// Responds to a request. A notification gets no response.
    fn respond(&mut self, id: Option<Id>, cx: &mut ConnContext<'_>, write: impl FnOnce(&mut Vec<u8>, &Id)) {
        if let Some(id) = id {
            self.write_frame_with(cx, |out| write(out, &id));
        }
    }

    /// Passes the first held-back `send` in `rest` to the hub, or refuses it if it `is_overdue`. Returns its length, or
    /// 0 if it still has to wait.
    pub(super) fn unpark_json(
        &mut self,
        rest: &[u8],
        is_overdue: bool,
        cx: &mut ConnContext<'_>,
    ) -> Result<usize, CloseRequest> {
        let Ok(Some(text)) = jsonrpc::split(rest, JSON_BYTES_MAX) else { return Err(CloseRequest::MALFORMED) };
        let bytes = rest.get(text.start..text.end).unwrap_or_default();
        if !is_overdue && !self.can_send(bytes.len(), cx) {
            return Ok(0);
        }
        if let Ok(Request { id, method: Method::Send(send), .. }) = jsonrpc::parse(bytes) {
            if is_overdue {
                self.shed_send(&send.view(), id.as_ref(), bytes.len(), cx);
            } else {
                self.forward_json_send(send, id, bytes.len(), cx);
            }
        }
        Ok(text.end)
    }

    /// Passes a `send` to the hub. If it has no `client_msg_no`, a random one is generated (client.md §11.1).
    fn forward_json_send(&mut self, mut send: Send, id: Option<Id>, size_bytes: usize, cx: &mut ConnContext<'_>) {
        if send.client_msg_no.is_empty() {
            // This fails only if the kernel cannot provide random numbers. Then `client_msg_no` stays empty.
            send.client_msg_no = crypto::random_msg_no().unwrap_or_default();
        }
        self.forward_send(&send.view(), id, size_bytes, cx);
    }
}
