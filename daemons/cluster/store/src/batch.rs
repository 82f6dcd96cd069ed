//! Row changes that become visible and durable together.

use wk_types::Bucket;

use crate::cf::Cf;
use crate::change_counters::ListKind;

#[derive(Debug, Clone, PartialEq, Eq)]
enum Op {
    Put { cf: Cf, key: Span, value: Span },
    Delete { cf: Cf, key: Span },
    DeleteRange { cf: Cf, from: Span, to: Span },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Span {
    start: usize,
    end: usize,
}

/// Row changes of one step of a state machine, in any column families. If a key is changed several times, the last
/// change wins.
///
/// Keys and values are copied into one buffer, so that a row needs no allocation of its own.
#[derive(Debug, Clone, Default)]
pub struct Batch {
    ops: Vec<Op>,
    bytes: Vec<u8>,
    changed_lists: Vec<(ListKind, Bucket)>,
    message_times: Vec<(Bucket, i64)>,
}

impl Batch {
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds or replaces a row.
    pub fn put(&mut self, cf: Cf, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        let key = self.push_bytes(key.as_ref());
        let value = self.push_bytes(value.as_ref());
        self.ops.push(Op::Put { cf, key, value });
    }

    /// Removes a row. A missing row is not an error.
    pub fn delete(&mut self, cf: Cf, key: impl AsRef<[u8]>) {
        let key = self.push_bytes(key.as_ref());
        self.ops.push(Op::Delete { cf, key });
    }

    /// Removes all rows with `from <= key < to`.
    pub fn delete_range(&mut self, cf: Cf, from: impl AsRef<[u8]>, to: impl AsRef<[u8]>) {
        let from = self.push_bytes(from.as_ref());
        let to = self.push_bytes(to.as_ref());
        self.ops.push(Op::DeleteRange { cf, from, to });
    }

    /// Records that a row of this list was added or removed, or has moved within the list.
    pub fn mark_list_changed(&mut self, list: ListKind, bucket: Bucket) {
        self.changed_lists.push((list, bucket));
    }

    /// Lists and buckets with changed rows.
    pub(crate) fn changed_lists(&self) -> &[(ListKind, Bucket)] {
        &self.changed_lists
    }

    /// Records that a message was stored in this bucket. `time_ms`: its time, in ms since 1970.
    pub fn record_message_time(&mut self, bucket: Bucket, time_ms: i64) {
        self.message_times.push((bucket, time_ms));
    }

    /// Times of the stored messages, by bucket.
    pub(crate) fn message_times(&self) -> &[(Bucket, i64)] {
        &self.message_times
    }

    /// Number of row changes.
    pub fn len(&self) -> usize {
        self.ops.len()
    }

    /// Whether the batch has no row changes.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Total size of keys and values. Unit: bytes.
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Removes all changes, but keeps the allocated memory.
    pub fn clear(&mut self) {
        self.ops.clear();
        self.bytes.clear();
        self.changed_lists.clear();
        self.message_times.clear();
    }

    fn push_bytes(&mut self, bytes: &[u8]) -> Span {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(bytes);
        Span { start, end: self.bytes.len() }
    }

    fn slice(&self, span: Span) -> &[u8] {
        // INVARIANT: only `push_bytes` creates spans, and the buffer only grows, so the range always exists.
        self.bytes.get(span.start..span.end).unwrap_or_default()
    }

    /// Keys of the changed rows of a column family. `None`: a range of rows is removed.
    pub(crate) fn changed_keys(&self, family: Cf) -> impl Iterator<Item = Option<&[u8]>> {
        self.ops.iter().filter_map(move |op| match *op {
            Op::Put { cf, key, .. } | Op::Delete { cf, key } if cf == family => Some(Some(self.slice(key))),
            Op::DeleteRange { cf, .. } if cf == family => Some(None),
            _ => None,
        })
    }

    /// Passes each change to `sink`, in order.
    pub(crate) fn replay(&self, sink: &mut impl BatchSink) {
        for op in &self.ops {
            match *op {
                Op::Put { cf, key, value } => sink.put(cf, self.slice(key), self.slice(value)),
                Op::Delete { cf, key } => sink.delete(cf, self.slice(key)),
                Op::DeleteRange { cf, from, to } => sink.delete_range(cf, self.slice(from), self.slice(to)),
            }
        }
    }
}

/// Receives the changes of a [`Batch`].
pub(crate) trait BatchSink {
    fn put(&mut self, cf: Cf, key: &[u8], value: &[u8]);
    fn delete(&mut self, cf: Cf, key: &[u8]);
    fn delete_range(&mut self, cf: Cf, from: &[u8], to: &[u8]);
}
