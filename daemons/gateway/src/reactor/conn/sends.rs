//! Passes the SENDs of a connection on to the hub, within the limits of the connection and of the node.
//!
//! A frame that cannot be processed yet is *parked*: it is buffered as it was received. During overload, SENDs are
//! refused here, before any worker spends time on them.
//!
//! INVARIANT: while a SEND is parked, every later SEND of the connection is parked behind it. Other frames may overtake
//! parked SENDs.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use wk_link::item;
use wk_telemetry::report_broken_invariant;
use wk_types::Reason;
use wk_wire::jsonrpc::Id;
use wk_wire::{SendRef, Sendack};

use super::{Conn, ConnContext, Stage};
use crate::limits::{BACKLOGGED_CONNS_MIN, PARKED_WAIT_MS_MAX, REFUSAL_DELAY_MS_MAX};
use crate::messages::{Event, PendingSend, SendEvent};
use crate::reactor::close_request::CloseRequest;
use crate::responses::append_sendack;

/// SENDs that are held back, as they were received.
#[derive(Debug, Default)]
pub(in crate::reactor) struct ParkedFrames {
    pub(super) bytes: Vec<u8>,
    /// Offset in `bytes` of the first SEND that is still held back.
    pub(super) offset: usize,
    /// Size of the frames at `offset` that have been parked since `oldest_since_ms` or longer.
    oldest_bytes: usize,
    oldest_since_ms: u64,
}

impl ParkedFrames {
    pub(super) fn new(bytes: Vec<u8>) -> Self {
        Self { bytes, ..Self::default() }
    }

    /// Returns the time for which the first frame has at least been parked.
    fn wait_ms(&mut self, now_ms: u64) -> u64 {
        if self.oldest_bytes == 0 {
            (self.oldest_bytes, self.oldest_since_ms) = (self.bytes.len() - self.offset, now_ms);
        }
        now_ms.saturating_sub(self.oldest_since_ms)
    }

    fn advance(&mut self, bytes: usize) {
        self.offset += bytes;
        self.oldest_bytes = self.oldest_bytes.saturating_sub(bytes);
    }
}

impl Conn {
    /// Removes an answered SEND from the counts of unanswered SENDs, then passes on parked SENDs.
    pub(in crate::reactor) fn complete_send(
        &mut self,
        size_bytes: u32,
        cx: &mut ConnContext<'_>,
    ) -> Result<(), CloseRequest> {
        debug_assert!(self.pending_sends > 0, "a SENDACK must match a pending SEND");
        self.pending_sends = self.pending_sends.saturating_sub(1);
        self.pending_send_bytes = self.pending_send_bytes.saturating_sub(size_bytes);
        self.unpark(cx)
    }

    /// Passes on parked SENDs, as far as the limits allow.
    pub(in crate::reactor) fn unpark(&mut self, cx: &mut ConnContext<'_>) -> Result<(), CloseRequest> {
        self.awaits_resume = false;
        if !matches!(self.stage, Stage::Open | Stage::Ended) {
            return Ok(());
        }
        let Some(mut parked) = self.parked.take() else { return Ok(()) };
        let is_backlog_shared =
            cx.shared.input_budget.used_bytes() >= parked.bytes.capacity() as u64 * BACKLOGGED_CONNS_MIN;
        // An ended connection could not be told of a refusal.
        let may_refuse = self.stage == Stage::Open && cx.settings.sheds_load;
        while parked.offset < parked.bytes.len() {
            let has_waited = parked.wait_ms(cx.now_ms) >= PARKED_WAIT_MS_MAX && is_backlog_shared;
            let is_overdue = may_refuse
                && (has_waited && cx.admission.is_loaded(cx.now_ms)
                    || self.pending_sends > 0 && cx.admission.is_shedding(cx.now_ms));
            let rest = parked.bytes.get(parked.offset..).unwrap_or_default();
            let consumed = if self.protocol.is_json() {
                self.unpark_json(rest, is_overdue, cx)?
            } else {
                self.unpark_frame(rest, is_overdue, cx)?
            };
            if consumed == 0 {
                break;
            }
            parked.advance(consumed);
        }
        if parked.offset < parked.bytes.len() {
            if parked.offset > parked.bytes.len() / 2 {
                parked.bytes.drain(..parked.offset);
                parked.offset = 0;
            }
            self.parked = Some(parked);
        }
        Ok(())
    }

