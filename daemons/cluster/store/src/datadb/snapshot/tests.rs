use std::sync::atomic::AtomicUsize;

use wk_testkit::crash_copy::copy_as_if_killed;

use super::*;
use crate::fault::FaultInjector;
use crate::options::Options;

const GROUP: GroupId = GroupId(3);
const OTHER: GroupId = GroupId(4);

/// Lets `remaining` writing I/O calls succeed, and fails all later ones.
#[derive(Debug)]
struct FailAfter {
    remaining: AtomicUsize,
}

impl FaultInjector for FailAfter {
    fn check(&self, point: IoPoint) -> io::Result<()> {
        let is_exhausted = point != IoPoint::Read
            && self
                .remaining
                .try_update(Ordering::Relaxed, Ordering::Relaxed, |remaining| remaining.checked_sub(1))
                .is_err();
        if is_exhausted { Err(io::Error::other("the machine stops")) } else { Ok(()) }
    }
}

/// The rows of a test group: those of every second bucket, and its journal.
fn group_rows(db: &DataDb, group: GroupId, inline_bytes_max: usize) -> GroupRows {
    let mut ranges = vec![(Cf::Jrnl, keys::jrnl(group, 0).to_vec(), keys::jrnl(group, u64::MAX).to_vec())];
    for bucket in (u16::try_from(group.0 % 2).unwrap()..8).step_by(2) {
        let from = bucket.to_be_bytes();
        ranges.extend([Cf::Msg, Cf::Chan].map(|cf| (cf, from.to_vec(), keys::prefix_end(&from))));
    }
    let cursors = keys::sys(SysKind::Cursors, group);
    ranges.push((Cf::Sys, cursors.to_vec(), keys::prefix_end(&cursors)));
    let GroupRows { inner } = GroupRows::new(db, group, ranges, vec![Bucket::from_index(1).unwrap()]);
    let inner = Arc::into_inner(inner).unwrap();
    GroupRows { inner: Arc::new(GroupRanges { inline_bytes_max, ..inner }) }
}

/// Writes rows in all ranges of a group. Each value contains `label`.
fn fill(db: &DataDb, group: GroupId, label: &str, rows: u64) {
    let mut batch = Batch::new();
    for number in 0..rows {
        batch.put(Cf::Jrnl, keys::jrnl(group, number), format!("{label} {number}"));
        let bucket = u16::try_from(u64::from(group.0 % 2) + number % 4 * 2).unwrap();
        let key = [&bucket.to_be_bytes()[..], &number.to_be_bytes()].concat();
        batch.put(Cf::Msg, &key, format!("{label} {}", "text ".repeat(50)));
        batch.put(Cf::Chan, &key, label);
    }
    batch.put(Cf::Sys, keys::sys(SysKind::Cursors, group), label);
    batch.put(Cf::Sys, keys::sys(SysKind::Applied, group), format!("{label} at {rows}"));
    db.write(&batch).unwrap();
}

/// All rows of a group, and its applied record.
fn export_all(rows: &GroupRows) -> (Vec<u8>, Option<Bytes>) {
    let mut bytes = Vec::new();
    let record = rows.export_frames(|frame| {
        bytes.extend_from_slice(&frame);
        true
    });
    (bytes, record.unwrap())
}

fn transfer(from: &GroupRows, to: &GroupRows) -> (StagedSnapshot, Bytes) {
    let mut frames = Vec::new();
    let record = from.export_frames(|frame| {
        frames.push(frame);
        true
    });
    let mut frames = frames.into_iter();
    (to.stage_frames(|| frames.next()).unwrap(), record.unwrap().unwrap())
}

fn staging_dir_count(path: &Path) -> usize {
    fs::read_dir(path)
        .unwrap()
        .filter(|file| file.as_ref().unwrap().file_name().to_string_lossy().starts_with(STAGING_PREFIX))
        .count()
}

