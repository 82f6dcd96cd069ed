//! Events that wait for a backend, in queues (`line` in the protocol). The key of a row consists of queue, time and
//! number. Each queue has a counter with its size in bytes.

use wk_proto::cluster::v1 as pb;
use wk_store::keys::{MetaTable, meta, prefix_end};
use wk_store::{Batch, Cf, DataDb, Direction, ScanStep, StoreError};
use wk_types::{Bucket, NodeId};

use super::keys::bucket;
use super::overlay::Overlay;
use super::state_machine::ApplyError;
use crate::error::RequestRefusal;
use crate::limits::{RESPONSE_BYTES_MAX, SPOOL_NAME_BYTES_MAX, SPOOL_ROW_BYTES_MAX};
use crate::messages::rows::{decode_number, encode_number};

const TABLE: MetaTable = MetaTable::Spool;
/// Maximum number of rows in one answer.
const ROWS_MAX: u32 = 1_000;

/// Key of a row.
///
/// # Errors
/// The name of the queue is empty or too long.
pub fn key(key: &pb::SpoolKey) -> Result<Vec<u8>, RequestRefusal> {
    let mut out = queue_prefix(&key.queue)?;
    out.extend_from_slice(&key.time_ms.to_be_bytes());
    out.extend_from_slice(&key.number.to_be_bytes());
    Ok(out)
}

/// Prefix of the keys of a queue's rows.
fn queue_prefix(name: &str) -> Result<Vec<u8>, RequestRefusal> {
    let len = u8::try_from(name.len()).ok().filter(|len| (1..=SPOOL_NAME_BYTES_MAX).contains(&usize::from(*len)));
    let len = len.ok_or_else(|| RequestRefusal::rejected("line must have 1 to 128 bytes"))?;
    Ok(meta(bucket(name), TABLE, &[&[len], name.as_bytes()].concat()))
}

fn counter_key(name: &str) -> Vec<u8> {
    meta(bucket(name), MetaTable::Counts, &[&[TABLE as u8], name.as_bytes()].concat())
}

/// Checks a row, and returns its queue.
pub fn check(row: &pb::SpoolRow) -> Result<&str, RequestRefusal> {
    let spool_key = row.key.as_ref().ok_or_else(|| RequestRefusal::rejected("row has no key"))?;
    key(spool_key)?;
    if row.value.len() > SPOOL_ROW_BYTES_MAX {
        Err(RequestRefusal::too_large("row is too large"))
    } else {
        Ok(&spool_key.queue)
    }
}

pub(super) fn put(overlay: &mut Overlay, db: &DataDb, row: &pb::SpoolRow) -> Result<(), ApplyError> {
    let spool_key = row.key.clone().unwrap_or_default();
    put_or_delete(overlay, db, &spool_key, Some(&row.value))
}

/// Removes a row if it exists.
pub(super) fn remove(overlay: &mut Overlay, db: &DataDb, spool_key: &pb::SpoolKey) -> Result<(), ApplyError> {
    put_or_delete(overlay, db, spool_key, None)
}

fn put_or_delete(
    overlay: &mut Overlay,
    db: &DataDb,
    spool_key: &pb::SpoolKey,
    value: Option<&[u8]>,
) -> Result<(), ApplyError> {
    let key = key(spool_key)?;
    let size_key = counter_key(&spool_key.queue);
    let len = |value: Option<&[u8]>| value.map_or(0, |value| value.len() as u64);
    let old_bytes = len(overlay.get(db, &key)?.as_deref());
    let bytes = overlay.get(db, &size_key)?.map_or(Ok(0), |value| decode_number(&value))?;
    match (bytes + len(value)).saturating_sub(old_bytes) {
        0 => overlay.delete(size_key),
        bytes => overlay.put(size_key, &encode_number(bytes)),
    }
    match value {
        Some(value) => overlay.put(key, value),
        None => overlay.delete(key),
    }
    Ok(())
}

