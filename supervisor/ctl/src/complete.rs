//! Shell completion. The shells call `wkctl complete LINE`. Commands and options come from the definitions in
//! [`crate::cli`], through `clap_complete`. Names come from the running node. Nothing is printed to standard error.
//! Without a supervisor, only the fixed names are offered.

use std::ffi::OsStr;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Command, CommandFactory};
use clap_complete::engine::{ArgValueCompleter, CompletionCandidate, complete};
use nix::sys::signal::Signal;
use wk_config::Env;
use wk_proto::supervisor::v1 as pb;
use wk_types::{Daemon, Exit, InstanceName, Pool};

use crate::cli::{Cli, Shell};
use crate::discovery::{NodeSelector, NodeState};
use crate::event_format::state_name;
use crate::failure::Failure;
use crate::{alerts, client, names, plugins, webhooks};

/// Short timeout, because the user waits for the completion.
const TIMEOUT: Duration = Duration::from_millis(500);

/// Candidates, each with its help text.
type Candidates = Vec<(String, String)>;

/// Completion script for a shell.
pub(crate) fn script(shell: Shell) -> &'static str {
    match shell {
        Shell::Bash => include_str!("complete/wkctl.bash"),
        Shell::Zsh => include_str!("complete/wkctl.zsh"),
        Shell::Fish => include_str!("complete/wkctl.fish"),
    }
}

/// Prints the candidates for the end of `line`, one a line, with the help text after a tab. `word_breaks`: word break
/// characters of bash, which replaces only the text after the last of them and wants no help texts.
pub(crate) async fn run(line: &str, word_breaks: Option<&str>, env: &Env) -> Result<Exit, Failure> {
    let words = split_words(line);
    let (word, previous_words) =
        words.split_last().map_or(("", &[][..]), |(word, previous_words)| (word, previous_words));
    let mut candidates = clap_candidates(&words);
    if let Some((prefix, kind)) = candidates.iter().find_map(|(value, _)| value.split_once(':')) {
        if matches!(kind, "files" | "directories") {
            // Leave paths to the shell's own completion.
            writeln!(io::stdout(), ":{kind}")?;
            return Ok(Exit::Success);
        }
        let names = tokio::time::timeout(TIMEOUT, dynamic_names(kind, &words, env))
            .await
            .unwrap_or_else(|_| static_names(kind));
        candidates = names
            .into_iter()
            .filter(|(name, _)| !previous_words.contains(name))
            .map(|(name, help)| (format!("{prefix}{name}"), help))
            .collect();
    }
    let mut out = io::stdout().lock();
    for (value, help) in candidates.iter().filter(|(value, _)| value.starts_with(word)) {
        match word_breaks {
            Some(word_breaks) => writeln!(out, "{}", bash_replacement(value, word, word_breaks))?,
            None => writeln!(out, "{value}\t{}", help.lines().next().unwrap_or_default())?,
        }
    }
    Ok(Exit::Success)
}

/// Candidates for the last word, according to the definitions. A value such as `:plugins` is a placeholder for names
/// that [`dynamic_names`] returns.
fn clap_candidates(words: &[String]) -> Candidates {
    // After a single `-`, `clap_complete` would offer only the short form of an option that has both.
    let args = words.iter().map(|word| if word == "-" { "--".into() } else { word.into() }).collect();
    let found = complete(&mut with_placeholders(Cli::command()), args, words.len() - 1, None).unwrap_or_default();
    let wants_options = words.last().is_some_and(|word| word.starts_with('-'));
    let visible = found.iter().filter(|candidate| !candidate.is_hide_set()).map(value_and_help);
    visible.filter(|(value, _)| wants_options || !value.starts_with('-')).collect()
}

fn value_and_help(candidate: &CompletionCandidate) -> (String, String) {
    let help = candidate.get_help().map(ToString::to_string).unwrap_or_default();
    (candidate.get_value().to_string_lossy().into_owned(), help)
}

