//! RocksDB options of both databases. Numbers: [`crate::limits`]; reasons: `docs/internals/storage.md` §4.
//!
//! Filters and block cache speed up the two lookups for each message: whether it is known, and the last sequence number
//! of its channel. Indexes and filters take about 5 bytes for each message. They are divided into small blocks in the
//! block cache.

use std::fs::DirEntry;
use std::path::Path;

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, BlockBasedTablePinningTier, Cache, ColumnFamilyDescriptor,
    DBCompressionType, Options as DbOptions, SliceTransform,
};
use rustix::process::{Resource, getrlimit};

use crate::cf::Cf;
use crate::damage::Database;
use crate::index_gc::IndexGc;
use crate::limits::{
    DATA_WRITE_BUFFER_BYTES, DATA_WRITE_BUFFERS, DESCRIPTOR_SHARES, FILES_PER_OPENING_THREAD, MANIFEST_BYTES_MAX,
    OPENING_THREADS_MAX, RAFT_CACHE_BYTES, RAFT_WAL_BYTES_MAX, RAFT_WRITE_BUFFERS, SPARE_DESCRIPTORS,
};
use crate::options::Options;

/// Type of both databases.
pub(crate) type Db = rocksdb::DBWithThreadMode<rocksdb::SingleThreaded>;

/// Column family of the log entries in `raftdb`.
pub(crate) const LOG_CF: &str = "log";
/// Column family of votes, committed ids and purge positions in `raftdb`.
pub(crate) const RAFT_META_CF: &str = "rmeta";

/// Length of the prefix of `msg` keys: bucket and channel number. Unit: bytes.
const MSG_PREFIX_BYTES: usize = 10;
/// Fastest level of zstd. The window size is the default of RocksDB.
const ZSTD_LEVEL: i32 = 1;
const ZSTD_WINDOW_BITS: i32 = -14;
/// Part of a write buffer that is used for its bloom filter: about 10 bits for each index row.
const IDX_MEMTABLE_BLOOM_RATIO: f64 = 0.02;

/// Number of threads that open the table files of a database. RocksDB starts this many for every column family, even if
/// there is little to open: with its default of 16, each start of a new node created 150 threads.
fn opening_threads(files: usize) -> i32 {
    i32::try_from(files.div_ceil(FILES_PER_OPENING_THREAD)).unwrap_or(i32::MAX).clamp(1, OPENING_THREADS_MAX)
}

/// Number of table files in the folder of a database. Errors are ignored, because opening the database reports them.
fn table_file_count(path: &Path) -> usize {
    let is_table = |entry: &DirEntry| entry.path().extension().is_some_and(|e| e == "sst");
    std::fs::read_dir(path).map_or(0, |entries| entries.filter_map(Result::ok).filter(is_table).count())
}

/// Number of descriptors that one database may use.
pub(crate) fn descriptor_budget() -> usize {
    usize::try_from(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / DESCRIPTOR_SHARES).unwrap_or(usize::MAX)
}

/// Options with which the table files in `path` are opened. All stay open if possible, because reads are faster then.
pub(crate) fn file_options(path: &Path) -> DbOptions {
    let mut db_options = DbOptions::default();
    let tables = table_file_count(path);
    db_options.set_max_file_opening_threads(opening_threads(tables));
    if tables + SPARE_DESCRIPTORS > descriptor_budget() {
        db_options.set_max_open_files(i32::try_from(descriptor_budget()).unwrap_or(i32::MAX));
        // Each shard of the cache would keep at least one file open.
        db_options.set_table_cache_num_shard_bits(0);
    }
    db_options
}

fn common_options(options: &Options, path: &Path) -> DbOptions {
    let mut db_options = file_options(path);
    db_options.create_missing_column_families(true);
    db_options.set_max_background_jobs(options.background_jobs);
    db_options.set_paranoid_checks(true);
    db_options.set_write_buffer_manager(&options.write_buffers);
    db_options.set_keep_log_file_num(4);
    db_options.set_max_log_file_size(8 << 20);
    db_options.set_max_manifest_file_size(MANIFEST_BYTES_MAX);
    db_options.set_stats_dump_period_sec(0);
    db_options.set_stats_persist_period_sec(0);
    db_options.set_bytes_per_sync(1 << 20);
    db_options
}

/// Options and column families of a database in folder `path`.
pub(crate) fn for_database(
    database: Database,
    options: &Options,
    path: &Path,
) -> (DbOptions, Vec<ColumnFamilyDescriptor>) {
    match database {
        Database::State => (data_options(options, path), data_families(options, &IndexGc::default())),
        Database::Log => (raft_options(options, path), raft_families(options)),
    }
}

fn is_damaged(database: Database, options: &Options) -> bool {
    options.known_damage.iter().any(|damage| damage.database == database)
}

/// Options of `raftdb` in folder `path`. [`crate::recovery`] sets how its log is replayed.
pub(crate) fn raft_options(options: &Options, path: &Path) -> DbOptions {
    let mut db_options = common_options(options, path);
    db_options.set_max_total_wal_size(RAFT_WAL_BYTES_MAX);
    db_options
}

