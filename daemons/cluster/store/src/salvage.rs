//! Copies the readable rows of a damaged database into a new one. The damaged database is only read.
//!
//! RocksDB cannot skip a damaged block. So it gets a scratch folder with links to the intact table files, and with
//! copies of the others in which the damaged blocks are empty. If whole files are lost, or the manifest is, RocksDB
//! writes a new manifest there for the remaining files.

use std::fs::{self, File};
use std::io::{self, BufWriter};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use rocksdb::{DBRecoveryMode, FlushOptions, Options as DbOptions, WaitForCompactOptions, WriteBatch, WriteOptions};
use wk_sst::{TableError, is_media_error};

use crate::cf::Cf;
use crate::damage::{Damage, Database};
use crate::error::{EngineError, OpenError};
use crate::limits::WRITER_BATCH_BYTES_MAX;
use crate::options::Options;
use crate::rocksdb_options::{self, Db};
use crate::verify::check_file;
use crate::zero_fill::ZeroFillReader;
use crate::{dir, recovery};

/// Subfolder of the new database, which is removed at the end.
const SCRATCH_DIR: &str = "salvage";

/// A file of which not everything could be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostFile {
    pub damage: Damage,
    /// Column family of a table file, if it is known.
    pub family: Option<String>,
    /// Number of damaged blocks in a table file whose other blocks were copied.
    pub blocks: Option<usize>,
}

impl LostFile {
    /// Names the kinds of data that the file may have had, for an operator. Empty: it had no rows.
    pub fn contents(&self) -> String {
        if self.damage.database == Database::Log {
            return "the newest changes".to_owned();
        }
        match Cf::ALL.into_iter().find(|cf| self.family.as_deref() == Some(cf.name())) {
            Some(cf) => cf.contents(),
            None if dir::is_table(&self.damage.file) => "data of an unknown kind".to_owned(),
            None => String::new(),
        }
    }
}

/// Creates a database in `target` with all rows that can be read in `source`. A database that is there is replaced.
/// `on_progress` is called with the size of each read; all data are read twice. Blocks until they are on disk.
///
/// Where a row is lost, an older version may take its place, also of a row that was deleted.
///
/// # Errors
/// `target` cannot be written, or `source` cannot be read for another reason than damage.
pub fn salvage(
    database: Database,
    source: &Path,
    target: &Path,
    options: &Options,
    on_progress: &mut dyn FnMut(u64),
) -> Result<Vec<LostFile>, OpenError> {
    let scratch = target.join(SCRATCH_DIR);
    let mut salvage = Salvage { database, source, scratch: &scratch, lost: Vec::new(), on_progress };
    salvage.run(target, options).map_err(|cause| OpenError::Salvage {
        from: source.into(),
        to: target.into(),
        source: cause,
    })?;
    Ok(salvage.lost)
}

struct Salvage<'a> {
    database: Database,
    source: &'a Path,
    scratch: &'a Path,
    lost: Vec<LostFile>,
    on_progress: &'a mut dyn FnMut(u64),
}

