//! Views that are redrawn until the user ends them. The terminal is restored however they end.

use std::cell::RefCell;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use nix::sys::signal::{Signal, raise};
use rustix::io::Errno;
use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr};
use tokio::signal::unix::{SignalKind, signal};

use crate::backup::shutdown_signals::ShutdownSignals;
use crate::cli::OutputFormat;
use crate::failure::Failure;
use crate::prompt::is_background;
use crate::screen::{height, truncate, width};

/// Keys that end a view: `q`, `Q` and Ctrl-D.
const QUIT_KEYS: &[u8] = b"qQ\x04";
const KEY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Output of a live view. Without a terminal, the whole view is printed again after each change.
#[derive(Debug, Default)]
pub(crate) struct LiveView {
    terminal: RefCell<Option<TerminalGuard>>,
    last_frame: RefCell<String>,
}

impl LiveView {
    /// Runs `render` until it returns, or until a key or a signal ends it.
    pub(crate) async fn run(
        output: OutputFormat,
        render: impl AsyncFnOnce(&Self) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let live_view = Self::default();
        let user_exit = async {
            if output == OutputFormat::Table && io::stdout().is_terminal() {
                return live_view.own_terminal_until_quit().await;
            }
            signal(SignalKind::interrupt())?.recv().await;
            Ok(())
        };
        // Neither branch is resumed. The first one takes the terminal before the view draws.
        tokio::select! {
            biased;
            result = user_exit => Ok(result?),
            result = render(&live_view) => result,
        }
    }

    /// Takes the terminal, and waits until the user ends the view. During Ctrl-Z the shell gets the terminal back.
    async fn own_terminal_until_quit(&self) -> io::Result<()> {
        let mut signals = ShutdownSignals::new()?;
        let mut quit = signal(SignalKind::quit())?;
        let mut suspend = signal(SignalKind::from_raw(Signal::SIGTSTP as i32))?;
        loop {
            let guard = TerminalGuard::acquire()?;
            let reads_keys = guard.saved_modes.is_some();
            self.terminal.replace(Some(guard));
            // All branches are cancel-safe: signals, and a wait for input.
            tokio::select! {
                () = signals.recv() => return Ok(()),
                _ = quit.recv() => return Ok(()),
                () = wait_for_quit_key(), if reads_keys => return Ok(()),
                _ = suspend.recv() => {}
            }
            self.terminal.take();
            self.last_frame.take();
            raise(Signal::SIGSTOP)?;
        }
    }

    /// Draws the view, cut to the size of the terminal.
    pub(crate) fn draw(&self, frame: &str) -> io::Result<()> {
        let text = if self.terminal.borrow().is_some() {
            // Cut long lines, because a wrapped line would push others off the screen.
            let rows = height().unwrap_or(usize::MAX);
            let columns = width().unwrap_or(usize::MAX);
            let lines: Vec<String> = frame.lines().take(rows).map(|line| truncate(line, columns)).collect();
            // Overwrite the old frame line by line, and clear the rest of each line. This avoids flicker.
            format!("\x1b[H{}\x1b[K\x1b[J", lines.join("\x1b[K\r\n"))
        } else {
            format!("{frame}\n")
        };
        if self.last_frame.replace(text.clone()) == text { Ok(()) } else { write_stdout(&text) }
    }
}

/// The terminal with its alternate screen, without a cursor, and with input key by key. Dropping it restores the
/// terminal.
#[derive(Debug)]
struct TerminalGuard {
    /// Earlier modes of standard input. `None`: keys are not read.
    saved_modes: Option<Termios>,
}

impl TerminalGuard {
    fn acquire() -> io::Result<Self> {
        let saved_modes = match tcgetattr(io::stdin()) {
            Ok(modes) if !is_background() => Some(modes),
            _ => None,
        };
        let guard = Self { saved_modes };
        if let Some(mut modes) = guard.saved_modes.clone() {
            modes.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
            // Reads return at once. `O_NONBLOCK` would also affect standard output and the shell.
            modes.special_codes[SpecialCodeIndex::VMIN] = 0;
            modes.special_codes[SpecialCodeIndex::VTIME] = 0;
            tcsetattr(io::stdin(), OptionalActions::Now, &modes)?;
        }
        write_stdout("\x1b[?1049h\x1b[?25l")?;
        Ok(guard)
    }
}

impl Drop for TerminalGuard {
    fn drop(&mut self) {
        // Errors are ignored: they mean that the terminal is gone, so it need not be restored.
        if let Some(modes) = &self.saved_modes {
            tcsetattr(io::stdin(), OptionalActions::Now, modes).ok();
        }
        write_stdout("\x1b[?25h\x1b[?1049l").ok();
    }
}

fn write_stdout(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush())
}

/// Waits until one of [`QUIT_KEYS`] is pressed or the terminal is closed.
async fn wait_for_quit_key() {
    let mut buf = [0; 64];
    loop {
        match rustix::io::read(io::stdin(), &mut buf) {
            Ok(length) if buf.iter().take(length).any(|key| QUIT_KEYS.contains(key)) => return,
            Err(Errno::IO) => return,
            _ => tokio::time::sleep(KEY_POLL_INTERVAL).await,
        }
    }
}
