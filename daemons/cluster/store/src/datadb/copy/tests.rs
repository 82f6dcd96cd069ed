use std::sync::atomic::AtomicUsize;

use wk_testkit::left::left_by;

use super::*;
use crate::fault::Faults;
use crate::options::Options;

const GROUP: GroupId = GroupId(3);
const OTHER: GroupId = GroupId(4);

/// Lets `left` writing I/O calls succeed, and fails all later ones.
#[derive(Debug)]
struct Ends {
    left: AtomicUsize,
}

impl Faults for Ends {
    fn check(&self, point: IoPoint) -> io::Result<()> {
        let reached =
            point != IoPoint::Read && self.left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_err();
        if reached { Err(io::Error::other("the machine stops")) } else { Ok(()) }
    }
}

/// The rows of a test group: those of every second bucket, and its journal.
fn group(db: &DataDb, group: GroupId, kept_max: usize) -> GroupRows {
    let mut ranges = vec![(Cf::Jrnl, keys::jrnl(group, 0).to_vec(), keys::jrnl(group, u64::MAX).to_vec())];
    for bucket in (u16::try_from(group.0 % 2).unwrap()..8).step_by(2) {
        let from = bucket.to_be_bytes();
        ranges.extend([Cf::Msg, Cf::Chan].map(|cf| (cf, from.to_vec(), keys::prefix_end(&from))));
    }
    let cursors = keys::sys(SysKind::Cursors, group);
    ranges.push((Cf::Sys, cursors.to_vec(), keys::prefix_end(&cursors)));
    let GroupRows { place } = GroupRows::new(db, group, ranges, vec![Bucket::from_index(1).unwrap()]);
    let place = Arc::into_inner(place).unwrap();
    GroupRows { place: Arc::new(GroupRanges { kept_max, ..place }) }
}

/// Writes rows in all ranges of a group. Each value contains `word`.
fn fill(db: &DataDb, group: GroupId, word: &str, rows: u64) {
    let mut batch = Batch::new();
    for number in 0..rows {
        batch.put(Cf::Jrnl, keys::jrnl(group, number), format!("{word} {number}"));
        let bucket = u16::try_from(u64::from(group.0 % 2) + number % 4 * 2).unwrap();
        let key = [&bucket.to_be_bytes()[..], &number.to_be_bytes()].concat();
        batch.put(Cf::Msg, &key, format!("{word} {}", "text ".repeat(50)));
        batch.put(Cf::Chan, &key, word);
    }
    batch.put(Cf::Sys, keys::sys(SysKind::Cursors, group), word);
    batch.put(Cf::Sys, keys::sys(SysKind::Applied, group), format!("{word} at {rows}"));
    db.write(&batch).unwrap();
}

/// All rows of a group, and its applied record.
fn all(rows: &GroupRows) -> (Vec<u8>, Option<Bytes>) {
    let mut all = Vec::new();
    let record = rows.send(|frame| {
        all.extend_from_slice(&frame);
        true
    });
    (all, record.unwrap())
}

fn travel(from: &GroupRows, to: &GroupRows) -> (Staged, Bytes) {
    let mut frames = Vec::new();
    let record = from.send(|frame| {
        frames.push(frame);
        true
    });
    let mut frames = frames.into_iter();
    (to.receive(|| frames.next()).unwrap(), record.unwrap().unwrap())
}

fn folders(path: &Path) -> usize {
    fs::read_dir(path).unwrap().filter(|file| file.as_ref().unwrap().file_name().to_string_lossy().starts_with(FOLDER)).count()
}

