//! Help with the commands grouped by task, and hints for common mistakes on the command line.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{Arg, Command, CommandFactory, Error, FromArgMatches};

use super::Cli;
use crate::scale::PoolResize;

pub(super) const EXIT_CODES: &str = "Exit codes:
  0  done; status: all are ready     8   roll stopped at a failure
  1  status: a daemon is not ready   9   --timeout passed; it continues
  2  wrong command line              64  the request is not possible
  3  nothing runs                    69  no supervisor answers (within 5 s)
  4  no such daemon or operation     70  internal error, or a stuck process
  5  failed, not rolled back         75  a conflicting operation runs
  6  start failed, rolled back       77  not permitted
  7  cancelled or superseded         78  configuration refused";

/// All commands for people, by task.
pub const COMMAND_GROUPS: [(&str, &[&str]); 6] = [
    ("Look at the node", &["status", "top", "why", "logs", "events", "config", "metrics", "analyze", "graph"]),
    ("Start, stop and change it", &["start", "stop", "restart", "roll", "scale", "reload", "reexec", "op"]),
    ("Handle a faulty daemon", &["hold", "unhold", "reset", "signal"]),
    ("Data and cluster", &["backup", "restore", "verify", "salvage", "import", "conversations", "nodes", "locks"]),
    ("Plugins, webhooks and alerts", &["plugins", "plugin", "webhooks", "webhook", "alerts", "alert"]),
    ("Setup", &["check", "manager", "completion", "man"]),
];

/// Commands of similar tools, and what does the same here.
const SYNONYMS: [(&[&str], &str); 8] = [
    (&["ps", "list", "ls", "list-units", "is-active", "info", "show"], "status"),
    (&["version"], "--version"),
    (&["tail", "journal"], "logs"),
    (&["monit", "monitor", "watch"], "top"),
    (&["kill"], "signal"),
    (&["up", "run"], "start"),
    (&["down", "shutdown"], "stop"),
    (&["reread", "update", "daemon-reload"], "reload"),
];
/// Largest distance between a mistyped command and a suggested one. Unit: edits.
const EDIT_DISTANCE_MAX: usize = 2;

/// Parses a command line. The error is also the help or the version, if these were requested.
pub(crate) fn parse(args: &[OsString]) -> Result<Cli, Error> {
    let command = Cli::command();
    let help = format!("{}\n\n{EXIT_CODES}", overview(&command));
    let matches = command
        .override_help(help)
        .try_get_matches_from(args)
        .map_err(|error| improve_error(&error, args).unwrap_or(error))?;
    Cli::from_arg_matches(&matches)
}

/// Usage, commands and options.
fn overview(command: &Command) -> String {
    let mut text = format!("{}\nUsage: wkctl [OPTIONS] <COMMAND>\n", command.get_about().unwrap_or_default());
    for (title, names) in COMMAND_GROUPS {
        text += &format!("\n{title}:\n");
        for command in names.iter().filter_map(|name| command.find_subcommand(name)) {
            text += &format!("  {:<13}  {}\n", command.get_name(), command.get_about().unwrap_or_default());
        }
    }
    let options: String = command.get_arguments().map(format_option).collect();
    format!(
        "{text}\nOptions:\n{options}  -V, --version        Print the version\n  -h, --help           Print help; after \
         a command, with its details"
    )
}

fn format_option(arg: &Arg) -> String {
    let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    let value = arg.get_value_names().and_then(<[_]>::first).map(ToString::to_string).unwrap_or_default();
    let flag = format!("{short}--{} {value}", arg.get_long().unwrap_or_default());
    let choices: Vec<String> = arg.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect();
    let choices = if choices.is_empty() { String::new() } else { format!(": {}", choices.join(", ")) };
    format!("  {flag:<19}  {}{choices}\n", arg.get_help().unwrap_or_default())
}

