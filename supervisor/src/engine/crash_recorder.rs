//! Writes the report of a crash for `wkctl why`, before the next process of the instance writes to the same log.

use wk_ctl::crash_report;
use wk_ctl::log_files::{self, LogPosition};
use wk_proto::supervisor::v1 as pb;
use wk_types::InstanceName;

use crate::config::Config;
use crate::observe::core_dump::CoreSettings;
use crate::process_table::LastExit;
use crate::process_table::cause::ProcessExit;
use crate::sandbox;

/// A process that has ended, with the facts that are lost when it is reaped.
#[derive(Debug)]
pub(super) struct EndedProcess {
    name: InstanceName,
    pid: u32,
    core_settings: CoreSettings,
}

impl EndedProcess {
    pub(super) fn inspect(config: &Config, name: InstanceName, pid: u32) -> Self {
        let is_sandboxed = config.settings.supervisor.sandbox && sandbox::is_available();
        Self { name, pid, core_settings: CoreSettings::read(pid, &config.program_path(name.daemon), is_sandboxed) }
    }

    /// Writes the report if the end was a crash. `log_start`: where the lines of the process begin.
    pub(super) fn record_if_crashed(&self, config: &Config, end: &LastExit, log_start: Option<LogPosition>) {
        if !is_crash(end) {
            return;
        }
        let log = config.log_path(self.name);
        let crash = pb::Crash {
            generation: end.generation,
            pid: self.pid,
            wall_ms: wk_os::clock::unix_ms_u64(),
            text: end.text(),
            log_tail: log_files::tail(&log, log_start),
            core_dump: Some(self.core_settings.locate(end.exit)),
        };
        if let Err(err) = crash_report::write(&log, &crash) {
            tracing::warn!(name = %self.name, %err, "crash report not written");
        }
    }
}

/// Whether an end needs a diagnosis. A panic during a planned stop does too.
fn is_crash(end: &LastExit) -> bool {
    match end.exit {
        ProcessExit::Code(0) | ProcessExit::FAILOVER_RESTART => false,
        // The supervisor has killed it either for a fault such as a hang, or only to end a stop.
        ProcessExit::Signal { signal: libc::SIGKILL, .. } if end.planned => !end.killed,
        ProcessExit::Signal { signal: libc::SIGTERM, .. } | ProcessExit::Unknown => !end.planned,
        ProcessExit::Code(_) | ProcessExit::Signal { .. } | ProcessExit::OutOfMemory => true,
    }
}
