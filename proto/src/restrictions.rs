//! Expiry of bans and mutes. Each reader compares the end time with its own clock, so no process has to remove them
//! when they expire.

use crate::cluster::v1::{ChannelInfoRow, RestrictionDetails};

impl RestrictionDetails {
    /// Whether the ban or mute has expired.
    pub fn is_expired(&self, now_ms: i64) -> bool {
        self.until_ms != 0 && self.until_ms <= now_ms
    }
}

impl ChannelInfoRow {
    /// Returns the row without bans and mutes that have expired at `now_ms` (ms since 1970).
    #[must_use]
    pub fn without_expired(mut self, now_ms: i64) -> Self {
        let is_expired = |restriction: &Option<RestrictionDetails>| {
            restriction.as_ref().is_some_and(|restriction| restriction.is_expired(now_ms))
        };
        self.ban &= !is_expired(&self.banned);
        self.send_ban &= !is_expired(&self.muted);
        if !self.ban {
            self.banned = None;
        }
        if !self.send_ban {
            self.muted = None;
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ban_expires_at_its_end_time_or_never() {
        let row = |until_ms| ChannelInfoRow {
            ban: true,
            send_ban: true,
            banned: Some(RestrictionDetails { until_ms, ..RestrictionDetails::default() }),
            ..ChannelInfoRow::default()
        };
        assert!(row(1_000).without_expired(999).ban);
        assert!(row(0).without_expired(i64::MAX).ban);
        let after = row(1_000).without_expired(1_000);
        assert!(!after.ban, "the mute has no end");
        assert!(after.banned.is_none(), "the mute has no end");
        assert!(after.send_ban, "the mute has no end");
    }
}