    /// Parks a binary frame or a JSON text.
    pub(in crate::reactor) fn park(&mut self, raw: &[u8]) {
        self.parked.get_or_insert_default().bytes.extend_from_slice(raw);
    }

    /// True when a SEND of `size_bytes` bytes may be passed to a worker now. The limits for unanswered SENDs do not
    /// apply to an ended connection: it gets no more responses, so its counts would never decrease.
    pub(in crate::reactor) fn can_send(&mut self, size_bytes: usize, cx: &ConnContext<'_>) -> bool {
        let count_fits = self.pending_sends < cx.settings.pending_sends_max;
        let bytes_fit =
            size_bytes.saturating_add(self.pending_send_bytes as usize) <= cx.settings.pending_send_bytes_max as usize;
        if self.stage != Stage::Ended && !(count_fits && (bytes_fit || self.pending_sends == 0)) {
            return false;
        }
        let is_blocked = cx.quiesced || cx.shared.hold_sends.load(Ordering::Relaxed) || cx.message_ids.is_exhausted();
        if is_blocked && !self.awaits_resume {
            self.awaits_resume = true;
            cx.metrics.sends_blocked.inc();
        }
        !is_blocked
    }

    /// Passes on a SEND, unless the node is overloaded. The caller has checked [`Conn::can_send`].
    pub(in crate::reactor) fn forward_send(
        &mut self,
        send: &SendRef<'_>,
        id: Option<Id>,
        size_bytes: usize,
        cx: &mut ConnContext<'_>,
    ) {
        let is_admitted = !cx.settings.sheds_load
            || cx.shared.copy_limit.admit(&self.uid, size_bytes, cx.now_ms) && cx.admission.admit(&self.uid, cx.now_ms);
        if !is_admitted {
            return self.shed_send(send, id.as_ref(), size_bytes, cx);
        }
        let Some(message_id) = cx.message_ids.take() else {
            return report_broken_invariant("a SEND that may be passed on has a reserved message id");
        };
        let body: Bytes = cx.encoder.encode(&item::Send {
            conn: self.location.conn,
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
        cx.metrics.send.add(size_bytes);
        self.traffic.received.record_message(size_bytes);
        let size_bytes = u32::try_from(size_bytes).unwrap_or(u32::MAX);
        self.pending_sends += 1;
        self.pending_send_bytes = self.pending_send_bytes.saturating_add(size_bytes);
        let pending = PendingSend {
            location: self.location,
            client_seq: send.client_seq,
            flags: send.flags,
            id: id.map(Box::new),
            size_bytes,
            accepted_us: cx.now_us,
            body,
        };
        cx.events.push(Event::Send(SendEvent { bucket: self.bucket, message_id, accepted_ms: cx.now_ms, pending }));
    }

    /// Responds with reason 15 to a SEND that is not admitted.
    pub(in crate::reactor) fn shed_send(
        &mut self,
        send: &SendRef<'_>,
        id: Option<&Id>,
        size_bytes: usize,
        cx: &mut ConnContext<'_>,
    ) {
        self.traffic.received.record_packet(size_bytes);
        let sendack = Sendack {
            flags: send.flags,
            message_id: 0,
            client_seq: send.client_seq,
            message_seq: 0,
            reason: Reason::SYSTEM_ERROR,
            client_msg_no: send.client_msg_no,
        };
        let protocol = self.protocol;
        let waiting_bytes = cx.out.len();
        self.write_frame_with(cx, |out| append_sendack(out, protocol, id, &sendack));
        if waiting_bytes == 0 {
            cx.deferred_writes.push_back((cx.now_ms + REFUSAL_DELAY_MS_MAX, self.location.index));
        }
        if waiting_bytes == usize::from(self.refusal_bytes) {
            self.refusal_bytes = u16::try_from(cx.out.len()).unwrap_or(0);
        }
        cx.metrics.sendack.add(cx.scratch.len());
        cx.metrics.sends_shed.inc();
        cx.metrics.sends_refused.inc();
    }
}
