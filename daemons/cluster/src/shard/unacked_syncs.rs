//! Offline commands that were sent to users and are not acknowledged yet.
//!
//! Each response with commands is stored as a sync (`pb::Offer`). An acknowledgement finds its sync by a sequence
//! number. So only commands that a device has received can be acknowledged, and a restart loses no sync.

use prost::Message;
use wk_proto::cluster::v1 as pb;
use wk_store::StoreError;

use crate::limits::UNACKED_SYNCS_MAX;

const VERSION: u8 = 1;

/// Value of a user's row: the syncs, the oldest first.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct UnackedSyncs {
    syncs: Vec<pb::Offer>,
    /// Sequence number of the last acknowledgement that matched a sync. It is stored so that a repeated acknowledgement
    /// does not consume the next sync. 0: none.
    last_acked_seq: u32,
}

impl UnackedSyncs {
    /// Encodes the row: version, last acknowledgement, then each sync with its length.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        out.extend_from_slice(&self.last_acked_seq.to_le_bytes());
        out.extend(self.syncs.iter().flat_map(Message::encode_length_delimited_to_vec));
        out
    }

    /// Decodes the row.
    pub fn decode(value: &[u8]) -> Result<Self, StoreError> {
        let malformed = || StoreError::Malformed { what: "offers row" };
        let (header, mut rest) = value.split_first_chunk::<5>().ok_or_else(malformed)?;
        let [VERSION, last_acked_seq @ ..] = *header else { return Err(malformed()) };
        let mut syncs = Vec::new();
        while !rest.is_empty() {
            syncs.push(pb::Offer::decode_length_delimited(&mut rest).map_err(|_| malformed())?);
        }
        Ok(Self { syncs, last_acked_seq: u32::from_le_bytes(last_acked_seq) })
    }

    /// Whether the row can be deleted.
    pub fn is_empty(&self) -> bool {
        self.syncs.is_empty() && self.last_acked_seq == 0
    }

    /// Adds a sync. An identical sync is stored only once. Syncs repeat when a second device asks, or when a response
    /// was lost.
    pub fn add(&mut self, mut sync: pb::Offer) {
        // The uid is already in the key.
        sync.uid.clear();
        if self.syncs.contains(&sync) {
            return;
        }
        self.syncs.push(sync);
        let surplus = self.syncs.len().saturating_sub(UNACKED_SYNCS_MAX);
        self.syncs.drain(..surplus);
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
        let matches_ack = |sync: &pb::Offer| {
            let largest = sync.channels.iter().map(|position| position.seq).max();
            sync.channels.last().map(|position| position.seq) == Some(seq) || largest == Some(seq)
        };
        let newest = self.syncs.iter().rposition(matches_ack);
        if newest.is_none() && (self.syncs.is_empty() || seq == self.last_acked_seq) {
            return Vec::new();
        }
        self.last_acked_seq = newest.map_or(0, |_| seq);
        let acked = self
            .syncs
            .drain(..=newest.unwrap_or(0))
            .filter(|sync| newest.is_none() || matches_ack(sync))
            .map(|sync| sync.channels);
        acked.reduce(intersect).unwrap_or_default()
    }
}

/// Channels that are in both syncs, each with the smaller sequence number.
fn intersect(left: Vec<pb::Position>, right: Vec<pb::Position>) -> Vec<pb::Position> {
    let in_both = |position: pb::Position| {
        let seq = right.iter().find(|right| right.channel == position.channel)?.seq.min(position.seq);
        Some(pb::Position { seq, ..position })
    };
    left.into_iter().filter_map(in_both).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sync(positions: &[(&str, u32)]) -> pb::Offer {
        let position = |(id, seq): &(&str, u32)| pb::Position {
            channel: Some(pb::ChannelRef { id: (*id).into(), r#type: 2 }),
            seq: *seq,
        };
        pb::Offer { uid: "ann".into(), channels: positions.iter().map(position).collect() }
    }

    fn acked_seqs(syncs: &mut UnackedSyncs, seq: u32) -> Vec<u32> {
        syncs.acknowledge(seq).iter().map(|position| position.seq).collect()
    }

    #[test]
    fn ack_matches_sync_by_last_or_largest_seq() {
        let mut syncs = UnackedSyncs::default();
        assert!(syncs.is_noop_ack(3) && acked_seqs(&mut syncs, 3).is_empty() && syncs.is_empty());
        syncs.add(sync(&[("a", 9), ("b", 3)]));
        syncs.add(sync(&[("a", 9), ("b", 3)]));
        syncs.add(sync(&[("a", 9), ("b", 5)]));
        syncs.add(sync(&[("a", 12)]));
        let original = syncs.clone();
        assert!(!syncs.is_noop_ack(5) && !syncs.is_noop_ack(77));
        assert_eq!(acked_seqs(&mut syncs, 5), [9, 5], "by its last sequence");
        assert!(syncs.is_noop_ack(5) && !syncs.is_noop_ack(77));
        assert_eq!(acked_seqs(&mut syncs, 5), [0_u32; 0], "a repeated acknowledgement does not take the next offer");
        assert_eq!(acked_seqs(&mut syncs, 77), [12], "an unknown sequence acknowledges the oldest remaining offer");
        let mut syncs = original;
        assert_eq!(
            acked_seqs(&mut syncs, 9),
            [9, 3],
            "two offers match by their largest sequence: only their common part"
        );
        assert_eq!(acked_seqs(&mut syncs, 12), [12]);
    }

    #[test]
    fn ambiguous_ack_confirms_only_the_common_part() {
        let mut syncs = UnackedSyncs::default();
        // The answer with three commands was lost. Then one command was requested.
        syncs.add(sync(&[("ben", 2), ("cat", 1)]));
        syncs.add(sync(&[("ben", 1)]));
        assert_eq!(acked_seqs(&mut syncs, 1), [1]);
        assert_eq!(syncs.syncs, []);
    }

    #[test]
    fn only_last_four_syncs_are_retained() {
        let mut syncs = UnackedSyncs::default();
        (1..=6).for_each(|seq| syncs.add(sync(&[("a", seq)])));
        assert_eq!(acked_seqs(&mut syncs, 99), [3]);
    }

    #[test]
    fn golden_row_v1() {
        let mut syncs = UnackedSyncs::default();
        syncs.add(sync(&[("a", 1)]));
        syncs.acknowledge(1);
        syncs.add(sync(&[("a", 300), ("b", 2)]));
        let hex: String = syncs.encode().iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(hex, include_str!("../../testdata/rows/v1/offers.hex").trim());
        assert_eq!(UnackedSyncs::decode(&syncs.encode()).expect("own row"), syncs);
        for malformed in [&[][..], &[1, 0, 0, 0], &[2, 0, 0, 0, 0], &[1, 0, 0, 0, 0, 9]] {
            assert!(UnackedSyncs::decode(malformed).is_err());
        }
    }
}
