//! Tokens in benchmarks. Nodes check them, and the load generator signs one for each login that has no stored token.

use std::path::Path;
use std::process::Command;

use wk_testkit::tokens::{SECRET, secret_line};

/// Returns the lines about tokens that `extra_config` lacks. The programs of another release may have another default.
pub(super) fn token_config(extra_config: &str) -> String {
    let check = if extra_config.contains("tokenAuthOn:") { "" } else { "tokenAuthOn: true\n" };
    secret_line(extra_config) + check
}

/// Command of the load generator, without its subcommand.
pub(super) fn load_command(bin_dir: &Path) -> Command {
    let mut command = Command::new(bin_dir.join("wk-load"));
    command.env("WK_CLIENTS_SECRET", SECRET);
    command
}
