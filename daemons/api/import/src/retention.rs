//! Estimates how many of the old messages will be deleted by the retention limits of this node.

use wk_config::Retention;

use super::answers::Log;

/// Estimated number of messages in an old log that exceed `maxAge` or `maxCount`. Their times are not known before they are read, so they are
/// assumed to be evenly spread since the log began. Limits of size are ignored, because the size is not known either.
pub(super) fn over(retention: &Retention, log: &Log, now_ms: i64) -> u64 {
    let own = retention.types.each().find(|(kind, _)| *kind == log.channel_type).map(|(_, own)| own);
    let count = own.and_then(|own| own.max_count).or(retention.max_count).map_or(0, |count| count.0);
    let age = own.and_then(|own| own.max_age).or(retention.max_age).map_or(0, |age| age.0.as_millis());
    let last = log.last_message_seq;
    let many = if count == 0 { 0 } else { last.saturating_sub(count) };
    let lives = u128::try_from(now_ms - log.created_at / 1_000_000).unwrap_or(0);
    let old = if age == 0 || lives <= age { 0 } else { u128::from(last) * (lives - age) / lives };
    many.max(u64::try_from(old).unwrap_or(last))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use wk_config::Exact;

    use super::*;

    #[test]
    fn the_limit_that_removes_most_counts() {
        let log = |channel_type| Log { channel_type, last_message_seq: 1_000, created_at: 100_000_000_000, ..Log::default() };
        let mut retention = Retention::default();
        assert_eq!(over(&retention, &log(2), 200_000), 0);
        // The log is 100 s old.
        retention.max_age = Some(Exact(Duration::from_secs(25)));
        retention.types.group.max_count = Some(Exact(10));
        retention.types.person.max_age = Some(Exact(Duration::ZERO));
        assert_eq!([1, 2, 3].map(|kind| over(&retention, &log(kind), 200_000)), [0, 990, 750]);
        assert_eq!(over(&retention, &log(3), 0), 0, "a clock that is behind");
    }
}
