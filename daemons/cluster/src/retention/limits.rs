//! Limits for the messages of a channel. Pure functions.

use std::collections::BTreeMap;
use std::time::Duration;

use wk_config::{ByteSize, Exact, Retention};
use wk_proto::cluster::v1 as pb;

/// Limits of a channel. `None`: not set, so the more general setting applies; 0: no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Limits {
    /// Messages that were stored longer ago are removed. Unit: s.
    pub age_s: Option<u64>,
    /// Number of newest messages that are kept.
    pub count: Option<u64>,
    /// Size of the newest messages that are kept, measured in files. Unit: bytes.
    pub bytes: Option<u64>,
}

impl Limits {
    /// Fills limits that are not set with those of `wider`.
    #[must_use]
    pub fn or(self, wider: Self) -> Self {
        Self { age_s: self.age_s.or(wider.age_s), count: self.count.or(wider.count), bytes: self.bytes.or(wider.bytes) }
    }

    /// Whether these limits remove nothing.
    pub fn is_off(&self) -> bool {
        [self.age_s, self.count, self.bytes].iter().all(|limit| limit.unwrap_or(0) == 0)
    }
}

impl From<pb::RetentionRow> for Limits {
    fn from(row: pb::RetentionRow) -> Self {
        Self { age_s: row.max_age_s, count: row.max_count, bytes: row.max_bytes }
    }
}

impl From<Limits> for pb::RetentionRow {
    fn from(limits: Limits) -> Self {
        Self { max_age_s: limits.age_s, max_count: limits.count, max_bytes: limits.bytes }
    }
}

/// Limits in the configuration, and the times that control their use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// Limits of every channel.
    pub all: Limits,
    /// Limits of channels of a type.
    pub types: BTreeMap<u8, Limits>,
    /// Limit for the size of all messages in files. 0: no limit. Unit: bytes.
    pub total_bytes: u64,
    /// Limits never remove messages younger than this, because senders may still resend them. One hour, except in tests. The channels are checked six
    /// times in this period, or 60 times while `total_bytes` is exceeded.
    pub hour: Duration,
    /// A temporary channel that was not used for this time is removed with all its rows.
    pub temporary: Duration,
}

impl Default for Settings {
    /// Keeps everything.
    fn default() -> Self {
        Self::of(&Retention::default())
    }
}

impl Settings {
    /// Takes the settings from a configuration.
    pub fn of(config: &Retention) -> Self {
        let limits = |age: Option<Exact<Duration>>, count: Option<Exact<u64>>, bytes: Option<Exact<ByteSize>>| Limits {
            age_s: age.map(|age| age.0.as_secs()),
            count: count.map(|count| count.0),
            bytes: bytes.map(|bytes| bytes.0.0),
        };
        let of_type = |(kind, own): (u8, &wk_config::RetentionOfType)| (kind, limits(own.max_age, own.max_count, own.max_bytes));
        Self {
            all: limits(config.max_age, config.max_count, config.max_bytes),
            types: config.types.each().map(of_type).filter(|(_, limits)| *limits != Limits::default()).collect(),
            total_bytes: config.total_bytes.map_or(0, |bytes| bytes.0.0),
            hour: Duration::from_secs(3600),
            temporary: Duration::from_secs(30 * 86_400),
        }
    }

    /// Interval between two checks of all channels.
    pub fn period(&self) -> Duration {
        self.hour / 6
    }

    /// Limits of a channel. `own`: limits that were set for this channel alone.
    pub fn of_channel(&self, kind: u8, own: Option<Limits>) -> Limits {
        let of_type = self.types.get(&kind).copied().unwrap_or_default();
        own.unwrap_or_default().or(of_type).or(self.all)
    }

    /// Whether a channel keeps everything because its own settings, or those of its type, say so. Then the general limits do not apply, and the
    /// channel does not count for `total_bytes`. `own`: limits that were set for this channel alone.
    pub fn keeps_everything(&self, kind: u8, own: Option<Limits>) -> bool {
        let said = own.unwrap_or_default().or(self.types.get(&kind).copied().unwrap_or_default());
        said != Limits::default() && self.of_channel(kind, own).is_off()
    }

    /// Channel types for which every channel has to be checked. `None`: all types.
    pub fn limited_types(&self) -> Option<Vec<u8>> {
        if !self.all.is_off() {
            return None;
        }
        Some(self.types.iter().filter(|(_, limits)| !limits.is_off()).map(|(kind, _)| *kind).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_setting_that_says_something_holds() {
        let mut config = Retention { max_age: Some(Exact(Duration::from_secs(90 * 86_400))), ..Retention::default() };
        config.types.group.max_count = Some(Exact(1000));
        config.types.live.max_age = Some(Exact(Duration::ZERO));
        let settings = Settings::of(&config);
        assert_eq!(settings.of_channel(1, None), Limits { age_s: Some(7_776_000), ..Limits::default() });
        assert_eq!(settings.of_channel(2, None), Limits { age_s: Some(7_776_000), count: Some(1000), bytes: None });
        assert!(settings.of_channel(9, None).is_off(), "0 disables a limit");
        let own = Limits { count: Some(0), bytes: Some(5), age_s: None };
        assert_eq!(settings.of_channel(2, Some(own)), Limits { age_s: Some(7_776_000), count: Some(0), bytes: Some(5) });
        assert_eq!(settings.limited_types(), None);
        config.max_age = None;
        assert_eq!(Settings::of(&config).limited_types(), Some(vec![2]));
        assert_eq!(Settings::of(&Retention::default()).limited_types(), Some(vec![]));
    }

    #[test]
    fn everything_is_kept_where_that_was_said() {
        let zeros = Some(Limits { age_s: Some(0), count: Some(0), bytes: Some(0) });
        let mut config = Retention { max_age: Some(Exact(Duration::from_secs(90))), ..Retention::default() };
        config.types.live.max_age = Some(Exact(Duration::ZERO));
        let settings = Settings::of(&config);
        assert!(settings.keeps_everything(2, zeros) && settings.keeps_everything(9, None));
        assert!(!settings.keeps_everything(2, None) && !settings.keeps_everything(9, Some(Limits { count: Some(5), ..Limits::default() })));
        assert!(!settings.keeps_everything(2, Some(Limits { count: Some(0), ..Limits::default() })), "the age still limits it");
        assert!(!Settings::default().keeps_everything(2, None), "no explicit setting");
    }
}
