//! Finds and reads the blocks of a table file.

use std::io::{self, Read, Seek, SeekFrom, Write};

use wk_os::error::is_media_error;

use crate::block::{self, BlockHandle, TRAILER_BYTES};
use crate::error::TableError;

const FOOTER_BYTES: usize = 53;
const MAGIC_NUMBER: u64 = 0x88e2_41b7_85f4_cff7;
const CHECKSUM_XXH3: u8 = 4;
/// Versions whose footer has a checksum. All releases write version 7.
const FORMAT_VERSIONS: [u32; 2] = [6, 7];

/// Names in the metaindex.
const INDEX_BLOCK: &[u8] = b"rocksdb.index";
const PROPERTIES_BLOCK: &[u8] = b"rocksdb.properties";
const PARTITIONED_FILTER_PREFIX: &[u8] = b"partitionedfilter.";

/// Checks every block of a table file, and returns the first damage. The data blocks are read in the order of the file.
///
/// # Errors
/// The file cannot be checked, for another reason than damage.
pub fn check(file: impl Read + Seek) -> io::Result<Option<TableError>> {
    match check_blocks(file) {
        Ok(()) => Ok(None),
        Err(error) if error.is_damage() => Ok(Some(error)),
        Err(TableError::Io(error)) => Err(error),
        Err(error) => Err(io::Error::other(error)),
    }
}

fn check_blocks(file: impl Read + Seek) -> Result<(), TableError> {
    let mut table = Table::open(file)?;
    let blocks = table.blocks()?;
    for handle in &blocks {
        table.read_block(*handle)?;
    }
    // Bytes between the blocks would not have been checked.
    let mut offset = 0;
    for handle in &blocks {
        if handle.offset != offset {
            return Err(TableError::Unsupported("sequence of blocks"));
        }
        offset = handle.end();
    }
    Ok(())
}

/// Copies a table file, and replaces its damaged blocks with empty ones. Returns their number. RocksDB can iterate over
/// the copy, but must not use its filter or check its number of rows.
///
/// # Errors
/// Nothing of the file can be read, because its footer, metaindex, properties or top-level index is damaged.
pub fn copy_readable(file: impl Read + Seek, mut copy: impl Write + Seek) -> Result<usize, TableError> {
    let mut table = Table::open(file)?;
    let mut damaged_blocks = 0;
    let mut next_offset = 0;
    for handle in table.blocks()? {
        // The blocks of a damaged partition are not known.
        if std::mem::replace(&mut next_offset, handle.end()) != handle.offset {
            copy.seek(SeekFrom::Start(handle.offset))?;
        }
        match table.read_block(handle) {
            Ok(_) => copy.write_all(&table.buffer)?,
            Err(error) if error.is_damage() => {
                damaged_blocks += 1;
                copy.write_all(&block::empty_block(handle, table.salt))?;
            }
            Err(error) => return Err(error),
        }
    }
    copy.write_all(&table.footer)?;
    copy.flush()?;
    Ok(damaged_blocks)
}

/// RocksDB's sequence number of the newest change in a table file.
///
/// # Errors
/// The properties of the file cannot be read.
pub fn largest_sequence(file: impl Read + Seek) -> Result<u64, TableError> {
    let value = Table::open(file)?.property(b"rocksdb.key.largest.seqno")?;
    block::read_varint(&mut value.as_slice()).ok_or(TableError::Unsupported("sequence number"))
}

struct Table<F> {
    file: F,
    /// Position of `file`, if it is known.
    position: Option<u64>,
    footer: [u8; FOOTER_BYTES],
    /// Part of every checksum of this file.
    salt: u32,
    /// It is the last block.
    metaindex: BlockHandle,
    /// Entries of the metaindex.
    meta_blocks: Vec<(Vec<u8>, BlockHandle)>,
    /// The block that was read last, with its trailer.
    buffer: Vec<u8>,
}

impl<F: Read + Seek> Table<F> {
    fn open(mut file: F) -> Result<Self, TableError> {
        let offset = file.seek(SeekFrom::End(0))?.checked_sub(FOOTER_BYTES as u64).ok_or(TableError::DamagedFooter)?;
        let mut footer = [0; FOOTER_BYTES];
        read_at(&mut file, offset, false, &mut footer)?;
        let (salt, metaindex) = decode_footer(footer, offset)?;
        let mut table =
            Self { file, position: None, footer, salt, metaindex, meta_blocks: Vec::new(), buffer: Vec::new() };
        table.meta_blocks = table.decode_block(metaindex, "metaindex", |contents| {
            let entries = block::entries(contents)?.into_iter();
            entries.map(|(name, mut value)| Some((name, BlockHandle::decode(&mut value)?))).collect()
        })?;
        Ok(table)
    }

