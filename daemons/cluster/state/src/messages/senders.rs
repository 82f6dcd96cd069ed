//! Last senders of a channel, stored in its row. In a personal chat this covers both users. In a group it covers the
//! members who wrote most recently.

use bytes::BufMut;
use wk_link::codec::{DecodeError, Reader};

/// Maximum number of senders in a row.
pub const SENDERS_MAX: usize = 4;

/// Newest message of a user in a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LastSent {
    /// `wk_store::keys::hash_uid` of the uid.
    pub uid_hash: u64,
    /// Sequence number of the message. 0: this entry is free.
    pub seq: u32,
}

/// Last senders of a channel. Free entries are at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RecentSenders([LastSent; SENDERS_MAX]);

impl RecentSenders {
    /// Records the newest message of the channel. If its sender needs an entry and none is free, replaces the user who
    /// was silent for the longest time, and returns that entry.
    pub fn record(&mut self, newest: LastSent) -> Option<LastSent> {
        if let Some(entry) = self.0.iter_mut().find(|entry| entry.uid_hash == newest.uid_hash && entry.seq != 0) {
            entry.seq = newest.seq;
            return None;
        }
        let entry = self.0.iter_mut().min_by_key(|entry| entry.seq)?;
        Some(std::mem::replace(entry, newest)).filter(|evicted| evicted.seq != 0)
    }

    /// Sequence number of the user's newest message, if the user is among the last senders.
    pub fn last_seq_of(&self, uid_hash: u64) -> Option<u32> {
        self.iter().find(|entry| entry.uid_hash == uid_hash).map(|entry| entry.seq)
    }

    /// Whether all entries are used. If not, no sender was replaced yet.
    pub fn is_full(&self) -> bool {
        self.iter().count() == SENDERS_MAX
    }

    /// Appends the number of senders, then each sender.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(u8::try_from(self.iter().count()).unwrap_or(u8::MAX));
        for sender in self.iter() {
            out.put_u64_le(sender.uid_hash);
            out.put_u32_le(sender.seq);
        }
    }

    /// Decodes the result of [`Self::encode`].
    ///
    /// # Errors
    /// The bytes end early, or there are too many senders.
    pub fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let count = reader.u8("senders")?;
        let mut senders = Self::default();
        for entry in senders.0.iter_mut().take(usize::from(count)) {
            *entry = LastSent { uid_hash: reader.u64("sender")?, seq: reader.u32("sequence of a sender")? };
        }
        if usize::from(count) > SENDERS_MAX { Err(DecodeError::OutOfRange("senders")) } else { Ok(senders) }
    }

    /// Entries that are used.
    pub fn iter(&self) -> impl Iterator<Item = &LastSent> {
        self.0.iter().filter(|entry| entry.seq != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fifth_sender_evicts_the_least_recent() {
        let mut senders = RecentSenders::default();
        for seq in 1..=4 {
            assert!(senders.record(LastSent { uid_hash: u64::from(seq), seq }).is_none());
        }
        assert!(senders.is_full());
        assert!(senders.record(LastSent { uid_hash: 1, seq: 5 }).is_none());
        assert_eq!(senders.record(LastSent { uid_hash: 9, seq: 6 }), Some(LastSent { uid_hash: 2, seq: 2 }));
        assert_eq!([1, 2, 9].map(|uid_hash| senders.last_seq_of(uid_hash)), [Some(5), None, Some(6)]);
    }
}
