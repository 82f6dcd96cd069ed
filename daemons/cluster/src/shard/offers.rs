//! Offline commands that were offered to users and are not acknowledged yet.
//!
//! Each answer with commands is stored as an offer. An acknowledgement finds its offer by a sequence number. So only commands that a device has
//! received can be acknowledged, and a restart loses no offer.

use prost::Message;
use wk_proto::cluster::v1 as pb;
use wk_store::StoreError;

use crate::limits::OFFERS_MAX;

const VERSION: u8 = 1;

/// Value of a user's row: the offers, the oldest first.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Offers {
    offers: Vec<pb::Offer>,
    /// Sequence number of the last acknowledgement that matched an offer. It is stored so that a repeated acknowledgement does not consume the next
    /// offer. 0: none.
    acknowledged: u32,
}

impl Offers {
    /// Encodes the row: version, last acknowledgement, then each offer with its length.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        out.extend_from_slice(&self.acknowledged.to_le_bytes());
        out.extend(self.offers.iter().flat_map(Message::encode_length_delimited_to_vec));
        out
    }

    /// Decodes the row.
    pub fn decode(value: &[u8]) -> Result<Self, StoreError> {
        let shape = || StoreError::Shape { what: "offers row" };
        let (head, mut rest) = value.split_first_chunk::<5>().ok_or_else(shape)?;
        let [VERSION, acknowledged @ ..] = *head else { return Err(shape()) };
        let mut offers = Vec::new();
        while !rest.is_empty() {
            offers.push(pb::Offer::decode_length_delimited(&mut rest).map_err(|_| shape())?);
        }
        Ok(Self { offers, acknowledged: u32::from_le_bytes(acknowledged) })
    }

    /// Whether the row can be deleted.
    pub fn is_empty(&self) -> bool {
        self.offers.is_empty() && self.acknowledged == 0
    }

    /// Adds an offer. An identical offer is stored only once. Offers repeat when a second device asks, or when an answer was lost.
    pub fn add(&mut self, mut offer: pb::Offer) {
        // The uid is already in the key.
        offer.uid.clear();
        if self.offers.contains(&offer) {
            return;
        }
        self.offers.push(offer);
        let surplus = self.offers.len().saturating_sub(OFFERS_MAX);
        self.offers.drain(..surplus);
    }

    /// Whether an acknowledgement would change nothing.
    pub fn ignores(&self, seq: u32) -> bool {
        let mut after = self.clone();
        after.acknowledge(seq);
        after == *self
    }

    /// Acknowledges the newest offer whose last or largest sequence number is `seq`. If none matches, acknowledges the oldest offer. Removes it and
    /// all older ones, and returns the new positions.
    ///
    /// If several offers match, it is unknown which one the client has received. Then only their common part is acknowledged: acknowledging too
    /// little repeats commands, acknowledging too much would lose them.
    pub fn acknowledge(&mut self, seq: u32) -> Vec<pb::Position> {
        let fits = |offer: &pb::Offer| {
            let largest = offer.channels.iter().map(|position| position.seq).max();
            offer.channels.last().map(|position| position.seq) == Some(seq) || largest == Some(seq)
        };
        let newest = self.offers.iter().rposition(fits);
        if newest.is_none() && (self.offers.is_empty() || seq == self.acknowledged) {
            return Vec::new();
        }
        self.acknowledged = newest.map_or(0, |_| seq);
        let taken = self.offers.drain(..=newest.unwrap_or(0)).filter(|offer| newest.is_none() || fits(offer)).map(|offer| offer.channels);
        taken.reduce(common).unwrap_or_default()
    }
}

/// Channels that are in both offers, each with the smaller sequence number.
fn common(one: Vec<pb::Position>, other: Vec<pb::Position>) -> Vec<pb::Position> {
    let in_both = |position: pb::Position| {
        let seq = other.iter().find(|other| other.channel == position.channel)?.seq.min(position.seq);
        Some(pb::Position { seq, ..position })
    };
    one.into_iter().filter_map(in_both).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer(positions: &[(&str, u32)]) -> pb::Offer {
        let position = |(id, seq): &(&str, u32)| pb::Position { channel: Some(pb::ChannelRef { id: (*id).into(), r#type: 2 }), seq: *seq };
        pb::Offer { uid: "ann".into(), channels: positions.iter().map(position).collect() }
    }

    fn taken(offers: &mut Offers, seq: u32) -> Vec<u32> {
        offers.acknowledge(seq).iter().map(|position| position.seq).collect()
    }

    #[test]
    fn an_acknowledgement_finds_its_offer() {
        let mut offers = Offers::default();
        assert!(offers.ignores(3) && taken(&mut offers, 3).is_empty() && offers.is_empty());
        offers.add(offer(&[("a", 9), ("b", 3)]));
        offers.add(offer(&[("a", 9), ("b", 3)]));
        offers.add(offer(&[("a", 9), ("b", 5)]));
        offers.add(offer(&[("a", 12)]));
        let again = offers.clone();
        assert!(!offers.ignores(5) && !offers.ignores(77));
        assert_eq!(taken(&mut offers, 5), [9, 5], "by its last sequence");
        assert!(offers.ignores(5) && !offers.ignores(77));
        assert_eq!(taken(&mut offers, 5), [0_u32; 0], "a repeated acknowledgement does not take the next offer");
        assert_eq!(taken(&mut offers, 77), [12], "an unknown sequence acknowledges the oldest remaining offer");
        let mut offers = again;
        assert_eq!(taken(&mut offers, 9), [9, 3], "two offers match by their largest sequence: only their common part");
        assert_eq!(taken(&mut offers, 12), [12]);
    }

    #[test]
    fn what_a_client_may_not_have_comes_again() {
        let mut offers = Offers::default();
        // The answer with three commands was lost. Then one command was requested.
        offers.add(offer(&[("ben", 2), ("cat", 1)]));
        offers.add(offer(&[("ben", 1)]));
        assert_eq!(taken(&mut offers, 1), [1]);
        assert_eq!(offers.offers, []);
    }

    #[test]
    fn the_last_four_are_kept() {
        let mut offers = Offers::default();
        (1..=6).for_each(|seq| offers.add(offer(&[("a", seq)])));
        assert_eq!(taken(&mut offers, 99), [3]);
    }

    #[test]
    fn golden_row_v1() {
        let mut offers = Offers::default();
        offers.add(offer(&[("a", 1)]));
        offers.acknowledge(1);
        offers.add(offer(&[("a", 300), ("b", 2)]));
        let hex: String = offers.encode().iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(hex, include_str!("../../testdata/rows/v1/offers.hex").trim());
        assert_eq!(Offers::decode(&offers.encode()).expect("own row"), offers);
        for broken in [&[][..], &[1, 0, 0, 0], &[2, 0, 0, 0, 0], &[1, 0, 0, 0, 0, 9]] {
            assert!(Offers::decode(broken).is_err());
        }
    }
}
