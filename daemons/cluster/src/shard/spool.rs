//! Events that wait for a backend, in queues called lines. The key of a row consists of line, time and number. Each line has a counter with its size
//! in bytes.

use wk_proto::cluster::v1 as pb;
use wk_store::keys::{meta, prefix_end};
use wk_store::{Batch, Cf, DataDb, Direction, Step, StoreError};
use wk_types::{Bucket, NodeId};

use super::keys::{TABLE_COUNTS, bucket};
use super::machine::Fault;
use super::overlay::Overlay;
use crate::channel::rows::{decode_number, encode_number};
use crate::error::Refusal;
use crate::limits::{ANSWER_BYTES_MAX, SPOOL_LINE_BYTES_MAX, SPOOL_ROW_BYTES_MAX};

const TABLE: u8 = 0x25;
/// Maximum number of rows in one answer.
const ROWS_MAX: u32 = 1_000;

/// Key of a row.
///
/// # Errors
/// The name of the line is empty or too long.
pub fn key(key: &pb::SpoolKey) -> Result<Vec<u8>, Refusal> {
    let mut out = line(&key.line)?;
    out.extend_from_slice(&key.time_ms.to_be_bytes());
    out.extend_from_slice(&key.number.to_be_bytes());
    Ok(out)
}

/// Prefix of the keys of a line's rows.
fn line(name: &str) -> Result<Vec<u8>, Refusal> {
    let len = u8::try_from(name.len()).ok().filter(|len| (1..=SPOOL_LINE_BYTES_MAX).contains(&usize::from(*len)));
    let len = len.ok_or_else(|| Refusal::rejected("line must have 1 to 128 bytes"))?;
    Ok(meta(bucket(name), TABLE, &[&[len], name.as_bytes()].concat()))
}

fn counter(name: &str) -> Vec<u8> {
    meta(bucket(name), TABLE_COUNTS, &[&[TABLE], name.as_bytes()].concat())
}

/// Checks a row, and returns its line.
pub fn check(row: &pb::SpoolRow) -> Result<&str, Refusal> {
    let place = row.key.as_ref().ok_or_else(|| Refusal::rejected("row has no key"))?;
    key(place)?;
    if row.value.len() > SPOOL_ROW_BYTES_MAX { Err(Refusal::too_large("row is too large")) } else { Ok(&place.line) }
}

pub(super) fn put(overlay: &mut Overlay, db: &DataDb, row: &pb::SpoolRow) -> Result<(), Fault> {
    let place = row.key.clone().unwrap_or_default();
    replace(overlay, db, &place, Some(&row.value))
}

/// Removes a row if it exists.
pub(super) fn remove(overlay: &mut Overlay, db: &DataDb, place: &pb::SpoolKey) -> Result<(), Fault> {
    replace(overlay, db, place, None)
}

fn replace(overlay: &mut Overlay, db: &DataDb, place: &pb::SpoolKey, value: Option<&[u8]>) -> Result<(), Fault> {
    let (key, counter) = (key(place)?, counter(&place.line));
    let len = |value: Option<&[u8]>| value.map_or(0, |value| u64::try_from(value.len()).unwrap_or(0));
    let before = len(overlay.get(db, &key)?.as_deref());
    let bytes = overlay.get(db, &counter)?.map_or(Ok(0), |value| decode_number(&value))?;
    match (bytes + len(value)).saturating_sub(before) {
        0 => overlay.delete(counter),
        bytes => overlay.put(counter, &encode_number(bytes)),
    }
    match value {
        Some(value) => overlay.put(key, value),
        None => overlay.delete(key),
    }
    Ok(())
}

