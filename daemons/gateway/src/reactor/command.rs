//! Carries out the commands for a reactor: responses of workers, requests of operators, and the steps of a stop.

use std::io;

use bytes::Bytes;

use super::close_request::CloseRequest;
use super::conn::{Conn, ConnContext, Stage};
use super::control::Command;
use super::event_loop::Reactor;
use crate::limits::{OUTPUT_EVICT_THRESHOLD_BYTES, STATS_BATCH_ENTRIES};
use crate::messages::{CloseReason, ConnLocation};
use crate::traffic::{ConnStats, StatsBatch};

impl Reactor {
    pub(super) fn on_command(&mut self, command: Command) -> io::Result<()> {
        match command {
            Command::StartAccept => {
                self.accepting = true;
                self.arm_accepts()?;
            }
            Command::StopAccept => {
                self.stop_accept_pending = true;
                self.cancel_accepts()?;
            }
            Command::AdoptSocket(socket, transport) => self.adopt_socket(socket, transport),
            Command::Connack(location, frame, true) => self.on_connack(location, &frame)?,
            Command::Connack(location, frame, false) => {
                self.with_conn(location, |conn, cx| {
                    conn.write_frame(&frame, cx);
                    Err(CloseRequest::after_flush(CloseReason::Refused))
                });
            }
            Command::Sendack(location, frame, size_bytes, accepted_us) => {
                self.sendack_latency.observe(self.state.now_us.saturating_sub(accepted_us) as f64 / 1e6);
                self.state.admission.on_response(accepted_us / 1000, self.state.now_ms);
                self.with_conn(location, |conn, cx| {
                    conn.write_frame(&frame, cx);
                    conn.complete_send(size_bytes, cx)
                });
            }
            Command::Suback(location, frame) => {
                self.with_conn(location, |conn, cx| {
                    conn.write_suback(&frame, cx);
                    Ok(())
                });
            }
            Command::WriteRecv(location, frame) => self.on_write_recv(location, &frame),
            Command::Kick(location, frame, after_ms) => self.on_kick(location, &frame, after_ms),
            Command::Close(location, reason) => {
                self.with_conn(location, |conn, cx| Err(conn.abort(CloseRequest::immediate(reason), cx)));
            }
            Command::Resume => self.resume_blocked(),
            // An error means that the caller is gone.
            Command::HealthCheck(tx) => drop(tx.send(())),
            Command::CollectStats(from, tx) => drop(tx.send(self.collect_stats(from))),
            Command::Freeze(request) => self.freeze_request = Some(request),
            Command::Restore(conns) => self.restore_conns(conns),
            Command::Quiesce => self.on_quiesce()?,
            Command::Drain => self.on_drain()?,
        }
        Ok(())
    }

    /// Returns the index of a connection; `None`: the entry is free, or another connection uses it now.
    fn find_index(&self, location: ConnLocation) -> Option<usize> {
        let index = location.index as usize;
        self.entries.get(index).filter(|entry| entry.conn.location.conn == location.conn).map(|_| index)
    }

    /// Reports the connections in the next [`STATS_BATCH_ENTRIES`] entries, starting at `from`.
    fn collect_stats(&self, from: usize) -> StatsBatch {
        let next_index = from.saturating_add(STATS_BATCH_ENTRIES);
        let end = self.entries.capacity();
        let entries = (from..next_index.min(end))
            .filter_map(|index| self.entries.get(index))
            .filter(|entry| entry.closing.is_none());
        let stats = entries.map(|entry| {
            let Conn { location, traffic, peer, last_active_ms, .. } = entry.conn;
            ConnStats { conn: location.conn, peer, traffic, pending_bytes: entry.unsent_bytes(), last_active_ms }
        });
        StatsBatch { stats: stats.collect(), next_index: Some(next_index).filter(|next_index| *next_index < end) }
    }

