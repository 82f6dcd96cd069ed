//! Benchmark of the manager's pages, with few and with many users and channels. `daemons/api/tests/pages/bench.mjs`
//! does the measurement.

use std::path::Path;
use std::process::Command;

use xtask::e2e::prepare_sdks;
use xtask::steps::run_verbose;

/// Runs the benchmark, which prints its own lines. `count`: number of users, and of channels, of the large node.
pub(super) fn run(root: &Path, bin_dir: &Path, count: u32) -> anyhow::Result<()> {
    let sdk = prepare_sdks(root)?;
    let mut command = Command::new(Path::new(&sdk).join("node"));
    command.arg(root.join("daemons/api/tests/pages/bench.mjs")).env("WK_PAGES_MANY", count.to_string());
    run_verbose(command.env("WK_BIN_DIR", bin_dir).env("WK_SDK_DIR", &sdk))
}
