//! Checks that the values in the supervisor's policy for a daemon are consistent with each other.

use std::time::Duration;

use wk_types::Daemon;

use crate::load::KeySources;
use crate::problem::Problem;
use crate::schema::{Config, DaemonPolicy};
use crate::value::Value;

/// Two keys of a daemon and the condition between them.
struct OrderedPair {
    /// Name and value of the key that must have the larger value.
    high: (&'static str, Duration),
    low: (&'static str, Duration),
    is_satisfied: bool,
    /// Wording for the error message: first how `high` must compare to `low`, then how `low` must compare to `high`.
    wording: [&'static str; 2],
}

fn ordered_pairs(policy: &DaemonPolicy) -> [OrderedPair; 2] {
    let backoff = &policy.backoff;
    let liveness = &policy.liveness;
    [
        OrderedPair {
            high: ("backoff.cap", backoff.cap.0),
            low: ("backoff.base", backoff.base.0),
            is_satisfied: backoff.cap.0 >= backoff.base.0,
            wording: ["at least", "at most"],
        },
        OrderedPair {
            high: ("liveness.period", liveness.period.0),
            low: ("liveness.timeout", liveness.timeout.0),
            is_satisfied: liveness.period.0 > liveness.timeout.0,
            wording: ["more than", "less than"],
        },
    ]
}

/// Reports each pair that violates its condition. The problem names the key that was set, or `low` if both were set.
pub(super) fn check(config: &Config, sources: &KeySources, problems: &mut Vec<Problem>) {
    for daemon in Daemon::ALL {
        for OrderedPair { high, low, is_satisfied, wording: [high_relation, low_relation] } in
            ordered_pairs(config.supervisor.daemons.policy(daemon))
        {
            let path = |key: &str| format!("supervisor.daemons.{daemon}.{key}");
            let source = |key: &str| sources.get(&path(key).to_ascii_lowercase());
            // Skip a pair in which one value was already refused as out of range.
            let is_refused = |key: &str| problems.iter().any(|p| p.key == path(key));
            if is_satisfied || is_refused(high.0) || is_refused(low.0) {
                continue;
            }
            let (key, relation, other) =
                if source(low.0).is_some() { (low, low_relation, high) } else { (high, high_relation, low) };
            let default_suffix = if source(other.0).is_some() { "" } else { " by default" };
            let allowed = format!("{relation} {}, which is {}{default_suffix}", path(other.0), other.1.show());
            problems.push(Problem::new(&path(key.0), allowed, source(key.0).cloned().unwrap_or_default()));
        }
    }
}
