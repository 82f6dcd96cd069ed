//! Generates `docs/reference/wkctl.md` from the definitions of the command line, and tests that the page is current.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use clap::{Arg, Command, CommandFactory};

use super::Cli;
use super::help::{COMMAND_GROUPS, EXIT_CODES};

const INTRODUCTION: &str = "# wkctl command reference

<!-- Generated from supervisor/ctl/src/cli.rs. A test of wk-ctl compares this page and writes a new version. -->

`wkctl help COMMAND` prints the same descriptions. [operate.md](operate.md) explains the common tasks.
";

fn render_page() -> String {
    let mut root = Cli::command().name("wkctl").disable_help_subcommand(true);
    root.build();
    let mut page = format!("{INTRODUCTION}\n## Options of all commands\n");
    page += &argument_table(root.get_arguments());
    for (title, names) in COMMAND_GROUPS {
        writeln!(page, "\n## {title}").unwrap();
        for name in names {
            render_command(&mut page, root.find_subcommand(name).unwrap());
        }
    }
    page + &format!("\n## Exit codes\n\n```\n{}\n```\n", EXIT_CODES.split_once('\n').unwrap().1)
}

fn render_command(page: &mut String, command: &Command) {
    let usage = command.clone().render_usage().to_string();
    let usage: Vec<&str> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
    let about = command.get_long_about().or(command.get_about()).unwrap();
    writeln!(page, "\n### {}\n\n```\n{}\n```\n\n{about}", command.get_bin_name().unwrap(), usage.join("\n")).unwrap();
    *page += &argument_table(command.get_arguments().filter(|arg| !arg.is_global_set() && arg.get_id() != "help"));
    if let Some(details) = command.get_after_long_help().or(command.get_after_help()) {
        writeln!(page, "\n```\n{details}\n```").unwrap();
    }
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        render_command(page, subcommand);
    }
}

fn argument_table<'a>(args: impl Iterator<Item = &'a Arg>) -> String {
    let rows: String = args.filter(|arg| !arg.is_hide_set()).map(argument_row).collect();
    if rows.is_empty() { rows } else { format!("\n| Argument | Description |\n|---|---|\n{rows}") }
}

fn argument_row(arg: &Arg) -> String {
    let short = arg.get_short().map(|short| format!("`-{short}`, ")).unwrap_or_default();
    let mut description = arg.get_help().map(ToString::to_string).unwrap_or_default();
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values();
        let values: Vec<_> = values.iter().filter(|value| !value.is_hide_set()).map(|value| value.get_name()).collect();
        if !values.is_empty() {
            write!(description, ". Values: `{}`", values.join("`, `")).unwrap();
        }
        if let Some(default) = arg.get_default_values().first() {
            write!(description, ". Default: `{}`", default.to_string_lossy()).unwrap();
        }
    }
    format!("| {short}`{arg}` | {} |\n", description.trim_start_matches(". ").replace('|', "\\|").replace('\n', " "))
}

#[test]
fn reference_page_matches_the_command_line() {
    let expected = render_page();
    let committed = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/wkctl.md"));
    if committed.ok().as_ref() != Some(&expected) {
        let (_, generated) = tempfile::NamedTempFile::new().unwrap().keep().unwrap();
        fs::write(&generated, expected).unwrap();
        panic!("the reference is out of date; run: cp {} docs/reference/wkctl.md", generated.display());
    }
}