/// A more helpful error than that of clap, if there is one.
fn improve_error(error: &Error, args: &[OsString]) -> Option<Error> {
    if matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) {
        return None;
    }
    // Parse only the options before the command, and keep the rest as words.
    let command = Cli::command();
    let global_matches = Command::new("wkctl")
        .args(command.get_arguments())
        .allow_external_subcommands(true)
        .try_get_matches_from(args)
        .ok()?;
    let text = match global_matches.subcommand() {
        None => format!("a command is missing\n\n{}", overview(&command)),
        Some(("scale", rest)) => {
            scale_syntax_hint(&rest.get_many::<OsString>("")?.filter_map(|word| word.to_str()).collect::<Vec<_>>())?
        }
        Some((name, _)) if name == "help" || command.find_subcommand(name).is_some() => return None,
        Some((name, _)) => unknown_command_hint(name),
    };
    Some(Error::raw(error.kind(), format!("{text}\n")))
}

/// Hint for `scale POOL N`.
fn scale_syntax_hint(words: &[&str]) -> Option<String> {
    let joined =
        words.windows(2).filter(|pair| pair.iter().all(|word| !word.starts_with("--"))).map(|pair| pair.join("="));
    let suggested = joined.into_iter().find(|text| text.parse::<PoolResize>().is_ok())?;
    Some(format!("pool and number are one argument: `wkctl scale {suggested}`"))
}

fn unknown_command_hint(name: &str) -> String {
    let input = name.to_ascii_lowercase();
    let distance =
        |command: &str| if command.starts_with(&input) { 0 } else { strsim::damerau_levenshtein(command, &input) };
    let min_distance =
        command_names().map(distance).min().filter(|edits| *edits <= EDIT_DISTANCE_MAX.min(input.len() / 2));
    let suggested: Vec<&str> = match SYNONYMS.iter().find(|(words, _)| words.contains(&input.as_str())) {
        Some((_, command)) => vec![command],
        None => {
            command_names().filter(|command| !input.is_empty() && Some(distance(command)) == min_distance).collect()
        }
    };
    if suggested.is_empty() {
        return format!("there is no command {name:?}; `wkctl --help` lists the commands");
    }
    format!("there is no command {name:?}, did you mean `wkctl {}`?", suggested.join("` or `wkctl "))
}

fn command_names() -> impl Iterator<Item = &'static str> {
    COMMAND_GROUPS.iter().flat_map(|(_, names)| names.iter().copied())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_error(line: &str) -> Error {
        parse(&line.split_whitespace().map(OsString::from).collect::<Vec<_>>()).unwrap_err()
    }

    #[test]
    fn each_visible_command_is_in_exactly_one_group() {
        let command = Cli::command();
        let mut visible: Vec<&str> =
            command.get_subcommands().filter(|c| !c.is_hide_set()).map(Command::get_name).collect();
        let mut grouped = COMMAND_GROUPS.map(|(_, names)| names).concat();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn common_mistakes_suggest_the_right_command() {
        for (line, hint) in [
            ("wkctl ps", "did you mean `wkctl status`?"),
            ("wkctl --node 7 list -o json", "did you mean `wkctl status`?"),
            ("wkctl version", "did you mean `wkctl --version`?"),
            ("wkctl stauts", "did you mean `wkctl status`?"),
            ("wkctl log", "did you mean `wkctl logs`?"),
            ("wkctl sta", "`wkctl status` or `wkctl start`?"),
            ("wkctl quiesc", "`wkctl --help` lists"),
            ("wkctl scale worker.push 3", "`wkctl scale worker.push=3`"),
            ("wkctl scale --dry-run worker.push -1", "`wkctl scale worker.push=-1`"),
            ("wkctl scale worker.push", "expected POOL=N"),
            ("wkctl scale", "<POOL=N>"),
            ("wkctl op", "Usage: wkctl op"),
            ("wkctl --node 7", "Look at the node:"),
        ] {
            let error = parse_error(line);
            assert_eq!(error.exit_code(), 2, "{line}: {error}");
            assert!(error.to_string().contains(hint), "{line}: {error}");
        }
    }
}
