//! Standard output of the supervisor: its messages and, on request, the logs of the node.
//!
//! One thread writes both, so lines never mix, and a message follows the log lines that led to it. A slow reader blocks
//! only that thread. Log lines then wait in their files, and messages in a bounded queue.

use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use wk_ctl::limits::LOG_FOLLOW_INTERVAL;
use wk_ctl::logs::Level;
use wk_telemetry::LogFormat;
use wk_types::Exit;

use super::entry::{self, Entry, SUPERVISOR};
use super::log_follower::LogFollower;
use crate::output_queue::OutputQueue;

/// Maximum number of messages queued for a slow reader.
const MESSAGES_MAX: usize = 1_024;
/// Longest time for which new log lines can delay the next message.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// Longest wait for the last log lines and the reason for ending.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
enum Item {
    Message { time: Duration, level: Level, text: String },
    FollowLogs(LogFollower),
    End { exit: Option<Exit>, error: Option<String> },
}

/// Sending end of the output. Only [`Self::flush`] and [`Self::finish`] wait, and both have a deadline.
#[derive(Debug)]
pub struct Output {
    queue: OutputQueue<Item>,
    format: LogFormat,
    prints_logs: bool,
}

impl Output {
    /// Starts the thread that writes to `out`. If the reader is gone, lines are discarded, and the node goes on.
    pub fn new(out: impl Write + Send + 'static, format: LogFormat, prints_logs: bool) -> Self {
        let mut writer = Writer { out, format, logs: None, last_error: None, has_ended: false };
        let idle_timeout = if prints_logs { LOG_FOLLOW_INTERVAL } else { Duration::MAX };
        let queue =
            OutputQueue::with_idle_timeout("console", MESSAGES_MAX, idle_timeout, move |item| writer.step(item));
        Self { queue, format, prints_logs }
    }

    pub fn is_json(&self) -> bool {
        self.format == LogFormat::Json
    }

    pub(super) fn prints_logs(&self) -> bool {
        self.prints_logs
    }

    /// Queues a message. False: the queue is full, and the message is lost.
    pub(super) fn push(&self, level: Level, text: String) -> bool {
        self.queue.push(Item::Message { time: entry::now(), level, text })
    }

    pub(super) fn follow_logs(&self, dir: &Path) {
        if self.prints_logs {
            self.queue.push(Item::FollowLogs(LogFollower::new(dir, self.format)));
        }
    }

    pub(super) fn flush(&self) {
        self.queue.flush();
    }

    /// Writes what is left and, in JSON, the reason for ending. Nothing is written after it. `exit` is `None` after a
    /// panic. Without `error`, the reason for a failure is the last error that was printed.
    pub fn finish(&self, exit: Option<Exit>, error: Option<String>) {
        // This also makes room in a full queue.
        self.queue.flush();
        if self.is_json() || self.prints_logs {
            self.queue.push(Item::End { exit, error });
            self.queue.flush_within(FINISH_TIMEOUT);
        }
    }
}

/// State of the writing thread.
struct Writer<W> {
    out: W,
    format: LogFormat,
    logs: Option<LogFollower>,
    last_error: Option<String>,
    has_ended: bool,
}

impl<W: Write> Writer<W> {
    fn step(&mut self, item: Option<Item>) {
        if self.has_ended {
            return;
        }
        self.write_logs();
        match (item, self.format) {
            (None, _) => {}
            (Some(Item::FollowLogs(logs)), _) => self.logs = Some(logs),
            (Some(Item::Message { text, .. }), LogFormat::Text) => self.write_line(text),
            (Some(Item::Message { time, level, text }), LogFormat::Json) => {
                self.write_line(Entry::new(time, level, SUPERVISOR, &text).to_json());
                if level == Level::Error {
                    self.last_error = Some(text);
                }
            }
            (Some(Item::End { .. }), LogFormat::Text) => self.has_ended = true,
            (Some(Item::End { exit, error }), LogFormat::Json) => self.write_end(exit, error),
        }
    }

    fn write_logs(&mut self) {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        while Instant::now() < deadline
            && let Some(lines) = self.logs.as_mut().and_then(LogFollower::read)
        {
            lines.into_iter().for_each(|line| self.write_line(line));
        }
    }

    fn write_end(&mut self, exit: Option<Exit>, error: Option<String>) {
        let (level, reason) = match exit {
            Some(Exit::Success) => (Level::Info, "it was asked to stop".into()),
            _ => (Level::Error, error.or(self.last_error.take()).unwrap_or_else(|| "see the lines above".into())),
        };
        let message = format!("the supervisor ends: {reason}");
        let entry = Entry::new(entry::now(), level, SUPERVISOR, &message).with_exit_code(exit.map(Exit::code));
        self.write_line(entry.to_json());
        self.has_ended = true;
    }

    fn write_line(&mut self, mut line: String) {
        line.push('\n');
        // The error is ignored: it means that the reader is gone.
        self.out.write_all(line.as_bytes()).and_then(|()| self.out.flush()).ok();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn reason_for_ending_is_last() {
        for (exit, error, level, reason) in [
            (Some(Exit::Success), None, "INFO", "it was asked to stop"),
            (Some(Exit::StartFailed), None, "ERROR", "start failed"),
            (None, Some("panicked at a.rs:1:\nbug".to_owned()), "ERROR", "panicked at a.rs:1:\nbug"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let (reader, out) = std::io::pipe().unwrap();
            let output = Output::new(out, LogFormat::Json, true);
            output.follow_logs(dir.path());
            std::fs::write(dir.path().join("api@0.log"), "cause\n").unwrap();
            output.push(Level::Error, "start failed".into());
            output.finish(exit, error);
            output.push(Level::Info, "too late".into());
            drop(output);
            let text = std::io::read_to_string(reader).unwrap();
            let lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
            let shown: Vec<Value> = lines.iter().map(|l| json!([l["level"], l["message"], l["exit_code"]])).collect();
            let last = json!([level, format!("the supervisor ends: {reason}"), exit.map(Exit::code)]);
            assert_eq!(shown, [json!(["WARN", "cause", null]), json!(["ERROR", "start failed", null]), last]);
        }
    }
}
