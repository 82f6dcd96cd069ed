//! Reads confirmations and secrets from standard input.

use std::io::{self, BufRead, IsTerminal as _, Write as _};

use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcgetpgrp, tcsetattr};
use wk_types::Exit;

use crate::failure::Failure;
use crate::interrupt;

/// Whether this is a background job. It would be stopped if it read from the terminal, or changed its modes.
pub(crate) fn is_background() -> bool {
    tcgetpgrp(io::stdin()).is_ok_and(|group| group != rustix::process::getpgrp())
}

/// Whether a person can see a question and answer it.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal() && !is_background()
}

/// Asks a question. Every answer except yes cancels the command.
pub(crate) fn confirm(question: &str) -> Result<(), Failure> {
    write!(io::stderr(), "{question} [y/N] ")?;
    let mut answer = Vec::new();
    io::stdin().lock().read_until(b'\n', &mut answer)?;
    match answer.trim_ascii().to_ascii_lowercase().as_slice() {
        b"y" | b"yes" => Ok(()),
        _ => Err(Failure::new(Exit::Cancelled, "cancelled: nothing was changed")),
    }
}

/// Reads the first line of the input. A terminal shows `label`, and hides what is typed.
pub(crate) async fn read_secret(label: &str) -> Result<String, Failure> {
    let Ok(modes) = tcgetattr(io::stdin()) else { return first_line(&mut io::stdin().lock()) };
    let restore = || {
        // The error is ignored: it means that the terminal is gone.
        tcsetattr(io::stdin(), OptionalActions::Now, &modes).ok();
    };
    let read = async {
        let mut hidden = modes.clone();
        hidden.local_modes = (hidden.local_modes - LocalModes::ECHO) | LocalModes::ECHONL;
        tcsetattr(io::stdin(), OptionalActions::Now, &hidden).map_err(io::Error::from)?;
        write!(io::stderr(), "{label} (not shown): ")?;
        tokio::task::spawn_blocking(|| first_line(&mut io::stdin().lock())).await.map_err(io::Error::other)?
    };
    let result = interrupt::with_cleanup(read, restore).await;
    restore();
    result
}

fn first_line(input: &mut impl BufRead) -> Result<String, Failure> {
    let mut line = String::new();
    input.read_line(&mut line)?;
    match line.trim_end_matches(['\n', '\r']) {
        "" => Err(Failure::new(Exit::Usage, "the first line of the input is empty")),
        line => Ok(line.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_is_the_first_line() {
        for (input, secret) in [("my own \n", "my own "), ("a\r\nb", "a"), ("a", "a")] {
            assert_eq!(first_line(&mut input.as_bytes()).unwrap(), secret);
        }
        assert!(first_line(&mut "\nb".as_bytes()).is_err());
        assert!(first_line(&mut "".as_bytes()).is_err());
    }
}
