//! Offline commands that were sent to users and are not acknowledged yet.
//!
//! Each response with commands is stored as a sync (`pb::RecordCommandSync`). An acknowledgement finds its sync by a
//! sequence number. So only commands that a device has received can be acknowledged, and a restart loses no sync.
//!
//! A user has at most four syncs. Older ones are forgotten, and their commands are sent again.

use prost::Message;
use wk_proto::cluster::v1 as pb;
use wk_store::StoreError;

use crate::limits::UNACKED_COMMAND_SYNCS_MAX;

const VERSION: u8 = 1;

/// Value of a user's row: the syncs, the oldest first.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct UnackedCommandSyncs {
    entries: Vec<pb::RecordCommandSync>,
    /// Sequence number of the last acknowledgement that matched a sync. It is stored so that a repeated acknowledgement
    /// does not consume the next sync. 0: none.
    last_acked_seq: u32,
}

impl UnackedCommandSyncs {
    /// Encodes the row: version, last acknowledgement, then each sync with its length.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        out.extend_from_slice(&self.last_acked_seq.to_le_bytes());
        out.extend(self.entries.iter().flat_map(Message::encode_length_delimited_to_vec));
        out
    }

    /// Decodes the row.
    pub fn decode(value: &[u8]) -> Result<Self, StoreError> {
        let (header, mut rest) = value.split_first_chunk::<5>().ok_or_else(malformed)?;
        let [VERSION, last_acked_seq @ ..] = *header else { return Err(malformed()) };
        let mut entries = Vec::new();
        while !rest.is_empty() {
            entries.push(pb::RecordCommandSync::decode_length_delimited(&mut rest).map_err(|_| malformed())?);
        }
        Ok(Self { entries, last_acked_seq: u32::from_le_bytes(last_acked_seq) })
    }

    /// Whether the row can be deleted.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.last_acked_seq == 0
    }

    /// Adds a sync. An identical sync is stored only once. Syncs repeat when a second device asks, or when a response
    /// was lost.
    pub fn add(&mut self, mut sync: pb::RecordCommandSync) {
        // The uid is already in the key.
        sync.uid.clear();
        if self.entries.contains(&sync) {
            return;
        }
        self.entries.push(sync);
        let surplus = self.entries.len().saturating_sub(UNACKED_COMMAND_SYNCS_MAX);
        self.entries.drain(..surplus);
    }

    /// Whether an acknowledgement would change nothing.
    pub fn is_noop_ack(&self, seq: u32) -> bool {
        let mut after = self.clone();
        after.acknowledge(seq);
        after == *self
    }

    /// Acknowledges the newest sync whose last or largest sequence number is `seq`. If none matches, acknowledges the
    /// oldest sync. Removes it and all older ones, and returns the new positions.
    ///
    /// If several syncs match, it is unknown which one the client has received. Then only their common part is
    /// acknowledged: acknowledging too little repeats commands, acknowledging too much would lose them.
    pub fn acknowledge(&mut self, seq: u32) -> Vec<pb::Position> {
        let newest = self.entries.iter().rposition(|sync| matches_ack(sync, seq));
        if newest.is_none() && (self.entries.is_empty() || seq == self.last_acked_seq) {
            return Vec::new();
        }
        self.last_acked_seq = newest.map_or(0, |_| seq);
        let acked = self
            .entries
            .drain(..=newest.unwrap_or(0))
            .filter(|sync| newest.is_none() || matches_ack(sync, seq))
            .map(|sync| sync.channels);
        acked.reduce(intersect).unwrap_or_default()
    }
}

fn malformed() -> StoreError {
    StoreError::Malformed { what: "offers row" }
}

fn matches_ack(sync: &pb::RecordCommandSync, seq: u32) -> bool {
    let largest = sync.channels.iter().map(|position| position.seq).max();
    sync.channels.last().map(|position| position.seq) == Some(seq) || largest == Some(seq)
}

