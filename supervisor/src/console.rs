//! Console output of the supervisor. If it runs detached, the process that waits for its start gets a copy.

mod entry;
mod log_follower;
mod output;

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use wk_proto::supervisor::v1 as pb;
use wk_topology::password::{InitialPassword, PasswordFile};
use wk_types::InstanceName;

pub use output::Output;

use crate::process_table::LineKind;
use wk_ctl::logs::Level;
use wk_ctl::paint::Paint;
use wk_ctl::report;

/// Messages of the supervisor to its user. Writing never blocks.
#[derive(Debug)]
pub struct Console {
    paint: Paint,
    is_terminal: bool,
    out: Arc<Output>,
    dropped_lines: u64,
    detach_pipe: Option<File>,
    /// Thread that creates the operator's first password.
    password_thread: Option<JoinHandle<io::Result<Option<InitialPassword>>>>,
}

impl Console {
    /// `detach_pipe` gets a copy of the lines, then `exit <code>`. It is closed when the first start is over.
    pub fn new(out: Arc<Output>, no_color: bool, detach_pipe: Option<File>) -> Self {
        let is_terminal = io::stdout().is_terminal();
        if let Some(Err(err)) = detach_pipe.as_ref().map(|w| rustix::io::ioctl_fionbio(w, true)) {
            tracing::debug!(%err, "cannot make the detach pipe non-blocking");
        }
        Self {
            paint: Paint { enabled: is_terminal && !no_color && !out.is_json() },
            is_terminal,
            out,
            dropped_lines: 0,
            detach_pipe,
            password_thread: None,
        }
    }

    /// Creates the operator's first password, if there is none, in parallel with the start of the node. It is shown
    /// once, with the addresses, unless the api has found an earlier one in the raft log.
    pub fn generate_password(&mut self, file: PasswordFile) {
        let thread = thread::Builder::new().name("password".into()).spawn(move || file.create_initial());
        self.password_thread = thread.inspect_err(|err| tracing::warn!(%err, "no thread for the first password")).ok();
    }

    fn show_password(&mut self) {
        let Some(Ok(created)) = self.password_thread.take().map(JoinHandle::join) else { return };
        match created.and_then(|initial| initial.map_or(Ok(None), InitialPassword::if_current)) {
            Ok(Some(password)) => {
                let password = self.paint.bold(&password);
                self.print_line(&format!(
                    "\nsign in to the manager as admin with {password} (shown once; `wkctl manager password` makes \
                     another)"
                ));
            }
            Ok(None) => {}
            Err(err) => self.print_line(&format!("warning: no first password for the manager: {err}")),
        }
    }

    pub fn is_terminal(&self) -> bool {
        self.is_terminal
    }

    /// Whether standard output is a terminal that is still connected.
    pub fn is_terminal_connected(&self) -> bool {
        rustix::termios::tcgetattr(io::stdout()).is_ok()
    }

    /// Prints the lines that are added to the logs in this folder from now on.
    pub fn follow_logs(&self, dir: &Path) {
        self.out.follow_logs(dir);
    }

    /// Prints one line or paragraph. A prefix `warning: ` or `error: ` sets its level in JSON.
    pub fn print_line(&mut self, text: &str) {
        let prefix = text.split_once(": ").map(|(prefix, _)| prefix);
        self.print(prefix.and_then(Level::parse).unwrap_or(Level::Info), text);
    }

    fn print(&mut self, level: Level, text: &str) {
        self.enqueue(level, text);
        self.write_to_detach_pipe(text);
    }

    fn enqueue(&mut self, level: Level, text: &str) {
        if self.dropped_lines > 0 {
            let gap_notice = format!("{} lines are missing here: nobody read this output", self.dropped_lines);
            if self.out.push(Level::Warn, gap_notice) {
                self.dropped_lines = 0;
            }
        }
        self.dropped_lines += u64::from(!self.out.push(level, text.to_owned()));
    }

    /// Prints a line or table that has another form in JSON. An empty form is left out.
    fn print_either(&mut self, level: Level, text: &str, json_message: &str) {
        let shown = if self.out.is_json() { json_message } else { text };
        if !shown.is_empty() {
            self.enqueue(level, shown);
        }
        self.write_to_detach_pipe(text);
    }

