//! Ring buffer for the node's history. Its bytes in memory are the same as in its file (`storage.md` §6).
//!
//! The time of a row determines its position, and the row contains this time. So no write position needs to be stored,
//! old rows are recognized by their time, and a clock that jumps overwrites only a few rows. Does no I/O:
//! [`super::file`] reads and writes the file.

use wk_business::infra::text::fnv1a64;
use wk_telemetry::Damaged;

use super::series::{COLUMNS, SeriesValues};

/// Start of the file. The last byte is the format version.
const MAGIC: &[u8; 8] = b"wk-past\x01";
/// Size of a row: time, checksum, values.
const ROW_BYTES: usize = 8 + 4 * COLUMNS;
/// Offset of the first row.
const ROWS_OFFSET: usize = 64;

/// Rows with the same time step.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Tier {
    /// Time between two rows. Unit: s.
    pub(crate) step_s: u32,
    rows: u32,
    /// Number of rows of other tiers before this one.
    first_row: u32,
}

/// 6 hours, with a row every 10 s.
pub(crate) const FINE_TIER: Tier = Tier { step_s: 10, rows: 6 * 360, first_row: 0 };
/// 7 days, with a row every 5 min.
pub(crate) const COARSE_TIER: Tier = Tier { step_s: 300, rows: 7 * 288, first_row: FINE_TIER.rows };

/// Size of the ring and its file. Unit: bytes.
pub(crate) const RING_BYTES: usize = ROWS_OFFSET + (FINE_TIER.rows + COARSE_TIER.rows) as usize * ROW_BYTES;

impl Tier {
    /// Returns the time of the row that contains this second.
    pub(crate) fn row_time(self, at_s: u32) -> u32 {
        at_s - at_s % self.step_s
    }

    fn offset(self, at_s: u32) -> usize {
        ROWS_OFFSET + (self.first_row + at_s / self.step_s % self.rows) as usize * ROW_BYTES
    }
}

/// The bytes are not a ring of this version.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("not a history file of this version")]
pub(crate) struct InvalidFormat;

/// The rows of both tiers.
#[derive(Clone)]
pub(crate) struct Ring(Vec<u8>);

impl std::fmt::Debug for Ring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ring").finish_non_exhaustive()
    }
}

impl Default for Ring {
    fn default() -> Self {
        let mut bytes = vec![0; RING_BYTES];
        bytes.iter_mut().zip(MAGIC).for_each(|(entry, byte)| *entry = *byte);
        Self(bytes)
    }
}

impl Ring {
    pub(super) fn parse(bytes: Vec<u8>) -> Result<Self, InvalidFormat> {
        if bytes.len() == RING_BYTES && bytes.starts_with(MAGIC) {
            return Ok(Self(bytes));
        }
        let is_other_version = bytes.starts_with(&MAGIC[..MAGIC.len() - 1]) && !bytes.starts_with(MAGIC);
        if !is_other_version {
            Damaged::File.increment();
        }
        Err(InvalidFormat)
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the row of this time. `None`: there is none, or it is damaged.
    pub(super) fn get(&self, tier: Tier, at_s: u32) -> Option<SeriesValues> {
        let (time, rest) = self.0.get(tier.offset(at_s)..)?.get(..ROW_BYTES)?.split_first_chunk()?;
        let (stored_checksum, values) = rest.split_first_chunk()?;
        if u32::from_le_bytes(*time) != tier.row_time(at_s)
            || at_s < tier.step_s
            || *stored_checksum != checksum(time, values)
        {
            return None;
        }
        let mut found = SeriesValues::default();
        for (entry, value) in found.0.iter_mut().zip(values.as_chunks().0) {
            *entry = f32::from_le_bytes(*value);
        }
        Some(found)
    }

    /// Returns the rows of a time range, the oldest first. Both ends are included.
    pub(super) fn range(&self, tier: Tier, from_s: u32, to_s: u32) -> impl Iterator<Item = Option<SeriesValues>> {
        (tier.row_time(from_s)..=to_s).step_by(tier.step_s as usize).map(move |at_s| self.get(tier, at_s))
    }

    /// Stores the values of a sample, and updates the row of the coarse tier that contains it. Returns the byte ranges
    /// that have changed.
    pub(super) fn put(&mut self, at_s: u32, values: &SeriesValues) -> [std::ops::Range<usize>; 2] {
        let fine = self.write(FINE_TIER, at_s, values);
        let begin_s = COARSE_TIER.row_time(at_s);
        let fine_rows: Vec<SeriesValues> =
            self.range(FINE_TIER, begin_s, begin_s.saturating_add(COARSE_TIER.step_s - 1)).flatten().collect();
        [fine, self.write(COARSE_TIER, at_s, &SeriesValues::aggregate(fine_rows.iter()))]
    }

    fn write(&mut self, tier: Tier, at_s: u32, values: &SeriesValues) -> std::ops::Range<usize> {
        let values: Vec<u8> = values.0.iter().flat_map(|value| value.to_le_bytes()).collect();
        let time = tier.row_time(at_s).to_le_bytes();
        let row = time.into_iter().chain(checksum(&time, &values)).chain(values);
        let range = tier.offset(at_s)..tier.offset(at_s) + ROW_BYTES;
        self.0.iter_mut().skip(range.start).zip(row).for_each(|(entry, byte)| *entry = byte);
        range
    }
}

/// Calculates a checksum, which detects rows that were written only in part.
fn checksum(time: &[u8], values: &[u8]) -> [u8; 4] {
    let [a, b, c, d, ..] = (fnv1a64(values) ^ fnv1a64(time)).to_le_bytes();
    [a, b, c, d]
}

#[cfg(test)]
mod tests {
    use super::super::series::Series;
    use super::*;

