//! Generates the commands in `docs/reference/wkctl.md` and `docs/reference/wksupervisor.md` from the definitions of the
//! command lines, and tests that the pages are current.

use std::fmt::Write as _;
use std::fs;

use clap::{Arg, Command, CommandFactory};
use wk_config::Env;

/// Lines before and after the generated part of a page.
const BEGIN_MARKER: &str = "<!-- Written by `cargo xtask fix`: change the help texts in the code instead. -->\n";
const END_MARKER: &str = "\n<!-- End of the generated part. -->\n";
/// An argument that this many commands have is described only once.
const SHARED_USES_MIN: usize = 3;

/// Renders the commands of each group under its title.
fn render_commands(root: &Command, groups: &[(&str, &[&str])]) -> String {
    let rows: Vec<String> = with_subcommands(root).into_iter().flat_map(own_arguments).map(argument_row).collect();
    let global = root.get_arguments().filter(|arg| arg.is_global_set());
    let mut text = argument_table("\n## Options of all commands\n", &global.map(argument_row).collect::<Vec<_>>());
    let mut shared = Vec::new();
    for row in &rows {
        if rows.iter().filter(|other| *other == row).count() >= SHARED_USES_MIN && !shared.contains(row) {
            shared.push(row.clone());
        }
    }
    text += &argument_table("\n## Shared arguments\n", &shared);
    for (title, names) in groups {
        writeln!(text, "\n## {title}").unwrap();
        let commands = names.iter().flat_map(|name| with_subcommands(root.find_subcommand(name).unwrap()));
        for command in commands.filter(|command| !command.is_subcommand_required_set()) {
            text += &render_command(command, &shared);
        }
    }
    text
}

fn render_command(command: &Command, shared_rows: &[String]) -> String {
    let name = command.get_bin_name().unwrap();
    let mut text = format!("\n### {name}\n\n");
    let positionals: Vec<String> = command.get_positionals().map(ToString::to_string).collect();
    if !positionals.is_empty() {
        writeln!(text, "`{name} {}`\n", positionals.join(" ")).unwrap();
    }
    let about = command.get_long_about().or(command.get_about()).unwrap().to_string();
    let (summary, details) = about.split_once("\n\n").unwrap_or((&about, ""));
    writeln!(text, "{}", format!("{}. {details}", summary.trim_end_matches('.')).trim_end()).unwrap();
    let (shared, own): (Vec<&Arg>, Vec<&Arg>) =
        own_arguments(command).partition(|arg| shared_rows.contains(&argument_row(arg)));
    text += &argument_table("", &own.into_iter().map(argument_row).collect::<Vec<_>>());
    let options: Vec<&str> = shared.into_iter().filter_map(Arg::get_long).collect();
    if !options.is_empty() {
        writeln!(text, "\n[Shared options](#shared-arguments): `--{}`.", options.join("`, `--")).unwrap();
    }
    if let Some(details) = command.get_after_long_help().or(command.get_after_help()) {
        writeln!(text, "\n```\n{details}\n```").unwrap();
    }
    text
}

/// Returns a command and all visible commands below it.
fn with_subcommands(command: &Command) -> Vec<&Command> {
    let visible = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
    std::iter::once(command).chain(visible.flat_map(with_subcommands)).collect()
}

fn own_arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|arg| !arg.is_global_set() && !arg.is_hide_set() && arg.get_id() != "help")
}

/// Returns nothing, not even the heading, if there are no rows.
fn argument_table(heading: &str, rows: &[String]) -> String {
    if rows.is_empty() {
        return String::new();
    }
    format!("{heading}\n| Argument | Description |\n|---|---|\n{}", rows.concat())
}

fn argument_row(arg: &Arg) -> String {
    let short = arg.get_short().map(|short| format!("`-{short}`, ")).unwrap_or_default();
    let mut description = arg.get_help().map(ToString::to_string).unwrap_or_default();
    assert!(!description.is_empty(), "{arg} has no help text");
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values();
        let values: Vec<_> = values.iter().filter(|value| !value.is_hide_set()).map(|value| value.get_name()).collect();
        if !values.is_empty() {
            write!(description, ". Values: `{}`", values.join("`, `")).unwrap();
        }
        if let Some(default) = arg.get_default_values().first().filter(|default| !default.is_empty()) {
            write!(description, ". Default: `{}`", default.to_string_lossy()).unwrap();
        }
    }
    let cells = [format!("{short}`{arg}`"), description].map(|cell| cell.replace('|', "\\|").replace('\n', " "));
    format!("| {} |\n", cells.join(" | "))
}

/// Compares the page of a program with its command line. Writes the page instead if `UPDATE_DOCS` is set.
fn check_page(root: Command, groups: &[(&str, &[&str])]) {
    let mut root = root.disable_help_subcommand(true);
    root.build();
    let name = root.get_name();
    let path = format!("{}/../docs/reference/{name}.md", env!("CARGO_MANIFEST_DIR"));
    let actual = fs::read_to_string(&path).unwrap();
    let (head, rest) = actual.split_once(BEGIN_MARKER).expect("the page has lost its first marker");
    let (_, tail) = rest.split_once(END_MARKER).expect("the page has lost its last marker");
    let expected = format!("{head}{BEGIN_MARKER}{}{END_MARKER}{tail}", render_commands(&root, groups));
    if Env::from_process().get("UPDATE_DOCS").is_some() {
        fs::write(&path, expected).unwrap();
    } else {
        assert!(actual == expected, "{name}.md is out of date: run `cargo xtask fix`");
    }
    let exit_codes = root.get_after_help().unwrap().to_string();
    for code in exit_codes.split_whitespace().filter_map(|word| word.parse::<u8>().ok()) {
        assert!(tail.contains(&format!("\n| {code} |")), "{name}.md lacks the exit code {code}");
    }
}

#[test]
fn reference_page_matches_wkctl() {
    check_page(wk_ctl::Cli::command(), &wk_ctl::COMMAND_GROUPS);
}

#[test]
fn reference_page_matches_wksupervisor() {
    let root = super::Cli::command();
    let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
    let names: Vec<&str> = visible.map(Command::get_name).collect();
    check_page(root.clone(), &[("Commands", names.as_slice())]);
}