/// Removes every queue whose oldest row is not older than `since_ms`. Unit: ms since 1970.
pub fn remove_recent_queues(db: &DataDb, batch: &mut Batch, since_ms: u64) -> Result<(), StoreError> {
    for bucket in Bucket::all() {
        let table = meta(bucket, TABLE, &[]);
        let mut recent = Vec::new();
        db.scan_with_seek(Cf::Meta, &table, &prefix_end(&table), |key, _| {
            let spool_key = key.split_last_chunk::<8>().and_then(|(rest, _)| rest.split_last_chunk::<8>());
            let Some((prefix, time_ms)) = spool_key else { return ScanStep::Next };
            if u64::from_be_bytes(*time_ms) >= since_ms {
                recent.push(prefix.to_vec());
            }
            ScanStep::Seek(prefix_end(prefix))
        })?;
        for prefix in recent {
            batch.delete_range(Cf::Meta, &prefix, prefix_end(&prefix));
            // Skip the length byte that precedes the name.
            let name = prefix.get(table.len() + 1..).and_then(|name| std::str::from_utf8(name).ok());
            name.into_iter().for_each(|name| batch.delete(Cf::Meta, counter_key(name)));
        }
    }
    Ok(())
}

/// Oldest rows of a queue, or those after a row. Ends early when the answer gets too large.
pub fn read_oldest(db: &DataDb, request: &pb::SpoolRequest) -> Result<pb::SpoolReply, RequestRefusal> {
    if request.limit == 0 || request.limit > ROWS_MAX {
        return Err(RequestRefusal::rejected("limit is out of range"));
    }
    let limit = request.limit as usize;
    let mut reply = pb::SpoolReply::default();
    for (name, bytes) in non_empty_queues(db, request)? {
        reply.bytes += bytes;
        read_queue(db, &name, request.after.as_ref(), limit, &mut reply.rows)?;
    }
    reply.rows.sort_by_key(|row| row.key.as_ref().map(|key| (key.time_ms, key.number)));
    let mut bytes = 0;
    let mut count = 0;
    for row in reply.rows.iter().take(limit) {
        bytes += row.value.len();
        if bytes > RESPONSE_BYTES_MAX {
            break;
        }
        count += 1;
    }
    let count = count.max(1);
    reply.more = reply.rows.len() > count;
    reply.rows.truncate(count);
    Ok(reply)
}

/// Names and sizes of the requested queues that have rows. All possible node ids are tried, because a queue may belong
/// to a node that was removed, or to the cluster from which a backup was made.
fn non_empty_queues(db: &DataDb, request: &pb::SpoolRequest) -> Result<Vec<(String, u64)>, RequestRefusal> {
    queue_prefix(&request.queue)?;
    let mut names: Vec<String> = match request.queue.rsplit_once('/') {
        Some((base_name, _)) if request.all_nodes => NodeId::all().map(|node| format!("{base_name}/{node}")).collect(),
        _ => vec![request.queue.clone()],
    };
    names.retain(|name| db.covers(bucket(name)));
    let sizes = db.multi_get(Cf::Meta, &names.iter().map(|name| counter_key(name)).collect::<Vec<_>>())?;
    let non_empty =
        names.into_iter().zip(sizes).filter_map(|(name, size)| Some(decode_number(&size?).map(|bytes| (name, bytes))));
    Ok(non_empty.collect::<Result<_, _>>()?)
}

