//! Opens the supervisor's own log, and keeps the logs of the daemons in place and within their size.

mod recreate;
mod rotate;

use std::fs::File;
use std::io;

pub use recreate::{LogWriter, writers};
pub use rotate::maintain;

use crate::config::Config;

/// Opens the supervisor's own log. Standard output is for users.
pub fn open_supervisor_log(config: &Config) -> io::Result<File> {
    File::options().create(true).append(true).open(config.supervisor_log_path())
}

/// Opens the log again, so that standard error goes to a new file of the same name.
pub fn reopen(config: &Config) -> io::Result<()> {
    rustix::stdio::dup2_stderr(open_supervisor_log(config)?).map_err(Into::into)
}
