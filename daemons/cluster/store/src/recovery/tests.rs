//! Opens logs after simulated crashes and disk faults. An incomplete end is removed. All other synced data must be
//! there, or the database is refused.

use std::os::unix::fs::FileExt;
use std::slice;

use bytes::Bytes;
use rocksdb::{WriteBatch, WriteOptions};

use super::*;
use crate::keys::{self, GroupId};
use crate::log::{Durability, LogBackend, LogWrite, MetaTag};
use crate::raftdb::RaftDb;

const GROUP: GroupId = GroupId(3);
/// Sizes of the batches: first within a block, then over several blocks, then small again.
const BATCH_SIZES: [usize; 12] = [10, 300, 40_000, 100, 0, 7_000, 90_000, 33, 2_000, 1, 500, 60];

/// Writes one synced batch for each size, and copies the files while the database is open, as after a crash. Also
/// returns the end of the log after each batch.
fn crash_image(dir: &Path, sizes: &[usize]) -> (PathBuf, Vec<u64>) {
    let live = dir.join("live");
    let copy = dir.join("crashed");
    let db = RaftDb::open(&live, &Options::default()).unwrap();
    let mut batch_ends = vec![0];
    for (index, size) in (0..).zip(sizes) {
        let mut write = LogWrite::new(GROUP, Durability::Synced);
        write.entries.push((index, payload(index, *size)));
        write.meta.push((MetaTag::Vote, Bytes::from_static(b"vote")));
        db.write(&[&write], Durability::Synced).unwrap();
        batch_ends.push(fs::metadata(newest_wal(&live)).unwrap().len());
    }
    copy_dir(&live, &copy);
    (copy, batch_ends)
}

/// Bytes without a pattern, so that no part of them looks like a record.
fn payload(index: u64, size: usize) -> Bytes {
    let mut state = index + 1;
    let mut next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        state.to_be_bytes()[0]
    };
    (0..size).map(|_| next()).collect::<Vec<u8>>().into()
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

fn wal_files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut paths: Vec<PathBuf> = entries.filter(|path| path.extension().is_some_and(|e| e == "log")).collect();
    paths.sort();
    paths
}

fn newest_wal(dir: &Path) -> PathBuf {
    wal_files(dir).pop().unwrap()
}

