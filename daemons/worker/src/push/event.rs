//! EVENT frames (`docs/protocol/client.md` §6.9).

use wk_link::item::{Body as _, EventOut};
use wk_wire::jsonrpc::{self, Dialect};
use wk_wire::{Event, encode};

use super::frames::View;
use super::handle::{Out, Push};
use super::late::Item;
use crate::origin::Origin;

impl Push {
    /// Sends an EVENT to each connection of the receivers. EVENTs are neither acknowledged nor repeated.
    pub(super) fn event(&mut self, origin: Origin, body: &[u8], out: &mut impl Out) {
        match EventOut::decode(body) {
            Ok(x) => {
                for uid in x.receivers.iter() {
                    for index in self.sessions.of(uid) {
                        self.event_to(index, &x);
                    }
                }
                self.frames.send(0, out);
            }
            Err(_) => self.counts.broken += 1,
        }
        self.settle_event(origin, body, out);
    }

    /// Sends an EVENT to connections whose gateway had no room before.
    pub(super) fn event_late(&mut self, item: &Item, out: &mut impl Out) {
        let Ok(x) = EventOut::decode(&item.body) else { return };
        for waiting in &item.conns {
            if let Some(index) = self.sessions.index(waiting.conn) {
                self.event_to(index, &x);
            }
        }
        self.frames.send(0, out);
    }

    fn event_to(&mut self, index: usize, x: &EventOut<'_>) {
        if self.sessions.at(index).is_some_and(|conn| !self.late.notes(conn)) {
            self.add_event(index, &Event { id: x.id, kind: x.kind, timestamp: x.occurred_at_ms, data: x.data });
        }
    }

    /// Adds an EVENT for a connection, unless its client does not support EVENTs, or the EVENT does not fit into a frame.
    pub(super) fn add_event(&mut self, index: usize, event: &Event<'_>) {
        let Some(conn) = self.sessions.at(index) else { return };
        if !conn.json && !conn.version.has_event() {
            self.counts.unsendable += 1;
            return;
        }
        let added = self.frames.add(conn, View::default(), |frame| {
            if !conn.json {
                return encode::event(frame, event, conn.version);
            }
            jsonrpc::notices::event(frame, event, if conn.snake_case { Dialect::Both } else { Dialect::Camel });
            Ok(())
        });
        match added {
            Ok(_) => self.counts.events += 1,
            Err(_) => self.counts.unsendable += 1,
        }
    }
}
