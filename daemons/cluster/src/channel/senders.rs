//! Last senders of a channel, stored in its row. In a personal chat this covers both users. In a group it covers the members who wrote most recently.

use bytes::BufMut;
use wk_link::codec::{DecodeError, Reader};

/// Maximum number of senders in a row.
pub const SENDERS: usize = 4;

/// Newest message of a user in a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Sender {
    /// `wk_store::keys::hash_uid` of the uid.
    pub uid: u64,
    /// Sequence number of the message. 0: this entry is free.
    pub seq: u32,
}

/// Last senders of a channel. Free entries are at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Senders([Sender; SENDERS]);

impl Senders {
    /// Records the newest message of the channel. If its sender needs an entry and none is free, replaces the user who was silent for the longest
    /// time, and returns that entry.
    pub fn wrote(&mut self, own: Sender) -> Option<Sender> {
        if let Some(known) = self.0.iter_mut().find(|known| known.uid == own.uid && known.seq != 0) {
            known.seq = own.seq;
            return None;
        }
        let place = self.0.iter_mut().min_by_key(|known| known.seq)?;
        Some(std::mem::replace(place, own)).filter(|pushed_out| pushed_out.seq != 0)
    }

    /// Sequence number of the user's newest message, if the user is among the last senders.
    pub fn of(&self, uid: u64) -> Option<u32> {
        self.iter().find(|known| known.uid == uid).map(|known| known.seq)
    }

    /// Whether all entries are used. If not, no sender was replaced yet.
    pub fn is_full(&self) -> bool {
        self.iter().count() == SENDERS
    }

    /// Appends the number of senders, then each sender.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(u8::try_from(self.iter().count()).unwrap_or(u8::MAX));
        for sender in self.iter() {
            out.put_u64_le(sender.uid);
            out.put_u32_le(sender.seq);
        }
    }

    /// Decodes the result of [`Self::encode`].
    ///
    /// # Errors
    /// The bytes end early, or there are too many senders.
    pub fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (count, mut senders) = (r.u8("senders")?, Self::default());
        for place in senders.0.iter_mut().take(usize::from(count)) {
            *place = Sender { uid: r.u64("sender")?, seq: r.u32("sequence of a sender")? };
        }
        if usize::from(count) > SENDERS { Err(DecodeError::Range("senders")) } else { Ok(senders) }
    }

    /// Entries that are used.
    pub fn iter(&self) -> impl Iterator<Item = &Sender> {
        self.0.iter().filter(|known| known.seq != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fifth_sender_pushes_out_the_most_silent_one() {
        let mut senders = Senders::default();
        for seq in 1..=4 {
            assert!(senders.wrote(Sender { uid: u64::from(seq), seq }).is_none());
        }
        assert!(senders.is_full() && senders.wrote(Sender { uid: 1, seq: 5 }).is_none());
        assert_eq!(senders.wrote(Sender { uid: 9, seq: 6 }), Some(Sender { uid: 2, seq: 2 }));
        assert_eq!([1, 2, 9].map(|uid| senders.of(uid)), [Some(5), None, Some(6)]);
    }
}
