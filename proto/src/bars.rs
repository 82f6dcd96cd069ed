//! Expiry of bans and mutes. Each reader compares the end time with its own clock, so no process has to remove them when they expire.

use crate::cluster::v1::{Bar, ChannelInfoRow};

impl Bar {
    /// Whether the ban or mute has expired.
    pub fn is_over(&self, now_ms: i64) -> bool {
        self.until_ms != 0 && self.until_ms <= now_ms
    }
}

impl ChannelInfoRow {
    /// Returns the row without bans and mutes that have expired at `now_ms` (ms since 1970).
    #[must_use]
    pub fn at(mut self, now_ms: i64) -> Self {
        let is_over = |bar: &Option<Bar>| bar.as_ref().is_some_and(|bar| bar.is_over(now_ms));
        self.ban &= !is_over(&self.banned);
        self.send_ban &= !is_over(&self.muted);
        self.banned = self.banned.filter(|_| self.ban);
        self.muted = self.muted.filter(|_| self.send_ban);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ban_holds_up_to_its_end_and_without_one_for_ever() {
        let row = |until_ms| ChannelInfoRow {
            ban: true,
            send_ban: true,
            banned: Some(Bar { until_ms, ..Bar::default() }),
            ..ChannelInfoRow::default()
        };
        assert!(row(1_000).at(999).ban && row(0).at(i64::MAX).ban);
        let after = row(1_000).at(1_000);
        assert!(!after.ban && after.banned.is_none() && after.send_ban, "the mute has no end");
    }
}
