//! Report of the last crash of an instance. The supervisor writes it beside the log, so it outlives the supervisor, and
//! only those who may read the log can read it. `wkctl why` shows it.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use wk_os::file::{MODE_DEFAULT, replace_unsynced};
use wk_proto::supervisor::v1 as pb;

use crate::humanize::format_utc;
use crate::limits::CRASH_REPORT_BYTES_MAX;
use crate::log_files::strip_control_chars;

/// `api@0.log` has its report in `api@0.crash.json`.
fn path_beside(log: &Path) -> PathBuf {
    log.with_extension("crash.json")
}

/// Replaces the report that belongs to a log. After a failure, as on a full disk, the previous one is still there.
pub fn write(log: &Path, crash: &pb::Crash) -> io::Result<()> {
    replace_unsynced(&path_beside(log), MODE_DEFAULT, serde_json::to_vec(crash)?)
}

/// Reads the report that belongs to a log. `None`: there is none, or it is incomplete.
pub fn read(log: &Path) -> Option<pb::Crash> {
    let file = File::open(path_beside(log)).ok()?;
    serde_json::from_reader(BufReader::new(file.take(CRASH_REPORT_BYTES_MAX))).ok()
}

/// Lines of `wkctl why` about the last crash and the log. `log_tail` is from the newest process, and is left out if
/// that is the one that crashed.
pub(crate) fn render_with_log(instance: &str, crash: Option<&pb::Crash>, log_tail: &[String]) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(crash) = crash {
        let time = format_utc(i64::try_from(crash.wall_ms).unwrap_or_default());
        let pb::Crash { text, pid, generation, .. } = crash;
        lines.push(format!("last crash    {text}; pid {pid}, generation {generation}, at {time}"));
        if let Some(core_dump) = &crash.core_dump {
            lines.push(format!("core dump     {}", core_dump.text));
        }
        push_log(&mut lines, &format!("last log lines of {instance} before the crash:"), &crash.log_tail);
    }
    if crash.is_none_or(|crash| crash.log_tail != log_tail) {
        push_log(&mut lines, &format!("last log lines of {instance}:"), log_tail);
    }
    lines.iter().map(|line| strip_control_chars(line)).collect()
}

fn push_log(lines: &mut Vec<String>, heading: &str, log: &[String]) {
    if !log.is_empty() {
        lines.extend([String::new(), heading.to_owned()]);
        lines.extend(log.iter().map(|line| format!("  | {line}")));
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_a_complete_report_is_written_or_read() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("worker.user@0.log");
        assert_eq!(read(&log), None);
        let crash = pb::Crash { pid: 7, ..Default::default() };
        write(&log, &crash).unwrap();
        symlink("/dev/full", dir.path().join("worker.user@0.crash.json.new")).unwrap();
        assert!(write(&log, &pb::Crash::default()).is_err());
        assert_eq!(read(&log), Some(crash));
        fs::write(dir.path().join("worker.user@0.crash.json"), "{\"pid\":").unwrap();
        assert_eq!(read(&log), None);
    }

    #[test]
    fn lines_of_the_crashed_process_are_shown_once() {
        let crash = pb::Crash { log_tail: vec!["boom".into()], ..Default::default() };
        let text = render_with_log("api@0", Some(&crash), &crash.log_tail).join("\n");
        assert_eq!(text.matches("| boom").count(), 1, "{text}");
        let text = render_with_log("api@0", Some(&crash), &["starting".into()]).join("\n");
        assert!(text.ends_with("before the crash:\n  | boom\n\nlast log lines of api@0:\n  | starting"), "{text}");
    }
}
