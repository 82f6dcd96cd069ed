//! Index that counts and skips the sequence numbers without a message, and those of silent messages.
//!
//! A *leaf* has one bitmap of [`LEAF_SEQS`] sequence numbers for each [`Layer`]. A *parent* has the numbers of set bits
//! in [`PARENT_LEAVES`] leaves. A leaf whose bitmaps are each full or empty has no row. Bits are never cleared, so
//! setting them is idempotent. Bits below the first kept sequence number have no meaning.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;

use bytes::BytesMut;
use wk_link::codec::Body;
use wk_store::{Batch, Cf, ChannelNumber, DataDb, Direction, StoreError, keys};
use wk_types::Bucket;

use super::rows::decode;

/// INVARIANT: this number and the next one are part of the stored format.
const LEAF_BITS: u16 = 4_096;
const PARENT_LEAVES: u64 = 1_024;
const LEAF_SEQS: u64 = LEAF_BITS as u64;
const LEAF_WORDS: usize = LEAF_BITS as usize / 64;
/// A span of messages ends at a longer gap: a new range read costs less than stepping over its deleted rows.
pub(super) const SPAN_GAP_MAX: u64 = 32;

/// Set of sequence numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layer {
    /// Deleted or skipped.
    Missing = 0,
    /// Missing, or part of a silent run that has ended.
    MissingOrSilent = 1,
}

/// Number of set bits of a leaf, by layer.
type BitCounts = [u16; 2];

/// Bitmaps, by layer.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Leaf([[u64; LEAF_WORDS]; 2]);

/// Counts by leaf. Empty leaves at the end are left out.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Parent(Vec<BitCounts>);

/// Index of one channel. It reads each row at most once.
#[derive(Debug)]
pub(super) struct SeqIndex {
    bucket: Bucket,
    channel: ChannelNumber,
    parents: BTreeMap<u64, Parent>,
    leaves: BTreeMap<u64, Box<Leaf>>,
}

impl Leaf {
    /// Leaf without a row. A reader may find a partial count here, if the leaf was filled after its parent was read.
    fn uniform(counts: BitCounts) -> Self {
        Self(counts.map(|count| [if count == 0 { 0 } else { u64::MAX }; LEAF_WORDS]))
    }

    fn contains(&self, layer: Layer, seq: u64) -> bool {
        self.0[layer as usize][word_index(seq)] >> (seq % 64) & 1 == 1
    }

    fn count(&self, layer: Layer, seqs: Range<u64>) -> u64 {
        word_masks(seqs).map(|(index, mask)| u64::from((self.0[layer as usize][index] & mask).count_ones())).sum()
    }

    fn insert(&mut self, layer: Layer, seqs: Range<u64>) {
        for (index, mask) in word_masks(seqs) {
            self.0[layer as usize][index] |= mask;
            self.0[Layer::MissingOrSilent as usize][index] |= mask;
        }
    }

    fn bit_counts(&self) -> BitCounts {
        let count = |words: &[u64; LEAF_WORDS]| words.iter().map(|word| word.count_ones()).sum::<u32>();
        self.0.each_ref().map(|words| u16::try_from(count(words)).unwrap_or(LEAF_BITS))
    }

    /// Lists the words that have a set bit: their index, and their value in both layers.
    fn encode(&self) -> BytesMut {
        let [missing, excluded] = self.0;
        let words = (0_u8..).zip(missing.into_iter().zip(excluded));
        encode_list(words.filter(|(_, (_, excluded))| *excluded != 0).collect())
    }

    fn decode(value: &[u8]) -> Result<Self, StoreError> {
        let what = "leaf of the sequence index";
        let words: Vec<(u8, (u64, u64))> = decode(value, what, |reader| Body::read(reader, what))?;
        let mut leaf = Self::uniform([0, 0]);
        for (index, (missing, excluded)) in words {
            for (bitmap, word) in leaf.0.iter_mut().zip([missing, excluded]) {
                *bitmap.get_mut(usize::from(index)).ok_or(StoreError::Malformed { what })? = word;
            }
        }
        Ok(leaf)
    }
}

impl Parent {
    fn get(&self, leaf_number: u64) -> BitCounts {
        self.0.get(position(leaf_number, PARENT_LEAVES)).copied().unwrap_or_default()
    }

    fn sum(&self, layer: Layer, leaf_numbers: Range<u64>) -> u64 {
        let leaves = self.0.iter().take(position(leaf_numbers.end - 1, PARENT_LEAVES) + 1);
        leaves.skip(position(leaf_numbers.start, PARENT_LEAVES)).map(|counts| u64::from(counts[layer as usize])).sum()
    }

