//! FNV-1a hash, not for security.

/// FNV-1a, 64 bits. The values are stored in files, so the algorithm must not change.
pub(crate) fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Source: the test suite of the algorithm's authors.
    #[test]
    fn matches_reference_vectors() {
        assert_eq!(
            [&b""[..], b"a", b"foobar"].map(fnv1a),
            [0xcbf2_9ce4_8422_2325, 0xaf63_dc4c_8601_ec8c, 0x8594_4171_f739_67e8]
        );
    }
}