    /// Runs `f` on a connection. A panic ends only this connection. Returns false if the connection is gone or ending.
    fn with_conn(
        &mut self,
        location: ConnLocation,
        f: impl FnOnce(&mut Conn, &mut ConnContext<'_>) -> Result<(), CloseRequest>,
    ) -> bool {
        self.find_index(location).is_some_and(|index| self.with_conn_at(index, f))
    }

    /// Writes a RECV. One round can bring many RECVs for a client that does not read. So the output limits are checked
    /// at once, not only at the end of the round.
    fn on_write_recv(&mut self, location: ConnLocation, frame: &Bytes) {
        let Some(index) = self.find_index(location) else { return };
        let handled = self.with_conn_at(index, |conn, cx| {
            conn.write_recv(frame, cx);
            Ok(())
        });
        if handled && self.entries.get(index).is_some_and(|entry| entry.out.len() > OUTPUT_EVICT_THRESHOLD_BYTES) {
            self.enforce_output_limits(index);
        }
    }

    /// Writes the CONNACK in a separate send, because some clients lose frames that arrive in the same read as the
    /// CONNACK (client.md §8.3).
    fn on_connack(&mut self, location: ConnLocation, frame: &Bytes) -> io::Result<()> {
        let Some(index) = self.find_index(location) else { return Ok(()) };
        let awaits_connack = self.entries.get(index).is_some_and(|entry| entry.conn.stage == Stage::AwaitingConnack);
        if awaits_connack
            && self.with_conn_at(index, |conn, cx| {
                conn.write_frame(frame, cx);
                Ok(())
            })
        {
            self.start_send(index)?;
            if let Some(entry) = self.entries.get_mut(index).filter(|entry| entry.closing.is_none()) {
                entry.is_logged_in = true;
                self.deps.shared.inc_clients(&entry.conn.uid);
            }
            self.with_conn_at(index, |conn, cx| conn.complete_login(cx));
        }
        Ok(())
    }

    fn on_kick(&mut self, location: ConnLocation, frame: &Bytes, after_ms: u32) {
        let Some(index) = self.find_index(location) else { return };
        let close_ms = self.state.now_ms + u64::from(after_ms);
        let handled = self.with_conn_at(index, |conn, cx| {
            conn.kick(frame, close_ms, cx);
            if after_ms == 0 { Err(CloseRequest::after_flush(CloseReason::Kicked)) } else { Ok(()) }
        });
        if handled && after_ms > 0 {
            self.insert_timer(index, close_ms);
        }
    }

    fn resume_blocked(&mut self) {
        for key in std::mem::take(&mut self.state.blocked_conns) {
            let index = key.index as usize;
            if let Some(entry) = self.entries.get_mut(index).filter(|entry| entry.generation == key.generation) {
                // The connection was removed from the list of waiting connections. If it still has to wait, it is added
                // again.
                entry.conn.awaits_resume = false;
                if !self.with_conn_at(index, Conn::resume) {
                    self.mark_dirty(index);
                }
            }
        }
    }

    /// Stops accepting connections and SENDs. Clients that are already accepted may finish their login, so that they
    /// see no failed login before they reconnect. A client that has sent nothing yet is closed soon.
    fn on_quiesce(&mut self) -> io::Result<()> {
        self.state.quiesced = true;
        let settings = &self.deps.settings;
        let silent: Vec<(usize, u64)> = self
            .entries
            .iter_mut()
            .filter_map(|(index, entry)| Some((index, entry.conn.shorten_deadline(settings)?)))
            .collect();
        for (index, due_ms) in silent {
            if due_ms <= self.state.now_ms {
                self.close_conn(index, CloseRequest::immediate(CloseReason::Stopping));
            } else {
                self.insert_timer(index, due_ms);
            }
        }
        self.resume_blocked();
        self.cancel_accepts()
    }

    fn on_drain(&mut self) -> io::Result<()> {
        self.draining = true;
        // A client that has not sent anything has no output to flush.
        let entries: Vec<(usize, bool)> =
            self.entries.iter().map(|(index, entry)| (index, !entry.conn.is_silent())).collect();
        for (index, flush) in entries {
            let request = CloseRequest { reason: CloseReason::Stopping, flush };
            if self.entries.get(index).is_some_and(|entry| entry.conn.stage == Stage::AwaitingConnack) {
                self.with_conn_at(index, |conn, cx| Err(conn.abort(request, cx)));
            } else {
                self.close_conn(index, request);
            }
        }
        self.cancel_accepts()
    }
}
