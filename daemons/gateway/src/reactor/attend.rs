//! Socket I/O of a reactor: handles completed receives and sends, and submits new ones at the end of each round of the loop.

use std::io;
use std::num::NonZeroUsize;
use std::os::fd::AsFd;
use std::sync::Arc;

use super::conn::End;
use super::run::{Reactor, set_end, work_on};
use super::slot::{AfterSend, Ending, Key, Receive, Sending, Slot, Target};
use super::sys::Completion;
use crate::exchange::CloseReason;
use crate::limits::{
    HANDSHAKES_PER_ROUND, INPUT_CROWDED_BYTES_MAX, INPUT_TOTAL_BYTES_MAX, OUTPUT_CROWDED_BYTES_MAX, OUTPUT_LOOK_MS, OUTPUT_READER_MS,
};

impl Reactor {
    pub(super) fn on_receive(&mut self, key: Key, completion: &Completion) {
        let index = key.slot as usize;
        let Some(slot) = self.slots.get_mut(index).filter(|s| s.generation == key.generation) else { return };
        if !completion.more {
            slot.receive = Receive::Idle;
        }
        let ending = slot.ending.is_some();
        match usize::try_from(completion.result) {
            Ok(0) => end_of_input(slot),
            Ok(len) => {
                self.common.metrics.bytes_in.inc_by(len as u64);
                let bytes = completion.buffer.map_or(&[][..], |buffer| self.driver.received(buffer, len));
                if !ending {
                    let (workspace, common) = (&mut self.workspace, &self.common);
                    work_on(slot, workspace, common, |conn, cx| conn.on_bytes(bytes, cx));
                }
            }
            Err(_) => match -completion.result {
                libc::ENOBUFS => self.common.metrics.buffers_dry.inc(),
                libc::ECANCELED | libc::EINTR | libc::EAGAIN => {}
                _ => set_end(slot, End::at_once(CloseReason::Peer)),
            },
        }
        self.after_work(index);
    }

    pub(super) fn on_sent(&mut self, key: Key, result: i32) {
        let index = key.slot as usize;
        let bytes = self.driver.sent(index);
        let Some(slot) = self.slots.get_mut(index).filter(|s| s.generation == key.generation) else {
            return self.workspace.pool.put(bytes);
        };
        let Some(sending) = slot.sending.take() else { return self.workspace.pool.put(bytes) };
        let after = sending.after(result, self.workspace.now_ms);
        if let AfterSend::Done | AfterSend::Rest(_) = after {
            self.common.metrics.bytes_out.inc_by(u64::try_from(result).unwrap_or(0));
        }
        match after {
            AfterSend::Rest(rest) if slot.ending.is_none_or(|e| !e.cancelled) => {
                if let Some(called_back) = &mut self.called_back {
                    slot.sending = Some(rest);
                    called_back.insert(index, bytes);
                    return;
                }
                match self.driver.send(slot.socket.as_fd(), index, bytes, rest.from, Target::Send(key).token()) {
                    Ok(()) => slot.sending = Some(rest),
                    Err(_) => set_end(slot, End::at_once(CloseReason::Peer)),
                }
            }
            AfterSend::Done | AfterSend::Rest(_) => self.workspace.pool.put(bytes),
            AfterSend::Failed => {
                self.workspace.pool.put(bytes);
                set_end(slot, End::at_once(CloseReason::Peer));
            }
        }
        self.after_work(index);
    }

    /// Continues the TLS handshakes that were postponed in earlier rounds. They have priority over new handshakes.
    pub(super) fn go_on_with_handshakes(&mut self) {
        self.workspace.handshakes = HANDSHAKES_PER_ROUND;
        for _ in 0..HANDSHAKES_PER_ROUND {
            let Some(key) = self.workspace.put_off.pop_front() else { return };
            let index = key.slot as usize;
            if self.slots.get(index).is_some_and(|slot| slot.generation == key.generation) {
                self.work(index, |conn, cx| conn.sealed_bytes(&[], cx));
            }
        }
    }

    pub(super) fn attend_all(&mut self) -> io::Result<()> {
        let mut touched = std::mem::take(&mut self.touched);
        for index in touched.drain(..) {
            if let Some(slot) = self.slots.get_mut(index) {
                slot.touched = false;
                self.attend(index)?;
            }
        }
        if self.touched.is_empty() {
            self.touched = touched;
        }
        Ok(())
    }

