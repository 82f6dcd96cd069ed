//! The integration tests of `wk-wire` stay as they were in release 0.3. As long as they compile, programs that use that
//! release of the crate do too.

use crate::workspace::SourceFile;

pub(crate) const WIRE_TESTS_DIR: &str = "daemons/shared/wire/tests/it/";
/// FNV-1a hash of the files in [`WIRE_TESTS_DIR`] at commit 5c092fc8.
const RELEASED_HASH: u64 = 0x3e32_76c9_e5ee_98c6;

pub(crate) fn check(sources: &[SourceFile]) -> anyhow::Result<()> {
    // Formatting may change.
    let tokens = sources
        .iter()
        .filter(|source_file| source_file.path.starts_with(WIRE_TESTS_DIR))
        .flat_map(|source_file| source_file.text.bytes());
    let tokens = tokens.filter(|byte| !byte.is_ascii_whitespace() && !b",{}".contains(byte));
    let hash =
        tokens.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3));
    anyhow::ensure!(
        hash == RELEASED_HASH,
        "{WIRE_TESTS_DIR} differs from release 0.3: restore it, keep the public API, and put new tests beside the code"
    );
    Ok(())
}