/// Marks the arguments whose values are files, folders, or names that the node knows.
fn with_placeholders(command: Command) -> Command {
    let name = command.get_name().to_owned();
    let command = command.mut_args(|arg| {
        let kind = match arg.get_id().as_str() {
            "names" if name == "logs" => ":logs",
            "names" | "name" => ":names",
            "pools" => ":pools",
            "signal" => ":signals",
            "plugin" => ":plugins",
            "webhook" => ":webhooks",
            "receiver" => ":receivers",
            "id" if name == "wait" => ":operations",
            "id" if name == "cancel" => ":running",
            "to" | "file" | "increment" | "config" => ":files",
            "since" if name == "backup" => ":files",
            "runtime" | "dir" | "data" => ":directories",
            _ => return arg,
        };
        // `clap_complete` also calls this completer for words that begin with `-`. Offer nothing for those.
        arg.add(ArgValueCompleter::new(move |word: &OsStr| {
            if word.as_encoded_bytes().starts_with(b"-") { Vec::new() } else { vec![CompletionCandidate::new(kind)] }
        }))
    });
    command.mut_subcommands(with_placeholders)
}

/// Names of one kind, from the node that the command line chooses.
async fn dynamic_names(kind: &str, words: &[String], env: &Env) -> Candidates {
    let options = Cli::command().ignore_errors(true).try_get_matches_from(words).unwrap_or_default();
    let runtime_dir = options.try_get_one::<PathBuf>("runtime").ok().flatten().map(PathBuf::as_path);
    let id = options.try_get_one::<u16>("node").ok().flatten().copied();
    let node = NodeSelector { runtime: runtime_dir, id, env };
    match kind {
        "plugins" => plugins::completion_names(node).await,
        "webhooks" => webhooks::completion_names(node).await,
        "receivers" => alerts::completion_names(node).await,
        "pools" | "signals" => static_names(kind),
        _ => supervisor_names(kind, node).await.unwrap_or_else(|| static_names(kind)),
    }
}

/// Names that are the same on all nodes.
fn static_names(kind: &str) -> Candidates {
    match kind {
        "pools" => Pool::ALL.map(|pool| without_help(format!("{}=", Daemon::Worker(pool)))).into(),
        "signals" => Signal::iterator()
            .map(|s| (s.as_str().trim_start_matches("SIG").to_owned(), format!("signal {}", s as i32)))
            .collect(),
        "names" | "logs" => {
            let mut daemons = names::valid_names(Daemon::ALL.map(|daemon| InstanceName { daemon, slot: 0 }));
            if kind == "logs" {
                daemons.push("supervisor".to_owned());
            }
            daemons.into_iter().filter(|name| !name.contains('@')).map(without_help).collect()
        }
        _ => Vec::new(),
    }
}

fn without_help(name: String) -> (String, String) {
    (name, String::new())
}

/// Names of daemons and instances, or numbers of operations. `None`: no supervisor answers.
async fn supervisor_names(kind: &str, node: NodeSelector<'_>) -> Option<Candidates> {
    let NodeState::Supervised { dir } = node.find().ok()? else { return None };
    let mut client = client::dial(&dir, TIMEOUT).await.ok()?;
    if matches!(kind, "operations" | "running") {
        let ops = client.ops(pb::OpsRequest {}).await.ok()?.into_inner().ops;
        let visible = ops.iter().rev().filter(|op| kind == "operations" || op.state != "done");
        return Some(
            visible.map(|op| (op.op.to_string(), format!("{} {}, {}", op.kind, op_targets(op), op.state))).collect(),
        );
    }
    let instances = client.status(pb::StatusRequest::default()).await.ok()?.into_inner().instances;
    let state_of =
        |name: &str| instances.iter().find(|i| i.name == name).map_or_else(String::new, |i| state_name(i.state));
    let mut names = names::valid_names(instances.iter().filter_map(|i| i.name.parse().ok()));
    if kind == "logs" {
        names.push("supervisor".to_owned());
    }
    Some(names.into_iter().map(|name| (name.clone(), state_of(&name))).collect())
}

fn op_targets(op: &pb::OpSummary) -> String {
    if op.names.is_empty() { "everything".to_owned() } else { op.names.join(" ") }
}

/// Part of a candidate that bash inserts. Bash replaces only the text after the last word break character, but it
/// replaces a typed `@` too. Source: `rl_special_prefixes` in bash's bashline.c.
fn bash_replacement<'a>(value: &'a str, input: &str, word_breaks: &str) -> &'a str {
    let start = match input.char_indices().rev().find(|(_, c)| word_breaks.contains(*c)) {
        Some((index, '@')) => index,
        Some((index, c)) => index + c.len_utf8(),
        None => 0,
    };
    value.get(start..).unwrap_or(value)
}