/// Removes every line whose oldest row is not older than `since_ms`. Unit: ms since 1970.
pub(crate) fn remove_young(db: &DataDb, batch: &mut Batch, since_ms: u64) -> Result<(), StoreError> {
    for bucket in Bucket::all() {
        let (table, mut young) = (meta(bucket, TABLE, &[]), Vec::new());
        db.skip(Cf::Meta, &table, &prefix_end(&table), |key, _| {
            let place = key.split_last_chunk::<8>().and_then(|(rest, _)| rest.split_last_chunk::<8>());
            let Some((line, time_ms)) = place else { return Step::Next };
            if u64::from_be_bytes(*time_ms) >= since_ms {
                young.push(line.to_vec());
            }
            Step::To(prefix_end(line))
        })?;
        for line in young {
            batch.delete_range(Cf::Meta, &line, prefix_end(&line));
            // Skip the length byte that precedes the name.
            let name = line.get(table.len() + 1..).and_then(|name| std::str::from_utf8(name).ok());
            name.into_iter().for_each(|name| batch.delete(Cf::Meta, counter(name)));
        }
    }
    Ok(())
}

/// Oldest rows of a line, or those after a row. Ends early when the answer gets too large.
pub fn oldest(db: &DataDb, request: &pb::SpoolRequest) -> Result<pb::SpoolReply, Refusal> {
    if request.limit == 0 || request.limit > ROWS_MAX {
        return Err(Refusal::rejected("limit is out of range"));
    }
    let limit = usize::try_from(request.limit).unwrap_or(0);
    let mut reply = pb::SpoolReply::default();
    for (name, bytes) in lines(db, request)? {
        reply.bytes += bytes;
        read(db, &name, request.after.as_ref(), limit, &mut reply.rows)?;
    }
    reply.rows.sort_by_key(|row| row.key.as_ref().map(|key| (key.time_ms, key.number)));
    let mut bytes = 0;
    let fits = |row: &&pb::SpoolRow| {
        bytes += row.value.len();
        bytes <= ANSWER_BYTES_MAX
    };
    let count = reply.rows.iter().take(limit).take_while(fits).count().max(1);
    reply.more = reply.rows.len() > count;
    reply.rows.truncate(count);
    Ok(reply)
}

/// Names and sizes of the requested lines that have rows. All possible node ids are tried, because a line may belong to a node that was removed, or
/// to the cluster from which a backup was made.
fn lines(db: &DataDb, request: &pb::SpoolRequest) -> Result<Vec<(String, u64)>, Refusal> {
    line(&request.line)?;
    let names: Vec<String> = match request.line.rsplit_once('/').filter(|_| request.all_nodes) {
        Some((stem, _)) => NodeId::all().map(|node| format!("{stem}/{node}")).collect(),
        None => vec![request.line.clone()],
    };
    let sizes = db.multi_get(Cf::Meta, &names.iter().map(|name| counter(name)).collect::<Vec<_>>())?;
    let used = names.into_iter().zip(sizes).filter_map(|(name, size)| Some(decode_number(&size?).map(|bytes| (name, bytes))));
    Ok(used.collect::<Result<_, _>>()?)
}