    /// 2026-12-20 20:00:00 UTC.
    const NOW_S: u32 = 1_797_796_800;

    fn clients(count: f64) -> SeriesValues {
        let mut values = SeriesValues::default();
        values.set(Series::Clients, count);
        values
    }

    fn clients_at(ring: &Ring, tier: Tier, at_s: u32) -> Option<f32> {
        ring.get(tier, at_s).map(|values| values.get(Series::Clients))
    }

    #[test]
    fn row_is_addressed_by_its_time() {
        let mut ring = Ring::default();
        ring.put(NOW_S, &clients(5.0));
        ring.put(NOW_S + 13, &clients(3.0));
        assert_eq!(
            [0, 9, 10, 20].map(|offset_s| clients_at(&ring, FINE_TIER, NOW_S + offset_s)),
            [Some(5.0), Some(5.0), Some(3.0), None]
        );
        assert_eq!(
            (clients_at(&ring, COARSE_TIER, NOW_S + 299), clients_at(&ring, COARSE_TIER, NOW_S + 300)),
            (Some(3.0), None)
        );
        // Six hours later, another row has the same position.
        assert_eq!(clients_at(&ring, FINE_TIER, NOW_S + 6 * 3600), None);
        assert_eq!(clients_at(&Ring::default(), FINE_TIER, 0), None);
    }

    #[test]
    fn clock_jump_overwrites_few_rows() {
        let mut ring = Ring::default();
        for sample in 0..360 {
            ring.put(NOW_S + sample * 10, &clients(7.0));
        }
        ring.put(u32::MAX, &clients(1.0));
        ring.put(NOW_S - 86_400 * 365, &clients(1.0));
        let valid_rows = ring.range(FINE_TIER, NOW_S, NOW_S + 3599).filter(Option::is_some).count();
        assert!(valid_rows >= 358, "{valid_rows}");
    }

    #[test]
    fn corruption_affects_only_its_row() {
        let mut ring = Ring::default();
        let [range, _] = ring.put(NOW_S, &clients(5.0));
        ring.put(NOW_S + 10, &clients(6.0));
        let mut bytes = ring.bytes().to_vec();
        bytes[range.end - 1] ^= 1;
        let ring = Ring::parse(bytes).unwrap();
        assert_eq!([NOW_S, NOW_S + 10].map(|at_s| clients_at(&ring, FINE_TIER, at_s)), [None, Some(6.0)]);
        assert_eq!(Ring::parse(b"wk-past\x01 short".to_vec()).unwrap_err(), InvalidFormat);
        assert_eq!(Ring::parse(vec![0; RING_BYTES]).unwrap_err(), InvalidFormat);
    }
}
