//! Lets the start of a node wait for a disk that is full or read-only. If the supervisor ended instead, systemd would
//! give up after a few seconds, and the node would stay down.

use std::fs;
use std::path::Path;
use std::time::Duration;

use wk_config::Env;
use wk_topology::shortage::Shortage;

use crate::console::Console;
use crate::systemd::notify;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns when the supervisor can write its files in the data folder. A first start does not wait, because its
/// folder may be the wrong one. SIGTERM ends the process meanwhile.
#[expect(clippy::disallowed_methods, reason = "no runtime exists yet")]
pub(crate) fn wait_until_writable(data_dir: &Path, env: &Env, console: &mut Console) {
    let mut reported = None;
    while let Some(shortage) = probe(&data_dir.join("supervisor")) {
        if reported.replace(shortage) != Some(shortage) {
            console.print_line(&format!("waiting: {}", shortage.describe(data_dir)));
        }
        notify::extend_timeout(env);
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Other errors, such as a missing folder, are left to the start.
fn probe(dir: &Path) -> Option<Shortage> {
    let file = dir.join("probe.new");
    let written = fs::write(&file, "?");
    // The error is ignored: the next probe overwrites the file.
    drop(fs::remove_file(&file));
    let shortage = Shortage::from_error_text(&written.err()?.to_string())?;
    // The error is the same for space and for inodes.
    Shortage::detect(dir, 0).or(Some(shortage))
}
