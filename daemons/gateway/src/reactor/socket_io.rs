//! Socket I/O of a reactor: handles completed receives and sends, and submits new ones at the end of each round of the
//! loop.

use std::io;
use std::num::NonZeroUsize;
use std::os::fd::AsFd;
use std::sync::Arc;

use super::close_request::CloseRequest;
use super::conn::Conn;
use super::driver::Completion;
use super::event_loop::{Reactor, request_close, run_catching_panics};
use super::io_op::{EntryKey, IoOp};
use super::socket_entry::{CloseState, ReceiveState, SendOutcome, SendProgress, SocketEntry};
use crate::limits::{
    INPUT_EVICT_THRESHOLD_BYTES, OUTPUT_EVICT_GRACE_MS, OUTPUT_EVICT_RETRY_MS, OUTPUT_EVICT_THRESHOLD_BYTES,
    TLS_HANDSHAKES_PER_ROUND,
};
use crate::messages::CloseReason;

impl Reactor {
    pub(super) fn on_receive(&mut self, key: EntryKey, completion: &Completion) {
        let index = key.index as usize;
        let Some(entry) = self.entries.get_mut(index).filter(|entry| entry.generation == key.generation) else {
            return;
        };
        if !completion.more {
            entry.receive_state = ReceiveState::Idle;
        }
        let is_closing = entry.closing.is_some();
        match usize::try_from(completion.result) {
            Ok(0) => on_eof(entry),
            Ok(len) => {
                self.deps.metrics.bytes_in.inc_by(len as u64);
                let bytes = completion.buffer.map_or(&[][..], |buffer| self.driver.received_bytes(buffer, len));
                if !is_closing {
                    let state = &mut self.state;
                    let deps = &self.deps;
                    run_catching_panics(entry, state, deps, |conn, cx| conn.on_bytes(bytes, cx));
                }
            }
            Err(_) => match -completion.result {
                libc::ENOBUFS => self.deps.metrics.buffers_exhausted.inc(),
                libc::ECANCELED | libc::EINTR | libc::EAGAIN => {}
                _ => request_close(entry, CloseRequest::immediate(CloseReason::PeerClosed)),
            },
        }
        self.mark_dirty(index);
    }

    pub(super) fn on_sent(&mut self, key: EntryKey, result: i32) {
        let index = key.index as usize;
        let bytes = self.driver.take_send_buffer(index);
        let Some(entry) = self.entries.get_mut(index).filter(|entry| entry.generation == key.generation) else {
            return self.state.buffer_pool.put(bytes);
        };
        let Some(sending) = entry.sending.take() else { return self.state.buffer_pool.put(bytes) };
        let outcome = sending.on_result(result, self.state.now_ms);
        if let SendOutcome::Done | SendOutcome::Partial(_) = outcome {
            self.deps.metrics.bytes_out.inc_by(u64::try_from(result).unwrap_or(0));
        }
        match outcome {
            SendOutcome::Partial(rest) if entry.closing.is_none_or(|closing| !closing.cancelled) => {
                if let Some(cancelled_sends) = &mut self.cancelled_sends {
                    entry.sending = Some(rest);
                    cancelled_sends.insert(index, bytes);
                    return;
                }
                match self.driver.send(entry.socket.as_fd(), index, bytes, rest.offset, IoOp::Send(key).token()) {
                    Ok(()) => entry.sending = Some(rest),
                    Err(_) => request_close(entry, CloseRequest::immediate(CloseReason::PeerClosed)),
                }
            }
            SendOutcome::Done | SendOutcome::Partial(_) => self.state.buffer_pool.put(bytes),
            SendOutcome::Failed => {
                self.state.buffer_pool.put(bytes);
                request_close(entry, CloseRequest::immediate(CloseReason::PeerClosed));
            }
        }
        self.mark_dirty(index);
    }

    /// Continues the TLS handshakes that were postponed in earlier rounds. They have priority over new handshakes.
    pub(super) fn run_deferred_handshakes(&mut self) {
        self.state.tls_handshake_budget = TLS_HANDSHAKES_PER_ROUND;
        for _ in 0..TLS_HANDSHAKES_PER_ROUND {
            let Some(key) = self.state.deferred_handshakes.pop(self.state.now_ms) else { return };
            let index = key.index as usize;
            if self.entries.get(index).is_some_and(|entry| entry.generation == key.generation) {
                self.with_conn_at(index, |conn, cx| conn.on_tls_bytes(&[], cx));
            }
        }
    }

