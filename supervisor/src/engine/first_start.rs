//! First start of the node, with retries before the supervisor gives up.

use std::time::{Duration, Instant};

use wk_base::backoff::Backoff;
use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use super::Engine;
use super::address_wait::AddressWait;
use crate::limits::{ADDRESS_POLL_INTERVAL, START_BACKOFF, START_TIMEOUT_MAX};
use crate::observe::events::new_event;
use crate::process_table::event_cause::EventCause;

/// State of the first start while it is in progress.
#[derive(Debug)]
pub(super) struct FirstStart {
    op: u64,
    retries_left: u16,
    backoff: Backoff,
    retry_at: Option<Instant>,
    address_wait: Option<AddressWait>,
}

impl FirstStart {
    pub(super) fn new(retries_left: u16) -> Self {
        Self { op: 0, retries_left, backoff: START_BACKOFF, retry_at: None, address_wait: None }
    }

    /// Whether this operation is the present attempt.
    pub(super) fn is_current_op(&self, op: u64) -> bool {
        self.op == op
    }

    /// Time of the next attempt.
    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Schedules another attempt and returns the delay before it. `None`: there are no retries left.
    fn schedule_retry(&mut self) -> Option<Duration> {
        self.retries_left = self.retries_left.checked_sub(1)?;
        let delay = self.backoff.next_delay();
        self.retry_at = Some(Instant::now() + delay);
        Some(delay)
    }
}

impl Engine {
    pub(super) fn begin_first_start(&mut self) {
        let previous_wait = self.first_start.as_mut().and_then(|first_start| first_start.address_wait.take());
        let result = match self.poll_addresses(previous_wait) {
            Ok(None) => self.begin_op(self.start_request()).map_err(|refusal| refusal.message),
            Ok(address_wait) => {
                if let Some(first_start) = &mut self.first_start {
                    first_start.address_wait = address_wait;
                    first_start.retry_at = Some(Instant::now() + ADDRESS_POLL_INTERVAL);
                }
                return;
            }
            Err(reason) => Err(format!("start failed: {reason}; nothing was started")),
        };
        let Some(first_start) = &mut self.first_start else { return };
        first_start.retry_at = None;
        match result {
            Ok(id) => first_start.op = id,
            Err(message) => {
                self.console.print_error(&message);
                let details = pb::EventDetails { code: Some(Exit::RolledBack.code().into()), ..Default::default() };
                self.send_event(new_event(None, "supervisor", EventCause::Start, message, details));
                self.retry_or_exit();
            }
        }
    }

    pub(super) fn address_wait(&self) -> Option<AddressWait> {
        self.first_start.as_ref()?.address_wait
    }

    /// Ends a first start that waits for an address or for its next attempt.
    pub(super) fn cancel_waiting_first_start(&mut self) {
        if self.first_start.as_ref().is_some_and(|first_start| first_start.retry_at.is_some()) {
            self.end_first_start(Exit::Cancelled);
        }
    }

    /// Reports the result of the first start to the process that waits for it. No further attempt follows.
    pub(super) fn end_first_start(&mut self, exit: Exit) {
        self.first_start = None;
        self.record_start_if_up();
        self.console.close_detach_pipe(exit.code());
    }

    /// Makes this the last start of its user, once the node is ready or waits only for other nodes.
    pub(super) fn record_start_if_up(&mut self) {
        if self.start_attempt.is_none() {
            return;
        }
        // Until the first start is over, it may still be rolled back.
        let is_ready = self.first_start.is_none() && self.process_table.accepts_clients();
        // A single node can only wait for its disk.
        let waits_for_nodes = self.config.settings.cluster.is_multi_node()
            && self.process_table.views(self.now()).iter().any(|view| view.waits_externally);
        if (is_ready || waits_for_nodes)
            && let Some(attempt) = self.start_attempt.take()
        {
            attempt.succeed(&mut self.console);
        }
    }

    /// Returns the wait for a missing address, and announces it once. `None`: the start can begin. `Err`: the reason
    /// why it cannot.
    fn poll_addresses(&mut self, previous: Option<AddressWait>) -> Result<Option<AddressWait>, String> {
        // The ports may have been taken over from an earlier supervisor.
        if !self.process_table.is_down() || !self.ports.listeners().is_closed() {
            return Ok(None);
        }
        let missing = self.ports.find_missing(self.config.required_addrs()).map_err(|err| err.to_string())?;
        let Some(missing) = missing else { return Ok(None) };
        let timeout = self.config.spec.policy(missing.daemon).start_timeout_max.unwrap_or(START_TIMEOUT_MAX);
        let limit = humantime::format_duration(timeout);
        match previous.filter(|wait| wait.missing == missing) {
            Some(wait) if wait.since.elapsed() < timeout => Ok(Some(wait)),
            Some(_) => Err(format!(
                "{}: {} = {} cannot be used: this machine did not get that address within {limit}",
                missing.daemon, missing.key, missing.addr
            )),
            None => {
                let wait = AddressWait { missing, since: Instant::now() };
                let text = format!("the start {wait}, which this machine does not have yet, for up to {limit}");
                self.console.print_line(&format!("warning: {text}"));
                self.record_event(None, "supervisor", EventCause::Supervisor, None, text);
                Ok(Some(wait))
            }
        }
    }

    pub(super) fn retry_or_exit(&mut self) {
        let Some(first_start) = &mut self.first_start else { return };
        match first_start.schedule_retry() {
            Some(delay) => {
                self.console.print_line(&format!(
                    "next attempt in {:.0} s, {} left after it",
                    delay.as_secs_f64(),
                    first_start.retries_left
                ));
            }
            None => self.shutdown.set_exit_code(Exit::StartFailed),
        }
    }
}
