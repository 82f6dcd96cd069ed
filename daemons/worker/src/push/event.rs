//! EVENT frames (`docs/reference/client.md` §6.9).

use wk_link::item::{Body as _, ClientProtocol, EventOut};
use wk_telemetry::report_broken_invariant;
use wk_wire::jsonrpc;
use wk_wire::{Event, encode};

use super::backlog::DeferredItem;
use super::frames::ReceiverView;
use super::handler::{Output, PushWorker};
use crate::types::SettleToken;

impl PushWorker {
    /// Sends an EVENT to each connection of the receivers. EVENTs are neither acknowledged nor repeated.
    pub(super) fn handle_event(&mut self, settle_token: SettleToken, body: &[u8], output: &mut impl Output) {
        match EventOut::decode(body) {
            Ok(event) => {
                for uid in event.receivers.iter() {
                    for index in self.sessions.user_conns(uid) {
                        self.add_or_defer_event(index, &event);
                    }
                }
                self.frames.send(None, output);
            }
            Err(err) => self.counts.record_malformed("event", &err),
        }
        self.settle_event(settle_token, body, output);
    }

    /// Sends an EVENT to connections whose gateway was blocked before.
    pub(super) fn send_deferred_event(&mut self, deferred_item: &DeferredItem, output: &mut impl Output) {
        let Ok(event) = EventOut::decode(&deferred_item.body) else {
            return report_broken_invariant("a deferred event can be decoded");
        };
        for deferred in &deferred_item.conns {
            if let Some(index) = self.sessions.index_of(deferred.conn) {
                self.add_or_defer_event(index, &event);
            }
        }
        self.frames.send(None, output);
    }

    fn add_or_defer_event(&mut self, index: usize, event: &EventOut<'_>) {
        if self.sessions.conn_mut(index).is_some_and(|conn| !self.backlog.defer_if_blocked(conn)) {
            self.add_event(
                index,
                &Event { id: event.id, kind: event.kind, timestamp: event.occurred_at_ms, data: event.data },
            );
        }
    }

    /// Adds an EVENT for a connection, unless its client does not support EVENTs, or the EVENT does not fit into a
    /// frame.
    pub(super) fn add_event(&mut self, index: usize, event: &Event<'_>) {
        let Some(conn) = self.sessions.conn_mut(index) else { return };
        if !conn.supports_events() {
            self.counts.unsendable += 1;
            return;
        }
        let added = self.frames.add(conn, ReceiverView::default(), |frame| match conn.protocol {
            ClientProtocol::Binary { version, .. } => encode::event(frame, event, version),
            ClientProtocol::JsonRpc { dialect, .. } => {
                jsonrpc::notices::event(frame, event, dialect.into());
                Ok(())
            }
        });
        match added {
            Ok(_) => self.counts.events += 1,
            Err(_) => self.counts.unsendable += 1,
        }
    }
}