    /// Starts or cancels the sends and receives of a slot, as its connection needs. Removes the slot when the connection has ended.
    fn attend(&mut self, index: usize) -> io::Result<()> {
        self.check_output(index);
        self.check_input(index);
        let Some(slot) = self.slots.get_mut(index) else { return Ok(()) };
        let key = Key { slot: slot.conn.at.slot, generation: slot.generation };
        let Some(mut ending) = slot.ending else {
            self.start_send(index)?;
            return self.adjust_receive(index, key);
        };
        if ending.end.flush && !ending.half_closed {
            self.start_send(index)?;
            let Some(slot) = self.slots.get_mut(index) else { return Ok(()) };
            if slot.output() > 0 {
                return self.adjust_receive(index, key);
            }
            // Closing a socket with unread input would reset the connection and lose the last bytes. So half-close it first, then discard input up to
            // the end of the stream.
            let half = !slot.eof && socket2::SockRef::from(&slot.socket).shutdown(std::net::Shutdown::Write).is_ok();
            ending.half_closed = half;
            ending.end.flush = half;
            slot.conn.close_ms = self.workspace.now_ms + self.common.settings.linger_ms;
            slot.ending = Some(ending);
            let close_ms = slot.conn.close_ms;
            if half {
                self.insert_timer(index, close_ms);
                return self.adjust_receive(index, key);
            }
        }
        if ending.end.flush {
            return self.adjust_receive(index, key);
        }
        let Some(slot) = self.slots.get_mut(index) else { return Ok(()) };
        if slot.is_quiet() {
            self.remove(index);
            return Ok(());
        }
        if !ending.cancelled {
            let key = Key { slot: slot.conn.at.slot, generation: slot.generation };
            let receives = (slot.receive == Receive::Armed).then_some(Target::Receive(key));
            for target in receives.into_iter().chain(slot.sending.map(|_| Target::Send(key))) {
                self.driver.cancel(slot.socket.as_fd(), target.token(), Target::Cancel.token())?;
            }
            slot.ending = Some(Ending { cancelled: true, ..ending });
        }
        Ok(())
    }

    /// Updates the count of unsent output in the process. Closes connections if an output limit is exceeded.
    pub(super) fn check_output(&mut self, index: usize) {
        let Some(slot) = self.slots.get_mut(index) else { return };
        let (settings, budget) = (&self.common.settings, &self.common.shared.output);
        // If the connection is closed without a flush, its memory is freed in this round, so do not count it.
        let reserved = if slot.ending.is_some_and(|ending| !ending.end.flush) { 0 } else { slot.reserved() };
        if reserved > slot.counted {
            budget.add(reserved - slot.counted);
        } else {
            budget.sub(slot.counted - reserved);
        }
        slot.counted = reserved;
        let output = slot.output();
        if slot.ending.is_some() {
            return;
        }
        if output > settings.output_bytes_max {
            self.end(index, End::at_once(CloseReason::OutputFull));
        } else if output > OUTPUT_CROWDED_BYTES_MAX && budget.get() > settings.output_total_bytes_max {
            self.make_room_for_output(index);
        }
    }

    /// Closes connections until the total output is within its limit, starting with the client that has not read for longest. Clients that are still
    /// reading are closed only above twice the limit. Their output will be sent soon, and the clients that cause the problem may belong to another
    /// reactor.
    fn make_room_for_output(&mut self, index: usize) {
        let (now_ms, max) = (self.workspace.now_ms, self.common.settings.output_total_bytes_max);
        let shared = Arc::clone(&self.common.shared);
        let is_full = || shared.output.get() > max.saturating_mul(2);
        if now_ms < self.all_read_until_ms && !is_full() {
            return;
        }
        let taken_before_ms = if is_full() { now_ms } else { now_ms.saturating_sub(OUTPUT_READER_MS) };
        let idle = self.idle_for_longest(|slot| {
            let sending = slot.sending.filter(|sending| sending.since_ms <= taken_before_ms)?;
            (slot.output() > OUTPUT_CROWDED_BYTES_MAX).then_some(sending.since_ms)
        });
        if idle.is_empty() {
            self.all_read_until_ms = now_ms + OUTPUT_LOOK_MS;
        }
        for idle in idle {
            if shared.output.get() <= max {
                return;
            }
            self.end_crowded(idle, CloseReason::OutputBudget);
        }
        if is_full() {
            self.end_crowded(index, CloseReason::OutputBudget);
        }
    }

    /// Updates the count of buffered input in the process. If it exceeds the limit, closes connections with much buffered input, starting with the
    /// one that has been idle for longest.
    fn check_input(&mut self, index: usize) {
        let Some(slot) = self.slots.get_mut(index) else { return };
        let (held, budget) = (slot.conn.held_input(), &self.common.shared.input);
        let counted = usize::try_from(slot.counted_input).unwrap_or(usize::MAX);
        if held == counted {
            return;
        }
        slot.counted_input = u32::try_from(held).unwrap_or(u32::MAX);
        if held < counted {
            return budget.sub(counted - held);
        }
        budget.add(held - counted);
        if slot.ending.is_some() || held <= INPUT_CROWDED_BYTES_MAX || budget.get() <= INPUT_TOTAL_BYTES_MAX {
            return;
        }
        let idle = self.idle_for_longest(|slot| (slot.conn.held_input() > INPUT_CROWDED_BYTES_MAX).then_some(slot.conn.active_ms));
        for idle in idle {
            if self.common.shared.input.get() <= INPUT_TOTAL_BYTES_MAX {
                return;
            }
            self.end_crowded(idle, CloseReason::InputBudget);
        }
    }

