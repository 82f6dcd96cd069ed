//! `wkctl logs` for daemons that log to the systemd journal.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, BufRead, BufReader, Write};
use std::process::{Command, ExitStatus, Stdio};

use wk_types::Exit;

use crate::failure::Failure;
use crate::logs::{EntryHeader, LogQuery};
use crate::systemctl::spawn_failure;

/// Number of journal lines that are searched for a level, unless more lines are requested.
const LEVEL_SCAN_LINES: u32 = 100_000;

/// Prints the lines of these units.
pub(super) fn run(units: &[String], log_query: &LogQuery) -> Result<Exit, Failure> {
    let tail_command = |lines: u32| {
        let mut command = journalctl(units, &[&format!("--lines={lines}")]);
        command.args(log_query.since_ms.map(|since_ms| format!("--since=@{}", since_ms / 1000)));
        command
    };
    if log_query.level.is_none() {
        let mut command = tail_command(log_query.lines);
        if log_query.follow {
            command.arg("--follow");
        }
        return to_exit(command.status());
    }
    // All lines of the daemons have the same priority in the journal, so journalctl cannot filter them.
    let mut headers = BTreeMap::new();
    let mut matches_level = |line: &str| header_for_line(&mut headers, line).level >= log_query.level;
    let mut tail = VecDeque::new();
    let mut cursor_arg = "--lines=0".to_owned();
    for_each_line(tail_command(log_query.lines.max(LEVEL_SCAN_LINES)).arg("--show-cursor"), |line| {
        if let Some(cursor) = line.strip_prefix("-- cursor: ") {
            cursor_arg = format!("--after-cursor={cursor}");
        } else if matches_level(line) {
            tail.push_back(line.to_owned());
            tail.drain(..tail.len().saturating_sub(log_query.lines as usize));
        }
        Ok(())
    })?;
    tail.iter().try_for_each(|line| writeln!(io::stdout(), "{line}"))?;
    if !log_query.follow {
        return Ok(Exit::Success);
    }
    for_each_line(&mut journalctl(units, &["--follow", &cursor_arg]), |line| {
        if matches_level(line) { writeln!(io::stdout(), "{line}") } else { Ok(()) }
    })
}

fn journalctl(units: &[String], options: &[&str]) -> Command {
    let mut command = Command::new("journalctl");
    command.arg("--no-hostname").args(units.iter().map(|unit| format!("--unit={unit}"))).args(options);
    command
}

/// Header of a line such as `May 01 08:00:00 wk-api[12]: TEXT`. `headers`: the last one of each process.
fn header_for_line(headers: &mut BTreeMap<String, EntryHeader>, line: &str) -> EntryHeader {
    let Some((source, text)) = line.split_once("]: ") else { return EntryHeader::default() };
    headers.entry(source.rsplit(' ').next().unwrap_or_default().to_owned()).or_default().update(text)
}

/// Runs journalctl, and passes each line of its output to `on_line`.
fn for_each_line(command: &mut Command, mut on_line: impl FnMut(&str) -> io::Result<()>) -> Result<Exit, Failure> {
    let mut child = command.stdout(Stdio::piped()).spawn().map_err(|e| spawn_failure("journalctl", &e))?;
    let mut lines = child.stdout.take().into_iter().flat_map(|out| BufReader::new(out).split(b'\n'));
    if let Err(error) = lines.try_for_each(|line| on_line(&String::from_utf8_lossy(&line?))) {
        child.kill().and_then(|()| child.wait())?;
        return Err(error.into());
    }
    to_exit(child.wait())
}

fn to_exit(status: io::Result<ExitStatus>) -> Result<Exit, Failure> {
    let status = status.map_err(|e| spawn_failure("journalctl", &e))?;
    if status.success() {
        Ok(Exit::Success)
    } else {
        Err(Failure::new(Exit::Incomplete, format!("journalctl ended with {status}")))
    }
}
