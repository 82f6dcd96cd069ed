//! Settings of this daemon, taken from the configuration file.

use std::path::PathBuf;
use std::time::Duration;

use wk_cluster_peer::PeerConfig;
use wk_config::Config as ConfigFile;
use wk_os::memory;
use wk_raft::RaftOptions;
use wk_store::limits::WRITE_BUFFERS_BYTES;
use wk_types::NodeId;

use crate::limits::{FEATURE_RAISE_DELAY, SHARDS_MAX};

mod extra_files;
mod retention;

pub use extra_files::ExtraFiles;
pub use retention::{RetentionLimits, RetentionSettings};

/// Largest automatic size of the block cache. Unit: bytes. Source: `docs/internals/storage.md` §4.
const CACHE_BYTES_MAX: u64 = 4 << 30;
/// Size of the block cache when the size of the memory is unknown. Unit: bytes.
const CACHE_BYTES_FALLBACK: u64 = 256 << 20;

/// Settings of one node.
#[derive(Debug, Clone)]
pub struct Config {
    /// With [`PeerConfig::auto_id`], the id that this node takes if it creates the cluster.
    pub node: NodeId,
    /// Folder with the lock, the identity and the state database.
    pub dir: PathBuf,
    /// Folder of the raft log.
    pub raft_dir: PathBuf,
    /// Files outside of the databases that belong to a backup.
    pub backup_files: ExtraFiles,
    /// Number of shards. It must be the number with which the data were created.
    pub slot_groups: u16,
    /// Longest time between two flushes of the state.
    pub flush_interval: Duration,
    /// Writes are refused when less disk space than this is free. Unit: bytes.
    pub disk_reserve_bytes: u64,
    pub scrub: ScrubSettings,
    /// Loss of a part of the raft log that the operator accepts, see `wk_store::OpenError::LogLoss`. Empty: none.
    pub accepted_loss: String,
    /// Block cache of the state database. Unit: bytes.
    pub cache_bytes: usize,
    /// Memory for rows of both databases that are not in files yet. Unit: bytes.
    pub write_buffer_bytes: usize,
    /// Size of a write buffer of the log, for tests. `None`: the default. Unit: bytes.
    pub log_buffer_bytes: Option<usize>,
    /// Number of `chan` rows that are kept in memory, for all groups together.
    pub channel_cache_rows: usize,
    /// Limits for stored messages.
    pub retention: RetentionSettings,
    /// See [`wk_config::ProtectionRecord::enforced_expire`].
    pub enforced_expire: bool,
    /// Timers and threads of consensus.
    pub raft: RaftOptions,
    /// Connections to other nodes.
    pub peers: PeerConfig,
    /// Delay after an upgrade before new features are enabled. Until then, the older release can still read the data.
    pub feature_raise_delay: Duration,
    /// Time for which a node without shards must be fit before it gets some.
    pub stable_after: Duration,
    /// Test switch: delay of each synced write of the log.
    pub write_delay: Option<crate::fault::WriteDelay>,
    /// Test switch: requests that fail.
    pub request_fault: Option<crate::fault::RequestFault>,
}

/// Settings of the scrub in the background.
#[derive(Debug, Clone, Copy)]
pub struct ScrubSettings {
    /// Time from the end of one scrub to the start of the next. Zero: there are none.
    pub interval: Duration,
    pub bytes_per_s: u64,
}

/// A key has an invalid value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {problem}")]
pub struct ConfigError {
    /// The key, as it is written in the configuration file.
    pub key: &'static str,
    /// The value and the allowed range.
    pub problem: String,
}

