//! Calls to the methods that plugins implement, and statistics about them.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use wk_proto::plugin::v1 as pb;

use crate::conn::{CallError, Conn};
use crate::host::Host;
use crate::registry::{Absent, Method};

/// Number of durations that are kept for the median and the 99th percentile.
const RECENT: usize = 200;
/// A failed call is shown to operators for this time, unless a later call succeeds.
const TROUBLE_SHOWN: Duration = Duration::from_secs(60);

/// A plugin that can be called now.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Callee {
    /// `plugin_no`, such as `wk.plugin.search`.
    pub(crate) no: String,
    pub(crate) conn: Conn,
}

/// Statistics of the calls to one method, since the start of the host.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    calls: u64,
    failed: u64,
    /// Number of messages that wait for the plugin.
    pub(crate) waiting: u64,
    /// Number of messages that were dropped.
    pub(crate) dropped: u64,
    /// Durations of the last successful calls.
    recent: VecDeque<Duration>,
    /// Time and error of the last call, if it failed.
    failure: Option<(Instant, CallError)>,
}

impl Tally {
    /// Records the duration and result of a call.
    pub(crate) fn note(&mut self, took: Duration, failed: bool) {
        self.calls += 1;
        self.failed += u64::from(failed);
        if !failed {
            self.recent.truncate(RECENT - 1);
            self.recent.push_front(took);
        }
    }

    /// Stores the error of the last call, or `None` after a success. A lost connection is not stored, because the end of a process is reported
    /// elsewhere.
    pub(crate) fn keep(&mut self, failure: Option<CallError>) {
        self.failure = failure.filter(|err| *err != CallError::Disconnected).map(|err| (Instant::now(), err));
    }

    /// Returns the error of the last call, if it is recent or messages are still waiting.
    pub(crate) fn trouble(&self, now: Instant) -> Option<String> {
        let (_, err) = self.failure.as_ref().filter(|(at, _)| self.waiting > 0 || now < *at + TROUBLE_SHOWN)?;
        Some(match self.waiting {
            0 => err.to_string(),
            1 => format!("{err}; 1 message waits"),
            waiting => format!("{err}; {waiting} messages wait"),
        })
    }

    /// Returns the statistics for operators. `None`: there are none.
    pub(crate) fn shown(&self, method: Method, paused: bool) -> Option<pb::Calls> {
        let mut recent: Vec<_> = self.recent.iter().collect();
        recent.sort_unstable();
        let at =
            |percent: usize| recent.get(recent.len() * percent / 100).map_or(0, |took| u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
        let told = self.calls + self.waiting + self.dropped > 0;
        told.then(|| pb::Calls {
            method: method.name().to_owned(),
            calls: self.calls,
            failed: self.failed,
            median_us: at(50),
            p99_us: at(99),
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
    pub(crate) async fn call(&self, callee: &Callee, method: Method, body: Bytes, deadline: Instant) -> Result<Bytes, CallError> {
        let began = Instant::now();
        let answer = callee.conn.call(method.path(), body, deadline).await;
        let took = began.elapsed();
        self.metrics().calls.at(method as usize, usize::from(answer.is_err())).inc();
        self.metrics().seconds.at(method as usize).observe(took.as_secs_f64());
        if let Some(plugin) = self.registry().get_mut(&callee.no) {
            let tally = plugin.tally(method);
            tally.note(took, answer.is_err());
            tally.keep(answer.as_ref().err().cloned());
        }
        answer
    }

    /// Returns the plugin if it can be called. Waits only if the plugin is warming up after its start, and fails at once in all other cases. Used
    /// when a user is waiting for the answer.
    pub(crate) async fn callee(&self, no: &str) -> Result<Callee, Absent> {
        let mut changes = self.changes();
        loop {
            changes.mark_unchanged();
            let found = self.registry().get(no).ok_or(Absent::Unknown)?.callable(Instant::now()).cloned();
            match found {
                Ok(conn) => return Ok(Callee { no: no.to_owned(), conn }),
                // Cancel-safe: both futures only wait.
                Err(Absent::Warming(until)) => tokio::select! {
                    () = tokio::time::sleep_until(until) => {}
                    _ = changes.changed() => {}
                },
                Err(absent) => return Err(absent),
            }
        }
    }

    /// Waits until the plugin can be called, and returns it.
    ///
    /// # Cancel safety
    /// Cancelling loses nothing.
    pub(crate) async fn callee_at_last(&self, no: &str) -> Callee {
        let mut changes = self.changes();
        loop {
            changes.mark_unchanged();
            if let Ok(callee) = self.callee(no).await {
                return callee;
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
    async fn operators_see_what_is_wrong_as_long_as_it_is() {
        let (mut tally, now) = (Tally::default(), Instant::now());
        assert_eq!(tally.trouble(now), None);
        tally.keep(Some(CallError::Timeout));
        assert_eq!(tally.trouble(now).unwrap(), "plugin does not answer in time");
        let later = now + 2 * TROUBLE_SHOWN;
        assert_eq!(tally.trouble(later), None, "nothing has been asked since");
        tally.waiting = 2;
        assert_eq!(tally.trouble(later).unwrap(), "plugin does not answer in time; 2 messages wait");
        tally.keep(None);
        assert_eq!(tally.trouble(later), None);
    }

    #[test]
    fn operators_see_how_calls_went() {
        let mut tally = Tally::default();
        assert_eq!(tally.shown(Method::Send, false), None);
        (1..=300).for_each(|ms| tally.note(Duration::from_millis(ms), false));
        tally.note(Duration::from_secs(9), true);
        let shown = tally.shown(Method::Send, true).unwrap();
        assert_eq!((shown.calls, shown.failed, shown.median_us, shown.p99_us, shown.paused), (301, 1, 201_000, 299_000, true));
    }
}
