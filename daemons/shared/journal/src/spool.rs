//! Spool: a durable queue of notices that a backend has not accepted yet, stored as rows in the cluster. The api daemon
//! writes the rows. Workers write them while the api daemon is unavailable.
//!
//! There is one queue for each endpoint, event and node (`line` in the proto): `default/msg.offline/1001`. Its rows
//! keep the order in which they were written. A node writes its own queue, or another one while the shard of its own
//! has no quorum. It reads those of all nodes, because an earlier serving node may have left rows. Format 1 of a row's
//! value: the version, then the kind and the body of each item. Golden vector: `testdata/spool/v1`.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use wk_link::Kind;
use wk_link::codec::{DecodeError, Reader, put_blob};
use wk_os::clock::unix_ms_u64;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_rpc::{CallError, ClusterDataClient};
use wk_types::{Bucket, Incarnation, NodeId};

const VERSION: u8 = 1;

/// A row is closed at this size. A single item may be larger. Unit: bytes.
pub const ROW_BYTES_MAX: usize = 64 << 10;
/// Maximum size of the rows in one proposal. Unit: bytes.
const PROPOSAL_BYTES_MAX: usize = 2 << 20;

/// Number of rows that are removed at a time when a queue is cleared.
const CLEAR_BATCH_ROWS: u32 = 500;

/// An item in the spool.
pub type SpoolItem = (Kind, Bytes);

/// Position of a row in its queue: time in ms since 1970, and a number.
pub type RowPosition = (u64, u64);

/// A row of the spool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    /// Position of the row.
    pub position: RowPosition,
    /// Size of the row. Unit: bytes.
    pub bytes: u64,
    /// Items in order, or an error when this build cannot read them.
    pub items: Result<Vec<SpoolItem>, DecodeError>,
}

/// Oldest rows of a spool.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RowPage {
    /// Rows in order.
    pub rows: Vec<Row>,
    /// Size of all rows. Unit: bytes.
    pub total_bytes: u64,
    /// True when there are newer rows.
    pub has_more: bool,
    /// True while the clocks of the nodes differ, so that the age of the rows is uncertain.
    pub clocks_differ: bool,
}

/// A write failed.
#[derive(Debug)]
pub struct WriteError {
    /// Reason.
    pub err: CallError,
    /// Rows that were written, or may have been written, before the failure.
    pub positions: Vec<RowPosition>,
}

/// Divides items into rows, in order.
#[must_use]
pub fn split_into_rows(items: &[SpoolItem]) -> Vec<&[SpoolItem]> {
    let mut rows = Vec::new();
    let mut rest = items;
    let mut end = 0;
    let mut bytes = 0;
    while let Some((_, body)) = rest.get(end) {
        if end > 0 && bytes + body.len() > ROW_BYTES_MAX {
            let (row, tail) = rest.split_at(end);
            rows.push(row);
            rest = tail;
            end = 0;
            bytes = 0;
        } else {
            bytes += body.len();
            end += 1;
        }
    }
    if !rest.is_empty() {
        rows.push(rest);
    }
    rows
}

/// Encodes the value of a row.
pub fn encode(items: &[SpoolItem]) -> Vec<u8> {
    let mut out = BytesMut::new();
    out.put_u8(VERSION);
    for (kind, body) in items {
        out.put_u8(*kind as u8);
        put_blob(&mut out, body);
    }
    out.to_vec()
}

/// Decodes the value of a row.
///
/// # Errors
/// The bytes are invalid, or of a newer version.
pub fn decode(value: &Bytes) -> Result<Vec<SpoolItem>, DecodeError> {
    let mut reader = Reader::new(value);
    if reader.u8("version")? != VERSION {
        return Err(DecodeError::OutOfRange("version"));
    }
    let mut items = Vec::new();
    while !reader.is_empty() {
        let kind = Kind::from_u8(reader.u8("kind")?).ok_or(DecodeError::OutOfRange("kind"))?;
        items.push((kind, value.slice_ref(reader.blob("body")?)));
    }
    Ok(items)
}

/// Writes the queue of this node, and reads the queues of all nodes.
#[derive(Debug)]
pub struct Spool {
    cluster: ClusterDataClient,
    queue_name: String,
    /// Upper half of the row numbers, so that two processes never write the same row.
    writer_id: u64,
    row_counter: AtomicU64,
    /// Time of the newest row. It keeps the order when the clock is set back.
    newest_ms: Mutex<u64>,
    /// Queue names of the rows of other nodes that were read or written, and are not removed yet.
    foreign_queues: Mutex<HashMap<RowPosition, String>>,
}

impl Spool {
    /// Creates the queue for an event of a node and an endpoint. `incarnation` is that of this process.
    pub fn new(
        cluster: ClusterDataClient,
        endpoint: &str,
        event: &str,
        node: NodeId,
        incarnation: Incarnation,
    ) -> Self {
        let queue_name = format!("{endpoint}/{event}/{node}");
        let writer_id = incarnation << 32;
        Self {
            cluster,
            queue_name,
            writer_id,
            row_counter: AtomicU64::new(0),
            newest_ms: Mutex::default(),
            foreign_queues: Mutex::default(),
        }
    }

    /// Ensures that new rows sort after a row that another process wrote at `time_ms`.
    pub fn advance_past(&self, time_ms: u64) {
        let mut newest = self.newest_ms.lock();
        *newest = (*newest).max(time_ms.saturating_add(1));
    }

    /// Appends rows and returns their positions. After an error, a retry stores them at other positions.
    ///
    /// # Errors
    /// [`WriteError`].
    pub async fn append(&self, rows: &[&[SpoolItem]]) -> Result<Vec<RowPosition>, WriteError> {
        self.write(rows.iter().map(|row| (self.next_position(), encode(row))).collect()).await
    }

