//! Files as rows of one queue of the spool.
//!
//! A row has one chunk of a file. Its time identifies the file, and its number is the index of the chunk. Its value is
//! the name, a zero byte, and the data. The first chunk that is not full ends the file, so an append writes only the
//! end.

use std::collections::BTreeMap;

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_types::hash::fnv1a64;

/// Size of a full chunk. INVARIANT: it is part of the stored format. Unit: bytes.
pub(crate) const CHUNK_BYTES: usize = 16 << 10;
/// Set in the time of every row. A restore removes queues whose rows are that recent, so the files of the backup apply:
/// they were copied before the messages, so their records of erasures are never ahead of those.
const FUTURE_BIT: u64 = 1 << 63;

fn key(queue: &str, name: &str, index: usize) -> pb::SpoolKey {
    pb::SpoolKey { queue: queue.to_owned(), time_ms: FUTURE_BIT | fnv1a64(name.as_bytes()), number: index as u64 }
}

fn command(queue: &str, change: Change) -> pb::Command {
    pb::Command { routing_id: queue.to_owned(), change: Some(change) }
}

/// Number of chunks of a file of this size.
pub(crate) fn count(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX) / CHUNK_BYTES + 1
}

/// Stores a file from the chunk `first` on. `tail` is its content from there.
pub(crate) fn put(queue: &str, name: &str, first: usize, tail: &[u8]) -> Vec<pb::Command> {
    let mut chunks: Vec<&[u8]> = tail.chunks(CHUNK_BYTES).collect();
    if tail.len().is_multiple_of(CHUNK_BYTES) {
        chunks.push(&[]);
    }
    let mut commands = Vec::with_capacity(chunks.len());
    for (index, data) in (first..).zip(chunks) {
        let row = pb::SpoolRow { key: Some(key(queue, name, index)), value: [name.as_bytes(), &[0], data].concat() };
        commands.push(command(queue, Change::Spool(row)));
    }
    commands
}

pub(crate) fn remove(queue: &str, name: &str, indexes: std::ops::Range<usize>) -> Vec<pb::Command> {
    indexes.map(|index| command(queue, Change::Unspool(key(queue, name, index)))).collect()
}

/// Adds a row to the contents of the files. The rows must come in the order of their keys.
pub(crate) fn assemble(files: &mut BTreeMap<String, Vec<u8>>, row: &pb::SpoolRow) {
    let mut parts = row.value.splitn(2, |byte| *byte == 0);
    let Some(name) = parts.next() else { return };
    let Some(data) = parts.next() else { return };
    let Some(key) = &row.key else { return };
    let name = String::from_utf8_lossy(name);
    if key.number == 0 {
        files.insert(name.into_owned(), data.to_vec());
    } else if let Some(content) = files.get_mut(&*name)
        && content.len() as u64 == key.number.saturating_mul(CHUNK_BYTES as u64)
    {
        content.extend_from_slice(data);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_survives_appends_and_replacements_at_any_size() {
        let mut rows: BTreeMap<_, _> = BTreeMap::new();
        let content: Vec<u8> = (0..=250).cycle().take(60_000).collect();
        let mut store = |first: usize, bytes: usize| {
            for command in put("q", "log", first, &content[first * CHUNK_BYTES..bytes]) {
                let Some(Change::Spool(row)) = command.change else { panic!("not a row") };
                rows.insert(row.key.as_ref().unwrap().number, row);
            }
            let mut files = BTreeMap::new();
            rows.values().for_each(|row| assemble(&mut files, row));
            assert!(files["log"] == content[..bytes], "{bytes} bytes from chunk {first}");
        };
        for (first, bytes) in [(0, 0), (0, CHUNK_BYTES), (1, 20_000), (1, 60_000), (0, CHUNK_BYTES), (0, 5)] {
            store(first, bytes);
        }
    }

    #[test]
    fn stored_format_stays() {
        let Some(Change::Spool(row)) = put("q", "a", 0, b"xy").remove(0).change else { panic!("not a row") };
        assert_eq!((&row.value[..], row.key.unwrap().time_ms), (&b"a\0xy"[..], 0xaf63_dc4c_8601_ec8c));
    }
}
