//! Runs `wkctl` on a pseudo terminal and checks the content of the screen.

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read, Write};
use std::num::NonZeroU16;
use std::process::Stdio;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use wk_proto::node::v1::State;

use crate::node::{Node, PATIENCE};

const ROWS: NonZeroU16 = NonZeroU16::new(24).unwrap();
const COLUMNS: NonZeroU16 = NonZeroU16::new(100).unwrap();

/// Both ends of a pseudo terminal.
pub(crate) fn terminal() -> (File, File) {
    let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
    grantpt(&master).unwrap();
    unlockpt(&master).unwrap();
    let name = ptsname(&master, Vec::new()).unwrap();
    let slave = File::options().read(true).write(true).open(name.to_str().unwrap()).unwrap();
    (master.into(), slave)
}

/// A `wkctl` on a terminal that already has some text.
struct Person {
    child: Child,
    written: mpsc::Receiver<Vec<u8>>,
    terminal: vt100::Parser,
}

impl Person {
    fn calls(node: &Node, args: &[&str]) -> Self {
        let (mut master, mut slave) = terminal();
        tcsetwinsize(&master, Winsize { ws_row: ROWS.get(), ws_col: COLUMNS.get(), ws_xpixel: 0, ws_ypixel: 0 }).unwrap();
        slave.write_all(b"$ wkctl\n").unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_wkctl"));
        command.arg("--runtime").arg(node.runtime()).args(args).stdin(Stdio::null()).stdout(slave.try_clone().unwrap()).stderr(slave);
        let child = command.kill_on_drop(true).spawn().unwrap();
        let (tell, written) = mpsc::channel(64);
        // The thread ends when all descriptors of the terminal's other end are closed.
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = master.read(&mut buffer) {
                tell.blocking_send(buffer[..length].to_vec()).unwrap_or_default();
            }
        });
        Self { child, written, terminal: vt100::Parser::new(ROWS, COLUMNS, 0) }
    }

    /// Rows of the terminal, without the empty ones at its end.
    fn lines(&self) -> Vec<String> {
        self.terminal.screen().contents().lines().map(|l| l.trim_end().to_owned()).collect()
    }

    fn lines_with(&self, text: &str) -> Vec<String> {
        self.lines().into_iter().filter(|line| line.contains(text)).collect()
    }

    /// True when the row of this daemon has this state after the name.
    fn shows(&self, daemon: &str, state: &str) -> bool {
        self.lines().iter().any(|line| line.split_whitespace().take(2).map(|word| word.trim_end_matches("@0")).eq([daemon, state]))
    }

    /// Reads output until `wanted` is true for the screen.
    async fn sees(&mut self, what: &str, mut wanted: impl FnMut(&Self) -> bool) {
        let look = async {
            while !wanted(self) {
                let Some(more) = self.written.recv().await else { return false };
                self.terminal.process(&more);
            }
            true
        };
        let seen = tokio::time::timeout(PATIENCE, look).await.unwrap_or(false);
        assert!(seen, "{what} is not shown: {:#?}", self.lines());
    }

    /// Waits for the end of the command, and reads the rest of its output.
    async fn end(&mut self) {
        tokio::time::timeout(PATIENCE, self.child.wait()).await.unwrap().unwrap();
        while let Some(more) = tokio::time::timeout(PATIENCE, self.written.recv()).await.unwrap() {
            self.terminal.process(&more);
        }
    }
}

#[tokio::test]
async fn the_progress_of_an_operation_names_who_holds_it_up() {
    let node = Node::start().await;
    node.fault("worker.user@0", "never-ready");
    let mut person = Person::calls(&node, &["restart", "worker"]);
    let mut pictures = BTreeSet::new();
    let named = |p: &Person| {
        pictures.extend(p.lines_with("waiting for worker.user@0 starting").into_iter().filter(|l| !l.contains("worker.push@0")));
        pictures.len() >= 3
    };
    person.sees("the slow instance, in three updates", named).await;
    let progress = person.lines_with("waiting for");
    assert_eq!(progress.len(), 1, "one line that is written again: {:#?}", person.lines());
    node.fault("worker.user@0", "");
    node.signal("worker.user@0", Signal::SIGKILL).await;
    person.end().await;
    assert_eq!(person.lines_with("waiting for"), Vec::<String>::new(), "wiped: {:#?}", person.lines());
}

#[tokio::test]
async fn a_live_view_is_drawn_in_place_and_gives_the_terminal_back() {
    let node = Node::start().await;
    for args in [&["status", "--watch"][..], &["top"]] {
        let mut person = Person::calls(&node, args);
        person.sees("a daemon that runs", |p| p.shows("plugin-host", "ready")).await;
        node.must_wkctl(&["stop", "plugin-host"]).await;
        person.sees("a daemon that is down", |p| p.shows("plugin-host", "down")).await;
        let lines = person.lines();
        assert!(lines[0].starts_with("wukongim"), "from the first row on: {lines:#?}");
        assert_eq!(person.lines_with("wukongim  ").len(), 1, "one picture: {lines:#?}");
        assert!((0..ROWS.get()).all(|row| !person.terminal.screen().row_wrapped(row)), "every line fits: {lines:#?}");
        kill(Pid::from_raw(i32::try_from(person.child.id().unwrap()).unwrap()), Signal::SIGINT).unwrap();
        person.end().await;
        assert_eq!((person.lines(), person.terminal.screen().alternate_screen()), (vec!["$ wkctl".to_owned()], false));
        node.must_wkctl(&["start", "plugin-host"]).await;
        node.wait_instance("plugin-host@0", "back", |i| i.state() == State::Ready).await;
    }
}
