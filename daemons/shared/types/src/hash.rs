//! Hash functions that give the same result in every process and release. Their results are stored in keys on disk, and
//! sent in replies.

/// Stable 64-bit hash of a payload, eight bytes at a time. It is part of keys on disk: never change it. Collisions are
/// possible.
pub fn hash_payload(payload: &[u8]) -> u64 {
    let mut hash = 0x9e37_79b9_7f4a_7c15_u64;
    let (words, remainder) = payload.as_chunks();
    for word in words {
        hash = absorb(hash, *word);
    }
    let mut last = [0; 8];
    for (to, from) in last.iter_mut().zip(remainder) {
        *to = *from;
    }
    hash = absorb(hash, last);
    mix(hash ^ payload.len() as u64)
}

fn absorb(hash: u64, word: [u8; 8]) -> u64 {
    let hash = (hash ^ u64::from_le_bytes(word)).wrapping_mul(0xff51_afd7_ed55_8ccd);
    hash ^ (hash >> 32)
}

/// Mixes the bits of a hash, so that every input bit affects every output bit.
pub fn mix(mut hash: u64) -> u64 {
    hash = (hash ^ (hash >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
    hash = (hash ^ (hash >> 33)).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    hash ^ (hash >> 33)
}

/// 64-bit FNV-1a hash. Used for the ids of temporary command channels, and of entries in lists
/// (`docs/reference/http.md` §5, §6, §11).
pub fn fnv1a64(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, &b| (hash ^ u64::from(b)).wrapping_mul(0x0000_0100_0000_01b3))
}

/// Returns the sort key of an entry in a list that is sorted by time. The key looks like a time in ns: the milliseconds
/// are `ms`, and the lower digits are a hash of `id` and `sub_id`, to distinguish entries of the same millisecond. The
/// key is a multiple of 256, so that JavaScript can hold it exactly as a double.
pub fn list_sort_key(ms: i64, id: &str, sub_id: u32) -> i64 {
    let tiebreaker = fnv1a64(id.as_bytes()).wrapping_add(u64::from(sub_id) << 8) % 1_000_000;
    ms.saturating_mul(1_000_000).saturating_add(i64::try_from(tiebreaker).unwrap_or(0)) & !255
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sort_keys_differ_within_one_millisecond() {
        assert_ne!(list_sort_key(5, "a", 1), list_sort_key(5, "b", 1));
        assert_ne!(list_sort_key(5, "a", 1), list_sort_key(5, "a", 2));
        assert_eq!(list_sort_key(5, "a", 1) / 1_000_000, 5);
        assert_eq!(list_sort_key(1_797_778_085_953, "a", 1) % 256, 0);
    }

    /// Source: the test suite of the algorithm's authors.
    #[test]
    fn fnv_matches_reference_vectors() {
        assert_eq!(
            [&b""[..], b"a", b"foobar"].map(fnv1a64),
            [0xcbf2_9ce4_8422_2325, 0xaf63_dc4c_8601_ec8c, 0x8594_4171_f739_67e8]
        );
    }
}
