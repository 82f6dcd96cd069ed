//! Copies the readable rows of a damaged database into a new one. The damaged database is only read.
//!
//! RocksDB cannot skip a damaged block. So it gets a scratch folder with links to the intact table files, and with
//! copies of the others in which the damaged blocks are empty. If whole files are lost, or the manifest is, RocksDB
//! writes a new manifest there for the remaining files.

use std::fs::{self, File};
use std::io::{self, BufWriter};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use rocksdb::{DBRecoveryMode, FlushOptions, Options as DbOptions, WriteBatch, WriteOptions};
use wk_sst::{TableError, is_media_error};

use crate::damage::{Damage, Database};
use crate::error::{EngineError, OpenError};
use crate::folder;
use crate::limits::WRITER_BATCH_BYTES_MAX;
use crate::options::Options;
use crate::rocksdb_options::{self, Db};
use crate::verify::check_file;

/// Subfolder of the new database, which is removed at the end.
const SCRATCH_FOLDER: &str = "salvage";

/// A file of which not everything could be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostFile {
    pub damage: Damage,
    /// Column family of a table file, if it is known.
    pub family: Option<String>,
    /// Number of damaged blocks in a table file whose other blocks were copied.
    pub blocks: Option<usize>,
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
    let scratch = target.join(SCRATCH_FOLDER);
    let mut salvage = Salvage { database, source, scratch: &scratch, lost: Vec::new(), on_progress };
    let mut run = || -> Result<(), EngineError> {
        if scratch.exists() {
            fs::remove_dir_all(&scratch)?;
        }
        fs::create_dir_all(&scratch)?;
        folder::remove_database(target)?;
        folder::database_files(source)?.iter().try_for_each(|file| salvage.stage(file))?;
        let readable = salvage.open_scratch()?;
        let (mut db_options, families) = rocksdb_options::for_database(database, options, target);
        db_options.create_if_missing(true);
        let new = Db::open_cf_descriptors(&db_options, target, families)?;
        if let Some(readable) = readable {
            salvage.copy_rows(&readable, &new)?;
        }
        Ok(fs::remove_dir_all(&scratch)?)
    };
    run().map_err(|cause| OpenError::Salvage { from: source.into(), to: target.into(), source: cause })?;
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
    /// Puts the readable part of a file into the scratch folder.
    fn stage(&mut self, file: &Path) -> io::Result<()> {
        let staged = self.scratch.join(folder::file_name(file));
        let cause = check_file(file, &mut |bytes| {
            (self.on_progress)(bytes);
            Ok(())
        })?;
        let mut blocks = None;
        if !folder::is_table(file) {
            match File::open(file).and_then(|mut input| io::copy(&mut input, &mut File::create(&staged)?)) {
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
    fn open_scratch(&mut self) -> Result<Option<Db>, rocksdb::Error> {
        // Without the options of the families, RocksDB reads no filters, which may be damaged.
        let mut db_options = DbOptions::default();
        db_options.set_wal_recovery_mode(DBRecoveryMode::SkipAnyCorruptedRecord);
        let scratch = self.scratch;
        let open = |db_options: &DbOptions| {
            Db::open_cf_for_read_only(db_options, scratch, Db::list_cf(db_options, scratch)?, false)
        };
        let families = self.database.families();
        let is_complete = |db: &Db| {
            families.iter().all(|family| db.cf_handle(family).is_some())
                && (folder::unlisted_tables(db).is_empty() || !folder::has_torn_manifest(scratch))
        };
        // This lists the tables even if some are missing.
        let mut lenient = db_options.clone();
        lenient.set_paranoid_checks(false);
        for table in open(&lenient).and_then(|db| db.live_files()).unwrap_or_default() {
            let file = folder::table_path(self.source, &table);
            if !file.exists() && !folder::has_torn_manifest(scratch) {
                self.add_lost(file.clone(), "it is missing".into(), None);
            }
            let lost = self.lost.iter_mut().filter(|lost| lost.damage.file == file);
            lost.for_each(|lost| lost.family = Some(table.column_family_name.clone()));
        }
        let failure = match open(&db_options) {
            Ok(db) if is_complete(&db) => return Ok(Some(db)),
            Ok(_) => folder::manifest(self.source).map(|manifest| (manifest, "it is truncated".to_owned())),
            Err(error) => match folder::diagnose(self.database, scratch, error) {
                OpenError::Damaged(damage) => Some((self.source.join(folder::file_name(&damage.file)), damage.cause)),
                _ => None,
            },
        };
        failure.into_iter().for_each(|(file, cause)| self.add_lost(file, cause, None));
        if !folder::holds_data(scratch) {
            return Ok(None);
        }
        Db::repair(&db_options, scratch)?;
        open(&db_options).map(Some)
    }

    fn copy_rows(&mut self, readable: &Db, new: &Db) -> Result<(), rocksdb::Error> {
        let mut write_options = WriteOptions::default();
        write_options.disable_wal(true);
        for family in self.database.families() {
            let (Some(from), Some(to)) = (readable.cf_handle(family), new.cf_handle(family)) else { continue };
            let (mut iter, mut batch) = (readable.raw_iterator_cf(from), WriteBatch::default());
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