#[test]
fn snapshot_replaces_only_its_own_group() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let [source, target] = [0, 1].map(|index| DataDb::open(dirs[index].path(), &Options::default()).unwrap());
    fill(&source, GROUP, "new", 3_000);
    fill(&source, OTHER, "theirs", 10);
    fill(&target, GROUP, "old", 5_000);
    fill(&target, OTHER, "ours", 10);
    let before = export_all(&group_rows(&target, OTHER, 0));
    for inline_bytes_max in [0, 200_000, usize::MAX] {
        let from = group_rows(&source, GROUP, inline_bytes_max);
        let to = group_rows(&target, GROUP, inline_bytes_max);
        let list_version = target.list_version(ListKind::ChannelLogs, Bucket::from_index(1).unwrap());
        let channel_version = target.channel_version(b"any");
        let (staged, record) = transfer(&from, &to);
        assert_eq!(
            (staging_dir_count(target.path()), record.as_ref()),
            (usize::from(inline_bytes_max < usize::MAX), &b"new at 3000"[..])
        );
        // One file for each column family, whatever the number of buckets: with too many new files RocksDB stops all
        // writes.
        let tables = staged.dir.as_ref().map_or(0, |dir| fs::read_dir(&dir.path).unwrap().count());
        assert_eq!(tables, if inline_bytes_max < usize::MAX { 3 } else { 0 });
        assert_eq!(target.stats().files_bytes < target.stored_and_staged_bytes(), inline_bytes_max < usize::MAX);
        to.install(staged, &record).unwrap();
        assert!(export_all(&to) == export_all(&from), "the copy differs with {inline_bytes_max}");
        assert!(export_all(&group_rows(&target, OTHER, 0)) == before, "rows of another group have changed");
        assert!(target.list_version(ListKind::ChannelLogs, Bucket::from_index(1).unwrap()) > list_version);
        assert!(target.channel_version(b"any") > channel_version, "every channel may have changed");
        assert_eq!(
            (staging_dir_count(target.path()), target.stats().files_bytes),
            (0, target.stored_and_staged_bytes())
        );
        fill(&target, GROUP, "old", 4_000);
    }
}

#[test]
fn install_is_atomic_across_a_crash_at_any_step() {
    let source_dir = tempfile::tempdir().unwrap();
    let source = DataDb::open(source_dir.path(), &Options::default()).unwrap();
    fill(&source, GROUP, "new", 1_000);
    let new = export_all(&group_rows(&source, GROUP, 0));
    for inline_bytes_max in [0, usize::MAX] {
        let mut outcomes = Vec::new();
        for step in 0.. {
            let dir = tempfile::tempdir().unwrap();
            let faults = Arc::new(FailAfter { remaining: AtomicUsize::new(usize::MAX) });
            let target = DataDb::open(dir.path(), &Options::default().with_faults(faults.clone())).unwrap();
            fill(&target, GROUP, "old", 2_000);
            fill(&target, OTHER, "ours", 10);
            target.flush().unwrap();
            let old = export_all(&group_rows(&target, GROUP, 0));
            let others = export_all(&group_rows(&target, OTHER, 0));
            let to = group_rows(&target, GROUP, inline_bytes_max);
            let (staged, record) = transfer(&group_rows(&source, GROUP, 0), &to);
            faults.remaining.store(step, Ordering::Relaxed);
            let is_installed = to.install(staged, &record).is_ok();

            // `resume_install` may also be interrupted at any step. Testing this for one value of `step` is enough.
            let mut crash_image = copy_as_if_killed(dir.path()).unwrap();
            for resume_step in (if step == 3 { 0 } else { 99 }).. {
                let faults = Arc::new(FailAfter { remaining: AtomicUsize::new(resume_step) });
                let target = DataDb::open(crash_image.path(), &Options::default().with_faults(faults)).unwrap();
                if group_rows(&target, GROUP, inline_bytes_max).resume_install().is_ok() {
                    break;
                }
                crash_image = copy_as_if_killed(crash_image.path()).unwrap();
            }
            let target = DataDb::open(crash_image.path(), &Options::default()).unwrap();
            let found = export_all(&group_rows(&target, GROUP, 0));
            assert!(
                found == new || (found == old && !is_installed),
                "neither the old nor the new state after step {step}"
            );
            assert!(export_all(&group_rows(&target, OTHER, 0)) == others);
            assert_eq!(staging_dir_count(crash_image.path()), 0, "a staging folder is left after step {step}");
            outcomes.push(found == new);
            if is_installed {
                break;
            }
        }
        // Steps: marker, its flush, files of two column families and the journal, last batch, its flush. A small
        // snapshot needs only one batch.
        let expected: &[bool] = if inline_bytes_max == 0 {
            &[false, false, true, true, true, true, true, true]
        } else {
            &[false, false, true]
        };
        assert_eq!(outcomes, expected);
    }
}