/// Adds the oldest rows of a queue to `rows`: as many as fit into an answer, and one more.
fn read_queue(
    db: &DataDb,
    name: &str,
    after: Option<&pb::SpoolKey>,
    limit: usize,
    rows: &mut Vec<pb::SpoolRow>,
) -> Result<(), RequestRefusal> {
    let prefix = queue_prefix(name)?;
    let from = match after {
        Some(after) => [prefix.as_slice(), &after.time_ms.to_be_bytes(), &after.number.to_be_bytes(), &[0]].concat(),
        None => prefix.clone(),
    };
    let mut count = 0;
    let mut bytes = 0;
    let mut outcome = Ok(());
    db.scan(Cf::Meta, &from, &prefix_end(&prefix), Direction::Forward, |key, value| {
        let Some((time_ms, number)) =
            key.split_last_chunk::<8>().and_then(|(rest, number)| Some((*rest.last_chunk::<8>()?, *number)))
        else {
            outcome = Err(StoreError::Malformed { what: "spool key" });
            return false;
        };
        let key = pb::SpoolKey {
            queue: name.to_owned(),
            time_ms: u64::from_be_bytes(time_ms),
            number: u64::from_be_bytes(number),
        };
        rows.push(pb::SpoolRow { key: Some(key), value: value.to_vec() });
        (count, bytes) = (count + 1, bytes + value.len());
        count <= limit && bytes <= RESPONSE_BYTES_MAX
    })?;
    Ok(outcome?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_keys_v1() {
        let spool_key = pb::SpoolKey { queue: "a/b".into(), time_ms: 258, number: 3 };
        let hex = |key: &[u8]| key.iter().map(|b| format!("{b:02x}")).collect::<String>();
        let keys = [hex(&key(&spool_key).expect("a key")), hex(&counter_key("a/b"))];
        let golden: Vec<&str> = include_str!("../../testdata/rows/v1/spool.hex").lines().collect();
        assert_eq!(keys.iter().map(String::as_str).collect::<Vec<_>>(), golden);
        assert!(queue_prefix("").is_err());
        assert!(queue_prefix(&"x".repeat(129)).is_err());
    }

    #[test]
    fn queue_keeps_order_and_tracks_its_size() {
        let dir = tempfile::tempdir().expect("a directory");
        let db = DataDb::open(dir.path(), &wk_store::Options::default()).expect("a database");
        let mut overlay = Overlay::default();
        let row = |time_ms, number, len| {
            let key = Some(pb::SpoolKey { queue: "a/b".into(), time_ms, number });
            pb::SpoolRow { key, value: vec![1; len] }
        };
        let read_after = |after: Option<pb::SpoolKey>, limit| {
            let reply = read_oldest(&db, &pb::SpoolRequest { queue: "a/b".into(), limit, after, all_nodes: false })
                .expect("an answer");
            (reply.rows.iter().map(|row| row.value.len()).collect::<Vec<_>>(), reply.bytes, reply.more)
        };
        let read = |limit| read_after(None, limit);
        for row in [row(2, 1, 30), row(1, 9, 10), row(2, 0, 20), row(2, 0, 20)] {
            assert!(put(&mut overlay, &db, &row).is_ok());
        }
        db.write(overlay.batch()).expect("written");
        overlay.reset();
        assert_eq!((read(2), read(9)), ((vec![10, 20], 60, true), (vec![10, 20, 30], 60, false)));
        assert_eq!(read_after(row(1, 9, 0).key, 1), (vec![20], 60, true));
        assert_eq!(read_after(row(2, 0, 0).key, 9), (vec![30], 60, false));
        for _ in 0..2 {
            assert!(remove(&mut overlay, &db, &row(1, 9, 0).key.unwrap_or_default()).is_ok());
        }
        db.write(overlay.batch()).expect("written");
        assert_eq!(read(9), (vec![20, 30], 50, false));
        for (since_ms, remaining) in [(3, (vec![20, 30], 50, false)), (2, (Vec::new(), 0, false))] {
            let mut batch = Batch::new();
            remove_recent_queues(&db, &mut batch, since_ms).expect("read");
            db.write(&batch).expect("written");
            assert_eq!(read(9), remaining);
        }
    }

    #[test]
    fn queues_of_all_nodes_are_merged() {
        let dir = tempfile::tempdir().expect("a directory");
        let db = DataDb::open(dir.path(), &wk_store::Options::default()).expect("a database");
        let mut overlay = Overlay::default();
        let key = |queue: &str, time_ms| pb::SpoolKey { queue: queue.into(), time_ms, number: 0 };
        let keys = [key("e/x/1023", 1), key("e/x/1", 2), key("e/x/1023", 3), key("e/x/7", 4), key("e/y/7", 5)];
        for key in &keys {
            assert!(put(&mut overlay, &db, &pb::SpoolRow { key: Some(key.clone()), value: vec![1; 10] }).is_ok());
        }
        db.write(overlay.batch()).expect("written");
        let read = |all_nodes, after, limit| {
            let reply = read_oldest(&db, &pb::SpoolRequest { queue: "e/x/7".into(), limit, after, all_nodes })
                .expect("an answer");
            (reply.rows.into_iter().filter_map(|row| row.key).collect::<Vec<_>>(), reply.bytes, reply.more)
        };
        assert_eq!(read(true, None, 2), (keys[..2].to_vec(), 40, true));
        assert_eq!(read(true, Some(keys[1].clone()), 2), (keys[2..4].to_vec(), 40, false));
        assert_eq!(read(false, None, 2), (keys[3..4].to_vec(), 10, false));
    }
}