impl Config {
    /// Takes the settings from a configuration file.
    pub fn from_file(file: &ConfigFile) -> Self {
        let raft = RaftOptions {
            heartbeat_interval: file.raft.heartbeat,
            election_timeout_min: file.raft.election_min,
            election_timeout_max: file.raft.election_max,
            log_budget_bytes: file.raft.log_budget.0,
            threads: file.raft_group_threads(std::thread::available_parallelism().map_or(1, usize::from)),
            ..RaftOptions::default()
        };
        let memory_share = memory::usable_bytes().map(database_share);
        let cache_bytes = file.storage.cache.map_or_else(
            || memory_share.map_or(CACHE_BYTES_FALLBACK, |bytes| bytes.min(CACHE_BYTES_MAX)),
            |size| size.0,
        );
        Self {
            node: NodeId(file.cluster.node_id.id),
            dir: file.data_path().join("cluster"),
            raft_dir: file.raft_path(),
            backup_files: ExtraFiles::from_config(file),
            slot_groups: u16::try_from(file.cluster.slot_group_count).unwrap_or(0),
            flush_interval: file.storage.flush_every,
            disk_reserve_bytes: file.storage.disk_reserve.0,
            scrub: ScrubSettings { interval: file.storage.scrub_every.0, bytes_per_s: file.storage.scrub_rate.0 },
            accepted_loss: file.storage.accept_log_loss.trim().to_owned(),
            cache_bytes: usize::try_from(cache_bytes).unwrap_or(usize::MAX),
            write_buffer_bytes: usize::try_from(memory_share.unwrap_or(u64::MAX))
                .unwrap_or(usize::MAX)
                .min(WRITE_BUFFERS_BYTES),
            channel_cache_rows: file.cached_channels_max(),
            retention: RetentionSettings::from_config(&file.retention),
            enforced_expire: false,
            raft,
            peers: PeerConfig::from_file(file),
            feature_raise_delay: FEATURE_RAISE_DELAY,
            stable_after: wk_topology::planner::STABLE_AFTER,
            write_delay: None,
            log_buffer_bytes: None,
            request_fault: crate::fault::RequestFault::from_env(file.mode, &wk_config::Env::from_process()),
        }
    }

    /// Folder of the state database.
    pub fn state_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Checks the settings, and returns all problems at once.
    ///
    /// # Errors
    /// All problems that were found.
    pub fn validate(&self, file: &ConfigFile) -> Result<(), Vec<ConfigError>> {
        let mut problems = Vec::new();
        if !(1..=1023).contains(&self.node.0) {
            problems.push(ConfigError { key: "cluster.nodeId", problem: format!("{} is not in 1..=1023", self.node) });
        }
        if !(1..=SHARDS_MAX).contains(&self.slot_groups) {
            let problem = format!("{} is not in 1..={SHARDS_MAX}", file.cluster.slot_group_count);
            problems.push(ConfigError { key: "cluster.slotGroupCount", problem });
        }
        if self.raft.election_timeout_min <= self.raft.heartbeat_interval
            || self.raft.election_timeout_max <= self.raft.election_timeout_min
        {
            problems.push(ConfigError {
                key: "raft.electionMin",
                problem: "must lie between raft.heartbeat and raft.electionMax".into(),
            });
        }
        if problems.is_empty() { Ok(()) } else { Err(problems) }
    }
}

/// Returns the memory for the block cache, and also that for the write buffers: a quarter each. A small node gives them
/// less, because the fixed needs of its processes take more than the other half.
fn database_share(usable_bytes: u64) -> u64 {
    usable_bytes / if usable_bytes < 2 * memory::NODE_BYTES_MIN { 8 } else { 4 }
}

#[cfg(test)]
mod tests {
    use wk_testkit::reload::assert_readers_declared;
    use wk_types::Daemon;

    use super::*;

    #[test]
    fn defaults_are_valid_and_all_problems_are_reported() {
        let mut file = ConfigFile::default();
        // Port 0 means any free port, which tests need.
        file.cluster.addr.0.set_port(0);
        assert_eq!(Config::from_file(&file).validate(&file), Ok(()));
        assert!(Config::from_file(&file).cache_bytes > 0);
        file.cluster.node_id.id = 0;
        file.cluster.slot_group_count = 1025;
        file.raft.election_max = Duration::from_millis(1);
        let problems = Config::from_file(&file).validate(&file).unwrap_err();
        let keys: Vec<_> = problems.iter().map(|problem| problem.key).collect();
        assert_eq!(keys, ["cluster.nodeId", "cluster.slotGroupCount", "raft.electionMin"]);
        assert!(problems[1].to_string().starts_with("cluster.slotGroupCount: 1025"));
    }

    #[test]
    fn reload_reaches_every_key_that_is_read() {
        assert_readers_declared(Daemon::Cluster, |file| {
            let mut config = Config::from_file(file);
            let client_addrs = config.peers.client_addrs();
            // This copy of the file serves only for addresses.
            config.peers.config_file = None;
            (config, client_addrs)
        });
    }
}