#[test]
fn invalid_frames_are_refused_and_leave_no_files() {
    let dir = tempfile::tempdir().unwrap();
    let db = DataDb::open(dir.path(), &Options::default()).unwrap();
    let rows = group_rows(&db, GROUP, 0);
    let row = |cf, key: &[u8]| {
        let mut out = Vec::new();
        Row { cf, key, value: b"v" }.encode(&mut out);
        out
    };
    let valid = row(Cf::Chan, &[0, 1, 5]);
    for invalid in [
        vec![9],
        vec![1, 0, 0, 0, 200, 1],
        row(Cf::Chan, &[0, 2, 5]),
        row(Cf::Meta, &[0, 1]),
        [&valid[..], &valid].concat(),
    ] {
        let mut frames = [valid.clone(), invalid].into_iter().map(Bytes::from);
        assert!(rows.stage_frames(|| frames.next()).is_err());
        assert_eq!(staging_dir_count(dir.path()), 0);
    }
}

#[test]
fn snapshot_is_refused_when_disk_reserve_is_reached() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let source = DataDb::open(dirs[0].path(), &Options::default()).unwrap();
    fill(&source, GROUP, "new", 1_000);
    let options = Options { disk_reserve_bytes: u64::MAX, ..Options::default() };
    let target = DataDb::open(dirs[1].path(), &options).unwrap();
    fill(&target, GROUP, "old", 10);
    let mut frames = Vec::new();
    group_rows(&source, GROUP, 0)
        .export_frames(|frame| {
            frames.push(frame);
            true
        })
        .unwrap();
    let receive = |inline_bytes_max| {
        let mut frames_read = 0;
        let mut frames = frames.iter().cloned();
        let received =
            group_rows(&target, GROUP, inline_bytes_max).stage_frames(|| frames.next().inspect(|_| frames_read += 1));
        (received.err().map(|error| error.to_string()), frames_read)
    };
    assert_eq!(receive(usize::MAX), (None, frames.len()), "a small copy needs no files");
    let (reason, frames_read) = receive(0);
    assert!(reason.as_ref().is_some_and(|reason| reason.contains("storage.diskReserve")), "{reason:?}");
    assert!(frames_read > 0, "{reason:?}");
    assert_eq!(
        (staging_dir_count(target.path()), target.snapshot_refusal()),
        (0, reason.clone()),
        "the refused copy leaves no files"
    );
    assert_eq!(receive(usize::MAX), (reason, 0), "the next copy is refused without reading");
}

/// A later release must be able to resume an installation that this release has begun.
#[test]
fn install_marker_format_is_stable() {
    let marker = InstallMarker { dir: b"copy-3.0", applied_record: b"r", inline_rows: b"" }.encode();
    assert_eq!(marker, b"\x01\0\0\0\x08copy-3.0\0\0\0\x01r\0\0\0\0");
    assert!(
        InstallMarker::decode(&marker).is_some_and(|marker| marker.dir == b"copy-3.0" && marker.applied_record == b"r")
    );
    assert!(InstallMarker::decode(&marker[..9]).is_none());
    assert!(InstallMarker::decode(&[&marker[..], b"1"].concat()).is_none());
}

#[test]
fn concurrent_trim_does_not_change_the_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let db = DataDb::open(dir.path(), &Options::default()).unwrap();
    let bucket = Bucket::from_index(1).unwrap();
    let channel = keys::ChannelNumber(1);
    let index_key = keys::idx_client_msg_no(bucket, channel, keys::ClientMsgHash { msg_no_hash: 1, payload_hash: 1 });
    let mut batch = Batch::new();
    // The message fills the first frame, so the index is read after that frame was sent.
    batch.put(Cf::Msg, keys::msg(bucket, channel, 1), vec![1; SNAPSHOT_FRAME_BYTES]);
    batch.put(Cf::Idx, index_key, 1_u64.to_be_bytes());
    db.write(&batch).unwrap();
    let rows = GroupRows::new(&db, GROUP, [Cf::Msg, Cf::Idx].map(|cf| (cf, vec![0, 1], vec![0, 2])), vec![bucket]);
    let compact = || {
        db.flush().unwrap();
        db.compact(Cf::Idx, &[0], &[1]);
    };
    let before = export_all(&rows).0;
    let mut sent = Vec::new();
    rows.export_frames(|frame| {
        db.record_trim(bucket, channel, 2);
        compact();
        sent.extend_from_slice(&frame);
        true
    })
    .unwrap();
    assert!(sent == before, "the index row is missing");
    compact();
    assert_eq!(db.get(Cf::Idx, index_key).unwrap(), None, "it is dropped after the copy");
}