impl Salvage<'_> {
    fn run(&mut self, target: &Path, options: &Options) -> Result<(), EngineError> {
        if self.scratch.exists() {
            fs::remove_dir_all(self.scratch)?;
        }
        fs::create_dir_all(self.scratch)?;
        dir::remove_database(target)?;
        for file in dir::database_files(self.source)? {
            self.stage(&file)?;
        }
        let readable = self.open_scratch()?;
        let (mut db_options, families) = rocksdb_options::for_database(self.database, options, target);
        db_options.create_if_missing(true);
        let new = Db::open_cf_descriptors(&db_options, target, families)?;
        if let Some(readable) = readable {
            self.copy_rows(&readable, &new)?;
        }
        Ok(fs::remove_dir_all(self.scratch)?)
    }

    /// Puts the readable part of a file into the scratch folder.
    fn stage(&mut self, file: &Path) -> io::Result<()> {
        let staged = self.scratch.join(dir::file_name(file));
        let cause = check_file(file, &mut |bytes| {
            (self.on_progress)(bytes);
            Ok(())
        })?;
        let mut blocks = None;
        if !dir::is_table(file) {
            match ZeroFillReader::open(file, 0).and_then(|mut input| io::copy(&mut input, &mut File::create(&staged)?))
            {
                Err(error) if !is_media_error(&error) => return Err(error),
                _ => {}
            }
        } else if cause.is_none() {
            symlink(std::path::absolute(file)?, &staged)?;
        } else {
            let copy = BufWriter::new(File::create(&staged)?);
            match File::open(file).map_err(TableError::Io).and_then(|input| wk_sst::copy_readable(input, copy)) {
                Ok(damaged_blocks) => blocks = Some(damaged_blocks),
                Err(TableError::Io(error)) if !is_media_error(&error) => return Err(error),
                Err(_) => fs::remove_file(&staged)?,
            }
        }
        cause.into_iter().for_each(|cause| self.add_lost(file.into(), cause, blocks));
        Ok(())
    }

    fn add_lost(&mut self, file: PathBuf, cause: String, blocks: Option<usize>) {
        if !self.lost.iter().any(|lost| lost.damage.file == file) {
            self.lost.push(LostFile { damage: Damage { database: self.database, file, cause }, family: None, blocks });
        }
    }

    /// Opens the staged files. `None`: there are no rows.
    fn open_scratch(&mut self) -> Result<Option<Db>, EngineError> {
        // Without the options of the families, RocksDB reads no filters, which may be damaged.
        let scratch = self.scratch;
        let mut db_options = rocksdb_options::file_options(scratch);
        db_options.set_wal_recovery_mode(DBRecoveryMode::SkipAnyCorruptedRecord);
        let open = |db_options: &DbOptions| open_read_only(db_options, scratch);
        // RocksDB would skip the zeros of a bad sector, and so forget files.
        let is_manifest_intact =
            self.lost.iter().all(|lost| Some(&lost.damage.file) != dir::manifest(self.source).as_ref());
        let families = self.database.families();
        let is_complete = |db: &Db| {
            families.iter().all(|family| db.cf_handle(family).is_some())
                && (dir::unlisted_tables(db).is_empty() || !dir::has_torn_manifest(scratch))
        };
        // This lists the tables even if some are missing.
        let mut lenient = db_options.clone();
        lenient.set_paranoid_checks(false);
        for table in open(&lenient).and_then(|db| db.live_files()).unwrap_or_default() {
            let file = dir::table_path(self.source, &table);
            if !file.exists() && !dir::has_torn_manifest(scratch) {
                self.add_lost(file.clone(), "it is missing".into(), None);
            }
            for lost in self.lost.iter_mut().filter(|lost| lost.damage.file == file) {
                lost.family = Some(table.column_family_name.clone());
            }
        }
        let mut opened = open(&db_options);
        if is_manifest_intact && opened.as_ref().is_err_and(|error| recovery::lacks_closed_log(scratch, error)) {
            // This makes the manifest forget the closed log files. The caller finds the loss, as a start does.
            let mut untracked = db_options.clone();
            untracked.set_disable_auto_compactions(true);
            opened = open_writable(&untracked, scratch).map(drop).and_then(|()| open(&db_options));
        }
        let opened = opened.map_err(|error| dir::diagnose(self.database, scratch, error));
        let failure = match opened.and_then(|db| dir::check_table_sizes(self.database, &db).map(|()| db)) {
            Ok(db) if is_manifest_intact && is_complete(&db) => return Ok(Some(limit_level0(db, db_options)?)),
            Ok(_) => dir::manifest(self.source).map(|manifest| (manifest, "it is truncated".to_owned())),
            Err(OpenError::Damaged(damage)) => Some((self.source.join(dir::file_name(&damage.file)), damage.cause)),
            // A new manifest would leave out the files that cannot be opened at the moment.
            Err(OpenError::Engine { source, .. }) if dir::holds_data(scratch) => return Err(source),
            Err(_) => None,
        };
        if let Some((file, cause)) = failure {
            self.add_lost(file, cause, None);
        }
        if !dir::holds_data(scratch) {
            return Ok(None);
        }
        if self.database == Database::Log {
            add_table_for_each_family(scratch, &families)?;
        }
        Db::repair(&db_options, scratch)?;
        Ok(Some(limit_level0(open(&db_options)?, db_options)?))
    }

    fn copy_rows(&mut self, readable: &Db, new: &Db) -> Result<(), rocksdb::Error> {
        let mut write_options = WriteOptions::default();
        write_options.disable_wal(true);
        for family in self.database.families() {
            let Some(from) = readable.cf_handle(family) else { continue };
            let Some(to) = new.cf_handle(family) else { continue };
            let mut iter = readable.raw_iterator_cf(from);
            let mut batch = WriteBatch::default();
            iter.seek_to_first();
            while let Some((key, value)) = iter.item() {
                batch.put_cf(to, key, value);
                iter.next();
                if batch.size_in_bytes() >= WRITER_BATCH_BYTES_MAX || !iter.valid() {
                    (self.on_progress)(batch.size_in_bytes() as u64);
                    new.write_opt(std::mem::take(&mut batch), &write_options)?;
                }
            }
            iter.status()?;
            new.flush_cf_opt(to, &FlushOptions::default())?;
        }
        Ok(())
    }
}