    fn set(&mut self, leaf_number: u64, counts: BitCounts) {
        let index = position(leaf_number, PARENT_LEAVES);
        self.0.resize(self.0.len().max(index + 1), [0, 0]);
        self.0[index] = counts;
    }

    /// Lists runs of leaves with equal counts: their length, and the counts.
    fn encode(&self) -> BytesMut {
        let mut runs = Vec::new();
        for run in self.0.chunk_by(|left, right| left == right) {
            let [missing, excluded] = run[0];
            runs.push((u16::try_from(run.len()).unwrap_or(u16::MAX), (missing, excluded)));
        }
        encode_list(runs)
    }

    fn decode(value: &[u8]) -> Result<Self, StoreError> {
        let what = "parent of the sequence index";
        let runs: Vec<(u16, (u16, u16))> = decode(value, what, |reader| Body::read(reader, what))?;
        let mut counts = Vec::new();
        for (length, (missing, excluded)) in runs {
            counts.resize(counts.len() + usize::from(length), [missing, excluded]);
            if counts.len() as u64 > PARENT_LEAVES {
                return Err(StoreError::Malformed { what });
            }
        }
        Ok(Self(counts))
    }
}

impl SeqIndex {
    pub(super) fn new(bucket: Bucket, channel_number: u64) -> Self {
        Self { bucket, channel: ChannelNumber(channel_number), parents: BTreeMap::new(), leaves: BTreeMap::new() }
    }

    /// Number of sequence numbers of `seqs` that are in the layer. Reads at most the leaves at both ends.
    pub(super) fn count(&mut self, db: &DataDb, layer: Layer, seqs: Range<u64>) -> Result<u64, StoreError> {
        let whole_start = seqs.start.next_multiple_of(LEAF_SEQS).min(seqs.end);
        let whole_end = (seqs.end - seqs.end % LEAF_SEQS).max(whole_start);
        let mut total = self.count_in_leaf(db, layer, seqs.start..whole_start)?;
        for (_, leaf_numbers) in split(whole_start / LEAF_SEQS..whole_end / LEAF_SEQS, PARENT_LEAVES) {
            total += self.parent(db, leaf_numbers.start)?.sum(layer, leaf_numbers);
        }
        Ok(total + self.count_in_leaf(db, layer, whole_end..seqs.end)?)
    }

    fn count_in_leaf(&mut self, db: &DataDb, layer: Layer, seqs: Range<u64>) -> Result<u64, StoreError> {
        if seqs.is_empty() {
            return Ok(0);
        }
        let number = seqs.start / LEAF_SEQS;
        Ok(match self.parent(db, number)?.get(number)[layer as usize] {
            0 => 0,
            LEAF_BITS => seqs.end - seqs.start,
            _ => self.leaf(db, number)?.count(layer, seqs),
        })
    }

    /// Returns the next *span* in one direction: messages without a long gap between them. Removes it from `seqs`,
    /// with the gap before it. `None`: `seqs` has no more messages.
    pub(super) fn take_span(
        &mut self,
        db: &DataDb,
        seqs: &mut Range<u64>,
        direction: Direction,
    ) -> Result<Option<Range<u64>>, StoreError> {
        while !seqs.is_empty() {
            let number = if direction == Direction::Forward { seqs.start } else { seqs.end - 1 } / LEAF_SEQS;
            let part = clip(seqs, number, LEAF_SEQS);
            let span = match self.parent(db, number)?.get(number)[Layer::Missing as usize] {
                0 => Some(part.clone()),
                LEAF_BITS => None,
                _ => {
                    let leaf = self.leaf(db, number)?;
                    let present = part.clone().filter(|seq| !leaf.contains(Layer::Missing, *seq));
                    if direction == Direction::Forward { first_span(present) } else { first_span(present.rev()) }
                }
            };
            let taken = span.as_ref().unwrap_or(&part);
            match direction {
                Direction::Forward => seqs.start = taken.end,
                Direction::Backward => seqs.end = taken.start,
            }
            if span.is_some() {
                return Ok(span);
            }
        }
        Ok(None)
    }

    /// Adds sequence numbers to a layer, in memory.
    pub(super) fn insert(&mut self, db: &DataDb, layer: Layer, seqs: Range<u64>) -> Result<(), StoreError> {
        for (number, part) in split(seqs, LEAF_SEQS) {
            let mut counts = self.parent(db, number)?.get(number);
            if counts == [0, 0] && part.end - part.start == LEAF_SEQS {
                counts[layer as usize] = LEAF_BITS;
                counts[Layer::MissingOrSilent as usize] = LEAF_BITS;
            } else if counts[layer as usize] < LEAF_BITS {
                let leaf = self.leaf(db, number)?;
                leaf.insert(layer, part);
                counts = leaf.bit_counts();
            }
            self.parent(db, number)?.set(number, counts);
        }
        Ok(())
    }

