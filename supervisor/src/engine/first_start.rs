//! First start of the node, with retries before the supervisor gives up.

use std::time::Instant;

use wk_os::backoff::Backoff;
use wk_telemetry::report_broken_invariant;
use wk_types::Exit;

use super::address_wait::AddressWait;
use super::ports::Ports;
use super::reporter::Reporter;
use super::shutdown::Shutdown;
use super::start_record::StartAttempt;
use crate::config::Config;
use crate::console::Console;
use crate::limits::{ADDRESS_POLL_INTERVAL, START_BACKOFF, START_TIMEOUT_MAX};
use crate::process_table::ProcessTable;
use crate::process_table::backoff::Time;
use crate::process_table::event_cause::EventCause;

#[derive(Debug)]
pub(super) struct FirstStart {
    /// `None`: the first start is over.
    progress: Option<Progress>,
    /// Record for `wkctl start`. `None`: the start is recorded, or needs no record.
    record: Option<StartAttempt>,
}

/// State of the first start while it is in progress.
#[derive(Debug)]
struct Progress {
    /// Operation of the last attempt.
    op: Option<u64>,
    retries_left: u16,
    backoff: Backoff,
    retry_at: Option<Instant>,
    address_wait: Option<AddressWait>,
}

impl FirstStart {
    pub(super) fn new(config: &Config) -> Self {
        let retries_left = config.settings.supervisor.start_retries;
        let progress = Progress { op: None, retries_left, backoff: START_BACKOFF, retry_at: None, address_wait: None };
        Self { progress: Some(progress), record: StartAttempt::begin(config) }
    }

    pub(super) fn is_over(&self) -> bool {
        self.progress.is_none()
    }

    /// Whether this operation is the present attempt.
    pub(super) fn is_current_op(&self, op: u64) -> bool {
        self.progress.as_ref().is_some_and(|progress| progress.op == Some(op))
    }

    /// Time of the next attempt, while the start waits for it or for an address.
    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.progress.as_ref()?.retry_at
    }

    pub(super) fn address_wait(&self) -> Option<AddressWait> {
        self.progress.as_ref()?.address_wait
    }

    /// Returns whether an attempt can begin. If an address is missing, schedules the next check. `Err`: the reason why
    /// the attempt has failed.
    pub(super) fn poll_addresses(
        &mut self,
        config: &Config,
        table: &ProcessTable,
        ports: &Ports,
        reporter: &mut Reporter,
    ) -> Result<bool, String> {
        let previous = self.progress.as_mut().and_then(|progress| progress.address_wait.take());
        // The ports may have been taken over from an earlier supervisor.
        if !table.is_down() || !ports.listeners().is_closed() {
            return Ok(true);
        }
        let Some(wait) = next_address_wait(previous, config, ports, reporter)? else { return Ok(true) };
        if let Some(progress) = &mut self.progress {
            progress.address_wait = Some(wait);
            progress.retry_at = Some(Instant::now() + ADDRESS_POLL_INTERVAL);
        }
        Ok(false)
    }

    /// Records the operation of a new attempt, or the reason why it could not begin.
    pub(super) fn on_attempt(&mut self, result: Result<u64, String>, reporter: &mut Reporter, shutdown: &mut Shutdown) {
        // The crash loop of an inherited instance can end the node before the first attempt.
        let Some(progress) = &mut self.progress else { return };
        progress.retry_at = None;
        match result {
            Ok(op) => progress.op = Some(op),
            Err(message) => {
                reporter.report_start_failure(message);
                self.retry_or_exit(reporter.console(), shutdown);
            }
        }
    }

    /// Schedules another attempt after a failed one. If there are no retries left, ends the supervisor.
    pub(super) fn retry_or_exit(&mut self, console: &mut Console, shutdown: &mut Shutdown) {
        let Some(progress) = &mut self.progress else {
            return report_broken_invariant("an attempt fails only while the first start is in progress");
        };
        let Some(retries_left) = progress.retries_left.checked_sub(1) else {
            return shutdown.set_exit_code(Exit::StartFailed);
        };
        let delay = progress.backoff.next_delay();
        progress.retries_left = retries_left;
        progress.retry_at = Some(Instant::now() + delay);
        console.print_line(&format!("next attempt in {:.0} s, {retries_left} left after it", delay.as_secs_f64()));
    }

    /// Reports the result to the process that waits for it. No further attempt follows.
    pub(super) fn end(&mut self, exit: Exit, now: Time, config: &Config, table: &ProcessTable, console: &mut Console) {
        self.progress = None;
        self.record_if_up(now, config, table, console);
        console.close_detach_pipe(exit.code());
    }

    /// Makes no further attempt. The process that waits for the result gets the exit code of the supervisor.
    pub(super) fn abandon(&mut self) {
        self.progress = None;
    }

    /// Makes this the last start of its user, once the node is ready or waits only for other nodes.
    pub(super) fn record_if_up(&mut self, now: Time, config: &Config, table: &ProcessTable, console: &mut Console) {
        if self.record.is_none() {
            return;
        }
        // Until the first start is over, it may still be rolled back.
        let is_ready = self.is_over() && table.accepts_clients();
        // A single node can only wait for its disk.
        let waits_for_nodes =
            config.settings.cluster.is_multi_node() && table.views(now).iter().any(|view| view.waits_externally);
        if (is_ready || waits_for_nodes)
            && let Some(record) = self.record.take()
        {
            record.succeed(console);
        }
    }
}

/// Returns the wait for a missing address, and announces it once. `None`: the start can begin. `Err`: the reason why it
/// cannot.
fn next_address_wait(
    previous: Option<AddressWait>,
    config: &Config,
    ports: &Ports,
    reporter: &mut Reporter,
) -> Result<Option<AddressWait>, String> {
    let missing = ports.find_missing(config.required_addrs()).map_err(|err| err.to_string())?;
    let Some(missing) = missing else { return Ok(None) };
    let timeout = config.spec.policy(missing.daemon).start_timeout_max.unwrap_or(START_TIMEOUT_MAX);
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
            reporter.report_warning(EventCause::Supervisor, text);
            Ok(Some(wait))
        }
    }
}