    pub(super) fn update_dirty_entries(&mut self) -> io::Result<()> {
        let mut dirty_entries = std::mem::take(&mut self.dirty_entries);
        for index in dirty_entries.drain(..) {
            if let Some(entry) = self.entries.get_mut(index) {
                entry.dirty = false;
                self.update_entry_io(index)?;
            }
        }
        if self.dirty_entries.is_empty() {
            self.dirty_entries = dirty_entries;
        }
        Ok(())
    }

    /// Lets the refusals be sent that have waited long enough for other output.
    pub(super) fn release_deferred_writes(&mut self) {
        while let Some(&(due_ms, index)) = self.state.deferred_writes.front()
            && due_ms <= self.state.now_ms
        {
            self.state.deferred_writes.pop_front();
            if let Some(entry) = self.entries.get_mut(index as usize).filter(|entry| entry.conn.refusal_bytes > 0) {
                entry.conn.refusal_bytes = 0;
                self.mark_dirty(index as usize);
            }
        }
    }

    /// Starts or cancels the sends and receives of an entry, as its connection needs. Removes the entry when the
    /// connection has ended.
    fn update_entry_io(&mut self, index: usize) -> io::Result<()> {
        self.enforce_output_limits(index);
        self.enforce_input_limit(index);
        let Some(entry) = self.entries.get_mut(index) else { return Ok(()) };
        let key = EntryKey { index: entry.conn.location.index, generation: entry.generation };
        let Some(mut closing) = entry.closing else {
            if entry.out.is_empty() || entry.out.len() != usize::from(entry.conn.refusal_bytes) {
                entry.conn.refusal_bytes = 0;
                self.start_send(index)?;
            }
            return self.adjust_receive(index, key);
        };
        if closing.request.flush && !closing.half_closed {
            self.start_send(index)?;
            let Some(entry) = self.entries.get_mut(index) else { return Ok(()) };
            if entry.unsent_bytes() > 0 {
                return self.adjust_receive(index, key);
            }
            // Closing a socket with unread input would reset the connection and lose the last bytes. So half-close it
            // first, then discard input up to the end of the stream.
            let half_closed =
                !entry.eof && socket2::SockRef::from(&entry.socket).shutdown(std::net::Shutdown::Write).is_ok();
            closing.half_closed = half_closed;
            closing.request.flush = half_closed;
            entry.conn.close_deadline_ms = self.state.now_ms + self.deps.settings.linger_ms;
            entry.closing = Some(closing);
            let close_deadline_ms = entry.conn.close_deadline_ms;
            if half_closed {
                self.insert_timer(index, close_deadline_ms);
                return self.adjust_receive(index, key);
            }
        }
        if closing.request.flush {
            return self.adjust_receive(index, key);
        }
        let Some(entry) = self.entries.get_mut(index) else { return Ok(()) };
        if entry.can_close() {
            self.remove_entry(index);
            return Ok(());
        }
        if !closing.cancelled {
            let key = EntryKey { index: entry.conn.location.index, generation: entry.generation };
            if entry.receive_state == ReceiveState::Armed {
                self.driver.cancel(entry.socket.as_fd(), IoOp::Receive(key).token(), IoOp::Cancel.token())?;
            }
            if entry.sending.is_some() {
                self.driver.cancel(entry.socket.as_fd(), IoOp::Send(key).token(), IoOp::Cancel.token())?;
            }
            entry.closing = Some(CloseState { cancelled: true, ..closing });
        }
        Ok(())
    }

    /// Updates the count of unsent output in the process. Closes connections if an output limit is exceeded.
    pub(super) fn enforce_output_limits(&mut self, index: usize) {
        let Some(entry) = self.entries.get_mut(index) else { return };
        let settings = &self.deps.settings;
        let budget = &self.deps.shared.output_budget;
        // If the connection is closed without a flush, its memory is freed in this round, so do not count it.
        let allocated =
            if entry.closing.is_some_and(|closing| !closing.request.flush) { 0 } else { entry.output_capacity() };
        if allocated > entry.accounted_output_bytes {
            budget.add(allocated - entry.accounted_output_bytes);
        } else {
            budget.sub(entry.accounted_output_bytes - allocated);
        }
        entry.accounted_output_bytes = allocated;
        let unsent_bytes = entry.unsent_bytes();
        if entry.closing.is_some() {
            return;
        }
        if unsent_bytes > settings.output_bytes_max {
            self.close_conn(index, CloseRequest::immediate(CloseReason::OutputFull));
        } else if unsent_bytes > OUTPUT_EVICT_THRESHOLD_BYTES && budget.used_bytes() > settings.output_total_bytes_max {
            self.evict_slow_readers(index);
        }
    }