pub(crate) fn raft_families(options: &Options) -> Vec<ColumnFamilyDescriptor> {
    let cache = Cache::new_lru_cache(RAFT_CACHE_BYTES.get());
    [LOG_CF, RAFT_META_CF]
        .into_iter()
        .map(|name| {
            let mut cf_options = options_with_insert_hint(4);
            cf_options.set_write_buffer_size(options.log_buffer_bytes);
            cf_options.set_max_write_buffer_number(RAFT_WRITE_BUFFERS);
            cf_options.set_disable_auto_compactions(is_damaged(Database::Log, options));
            cf_options.set_compression_type(DBCompressionType::None);
            let mut table = BlockBasedOptions::default();
            table.set_block_cache(&cache);
            cf_options.set_block_based_table_factory(&table);
            ColumnFamilyDescriptor::new(name, cf_options)
        })
        .collect()
}

pub(crate) fn data_options(options: &Options, path: &Path) -> DbOptions {
    let mut db_options = common_options(options, path);
    db_options.set_atomic_flush(true);
    db_options.set_auto_tuned_ratelimiter(options.background_bytes_per_s, 100_000, 10);
    db_options
}

pub(crate) fn data_families(options: &Options, index_gc: &IndexGc) -> Vec<ColumnFamilyDescriptor> {
    let mut families = Vec::new();
    for cf in Cf::ALL {
        let mut cf_options = data_family_options(cf, options);
        cf_options.set_disable_auto_compactions(is_damaged(Database::State, options));
        if cf == Cf::Idx {
            cf_options.set_compaction_filter_factory(index_gc.clone());
        }
        families.push(ColumnFamilyDescriptor::new(cf.name(), cf_options));
    }
    families
}

/// Options for writing table files outside of the database, in the order of [`Cf::ALL`].
pub(crate) fn table_options(options: &Options) -> Vec<DbOptions> {
    Cf::ALL.into_iter().map(|cf| data_family_options(cf, options)).collect()
}

fn data_family_options(cf: Cf, options: &Options) -> DbOptions {
    let mut cf_options = options_with_insert_hint(insert_hint_prefix_bytes(cf));
    cf_options.set_write_buffer_size(DATA_WRITE_BUFFER_BYTES);
    cf_options.set_max_write_buffer_number(DATA_WRITE_BUFFERS);
    if cf == Cf::Idx {
        // Hashes cannot be compressed, and each row is written twice: by a flush, and by the first compaction.
        cf_options.set_compression_type(DBCompressionType::None);
    } else {
        cf_options.set_compression_type(DBCompressionType::Lz4);
        cf_options.set_bottommost_compression_type(DBCompressionType::Zstd);
        // In a new database every compaction writes the bottommost level, so speed matters more than the last percent
        // of size.
        cf_options.set_bottommost_compression_options(ZSTD_WINDOW_BITS, ZSTD_LEVEL, 0, 0, true);
    }
    cf_options.set_level_compaction_dynamic_level_bytes(true);
    let mut table = block_options(options);
    if matches!(cf, Cf::Chan | Cf::Idx | Cf::Meta) {
        table.set_bloom_filter(10.0, false);
    }
    cf_options.set_block_based_table_factory(&table);
    if cf == Cf::Idx {
        // Most lookups by `client_msg_no` find nothing. The filter answers them without a search in the memtable.
        cf_options.set_memtable_prefix_bloom_ratio(IDX_MEMTABLE_BLOOM_RATIO);
        cf_options.set_memtable_whole_key_filtering(true);
    }
    if cf == Cf::Msg {
        cf_options.set_prefix_extractor(SliceTransform::create_fixed_prefix(MSG_PREFIX_BYTES));
    }
    cf_options
}

/// Options of table files whose index and filter count towards the block cache. Both are divided into small blocks, so
/// a miss reads only one of them.
fn block_options(options: &Options) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&options.cache);
    table.set_cache_index_and_filter_blocks(true);
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    table.set_top_level_index_pinning_tier(BlockBasedTablePinningTier::All);
    // COMPAT: in files of 0.3 and earlier, index and filter are single blocks of up to megabytes. They stay in the
    // cache until a compaction replaces the file, because reading them again for a lookup would be too slow.
    table.set_unpartitioned_pinning_tier(BlockBasedTablePinningTier::All);
    table
}

/// Length of the common prefix of rows that are usually written one after the other. Unit: bytes.
fn insert_hint_prefix_bytes(cf: Cf) -> usize {
    match cf {
        Cf::Msg => MSG_PREFIX_BYTES,
        // Bucket, kind and channel number.
        Cf::Idx => 11,
        // Group number.
        Cf::Jrnl => 4,
        // The whole key, because the same row is overwritten repeatedly.
        Cf::Chan | Cf::Sys | Cf::Meta => 64,
    }
}

/// Creates options with which the memtable remembers the last insert position for each prefix of `prefix_bytes`.
/// Sequential inserts of a channel or group then start at that position. A search of the whole skip list would cause a
/// cache miss at every level.
fn options_with_insert_hint(prefix_bytes: usize) -> DbOptions {
    let hint = format!("memtable_insert_with_hint_prefix_extractor=rocksdb.CappedPrefix.{prefix_bytes}");
    // Only the number in this constant text varies, and the version of RocksDB is fixed, so this cannot fail.
    DbOptions::default().get_options_from_string(hint).expect("RocksDB supports this option")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opening_threads_scale_with_file_count() {
        assert_eq!([0, 1, 32, 33, 512, 513, usize::MAX].map(opening_threads), [1, 1, 1, 2, 16, 16, 16]);
        let dir = tempfile::tempdir().unwrap();
        for name in ["000001.sst", "000002.log", "CURRENT", "000003.sst"] {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        assert_eq!((table_file_count(dir.path()), table_file_count(&dir.path().join("none"))), (2, 0));
    }
}
