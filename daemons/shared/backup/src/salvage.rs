//! Result of a salvage, which `wk-cluster` passes to `wkctl`.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// What a salvage has saved, and what it has found missing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SalvageReport {
    /// Id of the damaged cluster. Empty: it is not known.
    pub cluster: String,
    /// Upper bound of the timestamps in all message ids issued so far. Unit: ms since 1970.
    pub id_time_max_ms: u64,
    /// Number of messages that were saved, without those that only the raft log had.
    pub messages: u64,
    /// Files of which not everything could be read.
    pub files: Vec<LostFile>,
    /// Channels that lack messages.
    pub channels: Vec<DamagedChannel>,
    /// Number of messages that were left out, because nothing says to which channel they belong.
    pub orphaned_messages: u64,
    /// Number of entries that the raft log lacks. Each may have had messages or other changes.
    pub lost_entries: u64,
    /// Shards whose messages only other nodes keep.
    pub foreign_shards: Vec<u16>,
}

/// A damaged or missing file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostFile {
    /// Its path in the old folder.
    pub path: PathBuf,
    /// What is wrong with it.
    pub cause: String,
    /// The kind of data in it, for the operator. Empty: it is not known.
    pub contents: String,
    /// Number of damaged blocks, if the other blocks of the file were saved.
    pub blocks: Option<usize>,
}

/// A channel that lacks messages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamagedChannel {
    /// Its id.
    #[serde(rename = "channel_id")]
    pub id: String,
    /// Its type.
    #[serde(rename = "channel_type")]
    pub kind: u8,
    /// First and last sequence of each missing range.
    pub missing: Vec<[u64; 2]>,
}

impl SalvageReport {
    /// Number of messages that are known to be missing.
    pub fn lost_messages(&self) -> u64 {
        let ranges = self.channels.iter().flat_map(|channel| &channel.missing);
        ranges.map(|[first, last]| last - first + 1).sum::<u64>() + self.orphaned_messages
    }

    /// Whether nothing was found damaged or missing.
    pub fn is_complete(&self) -> bool {
        self.files.is_empty() && self.foreign_shards.is_empty() && self.lost_messages() + self.lost_entries == 0
    }
}
