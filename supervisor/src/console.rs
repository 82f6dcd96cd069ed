//! Console output of the supervisor. If it runs detached, the process that waits for its start gets a copy.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::thread::{self, JoinHandle};

use wk_node::password::PasswordFile;
use wk_proto::supervisor::v1 as pb;
use wk_types::InstanceName;

use crate::outlet::Outlet;
use wk_ctl::paint::Paint;
use wk_ctl::report;

/// Maximum number of lines queued for a slow reader. Further lines are dropped and counted.
const LINES_MAX: usize = 1_024;

/// Standard output of the supervisor. Writing never blocks. Dropping it waits briefly until the last lines are written.
#[derive(Debug)]
pub struct Console {
    paint: Paint,
    terminal: bool,
    out: Outlet<String>,
    left_out: u64,
    waiter: Option<File>,
    /// Thread that creates the operator's first password.
    password: Option<JoinHandle<io::Result<Option<String>>>>,
}

impl Console {
    /// `waiter` gets a copy of the lines, then `exit <code>`. It is closed when the first start is over.
    pub fn new(no_color: bool, waiter: Option<File>) -> Self {
        let terminal = io::stdout().is_terminal();
        if let Some(Err(err)) = waiter.as_ref().map(|w| rustix::io::ioctl_fionbio(w, true)) {
            tracing::debug!(%err, "a caller that does not read can block the supervisor");
        }
        Self { paint: Paint { on: terminal && !no_color }, terminal, out: lines_to(io::stdout()), left_out: 0, waiter, password: None }
    }

    /// Creates the operator's first password, if there is none, in parallel with the start of the node. It is shown once, with the
    /// addresses.
    pub fn make_password(&mut self, file: PasswordFile) {
        let made = thread::Builder::new().name("password".into()).spawn(move || file.first());
        self.password = made.inspect_err(|err| tracing::warn!(%err, "no thread for the first password")).ok();
    }

    fn show_password(&mut self) {
        match self.password.take().map(JoinHandle::join) {
            Some(Ok(Ok(Some(password)))) => {
                let password = self.paint.strong(&password);
                self.line(&format!(
                    "\nsign in to the manager as admin with {password} (shown once; `wkctl manager password` makes another)"
                ));
            }
            Some(Ok(Err(err))) => self.line(&format!("warning: no first password for the manager: {err}")),
            _ => {}
        }
    }

    pub fn is_terminal(&self) -> bool {
        self.terminal
    }

    /// Whether standard output is a terminal that is still connected.
    pub fn has_terminal(&self) -> bool {
        rustix::termios::tcgetattr(io::stdout()).is_ok()
    }

    /// Prints one line or paragraph.
    pub fn line(&mut self, text: &str) {
        if self.left_out > 0 && self.out.say(format!("{} lines are missing here: nobody read this output", self.left_out)) {
            self.left_out = 0;
        }
        self.left_out += u64::from(!self.out.say(text.to_owned()));
        self.to_waiter(text);
    }

    /// Waits a moment until all lines are written. Needed before an exec, which ends the writing thread.
    pub fn flush(&self) {
        self.out.flush();
    }

    /// Writes only to the waiting caller. Text that does not fit into a full pipe is left out.
    pub fn to_waiter(&mut self, text: &str) {
        if let Some(waiter) = &mut self.waiter {
            writeln!(waiter, "{text}").unwrap_or_default();
        }
    }

    /// Prints the first lines.
    pub fn banner(&mut self, node_id: u16, pid: u32, data: &str) {
        let name = self.paint.strong("WuKongIM");
        self.line(&format!("{name} {} · node {node_id} · supervisor {pid} · data {data}", env!("CARGO_PKG_VERSION")));
    }

    /// Prints a message about one instance.
    pub fn instance(&mut self, name: InstanceName, bad: bool, text: &str) {
        let mark = match (bad, text.starts_with("ready")) {
            (true, _) => self.paint.bad("✗"),
            (false, true) => self.paint.good("●"),
            (false, false) => self.paint.warn("○"),
        };
        self.line(&format!("{mark} {name} {text}"));
    }

    /// Prints the end of an operation.
    pub fn end(&mut self, end: &pb::OpEnd, addresses: &[String]) {
        let text = report::end_text(end);
        if !text.is_empty() {
            self.line(&format!("\n{text}\n"));
        }
        if end.code == 0 {
            let message = self.paint.good(&end.message);
            self.line(&message);
            if end.message == "ready" {
                for address in addresses {
                    self.line(&format!("  {address}"));
                }
                self.show_password();
            }
        } else {
            self.failed(&end.message);
        }
    }

    pub fn failed(&mut self, message: &str) {
        let text = self.paint.bad(message);
        self.line(&text);
    }

    /// Tells the waiting caller that the first start is over.
    pub fn detached(&mut self, code: u8) {
        if let Some(mut waiter) = self.waiter.take() {
            writeln!(waiter, "exit {code}").unwrap_or_default();
        }
    }
}

/// Writes lines to `out`. If the reader is gone, lines are discarded, and the node goes on.
fn lines_to(mut out: impl Write + Send + 'static) -> Outlet<String> {
    Outlet::new("console", LINES_MAX, move |text| writeln!(out, "{text}").and_then(|()| out.flush()).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn a_reader_that_does_not_read_holds_up_nobody() {
        let (mut reader, out) = io::pipe().unwrap();
        let mut console =
            Console { paint: Paint::default(), terminal: false, out: lines_to(out), left_out: 0, waiter: None, password: None };
        let text = "x".repeat(1_000);
        let mut lines = 0;
        // A pipe holds 64 of these lines, and the queue holds about a thousand. Nobody reads them, so both are soon full.
        while lines < 2_000 || console.left_out == 0 {
            console.line(&text);
            lines += 1;
        }
        let left_out = console.left_out;
        let missing = |line: &str| line.strip_suffix(" lines are missing here: nobody read this output")?.parse::<u64>().ok();
        let read = std::thread::spawn(move || {
            let mut all = String::new();
            reader.read_to_string(&mut all).unwrap();
            all
        });
        console.flush();
        console.line("last");
        drop(console);
        let all = read.join().unwrap();
        let tail: Vec<&str> = all.lines().rev().take(2).collect();
        assert_eq!((tail[0], missing(tail[1])), ("last", Some(left_out)));
        // The pipe may have taken some lines after the queue was full. Then there is more than one gap.
        let shown = u64::try_from(all.lines().filter(|l| **l == text).count()).unwrap();
        assert_eq!(shown + all.lines().filter_map(missing).sum::<u64>(), lines);
    }
}
