//! Encoding of blocks: checksums, compression and entries. No I/O.

use std::io::Read;

use twox_hash::XxHash3_64;

/// Size of the bytes after each block: the kind of compression, and the checksum.
pub(crate) const TRAILER_BYTES: usize = 5;
/// Maximum size of an index or another block of metadata, after decompression. Unit: bytes.
const METADATA_BYTES_MAX: usize = 256 << 20;

const COMPRESSION_NONE: u8 = 0;
const COMPRESSION_LZ4: u8 = 4;
const COMPRESSION_ZSTD: u8 = 7;

/// Position of a block in its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BlockHandle {
    pub(crate) offset: u64,
    /// Size without the trailer. Unit: bytes.
    pub(crate) bytes: usize,
}

impl BlockHandle {
    pub(crate) fn decode(input: &mut &[u8]) -> Option<Self> {
        Some(Self { offset: read_varint(input)?, bytes: read_length(input)? })
    }

    /// Position after the trailer.
    pub(crate) fn end(self) -> u64 {
        self.offset.saturating_add(self.bytes as u64).saturating_add(TRAILER_BYTES as u64)
    }
}

/// XXH3 checksum of `bytes` at `offset` of a file. `salt` is random for each file, so a block that was written to the
/// wrong place is found too.
pub(crate) fn checksum(bytes: &[u8], salt: u32, offset: u64) -> u32 {
    let Some((last, rest)) = bytes.split_last() else { return 0 };
    let hash = halves(XxHash3_64::oneshot(rest)).0 ^ u32::from(*last).wrapping_mul(0x6b90_83d9);
    let (low, high) = halves(offset);
    hash.wrapping_add(salt ^ low.wrapping_add(high))
}

/// Returns the low and the high half of a number.
fn halves(number: u64) -> (u32, u32) {
    let [a, b, c, d, e, f, g, h] = number.to_le_bytes();
    (u32::from_le_bytes([a, b, c, d]), u32::from_le_bytes([e, f, g, h]))
}

/// A block without entries that fills the place of `handle`, with its trailer. RocksDB skips a block of zeros.
pub(crate) fn empty_block(handle: BlockHandle, salt: u32) -> Vec<u8> {
    let mut block = vec![COMPRESSION_NONE; handle.bytes + 1];
    block.extend(checksum(&block, salt, handle.offset).to_le_bytes());
    block
}

/// Contents of a block. `stored` ends with the kind of compression.
pub(crate) fn decompress(stored: &[u8]) -> Option<Vec<u8>> {
    let (&compression, mut input) = stored.split_last()?;
    if compression == COMPRESSION_NONE {
        return Some(input.to_vec());
    }
    let bytes = read_length(&mut input).filter(|bytes| *bytes <= METADATA_BYTES_MAX)?;
    let mut contents = vec![0; bytes];
    match compression {
        COMPRESSION_LZ4 => lz4_flex::block::decompress_into(input, &mut contents).ok().filter(|done| *done == bytes)?,
        COMPRESSION_ZSTD => {
            ruzstd::decoding::StreamingDecoder::new(input).ok()?.read_exact(&mut contents).ok().map(|()| bytes)?
        }
        _ => return None,
    };
    Some(contents)
}

/// Keys and values of the metaindex or the properties.
pub(crate) fn entries(block: &[u8]) -> Option<Vec<(Vec<u8>, &[u8])>> {
    let mut input = without_restarts(block)?;
    let mut key = Vec::new();
    let mut entries = Vec::new();
    while !input.is_empty() {
        let shared = read_length(&mut input)?;
        let unshared = read_length(&mut input)?;
        let value = read_length(&mut input)?;
        key.truncate(shared);
        key.extend_from_slice(input.split_off(..unshared)?);
        entries.push((key.clone(), input.split_off(..value)?));
    }
    Some(entries)
}

/// Blocks that an index block points to. Its entries have no length of the value. They also share no prefix with the
/// previous key, because each one is a restart point.
pub(crate) fn index_handles(block: &[u8]) -> Option<Vec<BlockHandle>> {
    // The filter of a file without keys.
    if block.is_empty() {
        return Some(Vec::new());
    }
    let mut input = without_restarts(block)?;
    let mut handles = Vec::new();
    while !input.is_empty() {
        let shared_bytes = read_length(&mut input)?;
        if shared_bytes != 0 {
            return None;
        }
        let key_bytes = read_length(&mut input)?;
        input.split_off(..key_bytes)?;
        handles.push(BlockHandle::decode(&mut input)?);
    }
    Some(handles)
}

/// Removes the offsets of the restart points and their number from the end of a block.
fn without_restarts(block: &[u8]) -> Option<&[u8]> {
    /// A hint for searches, which does not change the layout. Other flags do, and make the number too large.
    const UNIFORM_KEYS_FLAG: u32 = 1 << 29;
    let (rest, footer) = block.split_last_chunk::<4>()?;
    let restarts = usize::try_from(u32::from_le_bytes(*footer) & !UNIFORM_KEYS_FLAG).ok()?;
    rest.get(..rest.len().checked_sub(restarts.checked_mul(4)?)?)
}

/// Takes a number in RocksDB's variable-length encoding from the start of `input`.
pub fn read_varint(input: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let byte = *input.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

fn read_length(input: &mut &[u8]) -> Option<usize> {
    usize::try_from(read_varint(input)?).ok()
}
