//! Estimates how many of the old messages will be deleted by the retention limits of this node.

use wk_config::Retention;

use super::responses::SourceChannel;

/// Estimated number of messages in an old channel that exceed `maxAge` or `maxCount`. Their times are not known before
/// they are read, so they are assumed to be evenly spread since the channel began. Limits of size are ignored, because
/// the size is not known either.
pub(super) fn estimate_over_limit(retention: &Retention, channel: &SourceChannel, now_ms: i64) -> u64 {
    let overrides =
        retention.types.iter().find(|(kind, _)| *kind == channel.channel_type).map(|(_, overrides)| overrides);
    let count_max =
        overrides.and_then(|overrides| overrides.max_count).or(retention.max_count).map_or(0, |limit| limit.0);
    let age_max_ms =
        overrides.and_then(|overrides| overrides.max_age).or(retention.max_age).map_or(0, |limit| limit.0.as_millis());
    let last_seq = channel.last_message_seq;
    let over_count = if count_max == 0 { 0 } else { last_seq.saturating_sub(count_max) };
    let channel_age_ms = u128::try_from(now_ms - channel.created_at / 1_000_000).unwrap_or(0);
    let over_age = if age_max_ms == 0 || channel_age_ms <= age_max_ms {
        0
    } else {
        u128::from(last_seq) * (channel_age_ms - age_max_ms) / channel_age_ms
    };
    over_count.max(u64::try_from(over_age).unwrap_or(last_seq))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use wk_config::KeepZero;

    use super::*;

    #[test]
    fn estimate_uses_the_strictest_limit() {
        let channel = |channel_type| SourceChannel {
            channel_type,
            last_message_seq: 1_000,
            created_at: 100_000_000_000,
            ..SourceChannel::default()
        };
        let mut retention = Retention::default();
        assert_eq!(estimate_over_limit(&retention, &channel(2), 200_000), 0);
        // The channel is 100 s old.
        retention.max_age = Some(KeepZero(Duration::from_secs(25)));
        retention.types.group.max_count = Some(KeepZero(10));
        retention.types.person.max_age = Some(KeepZero(Duration::ZERO));
        assert_eq!([1, 2, 3].map(|kind| estimate_over_limit(&retention, &channel(kind), 200_000)), [0, 990, 750]);
        assert_eq!(estimate_over_limit(&retention, &channel(3), 0), 0, "a clock that is behind");
    }
}
