//! Runs `wkctl` on a pseudo terminal and checks the content of the screen.

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read, Write};
use std::num::NonZeroU16;

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{LocalModes, Winsize, tcgetattr, tcsetwinsize};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use wk_proto::node::v1::State;

use crate::node::{Node, PATIENCE, Plan};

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
    keyboard: File,
    written: mpsc::Receiver<Vec<u8>>,
    terminal: vt100::Parser,
}

impl Person {
    fn calls(node: &Node, args: &[&str]) -> Self {
        let (mut master, mut slave) = terminal();
        tcsetwinsize(&master, Winsize { ws_row: ROWS.get(), ws_col: COLUMNS.get(), ws_xpixel: 0, ws_ypixel: 0 }).unwrap();
        slave.write_all(b"$ wkctl\n").unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_wkctl"));
        command
            .arg("--runtime")
            .arg(node.runtime())
            .args(args)
            .stdin(slave.try_clone().unwrap())
            .stdout(slave.try_clone().unwrap())
            .stderr(slave);
        let child = command.kill_on_drop(true).spawn().unwrap();
        let keyboard = master.try_clone().unwrap();
        let (tell, written) = mpsc::channel(64);
        // The thread ends when all descriptors of the terminal's other end are closed.
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = master.read(&mut buffer) {
                tell.blocking_send(buffer[..length].to_vec()).unwrap_or_default();
            }
        });
        Self { child, keyboard, written, terminal: vt100::Parser::new(ROWS, COLUMNS, 0) }
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(i32::try_from(self.child.id().unwrap()).unwrap()), signal).unwrap();
    }

    /// Whether the terminal has its old text, its cursor, and line input with echo.
    fn is_restored(&self) -> bool {
        let screen = self.terminal.screen();
        let has_modes = tcgetattr(&self.keyboard).unwrap().local_modes.contains(LocalModes::ICANON | LocalModes::ECHO);
        has_modes && !screen.alternate_screen() && !screen.hide_cursor() && self.lines().first().is_some_and(|line| line == "$ wkctl")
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
        person.signal(Signal::SIGINT);
        person.end().await;
        assert_eq!((person.lines(), person.terminal.screen().alternate_screen()), (vec!["$ wkctl".to_owned()], false));
        node.must_wkctl(&["start", "plugin-host"]).await;
        node.wait_instance("plugin-host@0", "back", |i| i.state() == State::Ready).await;
    }
}

#[tokio::test]
async fn a_live_view_restores_the_terminal_however_it_ends() {
    let node = Node::start().await;
    for args in [&["top"][..], &["status", "--watch"]] {
        for signal in [None, Some(Signal::SIGTERM), Some(Signal::SIGHUP), Some(Signal::SIGQUIT)] {
            let mut person = Person::calls(&node, args);
            person.sees("the view", |p| p.shows("api", "ready")).await;
            match signal {
                Some(signal) => person.signal(signal),
                None => person.keyboard.write_all(b"x\x1b[Aq").unwrap(),
            }
            person.end().await;
            assert!(person.is_restored(), "{args:?} {signal:?}: {:#?}", person.lines());
            assert!(person.child.wait().await.unwrap().success());
        }
    }
    let mut person = Person::calls(&node, &["top"]);
    person.sees("the view", |p| p.shows("api", "ready")).await;
    person.signal(Signal::SIGTSTP);
    person.sees("the shell", Person::is_restored).await;
    waitid(Id::Pid(Pid::from_raw(i32::try_from(person.child.id().unwrap()).unwrap())), WaitPidFlag::WSTOPPED).unwrap();
    person.signal(Signal::SIGCONT);
    person.sees("the view again", |p| p.shows("api", "ready")).await;
    node.signal_supervisor(Signal::SIGKILL);
    person.end().await;
    assert!(person.is_restored(), "after an error: {:#?}", person.lines());
}

#[tokio::test]
async fn the_views_show_clients_and_messages_per_second() {
    let node = Plan::new("").fault("gateway@0", "clients=1234").spawn();
    node.wait("ready", |s| s.overall == "ready").await;
    let has_rate = |line: &str| {
        line.split_once("clients 1,234   messages/s: ").is_some_and(|(_, rate)| rate.starts_with(|c| ('1'..='9').contains(&c)))
    };
    for args in [&["top"][..], &["status", "--watch"]] {
        Person::calls(&node, args).sees("the traffic", |p| p.lines().iter().any(|line| has_rate(line))).await;
    }
    node.wkctl_says(&["status"], &["clients 1,234   messages/s: "]).await;
}
