//! Binary frames of a client (client.md §8.5).

use wk_wire::limits::FRAME_BYTES_MAX;
use wk_wire::{ClientFrame, FrameHead, FrameType, decode_client, encode, frame};

use super::close_request::CloseRequest;
use super::conn::{Conn, ConnContext, Stage};
use crate::limits::CONNECT_BYTES_MAX;
use crate::messages::CloseReason;

impl Conn {
    /// Handles all complete frames at the front of `bytes`. Returns the number of bytes used.
    pub(super) fn handle_binary_frames(
        &mut self,
        bytes: &[u8],
        cx: &mut ConnContext<'_>,
    ) -> Result<usize, CloseRequest> {
        debug_assert!(cx.settings.frame_bytes_max <= FRAME_BYTES_MAX, "the decoder's limit holds");
        let mut consumed = 0;
        while let Some(rest) = bytes.get(consumed..).filter(|rest| !rest.is_empty()) {
            let max = if self.stage == Stage::AwaitingConnect {
                CONNECT_BYTES_MAX.min(cx.settings.frame_bytes_max)
            } else {
                cx.settings.frame_bytes_max
            };
            let split = frame::split(rest, max).map_err(|_| CloseRequest::MALFORMED)?;
            let Some((head, total)) = split else { break };
            self.handle_frame(&head, rest.get(..total).unwrap_or_default(), cx)?;
            consumed += total;
        }
        Ok(consumed)
    }

    fn handle_frame(&mut self, head: &FrameHead, raw: &[u8], cx: &mut ConnContext<'_>) -> Result<(), CloseRequest> {
        let is_send = self.stage == Stage::Open && head.kind == FrameType::Send;
        if self.stage == Stage::AwaitingConnack || (is_send && (self.parked.is_some() || !self.can_send(raw.len(), cx)))
        {
            self.park(raw);
            return Ok(());
        }
        if self.stage == Stage::AwaitingConnect && head.kind != FrameType::Connect {
            return Err(CloseRequest::MALFORMED);
        }
        let body = head.body(raw).unwrap_or_default();
        let frame = decode_client(head, body, self.protocol.version()).map_err(|_| CloseRequest::MALFORMED)?;
        if !matches!(frame, ClientFrame::Send(_)) {
            self.traffic.received.record_packet(raw.len());
        }
        match frame {
            ClientFrame::Connect(connect) if self.stage == Stage::AwaitingConnect => {
                self.on_connect(connect, None, raw.len(), cx)?;
            }
            ClientFrame::Disconnect(_) => return Err(CloseRequest::after_flush(CloseReason::ClientClosed)),
            ClientFrame::Send(_) if self.stage == Stage::Kicked => cx.metrics.sends_ignored.inc(),
            _ if self.stage == Stage::Kicked => {}
            ClientFrame::Send(send) => self.forward_send(&send, None, raw.len(), cx),
            ClientFrame::Recvack(ack) => self.on_recvack(&ack, raw.len(), cx),
            ClientFrame::Ping => {
                cx.metrics.ping.add(1);
                cx.metrics.pong.add(1);
                self.write_frame_with(cx, encode::pong);
            }
            ClientFrame::Sub(sub) => self.on_sub(sub, None, cx),
            ClientFrame::Event(event) => self.on_client_event(event.kind, cx),
            ClientFrame::Connect(_) | ClientFrame::Ignored(_) => {}
        }
        Ok(())
    }

    /// Passes the first held-back SEND in `rest` to the hub, or refuses it if it `is_overdue`. Returns its length, or 0
    /// if it still has to wait.
    pub(super) fn unpark_frame(
        &mut self,
        rest: &[u8],
        is_overdue: bool,
        cx: &mut ConnContext<'_>,
    ) -> Result<usize, CloseRequest> {
        let split = frame::split(rest, cx.settings.frame_bytes_max).map_err(|_| CloseRequest::MALFORMED)?;
        let Some((head, total)) = split.filter(|(_, total)| is_overdue || self.can_send(*total, cx)) else {
            return Ok(0);
        };
        let body = head.body(rest).unwrap_or_default();
        match decode_client(&head, body, self.protocol.version()).map_err(|_| CloseRequest::MALFORMED)? {
            ClientFrame::Send(send) if is_overdue => self.shed_send(&send, None, total, cx),
            ClientFrame::Send(send) => self.forward_send(&send, None, total, cx),
            _ => {}
        }
        Ok(total)
    }
}