/// Splits a command line like a shell. The last word is at the cursor, and is empty after a space.
fn split_words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut quote = None;
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match (quote, c) {
            (None, '\'' | '"') => quote = Some(c),
            (Some(open), c) if open == c => quote = None,
            (None | Some('"'), '\\') => word.extend(chars.next()),
            (None, c) if c.is_whitespace() => {
                if !word.is_empty() {
                    words.push(std::mem::take(&mut word));
                }
            }
            (_, c) => word.push(c),
        }
    }
    words.push(word);
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidates_for(line: &str) -> Vec<String> {
        clap_candidates(&split_words(line)).into_iter().map(|(word, _)| word).collect()
    }

    #[test]
    fn splits_words_like_a_shell() {
        assert_eq!(split_words("wkctl why 'a b'\\ c"), ["wkctl", "why", "a b c"]);
        assert_eq!(split_words("wkctl why "), ["wkctl", "why", ""]);
    }

    #[test]
    fn completes_commands_and_options_from_clap() {
        let commands = candidates_for("wkctl ");
        assert!(["status", "roll", "op", "completion"].iter().all(|c| commands.iter().any(|w| w == c)), "{commands:?}");
        assert!(
            !commands.iter().any(|w| w == "complete" || w == "quiesce" || w.starts_with('-')),
            "hidden ones are not offered"
        );
        assert!(candidates_for("wkctl --node 1001 op ").contains(&"cancel".to_owned()));
        let options = candidates_for("wkctl roll worker --");
        assert!(
            ["--surge", "--canary", "--dry-run", "--runtime"].iter().all(|o| options.iter().any(|w| w == o)),
            "{options:?}"
        );
        assert!(candidates_for("wkctl status -").contains(&"--watch".to_owned()));
        assert_eq!(candidates_for("wkctl sta"), ["status", "start"]);
        assert_eq!(candidates_for("wkctl status -o "), ["table", "json", "yaml", "name"]);
        assert_eq!(candidates_for("wkctl completion "), ["bash", "zsh", "fish"]);
        assert_eq!(candidates_for("wkctl status --output=js"), ["--output=json"]);
        assert_eq!(candidates_for("wkctl graph --format "), ["tree", "dot", "mermaid"]);
    }

    #[test]
    fn arguments_map_to_placeholders() {
        let cases = [
            ("wkctl why ", ":names"),
            ("wkctl --runtime /x why wor", ":names"),
            ("wkctl restart api gate", ":names"),
            ("wkctl roll --surge 1 ", ":names"),
            ("wkctl -ojson why ", ":names"),
            ("wkctl logs -n 5 ", ":logs"),
            ("wkctl scale ", ":pools"),
            ("wkctl signal api ", ":signals"),
            ("wkctl plugin log -n 5 ", ":plugins"),
            ("wkctl webhook replay --from 2h ", ":webhooks"),
            ("wkctl alert test ", ":receivers"),
            ("wkctl op cancel ", ":running"),
            ("wkctl op wait ", ":operations"),
            ("wkctl --runtime ", ":directories"),
            ("wkctl --runtime=/x", "--runtime=:directories"),
            ("wkctl backup ", ":files"),
            ("wkctl restore --data ", ":directories"),
        ];
        for (line, expected) in cases {
            assert_eq!(candidates_for(line), [expected], "{line}");
        }
        for line in ["wkctl why api ", "wkctl roll --canary ", "wkctl nodes drain "] {
            assert!(candidates_for(line).is_empty(), "{line}: {:?}", candidates_for(line));
        }
    }

    #[test]
    fn offers_static_names_without_a_node() {
        let names = |kind| static_names(kind).into_iter().map(|(name, _)| name).collect::<Vec<_>>();
        assert_eq!(names("pools"), ["worker.user=", "worker.channel=", "worker.push="]);
        assert!(names("logs").contains(&"supervisor".to_owned()));
        assert!(names("names").contains(&"plugin-host".to_owned()));
        assert!(names("names").iter().all(|n| !n.contains('@')));
        assert!(names("operations").is_empty());
    }

    #[test]
    fn bash_candidate_starts_at_last_word_break() {
        let word_breaks = "\"'@><=;|&(:";
        assert_eq!(bash_replacement("worker.user@1", "worker.user@", word_breaks), "@1");
        assert_eq!(bash_replacement("worker.user@1", "wor", word_breaks), "worker.user@1");
        assert_eq!(bash_replacement("--output=json", "--output=js", word_breaks), "json");
    }
}