/// Adds the oldest rows of a line to `rows`: as many as fit into an answer, and one more.
fn read(db: &DataDb, name: &str, after: Option<&pb::SpoolKey>, limit: usize, rows: &mut Vec<pb::SpoolRow>) -> Result<(), Refusal> {
    let prefix = line(name)?;
    let from = match after {
        Some(after) => [prefix.as_slice(), &after.time_ms.to_be_bytes(), &after.number.to_be_bytes(), &[0]].concat(),
        None => prefix.clone(),
    };
    let (mut count, mut bytes, mut fault) = (0, 0, Ok(()));
    db.visit(Cf::Meta, &from, &prefix_end(&prefix), Direction::Forward, |key, value| {
        let Some((time_ms, number)) = key.split_last_chunk::<8>().and_then(|(rest, number)| Some((*rest.last_chunk::<8>()?, *number)))
        else {
            fault = Err(StoreError::Shape { what: "spool key" });
            return false;
        };
        let key = pb::SpoolKey { line: name.to_owned(), time_ms: u64::from_be_bytes(time_ms), number: u64::from_be_bytes(number) };
        rows.push(pb::SpoolRow { key: Some(key), value: value.to_vec() });
        (count, bytes) = (count + 1, bytes + value.len());
        count <= limit && bytes <= ANSWER_BYTES_MAX
    })?;
    Ok(fault?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_keys_v1() {
        let place = pb::SpoolKey { line: "a/b".into(), time_ms: 258, number: 3 };
        let hex = |key: &[u8]| key.iter().map(|b| format!("{b:02x}")).collect::<String>();
        let keys = [hex(&key(&place).expect("a key")), hex(&counter("a/b"))];
        let golden: Vec<&str> = include_str!("../../testdata/rows/v1/spool.hex").lines().collect();
        assert_eq!(keys.iter().map(String::as_str).collect::<Vec<_>>(), golden);
        assert!(line("").is_err() && line(&"x".repeat(129)).is_err());
    }

    #[test]
    fn a_line_keeps_its_order_and_its_size() {
        let dir = tempfile::tempdir().expect("a directory");
        let db = DataDb::open(dir.path(), &wk_store::Options::default()).expect("a database");
        let mut overlay = Overlay::default();
        let row = |time_ms, number, len| {
            let key = Some(pb::SpoolKey { line: "a/b".into(), time_ms, number });
            pb::SpoolRow { key, value: vec![1; len] }
        };
        let read_after = |after: Option<pb::SpoolKey>, limit| {
            let reply = oldest(&db, &pb::SpoolRequest { line: "a/b".into(), limit, after, all_nodes: false }).expect("an answer");
            (reply.rows.iter().map(|row| row.value.len()).collect::<Vec<_>>(), reply.bytes, reply.more)
        };
        let read = |limit| read_after(None, limit);
        for row in [row(2, 1, 30), row(1, 9, 10), row(2, 0, 20), row(2, 0, 20)] {
            assert!(put(&mut overlay, &db, &row).is_ok());
        }
        db.write(overlay.batch()).expect("written");
        overlay.begin();
        assert_eq!((read(2), read(9)), ((vec![10, 20], 60, true), (vec![10, 20, 30], 60, false)));
        assert_eq!(read_after(row(1, 9, 0).key, 1), (vec![20], 60, true));
        assert_eq!(read_after(row(2, 0, 0).key, 9), (vec![30], 60, false));
        for _ in 0..2 {
            assert!(remove(&mut overlay, &db, &row(1, 9, 0).key.unwrap_or_default()).is_ok());
        }
        db.write(overlay.batch()).expect("written");
        assert_eq!(read(9), (vec![20, 30], 50, false));
        for (since_ms, left) in [(3, (vec![20, 30], 50, false)), (2, (Vec::new(), 0, false))] {
            let mut batch = Batch::new();
            remove_young(&db, &mut batch, since_ms).expect("read");
            db.write(&batch).expect("written");
            assert_eq!(read(9), left);
        }
    }

    #[test]
    fn the_lines_of_all_nodes_are_merged() {
        let dir = tempfile::tempdir().expect("a directory");
        let db = DataDb::open(dir.path(), &wk_store::Options::default()).expect("a database");
        let mut overlay = Overlay::default();
        let key = |line: &str, time_ms| pb::SpoolKey { line: line.into(), time_ms, number: 0 };
        let keys = [key("e/x/1023", 1), key("e/x/1", 2), key("e/x/1023", 3), key("e/x/7", 4), key("e/y/7", 5)];
        for key in &keys {
            assert!(put(&mut overlay, &db, &pb::SpoolRow { key: Some(key.clone()), value: vec![1; 10] }).is_ok());
        }
        db.write(overlay.batch()).expect("written");
        let read = |all_nodes, after, limit| {
            let reply = oldest(&db, &pb::SpoolRequest { line: "e/x/7".into(), limit, after, all_nodes }).expect("an answer");
            (reply.rows.into_iter().filter_map(|row| row.key).collect::<Vec<_>>(), reply.bytes, reply.more)
        };
        assert_eq!(read(true, None, 2), (keys[..2].to_vec(), 40, true));
        assert_eq!(read(true, Some(keys[1].clone()), 2), (keys[2..4].to_vec(), 40, false));
        assert_eq!(read(false, None, 2), (keys[3..4].to_vec(), 10, false));
    }
}
