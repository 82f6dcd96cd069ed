//! Limits for the messages of a channel. Pure functions.

use std::collections::BTreeMap;
use std::time::Duration;

use wk_config::{ByteSize, KeepZero, Retention};
use wk_proto::cluster::v1 as pb;

/// Limits of a channel. `None`: not set, so the more general setting applies; 0: no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RetentionLimits {
    /// Messages that were stored longer ago are removed. Unit: s.
    pub age_s: Option<u64>,
    /// Number of newest messages that are kept.
    pub count: Option<u64>,
    /// Size of the newest messages that are kept, measured in files. Unit: bytes.
    pub bytes: Option<u64>,
}

impl RetentionLimits {
    /// Fills limits that are not set with those of `fallback`.
    #[must_use]
    pub fn or(self, fallback: Self) -> Self {
        Self {
            age_s: self.age_s.or(fallback.age_s),
            count: self.count.or(fallback.count),
            bytes: self.bytes.or(fallback.bytes),
        }
    }

    /// Whether these limits remove nothing.
    pub fn is_unlimited(&self) -> bool {
        [self.age_s, self.count, self.bytes].iter().all(|limit| limit.unwrap_or(0) == 0)
    }
}

impl From<pb::RetentionRow> for RetentionLimits {
    fn from(row: pb::RetentionRow) -> Self {
        Self { age_s: row.max_age_s, count: row.max_count, bytes: row.max_bytes }
    }
}

impl From<RetentionLimits> for pb::RetentionRow {
    fn from(limits: RetentionLimits) -> Self {
        Self { max_age_s: limits.age_s, max_count: limits.count, max_bytes: limits.bytes }
    }
}

/// Limits in the configuration, and the times that control their use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetentionSettings {
    /// Limits of every channel.
    pub global: RetentionLimits,
    /// Limits of channels of a type.
    pub by_type: BTreeMap<u8, RetentionLimits>,
    /// Limit for the size of all messages in files. 0: no limit. Unit: bytes.
    pub total_bytes_max: u64,
    /// Limits never remove messages younger than this, because senders may still resend them. One hour, except in
    /// tests. The channels are checked six times in this period, or 60 times while `total_bytes_max` is exceeded.
    pub min_age: Duration,
    /// A temporary channel that was not used for this time is removed with all its rows.
    pub temp_channel_ttl: Duration,
}

impl Default for RetentionSettings {
    /// Keeps everything.
    fn default() -> Self {
        Self::from_config(&Retention::default())
    }
}

impl RetentionSettings {
    /// Takes the settings from a configuration.
    pub fn from_config(config: &Retention) -> Self {
        let mut by_type = BTreeMap::new();
        for (channel_type, overrides) in config.types.iter() {
            let limits = to_limits(overrides.max_age, overrides.max_count, overrides.max_bytes);
            if limits != RetentionLimits::default() {
                by_type.insert(channel_type, limits);
            }
        }
        Self {
            global: to_limits(config.max_age, config.max_count, config.max_bytes),
            by_type,
            total_bytes_max: config.total_bytes.map_or(0, |bytes| bytes.0.0),
            min_age: Duration::from_secs(3600),
            temp_channel_ttl: Duration::from_secs(30 * 86_400),
        }
    }

    /// Interval between two checks of all channels.
    pub fn sweep_interval(&self) -> Duration {
        self.min_age / 6
    }

    /// Limits of a channel. `overrides`: limits that were set for this channel alone.
    pub fn limits_for(&self, channel_type: u8, overrides: Option<RetentionLimits>) -> RetentionLimits {
        let type_limits = self.by_type.get(&channel_type).copied().unwrap_or_default();
        overrides.unwrap_or_default().or(type_limits).or(self.global)
    }

    /// Whether a channel keeps everything because its own settings, or those of its type, say so. Then the general
    /// limits do not apply, and the channel does not count for `total_bytes_max`. `overrides`: limits that were set for
    /// this channel alone.
    pub fn is_exempt(&self, channel_type: u8, overrides: Option<RetentionLimits>) -> bool {
        let explicit = overrides.unwrap_or_default().or(self.by_type.get(&channel_type).copied().unwrap_or_default());
        explicit != RetentionLimits::default() && self.limits_for(channel_type, overrides).is_unlimited()
    }
}

fn to_limits(
    age: Option<KeepZero<Duration>>,
    count: Option<KeepZero<u64>>,
    bytes: Option<KeepZero<ByteSize>>,
) -> RetentionLimits {
    RetentionLimits {
        age_s: age.map(|age| age.0.as_secs()),
        count: count.map(|count| count.0),
        bytes: bytes.map(|bytes| bytes.0.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_specific_limit_wins() {
        let mut config =
            Retention { max_age: Some(KeepZero(Duration::from_secs(90 * 86_400))), ..Retention::default() };
        config.types.group.max_count = Some(KeepZero(1000));
        config.types.live.max_age = Some(KeepZero(Duration::ZERO));
        let settings = RetentionSettings::from_config(&config);
        assert_eq!(
            settings.limits_for(1, None),
            RetentionLimits { age_s: Some(7_776_000), ..RetentionLimits::default() }
        );
        assert_eq!(
            settings.limits_for(2, None),
            RetentionLimits { age_s: Some(7_776_000), count: Some(1000), bytes: None }
        );
        assert!(settings.limits_for(9, None).is_unlimited(), "0 disables a limit");
        let overrides = RetentionLimits { count: Some(0), bytes: Some(5), age_s: None };
        assert_eq!(
            settings.limits_for(2, Some(overrides)),
            RetentionLimits { age_s: Some(7_776_000), count: Some(0), bytes: Some(5) }
        );
    }

    #[test]
    fn only_explicitly_unlimited_channels_are_exempt() {
        let zeros = Some(RetentionLimits { age_s: Some(0), count: Some(0), bytes: Some(0) });
        let mut config = Retention { max_age: Some(KeepZero(Duration::from_secs(90))), ..Retention::default() };
        config.types.live.max_age = Some(KeepZero(Duration::ZERO));
        let settings = RetentionSettings::from_config(&config);
        assert!(settings.is_exempt(2, zeros));
        assert!(settings.is_exempt(9, None));
        assert!(!settings.is_exempt(2, None));
        assert!(!settings.is_exempt(9, Some(RetentionLimits { count: Some(5), ..RetentionLimits::default() })));
        assert!(
            !settings.is_exempt(2, Some(RetentionLimits { count: Some(0), ..RetentionLimits::default() })),
            "the age still limits it"
        );
        assert!(!RetentionSettings::default().is_exempt(2, None), "no explicit setting");
    }
}
