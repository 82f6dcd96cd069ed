//! Carries out the commands for a reactor: answers of workers, requests of operators, and the steps of a stop.

use std::io;

use bytes::Bytes;

use super::conn::{Conn, Cx, End, Stage};
use super::run::Reactor;
use crate::exchange::{At, CloseReason, Command};
use crate::limits::{INSPECT_MAX, OUTPUT_CROWDED_BYTES_MAX};
use crate::traffic::{Part, Seen};

impl Reactor {
    pub(super) fn on_command(&mut self, command: Command) -> io::Result<()> {
        match command {
            Command::Admit => {
                self.accepting = true;
                self.arm_accepts()?;
            }
            Command::StopAccept => {
                self.stop_accept = true;
                self.cancel_accepts()?;
            }
            Command::Adopt(socket, transport) => self.adopt(socket, transport),
            Command::Connack(at, frame, true) => self.on_connack(at, &frame)?,
            Command::Connack(at, frame, false) => {
                self.with_conn(at, |conn, cx| {
                    conn.put(&frame, cx);
                    Err(End::after_flush(CloseReason::Refused))
                });
            }
            Command::Sendack(at, frame, cost, accepted_us) => {
                self.answered.observe(self.workspace.now_us.saturating_sub(accepted_us) as f64 / 1e6);
                self.with_conn(at, |conn, cx| {
                    conn.put(&frame, cx);
                    conn.release(cost, cx)
                });
            }
            Command::Suback(at, frame) => {
                self.with_conn(at, |conn, cx| {
                    conn.answer_sub(&frame, cx);
                    Ok(())
                });
            }
            Command::Write(at, frame) => self.on_recv(at, &frame),
            Command::Kick(at, frame, after_ms) => self.on_kick(at, &frame, after_ms),
            Command::Close(at, reason) => {
                self.with_conn(at, |_, _| Err(End::at_once(reason)));
            }
            Command::Resume => self.feed_starved(),
            // An error means that the caller is gone.
            Command::HealthCheck(tell) => drop(tell.send(())),
            Command::Inspect(from, tell) => drop(tell.send(self.inspect(from))),
            Command::Halt(halt) => self.halt = Some(halt),
            Command::Take(moved) => self.take_over(moved),
            Command::Quiesce => self.on_quiesce()?,
            Command::Drain => self.on_drain()?,
        }
        Ok(())
    }

    /// Returns the slot of a connection; `None`: the slot is free, or another connection uses it now.
    fn find(&self, at: At) -> Option<usize> {
        let index = at.slot as usize;
        self.slots.get(index).filter(|slot| slot.conn.at.conn == at.conn).map(|_| index)
    }

    /// Reports the connections in the next [`INSPECT_MAX`] slots, starting at `from`.
    fn inspect(&self, from: usize) -> Part {
        let (next, end) = (from.saturating_add(INSPECT_MAX), self.slots.capacity());
        let slots = (from..next.min(end)).filter_map(|index| self.slots.get(index)).filter(|slot| slot.ending.is_none());
        let seen = slots.map(|slot| {
            let Conn { at, traffic, peer, active_ms, .. } = slot.conn;
            Seen { conn: at.conn, peer, traffic, pending_bytes: slot.output(), active_ms }
        });
        Part { seen: seen.collect(), next: Some(next).filter(|next| *next < end) }
    }

    /// Runs `work` on a connection. A panic ends only this connection. Returns false if the connection is gone or ending.
    fn with_conn(&mut self, at: At, work: impl FnOnce(&mut Conn, &mut Cx<'_>) -> Result<(), End>) -> bool {
        self.find(at).is_some_and(|index| self.work(index, work))
    }

    /// Writes a RECV. One round can bring many RECVs for a client that does not read. So the output limits are checked at once, not only at the end
    /// of the round.
    fn on_recv(&mut self, at: At, frame: &Bytes) {
        let Some(index) = self.find(at) else { return };
        let worked = self.work(index, |conn, cx| {
            conn.recv(frame, cx);
            Ok(())
        });
        if worked && self.slots.get(index).is_some_and(|slot| slot.out.len() > OUTPUT_CROWDED_BYTES_MAX) {
            self.check_output(index);
        }
    }

    /// Writes the CONNACK in a separate send, because some clients lose frames that arrive in the same read as the CONNACK (client.md §8.3).
    fn on_connack(&mut self, at: At, frame: &Bytes) -> io::Result<()> {
        let Some(index) = self.find(at) else { return Ok(()) };
        let waiting = self.slots.get(index).is_some_and(|s| s.conn.stage == Stage::Waiting);
        if waiting
            && self.work(index, |conn, cx| {
                conn.put(frame, cx);
                Ok(())
            })
        {
            self.start_send(index)?;
            if let Some(slot) = self.slots.get_mut(index).filter(|slot| slot.ending.is_none()) {
                slot.client = true;
                self.common.shared.client_came();
            }
            self.work(index, |conn, cx| conn.open(cx));
        }
        Ok(())
    }

    fn on_kick(&mut self, at: At, frame: &Bytes, after_ms: u32) {
        let Some(index) = self.find(at) else { return };
        let close_ms = self.workspace.now_ms + u64::from(after_ms);
        // Send the frame only for the first kick, so that the client gets only one DISCONNECT.
        let worked = self.work(index, |conn, cx| {
            if conn.stage != Stage::Kicked {
                conn.put(frame, cx);
            }
            if after_ms == 0 {
                return Err(End::after_flush(CloseReason::Kicked));
            }
            conn.kick(close_ms, cx.metrics);
            Ok(())
        });
        if worked && after_ms > 0 {
            self.insert_timer(index, close_ms);
        }
    }

    fn feed_starved(&mut self) {
        for key in std::mem::take(&mut self.workspace.starved) {
            let index = key.slot as usize;
            if let Some(slot) = self.slots.get_mut(index).filter(|s| s.generation == key.generation) {
                // The connection was removed from the list of waiting connections. If it still has to wait, it is added again.
                slot.conn.starved = false;
                if !self.work(index, Conn::go_on) {
                    self.after_work(index);
                }
            }
        }
    }

    /// Stops accepting connections and SENDs. Clients that are already accepted may finish their login, so that they see no failed login before they
    /// reconnect. A client that has sent nothing yet is closed soon.
    fn on_quiesce(&mut self) -> io::Result<()> {
        self.workspace.quiesced = true;
        let settings = &self.common.settings;
        let silent: Vec<(usize, u64)> =
            self.slots.iter_mut().filter_map(|(index, slot)| Some((index, slot.conn.hurry(settings)?))).collect();
        for (index, due_ms) in silent {
            if due_ms <= self.workspace.now_ms {
                self.end(index, End::at_once(CloseReason::Stopping));
            } else {
                self.insert_timer(index, due_ms);
            }
        }
        self.feed_starved();
        self.cancel_accepts()
    }

    fn on_drain(&mut self) -> io::Result<()> {
        self.draining = true;
        // A client that has not sent anything has no output to flush.
        let all: Vec<(usize, bool)> = self.slots.iter().map(|(index, slot)| (index, !slot.conn.is_silent())).collect();
        for (index, flush) in all {
            self.end(index, End { reason: CloseReason::Stopping, flush });
        }
        self.cancel_accepts()
    }
}