/// Channels that are in both syncs, each with the smaller sequence number.
fn intersect(left: Vec<pb::Position>, right: Vec<pb::Position>) -> Vec<pb::Position> {
    let mut common = Vec::new();
    for position in left {
        if let Some(other) = right.iter().find(|other| other.channel == position.channel) {
            common.push(pb::Position { seq: other.seq.min(position.seq), ..position });
        }
    }
    common
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sync(positions: &[(&str, u32)]) -> pb::RecordCommandSync {
        let position = |(id, seq): &(&str, u32)| pb::Position {
            channel: Some(pb::ChannelRef { id: (*id).into(), r#type: 2 }),
            seq: *seq,
        };
        pb::RecordCommandSync { uid: "ann".into(), channels: positions.iter().map(position).collect() }
    }

    fn acked_seqs(unacked: &mut UnackedCommandSyncs, seq: u32) -> Vec<u32> {
        unacked.acknowledge(seq).iter().map(|position| position.seq).collect()
    }

    #[test]
    fn ack_matches_sync_by_last_or_largest_seq() {
        let mut unacked = UnackedCommandSyncs::default();
        assert!(unacked.is_noop_ack(3));
        assert!(acked_seqs(&mut unacked, 3).is_empty());
        assert!(unacked.is_empty());
        unacked.add(sync(&[("a", 9), ("b", 3)]));
        unacked.add(sync(&[("a", 9), ("b", 3)]));
        unacked.add(sync(&[("a", 9), ("b", 5)]));
        unacked.add(sync(&[("a", 12)]));
        let original = unacked.clone();
        assert!(!unacked.is_noop_ack(5));
        assert!(!unacked.is_noop_ack(77));
        assert_eq!(acked_seqs(&mut unacked, 5), [9, 5], "a sync matches by its last sequence");
        assert!(unacked.is_noop_ack(5));
        assert!(!unacked.is_noop_ack(77));
        assert_eq!(acked_seqs(&mut unacked, 5), [0_u32; 0], "a repeated ack does not consume the next sync");
        assert_eq!(acked_seqs(&mut unacked, 77), [12], "an unknown sequence acknowledges the oldest remaining sync");
        let mut unacked = original;
        assert_eq!(
            acked_seqs(&mut unacked, 9),
            [9, 3],
            "if two syncs match by their largest sequence, only their common part is acknowledged"
        );
        assert_eq!(acked_seqs(&mut unacked, 12), [12]);
    }

    #[test]
    fn ambiguous_ack_confirms_only_the_common_part() {
        let mut unacked = UnackedCommandSyncs::default();
        // The answer with three commands was lost. Then one command was requested.
        unacked.add(sync(&[("ben", 2), ("cat", 1)]));
        unacked.add(sync(&[("ben", 1)]));
        assert_eq!(acked_seqs(&mut unacked, 1), [1]);
        assert_eq!(unacked.entries, []);
    }

    #[test]
    fn only_last_four_syncs_are_retained() {
        let mut unacked = UnackedCommandSyncs::default();
        (1..=6).for_each(|seq| unacked.add(sync(&[("a", seq)])));
        assert_eq!(acked_seqs(&mut unacked, 99), [3]);
    }

    #[test]
    fn golden_row_v1() {
        let mut unacked = UnackedCommandSyncs::default();
        unacked.add(sync(&[("a", 1)]));
        unacked.acknowledge(1);
        unacked.add(sync(&[("a", 300), ("b", 2)]));
        let hex: String = unacked.encode().iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(hex, include_str!("../../testdata/rows/v1/offers.hex").trim());
        assert_eq!(UnackedCommandSyncs::decode(&unacked.encode()).expect("own row"), unacked);
        for malformed in [&[][..], &[1, 0, 0, 0], &[2, 0, 0, 0, 0], &[1, 0, 0, 0, 0, 9]] {
            assert!(UnackedCommandSyncs::decode(malformed).is_err());
        }
    }
}
