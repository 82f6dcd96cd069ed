//! Runs `wkctl` on a pseudo terminal and checks the content of the screen.

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read, Write};
use std::num::NonZeroU16;
use std::os::unix::process::ExitStatusExt as _;

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{LocalModes, Winsize, tcgetattr, tcsetwinsize};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use wk_proto::node::v1::State;

use crate::harness::{NodeBuilder, TestNode, WAIT_TIMEOUT};

const ROWS: NonZeroU16 = NonZeroU16::new(24).unwrap();
const COLUMNS: NonZeroU16 = NonZeroU16::new(100).unwrap();

/// Both ends of a pseudo terminal.
pub(crate) fn open_pty() -> (File, File) {
    let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
    grantpt(&master).unwrap();
    unlockpt(&master).unwrap();
    let name = ptsname(&master, Vec::new()).unwrap();
    let slave = File::options().read(true).write(true).open(name.to_str().unwrap()).unwrap();
    (master.into(), slave)
}

/// A `wkctl` on a terminal that already has some text.
struct PtyProcess {
    child: Child,
    master_input: File,
    output_rx: mpsc::Receiver<Vec<u8>>,
    parser: vt100::Parser,
}

impl PtyProcess {
    fn spawn(node: &TestNode, args: &[&str]) -> Self {
        let (mut master, mut slave) = open_pty();
        tcsetwinsize(&master, Winsize { ws_row: ROWS.get(), ws_col: COLUMNS.get(), ws_xpixel: 0, ws_ypixel: 0 })
            .unwrap();
        slave.write_all(b"$ wkctl\n").unwrap();
        // Tests that run as a background job inherit an ignored SIGINT.
        let mut command = Command::new("env");
        command
            .args(["--default-signal=INT", env!("CARGO_BIN_EXE_wkctl")])
            .arg("--runtime")
            .arg(node.runtime_dir())
            .args(args)
            .stdin(slave.try_clone().unwrap())
            .stdout(slave.try_clone().unwrap())
            .stderr(slave);
        let child = command.kill_on_drop(true).spawn().unwrap();
        let master_input = master.try_clone().unwrap();
        let (output_tx, output_rx) = mpsc::channel(64);
        // The thread ends when all descriptors of the terminal's other end are closed.
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = master.read(&mut buffer) {
                // The error is ignored: the test may have ended.
                output_tx.blocking_send(buffer[..length].to_vec()).ok();
            }
        });
        Self { child, master_input, output_rx, parser: vt100::Parser::new(ROWS, COLUMNS, 0) }
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(i32::try_from(self.child.id().unwrap()).unwrap()), signal).unwrap();
    }

    /// Whether the terminal has its old text, its cursor, and line input with echo.
    fn is_restored(&self) -> bool {
        let screen = self.parser.screen();
        let has_modes =
            tcgetattr(&self.master_input).unwrap().local_modes.contains(LocalModes::ICANON | LocalModes::ECHO);
        has_modes
            && !screen.alternate_screen()
            && !screen.hide_cursor()
            && self.lines().first().is_some_and(|line| line == "$ wkctl")
    }

    /// Rows of the terminal, without the empty ones at its end.
    fn lines(&self) -> Vec<String> {
        self.parser.screen().contents().lines().map(|l| l.trim_end().to_owned()).collect()
    }

    fn lines_with(&self, text: &str) -> Vec<String> {
        self.lines().into_iter().filter(|line| line.contains(text)).collect()
    }

    /// True when the row of this daemon has this state after the name.
    fn shows_state(&self, daemon: &str, state: &str) -> bool {
        self.lines()
            .iter()
            .any(|line| line.split_whitespace().take(2).map(|word| word.trim_end_matches("@0")).eq([daemon, state]))
    }

    /// Reads output until `predicate` is true for the screen.
    async fn wait_until(&mut self, description: &str, mut predicate: impl FnMut(&Self) -> bool) {
        let poll = async {
            while !predicate(self) {
                let Some(bytes) = self.output_rx.recv().await else { return false };
                self.parser.process(&bytes);
            }
            true
        };
        let matched = tokio::time::timeout(WAIT_TIMEOUT, poll).await.unwrap_or(false);
        assert!(matched, "{description} is not shown: {:#?}", self.lines());
    }

    /// Waits for the end of the command, and reads the rest of its output.
    async fn wait_for_exit(&mut self) {
        tokio::time::timeout(WAIT_TIMEOUT, self.child.wait()).await.unwrap().unwrap();
        while let Some(bytes) = tokio::time::timeout(WAIT_TIMEOUT, self.output_rx.recv()).await.unwrap() {
            self.parser.process(&bytes);
        }
    }
}

#[tokio::test]
async fn progress_line_names_the_blocking_instance() {
    let node = TestNode::start().await;
    node.set_fault("worker.user@0", "never-ready");
    let mut wkctl = PtyProcess::spawn(&node, &["restart", "worker"]);
    let mut frames = BTreeSet::new();
    let has_three_frames = |pty: &PtyProcess| {
        frames.extend(
            pty.lines_with("waiting for worker.user@0 starting").into_iter().filter(|l| !l.contains("worker.push@0")),
        );
        frames.len() >= 3
    };
    wkctl.wait_until("the slow instance, in three updates", has_three_frames).await;
    let progress = wkctl.lines_with("waiting for");
    assert_eq!(progress.len(), 1, "one line that is written again: {:#?}", wkctl.lines());
    node.set_fault("worker.user@0", "");
    node.signal("worker.user@0", Signal::SIGKILL).await;
    wkctl.wait_for_exit().await;
    assert_eq!(wkctl.lines_with("waiting for"), Vec::<String>::new(), "wiped: {:#?}", wkctl.lines());
}

