//! Reports requests that have no effect because a configuration key is off
//! (`docs/operate/troubleshooting.md`, "A request has no effect").
//!
//! The notes of `wkctl status` and the manager are made from the counters. Report only in a daemon that restarts when
//! the key changes: the restart resets the counter, and so ends the note.

use std::sync::{LazyLock, OnceLock};

use prometheus::{IntCounter, IntCounterVec, Opts};

const METRIC: &str = "wk_requests_without_effect_total";

/// Counters of the whole process. Every registry includes them.
pub(crate) static COUNTERS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let counter_vec = IntCounterVec::new(
        Opts::new(METRIC, "Requests that had no effect because this key is off. Absent until there is one."),
        &["key"],
    );
    counter_vec.expect("metric names are valid")
});

/// The series of each key, from its first report on.
static SERIES: [OnceLock<IntCounter>; NeededKey::ALL.len()] = [const { OnceLock::new() }; NeededKey::ALL.len()];

/// A configuration key without which a request has no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NeededKey {
    /// Needed by `expire` of a stored message.
    EnforceExpire,
    /// Needed by the mute of a chat, if the endpoint `default` gets `msg.offline`.
    MutedUids,
    /// Needed by the mute of a chat, if only entries of `webhook.endpoints` get `msg.offline`.
    EndpointMutedUids,
    /// Needed by `mark_unread`.
    ExactConversations,
}

impl NeededKey {
    /// All keys.
    pub const ALL: [Self; 4] =
        [Self::EnforceExpire, Self::MutedUids, Self::EndpointMutedUids, Self::ExactConversations];

    /// Returns the name of the key, as in the configuration reference.
    pub fn name(self) -> &'static str {
        match self {
            Self::EnforceExpire => "retention.enforceExpire",
            Self::MutedUids => "webhook.mutedUids",
            Self::EndpointMutedUids => "webhook.endpoints.<n>.mutedUids",
            Self::ExactConversations => "conversation.exact",
        }
    }

    /// Returns the name and label of the key's counter, as on the page of metrics.
    pub fn series_name(self) -> String {
        format!("{METRIC}{{key=\"{}\"}}", self.name())
    }

    /// Counts a request that has no effect because this key is off. The first one of a process is logged. Later ones
    /// need no lock and no allocation.
    pub fn report(self) {
        SERIES[self as usize].get_or_init(|| self.log_and_create_series()).inc();
    }

    #[cold]
    fn log_and_create_series(self) -> IntCounter {
        let request = match self {
            Self::EnforceExpire => "expire",
            Self::MutedUids | Self::EndpointMutedUids => "muted_until",
            Self::ExactConversations => "mark_unread",
        };
        tracing::warn!(
            request,
            key = self.name(),
            "a request needs a key that is off; `wkctl status` says what to do; this is logged only once"
        );
        COUNTERS.with_label_values(&[self.name()])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Metrics;

    #[test]
    fn page_has_only_the_reported_keys() {
        assert!(!Metrics::new().gather().contains(METRIC));
        NeededKey::EndpointMutedUids.report();
        NeededKey::EndpointMutedUids.report();
        let page = Metrics::new().gather();
        let series: Vec<&str> = page.lines().filter(|line| line.starts_with(METRIC)).collect();
        assert_eq!(series, [format!("{} 2", NeededKey::EndpointMutedUids.series_name())]);
    }
}
