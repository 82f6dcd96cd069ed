//! Results of a failed check.

use std::io;

/// A table file did not pass the check.
#[derive(Debug, thiserror::Error)]
pub enum TableError {
    /// The file is truncated, or its footer is damaged.
    #[error("its footer is missing or damaged")]
    DamagedFooter,
    /// A block has a wrong checksum, or the device cannot read it.
    #[error("the block at byte {offset} is damaged")]
    DamagedBlock {
        /// Start of the block.
        offset: u64,
    },
    /// The checksums match, but the file uses a feature that this crate does not know.
    #[error("its {0} has an unknown format")]
    Unsupported(&'static str),
    /// The file cannot be read or written, for another reason than damage.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl TableError {
    /// Whether the error proves that the file is damaged.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::DamagedFooter | Self::DamagedBlock { .. })
    }
}
