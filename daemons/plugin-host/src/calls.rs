//! Calls to the methods that plugins implement, and statistics about them.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use wk_os::clock::micros;
use wk_proto::plugin::v1 as pb;
use wk_proto::{Reason, reasons};

use crate::conn::{CallError, Conn};
use crate::host::Host;
use crate::registry::{Method, Unavailable};

/// Number of durations that are kept for the median and the 99th percentile.
const LATENCY_SAMPLES: usize = 200;
/// A failed call is shown to operators for this time, unless a later call succeeds.
const ERROR_DISPLAY_TIME: Duration = Duration::from_secs(60);

/// A plugin that can be called now.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ReadyPlugin {
    /// Id of the plugin, such as `wk.plugin.search`.
    pub(crate) plugin_no: String,
    pub(crate) conn: Conn,
}

/// Statistics of the calls to one method, since the start of the host.
#[derive(Debug, Default)]
pub(crate) struct CallStats {
    calls: u64,
    failed: u64,
    /// Number of messages that wait for the plugin.
    pub(crate) waiting: u64,
    /// Number of messages that were dropped.
    pub(crate) dropped: u64,
    /// Durations of the last successful calls.
    latencies: VecDeque<Duration>,
    /// Time and error of the last call, if it failed.
    last_error: Option<(Instant, CallError)>,
}

impl CallStats {
    /// Records the duration and result of a call.
    pub(crate) fn record(&mut self, elapsed: Duration, failed: bool) {
        self.calls += 1;
        self.failed += u64::from(failed);
        if !failed {
            self.latencies.truncate(LATENCY_SAMPLES - 1);
            self.latencies.push_front(elapsed);
        }
    }

    /// Stores the error of the last call, or `None` after a success. A lost connection is not stored, because the end
    /// of a process is reported elsewhere.
    pub(crate) fn set_last_error(&mut self, error: Option<CallError>) {
        self.last_error = error.filter(|err| *err != CallError::Disconnected).map(|err| (Instant::now(), err));
    }

    /// Returns the error of the last call, if it is recent or messages are still waiting.
    pub(crate) fn recent_error(&self, now: Instant) -> Option<Reason> {
        let (_, err) = self
            .last_error
            .as_ref()
            .filter(|(failed_at, _)| self.waiting > 0 || now < *failed_at + ERROR_DISPLAY_TIME)?;
        let reason = match err {
            CallError::Disconnected => reasons::plugin_disconnected(err),
            CallError::Timeout => reasons::plugin_timeout(err),
            CallError::Busy => reasons::plugin_busy(err),
            CallError::Failed(text) => reasons::plugin_failed(err, text),
            CallError::BadResponse => reasons::plugin_bad_response(err),
        };
        Some(match self.waiting {
            0 => reason,
            1 => reasons::both(reason, reasons::one_message_waits()),
            waiting => reasons::both(reason, reasons::messages_wait(waiting)),
        })
    }

    /// Returns the statistics for operators. `None`: there are none.
    pub(crate) fn to_proto(&self, method: Method, paused: bool) -> Option<pb::Calls> {
        if self.calls + self.waiting + self.dropped == 0 {
            return None;
        }
        let mut sorted: Vec<_> = self.latencies.iter().collect();
        sorted.sort_unstable();
        let percentile =
            |percent: usize| sorted.get(sorted.len() * percent / 100).map_or(0, |elapsed| micros(**elapsed));
        Some(pb::Calls {
            method: method.name().to_owned(),
            calls: self.calls,
            failed: self.failed,
            median_us: percentile(50),
            p99_us: percentile(99),
            waiting: self.waiting,
            dropped: self.dropped,
            paused,
        })
    }
}

impl Host {
    /// Calls a method and records the result.
    ///
    /// # Cancel safety
    /// See [`Conn::call`].
    pub(crate) async fn call(
        &self,
        target: &ReadyPlugin,
        method: Method,
        body: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, CallError> {
        let started_at = Instant::now();
        let response = target.conn.call(method.path(), body, deadline).await;
        let elapsed = started_at.elapsed();
        self.metrics().calls.at(method as usize, usize::from(response.is_err())).inc();
        self.metrics().call_seconds.at(method as usize).observe(elapsed.as_secs_f64());
        if let Some(plugin) = self.registry().get_mut(&target.plugin_no) {
            let stats = plugin.stats_mut(method);
            stats.record(elapsed, response.is_err());
            stats.set_last_error(response.as_ref().err().cloned());
        }
        response
    }

    /// Returns the plugin if it can be called. Waits only if the plugin is warming up after its start, and fails at
    /// once in all other cases. Used when a user is waiting for the response.
    pub(crate) async fn ready_plugin(&self, plugin_no: &str) -> Result<ReadyPlugin, Unavailable> {
        let mut changes = self.watch_changes();
        loop {
            changes.mark_unchanged();
            let found = self.registry().get(plugin_no).ok_or(Unavailable::Unknown)?.ready_conn(Instant::now()).cloned();
            match found {
                Ok(conn) => return Ok(ReadyPlugin { plugin_no: plugin_no.to_owned(), conn }),
                // Cancel-safe: both futures only wait.
                Err(Unavailable::WarmingUp(ready_at)) => tokio::select! {
                    () = tokio::time::sleep_until(ready_at) => {}
                    _ = changes.changed() => {}
                },
                Err(reason) => return Err(reason),
            }
        }
    }

    /// Waits until the plugin can be called, and returns it.
    ///
    /// # Cancel safety
    /// Cancelling loses nothing.
    pub(crate) async fn wait_ready_plugin(&self, plugin_no: &str) -> ReadyPlugin {
        let mut changes = self.watch_changes();
        loop {
            changes.mark_unchanged();
            if let Ok(plugin) = self.ready_plugin(plugin_no).await {
                return plugin;
            }
            // This never fails, because the sender lives as long as the host.
            changes.changed().await.ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn last_error_is_shown_while_recent_or_backlogged() {
        let mut stats = CallStats::default();
        let now = Instant::now();
        assert_eq!(stats.recent_error(now), None);
        stats.set_last_error(Some(CallError::Timeout));
        assert_eq!(stats.recent_error(now).unwrap(), "plugin does not answer in time");
        let later = now + 2 * ERROR_DISPLAY_TIME;
        assert_eq!(stats.recent_error(later), None, "an old error expires without further calls");
        stats.waiting = 2;
        assert_eq!(stats.recent_error(later).unwrap(), "plugin does not answer in time; 2 messages wait");
        stats.set_last_error(None);
        assert_eq!(stats.recent_error(later), None);
    }

    #[test]
    fn stats_report_counts_and_percentiles() {
        let mut stats = CallStats::default();
        assert_eq!(stats.to_proto(Method::Send, false), None);
        (1..=300).for_each(|ms| stats.record(Duration::from_millis(ms), false));
        stats.record(Duration::from_secs(9), true);
        let proto = stats.to_proto(Method::Send, true).unwrap();
        assert_eq!(
            (proto.calls, proto.failed, proto.median_us, proto.p99_us, proto.paused),
            (301, 1, 201_000, 299_000, true)
        );
    }
}