fn read_dir(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    dir::list(dir).unwrap().into_iter().map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

/// Opens the database and returns the number of entries. Checks that each entry has the value that was written, and
/// that a read-only database has the same result.
fn count_entries(dir: &Path, options: &Options) -> Result<usize, OpenError> {
    let before = read_dir(dir);
    let read_only = RaftDb::open_read_only(dir, options).map(|db| db.entries(GROUP, 0, u64::MAX, usize::MAX).unwrap());
    assert!(read_dir(dir) == before, "a read-only database has changed its files");
    let db = RaftDb::open(dir, options);
    if options.accepted_loss.is_empty() {
        let writable = db.as_ref().map(|db| db.entries(GROUP, 0, u64::MAX, usize::MAX).unwrap());
        assert_eq!(read_only.map_err(|error| error.to_string()), writable.map_err(ToString::to_string));
    }
    let db = db?;
    let entries = db.entries(GROUP, 0, u64::MAX, usize::MAX).unwrap();
    for (at, (index, value)) in (0..).zip(&entries) {
        assert_eq!((*index, value), (at, &payload(at, value.len())));
    }
    Ok(entries.len())
}

/// Copies `dir`, applies `corrupt` to the newest log file, and opens the copy twice. Returns the number of remaining
/// entries, which must be equal both times.
fn reopen_after(dir: &Path, corrupt: impl FnOnce(&File)) -> Result<usize, OpenError> {
    let temp = tempfile::tempdir().unwrap();
    copy_dir(dir, temp.path());
    corrupt(&File::options().write(true).open(newest_wal(temp.path())).unwrap());
    let first = count_entries(temp.path(), &Options::default())?;
    assert_eq!(count_entries(temp.path(), &Options::default()).unwrap(), first);
    Ok(first)
}

fn complete_batches(batch_ends: &[u64], len: u64) -> usize {
    batch_ends.iter().filter(|end| **end <= len).count() - 1
}

/// Result of a thorough check after `corrupt` was applied to the newest log file: the offset of an incomplete end, or
/// `Err` with the offset of damage.
fn check_after(dir: &Path, corrupt: impl FnOnce(&mut Vec<u8>)) -> Option<Result<u64, u64>> {
    let path = newest_wal(dir);
    let original = fs::read(&path).unwrap();
    let mut changed = original.clone();
    corrupt(&mut changed);
    fs::write(&path, &changed).unwrap();
    let [quick, thorough] = [CheckDepth::Framing, CheckDepth::Checksums]
        .map(|depth| wal::check(slice::from_ref(&path), depth).unwrap().fault);
    fs::write(&path, &original).unwrap();
    assert!(
        thorough.is_some() || quick.is_none(),
        "the quick check found a fault that the thorough check missed: {quick:?}"
    );
    thorough.map(|fault| match fault {
        WalFault::Torn { position, bytes } => {
            assert_eq!(position.offset + bytes, changed.len() as u64);
            Ok(position.offset)
        }
        WalFault::Damaged { position, .. } => Err(position.offset),
    })
}

/// End of the last complete batch that is not after `at`.
fn end_before(batch_ends: &[u64], at: u64) -> u64 {
    batch_ends.iter().copied().filter(|end| *end <= at).max().unwrap()
}

#[test]
fn truncated_wal_keeps_every_complete_batch() {
    let temp = tempfile::tempdir().unwrap();
    let (dir, batch_ends) = crash_image(temp.path(), &BATCH_SIZES);
    let last = batch_ends[batch_ends.len() - 4];
    let len = batch_ends[batch_ends.len() - 1];
    assert_eq!(reopen_after(&dir, |_| ()).unwrap(), BATCH_SIZES.len());
    let around = |at: u64| at.saturating_sub(9)..(at + 9).min(len);
    // Cuts at every byte of the last batches, and around each end of a batch or block.
    for truncate_at in (last..len).chain(batch_ends.iter().copied().chain((0..len).step_by(32 << 10)).flat_map(around))
    {
        let valid_len = end_before(&batch_ends, truncate_at);
        let fault = check_after(&dir, |log| log.truncate(usize::try_from(truncate_at).unwrap()));
        // Up to six bytes at the end of a block are padding.
        let padding = (valid_len..truncate_at).all(|at| at % (32 << 10) > (32 << 10) - 7);
        assert_eq!(fault, (!padding).then_some(Ok(valid_len)), "cut at {truncate_at}");
    }
    for truncate_at in [
        0,
        3,
        batch_ends[1],
        batch_ends[2] + 7,
        batch_ends[3] - 1,
        batch_ends[6] + 40_000,
        batch_ends[7],
        batch_ends[10] + 1,
        len - 1,
    ] {
        assert_eq!(
            reopen_after(&dir, |log| log.set_len(truncate_at).unwrap()).unwrap(),
            complete_batches(&batch_ends, truncate_at),
            "cut at {truncate_at}"
        );
    }
}

#[test]
fn trailing_zeros_are_torn_write_inner_zeros_are_damage() {
    let temp = tempfile::tempdir().unwrap();
    let (dir, batch_ends) = crash_image(temp.path(), &BATCH_SIZES);
    let len = batch_ends[batch_ends.len() - 1];
    let zeros = |from: u64, to: u64| {
        check_after(&dir, |log| {
            log.resize(log.len().max(usize::try_from(to).unwrap()), 0);
            log[usize::try_from(from).unwrap()..usize::try_from(to).unwrap()].fill(0);
        })
    };
    for from in (batch_ends[batch_ends.len() - 4]..len).chain((batch_ends[6]..batch_ends[7]).step_by(997)) {
        // From within a batch to the end of the file, and beyond it.
        assert_eq!(zeros(from, len + 5_000), Some(Ok(end_before(&batch_ends, from))), "zeros from {from}");
    }
    for batch in 0..BATCH_SIZES.len() - 1 {
        let begin = batch_ends[batch];
        let end = batch_ends[batch + 1];
        for (from, to) in [(begin, end), (begin, begin + 7), (begin + 4, begin + 7), (end - 5, end)] {
            assert_eq!(zeros(from, to), Some(Err(begin)), "zeros {from}..{to}");
        }
    }
    let fill =
        |log: &File, from: u64, to: u64| log.write_all_at(&vec![0; usize::try_from(to - from).unwrap()], from).unwrap();
    assert_eq!(reopen_after(&dir, |log| fill(log, batch_ends[9] + 3, len + 99)).unwrap(), 9);
    // RocksDB alone treats these zeros as padding of the block, and continues after them, in every recovery mode.
    assert!(matches!(
        reopen_after(&dir, |log| fill(log, batch_ends[9], batch_ends[10])),
        Err(OpenError::LogLoss { .. })
    ));
}

#[test]
fn corrupt_synced_batch_is_refused_until_loss_is_accepted() {
    let temp = tempfile::tempdir().unwrap();
    let (dir, batch_ends) = crash_image(temp.path(), &BATCH_SIZES);
    for (batch, window) in batch_ends.windows(2).enumerate() {
        let is_last = batch == BATCH_SIZES.len() - 1;
        for at in [window[0], window[0] + 5, window[0] + 6, window[0] + 20, window[1] - 1] {
            let flip = |log: &File| {
                let mut byte = [0];
                File::open(newest_wal(&dir)).unwrap().read_exact_at(&mut byte, at).unwrap();
                log.write_all_at(&[byte[0] ^ 0x55], at).unwrap();
            };
            match reopen_after(&dir, flip) {
                Ok(survivors) => {
                    assert!(is_last, "{survivors} entries with byte {at} changed");
                    assert!(survivors == batch, "{survivors} entries with byte {at} changed");
                }
                Err(OpenError::LogLoss { accept_token, .. }) => {
                    assert!(!is_last, "byte {at}: {accept_token}");
                    assert!(accept_token.ends_with(&format!(":{}", window[0])), "byte {at}: {accept_token}");
                }
                Err(error) => unreachable!("byte {at}: {error}"),
            }
        }
    }
    let log = newest_wal(&dir);
    File::options().write(true).open(&log).unwrap().write_all_at(b"x", batch_ends[5] + 20).unwrap();
    let damaged = fs::read(&log).unwrap();
    let mut options =
        Options { accepted_loss: format!("{}:1", log.file_name().unwrap().display()), ..Options::default() };
    let Err(OpenError::LogLoss { accept_token, .. }) = count_entries(&dir, &options) else {
        unreachable!("the token of another position was accepted")
    };
    options.accepted_loss = accept_token;
    assert_eq!(count_entries(&dir, &options).unwrap(), 5, "entries before the damage are kept");
    assert!(RaftDb::is_loss_accepted(&dir, &options));
    assert!(!RaftDb::is_loss_accepted(&dir, &Options::default()));
    assert_eq!(fs::read(format!("{}.lost", log.display())).unwrap(), damaged, "nothing is destroyed");
    assert_eq!(count_entries(&dir, &Options::default()).unwrap(), 5);
}

/// Creates a log with two files that are both needed: only one column family of the first file was flushed. Also
/// returns the end of each batch in the first file.
fn image_with_two_wals(dir: &Path) -> (PathBuf, Vec<u64>) {
    let live = dir.join("live");
    let copy = dir.join("crashed");
    let db = open(&live, &Options::default()).unwrap();
    let mut synced = WriteOptions::default();
    synced.set_sync(true);
    let log_cf = db.cf_handle(rocksdb_options::LOG_CF).unwrap();
    let meta_cf = db.cf_handle(rocksdb_options::RAFT_META_CF).unwrap();
    let mut batch_ends = vec![0];
    for index in 0..8 {
        let mut batch = WriteBatch::default();
        batch.put_cf(log_cf, keys::log(GROUP, index), payload(index, 3_000));
        batch.put_cf(meta_cf, keys::raft_meta(GROUP, MetaTag::Vote as u8), b"vote");
        db.write_opt(batch, &synced).unwrap();
        batch_ends.push(fs::metadata(newest_wal(&live)).unwrap().len());
        if index == 4 {
            db.flush_cf(meta_cf).unwrap();
        }
    }
    copy_dir(&live, &copy);
    assert_eq!(wal_files(&copy).len(), 2);
    (copy, batch_ends)
}

#[test]
fn missing_or_short_wal_is_refused_until_loss_is_accepted() {
    let temp = tempfile::tempdir().unwrap();
    let (dir, batch_ends) = image_with_two_wals(temp.path());
    let [first, second] = wal_files(&dir).try_into().unwrap();
    let second_start = format!("{}:0", second.file_name().unwrap().display());
    type Corruption<'a> = &'a dyn Fn(&Path);
    let truncate_to = |at: u64| move |log: &Path| File::options().write(true).open(log).unwrap().set_len(at).unwrap();
    let cases: [(&str, Corruption<'_>, &str, usize); 3] = [
        ("removed", &|log| fs::remove_file(log).unwrap(), &second_start, 0),
        ("ends after a whole batch", &truncate_to(batch_ends[3]), &second_start, 3),
        (
            "ends within a batch",
            &truncate_to(batch_ends[3] + 50),
            &format!("{}:{}", first.file_name().unwrap().display(), batch_ends[3]),
            3,
        ),
    ];
    for (case, corrupt, position, survivors) in cases {
        let copy = tempfile::tempdir().unwrap();
        copy_dir(&dir, copy.path());
        corrupt(&copy.path().join(first.file_name().unwrap()));
        for start in ["first", "second"] {
            let error = count_entries(copy.path(), &Options::default()).unwrap_err();
            let OpenError::LogLoss { accept_token, .. } = &error else {
                unreachable!("{case}, {start} start: {error}")
            };
            assert_eq!(accept_token, position, "{case}, {start} start: {error}");
        }
        let options = Options { accepted_loss: position.to_owned(), ..Options::default() };
        assert_eq!(count_entries(copy.path(), &options).unwrap(), survivors, "{case}");
        assert_eq!(count_entries(copy.path(), &Options::default()).unwrap(), survivors, "{case}, and later");
    }
    assert_eq!(count_entries(&dir, &Options::default()).unwrap(), 8, "the original two files are complete");
}

#[test]
fn missing_newest_wal_is_refused_until_loss_is_accepted() {
    let temp = tempfile::tempdir().unwrap();
    let (dir, _) = image_with_two_wals(temp.path());
    fs::remove_file(newest_wal(&dir)).unwrap();
    let Err(OpenError::LogLoss { accept_token, .. }) = count_entries(&dir, &Options::default()) else {
        unreachable!("the loss is not found")
    };
    assert_eq!(count_entries(&dir, &Options { accepted_loss: accept_token, ..Options::default() }).unwrap(), 5);
    assert_eq!(count_entries(&dir, &Options::default()).unwrap(), 5);
}

#[test]
fn damaged_table_file_leaves_the_wal_untouched() {
    let temp = tempfile::tempdir().unwrap();
    let (dir, _) = image_with_two_wals(temp.path());
    let table = fs::read_dir(&dir)
        .unwrap()
        .map(|e| e.unwrap().path())
        .find(|path| path.extension().is_some_and(|e| e == "sst"))
        .unwrap();
    fs::write(&table, b"no table").unwrap();
    let logs_before: Vec<_> = wal_files(&dir).iter().map(|log| fs::read(log).unwrap()).collect();
    let error = count_entries(&dir, &Options::default()).unwrap_err();
    assert!(matches!(&error, OpenError::Damaged(damage) if damage.file == table), "{error}");
    assert_eq!(wal_files(&dir).iter().map(|log| fs::read(log).unwrap()).collect::<Vec<_>>(), logs_before);
}

#[test]
fn has_log_requires_a_wal_file() {
    let dir = tempfile::tempdir().unwrap();
    assert!(!has_log(dir.path()));
    assert!(!has_log(&dir.path().join("none")));
    drop(open(dir.path(), &Options::default()).unwrap());
    assert!(has_log(dir.path()));
    wal_files(dir.path()).iter().for_each(|log| fs::remove_file(log).unwrap());
    assert!(!has_log(dir.path()));
    assert!(matches!(open_read_only(dir.path(), &Options::default()), Err(OpenError::LogLoss { .. })));
}