    /// Closes connections until the total output is within its limit, starting with the client that has not read for
    /// longest. Clients that are still reading are closed only above twice the limit. Their output will be sent soon,
    /// and the clients that cause the problem may belong to another reactor.
    fn evict_slow_readers(&mut self, index: usize) {
        let now_ms = self.state.now_ms;
        let max = self.deps.settings.output_total_bytes_max;
        let shared = Arc::clone(&self.deps.shared);
        let over_hard_limit = || shared.output_budget.used_bytes() > max.saturating_mul(2);
        if now_ms < self.next_evict_scan_ms && !over_hard_limit() {
            return;
        }
        let stalled_before_ms = if over_hard_limit() { now_ms } else { now_ms.saturating_sub(OUTPUT_EVICT_GRACE_MS) };
        let candidates = self.indexes_by_idle_time(|entry| {
            let since_ms = entry.sending?.last_progress_ms;
            let is_slow = since_ms <= stalled_before_ms && entry.unsent_bytes() > OUTPUT_EVICT_THRESHOLD_BYTES;
            is_slow.then_some(since_ms)
        });
        if candidates.is_empty() {
            self.next_evict_scan_ms = now_ms + OUTPUT_EVICT_RETRY_MS;
        }
        for candidate in candidates {
            if shared.output_budget.used_bytes() <= max {
                return;
            }
            self.evict(candidate, CloseReason::OutputBudget);
        }
        if over_hard_limit() {
            self.evict(index, CloseReason::OutputBudget);
        }
    }

    /// Updates the count of buffered input in the process. If it exceeds the limit, closes connections with a large
    /// incomplete frame, starting with the one that has been idle for longest. Connections with parked SENDs stay open:
    /// they are not read at this point, and closing them would not free their SENDs.
    fn enforce_input_limit(&mut self, index: usize) {
        let Some(entry) = self.entries.get_mut(index) else { return };
        let buffered = entry.conn.buffered_input_bytes();
        let budget = &self.deps.shared.input_budget;
        let accounted = usize::try_from(entry.accounted_input_bytes).unwrap_or(usize::MAX);
        if buffered == accounted {
            return;
        }
        entry.accounted_input_bytes = u32::try_from(buffered).unwrap_or(u32::MAX);
        if buffered < accounted {
            return budget.sub(accounted - buffered);
        }
        budget.add(buffered - accounted);
        let max = self.deps.settings.input_total_bytes_max;
        if entry.closing.is_some() || !has_large_incomplete_frame(&entry.conn) || budget.used_bytes() <= max {
            return;
        }
        for candidate in self
            .indexes_by_idle_time(|entry| has_large_incomplete_frame(&entry.conn).then_some(entry.conn.last_active_ms))
        {
            if self.deps.shared.input_budget.used_bytes() <= max {
                return;
            }
            self.evict(candidate, CloseReason::InputBudget);
        }
    }

    /// Returns the indexes of the open connections for which `since_ms` returns a time, earliest time first.
    fn indexes_by_idle_time(&self, since_ms: impl Fn(&SocketEntry) -> Option<u64>) -> Vec<usize> {
        let open = self.entries.iter().filter(|(_, entry)| entry.closing.is_none());
        let mut candidates: Vec<(u64, usize)> =
            open.filter_map(|(index, entry)| Some((since_ms(entry)?, index))).collect();
        candidates.sort_unstable();
        candidates.into_iter().map(|(_, index)| index).collect()
    }

    fn evict(&mut self, index: usize, reason: CloseReason) {
        self.close_conn(index, CloseRequest::immediate(reason));
        self.enforce_output_limits(index);
        self.enforce_input_limit(index);
    }