    /// All blocks, in the order of the file. A damaged partition is listed, but not the blocks that it points to.
    fn blocks(&mut self) -> Result<Vec<BlockHandle>, TableError> {
        let index = self.meta_block(INDEX_BLOCK).ok_or(TableError::Unsupported("metaindex"))?;
        let is_partitioned = match self.property(b"rocksdb.block.based.table.index.type")?.as_slice() {
            [0, 0, 0, 0] => false,
            [2, 0, 0, 0] => true,
            _ => return Err(TableError::Unsupported("index")),
        };
        let mut blocks = self.decode_block(index, "index", block::index_handles)?;
        let mut partitions = if is_partitioned { blocks.clone() } else { Vec::new() };
        partitions.extend(self.meta_block(PARTITIONED_FILTER_PREFIX));
        for partition in partitions {
            match self.decode_block(partition, "partition", block::index_handles) {
                Ok(handles) => blocks.extend(handles),
                Err(error) if error.is_damage() => {}
                Err(error) => return Err(error),
            }
        }
        blocks.extend(self.meta_blocks.iter().map(|(_, handle)| *handle).chain([self.metaindex]));
        blocks.sort_unstable();
        Ok(blocks)
    }

    fn meta_block(&self, prefix: &[u8]) -> Option<BlockHandle> {
        self.meta_blocks.iter().find(|(name, _)| name.starts_with(prefix)).map(|(_, handle)| *handle)
    }

    fn property(&mut self, name: &[u8]) -> Result<Vec<u8>, TableError> {
        let handle = self.meta_block(PROPERTIES_BLOCK).ok_or(TableError::Unsupported("metaindex"))?;
        self.decode_block(handle, "list of properties", |contents| {
            block::entries(contents)?.into_iter().find(|(key, _)| key == name).map(|(_, value)| value.to_vec())
        })
    }

    fn decode_block<T>(
        &mut self,
        handle: BlockHandle,
        what: &'static str,
        decode: impl FnOnce(&[u8]) -> Option<T>,
    ) -> Result<T, TableError> {
        let contents = block::decompress(self.read_block(handle)?);
        contents.and_then(|contents| decode(&contents)).ok_or(TableError::Unsupported(what))
    }

    /// Reads and checks a block. Returns it with the kind of compression at its end.
    fn read_block(&mut self, handle: BlockHandle) -> Result<&[u8], TableError> {
        if handle.end() > self.metaindex.end() {
            return Err(TableError::Unsupported("position of a block"));
        }
        self.buffer.resize(handle.bytes + TRAILER_BYTES, 0);
        let is_next = self.position.take() == Some(handle.offset);
        read_at(&mut self.file, handle.offset, is_next, &mut self.buffer)?;
        self.position = Some(handle.end());
        match self.buffer.split_last_chunk::<4>() {
            Some((bytes, sum)) if block::checksum(bytes, self.salt, handle.offset).to_le_bytes() == *sum => Ok(bytes),
            _ => Err(TableError::DamagedBlock { offset: handle.offset }),
        }
    }
}

/// `is_next`: the file is at `offset` already. A seek would empty the buffer of a buffered reader.
fn read_at(file: &mut (impl Read + Seek), offset: u64, is_next: bool, buffer: &mut [u8]) -> Result<(), TableError> {
    let positioned = if is_next { Ok(offset) } else { file.seek(SeekFrom::Start(offset)) };
    positioned.and_then(|_| file.read_exact(buffer)).map_err(|error| {
        let is_damage = is_media_error(&error) || error.kind() == io::ErrorKind::UnexpectedEof;
        if is_damage { TableError::DamagedBlock { offset } } else { error.into() }
    })
}

/// Returns the salt of the checksums and the position of the metaindex.
fn decode_footer(mut footer: [u8; FOOTER_BYTES], offset: u64) -> Result<(u32, BlockHandle), TableError> {
    let number_at = |at: usize| u32::from_le_bytes([footer[at], footer[at + 1], footer[at + 2], footer[at + 3]]);
    let [stored_checksum, salt, metaindex_bytes, version] = [5, 9, 13, 41].map(number_at);
    footer[5..9].fill(0);
    if !footer.ends_with(&MAGIC_NUMBER.to_le_bytes()) || block::checksum(&footer, salt, offset) != stored_checksum {
        return Err(TableError::DamagedFooter);
    }
    let metaindex_offset = offset.checked_sub(u64::from(metaindex_bytes) + TRAILER_BYTES as u64);
    match (metaindex_offset, usize::try_from(metaindex_bytes)) {
        (Some(offset), Ok(bytes)) if footer[0] == CHECKSUM_XXH3 && FORMAT_VERSIONS.contains(&version) => {
            Ok((salt, BlockHandle { offset, bytes }))
        }
        _ => Err(TableError::Unsupported("footer")),
    }
}
