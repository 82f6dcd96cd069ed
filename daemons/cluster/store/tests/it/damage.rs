//! Tests how damaged table files are found, survived and salvaged. This includes the tests of `wk-sst`.

use std::fs;
use std::io::Cursor;
use std::path::{Path, PathBuf};

use wk_store::{Batch, Cf, DataDb, Database, Direction, OpenError, Options, StoreError, salvage};
use wk_testkit::damage::{FileFault, damage_table, is_table, read_files};

const ROWS: u32 = 2_000;

fn write_rows(db: &DataDb, cf: Cf, keys: impl Iterator<Item = u32>) {
    let mut batch = Batch::new();
    keys.for_each(|key| batch.put(cf, key.to_be_bytes(), format!("{:40}", key.wrapping_mul(2_654_435_761))));
    db.write(&batch).unwrap();
    db.flush().unwrap();
}

/// Creates a database with [`ROWS`] rows in one table file of [`Cf::Meta`], and one row in [`Cf::Chan`].
fn create(dir: &Path) {
    let db = DataDb::open(dir, &Options::default()).unwrap();
    write_rows(&db, Cf::Chan, 0..1);
    write_rows(&db, Cf::Meta, 0..ROWS);
}

fn tables(dir: &Path) -> impl Iterator<Item = (PathBuf, Vec<u8>)> {
    read_files(dir).into_iter().filter(|(path, _)| is_table(path))
}

fn count_rows(db: &DataDb, cf: Cf) -> Result<u32, StoreError> {
    db.range(cf, [], [u8::MAX], Direction::Forward, usize::MAX).map(|rows| rows.len().try_into().unwrap())
}

fn is_intact(table: &[u8]) -> bool {
    wk_sst::check(Cursor::new(table)).unwrap().is_none()
}

#[test]
fn every_changed_byte_of_a_table_is_found() {
    let dir = tempfile::tempdir().unwrap();
    let db = DataDb::open(dir.path(), &Options::default()).unwrap();
    // Uncompressed, LZ4 and zstd blocks, with and without a filter, and a deleted range.
    for cf in [Cf::Idx, Cf::Jrnl, Cf::Meta, Cf::Meta] {
        write_rows(&db, cf, 0..200);
    }
    db.compact(Cf::Meta, &[], &[u8::MAX]);
    let mut batch = Batch::new();
    batch.delete_range(Cf::Jrnl, [0], [1]);
    db.write(&batch).unwrap();
    db.flush().unwrap();
    let first_release = Path::new(env!("CARGO_MANIFEST_DIR")).join("../testdata/folder/v2/cluster");
    for (path, mut table) in tables(dir.path()).chain(tables(&first_release)) {
        assert!(is_intact(&table), "{path:?}");
        assert!(!is_intact(&table[..table.len() - 1]), "{path:?}");
        assert!(!is_intact(&[]), "{path:?}");
        for offset in 0..table.len() {
            table[offset] ^= 1 << (offset % 8);
            assert!(!is_intact(&table), "byte {offset} of {} in {path:?}", table.len());
            table[offset] ^= 1 << (offset % 8);
        }
    }
}

#[test]
fn tables_of_all_releases_and_sizes_are_intact() {
    let temp = tempfile::tempdir().unwrap();
    let db = DataDb::open(temp.path(), &Options::default()).unwrap();
    // Enough for several partitions of the index and the filter.
    write_rows(&db, Cf::Idx, 0..50_000);
    for dir in [temp.path(), &Path::new(env!("CARGO_MANIFEST_DIR")).join("../testdata/folder")] {
        assert!(tables(dir).count() > 0);
        assert!(tables(dir).all(|(_, table)| is_intact(&table)));
    }
    let (_, mut table) = tables(temp.path()).max_by_key(|(_, table)| table.len()).unwrap();
    for offset in (table.len() - 80_000..table.len()).step_by(1_999) {
        table[offset] ^= 1;
        assert!(!is_intact(&table), "byte {offset} of {}", table.len());
        table[offset] ^= 1;
    }
}

#[test]
fn read_names_the_file_and_later_writes_succeed() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path());
    let file = damage_table(dir.path(), "meta").unwrap();
    let db = DataDb::open(dir.path(), &Options::default()).unwrap();
    let Err(StoreError::Damaged(damage)) = count_rows(&db, Cf::Meta) else { unreachable!("the read is not refused") };
    assert_eq!(damage.file, file);
    // A compaction would now read the damaged file, and fail all later writes.
    let write_overlapping_tables = |db: &DataDb| {
        (0..12).for_each(|_| write_rows(db, Cf::Meta, [0, ROWS].into_iter()));
        db.compact(Cf::Meta, &[], &[u8::MAX]);
        db.check_background_error().unwrap();
    };
    write_overlapping_tables(&db);
    drop(db);
    let mut options = Options::default();
    options.known_damage.push(damage);
    write_overlapping_tables(&DataDb::open(dir.path(), &options).unwrap());
}

#[test]
fn open_for_writing_deletes_no_table_if_current_is_missing() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path());
    let current = dir.path().join("CURRENT");
    let before = read_files(dir.path());
    fs::remove_file(&current).unwrap();
    let error = DataDb::open(dir.path(), &Options::default()).unwrap_err();
    assert!(matches!(&error, OpenError::Damaged(damage) if damage.file == current), "{error}");
    fs::write(&current, &before[&current]).unwrap();
    assert_eq!(count_rows(&DataDb::open(dir.path(), &Options::default()).unwrap(), Cf::Meta).unwrap(), ROWS);
}

/// Salvages a database after `damage`, which returns the damaged file. Returns the number of rows in [`Cf::Meta`].
fn salvage_after(damage: impl FnOnce(&Path) -> PathBuf) -> u32 {
    let old = tempfile::tempdir().unwrap();
    let new = tempfile::tempdir().unwrap();
    create(old.path());
    let file = damage(old.path());
    let before = read_files(old.path());
    let lost = salvage(Database::State, old.path(), new.path(), &Options::default(), &mut |_| {}).unwrap();
    assert_eq!(lost.iter().map(|lost| &lost.damage.file).collect::<Vec<_>>(), [&file]);
    assert!(read_files(old.path()) == before, "the old folder has changed");
    let db = DataDb::open(new.path(), &Options::default()).unwrap();
    assert_eq!(count_rows(&db, Cf::Chan).unwrap(), 1, "{file:?}");
    count_rows(&db, Cf::Meta).unwrap()
}

#[test]
fn salvage_loses_only_the_rows_that_cannot_be_read() {
    let kept = salvage_after(|dir| damage_table(dir, "meta").unwrap());
    assert!((ROWS - 100..ROWS).contains(&kept), "one block is lost: {kept}");
    for fault in [FileFault::Remove, FileFault::Empty, FileFault::Halve] {
        let damage = |file: PathBuf| fault.apply(&file).map(|()| file).unwrap();
        assert_eq!(salvage_after(|dir| damage(damage_table(dir, "meta").unwrap())), 0, "{fault:?}");
        assert_eq!(salvage_after(|dir| damage(dir.join("CURRENT"))), ROWS, "{fault:?}");
        let manifest = |dir: &Path| dir.join(fs::read_to_string(dir.join("CURRENT")).unwrap().trim());
        assert_eq!(salvage_after(|dir| damage(manifest(dir))), ROWS, "{fault:?}");
    }
}
