//! `wkctl logs` for daemons that log to the systemd journal.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, BufRead, BufReader, Write};
use std::process::{Command, ExitStatus, Stdio};

use wk_types::Exit;

use crate::failure::Failure;
use crate::logs::{Header, Query};
use crate::systemctl::missing;

/// Number of journal lines that are searched for a level, unless more lines are requested.
const SEARCHED_LINES: u32 = 100_000;

/// Prints the lines of these units.
pub(super) fn run(units: &[String], query: &Query) -> Result<Exit, Failure> {
    let journalctl = |options: &[&str]| {
        let mut command = Command::new("journalctl");
        command.arg("--no-hostname").args(units.iter().map(|unit| format!("--unit={unit}"))).args(options);
        command
    };
    let last = |lines: u32| {
        let mut command = journalctl(&[&format!("--lines={lines}")]);
        command.args(query.since.map(|at| format!("--since=@{}", at / 1000)));
        command
    };
    if query.level.is_none() {
        return ended(last(query.lines).args(query.follow.then_some("--follow")).status());
    }
    // All lines of the daemons have the same priority in the journal, so journalctl cannot filter them.
    let mut headers = BTreeMap::new();
    let mut is_shown = |line: &str| header(&mut headers, line).level >= query.level;
    let (mut kept, mut position) = (VecDeque::new(), "--lines=0".to_owned());
    read(last(query.lines.max(SEARCHED_LINES)).arg("--show-cursor"), |line| {
        if let Some(cursor) = line.strip_prefix("-- cursor: ") {
            position = format!("--after-cursor={cursor}");
        } else if is_shown(line) {
            kept.push_back(line.to_owned());
            kept.drain(..kept.len().saturating_sub(query.lines as usize));
        }
        Ok(())
    })?;
    kept.iter().try_for_each(|line| writeln!(io::stdout(), "{line}"))?;
    if !query.follow {
        return Ok(Exit::Done);
    }
    read(&mut journalctl(&["--follow", &position]), |line| if is_shown(line) { writeln!(io::stdout(), "{line}") } else { Ok(()) })
}

/// Header of a line such as `May 01 08:00:00 wk-api[12]: TEXT`. `headers`: the last one of each process.
fn header(headers: &mut BTreeMap<String, Header>, line: &str) -> Header {
    let Some((source, text)) = line.split_once("]: ") else { return Header::default() };
    headers.entry(source.rsplit(' ').next().unwrap_or_default().to_owned()).or_default().read(text)
}

/// Runs journalctl, and passes each line of its output to `each`.
fn read(command: &mut Command, mut each: impl FnMut(&str) -> io::Result<()>) -> Result<Exit, Failure> {
    let mut child = command.stdout(Stdio::piped()).spawn().map_err(|e| missing("journalctl", &e))?;
    let mut lines = child.stdout.take().into_iter().flat_map(|out| BufReader::new(out).split(b'\n'));
    if let Err(error) = lines.try_for_each(|line| each(&String::from_utf8_lossy(&line?))) {
        child.kill().and_then(|()| child.wait())?;
        return Err(error.into());
    }
    ended(child.wait())
}

fn ended(status: io::Result<ExitStatus>) -> Result<Exit, Failure> {
    let status = status.map_err(|e| missing("journalctl", &e))?;
    if status.success() { Ok(Exit::Done) } else { Err(Failure::new(Exit::Incomplete, format!("journalctl ended with {status}"))) }
}