/// A new manifest has only the column families that have a table file, and RocksDB drops the batches of the log that
/// touch another one. So each family gets a file without rows, from a new database.
fn add_table_for_each_family(scratch: &Path, families: &[&str]) -> Result<(), EngineError> {
    /// Above the numbers of all real files.
    const FIRST_FILE_NUMBER: u64 = 1 << 40;
    let mut db_options = DbOptions::default();
    db_options.create_if_missing(true);
    db_options.create_missing_column_families(true);
    let db = Db::open_cf(&db_options, scratch.join("families"), families)?;
    for family in families.iter().filter_map(|name| db.cf_handle(name)) {
        // No row has this key.
        db.delete_cf(family, [0])?;
        db.flush_cf(family)?;
    }
    for (number, table) in (FIRST_FILE_NUMBER..).zip(db.live_files()?) {
        fs::copy(dir::table_path(db.path(), &table), scratch.join(format!("{number}.sst")))?;
    }
    Ok(())
}

fn open_read_only(db_options: &DbOptions, path: &Path) -> Result<Db, rocksdb::Error> {
    let mut db_options = db_options.clone();
    // Without this option, RocksDB crashes if the manifest lists a closed log file.
    db_options.set_track_and_verify_wals_in_manifest(true);
    Db::open_cf_for_read_only(&db_options, path, Db::list_cf(&db_options, path)?, false)
}

/// RocksDB deletes only the links in the scratch folder, and never changes a table file.
fn open_writable(db_options: &DbOptions, scratch: &Path) -> Result<Db, rocksdb::Error> {
    let families = Db::list_cf(db_options, scratch)?.into_iter().map(|name| (name, db_options.clone()));
    Db::open_cf_with_opts(db_options, scratch, families)
}

/// An iterator opens all files of level 0 at once. There may be more of them than descriptors, because a damaged
/// database is not compacted, and a new manifest puts all files there. Then they are merged, a few at a time.
fn limit_level0(db: Db, mut db_options: DbOptions) -> Result<Db, rocksdb::Error> {
    let budget = rocksdb_options::descriptor_budget();
    if db.live_files()?.iter().filter(|table| table.level == 0).count() <= budget {
        return Ok(db);
    }
    let scratch = db.path().to_owned();
    drop(db);
    // The emptied blocks of a file lack some of the rows that its properties count.
    let merging = db_options.get_options_from_string(format!(
        "compaction_style=kCompactionStyleUniversal; level0_file_num_compaction_trigger={budget}; \
         compaction_verify_record_count=false; ttl=0; periodic_compaction_seconds=0; \
         compaction_options_universal={{max_merge_width={budget}; size_ratio={any}; max_size_amplification_percent={any}}}",
        any = i32::MAX
    ))?;
    open_writable(&merging, &scratch)?.wait_for_compact(&WaitForCompactOptions::default())?;
    open_read_only(&db_options, &scratch)
}
