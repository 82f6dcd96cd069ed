//! Estimates how many of the old messages will be deleted by the retention limits of this node.

use wk_config::Retention;

use super::responses::ChannelLog;

/// Estimated number of messages in an old log that exceed `maxAge` or `maxCount`. Their times are not known before they
/// are read, so they are assumed to be evenly spread since the log began. Limits of size are ignored, because the size
/// is not known either.
pub(super) fn estimate_over_limit(retention: &Retention, log: &ChannelLog, now_ms: i64) -> u64 {
    let overrides = retention.types.iter().find(|(kind, _)| *kind == log.channel_type).map(|(_, overrides)| overrides);
    let count_max =
        overrides.and_then(|overrides| overrides.max_count).or(retention.max_count).map_or(0, |count_max| count_max.0);
    let age_max_ms = overrides
        .and_then(|overrides| overrides.max_age)
        .or(retention.max_age)
        .map_or(0, |age_max_ms| age_max_ms.0.as_millis());
    let last_seq = log.last_message_seq;
    let over_count = if count_max == 0 { 0 } else { last_seq.saturating_sub(count_max) };
    let log_age_ms = u128::try_from(now_ms - log.created_at / 1_000_000).unwrap_or(0);
    let over_age = if age_max_ms == 0 || log_age_ms <= age_max_ms {
        0
    } else {
        u128::from(last_seq) * (log_age_ms - age_max_ms) / log_age_ms
    };
    over_count.max(u64::try_from(over_age).unwrap_or(last_seq))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use wk_config::Exact;

    use super::*;

    #[test]
    fn estimate_uses_the_strictest_limit() {
        let log = |channel_type| ChannelLog {
            channel_type,
            last_message_seq: 1_000,
            created_at: 100_000_000_000,
            ..ChannelLog::default()
        };
        let mut retention = Retention::default();
        assert_eq!(estimate_over_limit(&retention, &log(2), 200_000), 0);
        // The log is 100 s old.
        retention.max_age = Some(Exact(Duration::from_secs(25)));
        retention.types.group.max_count = Some(Exact(10));
        retention.types.person.max_age = Some(Exact(Duration::ZERO));
        assert_eq!([1, 2, 3].map(|kind| estimate_over_limit(&retention, &log(kind), 200_000)), [0, 990, 750]);
        assert_eq!(estimate_over_limit(&retention, &log(3), 0), 0, "a clock that is behind");
    }
}