    /// Writes all rows that [`Self::insert`] has used.
    pub(super) fn write(&self, batch: &mut Batch) {
        for (number, parent) in &self.parents {
            batch.put(Cf::Idx, parent_key(self.bucket, self.channel, *number), parent.encode());
        }
        for (number, leaf) in &self.leaves {
            let key = leaf_key(self.bucket, self.channel, *number);
            if **leaf == Leaf::uniform(leaf.bit_counts()) {
                batch.delete(Cf::Idx, key);
            } else {
                batch.put(Cf::Idx, key, leaf.encode());
            }
        }
    }

    fn parent(&mut self, db: &DataDb, leaf_number: u64) -> Result<&mut Parent, StoreError> {
        Ok(match self.parents.entry(leaf_number / PARENT_LEAVES) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let value = db.get(Cf::Idx, parent_key(self.bucket, self.channel, *entry.key()))?;
                entry.insert(value.map_or(Ok(Parent::default()), |value| Parent::decode(&value))?)
            }
        })
    }

    fn leaf(&mut self, db: &DataDb, number: u64) -> Result<&mut Leaf, StoreError> {
        let counts = self.parent(db, number)?.get(number);
        let leaf = match self.leaves.entry(number) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let value = db.get(Cf::Idx, leaf_key(self.bucket, self.channel, number))?;
                entry.insert(Box::new(value.map_or(Ok(Leaf::uniform(counts)), |value| Leaf::decode(&value))?))
            }
        };
        Ok(leaf)
    }
}

fn leaf_key(bucket: Bucket, channel: ChannelNumber, number: u64) -> [u8; 19] {
    keys::idx_seq_leaf(bucket, channel, (number + 1) * LEAF_SEQS - 1)
}

fn parent_key(bucket: Bucket, channel: ChannelNumber, number: u64) -> [u8; 19] {
    keys::idx_seq_parent(bucket, channel, (number + 1) * PARENT_LEAVES * LEAF_SEQS - 1)
}

fn encode_list<'a, T: Body<'a>>(list: Vec<T>) -> BytesMut {
    let mut out = BytesMut::from(&[1_u8][..]);
    list.encode(&mut out);
    out
}

/// Range that covers the first sequence numbers, up to a long gap. They may ascend or descend.
fn first_span(mut seqs: impl Iterator<Item = u64>) -> Option<Range<u64>> {
    let first = seqs.next()?;
    let mut last = first;
    for seq in seqs {
        if seq.abs_diff(last) > SPAN_GAP_MAX {
            break;
        }
        last = seq;
    }
    Some(first.min(last)..first.max(last) + 1)
}

/// Splits a range at the multiples of `size`. Returns the number of each block, and the part of the range in it.
fn split(seqs: Range<u64>, size: u64) -> impl Iterator<Item = (u64, Range<u64>)> {
    let numbers = if seqs.is_empty() { 0..0 } else { seqs.start / size..seqs.end.div_ceil(size) };
    numbers.map(move |number| (number, clip(&seqs, number, size)))
}

fn clip(seqs: &Range<u64>, number: u64, size: u64) -> Range<u64> {
    seqs.start.max(number * size)..seqs.end.min((number + 1) * size)
}

/// Words of a leaf that cover `seqs`: their index, and their bits within the range.
fn word_masks(seqs: Range<u64>) -> impl Iterator<Item = (usize, u64)> {
    split(seqs, 64)
        .map(|(_, part)| (word_index(part.start), u64::MAX >> (64 - (part.end - part.start)) << (part.start % 64)))
}

fn word_index(seq: u64) -> usize {
    position(seq, LEAF_SEQS) / 64
}

fn position(number: u64, size: u64) -> usize {
    usize::try_from(number % size).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_rows_of_the_sequence_index() {
        let mut leaf = Leaf::uniform([0, 0]);
        leaf.insert(Layer::Missing, 65..66);
        leaf.insert(Layer::MissingOrSilent, 66..68);
        let mut parent = Parent::default();
        parent.set(2, leaf.bit_counts());
        let hex = |row: BytesMut| row.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let golden: Vec<&str> = include_str!("../../testdata/rows/v1/seq_index.hex").lines().collect();
        assert_eq!([hex(leaf.encode()), hex(parent.encode())], *golden);
        assert_eq!(Leaf::decode(&leaf.encode()).unwrap(), leaf);
        assert_eq!(Parent::decode(&parent.encode()).unwrap(), parent);
    }
}