    /// Starts to send the output. If a send is already in flight, the output waits for its completion.
    pub(super) fn start_send(&mut self, index: usize) -> io::Result<()> {
        let Some(entry) = self.entries.get_mut(index).filter(|entry| entry.wants_send()) else { return Ok(()) };
        if entry.sending.is_some() {
            self.arm_stall_timer(index);
            return Ok(());
        }
        let key = EntryKey { index: entry.conn.location.index, generation: entry.generation };
        let Some(bytes) = entry.take_output(&mut self.state.buffer_pool) else {
            self.close_conn(index, CloseRequest::immediate(CloseReason::TlsError));
            return Ok(());
        };
        let capacity = NonZeroUsize::new(bytes.capacity()).unwrap_or(NonZeroUsize::MIN);
        entry.sending =
            Some(SendProgress { len: bytes.len(), offset: 0, capacity, last_progress_ms: self.state.now_ms });
        self.deps.metrics.socket_sends.inc();
        self.driver.send(entry.socket.as_fd(), index, bytes, 0, IoOp::Send(key).token())
    }

    /// Starts a timer that detects a client that has stopped reading. Used when output is queued behind a send in
    /// flight. An entry has at most one such timer.
    fn arm_stall_timer(&mut self, index: usize) {
        let stall_timeout_ms = self.deps.settings.stall_timeout_ms;
        let Some(entry) = self.entries.get_mut(index).filter(|entry| entry.stall_timer_ms == 0) else { return };
        if let Some(due_ms) = entry.stall_deadline_ms(stall_timeout_ms) {
            entry.stall_timer_ms = due_ms;
            self.insert_timer(index, due_ms);
        }
    }

    /// Handles the timer of [`Reactor::arm_stall_timer`].
    pub(super) fn on_stall_timer(&mut self, index: usize) {
        let now_ms = self.state.now_ms;
        let stall_timeout_ms = self.deps.settings.stall_timeout_ms;
        match self.entries.get(index).and_then(|entry| entry.stall_deadline_ms(stall_timeout_ms)) {
            Some(due_ms) if due_ms <= now_ms => {
                self.close_conn(index, CloseRequest::immediate(CloseReason::OutputStalled))
            }
            Some(_) => self.arm_stall_timer(index),
            None => {}
        }
    }

    /// Starts or cancels the receive request, depending on whether the connection wants more input.
    fn adjust_receive(&mut self, index: usize, key: EntryKey) -> io::Result<()> {
        let Some(entry) = self.entries.get_mut(index).filter(|entry| !entry.eof) else { return Ok(()) };
        let token = IoOp::Receive(key).token();
        let wants_read = entry.conn.wants_read(&self.deps.settings, self.deps.shared.input_budget.used_bytes());
        match (entry.receive_state, wants_read) {
            (ReceiveState::Idle, true) => {
                self.driver.receive(entry.socket.as_fd(), token)?;
                entry.receive_state = ReceiveState::Armed;
            }
            (ReceiveState::Armed, false) => {
                self.deps.metrics.reads_paused.inc();
                self.driver.cancel(entry.socket.as_fd(), token, IoOp::Cancel.token())?;
                entry.receive_state = ReceiveState::Cancelled;
            }
            _ => {}
        }
        Ok(())
    }

    /// Closes the socket and drops the connection, after its last request has completed.
    fn remove_entry(&mut self, index: usize) {
        let entry = self.entries.remove(index);
        debug_assert!(entry.can_close(), "a socket with requests in flight must stay open");
        self.deps.shared.output_budget.sub(entry.accounted_output_bytes);
        self.deps.shared.input_budget.sub(usize::try_from(entry.accounted_input_bytes).unwrap_or(0));
        self.params.address_limiter.release(entry.peer_ip);
        self.state.buffer_pool.put(entry.out);
        let reason = entry.closing.map_or(CloseReason::PeerClosed, |closing| closing.request.reason);
        self.deps.metrics.closed.at(reason.index()).inc();
        self.deps.metrics.conns.dec();
        debug_assert!(!entry.conn.is_registered(), "the close must be reported to the hub before the entry is removed");
    }
}

fn has_large_incomplete_frame(conn: &Conn) -> bool {
    conn.parked.is_none() && conn.buffered_input_bytes() > INPUT_EVICT_THRESHOLD_BYTES
}

/// Handles the end of the client's stream. Pending output is still sent, within a time limit. Then the socket is closed
/// at once, because no more input can arrive.
fn on_eof(entry: &mut SocketEntry) {
    entry.eof = true;
    let has_unsent_output = match entry.closing {
        Some(closing) => !closing.half_closed,
        None => entry.unsent_bytes() > 0,
    };
    request_close(
        entry,
        if has_unsent_output {
            CloseRequest::after_flush(CloseReason::PeerClosed)
        } else {
            CloseRequest::immediate(CloseReason::PeerClosed)
        },
    );
}