#[test]
fn a_copy_replaces_its_group_and_nothing_else() {
    let folders_of = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let [source, target] = [0, 1].map(|at| DataDb::open(folders_of[at].path(), &Options::default()).unwrap());
    fill(&source, GROUP, "new", 3_000);
    fill(&source, OTHER, "theirs", 10);
    fill(&target, GROUP, "old", 5_000);
    fill(&target, OTHER, "ours", 10);
    let before = all(&group(&target, OTHER, 0));
    for kept_max in [0, 200_000, usize::MAX] {
        let (from, to) = (group(&source, GROUP, kept_max), group(&target, GROUP, kept_max));
        let changes = target.changes(Listed::Logs, Bucket::from_index(1).unwrap());
        let version = target.version(b"any");
        let (staged, record) = travel(&from, &to);
        assert_eq!((folders(target.path()), record.as_ref()), (usize::from(kept_max < usize::MAX), &b"new at 3000"[..]));
        // One file for each column family, whatever the number of buckets: with too many new files RocksDB stops all writes.
        let tables = staged.folder.as_ref().map_or(0, |folder| fs::read_dir(&folder.path).unwrap().count());
        assert_eq!(tables, if kept_max < usize::MAX { 3 } else { 0 });
        assert_eq!(target.stats().files_bytes < target.arrived_bytes(), kept_max < usize::MAX);
        to.install(staged, &record).unwrap();
        assert!(all(&to) == all(&from), "the copy differs with {kept_max}");
        assert!(all(&group(&target, OTHER, 0)) == before, "rows of another group have changed");
        assert!(target.changes(Listed::Logs, Bucket::from_index(1).unwrap()) > changes);
        assert!(target.version(b"any") > version, "every channel may have changed");
        assert_eq!((folders(target.path()), target.stats().files_bytes), (0, target.arrived_bytes()));
        fill(&target, GROUP, "old", 4_000);
    }
}

#[test]
fn a_machine_that_stops_anywhere_has_the_old_group_or_the_new_one() {
    let source_folder = tempfile::tempdir().unwrap();
    let source = DataDb::open(source_folder.path(), &Options::default()).unwrap();
    fill(&source, GROUP, "new", 1_000);
    let new = all(&group(&source, GROUP, 0));
    for kept_max in [0, usize::MAX] {
        let mut outcomes = Vec::new();
        for step in 0.. {
            let folder = tempfile::tempdir().unwrap();
            let ends = Arc::new(Ends { left: AtomicUsize::new(usize::MAX) });
            let target = DataDb::open(folder.path(), &Options::default().with_faults(ends.clone())).unwrap();
            fill(&target, GROUP, "old", 2_000);
            fill(&target, OTHER, "ours", 10);
            target.flush().unwrap();
            let (old, others) = (all(&group(&target, GROUP, 0)), all(&group(&target, OTHER, 0)));
            let to = group(&target, GROUP, kept_max);
            let (staged, record) = travel(&group(&source, GROUP, 0), &to);
            ends.left.store(step, Ordering::Relaxed);
            let done = to.install(staged, &record).is_ok();

            // `resume` may also be interrupted at any step. Testing this for one value of `step` is enough.
            let mut left = left_by(folder.path()).unwrap();
            for again in (if step == 3 { 0 } else { 99 }).. {
                let ends = Arc::new(Ends { left: AtomicUsize::new(again) });
                let target = DataDb::open(left.path(), &Options::default().with_faults(ends)).unwrap();
                if group(&target, GROUP, kept_max).resume().is_ok() {
                    break;
                }
                left = left_by(left.path()).unwrap();
            }
            let target = DataDb::open(left.path(), &Options::default()).unwrap();
            let found = all(&group(&target, GROUP, 0));
            assert!(found == new || (found == old && !done), "neither the old nor the new state after step {step}");
            assert!(all(&group(&target, OTHER, 0)) == others);
            assert_eq!(folders(left.path()), 0, "files stay after step {step}");
            outcomes.push(found == new);
            if done {
                break;
            }
        }
        // Steps: mark, its flush, files of two column families and the journal, last batch, its flush. A small copy needs only one batch.
        let expected: &[bool] = if kept_max == 0 { &[false, false, true, true, true, true, true, true] } else { &[false, false, true] };
        assert_eq!(outcomes, expected);
    }
}

