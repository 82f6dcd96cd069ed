//! Opens logs after simulated crashes and disk faults. An incomplete end is removed. All other synced data must be there, or the database is refused.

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
const SIZES: [usize; 12] = [10, 300, 40_000, 100, 0, 7_000, 90_000, 33, 2_000, 1, 500, 60];

/// Writes one synced batch for each size, and copies the files while the database is open, as after a crash. Also returns the end of the log after
/// each batch.
fn crashed(dir: &Path, sizes: &[usize]) -> (PathBuf, Vec<u64>) {
    let (live, copy) = (dir.join("live"), dir.join("crashed"));
    let db = RaftDb::open(&live, &Options::default()).unwrap();
    let mut ends = vec![0];
    for (index, size) in (0..).zip(sizes) {
        let mut write = LogWrite::new(GROUP, Durability::Synced);
        write.entries.push((index, payload(index, *size)));
        write.meta.push((MetaTag::Vote, Bytes::from_static(b"vote")));
        db.write(&[&write], Durability::Synced).unwrap();
        ends.push(fs::metadata(newest(&live)).unwrap().len());
    }
    copy_folder(&live, &copy);
    (copy, ends)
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

fn copy_folder(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

fn logs(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let mut logs: Vec<PathBuf> = entries.filter(|path| path.extension().is_some_and(|e| e == "log")).collect();
    logs.sort();
    logs
}

fn newest(folder: &Path) -> PathBuf {
    logs(folder).pop().unwrap()
}

/// Opens the database and returns the number of entries. Checks that each entry has the value that was written.
fn entries(folder: &Path, options: &Options) -> Result<usize, OpenError> {
    let db = RaftDb::open(folder, options)?;
    let entries = db.entries(GROUP, 0, u64::MAX, usize::MAX).unwrap();
    for (at, (index, value)) in (0..).zip(&entries) {
        assert_eq!((*index, value), (at, &payload(at, value.len())));
    }
    Ok(entries.len())
}

/// Copies `folder`, applies `change` to the newest log file, and opens the copy twice. Returns the number of remaining entries, which must be equal
/// both times.
fn after(folder: &Path, change: impl FnOnce(&File)) -> Result<usize, OpenError> {
    let dir = tempfile::tempdir().unwrap();
    copy_folder(folder, dir.path());
    change(&File::options().write(true).open(newest(dir.path())).unwrap());
    let first = entries(dir.path(), &Options::default())?;
    assert_eq!(entries(dir.path(), &Options::default()).unwrap(), first);
    Ok(first)
}

fn whole(ends: &[u64], len: u64) -> usize {
    ends.iter().filter(|end| **end <= len).count() - 1
}

/// Result of a thorough check after `change` was applied to the newest log file: the offset of an incomplete end, or `Err` with the offset of damage.
fn judged(folder: &Path, change: impl FnOnce(&mut Vec<u8>)) -> Option<Result<u64, u64>> {
    let path = newest(folder);
    let whole = fs::read(&path).unwrap();
    let mut changed = whole.clone();
    change(&mut changed);
    fs::write(&path, &changed).unwrap();
    let [quick, close] = [Look::Frames, Look::Sums].map(|look| wal::look(slice::from_ref(&path), look).unwrap().fault);
    fs::write(&path, &whole).unwrap();
    assert!(close.is_some() || quick.is_none(), "the quick check found a fault that the thorough check missed: {quick:?}");
    close.map(|fault| match fault {
        Fault::Torn { place, bytes } => {
            assert_eq!(place.offset + bytes, changed.len() as u64);
            Ok(place.offset)
        }
        Fault::Damaged { place, .. } => Err(place.offset),
    })
}

/// End of the last complete batch that is not after `at`.
fn end_before(ends: &[u64], at: u64) -> u64 {
    ends.iter().copied().filter(|end| *end <= at).max().unwrap()
}

#[test]
fn a_log_cut_anywhere_keeps_every_whole_batch() {
    let dir = tempfile::tempdir().unwrap();
    let (folder, ends) = crashed(dir.path(), &SIZES);
    let (last, len) = (ends[ends.len() - 4], ends[ends.len() - 1]);
    assert_eq!(after(&folder, |_| ()).unwrap(), SIZES.len());
    let around = |at: u64| at.saturating_sub(9)..(at + 9).min(len);
    // Cuts at every byte of the last batches, and around each end of a batch or block.
    for cut in (last..len).chain(ends.iter().copied().chain((0..len).step_by(32 << 10)).flat_map(around)) {
        let kept = end_before(&ends, cut);
        let judged = judged(&folder, |log| log.truncate(usize::try_from(cut).unwrap()));
        // Up to six bytes at the end of a block are padding.
        let padding = (kept..cut).all(|at| at % (32 << 10) > (32 << 10) - 7);
        assert_eq!(judged, (!padding).then_some(Ok(kept)), "cut at {cut}");
    }
    for cut in [0, 3, ends[1], ends[2] + 7, ends[3] - 1, ends[6] + 40_000, ends[7], ends[10] + 1, len - 1] {
        assert_eq!(after(&folder, |log| log.set_len(cut).unwrap()).unwrap(), whole(&ends, cut), "cut at {cut}");
    }
}

#[test]
fn zeros_at_the_end_are_a_power_cut_and_elsewhere_damage() {
    let dir = tempfile::tempdir().unwrap();
    let (folder, ends) = crashed(dir.path(), &SIZES);
    let len = ends[ends.len() - 1];
    let zeros = |from: u64, to: u64| {
        judged(&folder, |log| {
            log.resize(log.len().max(usize::try_from(to).unwrap()), 0);
            log[usize::try_from(from).unwrap()..usize::try_from(to).unwrap()].fill(0);
        })
    };
    for from in (ends[ends.len() - 4]..len).chain((ends[6]..ends[7]).step_by(997)) {
        // From within a batch to the end of the file, and beyond it.
        assert_eq!(zeros(from, len + 5_000), Some(Ok(end_before(&ends, from))), "zeros from {from}");
    }
    for batch in 0..SIZES.len() - 1 {
        let (begin, end) = (ends[batch], ends[batch + 1]);
        for (from, to) in [(begin, end), (begin, begin + 7), (begin + 4, begin + 7), (end - 5, end)] {
            assert_eq!(zeros(from, to), Some(Err(begin)), "zeros {from}..{to}");
        }
    }
    let fill = |log: &File, from: u64, to: u64| log.write_all_at(&vec![0; usize::try_from(to - from).unwrap()], from).unwrap();
    assert_eq!(after(&folder, |log| fill(log, ends[9] + 3, len + 99)).unwrap(), 9);
    // RocksDB alone treats these zeros as padding of the block, and continues after them, in every recovery mode.
    assert!(matches!(after(&folder, |log| fill(log, ends[9], ends[10])), Err(OpenError::Loss { .. })));
}

#[test]
fn a_changed_byte_before_the_last_batch_is_refused_until_its_loss_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let (folder, ends) = crashed(dir.path(), &SIZES);
    for (batch, window) in ends.windows(2).enumerate() {
        let is_last = batch == SIZES.len() - 1;
        for at in [window[0], window[0] + 5, window[0] + 6, window[0] + 20, window[1] - 1] {
            let flip = |log: &File| {
                let mut byte = [0];
                File::open(newest(&folder)).unwrap().read_exact_at(&mut byte, at).unwrap();
                log.write_all_at(&[byte[0] ^ 0x55], at).unwrap();
            };
            match after(&folder, flip) {
                Ok(kept) => assert!(is_last && kept == batch, "{kept} entries with byte {at} changed"),
                Err(OpenError::Loss { accept, .. }) => {
                    assert!(!is_last && accept.ends_with(&format!(":{}", window[0])), "byte {at}: {accept}")
                }
                Err(error) => unreachable!("byte {at}: {error}"),
            }
        }
    }
    let log = newest(&folder);
    File::options().write(true).open(&log).unwrap().write_all_at(b"x", ends[5] + 20).unwrap();
    let damaged = fs::read(&log).unwrap();
    let mut options = Options { accepted_loss: format!("{}:1", log.file_name().unwrap().display()), ..Options::default() };
    let Err(OpenError::Loss { accept, .. }) = entries(&folder, &options) else { unreachable!("another place was accepted") };
    options.accepted_loss = accept;
    assert_eq!(entries(&folder, &options).unwrap(), 5, "entries before the damage are kept");
    assert!(RaftDb::loss_accepted(&folder, &options) && !RaftDb::loss_accepted(&folder, &Options::default()));
    assert_eq!(fs::read(format!("{}.lost", log.display())).unwrap(), damaged, "nothing is destroyed");
    assert_eq!(entries(&folder, &Options::default()).unwrap(), 5);
}

/// Creates a log with two files that are both needed: only one column family of the first file was flushed. Also returns the end of each batch in the
/// first file.
fn two_files(dir: &Path) -> (PathBuf, Vec<u64>) {
    let (live, copy) = (dir.join("live"), dir.join("crashed"));
    let db = open(&live, &Options::default()).unwrap();
    let mut synced = WriteOptions::default();
    synced.set_sync(true);
    let (log, rmeta) = (db.cf_handle(engine::LOG).unwrap(), db.cf_handle(engine::RMETA).unwrap());
    let mut ends = vec![0];
    for index in 0..8 {
        let mut batch = WriteBatch::default();
        batch.put_cf(log, keys::log(GROUP, index), payload(index, 3_000));
        batch.put_cf(rmeta, keys::rmeta(GROUP, MetaTag::Vote as u8), b"vote");
        db.write_opt(batch, &synced).unwrap();
        ends.push(fs::metadata(newest(&live)).unwrap().len());
        if index == 4 {
            db.flush_cf(rmeta).unwrap();
        }
    }
    copy_folder(&live, &copy);
    assert_eq!(logs(&copy).len(), 2);
    (copy, ends)
}

#[test]
fn a_closed_file_that_is_missing_or_short_is_refused_until_its_loss_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let (folder, ends) = two_files(dir.path());
    let [first, second] = logs(&folder).try_into().unwrap();
    let second_begins = format!("{}:0", second.file_name().unwrap().display());
    type Change<'a> = &'a dyn Fn(&Path);
    let short = |at: u64| move |log: &Path| File::options().write(true).open(log).unwrap().set_len(at).unwrap();
    let cases: [(&str, Change<'_>, &str, usize); 3] = [
        ("removed", &|log| fs::remove_file(log).unwrap(), &second_begins, 0),
        ("ends after a whole batch", &short(ends[3]), &second_begins, 3),
        ("ends within a batch", &short(ends[3] + 50), &format!("{}:{}", first.file_name().unwrap().display(), ends[3]), 3),
    ];
    for (case, change, place, left) in cases {
        let copy = tempfile::tempdir().unwrap();
        copy_folder(&folder, copy.path());
        change(&copy.path().join(first.file_name().unwrap()));
        for start in ["first", "second"] {
            let error = entries(copy.path(), &Options::default()).unwrap_err();
            let OpenError::Loss { accept, .. } = &error else { unreachable!("{case}, {start} start: {error}") };
            assert_eq!(accept, place, "{case}, {start} start: {error}");
        }
        let options = Options { accepted_loss: place.to_owned(), ..Options::default() };
        assert_eq!(entries(copy.path(), &options).unwrap(), left, "{case}");
        assert_eq!(entries(copy.path(), &Options::default()).unwrap(), left, "{case}, and later");
    }
    assert_eq!(entries(&folder, &Options::default()).unwrap(), 8, "the original two files are complete");
}

#[test]
fn a_table_that_is_damaged_is_no_business_of_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let (folder, _) = two_files(dir.path());
    let table =
        fs::read_dir(&folder).unwrap().map(|e| e.unwrap().path()).find(|path| path.extension().is_some_and(|e| e == "sst")).unwrap();
    fs::write(&table, b"no table").unwrap();
    let logs_before: Vec<_> = logs(&folder).iter().map(|log| fs::read(log).unwrap()).collect();
    let error = entries(&folder, &Options::default()).unwrap_err();
    assert!(matches!(error, OpenError::Engine { .. }), "{error}");
    assert_eq!(logs(&folder).iter().map(|log| fs::read(log).unwrap()).collect::<Vec<_>>(), logs_before);
}

#[test]
fn a_folder_has_a_log_while_it_has_log_files() {
    let dir = tempfile::tempdir().unwrap();
    assert!(!has_log(dir.path()) && !has_log(&dir.path().join("none")));
    drop(open(dir.path(), &Options::default()).unwrap());
    assert!(has_log(dir.path()));
    logs(dir.path()).iter().for_each(|log| fs::remove_file(log).unwrap());
    assert!(!has_log(dir.path()));
}
