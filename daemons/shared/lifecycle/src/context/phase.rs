//! Phases of a process: starting, ready, draining.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use wk_proto::Reason;
use wk_types::Daemon;
use wk_types::unit_status::PROBLEM_PREFIX;

use super::Context;
use crate::health::{DRAIN_SERVICE, READY_SERVICE};
use crate::launch::{hard_stop_timeout, stop_timeout};

/// Time by which each status message extends the start timeout of systemd.
const START_TIMEOUT_EXTENSION: Duration = Duration::from_secs(60);

/// Phase of the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Not ready yet.
    Starting,
    /// Reported as ready.
    Ready,
    /// Stopping after a request.
    Draining,
}

impl Context {
    /// Reports that this process can receive work. Later calls, and calls during the drain, have no effect.
    pub fn set_ready(&self) {
        let is_first = self.inner.phase.send_if_modified(|p| {
            let is_first = *p == Phase::Starting;
            if is_first {
                *p = Phase::Ready;
            }
            is_first
        });
        if is_first {
            self.inner.health.set(READY_SERVICE, true);
            self.inner.notifier.send_ready();
            tracing::info!("ready");
        }
    }

    /// Lets systemd start the units that wait for this one, although this process is not ready.
    pub fn release_dependent_units(&self) {
        self.inner.notifier.send_ready();
    }

    /// Reports why the start takes longer. systemd then waits for another minute. The supervisor notices progress by
    /// itself.
    pub fn extend_start_timeout(&self, reason: &str) {
        self.inner.notifier.extend_start_timeout(reason, START_TIMEOUT_EXTENSION);
    }

    /// Reports that the start is waiting for something outside this machine. `reason` is shown to operators; an empty
    /// text ends the wait. Meanwhile the start does not time out. Under systemd, the call must be repeated at least
    /// once a minute.
    pub fn set_waiting_for(&self, reason: &str) {
        if !reason.is_empty() {
            self.extend_start_timeout(reason);
        }
        self.inner.health.set_waiting_for(reason);
    }

    /// Sets the status line of a ready daemon. The service manager that started it shows the line, unless there is a
    /// problem to show.
    pub fn set_status(&self, text: &str) {
        text.clone_into(&mut self.inner.status.lock());
        self.publish_status();
    }

    /// Reports that a component of a ready daemon does not work. `reason` gives the reason and advice for
    /// `wkctl status`; `None`: it works again. The daemon stays ready, because its other components continue.
    pub fn set_problem(&self, component: &str, reason: Option<Reason>) {
        self.set_component_status(component, reason.is_none(), reason);
    }

    pub(super) fn publish_status(&self) {
        if self.phase() == Phase::Ready {
            let problem = self.inner.health.first_message().map(|reason| format!("{PROBLEM_PREFIX} {reason}"));
            self.inner.notifier.send_status(&problem.unwrap_or_else(|| self.inner.status.lock().clone()));
        }
    }

    /// Current phase.
    pub fn phase(&self) -> Phase {
        *self.inner.phase.borrow()
    }

    /// Cancelled by SIGTERM or SIGINT. The service function must then refuse new work, finish and flush the rest, and
    /// return.
    pub fn shutdown_token(&self) -> CancellationToken {
        self.inner.shutdown.clone()
    }

    /// Deadline of the drain; `None` before the drain has begun.
    pub fn drain_deadline(&self) -> Option<Instant> {
        let started_at = self.inner.drain_started_at.get()?;
        let config = &self.inner.config;
        let daemon = self.inner.instance.daemon;
        let is_flushing = self.inner.is_flushing.load(Ordering::Relaxed);
        let timeout = if is_flushing { hard_stop_timeout(config, daemon) } else { stop_timeout(config, daemon) };
        // A tenth of the time is reserved for joining tasks and for the exit.
        Some(*started_at + timeout * 9 / 10)
    }

    /// Reports that the daemon is only writing its remaining data to disk.
    /// From now on the drain is limited by `hardStopTimeout` instead of `stopTimeout`. The supervisor or systemd also
    /// waits for that long.
    pub fn set_flushing(&self) {
        self.inner.is_flushing.store(true, Ordering::Relaxed);
    }

    /// Begins the drain: the process is no longer ready, the deadline starts, and the shutdown token is cancelled. For
    /// [`crate::run()`] and tests; idempotent.
    pub fn begin_drain(&self) {
        if self.inner.phase.send_replace(Phase::Draining) == Phase::Draining {
            return;
        }
        self.inner.drain_started_at.get_or_init(Instant::now);
        // A draining process does no reexec, so close the copies of the listeners that were kept for one.
        drop(self.inner.reexec_state.named_fds.lock().take());
        self.inner.health.set(READY_SERVICE, false);
        self.inner.health.set(DRAIN_SERVICE, true);
        self.inner.notifier.send_stopping();
        self.inner.shutdown.cancel();
    }

    /// True for a worker that is connected to the host of the node table.
    /// Other workers take over its buckets first, and `Membership` then begins the drain.
    pub(crate) fn can_leave_gracefully(&self) -> bool {
        matches!(self.instance().daemon, Daemon::Worker(_)) && self.inner.is_connected_to_host.load(Ordering::Relaxed)
    }
}
