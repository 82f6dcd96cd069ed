//! Limits of the storage layer.

use std::time::Duration;

use wk_os::memory::ScaledLimit;

/// Maximum size of the values in one synced log batch. Unit: bytes. Source: `docs/internals/storage.md` §2.
pub const WRITER_BATCH_BYTES_MAX: usize = 4 << 20;
/// Maximum number of items in one synced log batch. Source: `docs/internals/storage.md` §2.
pub const WRITER_BATCH_ITEMS_MAX: usize = 8_192;
/// Maximum number of items that wait for the log writer. Beyond it `try_submit` refuses, and `submit` waits.
pub const WRITER_QUEUE_ITEMS_MAX: usize = 65_536;
/// Maximum size of the items that wait for the log writer. Beyond it `try_submit` refuses, and `submit` waits. Unit:
/// bytes.
pub const WRITER_QUEUE_BYTES_MAX: ScaledLimit = ScaledLimit::new(64 << 20).at_least(4 * WRITER_BATCH_BYTES_MAX);
/// Longest time that a lazy log item, such as a committed id or a purge, stays unsynced when no other item needs a
/// sync.
pub const WRITER_LAZY_DELAY_MAX: Duration = Duration::from_secs(5);

/// Minimum number of entries in one purge step: each step writes a range tombstone. Source: `storage.md` §3.
pub const PURGE_STEP_ENTRIES_MIN: u64 = 4_096;
/// A log is also purged in smaller steps when it exceeds its share of this size. All groups have equal shares. Unit:
/// bytes.
pub const UNPURGED_LOG_BYTES_MAX: u64 = 128 << 20;

/// Size of a write buffer of `raftdb`. Purged entries are dropped there, before they reach a file. Unit: bytes. Source:
/// `docs/internals/storage.md` §4.
pub const RAFT_WRITE_BUFFER_BYTES: usize = 128 << 20;
/// Number of write buffers of `raftdb` at which writes stall.
pub const RAFT_WRITE_BUFFERS: i32 = 3;
/// Size of a write buffer of each column family in `datadb`. Unit: bytes.
pub const DATA_WRITE_BUFFER_BYTES: usize = 64 << 20;
/// Maximum size of one range read on a thread that must not block. Copying more would delay the messages that this
/// thread handles. Unit: bytes.
pub const MEMORY_READ_BYTES_MAX: usize = 256 << 10;
/// Number of write buffers of a column family in `datadb` at which writes stall.
pub const DATA_WRITE_BUFFERS: i32 = 4;
/// Total size of the write buffers of both databases above which RocksDB flushes early. Unit: bytes.
pub const WRITE_BUFFERS_BYTES: usize = 768 << 20;
/// Size of the write-ahead log of `raftdb` above which RocksDB flushes. Unit: bytes.
pub const RAFT_WAL_BYTES_MAX: u64 = 512 << 20;
/// Size of the block cache of `raftdb`. Unit: bytes.
pub const RAFT_CACHE_BYTES: ScaledLimit = ScaledLimit::new(32 << 20);
/// Size at which the manifest of a database is rewritten. It grows with each flush and compaction, and each start reads
/// it. RocksDB allows more if the list of the current files alone is a large part of this. Unit: bytes.
pub const MANIFEST_BYTES_MAX: usize = 4 << 20;
/// Number of table files for each thread that opens them at start.
pub const FILES_PER_OPENING_THREAD: usize = 32;
/// A database may use one in this many descriptors of the process. A backup opens a third database.
pub const DESCRIPTOR_SHARES: u64 = 4;
/// A database keeps all table files open only if its descriptors allow this many further files.
pub const SPARE_DESCRIPTORS: usize = 1_000;
/// Maximum number of threads that open table files. Source: default of RocksDB.
pub const OPENING_THREADS_MAX: i32 = 16;
/// Rate limit for flushes and compactions of `datadb`. When there is little work, RocksDB lowers the actual rate to as
/// little as a twentieth, which leaves the disk free for log syncs. Unit: bytes per second.
pub const BACKGROUND_BYTES_PER_S: i64 = 256 << 20;
/// Minimum and maximum number of threads for flushes and compactions.
pub const BACKGROUND_JOBS_RANGE: (i32, i32) = (2, 8);
/// Write rate below which a database counts as overloaded. At this rate, a batch of maximum size would block its caller
/// for a second. Unit: bytes per second.
pub const WRITE_BYTES_PER_S_MIN: u64 = 4 << 20;
/// Size of the writes to `datadb` after which a flush is requested. Unit: bytes.
pub const FLUSH_THRESHOLD_BYTES: u64 = 64 << 20;
/// Each removed range of messages counts as this many unflushed bytes. Every read of a message checks all range
/// tombstones in memory, so a flush should happen before many accumulate. Unit: bytes.
pub const RANGE_DELETE_COST_BYTES: u64 = FLUSH_THRESHOLD_BYTES / 2048;
/// Size of one frame with rows of a snapshot. Unit: bytes.
pub const SNAPSHOT_FRAME_BYTES: usize = 256 << 10;
/// Largest snapshot of a group that is installed as one batch. Larger ones use table files. Unit: bytes.
pub const SNAPSHOT_INLINE_BYTES_MAX: usize = 8 << 20;
/// Size of one table file of a snapshot. Unit: bytes.
pub const SNAPSHOT_TABLE_BYTES: usize = 256 << 20;
/// Time for which further snapshots are refused after a snapshot did not fit on the disk.
pub const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(300);
/// Number of table files of a snapshot that are installed together.
pub const INGEST_BATCH_TABLES: usize = 4;
/// The installation of a snapshot waits while a column family has more level-0 files than this. RocksDB slows down
/// writes at 20 such files, and two snapshots may add files in parallel.
pub const INGEST_LEVEL0_FILES_MAX: u64 = 12;
/// Longest time that a snapshot waits for the number of level-0 files to drop. Then it is installed anyway, because
/// slow writes are better than no snapshot.
pub const INGEST_WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which a waiting snapshot checks the number of level-0 files.
pub const INGEST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Size of one read of a file that is verified. A sync of the log may have to wait for it. Unit: bytes.
pub const VERIFY_READ_BYTES: usize = 256 << 10;

const _: () = assert!(WRITER_BATCH_ITEMS_MAX <= WRITER_QUEUE_ITEMS_MAX, "a full batch must fit the queue");
const _: () = assert!(WRITER_QUEUE_BYTES_MAX.full() < RAFT_WRITE_BUFFER_BYTES, "one queue must fit one write buffer");