    /// Returns the slots of the open connections for which `since_ms` returns a time, earliest time first.
    fn idle_for_longest(&self, since_ms: impl Fn(&Slot) -> Option<u64>) -> Vec<usize> {
        let open = self.slots.iter().filter(|(_, slot)| slot.ending.is_none());
        let mut idle: Vec<(u64, usize)> = open.filter_map(|(index, slot)| Some((since_ms(slot)?, index))).collect();
        idle.sort_unstable();
        idle.into_iter().map(|(_, index)| index).collect()
    }

    fn end_crowded(&mut self, index: usize, reason: CloseReason) {
        self.end(index, End::at_once(reason));
        self.check_output(index);
        self.check_input(index);
    }

    /// Starts to send the output. If a send is already in flight, the output waits for its completion.
    pub(super) fn start_send(&mut self, index: usize) -> io::Result<()> {
        let Some(slot) = self.slots.get_mut(index).filter(|s| s.wants_send()) else { return Ok(()) };
        if slot.sending.is_some() {
            self.watch_send(index);
            return Ok(());
        }
        let key = Key { slot: slot.conn.at.slot, generation: slot.generation };
        let Some(bytes) = slot.take_output(&mut self.workspace.pool) else {
            self.end(index, End::at_once(CloseReason::Tls));
            return Ok(());
        };
        let reserved = NonZeroUsize::new(bytes.capacity()).unwrap_or(NonZeroUsize::MIN);
        slot.sending = Some(Sending { len: bytes.len(), from: 0, reserved, since_ms: self.workspace.now_ms });
        self.common.metrics.sends.inc();
        self.driver.send(slot.socket.as_fd(), index, bytes, 0, Target::Send(key).token())
    }

    /// Starts a timer that detects a client that has stopped reading. Used when output is queued behind a send in flight. A slot has at most one such
    /// timer.
    fn watch_send(&mut self, index: usize) {
        let stall_ms = self.common.settings.stall_ms;
        let Some(slot) = self.slots.get_mut(index).filter(|s| s.watch_ms == 0) else { return };
        if let Some(due_ms) = slot.stalled_ms(stall_ms) {
            slot.watch_ms = due_ms;
            self.insert_timer(index, due_ms);
        }
    }

    /// Handles the timer of [`Reactor::watch_send`].
    pub(super) fn on_watch(&mut self, index: usize) {
        let (now_ms, stall_ms) = (self.workspace.now_ms, self.common.settings.stall_ms);
        match self.slots.get(index).and_then(|slot| slot.stalled_ms(stall_ms)) {
            Some(due_ms) if due_ms <= now_ms => self.end(index, End::at_once(CloseReason::OutputStalled)),
            Some(_) => self.watch_send(index),
            None => {}
        }
    }

    /// Starts or cancels the receive request, depending on whether the connection wants more input.
    fn adjust_receive(&mut self, index: usize, key: Key) -> io::Result<()> {
        let Some(slot) = self.slots.get_mut(index).filter(|slot| !slot.eof) else { return Ok(()) };
        let token = Target::Receive(key).token();
        match (slot.receive, slot.conn.wants_read(&self.common.settings)) {
            (Receive::Idle, true) => {
                self.driver.receive(slot.socket.as_fd(), token)?;
                slot.receive = Receive::Armed;
            }
            (Receive::Armed, false) => {
                self.common.metrics.reads_paused.inc();
                self.driver.cancel(slot.socket.as_fd(), token, Target::Cancel.token())?;
                slot.receive = Receive::Cancelled;
            }
            _ => {}
        }
        Ok(())
    }

    /// Closes the socket and drops the connection, after its last request has completed.
    fn remove(&mut self, index: usize) {
        let slot = self.slots.remove(index);
        debug_assert!(slot.is_quiet(), "a socket with requests under way stays open");
        self.common.shared.output.sub(slot.counted);
        self.common.shared.input.sub(usize::try_from(slot.counted_input).unwrap_or(0));
        self.place.addresses.leave(slot.address);
        self.workspace.pool.put(slot.out);
        let reason = slot.ending.map_or(CloseReason::Peer, |e| e.end.reason);
        self.common.metrics.closed.at(reason.index()).inc();
        self.common.metrics.conns.dec();
        debug_assert!(!slot.conn.is_known(), "its end was told when it began");
    }
}

/// Handles the end of the client's stream. Pending output is still sent, within a time limit. Then the socket is closed at once, because no more
/// input can arrive.
fn end_of_input(slot: &mut Slot) {
    slot.eof = true;
    let unsent = match slot.ending {
        Some(ending) => !ending.half_closed,
        None => slot.output() > 0,
    };
    set_end(slot, if unsent { End::after_flush(CloseReason::Peer) } else { End::at_once(CloseReason::Peer) });
}