#[test]
fn frames_of_another_kind_are_refused_and_leave_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let db = DataDb::open(folder.path(), &Options::default()).unwrap();
    let rows = group(&db, GROUP, 0);
    let row = |cf, key: &[u8]| {
        let mut out = Vec::new();
        Row { cf, key, value: b"v" }.write(&mut out);
        out
    };
    let own = row(Cf::Chan, &[0, 1, 5]);
    for wrong in [vec![9], vec![1, 0, 0, 0, 200, 1], row(Cf::Chan, &[0, 2, 5]), row(Cf::Meta, &[0, 1]), [&own[..], &own].concat()] {
        let mut frames = [own.clone(), wrong].into_iter().map(Bytes::from);
        assert!(rows.receive(|| frames.next()).is_err());
        assert_eq!(folders(folder.path()), 0);
    }
}

#[test]
fn a_copy_leaves_the_reserve_of_the_disk_free() {
    let folders_of = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let source = DataDb::open(folders_of[0].path(), &Options::default()).unwrap();
    fill(&source, GROUP, "new", 1_000);
    let options = Options { disk_reserve_bytes: u64::MAX, ..Options::default() };
    let target = DataDb::open(folders_of[1].path(), &options).unwrap();
    fill(&target, GROUP, "old", 10);
    let mut frames = Vec::new();
    group(&source, GROUP, 0)
        .send(|frame| {
            frames.push(frame);
            true
        })
        .unwrap();
    let receive = |kept_max| {
        let (mut read, mut frames) = (0, frames.iter().cloned());
        let received = group(&target, GROUP, kept_max).receive(|| frames.next().inspect(|_| read += 1));
        (received.err().map(|error| error.to_string()), read)
    };
    assert_eq!(receive(usize::MAX), (None, frames.len()), "a small copy needs no files");
    let (why, read) = receive(0);
    assert!(why.as_ref().is_some_and(|why| why.contains("storage.diskReserve")) && read > 0, "{why:?}");
    assert_eq!((folders(target.path()), target.refuses_copies()), (0, why.clone()), "the refused copy leaves no files");
    assert_eq!(receive(usize::MAX), (why, 0), "the next copy is refused without reading");
}

/// A later release must be able to resume an installation that this release has begun.
#[test]
fn a_mark_keeps_its_shape() {
    let mark = Mark { folder: b"copy-3.0", record: b"r", kept: b"" }.encode();
    assert_eq!(mark, b"\x01\0\0\0\x08copy-3.0\0\0\0\x01r\0\0\0\0");
    assert!(Mark::decode(&mark).is_some_and(|mark| mark.folder == b"copy-3.0" && mark.record == b"r"));
    assert!(Mark::decode(&mark[..9]).is_none() && Mark::decode(&[&mark[..], b"1"].concat()).is_none());
}

#[test]
fn a_trim_during_a_copy_does_not_change_it() {
    let folder = tempfile::tempdir().unwrap();
    let db = DataDb::open(folder.path(), &Options::default()).unwrap();
    let (bucket, channel) = (Bucket::from_index(1).unwrap(), keys::ChannelNumber(1));
    let index = keys::idx_client_no(bucket, channel, keys::ClientNo { number: 1, payload: 1 });
    let mut batch = Batch::new();
    // The message fills the first frame, so the index is read after that frame was sent.
    batch.put(Cf::Msg, keys::msg(bucket, channel, 1), vec![1; COPY_FRAME_BYTES]);
    batch.put(Cf::Idx, index, 1_u64.to_be_bytes());
    db.write(&batch).unwrap();
    let rows = GroupRows::new(&db, GROUP, [Cf::Msg, Cf::Idx].map(|cf| (cf, vec![0, 1], vec![0, 2])), vec![bucket]);
    let compact = || {
        db.flush().unwrap();
        db.compact(Cf::Idx, &[0], &[1]);
    };
    let (before, mut sent) = (all(&rows).0, Vec::new());
    rows.send(|frame| {
        db.trimmed(bucket, channel, 2);
        compact();
        sent.extend_from_slice(&frame);
        true
    })
    .unwrap();
    assert!(sent == before, "the index row is missing");
    compact();
    assert_eq!(db.get(Cf::Idx, index).unwrap(), None, "it is dropped after the copy");
}