#[tokio::test]
async fn live_view_redraws_in_place_and_restores_screen() {
    let node = TestNode::start().await;
    for args in [&["status", "--watch"][..], &["top"]] {
        let mut wkctl = PtyProcess::spawn(&node, args);
        wkctl.wait_until("a daemon that runs", |pty| pty.shows_state("plugin-host", "ready")).await;
        node.wkctl_ok(&["stop", "plugin-host"]).await;
        wkctl.wait_until("a daemon that is down", |pty| pty.shows_state("plugin-host", "down")).await;
        let lines = wkctl.lines();
        assert!(lines[0].starts_with("wukongim"), "from the first row on: {lines:#?}");
        assert_eq!(wkctl.lines_with("wukongim  ").len(), 1, "one picture: {lines:#?}");
        assert!((0..ROWS.get()).all(|row| !wkctl.parser.screen().row_wrapped(row)), "every line fits: {lines:#?}");
        wkctl.signal(Signal::SIGINT);
        wkctl.wait_for_exit().await;
        assert_eq!((wkctl.lines(), wkctl.parser.screen().alternate_screen()), (vec!["$ wkctl".to_owned()], false));
        node.wkctl_ok(&["start", "plugin-host"]).await;
        node.wait_for_instance("plugin-host@0", "back", |i| i.state() == State::Ready).await;
    }
}

#[tokio::test]
async fn live_view_restores_terminal_on_every_exit() {
    let node = TestNode::start().await;
    for args in [&["top"][..], &["status", "--watch"]] {
        for signal in [None, Some(Signal::SIGTERM), Some(Signal::SIGHUP), Some(Signal::SIGQUIT)] {
            let mut wkctl = PtyProcess::spawn(&node, args);
            wkctl.wait_until("the view", |pty| pty.shows_state("api", "ready")).await;
            match signal {
                Some(signal) => wkctl.signal(signal),
                None => wkctl.master_input.write_all(b"x\x1b[Aq").unwrap(),
            }
            wkctl.wait_for_exit().await;
            assert!(wkctl.is_restored(), "{args:?} {signal:?}: {:#?}", wkctl.lines());
            assert!(wkctl.child.wait().await.unwrap().success());
        }
    }
    let mut wkctl = PtyProcess::spawn(&node, &["top"]);
    wkctl.wait_until("the view", |pty| pty.shows_state("api", "ready")).await;
    wkctl.signal(Signal::SIGTSTP);
    wkctl.wait_until("the shell", PtyProcess::is_restored).await;
    waitid(Id::Pid(Pid::from_raw(i32::try_from(wkctl.child.id().unwrap()).unwrap())), WaitPidFlag::WSTOPPED).unwrap();
    wkctl.signal(Signal::SIGCONT);
    wkctl.wait_until("the view again", |pty| pty.shows_state("api", "ready")).await;
    node.signal_supervisor(Signal::SIGKILL);
    wkctl.wait_for_exit().await;
    assert!(wkctl.is_restored(), "after an error: {:#?}", wkctl.lines());
}

#[tokio::test]
async fn views_show_clients_and_message_rates() {
    let node = NodeBuilder::new("").with_fault("gateway@0", "clients=1234").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let has_rate = |line: &str| {
        line.split_once("clients 1,234   messages/s: ")
            .is_some_and(|(_, rate)| rate.starts_with(|c| ('1'..='9').contains(&c)))
    };
    for args in [&["top"][..], &["status", "--watch"]] {
        PtyProcess::spawn(&node, args)
            .wait_until("the traffic", |pty| pty.lines().iter().any(|line| has_rate(line)))
            .await;
    }
    node.wkctl_until_contains(&["status"], &["clients 1,234   messages/s: "]).await;
}

#[tokio::test]
async fn interrupted_roll_says_that_it_continues_and_how_to_cancel_it() {
    let node = TestNode::start().await;
    let mut wkctl = PtyProcess::spawn(&node, &["roll", "worker", "--min-ready", "10m"]);
    wkctl.wait_until("progress", |pty| !pty.lines_with("waiting for").is_empty()).await;
    wkctl.signal(Signal::SIGINT);
    wkctl.wait_for_exit().await;
    assert_eq!(wkctl.child.wait().await.unwrap().signal(), Some(Signal::SIGINT as i32), "so a calling script stops");
    let op = node.status().await.ops.iter().find(|op| op.kind == "roll").unwrap().op.to_string();
    assert_eq!(wkctl.lines_with("continues"), [format!("wkctl: operation {op} continues")]);
    assert_eq!(wkctl.lines_with("cancel"), [format!("  cancel it: wkctl op cancel {op}")]);
    node.wkctl_ok(&["op", "cancel", &op]).await;
}

#[tokio::test]
async fn typed_secret_is_hidden_and_echo_returns() {
    let node = TestNode::start().await;
    // The fake api never answers. Without it, the command fails soon after the prompt.
    node.wkctl_ok(&["stop"]).await;
    for is_interrupted in [false, true] {
        let mut wkctl = PtyProcess::spawn(&node, &["manager", "password", "--stdin"]);
        wkctl.wait_until("the prompt", |pty| !pty.lines_with("new password").is_empty()).await;
        if is_interrupted {
            wkctl.signal(Signal::SIGINT);
        } else {
            wkctl.master_input.write_all(b"hunter2\n").unwrap();
        }
        wkctl.wait_for_exit().await;
        assert!(wkctl.is_restored(), "{:#?}", wkctl.lines());
        assert!(wkctl.lines_with("hunter2").is_empty(), "{:#?}", wkctl.lines());
    }
}
