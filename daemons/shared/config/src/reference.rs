//! Generates the tables of keys in `docs/reference/configuration.md` from the schema, and tests that they are current.

use std::fmt::Write as _;
use std::fs;

use wk_types::{Daemon, Pool};

use crate::section::{Constraint, KeyVisitor, Section};
use crate::value::{Value, format_human};
use crate::{Config, Effect, Env, Reload};

const PAGE_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/configuration.md");
/// Last line of the part that is written by hand.
const GENERATED_MARKER: &str = "<!-- Written by `cargo xtask fix`: change the schema in the code instead. -->\n";
/// Sections whose subsections all have the same keys, and the placeholder for the name of a subsection.
const REPEATED_SECTIONS: [(&str, &str); 4] = [
    ("alerts.receivers", "<n>"),
    ("retention.types", "<type>"),
    ("supervisor.daemons", "<name>"),
    ("webhook.endpoints", "<n>"),
];

/// Keys of one section.
struct Table {
    section: String,
    introduction: &'static str,
    /// Comments of all keys, in the order of the rows.
    comments: Vec<&'static str>,
    rows: Vec<Row>,
}

struct Row {
    key: String,
    default: String,
    range: Option<String>,
    meaning: &'static str,
    /// `None` for a key without an effect.
    reload: Option<String>,
}

#[derive(Default)]
struct Collector {
    sections: Vec<String>,
    tables: Vec<Table>,
}

impl Table {
    /// Renders the table. The most frequent effect of a reload is stated once, above the rows.
    fn render(&self) -> String {
        let reloads: Vec<&String> = self.rows.iter().filter_map(|row| row.reload.as_ref()).collect();
        let usual =
            reloads.iter().copied().rev().max_by_key(|reload| reloads.iter().filter(|other| *other == reload).count());
        let title = if self.section.is_empty() { "Top level".to_owned() } else { format!("`{}`", self.section) };
        let mut text = format!("\n### {title}\n\n{}{}\n\n", self.introduction, reload_note(usual));
        text += "| Key | Default (range) | Meaning |\n|---|---|---|\n";
        for Row { key, default, range, meaning, reload } in &self.rows {
            let default = if default.is_empty() { "none".to_owned() } else { format!("`{default}`") };
            let range = range.as_ref().map(|range| format!(" ({range})")).unwrap_or_default();
            let exception = reload_note(reload.as_ref().filter(|reload| Some(*reload) != usual));
            writeln!(text, "| `{key}` | {default}{range} | {meaning}{exception} |").unwrap();
        }
        text
    }
}

fn reload_note(reload: Option<&String>) -> String {
    reload.map(|reload| format!(" *Reload: {reload}.*")).unwrap_or_default()
}

impl KeyVisitor for Collector {
    fn comments(&mut self, section: &'static str, keys: &[&'static str]) {
        let introduction = section.trim();
        let comments = keys.to_vec();
        self.tables.push(Table { section: self.sections.join("."), introduction, comments, rows: Vec::new() });
    }

    fn field(&mut self, key: &'static str, reload: Reload, value: &mut dyn Value, constraint: Option<&dyn Constraint>) {
        let table = self.tables.last_mut().unwrap();
        let key = if table.section.is_empty() { key.to_owned() } else { format!("{}.{key}", table.section) };
        let meaning = table.comments[table.rows.len()].trim();
        assert!(!meaning.is_empty(), "{key} has no description: give it a comment in the schema");
        // The limit of the type is not worth showing.
        let range = constraint.map(Constraint::allowed).filter(|range| *range != format!("0 to {}", u32::MAX));
        table.rows.push(Row {
            key,
            default: format_human(value),
            range: range.map(|range| range.replace("0ns", "0")),
            meaning,
            reload: if meaning.starts_with("No effect") { None } else { Some(describe_reload(reload)) },
        });
    }

    fn enter(&mut self, section: &str) {
        let parent = self.sections.join(".");
        let repeated = REPEATED_SECTIONS.iter().find(|(name, _)| *name == parent);
        self.sections.push(repeated.map_or(section, |(_, placeholder)| placeholder).to_owned());
    }

    fn leave(&mut self) {
        self.sections.pop();
    }

    fn list_len(&mut self, len: usize) -> usize {
        len
    }
}

fn describe_reload(reload: Reload) -> String {
    match reload.effect {
        Effect::Live => "at once".to_owned(),
        Effect::Supervisor => "next start".to_owned(),
        Effect::Restart => {
            let workers = [Pool::User, Pool::Channel, Pool::Push].map(Daemon::Worker);
            let daemons = [Daemon::Cluster, Daemon::Gateway, Daemon::Api].into_iter().chain(workers);
            let daemons: Vec<_> = daemons.chain([Daemon::PluginHost]).collect();
            let readers: Vec<_> = daemons.iter().filter(|d| reload.is_read_by(**d)).map(Daemon::to_string).collect();
            match readers.len() {
                // The reader is the daemon in the name of the section.
                0 => "this daemon".to_owned(),
                count if count == daemons.len() => "all daemons".to_owned(),
                _ => readers.join(", ").replace(&workers.map(|worker| worker.to_string()).join(", "), "workers"),
            }
        }
    }
}

fn render_tables() -> String {
    let mut collector = Collector::default();
    Config::with_one_item_per_list().walk(&mut collector);
    let mut tables = collector.tables;
    tables.retain(|table| !table.rows.is_empty());
    tables.sort_by(|a, b| a.section.cmp(&b.section));
    tables.dedup_by(|a, b| a.section == b.section);
    tables.iter().map(Table::render).collect()
}

/// Writes the page instead if `UPDATE_DOCS` is set.
#[test]
fn reference_page_matches_the_schema() {
    let actual = fs::read_to_string(PAGE_PATH).unwrap();
    let (handwritten, _) = actual.split_once(GENERATED_MARKER).expect("the page has lost its marker");
    let expected = format!("{handwritten}{GENERATED_MARKER}{}", render_tables());
    if Env::from_process().get("UPDATE_DOCS").is_some() {
        fs::write(PAGE_PATH, expected).unwrap();
    } else {
        assert!(actual == expected, "configuration.md is out of date: run `cargo xtask fix`");
    }
}
