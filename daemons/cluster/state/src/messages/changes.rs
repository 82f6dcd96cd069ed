//! Changes of stored messages: their journal rows, and the time of the last one.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use bytes::{BufMut as _, BytesMut};
use wk_link::codec::{Body, Reader};
use wk_link::impl_body;
use wk_proto::cluster::v1::MessageChange;
use wk_store::StoreError;

/// First byte of a journal row about a change. Rows with new messages have the versions 1 to 3.
const VERSION: u8 = 4;

/// Value of a `jrnl` row about an edit, the end of a stream, or a deletion. It has no text, so readers always get the
/// current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChangeRow<'a> {
    pub change: MessageChange,
    /// Unit: s since 1970.
    pub time_s: i64,
    /// Channel type.
    pub channel_type: u8,
    /// Internal channel id.
    pub channel_id: &'a str,
    /// Channel number.
    pub channel_number: u64,
    /// Sequence number of the changed message. 0 for a deletion.
    pub seq: u64,
    /// The deleted messages without their payloads, as frames of `wk_link::record::StoredMessage`.
    pub deleted_records: &'a [u8],
}

impl_body!(ChangeRow<'a>: change, time_s, channel_type, channel_id, channel_number, seq, ..deleted_records);

impl<'a> ChangeRow<'a> {
    /// Encodes the row.
    pub fn encode(&self) -> BytesMut {
        let mut out = BytesMut::new();
        out.put_u8(VERSION);
        Body::encode(self, &mut out);
        out
    }

    /// Decodes a `jrnl` row. `None`: it is a row with new messages.
    pub fn decode(value: &'a [u8]) -> Result<Option<Self>, StoreError> {
        let Some(fields) = value.strip_prefix(&[VERSION]) else { return Ok(None) };
        Body::read(&mut Reader::new(fields), "change")
            .map(Some)
            .map_err(|_| StoreError::Malformed { what: "journal row of a change" })
    }
}

/// Time at which this process last applied an edit or removal, see `Reply.changed_ms`. Clones share it. Unit: ms
/// since 1970.
#[derive(Debug, Clone, Default)]
pub struct LastChangeTime(Arc<Changes>);

#[derive(Debug, Default)]
struct Changes {
    last_ms: AtomicI64,
    local_count: AtomicU64,
}

impl LastChangeTime {
    /// Records a change. Call it when readers can see the change, and before it is acknowledged.
    pub fn record(&self, now_ms: i64) {
        self.0.local_count.fetch_add(1, Ordering::Relaxed);
        self.record_remote(now_ms);
    }

    /// Records a change that another node has applied, perhaps in a shard that this node lacks.
    pub fn record_remote(&self, now_ms: i64) {
        self.0.last_ms.fetch_add(1, Ordering::AcqRel);
        self.0.last_ms.fetch_max(now_ms, Ordering::AcqRel);
    }

    /// Number of changes that this process has applied itself.
    pub fn local_count(&self) -> u64 {
        self.0.local_count.load(Ordering::Relaxed)
    }

    pub fn get(&self) -> i64 {
        self.0.last_ms.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::rows::{decode_journal, encode_journal};

    #[test]
    fn change_row_matches_its_sample_and_has_no_new_messages() {
        let row = ChangeRow {
            change: MessageChange::Delete,
            time_s: 0x0102,
            channel_type: 2,
            channel_id: "g",
            channel_number: 7,
            seq: 0,
            deleted_records: b"ab",
        };
        let value = row.encode();
        let hex: String = value.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, include_str!("../../testdata/rows/v4/journal.hex").trim());
        assert_eq!(ChangeRow::decode(&value).unwrap(), Some(row));
        assert_eq!(decode_journal(&value).unwrap(), []);
        assert_eq!(ChangeRow::decode(&encode_journal(&[])).unwrap(), None);
        assert!(ChangeRow::decode(&value[..9]).is_err());
    }

    #[test]
    fn last_change_grows_when_the_clock_does_not() {
        let last = LastChangeTime::default();
        let times = [100, 100, 50, 200].map(|now_ms| {
            last.record(now_ms);
            last.get()
        });
        assert_eq!(times, [100, 101, 102, 200]);
    }
}