    /// Like [`Self::append`], for encoded rows with positions from [`Self::next_position`].
    ///
    /// # Errors
    /// [`WriteError`].
    pub async fn write(&self, rows: Vec<(RowPosition, Vec<u8>)>) -> Result<Vec<RowPosition>, WriteError> {
        let mut positions = Vec::with_capacity(rows.len());
        let mut values = rows.into_iter().peekable();
        while values.peek().is_some() {
            let written_count = positions.len();
            let mut commands = Vec::new();
            let mut bytes = 0;
            let queue = self.writable_queue();
            while let Some((position, value)) =
                values.next_if(|(_, value)| commands.is_empty() || bytes + value.len() <= PROPOSAL_BYTES_MAX)
            {
                bytes += value.len();
                positions.push(position);
                if queue != self.queue_name {
                    self.foreign_queues.lock().insert(position, queue.clone());
                }
                let key = Some(pb::SpoolKey { queue: queue.clone(), ..self.key(position) });
                commands.push(pb::Command {
                    routing_id: queue.clone(),
                    change: Some(Change::Spool(pb::SpoolRow { key, value })),
                });
            }
            if let Err(err) = self.cluster.propose(commands).await {
                if err.code() != pb::Code::UnknownOutcome {
                    positions.truncate(written_count);
                }
                return Err(WriteError { err, positions });
            }
        }
        Ok(positions)
    }

    /// Returns the oldest rows.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn read_oldest(&self, limit: u32) -> Result<RowPage, CallError> {
        self.read_after(None, limit).await
    }

    /// Returns the oldest rows after a row. `None`: the oldest of all.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn read_after(&self, after: Option<RowPosition>, limit: u32) -> Result<RowPage, CallError> {
        let request = pb::SpoolRequest {
            queue: self.queue_name.clone(),
            limit,
            after: after.map(|position| self.key(position)),
            all_nodes: true,
        };
        let reply = self.cluster.call(request).await?;
        let mut rows = Vec::with_capacity(reply.rows.len());
        for row in reply.rows {
            let key = row.key.unwrap_or_default();
            let bytes = u64::try_from(row.value.len()).unwrap_or(0);
            let position = (key.time_ms, key.number);
            if key.queue != self.queue_name {
                self.foreign_queues.lock().insert(position, key.queue);
            }
            rows.push(Row { position, bytes, items: decode(&row.value.into()) });
        }
        Ok(RowPage { rows, total_bytes: reply.bytes, has_more: reply.more, clocks_differ: reply.clocks_differ })
    }

    /// Removes rows.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn remove(&self, positions: &[RowPosition]) -> Result<(), CallError> {
        let mut commands = Vec::with_capacity(positions.len());
        for position in positions {
            let queue_name = self.foreign_queues.lock().get(position).unwrap_or(&self.queue_name).clone();
            commands.push(pb::Command {
                routing_id: queue_name.clone(),
                change: Some(Change::Unspool(pb::SpoolKey { queue: queue_name, ..self.key(*position) })),
            });
        }
        self.cluster.propose(commands).await?;
        let mut foreign_queues = self.foreign_queues.lock();
        for position in positions {
            foreign_queues.remove(position);
        }
        Ok(())
    }

    /// Removes all rows.
    ///
    /// # Errors
    /// [`CallError`]. Then some rows may be left.
    pub async fn clear(&self) -> Result<(), CallError> {
        loop {
            let rows = self.read_oldest(CLEAR_BATCH_ROWS).await?.rows;
            if rows.is_empty() {
                return Ok(());
            }
            self.remove(&rows.iter().map(|row| row.position).collect::<Vec<_>>()).await?;
        }
    }

    fn writable_queue(&self) -> String {
        let base_name = self.queue_name.rsplit_once('/').map_or("", |(base_name, _)| base_name);
        let mut names =
            std::iter::once(self.queue_name.clone()).chain(NodeId::all().map(|node| format!("{base_name}/{node}")));
        names.find(|name| !self.cluster.is_stopped(Bucket::for_key(name))).unwrap_or_else(|| self.queue_name.clone())
    }

    /// Returns an unused position after all earlier ones.
    pub fn next_position(&self) -> RowPosition {
        let mut newest = self.newest_ms.lock();
        *newest = (*newest).max(unix_ms_u64());
        (*newest, self.writer_id | (self.row_counter.fetch_add(1, Ordering::Relaxed) & u64::from(u32::MAX)))
    }

    fn key(&self, (time_ms, number): RowPosition) -> pb::SpoolKey {
        pb::SpoolKey { queue: self.queue_name.clone(), time_ms, number }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(kind: Kind, len: usize) -> SpoolItem {
        (kind, vec![7; len].into())
    }

    #[test]
    fn rows_are_bounded_and_ordered() {
        let items =
            [item(Kind::Online, 9), item(Kind::Online, ROW_BYTES_MAX), item(Kind::Online, 1), item(Kind::Online, 2)];
        assert_eq!(split_into_rows(&items).iter().map(|row| row.len()).collect::<Vec<_>>(), [1, 1, 2]);
        assert_eq!(split_into_rows(&items).concat(), items);
        assert!(split_into_rows(&[]).is_empty());
    }

    #[test]
    fn golden_row_v1() {
        let items = vec![item(Kind::Offline, 2), item(Kind::Online, 0)];
        let value = Bytes::from(encode(&items));
        let hex: String = value.iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(hex, include_str!("../testdata/spool/v1/row.hex").trim());
        assert_eq!(decode(&value), Ok(items));
        assert!(decode(&value.slice(..value.len() - 1)).is_err());
        assert!(decode(&Bytes::from_static(&[2])).is_err());
    }
}