    /// Waits a moment until all lines are written. Needed before an exec, which ends the writing thread.
    pub fn flush(&self) {
        self.out.flush();
    }

    /// Writes only to the waiting caller. Text that does not fit into a full pipe is left out.
    pub fn write_to_detach_pipe(&mut self, text: &str) {
        if let Some(detach_pipe) = &mut self.detach_pipe {
            // The error is ignored: the pipe is full, or the caller is gone.
            writeln!(detach_pipe, "{text}").ok();
        }
    }

    /// Prints the first lines.
    pub fn print_banner(&mut self, node_id: impl std::fmt::Display, pid: u32, data: &str) {
        let name = self.paint.bold("WuKongIM");
        self.print_line(&format!(
            "{name} {} · node {node_id} · supervisor {pid} · data {data}",
            env!("CARGO_PKG_VERSION")
        ));
    }

    /// Prints a message about one instance.
    pub fn print_instance(&mut self, name: InstanceName, kind: LineKind, text: &str) {
        let symbol = match kind {
            LineKind::Failure => self.paint.error("✗"),
            LineKind::Ready => self.paint.success("●"),
            LineKind::Info => self.paint.warn("○"),
        };
        let level = if kind == LineKind::Failure { Level::Warn } else { Level::Info };
        self.print_either(level, &format!("{symbol} {name} {text}"), &format!("{name} {text}"));
    }

    /// Prints the end of an operation. With `is_ready`, also says how to reach the node.
    pub fn print_op_end(&mut self, end: &pb::OpEnd, is_ready: bool, addresses: &[String]) {
        let text = report::op_end_details(end);
        if !text.is_empty() {
            // JSON has no tables, and does not repeat log lines that were printed already.
            let log_tail = if self.out.prints_logs() { String::new() } else { end.log_tail.join("\n") };
            self.print_either(Level::Warn, &format!("\n{text}\n"), &log_tail);
        }
        if end.code == 0 {
            let message = self.paint.success(&end.message);
            self.print_line(&message);
            if is_ready {
                for address in addresses {
                    self.print_line(&format!("  {address}"));
                }
                self.show_password();
            }
        } else {
            self.print_error(&end.message);
        }
    }

    pub fn print_error(&mut self, message: &str) {
        let text = self.paint.error(message);
        self.print(Level::Error, &text);
    }

    /// Tells the waiting caller that the first start is over.
    pub fn close_detach_pipe(&mut self, code: u8) {
        if let Some(mut detach_pipe) = self.detach_pipe.take() {
            // The error is ignored: the caller may be gone.
            writeln!(detach_pipe, "exit {code}").ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn stalled_reader_does_not_block_console() {
        let (mut reader, out) = io::pipe().unwrap();
        let mut console = Console {
            paint: Paint::default(),
            is_terminal: false,
            out: Arc::new(Output::new(out, wk_telemetry::LogFormat::Text, false)),
            dropped_lines: 0,
            detach_pipe: None,
            password_thread: None,
        };
        let text = "x".repeat(1_000);
        let mut lines = 0;
        // A pipe holds 64 of these lines, and the queue holds about a thousand. Nobody reads them, so both are soon
        // full.
        while lines < 2_000 || console.dropped_lines == 0 {
            console.print_line(&text);
            lines += 1;
        }
        let dropped_lines = console.dropped_lines;
        let parse_dropped =
            |line: &str| line.strip_suffix(" lines are missing here: nobody read this output")?.parse::<u64>().ok();
        let reader_thread = std::thread::spawn(move || {
            let mut output = String::new();
            reader.read_to_string(&mut output).unwrap();
            output
        });
        console.flush();
        console.print_line("last");
        drop(console);
        let output = reader_thread.join().unwrap();
        let tail: Vec<&str> = output.lines().rev().take(2).collect();
        assert_eq!((tail[0], parse_dropped(tail[1])), ("last", Some(dropped_lines)));
        // The pipe may have taken some lines after the queue was full. Then there is more than one gap.
        let shown = u64::try_from(output.lines().filter(|l| **l == text).count()).unwrap();
        assert_eq!(shown + output.lines().filter_map(parse_dropped).sum::<u64>(), lines);
    }
}
